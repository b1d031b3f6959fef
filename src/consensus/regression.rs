//! Detects at the start that the disk of a former leader is older than it was.
//!
//! A node whose disk was restored from an old copy has lost entries that it has acknowledged, so it
//! must not vote again. The leader detects this for its followers, because it records what they
//! acknowledge. For its own log, it tells the followers which vote and which entry are durable.
//!
//! So before a node takes part in any group, its peers compare what it has found on its disk with
//! what it has reported as a leader. Peers that do not respond in time, or have restarted since,
//! cannot help. Both sides include the groups that they have closed. A disk from before a split
//! does not know the children, so a group that the node does not list counts as empty.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tombolo_proto::internal::v1 as pb;
use tombolo_raftlog::{LogId, RaftLog};

use crate::group::LeaderLog;
use crate::network::client::Transport;
use crate::types::{log_id_from_log, log_id_to_wire, vote_from_log, vote_to_wire};

/// A peer that is running responds much sooner. Bounds the delay of a start in a partition.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Pause before a peer that could not be reached is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// What each leader of one group has reported about its own log.
pub(crate) type LeaderLogs = Arc<Mutex<BTreeMap<u64, LeaderLog>>>;

/// Those of all groups that have been open since the start. Clones share the state.
#[derive(Clone, Default)]
pub(crate) struct ReportedLogs(Arc<Mutex<BTreeMap<u64, LeaderLogs>>>);

impl ReportedLogs {
    pub(crate) fn of_group(&self, group: u64) -> LeaderLogs {
        self.0.lock().entry(group).or_default().clone()
    }

    /// Adds the groups that a starting node has not listed. Other callers list none.
    pub(crate) fn complete(&self, mut votes: Vec<pb::GroupVote>) -> Vec<pb::GroupVote> {
        let (listed, known) = (BTreeSet::from_iter(votes.iter().map(|it| it.group)), self.0.lock());
        let missing = known.keys().filter(|group| !listed.is_empty() && !listed.contains(group));
        votes.extend(missing.map(|&group| pb::GroupVote { group, vote: None, last: None }));
        votes
    }

    /// Returns what `node` has reported when it led the group.
    pub(crate) fn of_leader(&self, group: u64, node: u64) -> Option<LeaderLog> {
        self.0.lock().get(&group)?.lock().get(&node).copied()
    }
}

/// Compares the votes and logs of all groups. If one is too old, the log fails, for good.
pub(crate) async fn check(log: &RaftLog, shard_count: u16, transport: &Transport) {
    let vote = |group: u64| {
        let state = log.group(group).state();
        let vote = state.vote.map(|vote| vote_to_wire(&vote_from_log(vote)));
        // A replica in doubt knows that it may have lost entries.
        let last = state
            .last
            .max(log.group(group).claim())
            .map(|last| log_id_to_wire(&log_id_from_log(last)));
        pb::GroupVote { group, vote, last }
    };
    let groups: BTreeSet<u64> = (0..u64::from(shard_count)).chain(log.groups()).collect();
    let votes: Vec<_> = groups.into_iter().map(vote).collect();
    // A new region need not wait until its nodes are running.
    let is_new = votes.iter().all(|vote| vote.vote.is_none());
    let compare = async |node| {
        loop {
            match transport.compare_votes(node, votes.clone()).await {
                Ok(lost) => return lost,
                Err(_) if is_new => return Vec::new(),
                // The network may become available after the process has started.
                Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
            }
        }
    };
    let comparisons =
        transport.nodes().into_iter().map(|node| tokio::time::timeout(TIMEOUT, compare(node)));
    let lost = join_all(comparisons).await.into_iter().filter_map(Result::ok).flatten();
    for pb::GroupEntry { group, entry } in lost {
        if let Some(pb::LogId { term, node, index }) = entry {
            log.group(group).report_lost(LogId { term, node, index });
        }
    }
}
