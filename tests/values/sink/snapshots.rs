//! Snapshots of sets that are interrupted. They do not list deleted keys or members.

use std::{collections::BTreeSet, ops::Range};

use serde_json::{Value, json};
use tombolo_client::{Keyspace, Operations, proto::Rule};
use tombolo_testing::{Cluster, wait_until, with_links_paused};

use super::harness::{Sink, Webhook, create, plain_record};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resumed_snapshot_repeats_a_value_that_spans_two_pages_and_deletes_only_absent_keys() {
    for is_plain in [true, false] {
        resume_snapshot(is_plain).await;
    }
}

async fn resume_snapshot(is_plain: bool) {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let (us, endpoint) = (cluster.client("us").await, &cluster.addresses("us")[0]);
    create(&[&us], "sinks", Rule::Lww).await;
    create(&[&us], "tags", Rule::Set).await;
    let (tags, webhook) = (us.namespace("tags"), Webhook::start().await);
    // The first page has 512 elements, so it lacks only the last member of k08.
    let keys: Vec<String> = (0..15).map(|it| format!("k{it:02}")).collect();
    for key in &keys {
        let members = (0..57).fold(Operations::new(), |all, it| all.insert(format!("{it:02}")));
        tags.mutate(key, members).await.unwrap();
    }
    webhook.inbox().unconfirmed_after = Some(14);
    let sink = Sink::of("tags", endpoint, &webhook, "--instance a --batch-size 1");
    sink.wait_for_log("delivery failed").await;
    sink.kill().await;

    for key in &keys {
        tags.mutate(key, Operations::new().remove("56")).await.unwrap();
    }
    tags.delete("k12").await.unwrap();
    if is_plain {
        // Like a key that is deleted, and written again after the resumed snapshot has passed it.
        let mut record = plain_record(&us, "tags").await;
        record["position"]["shards"]["0"]["ahead"].as_array_mut().unwrap().push(json!("azAw"));
        us.namespace("sinks").put("tags", record.to_string()).await.unwrap();
    }

    webhook.inbox().unconfirmed_after = None;
    let sink = Sink::of("tags", endpoint, &webhook, "--instance a");
    sink.wait_for_log("the snapshot is delivered").await;
    sink.terminate().await;
    let size = |change: &Value| change["after"]["set"].as_array().unwrap().len();
    let sizes: Vec<_> = webhook.copy().into_iter().map(|(key, it)| (key, size(&it))).collect();
    let expected: Vec<_> = keys.into_iter().filter(|it| it != "k12").map(|it| (it, 56)).collect();
    assert_eq!(sizes, expected);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_that_was_created_during_an_interrupted_snapshot_is_deleted_with_it() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let (us, endpoint) = (cluster.client("us").await, &cluster.addresses("us")[0]);
    create(&[&us], "sinks", Rule::Lww).await;
    create(&[&us], "tags", Rule::Set).await;
    let (tags, webhook) = (us.namespace("tags"), Webhook::start().await);
    tags.mutate("old", Operations::new().insert("a")).await.unwrap();
    // While the receiver fails, the rest of the snapshot and the change wait for the same batch.
    webhook.inbox().answers.extend([503; 100]);
    let sink = Sink::of("tags", endpoint, &webhook, "--instance a");
    wait_until("the sink retries", async || 2 <= webhook.inbox().requests).await;
    tags.mutate("new", Operations::new().insert("a")).await.unwrap();
    let requests = webhook.inbox().requests;
    wait_until("the sink retries", async || requests < webhook.inbox().requests).await;
    webhook.inbox().unconfirmed_after = Some(3);
    webhook.inbox().answers.clear();
    webhook.wait_for("new", |it| it["op"] != "d").await;
    sink.kill().await;

    tags.delete("new").await.unwrap();
    webhook.inbox().unconfirmed_after = None;
    let sink = Sink::of("tags", endpoint, &webhook, "--instance a");
    webhook.wait_for("new", |it| it["op"] == "d").await;
    sink.terminate().await;
    assert_eq!(Vec::from_iter(webhook.copy().into_keys()), ["old"]);
    cluster.stop().await;
}

fn member(number: usize) -> String {
    format!("{number:03}")
}

async fn insert(keys: &Keyspace, key: &str, numbers: Range<usize>) {
    for members in numbers.map(member).collect::<Vec<_>>().chunks(100) {
        keys.mutate(key, Operations::new().insert_all(members.to_vec())).await.unwrap();
    }
}

/// The members that a receiver has after it has applied the changes of a set.
fn members(webhook: &Webhook, key: &str) -> BTreeSet<String> {
    let text = |member: &Value| member["value_text"].as_str().unwrap().to_owned();
    let mut members = BTreeSet::new();
    for change in webhook.changes(key) {
        let (after, write) = (&change["after"], &change["write"]);
        if after["omitted"] != true {
            members = after["set"].as_array().into_iter().flatten().map(text).collect();
        } else if write["superseded"] != true {
            let member = text(&write["element"]["member"]);
            if write["deleted"] == true {
                members.remove(&member);
            } else {
                members.insert(member);
            }
        }
    }
    members
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_that_leave_large_sets_during_an_interrupted_snapshot_leave_the_copy() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let (us, endpoint) = (cluster.client("us").await, &cluster.addresses("us")[0]);
    create(&[&us], "sinks", Rule::Lww).await;
    create(&[&us], "tags", Rule::Set).await;
    let (tags, webhook) = (us.namespace("tags"), Webhook::start().await);
    // The first page ends within b, which is sent as a whole. The sink is killed within c.
    for (key, count) in [("a", 500), ("b", 100), ("c", 600)] {
        insert(&tags, key, 0..count).await;
    }
    webhook.inbox().unconfirmed_after = Some(700);
    let sink = Sink::of("tags", endpoint, &webhook, "--instance a --batch-size 20");
    sink.wait_for_log("delivery failed").await;
    sink.kill().await;

    insert(&tags, "b", 100..400).await;
    for key in ["a", "b", "c"] {
        assert!(members(&webhook, key).contains("050"), "{key}");
        tags.mutate(key, Operations::new().remove("050")).await.unwrap();
    }
    webhook.inbox().unconfirmed_after = None;
    let sink = Sink::of("tags", endpoint, &webhook, "--instance a");
    sink.wait_for_log("the snapshot is delivered").await;
    sink.terminate().await;
    for (key, count) in [("a", 500), ("b", 400), ("c", 600)] {
        let expected: BTreeSet<_> = (0..count).filter(|&it| it != 50).map(member).collect();
        assert_eq!(&members(&webhook, key) ^ &expected, BTreeSet::new(), "{key}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_that_loses_to_an_addition_leaves_the_member_in_the_copy_of_a_large_set() {
    let cluster = Cluster::start(&[("us", 1), ("eu", 1)], 1).await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    create(&[&us, &eu], "sinks", Rule::Lww).await;
    create(&[&us, &eu], "tags", Rule::Set).await;
    let (here, there) = (us.namespace("tags"), eu.namespace("tags"));
    insert(&here, "a", 0..299).await;
    here.mutate("a", Operations::new().insert("299")).ack_regions(1).await.unwrap();
    let webhook = Webhook::start().await;
    let sink = Sink::of("tags", &cluster.addresses("us")[0], &webhook, "");
    sink.wait_for_log("the snapshot is delivered").await;
    with_links_paused(&us, &eu, async || {
        insert(&here, "a", 50..51).await;
        webhook.wait_for("a", |it| it["op"] == "u").await;
        there.mutate("a", Operations::new().remove("050")).await.unwrap();
    })
    .await;
    webhook.wait_for("a", |it| it["write"]["deleted"] == true).await;
    sink.terminate().await;
    assert_eq!(members(&webhook, "a").len(), 300);
    cluster.stop().await;
}
