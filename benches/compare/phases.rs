//! What clients notice before, during and after a long job of the servers.
//!
//! This process sends the puts itself (`open_loop`), so that the load has no gaps.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use tokio::time::{Instant, sleep, timeout};

use crate::calls::WAIT_LIMIT;
use crate::goals::{self, Figure};
use crate::open_loop::{self, OpenLoop, Record};
use crate::processors::Ticks;
use crate::run::{self, Load};
use crate::scale::{STORED, of_each_node};
use crate::servers::Servers;
use crate::session::Session;
use crate::usage;
use crate::{idle, progress, report};

const BEFORE: &str = "before";
const FREEING: &str = "freeing space";
const UNPURGED: [&str; 1] = ["tombolo_placement_unpurged_replicas"];
const WARMUP: Duration = Duration::from_secs(2);
/// The idle share of the processors that the search for a rate aims at. It is more than a third, because
/// short trials miss most flushes and compactions.
const IDLE_WANTED: f64 = 0.4;
/// With a smaller idle share before the job, the machine was overloaded.
const IDLE_MIN: f64 = 0.3;
/// Between which the search for a rate begins.
const RATES: [u32; 2] = [50, 25_600];
const TRIALS: u32 = 6;
const TRIAL: Duration = Duration::from_secs(2);

/// A part of the timeline.
struct Window {
    /// At its start.
    phase: &'static str,
    puts: Record,
    peak_bytes: u64,
    /// Of the machine, at the start and at the end.
    ticks: [Ticks; 2],
    /// How many processors all servers have kept busy.
    cores: f64,
    stored: Vec<f64>,
}

/// Stores all keys of a load, and runs a job beside `rate` puts a second; by default, as many as leave a
/// third of the processors idle. Returns the latencies of each phase with the timeline, and the figures.
/// There are no figures if the machine was overloaded before the job.
///
/// # Errors
/// If the job fails.
pub(crate) async fn observe(
    session: &Session,
    servers: &Servers,
    (load, rate): (Load, Option<u32>),
    phase: &'static str,
    job: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<(String, Vec<Figure>)> {
    progress::show(&format!("storing {} keys", load.keys));
    // The load generator stores the keys before its only get.
    let store = Load { seconds: 1, ..load.gets().at_rate(1.0) };
    run::measure(&session.environment.data, servers, "", 1, store).await?;
    idle::wait(servers, idle::SETTLED).await?;
    let puts = OpenLoop::connect(servers, load).await?;
    let rate = match rate {
        Some(rate) => rate,
        None => find_rate(async |rate| try_rate(servers, &puts, rate).await).await?,
    };
    let length = Duration::from_secs(load.seconds.into());
    let observer = Observer { servers, length, puts: &puts };
    let (windows, seconds) = tokio::select! {
        ended = puts.send(rate, 2 * WAIT_LIMIT) => ended.and(Err(anyhow!("the {phase} takes too long"))),
        observed = observer.run(session.options.rounds, phase, job) => observed,
    }?;
    let text = format!(
        "The {phase} has taken {seconds} s, at {rate} puts a second.\n\n{}\n\
         Each row is up to {} s:\n\n{}",
        by_phase(&windows),
        load.seconds,
        timeline(&windows)
    );
    let setting = format!("{} keys, {rate} puts/s", load.keys);
    Ok((text, figures(&windows, phase, &setting)))
}

/// The highest rate that leaves [`IDLE_WANTED`], by bisection of its logarithm.
async fn find_rate(idle_at: impl AsyncFn(u32) -> anyhow::Result<f64>) -> anyhow::Result<u32> {
    let [mut low, mut high] = RATES;
    for _ in 0..TRIALS {
        let rate = (low * high).isqrt();
        if IDLE_WANTED <= idle_at(rate).await? { low = rate } else { high = rate }
    }
    Ok(low)
}

/// The idle share at a rate; 0 if a put fails.
async fn try_rate(servers: &Servers, puts: &Arc<OpenLoop>, rate: u32) -> anyhow::Result<f64> {
    let earlier = Ticks::read()?;
    puts.send(rate, TRIAL).await?;
    let share = Ticks::read()?.idle_since(earlier);
    progress::show(&format!("{rate} puts a second leave {:.0} % idle", 100.0 * share));
    idle::wait(servers, idle::MOMENT).await?;
    Ok(if puts.take().failed() == 0 { share } else { 0.0 })
}

struct Observer<'a> {
    servers: &'a Servers,
    /// Of a window.
    length: Duration,
    puts: &'a OpenLoop,
}

impl Observer<'_> {
    /// Observes `count` windows before the job, and at most as many while the nodes free the space of dropped
    /// replicas. Returns them, and the seconds that the job has taken.
    async fn run(
        &self,
        count: u32,
        phase: &'static str,
        job: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<(Vec<Window>, u64)> {
        let mut windows = Vec::new();
        sleep(WARMUP).await;
        self.puts.take();
        for _ in 0..count {
            windows.push(self.observe(BEFORE, sleep(self.length)).await?);
        }
        let (started_at, mut job, mut ended) = (Instant::now(), pin!(job), None);
        while ended.is_none() {
            // The last window ends with the job, so that calm time does not dilute it.
            let until = async { ended = timeout(self.length, &mut job).await.ok() };
            windows.push(self.observe(phase, until).await?);
        }
        ended.transpose()?;
        let seconds = started_at.elapsed().as_secs();
        for _ in 0..count {
            let is_freed = of_each_node(self.servers, &UNPURGED).await?.iter().all(|it| *it == 0.0);
            let phase = if is_freed { "after" } else { FREEING };
            windows.push(self.observe(phase, sleep(self.length)).await?);
            if is_freed {
                break;
            }
        }
        Ok((windows, seconds))
    }

    async fn observe(
        &self,
        phase: &'static str,
        until: impl Future<Output = ()>,
    ) -> anyhow::Result<Window> {
        self.servers.pids().into_iter().try_for_each(usage::reset_peak_memory)?;
        let cpu_us = || usage::of_processes(&self.servers.pids()).map(|it| it.cpu_us);
        let (start, earlier_us, earlier) = (Instant::now(), cpu_us()?, Ticks::read()?);
        until.await;
        let cores =
            cpu_us()?.saturating_sub(earlier_us) as f64 / start.elapsed().as_micros() as f64;
        let peaks = self.servers.pids().into_iter().filter_map(usage::peak_memory);
        let (peak_bytes, puts) = (peaks.max().unwrap_or(0), self.puts.take());
        let ticks = [earlier, Ticks::read()?];
        // A new node may not listen yet.
        let stored = of_each_node(self.servers, &STORED).await.unwrap_or_default();
        let window = Window { phase, puts, peak_bytes, ticks, cores, stored };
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
    let latencies = windows.into_iter().flat_map(|it| &it.puts.latencies);
    open_loop::percentiles(latencies).map(|micros| micros as f64 / 1e3)
}

/// The idle share of the processors in adjacent windows.
fn idle_share(windows: &[Window]) -> f64 {
    let ends = windows.first().zip(windows.last());
    ends.map_or(0.0, |(first, last)| last.ticks[1].idle_since(first.ticks[0]))
}

fn failed(windows: &[Window]) -> u64 {
    windows.iter().map(|it| it.puts.failed()).sum()
}

fn figures(windows: &[Window], phase: &str, setting: &str) -> Vec<Figure> {
    let before = &windows[..windows.partition_point(|it| it.phase == BEFORE)];
    let (idle, base) = (idle_share(before), percentiles(before)[1]);
    if idle < IDLE_MIN || 0 < failed(before) {
        return Vec::new();
    }
    let ratio = |name: &str| percentiles(windows.iter().filter(|it| it.phase == name))[1] / base;
    let later = &windows[before.len()..];
    let mut figures = vec![
        Figure::new(&format!("idle CPU before a {phase} ({setting}), %"), [100.0 * idle], None),
        Figure::new(&format!("p99 before the {phase}, ms"), [base], None),
        Figure::new(
            &format!("p99 during the {phase} / before"),
            [ratio(phase)],
            Some(goals::RESHAPING),
        ),
        Figure::new(
            &format!("slowest put since the {phase} began, ms"),
            [percentiles(later)[2]],
            None,
        ),
        Figure::new(&format!("failed puts since the {phase} began"), [failed(later) as f64], None),
    ];
    if later.iter().any(|it| it.phase == FREEING) {
        figures.push(Figure::new("p99 while freeing space / before", [ratio(FREEING)], None));
    }
    figures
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
            failed(phase).to_string(),
            format!("{:.0}", 100.0 * idle_share(phase)),
            format!("{:.0} ({:.2} ×)", bytes / 1e6, bytes / base_bytes),
        ]
    };
    let header = [
        "puts",
        "p50, ms",
        "p99, ms",
        "p99 of the worst window, ms",
        "slowest, ms",
        "failed",
        "idle CPU, %",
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::cells;

    #[tokio::test]
    async fn the_rate_is_close_below_the_one_that_leaves_too_little() {
        let find = async |limit: f64| {
            let idle_at = async |rate: u32| Ok(IDLE_WANTED + 1.0 - f64::from(rate) / limit);
            find_rate(idle_at).await.unwrap()
        };

        assert!((2700..=3000).contains(&find(3000.0).await));
        assert_eq!(find(10.0).await, RATES[0]);
    }

    #[test]
    fn a_machine_that_was_overloaded_before_the_job_gives_no_figures() {
        let with_idle = |idle: f64| {
            let window = |(phase, millis): (&'static str, u64)| Window {
                phase,
                puts: Record {
                    latencies: vec![Duration::from_millis(millis)],
                    ..Record::default()
                },
                peak_bytes: 0,
                ticks: [(0.0, 0.0), (100.0, idle)].map(|(all, idle)| Ticks {
                    all,
                    idle,
                    stolen: 0.0,
                }),
                cores: 0.0,
                stored: Vec::new(),
            };
            figures(&[(BEFORE, 4), ("split", 10), ("after", 99)].map(window), "split", "")
        };

        assert_eq!(cells(&goals::table(&with_idle(35.0)), "during"), ["2.50", "", "≤ 2", "no"]);
        assert!(with_idle(20.0).is_empty());
    }
}
