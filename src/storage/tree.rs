//! Merkle trees on disk: blocks of leaves, and the changes since the blocks were written.
//!
//! Writing the blocks of changed leaves with every run would add kilobytes to each write. Instead,
//! a run appends its changed leaves, 10 bytes each, under one key. When enough are pending, a run
//! writes the affected blocks and deletes the changes. All this is part of the run's batch, so the
//! tree on disk always matches the data on disk, and a restart loads it instead of rebuilding it.

use std::collections::BTreeMap;

use bytes::Bytes;
use tombolo_core::{
    NamespaceId, Record, ShardId, VersionVector,
    codec::Writer,
    merkle::{self, Block, FAN_OUT, Tree},
};

use crate::{
    ShardStore, StorageError,
    layout::{self, Keys, Kind, TreeKey},
    shard::{Shard, decode_whole},
};

const TREE_VERSION: u8 = 1;
/// Maximum number of pending changes. Bounds what a restart must replay, and spreads the cost of a
/// block, 2 KiB, over many changes.
const PENDING_MAX: usize = 16 << 10;

/// The largest number that is encoded in one byte.
const SHORT_MAX: u8 = 127;

/// Changed leaves, each with the XOR of its old and new digest.
pub(crate) type LeafChanges = Vec<(u16, u64)>;

/// The changes of a tree since its blocks were written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PendingLeaves {
    pub(crate) changes: usize,
    /// One bit for each block, set if it has changed.
    blocks: [u64; FAN_OUT / 64],
}

impl PendingLeaves {
    pub(crate) fn add(&mut self, changes: &LeafChanges) {
        self.changes += changes.len();
        for high in changes.iter().map(|(leaf, _)| leaf.to_be_bytes()[0]) {
            self.blocks[usize::from(high / 64)] |= 1 << (high % 64);
        }
    }

    /// Returns the changed blocks.
    pub(crate) fn blocks(self) -> impl Iterator<Item = u8> {
        (0..=u8::MAX)
            .filter(move |high| self.blocks[usize::from(high / 64)] >> (high % 64) & 1 == 1)
    }

    /// Whether the blocks must be written together with `changes`.
    pub(crate) fn is_full_with(&self, changes: &LeafChanges) -> bool {
        PENDING_MAX <= self.changes + changes.len()
    }
}

pub(crate) fn encode_changes(changes: &LeafChanges) -> Bytes {
    let mut writer = Writer::with_capacity(8 + changes.len() * 10);
    writer.u8(TREE_VERSION);
    writer.count(changes.len());
    for &(leaf, change) in changes {
        writer.raw(&leaf.to_be_bytes());
        writer.fixed64(change);
    }
    writer.finish()
}

/// Appends the changed leaves of the next run to an encoded list, unless that gets too long.
pub(crate) fn join_changes(list: &mut Vec<u8>, next: &[u8]) -> bool {
    /// Splits a list of few changes into their number and their bytes.
    fn short(list: &[u8]) -> Option<(u8, &[u8])> {
        match list {
            [TREE_VERSION, count @ ..=SHORT_MAX, changes @ ..] => Some((*count, changes)),
            _ => None,
        }
    }
    let Some(((count, _), (more, changes))) = short(list).zip(short(next)) else { return false };
    let fits = count + more <= SHORT_MAX;
    if fits {
        list[1] = count + more;
        list.extend_from_slice(changes);
    }
    fits
}

pub(crate) fn encode_block(block: &Block) -> Bytes {
    let mut writer = Writer::with_capacity(1 + FAN_OUT * 8);
    writer.u8(TREE_VERSION);
    block.iter().for_each(|&leaf| writer.fixed64(leaf));
    writer.finish()
}

/// Calls `put` with the pairs of a new tree at a log index. Few leaves are far smaller as changes.
pub(crate) fn encode_whole(
    namespace: NamespaceId,
    tree: &Tree,
    index: u64,
    mut put: impl FnMut(TreeKey, Bytes),
) {
    let blocks = || (0..=u8::MAX).filter_map(|high| Some((high, tree.block(high)?)));
    let leaves = blocks().flat_map(|(high, block)| {
        (0..=u8::MAX).map(move |low| u16::from_be_bytes([high, low])).zip(block)
    });
    let changes: LeafChanges =
        leaves.filter(|(_, digest)| *digest != 0).take(PENDING_MAX).collect();
    if PENDING_MAX <= changes.len() {
        blocks()
            .for_each(|(high, block)| put(TreeKey::Block(namespace, high), encode_block(&block)));
    } else if !changes.is_empty() {
        put(TreeKey::Changes(namespace, index), encode_changes(&changes));
    }
}

/// A digest of a namespace's records at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The frontier.
    pub frontier: VersionVector,
    /// The root of the Merkle tree.
    pub root: u64,
    /// Whether the tree matches the frontier. It does not while a repair is being merged into the
    /// records.
    pub is_exact: bool,
}

/// The result of [`ShardStore::scrub`]. Anything in its lists indicates damage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScrubReport {
    /// Number of records read.
    pub records: u64,
    /// Leaves in which the tree does not match the records.
    pub differing: Vec<u16>,
    /// Leaves in which the hash index does not match the keys of the records.
    pub not_indexed: Vec<u16>,
    /// The keys in the store of records, tombstones and index entries that cannot be decoded.
    pub undecodable: Vec<Vec<u8>>,
    /// The root that the records have.
    pub root: u64,
}

/// The trees of a shard, each with the changes that are not in its blocks.
pub(crate) type StoredTrees = BTreeMap<NamespaceId, (Tree, PendingLeaves)>;

/// Adds a stored part of a tree. They must come in the order of their keys.
pub(crate) fn add_to_trees(
    trees: &mut StoredTrees,
    shard: ShardId,
    key: &[u8],
    value: &[u8],
) -> Result<(), StorageError> {
    let key = layout::tree_key(key).ok_or_else(|| StorageError::key(shard, "tree"))?;
    decode_whole(shard, "tree", TREE_VERSION, Bytes::copy_from_slice(value), |reader| {
        match key {
            TreeKey::Block(namespace, high) => {
                let mut block = [0; FAN_OUT];
                for leaf in &mut block {
                    *leaf = reader.fixed64()?;
                }
                trees.entry(namespace).or_default().0.set_block(high, &block);
            }
            TreeKey::Changes(namespace, _) => {
                let (tree, pending_leaves) = trees.entry(namespace).or_default();
                let mut changes = LeafChanges::new();
                for _ in 0..reader.count(10)? {
                    let leaf = reader.raw(2)?;
                    let leaf = u16::from_be_bytes([leaf[0], leaf[1]]);
                    changes.push((leaf, reader.fixed64()?));
                }
                changes.iter().for_each(|&(leaf, change)| tree.toggle(leaf, change));
                pending_leaves.add(&changes);
            }
        }
        Ok(())
    })
}

impl Shard {
    pub(crate) fn load_trees(&self) -> Result<StoredTrees, StorageError> {
        let (mut trees, range) = (StoredTrees::new(), Keys::new(self.id).kind_range(Kind::Tree));
        self.each_pair(range, usize::MAX, |key, it| add_to_trees(&mut trees, self.id, key, it))?;
        Ok(trees)
    }
}

impl ShardStore {
    /// Returns the frontier and the root of a namespace at the same moment.
    pub fn summary(&self, namespace: NamespaceId) -> Summary {
        let view = self.inner.view.read();
        Summary {
            frontier: view.frontiers.get(&namespace).cloned().unwrap_or_default(),
            root: view.trees.get(&namespace).map_or(0, Tree::root),
            is_exact: view.folding(namespace).is_none(),
        }
    }

    /// The namespaces that have records, but no frontier yet. Only the import of a backup creates
    /// them, with records that are too large to be staged.
    pub fn partly_imported(&self) -> Vec<NamespaceId> {
        let view = self.inner.view.read();
        let lacks_frontier = |id| view.frontiers.get(id).is_none_or(VersionVector::is_empty);
        let trees = view.trees.iter().filter(|(id, tree)| tree.root() != 0 && lacks_frontier(*id));
        trees.map(|(id, _)| *id).collect()
    }

    /// Reads all records of a namespace, and compares them with the tree and the hash index. Reads
    /// the whole namespace from disk, without blocking writes.
    ///
    /// # Errors
    /// If a record cannot be read. The error names the damaged file.
    pub fn scrub(&self, namespace: NamespaceId) -> Result<ScrubReport, StorageError> {
        let shard = &*self.inner;
        let mut keys = Keys::new(shard.id);
        let record_keys = keys.range(Kind::Record, namespace, b"", None);
        let index_keys = keys.range(Kind::Hash, namespace, b"", None);
        // The lock ensures that data and tree are from the same moment.
        let (pinned, tree) = {
            let _applying = shard.applying.lock();
            let tree = shard.view.read().trees.get(&namespace).cloned();
            (shard.pairs.pin(), tree.unwrap_or_default())
        };
        let mut records = pinned.iterate(record_keys, false);
        records.seek_to_first();
        let mut report = ScrubReport::default();
        // `recorded` and `indexed` are trees over the keys alone.
        let (mut expected, mut recorded, mut indexed) = <(Tree, Tree, Tree)>::default();
        while let Some((stored_key, value)) = records.item() {
            let key = shard.user_key(stored_key)?;
            if let Ok(record) = Record::from_bytes(Bytes::copy_from_slice(value)) {
                expected.toggle(merkle::leaf_of(key), merkle::digest(key, &record));
                recorded.toggle(merkle::leaf_of(key), merkle::position_of(key));
            } else {
                report.undecodable.push(stored_key.to_vec());
            }
            report.records += 1;
            records.advance();
        }
        records.check()?;
        // Even at its end, a cursor keeps files on the disk.
        drop(records);
        let mut index = pinned.iterate(index_keys, false);
        index.seek_to_first();
        while let Some(entry) = index.key() {
            match layout::hashed_key(entry).filter(|key| entry == keys.hash(namespace, key)) {
                Some(key) => indexed.toggle(merkle::leaf_of(key), merkle::position_of(key)),
                None => report.undecodable.push(entry.to_vec()),
            }
            index.advance();
        }
        index.check()?;
        drop(index);
        shard.each_pair(
            keys.range(Kind::Tombstone, namespace, b"", None),
            usize::MAX,
            |key, it| {
                let is_undecodable = Record::from_bytes(Bytes::copy_from_slice(it)).is_err();
                report.undecodable.extend(is_undecodable.then(|| key.to_vec()));
                Ok(())
            },
        )?;
        report.root = expected.root();
        report.differing = expected.differing_leaves(&tree);
        report.not_indexed = recorded.differing_leaves(&indexed);
        Ok(report)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{LWW, SHARD, delete, dump, fresh, open, overwrite, put, run_write, write};

    #[test]
    fn a_tree_survives_a_restart_with_and_without_blocks() {
        let (dir, store, shard) = fresh();
        let mut wall = 0;
        let mut write_all = |shard: &ShardStore, from: usize, count: usize| {
            for first in (from..from + count).step_by(100) {
                wall += 1;
                let keys = (first..first + 100).map(|number| put(&format!("k{number}"), "v"));
                run_write(shard, write(wall, keys.collect()));
            }
        };
        write_all(&shard, 0, 300);
        let before = shard.summary(LWW);
        assert_ne!(before.root, 0);
        drop((store, shard));
        let (store, shard) = open(dir.path());
        assert_eq!(shard.summary(LWW), before);

        // This writes blocks, and deletes the changes before them.
        write_all(&shard, 0, PENDING_MAX + 200);
        assert!(shard.inner.load_trees().unwrap()[&LWW].1.changes < 1000);
        let before = shard.summary(LWW);
        dump(&shard);
        drop((store, shard));
        let (_store, shard) = open(dir.path());
        assert_eq!(shard.summary(LWW), before);
        assert_eq!(shard.scrub(LWW).unwrap().differing, Vec::<u16>::new());
    }

    #[test]
    fn a_whole_tree_of_any_size_is_loaded_as_it_was_encoded() {
        for leaves in [0, 300, PENDING_MAX] {
            let ((_dir, _store, shard), mut tree) = (fresh(), Tree::default());
            (0..=u16::MAX).rev().step_by(3).take(leaves).for_each(|it| tree.toggle(it, it.into()));
            let mut keys = Keys::new(SHARD);
            encode_whole(LWW, &tree, 7, |key, it| overwrite(&shard, keys.tree(key), Some(&it)));
            assert_eq!(shard.inner.load_trees().unwrap().remove(&LWW).unwrap_or_default().0, tree);
        }
    }

    #[test]
    fn scrub_finds_records_that_do_not_match_the_tree() {
        let (_dir, _store, shard) = fresh();
        run_write(&shard, write(1, vec![put("a", "1")]));
        let root = shard.summary(LWW).root;
        run_write(&shard, write(2, vec![put("b", "1")]));
        run_write(&shard, write(3, vec![delete("b")]));
        assert_eq!(shard.summary(LWW).root, root);
        assert_eq!(
            shard.scrub(LWW).unwrap(),
            ScrubReport { records: 1, root, ..ScrubReport::default() }
        );

        let mut keys = Keys::new(SHARD);
        let mut value = shard.inner.pairs.get(keys.record(LWW, b"a")).unwrap().unwrap().to_vec();
        *value.last_mut().unwrap() ^= 1;
        overwrite(&shard, keys.record(LWW, b"a"), Some(&value));
        let found = shard.scrub(LWW).unwrap();
        assert_eq!(found.differing, vec![merkle::leaf_of(b"a")]);
        assert!(found.not_indexed.is_empty());

        overwrite(&shard, keys.hash(LWW, b"a"), None);
        assert_eq!(shard.scrub(LWW).unwrap().not_indexed, vec![merkle::leaf_of(b"a")]);
    }
}
