//! Makes Unix sockets look like TCP sockets. `network.rs` carries their data.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use nix::{
    errno::Errno,
    fcntl::OFlag,
    poll::PollFlags,
    sys::socket::{getsockopt, sockopt},
};
use syscalls::Sysno;

use super::{
    Call, DONE, Outcome, Step, returning,
    streams::{flags_of, when_ready},
};
use crate::{
    network::{local_address, peer_address},
    tracee::{int, size},
};

const TYPE_MASK: i32 = !(libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC);

pub(super) fn create(call: &mut Call<'_>) -> Outcome {
    let [family, kind, ..] = call.arguments;
    match (int(family), int(kind) & TYPE_MASK) {
        (libc::AF_UNIX, _) => Ok(Step::Continue),
        (libc::AF_INET | libc::AF_INET6, libc::SOCK_STREAM) => {
            returning(call.execute_with([libc::AF_UNIX as u64, kind, 0, 0, 0, 0])?)
        }
        _ => Err(Errno::EAFNOSUPPORT.into()),
    }
}

pub(super) fn bind_or_connect(call: &mut Call<'_>) -> Outcome {
    let Some(address) = read_address(call, call.arguments[1])? else { return Ok(Step::Continue) };
    let (socket, host) = (call.file(call.arguments[0])?, call.host());
    if call.is(Sysno::bind) {
        call.world.network.bind(&socket, host, address)?;
        return DONE;
    }
    call.world.network.connect(&socket, host, address, call.world.now)?;
    if flags_of(&socket)?.contains(OFlag::O_NONBLOCK) {
        return Err(Errno::EINPROGRESS.into());
    }
    when_ready(call, socket, PollFlags::POLLOUT, |call| match take_error(call)? {
        0 => DONE,
        error => Err(Errno::from_raw(error).into()),
    })
}

/// The result of connecting. A refusal resets the Unix socket.
fn take_error(call: &Call<'_>) -> Outcome<i32> {
    let error = getsockopt(&call.file(call.arguments[0])?, sockopt::SocketError)?;
    Ok(if error == libc::ECONNRESET { libc::ECONNREFUSED } else { error })
}

pub(super) fn accept(call: &mut Call<'_>) -> Outcome {
    when_ready(call, call.file(call.arguments[0])?, PollFlags::POLLIN, |call| {
        let [listener, _, _, flags, ..] = call.arguments;
        if local_address(&call.file(listener)?).is_none() {
            return Ok(Step::Continue);
        }
        let accepted = call.execute_with([listener, 0, 0, flags, 0, 0])?;
        write_address(call, peer_address(&call.file(accepted)?).ok_or(Errno::ECONNABORTED)?)?;
        returning(accepted)
    })
}

pub(super) fn name(call: &mut Call<'_>) -> Outcome {
    let socket = call.file(call.arguments[0])?;
    let find = if call.is(Sysno::getsockname) { local_address } else { peer_address };
    let Some(address) = find(&socket) else { return Ok(Step::Continue) };
    write_address(call, address)?;
    DONE
}

/// Options of IP and TCP have no effect, and are zero.
pub(super) fn option(call: &mut Call<'_>) -> Outcome {
    let [_, level, name, value, ..] = call.arguments;
    let answer = match (int(level), int(name)) {
        (libc::SOL_SOCKET, libc::SO_ERROR) => take_error(call)?,
        (libc::SOL_SOCKET, _) => return Ok(Step::Continue),
        _ => 0,
    };
    if call.is(Sysno::getsockopt) {
        call.tracee().write(value, &answer.to_ne_bytes())?;
    }
    DONE
}

/// Reads a `sockaddr_in` or `sockaddr_in6`; `None` for other families.
fn read_address(call: &Call<'_>, at: u64) -> nix::Result<Option<SocketAddr>> {
    let tracee = call.tracee();
    let ip = match u16::from_ne_bytes(tracee.read_array(at)?).into() {
        libc::AF_INET => Ipv4Addr::from(tracee.read_array::<4>(at + 4)?).into(),
        libc::AF_INET6 => Ipv6Addr::from(tracee.read_array::<16>(at + 8)?).into(),
        _ => return Ok(None),
    };
    Ok(Some(SocketAddr::new(ip, u16::from_be_bytes(tracee.read_array(at + 2)?))))
}

/// Returns an address in the call's second and third arguments.
fn write_address(call: &Call<'_>, address: SocketAddr) -> nix::Result<()> {
    let ([_, at, length_at, ..], tracee) = (call.arguments, call.tracee());
    if at == 0 {
        return Ok(());
    }
    let (family, rest) = match address {
        SocketAddr::V4(it) => (libc::AF_INET, [&it.ip().octets()[..], &[0; 8]].concat()),
        SocketAddr::V6(it) => (libc::AF_INET6, [&[0; 4], &it.ip().octets()[..], &[0; 4]].concat()),
    };
    let bytes = [&family.to_le_bytes()[..2], &address.port().to_be_bytes(), &rest].concat();
    let room = u32::from_ne_bytes(tracee.read_array(length_at)?);
    tracee.write(at, &bytes[..bytes.len().min(size(room.into()))])?;
    tracee.write(length_at, &int(bytes.len() as u64).to_ne_bytes())
}
