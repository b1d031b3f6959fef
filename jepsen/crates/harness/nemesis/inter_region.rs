//! Faults between regions: isolation, bridges, and isolation that exceeds the change log.

use super::schedule::LONG_ISOLATION_DURATION;
use super::{Effect, FaultInjector};
use anyhow::bail;
use serde_json::json;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tombolo_proto::v1::LinkPhase;

/// Timeout for a repair to start after the partition has ended.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between queries of links. A repair only takes half a second.
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout for a node to report its backlog.
const METRIC_TIMEOUT: Duration = Duration::from_secs(3);
/// A part of the name of every repair counter.
const REPAIR_COUNTERS: &str = "repairs";

impl FaultInjector {
    /// Returns the pairs that a region forms with each other region.
    pub(super) fn pairs_of(&self, region: &str) -> Vec<(String, String)> {
        let regions = self.cluster.layout.shape.regions.iter();
        regions
            .filter(|other| *other != region)
            .map(|other| (region.into(), other.clone()))
            .collect()
    }

    /// Partitions a region from all others.
    pub(super) async fn isolate(
        &self,
        region: &str,
        duration: Duration,
        effect: &mut Effect,
    ) -> anyhow::Result<String> {
        let pairs = self.pairs_of(region);
        self.partition_regions(format!("isolate {region}"), region, &pairs, duration, effect).await
    }

    /// Splits the other regions into two halves that are connected only through `middle`.
    pub(super) async fn bridge(
        &self,
        middle: &str,
        duration: Duration,
        effect: &mut Effect,
    ) -> anyhow::Result<String> {
        let regions = self.cluster.layout.shape.regions.clone();
        if regions.len() < 3 {
            bail!("a bridge needs three regions");
        }
        let others: Vec<String> = regions.into_iter().filter(|region| region != middle).collect();
        let (left, right) = others.split_at(others.len() / 2);
        let mut pairs = Vec::new();
        for a in left {
            pairs.extend(right.iter().map(|b| (a.clone(), b.clone())));
        }
        let description =
            format!("partition {} from {}; {middle} reaches all", left.join("+"), right.join("+"));
        self.partition_regions(description, &left[0], &pairs, duration, effect).await
    }

    /// Isolates a region until the others no longer retain its changes, and waits for the repair.
    /// With `kill`, kills the region's leader during the repair.
    pub(super) async fn isolate_long(
        &self,
        region: &str,
        duration: Duration,
        kill: bool,
        effect: &mut Effect,
    ) -> anyhow::Result<String> {
        let (shards, _) = self.cluster.shard_counts(region).await?;
        let budget = self.plan.change_log_bytes() * u64::from(shards);
        // Each split doubles the budget that the same writes must exceed.
        let duration = duration.max(LONG_ISOLATION_DURATION * shards / u32::from(self.plan.shards));
        let pairs = self.pairs_of(region);
        let repairs_before = self.repair_count().await;
        let mut isolation = Effect::default();
        let description = format!("isolate {region} beyond the change log of {budget} bytes");
        let description =
            self.partition_regions(description, region, &pairs, duration, &mut isolation).await?;
        effect.evidence.append(&mut isolation.evidence);
        effect.partitioned = isolation.partitioned;
        // Repairs require a connection.
        self.cluster.net.heal()?;
        let deadline = Instant::now() + REPAIR_TIMEOUT;
        let mut is_repairing = false;
        // The counters only increase after a repair, which is too late for `kill`.
        let mut repairs = 0.0;
        while !is_repairing && (kill || repairs <= 0.0) && Instant::now() < deadline {
            sleep(REPAIR_POLL_INTERVAL).await;
            is_repairing = self.is_repairing(region).await;
            repairs = self.repair_count().await - repairs_before;
        }
        let message = format!("completed repairs: {repairs}; a link is repairing: {is_repairing}");
        effect.add(isolation.proven && (repairs > 0.0 || is_repairing), message);
        if !kill {
            return Ok(description);
        }
        let mut kill_effect = Effect::default();
        let kill = self.kill_leader(region, Duration::ZERO, &mut kill_effect).await?;
        effect.proven &= is_repairing && kill_effect.proven;
        effect.evidence.append(&mut kill_effect.evidence);
        Ok(format!("{description}; {kill} during the repair"))
    }

    /// Returns the sum of the repair counters of all regions.
    async fn repair_count(&self) -> f64 {
        let mut sum = 0.0;
        for region in &self.cluster.layout.shape.regions {
            sum += self.cluster.counter_sum(region, REPAIR_COUNTERS).await;
        }
        sum
    }

    /// Whether one of a region's links is repairing.
    async fn is_repairing(&self, region: &str) -> bool {
        let Some(node) = self.cluster.layout.nodes_of(region).next() else { return false };
        let Ok(client) = self.cluster.client(&node.name).await else { return false };
        let Ok(thread) = self.cluster.client_thread(region) else { return false };
        let links = thread.run(async move { client.links().await }).await;
        let Ok(Ok(links)) = links else { return false };
        links.iter().any(|link| link.phase() == LinkPhase::Repairing)
    }

    /// Partitions pairs of regions. Effective if no data crosses the partition, and the backlog of
    /// `observed_region` grows.
    pub(super) async fn partition_regions(
        &self,
        description: String,
        observed_region: &str,
        pairs: &[(String, String)],
        duration: Duration,
        effect: &mut Effect,
    ) -> anyhow::Result<String> {
        let cluster = &self.cluster;
        effect.partitioned = pairs.to_vec();
        let counters_before = cluster.net.counters();
        self.recorder.record_fault("isolate", json!(description));
        let started = Instant::now();
        for (a, b) in pairs {
            cluster.net.partition_regions(&cluster.layout, a, b)?;
        }
        // Packets in flight are still delivered.
        sleep(self.plan.round_trip()).await;
        let bytes_forwarded = || -> u64 {
            pairs.iter().map(|(a, b)| cluster.net.bytes_between(&cluster.layout, a, b)).sum()
        };
        let bytes_before = bytes_forwarded();
        let mut backlog: f64 = 0.0;
        while started.elapsed() < duration {
            sleep(Duration::from_millis(500).min(duration)).await;
            let mut sum = 0.0;
            for node in cluster.layout.nodes_of(observed_region) {
                let metric = cluster.metric(&node.name, "tombolo_replication_backlog_ops");
                sum +=
                    timeout(METRIC_TIMEOUT, metric).await.ok().and_then(Result::ok).unwrap_or(0.0);
            }
            backlog = backlog.max(sum);
        }
        let leaked_bytes = bytes_forwarded() - bytes_before;
        if counters_before.is_some() {
            self.add_dropped_packets(counters_before, effect);
        } else {
            effect.add(true, "the proxy stalls connections".into());
        }
        effect.evidence.push(format!("{leaked_bytes} bytes crossed the partition"));
        effect
            .evidence
            .push(format!("up to {backlog} writes of {observed_region} waited for other regions"));
        effect.proven &=
            leaked_bytes == 0 && (backlog > 0.0 || !self.plan.workload.writes_everywhere());
        Ok(description)
    }
}
