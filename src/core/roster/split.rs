//! How many shards a region should have, and which of them have replaced their parents.

use std::{collections::BTreeSet, iter::successors};

use super::{Hosts, Roster};
use crate::{
    id::{NodeId, ShardId},
    split::{ShardMap, ShardTree, SplitDecision},
};

impl Roster {
    pub fn split_decision(&self, tree: ShardTree) -> SplitDecision {
        self.split.unwrap_or(SplitDecision::initial(tree))
    }

    /// The number of shards that the region should have.
    pub fn wanted_count(&self, tree: ShardTree) -> u16 {
        self.split_decision(tree).count
    }

    /// Joins a decision with the present one; `None` if that changes nothing.
    pub fn decide_split(&self, decision: SplitDecision) -> Option<Self> {
        let present = self.split_decision(decision.tree);
        let next = present.join(decision);
        (next != present).then(|| self.changed(|it| it.split = Some(next)))
    }

    /// The shards that their children have replaced. Others may be sealed already.
    pub fn shard_map(&self, tree: ShardTree) -> ShardMap {
        ShardMap::with_shards(tree, self.placement.shards.keys().copied())
    }

    /// Whether its children have replaced a shard.
    pub fn has_replaced(&self, shard: ShardId) -> bool {
        let first_child = |id: &ShardId| Some(self.split.as_ref()?.tree.children(*id)?[0]);
        successors(first_child(&shard), first_child)
            .any(|id| self.placement.shards.contains_key(&id))
    }

    /// Whether a shard's group has ended. That of the catalog's shard never does.
    pub fn has_retired(&self, shard: ShardId) -> bool {
        self.placement.catalog != Some(shard) && self.has_replaced(shard)
    }

    /// The shards with hosts that must split, in order of their ids.
    pub fn to_split(&self) -> impl Iterator<Item = ShardId> {
        let first_wanted = self.split.as_ref().and_then(|it| it.tree.ids_at(it.count).next());
        let coarser = self.placement.shards.range(..first_wanted.unwrap_or(ShardId(0)));
        coarser.map(|(id, _)| *id).filter(|id| !self.has_replaced(*id))
    }

    /// Whether the region has fewer shards than it should.
    pub fn is_splitting(&self) -> bool {
        self.split.is_some_and(|it| it.tree.founding() < it.count)
            && (!self.is_placed() || self.to_split().next().is_some())
    }

    /// The hosts of a shard. A child has those of its parent until it replaces that.
    pub fn hosts_entry(&self, shard: ShardId) -> Option<&Hosts> {
        let entry = |id| self.placement.shards.get(&id);
        entry(shard).or_else(|| {
            let tree = self.split.as_ref().filter(|_| !self.has_replaced(shard))?.tree;
            tree.lineage(shard).find_map(entry)
        })
    }

    /// Replaces a sealed shard by its children, which have these voters. A move of the parent ends with
    /// it. `None` unless the shard must split.
    pub fn replace_parent(&self, parent: ShardId, voters: [&BTreeSet<NodeId>; 2]) -> Option<Self> {
        self.to_split().find(|id| *id == parent)?;
        let (children, hosts) = (self.split.as_ref()?.tree.children(parent)?, self.hosts(parent));
        Some(self.changed(|Self { placement, nodes, version, .. }| {
            if placement.catalog != Some(parent) {
                placement.shards.remove(&parent);
            }
            for (child, voters) in children.into_iter().zip(voters) {
                // Not every host votes, and the parent may have got other hosts since its seal.
                let present = if voters.is_subset(&hosts) { hosts.clone() } else { voters.clone() };
                let existing = present.iter().filter(|node| nodes.contains_key(node));
                placement.last_moves.extend(existing.map(|node| (*node, *version)));
                placement.shards.insert(child, Hosts { present, next: None, since: 0 });
            }
        }))
    }
}
