//! What the children of a shard take over from it.
//!
//! The watch continues in a child without notice, so the child's first event makes it inherit. So does its reset: the
//! end of a snapshot deletes or repeats the keys that the sink remembers under that shard, and a parent's snapshot is
//! empty.

use std::iter::successors;

use tombolo_client::{WatchEvent, WatchItem};
use tombolo_core::{ShardId, split::ShardTree};
use tombolo_json::unbase64;

use super::Feed;

impl Feed {
    /// Lets the shard of the first item inherit. Returns the number of items before the next one that needs this.
    pub(super) fn begin_children(&mut self, items: &[WatchItem]) -> usize {
        let shard_of = |item: &WatchItem| match &item.event {
            WatchEvent::Change(change) => Some(change.shard),
            WatchEvent::Entry { shard, .. } | WatchEvent::SnapshotDone { shard, .. } => {
                Some(*shard)
            }
            WatchEvent::Reset { .. } | WatchEvent::Checkpoint { .. } => None,
        };
        let Some((first, rest)) = items.split_first() else { return 0 };
        shard_of(first).into_iter().for_each(|shard| self.begin(shard));
        let has_begun =
            |item: &&WatchItem| shard_of(item).and_then(|it| self.unbegun_parent(it)).is_none();
        1 + rest.iter().take_while(has_begun).count()
    }

    fn begin(&mut self, shard: u32) {
        if let Some(parent) = self.unbegun_parent(shard) {
            self.begin(parent);
            self.inherit(shard);
        }
    }

    /// The parent of a child that has had neither a reset nor a write since the parent's last reset. The position may
    /// name such a child nevertheless.
    fn unbegun_parent(&self, shard: u32) -> Option<u32> {
        let (parent, shards) = (self.parent(shard)?, &self.position.shards);
        let generation = shards.get(&parent).map_or(0, |it| it.generation);
        let has_begun = shards
            .get(&shard)
            .is_some_and(|it| (generation, false) < (it.generation, it.has_seen_any()));
        (!has_begun).then_some(parent)
    }

    /// Takes back what an earlier run has delivered under the children of a shard, in a region that had split it.
    /// Returns the children whose keys the shard's snapshot replaces.
    pub(super) fn take_back_children(&mut self, shard: u32) -> Vec<u32> {
        let generation = self.position.shard(shard).generation;
        let id = shard.try_into().map(ShardId).ok();
        let id =
            id.filter(|&it| self.tree.position(it).is_some_and(|it| it.count < self.shard_count));
        let children = id.and_then(|it| self.tree.children(it)).into_iter().flatten();
        let mut children = Vec::from_iter(children.map(|it| u32::from(it.0)));
        for child in &children {
            let ahead = self.position.shards.get_mut(child).map(|it| std::mem::take(&mut it.ahead));
            self.position.shard(shard).ahead.extend(ahead.into_iter().flatten());
        }
        children
            .retain(|it| self.position.shards.get(it).is_none_or(|it| it.generation < generation));
        children
    }

    /// Whether a write of this shard, or of one that has split from it, was delivered since its last snapshot began.
    pub(super) fn has_delivered_from(&self, shard: u32) -> bool {
        let is_within =
            |id: u32| successors(Some(id), |id| self.parent(*id)).any(|above| above == shard);
        self.position.shards.iter().any(|(id, state)| state.has_seen_any() && is_within(*id))
    }

    pub(super) fn parent(&self, shard: u32) -> Option<u32> {
        Some(self.tree.parent(ShardId(shard.try_into().ok()?))?.0.into())
    }

    /// Moves to a child what is known of its keys under the parent's id.
    pub(super) fn inherit(&mut self, shard: u32) {
        let (Some(parent), tree) = (self.parent(shard), self.tree) else { return };
        let owns = |key: &[u8]| has_key(tree, shard, key);
        self.encoder.move_keys(parent, shard, owns);
        let part =
            self.position.shard(parent).take_part(|key| unbase64(key).is_ok_and(|key| owns(&key)));
        self.position.shard(shard).continue_from(part);
    }
}

pub(super) fn has_key(tree: ShardTree, shard: u32, key: &[u8]) -> bool {
    shard.try_into().is_ok_and(|id| tree.contains(ShardId(id), key))
}
