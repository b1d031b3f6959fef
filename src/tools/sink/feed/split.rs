//! What the children of a shard take over from it.
//!
//! The end of a snapshot deletes or repeats the keys that the sink remembers under that shard. A parent's
//! snapshot is empty, so these keys must pass to the children first.

use tombolo_core::ShardId;
use tombolo_json::unbase64;

use super::Feed;

impl Feed {
    /// Moves to a shard whose snapshot begins what is known of its keys under the parent's id.
    pub(super) fn inherit(&mut self, shard: u32) {
        let (tree, id) = (self.tree, ShardId(u16::try_from(shard).unwrap_or(u16::MAX)));
        let Some(parent) = tree.parent(id).map(|it| u32::from(it.0)) else { return };
        let owns = |key: &[u8]| tree.contains(id, key);
        self.encoder.move_keys(parent, shard, owns);
        let parent = self.position.shard(parent);
        let is_own = |key: &String| unbase64(key).is_ok_and(|key| owns(&key));
        let (ahead, rest) = std::mem::take(&mut parent.ahead).into_iter().partition(is_own);
        parent.ahead = rest;
        let generation = parent.generation;
        let child = self.position.shard(shard);
        child.ahead.extend(ahead);
        child.generation = generation.max(child.generation);
    }
}
