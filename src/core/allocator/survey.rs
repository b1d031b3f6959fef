//! What the allocator knows of nodes and Raft groups.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::Blocker;
use crate::{
    id::{NodeId, ShardId},
    roster::Roster,
};

/// A move is cancelled when its target has been silent for this long.
const MOVE_SILENCE_MAX: Duration = Duration::from_secs(60);

/// The reports that one node has of its region.
#[derive(Clone, Debug)]
pub struct Survey {
    pub limits: Limits,
    /// The shard that holds the catalog.
    pub catalog: ShardId,
    /// The last report of each node that has made one.
    pub nodes: BTreeMap<NodeId, NodeStatus>,
    /// The nodes that do not respond, and for how long.
    pub silent: BTreeMap<NodeId, Duration>,
    /// Every shard, with a recent report of its leader if there is one.
    pub shards: BTreeMap<ShardId, Option<GroupReport>>,
}

/// The settings of the same names in `[placement]`.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub down_after: Duration,
    pub drained_down_after: Duration,
    pub max_disk_percent: u64,
}

/// What a node reports of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeStatus {
    pub zone: Option<String>,
    /// 0 if it is unknown.
    pub disk_bytes: u64,
    pub disk_free_bytes: u64,
    /// The free space that neither writes nor snapshots may use.
    pub reserve_bytes: u64,
    /// Whether the free space is below that.
    pub is_disk_low: bool,
    /// The shards whose data it has.
    pub replicas: BTreeSet<ShardId>,
}

/// What the leader of a shard reports of its group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupReport {
    pub voters: BTreeSet<NodeId>,
    pub learners: BTreeSet<NodeId>,
    /// Whether the membership is joint, or not yet committed.
    pub is_changing: bool,
    /// Of the leader's roster.
    pub roster_version: u64,
    /// The size of the leader's replica.
    pub bytes: u64,
    /// The progress of the nodes that are receiving a snapshot; 0 if one has refused it.
    pub copied_bytes: BTreeMap<NodeId, u64>,
}

impl GroupReport {
    pub(super) fn has_member(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || self.learners.contains(&node)
    }

    pub(super) fn agrees_with(&self, roster: &Roster, shard: ShardId) -> bool {
        let wanted = roster.wanted(shard, &self.voters);
        !self.is_changing
            && wanted.voters == self.voters
            && wanted.members.iter().eq(self.voters.union(&self.learners))
    }
}

impl Survey {
    /// The report of a shard's leader, unless that has lost its majority.
    pub(super) fn group(&self, shard: ShardId) -> Option<&GroupReport> {
        self.shards.get(&shard)?.as_ref().filter(|group| self.has_majority(&group.voters))
    }

    /// Whether fewer than half of these nodes are silent.
    pub(super) fn has_majority(&self, nodes: &BTreeSet<NodeId>) -> bool {
        2 * nodes.iter().filter(|node| self.silent.contains_key(node)).count() < nodes.len()
    }

    /// The size of a shard; 0 if it is unknown.
    pub fn bytes(&self, shard: ShardId) -> u64 {
        self.group(shard).map_or(0, |group| group.bytes)
    }

    pub fn responds(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node) && !self.silent.contains_key(&node)
    }

    /// Whether a node has less free space than its reserve.
    pub fn is_full(&self, node: NodeId) -> bool {
        self.responds(node) && self.nodes.get(&node).is_some_and(|it| it.is_disk_low)
    }

    /// Whether a node is full, or uses more of its disk than a move would let it.
    pub(super) fn is_crowded(&self, node: NodeId) -> bool {
        let free_percent = 100 - self.limits.max_disk_percent.min(100);
        let is_above = |it: &NodeStatus| it.disk_free_bytes < it.disk_bytes / 100 * free_percent;
        self.is_full(node) || (self.responds(node) && self.nodes.get(&node).is_some_and(is_above))
    }

    /// Whether a node responds, and has the data of a shard.
    pub fn is_live(&self, node: NodeId, shard: ShardId) -> bool {
        !self.silent.contains_key(&node)
            && self.nodes.get(&node).is_some_and(|status| status.replicas.contains(&shard))
    }

    /// Whether a node loses its replicas, because it was removed or has been silent for too long.
    pub fn is_down(&self, roster: &Roster, node: NodeId) -> bool {
        let Limits { down_after, drained_down_after, .. } = self.limits;
        roster.nodes.get(&node).is_none_or(|it| {
            let limit = if it.is_drained { drained_down_after.max(down_after) } else { down_after };
            self.is_silent_for(node, limit)
        })
    }

    /// Whether a shard must keep its hosts until the roster replaces a sealed parent.
    pub(super) fn awaits_replacement(&self, roster: &Roster, shard: ShardId) -> bool {
        if shard != self.catalog {
            // Meanwhile, the roster has only the parent, and the survey only the children.
            return roster.placement.shards.contains_key(&shard)
                != self.shards.contains_key(&shard);
        }
        // A new host would fetch the children, which do not stay there. Only a repair is worth that.
        let children = roster.split.as_ref().and_then(|it| it.tree.children(shard));
        children.is_some_and(|[first, _]| self.shards.contains_key(&first))
            && !roster.has_replaced(shard)
            && !roster.hosts(shard).into_iter().any(|node| self.is_down(roster, node))
    }

    /// Whether moves no longer wait for a node.
    pub(super) fn is_given_up(&self, node: NodeId) -> bool {
        self.is_silent_for(node, MOVE_SILENCE_MAX.min(self.limits.down_after))
    }

    fn is_silent_for(&self, node: NodeId, limit: Duration) -> bool {
        self.silent.get(&node).is_some_and(|silence| limit <= *silence)
    }

    /// Checks that the group of a shard agrees with the roster, and that all of its hosts are live.
    ///
    /// # Errors
    /// What the shard waits for.
    pub fn check_settled(&self, roster: &Roster, shard: ShardId) -> Result<(), Blocker> {
        let group = self.group(shard).ok_or(Blocker::NoLeader)?;
        let hosts = roster.next(shard).cloned().unwrap_or_else(|| roster.hosts(shard));
        let learners = group.learners.iter().copied();
        let learners = learners.filter(|&node| self.responds(node) && roster.names(shard, node));
        match hosts.into_iter().chain(learners).find(|&node| !self.is_live(node, shard)) {
            Some(node) if self.responds(node) => Err(Blocker::NoData(node)),
            Some(node) => Err(Blocker::Silent(node)),
            None if group.agrees_with(roster, shard) => Ok(()),
            None => Err(Blocker::Changing),
        }
    }
}
