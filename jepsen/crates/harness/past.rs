//! Gives a cluster a past before its clients start, with the commands that an operator would use.
//!
//! The cluster begins as one node with TLS and access control. It grows by `--join`, gets more
//! regions, has a node replaced and its logs purged, and loses a region that is then restored from a
//! backup. The seed decides the order. Last, the first region finishes its upgrade from release level 5,
//! and the shards may split. Data is written between all these chapters. Most nodes encrypt their
//! files ([`Plan::encrypts`]), and those of one region change their keys.
//!
//! Invariant: [`Past::check`] knows exactly what every node must have of that data, because a region
//! is only lost after the others have its writes, or with writes that are meant to be lost.
//!
//! Modules: `chapters` (the order), `data` (what is written and expected), `restores` (lost regions
//! and their backups).

mod chapters;
mod data;
mod restores;

use self::chapters::{Chapter, chapters};
use self::data::{COUNTERS, Expected, VALUES};
use crate::cluster::{Cluster, Token};
use crate::plan::Plan;
use crate::recorder::Recorder;
use anyhow::{Context, bail};
use serde_json::json;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Time limit until logs are purged, nodes have the expected data, or regions are healthy.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The part of a log line with which a replica reports a purge; the shard follows.
const PURGED: &str = "purging the log";

/// The past of a cluster, and what must remain of it.
#[derive(Debug)]
pub(crate) struct Past {
    cluster: Arc<Cluster>,
    /// The regions that exist so far; the first is the catalog's home.
    regions: Vec<String>,
    expected: Expected,
    /// The place of a backup of the present history.
    backup: Option<String>,
    /// The place of a backup with writes that the cluster has given up.
    abandoned_backup: Option<String>,
}

impl Past {
    /// Starts all nodes of a cluster in which none is running. Describes each chapter in `events`.
    pub(crate) async fn live(
        plan: &Plan,
        cluster: &Arc<Cluster>,
        recorder: &Recorder,
        events: &mut Vec<String>,
    ) -> anyhow::Result<Self> {
        let mut past = Self {
            cluster: Arc::clone(cluster),
            regions: Vec::new(),
            expected: Expected::default(),
            backup: None,
            abandoned_backup: None,
        };
        for chapter in chapters(plan) {
            let begun_ms = recorder.elapsed_ms();
            recorder.record_fault("past", json!(format!("{chapter:?}")));
            let lived = async {
                let event = past.live_chapter(plan, &chapter).await?;
                past.write_in_all_regions().await?;
                anyhow::Ok(event)
            };
            let event = lived.await.with_context(|| format!("in the past, {chapter:?}"))?;
            events.push(format!("{begun_ms} to {} ms: {event}", recorder.elapsed_ms()));
        }
        past.check().await?;
        Ok(past)
    }

    /// Waits until every node has the data of the past, and every region reports that it is healthy.
    pub(crate) async fn check(&self) -> anyhow::Result<()> {
        self.wait_for_expected().await?;
        self.cluster.wait_until_healthy().await
    }

    /// The name of a region's first host, on which a node runs as long as the region exists.
    fn host(&self, region: &str) -> anyhow::Result<&str> {
        Ok(&self.cluster.first_host(region)?.name)
    }

    fn home(&self) -> anyhow::Result<&str> {
        self.host(self.regions.first().context("the cluster has no region yet")?)
    }

    async fn live_chapter(&mut self, plan: &Plan, chapter: &Chapter) -> anyhow::Result<String> {
        match chapter {
            Chapter::Found(region) => self.found(plan, region).await,
            Chapter::RestoreCluster => self.restore_cluster().await,
            Chapter::Grow(region) => self.grow(region).await,
            Chapter::AddRegion(region) => self.add_region(region).await,
            Chapter::BackUp(region) => {
                self.backup = Some(self.back_up(region, "present").await?);
                Ok(format!("back up {region}"))
            }
            Chapter::RevokeToken => self.revoke_token().await,
            Chapter::RestoreRegion(region) => self.restore_region(region).await,
            Chapter::Replace(region, position) => self.replace(region, *position).await,
            Chapter::ChangeKeys(region) => self.change_keys(region).await,
            Chapter::FinishUpgrade => self.finish_upgrade().await,
            Chapter::Purge => self.purge().await,
            Chapter::Split => self.split().await,
        }
    }

    /// Starts the first node, and creates namespaces and the token of the clients.
    async fn found(&mut self, plan: &Plan, region: &str) -> anyhow::Result<String> {
        self.regions.push(region.to_owned());
        self.cluster.start_region(region, &self.regions).await?;
        let cluster = Arc::clone(&self.cluster);
        let home = &*cluster.first_host(region)?.name;
        cluster.run(home, &["ctl", "namespace", "create", VALUES]).await?;
        cluster.run(home, &["ctl", "namespace", "create", COUNTERS, "--rule", "counter"]).await?;
        if !plan.workload.has_policy() {
            crate::workload::create_namespace(plan, &cluster, &[home]).await?;
        }
        cluster.admit_clients(home).await?;
        self.expected.doomed_token = Some(cluster.create_token(home).await?);
        Ok(format!("start {home} alone, with TLS and access control"))
    }

    /// Revokes a token that is valid in the backup.
    async fn revoke_token(&mut self) -> anyhow::Result<String> {
        let token = self.expected.doomed_token.take().context("no token to revoke")?;
        self.cluster.run(self.home()?, &["ctl", "access", "token", "revoke", &token.id]).await?;
        self.expected.revoked_token = Some(token);
        Ok("revoke a token".into())
    }

    /// Starts nodes on the other hosts of a region with one node. Each joins the one before it.
    async fn grow(&self, region: &str) -> anyhow::Result<String> {
        let (cluster, first) = (&self.cluster, self.host(region)?);
        let hosts: Vec<&str> = cluster.layout.nodes_of(region).map(|host| &*host.name).collect();
        for pair in hosts.windows(2) {
            cluster.join(pair[1], pair[0]).await?;
            cluster.wait_ready(pair[1]).await?;
        }
        cluster.wait_for_voters(first, &cluster.ids_of(region)).await?;
        Ok(format!("grow {region} to {} nodes", hosts.len()))
    }

    /// Adds a region with one node. The configurations of the others never mention it.
    async fn add_region(&mut self, region: &str) -> anyhow::Result<String> {
        self.regions.push(region.to_owned());
        self.cluster.start_region(region, &self.regions).await?;
        let number = self.regions.len().to_string();
        let link = self.cluster.first_host(region)?.link.to_string();
        let add = ["ctl", "region", "add", region, "--number", &number, "--link", &link, "--wait"];
        self.cluster.run(self.home()?, &add).await?;
        Ok(format!("add region {region}"))
    }

    /// Replaces a node by a new one at the same address.
    async fn replace(&self, region: &str, position: usize) -> anyhow::Result<String> {
        let cluster = &self.cluster;
        let mut hosts = cluster.layout.nodes_of(region).collect::<Vec<_>>().into_iter().cycle();
        let lost = &hosts.nth(position).context("a region without hosts")?.name;
        let contact = &hosts.next().context("a region without hosts")?.name;
        cluster.wipe(lost).await?;
        cluster.join(lost, contact).await?;
        cluster.wait_for_voters(contact, &cluster.ids_of(region)).await?;
        cluster.wait_ready(lost).await?;
        Ok(format!("replace the node on {lost} by node {}", cluster.node_id(lost)))
    }

    async fn change_keys(&self, region: &str) -> anyhow::Result<String> {
        let (cluster, hosts) = (&self.cluster, self.cluster.encrypted_hosts(region));
        let change = async |host: &String| {
            cluster.add_master_key(host)?;
            cluster.reload_master_key(host).await?;
            cluster.finish_master_key(host).await?;
            let old = cluster.keyring(host)?.active_key();
            cluster.begin_renewal(host, old).await?;
            cluster.finish_renewal(host, old).await
        };
        futures::future::try_join_all(hosts.iter().map(change)).await?;
        Ok(format!("change all keys of {}", hosts.join(" and ")))
    }

    /// Raises the release level of the first region.
    async fn finish_upgrade(&self) -> anyhow::Result<String> {
        let (home, deadline) = (self.home()?, Instant::now() + TIMEOUT);
        // The command is refused if a node is slow to respond.
        while let Err(error) = self.cluster.run(home, &["ctl", "upgrade", "finish"]).await {
            if Instant::now() > deadline {
                return Err(error);
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(format!("finish the upgrade in the region of {home}"))
    }

    async fn split(&self) -> anyhow::Result<String> {
        let region = self.regions.last().context("the cluster has no region yet")?;
        let count = self.cluster.begin_split(region).await?;
        self.cluster.finish_split(region, count).await?;
        Ok(format!("split into {count} shards"))
    }

    /// Writes until every replica has purged its log twice: then no log has the entries that changed
    /// the members so far.
    async fn purge(&mut self) -> anyhow::Result<String> {
        let deadline = Instant::now() + TIMEOUT;
        let cluster = Arc::clone(&self.cluster);
        let nodes = cluster.running_nodes();
        for _ in 0..2 {
            let lengths = nodes.iter().map(|node| anyhow::Ok((*node, cluster.log(node, 0)?.len())));
            let mut waiting = lengths.collect::<anyhow::Result<Vec<_>>>()?;
            while !waiting.is_empty() {
                if Instant::now() > deadline {
                    bail!("the log of {} is not purged", waiting[0].0);
                }
                self.write_large_values().await?;
                let mut still_waiting = Vec::new();
                for (node, length) in waiting {
                    if purged_shards(&cluster.log(node, length)?)
                        < cluster.replica_count(node).await?
                    {
                        still_waiting.push((node, length));
                    }
                }
                waiting = still_waiting;
            }
        }
        Ok(format!("purge the logs of {} nodes", nodes.len()))
    }
}

/// The number of shards whose purge this part of a node's log reports.
fn purged_shards(log: &str) -> usize {
    let lines = log.lines().filter_map(|line| line.split_once(PURGED));
    let shards = lines.filter_map(|(_, fields)| fields.split_whitespace().next());
    shards.collect::<BTreeSet<_>>().len()
}
