//! The snapshots that watchers and sinks get when their shards split.

use std::{collections::BTreeMap, time::Duration};

use futures::TryStreamExt as _;
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;
use tombolo_client::{
    Client, Operations, WatchEvent, WatchStream,
    proto::{self as pb, ResetReason, Rule},
};
use tombolo_core::ShardId;
use tombolo_proto::v1::watch_service_client::WatchServiceClient;
use tombolo_testing::{
    Cluster, Process, SplitStep, channel, frequent_cleanup, in_time, values, wait_until,
    wait_until_no_tombstones,
};

use crate::values::sink::harness::{self, Webhook, create, key_of, status};

type Rows = BTreeMap<String, String>;

pub(super) fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

pub(super) async fn rows(client: &Client, namespace: &str) -> Rows {
    values(client, namespace).await.iter().map(|(key, it)| (text(key), text(&it[0]))).collect()
}

pub(super) async fn next(stream: &mut WatchStream) -> WatchEvent {
    in_time("an event arrives", stream.try_next()).await.unwrap().unwrap().event
}

/// A consumer that drops the keys of a shard at its reset.
#[derive(Default)]
pub(super) struct Consumer {
    keys: BTreeMap<String, (u32, String)>,
    /// The resets, and the ends of snapshots.
    pub(super) steps: Vec<String>,
}

impl Consumer {
    pub(super) async fn read_snapshot(&mut self, stream: &mut WatchStream) {
        in_time("the snapshot ends", async { while !self.apply(next(stream).await) {} }).await;
    }

    /// Returns whether the event ends the last snapshot.
    pub(super) fn apply(&mut self, event: WatchEvent) -> bool {
        match event {
            WatchEvent::Entry { shard, entry, .. } => {
                self.keys.extend(entry.value().map(|it| (text(&entry.key), (shard, text(it)))));
            }
            WatchEvent::Reset { shard, .. } => {
                self.keys.retain(|_, it| it.0 != shard);
                self.steps.push(format!("reset {shard}"));
            }
            WatchEvent::SnapshotDone { shard, shards_left } => {
                self.steps.push(format!("done {shard}"));
                return shards_left == 0;
            }
            WatchEvent::Change(change) => panic!("unexpected {change:?}"),
            WatchEvent::Checkpoint { .. } => {}
        }
        false
    }

    pub(super) fn rows(&self) -> Rows {
        self.keys.iter().map(|(key, it)| (key.clone(), it.1.clone())).collect()
    }
}

/// A sink of the namespace `default`, and its receiver.
pub(super) struct Sink {
    name: &'static str,
    pub(super) webhook: Webhook,
    pub(super) process: Process,
}

impl Sink {
    pub(super) fn start(cluster: &Cluster, name: &'static str, webhook: Webhook) -> Self {
        Self::start_at(&cluster.addresses("us")[0], name, webhook, "")
    }

    pub(super) fn start_at(
        endpoint: &str,
        name: &'static str,
        webhook: Webhook,
        more: &str,
    ) -> Self {
        let line = format!("sink run {name} -n default --webhook {} {more}", webhook.url);
        let process = tombolo_testing::tombolo(&line).at(endpoint).spawn();
        Self { name, webhook, process }
    }

    /// The rows of a receiver that removes older generations at the end of a snapshot, and all keys that it
    /// has ever removed.
    fn copy(&self) -> (Rows, Vec<String>) {
        let (inbox, mut removed) = (self.webhook.inbox(), Vec::new());
        let mut last = BTreeMap::<&str, &Value>::new();
        let place = |it: &Value| ["shard", "generation"].map(|name| it["source"][name].as_u64());
        for event in &inbox.events {
            if event["type"] == "change" {
                last.insert(key_of(event), event);
            }
            last.retain(|key, row| {
                let is_older = place(row)[0] == place(event)[0] && place(row) < place(event);
                let is_older = is_older || place(row)[1] < event["min_generation"].as_u64();
                let is_gone =
                    row["op"] == "d" || (is_older && event["type"] == "snapshot_completed");
                removed.extend(is_gone.then(|| (*key).to_owned()));
                !is_gone
            });
        }
        let value = |it: &Value| it["after"]["value_text"].as_str().unwrap().to_owned();
        (last.into_iter().map(|(key, it)| (key.to_owned(), value(it))).collect(), removed)
    }

    pub(super) async fn wait_until_streaming(&self, cluster: &Cluster, expected: &Rows) {
        let (name, endpoint) = (self.name, &cluster.addresses("us")[0]);
        wait_until(&format!("sink {name} has the data"), async || self.copy().0 == *expected).await;
        let streams = async || status(name, endpoint).await["state"] == "streaming";
        wait_until(&format!("sink {name} is streaming"), streams).await;
        let (rows, removed) = self.copy();
        assert_eq!(rows, *expected, "{name}");
        assert!(removed.iter().all(|key| !expected.contains_key(key)), "{name}: {removed:?}");
    }
}

/// Doubles twice while keys are deleted. `watch` continues a watcher's copy, and returns it.
async fn follow_two_doublings(mut watch: impl AsyncFnMut(&Cluster) -> Value) {
    let cluster = Cluster::start_configured(&[("us", 1)], 1, frequent_cleanup).await;
    cluster.wait_for_placement("us").await;
    let us = cluster.client("us").await;
    create(&[&us], "sinks", Rule::Lww).await;
    let keys = us.namespace("default");
    (0..30).fold(keys.commit(), |all, it| all.put(format!("k{it}"), "old")).await.unwrap();
    let start = async |name| Sink::start(&cluster, name, Webhook::start().await);
    let (mut stopped, running) = (start("stopped").await, start("running").await);
    let before = rows(&us, "default").await;
    for sink in [&stopped, &running] {
        sink.wait_until_streaming(&cluster, &before).await;
    }
    stopped.process.end_with(Signal::TERM).await.succeeds();
    assert_eq!(watch(&cluster).await, json!(before));

    let change = async |first: u32| {
        for number in first..first + 4 {
            keys.delete(format!("k{number}")).await.unwrap();
            keys.put(format!("k{}", number + 20), "new").await.unwrap();
        }
    };
    change(0).await;
    cluster.split(2).await;
    cluster.suspend_splits_before("us", Some(SplitStep::Seal));
    cluster.begin_split(4).await;
    let during = start("during").await;
    during.webhook.wait_for_count("snapshot_completed", 3).await;
    cluster.suspend_splits_before("us", None);
    change(4).await;
    cluster.wait_for_split("us", 4).await;
    change(8).await;
    // Otherwise, the snapshots would report the deletions.
    wait_until_no_tombstones(&[&us]).await;

    let after = rows(&us, "default").await;
    assert_eq!(watch(&cluster).await, json!(after));
    let resumed = Sink::start(&cluster, "stopped", stopped.webhook);
    for sink in [resumed, running, during, start("after").await] {
        sink.wait_until_streaming(&cluster, &after).await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sinks_and_a_stopped_watcher_end_equal_to_the_data_after_two_doublings() {
    let (mut consumer, mut token) = (Consumer::default(), None);
    Box::pin(follow_two_doublings(async |cluster| {
        let watch = cluster.client("us").await.namespace("default").watch().reset_at_splits();
        let mut stream = match token.take() {
            Some(token) => watch.resume(token).stream(),
            None => watch.snapshot().stream(),
        };
        consumer.read_snapshot(&mut stream).await;
        token = Some(stream.token().clone());
        json!(consumer.rows())
    }))
    .await;
    assert_eq!(
        consumer.steps[1..].join(", "),
        "reset 0, reset 1, reset 2, reset 3, reset 4, reset 5, reset 6, \
         done 3, done 4, done 1, done 5, done 6, done 2, done 0"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_waits_for_a_region_to_split_whose_late_commit_arrives_once_in_each_child() {
    let (cluster, us, eu) = Cluster::start_pair(1).await;
    cluster.wait_for_newest_level().await;
    create(&[&us, &eu], "tags", Rule::Set).await;
    let mut in_us = us.namespace("tags").watch().reset_at_splits().stream();
    next(&mut in_us).await;
    cluster.suspend_splits_before("eu", Some(SplitStep::Seal));
    cluster.begin_split(2).await;
    Consumer::default().read_snapshot(&mut in_us).await;
    assert_eq!(in_us.reset_reason(0), Some(ResetReason::Split));

    let tags = eu.namespace("tags");
    let keys = [1, 2].map(|id| cluster.keys_in(ShardId(id), "k", 1).remove(0));
    let insert = |member: &str| Operations::new().insert(member.to_owned());
    tags.commit().mutate(&keys[0], insert("late")).mutate(&keys[1], insert("late")).await.unwrap();
    let watch = tags.watch().checkpoint_interval(Duration::from_millis(100));
    let mut in_eu = watch.resume(in_us.token().clone()).stream();
    for shards_waiting in [0, 2] {
        assert_eq!(next(&mut in_eu).await, WatchEvent::Checkpoint { shards_waiting });
    }

    cluster.suspend_splits_before("eu", None);
    cluster.wait_for_split("eu", 2).await;
    for key in &keys {
        tags.mutate(key, insert("last")).await.unwrap();
    }
    for mut stream in [in_us, in_eu] {
        let mut changes = Vec::new();
        in_time("four changes arrive", async {
            while changes.len() < 4 {
                if let WatchEvent::Change(it) = next(&mut stream).await {
                    changes.push((it.shard, text(&it.key)));
                }
            }
        })
        .await;
        changes.sort();
        assert_eq!(changes, [1, 1, 2, 2].map(|id: u32| (id, keys[id as usize - 1].clone())));
    }
    cluster.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_watcher_of_documents_on_a_node_without_replicas_continues_in_the_children() {
        let mut cluster = Cluster::start(&[("us", 1)], 2).await;
        let remote = cluster.join_without_replicas("us").await;
        let us = cluster.client("us").await;
        create(&[&us], "documents", Rule::Json).await;
        let keys = us.namespace("documents");
        for number in 0..12 {
            keys.put(format!("k{number}"), format!(r#"{{"a":{number}}}"#)).await.unwrap();
        }
        let request = pb::WatchRequest {
            namespace: "documents".into(),
            linearizable: true,
            ..Default::default()
        };
        let mut service = WatchServiceClient::new(channel(&cluster.nodes[remote]).await);
        let mut stream = service.watch(request).await.unwrap().into_inner();
        let mut next_events = async || {
            let events = stream.message().await.unwrap().unwrap().events.into_iter();
            events.map(|it| WatchEvent::try_from(it).unwrap()).collect::<Vec<_>>()
        };

        cluster.split(4).await;
        let mut consumer = Consumer::default();
        in_time("six shards have had a snapshot", async {
            while consumer.steps.len() < 12 {
                next_events().await.into_iter().for_each(|event| _ = consumer.apply(event));
            }
        })
        .await;
        assert_eq!(consumer.rows(), rows(&us, "documents").await);
        for shard in cluster.shard_ids("us") {
            keys.put(cluster.keys_in(shard, "new", 1).remove(0), "{}").await.unwrap();
            let is_it = |event: &WatchEvent| matches!(event, WatchEvent::Change(it) if it.shard == u32::from(shard.0));
            in_time("the change arrives", async {
                while !next_events().await.iter().any(is_it) {}
            })
            .await;
        }

        let first = cluster.command("us", "watch -n documents --snapshot --limit 1 -o json").await;
        assert_eq!(first.json()["reset"]["reason"], "RESET_REASON_SPLIT");
        assert_eq!(cluster.command("us", "dump -n documents").await.succeeds().lines().count(), 16);
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_children_delete_the_keys_that_an_interrupted_snapshot_has_delivered_ahead() {
        let cluster = Cluster::start_configured(&[("us", 1)], 1, frequent_cleanup).await;
        cluster.wait_for_placement("us").await;
        let (us, endpoint) = (cluster.client("us").await, &cluster.addresses("us")[0]);
        create(&[&us], "sinks", Rule::Lww).await;
        let (keys, webhook) = (us.namespace("default"), Webhook::start().await);
        ('a'..='l').fold(keys.commit(), |all, it| all.put(it.to_string(), "v")).await.unwrap();
        // The receiver gets keys, but the sink never learns that.
        webhook.inbox().unconfirmed_after = Some(1);
        let sink = harness::Sink::of("default", endpoint, &webhook, "--instance a");
        webhook.wait_for_text("a", "v").await;
        sink.kill().await;
        keys.delete("a").await.unwrap();
        cluster.split(4).await;
        wait_until_no_tombstones(&[&us]).await;

        webhook.inbox().unconfirmed_after = None;
        let sink = harness::Sink::of("default", endpoint, &webhook, "--instance a");
        sink.wait_for_log("the snapshot is delivered").await;
        sink.terminate().await;
        assert_eq!(String::from_iter(webhook.copy().into_keys()), "bcdefghijkl");
        let deletion = webhook.changes("a").pop().unwrap();
        let owner = cluster.nodes[0].running().shards().topology().shard_of(b"a");
        assert_eq!(deletion["source"]["shard"], owner.0);
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_new_snapshot_after_a_restore_with_fewer_shards_removes_the_keys_of_the_former_children()
     {
        let (old, place) = (Cluster::start(&[("us", 1)], 1).await, TempDir::new().unwrap());
        let us = old.client("us").await;
        create(&[&us], "sinks", Rule::Lww).await;
        us.namespace("default").put("kept", "v").await.unwrap();
        old.command("us", "backup create").arg(place.path()).await.reports();
        old.split(2).await;
        us.namespace("default").put("lost", "v").await.unwrap();
        let mut sink = Sink::start(&old, "copy", Webhook::start().await);
        sink.wait_until_streaming(&old, &rows(&us, "default").await).await;
        sink.process.end_with(Signal::TERM).await.succeeds();
        let mut record: Value = serde_json::from_str(&rows(&us, "sinks").await["copy"]).unwrap();
        old.stop().await;

        let new = Cluster::start(&[("us", 1)], 1).await;
        new.command("us", "backup restore").arg(place.path()).await.reports();
        new.wait_ready().await;
        let us = new.client("us").await;
        let sink = Sink::start(&new, "copy", sink.webhook);
        sink.wait_until_streaming(&new, &[("kept".into(), "v".into())].into()).await;

        // What is left of an encrypted position whose key is gone.
        record["life"] = Value::Null;
        record["position"]["token"] = json!("");
        record["position"]["first_generation"] = json!(1);
        for id in ["0", "1", "2"] {
            record["position"]["shards"][id]["in_snapshot"] = json!(true);
            record["position"]["shards"][id]["generation"] = json!(1);
        }
        record["report"]["receiverHash"] = json!("");
        us.namespace("sinks").put("finer", record.to_string()).await.unwrap();
        let finer = Sink::start(&new, "finer", Webhook::start().await);
        finer.webhook.wait_for_count("snapshot_completed", 3).await;
        new.stop().await;
    }
}
