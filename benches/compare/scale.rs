//! What more nodes do for a region: the share of the busiest one.
//!
//! One machine cannot show a higher throughput, so this runs at a fixed rate.

use anyhow::{Context, ensure};
use tombolo_client::Client;

use crate::calls::{self, WAIT_LIMIT};
use crate::run::{self, Load, Run, Target};
use crate::servers::{Cluster, Servers};
use crate::session::Session;
use crate::variant::{SHARED_DISK, Variant};
use crate::{counters, idle, progress, report};

const SHARDS: u16 = 48;
const PUTS_PER_SECOND: u32 = 1000;
/// Nodes and replicas. The first is the base, and the last a control, in which nothing is saved.
const SHAPES: [(u16, u16); 4] = [(3, 3), (6, 3), (12, 3), (6, 6)];
/// So many that nearly every put adds a key.
const KEYS: u64 = 1_000_000_000;
pub(crate) const STORED: [&str; 2] = ["tombolo_rocksdb_sst_bytes", "tombolo_rocksdb_blob_bytes"];
const LOGGED: [&str; 1] = ["tombolo_raft_log_written_bytes_total"];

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

pub(crate) fn cluster(session: &Session, nodes: u16) -> Cluster {
    Cluster { nodes, shards: session.options.shards.or(Some(SHARDS)), ..Cluster::REGION }
}

async fn put(session: &Session, servers: &Servers, load: Load) -> anyhow::Result<Run> {
    let load = load.at_rate(PUTS_PER_SECOND.into());
    let run = run::measure(&session.environment.data, servers, "", 1, load).await?;
    ensure!(run.errors == 0, "{} puts have failed", run.errors);
    Ok(run)
}

/// Waits until replicas and leaders are balanced. Returns the client that has asked.
pub(crate) async fn wait_until_stable(servers: &Servers) -> anyhow::Result<Client> {
    let client = calls::connect(servers.endpoints.clone()).await?;
    let is_stable =
        async || Ok(client.admin().placement().await.map(|it| it.placed && it.stable)?);
    calls::wait_until("all replicas have reached their hosts", is_stable).await?;
    servers.wait_until_balanced().await?;
    Ok(client)
}

/// The sum of some metrics on each running node.
pub(crate) async fn of_each_node(
    servers: &Servers,
    names: &[&'static str],
) -> anyhow::Result<Vec<f64>> {
    let sum = |page: &String| names.iter().map(|&it| counters::sum(page, it, "").context(it)).sum();
    servers.metric_pages().await?.iter().map(sum).collect()
}
