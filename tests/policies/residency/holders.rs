//! Holders are added and removed while clients write, and while regions are cut off.

use std::time::Duration;

use tombolo_core::ShardId;
use tombolo_proto::v1::{self as pb, NamespaceStage};
use tombolo_testing::{
    random_bytes, repeat_until, values, wait_until, wait_until_no_tombstones,
    world::{SHARDS, World, held_by, marker},
};

use super::{
    NAME, assert_never_reached, catalog_shard, count_marked, finish, key_in, links, put_marker,
    start_tapped, wait_for_marker, wait_until_verified,
};

const ALL: [&str; 3] = ["us", "eu", "ap"];

/// ap is added while keys are written and deleted, and its leader stops during the copy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_holder_copies_a_changing_namespace() {
    let mut world = World::start_with(&[("us", 1), ("eu", 1), ("ap", 3)], |config| {
        config.replication.repair_bytes_per_second = 200 << 10;
    })
    .await;
    world.create(NAME, pb::Rule::Lww, held_by(&["us", "eu"])).await;
    let [us, eu, ap] = ALL.map(|region| world.client(region));
    for number in 0..100 {
        us.namespace(NAME)
            .put(format!("old{number}"), random_bytes(number, 16 << 10))
            .await
            .unwrap();
    }
    wait_until_verified(&eu, "us").await;
    world.update(NAME, held_by(&ALL)).await.unwrap();
    let load = async {
        for number in 0..50 {
            eu.namespace(NAME).delete(format!("old{number}")).await.unwrap();
            us.namespace(NAME).put(format!("new{number}"), "v").await.unwrap();
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let crash = async {
        let find = async || {
            let is_copying =
                |it: &pb::Link| it.phase() == pb::LinkPhase::Seeding && it.repair.is_some();
            links(&ap).await.into_iter().find(is_copying).map(|link| link.node_id)
        };
        let leader = repeat_until("ap has begun to copy", find, Option::is_some).await;
        let mut nodes = world.cluster.nodes.iter_mut().filter(|it| it.config.region == "ap");
        nodes.nth(usize::try_from(leader.unwrap()).unwrap() - 1).unwrap().stop().await;
    };
    tokio::join!(load, crash);

    world.wait_finished(NAME).await;
    put_marker(&ap, NAME, "ap").await;
    wait_until_no_tombstones(&[&us, &eu, &ap]).await;
    for peer in ["us", "eu"] {
        wait_until_verified(&ap, peer).await;
    }
    assert_eq!(count_marked(&ap, NAME, "old").await, 50);
    assert_eq!(count_marked(&ap, NAME, "new").await, 50);
    finish(world).await;
}

/// ap writes while it is cut off and removed. It erases after the others have its writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leaver_hands_over_the_writes_that_it_made_while_cut_off() {
    let world = World::start().await;
    world.create(NAME, pb::Rule::Lww, held_by(&ALL)).await;
    world.cut_off("ap");
    world.update(NAME, held_by(&["us", "eu"])).await.unwrap();
    put_marker(&world.client("ap"), NAME, "late").await;
    assert!(!world.status("us", NAME).await.unwrap().finished);

    world.heal();
    world.wait_for_progress(("ap", "ap"), NAME, |it| it.stage() == NamespaceStage::Absent).await;
    world.cut_off("ap");
    for region in ["us", "eu"] {
        assert_eq!(count_marked(&world.client(region), NAME, "late").await, usize::from(SHARDS));
    }
    world.heal();
    world.wait_finished(NAME).await;
    assert!(links(&world.client("us")).await.iter().all(|link| link.peer_region == "eu"));
    finish(world).await;
}

/// Only us has recorded the removal of ap. Its write does not reach ap through eu.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_does_not_overtake_the_policy_under_which_it_was_made() {
    let (world, tap) = start_tapped().await;
    world.create(NAME, pb::Rule::Lww, held_by(&ALL)).await;
    let ([us, eu, ap], secret) = (ALL.map(|region| world.client(region)), marker());
    world.cut("us", "ap");
    put_marker(&us, NAME, "relayed").await;
    wait_for_marker(&ap, NAME, "relayed").await;

    tap.delay("eu", catalog_shard());
    world.update(NAME, held_by(&["us", "eu"])).await.unwrap();
    world.wait_for_progress(("us", "us"), NAME, |it| it.version == 2).await;
    put_marker(&us, NAME, &secret).await;
    wait_until("the write has reached eu", async || tap.has_delivered("eu", &secret)).await;
    let key = key_in(ShardId((catalog_shard().0 + 1) % SHARDS), "after");
    us.namespace("default").put(key, "v").await.unwrap();
    wait_until("eu relays later writes", async || !values(&ap, "default").await.is_empty()).await;
    assert_eq!(count_marked(&eu, NAME, &secret).await, 0, "eu has not recorded the version");

    tap.release();
    wait_for_marker(&eu, NAME, &secret).await;
    world.heal();
    world.wait_finished(NAME).await;
    assert_never_reached(&world, &tap, "ap", &secret);
    finish(world).await;
}

/// Removes ap while eu is down, and waits until ap waits only for eu.
async fn remove_ap_without_eu() -> (World, String) {
    let (mut world, text) = (World::start().await, marker());
    world.create(NAME, pb::Rule::Lww, held_by(&ALL)).await;
    world.cluster.node("eu").stop().await;
    put_marker(&world.client("ap"), NAME, &text).await;
    world.update(NAME, held_by(&["us", "eu"])).await.unwrap();
    let waits_for_eu = |it: &pb::RegionProgress| {
        let names = |region: &str| {
            it.waits_for
                .iter()
                .any(|it| it.split(|c: char| !c.is_alphanumeric()).any(|word| word == region))
        };
        it.stage() == NamespaceStage::Leaving && names("eu") && !names("us")
    };
    world.wait_for_progress(("us", "ap"), NAME, waits_for_eu).await;
    assert!(!world.files_with("ap", &text).is_empty());
    (world, text)
}

/// A leaver keeps its data until a holder that is down has returned.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leaver_waits_for_a_holder_that_is_down() {
    let (mut world, text) = remove_ap_without_eu().await;
    let eu = world.cluster.start_region("eu").await;
    world.wait_finished(NAME).await;
    wait_for_marker(&eu, NAME, &text).await;
    finish(world).await;
}

/// A leaver does not wait for a holder that is fenced.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leaver_erases_once_the_missing_holder_is_fenced() {
    let (world, text) = remove_ap_without_eu().await;
    world.client("us").admin().fence_region("eu").await.unwrap();
    world.wait_finished(NAME).await;
    wait_for_marker(&world.client("us"), NAME, &text).await;
    finish(world).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leaver_hands_over_the_writes_of_a_fenced_region() {
    let mut world = World::start_with(&super::ONE_NODE_EACH, |config| {
        config.replication.relay_after = Duration::from_secs(3600);
    })
    .await;
    world.create(NAME, pb::Rule::Lww, held_by(&ALL)).await;
    let us = world.client("us");
    world.cut("us", "eu");
    put_marker(&world.client("eu"), NAME, "of eu").await;
    wait_for_marker(&world.client("ap"), NAME, "of eu").await;
    world.cluster.node("eu").stop().await;
    us.admin().fence_region("eu").await.unwrap();
    assert_eq!(count_marked(&us, NAME, "of eu").await, 0);

    world.update(NAME, held_by(&["us", "eu"])).await.unwrap();
    wait_for_marker(&us, NAME, "of eu").await;
    finish(world).await;
}

/// ap is removed, erases, is added again and writes. Its numbers continue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_holder_returns_without_reusing_a_dot() {
    let mut world = World::start().await;
    world.create(NAME, pb::Rule::Lww, held_by(&ALL)).await;
    put_marker(&world.client("ap"), NAME, "first").await;
    world.apply(NAME, held_by(&["us", "eu"])).await;
    // New links compare the frontiers of both regions.
    world.cluster.node("ap").stop().await;
    let ap = world.cluster.start_region("ap").await;
    put_marker(&world.client("eu"), NAME, "meanwhile").await;
    world.apply(NAME, held_by(&ALL)).await;
    put_marker(&ap, NAME, "second").await;

    for client in [world.client("us"), world.client("eu"), ap.clone()] {
        for text in ["first", "meanwhile", "second"] {
            wait_for_marker(&client, NAME, text).await;
        }
    }
    wait_until_verified(&ap, "us").await;
    let own = ap.admin().get_region("ap").await.unwrap();
    assert_eq!((own.membership(), own.incarnation), (pb::Membership::Active, 1));
    finish(world).await;
}
