//! Merkle trees: compare the data of two regions by a single number.
//!
//! A tree has three levels with a fan-out of 256: a leaf for each of the top 16 bits of a key's
//! hash, 256 nodes above them, and a root. A node is the exclusive or of the digests under it. So a
//! write costs two XORs for each level, no other key is read, and the order of writes does not
//! matter.
//!
//! Invariants:
//! * A digest depends on what readers can see: the key, and the dots and contents of its live
//!   siblings. It excludes contexts and tombstones, so that garbage collection does not change it,
//!   and request tags, which follow from the dots. It includes all duplicates.
//! * A tree depends only on the set of records, not on their history.
//!
//! Source: Merkle (1987). Riak and Dynamo use hashes of hashes instead of XOR, and must rebuild
//! their trees.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::{Xxh3Default, xxh3_64};

use crate::record::Record;

pub const FAN_OUT: usize = 256;

/// The digest of a record; 0 if it has no value, and only then.
pub fn digest(key: &[u8], record: &Record) -> u64 {
    if record.is_dead() {
        return 0;
    }
    let mut hash = Xxh3Default::new();
    hash.update(&(key.len() as u64).to_le_bytes());
    hash.update(key);
    for sibling in record.siblings() {
        // A tombstone does not change what readers see. A counter's does: it reduces the count
        // beside it. So does the removal of a document's node.
        if sibling.content.is_deletion() && sibling.content != crate::Content::Removed {
            continue;
        }
        let dot = sibling.dot;
        hash.update(&dot.actor.region.0.to_le_bytes());
        hash.update(&dot.actor.incarnation.to_le_bytes());
        hash.update(&dot.seq.to_le_bytes());
        hash.update(&sibling.content.hash().to_le_bytes());
    }
    hash.digest().max(1)
}

/// A key's position in the tree; the top 16 bits are its leaf.
pub fn position_of(key: &[u8]) -> u64 {
    xxh3_64(key)
}

/// The leaf of a key.
pub fn leaf_of(key: &[u8]) -> u16 {
    let [high, low, ..] = position_of(key).to_be_bytes();
    u16::from_be_bytes([high, low])
}

/// The leaves under one node of the middle level.
pub type Block = [u64; FAN_OUT];

/// A tree over the records of one namespace in one shard. Only leaves with records take memory:
/// about 30 bytes each, and at most 0.5 MiB.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tree {
    root: u64,
    /// By the leaf's high byte. Nodes whose leaves are all 0 are absent.
    nodes: BTreeMap<u8, Leaves>,
}

/// The leaves under one node.
#[derive(Clone, Debug)]
enum Leaves {
    /// Those that are not 0, by low byte.
    Sparse(Vec<(u8, u64)>),
    Dense(Box<Block>),
}

/// Above this number, leaves take less memory as a block.
const SPARSE_MAX: usize = 64;

impl PartialEq for Leaves {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Sparse(left), Self::Sparse(right)) => left == right,
            (Self::Dense(left), Self::Dense(right)) => left == right,
            (Self::Sparse(_), Self::Dense(_)) | (Self::Dense(_), Self::Sparse(_)) => {
                self.block() == other.block()
            }
        }
    }
}

impl Eq for Leaves {}

impl Leaves {
    fn from_block(block: &Block) -> Self {
        let held = (0..=u8::MAX).zip(block.iter().copied()).filter(|(_, leaf)| *leaf != 0);
        let held: Vec<(u8, u64)> = held.collect();
        if held.len() > SPARSE_MAX { Self::Dense(Box::new(*block)) } else { Self::Sparse(held) }
    }

    fn block(&self) -> Block {
        match self {
            Self::Sparse(held) => {
                let mut block = [0; FAN_OUT];
                held.iter().for_each(|&(low, leaf)| block[usize::from(low)] = leaf);
                block
            }
            Self::Dense(block) => **block,
        }
    }

    fn leaf(&self, low: u8) -> u64 {
        match self {
            Self::Sparse(held) => {
                held.binary_search_by_key(&low, |held| held.0).map_or(0, |index| held[index].1)
            }
            Self::Dense(block) => block[usize::from(low)],
        }
    }

    /// The digest of the node above the leaves.
    fn node(&self) -> u64 {
        match self {
            Self::Sparse(held) => held.iter().fold(0, |node, (_, leaf)| node ^ leaf),
            Self::Dense(block) => block.iter().fold(0, |node, leaf| node ^ leaf),
        }
    }

    fn toggle(&mut self, low: u8, change: u64) {
        match self {
            Self::Sparse(held) => match held.binary_search_by_key(&low, |held| held.0) {
                Ok(index) if held[index].1 == change => drop(held.remove(index)),
                Ok(index) => held[index].1 ^= change,
                Err(_) if change == 0 => {}
                Err(index) if held.len() < SPARSE_MAX => held.insert(index, (low, change)),
                Err(_) => {
                    let mut block = Box::new(self.block());
                    block[usize::from(low)] = change;
                    *self = Self::Dense(block);
                }
            },
            Self::Dense(block) => {
                block[usize::from(low)] ^= change;
                // Counted only when a leaf becomes empty, which is rare.
                let is_sparse = |block: &Block| {
                    block.iter().filter(|leaf| **leaf != 0).count() <= SPARSE_MAX / 2
                };
                if block[usize::from(low)] == 0 && is_sparse(block) {
                    *self = Self::from_block(block);
                }
            }
        }
    }

    fn is_empty(&self) -> bool {
        matches!(self, Self::Sparse(held) if held.is_empty())
    }
}

impl Tree {
    /// The root; 0 for a namespace without values (or, with probability 2^-64, with some).
    pub fn root(&self) -> u64 {
        self.root
    }

    /// The middle level.
    pub fn nodes(&self) -> Block {
        let mut nodes = [0; FAN_OUT];
        for (&high, leaves) in &self.nodes {
            nodes[usize::from(high)] = leaves.node();
        }
        nodes
    }

    pub fn leaf(&self, leaf: u16) -> u64 {
        let [high, low] = leaf.to_be_bytes();
        self.nodes.get(&high).map_or(0, |leaves| leaves.leaf(low))
    }

    /// The leaves under a node; `None` if all are 0.
    pub fn block(&self, high: u8) -> Option<Block> {
        self.nodes.get(&high).map(Leaves::block)
    }

    /// Replaces the leaves under a node.
    pub fn set_block(&mut self, high: u8, block: &Block) {
        let leaves = Leaves::from_block(block);
        self.root ^= self.nodes.get(&high).map_or(0, Leaves::node) ^ leaves.node();
        if leaves.is_empty() {
            self.nodes.remove(&high);
        } else {
            self.nodes.insert(high, leaves);
        }
    }

    /// Changes a leaf: `change` is the old digest XOR the new one.
    pub fn toggle(&mut self, leaf: u16, change: u64) {
        let [high, low] = leaf.to_be_bytes();
        let leaves = self.nodes.entry(high).or_insert_with(|| Leaves::Sparse(Vec::new()));
        leaves.toggle(low, change);
        self.root ^= change;
        if leaves.is_empty() {
            self.nodes.remove(&high);
        }
    }

    /// The leaves in which two trees differ, in order.
    pub fn differing_leaves(&self, other: &Self) -> Vec<u16> {
        let mut differing = Vec::new();
        for high in 0..=u8::MAX {
            if self.nodes.get(&high) == other.nodes.get(&high) {
                continue;
            }
            let block = |tree: &Self| tree.block(high).unwrap_or([0; FAN_OUT]);
            let (mine, theirs) = (block(self), block(other));
            let differs = |low: &u8| mine[usize::from(*low)] != theirs[usize::from(*low)];
            let lows = (0..=u8::MAX).filter(differs);
            differing.extend(lows.map(|low| u16::from_be_bytes([high, low])));
        }
        differing
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::{
        hlc::HybridTime,
        id::{Actor, Dot, RegionId},
        record::{Content, Delta, Rule, Sibling},
        vector::VersionVector,
    };

    fn record(region: u16, seq: u64, content: Content) -> Record {
        let dot = Dot { actor: Actor { region: RegionId(region), incarnation: 1 }, seq };
        let sibling = Sibling {
            epoch: crate::policy::Epoch::ZERO,
            dot,
            time: HybridTime::ZERO,
            request: None,
            content,
        };
        let delta = Delta {
            key: Bytes::new(),
            sibling,
            supersedes: Vec::new(),
            evicted: crate::record::Eviction::default(),
        };
        let mut record = Record::default();
        record.apply(&delta, &VersionVector::new(), Rule::Siblings);
        record
    }

    /// Computed by another implementation of XXH3, because all versions and languages must agree.
    #[test]
    fn digests_never_change() {
        let value = |data: &'static str| record(1, 7, Content::value(data));
        let vectors: [(&str, Record, u64); 4] = [
            ("k", value("v"), 0x47a8_13f5_5fff_a064),
            ("", value("v"), 0x7ffc_6a2a_38a0_15f6),
            ("k", value(""), 0x90c4_2c49_6e37_cc9c),
            ("k", record(2, 7, Content::value("v")), 0x0cd6_ce13_3ce2_a7fa),
        ];
        let found: Vec<String> = vectors
            .iter()
            .map(|(key, record, _)| format!("{:#018x}", digest(key.as_bytes(), record)))
            .collect();
        let expected: Vec<String> =
            vectors.iter().map(|(_, _, digest)| format!("{digest:#018x}")).collect();
        assert_eq!(found, expected);
        assert_eq!((leaf_of(b"k"), leaf_of(b"key-1")), (43297, 11561));
    }

    #[test]
    fn a_digest_depends_only_on_the_key_and_its_values() {
        let base = digest(b"k", &record(1, 7, Content::value("v")));
        assert_ne!(base, digest(b"l", &record(1, 7, Content::value("v"))));
        assert_ne!(base, digest(b"k", &record(2, 7, Content::value("v"))));
        assert_ne!(base, digest(b"k", &record(1, 8, Content::value("v"))));
        assert_ne!(base, digest(b"k", &record(1, 7, Content::value("w"))));
        let expire = HybridTime::new(5, 0);
        assert_ne!(base, digest(b"k", &record(1, 7, Content::Value { data: "v".into(), expire })));
        assert_eq!(digest(b"k", &record(1, 7, Content::Tombstone)), 0);
        assert_eq!(digest(b"k", &Record::default()), 0);
    }

    proptest! {
        #[test]
        fn a_tree_does_not_depend_on_the_order_of_writes(
            changes in prop::collection::vec((0u16..600, 1u64..9), 0..60),
        ) {
            let (mut forward, mut backward) = (Tree::default(), Tree::default());
            for &(leaf, change) in &changes {
                forward.toggle(leaf * 109, change);
            }
            for &(leaf, change) in changes.iter().rev() {
                backward.toggle(leaf * 109, change);
            }
            prop_assert_eq!(&forward, &backward);
            let root = forward.nodes().iter().fold(0, |root, node| root ^ node);
            prop_assert_eq!(root, forward.root());
            let mut copied = Tree::default();
            for high in 0..=u8::MAX {
                if let Some(block) = forward.block(high) {
                    copied.set_block(high, &block);
                }
            }
            prop_assert_eq!(&copied, &forward);
            for &(leaf, change) in &changes {
                backward.toggle(leaf * 109, change);
            }
            prop_assert_eq!(&backward, &Tree::default());
        }

        #[test]
        fn the_number_of_leaves_does_not_affect_their_digests(
            changes in prop::collection::vec((any::<u8>(), 1u64..3), 0..600),
        ) {
            let (mut tree, mut block) = (Tree::default(), [0; FAN_OUT]);
            for &(low, change) in &changes {
                tree.toggle(u16::from(low), change);
                block[usize::from(low)] ^= change;
            }
            prop_assert_eq!(tree.block(0).unwrap_or([0; FAN_OUT]), block);
            for low in 0..=u8::MAX {
                prop_assert_eq!(tree.leaf(u16::from(low)), block[usize::from(low)]);
            }
            let mut copied = Tree::default();
            copied.set_block(0, &block);
            prop_assert_eq!(copied, tree);
        }

        #[test]
        fn differing_leaves_are_found_exactly(
            same in prop::collection::btree_map(any::<u16>(), 1u64.., 0..30),
            other in prop::collection::btree_map(any::<u16>(), 1u64.., 0..10),
        ) {
            let (mut left, mut right) = (Tree::default(), Tree::default());
            for (&leaf, &digest) in &same {
                left.toggle(leaf, digest);
                right.toggle(leaf, digest);
            }
            for (&leaf, &digest) in &other {
                right.toggle(leaf, digest);
            }
            let expected: Vec<u16> = other.into_keys().collect();
            prop_assert_eq!(left.differing_leaves(&right), expected.clone());
            prop_assert_eq!(right.differing_leaves(&left), expected);
        }
    }
}
