//! A region doubles its shards twice, and a node crashes in the middle.

use anyhow::{Context, ensure};

use super::{Rehearsal, TIMEOUT, wait_until};

const SHARDS: usize = 12;

impl Rehearsal<'_> {
    pub(super) async fn split(&mut self) -> anyhow::Result<String> {
        self.start_three().await?;
        let load = self.load(&["a", "b", "c"]).await?;
        if !self.skips_repair {
            let (before, count) = (self.count_shards().await?, &SHARDS.to_string());
            self.run(&["ctl", "shards", "split", count, "--yes"]).await?;
            let has_split = async || Ok(self.count_shards().await? != before);
            wait_until(TIMEOUT, "no shard has split", has_split).await?;
            self.kill("c", "a node crashes during the split").await?;
            let port = self.nodes.get("c").context("a node")?.port;
            self.start("c", port, Some("a")).await?;
            self.run(&["ctl", "shards", "split", count, "--wait"]).await?;
            self.run(&["ctl", "placement", "status", "--wait"]).await?;
        }
        self.run(&["ctl", "shards", "list"]).await?;
        let count = self.count_shards().await?;
        ensure!(count == SHARDS, "the region has {count} shards instead of {SHARDS}");
        self.survive_loss(load, "b", &["a", "c"]).await
    }

    async fn count_shards(&self) -> anyhow::Result<usize> {
        let shards = self.connect(&["a"]).await?.admin().list_shards().await?;
        Ok(shards.iter().filter(|it| !it.sealed).count())
    }
}
