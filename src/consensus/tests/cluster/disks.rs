//! Faults of disks in regions that have a past.

use std::collections::BTreeSet;
use std::fs;

use tokio::time::Instant;
use tombolo_consensus::ConsensusConfig;
use tombolo_core::NodeId;

use crate::membership::wait_for_voters;
use crate::short_log;
use crate::support::{Cluster, LIMIT, Node};

/// Starts a region that has grown from node 1, whose configuration still lists no other.
async fn grown_region() -> Cluster {
    let mut cluster = Cluster::start_with(1, |config: &mut ConsensusConfig| {
        short_log(config);
        if config.node_id == NodeId(1) {
            config.peers.truncate(1);
        }
    })
    .await;
    cluster.join().await;
    cluster.join().await;
    cluster.change_nodes(1..=3);
    wait_for_voters(&cluster, &[1, 2, 3]).await;
    cluster
}

/// Writes until all running nodes have purged their log beyond its present end.
async fn purge_logs(cluster: &Cluster, prefix: &str) {
    let end = cluster.put(prefix, b"1").await.log_id.index;
    for number in 0..60 {
        cluster.put(&format!("{prefix}{number}"), &[7; 8 << 10]).await;
    }
    for node in cluster.running() {
        let purged = |node: &Node| node.group().metrics().purged.filter(|at| end < *at);
        node.until("the log is not purged", purged).await;
    }
}

pub(crate) async fn make_leader(cluster: &Cluster, id: u64) {
    let deadline = Instant::now() + LIMIT;
    loop {
        let leader = cluster.leader().await;
        if leader == id {
            return;
        }
        assert!(Instant::now() < deadline, "node {id} does not become the leader");
        let successors = BTreeSet::from([NodeId(id)]);
        cluster.node(leader).group().transfer_leadership_to(&successors, LIMIT / 10).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_lost_its_data_has_no_members_until_it_is_restored() {
    let mut cluster = grown_region().await;
    purge_logs(&cluster, "old").await;
    cluster.kill(1).await;
    fs::remove_dir_all(cluster.node(1).directory.join("data")).unwrap();
    cluster.put("without it", b"1").await;
    cluster.running().for_each(|node| node.consensus().suspend_snapshots(true));

    cluster.restart(1).await;
    assert!(cluster.node(1).group().metrics().voters.is_empty());
    cluster.running().for_each(|node| node.consensus().suspend_snapshots(false));
    let is_restored = |node: &Node| node.group().rebuilding().is_none().then_some(());
    cluster.node(1).until("its data is not restored", is_restored).await;

    wait_for_voters(&cluster, &[1, 2, 3]).await;
    make_leader(&cluster, 1).await;
    let last = cluster.put("after", b"2").await.log_id.index;
    cluster.wait_until_applied(last).await;
    for node in cluster.running() {
        assert_eq!(node.value("without it").unwrap(), "1");
        assert_eq!(*node.consensus().failures().borrow(), None);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_a_joined_and_a_replacing_node_stop_leading_when_their_disk_hangs() {
    let mut cluster = grown_region().await;
    purge_logs(&cluster, "old").await;
    cluster.kill(3).await;
    let replacing = cluster.join().await;
    let nodes = [1, 2, replacing];
    cluster.change_nodes(nodes);
    wait_for_voters(&cluster, &nodes).await;

    for id in nodes {
        make_leader(&cluster, id).await;
        let others = nodes.into_iter().filter(|other| *other != id).map(NodeId).collect();
        cluster.node(id).consensus().fit().replace(others, BTreeSet::new());
        cluster.node(id).log().block_writes(true);
        cluster.put("key", b"1").await;
        let follows = |node: &Node| (!node.group().metrics().is_leader).then_some(());
        cluster.node(id).until("it still leads", follows).await;
        cluster.node(id).log().block_writes(false);
        cluster.wait_until_applied(cluster.put("key", b"2").await.log_id.index).await;
    }
}
