//! Which reports of the nodes count for a region's proof of erasure.
//!
//! Nodes report at different times. Between two reports, a move can carry the data from a node that
//! reports later to one that has already reported. So a report counts only if its node knew of the last
//! move to it: the report then lists that shard.
//!
//! Once no node has the data, no move can spread it. A complete proof therefore stays complete while
//! replicas move, nodes join and shards split.

use std::collections::{BTreeMap, BTreeSet};

use super::{NodeErasure, Progress, ShardProgress, Stage};
use crate::{
    codec::fields,
    id::{NodeId, ShardId},
    roster::Roster,
    split::ShardTree,
};

/// What a node tells the leader of the catalog's shard about an erased namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ErasureReport {
    pub erasure: NodeErasure,
    /// The version of the node's roster; 0 while every node has every shard.
    pub roster_version: u64,
    /// The listed shards of which the node had nothing when it started.
    pub new_shards: BTreeSet<ShardId>,
}

fields!(ErasureReport { erasure, roster_version, new_shards });

impl Progress {
    /// Whether any shard has erased the namespace, so that the nodes must report.
    pub fn has_erased(&self, tree: ShardTree) -> bool {
        self.covering(tree).flatten().any(|it| it.stage == Stage::Absent && it.erasures > 0)
    }

    /// Whether every listed node has removed the erased data from its files.
    pub fn is_purged_everywhere(&self, tree: ShardTree) -> bool {
        self.nodes.values().all(|it| it.as_ref().is_some_and(|it| self.is_purged(tree, it)))
    }

    /// Sets [`nodes`](Self::nodes), after the shards were updated. `reports`: every node of the region,
    /// with its last report. `roster` must be read after them.
    pub fn set_erasures(
        &mut self,
        tree: ShardTree,
        published: Option<&Self>,
        reports: BTreeMap<NodeId, Option<ErasureReport>>,
        roster: &Roster,
    ) {
        self.nodes.clear();
        let is_proven = published.is_some_and(|it| it.proves(tree, self, roster));
        for (node, report) in reports {
            let earlier = published.and_then(|it| it.nodes.get(&node)?.clone());
            if is_proven {
                let erasure = self.after_proof(tree, report, earlier);
                self.nodes.extend(erasure.map(|it| (node, Some(it))));
                continue;
            }
            // A node with a newer roster may have sent the data in a move that this one lacks.
            let valid = roster.last_move_to(node)..=roster.version;
            let report = report.filter(|it| valid.contains(&it.roster_version));
            // The catalog does not have the roster's version.
            let earlier = earlier.filter(|_| valid.contains(&0));
            self.nodes.insert(node, report.map(|it| it.erasure).or(earlier));
        }
    }

    /// Whether this entry shows that no node of a region with placement has what `later` has erased.
    fn proves(&self, tree: ShardTree, later: &Self, roster: &Roster) -> bool {
        let erasure = |it: &ShardProgress| (it.incarnation, it.stage, it.erasures);
        let is_covered = |shard| {
            let both = self.shard(tree, shard).zip(later.shard(tree, shard));
            both.is_some_and(|(old, new)| {
                old.stage == Stage::Absent && erasure(old) == erasure(new)
            })
        };
        roster.is_placed()
            && later.map(tree).leaves().into_iter().all(is_covered)
            && !self.nodes.is_empty()
            && self.is_purged_everywhere(tree)
    }

    /// What is published on a node after the proof was complete. Only what a node had at its start can
    /// refute the proof, because that may come from an old disk image.
    fn after_proof(
        &self,
        tree: ShardTree,
        report: Option<ErasureReport>,
        earlier: Option<NodeErasure>,
    ) -> Option<NodeErasure> {
        let Some(ErasureReport { mut erasure, new_shards, .. }) = report else { return earlier };
        erasure.purged.retain(|shard, _| !new_shards.contains(shard));
        if self.is_purged(tree, &erasure) {
            earlier.or(Some(erasure))
        } else {
            earlier.and(Some(erasure))
        }
    }
}

#[cfg(test)]
mod tests;
