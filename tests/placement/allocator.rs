//! Replicas that move by themselves, because nodes join, fail or leave.

mod registers;

use std::{collections::BTreeSet, time::Duration};

use futures::future::join_all;
use tombolo::config::Config;
use tombolo_proto::internal::v1::{
    JoinRequest, NodeAddresses, node_service_client::NodeServiceClient,
};
use tombolo_testing::{Cluster, Server, TestNode, Writing, free_address, in_time, sized};

use self::registers::Registers;

const ZONES: [&str; 3] = ["a", "b", "c"];

fn assert_in_three_zones(cluster: &Cluster) {
    for shard in cluster.data_shards() {
        let zone = |index: usize| cluster.nodes[index].config.zone.clone().unwrap();
        let mut zones: Vec<_> = cluster.hosts("us", shard).into_iter().map(zone).collect();
        zones.sort();
        assert_eq!(zones, ZONES, "{}", cluster.describe_placement("us"));
    }
}

/// The replicas of each running node, without the catalog's.
fn shares(cluster: &Cluster) -> Vec<usize> {
    cluster.nodes.iter().filter(|it| it.node.is_some()).map(|it| it.replicas().len() - 1).collect()
}

/// Waits until a node stops because it was removed, which it may only do without data.
async fn wait_for_exit(cluster: &mut Cluster, index: usize) {
    let node = &cluster.nodes[index];
    let is_removed = async || cluster.roster("us").has_removed(node.id());
    cluster.wait_in("us", "the node has left", is_removed).await;
    let failure = in_time("the node stops", node.running().failed()).await;
    assert!(failure.contains("was removed from its region"), "{failure}");
    assert_eq!(node.running().store().stored_shards(), [cluster.catalog_shard()].into());
    cluster.nodes[index].stop().await;
}

/// Restarts nodes together, so that they soon give up silent ones.
async fn restart_impatient(nodes: &mut [TestNode]) {
    stop(nodes).await;
    for node in nodes {
        node.config.placement.down_after = Duration::from_secs(3);
        node.start().await;
    }
}

/// Stops nodes together, without waiting for others to take over.
async fn stop(nodes: &mut [TestNode]) {
    nodes.iter_mut().for_each(|it| it.config.drain.timeout = Duration::from_millis(100));
    join_all(nodes.iter_mut().map(TestNode::stop)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_number_of_replicas_changes_and_bad_requests_change_nothing() {
    let cluster = Cluster::start_in_zones(&["a", "b", "c", "a"], 2, |_| {}).await;
    let (client, before) = (cluster.client("us").await, cluster.roster("us"));
    let (admin, shard) = (client.admin(), u32::from(cluster.data_shards()[0].0));
    let spare = cluster.nodes.iter().find(|it| it.replicas().len() == 1).unwrap();
    for (refused, reason, text) in [
        (admin.set_replicas(2).await, "REQUEST_INVALID", "from 3 to 64"),
        (admin.set_replicas(u32::MAX).await, "REQUEST_INVALID", "from 3 to 64"),
        (admin.move_replica(65_536, 1, 4).await, "SHARD_NOT_FOUND", "no shard 65536"),
        (admin.move_replica(shard, 2, 0).await, "NODE_NOT_FOUND", "no node 0"),
        (admin.move_replica(shard, 2, spare.id().0).await, "NODE_REFUSED", "zone a would have"),
    ] {
        let refused = refused.unwrap_err();
        assert!(
            refused.reason() == Some(reason) && refused.to_string().contains(text),
            "{refused}"
        );
    }
    let address = format!("http://{}", cluster.nodes[0].config.listen.raft);
    for (zone, text) in [("", "start this one with --zone"), ("<b>", "a zone has 1 to 63")] {
        let refused = refusal_to_join(address.clone(), zone).await;
        assert!(refused.contains(text), "{refused}");
    }
    assert_eq!(cluster.roster("us"), before);

    for replicas in [4, 3] {
        admin.set_replicas(replicas).await.unwrap();
        cluster.wait_for_placement("us").await;
        let hosts = &admin.cluster().await.unwrap().hosts[shard as usize].node_ids;
        assert_eq!(hosts.len(), replicas as usize);
        assert_eq!(admin.list_shards().await.unwrap()[shard as usize].voters, *hosts);
    }
    assert_in_three_zones(&cluster);
    cluster.stop().await;
}

async fn refusal_to_join(mut address: String, zone: &str) -> String {
    let [client, raft, link, http] = [(); 4].map(|()| free_address());
    let request = JoinRequest {
        directory: "new".to_owned(),
        addresses: Some(NodeAddresses { client, raft, link, http }),
        level: tombolo_core::level::NEWEST,
        zone: zone.to_owned(),
        ..Default::default()
    };
    in_time("the leader refuses", async {
        loop {
            let mut node = NodeServiceClient::connect(address.clone()).await.unwrap();
            match node.join(request.clone()).await {
                Ok(answer) => address = format!("http://{}", answer.into_inner().ask),
                Err(status) if status.code() == tonic::Code::Unavailable => {}
                Err(status) => return status.message().to_owned(),
            }
        }
    })
    .await
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_region_grows_and_shrinks_to_three_other_nodes_under_load() {
        let mut cluster = Cluster::start_in_zones(&ZONES, 5, |_| {}).await;
        let client = cluster.client("us").await;
        let (registers, writing) = (Registers::start(&cluster).await, Writing::start(&client));
        for size in sized(vec![6], vec![6, 12]) {
            for index in cluster.nodes.len()..size {
                cluster.join("us", ZONES[index % 3]).await;
            }
            cluster.wait_for_placement("us").await;
            assert_in_three_zones(&cluster);
            assert_eq!(shares(&cluster), vec![12 / size; size]);
        }
        let removed = cluster.nodes.len() - 3;
        for node in &cluster.nodes[..removed] {
            client.admin().remove_node(node.id().0, None).await.unwrap();
        }
        for index in 0..removed {
            wait_for_exit(&mut cluster, index).await;
        }
        cluster.wait_for_placement("us").await;
        assert_in_three_zones(&cluster);
        registers.finish().await;
        writing.finish().await;
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_keeps_its_replicas_during_a_short_absence_and_loses_them_after_a_long_one() {
        let mut cluster = Cluster::start_in_zones(&[""; 4], 3, |_| {}).await;
        let (client, before) = (cluster.client("us").await, cluster.roster("us"));
        let writing = Writing::start(&client);
        assert!(1 < cluster.nodes[3].replicas().len());
        cluster.nodes[3].stop().await;
        join_all(cluster.nodes[..3].iter().map(async |node| {
            let has_noticed = async || !node.placement().await.nodes[3].responds;
            cluster.wait_in("us", "the absence is noticed", has_noticed).await;
            node.wait_for_passes("allocator", 2).await;
            assert!(!node.placement().await.stable);
        }))
        .await;
        assert_eq!(cluster.roster("us"), before);

        restart_impatient(&mut cluster.nodes[..3]).await;
        cluster.wait_for_placement("us").await;
        let placement = cluster.nodes[0].placement().await;
        assert!(placement.nodes[3].down, "{placement:?}");
        assert!(
            client.admin().list_shards().await.unwrap().iter().all(|it| it.voters == [1, 2, 3])
        );

        cluster.pause_placement("us").await;
        cluster.nodes[3].start().await;
        cluster.wait_for_placement("us").await;
        assert!(cluster.data_shards().into_iter().all(|shard| cluster.nodes[3].has_dropped(shard)));
        cluster.resume_placement("us").await;
        cluster.wait_for_placement("us").await;
        assert_eq!(BTreeSet::from_iter(shares(&cluster)), [1, 2].into());
        writing.finish().await;
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn writes_continue_when_a_zone_with_half_of_the_nodes_is_lost_for_long() {
        let half = sized(4, 6);
        let zones = [vec!["a"; half], vec!["b"; half / 2], vec!["c"; half / 2]].concat();
        let mut cluster = Cluster::start_in_zones(&zones, 3, |_| {}).await;
        assert_in_three_zones(&cluster);
        let mut writing = Writing::start(&cluster.client("us").await);
        stop(&mut cluster.nodes[..half]).await;
        writing.wait_for_more().await;

        // Now they have no sample of the lost clocks, as five minutes after the loss.
        restart_impatient(&mut cluster.nodes[half..]).await;
        let registers = Registers::start(&cluster).await;
        cluster.wait_for_placement("us").await;
        assert_eq!(
            BTreeSet::from_iter(shares(&cluster)),
            [6 / half, 6_usize.div_ceil(half)].into()
        );
        assert_eq!(shares(&cluster).iter().sum::<usize>(), 6);
        writing.wait_for_more().await;
        registers.finish().await;
        writing.finish().await;
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_leader_that_is_removed_while_a_node_joins_stops_after_its_last_replica_has_moved() {
        let no_balancing = |config: &mut Config| config.raft.balance = false;
        let mut cluster = Cluster::start_in_zones(&ZONES, 4, no_balancing).await;
        cluster.make_leader(0).await;
        let (client, registers) = (cluster.client("us").await, Registers::start(&cluster).await);
        cluster.pause_placement("us").await;
        cluster.join("us", "a").await;
        client.admin().remove_node(1, None).await.unwrap();
        cluster
            .wait_in("us", "the moves are blocked", async || {
                let blocked = cluster.nodes[1].placement().await.blocked;
                blocked.iter().map(|it| &it.reason).eq(["placement is paused"; 3])
            })
            .await;
        assert!(client.admin().list_nodes().await.unwrap()[0].leaving);
        assert_eq!(shares(&cluster), [3, 3, 3, 0]);

        cluster.resume_placement("us").await;
        wait_for_exit(&mut cluster, 0).await;
        cluster.wait_for_placement("us").await;
        assert_in_three_zones(&cluster);
        registers.finish().await;
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_without_votes_stops_although_it_has_missed_its_removal() {
        let mut cluster = Cluster::start_in_zones(&[""], 1, |_| {}).await;
        let client = cluster.client("us").await;
        cluster.join("us", "").await;
        cluster.wait_for_placement("us").await;
        let [first, second] = [0, 1].map(|index| &cluster.nodes[index]);
        second.running().consensus().partition_from(&[first.id()]);
        client.admin().remove_node(2, None).await.unwrap();
        let is_dropped = async || first.placement().await.shards[0].learners.is_empty();
        cluster.wait_in("us", "node 2 is no member", is_dropped).await;
        assert!(!second.running().shards().roster().is_leaving(second.id()));
        second.running().consensus().partition_from(&[]);
        wait_for_exit(&mut cluster, 1).await;
        cluster.stop().await;
    }

    #[tokio::test]
    async fn only_the_first_start_says_how_far_the_region_can_grow_and_a_later_one_can_set_the_zone()
     {
        let dir = tempfile::tempdir().unwrap();
        let mut server = Server::start(dir.path().join("a"), None);
        let client = server.client().await;
        let log = server.log();
        assert!(log.contains("at most 6 nodes") && log.contains("ctl shards split"), "{log}");
        server.kill().await;
        server.start_again(&["--zone", "b"]);
        let has_zone = async || client.admin().list_nodes().await.is_ok_and(|it| it[0].zone == "b");
        tombolo_testing::wait_until("the roster has the zone", has_zone).await;
        assert!(!server.log().contains("--shards"));
    }
}
