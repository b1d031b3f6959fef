//! What clients notice while a fourth node takes its share of a region's data.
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
use crate::scale::{self, STORED, of_each_node};
use crate::servers::{Cluster, Servers};
use crate::session::Session;
use crate::size::SizeArgs;
use crate::statistics::percentile;
use crate::{idle, progress, report};

const PHASES: [&str; 3] = ["before", "moving", "freeing space"];
const UNPURGED: [&str; 1] = ["tombolo_placement_unpurged_replicas"];
const WARMUP: Duration = Duration::from_secs(5);

/// A part of the timeline.
struct Window {
    /// At its start.
    phase: &'static str,
    latencies: Vec<Duration>,
    peak_bytes: u64,
    stored: Vec<f64>,
}

/// Returns the latencies of each phase, and the timeline.
///
/// # Errors
/// If a put fails, or replicas do not reach their hosts.
pub(crate) async fn measure(
    session: &Session,
    size: SizeArgs,
    rate: u32,
) -> anyhow::Result<String> {
    let cluster = Cluster { founders: Some(3), ..scale::cluster(session, 4) };
    let load = size.load(session);
    let measure = async |servers: &Servers| {
        progress::show(&format!("storing {} keys", load.keys));
        // The load generator stores the keys before its only get.
        let store = Load { seconds: 1, ..load.gets().at_rate(1.0) };
        run::measure(&session.environment.data, servers, "", 1, store).await?;
        idle::wait(servers, idle::SETTLED).await?;
        let length = Duration::from_secs(load.seconds.into());
        let observer = Observer { servers, length, latencies: RefCell::default() };
        tokio::select! {
            ended = observer.put(load, rate) => ended.and(Err(anyhow!("the join takes too long"))),
            tables = observer.join(session.options.rounds) => tables,
        }
    };
    size.start(session, cluster).await?.stop_after(measure).await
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

    async fn join(&self, windows_before: u32) -> anyhow::Result<String> {
        let demo = self.servers.demo().context("the servers are not Tombolo's")?;
        let ([before, moving, freeing], mut windows) = (PHASES, Vec::new());
        sleep(WARMUP).await;
        self.latencies.take();
        for _ in 0..windows_before {
            windows.push(self.observe(before).await?);
        }
        let (started_at, has_joined) = (Instant::now(), Cell::new(false));
        let joining = async {
            demo.restart(&demo.layout().nodes[3].name).await?;
            scale::wait_until_stable(self.servers).await?;
            has_joined.set(true);
            anyhow::Ok(started_at.elapsed().as_secs())
        };
        let observing = async {
            while !has_joined.get() {
                windows.push(self.observe(moving).await?);
            }
            while of_each_node(self.servers, &UNPURGED).await?.iter().any(|it| 0.0 < *it) {
                windows.push(self.observe(freeing).await?);
            }
            Ok(started_at.elapsed().as_secs())
        };
        let (joined, freed) = tokio::try_join!(joining, observing)?;
        let (phases, length) = (by_phase(&windows), self.length.as_secs());
        Ok(format!(
            "The fourth node has taken its share in {joined} s. The others have freed the space after \
             {freed} s.\n\n{phases}\nEach row is {length} s:\n\n{}",
            timeline(&windows)
        ))
    }

    async fn observe(&self, phase: &'static str) -> anyhow::Result<Window> {
        progress::show(phase);
        self.servers.pids().into_iter().try_for_each(usage::reset_peak_memory)?;
        sleep(self.length).await;
        let peaks = self.servers.pids().into_iter().filter_map(usage::peak_memory);
        let (peak_bytes, latencies) = (peaks.max().unwrap_or(0), self.latencies.take());
        // The new node may not listen yet.
        let stored = of_each_node(self.servers, &STORED).await.unwrap_or_default();
        Ok(Window { phase, latencies, peak_bytes, stored })
    }
}

/// The median and the p99 of all puts in these windows, in milliseconds.
fn percentiles<'a>(windows: impl IntoIterator<Item = &'a Window>) -> [f64; 2] {
    let mut all = Vec::from_iter(windows.into_iter().flat_map(|it| &it.latencies).copied());
    all.sort_unstable();
    [50, 99].map(|percent| percentile(&all, percent) as f64 / 1e3)
}

fn by_phase(windows: &[Window]) -> String {
    let of = |phase: &'static str| windows.iter().filter(move |it| it.phase == phase);
    let [_, base] = percentiles(of(PHASES[0]));
    let row = |phase: &'static str| {
        let worst = of(phase).map(|it| percentiles([it])[1]).reduce(f64::max)?;
        let [p50, p99] = percentiles(of(phase));
        let p99 = format!("{p99:.1} ({:.2} ×)", p99 / base);
        Some([phase.to_owned(), format!("{p50:.1}"), p99, format!("{worst:.1}")])
    };
    let header = ["puts", "p50, ms", "p99, ms", "p99 of the worst window, ms"];
    report::table(header, PHASES.into_iter().filter_map(row))
}

fn timeline(windows: &[Window]) -> String {
    let row = |window: &Window| {
        let [p50, p99] = percentiles([window]).map(|it| format!("{it:.1}"));
        let stored = Vec::from_iter(window.stored.iter().map(|it| format!("{:.0}", it / 1e6)));
        [window.phase.to_owned(), p50, p99, (window.peak_bytes >> 20).to_string(), stored.join(" ")]
    };
    let header = ["phase", "p50, ms", "p99, ms", "peak memory, MiB", "stored by each node, MB"];
    report::table(header, windows.iter().map(row))
}
