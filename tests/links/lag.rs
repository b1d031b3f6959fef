//! What operators see of a backlog, and the limit that they can set on it.

use std::time::Duration;

use tokio::time::sleep;
use tombolo_demo::network::Partition;
use tombolo_testing::{small_log, wait_until, wait_until_trimmed};

use super::{ROUND_TRIP, Wan};

const CUT: Partition = Partition { one_way: false, reset: true };

#[tokio::test]
async fn the_lag_counts_from_a_write_that_the_log_no_longer_has_also_after_a_restart() {
    let mut wan = Wan::start(&["us", "eu"], 1, small_log).await;
    wan.network.partition("us", "eu", CUT).unwrap();
    wan.run("us", "put first v").await;
    sleep(Duration::from_secs(30)).await;
    wan.fill("us", 10, 2000).await;
    wait_until_trimmed(&wan.client("us").await).await;
    wan.cluster.node("us").stop().await;
    let us = wan.cluster.start_region("us").await;
    wait_until_trimmed(&us).await;
    let links = us.admin().list_links(None).await.unwrap().links;
    assert!(
        links.iter().any(|link| link.namespace == "default" && link.lag_seconds >= 30.0),
        "{links:?}"
    );
    wan.stop().await;
}

#[tokio::test]
async fn a_namespace_refuses_writes_beyond_its_largest_lag() {
    let wan = Wan::start(&["us", "eu", "ap"], 1, |_| {}).await;
    wan.create("other").await;
    wan.run("us", "ctl namespace update default --max-lag 5s --wait").await;
    assert!(wan.run("us", "ctl namespace export default").await.contains("max_lag = \"5s\""));
    let put = async || wan.cluster.command("us", "put k v --timeout 3s").await;
    let cut_off = async || {
        wan.network.isolate("us", CUT).unwrap();
        sleep(Duration::from_secs(10)).await;
        put().await.succeeds();
        sleep(Duration::from_secs(6)).await;
        assert!(put().await.err.contains("LAG_EXCEEDED"));
    };
    wan.network.partition("us", "ap", CUT).unwrap();
    wan.network.partition("eu", "ap", CUT).unwrap();
    put().await.succeeds();
    sleep(Duration::from_secs(6)).await;
    wan.run("us", "put k v --ack-regions 1").await;

    cut_off().await;
    wan.run("us", "put k v -n other").await;
    wan.run("us", "get k").await;
    wan.network.heal();
    wait_until("us accepts writes", async || put().await.is_success()).await;
    wan.run("us", "put k v --ack-regions 2").await;

    cut_off().await;
    for region in ["eu", "ap"] {
        wan.run("us", &format!("ctl region fence {region} --yes")).await;
    }
    wait_until("no other holder is left", async || put().await.is_success()).await;
    wan.run("us", "ctl region add eu").await;
    sleep(Duration::from_secs(6)).await;
    put().await.succeeds();
    wan.stop().await;
}

#[tokio::test]
async fn a_relay_passes_an_acknowledgement_on_at_once() {
    let wan = Wan::start(&["us", "eu", "ap"], 1, |_| {}).await;
    wan.network.partition("us", "ap", CUT).unwrap();
    sleep(Duration::from_secs(10)).await;
    let keys = wan.client("us").await.namespace("default");
    for key in 0..10 {
        keys.put(key.to_string(), "v").ack_regions(2).deadline(ROUND_TRIP * 3).await.unwrap();
    }
    wan.stop().await;
}

#[tokio::test]
async fn the_status_names_a_limit_that_differs_between_regions() {
    let wan = Wan::start(&["us", "eu"], 1, |config| {
        config.limits.max_value_bytes <<= u8::from(config.region == "us");
    })
    .await;
    let status = wan.run("eu", "ctl status -o table").await;
    assert!(status.contains("region us has other limits than region eu"), "{status}");
    assert!(status.contains("`limits.max_value_bytes` is 2097152 instead of 1048576"), "{status}");
    wan.stop().await;
}
