//! The client against an in-process region with injected faults.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::TryStreamExt;
use std::time::Duration;
use tombolo_client::{
    Client, ClientConfig, Code, ConflictFilter, Consistency, Dot, Error, Operations, Resolution,
    Session, Token, proto,
};
use tombolo_testing::fake::{self, Fault, Region, joined, rejection, token};
use tombolo_testing::{TIMEOUT, free_address};
use tonic::Status;
use tonic_types::{ErrorDetails, StatusExt};

async fn connect(region: &Region) -> Client {
    connect_with(region, ClientConfig::default()).await
}

async fn connect_with(region: &Region, config: ClientConfig) -> Client {
    let endpoints = vec![region.addresses[0].clone()];
    Client::connect(ClientConfig { endpoints, ..config }).await.expect("connected")
}

fn unknown_outcome() -> Status {
    rejection(Code::Unavailable, "OUTCOME_UNKNOWN", &[])
}

#[tokio::test]
async fn no_sibling_passes_for_the_value() {
    let region = Region::start(1).await;
    region.put("default", "k", "v");
    let keys = connect(&region).await.namespace("default");
    let mut got = keys.get("k").await.expect("got");
    let mut entry = keys.scan().collect().await.expect("scanned").remove(0);
    assert_eq!(got.try_value().expect("one value"), entry.value());

    got.versions.push(got.versions[0].clone());
    entry.versions.clone_from(&got.versions);
    for value in [got.try_value(), entry.try_value()] {
        assert_eq!(value.expect_err("siblings").reason(), Some("SIBLINGS"));
    }
    assert!(std::panic::catch_unwind(|| got.value().is_some()).is_err());
    assert!(std::panic::catch_unwind(|| entry.value().is_some()).is_err());
}

#[tokio::test]
async fn calls_go_directly_to_the_leader_and_forbid_forwarding() {
    let region = Region::start(3).await;
    region.state.lock().leader = 2;
    let client = connect(&region).await;
    let keys = client.namespace("default");

    let written = keys.put("k", "v").await.expect("written");
    assert_eq!(written.dot, Dot { region: 1, incarnation: 1, seq: 1 });
    let got = keys.get("k").await.expect("got");
    assert_eq!(got.value().expect("a value"), "v");
    assert_eq!(got.versions[0].dot, written.dot);
    keys.delete("k").await.expect("deleted");
    assert_eq!(keys.get("k").await.expect("got").value(), None);

    for call in region.state.lock().calls.iter() {
        assert_eq!((call.node, call.no_forward, call.has_deadline), (2, true, true), "{call:?}");
    }
}

#[tokio::test]
async fn a_token_is_not_sent_to_another_machine_without_tls() {
    let region = Region::start(1).await;
    let connect = async |endpoint: &str, deadline: Duration| {
        let endpoints = vec![endpoint.to_owned()];
        let token = Some(Token::new("tbl1_secret"));
        Client::connect(ClientConfig { endpoints, token, deadline, ..Default::default() }).await
    };
    let (long, short) = (Duration::from_secs(60), Duration::from_millis(200));
    connect(&region.addresses[0], long).await.expect("nobody else can read the connection");
    // The same node, at an address that is not a loopback address.
    let open = region.addresses[0].replace("127.0.0.1", "0.0.0.0");
    let error = connect(&open, short).await.expect_err("refused");
    assert!(matches!(error, Error::Invalid { .. }), "{error:?}");
    assert!(error.to_string().contains(&format!("the token is not sent to {open}")), "{error}");
}

#[tokio::test]
async fn small_calls_share_a_stream_and_large_ones_are_sent_alone() {
    let region = Region::start(1).await;
    let keys = connect(&region).await.namespace("default");
    let puts = (0..100).map(|number| keys.put(format!("k{number}"), "v").into_future());
    futures::future::try_join_all(puts).await.expect("stored");
    keys.put("large", vec![0; 20_000]).await.expect("stored");

    assert_eq!(region.state.lock().streams, 1);
    let calls = region.calls("put");
    assert_eq!(calls.len(), 101);
    assert!(calls.iter().all(|call| call.is_multiplexed == (call.key != "large")));
}

#[tokio::test]
async fn a_node_that_cannot_multiplex_receives_unary_calls() {
    let region = Region::start(1).await;
    region.state.lock().is_unary = true;
    let keys = connect(&region).await.namespace("default");
    for _ in 0..2 {
        keys.put("k", "v").await.expect("stored");
    }
    assert!(region.calls("put").iter().all(|call| !call.is_multiplexed));
}

#[tokio::test]
async fn writes_in_a_broken_stream_are_retried_with_the_same_request_id() {
    let region = Region::start(1).await;
    let keys = connect(&region).await.namespace("default");
    region.fail(None, "put", Fault::Hang);
    let put = tokio::spawn(keys.put("k", "v").into_future());
    while region.calls("put").is_empty() {
        tokio::task::yield_now().await;
    }
    region.state.lock().break_streams.notify_waiters();

    put.await.expect("no panic").expect("stored");
    let calls = region.calls("put");
    assert_eq!((calls.len(), region.state.lock().streams), (2, 2));
    assert_eq!(calls[0].request_id, calls[1].request_id);
}

#[tokio::test]
async fn a_redirect_is_followed_immediately_and_cached() {
    let region = Region::start(3).await;
    let client = connect(&region).await;
    region.state.lock().leader = 3;
    let keys = client.namespace("default");
    for _ in 0..2 {
        keys.put("k", "v").await.expect("written");
    }
    let nodes: Vec<u64> = region.calls("put").iter().map(|call| call.node).collect();
    assert_eq!(nodes, [1, 3, 3]);
    assert_eq!(region.state.lock().refreshes, 1, "a redirect needs no refresh");
}

#[tokio::test]
async fn a_redirect_without_a_leader_refreshes_the_topology() {
    let region = Region::start(3).await;
    let client = connect(&region).await;
    {
        let mut state = region.state.lock();
        (state.leader, state.term, state.hints) = (2, 2, false);
    }
    // The first call is forwarded; the refreshed topology names the new leader.
    let direct = |call: &fake::Call| call.node == 2 && call.no_forward;
    let refreshed = async {
        while !region.calls("put").iter().any(direct) {
            client.namespace("default").put("k", "v").await.expect("written");
        }
    };
    tokio::time::timeout(TIMEOUT, refreshed).await.expect("found the new leader");
}

#[tokio::test]
async fn a_call_for_a_dead_leader_goes_to_a_node_that_may_forward_it() {
    let region = Region::start(2).await;
    let dead = region.add_dead_node();
    region.state.lock().advertised = Some(dead);
    let client = connect(&region).await;
    client.namespace("default").put("k", "v").await.expect("written");
    let calls = region.calls("put");
    assert_eq!(calls.len(), 1);
    assert!(!calls[0].no_forward, "any node may forward it");
}

#[tokio::test]
async fn calls_that_fail_together_refresh_the_topology_once() {
    let region = Region::start(1).await;
    let dead = region.add_dead_node();
    region.state.lock().advertised = Some(dead);
    let client = connect(&region).await;
    let before = region.state.lock().refreshes;
    let keys = client.namespace("default");
    let puts = (0..50).map(|n| keys.put(format!("k{n}"), "v").into_future());
    futures::future::try_join_all(puts).await.expect("written");
    let refreshes = region.state.lock().refreshes - before;
    assert!(refreshes <= 5, "{refreshes} refreshes for 50 failures");
}

#[tokio::test]
async fn a_retry_carries_the_same_request_id_and_is_applied_once() {
    let region = Region::start(1).await;
    let client = connect(&region).await;
    region.fail(None, "put", Fault::ApplyThen(unknown_outcome()));
    region.fail(None, "put", Fault::ApplyThen(Status::cancelled("the node shuts down")));
    let written = client.namespace("default").put("k", "v").await.expect("written");
    assert_eq!(written.dot.seq, 1);
    let calls = region.calls("put");
    assert_eq!(calls.len(), 3);
    assert!(calls.iter().all(|call| call.request_id == calls[0].request_id));
    assert_ne!(calls[0].request_id.expect("an id").client, 0);
    assert_eq!(region.state.lock().applied, 1);
}

#[tokio::test]
async fn only_a_transaction_that_writes_has_an_unknown_outcome() {
    for writes in [false, true] {
        let region = Region::start(1).await;
        let keys = connect(&region).await.namespace("default");
        region.fail(None, "commit", Fault::Reject(unknown_outcome()));
        let too_late = rejection(Code::DeadlineExceeded, "DEADLINE", &[]);
        region.fail(None, "commit", Fault::Reject(too_late));
        let transaction = keys.transaction(|tx| async move {
            futures::try_join!(tx.get("a"), tx.get("b"))?;
            if writes {
                tx.put("a", "v");
            }
            Ok::<_, Error>(())
        });
        assert_eq!(transaction.await.expect_err("too late").outcome_unknown(), writes);
        let commits = region.calls("commit");
        assert_eq!((commits.len(), region.calls("get").len()), (2, 2), "the function runs once");
        assert_eq!(commits[0].request_id, commits[1].request_id);
    }
}

#[tokio::test]
async fn writes_never_share_a_request_id() {
    let region = Region::start(1).await;
    let client = connect(&region).await;
    let keys = client.namespace("default");
    keys.put("a", "1").await.expect("written");
    keys.clone().put("a", "1").await.expect("written");
    keys.delete("a").await.expect("deleted");
    keys.commit().put("a", "2").await.expect("committed");
    let state = region.state.lock();
    let mut ids: Vec<_> = state.calls.iter().map(|call| call.request_id.expect("an id")).collect();
    ids.dedup_by_key(|id| id.number);
    assert_eq!(ids.len(), 4);
}

#[tokio::test]
async fn repeating_a_write_by_its_request_id_returns_its_outcome() {
    let region = Region::start(1).await;
    let client = connect(&region).await;
    let keys = client.namespace("default");
    let id = client.next_request_id();
    region.fail(None, "put", Fault::ApplyThen(Status::internal("disk")));
    let error = keys.put("k", "v").request_id(id).await.expect_err("no reply");
    assert!(error.outcome_unknown(), "{error}");
    assert_eq!(keys.put("k", "v").request_id(id).await.expect("known").dot.seq, 1);
    assert_eq!(region.state.lock().applied, 1);
}

#[tokio::test]
async fn a_refused_repeat_of_a_write_in_doubt_has_an_unknown_outcome() {
    let region = Region::start(1).await;
    let client = connect(&region).await;
    let put = client.namespace("default").put("k", "v").request_id(client.next_request_id());
    let denied = || Fault::Reject(rejection(Code::PermissionDenied, "PERMISSION_DENIED", &[]));
    region.fail(None, "put", denied());
    assert!(!put.clone().await.expect_err("refused").outcome_unknown());
    region.fail(None, "put", Fault::ApplyThen(Status::internal("disk")));
    assert!(put.clone().await.expect_err("no reply").outcome_unknown());

    region.fail(None, "put", denied());
    let error = put.clone().in_doubt().await.expect_err("refused");

    assert_eq!((error.reason(), error.outcome_unknown()), (Some("PERMISSION_DENIED"), true));
    assert_eq!(put.in_doubt().await.expect("known").dot.seq, 1);
    assert_eq!(region.state.lock().applied, 1);
}

#[tokio::test]
async fn a_refusal_settles_an_unknown_outcome_only_if_the_server_has_looked_up_the_request_id() {
    let region = Region::start(1).await;
    let keys = connect(&region).await.namespace("default");
    let ended = [("retry", "never"), ("write", "may stand")];
    let ended = rejection(Code::Unauthenticated, "UNAUTHENTICATED", &ended);
    for (first, code, reason, is_unknown) in [
        (unknown_outcome(), Code::PermissionDenied, "PERMISSION_DENIED", true),
        (unknown_outcome(), Code::FailedPrecondition, "REGION_FENCED", true),
        (unknown_outcome(), Code::Aborted, "SESSION_NOT_CAUGHT_UP", true),
        (unknown_outcome(), Code::FailedPrecondition, "COUNTER_INSUFFICIENT", false),
        (unknown_outcome(), Code::InvalidArgument, "TTL_INVALID", true),
        (unknown_outcome(), Code::NotFound, "NAMESPACE_NOT_FOUND", true),
        (unknown_outcome(), Code::InvalidArgument, "TTL_NOT_ALLOWED", false),
        (ended, Code::Unauthenticated, "UNAUTHENTICATED", true),
        (
            rejection(Code::Unavailable, "DRAINING", &[("retry", "safe")]),
            Code::Aborted,
            "SESSION_NOT_CAUGHT_UP",
            false,
        ),
    ] {
        region.fail(None, "put", Fault::Reject(first));
        region.fail(None, "put", Fault::Reject(rejection(code, reason, &[])));
        let error = keys.put("k", "v").await.expect_err("refused");
        assert_eq!((error.reason(), error.outcome_unknown()), (Some(reason), is_unknown));
    }
    assert_eq!(region.calls("put").len(), 18);
}

#[tokio::test]
async fn a_session_drops_lost_writes_also_if_the_outcome_is_unknown() {
    let region = Region::start(1).await;
    let (session, remaining) = (Session::from_token(token(b"k", 2)), token(b"k", 1));
    let keys = connect(&region).await.namespace("default").with_session(&session);
    let text = STANDARD.encode(&remaining);
    let lost = rejection(Code::FailedPrecondition, "SEEN_WRITES_LOST", &[("session_token", &text)]);
    region.fail(None, "put", Fault::Reject(unknown_outcome()));
    region.fail(None, "put", Fault::Reject(lost));
    assert!(keys.put("k", "v").await.expect_err("refused").outcome_unknown());
    assert_eq!(session.token(), remaining);
}

#[tokio::test]
async fn the_touch_of_a_document_checks_that_it_has_not_expired() {
    let region = Region::start(1).await;
    let client = connect(&region).await;
    client.admin().create_namespace("docs", proto::Rule::Json).await.expect("created");
    let docs = client.namespace("docs");
    docs.put("k", "{}").await.expect("written");
    docs.touch("k", Duration::from_secs(60)).force().await.expect("touched");
    let checks = region.state.lock().commits[0].checks.clone();
    let present = Some(proto::check::Condition::Present(proto::Present {}));
    assert!(checks.iter().any(|check| check.condition == present), "{checks:?}");
}

#[tokio::test]
async fn a_call_without_a_request_id_is_not_retried_after_an_unknown_outcome() {
    let region = Region::start(1).await;
    let client = connect(&region).await;
    region.fail(None, "create_namespace", Fault::ApplyThen(unknown_outcome()));
    client.admin().create_namespace("carts", proto::Rule::Siblings).await.expect("repeated");
    assert_eq!(region.calls("create_namespace").len(), 2);
    region.fail(None, "delete_namespace", Fault::ApplyThen(unknown_outcome()));
    let deleted = client.admin().delete_namespace("carts", None).await;
    let error = deleted.expect_err("not retried");
    assert!(matches!(error, Error::Unavailable { outcome_unknown: true, .. }), "{error:?}");
    assert_eq!(error.reason(), Some("OUTCOME_UNKNOWN"));
    assert_eq!(region.calls("delete_namespace").len(), 1);
}

#[tokio::test]
async fn permanent_errors_are_not_retried_and_keep_the_servers_message() {
    let region = Region::start(1).await;
    let client = connect(&region).await;
    let keys = client.namespace("default");
    for (code, reason) in [
        (Code::InvalidArgument, "KEY_TOO_LONG"),
        (Code::FailedPrecondition, "CLUSTER_MISMATCH"),
        (Code::PermissionDenied, "NAMESPACE_DENIED"),
        (Code::ResourceExhausted, "DISK_FULL"),
        (Code::NotFound, "NAMESPACE_NOT_FOUND"),
    ] {
        let before = region.calls("put").len();
        region.fail(None, "put", Fault::Reject(rejection(code, reason, &[("limit", "4096")])));
        let error = keys.put("k", "v").await.expect_err("rejected");
        assert_eq!((error.code(), error.reason()), (code, Some(reason)));
        assert!(!error.outcome_unknown(), "{error}");
        assert_eq!(error.detail().expect("a status").metadata["limit"], "4096");
        assert_eq!(region.calls("put").len(), before + 1);
    }
}

#[tokio::test]
async fn an_overloaded_server_is_retried_after_its_retry_delay() {
    let region = Region::start(1).await;
    let client = connect(&region).await;
    let wait = Duration::from_millis(50);
    let details = ErrorDetails::with_retry_info(Some(wait));
    let status = Status::with_error_details(Code::ResourceExhausted, "slow down", details);
    region.fail(None, "put", Fault::Reject(status));
    let begin = std::time::Instant::now();
    client.namespace("default").put("k", "v").await.expect("written");
    assert!(begin.elapsed() >= wait);
    assert_eq!(region.calls("put").len(), 2);
}

#[tokio::test]
async fn a_deadline_error_reports_whether_the_outcome_is_known() {
    let region = Region::start(1).await;
    let client = connect(&region).await;
    let keys = client.namespace("default");
    let deadline = Duration::from_millis(100);

    region.fail(None, "put", Fault::Hang);
    let error = keys.put("k", "v").deadline(deadline).await.expect_err("deadline exceeded");
    assert!(matches!(error, Error::Deadline { outcome_unknown: true, dot: None, .. }), "{error:?}");
    assert_eq!(error.code(), Code::DeadlineExceeded);

    region.fail(None, "get", Fault::Hang);
    let error = keys.get("k").deadline(deadline).await.expect_err("deadline exceeded");
    assert!(matches!(error, Error::Deadline { outcome_unknown: false, .. }), "{error:?}");
}

#[tokio::test]
async fn after_a_timeout_a_write_is_retried_elsewhere_with_the_same_request_id() {
    let region = Region::start(2).await;
    let config = ClientConfig { deadline: Duration::from_secs(60), ..Default::default() };
    let client = connect_with(&region, config).await;
    region.fail(Some(1), "put", Fault::Hang);
    client.namespace("default").put("k", "v").await.expect("written");
    let calls = region.calls("put");
    assert_eq!(calls.iter().map(|call| call.node).collect::<Vec<_>>(), [1, 2]);
    assert_eq!(calls[0].request_id, calls[1].request_id);
}

#[tokio::test]
async fn missing_acknowledgements_return_the_dot_of_the_applied_write() {
    let region = Region::start(1).await;
    let client = connect(&region).await;
    let status = rejection(Code::DeadlineExceeded, "ACK_REGIONS_PENDING", &[("dot", "1.1:9")]);
    region.fail(None, "put", Fault::ApplyThen(status));
    let put = client.namespace("default").put("k", "v").ack_regions(2);
    let error = put.await.expect_err("deadline exceeded");
    assert!(!error.outcome_unknown(), "the write was applied");
    let Error::Deadline { dot, .. } = error else { panic!("{error:?}") };
    assert_eq!(dot, Some(Dot { region: 1, incarnation: 1, seq: 9 }));
}

#[tokio::test]
async fn a_session_covers_a_write_whose_acknowledgements_are_missing() {
    let region = Region::start(1).await;
    let client = connect(&region).await;
    let session = client.session();
    let keys = client.namespace("default").with_session(&session);
    keys.put("before", "v").await.expect("written");

    let (before, token) = (token(b"before", 1), token(b"k", 2));
    let metadata = [("dot", "1.1:2"), ("session_token", &*STANDARD.encode(&token))];
    let status = rejection(Code::DeadlineExceeded, "ACK_REGIONS_PENDING", &metadata);
    region.fail(None, "put", Fault::ApplyThen(status));
    let error = keys.put("k", "v").ack_regions(2).await.expect_err("deadline exceeded");
    let Error::Deadline { token: returned, dot: Some(_), .. } = error else { panic!("{error:?}") };
    assert_eq!(returned, token);
    assert_eq!(session.token(), joined(&[&before, &token]));
    keys.await_replication(2).await.expect("a reply");
    assert_eq!(region.calls("await_replication")[0].token, session.token());
}

#[tokio::test]
async fn a_token_that_cannot_be_joined_fails_later_reads_but_no_writes() {
    let region = Region::start(1).await;
    let client = connect(&region).await;
    let session = client.session();
    let keys = client.namespace("default").with_session(&session);
    region.state.lock().tokens = ["of", "another", "cluster"].map(Bytes::from).into();
    let puts = ["a", "b"].map(|key| keys.put(key, "v").into_future());
    futures::future::try_join_all(puts).await.expect("both are applied");
    keys.delete("a").await.expect("writes still work");

    let errors = [
        keys.get("a").await.err(),
        keys.batch_get(["a"]).await.err(),
        keys.scan().collect().await.err(),
        keys.await_replication(1).await.err(),
    ];
    for error in errors {
        let error = error.expect("rejected");
        assert!(matches!(error, Error::Invalid { .. }), "{error:?}");
        assert!(error.to_string().contains("could miss"), "{error}");
    }
    let in_new_session = keys.with_session(&client.session());
    assert_eq!(in_new_session.get("b").await.expect("got").value().expect("a value"), "v");
}

#[tokio::test]
async fn a_session_sends_what_it_has_seen_and_its_reads_stay_linearizable() {
    let region = Region::start(1).await;
    let client = connect(&region).await;
    let session = client.session();
    let keys = client.namespace("default").with_session(&session);
    keys.get("k").await.expect("got");
    keys.put("k", "v").await.expect("written");
    keys.get("k").await.expect("got");
    keys.get("k").consistency(Consistency::Local).await.expect("got");

    let gets = region.calls("get");
    let level = |index: usize| gets[index].consistency.and_then(|it| it.level).expect("a level");
    use proto::read_consistency::Level;
    assert_eq!(level(0), Level::Linearizable(proto::Linearizable {}));
    assert!(gets[0].token.is_empty());
    assert_eq!(level(1), Level::Linearizable(proto::Linearizable {}));
    assert_eq!(gets[1].token, token(b"k", 1));
    assert_eq!(level(2), Level::Local(proto::Local {}));
}

#[tokio::test]
async fn a_call_overrides_the_consistency_of_its_session() {
    let region = Region::start(1).await;
    let client = connect(&region).await;
    let age = Duration::from_millis(1500);
    let session = client.session().with_consistency(Consistency::MaxStaleness(age));
    let keys = client.namespace("default").with_session(&session);
    keys.put("k", "v").await.expect("written");
    keys.get("k").await.expect("got");
    keys.batch_get(["k"]).await.expect("got");
    keys.get("k").consistency(Consistency::Causal).await.expect("got");

    use proto::read_consistency::Level;
    let level = |call: &fake::Call| call.consistency.and_then(|it| it.level).expect("a level");
    let bounded = Level::MaxStaleness(prost_types::Duration { seconds: 1, nanos: 500_000_000 });
    let gets = region.calls("get");
    assert_eq!((level(&gets[0]), &gets[0].token), (bounded, &session.token()));
    assert_eq!(level(&gets[1]), Level::Causal(proto::Causal {}));
    assert_eq!(level(&region.calls("batch_get")[0]), bounded);
}

#[tokio::test]
async fn a_session_joins_the_tokens_of_concurrent_calls() {
    let region = Region::start(1).await;
    let client = connect(&region).await;
    let session = client.session();
    let keys = client.namespace("default").with_session(&session);
    let puts = (0..8).map(|n| keys.put(format!("k{n}"), "v").into_future());
    let written = futures::future::try_join_all(puts).await.expect("written");
    assert!(region.calls("put").iter().all(|call| call.token.is_empty()), "concurrent");
    let tokens: Vec<&[u8]> = written.iter().map(|it| &it.token[..]).collect();
    assert_eq!(session.token(), joined(&tokens));

    let merged = Session::from_token(token(b"elsewhere", 99));
    merged.merge(&session.token()).expect("one cluster");
    assert_eq!(merged.token(), joined(&[&token(b"elsewhere", 99), &session.token()]));
    assert!(matches!(merged.merge(&Bytes::from_static(b"junk")), Err(Error::Invalid { .. })));
}

#[tokio::test]
async fn a_batch_of_any_size_returns_results_in_the_order_of_its_keys() {
    let region = Region::start(2).await;
    let client = connect(&region).await;
    let names: Vec<String> = (0..300).map(|n| format!("k{n}")).collect();
    for name in names.iter().step_by(2) {
        region.put("default", name.clone(), name.clone());
    }
    let results = client.namespace("default").batch_get(&names).await.expect("got");
    assert_eq!(results.len(), names.len());
    for (index, (name, got)) in names.iter().zip(&results).enumerate() {
        assert_eq!(&got.key[..], name.as_bytes());
        assert_eq!(got.value().is_some(), index % 2 == 0, "{name}");
    }
    assert!(region.calls("batch_get").iter().all(|call| !call.no_forward));
}

#[tokio::test]
async fn a_partial_value_is_marked_in_a_batch_and_continued_by_a_get() {
    let region = Region::start(1).await;
    let keys = connect(&region).await.namespace("default");
    region.put("default", "large", "v");
    region.put("default", "small", "v");
    region.state.lock().partial.insert("large".into());
    let results = keys.batch_get(["small", "large"]).await.expect("got");
    assert_eq!(results.iter().map(|got| got.partial).collect::<Vec<_>>(), [false, true]);
    let got = keys.get("large").await.expect("got");
    assert_eq!((got.partial, got.next_elements), (true, fake::NEXT_ELEMENTS));
    let got = keys.get("small").await.expect("got");
    assert!(!got.partial && got.next_elements.is_empty());
}

#[tokio::test]
async fn a_scan_resumes_after_broken_streams_without_missing_or_repeating_a_key() {
    let region = Region::start(3).await;
    let client = connect(&region).await;
    for n in 0..20 {
        region.put("default", format!("k{n:02}"), "v");
    }
    region.put("default", "other", "v");
    // The first call is on the shared stream, and gets only one page.
    region.fail(None, "scan", Fault::BreakScan(1));
    region.fail(None, "scan", Fault::BreakScan(2));
    region.fail(None, "scan", Fault::BreakScan(0));
    region.fail(None, "scan", Fault::BreakScan(1));
    let keys = client.namespace("default");
    let entries: Vec<_> =
        keys.scan().prefix("k").limit(17).stream().try_collect().await.expect("all");
    let keys: Vec<_> = entries.iter().map(|entry| entry.key.clone()).collect();
    let expected: Vec<_> = (0..17).map(|n| Bytes::from(format!("k{n:02}"))).collect();
    assert_eq!(keys, expected);
    assert_eq!(region.calls("scan").len(), 5);
}

#[tokio::test]
async fn a_scan_supports_ranges_reverse_order_and_keys_only() {
    let region = Region::start(1).await;
    let client = connect(&region).await;
    for key in ["a", "b", "c", "d"] {
        region.put("default", key, "v");
    }
    let keys = client.namespace("default");
    let listed = |entries: Vec<tombolo_client::Entry>| {
        entries.iter().map(|it| String::from_utf8_lossy(&it.key).into_owned()).collect::<String>()
    };
    assert_eq!(listed(keys.scan().range("b".."d").collect().await.expect("all")), "bc");
    assert_eq!(listed(keys.scan().range("b"..="d").collect().await.expect("all")), "bcd");
    assert_eq!(listed(keys.scan().range("c"..).reverse().collect().await.expect("all")), "dc");
    assert_eq!(listed(keys.scan().limit(1).collect().await.expect("all")), "a");
    let keys_only = keys.scan().keys_only().collect().await.expect("all");
    assert!(keys_only.iter().all(|entry| entry.versions[0].value.is_empty()));
    let empty = client.namespace("empty").scan().collect().await.expect("all");
    assert!(empty.is_empty());
}

#[tokio::test]
async fn a_failed_check_returns_the_current_versions_of_its_key() {
    let region = Region::start(1).await;
    let client = connect(&region).await;
    let keys = client.namespace("default");
    let outcome = keys.commit().check_absent("{t}a").put("{t}a", "1").put("{t}b", "2").await;
    let outcome = outcome.expect("a reply");
    assert!(outcome.committed);
    assert_eq!(outcome.results.len(), 2);

    let rejected = keys
        .commit()
        .check_dot("{t}a", outcome.results[0].dot)
        .check_absent("{t}b")
        .check_value("{t}a", "9")
        .delete("{t}a")
        .await
        .expect("a reply");
    assert!(!rejected.committed);
    let failed: Vec<_> = rejected.failed.iter().map(|it| (it.check, it.key.clone())).collect();
    assert_eq!(failed, [(1, "{t}b".into()), (2, "{t}a".into())]);
    assert_eq!(rejected.failed[0].versions[0].value, "2");
    assert!(matches!(keys.commit().await, Err(Error::Invalid { .. })), "an empty commit");
}

#[tokio::test]
async fn a_context_in_a_commit_applies_to_the_preceding_write() {
    let region = Region::start(1).await;
    let keys = connect(&region).await.namespace("default");
    let commit = keys.commit().put("{t}a", "1").context("of a").put("{t}b", "2");
    let commit = commit.delete("{t}c").context("of c");
    let commit = commit.mutate("{t}d", Operations::new().add(5)).context("of d");
    let outcome = commit.await.expect("a reply");
    assert_eq!(outcome.results[3].sum, Some(5));
    let writes = region.state.lock().commits[0].writes.clone();
    let contexts: Vec<_> = writes.iter().map(|write| &write.context[..]).collect();
    assert_eq!(contexts, [&b"of a"[..], b"", b"of c", b"of d"]);

    let stray = keys.commit().context("of a").put("{t}a", "1").await;
    assert!(matches!(stray, Err(Error::Invalid { .. })), "{stray:?}");
}

#[tokio::test]
async fn admin_listings_follow_pages_and_report_missing_namespaces() {
    let region = Region::start(1).await;
    let admin = connect(&region).await.admin();
    for name in ["a", "b", "c", "d", "e"] {
        admin.create_namespace(name, proto::Rule::Lww).await.expect("created");
    }
    let names: Vec<_> =
        admin.list_namespaces().await.expect("listed").into_iter().map(|it| it.name).collect();
    assert_eq!(names, ["a", "b", "c", "d", "e"]);
    let taken = admin.create_namespace("a", proto::Rule::Lww).await;
    assert!(matches!(taken, Err(Error::Precondition { .. })));
    admin.delete_namespace("a", None).await.expect("deleted");
    assert!(matches!(admin.get_namespace("a").await, Err(Error::NotFound { .. })));
    assert_eq!(admin.list_nodes().await.expect("listed").len(), 1);
    assert_eq!(admin.list_shards().await.expect("listed").len(), usize::from(fake::SHARDS));
}

#[tokio::test]
async fn connect_retries_until_the_deadline_and_names_the_failure_of_each_endpoint() {
    let closed = free_address();
    // The label is too long for DNS, so the lookup fails without a name server.
    let unknown = format!("{}.invalid:1", "x".repeat(64));
    let endpoints = vec![closed.clone(), unknown.clone()];
    let deadline = Duration::from_secs(2);
    let config = ClientConfig { endpoints, deadline, ..Default::default() };
    let begin = std::time::Instant::now();
    let error = Client::connect(config).await.expect_err("no server");
    assert!(matches!(error, Error::Unavailable { outcome_unknown: false, .. }), "{error:?}");
    let text = error.to_string();
    assert!(text.contains(&format!("{closed}: ")), "{text}");
    assert!(text.contains("connection refused"), "{text}");
    assert!(text.contains(&format!("{unknown}: ")), "{text}");
    assert!(begin.elapsed() >= deadline / 4, "it was retried");
    let none = Client::connect(ClientConfig::default()).await;
    assert!(matches!(none, Err(Error::Invalid { .. })));
}

#[tokio::test]
async fn connect_waits_for_a_node_that_starts_late() {
    let address = free_address();
    let endpoints = vec![address.clone()];
    let connecting =
        tokio::spawn(Client::connect(ClientConfig { endpoints, ..Default::default() }));
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(!connecting.is_finished());
    let region = Region::start_at(&[&address]).await;
    let client = connecting.await.expect("no panic").expect("connected");
    client.namespace("default").put("k", "v").await.expect("written");
    assert_eq!(region.calls("put").len(), 1);
}

#[tokio::test]
async fn a_request_above_the_size_limit_is_rejected_before_sending() {
    let region = Region::start(1).await;
    let config = ClientConfig { max_message_bytes: 4 << 20, ..Default::default() };
    let keys = connect_with(&region, config).await.namespace("default");
    let by_default = connect(&region).await.namespace("default");
    let big = || Bytes::from(vec![0; 1 << 20]);
    let assign = |all: Operations, field| all.field([field]).assign(big());
    let registers = ["a", "b", "c", "d"].into_iter().fold(Operations::new(), assign);
    for error in [
        keys.put("k", vec![0; 5 << 20]).await.expect_err("too large"),
        keys.mutate("k", registers).await.expect_err("too large"),
        by_default.put("k", vec![0; 16 << 20]).await.expect_err("too large"),
    ] {
        assert!(matches!(error, Error::Invalid { .. }), "{error:?}");
        assert_eq!(error.reason(), Some("MESSAGE_TOO_LARGE"));
        assert!(!error.outcome_unknown());
        let text = error.to_string();
        assert!(text.contains("split the request") && text.contains("max_message_bytes"), "{text}");
    }
    assert!(region.state.lock().calls.is_empty());
}

#[tokio::test]
async fn a_size_rejection_by_the_transport_is_translated() {
    let region = Region::start(1).await;
    let config = ClientConfig { max_message_bytes: 64 << 20, ..Default::default() };
    let keys = connect_with(&region, config).await.namespace("default");
    for mib in [5, 32] {
        let error = keys.put("k", vec![0; mib << 20]).await.expect_err("too large");
        assert!(matches!(error, Error::Invalid { .. }), "{error:?}");
        assert_eq!(error.reason(), Some("MESSAGE_TOO_LARGE"));
        assert!(error.to_string().contains("on every node"), "{error}");
    }
}

#[tokio::test]
async fn a_settlement_is_retried_with_the_same_request_id() {
    let region = Region::start(2).await;
    let conflicts = connect(&region).await.conflicts("default");
    let filter = ConflictFilter::default();
    let list = conflicts.list(&filter, 99).await.unwrap();
    let ids: Vec<_> = list.rows.iter().map(|row| row.id.clone()).collect();
    assert_eq!(ids, [format!("{:032x}", 3), format!("{:032x}", 2), format!("{:032x}", 1)]);
    assert!(!list.more && conflicts.list(&filter, 1).await.unwrap().more);

    let shown = conflicts.get(&ids[0]).await.unwrap();
    let lost = Fault::ApplyThen(rejection(Code::Unavailable, "OUTCOME_UNKNOWN", &[]));
    region.fail(None, "restore", lost);
    let written = conflicts.restore(&ids[0], &shown.context).await.unwrap();
    assert_eq!(written.dot, Dot { region: 1, incarnation: 1, seq: 9 });
    let calls = region.calls("restore");
    assert_eq!(calls.len(), 2);
    assert!(calls[0].request_id.is_some() && calls[0].request_id == calls[1].request_id);

    let moved = conflicts.resolve("k", "old", Resolution::Delete).await.unwrap_err();
    assert_eq!(moved.reason(), Some("CONFLICT_MOVED"));
    assert!(matches!(moved, Error::Precondition { .. }));
    let open = conflicts.list_open("", 9).await.unwrap();
    let choice = Resolution::Choose(open.rows[0].versions[0].dot.unwrap().into());
    conflicts.resolve("cart-7", &open.rows[0].context, choice).await.unwrap();
    assert_eq!(conflicts.stats().await.unwrap().stats.len(), 1);
    assert_eq!(conflicts.stats_of_all().await.unwrap().stats.len(), 2);
}

#[tokio::test]
async fn a_session_covers_its_settlements() {
    let region = Region::start(1).await;
    let client = connect(&region).await;
    let session = Session::from_token(token(b"elsewhere", 99));
    let conflicts = client.conflicts("default").with_session(&session);
    let id = format!("{:032x}", 1);
    let restored = conflicts.restore(id, "shown").await.expect("settled");
    let seen = [token(b"elsewhere", 99), token(b"cart-1", 9)];
    assert_eq!(session.token(), joined(&[&seen[0], &seen[1]]));
    assert_eq!(restored.token, session.token());

    conflicts.resolve("cart-7", "shown", Resolution::Delete).await.expect("settled");
    client.namespace("default").get("cart-7").session(&session).await.expect("got");
    let sent = region.calls("get")[0].token.clone();
    assert_eq!(sent, joined(&[&seen[0], &seen[1], &token(b"cart-7", 9)]));
}

#[tokio::test]
async fn every_write_makes_the_same_request_id_from_a_text_and_its_first_key() {
    let region = Region::start(1).await;
    let keys = connect(&region).await.namespace("default");
    let expected = proto::RequestId { client: 10473278047964947015, number: 8684927204806806186 };
    let text = "order 7";
    keys.put("k", "v").idempotency_key(text).await.expect("written");
    keys.delete("k").idempotency_key(text).await.expect("deleted");
    keys.add("k", 1).idempotency_key(text).await.expect("added");
    let commit = keys.commit().idempotency_key(text);
    commit.clone().check_absent("a").put("k", "v").put("{k}b", "v").await.expect("sent");
    commit.check_absent("k").await.expect("sent");
    keys.put("k", "v").if_unchanged("context").idempotency_key(text).await.expect("written");
    let ids: Vec<_> = region.state.lock().calls.iter().map(|call| call.request_id).collect();
    assert_eq!(ids, [Some(expected); 6]);

    keys.put("other", "v").idempotency_key(text).await.expect("written");
    assert_ne!(region.calls("put")[1].request_id, Some(expected));
    let empty = keys.put("k", "v").idempotency_key("").await;
    assert!(matches!(empty, Err(Error::Invalid { .. })), "{empty:?}");
}
