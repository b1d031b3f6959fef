//! The queue from the groups to the writer thread.
//!
//! All groups share one queue, so that records and callbacks follow the order of submission. Jobs
//! that do not need a prompt sync (truncate, purge, committed) do not wake the writer: they are
//! written with the next job that does, or after [`LAZY_DELAY`].

use std::{
    collections::VecDeque,
    mem,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex};

use crate::{
    LogError,
    doubt::Doubt,
    group::{Callback, GroupCell},
    types::{Entry, LogId, Vote},
};

/// Maximum delay of a job that does not wake the writer.
const LAZY_DELAY: Duration = Duration::from_secs(1);

pub(crate) enum Job {
    Append {
        cell: Arc<GroupCell>,
        ticket: u32,
        entries: Vec<Entry>,
        done: Callback,
    },
    Vote {
        group: u64,
        vote: Vote,
        done: Callback,
    },
    Committed {
        group: u64,
        committed: Option<LogId>,
    },
    Truncate {
        group: u64,
        last: Option<LogId>,
        /// Set if the removed entries may have been acknowledged.
        doubt: Option<Doubt>,
    },
    /// Stores entries of a hole.
    Fill {
        cell: Arc<GroupCell>,
        entries: Vec<Entry>,
        done: Callback,
    },
    Purge {
        group: u64,
        upto: LogId,
    },
    /// All live entries of this segment have been copied, except those already removed in memory.
    Evacuated {
        segment: u32,
    },
    /// Begins the evacuation again that has failed.
    RetryEvacuation,
    /// Continues the log in `spare`, a file of zeros, and sets `started` to its sequence number. The
    /// files before it are then deleted ([`crate::erasure`]).
    Erase {
        spare: PathBuf,
        /// The size of `spare`.
        capacity: u64,
        started: Arc<OnceLock<u32>>,
    },
}

impl Job {
    fn is_urgent(&self) -> bool {
        match self {
            Self::Append { .. }
            | Self::Fill { .. }
            | Self::Vote { .. }
            | Self::Evacuated { .. }
            | Self::RetryEvacuation
            | Self::Erase { .. } => true,
            Self::Committed { .. } | Self::Truncate { .. } | Self::Purge { .. } => false,
        }
    }

    pub(crate) fn into_done(self) -> Option<Callback> {
        match self {
            Self::Append { done, .. } | Self::Fill { done, .. } | Self::Vote { done, .. } => {
                Some(done)
            }
            Self::Committed { .. }
            | Self::Truncate { .. }
            | Self::Purge { .. }
            | Self::Evacuated { .. }
            | Self::RetryEvacuation
            | Self::Erase { .. } => None,
        }
    }
}

/// The reason the writer woke up.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Wake {
    Work,
    /// The queue is closed and empty.
    Closed,
    /// The log has failed, for this reason.
    Failed(String),
}

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    urgent: bool,
    closing: bool,
    failed: Option<String>,
    /// The writer waits without a deadline, so even a job that is not urgent must wake it.
    parked: bool,
}

impl State {
    fn check_open(&self) -> Result<(), LogError> {
        match &self.failed {
            Some(reason) => Err(LogError::Failed { reason: reason.clone() }),
            None if self.closing => Err(LogError::Closed),
            None => Ok(()),
        }
    }
}

#[derive(Default)]
pub(crate) struct Queue {
    state: Mutex<State>,
    ready: Condvar,
}

impl Queue {
    /// Adds a job. The caller holds the group's lock, so that memory and disk have the same order.
    pub(crate) fn push(&self, job: Job) -> Result<(), LogError> {
        let urgent = job.is_urgent();
        let mut state = self.state.lock();
        state.check_open()?;
        let wake = (urgent && !state.urgent) || state.parked;
        state.urgent |= urgent;
        state.jobs.push_back(job);
        drop(state);
        if wake {
            self.ready.notify_one();
        }
        Ok(())
    }

    /// Fails with the error for new jobs, if the queue is closed or has failed.
    pub(crate) fn check_open(&self) -> Result<(), LogError> {
        self.state.lock().check_open()
    }

    pub(crate) fn failed(&self) -> Option<String> {
        self.state.lock().failed.clone()
    }

    /// Moves all jobs to `into`, which must be empty. Waits for a job unless `busy`.
    pub(crate) fn take(&self, into: &mut VecDeque<Job>, busy: bool) -> Wake {
        let mut state = self.state.lock();
        // After activity, the writer wakes up once more on its own, so that other jobs need not
        // wake it.
        let mut deadline = None;
        let mut park = false;
        loop {
            if let Some(reason) = &state.failed {
                return Wake::Failed(reason.clone());
            }
            if state.closing && state.jobs.is_empty() {
                return Wake::Closed;
            }
            if state.urgent || state.closing || busy {
                break;
            }
            if park && state.jobs.is_empty() {
                state.parked = true;
                self.ready.wait(&mut state);
                state.parked = false;
                (park, deadline) = (false, None);
                continue;
            }
            let until = *deadline.get_or_insert_with(|| Instant::now() + LAZY_DELAY);
            if self.ready.wait_until(&mut state, until).timed_out() {
                if !state.jobs.is_empty() {
                    break;
                }
                park = true;
            }
        }
        mem::swap(&mut state.jobs, into);
        state.urgent = false;
        Wake::Work
    }

    /// Rejects new jobs. The writer still processes those in the queue.
    pub(crate) fn close(&self) {
        self.state.lock().closing = true;
        self.ready.notify_all();
    }

    /// Marks the log as failed permanently, and wakes the writer to report it. Keeps the first
    /// reason.
    pub(crate) fn fail(&self, reason: String) {
        self.state.lock().failed.get_or_insert(reason);
        self.ready.notify_all();
    }

    /// Removes the remaining jobs after a failure.
    pub(crate) fn drain(&self) -> VecDeque<Job> {
        mem::take(&mut self.state.lock().jobs)
    }
}
