//! Ends a thread that does not return to the scheduler, and says where it was.
//!
//! It judges by the thread's state and its CPU time, so a busy machine causes no alarm.

use std::{
    fs,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicI32, AtomicU64, Ordering::Relaxed},
        mpsc::{self, RecvTimeoutError},
    },
    thread,
    time::Duration,
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use syscalls::Sysno;

use crate::error::Error;

/// The CPU time that a thread may use between two system calls.
pub(crate) const SPIN_MAX: Duration = Duration::from_secs(60);
const INTERVAL: Duration = Duration::from_millis(250);
/// A thread that sleeps in this many checks in a row is blocked.
const SLEEPS_MAX: u32 = 4;
/// The unit of CPU times in `/proc`.
const TICK: Duration = Duration::from_millis(10);

pub(crate) struct Watchdog {
    shared: Arc<Shared>,
    /// The watchdog's thread ends when this is dropped.
    _stop: mpsc::Sender<()>,
}

#[derive(Default)]
struct Shared {
    running: AtomicI32,
    stops: AtomicU64,
    finding: OnceLock<Finding>,
}

struct Finding {
    thread: String,
    blocked_in: Option<String>,
}

impl Watchdog {
    pub(crate) fn start() -> Self {
        let (shared, (stop, stopped)) = (Arc::<Shared>::default(), mpsc::channel());
        let watched = Arc::clone(&shared);
        thread::spawn(move || watched.watch(&stopped));
        Self { shared, _stop: stop }
    }

    /// Notes that a thread is about to continue.
    pub(crate) fn observe(&self, tid: Pid) {
        self.shared.running.store(tid.as_raw(), Relaxed);
        self.shared.stops.fetch_add(1, Relaxed);
    }

    /// Notes that no thread runs. Returns why the watchdog has killed a process, if it has.
    pub(crate) fn end_turn(&self) -> Option<Error> {
        self.shared.running.store(0, Relaxed);
        let Finding { thread, blocked_in } = self.shared.finding.get()?;
        Some(match blocked_in {
            Some(call) => Error::Blocked { thread: thread.clone(), call: call.clone() },
            None => Error::Spinning { thread: thread.clone() },
        })
    }
}

impl Shared {
    fn watch(&self, stopped: &mpsc::Receiver<()>) {
        let (mut seen, mut sleeps, mut first_cpu) = (0, 0, None);
        while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
            let stops = self.stops.load(Relaxed);
            let tid = Pid::from_raw(self.running.load(Relaxed));
            let is_stuck = std::mem::replace(&mut seen, stops) == stops;
            let Some((is_asleep, cpu)) = state_of(tid).filter(|_| is_stuck) else {
                (sleeps, first_cpu) = (0, None);
                continue;
            };
            sleeps = if is_asleep { sleeps + 1 } else { 0 };
            let is_spinning = SPIN_MAX <= cpu.saturating_sub(*first_cpu.get_or_insert(cpu));
            if is_spinning || SLEEPS_MAX <= sleeps {
                let blocked_in = (!is_spinning).then(|| present_call(tid));
                self.finding.get_or_init(|| Finding { thread: name_of(tid), blocked_in });
                let _ = kill(tid, Signal::SIGKILL);
                return;
            }
        }
    }
}

fn read(tid: Pid, file: &str) -> String {
    fs::read_to_string(format!("/proc/{tid}/task/{tid}/{file}")).unwrap_or_default()
}

/// Whether a thread waits for anything but a disk or the scheduler, and its CPU time.
fn state_of(tid: Pid) -> Option<(bool, Duration)> {
    let stat = read(tid, "stat");
    let fields = Vec::from_iter(stat.rsplit_once(')')?.1.split_whitespace());
    let ticks: u32 = fields.get(11..13)?.iter().flat_map(|it| it.parse::<u32>()).sum();
    Some((fields[0] == "S", TICK * ticks))
}

pub(crate) fn cpu_time(tid: Pid) -> Option<Duration> {
    state_of(tid).map(|(_, time)| time)
}

fn present_call(tid: Pid) -> String {
    let number = read(tid, "syscall").split(' ').next().and_then(|it| it.parse().ok());
    number.and_then(Sysno::new).map_or("an unknown call", |it| it.name()).to_owned()
}

/// Names a thread in errors.
pub(crate) fn name_of(tid: Pid) -> String {
    let command = read(tid, "cmdline").replace('\0', " ");
    format!("the thread `{}` of `{}`", read(tid, "comm").trim_end(), command.trim_end())
}
