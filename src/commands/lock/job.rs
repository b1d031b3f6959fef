//! The processes of a command that runs under a lock.
//!
//! The command stays in this process group, so that it can use the terminal. On Linux, this process
//! adopts the command's orphans, so everything that the command has started is among its descendants
//! in `/proc`. Elsewhere, only the command itself can be stopped.

use super::signals::{Signals, discard_job_control};
use crate::processes::{self, Process, id_of, send};
use futures::FutureExt as _;
use rustix::process::{Pid, Signal, WaitOptions, getpid, waitpid};
use std::io;
use std::process::ExitStatus;
use std::time::{Duration, Instant};
use tokio::process::{Child, Command};

/// A signal to the process group arrives twice within this time: directly, and from the guard.
const ECHO_TIME: Duration = Duration::from_millis(100);

/// A running command, and the processes that it has started.
pub(super) struct Job {
    child: Child,
    signals: Signals,
    was_signaled: bool,
    forwarded: Forwarded,
}

/// When each signal was last passed on.
#[derive(Default)]
struct Forwarded(Vec<(Signal, Instant)>);

impl Forwarded {
    /// Notes a signal, unless it is an echo. Returns whether it did.
    fn insert(&mut self, signal: Signal, now: Instant) -> bool {
        self.0.retain(|&(_, at)| now < at + ECHO_TIME);
        let is_new = self.0.iter().all(|&(it, _)| it != signal);
        self.0.extend(is_new.then_some((signal, now)));
        is_new
    }
}

impl Job {
    pub(super) fn start(mut command: Command, signals: Signals) -> io::Result<Self> {
        discard_job_control();
        processes::adopt_orphans()?;
        tombolo_tasks::signal_on_death(&mut command, Signal::KILL);
        Ok(Self {
            child: command.spawn()?,
            signals,
            was_signaled: false,
            forwarded: Forwarded::default(),
        })
    }

    /// Waits for the end of the command, and forwards signals to it meanwhile. Cancel safe.
    pub(super) async fn wait(&mut self) -> io::Result<ExitStatus> {
        loop {
            let signal = tokio::select! {
                biased;
                signal = self.signals.next() => signal,
                status = self.child.wait() => {
                    // Without a code, a signal has ended it.
                    self.was_signaled |= status.as_ref().is_ok_and(|it| it.code().is_none());
                    return status;
                }
            };
            if signal == Signal::CHILD {
                self.reap_orphans();
                continue;
            }
            self.was_signaled = true;
            // A terminal sends these to the command, too. Many programs skip their cleanup on a second one.
            let is_from_keyboard = [Signal::INT, Signal::QUIT].contains(&signal)
                && Process::read(getpid()).is_some_and(|this| this.is_in_foreground);
            if !is_from_keyboard && self.forwarded.insert(signal, Instant::now()) {
                send(signal, id_of(&self.child));
            }
        }
    }

    /// Whether the command has got a signal, so that it may have left work unfinished.
    pub(super) fn was_signaled(&self) -> bool {
        self.was_signaled
    }

    /// Whether SIGINT has arrived since the end of the command.
    pub(super) fn is_interrupted(&mut self) -> bool {
        std::iter::from_fn(|| self.signals.next().now_or_never()).any(|it| it == Signal::INT)
    }

    /// Ends all processes: with SIGTERM, and after `grace` with SIGKILL. Returns whether none is left.
    pub(super) async fn stop(&mut self, grace: Duration) -> bool {
        processes::stop(grace, || self.running()).await
    }

    /// The command and all other descendants, parents first.
    fn running(&mut self) -> Vec<Pid> {
        // Only reaps the command if it has ended.
        self.child.try_wait().ok();
        let (command, mut others) = (id_of(&self.child), processes::descendants(getpid()));
        others.retain(|&id| Some(id) != command);
        command.into_iter().chain(others).collect()
    }

    fn reap_orphans(&self) {
        let is_orphan =
            |it: &Process| it.parent == Some(getpid()) && Some(it.id) != id_of(&self.child);
        for orphan in Process::all().into_iter().filter(is_orphan) {
            // Has no effect while it runs.
            waitpid(Some(orphan.id), WaitOptions::NOHANG).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As when systemd sends SIGTERM and SIGHUP to both processes of `lock`.
    #[test]
    fn an_echo_is_not_passed_on_even_after_another_signal() {
        let (mut forwarded, now) = (Forwarded::default(), Instant::now());
        let signals = [Signal::TERM, Signal::HUP, Signal::TERM, Signal::HUP];
        assert_eq!(signals.map(|it| forwarded.insert(it, now)), [true, true, false, false]);
        assert!(forwarded.insert(Signal::TERM, now + ECHO_TIME));
    }
}
