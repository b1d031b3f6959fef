//! The meaning of `op` and `before` to a consumer of Debezium, which subtracts `before` and adds `after`.
//! `scripts/lib/test-flink` has a real one.

use std::{collections::BTreeMap, time::Duration};

use futures::StreamExt;
use serde_json::{Value, json};
use tombolo_client::{Keyspace, Operations, WatchEvent, proto::Rule};
use tombolo_testing::{
    frequent_cleanup, wait_until, with_links_paused,
    world::{World, held_by_all},
};

use super::harness::{Sink, Webhook, create, key_of};

const WARNING: &str = "`before` may differ";

/// Asserts that each change retracts exactly the previous row of its key.
fn assert_consecutive(webhook: &Webhook) {
    let mut rows = BTreeMap::new();
    for change in webhook.of_type("change") {
        let (key, after) = (key_of(&change), &change["after"]);
        let last = rows.insert(key.to_owned(), after.clone()).unwrap_or_default();
        let expected = match (last.is_null(), after.is_null()) {
            (true, true) => json!(["d", {"key": key}]),
            (false, true) => json!(["d", last]),
            (true, false) if change["source"]["snapshot"] == "true" => json!(["r", null]),
            (true, false) => json!(["c", null]),
            (false, false) => json!(["u", last]),
        };
        assert_eq!(json!([change["op"], change["before"]]), expected, "{change}");
    }
}

async fn write(keys: &Keyspace, rule: Rule, key: &str, n: i64) {
    match rule {
        Rule::Counter => drop(keys.add(key, n).await.unwrap()),
        Rule::Set => drop(keys.mutate(key, Operations::new().insert(n.to_string())).await.unwrap()),
        _ => drop(keys.put(key, json!({"n": n}).to_string()).await.unwrap()),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_total_of_documents_is_right_and_the_sink_warns_when_it_may_not_be() {
    let world = World::start_with(&[("us", 1)], frequent_cleanup).await;
    let (us, webhook) = (world.client("us"), Webhook::start().await);
    create(&[&us], "sinks", Rule::Lww).await;
    world.create("items", Rule::Json, held_by_all()).await;
    let (keys, endpoint) = (us.namespace("items"), &world.cluster.addresses("us")[0]);
    let sink = Sink::of("items", endpoint, &webhook, "");
    sink.wait_for_log("the snapshot is delivered").await;
    let put = async |key: &str, n: i64| {
        write(&keys, Rule::Json, key, n).await;
        webhook.wait_for(key, |it| it["after"]["value"]["n"] == n).await
    };
    let total = || -> i64 {
        let n = |row: &Value| row["value"]["n"].as_i64().unwrap_or(0);
        webhook.of_type("change").iter().map(|it| n(&it["after"]) - n(&it["before"])).sum()
    };
    for (key, n) in [("b", 10), ("a", 1), ("a", 2), ("a", 3)] {
        put(key, n).await;
    }
    assert_eq!(total(), 13);
    assert!(!sink.output().contains(WARNING));
    keys.put("b", r#"{"n":20}"#).ttl(Duration::from_secs(1)).await.unwrap();
    webhook.wait_for("b", |it| it["op"] == "d").await;
    assert_eq!(total(), 3);
    assert_consecutive(&webhook);
    sink.terminate().await;

    let sink = Sink::of("items", endpoint, &webhook, "");
    let change = put("a", 4).await;
    assert_eq!(json!([change["op"], change["before"]]), json!(["u", {"key": "a"}]));
    sink.wait_for_log(WARNING).await;
    assert_eq!(put("a", 5).await["before"], change["after"]);
    drop(sink);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn before_is_the_previous_row_also_after_concurrent_writes() {
    let world = World::start_with(&[("us", 1), ("eu", 1)], |_| {}).await;
    let (us, eu) = (world.client("us"), world.client("eu"));
    create(&[&us, &eu], "sinks", Rule::Lww).await;
    let (mut cases, keys) = (Vec::new(), ["wins", "loses", "deleted", "returns", "new"]);
    for rule in [Rule::Lww, Rule::Siblings, Rule::Json, Rule::Counter, Rule::Set] {
        let (name, webhook) = (rule.as_str_name().to_lowercase(), Webhook::start().await);
        world.create(&name, rule, held_by_all()).await;
        let (here, there) = (us.namespace(&name).with_session(&us.session()), eu.namespace(&name));
        for key in &keys[..4] {
            write(&here, rule, key, 1).await;
        }
        here.await_replication(1).await.unwrap();
        let sink = Sink::of(&name, &world.cluster.addresses("us")[0], &webhook, "");
        sink.wait_for_log("the snapshot is delivered").await;
        // A snapshot may repeat a typed value.
        let rows = webhook.copy().into_values().collect();
        webhook.inbox().events = rows;
        cases.push((rule, here, there, webhook, sink));
    }
    with_links_paused(&us, &eu, async || {
        for (rule, here, there, ..) in &cases {
            write(there, *rule, "loses", 2).await;
            for key in keys {
                write(here, *rule, key, 3).await;
            }
            here.delete("returns").await.unwrap();
            there.delete("deleted").await.unwrap();
            for key in ["wins", "returns", "new"] {
                write(there, *rule, key, 4).await;
            }
        }
    })
    .await;
    for (.., webhook, _sink) in cases {
        for key in keys {
            let has_arrived =
                || webhook.changes(key).iter().any(|it| it["source"]["region"] == "eu");
            wait_until("the concurrent write arrives", async || has_arrived()).await;
        }
        assert_consecutive(&webhook);
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deletion_that_arrives_by_a_repair_is_delivered() {
    let world = World::start_with(&[("us", 1), ("eu", 1)], |config| {
        frequent_cleanup(config);
        (config.replication.change_log_bytes, config.watch.history_bytes) = (64 << 10, 64 << 10);
    })
    .await;
    let (us, eu, webhook) = (world.client("us"), world.client("eu"), Webhook::start().await);
    create(&[&us, &eu], "sinks", Rule::Lww).await;
    world.create("items", Rule::Json, held_by_all()).await;
    let there = eu.namespace("items");
    for key in ["{a}deleted", "{a}kept"] {
        there.put(key, "1").ack_regions(1).await.unwrap();
    }
    let sink = Sink::of("items", &world.cluster.addresses("us")[0], &webhook, "--accept loss");
    sink.wait_for_log("the snapshot is delivered").await;
    with_links_paused(&us, &eu, async || {
        let token = there.watch().stream().next().await.unwrap().unwrap().token.unwrap();
        there.delete("{a}deleted").await.unwrap();
        wait_until("the log is trimmed", async || {
            there.put("{a}large", json!("x".repeat(30_000)).to_string()).await.unwrap();
            let second = there.watch().resume(token.clone()).stream().skip(1).next().await;
            matches!(second.unwrap().unwrap().event, WatchEvent::Reset { .. })
        })
        .await;
    })
    .await;
    let deletion = webhook.wait_for("{a}deleted", |it| it["op"] == "d").await;
    assert!(deletion["id"].as_str().unwrap().contains("/absent/"), "{deletion}");
    assert_eq!(deletion["before"]["value"], 1);
    assert_eq!(deletion["source"]["snapshot"], "false");
    assert_eq!(Vec::from_iter(webhook.copy().into_keys()), ["{a}kept", "{a}large"]);
    drop(sink);
    world.stop().await;
}
