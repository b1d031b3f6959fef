//! What a region publishes about one namespace. Status and all transitions read these entries, which
//! survive elections and pass through regions that hold nothing. They contain no key.

use std::collections::{BTreeMap, BTreeSet};

use super::{Epoch, Stage, Stamp};
use crate::{
    codec::fields,
    hlc::HybridTime,
    id::{NamespaceId, NodeId, RegionId, ShardId},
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
    /// Without shards that have not recorded a policy yet.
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

    /// The state of a shard, if it is from this incarnation.
    pub fn shard(&self, shard: ShardId, incarnation: u32) -> Option<&ShardProgress> {
        self.shards.get(&shard).filter(|it| it.incarnation == incarnation)
    }

    /// Whether all of `count` shards satisfy a condition in this incarnation.
    pub fn all(
        &self,
        count: u16,
        incarnation: u32,
        condition: impl Fn(&ShardProgress) -> bool,
    ) -> bool {
        (0..count).all(|shard| self.shard(ShardId(shard), incarnation).is_some_and(&condition))
    }

    /// Whether a node has removed from its files all that its shards have erased.
    pub fn is_purged(&self, node: &NodeErasure) -> bool {
        let is_current = |(shard, &purged): (&ShardId, &u32)| {
            self.shards.get(shard).is_some_and(|it| it.erasures <= purged)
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
