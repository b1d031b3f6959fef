//! A region hands its writes over before it is fenced or removed.

use std::{collections::BTreeSet, time::Duration};

use futures::future::join_all;
use tokio::time::sleep;
use tombolo_client::{
    Keyspace,
    proto::{LinkPhase, Membership},
};
use tombolo_demo::network::Partition;
use tombolo_testing::wait_until;

use super::Wan;

const REGIONS: [&str; 3] = ["us", "eu", "ap"];
const WRITES_MAX: usize = 10_000;

/// Writes until the region refuses, and returns the acknowledged keys. Odd writers use commits over several shards.
async fn write_until_fenced(keys: &Keyspace, writer: usize) -> Vec<String> {
    let mut acknowledged = Vec::new();
    for number in 0..WRITES_MAX {
        let count = if writer.is_multiple_of(2) { 1 } else { 4 };
        let names = Vec::from_iter((0..count).map(|part| format!("k{writer}-{number}-{part}")));
        let commit = names.iter().fold(keys.commit(), |commit, name| commit.put(name.clone(), "v"));
        match commit.await {
            Ok(_) => acknowledged.extend(names),
            Err(error) => {
                assert_eq!(error.reason(), Some("REGION_FENCED"), "{error}");
                return acknowledged;
            }
        }
        sleep(Duration::from_millis(5)).await;
    }
    panic!("the region still accepts writes");
}

/// Waits until a region no longer pulls from `ap`.
async fn wait_until_paused(wan: &Wan, region: &str) {
    let admin = wan.client(region).await.admin();
    wait_until("the links are paused", async || {
        let links = admin.list_links(Some("ap")).await.unwrap().links;
        links.iter().all(|link| link.phase() == LinkPhase::Paused)
    })
    .await;
}

async fn membership(wan: &Wan) -> Membership {
    wan.client("us").await.admin().get_region("ap").await.unwrap().membership()
}

#[tokio::test]
async fn a_busy_region_loses_no_acknowledged_write_when_it_is_excluded() {
    for expected in [Membership::Removed, Membership::Fenced] {
        let wan = Wan::start(&REGIONS, 3, |_| {}).await;
        let admin = wan.client("us").await.admin();
        let keys = wan.client("ap").await.namespace("default");
        let writers = join_all((0..8).map(|writer| write_until_fenced(&keys, writer)));
        let exclusion = async {
            sleep(Duration::from_millis(500)).await;
            match expected {
                Membership::Removed => drop(admin.remove_region("ap").await.unwrap()),
                _ => assert_eq!(admin.fence("ap").await.unwrap().unreplicated_writes, Some(0)),
            }
        };
        let (written, ()) = tokio::join!(writers, exclusion);
        assert_eq!(membership(&wan).await, expected);
        let written = BTreeSet::from_iter(written.into_iter().flatten());
        assert!(written.len() > 8);
        for region in ["us", "eu"] {
            wait_until("all writes have arrived", async || {
                wan.count(region).await == written.len()
            })
            .await;
        }
        wan.stop().await;
    }
}

#[tokio::test]
async fn writes_that_cannot_be_handed_over_are_lost_only_with_consent() {
    let wan = Wan::start(&REGIONS, 1, |_| {}).await;
    for region in ["us", "eu"] {
        wan.run(region, "ctl link pause ap").await;
        wait_until_paused(&wan, region).await;
    }
    wan.fill("ap", 20, 10).await;
    let refusal = wan.client("us").await.admin().remove_region("ap").await.unwrap_err();
    assert_eq!(refusal.reason(), Some("HARM_NOT_ACCEPTED"));
    for line in ["remove ap", "remove ap --yes", "remove ap --abandon", "fence ap --yes"] {
        let outcome = wan.cluster.command("us", &format!("ctl region {line}")).await;
        assert!(outcome.err.contains("--accept loss"), "{}", outcome.err);
        outcome.fails(4, "20 writes");
    }
    assert_eq!(membership(&wan).await, Membership::Active);
    wan.run("ap", "put other v --timeout 500ms").await;

    let fenced = wan.cluster.command("us", "ctl region fence ap --accept loss").await.reports();
    assert!(fenced.contains("keeps 21 writes for review"), "{fenced}");
    wan.cluster.command("us", "ctl region remove ap").await.fails(4, "21 writes");
    wan.run("us", "ctl region remove ap --accept loss").await;
    assert_eq!(membership(&wan).await, Membership::Removed);
    wan.stop().await;
}

#[tokio::test]
async fn a_region_that_does_not_answer_is_fenced_but_removed_only_with_consent() {
    for reset in [true, false] {
        let wan = Wan::start(&REGIONS, 1, |_| {}).await;
        wan.network.isolate("ap", Partition { one_way: false, reset }).unwrap();
        wan.run("us", "ctl region fence ap --timeout 5s").await;
        wan.cluster.command("us", "ctl region remove ap --yes").await.fails(4, "may have writes");
        assert_eq!(membership(&wan).await, Membership::Fenced);
        for line in ["ctl region remove ap --accept loss", "ctl region remove ap"] {
            wan.run("us", line).await;
        }
        wan.stop().await;
    }
}

#[tokio::test]
async fn a_region_with_the_last_copy_of_a_lost_region_is_not_removed() {
    let wan = Wan::start(&REGIONS, 1, |_| {}).await;
    let cut = Partition { one_way: false, reset: true };
    wan.network.partition("us", "eu", cut).unwrap();
    wan.run("us", "ctl link pause ap").await;
    wait_until_paused(&wan, "us").await;
    wan.run("eu", "put k v --ack-regions 1").await;
    wan.network.isolate("eu", cut).unwrap();
    wan.run("us", "ctl region fence eu").await;
    let ap = wan.client("ap").await.admin();
    wait_until("ap knows of the fence", async || {
        ap.get_region("eu").await.unwrap().membership() == Membership::Fenced
    })
    .await;
    wan.cluster.command("us", "ctl region remove ap --yes").await.fails(4, "1 write");
    wan.run("us", "ctl link resume ap").await;
    wan.wait_for_count("us", 1).await;
    wan.run("us", "ctl region remove ap --yes").await;
    wan.stop().await;
}
