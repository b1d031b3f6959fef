//! A node's RocksDB: opening it, flushing it, and its durable position.
//!
//! It has one column family, no write-ahead log, and bounded memory: block cache (including indexes
//! and filters), memtables, and open files. Closing the last handle flushes, so that nothing
//! has to be replayed after a clean restart.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, fs,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
};

use parking_lot::{Mutex, RwLock};
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, DB, DBCompressionType, Env, FlushOptions,
    LogLevel, Options, Range, ReadOptions, ReadTier, statistics::StatsLevel,
};
use rustix::process::{Resource, getrlimit};
use tokio::sync::watch;
use tombolo_core::{ShardId, split::SHARD_IDS_MAX};
use tombolo_encrypted_env::{ListedFile, cached_env};
use tombolo_encryption::Keyring;
use tombolo_sabotage::Bug;

pub(crate) use crate::format::check_format;
use crate::{
    StorageError, StoreConfig, blobs, copy, damage,
    database::{Database, names_in},
    files::Files,
    layout::{self, Keys, Meta, STORE_OWNER_KEY},
    migrate,
    pace::Pace,
    pairs::Buffers,
    pause::CompactionPause,
    shard::{Position, Shard, ShardStore},
    snapshot, split,
};

/// Enough for about 500 GB. A read from any other file must open it, and read its index again.
const OPEN_FILES_MAX: u16 = 16_384;
/// RocksDB does not replace a smaller manifest.
const MANIFEST_BYTES_MIN: usize = 256 << 10;
/// The size up to which a level is the first below level 0.
pub(crate) const BASE_LEVEL_BYTES: u64 = 128 << 20;
const BLOCK_BYTES: usize = 8 << 10;
const BLOOM_BITS_PER_KEY: f64 = 10.0;
/// LZ4 takes larger steps at negative levels. Files above the last level are a tenth of the data, and
/// are soon rewritten.
const UPPER_LZ4_LEVEL: i32 = -16;
const LAST_LZ4_LEVEL: i32 = -1;
/// RocksDB's default; LZ4 ignores it.
const WINDOW_BITS: i32 = -14;
const MEMTABLE_BYTES_MIN: usize = 1 << 20;
const OPTIONS_WITHOUT_SETTER: &str = concat!(
    // The manifest has keys, so it must not take long until RocksDB replaces it (`purge`).
    "max_manifest_space_amp_pct=25;",
    // Compactions end a file where a shard or a kind ends. Files for a child could not enter a level in which
    // another file spans their keys (`split`). And a change of a shard's metadata or change log does not
    // rewrite its records (decision 54).
    "sst_partitioner_factory={id=SstPartitionerFixedPrefixFactory;length=3};",
    // Checksums of blocks cannot reveal a bit that flips before its file is written.
    "memtable_protection_bytes_per_key=2;paranoid_file_checks=true;",
    // The cached blocks of a file must not outlive it.
    "uncache_aggressiveness=300;",
    // Flushes and compactions can pause only between two reads or writes (`pace`).
    "writable_file_max_buffer_size=65536;compaction_readahead_size=131072",
);

/// A node's data store. Clones share it. It closes when the last one is dropped.
#[derive(Clone)]
pub struct Store {
    pub(crate) engine: Arc<Engine>,
}

pub(crate) struct Engine {
    pub(crate) buffers: Buffers,
    pub(crate) db: Arc<Database>,
    pub(crate) dir: PathBuf,
    /// The options of `db`, which also give access to its statistics.
    pub(crate) options: Options,
    /// The open shards, so that each has only one set of caches.
    pub(crate) shards: Mutex<BTreeMap<ShardId, Weak<Shard>>>,
    pub(crate) is_read_only: bool,
    /// Shards that are receiving a snapshot.
    pub(crate) receiving: Mutex<BTreeSet<ShardId>>,
    /// Shared by the copies for splits while they have a portion.
    pub(crate) portions: RwLock<()>,
    pub(crate) pause: CompactionPause,
    reserve_bytes: u64,
    /// The latest incarnation for which a copy was attempted. Locked during the attempt.
    pub(crate) copied: Mutex<u32>,
    /// The files that a renewal has listed, and not yet rewritten. Locked during a step.
    pub(crate) to_renew: Mutex<Vec<ListedFile>>,
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store").field("dir", &self.engine.dir).finish_non_exhaustive()
    }
}

impl Engine {
    fn new(
        db: Database,
        dir: &Path,
        options: Options,
        config: &StoreConfig,
        pause: CompactionPause,
    ) -> Result<Self, StorageError> {
        let db = Arc::new(db);
        let buffers = Buffers::start(Arc::clone(&db), config);
        Ok(Self {
            buffers: buffers.map_err(|source| StorageError::io(dir, source))?,
            db,
            dir: dir.to_owned(),
            options,
            shards: Mutex::default(),
            is_read_only: false,
            receiving: Mutex::default(),
            portions: RwLock::default(),
            pause,
            reserve_bytes: config.reserve_bytes,
            copied: Mutex::default(),
            to_renew: Mutex::default(),
        })
    }

    /// Opens a read-only store. Damage is returned as an error, but not recorded.
    pub(crate) fn read_only(
        db: Database,
        dir: &Path,
        options: Options,
    ) -> Result<Self, StorageError> {
        db.damage.send_replace(Some("the store is read-only".to_owned()));
        let config =
            StoreConfig { reserve_bytes: 0, record_cache_bytes: 0, ..StoreConfig::default() };
        Ok(Self {
            is_read_only: true,
            ..Self::new(db, dir, options, &config, CompactionPause::default())?
        })
    }

    /// Opens a damaged store that was set aside in `dir`, to salvage its data.
    pub(crate) fn open_damaged(files: &Files, dir: &Path) -> Result<Arc<Self>, StorageError> {
        let config = StoreConfig { block_cache_bytes: 1 << 20, ..StoreConfig::default() };
        let mut options = db_options(config, files);
        // A missing file only affects the shards in it.
        options.set_paranoid_checks(false);
        files.check_manifest(dir)?;
        let db = DB::open_for_read_only(&options, dir, false);
        let db = db.map_err(|error| StorageError::engine(None, &error))?;
        if migrate::is_format_5(&db, dir) {
            let location = dir.display().to_string();
            let detail = "it has format 5, from which nothing can be salvaged".to_owned();
            return Err(StorageError::Corrupt { shard: None, location, detail });
        }
        // Its version may be unreadable, and is not needed.
        Self::read_only(Database::new(db, files.clone(), 0), dir, options).map(Arc::new)
    }

    /// Returns the approximate size of a shard's table files and blobs.
    pub(crate) fn disk_bytes(&self, shard: ShardId) -> u64 {
        self.with_blobs(self.table_bytes_in(&layout::shard_range(shard)))
    }

    /// Returns the approximate size of a range of keys in the table files.
    pub(crate) fn table_bytes_in(&self, keys: &std::ops::Range<Vec<u8>>) -> u64 {
        self.db.get_approximate_sizes(&[Range::new(&keys.start, &keys.end)]).iter().sum()
    }

    /// Converts an error of RocksDB, and records damage. `shard`: the affected shard, if known.
    pub(crate) fn error(&self, shard: Option<ShardId>, error: &rocksdb::Error) -> StorageError {
        self.db.error(shard, error)
    }
}

/// Returns the free space of the file system that contains `dir`, as available to unprivileged
/// processes.
///
/// # Errors
/// If the file system returns an error.
pub fn disk_free_bytes(dir: &Path) -> Result<u64, StorageError> {
    let stat = rustix::fs::statvfs(dir)
        .map_err(|errno| StorageError::io(dir, std::io::Error::from(errno)))?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

impl Store {
    /// Opens the store in `dir`. Creates it if there is none, or if the existing one was found to
    /// be damaged (`damage.rs`). Upgrades the store of an earlier release (`migrate.rs`).
    ///
    /// # Errors
    /// [`StorageError::Locked`] if it is open elsewhere, [`StorageError::NewerFormat`] if a newer
    /// version has written it, [`StorageError::Corrupt`] if it is damaged.
    pub fn open(dir: &Path, config: StoreConfig) -> Result<Self, StorageError> {
        Self::open_with(dir, config, None)
    }

    /// Like [`open`](Self::open). With a keyring, all files are encrypted.
    ///
    /// # Errors
    /// Also if the store was created with another keyring, or with none. Nothing has changed then.
    pub fn open_with(
        dir: &Path,
        config: StoreConfig,
        keyring: Option<Keyring>,
    ) -> Result<Self, StorageError> {
        let (files, db_dir) = (Files::new(dir, keyring), dir.join("db"));
        files.check_keyring(&db_dir)?;
        files.repair_current(&db_dir)?;
        fs::create_dir_all(&db_dir).map_err(|source| StorageError::io(&db_dir, source))?;
        damage::set_aside(&files, dir, &db_dir)?;
        start_threads(dir)?;
        let mut options = db_options(config, &files);
        let pause = CompactionPause::default();
        let pace = Pace::of(&mut options, memtable_bytes(&config), pause.clone());
        let open = || {
            let found = names_in(&db_dir)?;
            files.check_manifest(&db_dir)?;
            let db = DB::open(&options, &db_dir).map_err(|error| open_error(dir, &error))?;
            migrate::upgrade(&db, dir)?;
            let version = check_format(&db, dir)?;
            blobs::check_files(&db, files.header_bytes())?;
            blobs::clean_leftovers(&db, found)?;
            // The store also works without them, for example on a full disk.
            if let Err(error) = blobs::enable(&db) {
                tracing::warn!(%error, "large values may be stored in table files until the next start");
            }
            Ok::<_, StorageError>(Database::new(db, files.clone(), version))
        };
        let mut db = open().or_else(|error| {
            // Other errors may be caused by a newer version's files, which must be left alone.
            if !error.is_damaged_file() {
                return Err(error);
            }
            damage::mark_damaged(&files, &db_dir, &error.to_string());
            damage::set_aside(&files, dir, &db_dir)?;
            open()
        })?;
        db.pace = pace;
        snapshot::install::clean_leftovers(&files, dir)?;
        copy::clean_leftovers(&files, dir)?;
        split::clean_leftovers(&db)?;
        files.clean_leftovers(dir)?;
        db.load_inventory(dir)?;
        if !damage::all_damaged(dir)?.is_empty() {
            db.note_damage(None, "a file of the data store was damaged or missing");
        }
        Ok(Self { engine: Arc::new(Engine::new(db, dir, options, &config, pause)?) })
    }

    /// Returns the version of the store's format.
    pub fn format_version(&self) -> u32 {
        self.engine.db.format
    }

    /// Watches for the first damage that this process finds. The store must then be closed and
    /// reopened.
    pub fn watch_damage(&self) -> watch::Receiver<Option<String>> {
        self.engine.db.damage.subscribe()
    }

    /// Makes a panic of the store's thread a failure of the node that has these tasks.
    pub fn report_panics_to(&self, tasks: &tombolo_tasks::Tasks) {
        self.engine.buffers.tasks.report_to(tasks);
    }

    /// Returns a future that completes when the last clone of the store has been dropped, and its
    /// files are closed.
    pub fn closed(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut damage = self.engine.db.damage.subscribe();
        // The sender is dropped after `db`.
        async move { while damage.changed().await.is_ok() {} }
    }

    /// Assigns the store to `owner`, if it has no owner yet.
    ///
    /// # Errors
    /// [`StorageError::WrongOwner`] if it has another owner.
    #[expect(clippy::disallowed_methods, reason = "the key belongs to no shard")]
    pub fn claim(&self, owner: &str) -> Result<(), StorageError> {
        let db = &self.engine.db;
        let failed = |error| self.engine.error(None, &error);
        match db.get(STORE_OWNER_KEY).map_err(failed)? {
            Some(found) if found == owner.as_bytes() => Ok(()),
            Some(found) => Err(StorageError::WrongOwner {
                dir: self.engine.dir.clone(),
                found: String::from_utf8_lossy(&found).into_owned(),
                expected: owner.to_owned(),
            }),
            None => {
                let options = &db.write_options;
                db.put_opt(STORE_OWNER_KEY, owner, options).map_err(failed)?;
                self.flush()
            }
        }
    }

    /// Returns a shard; it is empty if nothing has been stored yet, or since it was dropped. The copy of an
    /// unfinished child is abandoned.
    ///
    /// # Errors
    /// If its data cannot be read.
    pub fn shard(&self, shard: ShardId) -> Result<ShardStore, StorageError> {
        if SHARD_IDS_MAX <= shard.0 {
            return Err(StorageError::UnknownShard { shard });
        }
        let mut shards = self.engine.shards.lock();
        if let Some(inner) = shards.get(&shard).and_then(Weak::upgrade) {
            return Ok(ShardStore { inner });
        }
        self.engine.abandon_copy(shard)?;
        let mut inner = Shard::load(Arc::clone(&self.engine), shard)?;
        if inner.view.get_mut().applied.is_none() {
            let open = shards.values().filter_map(Weak::upgrade);
            let catalog = open.max_by_key(|it| it.view.read().roster.version);
            inner.members_at_arrival = catalog.map(|it| it.view.read().members.clone());
        }
        let inner = Arc::new(inner);
        shards.insert(shard, Arc::downgrade(&inner));
        Ok(ShardStore { inner })
    }

    /// Makes everything applied so far durable. Blocks on disk I/O.
    ///
    /// # Errors
    /// If the data cannot be written.
    pub fn flush(&self) -> Result<(), StorageError> {
        let _hurry = self.engine.db.pace.hurry();
        self.flush_slowly()
    }

    /// Like [`flush`](Self::flush), but with pauses for the clients of a busy store (`pace.rs`).
    ///
    /// # Errors
    /// If the data cannot be written.
    pub fn flush_slowly(&self) -> Result<(), StorageError> {
        if Bug::UnflushedPurge.is_on() {
            return Ok(());
        }
        self.engine.buffers.write_back()?;
        let mut options = FlushOptions::new();
        options.set_wait(true);
        let flushed = self.engine.db.flush_opt(&options);
        flushed.map_err(|error| self.engine.error(None, &error))
    }

    /// Returns the position up to which a shard survives a crash. The Raft log may be purged up to
    /// there.
    ///
    /// # Errors
    /// If it cannot be read.
    #[expect(clippy::disallowed_methods, reason = "the buffer is not durable")]
    pub fn durable_position(&self, shard: ShardId) -> Result<Option<Position>, StorageError> {
        let mut options = ReadOptions::default();
        if !Bug::UnflushedPurge.is_on() {
            options.set_read_tier(ReadTier::Persisted);
        }
        let mut keys = Keys::new(shard);
        let value = self.engine.db.get_pinned_opt(keys.meta(Meta::Applied), &options);
        let value = value.map_err(|error| self.engine.error(Some(shard), &error))?;
        value.map(|value| Position::from_bytes(shard, &value)).transpose()
    }

    /// Returns the free space of the store's file system.
    ///
    /// # Errors
    /// If the file system returns an error.
    pub fn disk_free_bytes(&self) -> Result<u64, StorageError> {
        disk_free_bytes(&self.engine.dir)
    }

    /// Checks that `needed_bytes` can be written without using the reserved disk space.
    ///
    /// # Errors
    /// [`StorageError::InsufficientSpace`], or if the file system returns an error.
    pub fn check_free_space(&self, needed_bytes: u64) -> Result<(), StorageError> {
        let free_bytes = self.disk_free_bytes()?;
        if free_bytes < needed_bytes.saturating_add(self.engine.reserve_bytes) {
            return Err(StorageError::InsufficientSpace { needed_bytes, free_bytes });
        }
        Ok(())
    }

    /// Returns the store's directory.
    pub fn dir(&self) -> &Path {
        &self.engine.dir
    }
}

/// Options of table files that are created outside of RocksDB, to be ingested.
pub(crate) fn table_options(files: &Files) -> Options {
    let mut options = Options::default();
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_block_based_table_factory(&block_options(None));
    // Like the output of a compaction, because clients will soon read them. Encryption sets its own.
    options.set_env(&cached_env());
    files.configure(&mut options);
    options
}

fn block_options(cache: Option<&Cache>) -> BlockBasedOptions {
    let mut blocks = BlockBasedOptions::default();
    // RocksDB raises its default from time to time, and the previous version could not read the files
    // after a rollback.
    blocks.set_format_version(7);
    blocks.set_block_size(BLOCK_BYTES);
    blocks.set_bloom_filter(BLOOM_BITS_PER_KEY, false);
    match cache {
        Some(cache) => {
            blocks.set_block_cache(cache);
            // In the cache, so that memory does not depend on the number of files.
            blocks.set_cache_index_and_filter_blocks(true);
            blocks.set_cache_index_and_filter_blocks_with_high_priority(true);
            blocks.set_pin_l0_filter_and_index_blocks_in_cache(true);
            blocks.set_pin_top_level_index_and_filter(true);
        }
        None => blocks.disable_cache(),
    }
    // Partitioned, because the filter of a whole file may not fit into the cache. Each lookup of an
    // absent key would then read and verify all of it.
    blocks.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    blocks.set_partition_filters(true);
    blocks.set_metadata_block_size(BLOCK_BYTES);
    blocks
}

pub(crate) fn db_options(config: StoreConfig, files: &Files) -> Options {
    // With the defaults, purges and splits only take longer.
    let mut options =
        Options::default().get_options_from_string(OPTIONS_WITHOUT_SETTER).unwrap_or_default();
    options.set_max_manifest_file_size(MANIFEST_BYTES_MIN);
    options.create_if_missing(true);
    let cache = Cache::new_lru_cache(config.block_cache_bytes);
    options.set_block_based_table_factory(&block_options(Some(&cache)));
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_compression_options(WINDOW_BITS, UPPER_LZ4_LEVEL, 0, 0);
    options.set_bottommost_compression_options(WINDOW_BITS, LAST_LZ4_LEVEL, 0, 0, true);
    blobs::configure(&mut options, &cache);

    options.set_write_buffer_size(memtable_bytes(&config));
    options.set_max_write_buffer_number(3);
    options.set_target_file_size_base(32 << 20);
    options.set_max_bytes_for_level_base(BASE_LEVEL_BYTES);

    options.set_max_open_files(open_files_max().into());
    options.set_max_file_opening_threads(1);
    options.set_skip_stats_update_on_db_open(true);
    options.set_max_background_jobs(2);
    // A sync of the Raft log may have to wait for this much.
    options.set_bytes_per_sync(256 << 10);
    options.set_avoid_unnecessary_blocking_io(true);

    options.set_manifest_preallocation_size(64 << 10);
    options.set_keep_log_file_num(2);
    options.set_max_log_file_size(4 << 20);
    options.set_log_level(LogLevel::Warn);
    // For the hits and misses of the block cache, without reading clocks.
    options.enable_statistics();
    options.set_statistics_level(StatsLevel::ExceptHistogramOrTimers);
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
    files.configure(&mut options);
    options
}

/// The size of one memtable. Another one fills while it is flushed.
fn memtable_bytes(config: &StoreConfig) -> usize {
    (config.memtable_bytes / 2).max(MEMTABLE_BYTES_MIN)
}

/// Starts the two threads that flush and compact for the whole process, unless they run. At normal
/// priority, they would delay requests whenever they cannot pause (`pace.rs`).
fn start_threads(dir: &Path) -> Result<(), StorageError> {
    let mut env = Env::new().map_err(|error| StorageError::engine(None, &error))?;
    let started = tombolo_tasks::start_maintenance_threads(move || {
        env.set_high_priority_background_threads(1);
        env.set_low_priority_background_threads(1);
    });
    started.map_err(|source| StorageError::io(dir, source))
}

/// A quarter of the process's limit.
pub(crate) fn open_files_max() -> u16 {
    let limit = getrlimit(Resource::Nofile).current.and_then(|it| u16::try_from(it / 4).ok());
    limit.unwrap_or(u16::MAX).min(OPEN_FILES_MAX)
}

pub(crate) fn open_error(dir: &Path, error: &rocksdb::Error) -> StorageError {
    let message = error.to_string();
    if message.contains("/LOCK") && message.to_ascii_lowercase().contains("lock") {
        return StorageError::Locked { dir: dir.to_owned() };
    }
    StorageError::engine(None, error)
}

#[cfg(test)]
mod tests;
