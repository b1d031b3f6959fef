//! The shards that a range of keys can have keys in.

use bytes::Bytes;

use super::{ShardMap, ShardTree};
use crate::{element::prefix_end, id::ShardId, key_hash::tag_position};

/// All shards, or those of one hash tag.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeShards {
    /// The common prefix of all keys, up to the end of their tag.
    tagged: Option<Bytes>,
}

impl RangeShards {
    /// Takes users' keys. The end is exclusive.
    pub fn of(start: &Bytes, end: Option<&[u8]>) -> Self {
        let has_all_keys =
            |prefix: &Bytes| end.zip(prefix_end(prefix)).is_some_and(|(end, limit)| *end <= *limit);
        Self { tagged: tag_position(start).map(|tag| start.slice(..=tag.end)).filter(has_all_keys) }
    }

    pub fn includes(&self, tree: ShardTree, id: ShardId) -> bool {
        self.tagged.as_ref().is_none_or(|key| tree.contains(id, key))
    }

    pub fn leaves(&self, map: &ShardMap) -> Vec<ShardId> {
        self.tagged.as_ref().map_or_else(|| map.leaves(), |key| vec![map.shard_of(key)])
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
