//! A cluster of the regions us, eu and ap with a network that tests can cut, and calls that change policies.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::atomic::{AtomicU64, Ordering},
};

use rand::{Rng as _, SeedableRng as _, distr::Alphanumeric, rngs::StdRng};
use tokio::time::Instant;
use tombolo::config::Config;
use tombolo_client::Client;
use tombolo_core::{ShardId, key_hash::shard_of_key};
use tombolo_demo::network::{Network, Partition};
use tombolo_proto::v1::{self as pb, namespace_service_client::NamespaceServiceClient};
use tonic::{Status, transport::Channel};
use tonic_types::StatusExt as _;

use crate::{Cluster, TIMEOUT, channel, frequent_cleanup, repeat_until, wait_until};

pub const SHARDS: u16 = 2;
const RESET: Partition = Partition { one_way: false, reset: true };

/// The catalog's home is the first region.
pub struct World {
    pub cluster: Cluster,
    pub network: Network,
    clients: BTreeMap<String, Client>,
}

impl World {
    /// Starts us, eu and ap, with one node each.
    pub async fn start() -> Self {
        Self::start_with(&[("us", 1), ("eu", 1), ("ap", 1)], |_| {}).await
    }

    pub async fn start_with(regions: &[(&str, usize)], configure: impl Fn(&mut Config)) -> Self {
        let (cluster, network) = Cluster::start_with_network(regions, SHARDS, |nodes| {
            for node in nodes {
                frequent_cleanup(&mut node.config);
                configure(&mut node.config);
            }
        })
        .await;
        let mut clients = BTreeMap::new();
        for (region, _) in regions {
            clients.insert((*region).to_owned(), cluster.client(region).await);
        }
        Self { cluster, network, clients }
    }

    /// A client that uses only one region.
    pub fn client(&self, region: &str) -> Client {
        self.clients[region].clone()
    }

    /// A connection to a running node of a region.
    pub async fn channel(&self, region: &str) -> Channel {
        let mut nodes = self.cluster.nodes.iter();
        let node = nodes.find(|it| it.config.region == region && it.node.is_some());
        channel(node.expect("a running node")).await
    }

    pub async fn namespaces(&self, region: &str) -> NamespaceServiceClient<Channel> {
        NamespaceServiceClient::new(self.channel(region).await)
    }

    fn catalog_home(&self) -> &str {
        &self.cluster.nodes[0].config.region
    }

    /// Cuts all links of a region, so that its connections fail at once.
    pub fn cut_off(&self, region: &str) {
        self.network.isolate(region, RESET).expect("a region");
    }

    /// Cuts the links between two regions.
    pub fn cut(&self, a: &str, b: &str) {
        self.network.partition(a, b, RESET).expect("two regions");
    }

    pub fn heal(&self) {
        self.network.heal();
    }

    /// Creates a namespace with a policy, and waits until every region has carried it out.
    pub async fn create(&self, name: &str, rule: pb::Rule, policy: pb::NamespacePolicy) {
        let namespace = pb::Namespace { rule: rule.into(), ..described(name, policy) };
        let request =
            pb::CreateNamespaceRequest { namespace: Some(namespace), ..Default::default() };
        let mut home = self.namespaces(self.catalog_home()).await;
        wait_until("the release levels are known", async || {
            let Err(refusal) = home.create_namespace(request.clone()).await else { return true };
            assert_eq!(reason(&refusal), "UPGRADE_NEEDED", "{refusal}");
            false
        })
        .await;
        self.wait_finished(name).await;
    }

    /// Writes the next version towards a policy, with every confirmation, and does not wait.
    pub async fn update(
        &self,
        name: &str,
        policy: pb::NamespacePolicy,
    ) -> Result<pb::UpdateNamespaceResponse, Status> {
        let request = pb::UpdateNamespaceRequest {
            namespace: Some(described(name, policy)),
            erase: true,
            move_home: true,
            keep_deadlines: true,
            stepwise: true,
            ..Default::default()
        };
        let mut home = self.namespaces(self.catalog_home()).await;
        home.update_namespace(request).await.map(tonic::Response::into_inner)
    }

    /// Changes a policy, and waits until every region has carried it out.
    pub async fn apply(&self, name: &str, policy: pb::NamespacePolicy) {
        for _ in 0..8 {
            let reply = self.update(name, policy.clone()).await.expect("updated");
            self.wait_finished(name).await;
            if reply.remaining_steps == 0 {
                return;
            }
        }
        panic!("the policy of `{name}` needs too many steps");
    }

    /// Makes a region the home by force.
    pub async fn fail_over(&self, region: &str, name: &str) {
        let request = pb::FailOverRequest { name: name.to_owned(), ..Default::default() };
        self.namespaces(region).await.fail_over(request).await.expect("failed over");
    }

    /// The status of a namespace, as a region knows it.
    pub async fn status(
        &self,
        region: &str,
        name: &str,
    ) -> Result<pb::GetNamespaceStatusResponse, Status> {
        let request = pb::GetNamespaceStatusRequest { name: name.to_owned() };
        let reply = self.namespaces(region).await.get_namespace_status(request).await;
        reply.map(tonic::Response::into_inner)
    }

    /// Waits until the catalog's home knows that every region has finished.
    pub async fn wait_finished(&self, name: &str) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let status = self.status(self.catalog_home(), name).await;
            if status.as_ref().is_ok_and(|it| it.finished) {
                return;
            }
            assert!(Instant::now() < deadline, "`{name}` is not finished: {status:#?}");
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    }

    /// Waits until `viewer` knows a state of `region` that satisfies a condition, and returns it.
    pub async fn wait_for_progress(
        &self,
        (viewer, region): (&str, &str),
        name: &str,
        condition: impl Fn(&pb::RegionProgress) -> bool,
    ) -> pb::RegionProgress {
        let find = async || {
            let regions = self.status(viewer, name).await.map_or(vec![], |it| it.regions);
            regions.into_iter().find(|it| it.region == region && condition(it))
        };
        let description = format!("{viewer} sees the progress of {region}");
        repeat_until(&description, find, Option::is_some).await.expect("found")
    }

    /// The files of a region's nodes that contain a marker, also after decrypting them.
    pub fn files_with(&self, region: &str, marker: &str) -> Vec<PathBuf> {
        self.files_with_any(region, &[marker])
    }

    pub fn files_with_any(&self, region: &str, markers: &[&str]) -> Vec<PathBuf> {
        let nodes = self.cluster.nodes.iter().filter(|it| it.config.region == region);
        assert!(nodes.clone().count() > 0, "there is no region `{region}`");
        nodes.flat_map(|node| node.files_with(markers)).collect()
    }

    pub async fn stop(self) {
        self.cluster.stop().await;
        self.network.close().await;
    }
}

fn described(name: &str, policy: pb::NamespacePolicy) -> pb::Namespace {
    pb::Namespace { name: name.to_owned(), policy: Some(policy), ..Default::default() }
}

/// A policy with these holders, all of which may write.
pub fn held_by(regions: &[&str]) -> pb::NamespacePolicy {
    let names = regions.iter().map(|&name| name.to_owned()).collect();
    pb::NamespacePolicy { regions: Some(pb::Holders { all: false, names }), ..Default::default() }
}

/// A policy under which all regions hold and write.
pub fn held_by_all() -> pb::NamespacePolicy {
    let regions = Some(pb::Holders { all: true, names: Vec::new() });
    pb::NamespacePolicy { regions, ..Default::default() }
}

/// The same policy with one home.
pub fn with_home(mut policy: pb::NamespacePolicy, home: &str) -> pb::NamespacePolicy {
    let home = pb::Home { region: home.to_owned(), ..Default::default() };
    policy.writes.get_or_insert_default().homes = vec![home];
    policy
}

/// A key of a shard that begins with `prefix`.
pub fn key_in(shard: ShardId, prefix: &str) -> String {
    let mut keys = (0..1000).map(|number| format!("{prefix}{number}"));
    keys.find(|key| shard_of_key(key.as_bytes(), SHARDS) == shard).expect("a key")
}

/// Waits until a comparison finds that a region and its peer have the same changes and the same data.
pub async fn wait_until_no_differences(client: &Client, peer: &str, name: &str) {
    wait_until(&format!("`{name}` is equal to that of {peer}"), async || {
        let Ok(found) = client.admin().list_differences(peer, name, 10).await else { return false };
        let is_equal = |it: &pb::ShardDifferences| it.same_point && it.keys.is_empty();
        found.shards.len() == usize::from(SHARDS) && found.shards.iter().all(is_equal)
    })
    .await;
}

/// The reason of a status; empty if it has none.
pub fn reason(status: &Status) -> String {
    status.get_details_error_info().map(|info| info.reason).unwrap_or_default()
}

/// A new text that cannot be compressed, to put into keys and values, and to search for.
pub fn marker() -> String {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    StdRng::seed_from_u64(COUNT.fetch_add(1, Ordering::Relaxed))
        .sample_iter(Alphanumeric)
        .take(24)
        .map(char::from)
        .collect()
}
