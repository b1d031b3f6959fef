//! Two processes of one sink.

use tombolo_client::proto::Rule;
use tombolo_testing::{Cluster, frequent_cleanup};

use super::harness::{Sink, Webhook, create};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_sink_outlasts_an_outage_and_clock_steps_and_follows_a_stop() {
    let mut cluster = Cluster::start_configured(&[("us", 1)], 1, frequent_cleanup).await;
    let (us, endpoint) = (cluster.client("us").await, &cluster.addresses("us")[0]);
    create(&[&us], "sinks", Rule::Lww).await;
    let (keys, webhook) = (us.namespace("default"), Webhook::start().await);
    let start = || Sink::of("default", endpoint, &webhook, "--lease 1h");
    let first = start();
    first.wait_for_log("the snapshot is delivered").await;
    let second = start();
    second.wait_for_log("waiting").await;

    cluster.node("us").stop().await;
    cluster.start_region("us").await;
    for (text, offset_ms) in [("ahead", 86_400_000), ("back", 0)] {
        cluster.node("us").running().clock().set_offset_ms(offset_ms);
        cluster.node("us").wait_for_passes("cleanup", 1).await;
        keys.put("key", text).await.unwrap();
        webhook.wait_for_text("key", text).await;
    }
    assert!(!second.output().contains("delivering"), "{}", second.output());

    first.terminate().await;
    second.wait_for_log("delivering").await;
    second.terminate().await;
    cluster.stop().await;
}
