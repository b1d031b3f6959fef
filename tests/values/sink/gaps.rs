//! A sink stops where it cannot keep its receiver exact, until the operator accepts that.

use std::time::Duration;

use futures::StreamExt;
use serde_json::{Value, json};
use tombolo_client::{WatchEvent, proto::Rule};
use tombolo_testing::{
    Cluster, US_AND_EU, frequent_cleanup, wait_until, wait_until_no_tombstones, world::World,
};

use super::harness::{Sink, Webhook, create, end_registration, status};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_is_kept_for_a_stopped_sink_which_stops_if_it_is_trimmed_nevertheless() {
    let cluster = Cluster::start_configured(&[("us", 1)], 1, |config| {
        frequent_cleanup(config);
        config.watch.history_bytes = 0;
        config.watch.history_time = Duration::ZERO;
    })
    .await;
    cluster.wait_for_newest_level().await;
    let us = cluster.client("us").await;
    let endpoint = &cluster.addresses("us")[0];
    create(&[&us], "sinks", Rule::Lww).await;
    let keys = us.namespace("default");
    let webhook = Webhook::start().await;
    let start = |more| Sink::of("default", endpoint, &webhook, more);
    for key in ["a", "b", "c"] {
        keys.put(key, "v").await.unwrap();
    }
    let sink = start("");
    sink.wait_for_log("the snapshot is delivered").await;
    sink.terminate().await;

    keys.delete("a").await.unwrap();
    wait_until_no_tombstones(&[&us]).await;
    cluster.nodes[0].wait_for_passes("cleanup", 3).await;
    let sink = start("");
    webhook.wait_for("a", |change| change["op"] == "d").await;
    sink.terminate().await;

    end_registration(&us, "default", "default").await;
    let token = keys.watch().stream().next().await.unwrap().unwrap().token.unwrap();
    keys.delete("b").await.unwrap();
    keys.put("d", "v").await.unwrap();
    wait_until_no_tombstones(&[&us]).await;
    wait_until("the log is trimmed", async || {
        let second = keys.watch().resume(token.clone()).stream().skip(1).next().await;
        matches!(second.unwrap().unwrap().event, WatchEvent::Reset { .. })
    })
    .await;
    for _ in 0..2 {
        start("").fails(4, "add --accept loss").await;
    }
    let failed = status("default", endpoint).await;
    assert_eq!(failed["state"], "failed");
    assert!(failed["error"].as_str().unwrap().contains("the change log no longer has"), "{failed}");
    assert_eq!(webhook.of_type("snapshot_started").len(), 1);

    let sink = start("--accept loss");
    sink.wait_for_log("the snapshot is delivered").await;
    sink.terminate().await;
    assert_eq!(webhook.of_type("snapshot_started").pop().unwrap()["reason"], "history_gone");
    let completed = webhook.of_type("snapshot_completed").pop().unwrap();
    let generation = completed["source"]["generation"].as_u64();
    let mut copy = webhook.copy();
    copy.retain(|_, change| generation <= change["source"]["generation"].as_u64());
    assert_eq!(Vec::from_iter(copy.into_keys()), ["c", "d"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sink_starts_over_only_with_consent() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let us = cluster.client("us").await;
    let endpoint = &cluster.addresses("us")[0];
    for name in ["sinks", "people"] {
        create(&[&us], name, Rule::Lww).await;
    }
    let positions = us.namespace("sinks");
    let webhook = Webhook::start().await;
    let start = |more| Sink::of("people", endpoint, &webhook, more);
    let starts_over_after = async |cause: &str| {
        let snapshots = webhook.of_type("snapshot_started").len();
        start("").fails(4, cause).await;
        assert_eq!(webhook.of_type("snapshot_started").len(), snapshots);
        let sink = start("--accept loss");
        sink.wait_for_log("the snapshot is delivered").await;
        sink
    };

    let sink = start("");
    sink.wait_for_log("the snapshot is delivered").await;
    cluster.command("us", "sink delete people --accept loss").await.fails(1, "is running");
    positions.delete("people").await.unwrap();
    sink.fails(4, "its position was deleted").await;
    starts_over_after("its position was deleted").await.terminate().await;
    positions.delete("people").await.unwrap();
    let sink = starts_over_after("its position was deleted").await;

    cluster.command("us", "ctl namespace delete people --yes").await.reports();
    sink.fails(1, "NAMESPACE_NOT_FOUND").await;
    let failed = status("people", endpoint).await;
    assert!(failed["error"].as_str().unwrap().contains("namespace was deleted"), "{failed}");
    create(&[&us], "people", Rule::Lww).await;
    starts_over_after("RESUME_TOKEN_MISMATCH").await.terminate().await;

    // As in a position that a recovery has taken back with the data.
    let stored = positions.get("people").await.unwrap();
    let mut record: Value = serde_json::from_slice(stored.value().unwrap()).unwrap();
    record["life"]["incarnation"] = json!(9);
    positions.put("people", record.to_string()).await.unwrap();
    starts_over_after("its region was recovered").await.terminate().await;

    cluster.command("us", "sink delete people").await.fails(4, "add --accept loss");
    cluster.command("us", "sink delete people --accept loss").await.reports();
    cluster.command("us", "sink status people").await.fails(3, "there is no sink");
    let sink = start("");
    sink.wait_for_log("the snapshot is delivered").await;
    sink.terminate().await;
    let ends = webhook.of_type("snapshot_completed");
    assert!(ends.is_sorted_by(|a, b| a["min_generation"].as_u64() < b["min_generation"].as_u64()));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sink_stays_in_the_region_of_its_position() {
    let (mut cluster, us, eu) = Cluster::start_pair(1).await;
    create(&[&us, &eu], "sinks", Rule::Lww).await;
    let in_us = cluster.addresses("us").remove(0);
    let in_eu = cluster.addresses("eu").remove(0);
    let webhook = Webhook::start().await;
    let sink = Sink::of("default", &format!("us={in_us},eu={in_eu}"), &webhook, "--lease 3s");
    sink.wait_for_log("the snapshot is delivered").await;
    let positions = eu.namespace("sinks");
    let is_stored = async || positions.get("default").await.unwrap().value().is_some();
    wait_until("eu has the position", is_stored).await;
    Sink::of("default", &in_eu, &webhook, "").fails(4, "add --accept overwrite").await;

    cluster.node("us").stop().await;
    eu.namespace("default").put("k", "eu").await.unwrap();
    sink.wait_for_log("the sink has delivered from region us").await;
    cluster.start_region("us").await;
    webhook.wait_for_text("k", "eu").await;
    assert!(!sink.output().contains("of region eu"), "{}", sink.output());
    sink.terminate().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sink_continues_at_another_url_only_if_that_is_the_same_receiver() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let us = cluster.client("us").await;
    let endpoint = &cluster.addresses("us")[0];
    create(&[&us], "sinks", Rule::Lww).await;
    us.namespace("default").put("k", "v").await.unwrap();
    let webhook = Webhook::start().await;
    let start = |rest: &str| {
        let url = &webhook.url;
        Sink::start(&format!("sink run default -e {endpoint} --webhook {url}{rest}"))
    };
    let runs = async |rest: &str, log: &str| {
        let sink = start(rest);
        sink.wait_for_log(log).await;
        sink.terminate().await;
    };
    runs("", "the snapshot is delivered").await;
    start("/moved").fails(4, "add --same-receiver").await;
    for rest in ["?key=new", "/moved --same-receiver", "/moved"] {
        runs(rest, "starting with the stored position").await;
    }
    assert_eq!(webhook.changes("k").len(), 1);
    runs("/new --accept loss", "the snapshot is delivered").await;
    assert_eq!(webhook.changes("k").len(), 2);

    let folder = tempfile::tempdir().unwrap();
    let write_url = |path| super::harness::file(&folder, "url", &format!("{}{path}", webhook.url));
    let file = write_url("/new");
    let sink =
        Sink::start(&format!("sink run default -e {endpoint} --webhook @{file} --same-receiver"));
    sink.wait_for_log("starting with the stored position").await;
    write_url("/rotated");
    us.namespace("default").put("later", "v").await.unwrap();
    webhook.wait_for_text("later", "v").await;
    sink.terminate().await;
    runs("/rotated", "starting with the stored position").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sink_that_has_begun_on_both_sides_of_a_partition_stops_afterwards() {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    create(&[&world.client("us"), &world.client("eu")], "sinks", Rule::Lww).await;
    let webhook = Webhook::start().await;
    let start =
        |region, more| Sink::of("default", &world.cluster.addresses(region)[0], &webhook, more);
    world.cut_off("eu");
    let early = start("eu", "");
    early.wait_for_log("the snapshot is delivered").await;
    early.terminate().await;
    // The later position replaces the other one, so nothing disturbs the lease of this process.
    let late = start("us", "");
    late.wait_for_log("the snapshot is delivered").await;
    world.heal();
    late.fails(4, "also started in region eu").await;

    let sink = start("us", "--accept loss");
    sink.wait_for_log("the snapshot is delivered").await;
    sink.terminate().await;
    assert_eq!(
        world.client("us").namespace("sinks").get("default/eu").await.unwrap().value(),
        None
    );
    world.stop().await;
}
