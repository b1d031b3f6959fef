//! Watchers and sinks that continue when their shards split.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use bytes::Bytes;
use futures::TryStreamExt as _;
use rustix::process::Signal;
use tempfile::TempDir;
use tombolo::config::Config;
use tombolo_client::{
    Client, Keyspace, Operations, WatchEvent, WatchStream,
    proto::{ResetReason, Rule, Verb},
};
use tombolo_core::ShardId;
use tombolo_testing::{
    Certificates, Cluster, SplitStep, US_AND_EU, Writing, assert_reason, create_user,
    frequent_cleanup, grant, in_time, put_all, wait_until, wait_until_equal,
    wait_until_no_tombstones,
};

use super::watchers::{Consumer, Sink, next, rows, text};
use crate::values::sink::harness::{Webhook, create, end_registration, key_of};

const NAME: &str = "default";
/// The reset sequence after one doubling.
const SEQUENCE: &str = "reset 0, reset 1, reset 2, done 1, done 2, done 0";

async fn start(configure: impl Fn(&mut Config)) -> (Cluster, Client, Keyspace) {
    let cluster = Cluster::start_configured(&[("us", 1)], 1, configure).await;
    cluster.wait_for_placement("us").await;
    cluster.wait_for_newest_level().await;
    let us = cluster.client("us").await;
    create(&[&us], "sinks", Rule::Lww).await;
    let keys = us.namespace(NAME);
    (cluster, us, keys)
}

async fn token_of_now(keys: &Keyspace) -> Bytes {
    let mut stream = keys.watch().linearizable().stream();
    next(&mut stream).await;
    stream.token().clone()
}

/// The keys of the next changes, each with whether it is a put. Fails at an event of a snapshot.
async fn changes(stream: &mut WatchStream, count: usize) -> Vec<(String, bool)> {
    let mut changes = Vec::new();
    in_time("the changes arrive", async {
        while changes.len() < count {
            match next(stream).await {
                WatchEvent::Change(it) => changes.push((text(&it.key), it.version.is_some())),
                WatchEvent::Checkpoint { .. } => {}
                other => panic!("{other:?}"),
            }
        }
    })
    .await;
    changes.sort_by(|left, right| left.0.cmp(&right.0));
    changes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_watcher_gets_every_change_of_each_rule_after_two_doublings() {
    let (mut cluster, us, _) = start(|_| {}).await;
    let remote = cluster.join_without_replicas("us").await;
    let mut tokens = Vec::new();
    for (name, rule) in [("plain", Rule::Lww), ("documents", Rule::Json), ("sets", Rule::Set)] {
        create(&[&us], name, rule).await;
        tokens.push((name, token_of_now(&us.namespace(name)).await));
    }
    let mut expected = Vec::new();
    for count in [2, 4] {
        for key in (10..20).map(|it| format!("k{count}{it}")) {
            us.namespace("plain").put(&key, "v").await.unwrap();
            us.namespace("documents").put(&key, r#"{"a":1}"#).await.unwrap();
            us.namespace("sets").mutate(&key, Operations::new().insert("a")).await.unwrap();
            for (name, _) in &tokens {
                us.namespace(*name).delete(&key).await.unwrap();
            }
            expected.push(key);
        }
        cluster.split(count).await;
    }
    let expected = Vec::from_iter(expected.iter().flat_map(|it| [it.clone(), it.clone()]));
    for client in [us, cluster.nodes[remote].client().await] {
        for (name, token) in &tokens {
            let mut stream = client.namespace(*name).watch().resume(token.clone()).stream();
            let (keys, are_puts): (Vec<_>, Vec<_>) =
                changes(&mut stream, 40).await.into_iter().unzip();
            assert_eq!(keys, expected, "{name}");
            // A change of a document shows its present state.
            assert!(*name == "documents" || are_puts == [true, false].repeat(20), "{name}");
        }
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_live_watcher_and_sink_miss_nothing_during_two_doublings() {
    let (cluster, us, keys) = start(|_| {}).await;
    let sink = Sink::start(&cluster, "live", Webhook::start().await);
    sink.webhook.wait_for_count("snapshot_completed", 1).await;
    let mut stream = keys.watch().resume(token_of_now(&keys).await).stream();
    next(&mut stream).await;
    let mut writers = Writing::start(&us);
    writers.wait_for_more().await;
    cluster.split(4).await;
    writers.wait_for_more().await;
    writers.finish().await;

    let written = BTreeSet::from_iter(rows(&us, NAME).await.into_keys());
    let watched = changes(&mut stream, written.len()).await.into_iter().map(|it| it.0);
    assert_eq!(BTreeSet::from_iter(watched), written);
    sink.wait_until_streaming(&cluster, &rows(&us, NAME).await).await;
    let events = sink.webhook.of_type("change");
    assert!(events.iter().all(|it| it["op"] == "c"), "no key is read or repeated");
    let generation = &events[0]["source"]["generation"];
    assert!(events.iter().all(|it| it["source"]["generation"] == *generation));
    assert_eq!(sink.webhook.of_type("snapshot_started").len(), 1);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_trimmed_child_resets_the_keys_that_are_stored_under_its_parent() {
    let (cluster, us, keys) = start(|config| {
        frequent_cleanup(config);
        (config.watch.history_bytes, config.watch.history_time) = (16 << 10, Duration::ZERO);
    })
    .await;
    let [gone, kept] = [1, 2].map(|id| cluster.keys_in(ShardId(id), "k", 1).remove(0));
    put_all(&keys, [(gone.clone(), "v"), (kept.clone(), "v")]).await;
    let (mut consumer, mut stream) = (Consumer::default(), keys.watch().snapshot().stream());
    consumer.read_snapshot(&mut stream).await;
    let mut sink = Sink::start(&cluster, "copy", Webhook::start().await);
    cluster.split(2).await;
    keys.put(&kept, "new").await.unwrap();
    changes(&mut stream, 1).await;
    let token = stream.token().clone();
    drop(stream);
    sink.wait_until_streaming(&cluster, &rows(&us, NAME).await).await;
    sink.process.end_with(Signal::TERM).await.succeeds();
    end_registration(&us, NAME, "copy").await;

    keys.delete(&gone).await.unwrap();
    let filler = cluster.keys_in(ShardId(1), "filler", 1).remove(0);
    let resume = || keys.watch().resume(token.clone()).stream();
    wait_until("the log of shard 1 is trimmed", async || {
        keys.put(&filler, "v".repeat(8 << 10)).await.unwrap();
        let mut stream = resume();
        next(&mut stream).await;
        matches!(next(&mut stream).await, WatchEvent::Reset { .. })
    })
    .await;
    wait_until_no_tombstones(&[&us]).await;

    let (mut stream, data) = (resume(), rows(&us, NAME).await);
    consumer.read_snapshot(&mut stream).await;
    assert_eq!(consumer.steps[1..].join(", "), SEQUENCE);
    assert_eq!(
        (consumer.rows(), stream.reset_reason(0)),
        (data.clone(), Some(ResetReason::HistoryGone))
    );
    Sink::start_at(&cluster.addresses("us")[0], "copy", sink.webhook, "--accept loss")
        .wait_until_streaming(&cluster, &data)
        .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_children_finish_an_interrupted_snapshot() {
    let (cluster, us, keys) = start(frequent_cleanup).await;
    // Each page has two keys.
    put_all(&keys, (10..30).map(|it| (format!("k{it}"), "v".repeat(40 << 10)))).await;
    let (mut consumer, mut stream) = (Consumer::default(), keys.watch().snapshot().stream());
    while consumer.rows().len() < 4 {
        consumer.apply(next(&mut stream).await);
    }
    let (token, sent) = (stream.token().clone(), consumer.rows());
    drop(stream);
    let webhook = Webhook::start().await;
    webhook.inbox().unconfirmed_after = Some(2);
    let mut sink = Sink::start(&cluster, "copy", webhook);
    sink.webhook.wait_for("k11", |_| true).await;
    assert!(!sink.process.end_with(Signal::KILL).await.is_success());

    keys.delete("k10").await.unwrap();
    cluster.split(4).await;
    keys.put("k11", "new").await.unwrap();
    wait_until_no_tombstones(&[&us]).await;
    let (mut stream, mut changed) = (keys.watch().resume(token).stream(), Vec::new());
    in_time("the snapshot ends", async {
        loop {
            match next(&mut stream).await {
                WatchEvent::Change(it) => {
                    changed.push((text(&it.key), it.value().map(|it| text(it))))
                }
                WatchEvent::Entry { entry, .. } if sent.contains_key(&text(&entry.key)) => {
                    panic!("{entry:?}")
                }
                event if consumer.apply(event.clone()) => break,
                _ => {}
            }
        }
    })
    .await;
    changed.sort();
    assert_eq!(changed, [("k10".to_owned(), None), ("k11".to_owned(), Some("new".to_owned()))]);
    consumer.steps.sort();
    assert_eq!(consumer.steps, Vec::from_iter((0..7).map(|it| format!("done {it}"))));
    assert_eq!(consumer.rows().len(), 20);

    sink.webhook.inbox().unconfirmed_after = None;
    let sink = Sink::start(&cluster, "copy", sink.webhook);
    sink.wait_until_streaming(&cluster, &rows(&us, NAME).await).await;
    assert_eq!(
        sink.webhook.changes("k10").last().map(|it| (key_of(it), &it["op"])),
        Some(("k10", &"d".into()))
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_continues_in_a_region_that_has_split_and_in_one_that_has_not() {
    let (cluster, us, eu) = Cluster::start_pair(1).await;
    cluster.wait_for_newest_level().await;
    let (us, eu) = (us.namespace(NAME), eu.namespace(NAME));
    let before = token_of_now(&us).await;
    us.put("early", "v").ack_regions(1).await.unwrap();
    cluster.suspend_splits_before("eu", Some(SplitStep::Seal));
    cluster.begin_split(2).await;
    cluster.wait_for_split("us", 2).await;
    us.put("us", "v").await.unwrap();
    eu.put("eu", "v").await.unwrap();
    let resume = |keys: &Keyspace, token: &Bytes| {
        keys.watch().checkpoint_interval(Duration::from_millis(100)).resume(token.clone()).stream()
    };
    let puts = |keys: &[&str]| Vec::from_iter(keys.iter().map(|it| (it.to_string(), true)));
    let (mut in_us, mut in_eu) = (resume(&us, &before), resume(&eu, &before));
    assert_eq!(changes(&mut in_us, 2).await, puts(&["early", "us"]));
    assert_eq!(changes(&mut in_eu, 2).await, puts(&["early", "eu"]));

    let (mut from_us, mut from_eu) = (resume(&eu, in_us.token()), resume(&us, in_eu.token()));
    for shards_waiting in [0, 2] {
        assert_eq!(next(&mut from_us).await, WatchEvent::Checkpoint { shards_waiting });
    }
    cluster.suspend_splits_before("eu", None);
    assert_eq!(changes(&mut from_us, 1).await, puts(&["eu"]));
    assert_eq!(changes(&mut from_eu, 1).await, puts(&["us"]));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reset_in_a_region_that_has_not_split_removes_the_keys_of_another_regions_children() {
    let cluster = Cluster::start_configured(&US_AND_EU, 1, |config| {
        frequent_cleanup(config);
        (config.watch.history_bytes, config.watch.history_time) = (16 << 10, Duration::ZERO);
    })
    .await;
    cluster.wait_for_newest_level().await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    create(&[&us, &eu], "sinks", Rule::Lww).await;
    let (keys, positions) = (us.namespace(NAME), us.namespace("sinks"));
    let start_in = |region: &str, webhook| {
        let endpoint = &cluster.addresses(region)[0];
        Sink::start_at(endpoint, "copy", webhook, "--accept loss,overwrite")
    };
    keys.put("kept", "v").ack_regions(1).await.unwrap();
    let mut sink = Sink::start(&cluster, "copy", Webhook::start().await);
    sink.wait_until_streaming(&cluster, &rows(&us, NAME).await).await;
    sink.process.end_with(Signal::TERM).await.succeeds();
    end_registration(&us, NAME, "copy").await;
    let old_position = positions.get("copy").await.unwrap().value().unwrap().clone();
    let old_token = token_of_now(&keys).await;
    wait_until("the log is trimmed", async || {
        keys.put("filler", "v".repeat(8 << 10)).await.unwrap();
        let mut stream = keys.watch().resume(old_token.clone()).stream();
        next(&mut stream).await;
        matches!(next(&mut stream).await, WatchEvent::Reset { .. })
    })
    .await;
    keys.put("filler", "last").await.unwrap();
    wait_until_equal(&us, &eu, NAME).await;
    wait_until_equal(&us, &eu, "sinks").await;
    let mut sink = start_in("eu", sink.webhook);
    sink.wait_until_streaming(&cluster, &rows(&us, NAME).await).await;

    cluster.suspend_splits_before("us", Some(SplitStep::Seal));
    cluster.begin_split(2).await;
    cluster.wait_for_split("eu", 2).await;
    eu.namespace(NAME).put("only in eu", "v").await.unwrap();
    let delivered = sink.webhook.wait_for_text("only in eu", "v").await;
    assert_ne!(delivered["source"]["shard"], 0);
    sink.process.end_with(Signal::TERM).await.succeeds();

    // The position in `us` lags behind, and names no child.
    positions.put("copy", old_position).await.unwrap();
    let sink = start_in("us", sink.webhook);
    sink.wait_until_streaming(&cluster, &rows(&us, NAME).await).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_tls_a_watcher_continues_in_the_children_and_only_within_its_grant() {
    let certificates = Certificates::new();
    let cluster = Cluster::start_configured(&[("us", 3)], 1, |it| certificates.protect(it)).await;
    let admin = certificates.client_of(&cluster, "us", "admin").await;
    create_user(&admin, "app", vec![grant(Verb::Read, NAME, "own/")]).await;
    let (all, own) = (admin.namespace(NAME), certificates.client_of(&cluster, "us", "app").await);
    let watch = || own.namespace(NAME).watch().prefix("own/");
    let mut live = watch().linearizable().stream();
    next(&mut live).await;
    let (token, mut expected) = (live.token().clone(), Vec::new());
    for count in [2, 4] {
        cluster.split(count).await;
        for key in (10..20).map(|it| format!("own/{count}{it}")) {
            put_all(&all, [(format!("other/{key}"), "v"), (key.clone(), "v")]).await;
            expected.push((key, true));
        }
    }
    assert_eq!(changes(&mut live, 20).await, expected);
    assert_eq!(changes(&mut watch().resume(token).stream(), 20).await, expected);
    let mut whole = own.namespace(NAME).watch().resume(live.token().clone()).stream();
    assert_reason(&whole.try_next().await.unwrap_err(), "PERMISSION_DENIED");
    cluster.stop().await;
}

/// Puts a key in each of these shards, and returns the [`changes`] that a watcher must get.
async fn put_in_each(
    cluster: &Cluster,
    keys: &Keyspace,
    shards: Range<u16>,
) -> Vec<(String, bool)> {
    let name = |id| cluster.keys_in(ShardId(id), &format!("in-{id}-"), 1).remove(0);
    let names = Vec::from_iter(shards.map(name));
    put_all(keys, names.iter().map(|it| (it, "v"))).await;
    names.into_iter().map(|it| (it, true)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_from_before_a_split_continues_after_every_node_was_rebuilt() {
    let mut cluster = Cluster::start_in_zones(&[""; 3], 1, |_| {}).await;
    cluster.wait_for_newest_level().await;
    let keys = cluster.client("us").await.namespace(NAME);
    let token = token_of_now(&keys).await;
    let mut expected = put_in_each(&cluster, &keys, 1..3).await;
    cluster.split(2).await;
    for index in 0..3 {
        cluster.nodes[index].restart_damaged().await;
        cluster.wait_for_split("us", 2).await;
        cluster.wait_ready().await;
    }
    expected.extend(put_in_each(&cluster, &keys, 3..7).await);
    assert_eq!(changes(&mut keys.watch().resume(token).stream(), 6).await, expected);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_cluster_resets_the_parent_of_a_watcher_that_has_continued() {
    let ((old, us, keys), place) = (start(frequent_cleanup).await, TempDir::new().unwrap());
    put_all(&keys, [("gone", "v"), ("kept", "v")]).await;
    let (mut consumer, mut stream) = (Consumer::default(), keys.watch().snapshot().stream());
    consumer.read_snapshot(&mut stream).await;
    old.split(2).await;
    keys.delete("gone").await.unwrap();
    wait_until_no_tombstones(&[&us]).await;
    old.command("us", "backup create").arg(place.path()).await.succeeds();
    put_in_each(&old, &keys, 1..3).await;
    changes(&mut stream, 3).await;
    let token = stream.token().clone();
    drop(stream);
    old.stop().await;

    let new = Cluster::start(&[("us", 1)], 1).await;
    new.command("us", "backup restore").arg(place.path()).await.succeeds();
    new.wait_ready().await;
    let keys = new.client("us").await.namespace(NAME);
    let mut stream = keys.watch().resume(token).stream();
    consumer.read_snapshot(&mut stream).await;
    // The second child keeps its position until it finds its own loss, and is then reset again.
    assert_eq!(consumer.steps[1..4], ["reset 0", "reset 1", "reset 2"]);
    consumer.steps.retain(|it| it.starts_with("done"));
    assert!(consumer.steps.len() == 4 && consumer.steps[3] == "done 0", "{:?}", consumer.steps);
    assert_eq!(consumer.rows(), [("kept".into(), "v".into())].into());
    new.split(4).await;
    let expected = put_in_each(&new, &keys, 3..7).await;
    assert_eq!(changes(&mut stream, 4).await, expected);
    new.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watcher_that_has_continued_resumes_in_another_region_and_continues_there() {
    let (cluster, us, eu) = Cluster::start_pair(1).await;
    let keys = us.namespace(NAME);
    keys.put("early", "v").ack_regions(1).await.unwrap();
    let mut in_us = keys.watch().resume(token_of_now(&keys).await).stream();
    next(&mut in_us).await;
    cluster.split(2).await;
    let expected = put_in_each(&cluster, &keys, 1..3).await;
    assert_eq!(changes(&mut in_us, 2).await, expected);
    let mut in_eu = eu.namespace(NAME).watch().resume(in_us.token().clone()).stream();
    next(&mut in_eu).await;
    cluster.split(4).await;
    let expected = put_in_each(&cluster, &keys, 3..7).await;
    for stream in [&mut in_us, &mut in_eu] {
        assert_eq!(changes(stream, 4).await, expected);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watcher_that_does_not_continue_gets_the_postponed_resets() {
    let (cluster, us, keys) = start(frequent_cleanup).await;
    put_all(&keys, (0..9).map(|it| (format!("k{it}"), "old"))).await;
    let mut sink = Sink::start(&cluster, "copy", Webhook::start().await);
    sink.wait_until_streaming(&cluster, &rows(&us, NAME).await).await;
    let (mut consumer, mut stream) = (Consumer::default(), keys.watch().snapshot().stream());
    consumer.read_snapshot(&mut stream).await;
    cluster.split(4).await;
    keys.put("k0", "new").await.unwrap();
    changes(&mut stream, 1).await;
    sink.webhook.wait_for_text("k0", "new").await;
    sink.process.end_with(Signal::TERM).await.succeeds();
    keys.delete("k1").await.unwrap();
    wait_until_no_tombstones(&[&us]).await;

    let data = rows(&us, NAME).await;
    consumer
        .read_snapshot(&mut keys.watch().reset_at_splits().resume(stream.token().clone()).stream())
        .await;
    assert_eq!(
        consumer.steps[1..].join(", "),
        "reset 0, reset 1, reset 2, reset 3, reset 4, reset 5, reset 6, \
         done 3, done 4, done 1, done 5, done 6, done 2, done 0"
    );
    assert_eq!(consumer.rows(), data);
    Sink::start(&cluster, "copy", sink.webhook).wait_until_streaming(&cluster, &data).await;
    cluster.stop().await;
}
