//! Ties a child process to the life of its parent. Only Linux can do that.

use rustix::process::Signal;
use tokio::process::Command;

/// Makes the command get a signal when the thread that starts it ends, as when this process is killed.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "only the child can request a signal on its parent's death")]
pub fn signal_on_death(command: &mut Command, signal: Signal) {
    use rustix::process::{getpid, getppid, set_parent_process_death_signal};

    let parent = getpid();
    let request_signal = move || {
        set_parent_process_death_signal(Some(signal))?;
        // If the parent died before the request, no signal will be sent.
        if getppid() == Some(parent) { Ok(()) } else { Err(rustix::io::Errno::SRCH.into()) }
    };
    // SAFETY: `request_signal` runs between fork and exec, where only async-signal-safe work is
    // allowed. It makes two system calls, and neither allocates nor locks.
    unsafe { command.pre_exec(request_signal) };
}

#[cfg(not(target_os = "linux"))]
pub fn signal_on_death(_: &mut Command, _: Signal) {}
