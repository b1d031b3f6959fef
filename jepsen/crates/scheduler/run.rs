//! The scheduler's loop, and the beginning and end of processes.

use std::{fs, io, process::ExitStatus, time::Duration};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use rand::{Rng, SeedableRng, rngs::StdRng};
use rustix::process::{PidfdFlags, pidfd_open};
use tombolo_guest::Host;

use crate::{
    calls::{self, Call, Continuation, Step, Wake},
    clock::{END, Patch, nanos},
    error::{Error, Result},
    threads::{Cause, Process, ProcessState, Thread, Wait},
    tracee::{Stop, killed_by, reap},
    world::World,
};

/// The virtual time of a trapped call, so that time passes while threads only make calls.
const CALL_TIME: Duration = Duration::from_nanos(100);
/// At one in this many calls, a thread that could continue lets the others go first.
const PREEMPTION_ONE_IN: u32 = 16;

impl World {
    /// Runs threads until `is_done`, or until the clock reaches `end`.
    pub(crate) fn run(&mut self, end: Duration, is_done: impl Fn(&Self) -> bool) -> Result<()> {
        while self.now < end && !is_done(self) {
            if END <= self.now {
                return Err(Error::EndOfTime);
            }
            self.processor.balance(|| self.threads.real_ids());
            self.network.advance(self.now)?;
            self.threads.wake_due(self.now)?;
            if let Some(thread) = self.threads.pick(&mut self.rng) {
                let turn = self.give_turn(thread);
                self.watchdog.end_turn().map_or(turn, Err)?;
            } else {
                let next = [self.threads.next_deadline(), self.network.next_arrival()];
                self.now = next.into_iter().flatten().fold(end, Duration::min);
            }
        }
        Ok(())
    }

    /// Runs a thread until it waits, ends or is preempted.
    fn give_turn(&mut self, mut thread: Box<Thread>) -> Result<()> {
        let process = thread.process;
        self.watchdog.observe(thread.tracee.tid);
        let mut step = match thread.next.take() {
            Some((then, wake)) => Call::new(self, &mut thread).finish(|call| then(call, wake))?,
            None => Step::Continue,
        };
        while self.threads.process(process).status.is_none() {
            match step {
                Step::Continue => {}
                Step::Return(result) => thread.tracee.set_result(result),
                Step::Restart => thread.tracee.restart(),
                Step::Wait(wait) => {
                    self.threads.set_waiting(thread, wait);
                    if let Some(signal) = self.threads.process_mut(process).pending_signal.take() {
                        self.interrupt(process, signal);
                    }
                    break;
                }
                Step::Exit => return self.end_thread(&mut thread),
            }
            if self.threads.process(process).is_paused {
                self.threads.set_ready(thread);
                break;
            }
            if !self.run_to_call(&mut thread)? {
                break;
            }
            let mut call = Call::new(self, &mut thread);
            if !call.depends_on_machine() {
                call.record(0, Vec::new());
                self.now += CALL_TIME;
                if self.rng.random_ratio(1, PREEMPTION_ONE_IN) {
                    self.preempt(thread);
                    break;
                }
            }
            step = Call::new(self, &mut thread).finish(calls::handle)?;
        }
        Ok(())
    }

    /// Stops a thread before its call.
    fn preempt(&mut self, mut thread: Box<Thread>) {
        let then: Continuation = Box::new(|call, _| calls::handle(call));
        let host = self.threads.process(thread.process).host;
        if let Some(time) = self.hosts[host.0].starvation.take() {
            let deadline = Some(self.now + time);
            self.threads.set_waiting(thread, Wait { cause: Cause::Hardware, deadline, then });
        } else {
            thread.next = Some((then, Wake::Event));
            self.threads.set_ready(thread);
        }
    }

    /// Runs a thread until its next trapped call. Returns false if its process has ended instead.
    fn run_to_call(&mut self, thread: &mut Thread) -> Result<bool> {
        let (process, mut signal) = (thread.process, None);
        loop {
            self.watchdog.observe(thread.tracee.tid);
            thread.tracee.registers.gs_base = nanos(self.now);
            let stop = thread.tracee.resume(signal.take())?;
            // A new program has cleared the register.
            self.now = self.now.max(Duration::from_nanos(thread.tracee.registers.gs_base));
            match stop {
                Stop::Call => return Ok(true),
                Stop::Signal(it) => {
                    self.threads.process_mut(process).pending_signal.take_if(|known| *known == it);
                    signal = Some(it);
                }
                Stop::Executed => {
                    let host = self.threads.process(process).host;
                    let prepared = self.prepare_program(&mut thread.tracee, host)?;
                    let state = self.threads.process_mut(process);
                    (state.host, state.patch) = prepared;
                    self.release_parent(process);
                }
                Stop::Ended(status) => return self.end_process(process, status).map(|()| false),
                Stop::Returned | Stop::Created(_) => return Err(stop.unexpected()),
            }
        }
    }

    /// Adds a process whose first thread is added next.
    pub(crate) fn add_process(
        &mut self,
        pid: Pid,
        host: Host,
        parent: Option<Process>,
        patch: Patch,
    ) -> Result<Process> {
        let raw = rustix::process::Pid::from_raw(pid.as_raw()).expect("a positive id");
        Ok(self.threads.add_process(ProcessState {
            pid,
            host,
            parent,
            threads: [].into(),
            pidfd: Some(pidfd_open(raw, PidfdFlags::empty()).map_err(io::Error::from)?),
            patch,
            entropy: StdRng::from_rng(&mut self.rng),
            is_paused: false,
            pending_signal: None,
            orphan_signal: None,
            status: None,
        }))
    }

    fn end_thread(&mut self, thread: &mut Thread) -> Result<()> {
        // Its signals remain pending for the other threads.
        let stop = thread.tracee.resume(None)?;
        let Stop::Ended(status) = stop else { return Err(stop.unexpected()) };
        if thread.id == thread.process.0 {
            return self.end_process(thread.process, status);
        }
        self.threads.remove(thread.process, thread.id);
        // The kernel has cleared the word on which `pthread_join` waits, but knows of no waiter.
        let joins = |cause: &Cause| matches!(cause, Cause::Futex { is_shared: true, .. });
        self.threads.wake_all(thread.process, joins);
        Ok(())
    }

    /// Waits until the kernel has removed an ending process, and tells its relatives.
    fn end_process(&mut self, process: Process, status: ExitStatus) -> Result<()> {
        // The first thread is reported last.
        for (id, tid) in self.threads.process(process).threads.clone().into_iter().rev() {
            reap(tid);
            self.threads.remove(process, id);
        }
        let state = self.threads.process_mut(process);
        (state.status, state.pidfd) = (Some(status), None);
        if let Some(parent) = state.parent {
            self.release_parent(process);
            self.threads.wake_all(parent, |it| matches!(it, Cause::Child));
            self.interrupt(parent, Signal::SIGCHLD);
        }
        for child in self.threads.living(|it| it.parent == Some(process)) {
            if let Some(signal) = self.threads.process(child).orphan_signal {
                self.signal(child, signal)?;
            }
        }
        Ok(())
    }

    fn release_parent(&mut self, child: Process) {
        if let Some(parent) = self.threads.process(child).parent {
            self.threads.wake_all(parent, |it| matches!(it, Cause::Exec(it) if *it == child));
        }
    }

    /// Sends a signal, unless the process has ended. `SIGSTOP` pauses it until `SIGCONT`.
    pub fn signal(&mut self, process: Process, signal: Signal) -> Result<()> {
        let state = self.threads.process_mut(process);
        match signal {
            _ if state.status.is_some() => {}
            Signal::SIGSTOP | Signal::SIGCONT => state.is_paused = signal == Signal::SIGSTOP,
            Signal::SIGKILL => {
                kill(state.pid, signal)?;
                self.end_process(process, killed_by(signal))?;
            }
            _ => {
                kill(state.pid, signal)?;
                self.interrupt(process, signal);
            }
        }
        Ok(())
    }

    /// Wakes a thread that can handle a pending signal.
    fn interrupt(&mut self, process: Process, signal: Signal) {
        let is_interruptible = |cause: &Cause| !matches!(cause, Cause::Hardware | Cause::Exec(_));
        let mut waiting = self.threads.waiting(process, is_interruptible).into_iter();
        let tids = &self.threads.process(process).threads;
        match waiting.find(|id| !blocks(tids[id], signal)) {
            Some(id) => self.threads.wake(id, Wake::Signal),
            None => self.threads.process_mut(process).pending_signal = Some(signal),
        }
    }
}

fn blocks(tid: Pid, signal: Signal) -> bool {
    let status = fs::read_to_string(format!("/proc/{tid}/status")).unwrap_or_default();
    let mask = status.lines().find_map(|it| it.strip_prefix("SigBlk:\t"));
    let mask = mask.and_then(|it| u64::from_str_radix(it, 16).ok()).unwrap_or(0);
    mask >> (signal as i32 - 1) & 1 == 1
}
