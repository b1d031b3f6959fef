//! Shows what the servers do while puts stall.
//!
//! Beside an open loop, this process sends a few puts of its own. It divides the time into slices, and
//! records for each the slowest of these puts, and the work of the servers' threads.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::{Instant, sleep, sleep_until};

use crate::calls::{self, NAMESPACE};
use crate::run::{self, Target};
use crate::servers::Servers;
use crate::session::Session;
use crate::statistics::Spread;
use crate::usage;
use crate::{counters, report};

const SLICE: Duration = Duration::from_millis(200);
const PROBES_PER_SECOND: u32 = 100;
const SLOWEST_SHOWN: usize = 10;
/// The threads that flush, compact, and fill segments of the log.
pub(crate) const THREADS: [&str; 3] = ["rocksdb:high", "rocksdb:low", "raftlog-helper"];
/// With less CPU time in a slice, they count as idle.
const ACTIVE_MS: f64 = 3.0;
/// Those of the threads in milliseconds of CPU time, then syncs of over 5 ms, and removed results.
const ACTIVITIES: [&str; 5] = ["flush", "compaction", "log filling", "slow sync", "cleanup"];

type Work = [f64; ACTIVITIES.len()];

#[derive(Debug)]
struct Slice {
    end: Duration,
    /// Of the puts that have ended in it.
    slowest_ms: f64,
    work: Work,
}

impl Slice {
    fn has(&self, activity: usize) -> bool {
        self.work[activity] >= if activity < THREADS.len() { ACTIVE_MS } else { 1.0 }
    }
}

/// Puts `rate` values a second to `keys` keys, and returns the tables.
///
/// # Errors
/// If the servers do not start, or a put of this process fails.
pub(crate) async fn measure(session: &Session, rate: u32, keys: u64) -> anyhow::Result<String> {
    let load = run::Load { keys, ..session.puts(Target::Tombolo, 1).at_rate(rate.into()) };
    let measure = async |servers: &Servers| {
        session.store_keys(servers, load).await?;
        let (start, slowest) = (Instant::now() + Duration::from_secs(1), Cell::default());
        let (run, slices, ()) = tokio::try_join!(
            run::measure(&session.environment.data, servers, "timeline", 1, load),
            observe(servers, start, load.seconds, &slowest),
            probe(servers, start, load.seconds, &slowest),
        )?;
        Ok([report::medians(&[&run]), by_activity(&slices), slowest_of(slices)].join("\n"))
    };
    session.environment.start_tombolo(session.options.shards, 1).await?.stop_after(measure).await
}

async fn probe(
    servers: &Servers,
    start: Instant,
    seconds: u32,
    slowest: &Cell<Duration>,
) -> anyhow::Result<()> {
    let keys = calls::connect(servers.endpoints.clone()).await?.namespace(NAMESPACE);
    let put = async |number: u32| {
        let due = start + Duration::from_secs(number.into()) / PROBES_PER_SECOND;
        sleep_until(due).await;
        keys.put(format!("probe-{number}"), "").await?;
        slowest.set(slowest.get().max(due.elapsed()));
        Ok(())
    };
    let puts = stream::iter(0..seconds * PROBES_PER_SECOND).map(put);
    puts.buffer_unordered(PROBES_PER_SECOND as usize).try_collect().await
}

async fn observe(
    servers: &Servers,
    start: Instant,
    seconds: u32,
    slowest: &Cell<Duration>,
) -> anyhow::Result<Vec<Slice>> {
    sleep_until(start).await;
    let (mut slices, mut before) = (Vec::new(), work_so_far(servers).await?);
    while start.elapsed() + SLICE < Duration::from_secs(seconds.into()) {
        sleep(SLICE).await;
        let now = work_so_far(servers).await?;
        let work = std::array::from_fn(|activity| now[activity] - before[activity]);
        let slowest_ms = slowest.take().as_secs_f64() * 1000.0;
        slices.push(Slice { end: start.elapsed(), slowest_ms, work });
        before = now;
    }
    Ok(slices)
}

async fn work_so_far(servers: &Servers) -> anyhow::Result<Work> {
    let metrics = servers.metrics().await?;
    let mut cpu = BTreeMap::<String, Duration>::new();
    for (name, time) in servers.pids().into_iter().flat_map(usage::cpu_of_threads) {
        *cpu.entry(name).or_default() += time;
    }
    let [flush, compaction, filling] =
        THREADS.map(|name| cpu.get(name).map_or(0.0, |time| time.as_secs_f64() * 1000.0));
    let sum = |name: &str, label: &str| counters::sum(&metrics, name, label).unwrap_or(0.0);
    let syncs = |bound: &str| sum("tombolo_raft_log_sync_duration_seconds_bucket", bound);
    let cleanup = sum("tombolo_cleanup_removed_total", "request_results");
    Ok([flush, compaction, filling, syncs("\"+Inf\"") - syncs("\"0.005\""), cleanup])
}

fn by_activity(slices: &[Slice]) -> String {
    let row = |name: &str, counts: &dyn Fn(&Slice) -> bool| {
        let times: Vec<f64> =
            slices.iter().filter(|it| counts(it)).map(|it| it.slowest_ms).collect();
        let Spread { median, max, .. } = Spread::of(times.iter().copied())?;
        Some([
            name.to_owned(),
            times.len().to_string(),
            format!("{median:.1}"),
            format!("{max:.1}"),
        ])
    };
    let active = ACTIVITIES.iter().enumerate().map(|(index, name)| row(name, &|it| it.has(index)));
    let none = row("none of these", &|it| !(0..ACTIVITIES.len()).any(|index| it.has(index)));
    let header = ["slices with", "number", "slowest put: median, ms", "maximum, ms"];
    report::table(header, active.chain([none]).flatten())
}

fn slowest_of(mut slices: Vec<Slice>) -> String {
    slices.sort_by(|a, b| b.slowest_ms.total_cmp(&a.slowest_ms));
    slices.truncate(SLOWEST_SHOWN);
    slices.sort_by_key(|slice| slice.end);
    let row = |slice: &Slice| {
        std::array::from_fn(|column| match column {
            0 => format!("{:.1}", slice.end.as_secs_f64()),
            1 => format!("{:.1}", slice.slowest_ms),
            _ => format!("{:.0}", slice.work[column - 2]),
        })
    };
    let header = [
        "second",
        "slowest put, ms",
        "flush, ms",
        "compaction, ms",
        "log filling, ms",
        "slow syncs",
        "removed results",
    ];
    report::table(header, slices.iter().map(row))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slice_counts_for_each_of_its_activities() {
        let slices = [(50.0, 20.0, 1.0), (10.0, 20.0, 0.0), (2.0, 1.0, 0.0)];
        let slices = slices.map(|(slowest_ms, flush, syncs)| Slice {
            end: SLICE,
            slowest_ms,
            work: [flush, 0.0, 0.0, syncs, 0.0],
        });

        let text = by_activity(&slices);

        assert_eq!(report::cells(&text, "flush"), ["2", "30.0", "50.0"]);
        assert_eq!(report::cells(&text, "slow sync"), ["1", "50.0", "50.0"]);
        assert_eq!(report::cells(&text, "none"), ["1", "2.0", "2.0"]);
        assert!(!text.contains("compaction"), "{text}");
    }
}
