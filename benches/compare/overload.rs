//! What succeeds when far too many puts are offered, and how soon the servers recover.

use std::time::Duration;

use futures::{StreamExt as _, stream::FuturesOrdered};
use tokio::time::{Instant, sleep, sleep_until};

use crate::comparison::{CLIENTS, MANY_CLIENTS, on_new_cluster};
use crate::goals::{self, Figure};
use crate::open_loop::{OpenLoop, percentiles};
use crate::run::Load;
use crate::servers::Servers;
use crate::session::Session;
use crate::{idle, report};

const HIGHEST: &str = "the highest rate";
const LARGE: &str = "values of 1 MiB";
const OFFERED: f64 = 3.0;
/// The longest time for each step but the overload.
const SECONDS_MAX: u32 = 5;
/// The share of the highest rate at which latency is measured.
const MODEST: f64 = 0.1;
const STEP: Duration = Duration::from_millis(500);
/// Latency is normal again after so many steps in a row whose p99 is at most twice the earlier one.
const NORMAL_STEPS: usize = 4;
const STEPS_BEFORE: u32 = 10;
const STEPS_MAX: u32 = 120;
const LARGE_KEYS: u64 = 100;
/// In the error of the load generator.
const ALL_FAILED: &str = "no call succeeded";

/// Runs all rounds, each path on a new cluster. Returns the table of the runs, and the figures.
///
/// # Errors
/// If servers do not start, or no put succeeds before the overload.
pub(crate) async fn measure(session: &mut Session) -> anyhow::Result<(String, Vec<Figure>)> {
    let limit = session.environment.node_cpu.map(|it| format!(", {it} % CPU")).unwrap_or_default();
    let mut figures = Vec::new();
    for (target, rate_goal) in goals::OVERLOADED_RATES {
        let (load, mut rounds) = (session.puts(target, CLIENTS), Vec::new());
        for round in 1..=session.options.rounds {
            let work = async |session: &mut Session, servers: &Servers| {
                measure_round(session, servers, round, load).await
            };
            rounds.push(on_new_cluster(session, session.options.shards, load, work).await?);
        }
        let rows = [
            ("offered puts / highest rate", None),
            ("successful puts / highest rate", Some(rate_goal)),
            (
                "seconds from the end of the load until latency is normal",
                Some(goals::RECOVERY_SECONDS),
            ),
            ("failed puts of 64 clients with 1 MiB, %", None),
        ];
        for (index, (name, goal)) in rows.into_iter().enumerate() {
            let values = Vec::from_iter(rounds.iter().map(|it| it[index]));
            figures.push(Figure::new(&format!("{}{limit}: {name}", target.path()), values, goal));
        }
    }
    Ok((report::details(&session.runs), figures))
}

async fn measure_round(
    session: &mut Session,
    servers: &Servers,
    round: u32,
    load: Load,
) -> anyhow::Result<[f64; 4]> {
    let length = Duration::from_secs(load.seconds.into());
    let (load, mut highest) = (Load { seconds: load.seconds.min(SECONDS_MAX), ..load }, 0.0_f64);
    for clients in [CLIENTS, MANY_CLIENTS] {
        let run = session.measure_alone(servers, HIGHEST, round, Load { clients, ..load }).await?;
        highest = highest.max(run.throughput);
    }
    let [modest, offered] =
        [MODEST, OFFERED].map(|it| load.at_rate(it * highest).rate.unwrap_or(1));
    let puts = OpenLoop::connect(servers, load).await?;
    puts.send(modest, STEP * STEPS_BEFORE).await?;
    let [_, p99_before, _] = percentiles(&puts.take().latencies);

    let flood = puts.flood();
    let observe = async {
        // In the first half, queues can hide a collapse.
        sleep(length / 2).await;
        let (_, half_at) = (flood.take(), Instant::now());
        sleep(length / 2).await;
        let (half, capacity) = (flood.take(), highest * half_at.elapsed().as_secs_f64());
        let counts = [half.lateness.len() as u64, half.latencies.len() as u64 - half.failed()];
        let recovered = time_until_normal(&puts, modest, p99_before).await?;
        Ok((counts.map(|it| it as f64 / capacity), recovered))
    };
    let ((), ([started, successful], recovered)) =
        tokio::try_join!(flood.send(offered, length), observe)?;

    idle::wait(servers, idle::MOMENT).await?;
    let large = Load { value_bytes: 1 << 20, keys: LARGE_KEYS, ..load };
    let failed_share = match session.measure(servers, LARGE, round, large).await {
        Ok(run) => run.errors as f64 / (run.errors + run.operations) as f64,
        Err(error) if error.to_string().contains(ALL_FAILED) => 1.0,
        Err(error) => return Err(error),
    };
    Ok([started, successful, recovered.as_secs_f64(), 100.0 * failed_share])
}

/// Sends `rate` puts a second until their p99 is normal, or [`STEPS_MAX`] have passed. A put counts for the step in
/// which it was due, and no step waits for an earlier one.
async fn time_until_normal(
    puts: &OpenLoop,
    rate: u32,
    p99_before: u64,
) -> anyhow::Result<Duration> {
    let (start, mut steps) = (Instant::now(), Vec::new());
    let step = async |number: u32| {
        sleep_until(start + STEP * number).await;
        let puts = puts.flood();
        puts.send(rate, STEP).await?;
        anyhow::Ok((STEP * number, percentiles(&puts.take().latencies)[1] <= 2 * p99_before))
    };
    let mut results = FuturesOrdered::from_iter((0..STEPS_MAX).map(step));
    while recovery(&steps).is_none()
        && let Some(result) = results.next().await
    {
        steps.push(result?);
    }
    Ok(recovery(&steps).unwrap_or(STEP * STEPS_MAX))
}

/// The start of the first [`NORMAL_STEPS`] normal steps in a row.
fn recovery(steps: &[(Duration, bool)]) -> Option<Duration> {
    steps.windows(NORMAL_STEPS).find(|row| row.iter().all(|it| it.1)).map(|row| row[0].0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lull_is_no_recovery() {
        let normal = [false, true, true, true, false, true, true, true, true];
        let steps = Vec::from_iter((0..).map(Duration::from_secs).zip(normal));

        assert_eq!(recovery(&steps[..8]), None);
        assert_eq!(recovery(&steps), Some(Duration::from_secs(5)));
    }
}
