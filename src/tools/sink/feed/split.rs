//! What the children of a shard take over from it.
//!
//! The watch continues in a child without notice, so the child's first event makes it inherit. So does its reset: the
//! end of a snapshot deletes or repeats the keys that the sink remembers under that shard, and a parent's snapshot is
//! empty.

use std::iter::successors;

use tombolo_client::{WatchEvent, WatchItem};
use tombolo_core::ShardId;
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

    /// The parent of a child that has had neither a reset nor a write. The position may name such a child nevertheless.
    fn unbegun_parent(&self, shard: u32) -> Option<u32> {
        let (parent, shards) = (self.parent(shard)?, &self.position.shards);
        let generation = shards.get(&parent).map_or(0, |it| it.generation);
        let has_begun =
            shards.get(&shard).is_some_and(|it| it.has_seen_any() || generation < it.generation);
        (!has_begun).then_some(parent)
    }

    /// Whether a key is in a shard, and has not passed to a child.
    pub(super) fn has_key_now(&self, shard: u32, key: &[u8]) -> bool {
        let contains = |id: u32| id.try_into().is_ok_and(|id| self.tree.contains(ShardId(id), key));
        let mut begun = self.position.shards.iter().filter(|(_, it)| it.has_seen_any());
        contains(shard) && !begun.any(|(&id, _)| self.parent(id) == Some(shard) && contains(id))
    }

    /// Moves the keys that an earlier run has delivered ahead in descendants of a shard, in a region that had split.
    pub(super) fn take_back_keys(&mut self, shard: u32) {
        let is_below =
            |id: &u32| successors(self.parent(*id), |&it| self.parent(it)).any(|it| it == shard);
        for id in Vec::from_iter(self.position.shards.keys().copied().filter(is_below)) {
            let ahead = std::mem::take(&mut self.position.shard(id).ahead);
            self.position.shard(shard).ahead.extend(ahead);
        }
    }

    pub(super) fn parent(&self, shard: u32) -> Option<u32> {
        Some(self.tree.parent(ShardId(shard.try_into().ok()?))?.0.into())
    }

    /// Moves to a child what is known of its keys under the parent's id.
    pub(super) fn inherit(&mut self, shard: u32) {
        let (Some(parent), Ok(id), tree) = (self.parent(shard), shard.try_into(), self.tree) else {
            return;
        };
        let owns = |key: &[u8]| tree.contains(ShardId(id), key);
        self.encoder.move_keys(parent, shard, owns);
        let part =
            self.position.shard(parent).take_part(|key| unbase64(key).is_ok_and(|key| owns(&key)));
        self.position.shard(shard).continue_from(part);
    }
}
