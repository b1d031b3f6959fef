//! Finds and stops the processes that a command has started. Only Linux tells which they are.

use rustix::process::{Pid, Signal, kill_process};
use std::io;
use std::time::Duration;
use tokio::process::Child;
use tokio::time::Instant;

/// How often a stop looks for remaining processes.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long processes get to disappear after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// `None` after the child was reaped.
pub(crate) fn id_of(child: &Child) -> Option<Pid> {
    Pid::from_raw(child.id()?.cast_signed())
}

/// The running descendants of a process, parents first.
pub(crate) fn descendants(root: Pid) -> Vec<Pid> {
    let (processes, mut found, mut next) = (Process::all(), vec![root], 0);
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

/// Ends processes: with SIGTERM, and after `grace` with SIGKILL. Returns whether none is left.
pub(crate) async fn stop(grace: Duration, mut running: impl FnMut() -> Vec<Pid>) -> bool {
    let kill_time = Instant::now() + grace;
    send(Signal::TERM, running());
    while Instant::now() < kill_time + KILL_TIMEOUT {
        let running = running();
        if running.is_empty() {
            return true;
        }
        if kill_time <= Instant::now() {
            send(Signal::KILL, running);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    send(Signal::KILL, running());
    false
}

pub(crate) fn send(signal: Signal, processes: impl IntoIterator<Item = Pid>) {
    for id in processes {
        // It may have ended, or belong to another user.
        kill_process(id, signal).ok();
    }
}

/// A process, as `/proc/ID/stat` describes it.
pub(crate) struct Process {
    pub(crate) id: Pid,
    pub(crate) parent: Option<Pid>,
    is_zombie: bool,
    /// Whether its terminal sends it the signals of the keyboard.
    pub(crate) is_in_foreground: bool,
    /// One bit for each signal, from 1.
    pub(crate) ignored_signals: u64,
}

impl Process {
    pub(crate) fn all() -> Vec<Self> {
        let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        ids.filter_map(|id| Self::read(Pid::from_raw(id)?)).collect()
    }

    pub(crate) fn read(id: Pid) -> Option<Self> {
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

/// Keeps the orphans of this process's children among its descendants.
pub(crate) fn adopt_orphans() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
    Ok(())
}
