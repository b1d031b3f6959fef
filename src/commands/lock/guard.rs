//! `lock` runs as two processes, because no process can handle its own SIGKILL or SIGSTOP.
//!
//! The *guard* is the one that the user has started. Its child, the *keeper*, runs the same command line:
//! it takes and renews the lock, and starts the command.
//!
//! | signal | to the guard | to the keeper |
//! |---|---|---|
//! | SIGKILL | the keeper kills the command's processes, and releases the lock | the guard kills them |
//! | SIGSTOP | the keeper goes on | the guard continues it |
//! | others | forwarded to the keeper | forwarded to the command |

use super::signals::Signals;
use crate::io::Io;
use crate::processes::{self, send};
use rustix::process::{Pid, Signal, getpid, getppid};
use std::io;
use std::process::ExitStatus;
use std::time::Duration;
use tokio::process::Command;

/// In the keeper, the process id of the guard.
pub(super) const VARIABLE: &str = "_TOMBOLO_LOCK_GUARD";
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The guard, as the keeper knows it.
#[derive(Clone, Copy)]
pub(super) struct Guard(Pid);

impl Guard {
    /// `None` unless this process is the keeper.
    pub(super) fn of(io: &Io) -> Option<Self> {
        let id = io.env(VARIABLE)?.parse::<i32>().ok().filter(|it| it.is_positive())?;
        Pid::from_raw(id).map(Self)
    }

    pub(super) fn id(self) -> u32 {
        self.0.as_raw_nonzero().get().cast_unsigned()
    }

    /// Waits until the guard has died. Cancel safe.
    pub(super) async fn death(self) {
        while getppid() == Some(self.0) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Runs the keeper until it ends.
pub(super) async fn run() -> io::Result<ExitStatus> {
    let mut signals = Signals::listen()?;
    let mut command = Command::new(std::env::current_exe()?);
    command.args(std::env::args_os().skip(1)).env(VARIABLE, getpid().as_raw_nonzero().to_string());
    processes::adopt_orphans()?;
    tombolo_tasks::signal_on_death(&mut command, Signal::CONT);
    let mut keeper = command.spawn()?;
    loop {
        let signal = tokio::select! {
            signal = signals.next() => signal,
            status = keeper.wait() => {
                if !status.as_ref().is_ok_and(|it| it.code().is_some()) {
                    processes::stop(Duration::ZERO, || processes::descendants(getpid())).await;
                }
                return status;
            }
        };
        // SIGCHLD also reports that the keeper was stopped.
        send(
            if signal == Signal::CHILD { Signal::CONT } else { signal },
            processes::id_of(&keeper),
        );
    }
}
