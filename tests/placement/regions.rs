//! A region with placement among other regions.
//!
//! There are two shards. The region eu has four nodes, and the leader of its catalog lacks the other shard.

mod homes;
mod images;
mod members;
mod moving;

use std::time::Duration;

use tombolo::config::Config;
use tombolo_core::{ShardId, catalog::NEXT_ID_KEY, key_hash::shard_of_key};
use tombolo_proto::v1::{self as pb, kv_service_client::KvServiceClient};
use tombolo_testing::{
    Cluster, TestNode, channel, put_request, wait_until,
    world::{SHARDS, World, key_in, reason},
};

const NAME: &str = "seats";
const REGIONS: [(&str, usize); 2] = [("us", 1), ("eu", 4)];

fn catalog_shard() -> ShardId {
    shard_of_key(NEXT_ID_KEY, SHARDS)
}

fn data_shard() -> ShardId {
    ShardId(1 - catalog_shard().0)
}

/// A key in the catalog's shard, and one in the other.
fn keys(prefix: &str) -> [String; 2] {
    [catalog_shard(), data_shard()].map(|shard| key_in(shard, prefix))
}

fn configure(config: &mut Config) {
    config.raft.balance = false;
    config.placement.replicas = Some(3);
    config.drain.timeout = Duration::from_millis(200);
}

fn nodes_of_eu(cluster: &Cluster) -> Vec<usize> {
    (0..cluster.nodes.len()).filter(|&it| cluster.nodes[it].config.region == "eu").collect()
}

/// A node of eu that has only the catalog.
fn outsider(cluster: &Cluster) -> usize {
    let hosts = cluster.hosts("eu", data_shard());
    nodes_of_eu(cluster).into_iter().find(|it| !hosts.contains(it)).unwrap()
}

/// Has the catalog of eu led by a node without the other shard, and returns that node.
async fn separate(cluster: &Cluster) -> usize {
    cluster.wait_for_placement("eu").await;
    cluster.pause_placement("eu").await;
    let voters = cluster.hosts("eu", catalog_shard());
    if !voters.contains(&outsider(cluster)) {
        let host = cluster.hosts("eu", data_shard())[0];
        cluster.move_replica(data_shard(), host, outsider(cluster)).await;
    }
    let leader = outsider(cluster);
    cluster.make_leader_of(catalog_shard(), leader).await;
    assert_eq!(cluster.nodes[leader].replicas(), [catalog_shard()].into());
    leader
}

/// Starts regions, and returns them with the leader of the catalog of eu.
async fn start(regions: &[(&str, usize)]) -> (World, usize) {
    let world = World::start_with(regions, configure).await;
    let leader = separate(&world.cluster).await;
    (world, leader)
}

async fn start_stopped(cluster: &mut Cluster) {
    for node in cluster.nodes.iter_mut().filter(|it| it.node.is_none()) {
        node.start().await;
    }
    cluster.wait_ready().await;
}

/// Sends one put to a node. Returns `OK` or the reason of the refusal.
async fn put(node: &TestNode, namespace: &str, key: &str) -> String {
    let put = put_request(key.to_owned(), node.config.region.clone());
    let request = pb::PutRequest { namespace: namespace.into(), ..put };
    let reply = KvServiceClient::new(channel(node).await).put(request).await;
    reply.map_or_else(|status| reason(&status), |_| "OK".to_owned())
}

/// Waits until a node gives this answer to puts in both shards.
async fn wait_for_puts(node: &TestNode, namespace: &str, expected: &str) {
    for key in keys("probe-") {
        let description = format!("a put of {key} in {} is {expected}", node.config.region);
        let mut last = String::new();
        wait_until(&description, async || {
            let outcome = put(node, namespace, &key).await;
            if last != outcome {
                eprintln!("waiting until {description}: {outcome}");
                last = outcome;
            }
            last == expected
        })
        .await;
    }
}
