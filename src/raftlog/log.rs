//! Opens, shares and closes the log.
//!
//! [`RaftLog`] and every [`Group`] share one `Inner`; the threads share `Shared`. The log closes
//! when the last handle is dropped or [`RaftLog::close`] is called. The directory stays locked
//! until the threads have ended.

use std::{
    collections::BTreeMap,
    fmt,
    fs::File,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use parking_lot::{Mutex, RwLock};
use tombolo_encryption::Keyring;

use crate::{
    LogErasure, LogError, LogMetrics,
    cache::Cache,
    encryption::entry_overhead,
    frame::{HEADER_BYTES, STATE_BYTES},
    group::{Group, GroupCell, GroupData},
    helper::{self, Helper},
    metrics::Counters,
    queue::{Job, Queue},
    recovery::{self, Recovery},
    segment::SegmentFile,
    types::Identity,
    watermark::{MAX_GROUPS, Watermark},
    writer::Writer,
};

/// Maximum size of an entry's payload. An entry that does not fit into a segment gets a larger one.
pub const MAX_ENTRY_BYTES: u64 = 16 * 1024 * 1024;

/// If the current write has taken longer than this, closing does not wait for it.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const MIN_SEGMENT_BYTES: u64 = 64 * 1024;
const MAX_SEGMENT_BYTES: u64 = 1024 * 1024 * 1024;

/// Settings of the log. All may change between starts; existing segments keep their size.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Size of a segment file, 64 KiB to 1 GiB.
    pub segment_bytes: u64,
    /// Memory for cached entries of all groups. Entries that are not durable yet are kept in any
    /// case.
    pub cache_bytes: u64,
    /// Maximum number of unused segment files kept for reuse. One is created ahead, as soon as the
    /// log fills an eighth of its first segment; the others are recycled. With 0, segments are
    /// created on demand.
    pub spare_segments: usize,
}

impl Config {
    fn validate(&self) -> Result<(), LogError> {
        if !(MIN_SEGMENT_BYTES..=MAX_SEGMENT_BYTES).contains(&self.segment_bytes) {
            let reason = format!(
                "segment_bytes is {}, but must be from {MIN_SEGMENT_BYTES} to {MAX_SEGMENT_BYTES}",
                self.segment_bytes
            );
            return Err(LogError::InvalidConfig { reason });
        }
        Ok(())
    }

    /// The number of groups whose states fit into half a segment.
    fn max_groups(&self) -> usize {
        let fit = self.segment_bytes / 2 / (HEADER_BYTES + STATE_BYTES) as u64;
        usize::try_from(fit).unwrap_or(MAX_GROUPS).min(MAX_GROUPS)
    }
}

/// State shared by the threads and the handles.
pub(crate) struct Shared {
    pub(crate) dir: PathBuf,
    pub(crate) config: Config,
    pub(crate) log_id: u64,
    pub(crate) max_entry_bytes: u64,
    pub(crate) keyring: Option<Keyring>,
    /// The size of an entry's frame, without the payload.
    pub(crate) entry_overhead: usize,
    /// Why the last evacuation has failed, until a renewal reports it.
    pub(crate) evacuation_error: Mutex<Option<LogError>>,
    pub(crate) queue: Queue,
    pub(crate) segments: RwLock<BTreeMap<u32, Arc<SegmentFile>>>,
    pub(crate) cache: Cache,
    pub(crate) watermark: Watermark,
    pub(crate) helper: Helper,
    pub(crate) metrics: Counters,
    damaged_places: u64,
    groups: RwLock<BTreeMap<u64, Arc<GroupCell>>>,
    hooks: Mutex<Hooks>,
    /// For tests: blocks the next write, like an unresponsive disk.
    writes_blocked: AtomicBool,
    #[cfg(test)]
    pub(crate) faults: crate::failure_tests::Faults,
}

type FailureHook = Box<dyn Fn(&str) + Send + Sync>;

#[derive(Default)]
struct Hooks {
    waiting: Vec<FailureHook>,
    reported: Option<String>,
}

impl Shared {
    pub(crate) fn cells(&self) -> Vec<Arc<GroupCell>> {
        self.groups.read().values().cloned().collect()
    }

    pub(crate) fn cell(&self, group: u64) -> Option<Arc<GroupCell>> {
        self.groups.read().get(&group).cloned()
    }

    pub(crate) fn wait_while_blocked(&self) {
        while self.writes_blocked.load(Ordering::Acquire) {
            thread::sleep(Duration::from_millis(5));
        }
    }

    /// Runs the failure hooks once.
    pub(crate) fn report_failure(&self, reason: &str) {
        let waiting = {
            let mut hooks = self.hooks.lock();
            hooks.reported = Some(reason.to_owned());
            std::mem::take(&mut hooks.waiting)
        };
        for hook in waiting {
            hook(reason);
        }
    }
}

/// State shared by the handles; dropping the last one closes the log.
pub(crate) struct Inner {
    pub(crate) shared: Arc<Shared>,
    pub(crate) max_groups: usize,
    /// The erasure that [`RaftLog::renew`] waits for.
    pub(crate) renewal: Mutex<Option<LogErasure>>,
    threads: Mutex<Option<Threads>>,
}

struct Threads {
    writer: JoinHandle<()>,
    helper: JoinHandle<()>,
}

/// The Raft log of a node. Cheap to clone.
#[derive(Clone)]
pub struct RaftLog {
    pub(crate) inner: Arc<Inner>,
}

impl fmt::Debug for RaftLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RaftLog").field("dir", &self.inner.shared.dir).finish_non_exhaustive()
    }
}

impl RaftLog {
    /// Opens or creates the log in `dir`, and starts its threads.
    ///
    /// Reads and verifies the whole log. Everything that [`Group::state`] returns afterwards is
    /// durable. After damage, a group may have holes ([`Group::hole_from`]) or be in doubt
    /// ([`Group::claim`]). Fails if the extent of a loss is unknown; the error contains the remedy.
    pub fn open(dir: &Path, config: Config) -> Result<(Self, Recovery), LogError> {
        Self::open_with_keyring(dir, config, None)
    }

    /// Like [`open`](Self::open), but with a keyring the payloads are encrypted. A log stays encrypted or
    /// plain as it was created: opening it in the other way fails, and changes nothing.
    pub fn open_with_keyring(
        dir: &Path,
        config: Config,
        keyring: Option<Keyring>,
    ) -> Result<(Self, Recovery), LogError> {
        config.validate()?;
        let lock = recovery::lock_dir(dir)?;
        let recovered = recovery::recover(dir, &config, keyring.as_ref())?;
        let max_groups = config.max_groups();
        if recovered.groups.len() > max_groups {
            let reason = format!(
                "segment_bytes {} has room for {max_groups} groups, but the log has {}",
                config.segment_bytes,
                recovered.groups.len()
            );
            return Err(LogError::InvalidConfig { reason });
        }
        let queue = Queue::default();
        for (&group, data) in &recovered.groups {
            // Only the watermark has this vote.
            if let Some(vote) = data.vote.filter(|_| recovered.states[&group].vote != data.vote) {
                queue.push(Job::Vote { group, vote, done: Box::new(drop) })?;
            }
        }
        let groups = recovered.groups.into_iter().map(|(id, data)| {
            (id, Arc::new(GroupCell { id, over_limit: false, data: Mutex::new(data) }))
        });
        let shared = Arc::new(Shared {
            dir: dir.to_owned(),
            max_entry_bytes: MAX_ENTRY_BYTES.min(config.segment_bytes / 4),
            cache: Cache::new(config.cache_bytes),
            config,
            log_id: recovered.log_id,
            entry_overhead: entry_overhead(keyring.as_ref()),
            keyring,
            evacuation_error: Mutex::default(),
            queue,
            segments: RwLock::new(recovered.segments),
            watermark: recovered.watermark,
            helper: Helper::new(recovered.spares, recovered.next_spare),
            metrics: Counters::default(),
            damaged_places: recovered.report.damaged_places,
            groups: RwLock::new(groups.collect()),
            hooks: Mutex::default(),
            writes_blocked: AtomicBool::new(false),
            #[cfg(test)]
            faults: crate::failure_tests::Faults::default(),
        });
        let head = recovered.head;
        let writer = Writer::new(
            Arc::clone(&shared),
            head,
            recovered.offset,
            recovered.states,
            recovered.pins,
        );
        let threads = start_threads(&shared, writer, lock)?;
        let (renewal, threads) = (Mutex::default(), Mutex::new(Some(threads)));
        let inner = Inner { shared, max_groups, renewal, threads };
        Ok((Self { inner: Arc::new(inner) }, recovered.report))
    }

    /// Returns the handle of a group. Writes nothing.
    pub fn group(&self, group: u64) -> Group {
        let inner = Arc::clone(&self.inner);
        let known = self.inner.shared.cell(group);
        let cell = known.unwrap_or_else(|| {
            let mut groups = self.inner.shared.groups.write();
            let over_limit = !groups.contains_key(&group) && groups.len() >= self.inner.max_groups;
            let new = || {
                Arc::new(GroupCell {
                    id: group,
                    over_limit,
                    data: Mutex::new(GroupData::default()),
                })
            };
            if over_limit { new() } else { Arc::clone(groups.entry(group).or_insert_with(new)) }
        });
        Group { inner, cell }
    }

    /// The ids of all groups that have data or a handle, in ascending order.
    pub fn groups(&self) -> Vec<u64> {
        self.inner.shared.groups.read().keys().copied().collect()
    }

    /// The owner of this directory; `None` before the first start has set it.
    pub fn identity(&self) -> Option<Identity> {
        self.inner.shared.watermark.content().identity
    }

    /// The owner of the log in `dir`, if it has one and is readable. The log may be open elsewhere.
    pub fn identity_in(dir: &Path) -> Option<Identity> {
        Watermark::open(dir).ok()?.content().identity
    }

    /// Sets the owner of this directory, durably. Later, only the incarnation may change, and only
    /// increase; any other difference means that the directory belongs to another node.
    pub fn set_identity(&self, identity: Identity) -> Result<(), LogError> {
        if let Some(found) = self.identity() {
            if found == identity {
                return Ok(());
            }
            let same = Identity { incarnation: identity.incarnation, ..found.clone() } == identity;
            if !same || identity.incarnation < found.incarnation {
                return Err(LogError::IdentityMismatch {
                    found: Box::new(found),
                    wanted: Box::new(identity),
                });
            }
        }
        self.inner.shared.watermark.set_identity(identity)
    }

    /// Gives this directory to the same node of another cluster, durably. Does nothing if it has no owner.
    pub fn set_cluster(&self, cluster_id: String) -> Result<(), LogError> {
        let Some(found) = self.identity() else { return Ok(()) };
        self.inner.shared.watermark.set_identity(Identity { cluster_id, ..found })
    }

    pub fn metrics(&self) -> LogMetrics {
        let shared = &self.inner.shared;
        let segments = shared.segments.read();
        let live_bytes: u64 = segments.values().map(|segment| segment.capacity).sum();
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        LogMetrics {
            syncs: count(&shared.metrics.syncs),
            bytes: count(&shared.metrics.bytes),
            moved_entries: count(&shared.metrics.moved_entries),
            segments: segments.len() as u64,
            recycled_segments: count(&shared.metrics.recycled_segments),
            disk_bytes: live_bytes + shared.helper.idle_bytes(shared.config.segment_bytes),
            cache_bytes: shared.cache.bytes(),
            damaged_places: shared.damaged_places,
            write_age: shared.metrics.write_age(),
            sync_time: shared.metrics.sync_time(),
        }
    }

    /// The reason of a failed write or sync. The process must then stop, because it is unknown
    /// whether pending data is durable.
    pub fn failed(&self) -> Option<String> {
        self.inner.shared.queue.failed()
    }

    /// Registers a hook that is called once if the log fails, after all waiting callbacks;
    /// immediately if it has already failed.
    pub fn on_failure(&self, hook: Box<dyn Fn(&str) + Send + Sync>) {
        let mut hooks = self.inner.shared.hooks.lock();
        match hooks.reported.clone() {
            Some(reason) => {
                drop(hooks);
                hook(&reason);
            }
            None => hooks.waiting.push(hook),
        }
    }

    /// Writes everything queued, updates the watermark, ends the threads and unlocks the directory.
    /// The handles can still read, but reject changes. Returns without waiting if called from a
    /// callback.
    pub fn close(&self) {
        self.inner.close();
    }

    /// For tests: blocks or unblocks the next write, like an unresponsive disk.
    #[cfg(feature = "testing")]
    pub fn block_writes(&self, blocked: bool) {
        self.inner.shared.writes_blocked.store(blocked, Ordering::Release);
    }

    #[cfg(test)]
    pub(crate) fn faults(&self) -> &crate::failure_tests::Faults {
        &self.inner.shared.faults
    }
}

impl Inner {
    fn close(&self) {
        self.shared.queue.close();
        self.shared.writes_blocked.store(false, Ordering::Release);
        let Some(threads) = self.threads.lock().take() else { return };
        let is_writer = threads.writer.thread().id() == thread::current().id();
        // An unresponsive disk must not prevent the process from ending.
        if is_writer || CLOSE_TIMEOUT < self.shared.metrics.write_age() {
            return;
        }
        // The thread has already reported its panic.
        let _ = threads.writer.join();
        let _ = threads.helper.join();
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.close();
    }
}

fn start_threads(shared: &Arc<Shared>, writer: Writer, lock: File) -> Result<Threads, LogError> {
    let failed = LogError::io("start a thread for", &shared.dir);
    let spawn = || {
        let helper = {
            let shared = Arc::clone(shared);
            thread::Builder::new().name("raftlog-helper".to_owned()).spawn(move || {
                if catch_unwind(AssertUnwindSafe(|| helper::run(&shared))).is_err() {
                    shared.queue.fail("the helper thread panicked".to_owned());
                }
                drop(lock);
            })?
        };
        let stop = StopHelper(Arc::clone(shared));
        let writer = thread::Builder::new().name("raftlog".to_owned()).spawn(move || {
            let _stop = stop;
            writer.run();
        })?;
        Ok(Threads { writer, helper })
    };
    spawn().map_err(failed)
}

/// Stops the helper thread when the writer ends, even by a panic.
struct StopHelper(Arc<Shared>);

impl Drop for StopHelper {
    fn drop(&mut self) {
        self.0.helper.stop();
    }
}
