//! A cluster of the regions us, eu and ap with a network that tests can cut, and calls that change policies.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use rand::{Rng as _, distr::Alphanumeric};
use tokio::time::Instant;
use tombolo::config::Config;
use tombolo_client::Client;
use tombolo_demo::network::{Network, Partition};
use tombolo_proto::v1::{self as pb, namespace_service_client::NamespaceServiceClient};
use tonic::{Status, transport::Channel};
use tonic_types::StatusExt as _;

use crate::support::{Cluster, TIMEOUT, channel, frequent_cleanup, wait_until};

pub(crate) const SHARDS: u16 = 2;
const RESET: Partition = Partition { one_way: false, reset: true };

/// The catalog's home is the first region.
pub(crate) struct World {
    pub(crate) cluster: Cluster,
    pub(crate) network: Network,
    clients: BTreeMap<String, Client>,
}

impl World {
    /// Starts us, eu and ap, with one node each.
    pub(crate) async fn start() -> Self {
        Self::start_with(&[("us", 1), ("eu", 1), ("ap", 1)], |_| {}).await
    }

    pub(crate) async fn start_with(
        regions: &[(&str, usize)],
        configure: impl Fn(&mut Config),
    ) -> Self {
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
    pub(crate) fn client(&self, region: &str) -> Client {
        self.clients[region].clone()
    }

    /// A connection to a running node of a region.
    pub(crate) async fn channel(&self, region: &str) -> Channel {
        let mut nodes = self.cluster.nodes.iter();
        let node = nodes.find(|it| it.config.region == region && it.node.is_some());
        channel(node.expect("a running node")).await
    }

    pub(crate) async fn namespaces(&self, region: &str) -> NamespaceServiceClient<Channel> {
        NamespaceServiceClient::new(self.channel(region).await)
    }

    fn catalog_home(&self) -> &str {
        &self.cluster.nodes[0].config.region
    }

    /// Cuts all links of a region, so that its connections fail at once.
    pub(crate) fn cut_off(&self, region: &str) {
        self.network.isolate(region, RESET).expect("a region");
    }

    /// Cuts the links between two regions.
    pub(crate) fn cut(&self, a: &str, b: &str) {
        self.network.partition(a, b, RESET).expect("two regions");
    }

    pub(crate) fn heal(&self) {
        self.network.heal();
    }

    /// Creates a namespace with a policy, and waits until every region has carried it out.
    pub(crate) async fn create(&self, name: &str, rule: pb::Rule, policy: pb::NamespacePolicy) {
        let namespace = pb::Namespace { rule: rule.into(), ..described(name, policy) };
        let request =
            pb::CreateNamespaceRequest { namespace: Some(namespace), ..Default::default() };
        let home = self.namespaces(self.catalog_home()).await;
        once_upgraded(async || home.clone().create_namespace(request.clone()).await)
            .await
            .expect("created");
        self.wait_finished(name).await;
    }

    /// Writes the next version towards a policy, with every confirmation, and does not wait.
    pub(crate) async fn update(
        &self,
        name: &str,
        policy: pb::NamespacePolicy,
    ) -> Result<pb::UpdateNamespaceResponse, Status> {
        let request = pb::UpdateNamespaceRequest {
            namespace: Some(described(name, policy)),
            erase: true,
            move_home: true,
            stepwise: true,
            ..Default::default()
        };
        let home = self.namespaces(self.catalog_home()).await;
        let reply = once_upgraded(async || home.clone().update_namespace(request.clone()).await);
        reply.await.map(tonic::Response::into_inner)
    }

    /// Changes a policy, and waits until every region has carried it out.
    pub(crate) async fn apply(&self, name: &str, policy: pb::NamespacePolicy) {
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
    pub(crate) async fn fail_over(&self, region: &str, name: &str) {
        let request = pb::FailOverRequest { name: name.to_owned(), ..Default::default() };
        self.namespaces(region).await.fail_over(request).await.expect("failed over");
    }

    /// The status of a namespace, as a region knows it.
    pub(crate) async fn status(
        &self,
        region: &str,
        name: &str,
    ) -> Result<pb::GetNamespaceStatusResponse, Status> {
        let request = pb::GetNamespaceStatusRequest { name: name.to_owned() };
        let reply = self.namespaces(region).await.get_namespace_status(request).await;
        reply.map(tonic::Response::into_inner)
    }

    /// Waits until the catalog's home knows that every region has finished.
    pub(crate) async fn wait_finished(&self, name: &str) {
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
    pub(crate) async fn wait_for_progress(
        &self,
        (viewer, region): (&str, &str),
        name: &str,
        condition: impl Fn(&pb::RegionProgress) -> bool,
    ) -> pb::RegionProgress {
        let mut found = None;
        wait_until(&format!("{viewer} sees the progress of {region}"), async || {
            let regions = self.status(viewer, name).await.map_or(vec![], |it| it.regions);
            found = regions.into_iter().find(|it| it.region == region && condition(it));
            found.is_some()
        })
        .await;
        found.expect("found")
    }

    /// The files of a region's nodes that contain a marker.
    pub(crate) fn files_with(&self, region: &str, marker: &str) -> Vec<PathBuf> {
        let nodes = self.cluster.nodes.iter().filter(|it| it.config.region == region);
        nodes.flat_map(|node| files_with(&node.config.data_dir, marker.as_bytes())).collect()
    }

    pub(crate) async fn stop(self) {
        self.cluster.stop().await;
        self.network.close().await;
    }
}

/// Repeats a call until the catalog's home has heard the release level of every region.
async fn once_upgraded<T>(mut call: impl AsyncFnMut() -> Result<T, Status>) -> Result<T, Status> {
    let mut result = None;
    wait_until("all regions have release level 2", async || {
        let outcome = result.insert(call().await);
        outcome.as_ref().err().is_none_or(|status| reason(status) != "UPGRADE_NEEDED")
    })
    .await;
    result.expect("called")
}

fn described(name: &str, policy: pb::NamespacePolicy) -> pb::Namespace {
    pb::Namespace { name: name.to_owned(), policy: Some(policy), ..Default::default() }
}

/// A policy with these holders, all of which may write.
pub(crate) fn held_by(regions: &[&str]) -> pb::NamespacePolicy {
    let names = regions.iter().map(|&name| name.to_owned()).collect();
    pb::NamespacePolicy { regions: Some(pb::Holders { all: false, names }), ..Default::default() }
}

/// A policy under which all regions hold and write.
pub(crate) fn held_by_all() -> pb::NamespacePolicy {
    let regions = Some(pb::Holders { all: true, names: Vec::new() });
    pb::NamespacePolicy { regions, ..Default::default() }
}

/// The same policy with one home.
pub(crate) fn with_home(mut policy: pb::NamespacePolicy, home: &str) -> pb::NamespacePolicy {
    let home = pb::Home { region: home.to_owned(), ..Default::default() };
    policy.writes.get_or_insert_default().homes = vec![home];
    policy
}

/// The reason of a status; empty if it has none.
pub(crate) fn reason(status: &Status) -> String {
    status.get_details_error_info().map(|info| info.reason).unwrap_or_default()
}

/// A random text to put into keys and values, and to search for.
pub(crate) fn marker() -> String {
    rand::rng().sample_iter(Alphanumeric).take(24).map(char::from).collect()
}

/// The files below a directory that contain these bytes. Skips files that disappear meanwhile.
fn files_with(dir: &Path, marker: &[u8]) -> Vec<PathBuf> {
    let finder = memchr::memmem::Finder::new(marker);
    let mut found = Vec::new();
    for path in std::fs::read_dir(dir).into_iter().flatten().flatten().map(|it| it.path()) {
        if path.is_dir() {
            found.extend(files_with(&path, marker));
        } else if std::fs::read(&path).is_ok_and(|bytes| finder.find(&bytes).is_some()) {
            found.push(path);
        }
    }
    found
}
