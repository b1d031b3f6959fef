//! Which shards a store has, and dropping one.
//!
//! A drop hides the shard behind a range tombstone, and removes most of its table files (`tables`). The
//! tombstone's batch also writes a *drop mark*, which stays until the data has left all files (`purge`). The
//! shard may return before that.
//!
//! A *pending mark* becomes a drop mark when the store opens, and the shard is then deleted unless it has an
//! applied position. Unfinished children have one (`split`).
//!
//! Invariants:
//! * A shard with data in the store's files is stored, or has a mark.
//! * A handle from before a drop fails for good. It never reads an empty range, or the data of a
//!   returned shard.
//!
//! Not here: whether a node may drop a shard (`tombolo-control`).

#![expect(clippy::disallowed_methods, reason = "it reads only before any shard is open")]

mod tables;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use rocksdb::WriteBatch;
use tombolo_core::{ShardId, split::SHARD_IDS_MAX};

pub(crate) use self::tables::OldReaders;
use crate::{
    StorageError, Store,
    database::Database,
    engine::Engine,
    layout::{self, Keys, Meta, STORE_DROPPED_PREFIX, STORE_PENDING_PREFIX},
    snapshot,
    split::{Inherited, Mirror},
};

/// One drop of a shard. A later drop of the same shard has another mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DropMark {
    pub shard: ShardId,
    number: u64,
    /// Whether this drop or an earlier unpurged one may have removed table files.
    removes_tables: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Inventory {
    stored: BTreeSet<ShardId>,
    marks: BTreeMap<ShardId, DropMark>,
    /// The number of drops since the store was opened.
    drops: u64,
    /// The unfinished children, each with its parent.
    copies: BTreeMap<ShardId, ShardId>,
    /// For the children that were built, and not opened yet.
    inherited: BTreeMap<ShardId, Inherited>,
}

impl Inventory {
    /// Returns the unfinished children of a shard.
    pub(crate) fn copies_of(&self, parent: ShardId) -> Vec<ShardId> {
        self.copies.iter().filter(|(_, it)| **it == parent).map(|(child, _)| *child).collect()
    }

    /// Returns the parent of an unfinished child.
    pub(crate) fn source_of(&self, child: ShardId) -> Option<ShardId> {
        self.copies.get(&child).copied()
    }

    /// Whether blob files may have garbage of these dropped shards that RocksDB has not counted.
    pub(crate) fn hides_garbage(&self, dropped: &BTreeSet<ShardId>) -> bool {
        self.marks.values().any(|it| it.removes_tables && dropped.contains(&it.shard))
    }

    pub(crate) fn take_inherited(&mut self, child: ShardId) -> Option<Inherited> {
        self.inherited.remove(&child)
    }
}

impl Database {
    pub(crate) fn load_inventory(&self, dir: &Path) -> Result<(), StorageError> {
        // What cannot be read may exist. Loading or purging the shard then reports the damage.
        let has = |key: &[u8]| !matches!(self.get_pinned(key), Ok(None));
        let mut stored = snapshot::install::partly_received(dir)?;
        for shard in (0..SHARD_IDS_MAX).map(ShardId) {
            let has_applied = has(Keys::new(shard).meta(Meta::Applied));
            stored.extend(has_applied.then_some(shard));
            let mark = self.get_pinned(mark_key(shard)).transpose();
            if let Some(removes_tables) = mark.map(|it| !it.is_ok_and(|it| it.is_empty())) {
                let mark = DropMark { shard, number: 0, removes_tables };
                self.inventory.lock().marks.insert(shard, mark);
            }
            if has(&pending_key(shard)) {
                let batch = if has_applied { WriteBatch::default() } else { deletion(shard) };
                self.write_marked(shard, batch, false)?;
            }
        }
        self.inventory.lock().stored = stored;
        Ok(())
    }

    /// Writes a batch together with a drop mark, which replaces a pending one.
    pub(crate) fn write_marked(
        &self,
        shard: ShardId,
        mut batch: WriteBatch,
        removes_tables: bool,
    ) -> Result<(), StorageError> {
        let _marking = self.marking.lock();
        let earlier = self.inventory.lock().marks.get(&shard).copied();
        let removes_tables = removes_tables || earlier.is_some_and(|it| it.removes_tables);
        batch.put(mark_key(shard), if removes_tables { &[1][..] } else { &[] });
        batch.delete(pending_key(shard));
        self.write_batch(shard, batch)?;
        let inventory = &mut *self.inventory.lock();
        inventory.drops += 1;
        inventory.marks.insert(shard, DropMark { shard, number: inventory.drops, removes_tables });
        Ok(())
    }

    pub(crate) fn mark_pending(&self, shards: &[ShardId]) -> Result<(), StorageError> {
        let mut batch = WriteBatch::default();
        shards.iter().for_each(|&shard| batch.put(pending_key(shard), b""));
        self.write_opt(batch, &self.write_options).map_err(|error| self.error(None, &error))
    }

    /// Must be called before the first data of unfinished children is written.
    pub(crate) fn begin_copies(
        &self,
        parent: ShardId,
        children: &[ShardId],
    ) -> Result<(), StorageError> {
        self.mark_pending(children)?;
        self.inventory.lock().copies.extend(children.iter().map(|&child| (child, parent)));
        Ok(())
    }

    pub(crate) fn delete_copy(&self, child: ShardId) -> Result<(), StorageError> {
        self.write_marked(child, deletion(child), false)?;
        self.inventory.lock().copies.remove(&child);
        Ok(())
    }

    /// Writes the batch that makes unfinished children stored shards.
    pub(crate) fn finish_copies(
        &self,
        parent: ShardId,
        mut batch: WriteBatch,
        children: Vec<(ShardId, Option<Inherited>)>,
    ) -> Result<(), StorageError> {
        children.iter().for_each(|(child, _)| batch.delete(pending_key(*child)));
        self.write_batch(parent, batch)?;
        let mut inventory = self.inventory.lock();
        for (child, inherited) in children {
            inventory.copies.remove(&child);
            inventory.stored.insert(child);
            inventory.inherited.extend(inherited.map(|it| (child, it)));
        }
        Ok(())
    }
}

fn deletion(shard: ShardId) -> WriteBatch {
    let mut batch = WriteBatch::default();
    batch.delete_range(layout::shard_start(shard), layout::shard_end(shard));
    batch
}

fn pending_key(shard: ShardId) -> Vec<u8> {
    [STORE_PENDING_PREFIX, &shard.0.to_be_bytes()].concat()
}

fn mark_key(shard: ShardId) -> Vec<u8> {
    [STORE_DROPPED_PREFIX, &shard.0.to_be_bytes()].concat()
}

impl Engine {
    /// Must be called before the first data of a shard is written.
    pub(crate) fn note_stored(&self, shard: ShardId) {
        self.db.inventory.lock().stored.insert(shard);
    }

    fn delete_and_mark(&self, shard: ShardId) -> Result<(), StorageError> {
        // Nobody opens the shard meanwhile.
        let mut shards = self.shards.lock();
        self.abandon_copy(shard)?;
        Mirror::abandon(&mut self.buffers.of(shard).lock_mirror(), |_| true)?;
        let open = shards.remove(&shard).and_then(|it| it.upgrade());
        let _applying = open.as_ref().map(|it| it.applying.lock());
        self.buffers.discard(shard);
        let keys = [layout::shard_range(shard)];
        self.db.write_drop(shard, deletion(shard), &keys, OldReaders::Fail)?;
        let mut inventory = self.db.inventory.lock();
        inventory.stored.remove(&shard);
        inventory.inherited.remove(&shard);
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
        if SHARD_IDS_MAX <= shard.0 {
            return Err(StorageError::UnknownShard { shard });
        }
        // The drop must not become durable before the roster that has caused it.
        self.engine.buffers.write_back()?;
        self.engine.delete_and_mark(shard)?;
        // If a transfer is still ending, the purge removes its files.
        self.discard_received(shard)?;
        self.flush_slowly()
    }

    /// Returns the shards with data or a partly received snapshot, open or not, but no unfinished
    /// children. Does not block.
    pub fn stored_shards(&self) -> BTreeSet<ShardId> {
        self.engine.db.inventory.lock().stored.clone()
    }

    /// Returns the shards with a drop mark. Does not block.
    pub fn dropped_shards(&self) -> BTreeSet<ShardId> {
        self.engine.db.inventory.lock().marks.keys().copied().collect()
    }

    /// Returns the drop marks, by shard. Does not block.
    pub fn drop_marks(&self) -> Vec<DropMark> {
        self.engine.db.inventory.lock().marks.values().copied().collect()
    }

    /// Durably removes marks that were read before a complete purge began. A shard that was dropped
    /// again since then stays marked.
    ///
    /// # Errors
    /// If the store cannot be written.
    pub fn clear_drop_marks(&self, marks: &[DropMark]) -> Result<(), StorageError> {
        let (db, inventory) = (&self.engine.db, &self.engine.db.inventory);
        for mark in marks {
            let _no_drops = db.marking.lock();
            if inventory.lock().marks.get(&mark.shard) == Some(mark) {
                let deleted = db.delete_opt(mark_key(mark.shard), &db.write_options);
                deleted.map_err(|error| db.error(None, &error))?;
                inventory.lock().marks.remove(&mark.shard);
            }
        }
        self.flush_slowly()
    }
}

#[cfg(test)]
mod tests;
