//! Mends a shard in place, if no other replica can replace it.
//!
//! The Merkle tree says what a leaf must contain, so records from damaged replicas can be verified. Leaves that stay
//! wrong become a [`Loss`], which other regions make up for.
//!
//! Invariants:
//! * No entry is applied meanwhile, because the shard has a finding.
//! * A readable record is removed or replaced only if the leaf then matches the tree.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tombolo_core::{
    NamespaceId, Record,
    integrity::{Integrity, Loss},
    merkle::{digest, leaf_of},
};

use crate::{
    ScrubReport, ShardStore, StorageError,
    layout::{self, Keys, Kind, Meta},
    pairs::Batch,
    shard::{encode_applied, encode_meta},
    tree::encode_whole,
};

/// The search for the right records of a leaf tries all combinations of this many.
const CANDIDATES_MAX: usize = 12;

/// The keys and records with a value in one leaf.
pub type LeafRecords = Vec<(Bytes, Record)>;

/// What is wrong with a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Diagnosis {
    /// The leaves that do not match their records. Remove those that are mended.
    pub leaves: BTreeSet<(NamespaceId, u16)>,
    /// The leaves that may have entries of the hash index without a record.
    unindexed: BTreeSet<(NamespaceId, u16)>,
    /// Whether the trees have lost parts, and the records do not make up for them. No leaf can be verified then.
    pub is_unverifiable: bool,
    /// Set if only the trees were damaged.
    has_all_records: bool,
}

impl Diagnosis {
    /// The leaves that other replicas can help with.
    pub fn mendable(&self) -> Vec<(NamespaceId, u16)> {
        let has_trees = !self.is_unverifiable && !self.has_all_records;
        self.leaves.iter().copied().filter(|_| has_trees).collect()
    }

    /// Whether no record is missing or wrong.
    pub fn is_whole(&self) -> bool {
        self.has_all_records || (!self.is_unverifiable && self.leaves.is_empty())
    }
}

impl ShardStore {
    /// Reads all records. Removes the pairs that cannot be decoded, and completes the hash index.
    ///
    /// # Errors
    /// If the store fails.
    pub fn diagnose(&self) -> Result<Diagnosis, StorageError> {
        self.abandon_preparation()?;
        let (shard, mut keys) = (&*self.inner, Keys::new(self.id()));
        let (mut found, mut roots) = (Diagnosis::default(), 0);
        for namespace in shard.namespaces_with(&[Kind::Record, Kind::Hash, Kind::Tree])? {
            let ScrubReport { differing, not_indexed, undecodable, root, .. } =
                self.scrub(namespace)?;
            roots ^= root;
            let mut batch = Batch::default();
            undecodable.iter().for_each(|key| batch.delete(key));
            if !not_indexed.is_empty() {
                let records = keys.range(Kind::Record, namespace, b"", None);
                shard.each_pair(records, usize::MAX, |key, _| {
                    let user_key = shard.user_key(key)?;
                    if not_indexed.binary_search(&leaf_of(user_key)).is_ok() {
                        batch.put(keys.hash(namespace, user_key), Bytes::new());
                    }
                    Ok(())
                })?;
            }
            let _applying = shard.applying.lock();
            if self.has_finding() {
                shard.pairs.write(batch)?;
            }
            found.leaves.extend(differing.into_iter().map(|leaf| (namespace, leaf)));
            found.unindexed.extend(not_indexed.into_iter().map(|leaf| (namespace, leaf)));
        }
        let view = shard.view.read();
        found.has_all_records = view.roots == Some(roots);
        found.is_unverifiable = !view.has_whole_trees() && !found.has_all_records;
        Ok(found)
    }

    /// Returns the readable records that the hash index lists in a leaf, without comparing them with the tree.
    ///
    /// # Errors
    /// If the store fails.
    pub fn leaf_records(
        &self,
        namespace: NamespaceId,
        leaf: u16,
    ) -> Result<LeafRecords, StorageError> {
        let decode =
            |(key, value): (Bytes, Option<Bytes>)| Some((key, Record::from_bytes(value?).ok()?));
        Ok(self.indexed(namespace, leaf)?.into_iter().filter_map(decode).collect())
    }

    /// The keys of a leaf in the hash index, with their encoded records.
    fn indexed(
        &self,
        namespace: NamespaceId,
        leaf: u16,
    ) -> Result<Vec<(Bytes, Option<Bytes>)>, StorageError> {
        let (shard, mut keys, mut found) = (&*self.inner, Keys::new(self.id()), Vec::new());
        shard.each_pair(keys.leaf(Kind::Hash, namespace, leaf), usize::MAX, |entry, _| {
            let key = shard.key_in_leaf(entry)?;
            found
                .push((Bytes::copy_from_slice(key), shard.pairs.get(keys.record(namespace, key))?));
            Ok(())
        })?;
        Ok(found)
    }

    /// Makes a leaf match the tree, with the records that other replicas have in it. Returns false if they do not
    /// suffice.
    ///
    /// # Errors
    /// If the store fails.
    pub fn mend_leaf(
        &self,
        (namespace, leaf): (NamespaceId, u16),
        mut copies: Vec<LeafRecords>,
    ) -> Result<bool, StorageError> {
        let (shard, mut keys) = (&*self.inner, Keys::new(self.id()));
        let _applying = shard.applying.lock();
        let (own, frontier) = (self.leaf_records(namespace, leaf)?, self.frontier(namespace));
        // The digest omits the context, which must not show a write that is yet to be applied here.
        copies.iter_mut().for_each(|it| it.retain(|(_, it)| frontier.covers_all(it.context())));
        copies.insert(0, own.clone());
        let wanted = shard.view.read().trees.get(&namespace).map_or(0, |it| it.leaf(leaf));
        let Some(right) = select(&copies, wanted).filter(|_| self.has_finding()) else {
            return Ok(false);
        };
        let mut batch = Batch::default();
        for (key, _) in &own {
            batch.delete(keys.record(namespace, key));
            batch.delete(keys.outline(namespace, key));
            batch.delete(keys.hash(namespace, key));
        }
        for (key, record) in right {
            batch.put(keys.record(namespace, key), record.to_bytes());
            batch.put(keys.hash(namespace, key), Bytes::new());
            batch.delete(keys.tombstone(namespace, key));
        }
        shard.pairs.write(batch).map(|()| true)
    }

    /// Makes the trees and indexes match the records, and ends the finding. What the diagnosis still lists becomes a
    /// loss.
    ///
    /// # Errors
    /// If the store fails. The finding then stays.
    pub fn conclude(&self, diagnosis: &Diagnosis) -> Result<(), StorageError> {
        let (shard, mut keys, mut batch) = (&*self.inner, Keys::new(self.id()), Batch::default());
        let mut applying = shard.applying.lock();
        let Some(applied) = self.applied().filter(|_| self.has_finding()) else { return Ok(()) };
        shard.mend_indexes()?;
        let mut trees = shard.view.read().trees.clone();
        // First, because each deleted range is compared with all pairs of the batch.
        batch.delete_range(keys.kind_range(Kind::Tree));
        // Any of them may be that of a lost record.
        batch.delete_range(keys.kind_range(Kind::Outline));
        let mut lost = BTreeMap::<NamespaceId, BTreeSet<u16>>::new();
        for &(namespace, leaf) in diagnosis.leaves.union(&diagnosis.unindexed) {
            let indexed = self.indexed(namespace, leaf)?;
            for (key, _) in indexed.iter().filter(|(_, record)| record.is_none()) {
                batch.delete(keys.hash(namespace, key));
            }
            if diagnosis.leaves.contains(&(namespace, leaf)) {
                let tree = trees.entry(namespace).or_default();
                tree.toggle(leaf, tree.leaf(leaf) ^ sum_of(&self.leaf_records(namespace, leaf)?));
                lost.entry(namespace).or_default().insert(leaf);
            }
        }
        for namespace in self.frontiers().into_keys().filter(|_| diagnosis.is_unverifiable) {
            lost.entry(namespace).or_default().clear();
        }
        for (namespace, leaves) in lost.into_iter().filter(|_| !diagnosis.is_whole()) {
            self.record_loss(&mut batch, namespace, leaves)?;
        }
        for (&namespace, tree) in &trees {
            encode_whole(namespace, tree, applied.index, |key, value| {
                batch.put(keys.tree(key), value)
            });
        }
        let roots =
            shard.view.read().roots.map(|_| trees.values().fold(0, |sum, it| sum ^ it.root()));
        batch.put(keys.meta(Meta::Applied), encode_applied(applied, roots));
        shard.pairs.write(batch)?;
        shard.reload(&mut applying)?;
        self.store().flush()
    }

    /// Also removes the entries of other indexes that have lost their records.
    fn record_loss(
        &self,
        batch: &mut Batch,
        namespace: NamespaceId,
        mut leaves: BTreeSet<u16>,
    ) -> Result<(), StorageError> {
        let (shard, mut keys) = (&*self.inner, Keys::new(self.id()));
        for kind in [Kind::Expiry, Kind::OpenConflict] {
            shard.each_pair(keys.range(kind, namespace, b"", None), usize::MAX, |entry, _| {
                let key = match kind {
                    Kind::Expiry => layout::parse_expiry(entry).map(|it| it.1),
                    _ => layout::parse_open_conflict(entry).map(|it| it.1),
                };
                if let Some(key) =
                    key.filter(|it| leaves.is_empty() || leaves.contains(&leaf_of(it)))
                    && shard.pairs.get(keys.record(namespace, key))?.is_none()
                {
                    batch.delete(entry);
                }
                Ok(())
            })?;
        }
        // Below release level 4, nothing could end the loss. Comparisons of regions then find the difference.
        if shard.view.read().roots.is_none() {
            return Ok(());
        }
        let mut integrity = self.integrity(namespace);
        match integrity.loss.take() {
            Some(earlier) if earlier.leaves.is_empty() => leaves.clear(),
            Some(earlier) if !leaves.is_empty() => leaves.extend(earlier.leaves),
            _ => {}
        }
        let loss = Some(Loss { leaves, frontier: self.frontier(namespace), is_compared: false });
        batch.put(
            keys.meta(Meta::Integrity(namespace)),
            encode_meta(&Integrity { loss, ..integrity }),
        );
        Ok(())
    }
}

fn sum_of(records: &LeafRecords) -> u64 {
    records.iter().fold(0, |sum, (key, record)| sum ^ digest(key, record))
}

/// Finds the records whose digests add up to `wanted`: one whole copy, or the records of all copies and some of the
/// others. Of equal records, it takes that of the first copy.
fn select(copies: &[LeafRecords], wanted: u64) -> Option<Vec<&(Bytes, Record)>> {
    let mut all = BTreeMap::new();
    for pair in copies.iter().flatten() {
        all.entry(digest(&pair.0, &pair.1)).or_insert((pair, 0)).1 += 1;
    }
    if let Some(whole) = copies.iter().find(|it| sum_of(it) == wanted) {
        return Some(whole.iter().map(|(key, record)| all[&digest(key, record)].0).collect());
    }
    let (common, candidates): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|(_, (_, count))| *count == copies.len());
    let missing = common.iter().fold(wanted, |sum, (digest, _)| sum ^ digest);
    let subset = |bits: u32| {
        candidates.iter().enumerate().filter(move |(at, _)| bits >> at & 1 == 1).map(|it| it.1)
    };
    let subsets = if candidates.len() <= CANDIDATES_MAX { 1 << candidates.len() } else { 0 };
    let bits = (0..subsets).find(|&it| subset(it).fold(0, |sum, it| sum ^ it.0) == missing)?;
    Some(common.iter().chain(subset(bits)).map(|(_, (pair, _))| *pair).collect())
}

#[cfg(test)]
mod tests;
