//! What a receiver gets for snapshots, changes, conflicts and each kind of value.

use serde_json::{Value, json};
use tombolo_client::{Operations, proto::Rule};
use tombolo_demo::http;
use tombolo_testing::{
    Cluster, free_address, http_get, wait_until, with_links_paused,
    world::{World, held_by_all},
};

use super::harness::{Sink, Webhook, create, status};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_is_followed_by_changes_and_a_stopped_sink_continues_without_repeats() {
    let cluster = Cluster::start(&[("us", 1)], 2).await;
    let (us, endpoint) = (cluster.client("us").await, &cluster.addresses("us")[0]);
    create(&[&us], "sinks", Rule::Lww).await;
    let (keys, webhook, metrics) =
        (us.namespace("default"), Webhook::start().await, free_address());
    keys.put("document", "{\"a\":\n[1]}").await.unwrap();
    keys.put("ambiguous", r#"{"a":1,"a":2}"#).await.unwrap();
    keys.put([0xff], [0xfe]).await.unwrap();
    let options = format!("--metrics-listen {metrics} --metrics-hosts sink.example");
    let sink = Sink::of("default", endpoint, &webhook, &options);
    webhook.wait_for_count("snapshot_completed", 2).await;
    for (host, page, status) in
        [("sink", "sink", 200), ("other", "other", 403), ("sink", "other", 403)]
    {
        let request = http::Request::get(format!("http://{host}.example/metrics"));
        let request =
            request.header("origin", format!("http://{page}.example")).body(String::new());
        let response = http::send(&metrics, &Default::default(), request.unwrap()).await.unwrap();
        assert_eq!(response.status(), status, "{host}, from {page}");
    }
    let copy = webhook.copy();
    assert!(copy.values().all(|it| it["op"] == "r" && it["source"]["snapshot"] == "true"));
    let rows = json!([
        {"key_base64": "/w==", "value_base64": "/g=="},
        {"key": "ambiguous", "value_text": r#"{"a":1,"a":2}"#},
        {"key": "document", "value": {"a": [1]}},
    ]);
    assert_eq!(copy.values().map(|it| it["after"].clone()).collect::<Value>(), rows);

    let written = keys.put("k", "1").await.unwrap();
    keys.put("k", "2").await.unwrap();
    keys.delete("k").await.unwrap();
    keys.put("k", "3").await.unwrap();
    webhook.wait_for_text("k", "3").await;
    let (changes, row) = (webhook.changes("k"), |text| json!({"key": "k", "value_text": text}));
    let found: Value =
        changes.iter().map(|it| json!([it["op"], it["before"], it["after"]])).collect();
    let expected = json!([
        ["c", null, row("1")],
        ["u", row("1"), row("2")],
        ["d", row("2"), null],
        ["c", null, row("3")],
    ]);
    assert_eq!(found, expected);
    let source = &changes[0]["source"];
    assert_eq!(changes[0]["id"], format!("{}/{}", source["shard"], written.dot));
    assert_eq!(source["ts_ms"], written.time.physical_ms());
    assert_eq!((&source["table"], &source["region"]), (&json!("default"), &json!("us")));

    wait_until("the sink reports that it has caught up", async || {
        let status = status("default", endpoint).await;
        status["state"] == "streaming" && status["lagMs"] == 0 && status["delivered"] == 10
    })
    .await;
    let (_, text) = http_get(&metrics, "/metrics").await;
    assert!(text.contains("tombolo_sink_events_total{sink=\"default\"} 10\n"), "{text}");
    assert!(text.contains("tombolo_sink_lag_seconds{sink=\"default\"} 0"), "{text}");

    // Only the release of the lease lets the second process continue within the test's time.
    sink.terminate().await;
    assert_eq!(status("default", endpoint).await["state"], "stopped");
    let first = Sink::of("default", endpoint, &webhook, "--lease 1h");
    first.wait_for_log("starting with the stored position").await;
    let second = Sink::of("default", endpoint, &webhook, "");
    second.wait_for_log("waiting: process").await;
    keys.put("k", "4").await.unwrap();
    webhook.wait_for_text("k", "4").await;
    first.terminate().await;
    keys.put("k", "5").await.unwrap();
    webhook.wait_for_text("k", "5").await;
    second.terminate().await;
    assert_eq!(webhook.inbox().events.len(), 12);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conflicts_are_reported_and_a_write_that_has_lost_does_not_replace_the_winner() {
    let (cluster, us, eu) = Cluster::start_pair(1).await;
    let endpoint = &cluster.addresses("us")[0];
    create(&[&us, &eu], "sinks", Rule::Lww).await;
    create(&[&us, &eu], "both", Rule::Siblings).await;
    let (lww, siblings) = (Webhook::start().await, Webhook::start().await);
    let sinks =
        [Sink::of("default", endpoint, &lww, ""), Sink::of("both", endpoint, &siblings, "")];
    lww.wait_for_count("snapshot_completed", 1).await;
    siblings.wait_for_count("snapshot_completed", 1).await;
    let (here, there) = (us.namespace("default"), eu.namespace("default"));
    here.put("kept", "old").ack_regions(1).await.unwrap();
    here.put("deleted", "old").ack_regions(1).await.unwrap();
    let mut loser = None;
    with_links_paused(&us, &eu, async || {
        there.delete("kept").await.unwrap();
        there.put("deleted", "eu").await.unwrap();
        loser = Some(there.put("k", "eu").await.unwrap());
        eu.namespace("both").put("k", "eu").await.unwrap();
        // Later by the clock that both regions share.
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        here.put("kept", "us").await.unwrap();
        here.delete("deleted").await.unwrap();
        here.put("k", "us").await.unwrap();
        us.namespace("both").put("k", "us").await.unwrap();
        lww.wait_for_text("k", "us").await;
        siblings.wait_for_text("k", "us").await;
    })
    .await;
    there.put("end", "end").await.unwrap();
    lww.wait_for_text("end", "end").await;
    let copy = lww.copy();
    let texts: Value =
        copy.iter().map(|(key, it)| json!([key, it["after"]["value_text"]])).collect();
    assert_eq!(texts, json!([["end", "end"], ["k", "us"], ["kept", "us"]]));
    assert_eq!(copy["k"]["write"], json!({"deleted": false, "value_text": "eu"}));
    let conflict = lww.of_type("conflict").into_iter().find(|it| it["key"] == "k").unwrap();
    assert_eq!(conflict["source"]["dot"], loser.unwrap().dot.to_string());
    assert_eq!(conflict["lost_to"]["dot"], lww.changes("k")[0]["source"]["dot"]);
    assert_eq!(conflict["write"]["value_text"], "eu");

    let change = siblings.wait_for("k", |it| it["after"]["siblings"].is_array()).await;
    assert_eq!(change["after"]["siblings"].as_array().unwrap().len(), 2);
    assert_eq!(change["after"]["value_text"], "us");
    siblings.wait_for_count("conflict", 1).await;
    us.namespace("both").put("k", "settled").await.unwrap();
    let change = siblings.wait_for_text("k", "settled").await;
    assert_eq!(change["after"], json!({"key": "k", "value_text": "settled"}));
    drop(sinks);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn typed_values_arrive_whole_unless_they_are_large() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let (us, endpoint) = (cluster.client("us").await, &cluster.addresses("us")[0]);
    for (name, rule) in [("sinks", Rule::Lww), ("likes", Rule::Counter), ("tags", Rule::Set)] {
        create(&[&us], name, rule).await;
    }
    let (likes, tags) = (us.namespace("likes"), us.namespace("tags"));
    likes.add("k", 2).await.unwrap();
    tags.mutate("small", Operations::new().insert("a").insert("b")).await.unwrap();
    for part in 0..3 {
        let members =
            (0..100).fold(Operations::new(), |all, it| all.insert(format!("{part}-{it}")));
        tags.mutate("large", members).await.unwrap();
    }
    let (counters, sets) = (Webhook::start().await, Webhook::start().await);
    let sinks = [Sink::of("likes", endpoint, &counters, ""), Sink::of("tags", endpoint, &sets, "")];
    counters.wait_for("k", |it| it["after"]["counter"] == 2).await;
    likes.add("k", 3).await.unwrap();
    let change = counters.wait_for("k", |it| it["after"]["counter"] == 5).await;
    assert_eq!(change["write"]["element"]["share"], json!({"region": "us", "total": 5}));
    likes.delete("k").await.unwrap();
    counters.wait_for("k", |it| it["op"] == "d").await;

    sets.wait_for_count("snapshot_completed", 1).await;
    let (small, large) = (sets.changes("small"), sets.changes("large"));
    assert_eq!((small.len(), large.len()), (1, 300));
    assert_eq!(small[0]["after"]["set"], json!([{"value_text": "a"}, {"value_text": "b"}]));
    assert_eq!(large[0]["after"], json!({"key": "large", "omitted": true}));
    assert_eq!(large[0]["write"]["element"]["member"], json!({"value_text": "0-0"}));
    tags.mutate("small", Operations::new().remove("a")).await.unwrap();
    let change = sets.wait_for("small", |it| it["op"] == "u").await;
    assert_eq!(change["after"]["set"], json!([{"value_text": "b"}]));
    assert_eq!(change["write"]["deleted"], true);
    drop(sinks);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documents_arrive_merged_and_conflicts_of_fields_are_reported() {
    let world = World::start_with(&[("us", 1), ("eu", 1)], |_| {}).await;
    let (us, eu, webhook) = (world.client("us"), world.client("eu"), Webhook::start().await);
    create(&[&us, &eu], "sinks", Rule::Lww).await;
    world.create("people", Rule::Json, held_by_all()).await;
    let (here, there) = (us.namespace("people"), eu.namespace("people"));
    here.put("number", "7").await.unwrap();
    here.put("ada", r#"{"same":0}"#).ack_regions(1).await.unwrap();
    let sink = Sink::of("people", &world.cluster.addresses("us")[0], &webhook, "");
    sink.wait_for_log("the snapshot is delivered").await;
    assert_eq!(webhook.copy()["number"]["after"]["value"], 7);
    with_links_paused(&us, &eu, async || {
        there.patch("ada", r#"{"eu":1,"same":1}"#).await.unwrap();
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        here.patch("ada", r#"{"us":1,"same":2}"#).await.unwrap();
    })
    .await;
    webhook
        .wait_for("ada", |it| it["after"]["value"] == json!({"eu": 1, "us": 1, "same": 2}))
        .await;
    webhook.wait_for_count("conflict", 1).await;
    here.delete("ada").await.unwrap();
    webhook.wait_for("ada", |it| it["op"] == "d").await;
    drop(sink);
    world.stop().await;
}
