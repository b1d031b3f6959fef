//! Sinks that are killed, receivers that fail, and a lost region.

use std::{
    collections::{BTreeMap, HashSet},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use rand::{Rng, SeedableRng, rngs::StdRng};
use tokio::time::sleep;
use tombolo_client::proto::Rule;
use tombolo_testing::{Cluster, frequent_cleanup, seed, wait_until, wait_until_no_tombstones};

use super::harness::{Sink, Webhook, create, key_of, status};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sink_that_is_killed_20_times_under_load_misses_no_change_and_keeps_the_order() {
    let cluster = Cluster::start(&[("us", 1)], 4).await;
    let (us, endpoint) = (cluster.client("us").await, &cluster.addresses("us")[0]);
    create(&[&us], "sinks", Rule::Lww).await;
    let (keys, webhook) = (us.namespace("default"), Webhook::start().await);
    let start =
        || Sink::of("default", endpoint, &webhook, "--instance a --lease 2s --batch-size 20");
    let sink = start();
    sink.wait_for_log("the snapshot is delivered").await;

    let (is_done, mut random) = (AtomicBool::new(false), StdRng::seed_from_u64(seed()));
    let mut written = BTreeMap::<String, Vec<String>>::new();
    let load = async {
        for number in (0..100_000).take_while(|_| !is_done.load(Ordering::Relaxed)) {
            let key = format!("k{}", number % 16);
            let outcome = match number % 7 {
                0 => keys.delete(&key).await,
                _ => keys.put(&key, number.to_string()).await,
            };
            written.entry(key).or_default().push(outcome.unwrap().dot.to_string());
            sleep(Duration::from_millis(20)).await;
        }
    };
    let kills = async {
        let mut sink = sink;
        for round in 0..20 {
            let (requests, failures) = (webhook.inbox().requests, round % 3);
            webhook.inbox().answers.extend([503, 429].into_iter().take(failures));
            // Some are killed while the receiver fails, others after it has recovered.
            let count = requests + random.random_range(1..=failures + 3);
            wait_until("the sink sends", async || count <= webhook.inbox().requests).await;
            sleep(Duration::from_millis(random.random_range(0..300))).await;
            sink.kill().await;
            sink = start();
        }
        is_done.store(true, Ordering::Relaxed);
        sink
    };
    let ((), sink) = tokio::join!(load, kills);
    // Also the last write of each key, so that no repetition is still under way.
    for (key, dots) in &mut written {
        dots.push(keys.put(key, "end").await.unwrap().dot.to_string());
    }
    for key in written.keys() {
        webhook.wait_for_text(key, "end").await;
    }
    sink.terminate().await;

    let (mut received, mut ids) = (BTreeMap::<String, Vec<String>>::new(), HashSet::new());
    for change in webhook.of_type("change").iter().filter(|it| ids.insert(it["id"].to_string())) {
        let dot = change["source"]["dot"].as_str().unwrap().to_owned();
        received.entry(key_of(change).to_owned()).or_default().push(dot);
    }
    assert_eq!(received, written);
    assert_eq!(webhook.of_type("snapshot_started").len(), 1);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sink_continues_in_another_region_and_another_process_after_a_crash() {
    let (mut cluster, us, eu) = Cluster::start_pair(2).await;
    create(&[&us, &eu], "sinks", Rule::Lww).await;
    let (in_us, in_eu) = (cluster.addresses("us").remove(0), cluster.addresses("eu").remove(0));
    let (both, webhook) = (format!("us={in_us},eu={in_eu}"), Webhook::start().await);
    let sink = Sink::of("default", &both, &webhook, "--lease 3s --accept overwrite");
    sink.wait_for_log("the snapshot is delivered").await;
    us.namespace("default").put("k", "us").ack_regions(1).await.unwrap();
    webhook.wait_for_text("k", "us").await;
    wait_until("eu has the position", async || {
        let is_stored = eu.namespace("sinks").get("default").await.unwrap().value().is_some();
        is_stored && status("default", &in_eu).await["state"] == "streaming"
    })
    .await;
    cluster.node("us").stop().await;
    eu.namespace("default").put("k", "eu").await.unwrap();
    webhook.wait_for_text("k", "eu").await;
    assert!(sink.output().contains("of region eu"), "{}", sink.output());

    sink.kill().await;
    eu.namespace("default").put("k", "later").await.unwrap();
    let standby = Sink::of("default", &both, &webhook, "--accept overwrite");
    webhook.wait_for_text("k", "later").await;
    assert!(standby.output().contains("waiting: process"), "{}", standby.output());
    assert_eq!(webhook.of_type("snapshot_started").len(), 1);
    standby.terminate().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletions_are_not_missed_after_an_interrupted_snapshot() {
    let cluster = Cluster::start_configured(&[("us", 1)], 1, |config| {
        frequent_cleanup(config);
        (config.watch.history_bytes, config.watch.history_time) = (0, Duration::ZERO);
    })
    .await;
    let (us, endpoint) = (cluster.client("us").await, &cluster.addresses("us")[0]);
    create(&[&us], "sinks", Rule::Lww).await;
    let (keys, webhook) = (us.namespace("default"), Webhook::start().await);
    for key in ["a", "b", "c"] {
        keys.put(key, "v").await.unwrap();
    }
    // The receiver gets the snapshot, but the sink never learns that.
    webhook.inbox().unconfirmed_after = Some(1);
    let sink = Sink::of("default", endpoint, &webhook, "--instance a");
    webhook.wait_for_text("a", "v").await;
    sink.kill().await;
    keys.delete("a").await.unwrap();
    wait_until_no_tombstones(&[&us]).await;
    webhook.inbox().unconfirmed_after = None;
    let sink = Sink::of("default", endpoint, &webhook, "--instance a");
    sink.wait_for_log("the snapshot is delivered").await;
    sink.terminate().await;
    assert_eq!(Vec::from_iter(webhook.copy().into_keys()), ["b", "c"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_permanent_refusal_stops_the_sink_and_skips_nothing() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let (us, endpoint) = (cluster.client("us").await, &cluster.addresses("us")[0]);
    create(&[&us], "sinks", Rule::Lww).await;
    let (keys, webhook) = (us.namespace("default"), Webhook::start().await);
    let start = || Sink::of("default", endpoint, &webhook, "--instance a --log-keys");
    for number in 0..20 {
        keys.put(format!("k{number}"), "v").await.unwrap();
    }
    for (answer, text) in [(404, "404 Not Found"), (307, "redirects are not followed")] {
        webhook.inbox().answers.push_back(answer);
        start().fails(1, text).await;
    }
    assert_eq!(webhook.inbox().requests, 2);

    // Batches are split until they fit.
    webhook.inbox().bytes_max = Some(2000);
    let sink = start();
    sink.wait_for_log("the snapshot is delivered").await;
    assert_eq!(webhook.copy().len(), 20);
    let large = keys.put("large", "x".repeat(2000)).await.unwrap();
    keys.put("after", "v").await.unwrap();
    sink.wait_for_log(r#"{"key":"large"}: it is too large"#).await;
    sink.fails(1, &format!("event 0/{} of", large.dot)).await;
    let failed = status("default", endpoint).await;
    assert_eq!(failed["state"], "failed");
    assert!(failed["error"].as_str().unwrap().contains("too large"), "{failed}");
    assert_eq!(webhook.copy().len(), 20);

    webhook.inbox().bytes_max = None;
    let sink = start();
    webhook.wait_for_text("after", "v").await;
    assert_eq!(webhook.copy().len(), 22);
    let _successor = start();
    sink.fails(1, "has replaced this process").await;
    cluster.stop().await;
}
