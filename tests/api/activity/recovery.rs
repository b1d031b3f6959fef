//! Nodes that are being rebuilt, and regions that were restored from a backup.

use std::fs;

use tempfile::TempDir;
use tombolo_proto::v1::{self as pb, activity_service_client::ActivityServiceClient};
use tombolo_testing::{Cluster, TestNode, channel, wait_until};

/// Waits until `node` has the part of every node in all five lists. Returns the hot keys.
async fn hot_keys_with_all_parts(node: &TestNode) -> Vec<pb::HotKey> {
    let (mut api, mut keys) = (ActivityServiceClient::new(channel(node).await), Vec::new());
    wait_until("no node is missing", async || {
        let load = api.get_load(pb::GetLoadRequest::default()).await.unwrap().into_inner();
        let hot = api.list_hot_keys(pb::ListHotKeysRequest::default()).await.unwrap().into_inner();
        let slow = api.list_slow_requests(pb::ListSlowRequestsRequest::default()).await.unwrap();
        let events = api.list_events(pb::ListEventsRequest::default()).await.unwrap().into_inner();
        keys = hot.keys;
        let slow = slow.into_inner().missing_nodes;
        let tasks = api.list_tasks(pb::ListTasksRequest::default()).await.unwrap().into_inner();
        [load.missing_nodes, hot.missing_nodes, slow, events.missing_nodes, tasks.missing_nodes]
            .concat()
            .is_empty()
            && tasks.tasks.iter().all(|it| it.failing_seconds.is_none())
    })
    .await;
    keys
}

async fn wait_for_a_new_key(cluster: &Cluster, node: &TestNode) {
    let keys = cluster.client("us").await.namespace("default");
    wait_until("a new key is sampled", async || {
        keys.put("new", "v").await.unwrap();
        hot_keys_with_all_parts(node).await.iter().any(|it| it.key == "new")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_reports_its_activity_during_and_after_its_rebuild() {
    let mut cluster = Cluster::start_configured(&[("us", 3)], 1, |config| {
        config.raft_log.retain_bytes = 1 << 16;
        config.storage.flush_log_bytes = 1 << 16;
    })
    .await;
    cluster.wait_for_placement("us").await;
    let (us, shard) = (cluster.client("us").await, cluster.catalog_shard());
    wait_until("all logs are purged", async || {
        us.namespace("default").put("old", vec![7; 16 << 10]).await.unwrap();
        let log = |node: &TestNode| node.running().log().group(shard.0.into()).state();
        cluster.nodes.iter().all(|node| log(node).purged.is_some())
    })
    .await;
    cluster.nodes[2].stop().await;
    let store = cluster.nodes[2].config.data_dir.join("data");
    for file in fs::read_dir(store.join("db")).unwrap().map(|it| it.unwrap().path()) {
        if file.extension().is_some_and(|it| it == "sst") {
            fs::write(&file, vec![0xff; fs::read(&file).unwrap().len()]).unwrap();
        }
    }
    let suspend = |cluster: &Cluster, is_on| {
        cluster.nodes[..2].iter().for_each(|it| it.running().consensus().suspend_snapshots(is_on));
    };
    suspend(&cluster, true);
    cluster.nodes[2].start().await;
    for node in &cluster.nodes {
        hot_keys_with_all_parts(node).await;
    }
    assert!(cluster.nodes[2].running().shards().catalog_shard().check_not_rebuilding().is_err());
    wait_until("only node 3 has the task of a rebuild", async || {
        let tasks = us.admin().list_tasks().await.unwrap().tasks;
        tasks.iter().filter(|it| it.name == "rebuild").map(|it| it.node_id).eq([3])
    })
    .await;

    suspend(&cluster, false);
    cluster.wait_ready().await;
    wait_for_a_new_key(&cluster, &cluster.nodes[2]).await;
    assert_eq!(super::events::wait_for(&us, "node", "node 3 started").await, 2);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_region_reports_only_its_own_activity() {
    let backups = TempDir::new().unwrap();
    let place = backups.path().join("backups");
    let old = Cluster::start(&[("us", 1)], 2).await;
    old.client("us").await.namespace("default").put("old", "v").await.unwrap();
    old.command("us", "backup create").arg(&place).await.succeeds();
    old.stop().await;

    let new = Cluster::start(&[("us", 2)], 2).await;
    new.wait_for_placement("us").await;
    new.command("us", "backup restore").arg(&place).await.succeeds();
    assert!(hot_keys_with_all_parts(&new.nodes[1]).await.iter().all(|it| it.key != "old"));
    wait_for_a_new_key(&new, &new.nodes[1]).await;
    assert_eq!(super::events::wait_for(&new.client("us").await, "node", "node 1 started").await, 1);
    new.stop().await;
}
