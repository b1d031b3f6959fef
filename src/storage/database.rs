//! The open RocksDB, with what all of its readers and writers share.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    ops::Deref,
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicU64},
    time::Instant,
};

use parking_lot::{Mutex, RwLock};
use rocksdb::{
    DB, IngestExternalFileOptions, LiveFile, ReadOptions, ReadTier, WriteBatch, WriteOptions,
    properties,
};
use tokio::sync::watch;
use tombolo_core::ShardId;
use tombolo_files::if_found;

use crate::{StorageError, damage, files::Files, in_memory, inventory::Inventory, pace::Pace};

/// Its data is not complete: the data of shards is read through [`crate::pairs`].
pub(crate) struct Database {
    db: DB,
    pub(crate) files: Files,
    pub(crate) write_options: WriteOptions,
    blocking_options: ReadOptions,
    in_memory_options: ReadOptions,
    pub(crate) pace: Arc<Pace>,
    /// The format version of the store.
    pub(crate) format: u32,
    /// The number of keys that shards have written or deleted.
    pub(crate) written_keys: AtomicU64,
    /// Empty in a read-only store. Never locked during I/O.
    pub(crate) inventory: Mutex<Inventory>,
    /// Locked while a drop mark is written or removed.
    pub(crate) marking: Mutex<()>,
    /// Shared by the steps of manual compactions.
    pub(crate) compacting: RwLock<()>,
    /// The removed table files that still take space. Never locked during I/O.
    pub(crate) held: Mutex<Vec<File>>,
    /// See [`Store::last_damage`](crate::Store::last_damage).
    pub(crate) last_damage: Mutex<Option<(Instant, Option<ShardId>, String)>>,
    /// The first damaged file that this process has found. Dropped after `db`.
    pub(crate) damage: watch::Sender<Option<String>>,
}

impl Deref for Database {
    type Target = DB;

    fn deref(&self) -> &DB {
        &self.db
    }
}

impl Database {
    pub(crate) fn new(db: DB, files: Files, format: u32) -> Self {
        let mut write_options = WriteOptions::new();
        write_options.disable_wal(true);
        let mut in_memory_options = ReadOptions::default();
        in_memory_options.set_read_tier(ReadTier::BlockCache);
        Self {
            db,
            files,
            write_options,
            blocking_options: ReadOptions::default(),
            in_memory_options,
            pace: Arc::default(),
            format,
            written_keys: AtomicU64::default(),
            inventory: Mutex::default(),
            marking: Mutex::default(),
            compacting: RwLock::default(),
            held: Mutex::default(),
            last_damage: Mutex::default(),
            damage: watch::Sender::default(),
        }
    }

    /// Returns the options of a read. It blocks on disk I/O only if this thread may.
    pub(crate) fn read_options(&self) -> &ReadOptions {
        if in_memory::is_active() { &self.in_memory_options } else { &self.blocking_options }
    }

    /// Like [`read_options`](Self::read_options), for a caller that changes them.
    pub(crate) fn new_read_options() -> ReadOptions {
        let mut options = ReadOptions::default();
        if in_memory::is_active() {
            options.set_read_tier(ReadTier::BlockCache);
        }
        options
    }

    /// Writes a batch that concerns a shard.
    pub(crate) fn write_batch(
        &self,
        shard: ShardId,
        batch: WriteBatch,
    ) -> Result<(), StorageError> {
        let written = self.db.write_opt(batch, &self.write_options);
        self.set_pace();
        written.map_err(|error| self.error(Some(shard), &error))
    }

    /// Adds table files. RocksDB may stop all writes until it has flushed for that.
    pub(crate) fn ingest(
        &self,
        options: &IngestExternalFileOptions,
        files: Vec<PathBuf>,
    ) -> Result<(), rocksdb::Error> {
        let _hurry = self.pace.hurry();
        self.db.ingest_external_file_opts(options, files)
    }

    /// Whether a snapshot is older than this sequence number.
    pub(crate) fn has_snapshot_before(&self, sequence: u64) -> bool {
        // In this order, because the oldest is 0 without a snapshot. New ones do not matter.
        let oldest = self.db.property_int_value("rocksdb.oldest-snapshot-sequence");
        oldest.ok().flatten().unwrap_or(0) < sequence
            && self.db.property_int_value(properties::NUM_SNAPSHOTS) != Ok(Some(0))
    }

    /// Converts an error of RocksDB, and records damage. `shard`: the affected shard, if known.
    pub(crate) fn error(&self, shard: Option<ShardId>, error: &rocksdb::Error) -> StorageError {
        let error = StorageError::engine(shard, error);
        if error.is_corruption() {
            let reason = error.to_string();
            let is_first = self.damage.send_if_modified(|first| {
                let is_first = first.is_none();
                first.get_or_insert_with(|| reason.clone());
                is_first
            });
            if is_first {
                damage::mark_damaged(&self.files, self.db.path(), &reason);
            }
        }
        error
    }
}

/// The name of a table file in its directory. RocksDB reports it with a slash.
pub(crate) fn name_of(table: &LiveFile) -> &str {
    table.name.trim_start_matches('/')
}

/// Returns the names of the files in a directory, whether they are in use or not.
pub(crate) fn names_in(dir: &Path) -> Result<BTreeSet<String>, StorageError> {
    let list = || {
        // It is missing if a damaged store was just set aside.
        let entries = if_found(fs::read_dir(dir))?.into_iter().flatten();
        entries
            .map(|it| Ok(it?.file_name().to_string_lossy().into_owned()))
            .collect::<io::Result<_>>()
    };
    list().map_err(|source| StorageError::io(dir, source))
}
