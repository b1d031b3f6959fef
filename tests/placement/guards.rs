//! Commands that take something out of service warn first, and long changes can be cancelled.

use tombolo_core::NodeId;
use tombolo_testing::{Cluster, Server, US_AND_EU, wait_for_voters};

const US: &str = "us";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stops_and_removals_are_checked_and_a_removal_and_a_move_are_cancelled() {
    let mut cluster = Cluster::start_in_zones(&["a", "b", "c"], 2, |_| {}).await;
    cluster.wait_ready().await;
    assert!(cluster.command(US, "ctl node safe-to-stop --zone b").await.is_success());
    cluster
        .command(US, "ctl node safe-to-stop 1 --zone b")
        .await
        .fails(4, "shards 0 and 1 would have no majority");
    cluster.command(US, "ctl node safe-to-stop 9").await.fails(2, "no node 9");
    cluster.command(US, "ctl node remove 3 --if-safe").await.fails(4, "2 replicas instead of 3");
    assert!(cluster.roster(US).placement.leaving.is_empty());

    let spare = cluster.join_without_replicas(US).await;
    assert!(
        cluster
            .command(US, "ctl node remove 3")
            .await
            .reports()
            .contains("warning: node 3 is the last in its zone")
    );
    assert!(cluster.roster(US).is_leaving(NodeId(3)));
    for _ in 0..2 {
        cluster.command(US, "ctl node remove 3 --cancel").await.succeeds();
    }
    assert!(!cluster.roster(US).is_leaving(NodeId(3)));

    let shard = cluster.data_shards()[0];
    cluster.make_leader_of(shard, 1).await;
    cluster.nodes[spare].running().consensus().partition_from(&[NodeId(2)]);
    cluster.begin_move(shard, 0, spare).await;
    cluster.command(US, &format!("ctl placement cancel {shard}")).await.succeeds();
    assert_eq!((cluster.roster(US).next(shard), cluster.hosts(US, shard)), (None, vec![0, 1, 2]));
    cluster.nodes[spare].running().consensus().partition_from(&[]);
    for _ in 0..2 {
        let line = format!("ctl placement move {shard} --from 1 --to 4 --wait");
        assert!(cluster.command(US, &line).await.is_success());
    }

    cluster.nodes[2].stop().await;
    cluster.command(US, "ctl node drain 2 --if-safe").await.fails(4, "without nodes 2 and 3");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fencing_warns_of_namespaces_that_keep_one_holder() {
    let cluster = Cluster::start(&US_AND_EU, 1).await;
    cluster
        .command(US, "ctl region fence eu --if-safe")
        .await
        .fails(4, "only us holds namespace `default`");
    cluster.command(US, "put k v --ack-regions 1").await.succeeds();
    cluster.stop().await;
}

#[tokio::test]
async fn a_removed_node_exits_with_0_and_a_wiped_first_node_never_serves_again() {
    let data = tempfile::tempdir().unwrap();
    let mut first = Server::start(data.path().join("1"), None);
    let client = first.client().await;
    let mut second = Server::start(data.path().join("2"), Some(&first));
    second.client().await;
    let mut third = Server::start(data.path().join("3"), Some(&first));
    wait_for_voters(&client, &[1, 2, 3]).await;
    assert!(first.command("ctl node remove 3 --wait").await.is_success());
    assert!(third.process.end().await.is_success(), "{}", third.log());

    second.kill().await;
    first.lose_data().await;
    first.client().await;
    second.start_again(&[]);
    for _ in 0..2 {
        assert!(first.failure().await.contains("has a new data directory"));
        second.kill().await;
        first.start_again(&[]);
    }
}
