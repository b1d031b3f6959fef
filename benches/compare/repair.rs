//! The bytes that two regions exchange to compare and to repair their data, before compression.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use futures::FutureExt as _;
use tombolo_client::Client;
use tombolo_demo::demo::{Demo, STOP_GRACE};

use crate::calls::{self, NAMESPACE, wait_until, wait_until_equal};
use crate::servers::{Cluster, Environment, REGIONS, Servers};
use crate::statistics::percentile;
use crate::variant::Variant;
use crate::{counters, progress, report};

const CLUSTER: Cluster =
    Cluster { regions: 2, shards: Some(1), round_trip: Duration::ZERO, ..Cluster::SINGLE_NODE };
/// So small that a region which was down needs a repair.
const CHANGE_LOG_BYTES: u64 = 1024;
const VALUE_BYTES: usize = 256;
const DIFFERING_KEYS_MAX: u32 = 10_000;
const PARTITION_KEYS_MAX: u32 = 100_000;
/// For how long the latency of writes is measured without a repair.
const QUIET_TIME: Duration = Duration::from_secs(3);

const EXCHANGED_BYTES: &str = "tombolo_repair_exchanged_bytes_total";
const REPAIRED_RECORDS: &str = "tombolo_repair_records_total";

/// What was done, the bytes of the keys and values that differed, and the bytes exchanged.
struct Cost(String, usize, f64);

/// Measures with `keys` keys in both regions, and returns the results.
///
/// # Errors
/// If servers do not start, a call fails, or the regions stay different.
pub(crate) async fn measure(environment: &Environment, keys: u32) -> anyhow::Result<String> {
    let changes = [
        &format!("replication.change_log_bytes={CHANGE_LOG_BYTES}"),
        // Automatic comparisons would be counted, too.
        "replication.repair_interval=1000h",
        "replication.retry_max=500ms",
    ];
    let variant = Variant::parse(&changes, environment)?;
    let servers = variant.start(environment, CLUSTER).await?;
    let (mut costs, latencies) = servers
        .stop_after(async |servers| {
            let regions = filled(servers, keys).await?;
            let equal = compare(&regions, keys).await?;
            let one = repair_one(&regions, keys).await?;
            let (many, latencies) = Box::pin(repair_many(&regions, keys)).await?;
            Ok((vec![equal, one, many], latencies))
        })
        .await?;
    let (servers, keys) =
        (variant.start(environment, CLUSTER).await?, keys.min(PARTITION_KEYS_MAX));
    let partition = async |servers: &Servers| partition(&filled(servers, keys).await?, keys).await;
    costs.push(servers.stop_after(partition).await?);
    let rows = costs.into_iter().map(|Cost(what, differing, exchanged)| {
        [what, differing.to_string(), format!("{exchanged:.0}")]
    });
    let table = report::table(["what", "bytes that differ", "bytes exchanged"], rows);
    Ok(format!("{table}\n{latencies}"))
}

/// Stores `keys` keys in both regions.
async fn filled(servers: &Servers, keys: u32) -> anyhow::Result<[Region<'_>; 2]> {
    progress::show(&format!("storing {keys} keys"));
    let (us, eu) = (Region::of(servers, REGIONS[0]).await?, Region::of(servers, REGIONS[1]).await?);
    us.put_all(0..keys, "before").await?;
    wait_until_equal([&us.client, &eu.client]).await?;
    Ok([us, eu])
}

async fn compare([us, eu]: &[Region<'_>; 2], keys: u32) -> anyhow::Result<Cost> {
    let before = us.metric(EXCHANGED_BYTES).await? + eu.metric(EXCHANGED_BYTES).await?;
    let shards = us.client.admin().list_differences(eu.name, NAMESPACE, 0).await?.shards;
    ensure!(shards.iter().all(|it| it.same_point && it.keys.is_empty()), "the regions differ");
    Ok(Cost(format!("comparing {keys} equal keys"), 0, exchanged([us, eu]).await? - before))
}

async fn repair_one([us, eu]: &[Region<'_>; 2], keys: u32) -> anyhow::Result<Cost> {
    progress::show("repairing one key");
    // The restart resets the counters of eu.
    let before = us.metric(EXCHANGED_BYTES).await?;
    eu.stop().await?;
    // Larger than the change log.
    let differing = calls::put_all(&us.client, [(key(7), vec![b'w'; 4096])].into_iter()).await?;
    us.wait_until_trimmed().await?;
    eu.start().await?;
    eu.wait_until_repaired(1).await?;
    Ok(Cost(format!("1 key of {keys} differs"), differing, exchanged([us, eu]).await? - before))
}

/// Also returns a line about the latency of local writes.
async fn repair_many([us, eu]: &[Region<'_>; 2], keys: u32) -> anyhow::Result<(Cost, String)> {
    let count = (keys / 8).min(DIFFERING_KEYS_MAX);
    progress::show(&format!("repairing {count} keys"));
    let before = us.metric(EXCHANGED_BYTES).await?;
    let quiet = eu.write_p99(tokio::time::sleep(QUIET_TIME).map(Ok)).await?;
    wait_until_equal([&us.client, &eu.client]).await?;
    eu.stop().await?;
    let differing = us.put_all((0..count).map(|it| it * (keys / count)), "down").await?;
    us.wait_until_trimmed().await?;
    eu.start().await?;
    let busy = eu.write_p99(eu.wait_until_repaired(count)).await?;
    let bytes = exchanged([us, eu]).await? - before;
    let latencies = format!(
        "p99 of local writes: {quiet:.2} ms before and {busy:.2} ms during the repair of {count} \
         keys: {:.2} times\n",
        busy / quiet
    );
    Ok((Cost(format!("{count} keys of {keys} differ"), differing, bytes), latencies))
}

/// In turn, each region makes as many writes as there are keys, half of them to new keys.
async fn partition([us, eu]: &[Region<'_>; 2], keys: u32) -> anyhow::Result<Cost> {
    progress::show("repairing after a partition");
    let half = keys / 2;
    eu.stop().await?;
    let mut differing = us.put_all(half..keys + half, "only in us").await?;
    us.wait_until_trimmed().await?;
    us.stop().await?;
    eu.start().await?;
    differing += eu.put_all((0..half).chain(2 * keys..2 * keys + half), "only in eu").await?;
    eu.wait_until_trimmed().await?;
    us.start().await?;
    // The restarts have reset all counters.
    let bytes = exchanged([us, eu]).await?;
    Ok(Cost(format!("{keys} writes on each side of a partition"), differing, bytes))
}

/// Waits until the regions are equal, and returns the bytes that they have exchanged since their start.
async fn exchanged([us, eu]: [&Region<'_>; 2]) -> anyhow::Result<f64> {
    wait_until_equal([&us.client, &eu.client]).await?;
    Ok(us.metric(EXCHANGED_BYTES).await? + eu.metric(EXCHANGED_BYTES).await?)
}

fn key(number: u32) -> String {
    format!("key-{number:07}")
}

/// A region of one node.
struct Region<'a> {
    name: &'static str,
    node: String,
    servers: &'a Servers,
    demo: &'a Demo,
    client: Client,
}

impl<'a> Region<'a> {
    async fn of(servers: &'a Servers, name: &'static str) -> anyhow::Result<Self> {
        let demo = servers.demo().context("the servers are not Tombolo's")?;
        let node = demo.layout().nodes_of(name).next().context("no such region")?.name.clone();
        let client = calls::connect(servers.endpoints_of(name)).await?;
        Ok(Self { name, node, servers, demo, client })
    }

    async fn stop(&self) -> anyhow::Result<()> {
        Ok(self.demo.fleet().stop_one(&self.node, STOP_GRACE).await?)
    }

    async fn start(&self) -> anyhow::Result<()> {
        Ok(self.demo.restart(&self.node).await?)
    }

    async fn metric(&self, name: &str) -> anyhow::Result<f64> {
        let sum = counters::sum(&self.servers.metrics_of(self.name).await?, name, "");
        sum.with_context(|| format!("{} has no metric {name}", self.node))
    }

    /// Returns the bytes of the keys and values.
    async fn put_all(&self, keys: impl Iterator<Item = u32>, text: &str) -> anyhow::Result<usize> {
        let value = text.repeat(VALUE_BYTES / text.len()).into_bytes();
        calls::put_all(&self.client, keys.map(|number| (key(number), value.clone()))).await
    }

    /// Waits until the region has dropped changes that the other one still needs.
    async fn wait_until_trimmed(&self) -> anyhow::Result<()> {
        wait_until("the change log is trimmed", async || {
            let links = self.client.admin().list_links(None).await?.links;
            let is_trimmed = links.iter().all(|it| it.unacknowledged_bytes <= CHANGE_LOG_BYTES);
            // A node that has just started has no links yet.
            Ok(!links.is_empty() && is_trimmed)
        })
        .await
    }

    async fn wait_until_repaired(&self, records: u32) -> anyhow::Result<()> {
        wait_until("all keys are repaired", async || {
            // Without links, the metric has no samples.
            let metrics = self.servers.metrics_of(self.name).await?;
            Ok(counters::sum(&metrics, REPAIRED_RECORDS, "")
                .is_some_and(|it| it >= f64::from(records)))
        })
        .await
    }

    /// Writes one key repeatedly until `end`, and returns the 99th percentile in milliseconds.
    async fn write_p99(
        &self,
        end: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<f64> {
        let (mut end, mut latencies) = (Box::pin(end), Vec::new());
        let keys = self.client.namespace(NAMESPACE);
        loop {
            let started_at = Instant::now();
            tokio::select! {
                written = keys.put("latency", "of a local write") => drop(written?),
                ended = &mut end, if !latencies.is_empty() => break ended?,
            }
            latencies.push(started_at.elapsed());
        }
        latencies.sort_unstable();
        Ok(percentile(&latencies, 99) as f64 / 1000.0)
    }
}
