//! Regions join the cluster, return after a fence, or are recovered, while namespaces have policies.

use tombolo_client::Client;
use tombolo_proto::v1::{self as pb, Membership};
use tombolo_testing::{
    free_address, wait_for_membership, wait_until,
    world::{SHARDS, World, held_by, held_by_all, marker},
};

use super::{
    NAME, assert_never_reached, count_marked, finish, put_marker, start_tapped, wait_for_marker,
    wait_until_verified,
};

/// Fences a region, waits until it knows, and adds it again.
async fn readmit(world: &World, region: &str) {
    let us = world.client("us");
    us.admin().fence_region(region).await.unwrap();
    world.heal();
    wait_for_membership(&world.client(region), region, Membership::Fenced).await;
    us.admin().add_region(region, 0, vec![]).await.unwrap();
    wait_for_membership(&us, region, Membership::Active).await;
}

/// The keys that a region keeps for review.
async fn reviewed(client: &Client) -> Vec<String> {
    let reviews = client.admin().list_reviews(None, 0).await.unwrap().reviews;
    let of_namespace = reviews.iter().filter(|it| it.namespace == NAME);
    of_namespace.map(|it| String::from_utf8_lossy(&it.key).into_owned()).collect()
}

/// The only holder is fenced and added again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_holder_keeps_its_data_when_it_returns() {
    let (world, tap) = start_tapped().await;
    world.create(NAME, pb::Rule::Lww, held_by(&["eu"])).await;
    let (eu, secret) = (world.client("eu"), marker());
    put_marker(&eu, NAME, &secret).await;
    readmit(&world, "eu").await;

    wait_for_marker(&eu, NAME, &secret).await;
    put_marker(&eu, NAME, "afterwards").await;
    assert_eq!(reviewed(&eu).await, [""; 0]);
    for region in ["us", "ap"] {
        assert_never_reached(&world, &tap, region, &secret);
    }
    finish(world).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fenced_holder_returns_and_keeps_for_review_only_what_the_holders_lack() {
    let (world, tap) = start_tapped().await;
    world.create(NAME, pb::Rule::Lww, held_by(&["eu", "ap"])).await;
    let (eu, ap, secret) = (world.client("eu"), world.client("ap"), marker());
    put_marker(&ap, NAME, &secret).await;
    wait_for_marker(&eu, NAME, &secret).await;
    world.cut_off("ap");
    put_marker(&ap, NAME, "alone").await;
    put_marker(&eu, NAME, "meanwhile").await;
    world.client("us").admin().fence_region("ap").await.unwrap();
    wait_for_membership(&eu, "ap", Membership::Fenced).await;
    readmit(&world, "ap").await;

    wait_for_marker(&ap, NAME, "meanwhile").await;
    put_marker(&ap, NAME, "afterwards").await;
    wait_until_verified(&eu, "ap").await;
    assert_eq!(count_marked(&eu, NAME, "alone").await, 0);
    let keys = reviewed(&ap).await;
    assert!(
        keys.len() == usize::from(SHARDS) && keys.iter().all(|it| it.starts_with("alone")),
        "{keys:?}"
    );
    assert_never_reached(&world, &tap, "us", &secret);
    finish(world).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_that_lost_a_namespace_while_fenced_erases_it_when_it_returns() {
    let world = World::start().await;
    let (us, ap) = (world.client("us"), world.client("ap"));
    // It is fenced before the namespace has its first policy.
    world.create("other", pb::Rule::Lww, held_by_all()).await;
    us.admin().create_namespace(NAME, pb::Rule::Lww).await.unwrap();
    put_marker(&us, NAME, "shared").await;
    wait_for_marker(&ap, NAME, "shared").await;
    world.cut_off("ap");
    put_marker(&ap, NAME, "alone").await;
    us.admin().fence_region("ap").await.unwrap();
    world.apply(NAME, held_by(&["eu"])).await;
    readmit(&world, "ap").await;

    let is_absent = |it: &pb::RegionProgress| it.stage() == pb::NamespaceStage::Absent;
    world.wait_for_progress(("ap", "ap"), NAME, is_absent).await;
    wait_until("the writes are under review", async || {
        reviewed(&ap).await.len() >= usize::from(SHARDS)
    })
    .await;
    let keys = reviewed(&ap).await;
    assert!(keys.iter().all(|it| it.starts_with("alone")), "{keys:?}");
    let is_blocked = |it: &pb::RegionProgress| it.nodes.iter().any(|it| !it.blockers.is_empty());
    assert!(!world.wait_for_progress(("ap", "ap"), NAME, is_blocked).await.finished);
    finish(world).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovered_holder_keeps_the_writes_that_no_other_has() {
    let mut world = World::start().await;
    world.create(NAME, pb::Rule::Lww, held_by(&["eu", "ap"])).await;
    let (us, eu) = (world.client("us"), world.client("eu"));
    world.cut_off("ap");
    put_marker(&world.client("ap"), NAME, "alone").await;
    put_marker(&eu, NAME, "meanwhile").await;
    world.cluster.node("ap").stop().await;
    us.admin().recover_region("ap").await.unwrap();
    wait_for_membership(&eu, "ap", Membership::Recovering).await;
    world.heal();
    let ap = world.cluster.start_region("ap").await;
    wait_for_membership(&us, "ap", Membership::Active).await;

    wait_for_marker(&ap, NAME, "meanwhile").await;
    wait_for_marker(&eu, NAME, "alone").await;
    put_marker(&ap, NAME, "afterwards").await;
    wait_until_verified(&eu, "ap").await;
    assert_eq!(reviewed(&ap).await, [""; 0]);
    finish(world).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_that_joins_copies_only_what_it_holds() {
    let mut world = World::start_with(&[("us", 1), ("eu", 1)], |_| {}).await;
    let (us, secret) = (world.client("us"), marker());
    world.create(NAME, pb::Rule::Lww, held_by_all()).await;
    us.admin().create_namespace("plain", pb::Rule::Lww).await.unwrap();
    world.apply("default", held_by(&["us", "eu"])).await;
    for (namespace, text) in [("default", secret.as_str()), (NAME, "all"), ("plain", "plain")] {
        put_marker(&us, namespace, text).await;
    }

    let mut config = world.cluster.node("eu").config.clone();
    let (listen, link) = (&mut config.listen, free_address());
    (listen.client, listen.raft, listen.http) = (free_address(), free_address(), free_address());
    listen.link.clone_from(&link);
    let node = &mut config.nodes[0];
    (node.client, node.raft) = (listen.client.clone(), listen.raft.clone());
    (node.link, node.http) = (link.clone(), listen.http.clone());
    for region in &mut config.regions {
        region.link = vec![world.cluster.node(&region.name).config.listen.link.clone()];
    }
    let mut own = config.regions[0].clone();
    (own.name, own.number, own.link) = ("ap".to_owned(), 3, vec![link.clone()]);
    config.regions.push(own);
    (config.region, config.join) = ("ap".to_owned(), true);
    config.data_dir.set_file_name("ap-1");
    world.cluster.nodes.push(tombolo_testing::TestNode { config, node: None, starts_later: true });
    let ap = world.cluster.start_region("ap").await;
    us.admin().add_region("ap", 3, vec![link]).await.unwrap();
    wait_for_membership(&us, "ap", Membership::Active).await;

    wait_for_marker(&ap, NAME, "all").await;
    wait_for_marker(&ap, "plain", "plain").await;
    put_marker(&ap, NAME, "of ap").await;
    wait_for_marker(&us, NAME, "of ap").await;
    assert!(world.files_with("ap", &secret).is_empty());
    finish(world).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_namespace_that_is_deleted_during_a_fence_is_erased_after_the_return() {
    let world = World::start().await;
    let (us, secret) = (world.client("us"), marker());
    us.admin().create_namespace(NAME, pb::Rule::Lww).await.unwrap();
    put_marker(&us, NAME, &secret).await;
    wait_for_marker(&world.client("ap"), NAME, &secret).await;
    assert!(!world.files_with("ap", &secret).is_empty());
    world.cut_off("ap");
    us.admin().fence_region("ap").await.unwrap();
    us.admin().delete_namespace(NAME, None).await.unwrap();
    readmit(&world, "ap").await;

    // An operator deletes the copy from before the new incarnation.
    let is_copy = |path: &std::path::PathBuf| path.to_string_lossy().contains("before-incarnation");
    wait_until("only the copy has the data", async || {
        world.files_with("ap", &secret).iter().all(is_copy)
    })
    .await;
    finish(world).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_policy_can_be_changed_after_the_cluster_key_was_replaced() {
    let old = |config: &mut tombolo::config::Config| {
        config.cluster_key = Some("the first key of the cluster".into());
    };
    let mut world = World::start_with(&[("us", 1), ("eu", 1)], old).await;
    world.create(NAME, pb::Rule::Lww, held_by(&["us"])).await;
    put_marker(&world.client("us"), NAME, "before").await;
    for node in &mut world.cluster.nodes {
        node.stop().await;
        node.config.cluster_key = Some("the second key of the cluster".into());
        node.start().await;
    }
    world.cluster.wait_ready().await;

    let both = || held_by(&["us", "eu"]);
    wait_until("the policy is signed again", async || world.update(NAME, both()).await.is_ok())
        .await;
    wait_for_marker(&world.cluster.client("eu").await, NAME, "before").await;
    finish(world).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fenced_home_serves_a_namespace_again_whose_first_policy_was_given_up() {
    let world = World::start_with(&tombolo_testing::US_AND_EU, |_| {}).await;
    let (us, eu) = (world.client("us"), world.client("eu"));
    world.create("other", pb::Rule::Lww, held_by_all()).await;
    us.admin().create_namespace(NAME, pb::Rule::Lww).await.unwrap();
    put_marker(&us, NAME, "shared").await;
    wait_for_marker(&eu, NAME, "shared").await;
    world.cut_off("us");
    world.update(NAME, held_by(&["us", "eu"])).await.unwrap();
    put_marker(&us, NAME, "alone").await;
    eu.admin().fence_region("us").await.unwrap();
    world.cluster.nodes[1].wait_for_passes("membership", 1).await;
    world.heal();
    eu.admin().add_region("us", 0, vec![]).await.unwrap();
    wait_for_membership(&eu, "us", Membership::Active).await;

    wait_for_marker(&us, NAME, "shared").await;
    assert_eq!(reviewed(&us).await.len(), usize::from(SHARDS));
    put_marker(&us, NAME, "later").await;
    wait_for_marker(&eu, NAME, "later").await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_regressed_regions_are_recovered_without_a_fence() {
    let mut world = World::start().await;
    world.cluster.wait_for_newest_level().await;
    let (us, mut images) = (world.client("us"), Vec::new());
    for region in ["eu", "ap"] {
        images.push((region, world.cluster.node(region).stop_and_back_up().await));
        put_marker(&world.cluster.start_region(region).await, "default", region).await;
        wait_for_marker(&us, "default", region).await;
    }
    for (region, image) in images {
        world.cluster.node(region).stop_and_restore(&image).await;
        world.cluster.start_region(region).await;
        wait_for_membership(&us, region, Membership::Regressed).await;
    }
    us.admin().recover_region("eu").await.unwrap();
    us.admin().recover_region("ap").await.unwrap();
    for region in ["eu", "ap"] {
        wait_for_membership(&us, region, Membership::Active).await;
        wait_for_marker(&world.client(region), "default", region).await;
    }
    world.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn two_regions_that_are_recovered_at_once_copy_from_each_other() {
        let names = ["us", "eu", "ap", "sa"];
        let world = World::start_with(&names.map(|it| (it, 1)), |_| {}).await;
        world.create(NAME, pb::Rule::Lww, held_by_all()).await;
        for (decider, region) in [("us", "ap"), ("eu", "sa")] {
            world.cut_off(decider);
            world.cut_off(region);
            put_marker(&world.client(region), "default", region).await;
            put_marker(&world.client(region), NAME, region).await;
            world.client(decider).admin().recover_region(region).await.unwrap();
        }
        world.heal();
        world.cut("ap", "sa");
        for region in ["ap", "sa"] {
            wait_for_membership(&world.client(region), region, Membership::Recovering).await;
        }

        world.heal();
        for region in ["ap", "sa"] {
            wait_for_membership(&world.client(region), region, Membership::Active).await;
            for viewer in names {
                wait_for_marker(&world.client(viewer), "default", region).await;
                wait_for_marker(&world.client(viewer), NAME, region).await;
            }
        }
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_recovery_ends_when_the_region_that_it_waits_for_is_fenced() {
        let mut world = World::start().await;
        let (us, eu) = (world.client("us"), world.client("eu"));
        world.cut_off("ap");
        us.admin().recover_region("eu").await.unwrap();
        wait_for_membership(&eu, "eu", Membership::Recovering).await;
        // It has copied all that us has.
        world.cluster.node("eu").wait_for_passes("membership", 4).await;
        us.admin().fence_region("ap").await.unwrap();
        wait_for_membership(&us, "eu", Membership::Active).await;
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_status_names_the_remedy_for_a_holder_whose_earlier_writes_are_lost() {
        let mut world = World::start_with(&tombolo_testing::US_AND_EU, |_| {}).await;
        let (us, eu) = (world.client("us"), world.client("eu"));
        world.create(NAME, pb::Rule::Lww, held_by(&["us", "eu"])).await;
        let image = world.cluster.node("eu").stop_and_back_up().await;
        world.cluster.start_region("eu").await;
        put_marker(&us, NAME, "lost").await;
        world.apply(NAME, held_by(&["eu"])).await;
        world.cluster.node("eu").stop_and_restore(&image).await;
        world.cluster.start_region("eu").await;
        us.admin().recover_region("eu").await.unwrap();
        wait_for_membership(&us, "eu", Membership::Active).await;
        world.wait_finished(NAME).await;

        world.update(NAME, held_by(&["us", "eu"])).await.unwrap();
        wait_until("the status names the remedy", async || {
            world.cluster.command("us", "ctl status").await.text().contains("ctl region recover us")
        })
        .await;
        eu.admin().recover_region("us").await.unwrap();
        wait_for_membership(&eu, "us", Membership::Active).await;
        put_marker(&us, NAME, "later").await;
        wait_for_marker(&eu, NAME, "later").await;
        world.stop().await;
    }
}
