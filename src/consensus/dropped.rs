//! The log of a dropped replica: a vote and a position, but no entry.
//!
//! A node that was isolated may still count this one as a voter. If the replica returned with an
//! empty log, it would vote for that node, and the shard would have two leaders. So a log is never
//! deleted. Its entries must go, because they contain users' data.
//!
//! A log can only begin after a committed entry, and its own last entry may not be one. It therefore
//! continues from a position of the leader, as it does after a snapshot. A replica that returns is
//! then like one whose data was damaged ([`crate::rebuild`]).
//!
//! Invariants:
//! * Neither the vote nor the end of the log is lower after a drop.
//! * The replica can be opened after a crash at any step.
//!
//! Not here: the decision to drop, and the data (`tombolo-control`); the files that still have the
//! entries ([`crate::Group::erase_purged`]).

use std::io;

use tombolo_core::ShardId;
use tombolo_raftlog::{Group, LogId, RaftLog, Vote};
use tombolo_sabotage::Bug;

use crate::log_store::{continue_from, until_synced};

/// Whether the log of a shard has ever had an entry, and was not dropped since. The node may then be
/// a voter, even if it has no data.
pub fn has_log(log: &RaftLog, shard: ShardId) -> bool {
    is_in_use(&log.group(u64::from(shard.0)))
}

/// See [`has_log`].
pub(crate) fn is_in_use(log: &Group) -> bool {
    let state = log.state();
    // The log of a member can be purged completely, too, but it has a commit position.
    state.last != state.purged || state.committed.is_some()
}

/// Removes all entries of a closed group durably, and continues its log after `committed`. Returns
/// false, and changes nothing, if the log ends later.
pub(crate) async fn drop_log(log: &Group, committed: LogId) -> io::Result<bool> {
    let state = log.state();
    if Some(committed) < state.last {
        return Ok(false);
    }
    if state.last.is_some() {
        // First, because a log never has a position of a leader that is later than its vote.
        let leaders = Vote { term: committed.term, node: committed.node, committed: true };
        let mut vote = state.vote.map_or(leaders, |own| own.max(leaders));
        if Bug::DroppedVote.is_on() {
            vote = Vote { term: 0, node: 0, committed: false };
        }
        log.save_vote(vote, Box::new(drop)).map_err(io::Error::other)?;
        continue_from(log, committed)?;
    }
    log.save_committed(None);
    until_synced(log).await?;
    Ok(true)
}

/// Removes all entries of a group that has ended. It never opens again, so its log may continue from an
/// entry that is not committed.
pub(crate) async fn drop_whole_log(log: &Group) -> io::Result<()> {
    if let Some(last) = log.state().last {
        log.purge(last).map_err(io::Error::other)?;
    }
    log.save_committed(None);
    until_synced(log).await
}

/// The shards of which the log may have a vote or a position.
pub fn logged_shards(log: &RaftLog) -> impl Iterator<Item = ShardId> + use<> {
    log.groups().into_iter().filter_map(|group| group.try_into().ok().map(ShardId))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use tombolo_raftlog::{Config, Entry, EntryKind, GroupState};

    use super::*;

    fn open(dir: &Path) -> Group {
        let config = Config { segment_bytes: 64 << 10, cache_bytes: 0, spare_segments: 0 };
        RaftLog::open(dir, config).unwrap().0.group(0)
    }

    fn id(term: u64, index: u64) -> LogId {
        LogId { term, node: 1, index }
    }

    fn vote(term: u64) -> Vote {
        Vote { term, node: 1, committed: true }
    }

    #[tokio::test]
    async fn a_dropped_log_keeps_the_later_vote_and_a_position_that_is_not_before_its_end() {
        // The last one conflicts with entries that were never committed.
        for (committed, term) in [(id(2, 9), 3), (id(2, 20), 3), (id(4, 20), 4), (id(4, 5), 4)] {
            let dir = tempfile::tempdir().unwrap();
            let log = open(dir.path());
            let entry = |at| Entry { id: id(2, at), kind: EntryKind::Normal, payload: "a".into() };
            log.save_vote(vote(3), Box::new(drop)).unwrap();
            log.append((0..10).map(entry).collect(), Box::new(drop)).unwrap();
            log.save_committed(Some(id(2, 3)));

            let before = log.state();
            for earlier in [id(2, 8), id(1, 20)] {
                assert!(!drop_log(&log, earlier).await.unwrap());
            }
            assert!(log.state() == before && is_in_use(&log));
            assert!(drop_log(&log, committed).await.unwrap());

            drop(log);
            let (log, last, vote) = (open(dir.path()), Some(committed), Some(vote(term)));
            assert_eq!(log.state(), GroupState { purged: last, last, vote, committed: None });
            assert!(!is_in_use(&log));
        }
    }

    #[tokio::test]
    async fn an_empty_log_stays_empty_and_a_purged_one_stays_in_use() {
        let dir = tempfile::tempdir().unwrap();
        let log = open(dir.path());
        assert!(drop_log(&log, id(2, 9)).await.unwrap());
        assert!(log.state().last.is_none() && !is_in_use(&log));

        log.save_committed(Some(id(2, 9)));
        log.purge(id(2, 9)).unwrap();
        assert!(is_in_use(&log));
    }
}
