//! The timeline.

use tombolo_client::{
    Client,
    proto::{CompleteBackup, FailedBackup, ListEventsRequest, Rule, record_backup_request::Report},
};
use tombolo_testing::{
    Cluster, US_AND_EU, wait_until,
    world::{World, held_by, with_home},
};

/// Waits for events whose text begins like this, and returns their number.
pub(crate) async fn wait_for(client: &Client, kind: &str, text: &str) -> usize {
    let mut count = 0;
    wait_until(text, async || {
        let request = ListEventsRequest { kinds: vec![kind.to_owned()], ..Default::default() };
        let events = client.admin().list_events(request).await.unwrap().events;
        assert!(events.iter().all(|it| it.kind == kind));
        count = events.iter().filter(|it| it.text.starts_with(text)).count();
        count > 0
    })
    .await;
    count
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_all_nodes_have_seen_is_listed_once() {
    let mut cluster = Cluster::start(&[("us", 3)], 2).await;
    cluster.wait_for_placement("us").await;
    let (us, shard) = (cluster.client("us").await, cluster.data_shards()[0]);
    us.admin().create_namespace("carts", Rule::Lww).await.unwrap();
    wait_for(&us, "policy", "namespace carts was created").await;
    let new = cluster.join_without_replicas("us").await;
    cluster.move_replica(shard, 0, new).await;
    wait_for(&us, "move", &format!("shard {shard} began to move from nodes 1, 2 and 3")).await;
    assert_eq!(
        wait_for(&us, "move", &format!("shard {shard} is now on nodes 2, 3 and 4")).await,
        1
    );

    cluster.nodes[1].stop().await;
    wait_for(&us, "node", "node 2 is unreachable").await;
    wait_until("the shard's leader and term are in the timeline", async || {
        let (term, leader) = cluster.nodes[new].running().shards().leadership_of(shard);
        let Some(leader) = leader else { return false };
        let text = format!("node {leader} became the leader of shard {shard} in term {term}\n");
        let listed = cluster.command("us", "ctl events --kind election,move --since 1h -o table");
        listed.await.succeeds().matches(&text).count() == 1
    })
    .await;
    cluster.nodes[1].start().await;
    wait_for(&us, "node", "resolved: node 2 is unreachable").await;
    assert_eq!(wait_for(&us, "node", "node 4 joined the region").await, 1);
    assert_eq!(wait_for(&us, "policy", "namespace carts was created").await, 1);
    cluster.command("us", "ctl events --kind vote").await.fails(2, "expected one of election");
    cluster.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn links_and_repairs_are_listed_also_after_a_restart() {
        let (mut cluster, us, eu) = Cluster::start_pair(1).await;
        eu.namespace("default").put("k", "v").ack_regions(1).await.unwrap();
        us.admin().start_repair("eu", Some("default")).await.unwrap();
        wait_for(&us, "repair", "shard 0 finished repairing namespace default from eu").await;
        us.admin().pause_link("eu").await.unwrap();
        wait_for(&us, "link", "the link from eu was paused").await;
        us.admin().resume_link("eu").await.unwrap();
        wait_for(&us, "link", "the link from eu was resumed").await;

        cluster.nodes[0].stop().await;
        cluster.nodes[0].start().await;
        assert_eq!(wait_for(&us, "node", "node 1 stopped").await, 1);
        assert_eq!(wait_for(&us, "node", "node 1 started").await, 2);
        let listed = cluster.command("us", "ctl events --kind repair -o json").await.json();
        assert_eq!(listed["events"][0]["peerRegion"], "eu");
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn seedings_failovers_and_backups_are_listed() {
        let world = World::start_with(&US_AND_EU, |_| {}).await;
        let eu = world.client("eu");
        let listed = async || world.cluster.command("eu", "ctl events -o json").await.succeeds();
        world.create("seats", Rule::Lww, with_home(held_by(&["us"]), "us")).await;
        world.apply("seats", with_home(held_by(&["us", "eu"]), "us")).await;
        wait_until("the seeding is listed", async || {
            listed().await.contains("finished copying namespace seats from us")
        })
        .await;

        let complete = CompleteBackup { name: "b1".into(), records: 7, ..Default::default() };
        eu.admin().record_backup(Report::Complete(complete)).await.unwrap();
        wait_for(&eu, "backup", "backup b1 was completed with 7 records").await;
        let failed = FailedBackup { problem: "cannot read `secret`".into(), ..Default::default() };
        eu.admin().record_backup(Report::Failed(failed)).await.unwrap();
        wait_for(&eu, "backup", "a backup of region eu failed").await;
        assert!(!listed().await.contains("secret"));

        world.cut_off("us");
        world.fail_over("eu", "seats").await;
        wait_for(&eu, "policy", "namespace seats failed over from us to eu").await;
        world.stop().await;
    }
}
