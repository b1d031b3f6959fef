//! Removes the table files of dropped data without reading them, and frees their space gradually.
//!
//! A range tombstone alone makes RocksDB read all that it hides, in its only thread for compactions, and then
//! delete hundreds of files at once. Both delay clients.
//!
//! RocksDB can remove the files within a range instead, which has three side effects:
//! * If one of them had the tombstone, older data in the remaining files would return. So no compaction
//!   begins until then: the tombstone stays in level 0, from which nothing is removed.
//! * Snapshots lose the data.
//! * The blobs of these files are not counted as garbage. The drop mark says so, and the purge then rewrites
//!   all blob files.
//!
//! A file keeps its space while it is open. The store *holds* the removed ones, and closes them one by one.

use std::{fs::File, ops::Range, time::Duration};

use parking_lot::RwLockWriteGuard;
use rocksdb::{LiveFile, WriteBatch, properties};
use tombolo_core::ShardId;

use crate::{
    StorageError, Store,
    database::{Database, name_of},
    engine::open_files_max,
};

/// How long a drop waits for a step of a manual compaction, before it leaves its files to RocksDB.
const COMPACTION_WAIT_MAX: Duration = Duration::from_secs(2);

/// What becomes of the snapshots that are older than a drop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OldReaders {
    Fail,
    /// The shard stays open, and its runs wait for the drop.
    Continue,
}

/// No compaction begins while this exists.
pub(super) struct Standstill<'a> {
    db: &'a Database,
    _manual: RwLockWriteGuard<'a, ()>,
}

impl<'a> Standstill<'a> {
    pub(super) fn begin(db: &'a Database, wait: Duration) -> Option<Self> {
        let standstill = Self { db, _manual: db.compacting.try_write_for(wait)? };
        db.set_options(&[("disable_auto_compactions", "true")]).ok().map(|()| standstill)
    }
}

impl Drop for Standstill<'_> {
    fn drop(&mut self) {
        // An option is set even if the call fails because the disk is full.
        let _ = self.db.set_options(&[("disable_auto_compactions", "false")]);
    }
}

impl Database {
    /// Writes a batch that deletes these ranges of a shard, together with a drop mark. The caller must keep
    /// other writes out of them meanwhile. Can block for seconds.
    pub(crate) fn write_drop(
        &self,
        shard: ShardId,
        batch: WriteBatch,
        ranges: &[Range<Vec<u8>>],
        readers: OldReaders,
    ) -> Result<(), StorageError> {
        let table_bytes = self.property_int_value(properties::LIVE_SST_FILES_SIZE).ok().flatten();
        // Until the purge, the dropped blobs seem to be live. That must not outweigh the gain.
        let is_worthwhile = Some(self.blob_usage().live_bytes()) < table_bytes
            && self.tables_in(ranges).iter().any(|it| !it.is_empty());
        let wait = if readers == OldReaders::Fail { COMPACTION_WAIT_MAX } else { Duration::ZERO };
        let standstill = is_worthwhile.then(|| Standstill::begin(self, wait)).flatten();
        self.write_marked(shard, batch, standstill.is_some())?;
        if standstill.is_some()
            && let Err(error) = self.remove_tables(ranges, readers)
        {
            let error = self.error(Some(shard), &error);
            tracing::warn!(%shard, %error, "leaving the files of dropped data to compactions");
        }
        Ok(())
    }

    fn remove_tables(
        &self,
        ranges: &[Range<Vec<u8>>],
        readers: OldReaders,
    ) -> Result<(), rocksdb::Error> {
        let dropped_at = self.latest_sequence_number();
        // The removal is durable at once. The caller has locks that others wait for.
        let _hurry = self.pace.hurry();
        self.flush()?;
        if readers == OldReaders::Continue && self.has_snapshot_before(dropped_at) {
            return Ok(());
        }
        for (range, tables) in ranges.iter().zip(self.tables_in(ranges)) {
            // Not the range's end, which the call would include.
            let Some(last) = tables.iter().filter_map(|it| it.end_key.as_ref()).max() else {
                continue;
            };
            self.hold(&tables);
            self.delete_file_in_range(&range.start, last)?;
        }
        Ok(())
    }

    /// For each range, the files below level 0 that have no other keys.
    fn tables_in(&self, ranges: &[Range<Vec<u8>>]) -> Vec<Vec<LiveFile>> {
        let files = self.live_files().unwrap_or_default();
        let within = |range: &Range<Vec<u8>>| {
            let has = |key: &Option<Vec<u8>>| key.as_ref().is_some_and(|it| range.contains(it));
            let is_within = |it: &&LiveFile| 0 < it.level && has(&it.start_key) && has(&it.end_key);
            files.iter().filter(is_within).cloned().collect()
        };
        ranges.iter().map(within).collect()
    }

    /// A file that cannot be held returns its space at once.
    fn hold(&self, tables: &[LiveFile]) {
        let room = usize::from(open_files_max()).saturating_sub(self.held.lock().len());
        let paths = tables.iter().map(|it| self.path().join(name_of(it)));
        let files = Vec::from_iter(paths.take(room).filter_map(|it| File::open(it).ok()));
        self.held.lock().extend(files);
    }
}

impl Store {
    /// Whether removed table files of dropped data still take space. Does not block.
    pub fn holds_files(&self) -> bool {
        !self.engine.db.held.lock().is_empty()
    }

    /// Frees the space of one of those files. Returns its size, if there was one. Blocks on disk I/O.
    pub fn release_file(&self) -> Option<u64> {
        let file = self.engine.db.held.lock().pop()?;
        Some(file.metadata().map_or(0, |it| it.len()))
    }

    /// Frees the files of all drops that have a mark.
    pub(crate) fn release_files(&self) {
        // A drop has this lock from before its mark until it holds its files.
        drop(self.engine.db.compacting.read());
        while self.release_file().is_some() {}
    }
}
