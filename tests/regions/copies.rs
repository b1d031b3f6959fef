//! The copy of its old data that a node keeps while its region starts over.

use std::{path::PathBuf, time::Duration};

use tombolo::config::Config;
use tombolo_client::proto::{self, Membership};
use tombolo_core::{catalog::NEXT_ID_KEY, key_hash::shard_of_key};
use tombolo_testing::{
    Cluster, TestNode, US_AND_EU, metric, put_all, tombolo, values, wait_for_keys,
    wait_for_membership, wait_for_namespace, wait_until, with_links_paused,
};

const NAMESPACES: [&str; 2] = ["default", "carts"];
const KEYS: usize = 200;

/// Keeps the region from completing its seeding before the test allows it.
fn slow_seeding(config: &mut Config) {
    config.replication.repair_bytes_per_second = 1;
}

/// Returns the output of a command that succeeds.
async fn stdout(line: &str) -> String {
    tombolo(line).await.succeeds()
}

/// The copies in a node's data directory.
fn copies(node: &TestNode) -> Vec<PathBuf> {
    let entries = node.config.data_dir.join("data").read_dir().expect("a data store");
    let paths = entries.map(|entry| entry.expect("an entry").path());
    let is_copy = |path: &PathBuf| path.to_string_lossy().contains("before-incarnation-");
    paths.filter(is_copy).collect()
}

/// Writes data, fences `eu`, and adds it again, so that it starts over and has almost none of the
/// data yet. Returns the earlier dumps of [`NAMESPACES`].
async fn start_over(cluster: &mut Cluster) -> Vec<String> {
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    us.admin().create_namespace("carts", proto::Rule::Siblings).await.expect("created");
    us.admin().create_namespace("hits", proto::Rule::Counter).await.expect("created");
    us.namespace("hits").add("k", 3).ack_regions(1).await.expect("added");
    wait_for_namespace(&eu, "carts").await;
    for namespace in NAMESPACES {
        let pairs = (0..KEYS).map(|number| (format!("k{number}"), format!("{number}\n")));
        put_all(&us.namespace(namespace), pairs).await;
    }
    us.namespace("default").delete("k7").ack_regions(1).await.expect("deleted");
    with_links_paused(&us, &eu, async || {
        for (name, client) in [("us", &us), ("eu", &eu)] {
            client.namespace("carts").put("both", name).await.expect("put");
        }
    })
    .await;
    wait_until("eu has all data", async || {
        let carts = values(&eu, "carts").await;
        let is_complete = carts.len() == KEYS + 1 && carts[0].1.len() == 2;
        is_complete && values(&eu, "default").await.len() == KEYS - 1
    })
    .await;
    let address = &cluster.addresses("eu")[0];
    let mut dumps = Vec::new();
    for namespace in NAMESPACES {
        dumps.push(stdout(&format!("dump -n {namespace} -e {address}")).await);
    }

    cluster.node("eu").stop().await;
    us.admin().fence_region("eu").await.expect("fenced");
    us.admin().add_region("eu", 0, vec![]).await.expect("added");
    cluster.node("eu").start().await;
    let eu = cluster.client("eu").await;
    wait_until("eu has started over", async || {
        let get = eu.namespace("default").get("k1").deadline(Duration::from_millis(500)).await;
        get.is_err_and(|error| error.to_string().contains("REGION_SEEDING"))
    })
    .await;
    let shards = cluster.node("eu").running().shards();
    wait_until("all shards have started over", async || {
        shards.local_replicas().all(|shard| shard.actor().incarnation > 2)
    })
    .await;
    assert_eq!(copies(cluster.node("eu")).len(), 1);
    dumps
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_copy_restores_the_data_when_the_only_other_region_is_lost() {
    let mut cluster = Cluster::start_configured(&US_AND_EU, 2, slow_seeding).await;
    let dumps = start_over(&mut cluster).await;
    cluster.node("us").stop().await;

    let eu = cluster.node("eu");
    tombolo(&format!("dump --data-dir {}", eu.config.data_dir.display()))
        .await
        .refuses("a running node uses it");
    let copy = copies(eu).remove(0);
    let from_copy = format!("dump --data-dir {}", copy.display());
    tombolo(&format!("{from_copy} -n cats"))
        .await
        .refuses("no namespace `cats`; it has carts, default, hits");
    let typed = stdout(&format!("{from_copy} -n hits")).await;
    assert_eq!(typed, "{\"key\":\"k\",\"type\":\"counter\",\"value\":\"3\"}\n");
    let file = |namespace: &str| copy.with_file_name(format!("{namespace}.jsonl"));
    for (namespace, before) in NAMESPACES.iter().zip(&dumps) {
        assert_eq!(stdout(&format!("{from_copy} -n {namespace}")).await, *before);
        let part = stdout(&format!("{from_copy} -n {namespace} --prefix k19")).await;
        let expected = before.lines().filter(|line| line.contains("\"k19"));
        assert_eq!(part.lines().collect::<Vec<_>>(), expected.collect::<Vec<_>>());
        let file = file(namespace);
        let half = before.len() / 2;
        let directory = copy.canonicalize().unwrap();
        let origin = format!("namespace {namespace}, --format jsonl --data-dir {directory:?}");
        std::fs::write(format!("{}.tombolo-args", file.display()), origin).unwrap();
        std::fs::write(format!("{}.tombolo-dump", file.display()), &before[..half]).unwrap();
        stdout(&format!("{from_copy} -n {namespace} {} --resume", file.display())).await;
        assert_eq!(std::fs::read_to_string(&file).unwrap(), *before);
    }

    // The runbook: restart the region without the other one, and load the data.
    eu.stop().await;
    eu.config.regions.retain(|region| region.name == "eu");
    eu.config.catalog.home = "eu".to_owned();
    eu.start().await;
    let client = cluster.client("eu").await;
    wait_for_membership(&client, "eu", Membership::Active).await;
    client.admin().create_namespace("carts", proto::Rule::Siblings).await.unwrap();
    let address = cluster.addresses("eu").remove(0);
    for (namespace, before) in NAMESPACES.iter().zip(&dumps) {
        let file = file(namespace);
        stdout(&format!("load {} -n {namespace} -e {address}", file.display())).await;
        assert_eq!(stdout(&format!("dump -n {namespace} -e {address}")).await, *before);
    }
    cluster.node("eu").wait_for_passes("disk", 1).await;
    assert_eq!(copies(cluster.node("eu")), [copy], "the copy is still needed");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_copy_is_deleted_when_the_region_is_active_again() {
    let mut cluster = Cluster::start_configured(&US_AND_EU, 2, slow_seeding).await;
    start_over(&mut cluster).await;
    let eu = cluster.node("eu");
    assert!(metric(eu, "tombolo_kept_copies_bytes").await > 0.0);
    eu.stop().await;
    assert_eq!(copies(eu).len(), 1);
    eu.config.replication.repair_bytes_per_second = 32 << 20;
    eu.start().await;
    wait_for_membership(&cluster.client("us").await, "eu", Membership::Active).await;
    let eu = cluster.node("eu");
    wait_until("the copy is deleted", async || copies(eu).is_empty()).await;
    assert!(metric(eu, "tombolo_kept_copies_bytes").await < 1.0);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_copy_is_deleted_before_a_full_disk_refuses_writes() {
    let mut cluster = Cluster::start_configured(&US_AND_EU, 1, slow_seeding).await;
    start_over(&mut cluster).await;
    let eu = cluster.node("eu");
    eu.stop().await;
    eu.config.storage.reserve_bytes = u64::MAX;
    eu.start().await;
    wait_until("the copy is deleted", async || copies(eu).is_empty()).await;
    cluster.stop().await;
}

/// The usual case, because the catalog is seeded first.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_with_a_seeded_catalog_can_fence_the_lost_one_and_load_its_copy() {
    let mut cluster = Cluster::start_configured(&US_AND_EU, 2, |config| {
        config.replication.repair_bytes_per_second = 1000;
    })
    .await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    let is_in_other_shard =
        |key: &String| shard_of_key(key.as_bytes(), 2) != shard_of_key(NEXT_ID_KEY, 2);
    // More than a repair copies before its first pause.
    let keys = (0..).map(|number| format!("k{number}")).filter(is_in_other_shard).take(20);
    let value = vec![b'v'; 200 << 10];
    for key in keys {
        us.namespace("default").put(key, &value).await.unwrap();
    }
    wait_for_keys(&eu, "default", 20).await;
    let before = values(&eu, "default").await;
    cluster.node("eu").stop().await;
    us.admin().fence_region("eu").await.unwrap();
    us.admin().add_region("eu", 0, vec![]).await.unwrap();
    cluster.node("eu").start().await;
    let eu = cluster.client("eu").await;
    wait_until("the shard of the catalog is active", async || {
        let region = eu.admin().get_region("eu").await;
        region.is_ok_and(|it| it.incarnation == 3 && it.shards_active == 1)
    })
    .await;
    cluster.node("us").stop().await;

    eu.admin().fence_region("us").await.unwrap();
    wait_for_membership(&eu, "eu", Membership::Active).await;
    wait_for_namespace(&eu, "default").await;
    assert_eq!(values(&eu, "default").await.len(), 0);
    let copy = copies(cluster.node("eu")).remove(0);
    let file = copy.with_file_name("default.jsonl");
    stdout(&format!("dump {} --data-dir {}", file.display(), copy.display())).await;
    stdout(&format!("load {} -e {}", file.display(), cluster.addresses("eu")[0])).await;
    assert!(values(&eu, "default").await == before);
    cluster.stop().await;
}
