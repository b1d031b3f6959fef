//! Takes the place of `linux` on other systems, so that the harness compiles there.

use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::RawFd;
use std::time::Duration;

pub(crate) fn wait_readable(_: &[RawFd], _: Duration) -> io::Result<Vec<bool>> {
    unsupported()
}

pub(super) fn enter(_: &File) -> io::Result<()> {
    unsupported()
}

pub(super) fn leave_namespace() -> io::Result<()> {
    unsupported()
}

pub(super) fn open_device() -> io::Result<File> {
    unsupported()
}

pub(super) fn configure(_: Ipv4Addr, _: u16) -> io::Result<()> {
    unsupported()
}

fn unsupported<T>() -> io::Result<T> {
    Err(io::Error::new(io::ErrorKind::Unsupported, "only Linux has network namespaces"))
}
