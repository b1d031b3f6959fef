//! Divides the keys of a commit that the region has refused because their shard has split. Pure.
//!
//! It needs no new topology: the number of shards only doubles, so the keys tell where they were separated.

use crate::error::Error;
use std::collections::BTreeMap;
use std::iter::successors;
use tombolo_core::key_hash::{SHARDS_MAX, shard_of_key};

pub(crate) fn is_cross_shard(error: &Error) -> bool {
    matches!(error, Error::Precondition { .. }) && error.reason() == Some("CROSS_SHARD_BATCH")
}

/// The items by shard, in their order, after the fewest doublings of `shards` that separate any. `None` if
/// no split does.
pub(crate) fn regroup<T: Clone>(
    items: &[T],
    shards: u16,
    key: impl Fn(&T) -> &[u8],
) -> Option<Vec<Vec<T>>> {
    successors(Some(shards), |it| Some(it * 2).filter(|it| *it <= SHARDS_MAX)).find_map(|count| {
        let mut groups = BTreeMap::<_, Vec<T>>::new();
        for item in items {
            groups.entry(shard_of_key(key(item), count)).or_default().push(item.clone());
        }
        (groups.len() > 1).then(|| groups.into_values().collect())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_of_a_shard_go_to_its_children_unless_they_share_a_tag() {
        let all = (0..100).map(|it| format!("k{it}"));
        let in_shard = |count, index| -> Vec<_> {
            all.clone().filter(|it| shard_of_key(it.as_bytes(), count).0 == index).collect()
        };
        let groups = regroup(&in_shard(3, 1), 3, String::as_bytes);
        assert_eq!(groups, Some(vec![in_shard(6, 2), in_shard(6, 3)]));
        assert_eq!(regroup(&["{a}1", "{a}2"].map(String::from), 3, String::as_bytes), None);
    }
}
