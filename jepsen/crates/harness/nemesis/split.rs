//! Splits the shards, with another fault in the middle.

use super::schedule::Fault;
use super::{Effect, FaultInjector};
use crate::plan::Nemesis;
use crate::report::Violation;
use anyhow::Context;
use rand::Rng;
use rand::seq::IteratorRandom;
use serde_json::json;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const FAULTS: [Nemesis; 5] = [
    Nemesis::LeaderKill,
    Nemesis::RegionPowerLoss,
    Nemesis::Isolation,
    Nemesis::Pause,
    Nemesis::Partition,
];
/// A small shard splits in about this time, so a fault within it may hit any step.
const SHARD_DURATION: Duration = Duration::from_millis(300);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);

impl FaultInjector {
    /// Doubles the shards. A fault hits the region when a random number of them have split there.
    pub(super) async fn split(
        &mut self,
        fault: Fault,
        effect: &mut Effect,
    ) -> anyhow::Result<String> {
        let any = self.rng.random_range(0..self.plan.regions);
        let (deciding, region) = (self.region(any), self.region(fault.region));
        let count = self.cluster.begin_split(&deciding).await?;
        self.recorder.record_fault("split", json!(count));

        let due = self.rng.random_range(count / 2..count) as usize;
        let reached = timeout(PROGRESS_TIMEOUT, self.wait_for_shards(&region, due)).await;
        let reached = reached.context(Violation("a split does not advance"))??;
        sleep(SHARD_DURATION.mul_f64(self.rng.random())).await;
        let possible =
            FAULTS.into_iter().filter(|it| *it != Nemesis::Isolation || self.plan.regions > 1);
        let nemesis = possible.choose(&mut self.rng).context("no fault")?;
        let other = Box::pin(self.inject(Fault { nemesis, ..fault }, effect)).await?;
        self.cluster.net.heal()?;
        self.restore().await.context(Violation("a node is not ready after a fault"))?;

        self.cluster.finish_split(&deciding, count).await?;
        effect.add(true, format!("all regions have {count} shards"));
        Ok(format!("split into {count} shards; when {region} has {reached}, {other}"))
    }

    async fn wait_for_shards(&self, region: &str, count: usize) -> anyhow::Result<usize> {
        loop {
            let (_, present) = self.cluster.shard_counts(region).await?;
            if count <= present {
                return Ok(present);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
