//! Watches against an in-process region that breaks streams on demand.

use futures::StreamExt;
use std::time::Duration;
use tombolo_client::proto::watch_event::Body;
use tombolo_client::proto::watch_request::Start;
use tombolo_client::{
    Client, ClientConfig, Code, Dot, Error, PreviousState, ResetReason, Watch, WatchEvent,
    WatchItem, proto,
};
use tombolo_testing::fake::watch::{change, checkpoint, dot, response, version};
use tombolo_testing::fake::{Region, rejection};
use tonic::Status;
use tonic_types::{ErrorDetails, StatusExt};

async fn watch(region: &Region) -> Watch {
    let endpoints = vec![region.addresses[0].clone()];
    let config = ClientConfig { endpoints, ..ClientConfig::default() };
    Client::connect(config).await.expect("connected").namespace("default").watch()
}

fn key_of(item: &WatchItem) -> String {
    match &item.event {
        WatchEvent::Change(change) => String::from_utf8(change.key.to_vec()).expect("text"),
        other => format!("{other:?}"),
    }
}

#[tokio::test]
async fn a_broken_watch_resumes_from_its_last_token_through_another_node() {
    let region = Region::start(2).await;
    region.script_watches([
        vec![
            Ok(response("t1", vec![checkpoint()])),
            Ok(response("t2", vec![Body::Change(change("a", Some("1"), 1))])),
            // An event within a batch has no token.
            Ok(response("", vec![Body::Change(change("b", Some("1"), 2))])),
            Err(rejection(
                Code::Unavailable,
                "DRAINING",
                &[("resume_token", "dDI="), ("retry", "safe")],
            )),
        ],
        vec![
            Ok(response("t3", vec![Body::Change(change("b", Some("1"), 2))])),
            Err(rejection(Code::ResourceExhausted, "WATCH_TOO_SLOW", &[])),
        ],
    ]);
    let mut stream = watch(&region).await.snapshot().stream();
    let mut keys = Vec::new();
    while keys.len() < 3 {
        let item = stream.next().await.expect("it resumes");
        match item {
            Ok(item) if matches!(item.event, WatchEvent::Change(_)) => keys.push(key_of(&item)),
            Ok(item) => assert_eq!(item.token.as_deref(), Some(&b"t1"[..])),
            Err(error) => panic!("{error}"),
        }
    }
    assert_eq!(keys, ["a", "b", "b"], "events after the token are delivered again");
    assert_eq!(stream.token().as_ref(), b"t3");
    let requests = region.watch_requests();
    assert_eq!(requests[0].1.start, Some(Start::Snapshot(proto::Snapshot {})));
    assert_eq!(requests[1].1.start, Some(Start::ResumeToken("t2".into())));
    assert_ne!(requests[0].0, requests[1].0, "a node that shuts down is avoided");
    // Without `RetryInfo`, the error for slow readers ends the watch.
    let ended = stream.next().await.expect("an end").expect_err("rejected");
    assert_eq!(ended.reason(), Some("WATCH_TOO_SLOW"));
    assert!(stream.next().await.is_none());
}

#[tokio::test]
async fn a_watch_whose_credentials_have_ended_connects_once_more() {
    let region = Region::start(1).await;
    let ended = || Err(rejection(Code::Unauthenticated, "UNAUTHENTICATED", &[]));
    let open = |token| vec![Ok(response(token, vec![checkpoint()])), ended()];
    region.script_watches([open("t1"), open("t2"), vec![ended()]]);
    let mut stream = watch(&region).await.stream();
    for token in ["t1", "t2"] {
        let item = stream.next().await.expect("it resumes").expect("served");
        assert_eq!(item.token.as_deref(), Some(token.as_bytes()));
    }
    let error = stream.next().await.expect("an end").expect_err("refused");
    assert_eq!((error.reason(), region.watch_requests().len()), (Some("UNAUTHENTICATED"), 3));
}

#[tokio::test]
async fn a_slow_watch_resumes_after_the_retry_delay() {
    let region = Region::start(1).await;
    let details = ErrorDetails::with_retry_info(Some(Duration::from_millis(1)));
    let slow = Status::with_error_details(Code::ResourceExhausted, "slow", details);
    region.script_watches([
        vec![Ok(response("t1", vec![checkpoint()])), Err(slow)],
        vec![Ok(response("t2", vec![checkpoint()]))],
    ]);
    let mut stream = watch(&region).await.stream();
    for token in ["t1", "t2"] {
        let item = stream.next().await.expect("it resumes").expect("served");
        assert_eq!(item.token.as_deref(), Some(token.as_bytes()));
    }
    assert_eq!(region.watch_requests()[0].1.start, None);
}

#[tokio::test]
async fn every_field_of_an_event_is_converted() {
    let region = Region::start(1).await;
    let sent = proto::Change {
        supersedes: vec![dot(1), dot(2), dot(3)],
        previous: vec![
            proto::Previous {
                dot: Some(dot(1)),
                state: proto::PreviousState::Value.into(),
                version: Some(version("old", 1)),
            },
            proto::Previous {
                dot: Some(dot(2)),
                state: proto::PreviousState::Deleted.into(),
                version: None,
            },
            proto::Previous {
                dot: Some(dot(3)),
                state: proto::PreviousState::Unknown.into(),
                version: None,
            },
        ],
        conflict: Some(proto::ChangeConflict {
            lost_to: Some(dot(9)),
            ledger_id: "ab".into(),
            beat: vec![proto::BeatenWrite { dot: Some(dot(7)), ledger_id: "cd".into() }],
            beside: vec![dot(8)],
        }),
        current: false,
        ..change("k", Some("new"), 4)
    };
    let entry = proto::SnapshotEntry {
        key: "e".into(),
        versions: vec![version("x", 5)],
        ..Default::default()
    };
    let deleted = proto::SnapshotEntry {
        key: "g".into(),
        versions: vec![],
        deletion: Some(proto::Deletion {
            dot: Some(dot(6)),
            origin_region: "us".into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    let reset = proto::Reset { reason: proto::ResetReason::HistoryGone.into() };
    region.script_watches([vec![Ok(response(
        "t",
        vec![
            Body::Reset(reset),
            Body::SnapshotEntry(entry),
            Body::SnapshotEntry(deleted),
            Body::SnapshotDone(proto::SnapshotDone { shards_left: 2 }),
            Body::Change(sent),
            Body::Change(change("k", None, 5)),
        ],
    ))]]);
    let mut stream = watch(&region).await.stream();
    let mut items = Vec::new();
    while items.len() < 6 {
        items.push(stream.next().await.expect("an item").expect("served"));
    }
    assert!(items[..5].iter().all(|item| item.token.is_none()));
    assert_eq!(items[5].token.as_deref(), Some(&b"t"[..]));
    let reset = WatchEvent::Reset { shard: 1, reason: ResetReason::HistoryGone };
    assert_eq!(items[0].event, reset);
    let WatchEvent::Entry { shard: 1, entry, deletion: None, .. } = &items[1].event else {
        panic!("{:?}", items[1]);
    };
    assert_eq!(entry.value().expect("a value"), "x");
    let WatchEvent::Entry { entry, deletion: Some(deletion), .. } = &items[2].event else {
        panic!("{:?}", items[2]);
    };
    assert!(entry.versions.is_empty());
    assert_eq!(deletion.dot.seq, 6);
    assert_eq!(items[3].event, WatchEvent::SnapshotDone { shard: 1, shards_left: 2 });
    let WatchEvent::Change(change) = &items[4].event else { panic!("{:?}", items[4]) };
    let seq = |seq| Dot { region: 1, incarnation: 1, seq };
    assert_eq!(change.id(), (1, seq(4)));
    assert_eq!(change.value().expect("a value"), "new");
    assert_eq!(change.supersedes, [seq(1), seq(2), seq(3)]);
    let [(_, PreviousState::Value(old)), (_, PreviousState::Deleted), (_, PreviousState::Unknown)] =
        &change.previous[..]
    else {
        panic!("{:?}", change.previous);
    };
    assert_eq!(old.value, "old");
    assert!(change.has_lost() && !change.current);
    assert_eq!(change.concurrent.lost_to, Some((seq(9), "ab".into())));
    assert_eq!(change.concurrent.beat, [(seq(7), "cd".into())]);
    assert_eq!(change.concurrent.beside, [seq(8)]);
    let WatchEvent::Change(deleted) = &items[5].event else { panic!("{:?}", items[5]) };
    assert!(deleted.version.is_none() && deleted.current);
}

#[tokio::test]
async fn every_option_of_a_watch_is_sent() {
    let region = Region::start(1).await;
    region.script_watches([vec![Ok(response("t", vec![checkpoint()]))]]);
    let watch = watch(&region).await.prefix("p").range("pa"..).origins(["eu", "ap"]).previous();
    let watch = watch.resume("where").checkpoint_interval(Duration::from_millis(1500));
    watch.stream().next().await.expect("an item").expect("served");
    let (_, sent) = region.watch_requests().remove(0);
    let interval = prost_types::Duration { seconds: 1, nanos: 500_000_000 };
    let expected = proto::WatchRequest {
        namespace: "default".into(),
        prefix: "p".into(),
        start_key: "pa".into(),
        origin_regions: vec!["eu".into(), "ap".into()],
        previous: true,
        continue_at_splits: true,
        checkpoint_interval: Some(interval),
        start: Some(Start::ResumeToken("where".into())),
        ..Default::default()
    };
    assert_eq!(sent, expected);
}

#[tokio::test]
async fn a_permanent_error_or_an_invalid_event_ends_the_watch() {
    let region = Region::start(1).await;
    let rejected = rejection(Code::NotFound, "NAMESPACE_NOT_FOUND", &[]);
    region.script_watches([vec![Err(rejected)]]);
    let mut stream = watch(&region).await.stream();
    let error = stream.next().await.expect("an end").expect_err("rejected");
    assert_eq!(error.reason(), Some("NAMESPACE_NOT_FOUND"));
    assert!(stream.next().await.is_none() && stream.token().is_empty());

    let unknown = proto::WatchResponse {
        resume_token: "t".into(),
        events: vec![proto::WatchEvent { shard: 0, body: None }],
    };
    region.script_watches([vec![Ok(unknown)]]);
    let error =
        watch(&region).await.stream().next().await.expect("an end").expect_err("invalid event");
    assert!(matches!(error, Error::Protocol { .. }), "{error:?}");
}

#[tokio::test]
async fn a_silent_server_is_abandoned_and_the_watch_gives_up() {
    let region = Region::start(1).await;
    let silent = vec![Ok(response("t", vec![checkpoint()]))];
    let broken = (0..100).map(|_| vec![Err(Status::unavailable("no"))]);
    region.script_watches(std::iter::once(silent).chain(broken));
    let watch = watch(&region).await.checkpoint_interval(Duration::from_millis(100));
    let mut stream = watch.give_up_after(Duration::from_secs(3)).stream();
    stream.next().await.expect("an item").expect("served");
    let error = stream.next().await.expect("an end").expect_err("no server responds");
    assert!(matches!(error, Error::Unavailable { .. }), "{error:?}");
    let requests = region.watch_requests();
    assert!(requests.len() > 2, "it was retried");
    assert_eq!(requests[1].1.start, Some(Start::ResumeToken("t".into())));
}

/// Reads until the watch gives up; returns the number of connections it opened.
async fn count_connections(region: &Region, timeout: Duration) -> usize {
    let mut stream = watch(region).await.give_up_after(timeout).stream();
    while stream.next().await.expect("an item or an end").is_ok() {}
    region.watch_requests().len()
}

#[tokio::test]
async fn failures_after_the_initial_checkpoint_increase_the_backoff() {
    let region = Region::start(1).await;
    let fails = |_| vec![Ok(response("t", vec![checkpoint()])), Err(Status::unavailable("no"))];
    region.script_watches((0..1000).map(fails));
    let connections = count_connections(&region, Duration::from_secs(3)).await;
    assert!((3..=12).contains(&connections), "{connections} connections in three seconds");
}

#[tokio::test]
async fn a_connection_that_delivers_changes_resets_the_backoff() {
    let region = Region::start(1).await;
    let serves = |seq| {
        let served = response("t", vec![Body::Change(change("k", Some("v"), seq))]);
        vec![Ok(response("t", vec![checkpoint()])), Ok(served), Err(Status::unavailable("no"))]
    };
    let not_found = rejection(Code::NotFound, "NAMESPACE_NOT_FOUND", &[]);
    region.script_watches((1..=200).map(serves).chain([vec![Err(not_found)]]));
    // Short pauses add up to more than 2 s, and growing ones to more than 90 s.
    let counted = count_connections(&region, Duration::from_secs(2));
    let connections = tokio::time::timeout(Duration::from_secs(60), counted).await;
    assert_eq!(connections, Ok(201), "every pause is short");
}

#[tokio::test]
async fn a_watch_outlasts_a_node_that_waits_in_vain() {
    let region = Region::start(1).await;
    let late = vec![Err(Status::deadline_exceeded("no quorum"))];
    region.script_watches([late, vec![Ok(response("t", vec![checkpoint()]))]]);
    watch(&region).await.stream().next().await.expect("an item").expect("served");
    assert_eq!(region.watch_requests().len(), 2);
}
