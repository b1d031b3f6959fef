//! The shards that a range of keys can have keys in.

use bytes::Bytes;

use super::{ShardMap, ShardTree};
use crate::{
    element::prefix_end,
    id::ShardId,
    key_hash::{hash_of_key, tag_position},
};

/// All shards, or those of one hash tag.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeShards {
    /// The hash that all keys have.
    hash: Option<u64>,
}

impl RangeShards {
    /// Takes users' keys. The end is exclusive.
    pub fn of(start: &Bytes, end: Option<&[u8]>) -> Self {
        let has_all_keys =
            |prefix: &Bytes| end.zip(prefix_end(prefix)).is_some_and(|(end, limit)| *end <= *limit);
        let tagged = tag_position(start).map(|tag| start.slice(..=tag.end)).filter(has_all_keys);
        Self { hash: tagged.map(|prefix| hash_of_key(&prefix)) }
    }

    /// The hash that all keys have, if they have a hash tag in common.
    pub const fn hash(&self) -> Option<u64> {
        self.hash
    }

    /// Whether a shard can have keys of the range, in a region that has that shard.
    pub fn includes(&self, tree: ShardTree, id: ShardId) -> bool {
        let has = |hash| tree.position(id).is_some_and(|it| tree.shard_with(it.count, hash) == id);
        self.hash.is_none_or(has)
    }

    /// Whether a reader depends on one of the region's groups. A reader of all keys also needs the catalog's.
    pub fn needs(&self, map: &ShardMap, id: ShardId) -> bool {
        self.hash.is_none_or(|hash| map.shard_of_hash(hash) == id)
    }

    pub fn leaves(&self, map: &ShardMap) -> Vec<ShardId> {
        self.hash.map_or_else(|| map.leaves(), |hash| vec![map.shard_of_hash(hash)])
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn count(start: &'static str, end: Option<&str>) -> usize {
        RangeShards::of(&start.into(), end.map(str::as_bytes))
            .leaves(&ShardMap::new(ShardTree::new(8)))
            .len()
    }

    #[test]
    fn only_a_range_within_a_whole_tag_has_one_shard() {
        for (start, end) in [("{u7}", "{u7~"), ("a{u7}/1", "a{u7}/5"), ("{u7}{x}", "{u7}z")] {
            assert_eq!(count(start, Some(end)), 1, "{start}");
        }
        for (start, end) in [("{u7", "{u8"), ("{u7}", "{u8}"), ("{}{a}", "{}{a~"), ("a", "b")] {
            assert_eq!(count(start, Some(end)), 8, "{start}");
        }
        assert_eq!(count("{u7}", None), 8);
    }

    #[test]
    fn a_tag_does_not_need_the_shard_that_it_has_left() {
        let mut map = ShardMap::new(ShardTree::new(1));
        map.split(ShardId(0));
        let tagged = RangeShards::of(&"{u7}".into(), Some(b"{u7~"));
        let needed = Vec::from_iter(map.groups().into_iter().filter(|&id| tagged.needs(&map, id)));
        assert_eq!(needed, [map.shard_of(b"{u7}")]);
        assert!(RangeShards::default().needs(&map, ShardId(0)));
    }

    proptest! {
        #[test]
        fn no_key_of_a_range_is_in_another_shard(mut keys in prop::array::uniform3("[{]?[ab]?[}~]?[a{}]{0,2}")) {
            keys.sort();
            let [start, key, end] = keys.map(Bytes::from);
            let map = ShardMap::new(ShardTree::new(64));
            prop_assert!(key == end || RangeShards::of(&start, Some(&end)).includes(map.tree(), map.shard_of(&key)));
        }
    }
}
