//! The bytes that comparisons and repairs exchange.

use std::{collections::BTreeSet, time::Duration};

use futures::{StreamExt, stream};
use tombolo_client::Client;
use tombolo_testing::{
    Cluster, US_AND_EU, frequent_cleanup, metric, wait_until, wait_until_trimmed,
};

const KIB: f64 = 1024.0;
/// The keys that exist in both regions. Their size is far above `FIXED_BYTES`.
const KEYS: usize = 1024;
const VALUE_BYTES: usize = 2048;
/// For trees and digests.
const FIXED_BYTES: f64 = 256.0 * KIB;
const PUTS_PER_COMMIT: usize = 128;
const CONCURRENT_COMMITS: usize = 4;

async fn start() -> Cluster {
    Cluster::start_configured(&US_AND_EU, 1, |config| {
        config.replication.change_log_bytes = 1 << 10;
        // Automatic repairs would be counted, too.
        config.replication.repair_interval = Duration::from_secs(3600);
    })
    .await
}

/// Puts `numbers`, and returns the bytes of the keys and values.
async fn put_all(client: &Client, numbers: impl Iterator<Item = usize>, text: &str) -> f64 {
    let numbers: Vec<usize> = numbers.collect();
    let value = text.repeat(VALUE_BYTES / text.len());
    let key = |number: &usize| format!("key-{number:07}");
    let commits = numbers.chunks(PUTS_PER_COMMIT).map(|numbers| {
        let commit = client.namespace("default").commit();
        numbers.iter().fold(commit, |commit, number| commit.put(key(number), value.clone()))
    });
    let commits = stream::iter(commits.map(IntoFuture::into_future));
    let mut commits = commits.buffer_unordered(CONCURRENT_COMMITS);
    while let Some(committed) = commits.next().await {
        committed.expect("committed");
    }
    let bytes: usize = numbers.iter().map(|number| key(number).len() + value.len()).sum();
    bytes as f64
}

/// The bytes that both regions have exchanged for repairs and comparisons.
async fn exchanged_bytes(cluster: &Cluster) -> f64 {
    let mut bytes = 0.0;
    for node in &cluster.nodes {
        bytes += metric(node, "tombolo_repair_exchanged_bytes_total").await;
    }
    bytes
}

async fn summaries(clients: [&Client; 2]) -> BTreeSet<(Vec<u8>, u64, bool)> {
    let mut summaries = BTreeSet::new();
    for client in clients {
        for row in client.admin().summarize_namespace("default").await.expect("summaries").shards {
            summaries.insert((row.frontier.to_vec(), row.root, row.repairing));
        }
    }
    summaries
}

async fn wait_until_equal(clients: [&Client; 2]) {
    wait_until("the regions are equal", async || summaries(clients).await.len() == 1).await;
}

/// Writes in `us` while `eu` is down, and returns the bytes of the keys and values.
async fn write_while_eu_is_down(
    cluster: &mut Cluster,
    us: &Client,
    numbers: impl Iterator<Item = usize>,
) -> f64 {
    cluster.nodes[1].stop().await;
    let bytes = put_all(us, numbers, "down").await;
    wait_until_trimmed(us).await;
    cluster.nodes[1].start().await;
    cluster.wait_ready().await;
    bytes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cost_of_a_repair_is_proportional_to_the_differences() {
    let mut cluster = start().await;
    let us = cluster.client("us").await;
    put_all(&us, 0..KEYS, "before").await;
    let eu = cluster.client("eu").await;
    wait_until_equal([&us, &eu]).await;

    let before = exchanged_bytes(&cluster).await;
    let same = us.admin().list_differences("eu", "default", 0).await.unwrap().shards;
    assert!(same[0].same_point && same[0].keys.is_empty(), "{same:?}");
    let cost = exchanged_bytes(&cluster).await - before;
    assert!(cost > 0.0 && cost <= 64.0 * KIB, "{cost} bytes exchanged for equal regions");

    // A restart resets the counters of eu, so only those of us have a previous value.
    let before = metric(&cluster.nodes[0], "tombolo_repair_exchanged_bytes_total").await;
    // One value that is larger than the change log may be.
    cluster.nodes[1].stop().await;
    us.namespace("default").put("key-0000007", "w".repeat(4 << 10)).await.unwrap();
    wait_until_trimmed(&us).await;
    cluster.nodes[1].start().await;
    cluster.wait_ready().await;
    let eu = cluster.client("eu").await;
    wait_until_equal([&us, &eu]).await;
    let cost = exchanged_bytes(&cluster).await - before;
    assert!(metric(&cluster.nodes[1], "tombolo_repair_records_total").await >= 1.0);
    assert!(cost <= FIXED_BYTES, "{cost} bytes exchanged for one key");

    let before = metric(&cluster.nodes[0], "tombolo_repair_exchanged_bytes_total").await;
    let (many, step) = (KEYS / 8, 8);
    let differing =
        write_while_eu_is_down(&mut cluster, &us, (0..many).map(|number| number * step)).await;
    let eu = cluster.client("eu").await;
    wait_until_equal([&us, &eu]).await;
    let cost = exchanged_bytes(&cluster).await - before;
    let bound = 2.0 * differing + FIXED_BYTES;
    assert!(metric(&cluster.nodes[1], "tombolo_repair_records_total").await >= many as f64);
    assert!(cost <= bound, "{cost} bytes exchanged for {many} keys of {differing} bytes");
    println!("{many} keys of {differing} bytes repaired with {cost} bytes");
    cluster.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_cost_of_a_repair_after_a_long_partition_is_proportional_to_the_writes() {
        let mut cluster = start().await;
        let us = cluster.client("us").await;
        let base = KEYS / 2;
        put_all(&us, 0..base, "before").await;
        let eu = cluster.client("eu").await;
        wait_until_equal([&us, &eu]).await;

        // In turn, each region makes as many writes as there are keys, half of them to new keys.
        cluster.nodes[1].stop().await;
        let mut differing = put_all(&us, base / 2..base + base / 2, "only in us").await;
        wait_until_trimmed(&us).await;
        cluster.nodes[0].stop().await;
        // Not from the start: the first keys would then need a repair, too.
        frequent_cleanup(&mut cluster.nodes[1].config);
        cluster.nodes[1].start().await;
        wait_until("eu is ready", async || {
            cluster.nodes[1].node.as_ref().is_some_and(tombolo::node::Node::is_ready)
        })
        .await;
        let eu = cluster.client("eu").await;
        let numbers = (0..base / 2).chain(2 * base..2 * base + base / 2);
        differing += put_all(&eu, numbers, "only in eu").await;
        wait_until_trimmed(&eu).await;
        cluster.nodes[0].start().await;
        cluster.wait_ready().await;
        let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
        wait_until_equal([&us, &eu]).await;
        let cost = exchanged_bytes(&cluster).await;
        let bound = 1.5 * differing + FIXED_BYTES;
        assert!(cost <= bound, "{cost} bytes exchanged for {differing}");
        println!("{base} writes per region, {differing} bytes, repaired with {cost} bytes");
        cluster.stop().await;
    }
}
