//! Upgrades of a running region: from release level 5 to 6, and to the next version, which is this one
//! with `rehearse_upgrade`. Only in a cluster with the id for tests can the latter be finished.
//!
//! Not here: the data of earlier releases (`tests/releases`).

use std::{collections::BTreeSet, time::Duration};

use futures::StreamExt;
use tombolo::{config::Config, node::Node};
use tombolo_client::{
    Client, WatchEvent, WatchStream,
    proto::{GetClusterRequest, cluster_service_client::ClusterServiceClient},
};
use tombolo_core::level::{OLDEST, TEST_CLUSTER_ID};
use tombolo_proto::internal::v1::{JoinRequest, node_service_client::NodeServiceClient};
use tombolo_testing::{
    Cluster, TIMEOUT, TestNode, Writing, assert_reason, at_level, channel, copy_dir, free_address,
    in_time, metric, sized, small_log, values, wait_for_keys, wait_until, wait_until_trimmed,
};

const ORDERS: [[usize; 3]; 6] = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];

fn for_tests(config: &mut Config) {
    config.cluster_id = TEST_CLUSTER_ID.to_owned();
}

async fn restart(cluster: &mut Cluster, node: usize, is_next_version: bool) {
    let node = &mut cluster.nodes[node];
    node.stop().await;
    node.config.rehearse_upgrade = is_next_version;
    node.start().await;
    cluster.wait_ready().await;
}

/// The levels of all regions, as one of them knows them.
async fn levels(cluster: &Cluster, region: &str) -> Vec<u32> {
    let regions = cluster.client(region).await.admin().list_regions().await.expect("regions");
    regions.regions.iter().map(|region| region.level).collect()
}

async fn next_event(stream: &mut WatchStream) -> WatchEvent {
    let item = tokio::time::timeout(TIMEOUT, stream.next()).await;
    item.expect("an event arrives").expect("the watch does not end").expect("no error").event
}

/// The keys of the changes up to that of `last`.
async fn keys_until(stream: &mut WatchStream, last: &str) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    in_time("the last change arrives", async {
        while !keys.contains(last) {
            match next_event(stream).await {
                WatchEvent::Change(change) => {
                    keys.insert(String::from_utf8_lossy(&change.key).into_owned());
                }
                WatchEvent::Checkpoint { .. } => {}
                other => panic!("not a change: {other:?}"),
            }
        }
    })
    .await;
    keys
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_watchers_links_and_a_stopped_node_span_the_upgrade_from_level_5() {
    // The region us is as the previous release would have created it, and eu is new.
    let prepare = async |nodes: &mut [TestNode]| {
        for TestNode { config, .. } in &mut nodes[..3] {
            config.raft_log.retain_bytes = 1 << 16;
            config.storage.flush_log_bytes = 1 << 16;
            config.raft.balance = false;
            at_level(config, 5);
        }
    };
    let mut cluster = Cluster::start_prepared(&[("us", 3), ("eu", 1)], 1, prepare).await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    let keys = us.namespace("default");
    wait_until("us has its list of nodes", async || level_of(&cluster.nodes[0]).await == 5).await;
    wait_until("us knows both levels", async || levels(&cluster, "us").await == [5, 6]).await;

    let mut watcher = keys.watch().prefix("watched-").snapshot().stream();
    in_time("the snapshot is complete", async {
        while !matches!(next_event(&mut watcher).await, WatchEvent::SnapshotDone { .. }) {}
    })
    .await;
    keys.put("watched-0", "v").await.unwrap();
    keys_until(&mut watcher, "watched-0").await;
    let position = watcher.token().clone();
    let (early, late) = (us.next_request_id(), us.next_request_id());
    let before = keys.put("watched-1", "v").request_id(early).ack_regions(1).await.unwrap();

    // So that eu pulls changes of both levels afterwards.
    eu.admin().pause_link("us").await.unwrap();
    keys.put("watched-2", "v").await.unwrap();
    wait_until("the upgrade is finished", async || us.admin().finish_upgrade().await.is_ok()).await;
    crate::api::activity::events::wait_for(&us, "region", "the region reached release level 6")
        .await;
    let last_log = cluster.nodes[2].running().consensus().groups()[0].metrics().last_log;
    cluster.nodes[2].stop().await;
    let after = keys.put("watched-3", "v").request_id(late).await.unwrap();
    eu.admin().resume_link("us").await.unwrap();

    let raft = format!("http://{}", cluster.nodes[0].config.listen.raft);
    let mut service = NodeServiceClient::connect(raft).await.unwrap();
    let of_old_version = JoinRequest { level: OLDEST, ..Default::default() };
    let refused = service.join(of_old_version).await.unwrap_err();
    assert!(refused.message().contains("an upgrade to release level 6"), "{refused}");

    wait_until("the others have purged what the stopped node lacks", async || {
        keys.put("large", vec![7; 20_000]).await.unwrap();
        // The leader keeps its log for ten seconds after the node's last response.
        tokio::time::sleep(Duration::from_millis(250)).await;
        cluster.nodes[..2].iter().all(|node| {
            let purged = node.running().consensus().groups()[0].metrics().purged;
            purged > last_log.map(|index| index + 10)
        })
    })
    .await;
    cluster.nodes[2].start().await;
    cluster.wait_ready().await;
    wait_until("the node leads", async || {
        cluster.make_leader(2).await;
        us.admin().cluster().await.is_ok_and(|it| it.leaders[0].leader_node_id == 3)
    })
    .await;

    keys.put("watched-4", "v").ack_regions(1).await.unwrap();
    for client in [&us, &eu] {
        let keys = client.namespace("default");
        assert_eq!(keys.put("watched-1", "v").request_id(early).await.unwrap().dot, before.dot);
        assert_eq!(keys.put("watched-3", "v").request_id(late).await.unwrap().dot, after.dot);
    }
    let expected: BTreeSet<String> = (1..=4).map(|number| format!("watched-{number}")).collect();
    let mut resumed = keys.watch().prefix("watched-").resume(position).stream();
    for stream in [&mut watcher, &mut resumed] {
        assert_eq!(keys_until(stream, "watched-4").await, expected);
    }
    wait_until("the regions have the same data and level", async || {
        let data = values(&us, "default").await;
        data.len() == 6
            && data == values(&eu, "default").await
            && levels(&cluster, "eu").await == [6, 6]
    })
    .await;
    drop((watcher, resumed));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_are_upgraded_in_any_order_and_return_while_clients_write() {
    let mut cluster = Cluster::start_configured(&[("us", 3)], 2, for_tests).await;
    let client = cluster.client("us").await;
    let admin = client.admin();
    wait_until("there is nothing to finish", async || admin.finish_upgrade().await.is_ok()).await;
    let writing = Writing::start(&client);
    for (upgrade, order_back) in
        ORDERS.into_iter().zip(ORDERS.into_iter().rev()).step_by(sized(3, 1))
    {
        for node in upgrade {
            restart(&mut cluster, node, true).await;
        }
        for node in order_back {
            restart(&mut cluster, node, false).await;
        }
    }
    writing.finish().await;
    assert_eq!(client.admin().cluster().await.unwrap().level, 6);
    cluster.stop().await;
}

async fn assert_refusal(client: &Client, text: &str) {
    let error = client.admin().finish_upgrade().await.expect_err("refused");
    assert_reason(&error, "NODE_NEEDED");
    assert!(error.to_string().contains(text), "{error}");
}

async fn level_of(node: &TestNode) -> u32 {
    let mut service = ClusterServiceClient::new(channel(node).await);
    service.get_cluster(GetClusterRequest {}).await.expect("a response").into_inner().level
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upgrade_is_finished_once_and_for_all() {
    let mut cluster = Cluster::start_configured(&[("us", 3)], 2, for_tests).await;
    let client = cluster.client("us").await;
    let admin = client.admin();
    let level = async || admin.cluster().await.unwrap().level;
    wait_until("there is nothing to finish", async || admin.finish_upgrade().await.is_ok()).await;
    for node in [0, 1] {
        restart(&mut cluster, node, true).await;
    }
    assert_refusal(&client, "an older version still runs on node 3").await;
    cluster.nodes[2].stop().await;
    assert_refusal(&client, "node 3 did not respond").await;
    assert_eq!(level().await, 6);

    cluster.nodes[2].config.rehearse_upgrade = true;
    cluster.nodes[2].start().await;
    cluster.wait_ready().await;
    client.namespace("default").put("before", "v").await.unwrap();
    admin.finish_upgrade().await.unwrap();
    for node in &cluster.nodes {
        assert_eq!(level_of(node).await, 7);
    }
    assert_eq!(level().await, 7);
    client.namespace("default").put("after", "v").await.unwrap();

    let config = Config { rehearse_upgrade: false, ..cluster.nodes[0].config.clone() };
    cluster.nodes[0].stop().await;
    let started = Node::start(&config, Box::new(|_| Ok(()))).await;
    let error = started.err().expect("the old version cannot start");
    assert!(error.to_string().contains("release level 7"), "{error:#}");
    restart(&mut cluster, 0, true).await;
    for key in ["before", "after"] {
        assert_eq!(client.namespace("default").get(key).await.unwrap().versions.len(), 1);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rehearsal_never_raises_a_real_region() {
    // Neither at its first start, nor later.
    let rehearse = |config: &mut Config| config.rehearse_upgrade = true;
    let mut cluster = Cluster::start_configured(&[("us", 1)], 1, rehearse).await;
    let client = cluster.client("us").await;
    let admin = client.admin();
    wait_until("the command succeeds", async || admin.finish_upgrade().await.is_ok()).await;
    client.namespace("default").put("k", "v").await.unwrap();
    assert_eq!(admin.list_nodes().await.unwrap()[0].level, 7);
    assert_eq!(admin.cluster().await.unwrap().level, 6);

    restart(&mut cluster, 0, false).await;
    assert_eq!(admin.cluster().await.unwrap().level, 6);
    assert_eq!(values(&client, "default").await.len(), 1);
    cluster.stop().await;
}

/// `tests/data/rehearsed/make` describes the directory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_that_an_earlier_version_raised_by_a_rehearsal_is_lifted_to_level_5() {
    let stored = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/rehearsed/data");
    for (rehearses, finished) in [(false, 6), (true, 5)] {
        let copy = async |nodes: &mut [TestNode]| {
            nodes[0].config.raft_log.segment_bytes = 1 << 20;
            nodes[0].config.rehearse_upgrade = rehearses;
            copy_dir(&stored, &nodes[0].config.data_dir);
        };
        let cluster = Cluster::start_prepared(&[("us", 1)], 1, copy).await;
        let client = cluster.client("us").await;
        client.namespace("default").put("new", "v").await.unwrap();
        assert_eq!(values(&client, "default").await.len(), 3);
        wait_until("the roster is lifted", async || level_of(&cluster.nodes[0]).await == 5).await;
        assert_eq!(levels(&cluster, "us").await, [5]);
        client.admin().finish_upgrade().await.unwrap();
        assert_eq!(client.admin().cluster().await.unwrap().level, finished);
        cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_remembers_the_level_of_one_that_is_down() {
    let (mut cluster, ..) = Cluster::start_pair(1).await;
    let copy = cluster.nodes[0].config.data_dir.join("peers/roster");
    wait_until("the roster has the level of all regions", async || {
        let roster =
            std::fs::read(&copy).map(|it| tombolo_core::roster::Roster::from_bytes(it.into()));
        roster.is_ok_and(|it| it.unwrap().shared_level == tombolo_core::level::NEWEST)
    })
    .await;
    cluster.node("eu").stop().await;
    restart(&mut cluster, 0, false).await;
    wait_until("us knows both levels", async || levels(&cluster, "us").await == [6, 6]).await;
    cluster.stop().await;
}

/// Writes a key in each region, and waits until all have both.
async fn replicate(cluster: &Cluster, number: usize) {
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    for (region, client) in [("us", &us), ("eu", &eu)] {
        let written = client.namespace("default").put(format!("{region}-{number}"), "v").await;
        written.expect("a region that is upgraded accepts writes");
    }
    for client in [&us, &eu] {
        wait_for_keys(client, "default", 2 * number).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_that_finished_an_upgrade_writes_what_the_others_understand() {
    let mut cluster = Cluster::start_configured(&[("us", 1), ("eu", 1)], 2, for_tests).await;
    replicate(&cluster, 1).await;
    restart(&mut cluster, 0, true).await;
    replicate(&cluster, 2).await;
    let finish = async |cluster: &Cluster, region: &str| {
        let client = cluster.client(region).await;
        client.admin().finish_upgrade().await.expect("all nodes run the new version");
    };
    finish(&cluster, "us").await;
    wait_until("both know the level of us", async || {
        levels(&cluster, "us").await == [7, 6] && levels(&cluster, "eu").await == [7, 6]
    })
    .await;
    // A region refuses to connect to one that writes at a higher level than its own.
    for (number, is_next_version) in [(3, false), (4, true), (5, false)] {
        restart(&mut cluster, 1, is_next_version).await;
        restart(&mut cluster, 0, true).await;
        replicate(&cluster, number).await;
    }

    restart(&mut cluster, 1, true).await;
    finish(&cluster, "eu").await;
    wait_until("both know the level of eu", async || {
        levels(&cluster, "us").await == [7, 7] && levels(&cluster, "eu").await == [7, 7]
    })
    .await;
    replicate(&cluster, 6).await;
    restart(&mut cluster, 0, true).await;
    replicate(&cluster, 7).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_regions_relay_and_repair_what_an_upgraded_one_writes() {
    // Only eu reaches both others: nothing listens on port 1.
    let bridge = |config: &mut Config| {
        small_log(config);
        for_tests(config);
        match config.region.as_str() {
            "us" => config.regions[2].link = vec![free_address()],
            "ap" => config.regions[0].link = vec![free_address()],
            _ => {}
        }
        config.replication.learn_addresses = false;
    };
    let regions = [("us", 1), ("eu", 1), ("ap", 1)];
    let mut cluster = Cluster::start_configured(&regions, 1, bridge).await;
    let write = async |cluster: &Cluster, region: &str, numbers: std::ops::Range<u32>| {
        let keys = cluster.client(region).await.namespace("default");
        for number in numbers {
            keys.put(format!("{region}-{number}"), "v").await.unwrap();
        }
    };
    let wait_for_all = async |cluster: &Cluster, count| {
        for (region, _) in regions {
            wait_for_keys(&cluster.client(region).await, "default", count).await;
        }
    };
    let admin = cluster.client("us").await.admin();
    wait_until("there is nothing to finish", async || admin.finish_upgrade().await.is_ok()).await;
    restart(&mut cluster, 0, true).await;
    admin.finish_upgrade().await.unwrap();
    assert_eq!(admin.cluster().await.unwrap().level, 7);
    write(&cluster, "us", 0..1).await;
    write(&cluster, "ap", 0..1).await;
    wait_for_all(&cluster, 2).await;

    cluster.node("eu").stop().await;
    for region in ["us", "ap"] {
        write(&cluster, region, 1..101).await;
        wait_until_trimmed(&cluster.client(region).await).await;
    }
    cluster.start_region("eu").await;
    wait_for_all(&cluster, 202).await;
    for node in &cluster.nodes {
        let has_repaired = async || metric(node, "tombolo_repair_records_total").await > 0.0;
        wait_until("the region has received records by a repair", has_repaired).await;
    }
    cluster.stop().await;
}
