//! Counters of the log.

use std::{
    fmt,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tombolo_metrics::{Collector, DescriptorEncoder, Exposition, Histogram};

use crate::RaftLog;

/// Upper bounds in seconds, from a disk with a protected cache to one that hangs.
const SYNC_BUCKETS: [f64; 14] =
    [0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0];

/// A snapshot of the log's counters. Totals count from the opening of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogMetrics {
    /// Completed `fdatasync` calls for batches.
    pub syncs: u64,
    /// The time that writing and syncing these batches took.
    pub sync_time: Duration,
    /// Bytes written.
    pub bytes: u64,
    /// Live entries copied so that an old segment could be recycled.
    pub moved_entries: u64,
    /// Current number of segments with live data.
    pub segments: u64,
    /// Segments recycled or deleted.
    pub recycled_segments: u64,
    /// Size of all segment files, including spares.
    pub disk_bytes: u64,
    /// Current size of the cached entries.
    pub cache_bytes: u64,
    /// The places where synced data was damaged or missing when the log was opened.
    pub damaged_places: u64,
    /// Duration of the write in progress; zero if there is none. An unresponsive disk causes no
    /// error, only growth of this value.
    pub write_age: Duration,
}

impl Collector for RaftLog {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let log = self.metrics();
        let mut out = Exposition(encoder);
        out.counter("tombolo_raft_log_syncs_total", "Syncs of the Raft log to disk", log.syncs)?;
        out.metric(
            "tombolo_raft_log_sync_duration_seconds",
            "Time to write a batch to the Raft log and sync it",
            &self.inner.shared.metrics.sync_durations.0,
        )?;
        out.counter(
            "tombolo_raft_log_written_bytes_total",
            "Bytes appended to the Raft log",
            log.bytes,
        )?;
        out.counter(
            "tombolo_raft_log_damaged_total",
            "Damaged places that the node found in its Raft log when it started",
            log.damaged_places,
        )?;
        out.gauge(
            "tombolo_raft_log_write_age_seconds",
            "Age of the Raft log write in progress; 0 if there is none. Grows while a disk hangs",
            log.write_age.as_secs_f64(),
        )?;
        out.gauge(
            "tombolo_raft_log_disk_bytes",
            "Size of the Raft log's files, including spare ones",
            log.disk_bytes,
        )
    }
}

#[derive(Debug, Default)]
pub(crate) struct Counters {
    writing_since: Mutex<Option<Instant>>,
    sync_durations: SyncDurations,
    pub(crate) syncs: AtomicU64,
    sync_micros: AtomicU64,
    pub(crate) bytes: AtomicU64,
    pub(crate) moved_entries: AtomicU64,
    pub(crate) recycled_segments: AtomicU64,
}

#[derive(Debug)]
struct SyncDurations(Histogram);

impl Default for SyncDurations {
    fn default() -> Self {
        Self(Histogram::new(SYNC_BUCKETS))
    }
}

pub(crate) fn add(counter: &AtomicU64, amount: u64) {
    counter.fetch_add(amount, Ordering::Relaxed);
}

impl Counters {
    /// Records the start of a disk write, or its end with `None`.
    pub(crate) fn writing(&self, since: Option<Instant>) {
        *self.writing_since.lock() = since;
    }

    /// Records the end of a disk write that has synced a batch.
    pub(crate) fn synced(&self) {
        let since = self.writing_since.lock().take();
        let duration = since.map_or(Duration::ZERO, |since| since.elapsed());
        self.sync_durations.0.observe(duration.as_secs_f64());
        add(&self.sync_micros, duration.as_micros().try_into().unwrap_or(u64::MAX));
        add(&self.syncs, 1);
    }

    pub(crate) fn sync_time(&self) -> Duration {
        Duration::from_micros(self.sync_micros.load(Ordering::Relaxed))
    }

    pub(crate) fn write_age(&self) -> Duration {
        self.writing_since.lock().map_or(Duration::ZERO, |since| since.elapsed())
    }
}
