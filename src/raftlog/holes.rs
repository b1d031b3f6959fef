//! Entries that damage has taken from the middle of a log, and the ways to close such holes.
//!
//! A hole is purged, filled with copies, or cut off with all entries after it. Until then it survives restarts, even
//! if the damaged segment is gone: each segment begins with the extent of every group's log.
//!
//! Not here: which way to take (`tombolo-consensus`).

use std::{ops::Range, sync::Arc};

use crate::{
    Callback, Group, LogError,
    doubt::Doubt,
    queue::Job,
    types::{Entry, LogId},
};

/// Consecutive missing entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hole {
    pub indexes: Range<u64>,
    /// The entry after the hole, or the last one in it if the log ends there.
    pub witness: LogId,
}

impl Group {
    /// Returns the first hole at or after an index.
    pub fn hole_from(&self, index: u64) -> Option<Hole> {
        let data = self.cell.data.lock();
        let indexes = data.index.missing_from(index)?;
        Some(Hole { witness: data.index.id(indexes.end).or(data.last())?, indexes })
    }

    /// Reads the first entries that this log has of another log's hole, up to about `max_bytes`. Returns none unless
    /// the witness proves that both logs are the same there. Blocks on I/O.
    pub fn read_for(&self, hole: &Hole, max_bytes: usize) -> Result<Vec<Entry>, LogError> {
        let Hole { indexes, witness } = hole;
        let found = {
            let index = &self.cell.data.lock().index;
            // Up to any entry of a leader, a log is that leader's.
            let is_proof = |at: &u64| index.id(*at).is_some_and(|it| it.has_leader_of(*witness));
            let proven =
                [witness.index, witness.index.saturating_sub(1)].into_iter().find(is_proof);
            let end = proven.map_or(0, |it| indexes.end.min(it + 1));
            let mut wanted = indexes.start.max(index.first())..end;
            wanted.find(|at| index.id(*at).is_some()).map(|start| start..end)
        };
        found.map_or(Ok(Vec::new()), |range| self.read(range, max_bytes))
    }

    /// Stores entries that [`read_for`](Self::read_for) has returned for a hole. They are readable and durable when
    /// `done` is called.
    pub fn fill(&self, entries: Vec<Entry>, done: Callback) -> Result<(), LogError> {
        let data = self.cell.data.lock();
        let indexes = entries.first().and_then(|it| data.index.missing_from(it.id.index));
        let indexes = indexes.unwrap_or_default();
        if let Some(Entry { id, .. }) = entries.iter().find(|it| !indexes.contains(&it.id.index)) {
            return Err(LogError::Gap {
                group: self.id(),
                expected: indexes.start,
                found: id.index,
            });
        }
        self.inner.shared.queue.push(Job::Fill { cell: Arc::clone(&self.cell), entries, done })
    }

    /// Removes the first hole and all entries after it. With the next sync, the group claims its former end.
    /// If that `may_be_committed`, the claim does not fall.
    pub fn cut(&self, may_be_committed: bool) -> Result<(), LogError> {
        let mut data = self.cell.data.lock();
        let (Some(indexes), Some(claim)) = (data.index.missing_from(0), data.last()) else {
            return Ok(());
        };
        let last = indexes.start.checked_sub(1).and_then(|index| data.id(index));
        let doubt = Some(Doubt { claim, floor: may_be_committed.then_some(claim) });
        self.inner.shared.queue.push(Job::Truncate { group: self.id(), last, doubt })?;
        data.index.truncate(indexes.start);
        data.tail.truncate(&self.inner.shared.cache, indexes.start);
        Ok(())
    }
}
