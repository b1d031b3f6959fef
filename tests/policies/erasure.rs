//! Erasing: the data leaves every file of every node, and the status proves it.

use std::{collections::BTreeSet, path::PathBuf};

use tombolo::config::Config;
use tombolo_client::Client;
use tombolo_proto::v1::{self as pb, Membership};
use tombolo_testing::{
    TestNode, random_bytes, values, wait_for_membership, wait_for_namespace, wait_until,
    wait_until_equal,
    world::{World, held_by, held_by_all, marker},
};

/// Markers in keys, in small values, and in values that are stored in blob files.
#[derive(Default)]
struct Markers(Vec<String>);

impl Markers {
    /// Writes new markers. Each occurs in only one key or value, among bytes that cannot be compressed.
    async fn write(&mut self, client: &Client, namespace: &str) {
        let keys = client.namespace(namespace);
        for seed in 0..4 {
            let [key, deleted, small, large] = [(); 4].map(|()| marker());
            keys.put(key.clone(), small.clone()).await.unwrap();
            keys.put(deleted.clone(), "v").await.unwrap();
            keys.delete(deleted.clone()).await.unwrap();
            let blob = [random_bytes(seed, 6000), large.clone().into_bytes()].concat();
            keys.put(marker(), blob).await.unwrap();
            self.0.extend([key, deleted, small, large]);
        }
    }

    /// The files of a region that have a marker. Table files omit the start that a key shares with the
    /// one before.
    fn files(&self, world: &World, region: &str) -> BTreeSet<PathBuf> {
        let ends: Vec<_> = self.0.iter().map(|marker| &marker[6..]).collect();
        world.files_with_any(region, &ends).into_iter().collect()
    }

    /// Checks that the search finds markers in each kind of file of a node that has flushed them.
    fn assert_found_in(&self, world: &World, node: &Config) {
        let files = self.files(world, &node.region);
        for kind in ["sst", "blob", "log"] {
            let is_kind = |path: &PathBuf| path.extension().is_some_and(|it| it == kind);
            let found = files.iter().any(|path| path.starts_with(&node.data_dir) && is_kind(path));
            assert!(found, "no .{kind} file of node {} among {files:?}", node.node_id);
        }
    }

    fn assert_gone(&self, world: &World, region: &str) {
        assert_eq!(self.files(world, region), BTreeSet::new());
    }
}

fn node<'a>(world: &'a mut World, region: &str, id: u64) -> &'a mut TestNode {
    let mut nodes = world.cluster.nodes.iter_mut();
    nodes.find(|it| it.config.region == region && it.config.node_id == id).unwrap()
}

/// Stopping flushes the store.
async fn restart(world: &mut World, region: &str, id: u64) {
    node(world, region, id).stop().await;
    node(world, region, id).start().await;
    world.cluster.wait_ready().await;
}

fn erased_nodes(progress: &pb::RegionProgress) -> Vec<u64> {
    progress.nodes.iter().filter(|it| it.erased).map(|it| it.node_id).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_purge_waits_for_an_old_snapshot_continues_after_a_restart_and_follows_each_erasure() {
    let mut world = World::start_with(&[("us", 1), ("ap", 1)], |_| {}).await;
    world.create("orders", pb::Rule::Lww, held_by_all()).await;
    let mut markers = Markers::default();
    markers.write(&world.client("ap"), "orders").await;
    let groups = node(&mut world, "ap", 1).running().consensus().groups();
    let snapshot = groups[0].store().export().unwrap();
    drop(groups);

    world.update("orders", held_by(&["us"])).await.unwrap();
    let is_blocked = |progress: &pb::RegionProgress| {
        progress.nodes.iter().flat_map(|it| &it.blockers).any(|it| it.contains("a backup"))
    };
    let progress = world.wait_for_progress(("us", "ap"), "orders", is_blocked).await;
    assert!(!progress.finished && erased_nodes(&progress).is_empty(), "{progress:?}");
    // The snapshot must outlast the purge, but not the store.
    let ap = node(&mut world, "ap", 1);
    let audit = ap.config.data_dir.join("audit");
    let stopping = ap.stop();
    let release = async {
        wait_until("the node has ended its tasks", async || {
            let mut last = String::new();
            tombolo_audit::read(&audit, |line| last = line.event.method.to_string()).unwrap();
            last == "NodeStopped"
        })
        .await;
        drop(snapshot);
    };
    tokio::join!(stopping, release);
    ap.start().await;
    world.wait_finished("orders").await;
    markers.assert_gone(&world, "ap");

    world.apply("orders", held_by(&["us", "ap"])).await;
    markers.write(&world.client("ap"), "orders").await;
    assert_eq!(values(&world.client("ap"), "orders").await.len(), 16);
    assert!(!markers.files(&world, "ap").is_empty());
    world.apply("orders", held_by(&["us"])).await;
    markers.assert_gone(&world, "ap");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_under_review_hold_the_proof_until_they_are_dismissed() {
    let world = World::start_with(&[("us", 1), ("ap", 1)], |_| {}).await;
    world.create("orders", pb::Rule::Lww, held_by_all()).await;
    let (us, ap, mut markers) = (world.client("us"), world.client("ap"), Markers::default());
    world.cut_off("ap");
    markers.write(&ap, "orders").await;
    us.admin().fence_region("ap").await.unwrap();
    world.apply("orders", held_by(&["us"])).await;
    world.heal();
    wait_for_membership(&ap, "ap", Membership::Fenced).await;
    us.admin().add_region("ap", 0, vec![]).await.unwrap();
    wait_for_membership(&us, "ap", Membership::Active).await;

    let only_reviews = |progress: &pb::RegionProgress| {
        let blockers: Vec<_> = progress.nodes.iter().flat_map(|it| &it.blockers).collect();
        matches!(blockers[..], [blocker] if blocker.contains("ctl region review"))
    };
    let progress = world.wait_for_progress(("us", "ap"), "orders", only_reviews).await;
    assert!(!progress.finished && erased_nodes(&progress).is_empty(), "{progress:?}");
    assert!(!markers.files(&world, "ap").is_empty());

    let reviews = ap.admin().list_reviews(Some("orders"), 0).await.unwrap().reviews;
    assert_eq!(reviews.len(), 12);
    ap.admin().dismiss_reviews("orders", reviews).await.unwrap();
    world.wait_for_progress(("us", "ap"), "orders", |it| it.finished).await;
    markers.assert_gone(&world, "ap");
    world.stop().await;
}

/// A namespace is deleted and its name is used again, while a region is cut off and writes.
/// The old data leaves every disk, and none of it enters the new namespace.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_namespace_leaves_every_disk_and_does_not_enter_its_successor() {
    let mut world = World::start().await;
    let (us, ap, mut markers) = (world.client("us"), world.client("ap"), Markers::default());
    world.create("with-policy", pb::Rule::Lww, held_by_all()).await;
    us.admin().create_namespace("plain", pb::Rule::Lww).await.unwrap();
    let names = ["with-policy", "plain"];
    for name in names {
        markers.write(&us, name).await;
        for region in ["eu", "ap"] {
            wait_until_equal(&world.client("us"), &world.client(region), name).await;
        }
    }
    restart(&mut world, "eu", 1).await;
    let eu = node(&mut world, "eu", 1).config.clone();
    markers.assert_found_in(&world, &eu);

    world.cut_off("ap");
    for name in names {
        us.admin().delete_namespace(name, None).await.unwrap();
        us.admin().create_namespace(name, pb::Rule::Lww).await.unwrap();
        us.namespace(name).put("new", "v").await.unwrap();
        markers.write(&ap, name).await;
    }
    world.heal();

    for region in ["us", "eu", "ap"] {
        wait_until(&format!("the old data has left {region}"), async || {
            // A search reads every file.
            tokio::time::sleep(std::time::Duration::from_millis(500)).await;
            markers.files(&world, region).is_empty()
        })
        .await;
    }
    for name in names {
        wait_for_namespace(&ap, name).await;
        ap.namespace(name).put("newer", "v").ack_regions(2).await.unwrap();
        for region in ["eu", "ap"] {
            wait_until_equal(&world.client("us"), &world.client(region), name).await;
        }
        let keys: Vec<_> = values(&us, name).await.into_iter().map(|(key, _)| key).collect();
        assert_eq!(keys, [&b"new"[..], b"newer"]);
    }
    for region in ["us", "eu", "ap"] {
        markers.assert_gone(&world, region);
    }
    world.stop().await;
}

/// Keys also pass through the audit log, the results of requests and the ledger, and in a namespace without
/// data only through the Raft log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deletion_has_a_proof_that_waits_for_every_region_and_outlasts_the_reuse_of_its_name() {
    let world = World::start_with(&[("us", 1), ("ap", 1)], |config| {
        config.audit.data_namespaces = vec!["orders".to_owned(), "empty".to_owned()];
    })
    .await;
    let (us, ap, mut markers) = (world.client("us"), world.client("ap"), Markers::default());
    world.create("orders", pb::Rule::Lww, held_by_all()).await;
    let id = format!("#{}", us.admin().get_namespace("orders").await.unwrap().id);
    markers.0.push(marker());
    world.cut_off("ap");
    for client in [&us, &ap] {
        client.namespace("orders").put(&markers.0[0], marker()).await.unwrap();
        markers.write(client, "orders").await;
    }
    world.heal();
    wait_until_equal(&us, &ap, "orders").await;

    world.cut_off("ap");
    us.admin().delete_namespace("orders", None).await.unwrap();
    assert!(!world.status("us", "orders").await.unwrap().finished);
    let own = world.wait_for_progress(("us", "us"), "orders", |it| it.finished).await;
    assert_eq!(erased_nodes(&own), [1]);
    markers.assert_gone(&world, "us");
    let wait = world.cluster.command("us", "ctl namespace status orders --wait --timeout 2s");
    wait.await.fails(6, "`ap` to report the deletion");
    us.admin().create_namespace("orders", pb::Rule::Lww).await.unwrap();
    let unconfirmed = async || world.status("us", "orders").await.unwrap().not_confirmed.concat();
    assert!(unconfirmed().await.contains(&id));
    world.heal();
    world.wait_finished(&id).await;
    markers.assert_gone(&world, "ap");
    assert_eq!(unconfirmed().await, "");

    us.admin().create_namespace("empty", pb::Rule::Lww).await.unwrap();
    let dot = us.namespace("default").put("k", "v").await.unwrap().dot;
    let (keys, key) = (us.namespace("empty"), &markers.0[0]);
    assert!(keys.commit().check_dot(key, dot).put(key, "v").await.unwrap().results.is_empty());
    assert!(!markers.files(&world, "us").is_empty());
    let ap = world.client("ap").admin();
    wait_until("ap knows the namespace", async || ap.get_namespace("empty").await.is_ok()).await;
    let delete = world.cluster.command("ap", "ctl namespace delete empty --wait -o table");
    assert_eq!(delete.await.succeeds().matches("erased on node 1").count(), 2);
    markers.assert_gone(&world, "us");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_sums_in_results_of_requests_are_erased_and_those_of_other_namespaces_stay() {
    let mut world = World::start_with(&[("us", 3)], |_| {}).await;
    world.cluster.wait_for_newest_level().await;
    let us = world.client("us");
    // A result has a sum as these eight bytes.
    let [erased, kept] = [(); 2].map(|()| marker()[..8].to_owned());
    let sum = |text: &str| i64::from_le_bytes(text.as_bytes().try_into().unwrap());
    let requests = [(); 2].map(|()| us.next_request_id());
    for (name, text, request) in [("debts", &erased, requests[0]), ("likes", &kept, requests[1])] {
        world.create(name, pb::Rule::Counter, held_by_all()).await;
        us.namespace(name).add("k", sum(text)).request_id(request).await.unwrap();
    }
    restart(&mut world, "us", 1).await;
    world.cluster.command("us", "ctl namespace delete debts --wait").await.succeeds();
    assert_eq!(world.files_with("us", &erased), Vec::<PathBuf>::new());
    assert!(!world.files_with("us", &kept).is_empty());
    let repeated = us.namespace("likes").add("k", sum(&kept)).request_id(requests[1]).await;
    assert_eq!(repeated.unwrap().sum, Some(sum(&kept)));
    // With a stored result, this id would be refused.
    us.namespace("likes").add("k", 1).request_id(requests[0]).await.unwrap();
    world.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_catalog_keeps_the_last_32_complete_proofs() {
        let world = World::start_with(&[("us", 1)], |_| {}).await;
        world.cluster.wait_for_newest_level().await;
        let admin = world.client("us").admin();
        for numbers in [0..33, 33..34] {
            let names: Vec<_> = numbers.map(|number| format!("n{number}")).collect();
            for name in &names {
                admin.create_namespace(name, pb::Rule::Lww).await.unwrap();
                admin.delete_namespace(name, None).await.unwrap();
            }
            for name in &names {
                world.wait_finished(name).await;
            }
        }
        assert_eq!(world.status("us", "n0").await.unwrap_err().code(), tonic::Code::NotFound);
        assert!(world.status("us", "n1").await.unwrap().finished);
        world.stop().await;
    }

    /// A node is down during the erasure. The proof waits for it, and afterwards no file of any
    /// node contains a marker. Other namespaces keep their data, also after a restart.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_proof_waits_for_a_node_that_is_down_and_then_no_file_has_the_data() {
        let mut world = World::start_with(&[("us", 1), ("ap", 3)], |_| {}).await;
        world.create("orders", pb::Rule::Lww, held_by_all()).await;
        let (mut erased, mut kept) = (Markers::default(), Markers::default());
        erased.write(&world.client("us"), "orders").await;
        kept.write(&world.client("us"), "default").await;
        for namespace in ["orders", "default"] {
            wait_until_equal(&world.client("us"), &world.client("ap"), namespace).await;
        }
        erased.write(&world.client("ap"), "orders").await;
        for id in 1..=3 {
            restart(&mut world, "ap", id).await;
            let config = node(&mut world, "ap", id).config.clone();
            erased.assert_found_in(&world, &config);
        }

        node(&mut world, "ap", 3).stop().await;
        world.update("orders", held_by(&["us"])).await.unwrap();
        let two = |progress: &pb::RegionProgress| erased_nodes(progress) == [1, 2];
        let progress = world.wait_for_progress(("us", "ap"), "orders", two).await;
        assert!(!progress.finished && progress.nodes.len() == 3, "{progress:?}");
        let down = node(&mut world, "ap", 3).config.clone();
        erased.assert_found_in(&world, &down);
        let files = erased.files(&world, "ap");
        assert!(files.iter().all(|path| path.starts_with(&down.data_dir)), "{files:?}");

        node(&mut world, "ap", 3).start().await;
        world.wait_finished("orders").await;
        erased.assert_gone(&world, "ap");
        let proof = world.wait_for_progress(("us", "ap"), "orders", |it| it.finished).await.nodes;
        assert_eq!(proof.len(), 3);
        assert!(proof.iter().all(|it| it.erased && it.erase_time.is_some()), "{proof:?}");
        assert!(proof.iter().all(|it| it.freed_bytes > 0), "{proof:?}");
        assert_eq!(values(&world.client("us"), "orders").await.len(), 16);

        kept.write(&world.client("ap"), "default").await;
        for id in 1..=3 {
            restart(&mut world, "ap", id).await;
        }
        wait_until_equal(&world.client("us"), &world.client("ap"), "default").await;
        assert_eq!(values(&world.client("ap"), "default").await.len(), 16);
        erased.assert_gone(&world, "ap");
        let again = world.wait_for_progress(("us", "ap"), "orders", |_| true).await;
        assert_eq!(again.nodes, proof, "a restart does not repeat the purge");
        world.stop().await;
    }
}
