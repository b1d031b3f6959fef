//! Scans and watches through a node that lacks shards, and while shards move.
//!
//! Most tests read a single gRPC stream, because a client would hide its failures by resuming.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures::{TryStreamExt as _, future::join_all};
use serde_json::{Value, json};
use tombolo::config::Config;
use tombolo_client::{Consistency, Keyspace, WatchEvent};
use tombolo_core::ShardId;
use tombolo_proto::v1::{
    self as pb, kv_service_client::KvServiceClient, watch_event::Body,
    watch_service_client::WatchServiceClient,
};
use tombolo_testing::{
    Cluster, TIMEOUT, TestNode, channel, first_error, in_time, metric, wait_until,
    world::{held_by_all, reason},
};
use tonic::{
    Request, Status, Streaming,
    transport::{Channel, Endpoint},
};

const MIB: usize = 1 << 20;
/// The node that has only the catalog's shard at first.
const SPARE: usize = 3;

/// Three hosts of a shard, and [`SPARE`].
async fn start(configure: impl Fn(&mut Config)) -> (Cluster, ShardId) {
    let patient = |config: &mut Config| {
        config.watch.stall_timeout = 5 * TIMEOUT;
        configure(config);
    };
    let mut cluster = Cluster::start_in_zones(&[""; 3], 2, patient).await;
    assert_eq!(cluster.join_without_replicas("us").await, SPARE);
    let shard = cluster.data_shards()[0];
    (cluster, shard)
}

/// A connection that buffers little, so that its streams wait for the test.
async fn narrow_channel(node: &TestNode) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{}", node.config.listen.client)).unwrap();
    endpoint.initial_stream_window_size(1 << 16).connect().await.unwrap()
}

async fn put_all(space: &Keyspace, keys: &[String], value: &str) {
    for key in keys {
        space.put(key.clone(), value.to_owned()).await.unwrap();
    }
}

fn data_of(version: &pb::Version) -> Bytes {
    let kind = version.value.clone().and_then(|it| it.kind);
    let Some(pb::value::Kind::Data(data)) = kind else { panic!("{version:?}") };
    data
}

/// A watch that begins with a snapshot, and must have neither an error nor a `Reset`.
struct Watcher {
    stream: Streaming<pb::WatchResponse>,
    copy: BTreeMap<Bytes, Bytes>,
    changes: Vec<pb::Change>,
    is_live: bool,
}

impl Watcher {
    async fn open(node: &TestNode, namespace: &str) -> Self {
        let request = pb::WatchRequest {
            namespace: namespace.to_owned(),
            start: Some(pb::watch_request::Start::Snapshot(pb::Snapshot {})),
            linearizable: true,
            previous: true,
            // After a checkpoint, the server would find a change for which nothing has woken it.
            checkpoint_interval: Some(prost_types::Duration { seconds: 3600, nanos: 0 }),
            ..Default::default()
        };
        let mut service = WatchServiceClient::new(narrow_channel(node).await);
        let stream = service.watch(request).await.unwrap().into_inner();
        Self { stream, copy: BTreeMap::new(), changes: Vec::new(), is_live: false }
    }

    async fn read_until(&mut self, description: &str, condition: impl Fn(&Self) -> bool) {
        while !condition(self) {
            let response = in_time(description, self.stream.message()).await.expect(description);
            response.unwrap().events.into_iter().for_each(|it| self.apply(it.body.unwrap()));
        }
    }

    fn apply(&mut self, event: Body) {
        match event {
            Body::SnapshotEntry(entry) => {
                let before = self.copy.insert(entry.key.clone(), data_of(&entry.versions[0]));
                assert!(before.is_none(), "the snapshot repeats {:?}", entry.key);
            }
            Body::Change(change) => {
                self.copy.insert(change.key.clone(), data_of(change.version.as_ref().unwrap()));
                self.changes.push(change);
            }
            Body::SnapshotDone(done) => self.is_live = done.shards_left == 0,
            Body::Reset(reset) => panic!("{reset:?}"),
            Body::Checkpoint(_) => {}
        }
    }
}

fn scan_request() -> pb::ScanRequest {
    pb::ScanRequest { namespace: "default".into(), ..Default::default() }
}

async fn scan(
    node: &TestNode,
    request: Request<pb::ScanRequest>,
) -> Result<Vec<pb::KeyResult>, Status> {
    let stream = KvServiceClient::new(channel(node).await).scan(request).await?.into_inner();
    stream.map_ok(|it| it.results).try_concat().await
}

/// All three hosts drop their replicas in turn, so each scan loses its snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_of_a_dropped_replica_fails_and_continues_without_a_gap() {
    let (cluster, shard) = start(|_| {}).await;
    let space = cluster.client("us").await.namespace("default");
    let mut keys =
        [cluster.keys_in(shard, "k", 30), cluster.keys_in(cluster.catalog_shard(), "k", 3)]
            .concat();
    keys.sort();
    put_all(&space, &keys, &"v".repeat(150_000)).await;
    let mut scans = Vec::new();
    for node in [0, SPARE].map(|it| &cluster.nodes[it]) {
        let mut kv = KvServiceClient::new(narrow_channel(node).await);
        scans.push((node, kv.scan(scan_request()).await.unwrap().into_inner()));
    }
    let mut resuming = space.scan().stream().map_ok(|it| it.key);
    assert_eq!(resuming.try_next().await.unwrap().unwrap(), keys[0]);

    for (from, to) in [(0, SPARE), (1, 0), (2, 1)] {
        cluster.move_replica(shard, from, to).await;
    }

    for (node, mut stream) in scans {
        let (mut found, mut rest) = (Vec::new(), scan_request());
        let end = loop {
            match stream.message().await.transpose().expect("the scan ends with an error") {
                Ok(page) => {
                    (rest.page_token, found) = (page.page_token, [found, page.results].concat())
                }
                Err(status) => break status,
            }
        };
        assert_eq!(reason(&end), "NO_LEADER", "{end:?}");
        found.extend(scan(node, Request::new(rest)).await.unwrap());
        assert_eq!(found.into_iter().map(|it| it.key).collect::<Vec<_>>(), keys);
    }
    assert_eq!(resuming.try_collect::<Vec<_>>().await.unwrap(), keys[1..]);
    for (reverse, keys_only, limit) in [(true, false, 5), (false, true, 0)] {
        let request =
            || Request::new(pb::ScanRequest { reverse, keys_only, limit, ..scan_request() });
        let of_host = scan(&cluster.nodes[0], request()).await.unwrap();
        assert!(scan(&cluster.nodes[2], request()).await.unwrap() == of_host, "{:?}", request());
    }
    // The client takes the nodes in turn.
    for _ in &cluster.nodes {
        assert_eq!(space.scan().count().await.unwrap(), 33);
    }
    space.delete_prefix("k").await.unwrap();
    assert_eq!(scan(&cluster.nodes[2], Request::new(scan_request())).await.unwrap(), []);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_within_a_tag_need_neither_other_shards_nor_the_catalog() {
    let (mut cluster, shard) = start(|_| {}).await;
    cluster.wait_for_newest_level().await;
    cluster.move_replica(shard, 0, SPARE).await;
    let prefix = format!("{{{}}}/", cluster.keys_in(shard, "u", 1)[0]);
    let client = cluster.client("us").await;
    let (name, rule, policy) = ("orders".into(), pb::Rule::Lww.into(), Some(held_by_all()));
    client
        .admin()
        .create(pb::Namespace { name, rule, policy, ..Default::default() }, 0)
        .await
        .unwrap();
    put_all(&client.namespace("orders"), &[1, 2].map(|it| format!("{prefix}{it}")), "tea").await;
    // Two hosts of the shard remain, and one voter of the catalog.
    for index in [0, 1] {
        cluster.nodes[index].stop().await;
    }

    let space = cluster.nodes[SPARE].client().await.namespace("orders");
    let scan = space.scan().consistency(Consistency::Linearizable);
    assert!(scan.clone().count().await.unwrap_err().is_retryable());
    assert_eq!(scan.prefix(&prefix).count().await.unwrap(), 2);
    let mut watch = space.watch().prefix(&prefix).linearizable().snapshot().stream();
    let mut next = async || in_time("an event", watch.try_next()).await.unwrap().unwrap().event;
    let mut ends = Vec::new();
    while ends.last() != Some(&0) {
        if let WatchEvent::SnapshotDone { shards_left, .. } = next().await {
            ends.push(shards_left);
        }
    }
    assert_eq!(ends, [1, 0], "every shard ends its snapshot");
    assert_eq!(space.delete_prefix(&prefix).await.unwrap().deleted, 2);
    assert!(matches!(next().await, WatchEvent::Change(it) if it.version.is_none()));
    cluster.stop().await;
}

mod slow {
    use super::*;

    /// For each of the watchers, the shard is first local and then remote, or the other way around.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn watches_of_documents_have_every_write_once_while_their_shard_moves() {
        let (cluster, shard) = start(|_| {}).await;
        let client = cluster.client("us").await;
        client.admin().create_namespace("documents", pb::Rule::Json).await.unwrap();
        let (space, mut keys) = (client.namespace("documents"), cluster.keys_in(shard, "k", 50));
        keys.sort();
        put_all(&space, &keys, &json!({"n": 0, "text": "t".repeat(40_000)}).to_string()).await;
        // The first of all keys, so the watchers get its changes during their snapshots.
        let counter = &cluster.keys_in(shard, "a", 1)[0];
        space.put(counter.clone(), r#"{"n":0}"#).await.unwrap();
        let mut watchers =
            join_all([0, SPARE].map(|it| Watcher::open(&cluster.nodes[it], "documents"))).await;
        for watcher in &mut watchers {
            watcher.read_until("the snapshot has begun", |it| !it.copy.is_empty()).await;
        }

        let mut written = 0;
        for (from, to, is_read_meanwhile) in [(0, SPARE, false), (SPARE, 0, true)] {
            let has_moved = std::cell::Cell::new(false);
            let moving = async {
                cluster.move_replica(shard, from, to).await;
                has_moved.set(true);
            };
            let writing = async {
                let mut is_last = false;
                while !is_last {
                    (is_last, written) = (has_moved.get(), written + 1);
                    space.patch(counter.clone(), json!({"n": written}).to_string()).await.unwrap();
                    for watcher in watchers.iter_mut().filter(|_| is_read_meanwhile || is_last) {
                        let has_all = |it: &Watcher| it.is_live && written <= it.changes.len();
                        watcher.read_until("the write arrives", has_all).await;
                    }
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            };
            tokio::join!(Box::pin(moving), Box::pin(writing));
        }

        let stored = space.scan().collect().await.unwrap();
        let stored: BTreeMap<_, _> =
            stored.iter().map(|it| (it.key.clone(), it.versions[0].value.clone())).collect();
        assert_eq!(stored.len(), keys.len() + 1);
        let parsed = |change: &pb::Change| {
            serde_json::from_slice::<Value>(&data_of(change.version.as_ref().unwrap())).unwrap()
        };
        for Watcher { copy, changes, .. } in watchers {
            assert!(copy == stored, "{:?}", copy.keys());
            let fields: Vec<_> = changes.iter().map(|it| parsed(&it.fields[0])).collect();
            assert_eq!(fields, (1..=written).map(Value::from).collect::<Vec<_>>());
            assert!(changes.iter().map(|it| parsed(it)["n"].as_u64().unwrap()).is_sorted());
        }
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_snapshot_advances_although_its_watcher_never_catches_up_with_the_changes() {
        let (cluster, shard) = start(|config| config.watch.history_bytes = 1 << 30).await;
        let space = cluster.client("us").await.namespace("default");
        let (busy, value) = (cluster.keys_in(shard, "a", 1), "v".repeat(70_000));
        put_all(&space, &busy, &value).await;
        put_all(&space, &cluster.keys_in(shard, "k", 10), &value).await;
        let mut watcher = Watcher::open(&cluster.nodes[SPARE], "default").await;
        watcher.read_until("the snapshot has begun", |it| !it.copy.is_empty()).await;

        // Each write is a batch. The watcher stays further behind than the buffers reach.
        for written in 1..=300 {
            put_all(&space, &busy, &value).await;
            watcher.read_until("a change arrives", |it| written <= it.changes.len() + 12).await;
            if watcher.is_live {
                break;
            }
        }

        assert_eq!((watcher.is_live, watcher.copy.len()), (true, 11));
        drop(watcher);
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_watch_outlasts_a_restart_of_each_host() {
        let (mut cluster, shard) = start(|_| {}).await;
        let (space, key) =
            (cluster.client("us").await.namespace("default"), cluster.keys_in(shard, "k", 1));
        put_all(&space, &key, "0").await;
        let mut watcher = Watcher::open(&cluster.nodes[SPARE], "default").await;
        watcher.read_until("the snapshot is complete", |it| it.is_live).await;

        for host in 0..3 {
            cluster.nodes[host].stop().await;
            put_all(&space, &key, &(host + 1).to_string()).await;
            watcher.read_until("the write arrives", |it| host < it.changes.len()).await;
            let replaced = watcher.changes[host].previous[0].version.as_ref().unwrap();
            assert_eq!(data_of(replaced), host.to_string());
            cluster.nodes[host].start().await;
            cluster.wait_ready().await;
        }
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn large_values_of_another_node_wait_for_memory_and_release_it() {
        let (cluster, shard) = start(|config| config.limits.reply_memory_bytes = MIB).await;
        let (space, node) =
            (cluster.client("us").await.namespace("default"), &cluster.nodes[SPARE]);
        put_all(&space, &cluster.keys_in(shard, "k", 4), &"v".repeat(MIB)).await;

        let watch = async |_| {
            let mut watcher = Watcher::open(node, "default").await;
            watcher.read_until("the snapshot is complete", |it| it.is_live).await;
            watcher.copy.values().map(Bytes::len).sum::<usize>()
        };
        let (watched, scanned) =
            tokio::join!(join_all((0..4).map(watch)), scan(node, Request::new(scan_request())));

        assert_eq!((watched, scanned.unwrap().len()), (vec![4 * MIB; 4], 4));
        assert!(0.0 < metric(node, "tombolo_memory_shortages_total").await);
        for node in &cluster.nodes {
            let used = || metric(node, "tombolo_memory_used_bytes");
            wait_until("all memory is released", async || used().await < 1.0).await;
        }
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_without_a_shard_stays_ready_and_names_it_when_its_majority_is_lost() {
        let configure = |config: &mut Config| config.placement.replicas = Some(3);
        let mut cluster = Cluster::start_in_zones(&[""; 5], 2, configure).await;
        let shard = cluster.data_shards()[0];
        let (hosts, space) =
            (cluster.hosts("us", shard), cluster.client("us").await.namespace("default"));
        let other = (0..5).find(|it| !hosts.contains(it)).unwrap();
        put_all(&space, &cluster.keys_in(shard, "k", 1), "v").await;
        cluster.make_leader_of(shard, hosts[2]).await;
        let mut watcher = Watcher::open(&cluster.nodes[other], "default").await;

        for &host in &hosts[..2] {
            cluster.nodes[host].stop().await;
        }

        let (node, end) = (&cluster.nodes[other], first_error(&mut watcher.stream).await);
        assert_eq!(reason(&end), "NO_LEADER", "{end:?}");
        let names_shard = |status: &Status| status.message().contains(&format!("shard {shard}"));
        assert!(names_shard(&end), "{end:?}");
        let mut request = Request::new(scan_request());
        request.set_timeout(Duration::from_secs(3));
        let status = scan(node, request).await.unwrap_err();
        assert!(names_shard(&status), "{status:?}");
        let level = Some(pb::read_consistency::Level::Local(Default::default()));
        let local =
            pb::ScanRequest { consistency: Some(pb::ReadConsistency { level }), ..scan_request() };
        assert_eq!(scan(node, Request::new(local)).await.unwrap().len(), 1);
        assert!(node.running().is_ready(), "{}", cluster.describe_placement("us"));
        cluster.stop().await;
    }
}
