//! Documents and counters with a time to live.

use std::time::{Duration, SystemTime};

use tombolo_client::{Keyspace, Operations, TouchOutcome};
use tombolo_testing::{
    Cluster, no_cleanup, tombolo, wait_for_namespace, wait_until,
    world::{SHARDS, World, held_by_all},
};

use super::{NAME, assert_refused, get, next, pb, start};

const HOUR: Duration = Duration::from_secs(3600);
const INSTANT: Duration = Duration::from_millis(1);

/// The remaining time to live, rounded up.
async fn hours(keys: &Keyspace, key: &str) -> Option<u64> {
    let deadline = keys.get(key).await.unwrap().versions[0].expire_time?;
    Some(deadline.duration_since(SystemTime::now()).unwrap().as_secs().div_ceil(3600))
}

fn with_default_ttl() -> pb::NamespacePolicy {
    pb::NamespacePolicy { default_ttl: Some(HOUR.try_into().unwrap()), ..held_by_all() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deadlines_are_set_by_every_command_and_survive_dumps_and_backups() {
    // Expired documents stay in the store.
    let mut world = World::start_with(&[("us", 1)], no_cleanup).await;
    let run = async |line: &str| world.cluster.command("us", line).await.succeeds();
    for name in [NAME, "loaded", "restored"] {
        run(&format!("ctl namespace create {name} --rule json")).await;
    }
    let keys = world.client("us").namespace(NAME);
    for (line, expected) in [
        (r#"put k {"a":1} --ttl 1h"#, Some(1)),
        (r#"patch k {"b":1}"#, Some(1)),
        (r#"patch k {"c":1} --ttl 3h"#, Some(3)),
        (r#"put k {"a":1}"#, None),
        (r#"commit --put k={"a":{"x":null}} --ttl 4h"#, Some(4)),
        (r#"commit --mutate k=patch={"b":2} --ttl 5h"#, Some(5)),
        ("touch k --ttl 2h", Some(2)),
    ] {
        run(&format!("{line} -n {NAME}")).await;
        assert_eq!(hours(&keys, "k").await, expected, "{line}");
    }
    assert_eq!(get(&keys, "k").await, r#"{"a":{"x":null},"b":2}"#);

    keys.put("gone", r#"{"a":1}"#).ttl(INSTANT).await.unwrap();
    wait_until("it has expired", async || get(&keys, "gone").await.is_empty()).await;
    assert_eq!(keys.scan().collect().await.unwrap().len(), 1);
    assert!(keys.batch_get(["gone"]).await.unwrap()[0].versions.is_empty());
    assert_eq!(keys.touch("gone", HOUR).await.unwrap(), TouchOutcome::Absent);

    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().display();
    let dump = run(&format!("dump - -n {NAME}")).await;
    assert!(dump.contains("\"expires\"") && dump.lines().count() == 1, "{dump}");
    run(&format!("dump {dir}/dump.jsonl -n {NAME}")).await;
    run(&format!("load {dir}/dump.jsonl -n loaded")).await;
    run(&format!("backup create {dir}/backup")).await;
    run(&format!("backup restore {dir}/backup -n {NAME} --as restored")).await;
    for name in ["loaded", "restored"] {
        assert_eq!(run(&format!("dump - -n {name}")).await, dump, "{name}");
    }
    let node = world.cluster.node("us");
    node.stop().await;
    let offline = tombolo(&format!("dump - -n {NAME} --data-dir")).arg(&node.config.data_dir);
    assert_eq!(offline.await.succeeds(), dump);
    let new = Cluster::start(&[("us", 1)], SHARDS).await;
    new.command("us", &format!("backup restore {dir}/backup")).await.succeeds();
    assert_eq!(new.command("us", &format!("dump - -n {NAME}")).await.succeeds(), dump);
    new.stop().await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_document_expires_whole_and_returns_whole_if_another_region_has_extended_it() {
    let world = start(&[("us", 1), ("eu", 1)], held_by_all()).await;
    let [us, eu] = ["us", "eu"].map(|region| world.client(region).namespace(NAME));
    let document = r#"{"a":{"x":1},"b":1}"#;
    us.put("k", document).ttl(HOUR).ack_regions(1).await.unwrap();
    assert_refused(eu.touch("k", HOUR).await, "TOUCH_MAY_REVIVE", "`json`");

    world.cut("us", "eu");
    eu.touch("k", 2 * HOUR).force().await.unwrap();
    us.touch("k", INSTANT).force().await.unwrap();
    wait_until("it has expired", async || get(&us, "k").await.is_empty()).await;
    world.heal();
    for keys in [&us, &eu] {
        keys.put("{k}last", "1").ack_regions(1).await.unwrap();
    }
    for keys in [&us, &eu] {
        assert_eq!((get(keys, "k").await, hours(keys, "k").await), (document.into(), Some(2)));
    }

    us.delete("{k}last").await.unwrap();
    let mut fields = us.watch().snapshot().fields().stream();
    next(&mut fields).await;
    us.touch("k", INSTANT).force().await.unwrap();
    for event in ["k/ {}", "k/a/x deleted", "k/a deleted", "k/b deleted", "k/ deleted"] {
        assert_eq!(next(&mut fields).await, event);
    }
    drop(fields);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_policy_gives_documents_a_default_and_a_maximum() {
    let max_ttl = Some((3 * HOUR).try_into().unwrap());
    let world = start(&[("us", 1)], pb::NamespacePolicy { max_ttl, ..with_default_ttl() }).await;
    let keys = world.client("us").namespace(NAME);
    let patch = |ttl| Operations::new().patch("{}").ttl(ttl);
    keys.patch("k", r#"{"a":1}"#).await.unwrap();
    assert_eq!(hours(&keys, "k").await, Some(1));
    keys.mutate("k", patch(2 * HOUR)).await.unwrap();
    keys.patch("k", r#"{"a":2}"#).await.unwrap();
    assert_eq!(hours(&keys, "k").await, Some(2));
    keys.put("k", "{}").await.unwrap();
    assert_eq!(hours(&keys, "k").await, Some(1));
    assert_refused(keys.put("k", "{}").ttl(4 * HOUR).await, "TTL_NOT_ALLOWED", "max_ttl");
    assert_refused(keys.mutate("k", patch(4 * HOUR)).await, "TTL_NOT_ALLOWED", "max_ttl");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documents_and_counters_without_a_policy_expire() {
    let cluster = Cluster::start(&[("us", 1)], SHARDS).await;
    let us = cluster.client("us").await;
    for (name, rule) in [(NAME, pb::Rule::Json), ("hits", pb::Rule::Counter)] {
        us.admin().create_namespace(name, rule).await.unwrap();
        wait_for_namespace(&us, name).await;
    }
    let (keys, hits) = (us.namespace(NAME), us.namespace("hits"));
    let hit = |key, ttl| hits.add(key, 1).ttl(ttl);
    let (rule, policy) = (pb::Rule::Json.into(), Some(with_default_ttl()));
    let sessions = pb::Namespace { name: "sessions".into(), rule, policy, ..Default::default() };
    keys.put("k", r#"{"a":1}"#).await.unwrap();
    us.admin().create(sessions, 0).await.unwrap();
    keys.touch("k", HOUR).await.unwrap();
    hit("k", HOUR).await.unwrap();
    assert_eq!(hit("k", 2 * HOUR).await.unwrap().sum, Some(2));
    assert_eq!((hours(&keys, "k").await, hours(&hits, "k").await), (Some(1), Some(1)));
    hit("brief", INSTANT).await.unwrap();
    let has_ended = async || hits.get("brief").await.unwrap().versions.is_empty();
    wait_until("the window has ended", has_ended).await;
    assert_eq!(hit("brief", HOUR).await.unwrap().sum, Some(1));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_earlier_deadline_that_passes_during_a_partition_loses_to_a_concurrent_patch() {
    // The quota is more than half full.
    let mut policy = held_by_all();
    policy.quota.get_or_insert_default().bytes = 100_000;
    let world = start(&[("us", 1), ("eu", 1)], policy).await;
    let [us, eu] = ["us", "eu"].map(|region| world.client(region).namespace(NAME));
    us.put("k", r#"{"a":1}"#).ttl(HOUR).ack_regions(1).await.unwrap();
    let mut fields = us.watch().snapshot().fields().stream();
    next(&mut fields).await;

    world.cut("us", "eu");
    us.put("{k}large", "1".repeat(60_000)).await.unwrap();
    eu.patch("k", r#"{"b":1}"#).await.unwrap();
    us.touch("k", INSTANT).force().await.unwrap();
    // The cleanup has passed `k` when it deletes this one, which does not wait for eu.
    us.put("{k}new", "{}").ttl(INSTANT).await.unwrap();
    wait_until("the cleanup has run", async || next(&mut fields).await == "{k}new/ deleted").await;
    assert_eq!(get(&us, "k").await, "");
    world.heal();
    for keys in [&us, &eu] {
        keys.put("{k}last", "1").ack_regions(1).await.unwrap();
    }
    for keys in [&us, &eu] {
        assert_eq!(get(keys, "k").await, r#"{"a":1,"b":1}"#);
        assert_eq!(hours(keys, "k").await, Some(1));
    }
    drop(fields);
    world.stop().await;
}
