//! When an entry was synced and applied, for the stages of the requests in it.

use std::{collections::VecDeque, time::Instant};

use parking_lot::Mutex;
use tombolo_trace::Stage;

/// More than the entries in flight.
const SYNCS_KEPT: usize = 8;

/// The last syncs of a group's log: the last index of each, and its end.
#[derive(Default)]
pub(crate) struct Syncs(Mutex<VecDeque<(u64, Instant)>>);

impl Syncs {
    /// Records that the log is durable up to `index`.
    pub(crate) fn record(&self, index: u64) {
        let now = Instant::now();
        let mut syncs = self.0.lock();
        // The log may have been truncated.
        syncs.retain(|&(earlier, _)| earlier < index);
        if syncs.len() == SYNCS_KEPT {
            syncs.pop_front();
        }
        syncs.push_back((index, now));
    }

    /// When an entry became durable on this node; `None` if it has not yet.
    pub(crate) fn of(&self, index: u64) -> Option<Instant> {
        self.0.lock().iter().find(|&&(last, _)| index <= last).map(|&(_, at)| at)
    }
}

/// The times of an applied entry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EntryTimes {
    /// `None` if the followers have committed it without the leader's log.
    pub(crate) synced: Option<Instant>,
    pub(crate) apply_start: Instant,
    pub(crate) apply_end: Instant,
}

/// The stages of a command, each with its end.
pub(super) type Stages = [(Stage, Instant); 4];

impl EntryTimes {
    /// The stages of the entry's commands, if it was `submitted` to Raft at that time.
    pub(super) fn stages(self, submitted: Instant) -> Stages {
        let Self { synced, apply_start, apply_end } = self;
        [
            (Stage::RaftBatch, submitted),
            (Stage::RaftSync, synced.map_or(apply_start, |at| at.min(apply_start))),
            (Stage::RaftCommit, apply_start),
            (Stage::RaftApply, apply_end),
        ]
    }
}
