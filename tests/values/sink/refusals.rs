//! Receivers that are slow, or refuse events.

use serde_json::{Value, json};
use tombolo_client::{Keyspace, proto::Rule};
use tombolo_testing::{Cluster, tombolo};

use super::harness::{Sink, Webhook, create, file, key_of, status};

const UNAVAILABLE: &str = "__debezium_unavailable_value";

/// One node with 20 keys.
async fn prepare() -> (Cluster, String, Keyspace, Webhook) {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let (us, endpoint) = (cluster.client("us").await, cluster.addresses("us").remove(0));
    create(&[&us], "sinks", Rule::Lww).await;
    let keys = us.namespace("default");
    (0..20).fold(keys.commit(), |all, it| all.put(format!("k{it}"), "v")).await.unwrap();
    (cluster, endpoint, keys, Webhook::start().await)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_receiver_gets_smaller_batches() {
    let (cluster, endpoint, _, webhook) = prepare().await;
    webhook.inbox().hangs_above = Some(12);
    let sink = Sink::of("default", &endpoint, &webhook, "--webhook-timeout 1s");
    sink.wait_for_log("the snapshot is delivered").await;
    assert!(sink.output().contains("with a batch of"), "{}", sink.output());
    assert_eq!(webhook.copy().len(), 20);
    sink.terminate().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_event_is_named_and_can_be_skipped_or_set_aside() {
    let ((cluster, endpoint, keys, webhook), dir) = (prepare().await, tempfile::tempdir().unwrap());
    let start =
        |more: &str| Sink::of("default", &endpoint, &webhook, &format!("--instance a {more}"));
    let id = format!("0/{}", keys.put("k13", "poison").await.unwrap().dot);
    webhook.inbox().poison = Some(422);
    start("").fails(1, &format!("refuses event {id}: the answer is 422")).await;
    start("--log-keys").fails(1, &format!(r#"event {id} of {{"key":"k13"}}: the answer"#)).await;
    let failed = status("default", &endpoint).await;
    assert!(failed["error"].as_str().unwrap().contains(&id), "{failed}");
    assert!(!failed.to_string().contains("k13"), "an erasure would not reach this key: {failed}");

    let sink = start(&format!("--skip-event {id}"));
    sink.wait_for_log(&format!("event {id} is skipped")).await;
    sink.wait_for_log("the snapshot is delivered").await;
    assert!(!sink.output().contains("k13"), "{}", sink.output());
    sink.terminate().await;
    assert_eq!(webhook.copy().len(), 19);

    for (key, value) in [("a", "poison"), ("b", "v"), ("c", "poison"), ("d", "poison")] {
        keys.put(key, value).await.unwrap();
    }
    start("--skip-refused 1").fails(1, "allows only 1 in a row").await;
    assert_eq!(status("default", &endpoint).await["skipped"], 2);
    tombolo("sink status -o table").at(&endpoint).await.succeeds().find("2 skipped").unwrap();

    let path = file(&dir, "dead", "{\"torn");
    start(&format!("--dead-letter-file {path}")).fails(4, "add --accept exposure").await;
    let sink = start(&format!("--dead-letter-file {path} --accept exposure"));
    keys.put("e", "v").await.unwrap();
    webhook.wait_for_text("e", "v").await;
    sink.terminate().await;
    let text = std::fs::read_to_string(&path).unwrap();
    let letters: Vec<Value> = text.lines().skip(1).map(|it| it.parse().unwrap()).collect();
    let last = letters.last().unwrap();
    assert_eq!(key_of(&last["event"]), "d");
    assert!(last["reason"].as_str().unwrap().contains("422"), "{last}");
    assert_eq!(status("default", &endpoint).await["deadLetters"], letters.len());

    // Neither of these is the event's fault for certain, so it is not skipped.
    keys.put("f", "poison").await.unwrap();
    webhook.inbox().poison = Some(401);
    start("--skip-refused 9").fails(1, "401 Unauthorized; nothing was skipped").await;
    webhook.inbox().poison = Some(500);
    let sink = start("--skip-refused 9 --log-keys");
    sink.wait_for_log(r#"of {"key":"f"}"#).await;
    webhook.inbox().poison = None;
    webhook.wait_for_text("f", "poison").await;
    sink.terminate().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_event_that_is_too_large_loses_only_its_previous_row_or_stops_the_sink() {
    let (cluster, endpoint, keys, webhook) = prepare().await;
    webhook.inbox().bytes_max = Some(10_000);
    let start = |more| Sink::of("default", &endpoint, &webhook, more);
    let sink = start("");
    sink.wait_for_log("the snapshot is delivered").await;
    for size in [6000, 6001, 20_000] {
        keys.put("k", "x".repeat(size)).await.unwrap();
    }
    sink.fails(1, "it is too large").await;
    let last = webhook.changes("k").pop().unwrap();
    assert_eq!(last["before"], json!({ "key": "k" }));
    assert_eq!(last["after"], json!({ "key": "k", "value_text": "x".repeat(6001) }));

    webhook.inbox().bytes_max = Some(30_000);
    let sink = start("");
    webhook.wait_for_text("k", &"x".repeat(20_000)).await;
    sink.terminate().await;
    keys.put("k", "y".repeat(20_000)).await.unwrap();
    start("--no-shorten").fails(1, "it is too large").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_event_that_may_be_shortened_loses_as_little_as_possible() {
    let (cluster, endpoint, keys, webhook) = prepare().await;
    webhook.inbox().bytes_max = Some(10_000);
    let sink = Sink::of("default", &endpoint, &webhook, "--shorten-values --log-keys");
    sink.wait_for_log("the snapshot is delivered").await;
    let sizes = [6000, 6000, 20_000, 20_000, 100];
    let value = |n: usize| json!({ "n": n, "text": "x".repeat(sizes[n]) });
    for n in 0..sizes.len() {
        keys.put("k", value(n).to_string()).await.unwrap();
    }
    keys.put("end", "v").await.unwrap();
    webhook.wait_for_text("end", "v").await;
    sink.wait_for_log(r#"{"key":"k"} is sent without some values"#).await;
    sink.terminate().await;
    let whole = |n| json!({ "key": "k", "value": value(n) });
    let short =
        |n| json!({ "key": "k", "value": { "n": n, "text": UNAVAILABLE }, "omitted": true });
    let rows =
        webhook.changes("k").into_iter().map(|it| (it["before"].clone(), it["after"].clone()));
    assert_eq!(
        Vec::from_iter(rows),
        [
            (Value::Null, whole(0)),
            (short(0), whole(1)),
            (whole(1), short(2)),
            (short(2), short(3)),
            (short(3), whole(4))
        ]
    );
    assert_eq!(status("default", &endpoint).await["shortened"], 3);

    let sink = Sink::of("default", &endpoint, &webhook, "--shorten-values");
    let wide: Value = (0..12).map(|it| (it.to_string(), "x".repeat(500))).collect();
    for value in [&wide, &wide, &json!({ "n": 1, "list": vec![0; 9000] }), &json!(vec![0; 9000])] {
        keys.put("w", value.to_string()).await.unwrap();
    }
    webhook.wait_for_text("w", UNAVAILABLE).await;
    let changes = webhook.changes("w");
    assert_eq!(changes[1]["after"], json!({ "key": "w", "value": wide }));
    assert_eq!(changes[2]["after"]["value"], json!({ "n": 1, UNAVAILABLE: UNAVAILABLE }));
    sink.terminate().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_change_after_a_refused_one_follows_the_row_that_the_receiver_has() {
    let (cluster, endpoint, keys, webhook) = prepare().await;
    let start = |more: &str| {
        Sink::of("default", &endpoint, &webhook, &format!("--instance a --skip-refused 9 {more}"))
    };
    let head = |it: Value| json!([it["op"], it["before"]["value_text"]]);
    webhook.inbox().poison = Some(422);
    let sink = start("--log-keys");
    sink.wait_for_log("the snapshot is delivered").await;
    for key in ["k1", "k2", "new"] {
        keys.put(key, "poison").await.unwrap();
    }
    sink.wait_for_log(r#"{"key":"new"} is skipped"#).await;
    for (key, expected) in [("k1", json!(["u", "v"])), ("new", json!(["c", null]))] {
        keys.put(key, "good").await.unwrap();
        assert_eq!(head(webhook.wait_for_text(key, "good").await), expected);
    }
    sink.terminate().await;

    keys.delete("k2").await.unwrap();
    keys.put("k3", "poison").await.unwrap();
    let named = keys.put("k3", "named").await.unwrap().dot;
    keys.put("k3", "good").await.unwrap();
    let sink = start(&format!("--skip-event 0/{named}"));
    assert_eq!(head(webhook.wait_for_text("k3", "good").await), json!(["u", "v"]));
    assert!(!webhook.copy().contains_key("k2"), "the deletion of a refused value is lost");
    sink.terminate().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarts_do_not_skip_more_events_than_allowed() {
    let (cluster, endpoint, keys, webhook) = prepare().await;
    let start = |more: &str| {
        Sink::of("default", &endpoint, &webhook, &format!("--instance a --batch-size 1 {more}"))
    };
    // The id of a notice may change, so `--skip-event` would not help.
    webhook.inbox().answers.push_back(400);
    start("").fails(1, "add `--skip-refused N`").await;
    webhook.inbox().poison = Some(400);
    let sink = start("--skip-refused 1");
    sink.wait_for_log("the snapshot is delivered").await;
    keys.put("a", "poison").await.unwrap();
    sink.wait_for_log("is skipped").await;
    keys.put("b", "poison").await.unwrap();
    sink.fails(1, "allows only 1 in a row").await;
    start("--skip-refused 1").fails(1, "allows only 1 in a row").await;
    webhook.inbox().poison = None;
    let sink = start("--skip-refused 1");
    webhook.wait_for_text("b", "poison").await;
    sink.terminate().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_filter_for_creations_misses_none_after_a_restart() {
    let (cluster, endpoint, _, webhook) = prepare().await;
    let us = cluster.client("us").await;
    create(&[&us], "hits", Rule::Counter).await;
    let start =
        || Sink::of("hits", &endpoint, &webhook, "--instance a --webhook-types key.created");
    let sink = start();
    sink.wait_for_log("the snapshot is delivered").await;
    sink.terminate().await;
    for key in ["a", "a", "end"] {
        us.namespace("hits").add(key, 1).await.unwrap();
    }
    let sink = start();
    webhook.wait_for("end", |_| true).await;
    assert_eq!(webhook.changes("a").len(), 1);
    sink.terminate().await;
    cluster.stop().await;
}
