//! Links that have a rate, or that delay, lose, duplicate and reorder packets.

use super::{Effect, FaultInjector};
use crate::limit::{Backlog, Limit, VALUES};
use crate::net::others;
use rand::Rng;
use serde_json::json;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tombolo_jepsen_netsim::{Counters, Impairment};

/// Much slower than usual within a region, but shorter than a heartbeat interval.
pub(crate) const SLOW: Impairment = Impairment {
    delay: Duration::from_millis(50),
    jitter: Duration::from_millis(100),
    loss: 0.0,
    duplication: 0.0,
    reordering: 0.0,
};
pub(crate) const LOSSY: Impairment = Impairment {
    delay: Duration::ZERO,
    jitter: Duration::ZERO,
    loss: 0.05,
    duplication: 0.05,
    reordering: 0.05,
};

const RESET_INTERVAL: Duration = Duration::from_secs(5);

impl FaultInjector {
    /// Limits the links of a region, and fills them. Effective if they carry no more than their rate
    /// allows, which is less than the backlog, and if connections are reset.
    pub(super) async fn thin_links(
        &mut self,
        region: &str,
        duration: Duration,
        effect: &mut Effect,
    ) -> anyhow::Result<String> {
        let limit = Limit {
            kbit_per_second: self.rng.random_range(128..=400),
            round_trip: Duration::from_millis(self.rng.random_range(100..=400)),
            reset_interval: Some(RESET_INTERVAL),
        };
        let (cluster, pairs) = (&*self.cluster, self.pairs_of(region));
        let description = format!("thin links of {region}: {limit}");
        self.recorder.record_fault("limit", json!(description));
        let (backlog, net) = (Backlog::new(cluster), &cluster.net);
        let counts = || (net.bytes_from(&cluster.layout, region, &pairs[0].1), net.resets());
        let measure = async {
            let (before, started) = (counts(), Instant::now());
            let (keys, ()) =
                tokio::join!(backlog.fill(region, VALUES, limit, &mut self.rng), sleep(duration));
            let (after, written) = (counts(), keys?.len() as u64 * limit.value_bytes());
            let (carried, resets) = (after.0 - before.0, after.1 - before.1);
            // The queue, and the packets that were in flight, get two seconds.
            let capacity = limit.bytes_per_second() * (started.elapsed().as_secs() + 2);
            effect.add(
                (1..capacity.min(written)).contains(&carried) && resets > 0,
                format!(
                    "a link carried {carried} bytes with a backlog of {written}; {resets} resets"
                ),
            );
            Ok(())
        };
        limit.during(cluster, &pairs, measure).await?;
        backlog.audit().await?;
        Ok(description)
    }

    /// Delays the traffic within a region or, in every second round, to and from other regions.
    pub(super) async fn slow_links(
        &self,
        region: &str,
        round: usize,
        duration: Duration,
        effect: &mut Effect,
    ) -> anyhow::Result<String> {
        let (scope, counters) = self.impair(region, round, SLOW, duration).await?;
        effect.add(counters.delayed > 0, format!("{} packets were delayed", counters.delayed));
        Ok(format!("slow links {scope}"))
    }

    /// Loses, duplicates and reorders packets on the links that [`slow_links`](Self::slow_links)
    /// delays.
    pub(super) async fn lossy_links(
        &self,
        region: &str,
        round: usize,
        duration: Duration,
        effect: &mut Effect,
    ) -> anyhow::Result<String> {
        let (scope, counters) = self.impair(region, round, LOSSY, duration).await?;
        let Counters { lost, duplicated, reordered, .. } = counters;
        effect.add(
            // Virtual time has no packets below TCP.
            lost > 0 && (tombolo_guest::is_virtual() || duplicated > 0 && reordered > 0),
            format!("{lost} packets were lost, {duplicated} duplicated, {reordered} reordered"),
        );
        Ok(format!("lossy links {scope}"))
    }

    /// Impairs links for `duration`. Returns a description of the links, and the packet counters of
    /// this time.
    async fn impair(
        &self,
        region: &str,
        round: usize,
        impairment: Impairment,
        duration: Duration,
    ) -> anyhow::Result<(String, Counters)> {
        let layout = &self.cluster.layout;
        let is_inside = round.is_multiple_of(2) || layout.shape.regions.len() == 1;
        let scope =
            if is_inside { format!("within {region}") } else { format!("to and from {region}") };
        let counters = || self.cluster.net.counters().unwrap_or_default();
        let before = counters();
        self.recorder.record_fault("impair", json!(scope));
        for node in layout.nodes_of(region) {
            for other in others(layout, &node.name).filter(|it| (it.region == region) == is_inside)
            {
                self.cluster.net.impair(&node.name, &other.name, impairment)?;
            }
        }
        sleep(duration).await;
        Ok((scope, counters() - before))
    }
}
