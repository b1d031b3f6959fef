//! A region that recovers itself begins an incarnation in which it has never written.

use tombolo_client::proto::{Membership, Rule};
use tombolo_testing::{
    Cluster, US_AND_EU, values, wait_for_membership, wait_until, wait_until_equal,
    world::{World, held_by_all},
};

use super::{US, incarnation, lose, request, write_in_each_shard};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_recovery_of_one_image_has_its_own_dots_and_refuses_the_sessions_of_the_others() {
    let mut world = World::start_with(&[(US, 3)], |_| {}).await;
    world.create("stock", Rule::Bounded, held_by_all()).await;
    let cluster = &mut world.cluster;
    cluster.wait_for_placement(US).await;
    cluster.command(US, "mutate seats add=7 -n stock").await.succeeds();
    lose(cluster, &[1, 2]).await;
    let image = cluster.nodes[0].stop_and_back_up().await;
    cluster.nodes[0].start().await;
    let us = cluster.client(US).await;
    us.admin().recover_shards(request(&[2, 3])).await.unwrap();
    let session = us.session();
    let first = us.namespace("default").with_session(&session).put("key", "first").await.unwrap();

    cluster.nodes[0].stop_and_restore(&image).await;
    cluster.nodes[0].start().await;
    let us = cluster.client(US).await;
    us.admin().recover_shards(request(&[2, 3])).await.unwrap();
    let second = us.namespace("default").put("key", "second").await.unwrap();
    assert_ne!(first.dot, second.dot);
    let refused = us.namespace("default").with_session(&session).get("key").await.unwrap_err();
    assert_eq!(refused.reason(), Some("SEEN_WRITES_LOST"));

    us.admin().recover_shards(request(&[2, 3])).await.unwrap();
    let notes = cluster.command(US, "ctl region recover us --wait").await.reports();
    assert!(notes.contains("recovered already") && notes.contains("namespace reclaim"), "{notes}");
    assert_eq!(incarnation(&us, US).await, second.dot.incarnation, "repeating changes nothing");

    let joined = cluster.join(US, "").await;
    cluster.join(US, "").await;
    cluster.wait_for_placement(US).await;
    cluster.make_leader(joined).await;
    cluster.command(US, "ctl region recover us --wait").await.succeeds();
    assert_eq!(incarnation(&us, US).await, second.dot.incarnation, "also on a new node");
    cluster.command(US, "ctl region recover us --wait --force").await.succeeds();
    assert!(incarnation(&us, US).await > second.dot.incarnation);

    world.wait_finished("stock").await;
    world.cluster.command(US, "ctl namespace reclaim stock --from us --wait").await.succeeds();
    let sell = async |line| world.cluster.command(US, line).await.is_success();
    wait_until("the rights are back", async || sell("mutate seats add=-7 -n stock").await).await;
    assert!(!sell("mutate seats add=-1 -n stock").await);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_image_skips_the_incarnations_that_its_lost_peer_has_named() {
    let mut world = World::start_with(&US_AND_EU, |_| {}).await;
    let eu = world.client("eu");
    let image = world.cluster.node("eu").stop_and_back_up().await;
    world.cluster.start_region("eu").await;
    world.cluster.command(US, "ctl region recover eu --wait --yes").await.succeeds();
    world.cluster.command("eu", "ctl region recover us --wait --yes").await.succeeds();
    let used = [incarnation(&eu, "eu").await, incarnation(&eu, US).await];
    world.cluster.node("eu").stop_and_restore(&image).await;
    let eu = world.cluster.start_region("eu").await;
    wait_for_membership(&eu, "eu", Membership::Regressed).await;
    world.cut_off(US);
    for command in ["ctl region fence us --yes", "ctl region recover eu --wait"] {
        world.cluster.command("eu", command).await.succeeds();
    }
    assert!(write_in_each_shard(&eu, "default", "eu").await[0].incarnation > used[0]);

    world.heal();
    world.cluster.command("eu", "ctl region add us --wait --timeout 2m").await.succeeds();
    let us = world.client(US);
    assert!(write_in_each_shard(&us, "default", "us").await[0].incarnation > used[1]);
    wait_until_equal(&us, &eu, "default").await;
    world.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn two_forced_recoveries_of_one_image_beside_a_fenced_region_give_out_different_dots() {
        let mut cluster = Cluster::start(&[(US, 3), ("eu", 1)], 1).await;
        cluster.wait_for_placement(US).await;
        cluster.node("eu").stop().await;
        cluster.nodes[0].client().await.admin().fence_region("eu").await.unwrap();
        lose(&mut cluster, &[1, 2]).await;
        let image = cluster.nodes[0].stop_and_back_up().await;
        let began = std::time::Instant::now();
        let mut dots = Vec::new();
        for later_ms in [0, 40_000] {
            cluster.nodes[0].start().await;
            let us = cluster.client(US).await;
            // The time between the recoveries must not depend on the machine's speed.
            let elapsed_ms = i64::try_from(began.elapsed().as_millis()).unwrap();
            cluster.nodes[0].running().clock().set_offset_ms(later_ms - elapsed_ms);
            us.admin().recover_shards(request(&[2, 3])).await.unwrap();
            dots.push(us.namespace("default").put("k", "v").await.unwrap().dot);
            cluster.nodes[0].stop_and_restore(&image).await;
        }
        assert_ne!(dots[0], dots[1]);
        cluster.stop().await;
    }

    /// With a fenced peer, the incarnations are not random.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_lagging_survivor_skips_the_incarnation_of_the_first_forced_recovery() {
        let mut cluster = Cluster::start(&[(US, 5), ("eu", 1)], 1).await;
        cluster.wait_for_placement(US).await;
        cluster.node("eu").stop().await;
        let us = cluster.nodes[0].client().await;
        us.admin().fence_region("eu").await.unwrap();
        write_in_each_shard(&us, "default", "before").await;
        lose(&mut cluster, &[1]).await;
        cluster.nodes[1].config.storage.reserve_bytes = u64::MAX;
        cluster.nodes[1].start().await;
        wait_until("node 2 gets no entries", async || {
            cluster.nodes[1].running().shards().catalog_shard().group().is_withheld()
        })
        .await;
        cluster.make_leader(0).await;
        write_in_each_shard(&us, "default", "missed").await;
        for node in &mut cluster.nodes[2..5] {
            node.stop().await;
        }
        cluster.command(US, "ctl shards recover --lost 3,4,5 --keep 1 --yes").await.succeeds();
        let first = write_in_each_shard(&us, "default", "first").await;

        cluster.nodes[1].stop().await;
        cluster.nodes[0].stop().await;
        cluster.nodes[1].config.storage.reserve_bytes = 0;
        cluster.nodes[1].start().await;
        cluster.command(US, "ctl shards recover --lost 1,3,4,5 --yes").await.succeeds();
        let us = cluster.client(US).await;
        assert_eq!(values(&us, "default").await.len(), 2, "it has lagged");
        let second = write_in_each_shard(&us, "default", "second").await;
        assert!(second[0].incarnation > first[0].incarnation);
        cluster.stop().await;
    }
}
