//! The bytes transferred by a seeding that is interrupted: the regions are partitioned, the leader of
//! the source is killed, and the new region's node is killed. Little may be sent twice.

use tombolo_client::{
    Client,
    proto::{Membership, ShardSummary},
};
use tombolo_demo::{extra_region::ExtraRegion, network::Partition};
use tombolo_testing::{
    connect,
    demo::{endpoints, kill_leader, start},
    has_membership, random_bytes, wait_for_membership, wait_until,
};

/// Few large values, because the work grows with the keys, and the data must exceed what is in flight.
const KEYS: u64 = 1024;
const VALUE_BYTES: usize = 32 << 10;
const DATA_BYTES: u64 = KEYS * VALUE_BYTES as u64;
const PUTS_PER_COMMIT: u64 = 16;
/// The cost of the interruptions: trees, and data in flight. A seeding that started again after one
/// of them would cost more.
const EXTRA_BYTES_MAX: u64 = DATA_BYTES * 30 / 100;

enum Interruption {
    Partition,
    SourceKilled,
    ReceiverKilled,
}

/// Each with the percentage of the data after which it happens.
const INTERRUPTIONS: [(u64, Interruption); 3] = [
    (30, Interruption::Partition),
    (45, Interruption::SourceKilled),
    (60, Interruption::ReceiverKilled),
];

async fn fill(client: &Client) {
    for batch in 0..KEYS / PUTS_PER_COMMIT {
        let mut commit = client.namespace("default").commit();
        for number in batch * PUTS_PER_COMMIT..(batch + 1) * PUTS_PER_COMMIT {
            commit = commit.put(format!("key-{number}"), random_bytes(number, VALUE_BYTES));
        }
        commit.await.expect("committed");
    }
}

/// The bytes that the source has sent to the new region.
fn received_bytes(region: &ExtraRegion) -> u64 {
    let directions = region.network().status();
    directions.iter().filter(|it| it.from == "us").map(|it| it.delivered_bytes).sum()
}

/// Waits for a part of the data, however long that takes, as long as more of it arrives.
async fn wait_for_percent(region: &ExtraRegion, percent: u64) {
    for step in 1..=percent {
        let is_reached = async || DATA_BYTES * step / 100 <= received_bytes(region);
        wait_until("the seeding progresses", is_reached).await;
    }
}

async fn summary(client: &Client) -> Option<ShardSummary> {
    client.admin().summarize_namespace("default").await.ok()?.shards.pop()
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_interrupted_seeding_resumes_and_sends_little_twice() {
        let data = tempfile::tempdir().expect("a directory");
        let demo = start(&data, &["us"], 3, 1).await;
        let us = connect(endpoints(&demo, "us")).await;
        fill(&us).await;

        let region = ExtraRegion::start(&demo, "eu", 2, 1).await.expect("the region starts");
        let eu = connect(region.endpoints()).await;
        // Slow enough to be interrupted.
        eu.admin().limit_link("us", 4 << 20).await.expect("limited");
        us.admin().add_region("eu", 2, region.links()).await.expect("added");
        for (percent, interruption) in INTERRUPTIONS {
            wait_for_percent(&region, percent).await;
            // Holds the seeding, however long the interruption takes.
            let reset = matches!(interruption, Interruption::Partition);
            region.network().partition("us", "eu", Partition { reset, one_way: false }).unwrap();
            assert!(
                !has_membership(&us, "eu", Membership::Active).await,
                "the seeding is complete"
            );
            us.namespace("default")
                .put(format!("meanwhile-{percent}"), "v")
                .await
                .expect("written");
            let killed = match interruption {
                Interruption::Partition => None,
                Interruption::SourceKilled => {
                    Some((demo.fleet(), kill_leader(&demo, "us", &us).await))
                }
                Interruption::ReceiverKilled => {
                    let node = region.nodes()[0].name.clone();
                    region.fleet().kill(&node).await.expect("killed");
                    Some((region.fleet(), node))
                }
            };
            if let Some((fleet, node)) = killed {
                fleet.start(&node).await.expect("the node starts again");
            }
            region.network().heal();
        }
        wait_for_percent(&region, 100).await;
        wait_for_membership(&us, "eu", Membership::Active).await;
        wait_until("both regions have the same data", async || {
            let both = summary(&us).await.zip(summary(&eu).await);
            both.is_some_and(|(us, eu)| (us.root, us.frontier) == (eu.root, eu.frontier))
        })
        .await;
        let extra_bytes = received_bytes(&region) - DATA_BYTES;
        println!("{extra_bytes} bytes beyond the data");
        assert!(extra_bytes <= EXTRA_BYTES_MAX);
        region.stop().await;
        demo.stop().await;
    }
}
