//! A position has no key that outlasts the erasure of its namespace.

use tombolo_client::proto::Rule;
use tombolo_json::base64;
use tombolo_testing::{
    wait_until_equal,
    world::{World, held_by, held_by_all, marker},
};

use super::harness::{Sink, Webhook, create, plain_record};

/// A sink in eu is killed during its snapshot. Returns the text that all keys contain.
async fn interrupt_snapshot(world: &World, webhook: &Webhook) -> String {
    let (us, eu, marker) = (world.client("us"), world.client("eu"), marker());
    create(&[&us, &eu], "sinks", Rule::Lww).await;
    world.create("people", Rule::Lww, held_by_all()).await;
    // More than a page in one shard, so that a token has a key, too.
    let keys = eu.namespace("people");
    for batch in 0..6 {
        let numbers = batch * 100..(batch + 1) * 100;
        let commit = numbers.fold(keys.commit(), |all, it| all.put(key(&marker, it), "v"));
        commit.await.unwrap();
    }
    webhook.inbox().unconfirmed_after = Some(560);
    let options = "--instance a --batch-size 20";
    let sink = Sink::of("people", &world.cluster.addresses("eu")[0], webhook, options);
    sink.wait_for_log("delivery failed").await;
    sink.kill().await;
    webhook.inbox().unconfirmed_after = None;
    for name in ["people", "sinks"] {
        wait_until_equal(&us, &eu, name).await;
    }
    marker
}

fn key(marker: &str, number: usize) -> String {
    format!("{{{marker}}}{number:03}")
}

/// Whether a file of a region has the marker, as it is or anywhere in base64.
fn has_marker(world: &World, region: &str, marker: &str) -> bool {
    let [a, b, c] = [0, 1, 2].map(|skipped| base64(&marker.as_bytes()[skipped..][..18]));
    !world.files_with_any(region, &[marker, &a, &b, &c]).is_empty()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_that_has_erased_a_namespace_has_none_of_its_keys_in_positions() {
    let world = World::start_with(&[("us", 1), ("eu", 1)], |_| {}).await;
    let webhook = Webhook::start().await;
    let marker = interrupt_snapshot(&world, &webhook).await;
    assert!(has_marker(&world, "us", &marker));
    world.apply("people", held_by(&["eu"])).await;
    assert!(!has_marker(&world, "us", &marker));

    // The secrets are gone with the data: neither region can open the position any more.
    world.apply("people", held_by(&["us"])).await;
    assert!(!has_marker(&world, "eu", &marker));
    world.apply("people", held_by_all()).await;
    let endpoint = &world.cluster.addresses("us")[0];
    let start = |more| Sink::of("people", endpoint, &webhook, more);
    start("--instance a --accept overwrite").fails(4, "cannot open").await;
    let sink = start("--accept loss");
    sink.wait_for_log("the snapshot is delivered").await;
    sink.terminate().await;
    assert_eq!((webhook.of_type("snapshot_started").len(), webhook.copy().len()), (2, 600));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_holder_resumes_the_snapshot_of_a_lost_region() {
    let world = World::start_with(&[("us", 1), ("eu", 1)], |_| {}).await;
    let webhook = Webhook::start().await;
    let marker = interrupt_snapshot(&world, &webhook).await;
    world.cut_off("eu");
    world.client("us").namespace("people").delete(key(&marker, 530)).await.unwrap();
    let options = "--instance a --accept overwrite";
    let sink = Sink::of("people", &world.cluster.addresses("us")[0], &webhook, options);
    sink.wait_for_log("the snapshot is delivered").await;
    sink.terminate().await;
    assert_eq!((webhook.of_type("snapshot_started").len(), webhook.copy().len()), (1, 599));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plain_position_is_continued_and_named_until_its_namespace_is_replaced() {
    let world = World::start_with(&[("us", 1), ("eu", 1)], |_| {}).await;
    let (eu, webhook) = (world.client("eu"), Webhook::start().await);
    let marker = interrupt_snapshot(&world, &webhook).await;
    let record = plain_record(&eu, "people").await.to_string();
    eu.namespace("sinks").put("people", record).ack_regions(1).await.unwrap();
    let endpoint = &world.cluster.addresses("eu")[0];
    let sink = Sink::of("people", endpoint, &webhook, "--instance a");
    sink.wait_for_log("the snapshot is delivered").await;
    sink.terminate().await;

    world.apply("people", held_by(&["eu"])).await;
    assert!(has_marker(&world, "us", &marker));
    let status = async || world.cluster.command("eu", "ctl namespace status people").await.text();
    assert!(status().await.contains("the sink `people`"), "{}", status().await);

    world.create("positions", Rule::Lww, held_by(&["eu"])).await;
    let position = eu.namespace("sinks").get("people").await.unwrap();
    eu.namespace("positions").put("people", position.value().unwrap()).await.unwrap();
    world.cluster.command("eu", "ctl namespace delete sinks --wait").await.succeeds();
    assert!(!has_marker(&world, "us", &marker));
    assert!(!status().await.contains("the sink `people`"));
    let sink = Sink::of("people", endpoint, &webhook, "--state-namespace positions");
    sink.wait_for_log("starting with the stored position").await;
    sink.terminate().await;
    assert_eq!((webhook.of_type("snapshot_started").len(), webhook.copy().len()), (1, 600));
    world.stop().await;
}
