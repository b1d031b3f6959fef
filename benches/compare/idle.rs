//! Waits until servers have finished their background work, so that it neither slows the next
//! measurement nor is missing from the cost of the last one.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::servers::Servers;
use crate::usage;
use crate::{counters, progress};

/// The shortest time for which servers must be quiet. The kernel reports CPU time in steps of 10 ms.
pub(crate) const MOMENT: Duration = Duration::from_millis(250);
/// Enough for the last flush, if `storage.flush_interval` is a second.
pub(crate) const FLUSHED: Duration = Duration::from_secs(2);
/// Servers that were quiet for so long have trimmed their logs, which they do every 5 s, and have
/// started the compactions that do not wait for a quiet minute.
pub(crate) const SETTLED: Duration = Duration::from_secs(12);
const TIMEOUT: Duration = Duration::from_secs(300);
/// The share of a processor that idle servers may use together, and what each shard adds to it.
const IDLE_SHARE: f64 = 0.15;
const IDLE_SHARE_OF_SHARD: f64 = 0.006;
const BACKGROUND_JOBS: [&str; 2] =
    ["tombolo_rocksdb_running_compactions", "tombolo_rocksdb_running_flushes"];

/// A time, and the servers' CPU time until then in microseconds.
type Sample = (Instant, u64);

/// Waits until the servers have used little CPU time for `quiet`, and no flush or compaction runs.
/// Gives up after a while.
///
/// # Errors
/// If a server ends meanwhile.
pub(crate) async fn wait(servers: &Servers, quiet: Duration) -> anyhow::Result<()> {
    let share_max = IDLE_SHARE + IDLE_SHARE_OF_SHARD * f64::from(servers.shards);
    let (pids, deadline) = (servers.pids(), Instant::now() + TIMEOUT);
    let mut samples = Vec::new();
    while Instant::now() < deadline {
        samples.push((Instant::now(), usage::of_processes(&pids)?.cpu_us));
        let is_quiet = recent_share(&samples, quiet).is_some_and(|share| share < share_max);
        // A job that waits for the disk uses no CPU time.
        if is_quiet && !has_background_jobs(servers).await {
            return Ok(());
        }
        sleep(MOMENT).await;
    }
    progress::note("the servers are still busy with what was written");
    Ok(())
}

/// Runs `work`, then waits as [`wait`] does. Returns its result, and the servers' CPU time for both in
/// microseconds.
///
/// # Errors
/// If `work` fails, or a server ends meanwhile.
pub(crate) async fn cpu_until_idle<T>(
    servers: &Servers,
    quiet: Duration,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<(T, u64)> {
    let pids = servers.pids();
    let before = usage::of_processes(&pids)?.cpu_us;
    let result = work.await?;
    wait(servers, quiet).await?;
    Ok((result, usage::of_processes(&pids)?.cpu_us.saturating_sub(before)))
}

/// The share of a processor used in the last `period`; `None` if the samples cover less time.
fn recent_share(samples: &[Sample], period: Duration) -> Option<f64> {
    let &(now, used) = samples.last()?;
    let &(then, used_then) = samples.iter().rfind(|(time, _)| now - *time >= period)?;
    Some(Duration::from_micros(used.saturating_sub(used_then)).div_duration_f64(now - then))
}

/// Whether a flush or a compaction runs. A node that does not reply counts as busy.
pub(crate) async fn has_background_jobs(servers: &Servers) -> bool {
    let Ok(metrics) = servers.metrics().await else { return true };
    BACKGROUND_JOBS.iter().any(|name| counters::sum(&metrics, name, "").is_some_and(|it| it > 0.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_period_counts() {
        let start = Instant::now();
        let samples = [(0, 0), (1, 2_000_000), (2, 2_500_000), (3, 2_500_000)]
            .map(|(seconds, cpu_us)| (start + Duration::from_secs(seconds), cpu_us));

        let shares = [1, 2, 4].map(|seconds| recent_share(&samples, Duration::from_secs(seconds)));

        assert_eq!(shares, [Some(0.0), Some(0.25), None]);
    }
}
