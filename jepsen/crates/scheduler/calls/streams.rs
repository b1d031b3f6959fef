//! Reads and writes. Those of pipes and sockets wait in the scheduler until they cannot block.

use std::{
    fs::File,
    os::unix::fs::{FileTypeExt, MetadataExt},
    time::Duration,
};

use nix::{
    errno::Errno,
    fcntl::{FcntlArg, OFlag, fcntl},
    poll::PollFlags,
    sys::socket::{getsockopt, sockopt},
};
use syscalls::Sysno;

use super::{Call, Outcome, Step, Wake, files, machine, returning, wait, waits::is_any_ready};
use crate::{
    threads::Cause,
    tracee::{int, size},
};

/// `/dev/random` and `/dev/urandom`.
const RANDOM_DEVICES: [u64; 2] = [libc::makedev(1, 8), libc::makedev(1, 9)];
/// Enough for most lines of a log.
const EXCERPT_BYTES: u64 = 200;

pub(super) fn read(call: &mut Call<'_>) -> Outcome {
    // Only a file has positions, and looking it up would take longer than the call.
    if call.is(Sysno::pread64) && !call.world.has_failing_disk() {
        return Ok(Step::Continue);
    }
    let [descriptor, buffer, length, ..] = call.arguments;
    let file = call.file(descriptor)?;
    let metadata = file.metadata()?;
    if metadata.is_file() {
        return files::read(call, &file);
    }
    let is_device = metadata.file_type().is_char_device();
    if call.is(Sysno::read) && is_device && RANDOM_DEVICES.contains(&metadata.rdev()) {
        return machine::random(call, buffer, length);
    }
    when_ready(call, file, PollFlags::POLLIN, |_| Ok(Step::Continue))
}

pub(super) fn write(call: &mut Call<'_>) -> Outcome {
    let (file, parts) = (call.file(call.arguments[0])?, written_parts(call)?);
    let (length, mut excerpt) = (parts.iter().map(|[_, length]| length).sum(), Vec::new());
    if let Some(&[address, length]) = parts.first()
        && call.world.trace.events().is_some()
    {
        excerpt.resize(size(length.min(EXCERPT_BYTES)), 0);
        // The kernel reports a bad address.
        let _ = call.tracee().read(address, &mut excerpt);
    }
    call.record(length, excerpt);
    if file.metadata()?.is_file() {
        return files::write(call, &file, length);
    }
    if !would_wait(call, &file)? {
        return Ok(Step::Continue);
    }
    when_ready(call, file, PollFlags::POLLOUT, |call| {
        // The kernel would wait until it has room for everything, so the guest gets a short write.
        let file = call.file(call.arguments[0])?;
        let flags = flags_of(&file)?;
        fcntl(&file, FcntlArg::F_SETFL(flags | OFlag::O_NONBLOCK))?;
        let written = call.execute();
        fcntl(&file, FcntlArg::F_SETFL(flags))?;
        returning(written?)
    })
}

/// Their addresses and lengths.
fn written_parts(call: &Call<'_>) -> nix::Result<Vec<[u64; 2]>> {
    let [_, data, count, ..] = call.arguments;
    let [parts, count] = match call.name() {
        Some(Sysno::writev | Sysno::pwritev) => [data, count],
        // `msg_iov` and `msg_iovlen`.
        Some(Sysno::sendmsg) => call.tracee().read_words(data + 16)?,
        _ => return Ok(vec![[data, count]]),
    };
    (0..count).map(|it| call.tracee().read_words(parts + 16 * it)).collect()
}

pub(super) fn flags_of(file: &File) -> nix::Result<OFlag> {
    fcntl(file, FcntlArg::F_GETFL).map(OFlag::from_bits_retain)
}

/// Whether the call waits if its file is not ready.
fn would_wait(call: &Call<'_>, file: &File) -> nix::Result<bool> {
    let flags = match call.name() {
        Some(Sysno::recvfrom | Sysno::sendto) => int(call.arguments[3]),
        Some(Sysno::recvmsg | Sysno::sendmsg) => int(call.arguments[2]),
        _ => 0,
    };
    Ok(flags & libc::MSG_DONTWAIT == 0 && !flags_of(file)?.contains(OFlag::O_NONBLOCK))
}

/// Runs `then` once the call cannot block. A socket's timeout ends the wait with `EAGAIN`.
pub(super) fn when_ready(
    call: &mut Call<'_>,
    file: File,
    event: PollFlags,
    then: fn(&mut Call<'_>) -> Outcome,
) -> Outcome {
    let files = vec![(file, event)];
    let file = &files[0].0;
    if !would_wait(call, file)? || is_any_ready(&files)? {
        return then(call);
    }
    let timeout = match event {
        PollFlags::POLLIN => getsockopt(file, sockopt::ReceiveTimeout),
        _ => getsockopt(file, sockopt::SendTimeout),
    };
    let timeout = timeout.map_or(Duration::ZERO, |it| {
        Duration::from_micros((it.tv_sec() * 1_000_000 + it.tv_usec()).unsigned_abs())
    });
    let deadline = (!timeout.is_zero()).then(|| call.deadline_in(timeout));
    wait(Cause::Files(files), deadline, move |call, wake| match wake {
        Wake::Event => when_ready(call, call.file(call.arguments[0])?, event, then),
        Wake::Deadline => Err(Errno::EAGAIN.into()),
        // As with `SA_RESTART`.
        Wake::Signal => Ok(Step::Restart),
    })
}
