//! Audits: check that the pairs of a shard agree with each other, in one pass over them.
//!
//! The records must match their Merkle trees and the hash index, the entries of secondary indexes must match the records, and the trees
//! the sum of their roots. Every snapshot
//! is audited as it is read, and a [`Scrub`] is a snapshot that goes nowhere.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use tombolo_core::{
    NamespaceId, Record, ShardId,
    ledger::LedgerEntry,
    merkle::{digest, position_of},
};

use crate::{
    Checkpoint, ShardStore, SnapshotExport, StorageError,
    index::IndexAudit,
    layout::{self, Kind, Meta, PREFIX_BYTES, STORE_SCRUBBED_PREFIX},
    shard::{decode_applied, decode_meta},
    snapshot::export::export,
    tree::{StoredTrees, add_to_trees},
};

pub(crate) fn hash_pair(key: &[u8], value: &[u8]) -> u64 {
    let both = u128::from(position_of(key)) << 64 | u128::from(position_of(value));
    position_of(&both.to_le_bytes())
}

/// What an audit has seen so far.
#[derive(Default)]
pub(crate) struct Audit {
    /// By namespace: the XOR of the digests of its records, and that of the hashes of its keys in the records and in
    /// the index, where they cancel out.
    sums: BTreeMap<NamespaceId, (u64, u64)>,
    trees: StoredTrees,
    indexes: IndexAudit,
    stored_roots: Option<u64>,
    undecodable: Option<StorageError>,
    pub(crate) records: u64,
    /// See [`Checkpoint::pairs`]. It leaves out the kinds whose layout depends on the runs.
    pub(crate) digest: u64,
}

impl Audit {
    pub(crate) fn add(&mut self, shard: ShardId, key: &[u8], value: &[u8]) {
        if let Err(error) = self.try_add(shard, key, value) {
            self.undecodable.get_or_insert(error);
        }
    }

    fn try_add(&mut self, shard: ShardId, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        let malformed = || StorageError::key(shard, "pair");
        let namespace = || layout::key_namespace(key).ok_or_else(malformed);
        let owned = || Bytes::copy_from_slice(value);
        match Kind::of(key).ok_or_else(malformed)? {
            Kind::Meta => match Meta::from_rest(&key[PREFIX_BYTES..]) {
                Some(Meta::Applied) => self.stored_roots = decode_applied(shard, value)?.1,
                Some(Meta::Indexes(id)) => {
                    self.indexes.add_indexes(id, decode_meta(shard, "indexes", owned())?)
                }
                _ => {}
            },
            Kind::Index => self.indexes.add_entry(namespace()?, key),
            kind @ (Kind::Record | Kind::Tombstone) => {
                let record = Record::from_bytes(owned());
                let record = record.map_err(|it| StorageError::value(shard, "record", &it))?;
                self.digest ^= hash_pair(key, value);
                if kind == Kind::Record {
                    let user_key = layout::user_key(key).ok_or_else(malformed)?;
                    let (digests, keys) = self.sums.entry(namespace()?).or_default();
                    *digests ^= digest(user_key, &record);
                    *keys ^= position_of(user_key);
                    self.records += 1;
                    self.indexes.add_record(shard, namespace()?, user_key, &record);
                }
            }
            Kind::Hash => {
                let user_key = layout::hashed_key(key).ok_or_else(malformed)?;
                let position = position_of(user_key);
                if !key[..key.len() - user_key.len()].ends_with(&position.to_be_bytes()) {
                    return Err(StorageError::key(shard, "hash"));
                }
                self.sums.entry(namespace()?).or_default().1 ^= position;
            }
            Kind::Tree => add_to_trees(&mut self.trees, shard, key, value)?,
            Kind::Ledger => {
                // Earlier releases have other encodings.
                let entry = LedgerEntry::from_bytes(owned());
                let entry = entry.map_err(|it| StorageError::value(shard, "ledger entry", &it))?;
                self.digest ^= hash_pair(key, &entry.to_bytes());
            }
            Kind::Annex | Kind::Part | Kind::Verdict => self.digest ^= hash_pair(key, value),
            _ => {}
        }
        Ok(())
    }

    /// After the last pair.
    pub(crate) fn mismatch(&self, shard: ShardId) -> Option<StorageError> {
        if let Some(StorageError::Corrupt { location, detail, .. }) = &self.undecodable {
            let (location, detail) = (location.clone(), detail.clone());
            return Some(StorageError::Corrupt { shard: Some(shard), location, detail });
        }
        for &id in self.sums.keys().chain(self.trees.keys()) {
            let (digests, keys) = self.sums.get(&id).copied().unwrap_or_default();
            if digests != self.trees.get(&id).map_or(0, |it| it.0.root()) {
                return Some(StorageError::mismatch(
                    shard,
                    id,
                    "the records do not match the tree",
                ));
            } else if keys != 0 {
                return Some(StorageError::mismatch(
                    shard,
                    id,
                    "the records do not match their index",
                ));
            }
        }
        if let Some(id) = self.indexes.mismatch(shard) {
            return Some(StorageError::mismatch(
                shard,
                id,
                "the entries of an index do not match the records",
            ));
        }
        let roots = self.trees.values().fold(0, |sum, it| sum ^ it.0.root());
        self.stored_roots.filter(|it| *it != roots).map(|_| StorageError::Corrupt {
            shard: Some(shard),
            location: "a Merkle tree".to_owned(),
            detail: "parts of it are missing".to_owned(),
        })
    }
}

/// An audit of a shard at one moment. It pins old versions of the whole store, so it must not be kept when it is not
/// in use.
pub struct Scrub {
    pub(crate) shard: ShardStore,
    pub(crate) pinned: SnapshotExport,
    /// Set if all replicas scrub the same state.
    pub(crate) checkpoint: Option<Checkpoint>,
}

impl Scrub {
    /// Reads the next megabyte. After the last one, returns the number of records.
    ///
    /// # Errors
    /// If the shard cannot be read, or is damaged. Damage also becomes a finding.
    pub fn step(&mut self) -> Result<Option<u64>, StorageError> {
        let shard = &*self.shard.inner;
        let Some((records, digest)) = self.pinned.audit_next()? else { return Ok(None) };
        let (db, now) = (&shard.engine.db, SystemTime::now());
        let millis = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis();
        let value = u64::try_from(millis).unwrap_or_default().to_le_bytes();
        // If a crash loses it, the next scrub only comes early.
        let saved = db.put_opt(scrubbed_key(shard.id), value, &db.write_options);
        saved.map_err(|error| db.error(None, &error))?;
        if let Some(error) = self.pinned.mismatch()? {
            return Err(shard.suspect_if(error, || self.pinned.is_of_present_data()));
        }
        if let Some(checkpoint) = self.checkpoint.filter(|_| self.pinned.is_of_present_data()) {
            shard.publish(Checkpoint { pairs: Some(digest), ..checkpoint });
        }
        Ok(Some(records))
    }
}

fn scrubbed_key(shard: ShardId) -> Vec<u8> {
    [STORE_SCRUBBED_PREFIX, &shard.0.to_be_bytes()].concat()
}

impl ShardStore {
    /// Begins a scrub of the present state.
    ///
    /// # Errors
    /// If the shard cannot be read, or no thread can be started.
    pub fn begin_scrub(&self) -> Result<Scrub, StorageError> {
        let pinned = export(&self.inner.engine, Arc::clone(&self.inner.pairs), None)?;
        Ok(Scrub { shard: self.clone(), pinned, checkpoint: None })
    }

    /// Returns when this node last finished a scrub of the shard.
    #[expect(clippy::disallowed_methods, reason = "the key belongs to no shard")]
    pub fn scrubbed_at(&self) -> Option<SystemTime> {
        let value = self.inner.engine.db.get_pinned(scrubbed_key(self.id())).ok()??;
        let millis = u64::from_le_bytes(value[..].try_into().ok()?);
        SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(millis))
    }
}
