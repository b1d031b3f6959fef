//! What clients notice before, during and after a long job of the servers.
//!
//! This process sends the puts itself, so that the load has no gaps and each phase has exact percentiles.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use anyhow::{Context, anyhow};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::{Instant, sleep, sleep_until};
use tombolo_bench::usage;

use crate::calls::{self, NAMESPACE, WAIT_LIMIT};
use crate::run::{self, Load};
use crate::scale::{STORED, of_each_node};
use crate::servers::Servers;
use crate::session::Session;
use crate::statistics::percentile;
use crate::{idle, progress, report};

const BEFORE: &str = "before";
const UNPURGED: [&str; 1] = ["tombolo_placement_unpurged_replicas"];
const WARMUP: Duration = Duration::from_secs(5);

/// A part of the timeline.
struct Window {
    /// At its start.
    phase: &'static str,
    latencies: Vec<Duration>,
    peak_bytes: u64,
    /// How many processors all servers have kept busy.
    cores: f64,
    stored: Vec<f64>,
}

/// Stores all keys of a load, and waits until the servers are idle.
pub(crate) async fn store(session: &Session, servers: &Servers, load: Load) -> anyhow::Result<()> {
    progress::show(&format!("storing {} keys", load.keys));
    // The load generator stores the keys before its only get.
    let store = Load { seconds: 1, ..load.gets().at_rate(1.0) };
    run::measure(&session.environment.data, servers, "", 1, store).await?;
    idle::wait(servers, idle::SETTLED).await
}

/// Runs a job beside `rate` puts a second, until the nodes have freed the space of dropped replicas.
/// Returns the latencies of each phase, and the timeline.
///
/// # Errors
/// If a put or the job fails.
pub(crate) async fn observe(
    session: &Session,
    servers: &Servers,
    (load, rate): (Load, u32),
    phase: &'static str,
    job: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<String> {
    let length = Duration::from_secs(load.seconds.into());
    let observer = Observer { servers, length, latencies: RefCell::default() };
    tokio::select! {
        ended = observer.put(load, rate) => ended.and(Err(anyhow!("the {phase} takes too long"))),
        tables = observer.run(session.options.rounds, phase, job) => tables,
    }
}

struct Observer<'a> {
    servers: &'a Servers,
    /// Of a window.
    length: Duration,
    /// Of the puts that have ended in the present window.
    latencies: RefCell<Vec<Duration>>,
}

impl Observer<'_> {
    /// Overwrites random keys in an open loop, until the time limit.
    async fn put(&self, load: Load, rate: u32) -> anyhow::Result<()> {
        let keys = calls::connect(self.servers.endpoints.clone()).await?.namespace(NAMESPACE);
        let put = async |()| {
            let key = tombolo_bench::key(rand::random_range(0..load.keys));
            let mut value = vec![0_u8; load.value_bytes as usize];
            rand::fill(&mut value[..]);
            let sent_at = Instant::now();
            keys.put(key.to_vec(), value).await.context("a put has failed")?;
            self.latencies.borrow_mut().push(sent_at.elapsed());
            Ok(())
        };
        let start = Instant::now();
        let times = (0..).map(|number| Duration::from_secs(number) / rate);
        let times = stream::iter(times.take_while(|time| *time < 2 * WAIT_LIMIT));
        times
            .then(|time| sleep_until(start + time))
            .map(Ok)
            .try_for_each_concurrent(None, put)
            .await
    }

    async fn run(
        &self,
        windows_before: u32,
        phase: &'static str,
        job: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<String> {
        let mut windows = Vec::new();
        sleep(WARMUP).await;
        self.latencies.take();
        for _ in 0..windows_before {
            windows.push(self.observe(BEFORE).await?);
        }
        let (started_at, has_ended) = (Instant::now(), Cell::new(false));
        let working = async {
            job.await?;
            has_ended.set(true);
            anyhow::Ok(started_at.elapsed().as_secs())
        };
        let observing = async {
            while !has_ended.get() {
                windows.push(self.observe(phase).await?);
            }
            while of_each_node(self.servers, &UNPURGED).await?.iter().any(|it| 0.0 < *it) {
                windows.push(self.observe("freeing space").await?);
            }
            let freed = started_at.elapsed().as_secs();
            windows.push(self.observe("after").await?);
            Ok(freed)
        };
        let (ended, freed) = tokio::try_join!(working, observing)?;
        let (phases, length) = (by_phase(&windows), self.length.as_secs());
        Ok(format!(
            "The {phase} has taken {ended} s. The nodes have freed the space after \
             {freed} s.\n\n{phases}\nEach row is {length} s:\n\n{}",
            timeline(&windows)
        ))
    }

    async fn observe(&self, phase: &'static str) -> anyhow::Result<Window> {
        self.servers.pids().into_iter().try_for_each(usage::reset_peak_memory)?;
        let cpu_us = || usage::of_processes(&self.servers.pids()).map(|it| it.cpu_us);
        let earlier_us = cpu_us()?;
        sleep(self.length).await;
        let cores = cpu_us()?.saturating_sub(earlier_us) as f64 / self.length.as_micros() as f64;
        let peaks = self.servers.pids().into_iter().filter_map(usage::peak_memory);
        let (peak_bytes, latencies) = (peaks.max().unwrap_or(0), self.latencies.take());
        // A new node may not listen yet.
        let stored = of_each_node(self.servers, &STORED).await.unwrap_or_default();
        let window = Window { phase, latencies, peak_bytes, cores, stored };
        let ([_, p99, slowest], bytes) =
            (percentiles([&window]), window.stored.iter().sum::<f64>());
        progress::show(&format!(
            "{phase}: p99 {p99:.1} ms, slowest {slowest:.0} ms, {cores:.2} cores, {:.0} MB stored",
            bytes / 1e6
        ));
        Ok(window)
    }
}

/// The median, the p99 and the maximum of all puts in these windows, in milliseconds.
fn percentiles<'a>(windows: impl IntoIterator<Item = &'a Window>) -> [f64; 3] {
    let mut all = Vec::from_iter(windows.into_iter().flat_map(|it| &it.latencies).copied());
    all.sort_unstable();
    [50, 99, 100].map(|percent| percentile(&all, percent) as f64 / 1e3)
}

fn by_phase(windows: &[Window]) -> String {
    let stored_at_end = |phase: &[Window]| phase.last().map_or(0.0, |it| it.stored.iter().sum());
    let before = &windows[..windows.partition_point(|it| it.phase == BEFORE)];
    let ([_, base, _], base_bytes) = (percentiles(before), stored_at_end(before));
    let row = |phase: &[Window]| {
        let worst = phase.iter().map(|it| percentiles([it])[1]).fold(0.0, f64::max);
        let ([p50, p99, slowest], bytes) = (percentiles(phase), stored_at_end(phase));
        [
            phase[0].phase.to_owned(),
            format!("{p50:.1}"),
            format!("{p99:.1} ({:.2} ×)", p99 / base),
            format!("{worst:.1}"),
            format!("{slowest:.0}"),
            format!("{:.2}", phase.iter().map(|it| it.cores).sum::<f64>() / phase.len() as f64),
            format!("{:.0} ({:.2} ×)", bytes / 1e6, bytes / base_bytes),
        ]
    };
    let header = [
        "puts",
        "p50, ms",
        "p99, ms",
        "p99 of the worst window, ms",
        "slowest, ms",
        "busy cores",
        "stored at the end, MB",
    ];
    report::table(header, windows.chunk_by(|one, next| one.phase == next.phase).map(row))
}

fn timeline(windows: &[Window]) -> String {
    let row = |window: &Window| {
        let [p50, p99, slowest] = percentiles([window]).map(|it| format!("{it:.1}"));
        let stored = Vec::from_iter(window.stored.iter().map(|it| format!("{:.0}", it / 1e6)));
        [
            window.phase.to_owned(),
            p50,
            p99,
            slowest,
            format!("{:.2}", window.cores),
            (window.peak_bytes >> 20).to_string(),
            stored.join(" "),
        ]
    };
    let header = [
        "phase",
        "p50, ms",
        "p99, ms",
        "slowest, ms",
        "busy cores",
        "peak memory, MiB",
        "stored by each node, MB",
    ];
    report::table(header, windows.iter().map(row))
}
