//! Exactly-once execution: repeating a request changes nothing, not even in another region.

mod repairs;

use std::time::Duration;

use tombolo_client::{
    Code, CommitOutcome, Consistency, Dot, Error, GetResult, Keyspace,
    proto::{self, kv_service_client::KvServiceClient},
};
use tombolo_service::reason::Reason;
use tombolo_testing::{Cluster, TIMEOUT, US_AND_EU, wait_for_namespace, wait_until};

use crate::kv::keys::first_leader;

fn value(got: &GetResult) -> Option<String> {
    got.value().map(|data| String::from_utf8_lossy(data).into_owned())
}

/// The parts of an outcome that are the same when the commit is repeated.
fn repeatable(outcome: &CommitOutcome) -> (bool, Vec<usize>, Vec<Dot>) {
    let failed = outcome.failed.iter().map(|failed| failed.check).collect();
    (outcome.committed, failed, outcome.results.iter().map(|result| result.dot).collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_requests_are_executed_once_while_nodes_restart() {
    let mut cluster = Cluster::start(&[("us", 3)], 2).await;
    let client = cluster.client("us").await;
    let keys = client.namespace("default");
    keys.put("count", "0").await.unwrap();
    let mut refused = Vec::new();
    for number in 0..60u32 {
        // Each node is down for some time, and with it the shards that it leads.
        let index = usize::try_from(number / 20).unwrap();
        if number % 20 == 5 {
            cluster.nodes[index].stop().await;
        }
        if number % 20 == 15 {
            cluster.nodes[index].start().await;
            cluster.wait_ready().await;
        }
        let id = client.next_request_id();
        let add = || {
            let next = (number + 1).to_string();
            let commit = keys.commit().check_value("count", number.to_string()).request_id(id);
            commit.put("count", next).put("{count}log", "x").into_future()
        };
        let (left, right) = tokio::join!(add(), add());
        let (left, right) = (left.unwrap(), right.unwrap());
        assert!(left.committed, "{left:?}");
        assert_eq!(repeatable(&left), repeatable(&right));
        assert_eq!(repeatable(&left), repeatable(&add().await.unwrap()));

        let id = client.next_request_id();
        let put = || keys.put(format!("k{number}"), "1").request_id(id).into_future();
        let first = put().await.unwrap();
        keys.put(format!("k{number}"), "2").await.unwrap();
        assert_eq!(put().await.unwrap().dot, first.dot);

        let id = client.next_request_id();
        let key = format!("lock-{number}");
        let claim = keys.commit().request_id(id).check_present(&key).put(&key, "mine");
        assert!(!claim.clone().await.unwrap().committed);
        keys.put(&key, "another's").await.unwrap();
        refused.push((key, claim));
    }
    assert_eq!(value(&keys.get("count").await.unwrap()).as_deref(), Some("60"));
    for (key, claim) in refused {
        // The check would succeed now, but the repeat has the first outcome.
        let again = claim.await.unwrap();
        assert_eq!(repeatable(&again), (false, vec![0], vec![]));
        assert_eq!(again.failed[0].versions[0].value.as_ref(), b"another's");
        assert_eq!(value(&keys.get(&key).await.unwrap()).as_deref(), Some("another's"));
    }
    for number in 0..60 {
        assert_eq!(value(&keys.get(format!("k{number}")).await.unwrap()).as_deref(), Some("2"));
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_repeated_in_another_region_is_not_executed_again() {
    let mut cluster = Cluster::start(&US_AND_EU, 2).await;
    let client = cluster.client("us").await;
    let us = client.namespace("default");
    let id = client.next_request_id();
    let first = us.put("k", "1").request_id(id).ack_regions(1).await.unwrap();
    let commit_id = client.next_request_id();
    let commit = |keys: &Keyspace| {
        let commit = keys.commit().request_id(commit_id).check_absent("{c}lock");
        commit.put("{c}lock", "me").put("{c}log", "taken").into_future()
    };
    let committed = commit(&us).await.unwrap();
    us.put("{c}lock", "free").ack_regions(1).await.unwrap();

    let eu = cluster.client("eu").await.namespace("default");
    let again = eu.put("k", "1").request_id(id).await.unwrap();
    assert_eq!((again.dot, again.time), (first.dot, first.time));
    // The check would fail now, but the repeat has the first outcome.
    assert_eq!(repeatable(&commit(&eu).await.unwrap()), repeatable(&committed));
    assert_eq!(value(&eu.get("{c}lock").await.unwrap()).as_deref(), Some("free"));
    let other = eu.put("k", "2").request_id(id).await.unwrap_err();
    assert_eq!(other.reason(), Some("REQUEST_ID_INVALID"));
    // The repeat returns a valid context.
    let next = eu.put("k", "2").context(again.context).await.unwrap();
    assert!(!next.conflict);
    // The outcomes survive a restart.
    cluster.node("eu").stop().await;
    let eu = cluster.start_region("eu").await.namespace("default");
    let again = eu.put("k", "1").request_id(id).await.unwrap();
    assert_eq!(again.dot, first.dot);
    assert_eq!(repeatable(&commit(&eu).await.unwrap()), repeatable(&committed));
    cluster.stop().await;
}

/// Sends the same put to each region while the other is down, and waits until they have exchanged
/// their writes. Returns the keyspaces of both regions and the dots of both writes.
async fn put_in_both(cluster: &mut Cluster, namespace: &str) -> ([Keyspace; 2], [Dot; 2]) {
    let clients = [cluster.client("us").await, cluster.client("eu").await];
    let [us, eu] = clients.each_ref().map(|client| client.namespace(namespace));
    let id = clients[0].next_request_id();
    wait_for_namespace(&clients[1], namespace).await;
    cluster.node("eu").stop().await;
    let in_us = us.put("k", "once").request_id(id).await.expect("written in us");
    us.put("from us", "1").await.expect("written in us");
    cluster.node("us").stop().await;
    cluster.node("eu").start().await;
    wait_until("eu accepts writes", async || {
        eu.put("from eu", "1").deadline(Duration::from_secs(2)).await.is_ok()
    })
    .await;
    let in_eu = eu.put("k", "once").request_id(id).await.expect("written in eu");
    assert_eq!(in_eu.dot.region, 2, "eu executed the request itself");
    eu.put("from eu", "2").await.expect("written in eu");
    cluster.node("us").start().await;
    wait_until("each region has all writes of the other", async || {
        us.get("from eu").await.is_ok_and(|got| value(&got).as_deref() == Some("2"))
            && eu.get("from us").await.is_ok_and(|got| value(&got).is_some())
    })
    .await;
    for (keys, first) in [(&us, in_us.dot), (&eu, in_eu.dot)] {
        let again = keys.put("k", "once").request_id(id).await.expect("repeated");
        assert_eq!((again.dot, again.conflict), (first, false));
    }
    ([us, eu], [in_us.dot, in_eu.dot])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_executed_by_two_regions_creates_one_version() {
    let mut cluster = Cluster::start(&US_AND_EU, 1).await;
    let client = cluster.client("us").await;
    client.admin().create_namespace("carts", proto::Rule::Siblings).await.unwrap();
    let ([us, eu], dots) = put_in_both(&mut cluster, "carts").await;

    let seen = us.get("k").await.unwrap();
    assert_eq!(seen.versions, eu.get("k").await.unwrap().versions);
    assert_eq!((seen.versions.len(), seen.versions[0].dot), (1, dots[0]));
    let listed = eu.scan().prefix("k").collect().await.unwrap();
    assert_eq!(listed[0].versions, seen.versions);
    // Checks accept the dots of both duplicates.
    for dot in dots {
        assert!(us.commit().check_dot("k", dot).await.unwrap().committed, "{dot}");
    }
    let replaced = us.commit().check_context("k", seen.context).put("k", "new").await.unwrap();
    assert!(replaced.committed && !replaced.results[0].conflict);
    wait_until("eu has the new value", async || {
        value(&eu.get("k").await.unwrap()).as_deref() == Some("new")
    })
    .await;
    assert_eq!(eu.get("k").await.unwrap().versions.len(), 1);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn under_lww_a_request_executed_by_two_regions_is_no_conflict() {
    let mut cluster = Cluster::start(&US_AND_EU, 1).await;
    let ([us, eu], _) = put_in_both(&mut cluster, "default").await;
    let seen = us.get("k").await.unwrap();
    assert_eq!(seen.versions, eu.get("k").await.unwrap().versions);
    assert_eq!(value(&seen).as_deref(), Some("once"));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_can_check_a_context_and_set_a_ttl() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let keys = cluster.client("us").await.namespace("default");
    let no_context = keys.commit().check_context("lock", "").put("lock", "me").await;
    assert_eq!(no_context.unwrap_err().reason(), Some("CONTEXT_INVALID"));
    let absent = keys.get("lock").await.unwrap().context;
    let first = keys.commit().check_context("lock", &absent).put("lock", "me").await.unwrap();
    assert!(first.committed);
    let late = keys.commit().check_context("lock", &absent).put("lock", "me, too").await.unwrap();
    assert_eq!(repeatable(&late), (false, vec![0], vec![]));
    let seen = keys.get("lock").await.unwrap();
    let ttl = Duration::from_secs(3600);
    let renewed = keys.commit().check_context("lock", &seen.context).put_for("lock", "me", ttl);
    assert!(renewed.await.unwrap().committed);
    assert!(keys.get("lock").await.unwrap().versions[0].expire_time.is_some());
    cluster.nodes[0].running().clock().set_offset_ms(2 * 3_600_000);
    wait_until("the lock is free", async || keys.get("lock").await.unwrap().value().is_none())
        .await;
    let stale = keys.commit().check_context("lock", &seen.context).delete("lock").await.unwrap();
    assert!(!stale.committed);
    let foreign = keys.commit().check_context("other", &seen.context).delete("other").await;
    assert_eq!(foreign.unwrap_err().reason(), Some("CONTEXT_INVALID"));
    cluster.stop().await;
}

async fn await_replication_at(
    address: &str,
    token: &[u8],
    regions: u32,
) -> Result<proto::AwaitReplicationResponse, tonic::Status> {
    let mut kv =
        KvServiceClient::connect(format!("http://{address}")).await.expect("the node responds");
    let mut request = tonic::Request::new(proto::AwaitReplicationRequest {
        namespace: "default".into(),
        session_token: token.to_vec().into(),
        regions,
    });
    request.set_timeout(TIMEOUT);
    kv.await_replication(request).await.map(tonic::Response::into_inner)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_node_waits_until_other_regions_have_the_writes_of_a_session() {
    let mut cluster = Cluster::start(&[("us", 3), ("eu", 1), ("ap", 1)], 4).await;
    let client = cluster.client("us").await;
    let session = client.session();
    let us = client.namespace("default").with_session(&session);
    let nothing = us.await_replication(2).await.unwrap();
    assert_eq!(nothing.regions, ["eu", "ap"], "an empty session is replicated everywhere");
    for number in 0..20 {
        us.put(format!("k{number}"), "1").await.unwrap();
    }
    for address in cluster.addresses("us") {
        let status = await_replication_at(&address, &session.token(), 2).await.unwrap();
        assert_eq!((status.regions, status.lacking), (vec!["eu".into(), "ap".into()], vec![]));
    }
    for name in ["eu", "ap"] {
        let keys = cluster.client(name).await.namespace("default");
        for number in 0..20 {
            let got = keys.get(format!("k{number}")).consistency(Consistency::Local).await;
            assert_eq!(value(&got.unwrap()).as_deref(), Some("1"), "{name}");
        }
    }

    cluster.node("ap").stop().await;
    for number in 0..20 {
        us.put(format!("k{number}"), "2").await.unwrap();
    }
    let partial = us.await_replication(1).await.unwrap();
    assert_eq!(partial.regions, ["eu"]);
    assert_eq!(partial.lagging[0].region, "ap");
    let late = us.await_replication(2).deadline(Duration::from_secs(2)).await.unwrap_err();
    assert!(matches!(late, Error::Deadline { dot: None, .. }), "{late:?}");
    let detail = late.detail().unwrap();
    assert_eq!(detail.reason.as_deref(), Some("REPLICATION_PENDING"));
    assert_eq!((detail.code, detail.metadata["missing"].as_str()), (Code::DeadlineExceeded, "ap"));
    assert_eq!(detail.metadata["regions"], "eu");
    let too_many = us.await_replication(3).await.unwrap_err();
    assert_eq!(too_many.reason(), Some("ACK_REGIONS_TOO_MANY"));

    // Each node ends its wait when `ap` is back, even if it does not lead the shard.
    let (addresses, token) = (cluster.addresses("us"), session.token());
    let waits = addresses.iter().map(|address| await_replication_at(address, &token, 2));
    let (statuses, ()) = tokio::join!(futures::future::join_all(waits), cluster.node("ap").start());
    for status in statuses {
        assert_eq!(status.unwrap().regions, ["eu", "ap"]);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_for_replication_continues_after_a_leader_change() {
    let mut cluster = Cluster::start(&[("us", 3), ("eu", 1)], 1).await;
    let client = cluster.client("us").await;
    let session = client.session();
    let keys = client.namespace("default").with_session(&session);
    cluster.node("eu").stop().await;
    keys.put("k", "1").await.unwrap();
    let (waited, written) = (keys.await_replication(1), keys.put("k", "2").ack_regions(1));
    let (waited, written, ()) = tokio::join!(waited.into_future(), written.into_future(), async {
        wait_until("the write is committed", async || {
            let got = keys.get("k").consistency(Consistency::Local).await;
            got.is_ok_and(|got| value(&got).as_deref() == Some("2"))
        })
        .await;
        let leader_id = first_leader(&client).await;
        // The nodes of `us` come first.
        let leader = cluster.nodes.iter_mut().find(|it| it.config.node_id == leader_id).unwrap();
        leader.stop().await;
        leader.start().await;
        cluster.wait_ready().await;
        cluster.node("eu").start().await;
    });
    assert_eq!(waited.unwrap().regions, ["eu"]);
    written.unwrap();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_invalid_wait_or_commit_is_refused_with_its_own_reason() {
    let cluster = Cluster::start(&US_AND_EU, 1).await;
    let mut kv =
        KvServiceClient::connect(format!("http://{}", cluster.addresses("us")[0])).await.unwrap();
    let wait = proto::AwaitReplicationRequest {
        namespace: "default".into(),
        session_token: "".into(),
        regions: 1,
    };
    let waits = [
        (proto::AwaitReplicationRequest { regions: 2, ..wait.clone() }, Reason::AckRegionsTooMany),
        (
            proto::AwaitReplicationRequest { session_token: "noise".into(), ..wait.clone() },
            Reason::SessionTokenInvalid,
        ),
        (
            proto::AwaitReplicationRequest { namespace: "nowhere".into(), ..wait },
            Reason::NamespaceNotFound,
        ),
    ];
    for (request, expected) in waits {
        let refused = kv.await_replication(request).await.unwrap_err();
        assert_eq!(Reason::of(&refused), Some(expected), "{refused:?}");
    }
    let negative_ttl =
        proto::write::Expiration::Ttl(prost_types::Duration { seconds: -1, nanos: 0 });
    let write = |action, expiration| proto::Write {
        key: "k".into(),
        action: Some(action),
        expiration: Some(expiration),
        ..Default::default()
    };
    let kind = Some(proto::value::Kind::Data("v".into()));
    let value = proto::Value { kind, ..Default::default() };
    let valid_ttl = proto::write::Expiration::Ttl(prost_types::Duration { seconds: 9, nanos: 0 });
    for write in [
        write(proto::write::Action::Put(value), negative_ttl),
        write(proto::write::Action::Delete(proto::Remove {}), valid_ttl),
    ] {
        let namespace = "default".to_owned();
        let commit = proto::CommitRequest { namespace, writes: vec![write], ..Default::default() };
        let refused = kv.commit(commit).await.unwrap_err();
        assert_eq!(Reason::of(&refused), Some(Reason::TtlInvalid), "{refused:?}");
    }
    cluster.stop().await;
}
