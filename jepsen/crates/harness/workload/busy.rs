//! Runs with `--busy`: so many writes that followers apply them lazily.
//!
//! A follower stops doing so for two seconds after a read. So clients read only in short bursts, which
//! begin on followers that are behind.

use crate::cluster::Cluster;
use crate::recorder::Recorder;
use futures::future::join_all;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tombolo_jepsen_history::History;

/// Operations per second of all clients, if none had to wait for a reply.
pub(super) const RATE: u64 = 3000;
/// The pause after an error. Each indeterminate write of a key multiplies the work of the checker.
pub(super) const ERROR_PAUSE: Duration = Duration::from_millis(500);
const CYCLE_MS: u64 = 4000;
const BURST_MS: u64 = 300;

const METRIC: &str = "tombolo_raft_deferred_commits_total";
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The name of an increase of the metric in the history.
const DEFERRED: &str = "deferred-commits";
/// Minimum increase in each region for a meaningful run.
const DEFERRED_MIN: f64 = 200.0;

pub(super) fn may_read(recorder: &Recorder) -> bool {
    recorder.elapsed_ms() % CYCLE_MS < BURST_MS
}

/// Records how often each node postpones applying, until `stop` is cancelled.
pub(super) async fn sample(
    cluster: Arc<Cluster>,
    recorder: Arc<Recorder>,
    stop: CancellationToken,
) {
    let (cluster, recorder) = (&cluster, &recorder);
    let samplers = cluster.layout.nodes.iter().map(|node| async move {
        let mut last = None;
        loop {
            // A restart resets the metric.
            if let Ok(Ok(total)) =
                timeout(SAMPLE_INTERVAL, cluster.metric(&node.name, METRIC)).await
                && let Some(before) = last.replace(total).filter(|before| *before < total)
            {
                recorder.record_fault(DEFERRED, json!({ &node.region: total - before }));
            }
            sleep(SAMPLE_INTERVAL).await;
        }
    });
    stop.run_until_cancelled(join_all(samplers)).await;
}

/// How often the followers of a region have postponed applying, and whether that is enough.
pub(crate) fn deferred_in(history: &History, region: &str) -> (f64, bool) {
    let samples = history.events.iter().filter(|event| event.f == DEFERRED);
    let count =
        samples.filter_map(|event| event.value[region].as_f64()).fold(0.0, |sum, it| sum + it);
    (count, DEFERRED_MIN <= count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_region_must_have_applied_lazily() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let recorder = Recorder::create(file.path()).unwrap();
        for region in ["us", "eu", "us"] {
            recorder.record_fault(DEFERRED, json!({ region: DEFERRED_MIN / 2.0 }));
        }
        let history = recorder.history().unwrap();
        assert_eq!(["us", "eu", "ap"].map(|it| deferred_in(&history, it).1), [true, false, false]);
    }
}
