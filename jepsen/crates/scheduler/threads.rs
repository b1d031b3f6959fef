//! The guests' processes and threads, and what each thread waits for.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    os::fd::{AsFd, OwnedFd},
    process::ExitStatus,
    time::Duration,
};

use nix::{
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::signal::Signal,
    unistd::Pid,
};
use rand::{Rng, rngs::StdRng};
use tombolo_guest::Host;

use crate::{
    calls::{Continuation, Wake},
    clock::Patch,
    tracee::Tracee,
};

/// Guests see ids above every real one, so an id that has escaped translation names no process.
const FIRST_GUEST_ID: u32 = 5_000_000;

/// Threads are numbered in the order of their creation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ThreadId(pub(crate) u32);

/// A process in a [`World`](crate::World).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Process(pub(crate) ThreadId);

impl ThreadId {
    /// The id that guests see.
    pub(crate) fn for_guests(self) -> i64 {
        (FIRST_GUEST_ID + self.0).into()
    }

    pub(crate) fn from_guest(id: i32) -> Option<Self> {
        u32::try_from(id).ok()?.checked_sub(FIRST_GUEST_ID).map(Self)
    }
}

pub(crate) struct ProcessState {
    pub(crate) pid: Pid,
    pub(crate) host: Host,
    pub(crate) parent: Option<Process>,
    /// Its threads, with their real ids.
    pub(crate) threads: BTreeMap<ThreadId, Pid>,
    /// `None` after its end.
    pub(crate) pidfd: Option<OwnedFd>,
    pub(crate) patch: Patch,
    /// The source of its random bytes.
    pub(crate) entropy: StdRng,
    pub(crate) is_paused: bool,
    /// A signal that found no waiting thread. It interrupts the next wait, unless it is handled before.
    pub(crate) pending_signal: Option<Signal>,
    /// What it gets when its parent ends.
    pub(crate) orphan_signal: Option<Signal>,
    pub(crate) status: Option<ExitStatus>,
}

pub(crate) struct Thread {
    pub(crate) id: ThreadId,
    pub(crate) process: Process,
    pub(crate) tracee: Tracee,
    /// How its present call continues, if that has had to wait.
    pub(crate) next: Option<(Continuation, Wake)>,
}

/// What ends a wait, apart from its deadline and signals.
pub(crate) enum Cause {
    Nothing,
    /// A disk or a processor. No signal interrupts this wait.
    Hardware,
    Futex {
        address: u64,
        is_shared: bool,
    },
    /// One of these becomes ready.
    Files(Vec<(File, PollFlags)>),
    /// A child ends.
    Child,
    /// A child of `vfork` starts its program, or ends. No signal interrupts this wait.
    Exec(Process),
}

pub(crate) struct Wait {
    pub(crate) cause: Cause,
    pub(crate) deadline: Option<Duration>,
    pub(crate) then: Continuation,
}

#[derive(Default)]
pub(crate) struct Threads {
    /// Those that have ended stay.
    processes: BTreeMap<Process, ProcessState>,
    /// All but the running one.
    stopped: BTreeMap<ThreadId, Box<Thread>>,
    created: u32,
    ready: Vec<ThreadId>,
    /// Each wait, with a number that orders waits by their beginning.
    waits: BTreeMap<ThreadId, (u64, Wait)>,
    waits_begun: u64,
    deadlines: BTreeSet<(Duration, ThreadId)>,
    polling: BTreeSet<ThreadId>,
}

impl Threads {
    pub(crate) const fn next_id(&self) -> ThreadId {
        ThreadId(self.created)
    }

    /// Adds a process whose first thread is added next.
    pub(crate) fn add_process(&mut self, state: ProcessState) -> Process {
        let process = Process(self.next_id());
        self.processes.insert(process, state);
        process
    }

    pub(crate) fn add_thread(&mut self, process: Process, tracee: Tracee) -> ThreadId {
        let id = self.next_id();
        self.created += 1;
        self.process_mut(process).threads.insert(id, tracee.tid);
        self.set_ready(Box::new(Thread { id, process, tracee, next: None }));
        id
    }

    pub(crate) fn find(&self, process: Process) -> Option<&ProcessState> {
        self.processes.get(&process)
    }

    pub(crate) fn process(&self, process: Process) -> &ProcessState {
        self.find(process).expect("a process of this world")
    }

    pub(crate) fn process_mut(&mut self, process: Process) -> &mut ProcessState {
        self.processes.get_mut(&process).expect("a process of this world")
    }

    /// The latest process with a real id, which may have ended.
    pub(crate) fn with_pid(&self, pid: Pid) -> Option<Process> {
        self.processes.iter().rev().find(|(_, it)| it.pid == pid).map(|(&process, _)| process)
    }

    /// The processes that have not ended, and meet a condition.
    pub(crate) fn living(&self, condition: impl Fn(&ProcessState) -> bool) -> Vec<Process> {
        let found = self.processes.iter().filter(|(_, it)| it.status.is_none() && condition(it));
        found.map(|(&process, _)| process).collect()
    }

    /// A stopped thread of a process.
    pub(crate) fn tracee_in(&self, process: Process) -> Option<&Tracee> {
        let mut threads = self.process(process).threads.keys();
        threads.find_map(|id| self.stopped.get(id)).map(|it| &it.tracee)
    }

    /// Takes a random thread that can run.
    pub(crate) fn pick(&mut self, rng: &mut StdRng) -> Option<Box<Thread>> {
        let can_run = |id| !self.process(self.stopped[id].process).is_paused;
        let places = Vec::from_iter((0..self.ready.len()).filter(|&it| can_run(&self.ready[it])));
        let place = *places.get(rng.random_range(0..places.len().max(1)))?;
        self.stopped.remove(&self.ready.swap_remove(place))
    }

    pub(crate) fn set_ready(&mut self, thread: Box<Thread>) {
        self.ready.push(thread.id);
        self.stopped.insert(thread.id, thread);
    }

    pub(crate) fn set_waiting(&mut self, thread: Box<Thread>, wait: Wait) {
        let id = thread.id;
        self.deadlines.extend(wait.deadline.map(|it| (it, id)));
        if matches!(wait.cause, Cause::Files(_)) {
            self.polling.insert(id);
        }
        self.waits_begun += 1;
        self.waits.insert(id, (self.waits_begun, wait));
        self.stopped.insert(id, thread);
    }

    fn end_wait(&mut self, id: ThreadId) -> Option<Continuation> {
        let (_, wait) = self.waits.remove(&id)?;
        wait.deadline.map(|it| self.deadlines.remove(&(it, id)));
        self.polling.remove(&id);
        Some(wait.then)
    }

    pub(crate) fn wake(&mut self, id: ThreadId, reason: Wake) {
        if let Some(then) = self.end_wait(id)
            && let Some(thread) = self.stopped.get_mut(&id)
        {
            thread.next = Some((then, reason));
            self.ready.push(id);
        }
    }

    /// The threads of a process whose waits meet a condition, beginning with the longest wait.
    pub(crate) fn waiting(
        &self,
        process: Process,
        condition: impl Fn(&Cause) -> bool,
    ) -> Vec<ThreadId> {
        let threads = self.process(process).threads.keys();
        let waits = threads.filter_map(|&id| Some((self.waits.get(&id)?, id)));
        let found = waits.filter(|((_, wait), _)| condition(&wait.cause));
        BTreeMap::from_iter(found.map(|((order, _), id)| (order, id))).into_values().collect()
    }

    pub(crate) fn wake_all(&mut self, process: Process, condition: impl Fn(&Cause) -> bool) {
        self.waiting(process, condition).into_iter().for_each(|id| self.wake(id, Wake::Event));
    }

    /// The threads of all processes that have not ended.
    pub(crate) fn real_ids(&self) -> Vec<Pid> {
        let living = self.processes.values().filter(|it| it.status.is_none());
        living.flat_map(|it| it.threads.values().copied()).collect()
    }

    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.deadlines.first().map(|&(time, _)| time)
    }

    /// Ends the waits whose files are ready, and then those whose deadline has come.
    pub(crate) fn wake_due(&mut self, now: Duration) -> nix::Result<()> {
        let (mut owners, mut polled) = (Vec::new(), Vec::new());
        for &id in &self.polling {
            let Cause::Files(files) = &self.waits[&id].1.cause else { continue };
            owners.extend(files.iter().map(|_| id));
            polled.extend(files.iter().map(|(file, events)| PollFd::new(file.as_fd(), *events)));
        }
        if poll(&mut polled, PollTimeout::ZERO)? > 0 {
            let ready = owners.into_iter().zip(polled).filter(|(_, it)| it.any() != Some(false));
            let ready = Vec::from_iter(ready.map(|(id, _)| id));
            ready.into_iter().for_each(|id| self.wake(id, Wake::Event));
        }
        while let Some(&(_, id)) = self.deadlines.first().filter(|(time, _)| *time <= now) {
            self.wake(id, Wake::Deadline);
        }
        Ok(())
    }

    /// Forgets a thread that has ended.
    pub(crate) fn remove(&mut self, process: Process, id: ThreadId) {
        self.end_wait(id);
        self.ready.retain(|&it| it != id);
        self.stopped.remove(&id);
        self.process_mut(process).threads.remove(&id);
    }
}
