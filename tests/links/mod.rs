//! Replication over links that are thin, long, busy or absent. The rules are tested in `tombolo-replication`.

mod handover;
mod lag;
mod status;
mod thin;
mod traffic;
mod tunnels;

use std::{num::NonZeroU64, time::Duration};

use tombolo::config::Config;
use tombolo_client::{Client, proto::Rule};
use tombolo_demo::network::Network;
use tombolo_testing::{Cluster, random_bytes, wait_for_namespace, wait_until_paused, wait_within};

const ROUND_TRIP: Duration = Duration::from_millis(80);

/// Regions of one node each. The first is the catalog's home.
struct Wan {
    cluster: Cluster,
    network: Network,
}

impl Wan {
    async fn start(names: &[&str], shards: u16, configure: impl Fn(&mut Config)) -> Self {
        let regions = Vec::from_iter(names.iter().map(|&name| (name, 1)));
        let (cluster, network) = Cluster::start_with_network(&regions, shards, |nodes| {
            nodes.iter_mut().for_each(|node| configure(&mut node.config));
        })
        .await;
        cluster.wait_for_newest_level().await;
        for (index, a) in names.iter().enumerate() {
            names[..index].iter().for_each(|b| network.set_latency(a, b, ROUND_TRIP).unwrap());
        }
        Self { cluster, network }
    }

    async fn client(&self, region: &str) -> Client {
        self.cluster.client(region).await
    }

    async fn run(&self, region: &str, line: &str) -> String {
        self.cluster.command(region, line).await.succeeds()
    }

    fn limit(&self, a: &str, b: &str, bits_per_second: u64) {
        self.network.set_rate(a, b, NonZeroU64::new(bits_per_second)).unwrap();
    }

    fn carried(&self, from: &str, to: &str) -> u64 {
        self.network
            .status()
            .iter()
            .find(|link| link.from == from && link.to == to)
            .unwrap()
            .delivered_bytes
    }

    fn carried_in_all(&self) -> u64 {
        self.network.status().iter().map(|link| link.delivered_bytes).sum()
    }

    async fn create(&self, name: &str) {
        let home = self.client(&self.cluster.nodes[0].config.region).await;
        home.admin().create_namespace(name, Rule::Lww).await.unwrap();
        for node in &self.cluster.nodes {
            wait_for_namespace(&node.client().await, name).await;
        }
    }

    /// Writes values that do not compress to the default namespace.
    async fn fill(&self, region: &str, count: usize, bytes: usize) {
        let values =
            (0..count).map(|number| (format!("k{number}"), random_bytes(number as u64, bytes)));
        let keys = self.client(region).await.namespace("default");
        for (key, value) in values {
            keys.put(key, value).await.unwrap();
        }
    }

    /// Gives `us` a backlog for `eu`, which then begins to cross a link of this rate.
    async fn begin_backlog(&self, count: usize, bytes: usize, bits_per_second: u64) {
        let eu = self.client("eu").await;
        eu.admin().pause_link("us").await.unwrap();
        wait_until_paused(&eu).await;
        self.fill("us", count, bytes).await;
        self.limit("us", "eu", bits_per_second);
        eu.admin().resume_link("us").await.unwrap();
    }

    async fn count(&self, region: &str) -> usize {
        let keys = self.client(region).await.namespace("default");
        keys.scan().prefix("k").keys_only().collect().await.unwrap().len()
    }

    async fn wait_for_count(&self, region: &str, count: usize) {
        wait_within(Duration::from_secs(600), "the values have arrived", async || {
            tokio::time::sleep(Duration::from_millis(500)).await;
            count <= self.count(region).await
        })
        .await;
    }

    async fn stop(self) {
        self.cluster.stop().await;
        self.network.close().await;
    }
}
