//! The buffers of the open shards of a node, and the thread that writes them back.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
        mpsc::{Receiver, SyncSender, sync_channel},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use parking_lot::{Mutex, RwLock};
use tombolo_core::ShardId;
use tombolo_tasks::Tasks;

use super::{Pairs, cache::RecordCache};
use crate::{StorageError, StoreConfig, database::Database, split::NamedRules};

/// The size at which a buffer is written back, if the node has memory for it. Larger batches are no
/// faster.
const FULL_BYTES_MAX: usize = 1 << 20;
/// A shard may need this many times that size: twice for the frozen part, twice for the new one. Each
/// can exceed that by one run.
const FULL_SIZES_PER_SHARD: usize = 4;
/// The time after which every buffer is written back.
const INTERVAL: Duration = Duration::from_secs(1);

/// Dropping it writes everything back.
pub(crate) struct Buffers {
    db: Arc<Database>,
    cache: Arc<RecordCache>,
    shared: Arc<Shared>,
    wake: SyncSender<()>,
    pub(crate) tasks: Tasks,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    /// The memory for all buffers.
    bytes_max: usize,
    /// The buffer of a closed shard stays until it is written back, so that a shard never has two.
    shards: Mutex<BTreeMap<ShardId, Arc<Pairs>>>,
    is_closed: AtomicBool,
}

impl Buffers {
    pub(crate) fn start(db: Arc<Database>, config: &StoreConfig) -> io::Result<Self> {
        let shared = Arc::new(Shared { bytes_max: config.write_back_bytes, ..Shared::default() });
        let (wake, woken) = sync_channel(1);
        let owned = Arc::clone(&shared);
        let tasks = Tasks::default();
        let thread = Some(tasks.spawn_thread("write-back", move || owned.run(&woken))?);
        let cache = Arc::new(RecordCache::new(config.record_cache_bytes));
        Ok(Self { db, cache, shared, wake, tasks, thread })
    }

    /// Returns the pairs of a shard.
    pub(crate) fn of(&self, shard: ShardId) -> Arc<Pairs> {
        let mut shards = self.shared.shards.lock();
        let pairs = Arc::clone(shards.entry(shard).or_insert_with(|| {
            Arc::new(Pairs {
                shard,
                is_dropped: AtomicBool::default(),
                replacements: 0.into(),
                db: Arc::clone(&self.db),
                cache: Arc::clone(&self.cache),
                layers: RwLock::default(),
                writing: Mutex::default(),
                named_rules: NamedRules::default(),
                full_bytes: AtomicUsize::default(),
                wake: self.wake.clone(),
            })
        }));
        self.shared.divide_memory(&mut shards);
        pairs
    }

    /// Makes the present pairs of a shard unusable. Nobody may write or open the shard meanwhile.
    pub(crate) fn discard(&self, shard: ShardId) {
        // Even a closed shard may have records in the cache.
        self.of(shard).discard();
        self.shared.shards.lock().remove(&shard);
    }

    /// Writes back everything that was applied before the call.
    pub(crate) fn write_back(&self) -> Result<(), StorageError> {
        self.shared.write_back(|_| true)
    }

    /// Returns the size of what is not being written back yet.
    pub(crate) fn buffered_bytes(&self) -> u64 {
        self.shared.shards.lock().values().map(|it| it.layers.read().new_bytes() as u64).sum()
    }

    pub(crate) fn cached_bytes(&self) -> u64 {
        self.cache.bytes()
    }
}

impl Drop for Buffers {
    fn drop(&mut self) {
        self.shared.is_closed.store(true, Ordering::Release);
        // Fails if the thread has been woken already.
        let _ = self.wake.try_send(());
        // The thread has already reported its panic.
        let _ = self.thread.take().map(JoinHandle::join);
        if let Err(error) = self.write_back() {
            tracing::warn!(%error, "the final write-back failed; the next start replays the log");
        }
    }
}

impl Shared {
    /// Removes the buffers of closed shards, and gives each of the others an equal part.
    fn divide_memory(&self, shards: &mut BTreeMap<ShardId, Arc<Pairs>>) {
        shards.retain(|_, pairs| {
            Arc::get_mut(pairs)
                .is_none_or(|it| !it.layers.get_mut().is_empty() || it.writing.get_mut().is_some())
        });
        let part = self.bytes_max / FULL_SIZES_PER_SHARD / shards.len().max(1);
        for pairs in shards.values() {
            pairs.full_bytes.store(part.min(FULL_BYTES_MAX), Ordering::Relaxed);
        }
    }

    fn write_back(&self, is_due: impl Fn(&Pairs) -> bool) -> Result<(), StorageError> {
        let shards: Vec<Arc<Pairs>> = self.shards.lock().values().cloned().collect();
        shards.iter().filter(|pairs| is_due(pairs)).try_for_each(|pairs| pairs.write_back())
    }

    /// The main function of the thread. An error is not final: a run that finds its buffer overfull
    /// tries again, and returns it.
    fn run(&self, woken: &Receiver<()>) {
        let (mut due_at, mut has_failed) = (Instant::now() + INTERVAL, false);
        loop {
            let _ = woken.recv_timeout(due_at.saturating_duration_since(Instant::now()));
            if self.is_closed.load(Ordering::Acquire) {
                return;
            }
            let are_all_due = due_at <= Instant::now();
            if are_all_due {
                due_at = Instant::now() + INTERVAL;
                self.divide_memory(&mut self.shards.lock());
            }
            let result = self.write_back(|pairs| are_all_due || pairs.is_full());
            if let Err(error) = &result
                && !has_failed
            {
                tracing::warn!(%error, "cannot write to the data store; trying again");
            }
            has_failed = result.is_err();
        }
    }
}
