//! The shards of a backup, which cover every key once.

use std::collections::BTreeMap;

use tombolo_core::{
    ShardId,
    element::user_key,
    ledger::LedgerEntry,
    repair::RecordDiff,
    split::{ShardMap, ShardTree},
};
use tombolo_proto::v1::{BackupItems, NamespaceCut};

use crate::{ShardIndex, verify::rule_of};

/// The map of a cluster that was created with `founding` shards, and has these ids now. Without ids, it has
/// never split.
pub fn shard_map(founding: u32, ids: &[u32]) -> ShardMap {
    let tree = ShardTree::new(u16::try_from(founding).unwrap_or(u16::MAX));
    ShardMap::with_shards(tree, ids.iter().map(|&id| shard_id(id)))
}

/// A number that is too large names no shard.
pub(crate) fn shard_id(number: u32) -> ShardId {
    ShardId(u16::try_from(number).unwrap_or(u16::MAX))
}

/// The order in which shards are read. That of the catalog is the last one, so that the backup knows
/// every namespace whose records it has.
pub fn shard_order(map: &ShardMap) -> impl DoubleEndedIterator<Item = u32> + use<> {
    let last = map.tree().catalog();
    map.leaves().into_iter().filter(move |id| *id != last).chain([last]).map(|id| id.0.into())
}

/// The ids that a manifest lists: none unless a shard has split.
pub(crate) fn listed_ids(map: &ShardMap) -> Vec<u32> {
    let has_split = map.parents().next().is_some();
    map.leaves().into_iter().filter(|_| has_split).map(|id| id.0.into()).collect()
}

/// The map of a backup with these indexes. Concurrent attempts may have stored a shard and its children; the
/// parent then counts.
pub(crate) fn map_of_indexes(founding: u32, indexes: &[ShardIndex]) -> ShardMap {
    let ids: Vec<u32> = indexes.iter().map(|it| it.shard).collect();
    let (mut map, mut finest) = (shard_map(founding, &[]), shard_map(founding, &ids));
    if indexes.iter().any(|it| it.catalog_only) {
        finest.split(map.tree().catalog());
    }
    for parent in finest.parents() {
        let is_whole = |it: &ShardIndex| it.shard == u32::from(parent.0) && !it.catalog_only;
        if map.has_reached(parent) && !indexes.iter().any(is_whole) {
            map.split(parent);
        }
    }
    map
}

/// Divides the items of a user's namespace in `shard` among its descendants in `map`.
///
/// # Errors
/// If an item is damaged.
pub fn divide_items(
    map: &ShardMap,
    shard: ShardId,
    cut: &NamespaceCut,
    items: BackupItems,
) -> Result<BTreeMap<ShardId, BackupItems>, String> {
    let (rule, mut parts) = (rule_of(cut)?, BTreeMap::<ShardId, BackupItems>::new());
    for encoded in items.records {
        let key = RecordDiff::from_bytes(encoded.clone()).map_err(|it| it.to_string())?.key;
        parts.entry(map.shard_of(&user_key(rule, &key))).or_default().records.push(encoded);
    }
    for encoded in items.ledger {
        let key = LedgerEntry::from_bytes(encoded.clone()).map_err(|it| it.to_string())?.key;
        parts.entry(map.shard_of(&user_key(rule, &key))).or_default().ledger.push(encoded);
    }
    // A mark has no key. A shard ignores those whose entry it lacks.
    for leaf in map.leaves_of(shard).into_iter().filter(|_| !items.marks.is_empty()) {
        parts.entry(leaf).or_default().marks.clone_from(&items.marks);
    }
    Ok(parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_parent_counts_instead_of_its_children_unless_it_has_only_the_catalog() {
        let leaves = |stored: &[u32], has_split: bool| {
            let index = |&shard: &u32| ShardIndex {
                shard,
                catalog_only: has_split && shard == 0,
                ..Default::default()
            };
            listed_ids(&map_of_indexes(1, &stored.iter().map(index).collect::<Vec<_>>()))
        };
        assert!(leaves(&[0, 2, 3, 4], false).is_empty());
        assert_eq!(leaves(&[0, 2, 3, 4], true), [2, 3, 4]);
        assert_eq!(leaves(&[0, 1, 2, 3], true), [1, 2]);
        assert_eq!(leaves(&[0], true), [1, 2], "they are reported as missing");
    }
}
