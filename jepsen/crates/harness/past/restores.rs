//! Regions that are lost and restored from backups, also from those of an abandoned history.
//!
//! A cluster gives up a history in two ways: it is restored from an older backup, or it recovers a
//! region without the writes that only that region had. A backup with such writes must never
//! bring them back.

use super::{POLL_INTERVAL, Past, TIMEOUT};
use anyhow::{Context, bail};
use tokio::time::{Instant, sleep};
use tombolo_proto::v1::LinkPhase;

impl Past {
    /// Backs up a region, and returns the place of the backup.
    pub(super) async fn back_up(&self, region: &str, name: &str) -> anyhow::Result<String> {
        let place = self.cluster.layout.data_dir.join("backups").join(name).display().to_string();
        self.cluster
            .run(self.host(region)?, &["backup", "create", &place, "--accept=exposure"])
            .await?;
        Ok(place)
    }

    /// Makes two backups of the only region, loses it, and restores the older one.
    pub(super) async fn restore_cluster(&mut self) -> anyhow::Result<String> {
        let region = self.regions.first().context("the cluster has no region yet")?.clone();
        let older = self.back_up(&region, "older").await?;
        self.abandon_writes(&region).await?;
        self.start_again(&region).await?;
        self.cluster.run(self.host(&region)?, &["backup", "restore", &older]).await?;
        Ok(format!("lose the cluster, and restore {region} from the older of two backups"))
    }

    /// Loses a region twice. It returns with a backup of an abandoned history, then with one of the
    /// present history.
    pub(super) async fn restore_region(&mut self, region: &str) -> anyhow::Result<String> {
        let mut event = String::new();
        self.wait_for_expected().await?;
        if self.abandoned_backup.is_none() {
            self.lose_with_writes(region).await?;
            event = format!("lose {region} with writes that only it has, and recover it; ");
        }
        for backup in [self.abandoned_backup.take(), self.backup.take()] {
            let backup = backup.context("no backup was made")?;
            self.start_again(region).await?;
            self.cluster.run(self.host(region)?, &["backup", "restore", &backup]).await?;
            self.recover(region).await?;
        }
        Ok(format!(
            "{event}restore {region} from a backup of an abandoned history, then from another"
        ))
    }

    /// Loses a region after it has backed up writes that no other region has, and recovers it.
    async fn lose_with_writes(&mut self, region: &str) -> anyhow::Result<()> {
        // Not a partition: the kernel would deliver the lost node's last packets when it heals.
        let others: Vec<String> = self.regions.iter().filter(|it| *it != region).cloned().collect();
        for other in &others {
            self.pause_link(other, region).await?;
        }
        self.abandon_writes(region).await?;
        self.wipe(region).await?;
        for other in &others {
            self.cluster.run(self.host(other)?, &["ctl", "link", "resume", region]).await?;
        }
        self.start_again(region).await?;
        self.recover(region).await
    }

    /// Returns when `region` no longer pulls from `peer`.
    async fn pause_link(&self, region: &str, peer: &str) -> anyhow::Result<()> {
        let host = self.host(region)?;
        self.cluster.run(host, &["ctl", "link", "pause", peer]).await?;
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            let client = self.cluster.client(host).await?;
            let links =
                self.cluster.client_thread(region)?.run(async move { client.links().await });
            let mut links = links.await?.unwrap_or_default();
            links.retain(|link| link.peer_region == peer);
            if !links.is_empty() && links.iter().all(|link| link.phase() == LinkPhase::Paused) {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
        bail!("{region} still pulls from {peer}")
    }

    /// Writes in a region that is about to be lost, and backs it up.
    async fn abandon_writes(&mut self, region: &str) -> anyhow::Result<()> {
        let kept = self.expected.clone();
        self.write_in(region).await?;
        self.abandoned_backup = Some(self.back_up(region, "abandoned").await?);
        self.expected.roll_back(kept);
        Ok(())
    }

    async fn wipe(&self, region: &str) -> anyhow::Result<()> {
        for host in self.cluster.layout.nodes_of(region) {
            self.cluster.wipe(&host.name).await?;
        }
        Ok(())
    }

    /// Deletes all data of a region, and starts it with one node.
    async fn start_again(&self, region: &str) -> anyhow::Result<()> {
        self.wipe(region).await?;
        self.cluster.start_region(region, &self.regions).await
    }

    /// Recovers a region, and waits until writes of every region have reached all others.
    async fn recover(&mut self, region: &str) -> anyhow::Result<()> {
        self.cluster.run(self.home()?, &["ctl", "region", "recover", region, "--wait"]).await?;
        self.write_in_all_regions().await?;
        self.wait_for_expected().await
    }
}
