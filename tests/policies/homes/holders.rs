//! Only holders answer, and only holders count.

use std::time::Duration;

use tombolo_proto::v1::{
    region_service_client::RegionServiceClient, watch_service_client::WatchServiceClient,
};
use tombolo_testing::{
    first_error, wait_until_no_tombstones,
    world::{held_by, held_by_all, marker},
};

use super::*;

/// A region that holds nothing delays neither tombstones nor acknowledgements.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_holders_count_for_tombstones_and_acknowledgements() {
    let mut world = World::start().await;
    world.create(NAME, pb::Rule::Lww, held_by(&["us", "eu"])).await;
    world.cluster.node("ap").stop().await;
    let us = Node::of(&world, "us").await;

    let written = us.send_put(pb::PutRequest { ack_regions: 1, ..put("a", "1") }).await.unwrap();
    let too_many = us.send_put(pb::PutRequest { ack_regions: 2, ..put("b", "1") }).await;
    assert_eq!(metadata(&refused(too_many, "ACK_REGIONS_TOO_MANY"), "max"), "1");
    assert!(us.values("b", LINEARIZABLE).await.unwrap().is_empty());

    let wait = async |regions| {
        let (namespace, session_token) = (NAME.into(), written.session_token.clone());
        let message = pb::AwaitReplicationRequest { namespace, session_token, regions };
        us.kv().await_replication(us.request(message)).await
    };
    let replicated = wait(1).await.unwrap().into_inner();
    assert_eq!((replicated.regions, replicated.lacking), (vec!["eu".to_owned()], vec![]));
    refused(wait(2).await, "ACK_REGIONS_TOO_MANY");

    us.send_put(pb::PutRequest { ack_regions: 1, ..put("c", "1") }).await.unwrap();
    us.delete("a").await.unwrap();
    Node::of(&world, "eu").await.wait_for("a", &[]).await;
    wait_until_no_tombstones(&[&world.client("us"), &world.client("eu")]).await;

    world.cut("us", "eu");
    us.put("d", "1").await.unwrap();
    let risk = pb::ListAtRiskRequest { namespace: NAME.into(), limit: 10 };
    let risk = RegionServiceClient::new(us.channel.clone()).list_at_risk(risk).await.unwrap();
    let shards = risk.into_inner().shards;
    assert_eq!(shards.iter().map(|it| it.count).sum::<u64>(), 1);
    assert!(shards.iter().all(|it| !it.unheard_regions.contains(&"ap".to_owned())));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_that_holds_nothing_refuses_every_request_without_its_key() {
    let world = World::start_with(&[("us", 1), ("eu", 1), ("ap", 1)], |config| {
        config.audit.data_namespaces = vec![NAME.to_owned()];
    })
    .await;
    world.create(NAME, pb::Rule::Lww, held_by(&["eu", "ap"])).await;
    let ([us, eu, _], key) = (Node::all(&world).await, marker());
    let token = eu.put(&key, "value").await.unwrap().session_token;

    let (mut kv, mut conflicts) = (us.kv(), us.conflicts());
    let mut regions = RegionServiceClient::new(us.channel.clone());
    let mut watches = WatchServiceClient::new(us.channel.clone());
    macro_rules! call {
        ($client:ident.$method:ident($request:ident { $($field:ident: $value:expr),* })) => {{
            let mut message = pb::$request::default();
            message.namespace = NAME.into();
            $(message.$field = $value;)*
            (stringify!($method), $client.$method(message).await.map(drop))
        }};
    }
    let (id, prefix) = ("0".repeat(32), || bytes(&key));
    let results = [
        ("get", us.read(&key, LINEARIZABLE).await.map(drop)),
        ("local", us.read(&key, Level::Local(pb::Local {})).await.map(drop)),
        ("global", us.read(&key, GLOBAL).await.map(drop)),
        ("scan", us.scan(&key, LINEARIZABLE).await.map(drop)),
        ("put", us.put(&key, "value").await.map(drop)),
        ("delete", us.delete(&key).await.map(drop)),
        ("commit", us.commit(compare_and_set(&key, None, "value")).await.map(drop)),
        // A holder would quote the key, because the namespace has no counters.
        ("mutate", kv.mutate(add(&key, 1)).await.map(drop)),
        call!(kv.get(GetRequest { key: prefix(), session_token: token.clone() })),
        call!(kv.touch(TouchRequest { key: prefix() })),
        call!(kv.delete_prefix(DeletePrefixRequest { prefix: prefix() })),
        call!(kv.batch_get(BatchGetRequest { keys: vec![prefix()] })),
        call!(kv.await_replication(AwaitReplicationRequest { session_token: token.clone() })),
        call!(watches.watch(WatchRequest { prefix: prefix() })),
        call!(conflicts.list_conflicts(ListConflictsRequest { key_prefix: prefix() })),
        call!(conflicts.list_open_conflicts(ListOpenConflictsRequest { key_prefix: prefix() })),
        call!(conflicts.get_conflict(GetConflictRequest { id: id.clone() })),
        call!(conflicts.restore_conflict(RestoreConflictRequest { id: id.clone() })),
        call!(conflicts.resolve_conflict(ResolveConflictRequest { key: prefix() })),
        call!(conflicts.get_conflict_stats(GetConflictStatsRequest {})),
        call!(conflicts.list_late_writes(ListLateWritesRequest {})),
        call!(regions.summarize_namespace(SummarizeNamespaceRequest {})),
        call!(regions.list_tombstones(ListTombstonesRequest {})),
        call!(regions.list_at_risk(ListAtRiskRequest {})),
        call!(regions.list_incomplete_commits(ListIncompleteCommitsRequest {})),
        call!(regions.list_differences(ListDifferencesRequest { peer_region: "eu".into() })),
    ];
    let addresses =
        ["eu", "ap"].map(|it| format!("{it}={}", world.cluster.addresses(it).join(",")));
    for (method, result) in results {
        let status = result.expect_err(method);
        assert_eq!(reason(&status), "NOT_HOLDER", "{method}: {status}");
        assert_eq!(metadata(&status, "holders"), "eu,ap", "{method}");
        assert_eq!(metadata(&status, "addresses"), addresses.join(";"), "{method}");
        assert!(
            status.message().contains(NAME) && !format!("{status:?}").contains(&key),
            "{status}"
        );
    }
    call!(regions.list_reviews(ListReviewsRequest {})).1.expect("reviews are available everywhere");

    let request = Some(pb::multiplexed_call::Request::Get(get(&key)));
    let calls = vec![pb::MultiplexedCall { id: 1, request, ..Default::default() }];
    let replies = kv.multiplex(futures::stream::iter([pb::MultiplexRequest { calls }])).await;
    let reply = replies.unwrap().into_inner().message().await.unwrap().unwrap().replies.remove(0);
    let Some(pb::multiplexed_reply::Response::Failed(failed)) = reply.response else {
        panic!("a multiplexed get was served");
    };
    assert!(failed.message.contains("does not hold"), "{failed:?}");

    let join =
        pb::JoinSessionsRequest { session_tokens: vec![token.clone()], ..Default::default() };
    assert_eq!(kv.join_sessions(join).await.unwrap().into_inner().session_token, token);
    assert_eq!(world.files_with("us", &key), Vec::<std::path::PathBuf>::new());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_outlasts_a_first_policy_and_ends_when_its_region_is_removed() {
    let world = World::start().await;
    world.client("us").admin().create_namespace(NAME, pb::Rule::Lww).await.unwrap();
    let [us, _, ap] = Node::all(&world).await;
    us.put("a", "1").await.unwrap();
    ap.wait_for("a", &["1"]).await;
    let watch = pb::WatchRequest { namespace: NAME.into(), ..Default::default() };
    let watch = WatchServiceClient::new(ap.channel.clone()).watch(watch).await;
    let mut stream = watch.unwrap().into_inner();
    let mut next_key = async || loop {
        for event in stream.message().await?.expect("a status ends a watch").events {
            match event.body {
                Some(pb::watch_event::Body::Change(change)) => return Ok::<_, Status>(change.key),
                Some(pb::watch_event::Body::Checkpoint(_)) => {}
                other => panic!("unexpected event: {other:?}"),
            }
        }
    };

    let labels = [("class".to_owned(), "public".to_owned())].into();
    world.apply(NAME, pb::NamespacePolicy { labels, ..held_by_all() }).await;
    us.put("b", "1").await.unwrap();
    assert_eq!(tokio::time::timeout(TIMEOUT, next_key()).await.unwrap().unwrap(), "b");

    world.apply(NAME, held_by(&["us", "eu"])).await;
    us.put("c", "1").await.unwrap();
    let end = refused(tokio::time::timeout(TIMEOUT, next_key()).await.unwrap(), "NOT_HOLDER");
    assert_eq!(metadata(&end, "holders"), "us,eu");
    assert_ne!(metadata(&end, "resume_token"), "");
    refused(ap.read("a", LINEARIZABLE).await, "NOT_HOLDER");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_does_not_end_silently_when_its_region_is_removed() {
    let world = World::start_with(&[("us", 1), ("eu", 1)], |_| {}).await;
    world.create(NAME, pb::Rule::Lww, held_by(&["us", "eu"])).await;
    let (eu, value) = (Node::of(&world, "eu").await, "v".repeat(512 << 10));
    // More than the buffers of a scan and its connection hold.
    for number in 0..32 {
        eu.put(&format!("{number:02}"), &value).await.unwrap();
    }
    let scan = pb::ScanRequest { namespace: NAME.into(), ..Default::default() };
    let mut pages = eu.kv().scan(scan).await.unwrap().into_inner();
    world.apply(NAME, held_by(&["us"])).await;
    refused(Err::<(), _>(first_error(&mut pages).await), "NOT_HOLDER");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_holder_serves_nobody_until_it_has_the_data() {
    let world = World::start().await;
    world.create(NAME, pb::Rule::Lww, held_by(&["eu"])).await;
    let [_, eu, ap] = Node::all(&world).await;
    eu.put("a", "1").await.unwrap();
    world.cut("eu", "ap");
    world.update(NAME, held_by(&["eu", "ap"])).await.unwrap();
    wait_until("ap knows that it is a holder", async || {
        let status = ap.read("a", LINEARIZABLE).await.expect_err("ap has no data");
        reason(&status) == "REGION_SEEDING" && status.message().contains("data of: eu")
    })
    .await;
    refused(ap.put("b", "1").await, "REGION_SEEDING");

    world.heal();
    let read = async || ap.values("a", LINEARIZABLE).await;
    let first = repeat_until("ap serves the namespace", read, Result::is_ok).await;
    assert_eq!(first.unwrap(), ["1"]);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_requests_do_not_wait_for_the_schedule() {
    let world = World::start().await;
    let interval = Duration::from_secs(24 * 3600).try_into().ok();
    let replication = Some(pb::ReplicationSchedule { interval, ..Default::default() });
    let policy = tombolo_testing::world::with_home(
        pb::NamespacePolicy { replication, ..held_by_all() },
        "us",
    );
    world.create(NAME, pb::Rule::Lww, policy).await;
    let [us, eu, ap] = Node::all(&world).await;

    us.send_put(pb::PutRequest { ack_regions: 2, ..put("a", "1") }).await.unwrap();
    eu.put("a", "2").await.unwrap();
    us.put("a", "3").await.unwrap();
    assert_eq!(ap.values("a", GLOBAL).await.unwrap(), ["3"]);
    world.stop().await;
}
