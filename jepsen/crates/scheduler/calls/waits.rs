//! Calls that only wait: for a futex, a time, or any of several files.

use std::{fs::File, os::fd::AsFd, time::Duration};

use nix::{
    errno::Errno,
    poll::{PollFd, PollFlags, PollTimeout},
};
use rand::Rng;
use syscalls::Sysno;

use super::{Call, DONE, Outcome, Step, Wake, returning, wait};
use crate::{
    clock::is_wall_clock,
    threads::Cause,
    tracee::{int, size},
};

/// Timers fire up to this much late, as in Linux.
const TIMER_SLACK: Duration = Duration::from_micros(50);
/// A thread that yields in a loop must let time pass for the thread that it waits for.
const YIELD_TIME: Duration = Duration::from_micros(10);

/// What a `timespec` is counted from.
#[derive(Clone, Copy)]
enum Origin {
    Now,
    Monotonic,
    WallClock,
}

impl Call<'_> {
    pub(super) fn deadline_in(&mut self, time: Duration) -> Duration {
        let slack = self.world.rng.random_range(Duration::ZERO..=TIMER_SLACK);
        self.world.now.saturating_add(time).saturating_add(slack)
    }

    /// Reads a `timespec`. `None` if the pointer is null.
    fn deadline_at(&mut self, address: u64, origin: Origin) -> Outcome<Option<Duration>> {
        if address == 0 {
            return Ok(None);
        }
        let [seconds, nanos] = self.tracee().read_words(address)?;
        let time = Duration::from_secs(seconds).saturating_add(Duration::from_nanos(nanos));
        let now = match origin {
            Origin::Now => Duration::ZERO,
            Origin::Monotonic => self.world.now,
            Origin::WallClock => self.wall_clock(),
        };
        Ok(Some(self.deadline_in(time.saturating_sub(now))))
    }
}

pub(super) fn futex(call: &mut Call<'_>) -> Outcome {
    let [address, flags, value, timeout, ..] = call.arguments;
    let (flags, process) = (int(flags), call.thread.process);
    let origin = match flags & libc::FUTEX_CMD_MASK {
        libc::FUTEX_WAIT => Origin::Now,
        libc::FUTEX_WAIT_BITSET if flags & libc::FUTEX_CLOCK_REALTIME == 0 => Origin::Monotonic,
        libc::FUTEX_WAIT_BITSET => Origin::WallClock,
        libc::FUTEX_WAKE | libc::FUTEX_WAKE_BITSET => {
            let is_here =
                |it: &Cause| matches!(it, Cause::Futex { address: at, .. } if *at == address);
            let mut woken = call.world.threads.waiting(process, is_here);
            woken.truncate(size(value & u64::from(u32::MAX)));
            woken.iter().for_each(|&id| call.world.threads.wake(id, Wake::Event));
            return returning(woken.len() as u64);
        }
        other => return Err(call.unknown(format!("`futex` with the operation {other}"))),
    };
    if i32::from_ne_bytes(call.tracee().read_array(address)?) != int(value) {
        return Err(Errno::EAGAIN.into());
    }
    let cause = Cause::Futex { address, is_shared: flags & libc::FUTEX_PRIVATE_FLAG == 0 };
    wait(cause, call.deadline_at(timeout, origin)?, |_, wake| match wake {
        Wake::Event => DONE,
        Wake::Deadline => Err(Errno::ETIMEDOUT.into()),
        Wake::Signal => Err(Errno::EINTR.into()),
    })
}

pub(super) fn sleep(call: &mut Call<'_>) -> Outcome {
    if call.is(Sysno::sched_yield) {
        return wait(Cause::Nothing, Some(call.world.now + YIELD_TIME), |_, _| DONE);
    }
    let (origin, time, remainder) = match call.arguments {
        [time, remainder, ..] if call.is(Sysno::nanosleep) => (Origin::Now, time, remainder),
        [_, flags, time, remainder, ..] if int(flags) == 0 => (Origin::Now, time, remainder),
        [clock, _, time, ..] if is_wall_clock(clock) => (Origin::WallClock, time, 0),
        [_, _, time, ..] => (Origin::Monotonic, time, 0),
    };
    let deadline = call.deadline_at(time, origin)?.ok_or(Errno::EFAULT)?;
    wait(Cause::Nothing, Some(deadline), move |call, wake| {
        if wake == Wake::Deadline {
            return DONE;
        }
        if remainder != 0 {
            let left = deadline.saturating_sub(call.world.now);
            call.tracee().write_words(remainder, &[left.as_secs(), left.subsec_nanos().into()])?;
        }
        Err(Errno::EINTR.into())
    })
}

pub(super) fn poll(call: &mut Call<'_>) -> Outcome {
    let deadline = if call.is(Sysno::ppoll) {
        call.deadline_at(call.arguments[2], Origin::Now)?
    } else {
        let millis = int(call.arguments[if call.is(Sysno::poll) { 2 } else { 3 }]);
        if millis == 0 {
            return Ok(Step::Continue);
        }
        u64::try_from(millis).ok().map(|it| call.deadline_in(Duration::from_millis(it)))
    };
    poll_until(call, deadline)
}

fn poll_until(call: &mut Call<'_>, deadline: Option<Duration>) -> Outcome {
    let [first, count, ..] = call.arguments;
    let mut files = Vec::new();
    if call.is(Sysno::poll) || call.is(Sysno::ppoll) {
        for address in (0..count).map(|it| first + 8 * it) {
            // A `pollfd`. Its result stays empty if the wait times out.
            let [entry] = call.tracee().read_words(address)?;
            call.tracee().write(address + 6, &[0; 2])?;
            let events = i16::from_ne_bytes(call.tracee().read_array(address + 4)?);
            if int(entry) >= 0 {
                let Ok(file) = call.file(entry) else { return Ok(Step::Continue) };
                files.push((file, PollFlags::from_bits_retain(events)));
            }
        }
    } else {
        files.push((call.file(first)?, PollFlags::POLLIN));
    }
    if is_any_ready(&files)? {
        return Ok(Step::Continue);
    }
    wait(Cause::Files(files), deadline, move |call, wake| match wake {
        // Another thread may have taken the event meanwhile.
        Wake::Event => poll_until(call, deadline),
        Wake::Deadline => DONE,
        Wake::Signal => Err(Errno::EINTR.into()),
    })
}

pub(super) fn is_any_ready(files: &[(File, PollFlags)]) -> nix::Result<bool> {
    let polled = files.iter().map(|(file, events)| PollFd::new(file.as_fd(), *events));
    Ok(nix::poll::poll(&mut Vec::from_iter(polled), PollTimeout::ZERO)? > 0)
}
