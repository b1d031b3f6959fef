//! The keys and values of one shard: RocksDB, and the write-back buffer in front of it.
//!
//! RocksDB is several times faster with large sorted batches than with the few keys of one run. So
//! runs are merged into a buffer, which a thread writes back when it is full, and every second
//! (`write_back`). Meanwhile, that part is *frozen*, and runs fill a new one. The Raft log covers a
//! crash, as it does for RocksDB's memtables.
//!
//! This is the only way to read and write the data of a shard, and every read includes the buffer.
//! `.clippy.toml` bans RocksDB's own reads elsewhere.
//!
//! Invariants:
//! * RocksDB has the state of the shard after some run: a write-back is one batch of whole runs.
//! * A [`Cursor`] or [`Pinned`] sees the state after one run, however long it lives.
//! * The buffer has no deleted ranges. A batch with one is written through, after the buffer.
//! * The cache has only what RocksDB has. Only writers fill it, so a slow reader cannot put an old
//!   value there.
//! * A drop sets a flag before it deletes anything, and every read checks that flag afterwards.

#![expect(clippy::disallowed_methods, reason = "this module adds the buffer to RocksDB's reads")]

mod batch;
mod cache;
mod cursor;
mod join;
mod key;
mod layers;
mod write_back;

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
        mpsc::SyncSender,
    },
};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard, RwLock};
use rocksdb::{ReadOptions, Snapshot, WriteBatch};
use tombolo_core::ShardId;

pub(crate) use self::{
    batch::Batch, cursor::Cursor, join::each_joined, key::Key, write_back::Buffers,
};
use self::{cache::RecordCache, layers::Layers};
use crate::{
    StorageError,
    database::Database,
    in_memory,
    inventory::OldReaders,
    layout,
    split::{Mirror, NamedRules},
};

/// A batch with this many pairs gains nothing from the buffer, and merging it would delay readers.
const LARGE_BATCH_PAIRS: usize = 1024;

pub(crate) struct Pairs {
    pub(crate) shard: ShardId,
    is_dropped: AtomicBool,
    /// How often the data was replaced or mended.
    pub(crate) replacements: AtomicU64,
    db: Arc<Database>,
    cache: Arc<RecordCache>,
    layers: RwLock<Layers>,
    /// Locked while the shard's keys in RocksDB are being changed. Has the copy for its children.
    writing: Mutex<Option<Mirror>>,
    pub(crate) named_rules: NamedRules,
    /// The size at which the buffer is written back. At twice this size, runs wait for that.
    full_bytes: AtomicUsize,
    /// Wakes the thread that writes back.
    wake: SyncSender<()>,
}

impl Pairs {
    /// Returns the current value of a key.
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        if let Some(buffered) = self.layers.read().get(key) {
            return Ok(buffered.clone());
        }
        self.get_written_back(key)
    }

    /// Returns the value that a key had at the last write-back. Other modules call it only for the
    /// mirror, and for a deliberate bug.
    pub(crate) fn get_written_back(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let found = self.cache.get(key).map(Ok).or_else(|| {
            let found = self.db.get_pinned_opt(key, self.db.read_options()).transpose()?;
            Some(found.map(|value| Bytes::copy_from_slice(&value)))
        });
        self.check_not_dropped()?;
        found.transpose().map_err(|error| self.error(&error))
    }

    /// Whether [`get`](Self::get) needs no lookup in RocksDB.
    pub(crate) fn is_in_memory(&self, key: &[u8]) -> bool {
        self.layers.read().get(key).is_some() || self.cache.get(key).is_some()
    }

    fn is_dropped(&self) -> bool {
        self.is_dropped.load(Ordering::SeqCst)
    }

    pub(crate) fn check_not_dropped(&self) -> Result<(), StorageError> {
        if self.is_dropped() { Err(StorageError::Dropped { shard: self.shard }) } else { Ok(()) }
    }

    /// Fails all further reads, and forgets what is in memory. Nobody may write from now on.
    fn discard(&self) {
        let _writing = self.writing.lock();
        self.is_dropped.store(true, Ordering::SeqCst);
        *self.layers.write() = Layers::default();
        self.cache.remove_in(&[layout::shard_range(self.shard)]);
    }

    /// Returns a cursor over the current pairs in a range of keys. `cache`: whether the blocks that
    /// it reads are worth keeping in memory. It keeps compacted files on the disk, so a long scan uses
    /// [`pin`](Self::pin).
    pub(crate) fn iterate(&self, range: Range<Vec<u8>>, cache: bool) -> Cursor<'_> {
        let open = || self.db.raw_iterator_opt(iterator_options(&range, cache));
        let (layers, stored) = self.with_layers(open);
        Cursor::new(self, layers, stored, range)
    }

    /// Like [`iterate`](Self::iterate), without the buffer and the block cache.
    pub(crate) fn iterate_written_back(&self, range: Range<Vec<u8>>) -> Cursor<'_> {
        let stored = self.db.raw_iterator_opt(iterator_options(&range, false));
        Cursor::new(self, Layers::default(), stored, range)
    }

    /// Returns the copy for the shard's children. The shard's keys in RocksDB do not change meanwhile.
    pub(crate) fn lock_mirror(&self) -> MutexGuard<'_, Option<Mirror>> {
        self.writing.lock()
    }

    /// Pins the current state.
    pub(crate) fn pin(&self) -> Pinned<'_> {
        let replacements = self.replacements.load(Ordering::SeqCst);
        let (layers, snapshot) = self.with_layers(|| self.db.snapshot());
        Pinned { pairs: self, layers, snapshot, replacements }
    }

    /// Returns the buffer, and a view of RocksDB that is not newer. `open` may wait for the disk, so
    /// it runs without a lock, and again if a write-back has begun or ended meanwhile.
    fn with_layers<T>(&self, open: impl Fn() -> T) -> (Layers, T) {
        loop {
            let layers = self.layers.read().clone();
            let opened = open();
            if self.layers.read().generation() == layers.generation() {
                return (layers, opened);
            }
        }
    }

    /// Writes a batch atomically, or nothing of it. Only one caller at a time may write.
    pub(crate) fn write(&self, batch: Batch) -> Result<(), StorageError> {
        let is_large = LARGE_BATCH_PAIRS <= batch.pairs.len() && !in_memory::is_active();
        if is_large || batch.is_unbuffered || !batch.ranges.is_empty() {
            return self.write_through(batch);
        }
        self.make_room()?;
        self.layers.write().merge(batch.pairs);
        if self.is_full() {
            // Fails if the thread has been woken already.
            let _ = self.wake.try_send(());
        }
        Ok(())
    }

    /// Writes back a buffer that the thread has not kept up with.
    pub(crate) fn make_room(&self) -> Result<(), StorageError> {
        if self.layers.read().new_bytes() < 2 * self.full_bytes.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.write_back()
    }

    fn is_full(&self) -> bool {
        self.full_bytes.load(Ordering::Relaxed) <= self.layers.read().new_bytes()
    }

    /// Writes the buffer to RocksDB. After an error, it is still in memory.
    pub(crate) fn write_back(&self) -> Result<(), StorageError> {
        self.after_write_back(|_| Ok(()))
    }

    /// Calls `replace`, which replaces all keys of the shard in RocksDB.
    pub(crate) fn replace(
        &self,
        replace: impl FnOnce() -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        self.after_write_back(|mirror| {
            Mirror::abandon(mirror, |_| true)?;
            self.cache.remove_in(&[layout::shard_range(self.shard)]);
            replace()
        })
    }

    fn write_through(&self, mut batch: Batch) -> Result<(), StorageError> {
        self.after_write_back(|mirror| {
            // No buffer hides the old values while they are replaced.
            self.cache.remove_in(&batch.ranges);
            batch.pairs.iter().for_each(|(key, _)| self.cache.set(key, None));
            // Stable, so that the last value of a key stays the last.
            batch.pairs.sort_by(|a, b| a.0.cmp(&b.0));
            // Readers and the mirror must not see a value that the batch itself replaces.
            let last = || batch.pairs.chunk_by(|a, b| a.0 == b.0).filter_map(<[_]>::last);
            self.store(mirror, &batch.ranges, batch.has_drop_mark, || {
                last().map(|(key, value)| (key, value))
            })?;
            last().for_each(|(key, value)| self.cache.set(key, value.as_ref()));
            Ok(())
        })
    }

    fn after_write_back(
        &self,
        then: impl FnOnce(&mut Option<Mirror>) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        if in_memory::is_active() {
            return Err(StorageError::WouldBlock);
        }
        let mirror = &mut *self.writing.lock();
        // Left by a write-back that has failed.
        self.store_frozen(mirror)?;
        self.layers.write().freeze();
        self.store_frozen(mirror)?;
        then(mirror)
    }

    fn store_frozen(&self, mirror: &mut Option<Mirror>) -> Result<(), StorageError> {
        // This copy also lets the memory be freed outside of the lock.
        let frozen = self.layers.read().frozen().clone();
        if frozen.len() > 0 {
            self.store(mirror, &[], false, || frozen.into_iter())?;
            frozen.into_iter().for_each(|(key, value)| self.cache.set(key, value.as_ref()));
            self.layers.write().drop_frozen();
        }
        Ok(())
    }

    /// Deletes ranges from RocksDB, then writes sorted pairs, in one batch.
    fn store<'a, I: Iterator<Item = (&'a Key, &'a Option<Bytes>)>>(
        &self,
        mirror: &mut Option<Mirror>,
        ranges: &[Range<Vec<u8>>],
        has_drop_mark: bool,
        pairs: impl Fn() -> I,
    ) -> Result<(), StorageError> {
        Mirror::follow(mirror, self, ranges, pairs())?;
        let bytes = pairs().map(|(key, value)| layers::size_of_pair(key, value.as_ref()));
        let mut batch = WriteBatch::with_capacity_bytes(bytes.sum());
        ranges.iter().for_each(|range| batch.delete_range(&range.start, &range.end));
        each_joined(pairs(), |key, value| match value {
            Some(value) => batch.put(key, value),
            None => batch.delete(key),
        });
        let count = batch.len() as u64;
        let written = if has_drop_mark {
            self.db.write_drop(self.shard, batch, ranges, OldReaders::Continue)
        } else {
            self.db.write_batch(self.shard, batch)
        };
        written.inspect_err(|_| mirror.iter_mut().for_each(Mirror::invalidate))?;
        self.db.written_keys.fetch_add(count, Ordering::Relaxed);
        Ok(())
    }

    fn error(&self, error: &rocksdb::Error) -> StorageError {
        self.db.error(Some(self.shard), error)
    }
}

/// The pairs of a shard at one moment. It pins old versions of the whole store, so it must not be
/// kept when it is not in use.
pub(crate) struct Pinned<'a> {
    pairs: &'a Pairs,
    layers: Layers,
    snapshot: Snapshot<'a>,
    replacements: u64,
}

impl Pinned<'_> {
    /// Whether the shard's data has been neither replaced nor mended since.
    pub(crate) fn is_of_present_data(&self) -> bool {
        self.pairs.replacements.load(Ordering::SeqCst) == self.replacements
    }

    /// Leaves out the buffer. Only for a deliberate bug.
    pub(crate) fn without_buffer(self) -> Self {
        Self { layers: Layers::default(), ..self }
    }

    /// Like [`Pairs::get`].
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        if let Some(buffered) = self.layers.get(key) {
            return self.pairs.check_not_dropped().map(|()| buffered.clone());
        }
        let found = self.snapshot.get_pinned_opt(key, Database::new_read_options());
        // A drop also takes the data from snapshots.
        self.pairs.check_not_dropped()?;
        let found = found.map_err(|error| self.pairs.error(&error))?;
        Ok(found.map(|value| Bytes::copy_from_slice(&value)))
    }

    /// Like [`Pairs::iterate`].
    pub(crate) fn iterate(&self, range: Range<Vec<u8>>, cache: bool) -> Cursor<'_> {
        Cursor::of_snapshot(self.pairs, self.layers.clone(), &self.snapshot, range, cache)
    }
}

fn iterator_options(range: &Range<Vec<u8>>, cache: bool) -> ReadOptions {
    let mut options = Database::new_read_options();
    options.set_iterate_range(range.clone());
    options.fill_cache(cache);
    options
}

#[cfg(test)]
mod tests;
