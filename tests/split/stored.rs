//! A node's files during and after a split: `dump --data-dir` reads them, and a purge frees their space.

use std::collections::BTreeSet;

use tombolo_core::ShardId;
use tombolo_storage::{Store, StoreConfig};
use tombolo_testing::{Cluster, Invocation, SplitStep, TIMEOUT, random_bytes, tombolo, wait_until};

/// A node that has split two shards up to a step, and the dump of its region before that.
async fn stopped_before(step: Option<SplitStep>) -> (Cluster, String) {
    let mut cluster = Cluster::start(&[("us", 1)], 2).await;
    cluster.wait_for_newest_level().await;
    let keys = cluster.client("us").await.namespace("default");
    for key in (2..6).flat_map(|child| cluster.keys_in(ShardId(child), "key", 2)) {
        keys.put(key, "v").await.unwrap();
    }
    let whole = cluster.command("us", "dump").await.succeeds();
    assert_eq!(whole.lines().count(), 8);
    cluster.suspend_splits_before("us", step);
    cluster.begin_split(4).await;
    match step {
        Some(_) => cluster.wait_until_suspended("us").await,
        None => cluster.wait_for_split("us", 4).await,
    }
    cluster.nodes[0].stop().await;
    (cluster, whole)
}

fn dump(cluster: &Cluster, flags: &str) -> Invocation {
    tombolo(&format!("dump {flags} --data-dir")).arg(&cluster.nodes[0].config.data_dir)
}

fn drop_shard(cluster: &Cluster, shard: u16) {
    let store = Store::open(&cluster.nodes[0].config.data_dir.join("data"), StoreConfig::default());
    store.unwrap().drop_shard(ShardId(shard)).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dump_has_every_key_once_at_every_step() {
    for step in
        [SplitStep::Seal, SplitStep::BuildChildren, SplitStep::Replace, SplitStep::DropParent]
    {
        let (cluster, whole) = stopped_before(Some(step)).await;

        assert_eq!(dump(&cluster, "-").await.succeeds(), whole, "{step:?}");
        let parts = dump(&cluster, "--shards 0,2,4").await.succeeds()
            + &dump(&cluster, "--shards 5").await.succeeds();
        assert_eq!(parts.lines().count(), 8, "{step:?}");
        assert_eq!(BTreeSet::from_iter(parts.lines()), whole.lines().collect(), "{step:?}");
        if step == SplitStep::Replace {
            // The parent still has these keys.
            drop_shard(&cluster, 3);
            assert_eq!(dump(&cluster, "-").await.succeeds(), whole);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dump_names_the_children_that_a_directory_lacks() {
    let (cluster, whole) = stopped_before(None).await;
    assert_eq!(dump(&cluster, "-").await.succeeds(), whole);

    [3, 5].into_iter().for_each(|shard| drop_shard(&cluster, shard));

    let problem =
        "lacks shard 3 (on node 1), shard 5 (on node 1); dump what it has with --shards 2,4,";
    dump(&cluster, "-").await.fails(2, problem);
    dump(&cluster, "--shards 0,1").await.fails(2, problem);
    dump(&cluster, "--shards 6").await.fails(2, "lacks shard 6;");
    assert_eq!(dump(&cluster, "--shards 2,4").await.succeeds().lines().count(), 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_split_that_is_short_of_room_purges_what_it_has_dropped_without_delay() {
    let mut cluster = Cluster::start_in_zones(&[""], 1, |config| {
        config.placement.split_delay = 2 * TIMEOUT;
    })
    .await;
    let keys = cluster.client("us").await.namespace("default");
    for seed in 0..20 {
        keys.put(format!("key-{seed}"), random_bytes(seed, 2000)).await.unwrap();
    }
    cluster.begin_split(2).await;
    let node = &mut cluster.nodes[0];
    wait_until("the copy has begun", async || {
        node.running().shards().catalog_shard().store().preparation().is_some()
    })
    .await;
    node.stop().await;
    node.start().await;
    assert_eq!(node.running().store().drop_marks().len(), 2);

    wait_until("the abandoned copy is purged", async || {
        node.running().shards().headroom().observe(node.config.storage.reserve_bytes + 1);
        node.running().store().drop_marks().is_empty()
    })
    .await;

    cluster.stop().await;
}
