//! Calls that create, name, signal and await threads and processes.

use nix::{
    errno::Errno,
    sys::signal::Signal,
    unistd::{Pid, getpgid},
};
use syscalls::Sysno;

use super::{Call, DONE, Outcome, Step, returning};
use crate::{
    threads::{Cause, Process, ThreadId},
    tracee::{Stop, Tracee, int},
};

pub(super) fn create(call: &mut Call<'_>) -> Outcome {
    let flags = match call.name() {
        Some(Sysno::clone) => int(call.arguments[0]),
        Some(Sysno::vfork) => libc::CLONE_VFORK,
        _ => 0,
    };
    // Otherwise the call has failed, or the kernel repeats it after a signal.
    let Stop::Created(tid) = call.thread.tracee.resume_call()? else { return Ok(Step::Continue) };
    let is_process = flags & libc::CLONE_THREAD == 0;
    let tracee = Tracee::adopt(tid, is_process)?;
    let mut process = call.thread.process;
    if is_process {
        let (host, patch) = (call.host(), call.process().patch);
        process = call.world.add_process(tid, host, Some(process), patch)?;
    }
    let id = call.world.threads.add_thread(process, tracee);
    let finish = move |call: &mut Call<'_>| call.execute().map(|_| Step::Return(id.for_guests()));
    if flags & libc::CLONE_VFORK == 0 {
        return finish(call);
    }
    super::wait(Cause::Exec(process), None, move |call, _| finish(call))
}

pub(super) fn leave(call: &mut Call<'_>) -> Outcome {
    let (is_exit, is_first) = (call.is(Sysno::exit), call.thread.id == call.thread.process.0);
    // The kernel would report nothing until the other threads have ended.
    if (is_first || !is_exit) && call.process().threads.len() > 1 {
        let what = if is_exit { "`exit` in the first thread" } else { "`execve`" };
        return Err(call.unknown(format!("{what} beside other threads")));
    }
    Ok(if is_exit { Step::Exit } else { Step::Continue })
}

pub(super) fn own_id(call: &mut Call<'_>) -> Outcome {
    let id = match call.name() {
        Some(Sysno::gettid) => Some(call.thread.id),
        Some(Sysno::getpid) => Some(call.thread.process.0),
        _ => call.process().parent.map(|it| it.0),
    };
    Ok(Step::Return(id.map_or(1, ThreadId::for_guests)))
}

/// The real form of an argument that names a process, or a group if it is negative.
fn real_id(call: &Call<'_>, argument: u64) -> nix::Result<u64> {
    let id = int(argument);
    if matches!(id, 0 | -1) {
        return Ok(argument);
    }
    let process = ThreadId::from_guest(id.saturating_abs()).map(Process);
    let pid = process.and_then(|it| call.world.threads.find(it)).ok_or(Errno::ESRCH)?.pid;
    Ok(i64::from(pid.as_raw() * id.signum()).cast_unsigned())
}

pub(super) fn translate_ids(call: &mut Call<'_>) -> Outcome {
    let mut arguments = call.arguments;
    let count = if call.is(Sysno::setpgid) { 2 } else { 1 };
    for argument in &mut arguments[..count] {
        *argument = real_id(call, *argument)?;
    }
    returning(call.execute_with(arguments)?)
}

pub(super) fn wait(call: &mut Call<'_>) -> Outcome {
    let [id, status, options, ..] = call.arguments;
    let id = real_id(call, id).map_err(|_| Errno::ECHILD)?;
    // Without the child's use of resources, which is real.
    let pid = call.execute_with([id, status, options | libc::WNOHANG as u64, 0, 0, 0])?;
    match call.world.threads.with_pid(Pid::from_raw(int(pid))) {
        Some(child) => Ok(Step::Return(child.0.for_guests())),
        None if int(options) & libc::WNOHANG != 0 => DONE,
        None => super::wait(Cause::Child, None, |_, _| Ok(Step::Restart)),
    }
}

/// Guests can signal only each other.
pub(super) fn kill(call: &mut Call<'_>) -> Outcome {
    let [target, second, third, ..] = call.arguments;
    if call.is(Sysno::tgkill) {
        // `raise` and `abort` need no more.
        if ThreadId::from_guest(int(second)) != Some(call.thread.id) {
            return Err(call.unknown("`tgkill` for another thread".into()));
        }
        let [pid, tid] =
            [call.process().pid, call.tracee().tid].map(|it| it.as_raw().unsigned_abs());
        return returning(call.execute_with([pid.into(), tid.into(), third, 0, 0, 0])?);
    }
    let signal = (int(second) != 0).then(|| Signal::try_from(int(second))).transpose()?;
    let (id, own_group) = (int(real_id(call, target)?), getpgid(Some(call.process().pid)));
    let targets = call.world.threads.living(|it| match id {
        0 => getpgid(Some(it.pid)) == own_group,
        ..0 => getpgid(Some(it.pid)) == Ok(Pid::from_raw(-id)),
        1.. => it.pid.as_raw() == id,
    });
    // A child that has ended exists until its parent has waited for it.
    if targets.is_empty() && (id <= 0 || getpgid(Some(Pid::from_raw(id))).is_err()) {
        return Err(Errno::ESRCH.into());
    }
    for (process, signal) in targets.into_iter().filter_map(|it| Some((it, signal?))) {
        call.world.signal(process, signal)?;
    }
    DONE
}

/// The kernel would signal an orphan at an unknown moment, so the scheduler does.
pub(super) fn control(call: &mut Call<'_>) -> Outcome {
    let [option, signal, ..] = call.arguments;
    if int(option) != libc::PR_SET_PDEATHSIG {
        return Ok(Step::Continue);
    }
    call.process().orphan_signal = Signal::try_from(int(signal)).ok();
    DONE
}
