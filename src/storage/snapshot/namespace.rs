//! Snapshots of one namespace of a shard, which repairs compare and read. They are not related to
//! the snapshots of the Raft log (`snapshot::export`).
//!
//! Data, frontier and Merkle tree are from the same applied run. A snapshot pins old versions of
//! the whole store, so it must not be kept when it is not in use.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use bytes::Bytes;
use tombolo_core::{
    NamespaceId, Record, VersionVector,
    branch::Branches,
    integrity::Integrity,
    ledger::LedgerEntry,
    members::Members,
    merkle::{self, Tree},
    repair,
    staging::Basis,
};

use crate::{
    ShardStore, StorageError,
    layout::{Keys, Kind},
    pairs::{Cursor, Pinned},
    shard::Shard,
};

/// The state of one namespace at one applied position. Dropping it releases the pinned data.
pub struct NamespaceSnapshot<'a> {
    shard: &'a Shard,
    data: Pinned<'a>,
    namespace: NamespaceId,
    frontier: VersionVector,
    branches: Branches,
    is_exact: bool,
    /// Whether the shard was sealed, so that the data cannot be read.
    is_sealed: bool,
    members: Members,
    integrity: Integrity,
    tree: Tree,
}

impl ShardStore {
    /// Takes a snapshot of a namespace.
    pub fn namespace_snapshot(&self, namespace: NamespaceId) -> NamespaceSnapshot<'_> {
        let shard = &*self.inner;
        // The lock ensures that data and tree are from the same moment.
        let _applying = shard.applying.lock();
        let data = shard.pairs.pin();
        let view = shard.view.read();
        NamespaceSnapshot {
            shard,
            data,
            namespace,
            frontier: view.frontiers.get(&namespace).cloned().unwrap_or_default(),
            branches: view.branches.get(&namespace).cloned().unwrap_or_default(),
            is_exact: view.folding(namespace).is_none(),
            is_sealed: shard.is_sealed_for(namespace),
            members: view.members.clone(),
            integrity: view.integrity_of(namespace),
            tree: view.trees.get(&namespace).cloned().unwrap_or_default(),
        }
    }
}

impl NamespaceSnapshot<'_> {
    /// Returns the frontier.
    pub fn frontier(&self) -> &VersionVector {
        &self.frontier
    }

    /// Returns the branches of the actors' histories that the applied events belong to.
    pub fn branches(&self) -> &Branches {
        &self.branches
    }

    /// Whether the records match the frontier: no repair is being merged into them.
    pub fn is_exact(&self) -> bool {
        self.is_exact
    }

    /// Returns the members that the shard's log had recorded.
    pub fn members(&self) -> &Members {
        &self.members
    }

    /// Returns the Merkle tree over the records.
    pub fn tree(&self) -> &Tree {
        &self.tree
    }

    pub fn integrity(&self) -> &Integrity {
        &self.integrity
    }

    fn mismatch(&self, place: &str, problem: &str) -> StorageError {
        let error = StorageError::Corrupt {
            shard: Some(self.shard.id),
            location: format!("{place} of namespace {}", self.namespace),
            detail: problem.to_owned(),
        };
        self.shard.suspect_in(&self.data, error)
    }

    /// Returns the keys and records with a value in a leaf of the tree.
    ///
    /// # Errors
    /// If they cannot be read, or do not match the tree: an incomplete list would look like
    /// deletions, and spread the damage.
    pub fn leaf(&self, leaf: u16) -> Result<Vec<(Bytes, Record)>, StorageError> {
        let shard = self.shard;
        let mut keys = Keys::new(shard.id);
        let mut found = Vec::new();
        for key in self.keys_in(Kind::Hash, leaf)? {
            if let Some(value) = self.data.get(keys.record(self.namespace, &key))? {
                found.push((key, shard.record_in(&self.data, value)?));
            }
        }
        let digests = found.iter().map(|(key, record)| merkle::digest(key, record));
        if digests.fold(0, |sum, digest| sum ^ digest) != self.tree.leaf(leaf) {
            let place = format!("leaf {leaf} of the Merkle tree");
            return Err(
                self.mismatch(&place, "the records of the hash index do not match the tree")
            );
        }
        Ok(found)
    }

    /// Returns the keys of a leaf, with the digests that their records will have after the staged
    /// diffs have been merged.
    ///
    /// # Errors
    /// See [`leaf`](Self::leaf).
    pub fn leaf_digests(
        &self,
        leaf: u16,
        basis: &Basis,
    ) -> Result<Vec<(Bytes, u64)>, StorageError> {
        let mut records: BTreeMap<Bytes, Record> = self.leaf(leaf)?.into_iter().collect();
        for key in self.keys_in(Kind::StagedLeaf, leaf)? {
            if let Some(record) = self.reusable(&key, basis)? {
                records.insert(key, record);
            }
        }
        let live = records.into_iter().filter(|(_, record)| !record.is_dead());
        Ok(live.map(|(key, record)| (key.clone(), merkle::digest(&key, &record))).collect())
    }

    /// Calls `visit` with each key whose staged diff is outdated, until it returns `false`. These
    /// are keys outside of `leaves`, which no longer differ, and those for which
    /// [`Basis::reusable`] returns `None`.
    ///
    /// # Errors
    /// If they cannot be read.
    pub fn each_outdated_key(
        &self,
        leaves: &BTreeSet<u16>,
        basis: &Basis,
        mut visit: impl FnMut(Bytes) -> bool,
    ) -> Result<(), StorageError> {
        let shard = self.shard;
        let mut pairs = self.iterate_kind(Kind::StagedLeaf)?;
        while let Some(entry) = pairs.key() {
            let key = shard.key_in_leaf(entry)?;
            let is_valid =
                leaves.contains(&merkle::leaf_of(key)) && self.reusable(key, basis)?.is_some();
            if !is_valid && !visit(Bytes::copy_from_slice(key)) {
                return Ok(());
            }
            pairs.advance();
        }
        pairs.check()
    }

    /// Returns a key's record merged with its staged diff, if the diff is not outdated.
    fn reusable(&self, key: &[u8], basis: &Basis) -> Result<Option<Record>, StorageError> {
        let Some(diff) = self.data.get(Keys::new(self.shard.id).staged(self.namespace, key))?
        else {
            return Ok(None);
        };
        let record = self.record(key)?.unwrap_or_default();
        Ok(basis.reusable(&record, &self.shard.decode_diff(&diff)?))
    }

    /// Returns the keys of a leaf in an index that is in the order of leaves.
    fn keys_in(&self, kind: Kind, leaf: u16) -> Result<Vec<Bytes>, StorageError> {
        let mut pairs = self.iterate(Keys::new(self.shard.id).leaf(kind, self.namespace, leaf))?;
        let mut found = Vec::new();
        while let Some(entry) = pairs.key() {
            found.push(Bytes::copy_from_slice(self.shard.key_in_leaf(entry)?));
            pairs.advance();
        }
        pairs.check()?;
        Ok(found)
    }

    /// Calls `visit` with each record that has a value, in the order of the keys, until it returns
    /// `false`. To read all records, this takes a fraction of the time of reading all leaves.
    ///
    /// # Errors
    /// If they cannot be read. After the last record: if they do not match the tree, see
    /// [`leaf`](Self::leaf).
    pub fn each_record(
        &self,
        mut visit: impl FnMut(Bytes, Record) -> bool,
    ) -> Result<(), StorageError> {
        let (mut tree, mut is_complete) = (Tree::default(), true);
        self.each(Kind::Record, |key, record| {
            tree.toggle(merkle::leaf_of(&key), merkle::digest(&key, &record));
            is_complete = visit(key, record);
            is_complete
        })?;
        if is_complete && tree != self.tree {
            return Err(self.mismatch("the Merkle tree", "the records do not match the tree"));
        }
        Ok(())
    }

    /// Calls `visit` with each tombstone, in the order of the keys, until it returns `false`.
    ///
    /// # Errors
    /// If one cannot be read.
    pub fn each_tombstone(
        &self,
        visit: impl FnMut(Bytes, Record) -> bool,
    ) -> Result<(), StorageError> {
        self.each(Kind::Tombstone, visit)
    }

    fn each(
        &self,
        kind: Kind,
        mut visit: impl FnMut(Bytes, Record) -> bool,
    ) -> Result<(), StorageError> {
        let shard = self.shard;
        let mut pairs = self.iterate_kind(kind)?;
        while let Some((key, value)) = pairs.item() {
            let key = Bytes::copy_from_slice(shard.user_key(key)?);
            if !visit(key, shard.record_in(&self.data, Bytes::copy_from_slice(value))?) {
                return Ok(());
            }
            pairs.advance();
        }
        pairs.check()
    }

    /// Calls `visit` with each ledger entry that the receiver may lack, until it returns `false`.
    /// `differing` are the nodes in which its tree differs.
    ///
    /// # Errors
    /// If one cannot be read.
    pub fn each_missing_ledger_entry(
        &self,
        receiver_frontier: &VersionVector,
        differing: &[u8],
        mut visit: impl FnMut(LedgerEntry) -> bool,
    ) -> Result<(), StorageError> {
        let shard = self.shard;
        let mut pairs = self.iterate_kind(Kind::Ledger)?;
        while let Some(value) = pairs.value() {
            let entry = shard.decode_ledger(value)?;
            let is_missing =
                repair::lacks_entry(receiver_frontier, &entry, differing, |key| self.record(key))?;
            if is_missing && !visit(entry) {
                return Ok(());
            }
            pairs.advance();
        }
        pairs.check()
    }

    /// Returns the record of a key, even if it is a tombstone.
    fn record(&self, key: &[u8]) -> Result<Option<Record>, StorageError> {
        let mut keys = Keys::new(self.shard.id);
        let mut value = self.data.get(keys.record(self.namespace, key))?;
        if value.is_none() {
            value = self.data.get(keys.tombstone(self.namespace, key))?;
        }
        value.map(|value| self.shard.record_in(&self.data, value)).transpose()
    }

    fn iterate_kind(&self, kind: Kind) -> Result<Cursor<'_>, StorageError> {
        self.iterate(Keys::new(self.shard.id).range(kind, self.namespace, b"", None))
    }

    /// Returns an iterator at the first pair of a range of keys.
    fn iterate(&self, range: Range<Vec<u8>>) -> Result<Cursor<'_>, StorageError> {
        if self.is_sealed {
            return Err(StorageError::Sealed { shard: self.shard.id });
        }
        let mut pairs = self.data.iterate(range, false);
        pairs.seek_to_first();
        Ok(pairs)
    }
}

#[cfg(test)]
mod tests;
