//! What a test does with a world: it starts programs, lets time pass, and causes faults.

use std::{
    path::Path,
    process::{Command, ExitStatus},
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use nix::sys::{
    resource::{Resource, getrlimit, setrlimit},
    signal::Signal,
};
use rand::{SeedableRng, rngs::StdRng};
use tombolo_guest::{DiskFaults, Host, Link, Traffic};

use crate::{
    clock::{EPOCH, Vdso},
    disk::Disk,
    entropy::RandomDevice,
    error::{Error, Result},
    filter,
    network::Network,
    processor::Processor,
    threads::{Process, Threads},
    trace::Trace,
    tracee::Tracee,
    watchdog::{self, Watchdog},
};

pub(crate) struct HostState {
    /// What its wall clock would have shown at the start of the world.
    wall_clock_start: Duration,
    disk: Option<Disk>,
    /// For how long the next preempted thread does not run.
    pub(crate) starvation: Option<Duration>,
}

/// Programs that share a virtual clock and a network. Dropping it kills them.
///
/// A process has one world at a time: [`new`](Self::new) waits for the end of the previous one. The world's
/// thread must have no other child process while guests run.
pub struct World {
    pub(crate) now: Duration,
    pub(crate) rng: StdRng,
    pub(crate) hosts: Vec<HostState>,
    pub(crate) threads: Threads,
    pub(crate) network: Network,
    pub(crate) trace: Trace,
    /// How many stacks the guests have mapped.
    pub(crate) stacks: u64,
    pub(crate) vdso: Vdso,
    pub(crate) random_device: Option<RandomDevice>,
    pub(crate) watchdog: Watchdog,
    pub(crate) processor: Processor,
    /// It also keeps the world on its thread, which alone can trace the guests.
    _turn: MutexGuard<'static, ()>,
}

impl World {
    pub fn new(seed: u64) -> Result<Self> {
        // While another world starts a program, that has copies of this one's sockets, and delays their end.
        static TURN: Mutex<()> = Mutex::new(());
        let turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
        let mut rng = StdRng::seed_from_u64(seed);
        // The scheduler has two sockets for each connection, and each file with unsynced changes.
        let (_, files_max) = getrlimit(Resource::RLIMIT_NOFILE)?;
        setrlimit(Resource::RLIMIT_NOFILE, files_max, files_max)?;
        Ok(Self {
            now: Duration::ZERO,
            network: Network::new(StdRng::from_rng(&mut rng))?,
            rng,
            hosts: Vec::new(),
            threads: Threads::default(),
            trace: Trace::default(),
            stacks: 0,
            vdso: Vdso::inspect()?,
            random_device: RandomDevice::find(),
            watchdog: Watchdog::start(),
            processor: Processor::take()?,
            _turn: turn,
        })
    }

    /// The virtual time since the start.
    pub const fn now(&self) -> Duration {
        self.now
    }

    pub const fn trace(&self) -> &Trace {
        &self.trace
    }

    /// Keeps the events of the trace in memory from now on, and not only their hash.
    pub fn keep_events(&mut self) {
        self.trace.keep_events();
    }

    pub fn add_host(&mut self) -> Host {
        self.hosts.push(HostState { wall_clock_start: EPOCH, disk: None, starvation: None });
        Host(self.hosts.len() - 1)
    }

    pub(crate) fn has_host(&self, host: Host) -> bool {
        host.0 < self.hosts.len()
    }

    pub(crate) fn disk(&mut self, host: Host) -> Option<&mut Disk> {
        self.hosts[host.0].disk.as_mut()
    }

    /// The host whose disk has a file. A disk can be mounted within another.
    pub(crate) fn owner_of(&self, path: &Path) -> Option<Host> {
        let depths = self.hosts.iter().map(|it| it.disk.as_ref()?.depth_at(path));
        let (_, index) = depths.zip(0..).filter(|(depth, _)| depth.is_some()).max()?;
        Some(Host(index))
    }

    pub(crate) fn has_failing_disk(&self) -> bool {
        self.hosts.iter().flat_map(|it| &it.disk).any(|it| !it.faults.failing.is_empty())
    }

    /// Whether a directory contains a disk, and is on none.
    pub(crate) fn is_above_disks(&self, path: &Path) -> bool {
        let mut disks = self.hosts.iter().flat_map(|it| &it.disk);
        path.is_absolute()
            && disks.any(|it| it.root.starts_with(path))
            && self.owner_of(path).is_none()
    }

    /// Starts a program, and its host if that has lost its power. Its input and output must not be a
    /// terminal or a pipe to the outside, which would be ready at real times.
    pub fn spawn(&mut self, host: Host, command: Command) -> Result<Process> {
        let mut tracee = Tracee::spawn(command)?;
        let (host, patch) = self.prepare_program(&mut tracee, host)?;
        filter::install(&mut tracee, patch.gate())?;
        let process = self.add_process(tracee.tid, host, None, patch)?;
        self.threads.add_thread(process, tracee);
        Ok(process)
    }

    pub fn run_for(&mut self, time: Duration) -> Result<()> {
        self.run(self.now + time, |_| false)
    }

    /// Runs until a process has ended, for at most `limit`.
    pub fn wait(&mut self, process: Process, limit: Duration) -> Result<ExitStatus> {
        self.run(self.now + limit, |world| world.status(process).is_some())?;
        self.status(process).ok_or(Error::TimedOut(limit))
    }

    /// `None` until the process has ended.
    pub fn status(&self, process: Process) -> Option<ExitStatus> {
        self.threads.process(process).status
    }

    /// The real CPU time of a running process. It differs between runs.
    pub fn cpu_time(&self, process: Process) -> Duration {
        let threads = self.threads.process(process).threads.values();
        threads.filter_map(|&tid| watchdog::cpu_time(tid)).sum()
    }

    pub(crate) fn wall_clock_start(&self, host: Host) -> Duration {
        self.hosts[host.0].wall_clock_start
    }

    /// Makes a host's wall clock wrong by this many milliseconds. Its monotonic clock stays correct.
    pub fn set_clock_offset(&mut self, host: Host, millis: i64) -> Result<()> {
        let offset = Duration::from_millis(millis.unsigned_abs());
        let start = if millis < 0 { EPOCH.saturating_sub(offset) } else { EPOCH + offset };
        self.hosts[host.0].wall_clock_start = start;
        for process in self.threads.living(|it| it.host == host) {
            if let Some(tracee) = self.threads.tracee_in(process) {
                self.threads.process(process).patch.set_wall_clock(tracee, start)?;
            }
        }
        Ok(())
    }

    /// Stops one thread of a host for a time, at one of its next calls. It keeps its locks.
    pub fn starve_thread(&mut self, host: Host, time: Duration) {
        self.hosts[host.0].starvation = Some(time);
    }

    pub fn change_link(&mut self, from: Host, to: Host, change: impl FnOnce(&mut Link)) {
        self.network.change_link(from, to, self.now, change);
    }

    /// Cuts both directions between two groups of hosts.
    pub fn partition(&mut self, side: &[Host], other_side: &[Host]) {
        for (&one, &other) in side.iter().flat_map(|it| other_side.iter().map(move |x| (it, x))) {
            self.change_link(one, other, |it| it.is_cut = true);
            self.change_link(other, one, |it| it.is_cut = true);
        }
    }

    /// Ends all cuts.
    pub fn heal(&mut self) {
        self.network.heal(self.now);
    }

    /// The sum of the links whose sender and receiver meet a condition.
    pub fn traffic(&self, condition: impl Fn(Host, Host) -> bool) -> Traffic {
        self.network.traffic(condition)
    }

    /// Ends the connections between a host and all others, and discards their packets.
    pub fn reset_connections(&mut self, host: Host) {
        self.network.reset(host);
    }

    /// The same for the connections between two hosts.
    pub fn reset_between(&mut self, one: Host, other: Host) {
        self.network.reset_between(one, other);
    }

    /// Makes an existing directory the disk of a host. All that it contains now is durable, and it has no
    /// faults. The programs of every host can use it.
    pub fn mount(&mut self, host: Host, directory: &Path) -> Result<()> {
        let disk = Disk::new(directory.canonicalize()?, StdRng::from_rng(&mut self.rng));
        self.hosts[host.0].disk = Some(disk);
        Ok(())
    }

    /// # Panics
    /// If the host has no disk.
    pub fn disk_faults(&mut self, host: Host) -> &mut DiskFaults {
        &mut self.disk(host).expect("a host with a disk").faults
    }

    /// Kills the processes of a host without a word to their peers, and undoes a random part of what
    /// its disk has not synced.
    pub fn cut_power(&mut self, host: Host) -> Result<()> {
        self.network.turn_off(host);
        for process in self.threads.living(|it| it.host == host) {
            self.signal(process, Signal::SIGKILL)?;
        }
        if let Some(disk) = self.disk(host) {
            disk.lose_power()?;
        }
        Ok(())
    }
}

impl Drop for World {
    fn drop(&mut self) {
        for process in self.threads.living(|_| true) {
            let _ = self.signal(process, Signal::SIGKILL);
        }
    }
}
