//! The state and the metrics of the Raft groups.

use std::{collections::BTreeMap, fmt, time::Duration};

use tombolo_metrics::{Collector, DescriptorEncoder, Exposition};

use crate::{
    group::{Group, NotReadyReason},
    node::Consensus,
};

/// A node has no quorum after this long without contact. Longer than an election.
const CONTACT_AGE_MAX: Duration = Duration::from_secs(3);

/// How much of a snapshot a node has received, in bytes on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CopyProgress {
    pub bytes: u64,
    /// An estimate; at least `bytes`.
    pub total_bytes: u64,
}

/// The state of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupMetrics {
    pub shard: u16,
    /// Whether this node is the leader.
    pub is_leader: bool,
    pub leader: Option<u64>,
    pub term: u64,
    /// Leader changes since the group was opened.
    pub leader_changes: u64,
    /// Index of the last entry in the local log.
    pub last_log: Option<u64>,
    /// The commit index.
    pub committed: Option<u64>,
    /// Index of the last applied entry.
    pub applied: Option<u64>,
    /// Index of the last applied entry that is flushed, and survives a crash without the log.
    pub flushed: Option<u64>,
    /// Index of the last purged entry.
    pub purged: Option<u64>,
    /// On the leader: index of the last entry that each peer has stored.
    pub matched: BTreeMap<u64, Option<u64>>,
    /// On the leader: milliseconds since the last response of each peer.
    pub acked_millis: BTreeMap<u64, Option<u64>>,
    pub voters: Vec<u64>,
    /// Nodes that get the data, but do not vote.
    pub learners: Vec<u64>,
    /// Whether the members are committed, and no change of the voters is half done.
    pub has_settled_members: bool,
    /// On the leader: the snapshots of the nodes that are to become voters.
    pub copies: BTreeMap<u64, CopyProgress>,
    /// On the leader: the reason its members cannot be changed yet, although they must be.
    pub waits_for: Option<String>,
    /// Entries with commands proposed on this node since the group was opened.
    pub proposed_entries: u64,
    /// Commands proposed on this node since the group was opened.
    pub proposed_commands: u64,
    /// Index of the last entry in the snapshot that is being sent, or was sent recently.
    pub sending_snapshot: Option<u64>,
    /// The reason the replica has stopped, if it has.
    pub failure: Option<String>,
}

impl GroupMetrics {
    pub(crate) fn has_acked_within(&self, node: u64, span: Duration) -> bool {
        let age = self.acked_millis.get(&node).copied().flatten();
        age.is_some_and(|age| u128::from(age) < span.as_millis())
    }

    fn commit_lag(&self) -> u64 {
        self.committed.unwrap_or(0).saturating_sub(self.applied.unwrap_or(0))
    }
}

impl Collector for Consensus {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let open = self.groups();
        let groups = open.iter().map(Group::metrics);
        let (with_entries, empty) = self.appends_sent();
        let mut out = Exposition(encoder);
        out.each(["kind"], [(["entries"], with_entries), (["empty"], empty)]).counter(
            "tombolo_raft_appends_total",
            "Appends sent to followers, except heartbeats: with entries, or only to announce a commit",
            |count| *count,
        )?;
        out.each(["shard"], groups.map(|group| ([group.shard], group)))
            .gauge("tombolo_raft_is_leader", "1 when this node leads the shard", |group| {
                group.is_leader
            })?
            .gauge("tombolo_raft_term", "Current Raft term of this node", |group| group.term)?
            .gauge(
                "tombolo_raft_commit_lag_entries",
                "Committed log entries that this node has not applied yet",
                GroupMetrics::commit_lag,
            )?
            .counter(
                "tombolo_raft_leader_changes_total",
                "Leader changes since the start of this node",
                |group| group.leader_changes,
            )?
            .counter(
                "tombolo_raft_proposed_entries_total",
                "Log entries proposed by this node; each has one or more commands",
                |group| group.proposed_entries,
            )?;
        let groups = open.iter().map(|group| ([group.shard().0], group));
        out.each(["shard"], groups).gauge(
            "tombolo_raft_has_quorum",
            "1 when this node hears from the shard's leader, or leads it and hears from a majority",
            |group| {
                let reason = group.not_ready_reason(CONTACT_AGE_MAX);
                !matches!(reason, Some(NotReadyReason::NoLeader | NotReadyReason::NoMajority))
            },
        )?;
        let groups = open.iter().map(|group| ([group.shard().0], group));
        out.each(["shard"], groups).counter(
            "tombolo_raft_deferred_commits_total",
            "Appends after which this node, as a busy follower, postponed applying",
            |group| group.replica().commits.deferred(),
        )?;
        let groups = open.iter().map(|group| ([group.shard().0], group));
        out.each(["shard"], groups).counter(
            "tombolo_raft_dropped_commands_total",
            "Queued commands that were not proposed, because their caller had gone or had too little time left",
            |group| group.proposals().dropped(),
        )?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_commit_lag_counts_committed_entries_that_are_not_applied() {
        let group = GroupMetrics {
            last_log: Some(9),
            committed: Some(7),
            applied: Some(5),
            ..GroupMetrics::default()
        };
        assert_eq!(group.commit_lag(), 2);
    }
}
