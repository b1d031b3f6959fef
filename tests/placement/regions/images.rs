//! Old disk images, whose age only the shard without the catalog can notice.

use tombolo_testing::{
    wait_for_membership, wait_until_equal,
    world::{held_by_all, with_home},
};

use super::*;

const REGRESSED: &str = "COUNTERS_WENT_BACK";

/// Leaves eu stopped, on images that lack a write. Also returns the voters of its catalog, beginning with
/// the node that has nothing else.
async fn on_old_images() -> (World, Vec<usize>) {
    let (mut world, leader) = start(&REGIONS).await;
    world.create(NAME, pb::Rule::Lww, with_home(held_by_all(), "eu")).await;
    let mut voters = world.cluster.hosts("eu", catalog_shard());
    voters.sort_by_key(|&it| it != leader);
    let mut images = Vec::new();
    for node in &mut world.cluster.nodes[1..] {
        images.push(node.stop_and_back_up().await);
    }
    start_stopped(&mut world.cluster).await;
    let lost = key_in(data_shard(), "lost-");
    world.client("eu").namespace(NAME).put(lost, "v").ack_regions(1).await.unwrap();
    for (node, image) in world.cluster.nodes[1..].iter_mut().zip(images) {
        node.stop_and_restore(&image).await;
    }
    (world, voters)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_the_shard_that_lost_writes_serves_nothing_until_the_recovery() {
    let (mut world, voters) = on_old_images().await;
    start_stopped(&mut world.cluster).await;
    let node = &world.cluster.nodes[voters[0]];
    for key in keys("seat-") {
        let get = pb::GetRequest {
            namespace: NAME.into(),
            key: key.clone().into(),
            ..Default::default()
        };
        let refusal = KvServiceClient::new(channel(node).await).get(get).await.unwrap_err();
        assert_eq!(reason(&refusal), REGRESSED, "{refusal}");
        assert_eq!(put(node, "default", &key).await, REGRESSED);
    }

    world.cluster.make_leader_of(catalog_shard(), voters[0]).await;
    let us = world.client("us");
    us.admin().recover_region("eu").await.unwrap();
    wait_for_membership(&us, "eu", pb::Membership::Active).await;
    wait_for_puts(node, NAME, "OK").await;
    wait_until_equal(&us, &world.client("eu"), NAME).await;
    world.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_regression_that_is_found_after_the_start_reaches_the_catalogs_leader() {
        let (mut world, voters) = on_old_images().await;
        world.cut_off("eu");
        start_stopped(&mut world.cluster).await;
        world.cluster.make_leader_of(catalog_shard(), voters[0]).await;
        let (node, key) = (&world.cluster.nodes[voters[0]], key_in(catalog_shard(), "seat-"));
        assert_eq!(put(node, "default", &key).await, "OK");

        world.heal();
        wait_for_membership(&world.client("us"), "eu", pb::Membership::Regressed).await;
        assert_eq!(put(node, "default", &key).await, REGRESSED);
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_shard_that_gets_its_majority_long_after_the_catalog_is_compared_before_it_writes() {
        let (mut world, voters) = on_old_images().await;
        for &index in &voters[..2] {
            world.cluster.nodes[index].start().await;
        }
        let (host, key) = (voters[1], key_in(data_shard(), "seat-"));
        wait_until("the host has stopped waiting for the shard", async || {
            world.cluster.nodes[host].running().shards().catalog_shard().trust().is_trusted()
        })
        .await;

        // That host wins the election, and gets the put before its link opens.
        world.network.set_latency("us", "eu", Duration::from_millis(200)).unwrap();
        let late = &mut world.cluster.nodes[voters[2]];
        late.config.raft.election_timeout_min = Duration::from_secs(3);
        late.config.raft.election_timeout_max = Duration::from_secs(4);
        late.start().await;
        assert_eq!(put(&world.cluster.nodes[host], NAME, &key).await, REGRESSED);
        world.stop().await;
    }
}
