//! Recovery commands that are repeated, or given in the wrong order.

use tombolo_client::proto::{Membership, Rule};
use tombolo_testing::{
    US_AND_EU, values, wait_for_membership, wait_until, wait_until_equal,
    world::{World, held_by_all, with_home},
};

use super::{US, incarnation, lose, request, write_in_each_shard};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_commands_change_nothing_until_the_region_restarts() {
    let mut world = World::start_with(&US_AND_EU, |_| {}).await;
    world.create("seats", Rule::Lww, with_home(held_by_all(), "eu")).await;
    let (us, eu) = (world.client(US), world.client("eu"));
    let run = async |world: &World, line: &str| {
        world.cluster.command(US, line).await.succeeds();
        incarnation(&us, "eu").await
    };
    let recover = "ctl region recover eu --wait --yes";
    for (line, expected) in [
        (recover, 3),
        ("ctl namespace failover seats --wait", 3),
        ("ctl region fence eu --yes", 3),
        ("ctl region add eu --wait", 5),
        (recover, 5),
    ] {
        assert_eq!([run(&world, line).await, run(&world, line).await], [expected; 2], "{line}");
    }
    write_in_each_shard(&us, "seats", "us").await;
    write_in_each_shard(&eu, "default", "eu").await;
    assert_eq!(run(&world, "ctl region recover eu --wait --force --yes").await, 7);

    // It may now run on images, and have lost writes of which no other region knows.
    world.cluster.node("eu").stop().await;
    world.cluster.start_region("eu").await;
    assert_eq!(run(&world, recover).await, 9);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_that_is_recovered_before_its_shards_keeps_all_writes() {
    let regions = [(US, 5), ("eu", 1)];
    let mut world = World::start_with(&regions, |config| config.placement.replicas = Some(3)).await;
    world.cluster.wait_for_placement(US).await;
    world.cut_off("eu");
    write_in_each_shard(&world.client(US), "default", "unreplicated").await;
    let shard = world.cluster.data_shards()[0];
    let hosts = world.cluster.hosts(US, shard);
    let lost = [1, 2].map(|host| world.cluster.nodes[hosts[host]].id().0);
    lose(&mut world.cluster, &hosts[1..]).await;
    let (us, eu) = (world.cluster.client(US).await, world.client("eu"));
    let early = world.cluster.command("eu", "ctl region recover us --wait --timeout 10s").await;
    assert!(!early.is_success());
    world.heal();
    wait_until("the link names the remedy", async || {
        world.cluster.command(US, "ctl link list -o json").await.text().contains("shards recover")
    })
    .await;

    us.admin().recover_shards(request(&lost)).await.unwrap();
    world.cluster.command("eu", "ctl region recover us --wait --timeout 2m").await.succeeds();
    write_in_each_shard(&us, "default", "after").await;
    let kept = values(&us, "default").await;
    let reviews = us.admin().list_reviews(None, 0).await.unwrap().reviews;
    assert_eq!(kept.len(), 4, "incarnation {}, {kept:?}, {reviews:?}", incarnation(&us, US).await);
    wait_until_equal(&us, &eu, "default").await;
    world.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_region_without_disks_is_recovered_while_another_recovery_waits_for_it() {
        let mut world = World::start().await;
        world.cluster.wait_for_newest_level().await;
        let node = world.cluster.node("ap");
        node.stop().await;
        std::fs::remove_dir_all(&node.config.data_dir).unwrap();
        node.config.join = true;
        world.cluster.start_region("ap").await;
        world.cluster.command(US, "ctl region recover eu --yes").await.succeeds();
        for region in ["ap", "eu"] {
            world
                .cluster
                .command(US, &format!("ctl region recover {region} --wait"))
                .await
                .succeeds();
            write_in_each_shard(&world.cluster.client(region).await, "default", region).await;
        }
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_shards_of_a_fenced_region_are_recovered_before_it_is_added() {
        let mut world = World::start_with(&[(US, 3), ("eu", 1)], |_| {}).await;
        world.cluster.wait_for_placement(US).await;
        world.client("eu").admin().fence_region(US).await.unwrap();
        wait_for_membership(&world.client(US), US, Membership::Fenced).await;
        lose(&mut world.cluster, &[1, 2]).await;
        let us = world.cluster.client(US).await;
        us.admin().recover_shards(request(&[2, 3])).await.unwrap();
        world.cluster.command("eu", "ctl region recover us").await.refuses("ctl region add");
        world.cluster.command("eu", "ctl region add us --wait --timeout 2m").await.succeeds();
        write_in_each_shard(&us, "default", "after").await;
        world.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_healthy_region_is_recovered_after_a_split() {
    let world = World::start_with(&[(US, 1), ("eu", 1)], |_| {}).await;
    for region in [US, "eu"] {
        world.cluster.command(region, "ctl shards split 4 --yes --wait").await.succeeds();
    }
    world.cluster.command(US, "ctl region recover eu --wait --timeout 1m --yes").await.succeeds();
    write_in_each_shard(&world.client("eu"), "default", "after").await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_healthy_region_that_is_recovered_after_the_loss_of_a_third_keeps_its_writes() {
    let mut world = World::start().await;
    world.create("seats", Rule::Lww, held_by_all()).await;
    let (us, eu) = (world.client(US).admin(), world.client("eu"));
    us.pause_link("eu").await.unwrap();
    world.cut_off(US);
    for name in ["default", "seats"] {
        world.client("ap").namespace(name).put("{a}ap", "v").ack_regions(1).await.unwrap();
        eu.namespace(name).put("{a}eu", "v").await.unwrap();
    }
    world.cluster.node("ap").stop().await;
    us.fence_region("ap").await.unwrap();
    us.recover_region("eu").await.unwrap();
    world.cluster.nodes[0].wait_for_passes("membership", 1).await;
    // So that the comparison, which needs further round trips, cannot follow before the next cut.
    world.network.set_latency(US, "eu", std::time::Duration::from_secs(1)).unwrap();
    world.heal();
    wait_until("eu has begun its recovery", async || {
        let shards = world.cluster.nodes[1].running().shards();
        shards.led().all(|shard| shard.own_member().incarnation == 3)
    })
    .await;
    // Another leader compares the namespace with a policy.
    world.cut_off(US);
    let shards = world.cluster.nodes[1].running().shards();
    let seats = shards.catalog().current().iter().find(|it| it.name == "seats").unwrap().id;
    assert!(
        shards.led().all(|shard| !shard.policies().stage_of(seats).takes_repairs()),
        "too late"
    );
    world.cluster.node("eu").stop().await;
    world.cluster.node("eu").start().await;
    world.heal();
    wait_for_membership(&eu, "eu", Membership::Active).await;
    for name in ["default", "seats"] {
        assert_eq!(values(&eu, name).await.len(), 2, "{name}");
    }
    world.stop().await;
}
