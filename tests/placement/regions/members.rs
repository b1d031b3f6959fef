//! A placed region is seeded, fenced, added again, restored and compared.

use tombolo_client::Client;
use tombolo_proto::v1::{Membership, region_service_client::RegionServiceClient};
use tombolo_testing::{
    US_AND_EU, random_bytes, tombolo, values, wait_for_membership,
    world::{held_by_all, wait_until_no_differences},
};

use super::*;

async fn all_reviews(client: &Client, namespace: Option<&str>) -> pb::ListReviewsResponse {
    let listed = client.admin().list_reviews(namespace, 100).await.unwrap();
    assert!(listed.unreachable.is_empty(), "{listed:?}");
    listed
}

/// The region us is given only the node of eu that lacks the shard.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_placed_region_is_active_only_when_all_its_shards_are_seeded() {
    let prepare = async |nodes: &mut [TestNode]| {
        nodes[0].config.regions.truncate(1);
        for node in &mut nodes[1..] {
            configure(&mut node.config);
            node.config.join = true;
            node.config.replication.repair_bytes_per_second = 1 << 20;
        }
    };
    let cluster = Cluster::start_prepared(&REGIONS, SHARDS, prepare).await;
    let us = cluster.client("us").await;
    // The copy of these takes seconds longer than that of the catalog.
    for number in 0..12 {
        let key = key_in(data_shard(), &format!("{number}-"));
        us.namespace("default").put(key, vec![number; 256 << 10]).await.unwrap();
    }
    let leader = &cluster.nodes[separate(&cluster).await];

    us.admin().add_region("eu", 2, vec![leader.config.listen.link.clone()]).await.unwrap();
    wait_for_membership(&us, "eu", Membership::Active).await;
    for key in keys("new-") {
        assert_eq!(put(leader, "default", &key).await, "OK");
    }
    wait_until_no_differences(&us, "eu", "default").await;
    wait_until_no_differences(&leader.client().await, "us", "default").await;
    let verify =
        format!("ctl verify {} {}", cluster.addresses("us")[0], leader.config.listen.client);
    tombolo(&verify).await.succeeds();
    assert_eq!(values(&us, "default").await.len(), 14);
    cluster.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_restored_region_knows_the_former_regions_of_all_shards_and_seeds_a_new_one() {
        let place = tempfile::tempdir().unwrap();
        let old = Cluster::start(&US_AND_EU, SHARDS).await;
        let key = key_in(data_shard(), "seat-");
        old.client("eu").await.namespace("default").put(key, "v").ack_regions(1).await.unwrap();
        old.command("us", "backup create").arg(place.path()).await.succeeds();
        old.stop().await;

        // Here eu has the number 1, and ap the number 3.
        let prepare = async |nodes: &mut [TestNode]| {
            for node in nodes {
                configure(&mut node.config);
                node.config.join = node.config.region == "ap";
                node.starts_later = node.config.join;
                node.config.regions[1].number = 3;
                node.config.regions.truncate(if node.starts_later { 2 } else { 1 });
            }
        };
        let mut cluster = Cluster::start_prepared(&[("eu", 4), ("ap", 1)], SHARDS, prepare).await;
        let address = cluster.nodes[separate(&cluster).await].config.listen.client.clone();
        tombolo("backup restore").arg(place.path()).at(&address).await.succeeds();
        let link = cluster.node("ap").config.listen.link.clone();
        let add = |number| {
            tombolo(&format!("ctl region add ap --number {number} --link {link}")).at(&address)
        };
        add(2).await.refuses("whose backup was restored");

        let (eu, ap) = (cluster.client("eu").await, cluster.start_region("ap").await);
        add(3).await.succeeds();
        wait_for_membership(&eu, "ap", Membership::Active).await;
        assert_eq!(values(&ap, "default").await.len(), 1);
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_list_of_writes_at_risk_silently_omits_a_shard_whose_leader_changes() {
        let (world, _) = start(&REGIONS).await;
        let eu = world.client("eu");
        eu.namespace("default").put("replicated", "v").ack_regions(1).await.unwrap();
        world.cut_off("eu");
        eu.namespace("default").put(key_in(data_shard(), "seat-"), "v").await.unwrap();
        let hosts = world.cluster.hosts("eu", data_shard());
        let change_leaders = async {
            for &host in hosts.iter().cycle().take(12) {
                world.cluster.make_leader_of(data_shard(), host).await;
            }
        };
        let is_complete = async || {
            let listed = eu.admin().list_at_risk(Some("default"), 10).await.unwrap();
            let rows = listed.shards.iter().filter(|it| it.shard == u32::from(data_shard().0));
            assert!(rows.count() == 1 || !listed.unreachable.is_empty(), "{listed:?}");
            listed.unreachable.is_empty()
        };
        tokio::select! {
            () = change_leaders => {}
            () = async { loop { is_complete().await; } } => {}
        }
        wait_until("a list is complete", is_complete).await;
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn lists_ignore_a_leader_that_does_not_know_of_its_successor() {
        let (world, _) = start(&REGIONS).await;
        let (cluster, hosts) = (&world.cluster, world.cluster.hosts("eu", data_shard()));
        let [old, other] = [0, 1].map(|it| &cluster.nodes[hosts[it]]);
        let [deleted, late] = ["deleted-", "late-"].map(|it| key_in(data_shard(), it));
        cluster.make_leader_of(data_shard(), hosts[0]).await;
        world.cut_off("eu");
        assert_eq!(put(old, "default", &deleted).await, "OK");
        world.client("eu").namespace("default").delete(deleted).await.unwrap();

        let others = [1, 2].map(|it| cluster.nodes[hosts[it]].id());
        old.running().consensus().partition_from(&others);
        let leads = |&host: &usize| {
            cluster.nodes[host]
                .running()
                .consensus()
                .group(data_shard())
                .unwrap()
                .metrics()
                .is_leader
        };
        wait_until("another host leads", async || hosts[1..].iter().any(leads)).await;
        assert_eq!(put(other, "default", &late).await, "OK");

        let regions = RegionServiceClient::new(channel(other).await);
        wait_until("both lists are complete", async || {
            let (mut regions, namespace) = (regions.clone(), "default".to_owned());
            let request = pb::ListAtRiskRequest { namespace: namespace.clone(), limit: 10 };
            let risk = regions.list_at_risk(request).await.unwrap().into_inner();
            let request = pb::ListTombstonesRequest { namespace };
            let listed = regions.list_tombstones(request).await.unwrap().into_inner();
            if !risk.unreachable.is_empty() || !listed.unreachable.is_empty() {
                return false;
            }
            assert_eq!(Vec::from_iter(risk.shards.iter().map(|it| it.count)), [3], "{risk:?}");
            assert_eq!(listed.tombstones.iter().map(|it| it.count).sum::<u64>(), 1, "{listed:?}");
            true
        })
        .await;
        old.running().consensus().partition_from(&[]);
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_seeding_continues_when_the_replicas_at_both_its_ends_are_dropped() {
        let prepare = async |nodes: &mut [TestNode]| {
            for node in nodes {
                configure(&mut node.config);
                node.config.join = node.config.region == "eu";
                node.config.regions.truncate(if node.config.join { 2 } else { 1 });
                node.config.replication.repair_bytes_per_second = 256 << 10;
            }
        };
        let cluster = Cluster::start_prepared(&[("us", 4), ("eu", 4)], SHARDS, prepare).await;
        let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
        for (number, key) in (0..).zip(cluster.keys_in(data_shard(), "seat-", 40)) {
            us.namespace("default").put(key, random_bytes(number, 64 << 10)).await.unwrap();
        }
        let mut moves = Vec::new();
        for (region, mut nodes) in [("us", 0..4), ("eu", 4..8)] {
            cluster.wait_for_placement(region).await;
            cluster.pause_placement(region).await;
            let hosts = cluster.hosts(region, data_shard());
            cluster.make_leader_of(data_shard(), hosts[0]).await;
            moves.push((hosts[0], nodes.find(|it| !hosts.contains(it)).unwrap()));
        }

        let links = cluster.nodes[4..].iter().map(|it| it.config.listen.link.clone()).collect();
        us.admin().add_region("eu", 2, links).await.unwrap();
        let regions = RegionServiceClient::new(channel(&cluster.nodes[4]).await);
        wait_until("the shard is being copied", async || {
            let listed = regions.clone().list_links(pb::ListLinksRequest::default()).await.unwrap();
            listed.get_ref().links.iter().any(|it| {
                it.namespace == "default"
                    && it.shard == u32::from(data_shard().0)
                    && it.repair.is_some()
            })
        })
        .await;
        for (from, to) in moves {
            cluster.move_replica(data_shard(), from, to).await;
        }

        wait_for_membership(&us, "eu", Membership::Active).await;
        let found = values(&eu, "default").await;
        assert!(found.len() == 40 && found == values(&us, "default").await);
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_setting_join_has_no_effect_on_a_node_whose_region_has_its_data_elsewhere() {
        let (mut world, leader) = start(&REGIONS).await;
        let [unwritten, written] = keys("seat-");
        let node = &mut world.cluster.nodes[leader];
        assert_eq!(put(node, "default", &written).await, "OK");
        node.stop().await;
        node.config.join = true;
        start_stopped(&mut world.cluster).await;
        world.cluster.make_leader_of(catalog_shard(), leader).await;
        assert_eq!(put(&world.cluster.nodes[leader], "default", &unwritten).await, "OK");
        world.stop().await;
    }

    /// The catalog starts over last, because only it names the namespace.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_returning_region_sets_aside_a_namespace_that_only_it_knew() {
        let (world, _) = start(&[("eu", 4), ("us", 1)]).await;
        world.create("shared", pb::Rule::Lww, held_by_all()).await;
        let (us, eu, key) = (world.client("us"), world.client("eu"), key_in(data_shard(), "seat-"));
        world.cut_off("eu");
        eu.admin().create_namespace(NAME, pb::Rule::Lww).await.unwrap();
        eu.namespace(NAME).put(key.clone(), "v").await.unwrap();
        us.admin().fence_region("eu").await.unwrap();
        us.admin().add_region("eu", 0, vec![]).await.unwrap();
        world.cluster.nodes[4].wait_for_passes("membership", 1).await;

        world.heal();
        wait_for_membership(&us, "eu", Membership::Active).await;
        let listed = all_reviews(&eu, None).await;
        assert!(listed.reviews.iter().any(|it| it.key == key), "{listed:?}");
        let refusal = eu.admin().get_namespace(NAME).await.unwrap_err();
        assert_eq!(refusal.reason(), Some("NAMESPACE_NOT_FOUND"), "{refusal}");
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn reviews_of_typed_values_are_listed_and_dismissed_in_their_own_shards() {
        let (world, _) = start(&REGIONS).await;
        world.create(NAME, pb::Rule::Counter, held_by_all()).await;
        let (us, eu) = (world.client("us"), world.client("eu"));
        world.cut_off("eu");
        for number in 0..16 {
            eu.namespace(NAME).add(format!("seat-{number}"), 1).await.unwrap();
        }
        us.admin().fence_region("eu").await.unwrap();
        us.admin().add_region("eu", 0, vec![]).await.unwrap();
        world.cluster.nodes[0].wait_for_passes("membership", 1).await;
        world.heal();
        wait_for_membership(&us, "eu", Membership::Active).await;

        let list = async || eu.admin().list_reviews(Some(NAME), 100).await.unwrap().reviews;
        wait_until("all are listed", async || list().await.len() == 16).await;
        wait_until("all are dismissed", async || {
            eu.admin().dismiss_reviews(NAME, list().await).await.is_ok() && list().await.is_empty()
        })
        .await;
        world.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_fenced_region_starts_over_and_its_writes_for_review_move_with_their_shard() {
        let (world, leader) = start(&REGIONS).await;
        world.create(NAME, pb::Rule::Lww, held_by_all()).await;
        let (cluster, us, eu) = (&world.cluster, world.client("us"), world.client("eu"));
        world.cut_off("eu");
        for (lost, kept) in keys("eu-").into_iter().zip(keys("us-")) {
            eu.namespace(NAME).put(lost, "v").await.unwrap();
            us.namespace(NAME).put(kept, "v").await.unwrap();
        }
        us.admin().fence_region("eu").await.unwrap();
        cluster.nodes[0].wait_for_passes("membership", 1).await;
        world.heal();
        wait_for_puts(&cluster.nodes[leader], "default", "REGION_FENCED").await;

        us.admin().add_region("eu", 0, vec![]).await.unwrap();
        wait_for_membership(&us, "eu", Membership::Active).await;
        let found = values(&eu, NAME).await;
        assert_eq!((found.len(), found), (2, values(&us, NAME).await));
        world.wait_finished(NAME).await;

        cluster.move_replica(data_shard(), cluster.hosts("eu", data_shard())[0], leader).await;
        cluster.make_leader_of(data_shard(), leader).await;
        let listed = all_reviews(&eu, Some(NAME)).await;
        assert_eq!(listed.reviews.len(), 2, "{listed:?}");
        eu.namespace(NAME).put(key_in(data_shard(), "new-"), "v").ack_regions(1).await.unwrap();
        world.stop().await;
    }
}
