//! Regions that start from an old disk image, or with a catalog that is out of date.

use std::{path::PathBuf, time::Duration};

use tombolo_core::{ShardId, catalog::NEXT_ID_KEY, key_hash::shard_of_key};
use tombolo_proto::v1::{self as pb, Membership};
use tombolo_testing::{
    Certificates, Cluster, US_AND_EU, connect_with, create_user, grant, wait_for_membership,
    wait_until, wait_until_equal, with_cluster_key,
    world::{SHARDS, World, held_by, held_by_all, key_in, with_home},
};

const NAME: &str = "seats";
const REGRESSED: &str = "COUNTERS_WENT_BACK";

/// A key in the catalog's shard, and one in the other.
fn keys() -> [String; 2] {
    let catalog = shard_of_key(NEXT_ID_KEY, SHARDS);
    [catalog, ShardId(1 - catalog.0)].map(|shard| key_in(shard, "seat-"))
}

fn outcome<T>(result: tombolo_client::Result<T>) -> String {
    result.map_or_else(|it| it.reason().map_or(it.to_string(), str::to_owned), |_| "OK".to_owned())
}

/// Copies the disks of all nodes of eu.
async fn take_images(cluster: &mut Cluster) -> Vec<PathBuf> {
    let mut images = Vec::new();
    for node in cluster.nodes.iter_mut().filter(|it| it.config.region == "eu") {
        node.config.drain.timeout = Duration::from_millis(200);
        images.push(node.stop_and_back_up().await);
    }
    start_stopped(cluster).await;
    images
}

async fn start_from(cluster: &mut Cluster, images: &[PathBuf]) {
    for (node, image) in cluster.nodes.iter_mut().filter(|it| it.config.region == "eu").zip(images)
    {
        node.stop_and_restore(image).await;
    }
    start_stopped(cluster).await;
}

async fn start_stopped(cluster: &mut Cluster) {
    for node in cluster.nodes.iter_mut().filter(|it| it.node.is_none()) {
        node.start().await;
    }
    cluster.wait_ready().await;
}

/// Only the catalog's shard has lost writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_home_on_an_old_image_serves_no_shard_until_it_is_recovered() {
    let mut world = World::start_with(&[("us", 1), ("eu", 3)], |_| {}).await;
    world.create(NAME, pb::Rule::Lww, with_home(held_by_all(), "eu")).await;
    let images = take_images(&mut world.cluster).await;
    world.apply(NAME, with_home(held_by_all(), "us")).await;
    start_from(&mut world.cluster, &images).await;

    let (us, eu) = (world.client("us"), world.cluster.client("eu").await);
    let assert_refuses = async || {
        for key in keys() {
            assert_eq!(outcome(eu.namespace(NAME).put(key.clone(), "eu").await), REGRESSED);
            assert_eq!(outcome(eu.namespace(NAME).get(key.clone()).await), REGRESSED);
            assert_eq!(outcome(eu.namespace("default").put(key, "eu").await), REGRESSED);
        }
    };
    assert_refuses().await;

    // It remembers that without its peer.
    world.cut_off("eu");
    take_images(&mut world.cluster).await;
    assert_refuses().await;

    world.heal();
    us.admin().recover_region("eu").await.unwrap();
    wait_for_membership(&us, "eu", Membership::Active).await;
    for key in keys() {
        us.namespace(NAME).put(key, "us").await.unwrap();
    }
    wait_until_equal(&us, &eu, NAME).await;
    world.stop().await;
}

/// The recovery of us freezes the namespace under version 0, because ap does not know it. The first round begins
/// with that version only in us, and the second round with it in eu, too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_regions_recover_at_once_with_a_namespace_that_a_recovery_has_frozen() {
    let mut world = World::start_with(&[("us", 1), ("eu", 1), ("ap", 1)], |_| {}).await;
    let us = world.client("us");
    let ap = world.client("ap");
    for round in 0..2 {
        let images = take_images(&mut world.cluster).await;
        let eu = world.cluster.client("eu").await;
        eu.namespace("default").put("lost", "v").ack_regions(2).await.unwrap();
        start_from(&mut world.cluster, &images).await;
        wait_for_membership(&ap, "eu", Membership::Regressed).await;

        world.cut_off("ap");
        if round == 0 {
            us.admin().create_namespace(NAME, pb::Rule::Lww).await.unwrap();
            for key in keys() {
                us.namespace(NAME).put(key, "kept").await.unwrap();
            }
        }
        for region in ["us", "eu"] {
            ap.admin().recover_region(region).await.unwrap();
        }
        world.cluster.nodes[2].wait_for_passes("membership", 1).await;
        world.heal();

        for region in ["us", "eu"] {
            wait_for_membership(&ap, region, Membership::Active).await;
            let seats = world.cluster.client(region).await.namespace(NAME);
            for key in keys() {
                wait_until("it is served", async || seats.get(key.clone()).await.is_ok()).await;
                assert_eq!(seats.get(key).await.unwrap().value().unwrap(), "kept");
            }
        }
        world.wait_finished(NAME).await;
    }
    world.stop().await;
}

/// Nothing is lost, so it has not regressed. The catalog arrives a round trip after the handshake.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_home_that_was_replaced_while_it_was_down_learns_that_before_it_writes() {
    let mut world = World::start_with(&US_AND_EU, |_| {}).await;
    let mut policy = with_home(held_by_all(), "eu");
    policy.writes.as_mut().unwrap().set_elsewhere(pb::Elsewhere::Refuse);
    world.create(NAME, pb::Rule::Lww, policy).await;
    world.cluster.node("eu").stop().await;
    world.fail_over("us", NAME).await;
    world.network.set_latency("us", "eu", Duration::from_millis(300)).unwrap();

    let eu = world.cluster.start_region("eu").await;
    for key in keys() {
        assert_eq!(outcome(eu.namespace(NAME).put(key, "eu").await), "NOT_HOME");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_erasure_and_the_acknowledgements_of_a_regressed_region_no_longer_count() {
    let mut world = World::start_with(&US_AND_EU, |_| {}).await;
    let us = world.client("us");
    world.create(NAME, pb::Rule::Lww, held_by(&["us", "eu"])).await;
    us.namespace(NAME).put("k", "v").ack_regions(1).await.unwrap();
    let images = take_images(&mut world.cluster).await;
    world.apply(NAME, held_by(&["us"])).await;
    us.namespace("default").put("only-here", "v").ack_regions(1).await.unwrap();
    start_from(&mut world.cluster, &images).await;

    let eu = world.cluster.client("eu").await;
    assert_eq!(outcome(eu.namespace(NAME).get("k").await), REGRESSED);
    wait_for_membership(&us, "eu", Membership::Regressed).await;
    wait_until("the write is at risk again", async || {
        let listed = us.admin().list_at_risk(Some("default"), 10).await.unwrap();
        format!("{listed:?}").contains("only-here")
    })
    .await;
    for viewer in ["us", "eu"] {
        let status = world.status(viewer, NAME).await.unwrap();
        let of_eu = status.regions.iter().find(|it| it.region == "eu").unwrap();
        assert!(!status.finished && of_eu.nodes.iter().all(|it| !it.erased), "{status:?}");
        assert!(of_eu.waits_for.concat().contains("region recover eu"), "{status:?}");
    }

    us.admin().recover_region("eu").await.unwrap();
    world.wait_finished(NAME).await;
    assert_eq!(outcome(eu.namespace(NAME).get("k").await), "NOT_HOLDER");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_image_revives_no_token_and_an_administrator_recovers_it() {
    let certificates = Certificates::new();
    let mut cluster = Cluster::start_configured(&US_AND_EU, SHARDS, |config| {
        certificates.protect(config);
        with_cluster_key(config);
    })
    .await;
    let (in_us, in_eu) = (cluster.addresses("us"), cluster.addresses("eu"));
    let us = connect_with(in_us, &certificates.security_of("us", "admin"), None).await.unwrap();
    let connect = async |user: &str, token: Option<&str>| {
        connect_with(in_eu.clone(), &certificates.security_of("eu", user), token).await
    };
    let read = async |token: Option<&str>| {
        connect("app", token).await?.namespace("default").get("k").await
    };
    let (id, secret) = create_user(&us, "app", vec![grant(pb::Verb::Read, "default", "")]).await;
    wait_until("eu knows the token", async || read(Some(&secret)).await.is_ok()).await;
    let images = take_images(&mut cluster).await;
    connect("admin", None).await.unwrap().admin().revoke_token(id).await.unwrap();
    wait_until("us knows the revocation", async || {
        us.admin().list_tokens(None).await.unwrap().iter().all(|it| it.disabled)
    })
    .await;
    start_from(&mut cluster, &images).await;

    assert_eq!(outcome(read(Some(&secret)).await), REGRESSED);
    assert_eq!(outcome(read(None).await), REGRESSED);
    wait_for_membership(&connect("admin", None).await.unwrap(), "eu", Membership::Regressed).await;
    us.admin().recover_region("eu").await.unwrap();
    wait_for_membership(&us, "eu", Membership::Active).await;
    assert_eq!(outcome(read(Some(&secret)).await), "UNAUTHENTICATED");
    assert_eq!(outcome(read(None).await), "OK");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_regressed_region_recovers_itself_after_it_has_fenced_all_others() {
    let mut world = World::start_with(&US_AND_EU, |_| {}).await;
    world.create(NAME, pb::Rule::Lww, with_home(held_by_all(), "eu")).await;
    let eu = world.client("eu");
    eu.namespace(NAME).put("kept", "v").await.unwrap();
    let images = take_images(&mut world.cluster).await;
    for key in keys() {
        eu.namespace(NAME).put(key, "lost").ack_regions(1).await.unwrap();
    }
    start_from(&mut world.cluster, &images).await;
    for key in keys() {
        assert_eq!(outcome(eu.namespace(NAME).put(key, "v").await), REGRESSED);
    }
    world.cluster.node("us").stop().await;

    let early = eu.admin().recover_region("eu").await.unwrap_err();
    assert!(early.to_string().contains("a region other than `eu`"), "{early}");
    eu.admin().fence_region("us").await.unwrap();
    eu.admin().recover_region("eu").await.unwrap();
    wait_for_membership(&eu, "eu", Membership::Active).await;
    wait_for_membership(&eu, "us", Membership::Fenced).await;
    for key in keys() {
        eu.namespace(NAME).put(key, "new").await.unwrap();
    }
    assert_eq!(eu.namespace(NAME).get("kept").await.unwrap().versions.len(), 1);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_holder_serves_only_after_it_has_its_lost_writes_back_from_a_leaver() {
    let mut world = World::start_with(&US_AND_EU, |_| {}).await;
    world.create(NAME, pb::Rule::Lww, with_home(held_by(&["us", "eu"]), "eu")).await;
    let (us, eu) = (world.client("us"), world.client("eu"));
    let images = take_images(&mut world.cluster).await;
    eu.namespace(NAME).put("sold", "v").ack_regions(1).await.unwrap();
    world.cluster.node("eu").stop().await;
    world.update(NAME, with_home(held_by(&["eu"]), "eu")).await.unwrap();
    start_from(&mut world.cluster, &images).await;
    wait_for_membership(&eu, "eu", Membership::Regressed).await;

    us.admin().recover_region("eu").await.unwrap();
    wait_until("eu serves the namespace", async || {
        let read = eu.namespace(NAME).get("sold").await;
        read.map(|it| assert_eq!(it.versions.len(), 1)).is_ok()
    })
    .await;
    world.wait_finished(NAME).await;
    world.stop().await;
}

/// Moves the home away, starts eu from the images, and checks that it notices and can be recovered.
async fn assert_noticed(mut world: World, images: &[PathBuf]) {
    world.apply(NAME, with_home(held_by_all(), "us")).await;
    let (us, eu) = (world.cluster.client("us").await, world.client("eu"));
    us.namespace("default").put("newer", "v").await.unwrap();
    start_from(&mut world.cluster, images).await;
    for key in keys() {
        assert_eq!(outcome(eu.namespace(NAME).put(key, "eu").await), REGRESSED);
    }
    eu.admin().resume_link("us").await.unwrap();
    us.admin().recover_region("eu").await.unwrap();
    wait_for_membership(&us, "eu", Membership::Active).await;
    assert_eq!(eu.namespace("default").get("newer").await.unwrap().versions.len(), 1);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_link_in_an_image_does_not_hide_its_age() {
    let mut world = World::start_with(&US_AND_EU, |_| {}).await;
    world.create(NAME, pb::Rule::Lww, with_home(held_by_all(), "eu")).await;
    world.client("eu").admin().pause_link("us").await.unwrap();
    let images = take_images(&mut world.cluster).await;
    world.cluster.client("eu").await.admin().resume_link("us").await.unwrap();
    assert_noticed(world, &images).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fence_in_an_image_does_not_hide_its_age() {
    let mut world = World::start_with(&US_AND_EU, |_| {}).await;
    world.create(NAME, pb::Rule::Lww, with_home(held_by_all(), "eu")).await;
    world.client("eu").admin().fence_region("us").await.unwrap();
    world.cluster.node("eu").wait_for_passes("membership", 1).await;
    let images = take_images(&mut world.cluster).await;
    let eu = world.cluster.client("eu").await;
    eu.admin().add_region("us", 0, vec![]).await.unwrap();
    wait_for_membership(&eu, "us", Membership::Active).await;
    world.wait_finished(NAME).await;
    assert_noticed(world, &images).await;
}
