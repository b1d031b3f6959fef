//! Cancelling a split, in one region while another may be sealing.

use tombolo_client::proto::Membership;
use tombolo_core::ShardId;
use tombolo_testing::{
    Cluster, Outcome, SplitStep, TIMEOUT, TestNode, US_AND_EU, tombolo, wait_for_membership,
    wait_until, world::World,
};

use crate::api::activity::events;

async fn split(cluster: &Cluster, region: &str, arguments: &str) -> Outcome {
    cluster.command(region, &format!("ctl shards split {arguments} -o table")).await
}

fn has_copy(node: &TestNode) -> bool {
    node.running().shards().local_replicas().any(|it| it.store().preparation().is_some())
}

async fn verify(cluster: &Cluster) {
    let [us, eu] = ["us", "eu"].map(|it| cluster.addresses(it).remove(0));
    tombolo(&format!("ctl verify {us} {eu}")).await.succeeds();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_split_leaves_nothing_behind_and_another_can_follow() {
    let mut cluster = Cluster::start(&[("us", 3), ("eu", 1)], 1).await;
    cluster.wait_for_newest_level().await;
    let us = cluster.client("us").await;
    us.namespace("default").put("early", "1").await.unwrap();
    split(&cluster, "us", "--cancel").await.shows("no split is running: every region has 1 shard");
    cluster.suspend_splits_before("eu", Some(SplitStep::Prepare));
    let mut waiting = cluster.command("us", "ctl shards split 8 --yes --wait -o table").spawn();
    waiting.wait_for_output("us: region eu has not prepared shard 0").await;
    assert!(cluster.nodes[..3].iter().all(has_copy));

    split(&cluster, "eu", "--cancel --wait").await.shows("cancelled: every region has 1 shard");
    waiting.end().await.fails(1, "the split was cancelled, and ends at 1 shard");
    split(&cluster, "us", "--cancel --wait").await.shows("every region has 1 shard");
    wait_until("the copies are gone", async || !cluster.nodes.iter().any(has_copy)).await;
    assert_eq!(events::wait_for(&us, "split", "the split was cancelled").await, 1);
    assert_eq!(us.admin().cluster().await.unwrap().shard_count, 1);
    cluster.command("us", "ctl placement status --wait").await.succeeds();

    us.namespace("default").delete("early").ack_regions(1).await.unwrap();
    us.namespace("default").put("late", "2").ack_regions(1).await.unwrap();
    // One node reads the decision from its disk, and the others keep what they have in memory.
    cluster.nodes[2].stop().await;
    cluster.nodes[2].start().await;
    cluster.suspend_splits_before("eu", None);
    split(&cluster, "us", "2 --yes --wait").await.shows("every region has 2 shards");
    for region in ["us", "eu"] {
        cluster.command(region, "get early").await.fails(3, "is absent");
        cluster.command(region, "get late -o raw").await.shows("2");
    }
    verify(&cluster).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_doubling_with_a_seal_is_finished_and_the_others_are_given_up() {
    let cluster = Cluster::start(&[("us", 1)], 2).await;
    cluster.wait_for_newest_level().await;
    cluster.suspend_splits_before("us", Some(SplitStep::Replace));
    split(&cluster, "us", "4 --yes").await.succeeds();
    cluster.wait_until_suspended("us").await;
    split(&cluster, "us", "--cancel").await.refuses("into 4 shards can no longer be cancelled");

    split(&cluster, "us", "16 --yes").await.succeeds();
    for _ in 0..2 {
        split(&cluster, "us", "--cancel").await.shows("the split ends at 4 shards");
    }
    cluster.suspend_splits_before("us", None);
    split(&cluster, "us", "--cancel --wait").await.shows("every region has 4 shards");
    cluster.stop().await;
}

/// Suspends a split into 8 when both regions know that the other has prepared.
async fn prepared() -> World {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    let cluster = &world.cluster;
    cluster.wait_for_newest_level().await;
    for (region, index) in ["us", "eu"].into_iter().zip(0..) {
        world.client(region).namespace("default").put(format!("{index}"), "v").await.unwrap();
        cluster.suspend_splits_before(region, Some(SplitStep::Seal));
    }
    cluster.begin_split(8).await;
    wait_until("both have prepared", async || {
        let mut replicas =
            cluster.nodes.iter().flat_map(|it| it.running().shards().local_replicas());
        replicas.all(|it| it.peer_regions().unprepared().is_empty())
    })
    .await;
    world
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_split_waits_for_a_region_that_had_prepared_the_cancelled_one() {
    let world = prepared().await;
    let cluster = &world.cluster;
    split(cluster, "us", "--cancel --wait").await.shows("every region has 2 shards");
    world.cut_off("eu");
    cluster.begin_split(4).await;
    let shards = cluster.nodes[0].running().shards();
    wait_until("us has prepared", async || shards.local_replicas().all(|it| it.is_prepared()))
        .await;
    assert!(shards.local_replicas().all(|it| it.peer_regions().unprepared().len() == 1));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_that_has_not_heard_of_the_split_cancels_nothing() {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    world.cluster.wait_for_newest_level().await;
    world.cut_off("eu");
    world.cluster.begin_split(4).await;
    wait_until("eu has no report of us", async || {
        !world.client("eu").admin().split_status().await.unwrap().finished
    })
    .await;
    split(&world.cluster, "eu", "--cancel --wait").await.fails(1, "nothing was cancelled");
    world.stop().await;
}

/// Lets eu seal a shard while it is cut off, and us cancels.
async fn sealed_beside_a_cancellation() -> World {
    let world = prepared().await;
    let (cluster, eu) = (&world.cluster, world.cluster.nodes[1].running().shards());
    world.cut_off("eu");
    split(cluster, "us", "--cancel").await.shows("ends at 2 shards, unless another region");
    for region in ["us", "eu"] {
        cluster.suspend_splits_before(region, None);
    }
    wait_until("eu has sealed", async || eu.topology().splits.has_split(ShardId(0))).await;
    world
}

async fn both_end_with_4_shards(world: World) {
    split(&world.cluster, "us", "--cancel --wait").await.shows("every region has 4 shards");
    verify(&world.cluster).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_seal_in_another_region_outlasts_the_cancellation() {
    let world = sealed_beside_a_cancellation().await;
    let mut waiting = world.cluster.command("us", "ctl shards split --cancel --wait").spawn();
    waiting.wait_for_output("waiting  eu").await;
    world.heal();
    waiting.end().await.fails(1, "too late for another region, so all regions split into 4");
    both_end_with_4_shards(world).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn so_does_the_seal_of_a_region_that_is_fenced_meanwhile() {
    let world = sealed_beside_a_cancellation().await;
    let (us, eu) = (world.client("us"), world.client("eu"));
    // More than us has ever wanted. It must hear of the seal anyway.
    let splits = &world.cluster.nodes[1].running().control().splits;
    splits.decide(16, tokio::time::Instant::now() + TIMEOUT).await.unwrap();
    us.admin().fence_region("eu").await.unwrap();
    split(&world.cluster, "us", "--cancel --wait").await.shows("every region has 2 shards");
    world.heal();
    wait_for_membership(&eu, "eu", Membership::Fenced).await;
    us.admin().add_region("eu", 0, vec![]).await.unwrap();
    wait_for_membership(&us, "eu", Membership::Active).await;
    both_end_with_4_shards(world).await;
}
