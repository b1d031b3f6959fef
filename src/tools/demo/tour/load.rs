//! Background writers, which record every acknowledged write.
//!
//! Every write has its own key, so the expected result does not depend on the order of writes. A
//! write that was not acknowledged may or may not have been applied.
//!
//! Invariant: stopping waits for the writes in flight, so that every acknowledgement is recorded.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tombolo_client::Keyspace;

/// Pause between writes, because the tour tests faults and not throughput.
const WRITE_PAUSE: Duration = Duration::from_millis(20);
/// Deadline of one write, including retries.
const WRITE_DEADLINE: Duration = Duration::from_secs(3);

/// Running writers.
pub(crate) struct Load {
    stop: CancellationToken,
    writers: JoinSet<Report>,
    /// Number of acknowledged writes per writer.
    progress: Arc<[AtomicU64]>,
}

/// The combined result of all writers.
#[derive(Debug, Default)]
pub(crate) struct Report {
    /// Key and value of every acknowledged write.
    pub(crate) acknowledged: BTreeMap<String, String>,
    /// Writes that failed or timed out.
    pub(crate) not_acknowledged: u64,
    /// The longest time between two acknowledgements of one writer.
    pub(crate) longest_gap: Duration,
}

impl Load {
    /// Starts `writers` writers, whose keys begin with `prefix`.
    pub(crate) fn start(keys: &Keyspace, prefix: &str, writers: usize) -> Self {
        let stop = CancellationToken::new();
        let progress: Arc<[AtomicU64]> = (0..writers).map(|_| AtomicU64::new(0)).collect();
        let mut tasks = JoinSet::new();
        for writer in 0..writers {
            let prefix = format!("{prefix}/{writer}");
            let (keys, stop, progress) = (keys.clone(), stop.clone(), Arc::clone(&progress));
            tasks.spawn(async move { write(&keys, &prefix, &stop, &progress[writer]).await });
        }
        Self { stop, writers: tasks, progress }
    }

    /// Returns the number of acknowledged writes per writer.
    pub(crate) fn progress(&self) -> Vec<u64> {
        self.progress.iter().map(|count| count.load(Ordering::Relaxed)).collect()
    }

    /// Stops the writers after their current write, and returns the combined result.
    ///
    /// # Errors
    /// A writer panicked.
    pub(crate) async fn finish(mut self) -> anyhow::Result<Report> {
        self.stop.cancel();
        let mut total = Report::default();
        while let Some(report) = self.writers.join_next().await {
            let report = report?;
            total.acknowledged.extend(report.acknowledged);
            total.not_acknowledged += report.not_acknowledged;
            total.longest_gap = total.longest_gap.max(report.longest_gap);
        }
        Ok(total)
    }
}

async fn write(
    keys: &Keyspace,
    prefix: &str,
    stop: &CancellationToken,
    progress: &AtomicU64,
) -> Report {
    let mut report = Report::default();
    let mut last = Instant::now();
    for number in 0u64.. {
        if stop.is_cancelled() {
            break;
        }
        let (key, value) = (format!("{prefix}/{number:06}"), format!("value {number}"));
        match keys.put(&key, &value).deadline(WRITE_DEADLINE).await {
            Ok(_) => {
                report.longest_gap = report.longest_gap.max(last.elapsed());
                last = Instant::now();
                report.acknowledged.insert(key, value);
                progress.fetch_add(1, Ordering::Relaxed);
            }
            Err(error) => {
                tracing::debug!(%error, key, "a write under load was not acknowledged");
                report.not_acknowledged += 1;
            }
        }
        stop.run_until_cancelled(tokio::time::sleep(WRITE_PAUSE)).await;
    }
    report
}
