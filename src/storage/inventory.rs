//! Which shards a store has, and dropping one.
//!
//! A drop only hides the shard behind a range tombstone. The same batch writes a *drop mark*, which
//! stays until the data has left all files (`purge`). The shard may return before that.
//!
//! Invariants:
//! * A shard with data in the store's files is stored, or has a mark.
//! * A handle from before a drop fails for good. It never reads an empty range, or the data of a
//!   returned shard.
//!
//! Not here: whether a node may drop a shard (`tombolo-shard`).

#![expect(clippy::disallowed_methods, reason = "it reads only before any shard is open")]

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use rocksdb::{DB, WriteBatch};
use tombolo_core::{ShardId, key_hash::SHARDS_MAX};

use crate::{
    StorageError, Store,
    engine::Engine,
    layout::{self, Keys, Meta, STORE_DROPPED_PREFIX},
    snapshot_install,
};

/// One drop of a shard. A later drop of the same shard has another mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DropMark {
    pub shard: ShardId,
    number: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Inventory {
    stored: BTreeSet<ShardId>,
    marks: BTreeMap<ShardId, DropMark>,
    /// The number of drops since the store was opened.
    drops: u64,
}

impl Inventory {
    pub(crate) fn load(db: &DB, dir: &Path) -> Result<Self, StorageError> {
        // What cannot be read may exist. Loading or purging the shard then reports the damage.
        let has = |key: &[u8]| !matches!(db.get_pinned(key), Ok(None));
        let mut found = Self { stored: snapshot_install::partly_received(dir)?, ..Self::default() };
        for shard in (0..SHARDS_MAX).map(ShardId) {
            if has(Keys::new(shard).meta(Meta::Applied)) {
                found.stored.insert(shard);
            }
            if has(&mark_key(shard)) {
                found.marks.insert(shard, DropMark { shard, number: 0 });
            }
        }
        Ok(found)
    }

    fn record_drop(&mut self, shard: ShardId) {
        self.drops += 1;
        self.stored.remove(&shard);
        self.marks.insert(shard, DropMark { shard, number: self.drops });
    }
}

fn mark_key(shard: ShardId) -> Vec<u8> {
    [STORE_DROPPED_PREFIX, &shard.0.to_be_bytes()].concat()
}

impl Engine {
    /// Must be called before the first data of a shard is written.
    pub(crate) fn note_stored(&self, shard: ShardId) {
        self.inventory.lock().stored.insert(shard);
    }

    fn delete_and_mark(&self, shard: ShardId) -> Result<(), StorageError> {
        // Nobody opens the shard, or clears its mark, meanwhile.
        let mut shards = self.shards.lock();
        let open = shards.remove(&shard).and_then(|it| it.upgrade());
        let _applying = open.as_ref().map(|it| it.applying.lock());
        self.buffers.discard(shard);
        let mut batch = WriteBatch::default();
        batch.delete_range(layout::shard_start(shard), layout::shard_end(shard));
        batch.put(mark_key(shard), b"");
        let written = self.db.write_opt(batch, &self.db.write_options);
        written.map_err(|error| self.error(Some(shard), &error))?;
        self.inventory.lock().record_drop(shard);
        Ok(())
    }
}

impl Store {
    /// Deletes a shard and marks it for a purge, atomically and durably. Its present handles fail with
    /// [`StorageError::Dropped`], and [`shard`](Self::shard) returns a new, empty one.
    ///
    /// # Errors
    /// If the store cannot be written. The shard is then as after a crash, and the call can be repeated.
    pub fn drop_shard(&self, shard: ShardId) -> Result<(), StorageError> {
        if SHARDS_MAX <= shard.0 {
            return Err(StorageError::UnknownShard { shard });
        }
        self.engine.delete_and_mark(shard)?;
        // If a transfer is still ending, the purge removes its files.
        self.discard_received(shard)?;
        self.flush()
    }

    /// Returns the shards with data or a partly received snapshot, open or not. Does not block.
    pub fn stored_shards(&self) -> BTreeSet<ShardId> {
        self.engine.inventory.lock().stored.clone()
    }

    /// Returns the shards with a drop mark. Does not block.
    pub fn dropped_shards(&self) -> BTreeSet<ShardId> {
        self.engine.inventory.lock().marks.keys().copied().collect()
    }

    /// Returns the drop marks, by shard. Does not block.
    pub fn drop_marks(&self) -> Vec<DropMark> {
        self.engine.inventory.lock().marks.values().copied().collect()
    }

    /// Durably removes marks that were read before a complete purge began. A shard that was dropped
    /// again since then stays marked.
    ///
    /// # Errors
    /// If the store cannot be written.
    pub fn clear_drop_marks(&self, marks: &[DropMark]) -> Result<(), StorageError> {
        let Engine { db, shards, inventory, .. } = &*self.engine;
        for mark in marks {
            let _no_drops = shards.lock();
            if inventory.lock().marks.get(&mark.shard) == Some(mark) {
                let deleted = db.delete_opt(mark_key(mark.shard), &db.write_options);
                deleted.map_err(|error| db.error(None, &error))?;
                inventory.lock().marks.remove(&mark.shard);
            }
        }
        self.flush()
    }
}

#[cfg(test)]
mod tests;
