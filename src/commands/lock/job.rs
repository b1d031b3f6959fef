//! The processes of a command that runs under a lock.
//!
//! The command stays in this process group, so that it can use the terminal. On Linux, this process
//! adopts the command's orphans, so everything that the command has started is among its descendants
//! in `/proc`. Elsewhere, only the command itself can be stopped.

use futures::future::select_all;
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, waitpid};
use std::io;
use std::process::ExitStatus;
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::Instant;

const FORWARDED: [Signal; 4] = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM];
/// How often a stop looks for remaining processes.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long processes get to disappear after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// Handlers for the signals that are forwarded, and for the end of children.
pub(super) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    pub(super) fn listen() -> io::Result<Self> {
        // With a handler, the command would not inherit that a signal is ignored, as under `nohup`.
        let ignored = Process::read(getpid()).map_or(0, |this| this.ignored_signals);
        let forwarded = FORWARDED.into_iter().filter(|it| (ignored >> (it.as_raw() - 1)) & 1 == 0);
        let listen = |it: Signal| Ok((it, unix::signal(SignalKind::from_raw(it.as_raw()))?));
        forwarded.chain([Signal::CHILD]).map(listen).collect::<io::Result<_>>().map(Self)
    }

    async fn next(&mut self) -> Signal {
        let next = self.0.iter_mut().map(|(signal, handler)| {
            Box::pin(async move {
                handler.recv().await;
                *signal
            })
        });
        select_all(next).await.0
    }
}

/// A running command, and the processes that it has started.
pub(super) struct Job {
    child: Child,
    signals: Signals,
    was_signaled: bool,
}

impl Job {
    pub(super) fn start(mut command: Command, signals: Signals) -> io::Result<Self> {
        tie_to_this_process(&mut command)?;
        Ok(Self { child: command.spawn()?, signals, was_signaled: false })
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
            if !is_from_keyboard {
                send(signal, self.command_id());
            }
        }
    }

    /// Whether the command has got a signal, so that it may have left work unfinished.
    pub(super) fn was_signaled(&self) -> bool {
        self.was_signaled
    }

    /// Ends all processes: with SIGTERM, and after `grace` with SIGKILL. Returns whether none is left.
    pub(super) async fn stop(&mut self, grace: Duration) -> bool {
        let kill_time = Instant::now() + grace;
        send(Signal::TERM, self.running());
        while Instant::now() < kill_time + KILL_TIMEOUT {
            let running = self.running();
            if running.is_empty() {
                return true;
            }
            if kill_time <= Instant::now() {
                send(Signal::KILL, running);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        send(Signal::KILL, self.running());
        false
    }

    /// `None` after the command was reaped.
    fn command_id(&self) -> Option<Pid> {
        Pid::from_raw(self.child.id()?.cast_signed())
    }

    /// The command and all other descendants, parents first.
    fn running(&mut self) -> Vec<Pid> {
        // Only reaps the command if it has ended.
        self.child.try_wait().ok();
        let (processes, mut found) = (Process::all(), vec![getpid()]);
        found.extend(self.command_id());
        let mut next = 0;
        while let Some(&parent) = found.get(next) {
            for process in processes.iter().filter(|it| it.parent == Some(parent)) {
                if !process.is_zombie && !found.contains(&process.id) {
                    found.push(process.id);
                }
            }
            next += 1;
        }
        found.split_off(1)
    }

    fn reap_orphans(&self) {
        let is_orphan =
            |it: &Process| it.parent == Some(getpid()) && Some(it.id) != self.command_id();
        for orphan in Process::all().into_iter().filter(is_orphan) {
            // Has no effect while it runs.
            waitpid(Some(orphan.id), WaitOptions::NOHANG).ok();
        }
    }
}

fn send(signal: Signal, processes: impl IntoIterator<Item = Pid>) {
    for id in processes {
        // It may have ended, or belong to another user.
        kill_process(id, signal).ok();
    }
}

/// A process, as `/proc/ID/stat` describes it.
struct Process {
    id: Pid,
    parent: Option<Pid>,
    is_zombie: bool,
    /// Whether its terminal sends it the signals of the keyboard.
    is_in_foreground: bool,
    /// One bit for each signal, from 1.
    ignored_signals: u64,
}

impl Process {
    fn all() -> Vec<Self> {
        let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        ids.filter_map(|id| Self::read(Pid::from_raw(id)?)).collect()
    }

    fn read(id: Pid) -> Option<Self> {
        let stat = std::fs::read(format!("/proc/{}/stat", id.as_raw_nonzero())).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        // The name before the third field may contain anything.
        let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
        let field = |number: usize| fields.get(number - 3).copied();
        Some(Self {
            id,
            parent: Pid::from_raw(field(4)?.parse().ok()?),
            // A process whose first thread has ended has this state, too.
            is_zombie: field(3)? == "Z" && field(20)? == "1",
            is_in_foreground: field(5)? == field(8)?,
            ignored_signals: field(33)?.parse().ok()?,
        })
    }
}

/// Makes this process adopt the command's orphans, and the command die if this process is killed.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "only the child can request a signal on its parent's death")]
fn tie_to_this_process(command: &mut Command) -> io::Result<()> {
    use rustix::process::{getppid, set_child_subreaper, set_parent_process_death_signal};

    let parent = getpid();
    set_child_subreaper(Some(parent))?;
    let request_signal = move || {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        // If the parent died before the request, no signal will be sent.
        if getppid() == Some(parent) { Ok(()) } else { Err(rustix::io::Errno::SRCH.into()) }
    };
    // SAFETY: `request_signal` runs between fork and exec, where only async-signal-safe work is
    // allowed. It makes two system calls, and neither allocates nor locks.
    unsafe { command.pre_exec(request_signal) };
    Ok(())
}

#[cfg(not(target_os = "linux"))]
fn tie_to_this_process(_: &mut Command) -> io::Result<()> {
    Ok(())
}
