//! Doubles the shards of all regions.

use super::{Cluster, POLL_INTERVAL};
use crate::report::Violation;
use anyhow::{Context, bail};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Time limit until a split is accepted.
const TIMEOUT: Duration = Duration::from_secs(60);

impl Cluster {
    /// The number of shards that a region should have, and the number that it has.
    pub(crate) async fn shard_counts(&self, region: &str) -> anyhow::Result<(u32, usize)> {
        let client = self.administrator(&self.first_host(region)?.name).await?;
        let reply = self.client_thread(region)?.run(async move { client.cluster().await });
        let mut reply =
            reply.await?.or_else(|it| bail!("the shards of {region}: {}", it.message()))?;
        reply.shard_ids.dedup();
        Ok((reply.shard_count, reply.shard_ids.len()))
    }

    /// Decides on a split in a region, and returns the wanted number of shards.
    pub(crate) async fn begin_split(&self, region: &str) -> anyhow::Result<u32> {
        let (count, deadline) = (2 * self.shard_counts(region).await?.0, Instant::now() + TIMEOUT);
        // The command is refused while a home moves.
        while let Err(error) = self.run_split(region, count, &[]).await {
            if Instant::now() > deadline {
                return Err(error);
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(count)
    }

    /// Waits until all regions have this number of shards.
    pub(crate) async fn finish_split(&self, region: &str, count: u32) -> anyhow::Result<()> {
        self.run_split(region, count, &["--wait"]).await.context(Violation("a split does not end"))
    }

    async fn run_split(&self, region: &str, count: u32, flags: &[&str]) -> anyhow::Result<()> {
        let count = count.to_string();
        let arguments = [&["ctl", "shards", "split", &count, "--yes"], flags].concat();
        self.run(&self.first_host(region)?.name, &arguments).await.map(drop)
    }
}
