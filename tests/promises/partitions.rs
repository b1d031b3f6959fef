//! Nodes and regions that are cut off, and return.

use std::time::Duration;

use tombolo_client::{
    Client, Error,
    proto::{self, kv_service_client::KvServiceClient},
};
use tombolo_core::NodeId;
use tombolo_service::reason::Reason;
use tombolo_testing::{
    Cluster, TIMEOUT, TestNode, channel, put_request, wait_for_namespace, wait_until,
    wait_until_paused,
};
use tonic::Status;

/// Writes through the given node.
async fn put(node: &TestNode, number: u64, deadline: Duration) -> Result<(), Status> {
    let request_id = Some(proto::RequestId { client: 7, number });
    let message = proto::PutRequest { request_id, ..put_request("k", "v") };
    let mut request = tonic::Request::new(message);
    request.set_timeout(deadline);
    KvServiceClient::new(channel(node).await).put(request).await.map(drop)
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
async fn writes_fail_without_a_quorum() {
    let mut cluster = Cluster::start(&[("us", 3)], 1).await;
    let client = cluster.client("us").await;
    let keys = client.namespace("default");
    keys.put("k", "1").await.unwrap();
    cluster.nodes[0].stop().await;
    cluster.nodes[1].stop().await;

    let refused = keys.put("k", "2").deadline(Duration::from_secs(2)).await.unwrap_err();
    assert!(matches!(refused, Error::Unavailable { .. } | Error::Deadline { .. }), "{refused:?}");
    let names_no_leader =
        async || client.admin().list_shards().await.unwrap()[0].leader_node_id == 0;
    wait_until("the last node names no leader", names_no_leader).await;

    cluster.nodes[0].start().await;
    wait_until("writes succeed again", async || {
        keys.put("k", "3").deadline(Duration::from_secs(5)).await.is_ok()
    })
    .await;
    assert_eq!(keys.get("k").deadline(TIMEOUT).await.unwrap().value().unwrap().as_ref(), b"3");
    cluster.stop().await;
}

async fn count(client: &Client, key: &str) -> i64 {
    client.namespace("hits").get(key).await.map_or(i64::MIN, |got| got.counter())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_counter_incremented_in_three_partitioned_regions_has_the_exact_sum() {
    let cluster = Cluster::start(&[("us", 1), ("eu", 1), ("ap", 1)], 2).await;
    let names = ["us", "eu", "ap"];
    let mut clients = Vec::new();
    for name in names {
        clients.push((name, cluster.client(name).await));
    }
    let us = &clients[0].1;
    us.admin().create_namespace("hits", proto::Rule::Counter).await.expect("created");
    for (_, client) in &clients {
        wait_for_namespace(client, "hits").await;
    }
    for (name, client) in &clients {
        for other in names.into_iter().filter(|other| other != name) {
            client.admin().pause_link(other).await.expect("paused");
        }
        wait_until_paused(client).await;
    }
    for (_, client) in &clients {
        for number in 1..=100 {
            let counted = client.namespace("hits").add("page", 1).await.expect("counted");
            assert_eq!(counted.sum, Some(number));
        }
    }
    for (name, client) in &clients {
        for other in names.into_iter().filter(|other| other != name) {
            client.admin().resume_link(other).await.expect("resumed");
        }
    }
    for (_, client) in &clients {
        wait_until("the sum is exact", async || count(client, "page").await == 300).await;
    }
    assert_eq!(us.namespace("hits").add("page", -50).await.unwrap().sum, Some(250));
    cluster.stop().await;
}
