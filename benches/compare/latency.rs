//! The group `latency`: all clusters are up, and take turns in short windows, so that a drift of the
//! machine's speed affects all.
//!
//! Resting servers keep running, because stopped ones would hold elections. Instead, a window continues while
//! its servers flush or compact, the next waits until they are idle, and what they still do outside their
//! windows is reported.

use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::comparison::{self, HALF_RATE, HIGH_RATE, LOW_RATE};
use crate::idle;
use crate::open_loop::{OpenLoop, Record, percentiles};
use crate::processors::{Ticks, undisturbed};
use crate::run::{Load, Run, Target};
use crate::servers::Servers;
use crate::session::Session;
use crate::usage;

/// The threads that flush, and those that compact.
const THREADS: [&str; 2] = ["rocksdb:high", "rocksdb:low"];
/// The parts, with their shares of etcd's highest rate.
const RATES: [(&str, f64); 3] = [(LOW_RATE, 0.2), (HALF_RATE, 0.5), (HIGH_RATE, 0.8)];
const WINDOW_SECONDS: u32 = 3;
/// By how much flushes and compactions can extend a window.
const EXTRA_SECONDS_MAX: u32 = 10;
/// How many times as long as requested a round can become, until it has a flush and a compaction.
const STRETCH_MAX: u32 = 4;
/// Less CPU time is no flush or compaction.
const JOB_SECONDS_MIN: f64 = 0.01;
const WARMUP: Duration = Duration::from_secs(1);

/// What has happened beside the puts of one side in a round.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Windows {
    /// Of all its windows.
    pub(crate) seconds: f64,
    /// CPU seconds in the windows; 0 for etcd.
    pub(crate) flushing: f64,
    pub(crate) compacting: f64,
    /// The share of a processor that its servers have used outside their windows.
    pub(crate) outside: f64,
    /// The share of the machine's time that its host has taken in the windows.
    pub(crate) stolen: f64,
    /// The p99 of [`Record::lateness`], in microseconds.
    pub(crate) lateness_p99: u64,
}

/// Seconds; stolen and all ticks; then CPU seconds of this process, flushes, compactions, and three nodes.
type Totals = [f64; 9];

struct Side<'a> {
    servers: &'a Servers,
    load: Load,
    puts: Arc<OpenLoop>,
}

/// Records all rounds at each rate, the lowest first.
///
/// # Errors
/// If servers do not start, or end.
pub(crate) async fn measure(session: &mut Session) -> anyhow::Result<()> {
    let highest = comparison::highest_rate_of_etcd(session).await?;
    let mut clusters = Vec::new();
    let measured = Box::pin(async {
        for load in session.sides() {
            let servers = session.start(session.options.shards, load).await?;
            clusters.push((load, servers));
        }
        for (load, servers) in &clusters {
            session.store_keys(servers, *load).await?;
        }
        for (part, share) in RATES {
            for round in 1..=session.options.rounds {
                let mut sides = Vec::new();
                for (load, servers) in &clusters {
                    let load = load.at_rate(highest * share);
                    session.show_progress(part, round, load);
                    sides.push(Side::warm(servers, load).await?);
                }
                let stolen =
                    |runs: &Vec<Run>| runs.iter().filter_map(|run| run.stolen).fold(0.0, f64::max);
                let runs =
                    undisturbed(|| measure_round(session, &sides, part, round), stolen).await?;
                session.runs.extend(runs);
            }
        }
        anyhow::Ok(())
    })
    .await;
    let stopped = Servers::stop_all(clusters.into_iter().map(|(_, servers)| servers)).await;
    measured.and(stopped)
}

async fn measure_round(
    session: &Session,
    sides: &[Side<'_>],
    part: &str,
    round: u32,
) -> anyhow::Result<Vec<Run>> {
    let (seconds, start) = (session.options.seconds, Instant::now());
    let length = Duration::from_secs(seconds.min(WINDOW_SECONDS).into());
    let windows = seconds.div_ceil(WINDOW_SECONDS);
    let first = sides.iter().map(|it| it.totals(start)).collect::<anyhow::Result<Vec<_>>>()?;
    let mut inside = vec![Totals::default(); sides.len()];
    let stretch = if session.options.is_quick { 1 } else { STRETCH_MAX };
    for window in 1..=windows * stretch {
        for (side, sums) in sides.iter().zip(&mut inside) {
            let before = side.totals(start)?;
            side.window(length).await?;
            let after = side.totals(start)?;
            *sums = std::array::from_fn(|it| sums[it] + after[it] - before[it]);
            idle::wait(side.servers, idle::MOMENT).await?;
        }
        let is_complete = |(side, &[_, _, _, _, flushing, compacting, ..]): (&Side, &Totals)| {
            side.load.target == Target::Etcd || JOB_SECONDS_MIN <= flushing.min(compacting)
        };
        if windows <= window && sides.iter().zip(&inside).all(is_complete) {
            break;
        }
    }
    let run = |((side, first), inside): ((&Side, Totals), Totals)| {
        let last = side.totals(start)?;
        let whole = std::array::from_fn(|it| last[it] - first[it]);
        let run = Run {
            shards: side.servers.shards,
            memory_bytes: Some(usage::of_processes(&side.servers.pids())?.memory_bytes),
            ..Run::new(part, round, side.load)
        };
        anyhow::Ok(complete(run, side.puts.take(), inside, whole))
    };
    sides.iter().zip(first).zip(inside).map(run).collect()
}

impl<'a> Side<'a> {
    async fn warm(servers: &'a Servers, load: Load) -> anyhow::Result<Self> {
        let side = Self { servers, load, puts: OpenLoop::connect(servers, load).await? };
        side.window(WARMUP).await?;
        side.puts.take();
        idle::wait(servers, idle::MOMENT).await?;
        Ok(side)
    }

    async fn window(&self, length: Duration) -> anyhow::Result<()> {
        let rate = self.load.rate.unwrap_or(1);
        self.puts.send(rate, length).await?;
        for _ in 0..EXTRA_SECONDS_MAX {
            if !idle::has_background_jobs(self.servers).await {
                break;
            }
            self.puts.send(rate, Duration::from_secs(1)).await?;
        }
        Ok(())
    }

    fn totals(&self, start: Instant) -> anyhow::Result<Totals> {
        let cpu = |pid: u32| usage::of_processes(&[pid]).map(|it| it.cpu_us as f64 / 1e6);
        let [first, second, third] = self.servers.pids()[..] else {
            bail!("a server has ended");
        };
        let threads = [first, second, third].map(usage::cpu_of_threads).concat();
        let [flushing, compacting] = THREADS.map(|name| {
            threads.iter().filter(|it| it.0 == name).map(|it| it.1.as_secs_f64()).sum::<f64>()
        });
        let (seconds, ticks) = (start.elapsed().as_secs_f64(), Ticks::read()?);
        let [own, first, second, third] = [std::process::id(), first, second, third].map(cpu);
        Ok([seconds, ticks.stolen, ticks.all, own?, flushing, compacting, first?, second?, third?])
    }
}

/// Adds the results to a run: from its puts, and the totals inside its windows and of the whole round.
fn complete(run: Run, record: Record, inside: Totals, whole: Totals) -> Run {
    let [seconds, stolen, ticks, own, flushing, compacting, nodes @ ..] = inside;
    let [whole_seconds, _, _, _, _, _, whole_nodes @ ..] = whole;
    let (cpu, whole_cpu) = (nodes.iter().sum::<f64>(), whole_nodes.iter().sum::<f64>());
    let errors = record.failed();
    let operations = record.latencies.len() as u64 - errors;
    let for_each_put = |seconds: f64| Some((seconds * 1e7 / operations as f64).round() / 10.0);
    let [p50, p99, _] = percentiles(&record.latencies);
    let windows = Windows {
        seconds,
        flushing,
        compacting,
        outside: (whole_cpu - cpu) / (whole_seconds - seconds),
        stolen: stolen / ticks,
        lateness_p99: percentiles(&record.lateness)[1],
    };
    Run {
        stolen: Some(windows.stolen),
        operations,
        errors,
        errors_by_reason: record.failures,
        throughput: operations as f64 / seconds,
        p50,
        p99,
        cpu: for_each_put(cpu),
        busiest_cpu: for_each_put(nodes.into_iter().fold(0.0, f64::max)),
        generator_cpu: for_each_put(own),
        windows: Some(windows),
        ..run
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_outside_the_windows_is_reported_and_not_charged_to_the_puts() {
        let record = Record {
            latencies: vec![Duration::from_millis(2); 1001],
            failures: [("Unavailable".to_owned(), 1)].into(),
            lateness: vec![Duration::from_micros(70)],
        };
        let inside = [10.0, 100.0, 2000.0, 0.5, 0.25, 0.0, 1.0, 2.0, 1.0];
        let whole = [30.0, 900.0, 6000.0, 1.0, 0.25, 1.0, 2.0, 2.0, 2.0];
        let run = Run::new(LOW_RATE, 1, Load::puts(Target::Tombolo, 1, 1));

        let run = complete(run, record, inside, whole);

        assert_eq!((run.throughput, run.errors, run.p99), (100.0, 1, 2000));
        assert_eq!((run.cpu, run.busiest_cpu), (Some(4000.0), Some(2000.0)));
        let Windows { outside, stolen, lateness_p99, .. } = run.windows.unwrap();
        assert_eq!((outside, stolen, lateness_p99), (0.1, 0.05, 70));
    }
}
