//! Leaders: their distribution over the nodes, failover, and readiness without a quorum.

use std::{collections::BTreeMap, time::Duration};

use tombolo_client::{
    Client,
    proto::{self, kv_service_client::KvServiceClient},
};
use tombolo_core::NodeId;
use tombolo_service::reason::Reason;
use tombolo_testing::{Cluster, TIMEOUT, TestNode, channel, http_get, put_request, wait_until};
use tonic::Status;

/// The number of shards that each node leads; empty while a shard has no leader.
async fn leaderships(client: &Client) -> BTreeMap<u64, usize> {
    let mut counts = BTreeMap::new();
    for shard in client.cluster().await.expect("a node responds").leaders {
        *counts.entry(shard.leader_node_id).or_default() += 1;
    }
    if counts.contains_key(&0) { BTreeMap::new() } else { counts }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_spread_over_the_nodes_of_a_region() {
    let mut cluster = Cluster::start(&[("us", 3)], 16).await;
    let client = cluster.client("us").await;
    let is_even = async || {
        let counts = leaderships(&client).await;
        counts.len() == 3 && counts.values().all(|&led| led <= 6)
    };
    wait_until("no node leads more than 6 of 16 shards", is_even).await;

    cluster.node("us").stop().await;
    wait_until("two nodes lead all shards", async || leaderships(&client).await.len() == 2).await;
    cluster.node("us").start().await;
    wait_until("the restarted node leads its share", is_even).await;
    cluster.stop().await;
}

/// Writes through the given node.
async fn put(node: &TestNode, number: u64, deadline: Duration) -> Result<(), Status> {
    let request_id = Some(proto::RequestId { client: 7, number });
    let message = proto::PutRequest { request_id, ..put_request("k", "v") };
    let mut request = tonic::Request::new(message);
    request.set_timeout(deadline);
    KvServiceClient::new(channel(node).await).put(request).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_serves_reads_although_its_leader_needs_more_than_a_second_to_confirm_them() {
    let cluster = Cluster::start(&[("us", 3)], 1).await;
    put(&cluster.nodes[0], 1, TIMEOUT).await.expect("written");
    let nodes = || cluster.nodes.iter().map(TestNode::running);
    nodes().for_each(|it| it.consensus().delay_confirmations(Duration::from_millis(1100)));
    let follower = nodes().position(|it| !it.shards().catalog_shard().is_leader()).expect("one");

    let namespace = "default".to_owned();
    let get = proto::GetRequest { namespace, key: "k".into(), ..Default::default() };
    let read = KvServiceClient::new(channel(&cluster.nodes[follower]).await).get(get).await;

    assert_eq!(read.expect("read").into_inner().versions.len(), 1);
    nodes().for_each(|it| it.consensus().delay_confirmations(Duration::ZERO));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_fail_over_from_an_isolated_leader() {
    let cluster = Cluster::start(&[("us", 3)], 1).await;
    put(&cluster.nodes[0], 1, TIMEOUT).await.expect("written");
    let consensus = |node: &TestNode| node.running().consensus().clone();
    let leads = |node: &&TestNode| consensus(node).groups()[0].metrics().is_leader;
    let old_leader = cluster.nodes.iter().find(leads).expect("a leader");
    let others = [1, 2, 3].into_iter().filter(|&id| id != old_leader.config.node_id);
    consensus(old_leader).partition_from(&Vec::from_iter(others.map(NodeId)));
    let is_other = |it: &&TestNode| it.config.node_id != old_leader.config.node_id;
    let other = cluster.nodes.iter().find(is_other).expect("a node");

    // First forwarded to the old leader, which cannot respond.
    put(other, 2, TIMEOUT).await.expect("written by the new leader");

    let mut number = 2;
    let refuses = async || {
        number += 1;
        let refused = put(old_leader, number, Duration::from_secs(2)).await.expect_err("isolated");
        Reason::of(&refused) == Some(Reason::NoLeader)
    };
    wait_until("the old leader refuses writes", refuses).await;
    consensus(old_leader).partition_from(&[]);
    put(old_leader, number + 1, TIMEOUT).await.expect("forwarded to the new leader");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_quorum_is_not_ready() {
    let mut cluster = Cluster::start(&[("us", 3)], 2).await;
    for node in &mut cluster.nodes[..2] {
        node.stop().await;
    }
    let is_ready = |node: &TestNode| node.running().is_ready();
    wait_until("the last node is not ready", async || !is_ready(&cluster.nodes[2])).await;
    let (status, response) =
        http_get(&cluster.nodes[2].config.listen.http, "/readyz?verbose").await;
    assert_eq!(status, 503, "{response}");
    assert!(response.contains("of 2 shards"), "{response}");

    // The leader that the node has stored is down.
    cluster.nodes[2].stop().await;
    cluster.nodes[2].start().await;
    // For longer than the lease of that leader.
    for _ in 0..100 {
        assert!(!is_ready(&cluster.nodes[2]));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    cluster.nodes[0].start().await;
    cluster.wait_ready().await;
    cluster.stop().await;
}
