//! Background removal, and the disk space that it frees.

use std::{fs::File, io::Write as _, time::Duration};

use bytes::Bytes;
use serde_json::Value;
use tempfile::TempDir;
use tombolo::config::Config;
use tombolo_client::{Client, Keyspace, proto::Rule};
use tombolo_testing::{
    Cluster, Invocation, SmallDisk, TestNode, US_AND_EU, delete_all, frequent_cleanup, metric,
    random_bytes, tombolo, values, wait_for_keys, wait_for_namespace, wait_until,
    wait_until_no_tombstones, wait_until_paused,
};

const MIB: usize = 1 << 20;
const HOUR: Duration = Duration::from_secs(3600);
const VALUE_BYTES: usize = 128 << 10;

/// Prepares a command for the first running node of `us`.
pub(crate) fn run(cluster: &Cluster, args: &[&str]) -> Invocation {
    tombolo("").args(args).at(&cluster.addresses("us")[0])
}

/// Runs such a command, and returns what it printed to standard error.
pub(crate) async fn succeeds(cluster: &Cluster, args: &[&str]) -> String {
    run(cluster, args).await.reports()
}

/// Values are soon in table files, and are not kept for watchers.
fn without_buffers(config: &mut Config) {
    config.storage.memtable_bytes = 2 * MIB;
    (config.watch.history_bytes, config.watch.history_time) = (0, Duration::ZERO);
}

/// Writes values that cannot be compressed, and returns their keys.
async fn fill(keys: &Keyspace, bytes: usize) -> Vec<String> {
    let names: Vec<String> = (0..bytes / VALUE_BYTES).map(|number| format!("k{number}")).collect();
    for (seed, name) in (0..).zip(&names) {
        let value = random_bytes(seed, VALUE_BYTES);
        keys.put(name.clone(), Bytes::from(value)).await.expect("written");
    }
    names
}

async fn stored_mib(node: &TestNode) -> f64 {
    let tables = metric(node, "tombolo_rocksdb_sst_bytes").await;
    (tables + metric(node, "tombolo_rocksdb_blob_bytes").await) / MIB as f64
}

/// Whether the default namespace has no record with a value, expired or not.
async fn has_no_records(client: &Client) -> bool {
    let summary = client.admin().summarize_namespace("default").await.expect("a summary");
    summary.shards.iter().all(|shard| shard.root == 0)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_values_of_former_regions_are_removed_after_a_restore() {
    let data = TempDir::new().unwrap();
    let place = data.path().display().to_string();
    let (old, us, eu) = Cluster::start_pair(2).await;
    for (name, client) in [("us", &us), ("eu", &eu)] {
        for number in 0..10 {
            let put = client.namespace("default").put(format!("{name}{number}"), "v");
            put.ttl(HOUR).ack_regions(1).await.unwrap();
        }
    }
    succeeds(&old, &["backup", "create", &place]).await;
    old.stop().await;

    let new = Cluster::start_configured(&[("us", 1)], 2, frequent_cleanup).await;
    succeeds(&new, &["backup", "restore", &place]).await;
    let us = new.client("us").await;
    assert_eq!(values(&us, "default").await.len(), 20);
    new.nodes[0].running().clock().set_offset_ms(2 * 3_600_000);
    wait_until("the expired values are removed", async || has_no_records(&us).await).await;
    wait_until_no_tombstones(&[&us]).await;
    new.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_values_of_a_fenced_region_are_removed() {
    let mut cluster = Cluster::start_configured(&US_AND_EU, 1, frequent_cleanup).await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    // The first region is the one that is lost.
    us.namespace("default").put("k", "v").ttl(HOUR).ack_regions(1).await.unwrap();
    cluster.node("us").stop().await;
    eu.admin().fence_region("us").await.unwrap();
    assert!(!has_no_records(&eu).await);
    cluster.node("eu").running().clock().set_offset_ms(2 * 3_600_000);
    wait_until("the expired value is removed", async || has_no_records(&eu).await).await;
    let node = &*cluster.node("eu");
    let count = async |name| {
        metric(node, &format!("tombolo_cleanup_{name}{{kind=\"expired_values\"}}")).await
    };
    wait_until("the removal is counted", async || count("removed_total").await == 1.0).await;
    assert_eq!(count("backlog").await, 0.0);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_space_of_a_deleted_namespace_returns_in_every_region() {
    let cluster = Cluster::start_configured(&US_AND_EU, 1, |config| {
        without_buffers(config);
        frequent_cleanup(config);
    })
    .await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    for (name, rule) in [("kept", Rule::Lww), ("large", Rule::Lww), ("likes", Rule::Counter)] {
        us.admin().create_namespace(name, rule).await.unwrap();
    }
    wait_for_namespace(&eu, "likes").await;
    fill(&us.namespace("large"), 12 * MIB).await;
    us.namespace("large").put("last", "v").ack_regions(1).await.unwrap();
    us.namespace("likes").add("k", 1).ack_regions(1).await.unwrap();
    for name in ["default", "kept"] {
        us.namespace(name).put("k", "v").ack_regions(1).await.unwrap();
    }
    // Its tombstone is never acknowledged.
    eu.admin().pause_link("us").await.unwrap();
    wait_until_paused(&eu).await;
    us.namespace("large").delete("last").await.unwrap();
    for name in ["large", "likes"] {
        us.admin().delete_namespace(name, None).await.unwrap();
    }
    eu.admin().resume_link("us").await.unwrap();

    for node in &cluster.nodes {
        wait_until("the space has returned", async || stored_mib(node).await < 2.0).await;
        wait_until("all records and tombstones are removed", async || {
            let removed = "tombolo_cleanup_removed_total{kind=\"deleted_namespaces\"}";
            metric(node, removed).await >= 97.0 && metric(node, "tombolo_tombstones").await == 0.0
        })
        .await;
    }
    for client in [&us, &eu] {
        for name in ["default", "kept"] {
            assert_eq!(values(client, name).await.len(), 1, "{name}");
        }
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_with_a_full_disk_applies_the_deletions_of_another() {
    let (mut cluster, us, _) = Cluster::start_pair(1).await;
    us.namespace("default").put("k", "v").ack_regions(1).await.unwrap();
    us.namespace("default").put("other", "v").ack_regions(1).await.unwrap();
    cluster.node("eu").stop().await;
    cluster.node("eu").config.storage.reserve_bytes = u64::MAX;
    let eu = cluster.start_region("eu").await;
    us.namespace("default").delete("k").await.unwrap();
    wait_for_keys(&eu, "default", 1).await;
    cluster.stop().await;
}

/// Runs `ctl compact`, and returns its exit code and its rows.
async fn compact(cluster: &Cluster, more: &[&str]) -> (Option<i32>, Vec<Value>) {
    let output = run(cluster, &[&["ctl", "compact", "-o", "json"], more].concat()).await;
    let printed: Value = serde_json::from_str(&output.out).expect(&output.err);
    (output.code, printed["nodes"].as_array().expect("a list").clone())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compact_frees_the_space_of_every_node_and_names_those_that_do_not_respond() {
    let mut cluster = Cluster::start_configured(&[("us", 3)], 2, without_buffers).await;
    let keys = cluster.client("us").await.namespace("default");
    keys.put("kept", "v").await.unwrap();
    // Too little for an automatic compaction.
    let names = fill(&keys, 7 * VALUE_BYTES).await;
    let bytes = |node: &Value, field: &str| -> usize {
        node[field].as_str().expect(field).parse().expect("a number")
    };
    assert_eq!(compact(&cluster, &[]).await.0, Some(0));
    delete_all(&keys, names).await;

    let (code, nodes) = compact(&cluster, &[]).await;
    assert_eq!((code, nodes.len()), (Some(0), 3), "{nodes:?}");
    for node in &nodes {
        let (before, after) = (bytes(node, "bytesBefore"), bytes(node, "bytesAfter"));
        assert!(before > 7 * VALUE_BYTES && after < VALUE_BYTES, "{node}");
        assert_eq!(bytes(node, "freedBytes"), before - after);
    }
    assert_eq!(keys.get("kept").await.unwrap().value().unwrap(), "v");

    let (code, nodes) = compact(&cluster, &["--node", "2"]).await;
    assert_eq!((code, nodes.len(), &nodes[0]["nodeId"]), (Some(0), 1, &"2".into()));
    cluster.command("us", "ctl compact --node 9").await.refuses("NODE_NOT_FOUND");

    cluster.nodes[2].stop().await;
    let (code, nodes) = compact(&cluster, &[]).await;
    let failed: Vec<bool> = nodes.iter().map(|node| node["error"].is_string()).collect();
    assert_eq!((code, failed), (Some(1), vec![false, false, true]));
    cluster.stop().await;
}

mod real_time {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_full_small_disk_accepts_writes_again_after_its_keys_are_deleted() {
        const RESERVE_BYTES: u64 = 64 << 20;
        let Some(disk) = SmallDisk::mount(320 << 20) else { return };
        let cluster = Cluster::start_configured(&[("us", 1)], 1, |config| {
            without_buffers(config);
            frequent_cleanup(config);
            config.data_dir = disk.path.join("node");
            config.storage.reserve_bytes = RESERVE_BYTES;
        })
        .await;
        let keys = cluster.client("us").await.namespace("default");
        // The log may still be filling a spare segment of 18 MiB, which takes from what the deletions free.
        let names = fill(&keys, 44 * MIB).await;
        let mut filler = File::create(disk.path.join("filler")).unwrap();
        wait_until("writes are refused", async || {
            while tombolo_storage::disk_free_bytes(&disk.path).unwrap() > RESERVE_BYTES - (4 << 20)
            {
                filler.write_all(&vec![1; MIB]).unwrap();
            }
            keys.put("new", "v").await.is_err_and(|error| error.reason() == Some("DISK_FULL"))
        })
        .await;

        delete_all(&keys, names).await;
        wait_until("the space has returned", async || stored_mib(&cluster.nodes[0]).await < 2.0)
            .await;
        wait_until("writes are accepted", async || keys.put("new", "v").await.is_ok()).await;
        cluster.stop().await;
    }
}
