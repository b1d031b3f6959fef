//! What a region publishes about one namespace. Status and all transitions read these entries, which
//! survive elections and pass through regions that hold nothing. They contain no key.
//!
//! Regions split their shards at different times. A parent's entry stays, because it was once true of both
//! children. A child's entry says nothing about its parent: it lacks the other child's keys, and both
//! children use the same sequence numbers for different writes.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use super::{Epoch, Stage, Stamp};
use crate::{
    codec::fields,
    hlc::HybridTime,
    id::{NamespaceId, NodeId, RegionId, ShardId},
    split::{ShardMap, ShardTree},
    vector::VersionVector,
};

/// The state of one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardProgress {
    pub incarnation: u32,
    /// A log index at which the shard had this state. A replica that lags does not replace it.
    pub index: u64,
    pub stamp: Stamp,
    pub stage: Stage,
    /// See [`Recorded`](super::Recorded) for this and the next three fields.
    pub cut: VersionVector,
    pub is_open: bool,
    pub takeover: Option<(Epoch, VersionVector)>,
    pub erasures: u32,
    /// If it has data of an earlier incarnation: whether the region is recovered, and the number of
    /// writes in that data. If no holder has all data, the greatest of these is kept.
    pub old_data: Option<(bool, u64)>,
    /// The cuts of leavers that the shard has applied.
    pub covered: BTreeMap<RegionId, VersionVector>,
    /// The regions that delay the shard's next step.
    pub waits_for: BTreeSet<RegionId>,
}

/// One node's removal of an erased namespace from its files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeErasure {
    /// For each shard that the node has, is to receive, or has dropped and not purged: the erasures whose
    /// data is gone from its files.
    pub purged: BTreeMap<ShardId, u32>,
    /// When the last of them ended.
    pub time: HybridTime,
    pub freed_bytes: u64,
    /// What still has data, as phrases for an operator; empty if the erasure is complete.
    pub blockers: Vec<String>,
}

/// The state of a namespace in one region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Progress {
    pub namespace: NamespaceId,
    pub region: RegionId,
    /// Without shards that have not recorded a policy yet, and with those that have split. Read it with
    /// [`Self::shard`] or [`Self::covering`].
    pub shards: BTreeMap<ShardId, ShardProgress>,
    /// After an erasure: the nodes of the region, each with its report if one counts
    /// ([`Self::set_erasures`]).
    pub nodes: BTreeMap<NodeId, Option<NodeErasure>>,
    /// Where clients reach the region's nodes. Every node needs them to redirect clients.
    pub client_addresses: Vec<String>,
}

impl Progress {
    pub fn new(namespace: NamespaceId, region: RegionId) -> Self {
        let (shards, nodes) = (BTreeMap::new(), BTreeMap::new());
        Self { namespace, region, shards, nodes, client_addresses: Vec::new() }
    }

    /// Whether the state of a shard is newer, and differs in more than its index.
    pub fn is_news(&self, shard: ShardId, new: &ShardProgress) -> bool {
        self.shards.get(&shard).is_none_or(|old| {
            (old.incarnation, old.index) <= (new.incarnation, new.index)
                && *old != ShardProgress { index: old.index, ..new.clone() }
        })
    }

    /// Takes the state of a shard, if it [is news](Self::is_news).
    pub fn update(&mut self, shard: ShardId, new: ShardProgress) {
        if self.is_news(shard, &new) {
            self.shards.insert(shard, new);
        }
    }

    /// The state of a shard: its own entry, or else that of its nearest ancestor. An entry of a later
    /// incarnation comes first, because the region may have lost its disks and not have split again yet.
    pub fn shard(&self, tree: ShardTree, shard: ShardId) -> Option<&ShardProgress> {
        let entries = tree.lineage(shard).filter_map(|id| self.shards.get(&id));
        entries.min_by_key(|it| Reverse(it.incarnation))
    }

    /// States that cover every key once, with `None` for each part that has none.
    pub fn covering(&self, tree: ShardTree) -> impl Iterator<Item = Option<&ShardProgress>> {
        self.map(tree).leaves().into_iter().map(move |id| self.shard(tree, id))
    }

    /// The shards that have split, as far as the entries show.
    pub(super) fn map(&self, tree: ShardTree) -> ShardMap {
        ShardMap::with_shards(tree, self.shards.keys().copied())
    }

    /// Whether the shards of all keys satisfy a condition in this incarnation.
    pub fn all(
        &self,
        tree: ShardTree,
        incarnation: u32,
        condition: impl Fn(&ShardProgress) -> bool,
    ) -> bool {
        self.covering(tree)
            .all(|it| it.is_some_and(|it| it.incarnation == incarnation && condition(it)))
    }

    /// The shards that do not hold the data in this incarnation. Under version 0, a shard without an entry holds it.
    pub fn waiting(&self, tree: ShardTree, incarnation: u32) -> Vec<&ShardProgress> {
        let shards = self.covering(tree).flatten();
        let shards = shards.filter(|shard| shard.incarnation == incarnation);
        shards.filter(|shard| shard.stage != Stage::Holding).collect()
    }

    /// Whether a node has removed from its files all that its shards have erased. A sealed parent still
    /// has what its descendants have erased since.
    pub fn is_purged(&self, tree: ShardTree, node: &NodeErasure) -> bool {
        let map = self.map(tree);
        let is_current = |(&shard, &purged): (&ShardId, &u32)| {
            let mut states = map.leaves_of(shard).into_iter().map(|id| self.shard(tree, id));
            states.all(|it| it.is_some_and(|it| it.erasures <= purged))
        };
        node.blockers.is_empty() && node.purged.iter().all(is_current)
    }
}

fields!(ShardProgress {
    incarnation,
    index,
    stamp,
    stage,
    cut,
    is_open,
    takeover,
    erasures,
    old_data,
    covered,
    waits_for,
});
fields!(NodeErasure { purged, time, freed_bytes, blockers });
fields!(Progress { namespace, region, shards, nodes, client_addresses });
