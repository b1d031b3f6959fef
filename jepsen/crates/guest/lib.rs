//! Lets a program in virtual time add hosts and cause faults.
//!
//! Each function makes a system call that only the scheduler knows, and does what the method of that
//! name in its `World` does. In real time it fails, and [`is_virtual`] is false.

mod model;

use std::{
    io,
    path::{Path, PathBuf},
    sync::LazyLock,
    time::Duration,
};

pub use model::{Bottleneck, DiskFaults, FileOperation, Host, Link, Traffic};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// The number of the call. Its arguments are a [`Request`] as a C string, and room for the reply. Both
/// are JSON. It returns the length of the reply.
pub const CALL: i64 = 0x7b00;
pub const REPLY_BYTES_MAX: usize = 8 << 10;
/// A program that starts with this variable runs on that [`Host`], and turns it on. Any other runs on
/// the host of its parent.
pub const HOST_VARIABLE: &str = "SCHEDULER_HOST";
/// An absolute path of the working directory that is the same wherever that is. Programs log their paths,
/// and the length of a line can change the schedule. Guests do not see that it is a link. In a request, it names
/// the working directory of the scheduler.
pub const WORKING_DIRECTORY: &str = "/proc/self/cwd";

#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    AddHost,
    Mount(Host, PathBuf),
    DiskFaults(Host),
    SetDiskFaults(Host, DiskFaults),
    CutPower(Host),
    SetClockOffset(Host, i64),
    Link(Host, Host),
    SetLink(Host, Host, Link),
    Traffic(Option<(Host, Host)>),
    ResetConnections(Host),
    ResetBetween(Host, Host),
    StarveThread(Host, Duration),
    IsPaused(u32),
    Trace,
}

/// Whether this process runs in virtual time.
pub fn is_virtual() -> bool {
    static IS_VIRTUAL: LazyLock<bool> = LazyLock::new(|| trace().is_ok());
    *IS_VIRTUAL
}

pub fn add_host() -> io::Result<Host> {
    ask(&Request::AddHost)
}

pub fn mount(host: Host, directory: &Path) -> io::Result<()> {
    ask(&Request::Mount(host, directory.canonicalize()?))
}

pub fn change_disk(host: Host, change: impl FnOnce(&mut DiskFaults)) -> io::Result<()> {
    let mut faults = ask(&Request::DiskFaults(host))?;
    change(&mut faults);
    ask(&Request::SetDiskFaults(host, faults))
}

pub fn cut_power(host: Host) -> io::Result<()> {
    ask(&Request::CutPower(host))
}

pub fn set_clock_offset(host: Host, millis: i64) -> io::Result<()> {
    ask(&Request::SetClockOffset(host, millis))
}

pub fn change_link(from: Host, to: Host, change: impl FnOnce(&mut Link)) -> io::Result<()> {
    let mut link = ask(&Request::Link(from, to))?;
    change(&mut link);
    ask(&Request::SetLink(from, to, link))
}

/// What one host has sent to another, or else all hosts.
pub fn traffic(between: Option<(Host, Host)>) -> io::Result<Traffic> {
    ask(&Request::Traffic(between))
}

pub fn reset_connections(host: Host) -> io::Result<()> {
    ask(&Request::ResetConnections(host))
}

pub fn reset_between(one: Host, other: Host) -> io::Result<()> {
    ask(&Request::ResetBetween(one, other))
}

pub fn starve_thread(host: Host, time: Duration) -> io::Result<()> {
    ask(&Request::StarveThread(host, time))
}

/// `None` if the process has ended.
pub fn is_paused(process: u32) -> io::Result<Option<bool>> {
    ask(&Request::IsPaused(process))
}

/// The number and the hash of all events so far.
pub fn trace() -> io::Result<String> {
    ask(&Request::Trace)
}

#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
#[expect(unsafe_code, reason = "no library has this call")]
fn ask<T: DeserializeOwned>(request: &Request) -> io::Result<T> {
    let request = std::ffi::CString::new(serde_json::to_vec(request)?)?;
    let mut reply = vec![0u8; REPLY_BYTES_MAX];
    // SAFETY: the scheduler reads the string, and writes at most `REPLY_BYTES_MAX`. Linux has no such call.
    let length = unsafe { libc::syscall(CALL, request.as_ptr(), reply.as_mut_ptr()) };
    let length = usize::try_from(length).map_err(|_| io::Error::last_os_error())?;
    Ok(serde_json::from_slice(&reply[..length])?)
}

#[cfg(not(all(target_os = "linux", target_arch = "x86_64")))]
fn ask<T: DeserializeOwned>(_: &Request) -> io::Result<T> {
    Err(io::ErrorKind::Unsupported.into())
}
