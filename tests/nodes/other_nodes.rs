//! Nodes that lack the data of a shard, and leaders at addresses that other regions were not given.

use tombolo::config::Config;
use tombolo_client::Client;
use tombolo_core::{NodeId, ShardId, catalog::NEXT_ID_KEY, key_hash::shard_of_key};
use tombolo_proto::v1::{
    self as pb, cluster_service_client::ClusterServiceClient, kv_service_client::KvServiceClient,
    namespace_service_client::NamespaceServiceClient,
};
use tombolo_testing::{
    Cluster, SMALL_FILES, Server, TIMEOUT, TestNode, channel, metric_at, server_ports, wait_until,
    world::{SHARDS, held_by_all, key_in, with_home},
};

const NAME: &str = "orders";

/// Creates the namespace, and returns a client of `us`.
async fn create(cluster: &Cluster, policy: pb::NamespacePolicy) -> Client {
    cluster.wait_for_newest_level().await;
    let (name, rule) = (NAME.to_owned(), pb::Rule::Lww.into());
    let namespace = Some(pb::Namespace { name, rule, policy: Some(policy), ..Default::default() });
    let mut service = NamespaceServiceClient::new(channel(&cluster.nodes[0]).await);
    let request = pb::CreateNamespaceRequest { namespace, ..Default::default() };
    service.create_namespace(request).await.unwrap();
    cluster.client("us").await
}

/// Each region is given only the first node of the other, and their second nodes lead.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn links_and_calls_find_a_leader_through_a_follower() {
    let only_first_nodes = |config: &mut Config| {
        config.raft.balance = false;
        let peers = config.regions.iter_mut().filter(|it| it.name != config.region);
        peers.for_each(|peer| peer.link.truncate(1));
    };
    let cluster = Cluster::start_configured(&[("us", 3), ("eu", 3)], 1, only_first_nodes).await;
    let us = create(&cluster, with_home(held_by_all(), "us")).await;
    tokio::join!(cluster.make_leader(1), cluster.make_leader(4));
    us.namespace(NAME).put("key", "value").await.unwrap();

    // This node has never had a link, on which it could have learned addresses.
    let mut follower = KvServiceClient::new(channel(&cluster.nodes[5]).await);
    let level = Some(pb::read_consistency::Level::Global(pb::Global::default()));
    let get = pb::GetRequest {
        namespace: NAME.into(),
        key: "key".into(),
        consistency: Some(pb::ReadConsistency { level }),
        ..Default::default()
    };
    wait_until("a global read finds the value", async || {
        follower.get(get.clone()).await.is_ok_and(|it| it.get_ref().versions.len() == 1)
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_shards_data_knows_its_leader_and_its_part_of_a_quota() {
    let no_balancing = |config: &mut Config| config.raft.balance = false;
    let cluster = Cluster::start_configured(&[("us", 3)], SHARDS, no_balancing).await;
    let quota = Some(pb::Quota { bytes: 0, keys: 40 });
    let us = create(&cluster, pb::NamespacePolicy { quota, ..held_by_all() }).await;
    let shard = ShardId((shard_of_key(NEXT_ID_KEY, SHARDS).0 + 1) % SHARDS);
    for number in 0..10 {
        us.namespace(NAME).put(key_in(shard, &format!("{number}-")), "value").await.unwrap();
    }
    // Node 2 leads only that shard, and its entries do not reach the new node 4.
    cluster.make_leader(0).await;
    let group = |node: &TestNode| node.running().consensus().groups()[usize::from(shard.0)].clone();
    wait_until("node 2 leads the shard", async || {
        group(&cluster.nodes[0]).transfer_leadership_to(&[NodeId(2)].into(), TIMEOUT).await;
        group(&cluster.nodes[1]).metrics().is_leader
    })
    .await;
    cluster.nodes[1].running().consensus().partition_from(&[NodeId(4)]);
    let (dir, ports) = (tempfile::tempdir().unwrap(), server_ports());
    let mut arguments = Server::arguments(ports, None);
    arguments.push(format!("--join={}", cluster.nodes[0].config.listen.raft));
    arguments.extend(SMALL_FILES.map(str::to_owned));
    let mut new = Server::start_with(dir.path().join("new"), ports, &arguments);
    new.client().await;

    let mut service = ClusterServiceClient::connect(format!("http://{ports}")).await.unwrap();
    wait_until("node 4 knows the usage and the leader", async || {
        let described = service.get_cluster(pb::GetClusterRequest::default()).await;
        (metric_at(&new.http(), "tombolo_quota_used_ratio").await - 0.25).abs() < 0.001
            && described
                .is_ok_and(|it| it.get_ref().leaders[usize::from(shard.0)].leader_node_id == 2)
    })
    .await;
    assert_eq!(group(&cluster.nodes[1]).metrics().matched.get(&4).copied().flatten(), None);
    new.kill().await;
    cluster.stop().await;
}
