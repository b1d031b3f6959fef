//! openraft's log storage, on one group of the node's shared log.
//!
//! All methods, except reads by replication, run inside the Raft core's loop. So only rare calls
//! wait for the disk: a vote must be synced before it is granted, and so must the purge that follows a
//! snapshot. Appended entries are readable immediately. The log's writer thread reports their durability
//! through callbacks, in submission order.
//!
//! Invariants:
//! * `IOFlushed` is called once per append, after the sync that covers the append and everything
//!   submitted before it. The log has a single queue for votes and entries.
//! * A missing entry is an error, never a short result.
//!
//! Not here: files, syncs, caches (`tombolo-raftlog`).

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogState, OptionalSend, RaftLogReader};
use tokio::sync::oneshot;
use tombolo_raftlog::{Callback, Group, LogError};
use tombolo_sabotage::Bug;
use tombolo_storage::ShardStore;

use crate::propose::Syncs;
use crate::rebuild::missing_upto;
use crate::types::{
    Entry, LogId, TypeConfig, Vote, entry_from_log, entry_to_log, log_id_from_log,
    log_id_from_position, log_id_to_log, vote_from_log, vote_to_log,
};

/// Maximum size of one read, for replication or replay.
pub(crate) const READ_BYTES_MAX: usize = 1 << 20;

/// Waits until everything that was submitted to the log before is durable.
pub(crate) async fn until_synced(log: &Group) -> io::Result<()> {
    submit(|done| log.append(Vec::new(), done))?.await
}

/// Makes the log begin after the data, if it lacks the last entry that the data has applied.
///
/// A crash leaves it so between the installation of a snapshot and the purge. What the log has
/// instead is either in the data, or was never committed.
pub(crate) fn continue_from_data(log: &Group, data: &ShardStore) -> io::Result<()> {
    let Some(applied) = data.applied() else { return Ok(()) };
    let applied = log_id_to_log(&log_id_from_position(applied));
    if log.log_id(applied.index) == Some(applied) { Ok(()) } else { continue_from(log, applied) }
}

/// Makes the log begin after a committed entry, and removes the entries that conflict with it.
pub(crate) fn continue_from(log: &Group, committed: tombolo_raftlog::LogId) -> io::Result<()> {
    if log.state().purged.is_some_and(|purged| committed.index <= purged.index) {
        return Ok(());
    }
    if log.log_id(committed.index).is_some_and(|found| found != committed) {
        let previous = committed.index.checked_sub(1).and_then(|index| log.log_id(index));
        log.truncate_after(previous).map_err(io::Error::other)?;
    }
    log.purge(committed).map_err(io::Error::other)
}

/// Whether this node has ever had a vote or an entry of the group.
pub(crate) fn has_state(log: &Group) -> bool {
    let state = log.state();
    state.vote.is_some() || state.last.is_some()
}

/// Submits a change. The returned future completes when the change is durable.
pub(crate) fn submit(
    change: impl FnOnce(Callback) -> Result<(), LogError>,
) -> io::Result<impl Future<Output = io::Result<()>>> {
    let (done, synced) = oneshot::channel();
    // Sending fails only if the caller no longer waits.
    change(Box::new(move |result| drop(done.send(result)))).map_err(io::Error::other)?;
    Ok(async { synced.await.map_err(|_| io::Error::other("the log's writer has stopped"))? })
}

/// One group's log. Cheap to clone.
#[derive(Clone)]
pub(crate) struct LogStore {
    group: Group,
    data: ShardStore,
    syncs: Arc<Syncs>,
}

impl LogStore {
    pub(crate) fn new(group: Group, data: ShardStore, syncs: Arc<Syncs>) -> Self {
        Self { group, data, syncs }
    }

    fn read(&self, range: Range<u64>, bytes_max: usize) -> Result<Vec<Entry>, io::Error> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let entries = self.group.read(range, bytes_max).map_err(io::Error::other)?;
        entries.into_iter().map(entry_from_log).collect()
    }

    fn bounds(&self, range: &impl RangeBounds<u64>) -> Range<u64> {
        let start = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(index) => index.saturating_add(1),
            Bound::Excluded(index) => *index,
            Bound::Unbounded => self.group.state().last.map_or(0, |last| last.index + 1),
        };
        start..end
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> Result<Vec<Entry>, io::Error>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        // Callers request short ranges, of at most 64 entries, and need all of them.
        let mut range = self.bounds(&range);
        let mut entries = Vec::new();
        while !range.is_empty() {
            let read = self.read(range.clone(), usize::MAX)?;
            let Some(last) = read.last() else { break };
            range.start = last.log_id.index + 1;
            entries.extend(read);
        }
        Ok(entries)
    }

    /// Hides that the vote is committed. After every start, openraft would otherwise neither vote nor campaign
    /// for a lease. [`crate::quarantine`] does that only if the node has made a promise.
    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.group.state().vote.map(|vote| Vote { committed: false, ..vote_from_log(vote) }))
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        self.read(start..end, READ_BYTES_MAX)
    }

    /// Returns entries without their commands, which the state machine reads when it applies them. openraft
    /// collects this stream, so a replica that catches up would otherwise hold its whole backlog in memory.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let range = self.bounds(&range);
        stream::try_unfold((self.clone(), range), |(log, mut range)| async move {
            let mut piece = log.read(range.clone(), READ_BYTES_MAX)?;
            let Some(last) = piece.last() else { return Ok::<_, io::Error>(None) };
            range.start = last.log_id.index + 1;
            for entry in &mut piece {
                if let EntryPayload::Normal(commands) = &mut entry.payload {
                    commands.0 = Bytes::new();
                }
            }
            if !range.is_empty() {
                // A long backlog must not keep the thread from serving other groups.
                tokio::task::yield_now().await;
            }
            Ok(Some((stream::iter(piece).map(Ok), (log, range))))
        })
        .try_flatten()
        .boxed()
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let state = self.group.state();
        let last_purged_log_id = state.purged.map(log_id_from_log);
        let last_log_id = state.last.map(log_id_from_log).max(last_purged_log_id);
        Ok(LogState { last_purged_log_id, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        if Bug::ForgottenVote.is_on() {
            return Ok(());
        }
        let synced = submit(|done| self.group.save_vote(vote_to_log(vote), done))?;
        if Bug::UnsyncedVote.is_on() {
            return Ok(());
        }
        synced.await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.group.save_committed(committed.as_ref().map(log_id_to_log));
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        // openraft would try to apply the committed entries, but the data is still being restored.
        if missing_upto(&self.group, &self.data).is_some() {
            return Ok(None);
        }
        // After a crash, the record may refer to an entry that was lost with an unsynced tail, or to
        // a snapshot that was not installed.
        let committed = self.group.state().committed;
        Ok(committed.filter(|at| self.group.log_id(at.index) == Some(*at)).map(log_id_from_log))
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<_> = entries.into_iter().map(entry_to_log).collect();
        let (last, syncs) = (entries.last().map(|entry| entry.id.index), Arc::clone(&self.syncs));
        let synced: Callback = Box::new(move |result| {
            if let Some(last) = last {
                syncs.record(last);
            }
            flushed.io_completed(result);
        });
        self.group.append(entries, synced).map_err(io::Error::other)
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        self.group.truncate_after(last.as_ref().map(log_id_to_log)).map_err(io::Error::other)
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        let extends_log = self.group.state().last.is_none_or(|last| last.index < upto.index);
        self.group.purge(log_id_to_log(&upto)).map_err(io::Error::other)?;
        // openraft acknowledges a snapshot next. If only the data had its position, a crash and damage
        // to the data would look like a lost log, and the node could never start again.
        if extends_log { until_synced(&self.group).await } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use tombolo_core::ShardId;
    use tombolo_raftlog::{Config, RaftLog};
    use tombolo_storage::{Store, StoreConfig};

    use super::*;

    #[tokio::test]
    async fn the_position_of_a_snapshot_is_durable_in_the_log_before_it_is_acknowledged() {
        let dir = tempfile::tempdir().unwrap();
        let config = Config { segment_bytes: 64 << 10, cache_bytes: 0, spare_segments: 0 };
        let group = RaftLog::open(&dir.path().join("raft"), config).unwrap().0.group(0);
        let store = Store::open(&dir.path().join("data"), StoreConfig::default()).unwrap();
        let data = store.shard(ShardId(0)).unwrap();
        let mut log = LogStore::new(group.clone(), data, Arc::default());
        log.save_vote(&Vote::new_committed(2, 1)).await.unwrap();
        // First in an empty log, and then in one that ends earlier.
        for index in [8, 20] {
            let position = tombolo_raftlog::LogId { term: 2, node: 1, index };
            log.purge(log_id_from_log(position)).await.unwrap();
            assert_eq!(group.durable(), Some(position));
        }
    }
}
