//! Disk space, proofs of erasure, quotas and data directories of nodes that lack some shards.

use std::{collections::BTreeSet, fs};

use tombolo::{config::Config, node::DropStep};
use tombolo_core::{ShardId, key_hash::shard_of_key};
use tombolo_proto::v1::{self as pb, namespace_service_client::NamespaceServiceClient};
use tombolo_testing::{
    Cluster, TestNode, US_AND_EU, assert_reason, channel, in_time, metric, random_bytes, tombolo,
    values, wait_until,
    world::{World, held_by, held_by_all, marker},
};

const NAME: &str = "orders";

fn fixed_leaders(config: &mut Config) {
    config.raft.balance = false;
}

fn one_replica(config: &mut Config) {
    config.placement.replicas = Some(1);
}

/// The sizes of a node's table files and blob files.
fn file_bytes(node: &TestNode) -> [u64; 2] {
    ["sst", "blob"].map(|kind| {
        let files = fs::read_dir(node.config.data_dir.join("data/db")).unwrap().map(Result::unwrap);
        let files = files.filter(|file| file.path().extension().is_some_and(|it| it == kind));
        files.filter_map(|file| file.metadata().ok()).map(|it| it.len()).sum()
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_stops_during_a_drop_purges_the_replica_after_its_next_start() {
    let mut world = World::start_with(&[("us", 3)], |_| {}).await;
    let new = world.cluster.join_without_replicas("us").await;
    let (shard, value) = (world.cluster.data_shards()[0], marker());
    let key = world.cluster.keys_in(shard, "key", 1).remove(0);
    world.client("us").namespace("default").put(key, value.clone()).await.unwrap();
    world.cluster.command("us", "ctl compact --node 1").await.succeeds();
    let dir = world.cluster.nodes[0].config.data_dir.clone();
    let has_value =
        |world: &World| world.files_with("us", &value).iter().any(|it| it.starts_with(&dir));
    let node = world.cluster.nodes[0].running();
    node.supervisor().suspend_drops_before(Some(DropStep::DropLog));
    world.cluster.begin_move(shard, 0, new).await;
    wait_until("the data is deleted", async || node.supervisor().suspended_drops() == 1).await;
    world.cluster.nodes[0].stop().await;
    assert!(has_value(&world));

    world.cluster.nodes[0].start().await;

    let node = world.cluster.nodes[0].running();
    wait_until("the mark is cleared", async || node.store().drop_marks().is_empty()).await;
    assert!(!has_value(&world), "{:?}", world.files_with("us", &value));
    world.stop().await;
}

async fn wait_for_usage(cluster: &Cluster, keys: u32, limit: u32) {
    for node in &cluster.nodes {
        let mut service = NamespaceServiceClient::new(channel(node).await);
        cluster
            .wait_in("us", &format!("node {} reports {keys} keys", node.id()), async || {
                let request = pb::ListNamespaceSizesRequest { names: vec![NAME.to_owned()] };
                let sizes = service.list_namespace_sizes(request).await.unwrap().into_inner().sizes;
                sizes.first().and_then(|it| it.total).is_some_and(|it| it.keys == u64::from(keys))
                    && (metric(node, "tombolo_quota_used_ratio").await * f64::from(limit)
                        - f64::from(keys))
                    .abs()
                        < 0.5
            })
            .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_keeps_a_copy_of_old_data_until_it_knows_that_the_shards_it_lacks_are_complete() {
    let mut cluster = Cluster::start_configured(&US_AND_EU, 2, one_replica).await;
    let new = cluster.join_without_replicas("us").await;
    let shard = cluster.data_shards()[0];
    cluster.move_replica(shard, 0, new).await;
    cluster.nodes[new].stop().await;
    let node = &cluster.nodes[0];
    wait_until("the shard's state is unknown", async || {
        node.running().shards().member_in(shard).is_none()
    })
    .await;
    let copy = node.config.data_dir.join("data/before-incarnation-1");
    fs::create_dir(&copy).unwrap();

    node.wait_for_passes("disk", 1).await;
    assert!(copy.exists());
    cluster.nodes[new].start().await;
    wait_until("the copy is removed", async || !copy.exists()).await;
    cluster.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_that_gives_up_half_of_its_replicas_frees_half_of_its_store_without_further_writes()
     {
        let mut cluster = Cluster::start_in_zones(&[""; 3], 4, |_| {}).await;
        let new = cluster.join_without_replicas("us").await;
        let client = cluster.client("us").await;
        let (keys, mut seeds) = (client.namespace("default"), 0..);
        for (shard, length) in (0..4).flat_map(|shard| [(shard, 2000), (shard, 8000)]) {
            let mut commit = keys.commit();
            for (key, seed) in cluster
                .keys_in(ShardId(shard), &format!("{length}-"), 100)
                .into_iter()
                .zip(&mut seeds)
            {
                commit = commit.put(key, random_bytes(seed, length));
            }
            commit.await.unwrap();
        }
        cluster.command("us", "ctl compact --node 1").await.succeeds();
        let (node, data) = (&cluster.nodes[0], values(&client, "default").await);
        let blob_bytes = node.running().store().blob_usage().bytes;
        let before = [node.running().store().file_bytes() - blob_bytes, blob_bytes];

        let moved = &cluster.data_shards()[..2];
        for &shard in moved {
            cluster.move_replica(shard, 0, new).await;
        }
        wait_until("the drops are purged", async || node.running().store().drop_marks().is_empty())
            .await;

        for (before, after) in before.into_iter().zip(file_bytes(node)) {
            assert!((40..=60).contains(&(after * 100 / before)), "from {before} to {after} bytes");
        }
        assert!(values(&client, "default").await == data);
        // Cleanup waits for no dropped replica, and runs in one that has returned.
        cluster.move_replica(moved[0], new, 0).await;
        in_time("all passes have ended", node.running().control().upkeep.cleanup.collect_now())
            .await;
        cluster.command("us", "ctl compact").await.succeeds();
        cluster.stop().await;
    }

    /// Node 4 receives a shard during the erasure. Node 3 drops it without ever applying the erasure, when it has
    /// already purged all of its other replicas.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_proof_of_erasure_waits_for_the_purge_of_a_dropped_replica_and_outlasts_later_moves()
    {
        let mut world = World::start_with(&[("us", 1), ("ap", 3)], fixed_leaders).await;
        world.create(NAME, pb::Rule::Lww, held_by_all()).await;
        let new = world.cluster.join_without_replicas("ap").await;
        let (cluster, shard) = (&world.cluster, world.cluster.data_shards()[0]);
        let (leader, old) = (cluster.nodes[1].running(), &cluster.nodes[3]);
        cluster.make_leader_of(shard, 1).await;
        cluster.make_leader_of(cluster.catalog_shard(), 2).await;
        let (keys, [key, small, large]) =
            (world.client("ap").namespace(NAME), [(); 3].map(|()| marker()));
        keys.put(&cluster.keys_in(shard, &key, 1)[0], small.clone()).await.unwrap();
        // Larger than all table files, so that the drop leaves the files to the purge.
        let blob = [random_bytes(1, 300_000), large.clone().into_bytes()].concat();
        keys.put(&cluster.keys_in(shard, "blob", 1)[0], blob).await.unwrap();
        cluster.command("ap", "ctl compact --node 3").await.succeeds();
        let files = || world.files_with_any("ap", &[&key[6..], &small, &large]);

        leader.consensus().partition_from(&[old.id()]);
        cluster.begin_move(shard, 3, new).await;
        wait_until("node 4 has some of the data", async || {
            files().iter().any(|it| it.starts_with(&cluster.nodes[new].config.data_dir))
        })
        .await;
        world.update(NAME, held_by(&["us"])).await.unwrap();
        cluster
            .wait_in("ap", "the shard has moved, and node 3 has purged the other one", async || {
                !cluster.hosts("ap", shard).contains(&3)
                    && !old.running().store().purged().unwrap().is_empty()
            })
            .await;
        let reader = old.running().shards().catalog_shard().store().export().unwrap();
        leader.consensus().partition_from(&[]);
        cluster
            .wait_in("ap", "node 3 has dropped the shard", async || old.has_dropped(shard))
            .await;

        let waits_for_reader = |progress: &pb::RegionProgress| {
            assert!(!progress.finished, "{progress:?}");
            matches!(&progress.waits_for[..], [only] if only.starts_with("node 3: a backup"))
        };
        world.wait_for_progress(("us", "ap"), NAME, waits_for_reader).await;
        let left = files();
        assert!(left.iter().all(|it| it.starts_with(&old.config.data_dir)), "{left:?}");
        assert!(left.iter().any(|it| it.extension().is_some_and(|it| it == "blob")), "{left:?}");
        drop(reader);
        world.wait_finished(NAME).await;
        assert!(files().is_empty(), "{:?}", files());

        cluster.begin_move(shard, new, 3).await;
        cluster
            .wait_in("ap", "the shard has moved back", async || {
                let status = world.status("us", NAME).await.unwrap();
                assert!(status.finished, "{status:?}");
                cluster.nodes[new].has_dropped(shard)
            })
            .await;
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn all_nodes_agree_on_the_usage_of_a_quota_whose_keys_have_one_hash_tag() {
        let mut cluster = Cluster::start_in_zones(&[""; 3], 4, fixed_leaders).await;
        let new = cluster.join_without_replicas("us").await;
        cluster.wait_for_newest_level().await;
        let (hot, cold) = (cluster.data_shards()[0], cluster.data_shards()[1]);
        let tag = cluster.keys_in(hot, "tag", 1).remove(0);
        let key = |number: u32| format!("{{{tag}}}{number}");
        assert_eq!(shard_of_key(key(0).as_bytes(), 4), hot);
        cluster
            .command("us", "ctl namespace create orders --rule lww --quota-keys 40")
            .await
            .succeeds();
        let client = cluster.client("us").await;
        cluster.command("us", "ctl namespace status orders --wait").await.succeeds();
        let keys = client.namespace(NAME);
        for number in 0..10 {
            keys.put(key(number), "v").await.unwrap();
        }
        wait_for_usage(&cluster, 10, 40).await;

        // One leader has all keys in half of the shards, and the other has none.
        cluster.move_replica(hot, 0, new).await;
        cluster.make_leader_of(hot, new).await;
        cluster.make_leader_of(cold, 0).await;
        for number in 10..40 {
            keys.put(key(number), "v").await.unwrap();
        }
        wait_for_usage(&cluster, 40, 40).await;
        let elsewhere = cluster.keys_in(cold, "other", 1).remove(0);
        for key in [key(40), elsewhere.clone()] {
            let error = keys.put(key, "v").await.unwrap_err();
            assert_reason(&error, "QUOTA_EXCEEDED");
        }
        keys.delete(key(0)).await.unwrap();
        wait_for_usage(&cluster, 39, 40).await;
        keys.put(elsewhere, "v").await.unwrap();
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_dump_names_the_shards_that_a_directory_lacks_and_the_parts_add_up() {
        let mut cluster = Cluster::start_in_zones(&[""], 2, one_replica).await;
        let new = cluster.join_without_replicas("us").await;
        let (kept, moved) = (cluster.catalog_shard(), cluster.data_shards()[0]);
        let keys = cluster.client("us").await.namespace("default");
        for key in [kept, moved].into_iter().flat_map(|shard| cluster.keys_in(shard, "key", 3)) {
            keys.put(key, "v").await.unwrap();
        }
        cluster.move_replica(moved, 0, new).await;
        cluster.wait_for_placement("us").await;
        let whole = cluster.command("us", "dump").await.succeeds();
        for node in &mut cluster.nodes {
            node.stop().await;
        }
        let dump = |index: usize, flags: &str| {
            tombolo(&format!("dump {flags} --data-dir")).arg(&cluster.nodes[index].config.data_dir)
        };

        let problem =
            format!("lacks shard {moved} (on node 2); dump what it has with --shards {kept},");
        dump(0, "-").await.fails(2, &problem);
        dump(0, &format!("--shards {kept},{moved}")).await.fails(2, &problem);
        dump(new, "--shards 9").await.fails(2, "lacks shard 9");
        let parts = dump(0, &format!("--shards {kept}")).await.succeeds()
            + &dump(new, &format!("--shards {moved}")).await.succeeds();
        assert_eq!(parts.lines().count(), 6);
        assert_eq!(BTreeSet::from_iter(parts.lines()), whole.lines().collect());
        assert_eq!(dump(new, "-").await.succeeds(), whole);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_replica_that_has_moved_away_is_dumped_only_by_number_and_with_a_warning() {
        let mut cluster = Cluster::start_in_zones(&[""], 2, one_replica).await;
        let new = cluster.join_without_replicas("us").await;
        let (kept, moved) = (cluster.catalog_shard(), cluster.data_shards()[0]);
        let key = cluster.keys_in(moved, "key", 1).remove(0);
        cluster.client("us").await.namespace("default").put(&key, "v").await.unwrap();
        let node = cluster.nodes[0].running();
        node.supervisor().suspend_drops_before(Some(DropStep::DeleteData));
        cluster.begin_move(moved, 0, new).await;
        wait_until("the replica is closed", async || node.supervisor().suspended_drops() == 1)
            .await;
        cluster.nodes[0].stop().await;
        let dump = || tombolo("dump --data-dir").arg(&cluster.nodes[0].config.data_dir);

        dump().await.fails(2, &format!("(on node 2); dump what it has with --shards {kept}, and"));
        let named = dump().words(&format!("--shards {moved}")).await;
        named.fails(1, &format!("shard {moved} may lack writes"));
        assert!(named.out.contains(&key), "{named:?}");
        cluster.stop().await;
    }
}
