//! Clients in a region whose nodes have different shards.

use std::time::Duration;

use tombolo::config::Config;
use tombolo_client::{Client, ClientConfig, Consistency};
use tombolo_testing::{Cluster, TIMEOUT, in_time, metric};

/// The requests with this method that the nodes have received, also from each other.
async fn received(cluster: &Cluster, method: &str) -> f64 {
    let mut sum = 0.0;
    for node in &cluster.nodes {
        sum += metric(node, &format!("tombolo_rpc_requests_total{{method=\"{method}\"")).await;
    }
    sum
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_node_forwards_a_request_of_the_client() {
    let configure = |config: &mut Config| {
        (config.raft.balance, config.placement.ignore_local_replicas) = (false, false);
    };
    // Each node lacks one of the four shards beside the catalog's.
    let cluster = Cluster::start_in_zones(&[""; 4], 5, configure).await;
    let shards = cluster.data_shards();
    let seed = &cluster.nodes[0];
    cluster
        .wait_in("us", "the seed knows the leaders", async || {
            let led = cluster
                .nodes
                .iter()
                .flat_map(|node| node.running().shards().led().map(|it| (it.id(), node.id())));
            led.filter(|&(shard, node)| seed.running().shards().leader_of(shard) == Some(node))
                .count()
                == 5
        })
        .await;
    let config = ClientConfig {
        endpoints: vec![seed.config.listen.client.clone()],
        attempt_timeout: TIMEOUT,
        connect_timeout: TIMEOUT,
        ..Default::default()
    };
    let space = Client::connect(config).await.unwrap().namespace("default");
    let keys: Vec<_> = shards.iter().flat_map(|&shard| cluster.keys_in(shard, "k", 2)).collect();
    let stale = Consistency::MaxStaleness(Duration::ZERO);

    for key in &keys {
        space.put(key.clone(), "v").await.unwrap();
        for level in [Consistency::Linearizable, Consistency::Causal, Consistency::Local, stale] {
            space.get(key.clone()).consistency(level).await.unwrap();
        }
        space.history(key.clone()).await.unwrap();
    }
    for (method, sent) in [("Put", 8.0), ("Get", 32.0), ("GetHistory", 8.0)] {
        assert_eq!(received(&cluster, method).await, sent, "{method}");
    }
    // The nodes take turns, and one of the four would forward the batch.
    for _ in 0..4 {
        space.batch_get(keys[..2].to_vec()).consistency(stale).await.unwrap();
    }
    assert_eq!(received(&cluster, "BatchGet").await, 4.0);
    let found = space.batch_get(keys).consistency(stale).await.unwrap();
    assert_eq!(found.iter().filter(|it| it.value().is_some()).count(), 8);
    assert_eq!(received(&cluster, "BatchGet").await, 6.0);
    cluster.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_waiter_gets_a_lock_whose_leader_has_dropped_the_shard_meanwhile() {
        let mut cluster = Cluster::start_in_zones(&[""; 3], 2, |it| it.raft.balance = false).await;
        let (spare, shard) = (cluster.join_without_replicas("us").await, cluster.data_shards()[0]);
        cluster.make_leader_of(shard, 0).await;
        let space = cluster.nodes[spare].client().await.namespace("default");
        // The hash tag decides, whatever the lock adds to its name.
        let name = format!("{{{}}}", cluster.keys_in(shard, "k", 1)[0]);
        let first = space.lock(name.clone()).await.unwrap();
        let waiter = tokio::spawn(space.lock(name).into_future());

        cluster.move_replica(shard, 0, spare).await;

        assert!(!waiter.is_finished());
        first.release().await.unwrap();
        in_time("the waiter has the lock", waiter).await.unwrap().unwrap().release().await.unwrap();
        cluster.stop().await;
    }
}
