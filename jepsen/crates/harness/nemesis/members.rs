//! Replaces nodes that have lost their disks, and changes the number of nodes.

use super::{Effect, FaultInjector};
use crate::net::Direction;
use anyhow::Context;
use serde_json::json;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Time limit for a removed node to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Nodes by which a region grows.
const ADDED: usize = 2;
/// Duration of the partition while the new node copies the data.
const PARTITION_DURATION: Duration = Duration::from_secs(3);

impl FaultInjector {
    /// Kills a node, deletes its data, and starts it again with an empty directory. Meanwhile, the
    /// others are partitioned from each other. Returns when the new node has taken the place of the
    /// old one.
    pub(super) async fn lose_disk(
        &self,
        region: &str,
        round: usize,
        effect: &mut Effect,
    ) -> anyhow::Result<String> {
        let cluster = &self.cluster;
        let mut hosts = self.hosts(region);
        let position = self.node.unwrap_or(round) % hosts.len();
        hosts.rotate_left(position);
        let lost = hosts[0].clone();
        let contact = hosts.remove(1 % hosts.len());
        let before = cluster.ids_of(region);
        self.recorder.record_fault("lose-disk", json!(lost));
        cluster.wipe(&lost).await?;
        cluster.join(&lost, &contact).await?;

        sleep(PARTITION_DURATION).await;
        self.recorder.record_fault("partition", json!(contact));
        cluster.net.partition_nodes(&contact, &hosts, Direction::Both)?;
        sleep(PARTITION_DURATION).await;
        cluster.net.reconnect_nodes(&contact, &hosts)?;

        let now = cluster.ids_of(region);
        cluster.wait_for_voters(&contact, &now).await?;
        effect.add(true, format!("nodes {now:?} vote instead of {before:?}"));
        Ok(format!("lose the disk of {lost}, and partition {contact}"))
    }

    /// Adds nodes on the hosts of existing ones, and removes them when they vote.
    pub(super) async fn resize(&self, region: &str, effect: &mut Effect) -> anyhow::Result<String> {
        let (cluster, hosts) = (&self.cluster, self.hosts(region));
        let contact = &hosts[self.node.unwrap_or(0) % hosts.len()];
        let before = cluster.ids_of(region);
        self.recorder.record_fault("grow", json!(region));
        let (mut grown, mut guests) = (before.clone(), Vec::new());
        for host in hosts.iter().take(ADDED) {
            let (id, fleet) = cluster.join_as_guest(host, contact).await?;
            cluster.wait_for_admission(contact, id).await?;
            grown.push(id);
            guests.push((id, fleet));
        }
        cluster.wait_for_voters(contact, &grown).await?;
        effect.add(true, format!("nodes {grown:?} vote instead of {before:?}"));

        self.recorder.record_fault("shrink", json!(region));
        for (id, _) in &guests {
            cluster.run(contact, &["ctl", "node", "remove", &id.to_string(), "--yes"]).await?;
        }
        cluster.wait_for_voters(contact, &before).await?;
        for (id, fleet) in &guests {
            let mut exits = fleet.crashes();
            let exited = timeout(EXIT_TIMEOUT, exits.wait_for(|exits| !exits.is_empty())).await;
            drop(exited.with_context(|| format!("the removed node {id} is still running"))??);
        }
        Ok(format!("grow {region} to {} nodes, and shrink it again", grown.len()))
    }
}
