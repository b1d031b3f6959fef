//! The bytes transferred by a seeding that is interrupted: a leader of the source is killed, the
//! new region's node is killed, and the regions are partitioned. Little may be sent twice.
//!
//! `scripts/bench seed` runs the test at full size.

use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tombolo_client::{Client, proto};
use tombolo_demo::{demo::Demo, extra_region::ExtraRegion, network::Partition};

use crate::{TIMEOUT, connect, endpoints, kill_leader, start, wait_within};

const PUTS_PER_COMMIT: usize = 128;
const CONCURRENT_COMMITS: usize = 16;
const VALUE_BYTES: usize = 256;
/// The hash tags of the keys: enough to cover all shards.
const TAGS: usize = 16;
/// The cost of the interruptions that does not depend on the size: trees, and data in flight.
const FIXED_BYTES: f64 = 6.0 * 1024.0 * 1024.0;
/// The fractions of the seeding at which it is interrupted.
const INTERRUPT_AT: [f64; 3] = [0.2, 0.45, 0.7];
const PARTITION_TIME: Duration = Duration::from_secs(3);

fn key_count() -> usize {
    let count = std::env::var("TOMBOLO_SEED_KEYS").ok();
    count.map_or(40_000, |number| number.parse().expect("TOMBOLO_SEED_KEYS is a number"))
}

fn time_limit() -> Duration {
    TIMEOUT + Duration::from_millis(9 * key_count() as u64)
}

async fn wait_until(description: &str, condition: impl AsyncFnMut() -> bool) {
    wait_within(time_limit(), description, condition).await;
}

/// Bytes that do not compress.
fn value(number: usize) -> Vec<u8> {
    let mut state = number as u64 + 1;
    let mut next = || {
        state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
        (state >> 56) as u8
    };
    (0..VALUE_BYTES).map(|_| next()).collect()
}

async fn fill(client: &Client) {
    let numbers: Vec<usize> = (0..key_count()).collect();
    let commits = numbers.chunks(PUTS_PER_COMMIT).enumerate().map(|(batch, numbers)| {
        let commit = client.namespace("default").commit();
        // All keys of a commit must lie in one shard.
        let key = |number| format!("{{{}}}-{number:07}", batch % TAGS);
        numbers.iter().fold(commit, |commit, &number| commit.put(key(number), value(number)))
    });
    let commits = stream::iter(commits.map(IntoFuture::into_future));
    let mut commits = commits.buffer_unordered(CONCURRENT_COMMITS);
    while let Some(committed) = commits.next().await {
        committed.expect("committed");
    }
}

/// Writes new keys until `stop` is cancelled, and returns their number.
fn spawn_writer(
    client: Client,
    prefix: &'static str,
    stop: CancellationToken,
) -> JoinHandle<usize> {
    tokio::spawn(async move {
        let mut written = 0;
        while !stop.is_cancelled() {
            let key = format!("{prefix}-{written:07}");
            client.namespace("default").put(key, value(written)).await.expect("written");
            written += 1;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        written
    })
}

/// The bytes that the source has sent to the new region.
fn received_bytes(region: &ExtraRegion, name: &str) -> f64 {
    let directions = region.network().status();
    let bytes = directions.iter().filter(|it| it.from == "us" && it.to == name);
    bytes.map(|it| it.delivered_bytes as f64).sum()
}

async fn is_active(us: &Client, name: &str) -> bool {
    let region = us.admin().get_region(name).await;
    region.is_ok_and(|region| region.membership() == proto::Membership::Active)
}

/// Adds a region and waits until it is seeded. Interrupts the seeding if `expected`, its size in
/// bytes, is given. Returns the bytes received, without those of concurrent writes.
async fn seed(
    demo: &Demo,
    us: &Client,
    name: &'static str,
    number: u16,
    expected: Option<f64>,
) -> f64 {
    let region = ExtraRegion::start(demo, name, number, 1).await.expect("the region starts");
    let client = connect(region.endpoints()).await;
    // Slow enough to be interrupted.
    client.admin().limit_link("us", 4 << 20).await.expect("limited");
    let stop = CancellationToken::new();
    let writing = spawn_writer(us.clone(), name, stop.clone());
    us.admin().add_region(name, u32::from(number), region.links()).await.expect("added");
    for (index, fraction) in INTERRUPT_AT.into_iter().enumerate() {
        let Some(expected) = expected else { break };
        // At a fixed short interval, so that the interruption is not late.
        let is_reached = async {
            while received_bytes(&region, name) <= fraction * expected {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(time_limit(), is_reached).await.expect("the next part arrives");
        assert!(!is_active(us, name).await, "the seeding was complete before the interruption");
        match index {
            0 => {
                let killed = kill_leader(demo, "us", us).await;
                // The seeding could be complete before this node is ready.
                demo.fleet().start(&killed).await.expect("the node starts again");
            }
            1 => {
                let node = region.nodes()[0].name.clone();
                region.fleet().kill(&node).await.expect("killed");
                region.fleet().start(&node).await.expect("the node starts again");
                region.wait_ready().await.expect("the node is ready");
            }
            _ => {
                region.network().partition("us", name, Partition::default()).expect("two regions");
                tokio::time::sleep(PARTITION_TIME).await;
                region.network().heal();
            }
        }
    }
    wait_until("the region is active", async || is_active(us, name).await).await;
    let bytes = received_bytes(&region, name);
    stop.cancel();
    let written = writing.await.expect("no panic");
    demo.wait_ready(TIMEOUT).await.expect("all nodes are ready");
    wait_until("both regions have the same data", async || {
        let (Ok(source), Ok(copy)) = (
            us.admin().summarize_namespace("default").await,
            client.admin().summarize_namespace("default").await,
        ) else {
            return false;
        };
        let roots = |summary: &proto::SummarizeNamespaceResponse| {
            let row = |row: &proto::ShardSummary| (row.shard, row.root, row.frontier.clone());
            summary.shards.iter().map(row).collect::<Vec<_>>()
        };
        !source.shards.is_empty() && roots(&source) == roots(&copy)
    })
    .await;
    us.admin().remove_region(name).await.expect("removed");
    region.stop().await;
    bytes - (written * (VALUE_BYTES + 64)) as f64
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_seeding_resumes_and_sends_little_twice() {
    let data = tempfile::tempdir().expect("a directory");
    let demo = start(&data, &["us"], 3, 2).await;
    let us = connect(endpoints(&demo, "us")).await;
    fill(&us).await;

    let uninterrupted = seed(&demo, &us, "ap", 2, None).await;
    let interrupted = seed(&demo, &us, "eu", 3, Some(uninterrupted)).await;
    println!("{uninterrupted} bytes, {interrupted} with interruptions");
    assert!(interrupted <= 1.05 * uninterrupted + FIXED_BYTES, "{interrupted} bytes received");
    demo.stop().await;
}
