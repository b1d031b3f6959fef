//! The system calls for namespaces and TUN devices.

use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::time::Duration;

const DEVICE: &str = "tun0";
const TUN_PATH: &str = "/dev/net/tun";
const QUEUE_PACKETS: i32 = 4096;

/// Waits until a descriptor is readable, or until the timeout. Returns which are readable.
pub(crate) fn wait_readable(descriptors: &[RawFd], timeout: Duration) -> io::Result<Vec<bool>> {
    let mut polled: Vec<libc::pollfd> = descriptors
        .iter()
        .map(|fd| libc::pollfd { fd: *fd, events: libc::POLLIN, revents: 0 })
        .collect();
    let timeout = libc::timespec {
        tv_sec: i64::try_from(timeout.as_secs()).unwrap_or(i64::MAX),
        tv_nsec: i64::from(timeout.subsec_nanos()),
    };
    let count = polled.len() as libc::nfds_t;
    #[expect(unsafe_code, reason = "there is no safe ppoll")]
    // SAFETY: the array and the time outlive the call, and `count` is the array's length.
    let ready = unsafe { libc::ppoll(polled.as_mut_ptr(), count, &timeout, std::ptr::null()) };
    match check(ready) {
        Err(error) if error.kind() == io::ErrorKind::Interrupted => {
            Ok(vec![false; descriptors.len()])
        }
        Err(error) => Err(error),
        Ok(()) => Ok(polled.iter().map(|polled| polled.revents != 0).collect()),
    }
}

pub(super) fn enter(namespace: &File) -> io::Result<()> {
    #[expect(unsafe_code, reason = "there is no safe setns")]
    // SAFETY: the descriptor is valid, and no memory is passed.
    check(unsafe { libc::setns(namespace.as_raw_fd(), libc::CLONE_NEWNET) })
}

pub(super) fn leave_namespace() -> io::Result<()> {
    #[expect(unsafe_code, reason = "there is no safe unshare")]
    // SAFETY: no memory is passed, and only this thread is affected.
    check(unsafe { libc::unshare(libc::CLONE_NEWNET) })
}

pub(super) fn open_device() -> io::Result<File> {
    use std::os::unix::fs::OpenOptionsExt;
    let device = File::options()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK | libc::O_CLOEXEC)
        .open(TUN_PATH)?;
    let flags = libc::c_short::try_from(libc::IFF_TUN | libc::IFF_NO_PI);
    let flags = flags.map_err(io::Error::other)?;
    request(device.as_raw_fd(), libc::TUNSETIFF, DEVICE, |data| data.ifru_flags = flags)?;
    Ok(device)
}

/// Configures the address of the current namespace's device, and enables it and `lo`.
pub(super) fn configure(address: Ipv4Addr, mtu: u16) -> io::Result<()> {
    let socket = datagram_socket()?;
    let set = |operation, device, fill: &dyn Fn(&mut libc::__c_anonymous_ifr_ifru)| {
        request(socket.as_raw_fd(), operation, device, fill)
    };
    set(libc::SIOCSIFADDR, DEVICE, &|data| data.ifru_addr = socket_address(address))?;
    let mask = Ipv4Addr::new(255, 255, 0, 0);
    set(libc::SIOCSIFNETMASK, DEVICE, &|data| data.ifru_netmask = socket_address(mask))?;
    set(libc::SIOCSIFMTU, DEVICE, &|data| data.ifru_mtu = mtu.into())?;
    set(libc::SIOCSIFTXQLEN, DEVICE, &|data| data.ifru_ifindex = QUEUE_PACKETS)?;
    let up = libc::c_short::try_from(libc::IFF_UP | libc::IFF_RUNNING).map_err(io::Error::other)?;
    for device in ["lo", DEVICE] {
        set(libc::SIOCSIFFLAGS, device, &|data| data.ifru_flags = up)?;
    }
    Ok(())
}

fn datagram_socket() -> io::Result<OwnedFd> {
    #[expect(unsafe_code, reason = "the standard library cannot create an unbound socket")]
    // SAFETY: no memory is passed, and the new descriptor has no other owner.
    unsafe {
        let socket = libc::socket(libc::AF_INET, libc::SOCK_DGRAM | libc::SOCK_CLOEXEC, 0);
        check(socket)?;
        Ok(OwnedFd::from_raw_fd(socket))
    }
}

/// Makes an `ioctl` request for a network device.
fn request(
    descriptor: RawFd,
    operation: libc::Ioctl,
    device: &str,
    fill: impl Fn(&mut libc::__c_anonymous_ifr_ifru),
) -> io::Result<()> {
    let data = libc::__c_anonymous_ifr_ifru { ifru_ifindex: 0 };
    let mut request = libc::ifreq { ifr_name: [0; libc::IFNAMSIZ], ifr_ifru: data };
    // The name is terminated by 0, because all names here are shorter.
    for (target, byte) in request.ifr_name.iter_mut().zip(device.bytes()) {
        *target = byte.cast_signed() as libc::c_char;
    }
    fill(&mut request.ifr_ifru);
    #[expect(unsafe_code, reason = "devices are configured by ioctl")]
    // SAFETY: every request in this file takes a pointer to an `ifreq`, which is valid for reads
    // and writes during the call.
    check(unsafe { libc::ioctl(descriptor, operation, &raw mut request) })
}

fn socket_address(address: Ipv4Addr) -> libc::sockaddr {
    let mut data = [0; 14];
    // Port, then address, as in `sockaddr_in`.
    for (target, byte) in data[2..6].iter_mut().zip(address.octets()) {
        *target = byte.cast_signed() as libc::c_char;
    }
    let family = libc::sa_family_t::try_from(libc::AF_INET).unwrap_or_default();
    libc::sockaddr { sa_family: family, sa_data: data }
}

fn check(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
