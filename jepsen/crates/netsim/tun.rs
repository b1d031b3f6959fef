//! Network namespaces and TUN devices, with all system calls of this crate.
//!
//! A short-lived thread creates each namespace, and a file descriptor keeps it alive. All
//! descriptors are closed on `exec`, so that child processes do not keep it alive.

#[cfg_attr(target_os = "linux", path = "tun/linux.rs")]
#[cfg_attr(not(target_os = "linux"), path = "tun/unsupported.rs")]
mod system;

use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, RawFd};
use std::path::Path;

pub(crate) use system::wait_readable;
use system::{configure, enter, leave_namespace, open_device};

/// The usual size of packets. It is large, because the cost of forwarding depends on their number.
pub const LARGE_MTU: u16 = 65_000;
/// The size for links with a rate, on which a large packet would take seconds.
pub const ETHERNET_MTU: u16 = 1500;

/// A network namespace with a TUN device.
#[derive(Debug)]
pub struct Namespace {
    namespace: File,
    device: File,
    address: Ipv4Addr,
}

impl Namespace {
    /// Creates a namespace with this address, in a /16 network. Requires root.
    ///
    /// # Errors
    /// If a system call fails.
    pub fn new(address: Ipv4Addr, mtu: u16) -> io::Result<Self> {
        let thread = std::thread::Builder::new().name("namespace".into()).spawn(move || {
            leave_namespace()?;
            let namespace = File::open("/proc/thread-self/ns/net")?;
            let device = open_device()?;
            configure(address, mtu)?;
            Ok(Self { namespace, device, address })
        })?;
        thread.join().map_err(|_| io::Error::other("the namespace thread panicked"))?
    }

    #[must_use]
    pub fn address(&self) -> Ipv4Addr {
        self.address
    }

    /// Moves the current thread into the namespace, where it then creates its sockets.
    ///
    /// # Errors
    /// If a system call fails.
    pub fn enter(&self) -> io::Result<()> {
        enter(&self.namespace)
    }

    /// Returns a path for [`enter_path`] in other processes, valid while this process is running.
    #[must_use]
    pub fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.namespace.as_raw_fd())
    }

    pub(crate) fn descriptor(&self) -> RawFd {
        self.device.as_raw_fd()
    }

    /// Receives a packet that a process in the namespace has sent; `None` if there is none.
    pub(crate) fn receive(&self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        match io::Read::read(&mut &self.device, buffer) {
            Ok(length) => Ok(Some(length)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Delivers a packet to the namespace. Returns false if the kernel's queue is full.
    pub(crate) fn send(&self, packet: &[u8]) -> bool {
        io::Write::write(&mut &self.device, packet).is_ok()
    }
}

/// Moves the current thread into the namespace at this path.
///
/// # Errors
/// If a system call fails.
pub fn enter_path(path: &Path) -> io::Result<()> {
    enter(&File::open(path)?)
}

/// Returns the reason why this machine does not support namespaces, if any.
#[must_use]
pub fn unsupported_reason() -> Option<String> {
    match Namespace::new(Ipv4Addr::new(10, 77, 255, 1), LARGE_MTU) {
        Ok(_) => None,
        Err(error) => Some(format!("a network namespace with a TUN device: {error}")),
    }
}
