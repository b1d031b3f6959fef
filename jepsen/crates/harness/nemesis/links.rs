//! Links that delay, lose, duplicate and reorder packets.

use super::{Effect, FaultInjector};
use crate::net::others;
use serde_json::json;
use std::time::Duration;
use tokio::time::sleep;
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

impl FaultInjector {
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
