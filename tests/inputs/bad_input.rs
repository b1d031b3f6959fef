//! Invalid requests, data directories and disks: each has a specific error and no other effect.

use std::{collections::BTreeMap, os::unix::fs::symlink};

use tombolo::node::Node;
use tombolo_client::{Client, ClientConfig, Error, Operations, proto::Rule};
use tombolo_core::{
    Actor, NamespaceId, RegionId, ShardId, VersionVector,
    token::{SessionToken, TokenKey, encode_context, encode_page},
};
use tombolo_proto::{
    internal::v1::{
        self as internal, link_service_client::LinkServiceClient,
        node_service_client::NodeServiceClient,
    },
    v1::{self as pb, kv_service_client::KvServiceClient},
};
use tombolo_service::reason::Reason;
use tombolo_testing::{
    Cluster, SmallDisk, TestNode, free_address, metric, put_request as put, wait_until,
};
use tonic::{Code, Status, transport::Channel};

async fn stub(cluster: &Cluster) -> KvServiceClient<Channel> {
    let address = cluster.addresses("us").remove(0);
    let client = KvServiceClient::connect(format!("http://{address}")).await;
    let client = client.expect("the node listens");
    client.max_encoding_message_size(64 << 20)
}

fn reason(status: &Status) -> Reason {
    Reason::of(status).unwrap_or_else(|| panic!("no reason: {status:?}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_request_in_a_shared_stream_has_its_own_result() {
    use pb::{multiplexed_call::Request, multiplexed_reply::Response};
    let cluster = Cluster::start(&[("us", 1)], 4).await;
    let mut kv = stub(&cluster).await;
    let get = |key: &'static str| {
        let namespace = "default".to_owned();
        Request::Get(pb::GetRequest { namespace, key: key.into(), ..pb::GetRequest::default() })
    };
    let requests =
        [Some(Request::Put(put("k", "v"))), Some(Request::Put(put("", "v"))), Some(get("x")), None];
    let calls = (0..).zip(requests).map(|(id, request)| pb::MultiplexedCall {
        id,
        request,
        ..pb::MultiplexedCall::default()
    });
    let frame = pb::MultiplexRequest { calls: calls.collect() };

    // The stream ends after this message, but the calls are completed.
    let mut stream = kv.multiplex(tokio_stream::iter([frame])).await.unwrap().into_inner();
    let mut replies = BTreeMap::new();
    while let Some(frame) = stream.message().await.unwrap() {
        replies.extend(frame.replies.into_iter().map(|it| (it.id, it.response.unwrap())));
    }

    let reason_of = |id: u64| match &replies[&id] {
        Response::Failed(pb::FailedCall { code, message, details }) => {
            reason(&Status::with_details(Code::from(*code), message, details.clone()))
        }
        other => panic!("{other:?}"),
    };
    assert_eq!(replies.len(), 4);
    assert!(matches!(replies[&0], Response::Put(_)));
    assert_eq!(reason_of(1), Reason::KeyEmpty);
    assert!(matches!(&replies[&2], Response::Get(found) if found.versions.is_empty()));
    assert_eq!(reason_of(3), Reason::RequestInvalid);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_invalid_request_has_its_own_reason_and_changes_nothing() {
    let cluster = Cluster::start(&[("us", 1)], 4).await;
    let mut kv = stub(&cluster).await;
    let vector: VersionVector =
        [(Actor { region: RegionId(1), incarnation: 1 }, 3)].into_iter().collect();
    let key = TokenKey::without_secret("test");
    let other_key = encode_context(&key, NamespaceId::DEFAULT, b"other", &vector);
    let mut foreign = SessionToken::default();
    foreign.observe(NamespaceId::DEFAULT, ShardId(0), &vector);
    let foreign = foreign.encode(&TokenKey::without_secret("another cluster"));
    let negative = prost_types::Duration { seconds: -1, nanos: 0 };
    let malformed = prost_types::Duration { seconds: 1, nanos: 1_000_000_000 };
    let cases: Vec<(pb::PutRequest, Reason)> = vec![
        (put("", "v"), Reason::KeyEmpty),
        (put(vec![b'k'; 4097], "v"), Reason::KeyTooLong),
        (put("k", vec![0; (1 << 20) + 1]), Reason::ValueTooLarge),
        (pb::PutRequest { value: None, ..put("k", "v") }, Reason::RequestInvalid),
        (
            pb::PutRequest { namespace: "nowhere".into(), ..put("k", "v") },
            Reason::NamespaceNotFound,
        ),
        (pb::PutRequest { namespace: "No Name".into(), ..put("k", "v") }, Reason::NamespaceInvalid),
        (pb::PutRequest { context: "noise".into(), ..put("k", "v") }, Reason::ContextInvalid),
        (pb::PutRequest { context: other_key, ..put("k", "v") }, Reason::ContextInvalid),
        (
            pb::PutRequest { session_token: "noise".into(), ..put("k", "v") },
            Reason::SessionTokenInvalid,
        ),
        (pb::PutRequest { session_token: foreign, ..put("k", "v") }, Reason::SessionTokenInvalid),
        (
            pb::PutRequest { session_token: vec![0x22; (1 << 20) + 1].into(), ..put("k", "v") },
            Reason::SessionTokenTooLarge,
        ),
        (
            pb::PutRequest {
                request_id: Some(pb::RequestId { client: 0, number: 1 }),
                ..put("k", "v")
            },
            Reason::RequestIdInvalid,
        ),
        (
            pb::PutRequest {
                expiration: Some(pb::put_request::Expiration::Ttl(negative)),
                ..put("k", "v")
            },
            Reason::TtlInvalid,
        ),
        (
            pb::PutRequest {
                expiration: Some(pb::put_request::Expiration::Ttl(malformed)),
                ..put("k", "v")
            },
            Reason::TtlInvalid,
        ),
        (pb::PutRequest { ack_regions: 1, ..put("k", "v") }, Reason::AckRegionsTooMany),
        (
            pb::PutRequest {
                value: Some(pb::Value {
                    kind: Some(pb::value::Kind::Counter(1)),
                    ..Default::default()
                }),
                ..put("k", "v")
            },
            Reason::TypeMismatch,
        ),
    ];
    for (request, expected) in cases {
        let refused = kv.put(request).await.unwrap_err();
        assert_eq!(reason(&refused), expected, "{refused:?}");
        assert!(!refused.message().is_empty());
    }
    let scan = pb::ScanRequest {
        namespace: "default".into(),
        page_token: "noise".into(),
        ..Default::default()
    };
    let refused = kv.scan(scan.clone()).await.unwrap_err();
    assert_eq!(reason(&refused), Reason::PageTokenInvalid);
    let page_token = encode_page(&key, 7, b"k");
    let refused = kv.scan(pb::ScanRequest { page_token, ..scan }).await.unwrap_err();
    assert_eq!(reason(&refused), Reason::PageTokenMismatch);
    let scan = pb::ScanRequest { namespace: "default".into(), ..Default::default() };
    let mut pages = kv.scan(scan).await.unwrap().into_inner();
    let page = pages.message().await.unwrap().unwrap();
    assert!(page.results.is_empty(), "a write was executed");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_of_bounded_counters_across_shards_is_refused_and_names_two_keys() {
    let cluster = Cluster::start(&[("us", 1)], 64).await;
    cluster.client("us").await.admin().create_namespace("stock", Rule::Bounded).await.unwrap();
    let mut kv = stub(&cluster).await;
    let remove = |key: &'static str| pb::Write {
        key: key.into(),
        action: Some(pb::write::Action::Delete(pb::Remove {})),
        ..Default::default()
    };
    let writes = vec![remove("{a}1"), remove("{a}2"), remove("{b}1")];
    let request = pb::CommitRequest { namespace: "stock".into(), writes, ..Default::default() };
    let refused = kv.commit(request).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert_eq!(reason(&refused), Reason::CrossShardBatch);
    assert!(refused.message().contains("{a}1") && refused.message().contains("{b}1"), "{refused}");

    let namespace = "default".to_owned();
    let condition = Some(pb::check::Condition::Absent(pb::Absent {}));
    let checks = vec![pb::Check { key: "k".into(), condition }; 1025];
    let request = pb::CommitRequest { namespace: namespace.clone(), checks, ..Default::default() };
    assert_eq!(reason(&kv.commit(request).await.unwrap_err()), Reason::BatchTooLarge);
    for (ranges, count) in [(65, 0), (2, 513)] {
        let limit = pb::KeysAtMost { count, ..Default::default() };
        let condition = Some(pb::check::Condition::KeysAtMost(limit));
        let checks = vec![pb::Check { key: "{a}".into(), condition }; ranges];
        let request =
            pb::CommitRequest { namespace: namespace.clone(), checks, ..Default::default() };
        assert_eq!(reason(&kv.commit(request).await.unwrap_err()), Reason::BatchTooLarge);
    }
    let many = vec![remove("k"); 129];
    let request = pb::CommitRequest { namespace, writes: many, ..Default::default() };
    assert_eq!(reason(&kv.commit(request).await.unwrap_err()), Reason::BatchTooLarge);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_oversized_message_is_refused_and_the_connection_stays_usable() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let mut kv = stub(&cluster).await;
    let refused = kv.put(put("k", vec![0; 5 << 20])).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument, "{refused:?}");
    assert_eq!(reason(&refused), Reason::MessageTooLarge);
    assert!(refused.message().contains("limits.max_message_bytes"), "{refused}");
    kv.put(put("k", "v")).await.unwrap();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_client_error_for_an_oversized_request_names_the_setting() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let default = cluster.client("us").await;
    let endpoints = cluster.addresses("us");
    let max_message_bytes = 64 << 20;
    let config = ClientConfig { endpoints, max_message_bytes, ..Default::default() };
    let unlimited = Client::connect(config).await.unwrap();
    default.admin().create_namespace("profiles", Rule::Map).await.unwrap();
    let assign = |all: Operations, field| all.field([field]).assign(vec![0; 1 << 20]);
    let registers = || ["a", "b", "c", "d"].into_iter().fold(Operations::new(), assign);
    for client in [default, unlimited] {
        let (values, profiles) = (client.namespace("default"), client.namespace("profiles"));
        for error in [
            values.put("k", vec![0; 5 << 20]).await.unwrap_err(),
            profiles.mutate("k", registers()).await.unwrap_err(),
        ] {
            assert!(matches!(error, Error::Invalid { .. }), "{error:?}");
            assert_eq!(error.reason(), Some("MESSAGE_TOO_LARGE"));
            assert!(error.to_string().contains("limits.max_message_bytes"), "{error}");
        }
        values.put("k", "v").await.unwrap();
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_for_an_unknown_namespace_are_refused() {
    let cluster = Cluster::start(&[("us", 2)], 2).await;
    let admin = cluster.client("us").await.admin();
    let lists = async |name: &str| {
        [
            admin.list_at_risk(Some(name), 10).await.map(|reply| reply.shards.len()),
            admin.list_tombstones(Some(name)).await.map(|reply| reply.tombstones.len()),
            admin.list_reviews(Some(name), 10).await.map(|reply| reply.reviews.len()),
        ]
    };
    for (name, expected) in [("nope", "NAMESPACE_NOT_FOUND"), ("No Name", "NAMESPACE_INVALID")] {
        for list in lists(name).await {
            assert_eq!(list.unwrap_err().reason(), Some(expected));
        }
    }
    for name in ["default", "catalog", "#77"] {
        for list in lists(name).await {
            assert_eq!(list.unwrap(), 0, "{name}");
        }
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_link_and_raft_ports_refuse_a_foreign_peer_and_name_the_difference() {
    let cluster = Cluster::start(&[("us", 1), ("eu", 1)], 2).await;
    let listen = cluster.nodes[0].config.listen.clone();
    let identity = internal::LinkIdentity {
        cluster_id: "another".into(),
        from_region: "eu".into(),
        to_region: "us".into(),
        from_region_number: 2,
        shard_count: 2,
        protocol: *tombolo_replication::LINK_PROTOCOLS.end(),
        from_incarnation: 1,
        from_joining: false,
        level: tombolo_core::level::NEWEST,
        ..Default::default()
    };
    let mut link = LinkServiceClient::connect(format!("http://{}", listen.link)).await.unwrap();
    let wrong = [
        (identity.clone(), "cluster_id"),
        (
            internal::LinkIdentity {
                cluster_id: "test".into(),
                to_region: "ap".into(),
                ..identity.clone()
            },
            "region",
        ),
        (
            internal::LinkIdentity {
                cluster_id: "test".into(),
                shard_count: 5,
                ..identity.clone()
            },
            "shards",
        ),
        (
            internal::LinkIdentity {
                cluster_id: "test".into(),
                from_region: "xx".into(),
                ..identity.clone()
            },
            "region add",
        ),
        (
            internal::LinkIdentity { cluster_id: "test".into(), protocol: 99, ..identity },
            "protocol",
        ),
    ];
    for (identity, difference) in wrong {
        let open = internal::Open { identity: Some(identity), shard: 0, ..Default::default() };
        let open = internal::PullRequest { body: Some(internal::pull_request::Body::Open(open)) };
        let refused = link.pull(tokio_stream::iter([open])).await.unwrap_err();
        assert_eq!(refused.code(), Code::FailedPrecondition);
        assert!(refused.message().contains(difference), "{refused:?}");
    }
    let mut node = NodeServiceClient::connect(format!("http://{}", listen.raft)).await.unwrap();
    let identity = internal::Identity { cluster_id: "another".into(), ..Default::default() };
    let request = internal::ReadIndexRequest { identity: Some(identity), group: 0 };
    let refused = node.read_index(request).await.unwrap_err();
    assert_eq!(reason(&refused), Reason::ClusterMismatch);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_refuses_to_start_on_used_ports_or_with_the_data_of_another_node() {
    let mut cluster = Cluster::start(&[("us", 1)], 2).await;
    let config = cluster.nodes[0].config.clone();
    let start = async |config: &tombolo::config::Config| {
        let node = Node::start(config, Box::new(|_| Ok(()))).await;
        format!("{:#}", node.err().expect("the node must not start"))
    };

    let refused = start(&config).await;
    assert!(refused.contains(&config.listen.client), "{refused}");
    assert!(refused.contains("listen.client"), "{refused}");

    let mut free_ports = config.clone();
    free_ports.listen.client = free_address();
    free_ports.listen.raft = free_address();
    free_ports.listen.link = free_address();
    free_ports.listen.http = free_address();
    let refused = start(&free_ports).await;
    assert!(refused.contains("raft"), "{refused}");

    cluster.nodes[0].stop().await;
    let mut other = free_ports.clone();
    other.cluster_id = "another".to_owned();
    let refused = start(&other).await;
    assert!(refused.contains("`test`") && refused.contains("`another`"), "{refused}");
    let mut other = free_ports.clone();
    other.node_id = 7;
    assert!(start(&other).await.contains("belongs to node `1`"));
    let mut other = free_ports.clone();
    other.shards = 3;
    let refused = start(&other).await;
    assert!(refused.contains("created with 2 shards"), "{refused}");
    assert!(refused.contains("running with 3, this directory has none of their data"), "{refused}");
    let mut other = free_ports;
    other.region = "eu".to_owned();
    assert!(start(&other).await.contains("belongs to region `us`"));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_nearly_full_disk_refuses_new_data_but_not_reads_and_deletions() {
    let mut cluster = Cluster::start(&[("us", 1)], 2).await;
    let mut kv = stub(&cluster).await;
    kv.put(put("old", "v")).await.unwrap();
    cluster.nodes[0].stop().await;
    // More than any disk has free.
    cluster.nodes[0].config.storage.reserve_bytes = u64::MAX;
    cluster.nodes[0].start().await;
    cluster.wait_ready().await;

    let mut kv = stub(&cluster).await;
    let refused = kv.put(put("new", "v")).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted);
    assert_eq!(reason(&refused), Reason::DiskFull);
    assert!(refused.message().contains("storage.reserve_bytes"), "{refused}");
    let get = |key: &'static str| pb::GetRequest {
        namespace: "default".into(),
        key: key.into(),
        ..Default::default()
    };
    assert_eq!(kv.get(get("old")).await.unwrap().into_inner().versions.len(), 1);
    let remove =
        pb::DeleteRequest { namespace: "default".into(), key: "old".into(), ..Default::default() };
    kv.delete(remove).await.unwrap();
    assert!(kv.get(get("old")).await.unwrap().into_inner().versions.is_empty());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_turn_is_refused() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let condition = Some(pb::check::Condition::Present(pb::Present {}));
    let commit = |turn| pb::CommitRequest {
        namespace: "default".into(),
        checks: vec![pb::Check { key: "k".into(), condition: condition.clone() }; 2],
        attempt: Some(pb::TransactionAttempt { turn, duration_ms: u32::MAX, can_wait: true }),
        ..Default::default()
    };
    let mut kv = stub(&cluster).await;
    let turn = kv.commit(commit(Default::default())).await.unwrap().into_inner().turn;
    assert_eq!(kv.commit(commit(turn.clone())).await.unwrap().into_inner().turn, turn);
    let refused = kv.commit(commit(turn.slice(..5))).await.unwrap_err();
    assert_eq!(reason(&refused), Reason::RequestInvalid, "{refused:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_impossible_dot_is_refused_before_it_reaches_the_log() {
    let mut cluster = Cluster::start(&[("us", 1)], 1).await;
    let mut kv = stub(&cluster).await;
    let check = pb::Check {
        key: "k".into(),
        condition: Some(pb::check::Condition::DotEquals(pb::Dot::default())),
    };
    let request = pb::CommitRequest {
        namespace: "default".into(),
        checks: vec![check],
        ..Default::default()
    };
    let refused = kv.commit(request).await.unwrap_err();
    assert_eq!(reason(&refused), Reason::RequestInvalid, "{refused:?}");
    kv.put(put("k", "v")).await.unwrap();
    // A node that had logged the dot could not start again.
    cluster.nodes[0].stop().await;
    cluster.nodes[0].start().await;
    cluster.wait_ready().await;
    stub(&cluster).await.put(put("k", "w")).await.unwrap();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_id_cannot_be_reused_for_another_write() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let mut kv = stub(&cluster).await;
    let id = Some(pb::RequestId { client: 9, number: 1 });
    let first = pb::PutRequest { request_id: id, ..put("k", "v") };
    let dot = kv.put(first.clone()).await.unwrap().into_inner().dot;
    assert_eq!(kv.put(first.clone()).await.unwrap().into_inner().dot, dot);
    let other = pb::PutRequest { key: "other".into(), ..first };
    let refused = kv.put(other).await.unwrap_err();
    assert_eq!(reason(&refused), Reason::RequestIdInvalid, "{refused:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connecting_to_another_port_fails_with_the_address_of_the_client_port() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let node = cluster.nodes[0].config.local_node().expect("an entry");

    for (port, address) in [("Raft", &node.raft), ("link", &node.link), ("HTTP", &node.http)] {
        let config = ClientConfig { endpoints: vec![address.clone()], ..ClientConfig::default() };
        let error = Client::connect(config).await.expect_err("not the client port");

        assert_eq!(error.reason(), Some("WRONG_PORT"), "{port}: {error}");
        let message = format!("this is the {port} port; clients connect to {}", node.client);
        assert!(error.to_string().contains(&message), "{port}: {error}");
    }
    cluster.stop().await;
}

mod real_time {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_starts_on_a_full_small_disk_and_accepts_writes_once_there_is_space() {
        let Some(disk) = SmallDisk::mount(256 << 20) else { return };
        let mut cluster = Cluster::start_prepared(&[("us", 1)], 1, async |nodes| {
            let config = &mut nodes[0].config;
            config.data_dir = disk.path.join("node");
            (config.storage.ballast_bytes, config.storage.reserve_bytes) = (16 << 20, 24 << 20);
        })
        .await;
        let mut kv = stub(&cluster).await;
        kv.put(put("old", "v")).await.unwrap();
        cluster.nodes[0].stop().await;
        let filler = disk.fill();

        let mut new_node = cluster.nodes[0].config.clone();
        new_node.data_dir = disk.path.join("another");
        let refused =
            Node::start(&new_node, Box::new(|_| Ok(()))).await.err().expect("a full disk");
        assert!(format!("{refused:#}").contains("No space left"), "{refused:#}");

        cluster.nodes[0].start().await;
        cluster.wait_ready().await;
        let mut kv = stub(&cluster).await;
        let refused = kv.put(put("new", "v")).await.unwrap_err();
        assert_eq!(reason(&refused), Reason::DiskFull);
        let get =
            pb::GetRequest { namespace: "default".into(), key: "old".into(), ..Default::default() };
        assert_eq!(kv.get(get).await.unwrap().into_inner().versions.len(), 1);

        std::fs::remove_file(filler).unwrap();
        wait_until("writes succeed again", async || kv.put(put("new", "v")).await.is_ok()).await;
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_full_small_disk_of_the_audit_log_stops_neither_data_calls_nor_operators_without_tls()
    {
        let Some(disk) = SmallDisk::mount(1 << 20) else { return };
        let filler = disk.fill();
        let cluster = Cluster::start_prepared(&[("us", 1)], 1, async |nodes: &mut [TestNode]| {
            let config = &mut nodes[0].config;
            config.audit.data_namespaces = vec!["default".to_owned()];
            std::fs::create_dir(&config.data_dir).expect("created");
            symlink(&disk.path, config.data_dir.join("audit")).expect("linked");
        })
        .await;
        let client = cluster.client("us").await;
        client.namespace("default").put("k", "v").await.expect("written");
        client.admin().create_namespace("carts", Rule::Lww).await.expect("created");
        assert!(metric(&cluster.nodes[0], "tombolo_audit_failures_total").await > 0.0);

        std::fs::remove_file(filler).expect("removed");
        client.admin().create_namespace("users", Rule::Lww).await.expect("created");
        cluster.stop().await;
        let mut lines = Vec::new();
        tombolo_audit::read(&disk.path, |line| lines.push(line.event)).expect("a log");
        let has = |method: &str, namespace: &str| {
            lines.iter().any(|line| line.method == method && line.namespace == namespace)
        };
        assert!(has("EventsLost", "") && has("CreateNamespace", "users"), "{lines:?}");
        assert!(!has("CreateNamespace", "carts"), "{lines:?}");
    }
}
