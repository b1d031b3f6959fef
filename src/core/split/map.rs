//! Which shards hold the keys of a region at one moment.

use std::collections::BTreeSet;

use super::ShardTree;
use crate::{id::ShardId, key_hash::hash_of_key};

/// The shards that have split. The *leaves* below them cover every key once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardMap {
    tree: ShardTree,
    /// Has the ancestors of each of its shards.
    split: BTreeSet<ShardId>,
}

impl ShardMap {
    /// The map of a region that has never split.
    pub const fn new(tree: ShardTree) -> Self {
        Self { tree, split: BTreeSet::new() }
    }

    /// The coarsest map in which all these shards exist or have split.
    pub fn with_shards(tree: ShardTree, ids: impl IntoIterator<Item = ShardId>) -> Self {
        let mut map = Self::new(tree);
        for parent in ids.into_iter().filter_map(|id| tree.parent(id)) {
            map.split(parent);
        }
        map
    }

    pub const fn tree(&self) -> ShardTree {
        self.tree
    }

    /// Records that a shard has split, and so have its ancestors. Returns whether that is new. Ignores
    /// a shard that cannot split.
    pub fn split(&mut self, id: ShardId) -> bool {
        let is_new = !self.has_split(id) && self.tree.children(id).is_some();
        if is_new {
            self.split.extend(self.tree.lineage(id));
        }
        is_new
    }

    pub fn has_split(&self, id: ShardId) -> bool {
        self.split.contains(&id)
    }

    /// The shards that have split, in order of their ids.
    pub fn parents(&self) -> impl ExactSizeIterator<Item = ShardId> {
        self.split.iter().copied()
    }

    /// Whether a shard is a leaf, or has split.
    pub fn has_reached(&self, id: ShardId) -> bool {
        self.tree.parent(id).is_none_or(|parent| self.has_split(parent))
    }

    pub fn is_leaf(&self, id: ShardId) -> bool {
        self.has_reached(id) && !self.has_split(id)
    }

    /// The leaf with a key of a user's namespace.
    pub fn shard_of(&self, user_key: &[u8]) -> ShardId {
        self.shard_of_hash(hash_of_key(user_key))
    }

    pub fn shard_of_hash(&self, hash: u64) -> ShardId {
        let mut count = self.tree.founding();
        loop {
            let id = self.tree.shard_with(count, hash);
            if !self.has_split(id) {
                return id;
            }
            count *= 2;
        }
    }

    /// The number of leaves.
    pub fn count(&self) -> usize {
        usize::from(self.tree.founding()) + self.split.len()
    }

    /// The shards with users' keys, in order of their ids.
    pub fn leaves(&self) -> Vec<ShardId> {
        self.reached().filter(|id| !self.has_split(*id)).collect()
    }

    /// The leaves and the catalog's shard, in order of their ids.
    pub fn groups(&self) -> Vec<ShardId> {
        let catalog = self.tree.catalog();
        self.reached().filter(|id| *id == catalog || !self.has_split(*id)).collect()
    }

    /// The leaves with the keys of any shard: itself, its descendants by position, or one ancestor.
    pub fn leaves_of(&self, id: ShardId) -> Vec<ShardId> {
        match self.tree.children(id).filter(|_| self.has_split(id)) {
            Some(children) => children.into_iter().flat_map(|it| self.leaves_of(it)).collect(),
            None => self.tree.lineage(id).find(|it| self.has_reached(*it)).into_iter().collect(),
        }
    }

    /// The leaves that must split for the region to have `wanted` shards, in order of their ids.
    pub fn to_split(&self, wanted: u16) -> Vec<ShardId> {
        let mut leaves = self.leaves();
        leaves.retain(|id| self.tree.position(*id).is_some_and(|it| it.count * 2 <= wanted));
        leaves
    }

    fn reached(&self) -> impl Iterator<Item = ShardId> {
        let children = self.parents().filter_map(|id| self.tree.children(id)).flatten();
        self.tree.ids_at(self.tree.founding()).chain(children)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leaves_cover_every_key_once() {
        let tree = ShardTree::new(3);
        let map = ShardMap::with_shards(tree, [ShardId(10), ShardId(u16::MAX)]);
        assert_eq!(map.leaves(), [1, 2, 4, 9, 10].map(ShardId));
        assert_eq!(map.count(), 5);
        assert_eq!(map.leaves_of(ShardId(0)), [9, 10, 4].map(ShardId));
        assert_eq!(map.leaves_of(ShardId(13)), [ShardId(1)]);
        assert_eq!(map.to_split(6), [1, 2].map(ShardId));
        for key in (0..500_u32).map(u32::to_le_bytes) {
            let mut leaves = map.leaves();
            leaves.retain(|id| tree.contains(*id, &key));
            assert_eq!(leaves, [map.shard_of(&key)]);
        }
    }

    #[test]
    fn the_shard_of_the_catalog_keeps_its_group() {
        let mut map = ShardMap::new(ShardTree::new(1));
        assert!(map.split(ShardId(1)) && !map.split(ShardId(0)));
        assert_eq!(map.groups(), [0, 2, 3, 4].map(ShardId));
    }
}
