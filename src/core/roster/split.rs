//! How many shards a region should have, and which of them have replaced their parents.

use bytes::Bytes;

use super::Roster;
use crate::{
    codec::fields,
    id::ShardId,
    split::{ShardMap, ShardTree},
};

/// An operator's decision to split the shards of all regions. It stays when they have split.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitDecision {
    pub tree: ShardTree,
    /// The wanted number of shards. It never falls.
    pub count: u16,
    /// Lets other regions verify the decision.
    pub signed: Bytes,
}

fields!(SplitDecision { tree, count, signed });

impl Roster {
    /// Records a decision; `None` unless it wants more shards than the present one.
    pub fn decide_split(&self, decision: &SplitDecision) -> Option<Self> {
        let present = self.split.as_ref().map_or(decision.tree.founding(), |it| it.count);
        (present < decision.count).then(|| self.changed(|it| it.split = Some(decision.clone())))
    }

    /// The shards that their children have replaced. Others may be sealed already.
    pub fn shard_map(&self, tree: ShardTree) -> ShardMap {
        ShardMap::with_shards(tree, self.placement.shards.keys().copied())
    }

    /// Whether its children have replaced a shard.
    pub fn has_replaced(&self, shard: ShardId) -> bool {
        self.split.as_ref().is_some_and(|it| self.shard_map(it.tree).has_split(shard))
    }
}
