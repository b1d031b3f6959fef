//! What more nodes do for a region: the share of the busiest one, and what clients notice of a new one.
//!
//! One machine cannot show a higher throughput, so both run at a fixed rate.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use tombolo_bench::usage;
use tombolo_client::Client;

use crate::calls::{self, WAIT_LIMIT};
use crate::run::{self, Load, Run, Target};
use crate::servers::{Cluster, Servers};
use crate::session::Session;
use crate::size::SizeArgs;
use crate::variant::{SHARED_DISK, Variant};
use crate::{counters, idle, progress, report};

const SHARDS: u16 = 48;
const PUTS_PER_SECOND: f64 = 1000.0;
/// Nodes and replicas. The first is the base, and the last a control, in which nothing is saved.
const SHAPES: [(u16, u16); 4] = [(3, 3), (6, 3), (12, 3), (6, 6)];
/// So many that nearly every put adds a key.
const KEYS: u64 = 1_000_000_000;
const STORED: [&str; 2] = ["tombolo_rocksdb_sst_bytes", "tombolo_rocksdb_blob_bytes"];
const LOGGED: [&str; 1] = ["tombolo_raft_log_written_bytes_total"];
/// For so long after the last move, nodes may be removing dropped replicas from their files.
const PURGE_TIME: Duration = Duration::from_secs(80);

/// Returns the table of the busiest node's share.
///
/// # Errors
/// If a put fails, or replicas do not reach their hosts.
pub(crate) async fn shares(session: &Session) -> anyhow::Result<String> {
    let mut costs = Vec::new();
    for (nodes, replicas) in SHAPES {
        progress::show(&format!("{nodes} nodes, {replicas} replicas"));
        let replicas = format!("placement.replicas={replicas}");
        let variant = Variant::parse(&[&*replicas, SHARED_DISK], &session.environment)?;
        let servers = variant.start(&session.environment, cluster(session, nodes)).await?;
        costs.push(servers.stop_after(async |it| busiest(session, it).await).await?);
    }
    let row = |((nodes, replicas), cost): (&(u16, u16), &[f64; 3])| {
        let [stored, logged, cpu] =
            [0, 1, 2].map(|it| format!("{:.0} ({:.2} ×)", cost[it], cost[it] / costs[0][it]));
        [nodes.to_string(), replicas.to_string(), stored, logged, cpu]
    };
    let header = ["nodes", "replicas", "stored bytes", "logged bytes", "CPU, µs"];
    let table = report::table(header, SHAPES.iter().zip(&costs).map(row));
    Ok(format!("The busiest node, for each put of the region:\n\n{table}"))
}

/// The most bytes that a node stores and logs for each put, and the most CPU time.
async fn busiest(session: &Session, servers: &Servers) -> anyhow::Result<[f64; 3]> {
    let client = wait_until_stable(servers).await?;
    let before = of_each_node(servers, &LOGGED).await?;
    let run =
        put(session, servers, Load { keys: KEYS, ..session.puts(Target::Library, 1) }).await?;
    let after = of_each_node(servers, &LOGGED).await?;
    // By then, the change logs are trimmed.
    tokio::time::sleep(idle::SETTLED).await;
    client.admin().compact(None, WAIT_LIMIT).await?;
    let stored = of_each_node(servers, &STORED).await?.into_iter().fold(0.0, f64::max);
    let logged = after.iter().zip(before).map(|(after, before)| after - before).fold(0.0, f64::max);
    let puts = (run.operations + run.warmup_operations) as f64;
    Ok([stored / puts, logged / puts, run.busiest_cpu.context("no CPU time")?])
}

/// Lets a fourth node join a region with data while clients write, and returns the timeline.
///
/// # Errors
/// If a put fails, or replicas do not reach their hosts.
pub(crate) async fn join(session: &Session, size: SizeArgs) -> anyhow::Result<String> {
    let cluster = Cluster { founders: Some(3), ..cluster(session, 4) };
    let servers = size.start(session, cluster).await?;
    servers.stop_after(async |it| join_under(session, it, size.load(session)).await).await
}

async fn join_under(session: &Session, servers: &Servers, load: Load) -> anyhow::Result<String> {
    let demo = servers.demo().context("the servers are not Tombolo's")?;
    progress::show(&format!("storing {} keys", load.keys));
    // The load generator stores the keys before its only get.
    let store = Load { seconds: 1, ..load.gets().at_rate(1.0) };
    run::measure(&session.environment.data, servers, "", 1, store).await?;
    idle::wait(servers, idle::SETTLED).await?;
    let mut rows = Vec::new();
    for _ in 0..session.options.rounds {
        rows.push(observe(session, servers, load, "before").await?);
    }
    let (started_at, took) = (Instant::now(), std::cell::Cell::new(None));
    let joining = async {
        demo.restart(&demo.layout().nodes[3].name).await?;
        wait_until_stable(servers).await?;
        took.set(Some(started_at.elapsed()));
        anyhow::Ok(started_at.elapsed())
    };
    let writing = async {
        let purge_time = if session.options.is_quick { Duration::ZERO } else { PURGE_TIME };
        while took.get().is_none_or(|took| started_at.elapsed() < took + purge_time) {
            let phase = if took.get().is_some() { "after" } else { "moving" };
            rows.push(observe(session, servers, load, phase).await?);
        }
        Ok(())
    };
    let (took, ()) = tokio::try_join!(joining, writing)?;
    let header = ["phase", "p50, ms", "p99, ms", "peak memory, MiB", "stored by each node, MB"];
    let (seconds, table) = (took.as_secs(), report::table(header, rows.into_iter()));
    Ok(format!(
        "The fourth node has taken its share in {seconds} s. Each row is {} s.\n\n{table}",
        load.seconds
    ))
}

/// Puts for a while, and returns a row of the timeline.
async fn observe(
    session: &Session,
    servers: &Servers,
    load: Load,
    phase: &str,
) -> anyhow::Result<[String; 5]> {
    progress::show(phase);
    servers.pids().into_iter().try_for_each(usage::reset_peak_memory)?;
    let run = put(session, servers, Load { warmup: 1, ..load }).await?;
    let peak = servers.pids().into_iter().filter_map(usage::peak_memory).max().unwrap_or(0);
    let stored = of_each_node(servers, &STORED).await?;
    let stored: Vec<_> = stored.iter().map(|it| format!("{:.0}", it / 1e6)).collect();
    let [p50, p99] = [run.p50, run.p99].map(|it| format!("{:.1}", it as f64 / 1e3));
    Ok([phase.to_owned(), p50, p99, (peak >> 20).to_string(), stored.join(" ")])
}

fn cluster(session: &Session, nodes: u16) -> Cluster {
    Cluster { nodes, shards: session.options.shards.or(Some(SHARDS)), ..Cluster::REGION }
}

async fn put(session: &Session, servers: &Servers, load: Load) -> anyhow::Result<Run> {
    let load = load.at_rate(PUTS_PER_SECOND);
    let run = run::measure(&session.environment.data, servers, "", 1, load).await?;
    ensure!(run.errors == 0, "{} puts have failed", run.errors);
    Ok(run)
}

/// Waits until replicas and leaders are balanced. Returns the client that has asked.
async fn wait_until_stable(servers: &Servers) -> anyhow::Result<Client> {
    let client = calls::connect(servers.endpoints.clone()).await?;
    let is_stable =
        async || Ok(client.admin().placement().await.map(|it| it.placed && it.stable)?);
    calls::wait_until("all replicas have reached their hosts", is_stable).await?;
    servers.wait_until_balanced().await?;
    Ok(client)
}

/// The sum of some metrics on each running node.
async fn of_each_node(servers: &Servers, names: &[&'static str]) -> anyhow::Result<Vec<f64>> {
    let sum = |page: &String| names.iter().map(|&it| counters::sum(page, it, "").context(it)).sum();
    servers.metric_pages(crate::servers::REGIONS[0]).await?.iter().map(sum).collect()
}
