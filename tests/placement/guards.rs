//! Commands that take something out of service need consent for harm, and long changes can be cancelled.

use tombolo_client::proto::{GetOverviewRequest, RegionState};
use tombolo_core::NodeId;
use tombolo_testing::{
    Cluster, SMALL_FILES, Server, US_AND_EU, port_after, server_ports, wait_for_voters, wait_until,
};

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
    let waited = cluster.command(US, "ctl node safe-to-stop 1 2 --wait --timeout 5s").await;
    assert!(waited.err.starts_with("waiting  shards 0 and 1 would have no"), "{}", waited.err);
    cluster.command(US, "ctl node safe-to-stop 9").await.fails(2, "no node 9");
    for line in
        ["ctl node remove 3", "ctl node remove 3 --if-safe", "ctl node remove 3 --accept loss"]
    {
        cluster.command(US, line).await.fails(4, "2 replicas instead of 3");
    }
    assert!(cluster.roster(US).placement.leaving.is_empty());

    let spare = cluster.join_without_replicas(US).await;
    assert!(
        cluster
            .command(US, "ctl node remove 3 --yes")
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
    cluster.command(US, "ctl node drain 2").await.fails(4, "without nodes 2 and 3");
    let admin = cluster.client(US).await.admin();
    wait_until("the console has the same verdict", async || {
        let request = GetOverviewRequest { include_nodes: true, ..Default::default() };
        let reports = admin.overview(request).await.unwrap().regions.into_iter();
        let mut nodes = reports.flat_map(|region| region.report).flat_map(|report| report.nodes);
        nodes.any(|node| node.stop_risks.concat().contains("without nodes 2 and 3"))
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_fences_no_region_if_a_namespace_would_keep_one_holder() {
    let cluster = Cluster::start(&US_AND_EU, 1).await;
    cluster.command(US, "ctl region fence eu").await.fails(4, "only us holds namespace `default`");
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
    assert!(first.command("ctl node remove 3 --wait --yes").await.is_success());
    assert!(third.process.end().await.is_success(), "{}", third.log());
    let log = third.log();
    assert!(log.lines().next_back().unwrap().contains("was removed from its region"), "{log}");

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

#[tokio::test]
async fn a_refused_start_changes_neither_the_region_nor_a_data_directory() {
    let data = tempfile::tempdir().unwrap();
    let first = Server::start(data.path().join("1"), None);
    let client = first.client().await;
    let mut second = Server::start(data.path().join("2"), Some(&first));
    second.client().await;
    second.kill().await;

    let start = |dir: &str, ports, more: &[String]| {
        let listen = ["client", "raft", "link", "http"].iter().zip(0..);
        let listen =
            listen.map(|(name, at)| format!("--set=listen.{name}={}", port_after(ports, at)));
        let arguments = listen.chain(more.to_vec()).chain(SMALL_FILES.map(str::to_owned));
        Server::start_with(data.path().join(dir), ports, &Vec::from_iter(arguments))
    };
    let join = |offset| format!("--join={}", port_after(first.ports(), offset));
    let (taken, free) = (second.ports(), server_ports());
    for (ports, more, problem) in [
        (taken, vec![join(1), "--shards=7".to_owned()], "it has shards = 3"),
        (taken, vec![join(1), "--set=cluster_id=other".to_owned()], "the configuration has other"),
        (
            free,
            vec![join(1), format!("--set=listen.http={}", second.http())],
            "node 2 has the address",
        ),
        (free, vec![join(0)], "name the Raft port"),
    ] {
        let log = start("new", ports, &more).failure().await;
        assert!(log.contains(problem), "{log}");
    }
    // Like the directory of a node with a configuration file.
    let (assignment, aside) = (second.data_dir.join("cluster.toml"), data.path().join("aside"));
    std::fs::rename(&assignment, &aside).unwrap();
    for more in [vec![join(1)], vec![]] {
        let log = start("2", taken, &more).failure().await;
        assert!(log.contains("belongs to node 2 of cluster") && !assignment.exists(), "{log}");
    }
    let nodes = client.admin().list_nodes().await.unwrap();
    assert_eq!(Vec::from_iter(nodes.iter().map(|it| it.node_id)), [1, 2]);
    std::fs::rename(&aside, &assignment).unwrap();
    second.start_again(&[]);
    second.client().await;
    start("new", free, &[]).client().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_that_wait_can_be_repeated() {
    let cluster = Cluster::start(&US_AND_EU, 1).await;
    cluster.wait_for_newest_level().await;
    let ctl = async |line: &str| cluster.command(US, &format!("ctl {line}")).await;
    let twice = async |line: &str| {
        for _ in 0..2 {
            let outcome = ctl(&format!("{line} --wait")).await;
            assert!(outcome.is_success(), "{line}: {}", outcome.text());
        }
    };
    let admin = cluster.client(US).await.admin();
    let etag = async || admin.get_namespace("stock").await.unwrap().etag;
    assert!(ctl("namespace create stock").await.is_success());
    twice("namespace update stock --regions us,eu --home eu").await;
    twice("namespace move-home stock --from eu --to us").await;
    ctl("namespace move-home stock --from ue --to us --wait").await.fails(2, "no home");
    let outdated = etag().await;
    twice(&format!("namespace update stock --priority low --etag {outdated}")).await;
    ctl(&format!("namespace update stock --priority high --etag {outdated} --wait"))
        .await
        .fails(4, "etag");
    twice("namespace move-home stock --to eu").await;
    twice(&format!("namespace failover stock --etag {}", etag().await)).await;
    twice("namespace delete stock --yes").await;
    assert!(cluster.command("eu", "ctl namespace delete stock --yes --wait").await.is_success());
    ctl("namespace delete never --yes --wait").await.fails(1, "no namespace");

    ctl("region fence eu --yes").await.reports();
    twice("region add eu").await;
    ctl("region add eu --number 9 --wait").await.fails(2, "already a member");
    wait_until("eu is up", async || {
        admin.get_region("eu").await.unwrap().state() == RegionState::Up
    })
    .await;
    assert!(ctl("region recover eu --wait").await.reports().contains("recovered already"));
    ctl("region recover eu --wait --force").await.fails(4, "may need no recovery");
    cluster
        .command("eu", "ctl region move-catalog eu --force --if-safe")
        .await
        .fails(4, "without us, only eu holds");
    cluster.stop().await;
}
