//! Spreads flushes and compactions over time, so that a request waits for at most one short step of them.
//!
//! A low priority is not enough: a thread keeps its processor for a whole time slice, and the syncs of the
//! Raft log queue behind what it has written.
//!
//! Invariants:
//! * A job is slow only for a short time after a write to the store. So no failure can leave it slow, and an
//!   idle store works at full speed.
//! * A job that falls behind runs at full speed, long before RocksDB would delay writes.
//! * So does a job that other work waits for, such as a drop or a snapshot ([`Pace::hurry`]).

use std::{
    cell::Cell,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use rocksdb::{Options, properties};
use tombolo_encrypted_env::{BackgroundIo, before_background_io};

use crate::{Store, database::Database, pause::CompactionPause};

/// A job pauses when it has worked for this time.
const STEP: Duration = Duration::from_micros(200);
/// A longer step counts as this long. The first of a job includes the time since the previous job.
const STEP_MAX: Duration = Duration::from_millis(2);
/// A pause is this many times as long as its step. A step includes the waits for a processor and the disk.
const PAUSE_FACTOR: u32 = 4;
/// A busy store is written to every second.
const SLOW_FOR: Duration = Duration::from_millis(1500);
/// A flush is behind when the next memtable is this full.
const BEHIND_PERCENT: u64 = 50;
/// RocksDB compacts level 0 when it has 4 files, and delays writes at 20.
const BEHIND_LEVEL_0_FILES: u64 = 6;
const BEHIND_COMPACTION_BYTES: u64 = 512 << 20;

#[derive(Default)]
pub(crate) struct Pace {
    /// The size of a full memtable.
    memtable_bytes: u64,
    slow_flushes_until: Mutex<Option<Instant>>,
    slow_compactions_until: Mutex<Option<Instant>>,
    waiters: AtomicUsize,
}

/// Keeps all jobs at full speed until it is dropped.
pub(crate) struct Hurry<'a>(&'a Pace);

impl Drop for Hurry<'_> {
    fn drop(&mut self) {
        self.0.waiters.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Pace {
    /// Returns the pace of the database that will be opened with these options.
    pub(crate) fn of(
        options: &mut Options,
        memtable_bytes: usize,
        pause: CompactionPause,
    ) -> Arc<Self> {
        let pace = Arc::new(Self { memtable_bytes: memtable_bytes as u64, ..Self::default() });
        let shared = Arc::clone(&pace);
        before_background_io(options, move |io| {
            // A job that reads may have a lock that a client's read needs.
            if io == BackgroundIo::CompactionWrite {
                pause.wait();
            }
            if shared.is_slow(io) {
                end_step();
            }
        });
        pace
    }

    pub(crate) fn hurry(&self) -> Hurry<'_> {
        self.waiters.fetch_add(1, Ordering::Relaxed);
        Hurry(self)
    }

    fn is_slow(&self, io: BackgroundIo) -> bool {
        let until = match io {
            BackgroundIo::Flush => &self.slow_flushes_until,
            BackgroundIo::CompactionRead | BackgroundIo::CompactionWrite => {
                &self.slow_compactions_until
            }
        };
        self.waiters.load(Ordering::Relaxed) == 0
            && until.lock().is_some_and(|it| Instant::now() < it)
    }
}

/// Pauses if the calling thread has worked for a step since its last pause.
fn end_step() {
    thread_local!(static BEGUN: Cell<Option<Instant>> = const { Cell::new(None) });
    let worked = BEGUN.get().map_or(STEP, |begun| begun.elapsed());
    if STEP <= worked {
        thread::sleep(worked.min(STEP_MAX) * PAUSE_FACTOR);
        BEGUN.set(Some(Instant::now()));
    }
}

impl Database {
    /// Decides after a write which jobs may be slow.
    pub(crate) fn set_pace(&self) {
        let number = |name| self.property_int_value(name).ok().flatten().unwrap_or(0);
        let flushes_keep_up = number(properties::NUM_IMMUTABLE_MEM_TABLE) <= 1
            && self.memtable_percent() < BEHIND_PERCENT;
        let compactions_keep_up = self.level_0_files() < BEHIND_LEVEL_0_FILES
            && number(properties::ESTIMATE_PENDING_COMPACTION_BYTES) < BEHIND_COMPACTION_BYTES;
        let until = Instant::now() + SLOW_FOR;
        *self.pace.slow_flushes_until.lock() = flushes_keep_up.then_some(until);
        *self.pace.slow_compactions_until.lock() = compactions_keep_up.then_some(until);
    }

    pub(crate) fn level_0_files(&self) -> u64 {
        let files = self.property_value(properties::num_files_at_level(0));
        files.ok().flatten().and_then(|it| it.parse().ok()).unwrap_or(0)
    }

    fn memtable_percent(&self) -> u64 {
        let bytes = self.property_int_value(properties::CUR_SIZE_ACTIVE_MEM_TABLE).ok().flatten();
        bytes.unwrap_or(0) * 100 / self.pace.memtable_bytes.max(1)
    }
}

impl Store {
    /// Returns how full the memtable is. At 100, RocksDB flushes it.
    pub fn memtable_percent(&self) -> u64 {
        self.engine.db.memtable_percent()
    }
}

#[cfg(test)]
mod tests {
    use BackgroundIo::{CompactionRead, CompactionWrite, Flush};

    use super::*;
    use crate::{StoreConfig, engine::db_options, files::Files, testing::*};

    #[test]
    fn jobs_are_slow_after_a_write_unless_they_are_behind_or_awaited() {
        let dir = tempfile::tempdir().unwrap();
        let config = StoreConfig { memtable_bytes: 8 << 20, ..StoreConfig::default() };
        let store = Store::open(dir.path(), config).unwrap();
        let (shard, db) = (store.shard(SHARD).unwrap(), &store.engine.db);
        db.set_options(&[("disable_auto_compactions", "true")]).unwrap();
        let slow = || {
            [&db.pace.slow_flushes_until, &db.pace.slow_compactions_until]
                .map(|it| it.lock().is_some())
        };
        let write_back = |wall, bytes| {
            run_write(&shard, write(wall, vec![put("key", vec![0; bytes])]));
            store.engine.buffers.write_back().unwrap();
        };

        write_back(1, 10);
        assert_eq!(slow(), [true, true]);
        for wall in 2..14 {
            write_back(wall, 100 << 10);
        }
        assert_eq!(slow(), [false, true], "{} percent", store.memtable_percent());
        for wall in 14..14 + BEHIND_LEVEL_0_FILES {
            store.flush().unwrap();
            write_back(wall, 10);
        }
        assert_eq!(slow(), [true, false]);

        let pace = Pace::default();
        *pace.slow_flushes_until.lock() = Some(Instant::now() + Duration::from_hours(1));
        *pace.slow_compactions_until.lock() = Some(Instant::now());
        let hurry = pace.hurry();
        assert!(!pace.is_slow(Flush));
        drop(hurry);
        assert!(pace.is_slow(Flush) && !pace.is_slow(CompactionRead));
    }

    #[test]
    fn jobs_can_pause_after_every_few_blocks_that_they_read_or_write() {
        const BYTES: usize = 2 << 20;
        let dir = tempfile::tempdir().unwrap();
        // The verification of a flush would leave all blocks in the cache.
        let config = StoreConfig { block_cache_bytes: 1, ..StoreConfig::default() };
        let mut options = db_options(config, &Files::new(dir.path(), None));
        let calls = Arc::<Mutex<Vec<BackgroundIo>>>::default();
        let noted = Arc::clone(&calls);
        before_background_io(&mut options, move |io| noted.lock().push(io));
        let db = rocksdb::DB::open(&options, dir.path()).unwrap();

        for _ in 0..2 {
            for number in 0..2048u32 {
                db.put(number.to_be_bytes(), incompressible(number, 1024)).unwrap();
            }
            db.flush().unwrap();
        }
        db.compact_range(None::<&[u8]>, None::<&[u8]>);

        for io in [Flush, CompactionRead, CompactionWrite] {
            let count = calls.lock().iter().filter(|it| **it == io).count();
            assert!(BYTES / (64 << 10) <= count, "{io:?}: {count}");
        }
    }
}
