//! Regions that join, return or are recovered in a cluster that has split without them.

use tombolo_client::proto::Membership;
use tombolo_testing::{TestNode, wait_for_membership, with_cluster_key, world::held_by_all};

use super::*;

async fn reviewed_keys(client: &Client) -> BTreeSet<String> {
    let listed = client.admin().list_reviews(Some("default"), 100).await.unwrap();
    assert!(listed.unreachable.is_empty(), "{listed:?}");
    listed.reviews.iter().map(|it| String::from_utf8(it.key.to_vec()).unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_region_holds_up_a_split_until_it_is_fenced_and_splits_before_it_starts_over() {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    let (cluster, us, eu) = (&world.cluster, world.client("us"), world.client("eu"));
    world.create("seats", pb::Rule::Lww, held_by_all()).await;
    for key in keys(cluster, "seat-") {
        eu.namespace("seats").put(key, "v").ack_regions(1).await.unwrap();
    }
    put_keys(cluster, &eu, "kept-", 1).await;
    world.cut_off("eu");
    cluster.begin_split(4).await;
    let splits = &cluster.nodes[0].running().control().splits;
    wait_until("the split says that it waits for eu", async || {
        let mut reasons = splits.progress().shards.into_values().filter_map(|it| it.waits_for);
        reasons.any(|it| it.contains("region eu has not prepared"))
    })
    .await;
    put_keys(cluster, &us, "us-", 0).await;
    assert_eq!(cluster.shard_ids("us").len(), 2);
    us.admin().fence_region("eu").await.unwrap();
    cluster.wait_for_split("us", 4).await;

    us.admin().add_region("eu", 0, vec![]).await.unwrap();
    cluster.nodes[0].wait_for_passes("membership", 1).await;
    cluster.suspend_splits_before("eu", Some(SplitStep::Seal));
    world.heal();
    wait_until("eu says why it does not start over", async || {
        let links = eu.admin().list_links(None).await.unwrap().links;
        links.iter().any(|it| it.last_error.contains("region `eu` must split its shards before"))
    })
    .await;
    finish_split(cluster, "eu").await;
    wait_for_membership(&us, "eu", Membership::Active).await;
    assert_eq!(reviewed_keys(&eu).await, BTreeSet::new());
    assert_eq!(values(&eu, "default").await.len(), 8);
    wait_for_keys(&eu, "seats", 4).await;
    world.wait_finished("seats").await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_on_disk_images_from_before_a_split_refuses_writes_once_it_has_split_and_is_recovered()
 {
    let (mut cluster, us, eu) = Cluster::start_pair(SHARDS).await;
    put_keys(&cluster, &eu, "kept-", 1).await;
    put_keys(&cluster, &eu, "deleted-", 1).await;
    let image = cluster.node("eu").stop_and_back_up().await;
    let eu = cluster.start_region("eu").await;
    cluster.split(4).await;
    for key in keys(&cluster, "deleted-") {
        eu.namespace("default").delete(key).ack_regions(1).await.unwrap();
    }
    cluster.node("eu").stop_and_restore(&image).await;
    let eu = cluster.start_region("eu").await;

    cluster.wait_for_split("eu", 4).await;
    wait_for_membership(&us, "eu", Membership::Regressed).await;
    for key in keys(&cluster, "new-") {
        let refusal = eu.namespace("default").put(key, "v").await.unwrap_err();
        assert_eq!(refusal.reason(), Some("COUNTERS_WENT_BACK"), "{refusal}");
    }
    us.admin().recover_region("eu").await.unwrap();
    wait_for_membership(&us, "eu", Membership::Active).await;
    assert_eq!(values(&eu, "default").await.len(), 4);
    put_keys(&cluster, &eu, "new-", 1).await;
    verify(&cluster).await.succeeds();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_that_has_lost_its_disks_splits_before_it_is_recovered() {
    let (mut cluster, us, eu) = Cluster::start_pair(SHARDS).await;
    put_keys(&cluster, &eu, "kept-", 1).await;
    cluster.split(4).await;
    let node = cluster.node("eu");
    node.stop().await;
    std::fs::remove_dir_all(&node.config.data_dir).unwrap();
    node.config.join = true;
    let eu = cluster.start_region("eu").await;
    cluster.wait_for_split("eu", 4).await;

    us.admin().recover_region("eu").await.unwrap();
    wait_for_membership(&us, "eu", Membership::Active).await;
    assert_eq!(values(&eu, "default").await.len(), 4);
    cluster.stop().await;
}

/// The recovery has to wait for the split. Until then, new writes would get the dots of lost ones.
async fn start_old_image_after_its_recovery_is_decided(has_split: bool, is_paused: bool) {
    let (mut cluster, us, eu) = Cluster::start_pair(1).await;
    cluster.wait_for_newest_level().await;
    if is_paused {
        eu.admin().pause_link("us").await.unwrap();
    }
    let image = cluster.node("eu").stop_and_back_up().await;
    let eu = cluster.start_region("eu").await;
    eu.admin().resume_link("us").await.unwrap();
    eu.namespace("default").put("lost", "v").ack_regions(1).await.unwrap();
    if has_split {
        cluster.split(2).await;
    } else {
        cluster.suspend_splits_before("us", Some(SplitStep::Seal));
        cluster.begin_split(2).await;
    }
    cluster.node("eu").stop_and_restore(&image).await;
    us.admin().recover_region("eu").await.unwrap();
    cluster.nodes[0].wait_for_passes("membership", 1).await;
    cluster.node("eu").config.placement.split_delay = Duration::from_secs(600);
    let eu = cluster.start_region("eu").await;

    let refusal = eu.namespace("default").put("new", "v").await.unwrap_err();
    assert_eq!(refusal.reason(), Some("COUNTERS_WENT_BACK"), "{refusal}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovered_image_accepts_no_write_while_a_split_is_decided() {
    start_old_image_after_its_recovery_is_decided(false, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovered_image_accepts_no_write_while_its_peer_has_split() {
    start_old_image_after_its_recovery_is_decided(true, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovered_image_accepts_no_write_while_its_link_is_paused() {
    start_old_image_after_its_recovery_is_decided(false, true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_that_restarts_while_only_its_peer_has_split_keeps_writing() {
    let (mut cluster, us, eu) = Cluster::start_pair(SHARDS).await;
    put_keys(&cluster, &eu, "kept-", 1).await;
    prepare_both(&cluster).await;
    finish_split(&cluster, "us").await;
    put_keys(&cluster, &us, "us-", 0).await;
    cluster.node("eu").stop().await;
    cluster.node("eu").config.placement.split_delay = Duration::from_secs(600);
    let eu = cluster.start_region("eu").await;

    wait_until_links_wait_for_eu(&eu, 2).await;
    put_keys(&cluster, &eu, "eu-", 0).await;
    cluster.stop().await;
}

/// Cuts eu off, lets it decide on four shards, and fences it.
async fn fenced_with_a_decision() -> World {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    let (us, eu) = (world.client("us"), world.client("eu"));
    put_keys(&world.cluster, &eu, "eu-", 1).await;
    put_keys(&world.cluster, &us, "us-", 1).await;
    wait_until("eu knows the level of us", async || eu.admin().check_split(4).await.is_ok()).await;
    world.cut_off("eu");
    eu.admin().split_shards(4).await.unwrap();
    us.admin().fence_region("eu").await.unwrap();
    world.cluster.nodes[0].wait_for_passes("membership", 1).await;
    world
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_new_region_joins_a_cluster_that_has_split_twice_and_replaced_its_key_since() {
        let prepare = async |nodes: &mut [TestNode]| {
            nodes[0].config.regions.truncate(1);
            (nodes[1].config.join, nodes[1].starts_later) = (true, true);
        };
        let mut cluster = Cluster::start_prepared(&US_AND_EU, 1, prepare).await;
        let us = cluster.client("us").await;
        us.admin().create_namespace("stock", pb::Rule::Counter).await.unwrap();
        for number in 0..16 {
            us.namespace("stock").add(format!("item-{number}"), 1).await.unwrap();
        }
        cluster.split(4).await;
        cluster.node("us").stop().await;
        cluster.nodes.iter_mut().for_each(|it| with_cluster_key(&mut it.config));
        let (us, eu) = (cluster.start_region("us").await, cluster.start_region("eu").await);

        let link = cluster.node("eu").config.listen.link.clone();
        us.admin().add_region("eu", 2, vec![link]).await.unwrap();
        wait_for_membership(&us, "eu", Membership::Active).await;
        assert_eq!(cluster.shard_ids("eu"), cluster.shard_ids("us"));
        assert_eq!(values(&eu, "stock").await.len(), 16);
        put_keys(&cluster, &eu, "eu-", 1).await;
        verify(&cluster).words("-n stock").await.succeeds();
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_region_is_fenced_for_a_split_and_returns_with_only_its_unreplicated_writes_for_review()
     {
        let world = World::start_with(&US_AND_EU, |_| {}).await;
        let (cluster, us, eu) = (&world.cluster, world.client("us"), world.client("eu"));
        put_keys(cluster, &eu, "kept-", 1).await;

        world.cut_off("eu");
        put_keys(cluster, &eu, "lost-", 0).await;
        us.admin().fence_region("eu").await.unwrap();
        us.admin().split_shards(4).await.unwrap();
        cluster.wait_for_split("us", 4).await;
        put_keys(cluster, &us, "us-", 0).await;

        world.heal();
        wait_for_membership(&eu, "eu", Membership::Fenced).await;
        us.admin().add_region("eu", 0, vec![]).await.unwrap();
        wait_for_membership(&us, "eu", Membership::Active).await;
        assert_eq!(cluster.shard_ids("eu"), CHILDREN);
        assert_eq!(reviewed_keys(&eu).await, BTreeSet::from_iter(keys(cluster, "lost-")));
        assert_eq!(values(&eu, "default").await.len(), 8);
        verify(cluster).await.succeeds();

        let reviews = eu.admin().list_reviews(Some("default"), 100).await.unwrap().reviews;
        eu.admin().dismiss_reviews("default", reviews).await.unwrap();
        assert_eq!(reviewed_keys(&eu).await, BTreeSet::new());
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_region_on_disk_images_from_before_two_doublings_refuses_writes_before_it_has_split()
    {
        // One of the two is the catalog's shard, whose link stays open.
        for parent in [ShardId(0), ShardId(1)] {
            let (mut cluster, us, eu) = Cluster::start_pair(SHARDS).await;
            let key = cluster.keys_in(parent, "lost-", 1).remove(0);
            put_keys(&cluster, &eu, "kept-", 1).await;
            let image = cluster.node("eu").stop_and_back_up().await;
            let eu = cluster.start_region("eu").await;
            cluster.split(8).await;
            eu.namespace("default").put(key.clone(), "v").ack_regions(1).await.unwrap();
            cluster.node("eu").stop_and_restore(&image).await;
            cluster.node("eu").config.placement.split_delay = Duration::from_secs(600);
            let eu = cluster.start_region("eu").await;

            wait_for_membership(&us, "eu", Membership::Regressed).await;
            let refusal = eu.namespace("default").put(key, "v").await.unwrap_err();
            assert_eq!(refusal.reason(), Some("COUNTERS_WENT_BACK"), "{refusal}");
            assert_eq!(cluster.shard_ids("eu").len(), 2);
            cluster.stop().await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_old_disk_image_is_detected_by_children_that_start_after_its_first_contact() {
        let (mut cluster, us, _) = Cluster::start_pair(1).await;
        cluster.wait_for_newest_level().await;
        let image = cluster.node("eu").stop_and_back_up().await;
        let eu = cluster.start_region("eu").await;
        eu.namespace("default").put("lost", "v").ack_regions(1).await.unwrap();
        cluster.suspend_splits_before("eu", Some(SplitStep::Seal));
        cluster.suspend_splits_before("us", Some(SplitStep::StartChildren));
        cluster.begin_split(2).await;
        cluster.wait_until_suspended("us").await;
        cluster.node("eu").stop_and_restore(&image).await;
        cluster.node("eu").config.placement.split_delay = Duration::from_secs(600);
        let eu = cluster.start_region("eu").await;
        wait_until_links_wait_for_eu(&eu, 1).await;
        wait_for_membership(&eu, "eu", Membership::Active).await;

        cluster.suspend_splits_before("us", None);
        wait_for_membership(&us, "eu", Membership::Regressed).await;
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_old_disk_image_with_a_paused_link_accepts_no_write_while_its_peer_has_split() {
        let (mut cluster, _, eu) = Cluster::start_pair(1).await;
        eu.admin().pause_link("us").await.unwrap();
        let image = cluster.node("eu").stop_and_back_up().await;
        let eu = cluster.start_region("eu").await;
        eu.admin().resume_link("us").await.unwrap();
        eu.namespace("default").put("lost", "v").ack_regions(1).await.unwrap();
        cluster.split(2).await;
        cluster.node("eu").stop_and_restore(&image).await;
        cluster.node("eu").config.placement.split_delay = Duration::from_secs(600);
        let eu = cluster.start_region("eu").await;

        wait_for_membership(&eu, "eu", Membership::Regressed).await;
        let refusal = eu.namespace("default").put("new", "v").await.unwrap_err();
        assert_eq!(refusal.reason(), Some("COUNTERS_WENT_BACK"), "{refusal}");
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_old_disk_image_is_detected_by_a_fenced_peer_that_has_split_and_answers_late() {
        // ap decides, so that eu loses no write to the catalog.
        let mut cluster = Cluster::start(&[("ap", 1), ("us", 1), ("eu", 1)], 1).await;
        cluster.wait_for_newest_level().await;
        let (ap, eu) = (cluster.client("ap").await, cluster.client("eu").await);
        ap.admin().fence_region("us").await.unwrap();
        wait_for_membership(&eu, "us", Membership::Fenced).await;
        cluster.node("eu").wait_for_passes("membership", 1).await;
        let image = cluster.node("eu").stop_and_back_up().await;
        let eu = cluster.start_region("eu").await;
        ap.admin().add_region("us", 0, vec![]).await.unwrap();
        wait_for_membership(&eu, "us", Membership::Active).await;
        eu.namespace("default").put("lost", "v").ack_regions(2).await.unwrap();
        cluster.split(2).await;
        for region in ["ap", "us"] {
            cluster.node(region).stop().await;
        }
        cluster.node("eu").stop_and_restore(&image).await;
        cluster.node("eu").config.placement.split_delay = Duration::from_secs(600);
        let eu = cluster.start_region("eu").await;
        let shards = cluster.node("eu").running().shards();
        let us = shards.topology().others().into_iter().find(|it| it.name == "us").unwrap().id;
        wait_until("eu has tried us once", async || shards.catalog_shard().trust().has_contact(us))
            .await;

        cluster.start_region("us").await;
        wait_for_membership(&eu, "eu", Membership::Regressed).await;
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_decision_of_a_fenced_region_counts_only_after_its_return() {
        let world = fenced_with_a_decision().await;
        let (cluster, us, eu) = (&world.cluster, world.client("us"), world.client("eu"));
        world.heal();
        // The handshake that tells eu has carried its signed decision.
        wait_for_membership(&eu, "eu", Membership::Fenced).await;
        put_keys(cluster, &us, "later-", 0).await;
        assert_eq!(cluster.nodes[0].running().shards().wanted_count(), 2);

        us.admin().add_region("eu", 0, vec![]).await.unwrap();
        wait_for_membership(&us, "eu", Membership::Active).await;
        for region in ["us", "eu"] {
            cluster.wait_for_split(region, 4).await;
        }
        verify(cluster).await.succeeds();
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_decision_that_is_signed_with_another_key_counts_only_when_the_keys_are_equal() {
        let (mut cluster, us, _) = Cluster::start_pair(SHARDS).await;
        cluster.node("eu").stop().await;
        cluster.begin_split(4).await;
        let key =
            cluster.node("eu").config.cluster_key.replace("the secret of another cluster".into());
        let eu = cluster.start_region("eu").await;
        // The handshakes of these links have carried the decision.
        put_keys(&cluster, &us, "us-", 1).await;
        put_keys(&cluster, &eu, "eu-", 1).await;
        assert_eq!(cluster.node("eu").running().shards().wanted_count(), 2);

        cluster.node("eu").stop().await;
        cluster.node("eu").config.cluster_key = key;
        cluster.start_region("eu").await;
        cluster.wait_for_split("eu", 4).await;
        cluster.stop().await;
    }
}
