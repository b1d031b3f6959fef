//! Leaders: their distribution over the nodes, and readiness without a quorum.

use std::{collections::BTreeMap, time::Duration};

use tombolo_client::Client;
use tombolo_testing::{Cluster, TestNode, http_get, wait_until};

/// The number of shards that each node leads; empty while a shard has no leader.
async fn leaderships(client: &Client) -> BTreeMap<u64, usize> {
    let mut counts = BTreeMap::new();
    for shard in client.cluster().await.expect("a node responds").leaders {
        *counts.entry(shard.leader_node_id).or_default() += 1;
    }
    if counts.contains_key(&0) { BTreeMap::new() } else { counts }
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

mod slow {
    use super::*;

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
        wait_until("two nodes lead all shards", async || leaderships(&client).await.len() == 2)
            .await;
        cluster.node("us").start().await;
        wait_until("the restarted node leads its share", is_even).await;
        cluster.stop().await;
    }
}
