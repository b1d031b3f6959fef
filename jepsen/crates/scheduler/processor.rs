//! Keeps a world on one processor, and the worlds of a machine on different ones.
//!
//! A switch between threads on one processor is several times faster than waking another. But the kernel then
//! cannot balance the load, so each world takes a seat: a name of an abstract socket, which ends with its owner.

use std::{
    os::{
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr, UnixDatagram},
    },
    time::{Duration, Instant},
};

use nix::{
    sched::{CpuSet, sched_getaffinity, sched_getcpu, sched_setaffinity},
    unistd::Pid,
};

const THIS_THREAD: Pid = Pid::from_raw(0);
/// How often a world that shares its processor looks for a better seat, in real time.
const INTERVAL: Duration = Duration::from_millis(50);
/// The seats of each processor. Further worlds stay where they are.
const ROWS: usize = 8;

pub(crate) struct Processor {
    /// The processors that the thread could use before.
    allowed: CpuSet,
    /// The seats of row 0 are taken first.
    row: usize,
    seat: Option<UnixDatagram>,
    searched: Instant,
}

impl Processor {
    /// Pins this thread, and so the guests that it starts.
    pub(crate) fn take() -> nix::Result<Self> {
        let allowed = sched_getaffinity(THIS_THREAD)?;
        let mut taken = Self { allowed, row: ROWS, seat: None, searched: Instant::now() };
        let number = taken.find_better_seat().map_or_else(sched_getcpu, Ok)?;
        pin(THIS_THREAD, number)?;
        Ok(taken)
    }

    /// Moves this thread and the guests if another world has left a better seat.
    pub(crate) fn balance(&mut self, guests: impl FnOnce() -> Vec<Pid>) {
        if self.row > 0
            && INTERVAL <= self.searched.elapsed()
            && let Some(number) = self.find_better_seat()
        {
            for thread in guests().into_iter().chain([THIS_THREAD]) {
                // A guest may be ending.
                let _ = pin(thread, number);
            }
        }
    }

    fn find_better_seat(&mut self) -> Option<usize> {
        self.searched = Instant::now();
        let others = (0..CpuSet::count()).filter(|&it| self.allowed.is_set(it) == Ok(true));
        let numbers = Vec::from_iter(sched_getcpu().into_iter().chain(others));
        let mut seats = (0..self.row).flat_map(|row| numbers.iter().map(move |&it| (row, it)));
        // Each priority has its own seats, because a world hardly notices those of a lower priority.
        let nice = rustix::process::getpriority_process(None).unwrap_or(0);
        seats.find_map(|(row, number)| {
            let name = format!("tombolo-scheduler/{nice}/{number}/{row}");
            let name = SocketAddr::from_abstract_name(name);
            self.seat = Some(UnixDatagram::bind_addr(&name.ok()?).ok()?);
            self.row = row;
            Some(number)
        })
    }
}

impl Drop for Processor {
    fn drop(&mut self) {
        let _ = sched_setaffinity(THIS_THREAD, &self.allowed);
    }
}

fn pin(thread: Pid, number: usize) -> nix::Result<()> {
    let mut processor = CpuSet::new();
    processor.set(number)?;
    sched_setaffinity(thread, &processor)
}
