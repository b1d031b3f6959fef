//! The rule `json`.

mod commands;
mod expiry;
mod faults;
mod puts;
mod regions;

use futures::{TryStreamExt, future::try_join_all};
use tombolo_client::{
    ConflictFilter, Error, Keyspace, Operations, RequestId, WatchEvent, WatchStream,
};
use tombolo_proto::v1::{self as pb, watch_service_client::WatchServiceClient};
use tombolo_testing::{
    TIMEOUT, metrics, wait_until, wait_until_no_tombstones,
    world::{World, held_by_all, with_home},
};

const NAME: &str = "documents";

async fn start(regions: &[(&str, usize)], policy: pb::NamespacePolicy) -> World {
    let world = World::start_with(regions, |_| {}).await;
    world.create(NAME, pb::Rule::Json, policy).await;
    world
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

fn data(value: Option<&pb::Value>) -> String {
    match value.and_then(|value| value.kind.as_ref()) {
        Some(pb::value::Kind::Data(data)) => text(data),
        other => panic!("not data: {other:?}"),
    }
}

/// The document; empty if it is absent.
async fn get(keys: &Keyspace, key: &str) -> String {
    keys.get(key).await.unwrap().versions.iter().map(|version| text(&version.value)).collect()
}

async fn wait_for(keys: &Keyspace, key: &str, expected: &str) {
    wait_until(expected, async || get(keys, key).await == expected).await;
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Error>, reason: &str, part: &str) {
    let error = result.expect_err("refused");
    assert!(error.reason() == Some(reason) && error.to_string().contains(part), "{error:?}");
}

/// An object with this many members.
fn wide(members: usize, value: &str) -> String {
    let members: Vec<_> = (0..members).map(|it| format!("\"{it:04}\":{value}")).collect();
    format!("{{{}}}", members.join(","))
}

/// The next change or entry, as its key, the path of its field if it has one, and its value.
async fn next(stream: &mut WatchStream) -> String {
    let next = async {
        loop {
            match stream.try_next().await.unwrap().unwrap().event {
                WatchEvent::Change(change) => {
                    let value = change.value().map_or("deleted".to_owned(), |it| text(it));
                    let path = change.element.map(|it| format!("/{}", it.field_path.join("/")));
                    return format!("{}{} {value}", text(&change.key), path.unwrap_or_default());
                }
                WatchEvent::Entry { entry, .. } => {
                    return format!("{} {}", text(&entry.key), text(&entry.versions[0].value));
                }
                _ => {}
            }
        }
    };
    tokio::time::timeout(TIMEOUT, next).await.expect("an event")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_regions_change_different_fields_and_the_loser_of_a_third_can_be_restored() {
    let world = start(&[("us", 1), ("eu", 1)], held_by_all()).await;
    let [us, eu] = ["us", "eu"].map(|region| world.client(region).namespace(NAME));
    us.put("ada", r#"{"city":"London","phone":1,"plan":{"name":"free"}}"#)
        .ack_regions(1)
        .await
        .unwrap();

    world.cut("us", "eu");
    us.put("ada", r#"{"city":"Oslo","phone":1,"plan":{"name":"team"}}"#).await.unwrap();
    eu.patch("ada", r#"{"phone":2,"plan":{"name":"solo"}}"#).await.unwrap();
    world.heal();
    let with_plan = |plan: &str| format!(r#"{{"city":"Oslo","phone":2,"plan":{{"name":{plan}}}}}"#);
    let mut losers = Vec::new();
    for (region, keys) in [("us", &us), ("eu", &eu)] {
        wait_until("the edits are merged", async || {
            get(keys, "ada").await.starts_with(r#"{"city":"Oslo","phone":2,"#)
        })
        .await;
        let ledger = world.client(region).conflicts(NAME);
        let rows = ledger.list(&ConflictFilter::default(), 10).await.unwrap().rows;
        let [conflict] = &rows[..] else { panic!("{rows:?}") };
        assert_eq!(
            (text(&conflict.key), conflict.field_path.join("/")),
            ("ada".into(), "plan/name".into())
        );
        let shown = ledger.get(&conflict.id).await.unwrap();
        let winner = data(shown.current[0].value.as_ref());
        let loser = data(shown.conflict.unwrap().loser.unwrap().value.as_ref());
        assert_eq!(get(keys, "ada").await, with_plan(&winner));
        assert!(loser != winner && ["\"team\"", "\"solo\""].contains(&&*loser), "{loser}");
        losers.push((conflict.id.clone(), loser));
    }
    assert_eq!(losers[0], losers[1]);
    let open = format!("tombolo_open_conflicts{{namespace=\"{NAME}\"}} 0\n");
    assert!(metrics(&world.cluster.nodes[0]).await.contains(&open));

    let (ledger, (id, loser)) = (world.client("eu").conflicts(NAME), &losers[0]);
    let outdated = ledger.get(id).await.unwrap().context;
    eu.patch("ada", r#"{"phone":2}"#).await.unwrap();
    assert_refused(ledger.restore(id, outdated).await, "CONFLICT_MOVED", "read it again");
    ledger.restore(id, ledger.get(id).await.unwrap().context).await.unwrap();
    wait_for(&us, "ada", &with_plan(loser)).await;
    assert!(ledger.get(id).await.unwrap().conflict.unwrap().review.is_some());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_document_is_a_plain_value_and_bad_ones_change_nothing() {
    let world = start(&[("us", 1)], held_by_all()).await;
    let keys = world.client("us").namespace(NAME);
    // The last one has more records and bytes than a page of a typed value.
    let large = wide(999, &format!("{{\"x\":\"{}\"}}", "x".repeat(1020)));
    let documents = [r#"{"":null,"a":{},"n":[1e400,0.10]}"#, "null", "{}", &large];
    for (key, document) in ["a", "a\0", "b", "c"].into_iter().zip(documents) {
        keys.put(key, format!(" {document}\n")).await.unwrap();
        assert_eq!(get(&keys, key).await, document);
    }
    let scanned = keys.scan().collect().await.unwrap();
    assert!(scanned.iter().map(|it| text(&it.versions[0].value)).eq(documents));
    let reversed = keys.scan().reverse().collect().await.unwrap();
    assert!(reversed.iter().rev().map(|it| text(&it.versions[0].value)).eq(documents));
    let batch = keys.batch_get(["c", "absent"]).await.unwrap();
    assert!(text(&batch[0].versions[0].value) == large && batch[1].versions.is_empty());

    assert_refused(keys.put("a", "{\"a\":}").await, "DOCUMENT_INVALID", "line 1 column 6");
    assert_refused(keys.patch("a", r#"{"x":1,"x":2}"#).await, "DOCUMENT_INVALID", "`/x` twice");
    assert_refused(keys.put("a", wide(1001, "1")).await, "DOCUMENT_TOO_LARGE", "1000 leaves");
    assert_refused(keys.patch("a", wide(1000, "1")).await, "DOCUMENT_TOO_LARGE", "would have");
    let many = (0..129).fold(Operations::new(), |all, _| all.patch("{}"));
    assert_refused(keys.mutate("a", many).await, "BATCH_TOO_LARGE", "the limit is 128");
    let deep = "[".repeat(100_000) + &"]".repeat(100_000);
    assert_refused(keys.put("a", deep).await, "DOCUMENT_INVALID", "32 levels");
    assert_refused(keys.add("a", 1).await, "TYPE_MISMATCH", "merge patch");
    let plain = world.client("us").namespace("default");
    assert_refused(plain.patch("a", "{}").await, "TYPE_MISMATCH", "merge_patch");
    assert_eq!(get(&keys, "a").await, documents[0]);

    assert_eq!(keys.delete_prefix("a").await.unwrap().deleted, 2);
    assert_eq!(keys.scan().keys_only().collect().await.unwrap().len(), 2);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outdated_write_brings_back_nothing_whose_tombstone_was_collected() {
    let world = start(&[("us", 1), ("eu", 1)], held_by_all()).await;
    world.cluster.wait_for_newest_level().await;
    let (us, eu) = (world.client("us"), world.client("eu"));
    let keys = us.namespace(NAME);
    keys.put("k", r#"{"theme":"light","user":"ada"}"#).ack_regions(1).await.unwrap();
    let read = keys.get("k").await.unwrap().context;

    eu.namespace(NAME).patch("k", r#"{"user":null}"#).ack_regions(1).await.unwrap();
    wait_until_no_tombstones(&[&us]).await;
    let put = async || keys.put("k", r#"{"theme":"dark","user":"ada"}"#).context(&read).await;
    assert_refused(put().await, "CONFLICT_MOVED", "read the document again");
    keys.patch("k", r#"{"language":"en"}"#).context(&read).await.unwrap();
    assert_eq!(get(&keys, "k").await, r#"{"language":"en","theme":"light"}"#);

    keys.delete("k").await.unwrap();
    wait_until_no_tombstones(&[&us]).await;
    assert_refused(put().await, "CONFLICT_MOVED", "read the document again");
    assert_eq!(get(&keys, "k").await, "");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn contexts_checks_and_request_ids_hold_when_writes_are_forwarded_to_a_home() {
    let mut policy = with_home(held_by_all(), "us");
    policy.writes.as_mut().unwrap().set_elsewhere(pb::Elsewhere::Forward);
    let world = start(&[("us", 1), ("eu", 1)], policy).await;
    let keys = world.client("eu").namespace(NAME);
    let absent = keys.get("k").await.unwrap().context;
    let id = RequestId { client: 7, number: 1 };
    let put = || keys.put("k", r#"{"a":1,"b":1}"#).context(&absent).request_id(id);
    let first = put().await.unwrap();
    let read = keys.get("k").await.unwrap();
    assert_eq!(read.versions[0].origin_region, "us");
    keys.patch("k", r#"{"a":2}"#).await.unwrap();
    assert_eq!(put().await.unwrap().dot, first.dot);

    let outdated = keys.put("k", r#"{"a":1,"b":2}"#).context(&read.context).await;
    assert_refused(outdated, "CONFLICT_MOVED", "read the document again");
    assert_refused(keys.delete("k").context(&read.context).await, "CONFLICT_MOVED", "");
    keys.patch("k", r#"{"b":2}"#).context(&read.context).await.unwrap();

    let commit = |context| keys.commit().check_context("k", context).put("k", "[]");
    let failed = commit(read.context).await.unwrap().failed.remove(0);
    assert_eq!(text(&failed.versions[0].value), r#"{"a":2,"b":2}"#);
    assert!(commit(failed.context).await.unwrap().committed);
    let both = keys.commit().check_value("k", "[ ]").check_absent("{k}2");
    let both =
        both.delete("k").mutate("{k}2", Operations::new().patch(r#"{"a":1}"#).patch(r#"{"b":1}"#));
    assert!(both.await.unwrap().committed);
    assert_eq!(
        (get(&keys, "k").await, get(&keys, "{k}2").await),
        ("".into(), r#"{"a":1,"b":1}"#.into())
    );
    assert_refused(keys.commit().check_dot("k", first.dot).await, "TYPE_MISMATCH", "context");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_return_documents_or_fields_and_the_history_has_fields() {
    let world = start(&[("us", 1)], held_by_all()).await;
    let keys = world.client("us").namespace(NAME);
    // More records than one page of a snapshot has.
    let large = wide(999, r#"{"x":1}"#);
    keys.put("{k}large", large.clone()).await.unwrap();
    keys.put("{k}small", r#"{"a":{"x":1},"b":1}"#).await.unwrap();
    let mut documents = keys.watch().snapshot().stream();
    let mut fields = keys.watch().snapshot().fields().stream();
    for stream in [&mut documents, &mut fields] {
        assert_eq!(next(stream).await, format!("{{k}}large {large}"));
        assert_eq!(next(stream).await, r#"{k}small {"a":{"x":1},"b":1}"#);
    }

    keys.patch("{k}small", r#"{"a":{"y":{}},"b":null}"#).await.unwrap();
    assert_eq!(next(&mut documents).await, r#"{k}small {"a":{"x":1,"y":{}}}"#);
    assert_eq!(next(&mut fields).await, "{k}small/b deleted");
    assert_eq!(next(&mut fields).await, "{k}small/a/y {}");
    let history = keys.history("{k}small").await.unwrap().writes;
    let path = |write: &pb::HistoryWrite| write.element.as_ref().unwrap().field_path.join("/");
    assert_eq!(history.iter().map(path).collect::<Vec<_>>(), ["a/y", "b", "a/x", "b"]);
    assert_eq!(data(history[2].value.as_ref()), "1");

    keys.delete("{k}small").await.unwrap();
    assert_eq!(next(&mut documents).await, "{k}small deleted");
    drop((documents, fields));

    // Each field of the event has its whole path, so the second one is larger than 4 MiB.
    let nested = |name: &str| format!("{{\"{}\":{}}}", name.repeat(2000), wide(1000, "1"));
    keys.put("{k}nested", nested("a")).await.unwrap();
    let request = pb::WatchRequest { namespace: NAME.into(), ..Default::default() };
    let mut request = tonic::Request::new(request);
    request.metadata_mut().insert("x-tombolo-limit-replies", "1".parse().unwrap());
    let mut service = WatchServiceClient::new(world.channel("us").await);
    let mut limited = service.watch(request).await.unwrap().into_inner();
    // The first response is a checkpoint.
    limited.message().await.unwrap();
    keys.put("{k}nested", nested("b")).await.unwrap();
    let change = async {
        loop {
            let event = limited.message().await.unwrap().unwrap().events.pop();
            if let Some(pb::watch_event::Body::Change(change)) = event.and_then(|it| it.body) {
                return change;
            }
        }
    };
    let change = tokio::time::timeout(TIMEOUT, change).await.expect("an event");
    assert!(change.fields.is_empty());
    assert_eq!(data(change.version.unwrap().value.as_ref()), nested("b"));
    drop(limited);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_patches_cannot_break_a_schema_together() {
    let content = r#"{"type":"object","required":["id"],"maxProperties":6}"#.into();
    let schema = Some(pb::Attachment { content, ..Default::default() });
    let world = start(&[("us", 3)], pb::NamespacePolicy { schema, ..held_by_all() }).await;
    let keys = world.client("us").namespace(NAME);
    assert_refused(keys.put("k", "{}").await, "SCHEMA_VIOLATION", "id");
    assert_refused(keys.patch("k", r#"{"a":1}"#).await, "SCHEMA_VIOLATION", "id");
    let both = keys.commit().put("{k}good", r#"{"id":1}"#).put("{k}bad", "{}");
    assert_refused(both.await, "SCHEMA_VIOLATION", "{k}bad");
    keys.put("k", r#"{"id":1}"#).await.unwrap();
    assert_refused(keys.patch("k", r#"{"id":null}"#).await, "SCHEMA_VIOLATION", "id");

    let id = RequestId { client: 7, number: 1 };
    let first = keys.patch("k", r#"{"first":1}"#).request_id(id).await.unwrap();
    keys.patch("k", r#"{"first":null}"#).await.unwrap();
    let add = async |number| match keys.patch("k", format!("{{\"{number}\":1}}")).await {
        Ok(_) => Ok(1),
        Err(error) if error.reason() == Some("SCHEMA_VIOLATION") => Ok(0),
        Err(error) => Err(error),
    };
    assert_eq!(try_join_all((0..20).map(add)).await.unwrap().iter().sum::<usize>(), 5);
    assert_eq!(get(&keys, "k").await.matches(':').count(), 6);
    // Its result would break the schema now.
    assert_eq!(keys.patch("k", r#"{"first":1}"#).request_id(id).await.unwrap().dot, first.dot);
    world.stop().await;
}
