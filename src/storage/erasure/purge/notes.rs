//! What this node has purged from its files. The notes are in the store, outside of any shard, so they are
//! not replicated, and they are lost with the store that they describe.

use std::collections::BTreeMap;

use bytes::Bytes;
use tombolo_core::{
    HybridTime, NamespaceId, ShardId,
    codec::{Codec, fields},
    erasure::ErasureMarks,
};

use crate::{
    StorageError, Store,
    layout::{self, STORE_PURGED_KEYS_PREFIX, STORE_PURGED_PREFIX},
    shard::{decode_meta, encode_meta},
};

/// The state of a namespace in a shard when the node began to purge it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PurgedShard {
    /// The region's incarnation.
    pub incarnation: u32,
    /// See [`Recorded::erasures`](tombolo_core::policy::Recorded::erasures).
    pub erasures: u32,
    /// Whether it had values for review, which a purge does not remove.
    pub has_reviews: bool,
}

/// The purges of one namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PurgedNamespace {
    pub shards: BTreeMap<ShardId, PurgedShard>,
    /// When the last one ended.
    pub time: HybridTime,
    pub freed_bytes: u64,
    /// Whether the node has had copies of its store ever since then, which may have the data.
    pub has_copies: bool,
}

/// For each shard, its marks when the node last began to purge erased keys of a namespace.
pub type PurgedKeys = BTreeMap<ShardId, ErasureMarks>;

fields!(PurgedShard { incarnation, erasures, has_reviews });

fields!(PurgedNamespace { shards, time, freed_bytes, has_copies });

impl Store {
    /// Returns the notes on all namespaces. One that cannot be decoded is left out, so that its purge is
    /// repeated.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub fn purged(&self) -> Result<BTreeMap<NamespaceId, PurgedNamespace>, StorageError> {
        self.read_notes(STORE_PURGED_PREFIX)
    }

    /// The same for erased keys.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub fn purged_keys(&self) -> Result<BTreeMap<NamespaceId, PurgedKeys>, StorageError> {
        self.read_notes(STORE_PURGED_KEYS_PREFIX)
    }

    /// Replaces the notes on these namespaces, durably. A note without shards is removed.
    ///
    /// # Errors
    /// If they cannot be written.
    pub fn note_purged(
        &self,
        notes: &BTreeMap<NamespaceId, PurgedNamespace>,
    ) -> Result<(), StorageError> {
        self.write_notes(STORE_PURGED_PREFIX, notes, |note| note.shards.is_empty())
    }

    /// The same for erased keys.
    ///
    /// # Errors
    /// If they cannot be written.
    pub fn note_purged_keys(
        &self,
        notes: &BTreeMap<NamespaceId, PurgedKeys>,
    ) -> Result<(), StorageError> {
        self.write_notes(STORE_PURGED_KEYS_PREFIX, notes, BTreeMap::is_empty)
    }

    #[expect(clippy::disallowed_methods, reason = "the keys belong to no shard")]
    fn read_notes<T: Codec>(
        &self,
        prefix: &[u8],
    ) -> Result<BTreeMap<NamespaceId, T>, StorageError> {
        let (mut notes, mut pairs) = (BTreeMap::new(), self.engine.db.raw_iterator());
        pairs.seek(prefix);
        while let Some((key, value)) = pairs.item()
            && key.starts_with(prefix)
        {
            let note = decode_meta(ShardId(0), "note of a purge", Bytes::copy_from_slice(value));
            notes.extend(layout::key_namespace(key).zip(note.ok()));
            pairs.next();
        }
        pairs.status().map_err(|error| self.engine.error(None, &error))?;
        Ok(notes)
    }

    fn write_notes<T: Codec>(
        &self,
        prefix: &[u8],
        notes: &BTreeMap<NamespaceId, T>,
        is_empty: fn(&T) -> bool,
    ) -> Result<(), StorageError> {
        let db = &self.engine.db;
        for (namespace, note) in notes {
            let key = [prefix, &namespace.0.to_be_bytes()].concat();
            let written = if is_empty(note) {
                db.delete_opt(key, &db.write_options)
            } else {
                db.put_opt(key, encode_meta(note), &db.write_options)
            };
            written.map_err(|error| self.engine.error(None, &error))?;
        }
        self.flush()
    }
}
