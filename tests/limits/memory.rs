//! Large requests and replies share bounded memory.

use bytes::Bytes;
use futures::{StreamExt as _, future::join_all, stream};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpSocket, TcpStream},
};
use tombolo_client::{Client, Operations};
use tombolo_proto::v1::{
    self as pb, kv_service_client::KvServiceClient, watch_service_client::WatchServiceClient,
};
use tombolo_testing::{
    Cluster, TIMEOUT, TestNode, US_AND_EU, channel, first_error, metric, put_request, wait_until,
    world::reason,
};
use tonic::{
    Streaming,
    transport::{Channel, Endpoint},
};

const MIB: usize = 1 << 20;
const KEYS: usize = 16;

/// Room for less than two large values.
fn small_pools(config: &mut tombolo::config::Config) {
    (config.limits.request_memory_bytes, config.limits.reply_memory_bytes) = (MIB, MIB);
    config.limits.default_deadline = TIMEOUT;
}

async fn start() -> (Cluster, Client) {
    let cluster = Cluster::start_configured(&[("us", 1)], 2, small_pools).await;
    let client = cluster.client("us").await;
    (cluster, client)
}

fn keys() -> impl Iterator<Item = String> {
    (0..KEYS).map(|number| format!("k{number}"))
}

async fn put_large_values(client: &Client) {
    for key in keys() {
        client.namespace("default").put(key, vec![b'v'; MIB]).await.unwrap();
    }
}

async fn used(node: &TestNode, pool: &str) -> f64 {
    metric(node, &format!("tombolo_memory_used_bytes{{pool=\"{pool}\"}}")).await
}

async fn wait_until_full(node: &TestNode, pool: &str) {
    wait_until("the pool is full", async || used(node, pool).await >= f64::from(1 << 20)).await;
}

async fn stop_when_all_is_released(cluster: Cluster) {
    let used = || metric(&cluster.nodes[0], "tombolo_memory_used_bytes");
    wait_until("all memory is released", async || used().await < 1.0).await;
    cluster.stop().await;
}

/// A connection that buffers little of what is not read.
async fn narrow_channel(node: &TestNode) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{}", node.config.listen.client)).unwrap();
    endpoint.initial_stream_window_size(1 << 16).connect().await.unwrap()
}

/// A scan that fills the pool with its first response, which is not read.
async fn stalled_scan(node: &TestNode) -> Streaming<pb::ScanResponse> {
    let mut kv = KvServiceClient::new(narrow_channel(node).await);
    kv.put(put_request("a", vec![0; MIB])).await.unwrap();
    let scan = pb::ScanRequest { namespace: "default".into(), ..Default::default() };
    kv.scan(scan).await.unwrap().into_inner()
}

/// Sends the beginning of an HTTP request, and reads nothing.
async fn send_http(node: &TestNode, line: &str, length: usize, body: &[u8]) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(4096).unwrap();
    let mut stream = socket.connect(node.config.listen.http.parse().unwrap()).await.unwrap();
    let head = format!(
        "{line} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: {length}\r\n\r\n"
    );
    stream.write_all(&[head.as_bytes(), body].concat()).await.unwrap();
    stream
}

fn get(key: &'static str) -> pb::GetRequest {
    pb::GetRequest { namespace: "default".into(), key: key.into(), ..Default::default() }
}

/// While a client reads nothing, writes and small reads succeed, and a large read gets its memory.
async fn outlast_stalled_client(node: &TestNode) {
    let mut kv = KvServiceClient::new(channel(node).await);
    let ended = || metric(node, "tombolo_memory_ended_replies_total");
    wait_until_full(node, "replies").await;
    kv.put(put_request("large", vec![0; MIB])).await.unwrap();
    kv.put(put_request("small", "v")).await.unwrap();
    assert_eq!(kv.get(get("small")).await.unwrap().get_ref().versions.len(), 1);
    assert_eq!(kv.get(get("large")).await.unwrap().get_ref().versions.len(), 1);
    wait_until("the stalled reply is counted", async || ended().await >= 1.0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unread_scan_gives_way_and_ends_with_an_error() {
    let (cluster, client) = start().await;
    put_large_values(&client).await;
    let mut pages = stalled_scan(&cluster.nodes[0]).await;
    outlast_stalled_client(&cluster.nodes[0]).await;
    // Client libraries resume after an error of the transport, which has a source.
    assert!(std::error::Error::source(&first_error(&mut pages).await).is_some());
    stop_when_all_is_released(cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_watcher_gives_way() {
    let (cluster, client) = start().await;
    let watch = pb::WatchRequest { namespace: "default".into(), ..Default::default() };
    let mut service = WatchServiceClient::new(narrow_channel(&cluster.nodes[0]).await);
    let mut events = service.watch(watch).await.unwrap().into_inner();
    client.namespace("default").put("k", vec![0; MIB]).await.unwrap();
    outlast_stalled_client(&cluster.nodes[0]).await;
    first_error(&mut events).await;
    stop_when_all_is_released(cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_unread_gets_of_a_shared_stream_give_way() {
    let (cluster, client) = start().await;
    client.namespace("default").put("k", vec![0; MIB]).await.unwrap();
    let request = || Some(pb::multiplexed_call::Request::Get(get("k")));
    let calls =
        (0..50).map(|id| pb::MultiplexedCall { id, request: request(), ..Default::default() });
    let requests =
        stream::iter([pb::MultiplexRequest { calls: calls.collect() }]).chain(stream::pending());
    let mut kv = KvServiceClient::new(narrow_channel(&cluster.nodes[0]).await);
    let mut replies = kv.multiplex(requests).await.unwrap().into_inner();
    wait_until("the gets wait for each other", async || {
        metric(&cluster.nodes[0], "tombolo_memory_ended_replies_total").await >= 1.0
    })
    .await;
    first_error(&mut replies).await;
    stop_when_all_is_released(cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_http_reader_gives_way() {
    let (cluster, client) = start().await;
    put_large_values(&client).await;
    let body = serde_json::json!({ "keys": Vec::from_iter(keys()) }).to_string();
    let node = &cluster.nodes[0];
    let reader = send_http(node, "POST /v1/kv/default:batchGet", body.len(), body.as_bytes()).await;
    reader.peek(&mut [0]).await.unwrap();
    outlast_stalled_client(node).await;
    drop(reader);
    stop_when_all_is_released(cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_http_upload_gives_way() {
    let (cluster, client) = start().await;
    let mut upload =
        send_http(&cluster.nodes[0], "PUT /v1/kv/default/slow", 2 * MIB, &vec![0; MIB]).await;
    let mut status = [0; 12];
    upload.read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 429");
    client.namespace("default").put("k", vec![0; MIB]).await.unwrap();
    stop_when_all_is_released(cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_that_pauses_is_not_ended() {
    let (cluster, client) = start().await;
    let node = &cluster.nodes[0];
    put_large_values(&client).await;
    let mut export = client.admin().export_shard(0).await.unwrap();
    let stalled = stalled_scan(node).await;
    outlast_stalled_client(node).await;
    while export.message().await.unwrap().is_some() {}
    drop(stalled);
    stop_when_all_is_released(cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_writes_without_room_are_refused_and_change_nothing() {
    let mut cluster = Cluster::start_configured(&US_AND_EU, 1, small_pools).await;
    cluster.nodes[1].stop().await;
    let (node, client) = (&cluster.nodes[0], cluster.client("us").await);
    let mut waiter = KvServiceClient::new(channel(node).await);
    let waiting = pb::PutRequest { ack_regions: 1, ..put_request("waiting", vec![0; MIB / 2]) };
    let waiting = tokio::spawn(async move { waiter.put(waiting).await });
    wait_until_full(node, "requests").await;
    let mut kv = KvServiceClient::new(channel(node).await);
    // One is refused after its arrival, and one during it.
    for bytes in [20_000, MIB] {
        let refused = kv.put(put_request("k", vec![0; bytes])).await.unwrap_err();
        assert_eq!(reason(&refused), "OVERLOADED", "{refused}");
    }
    assert_eq!(kv.get(get("k")).await.unwrap().get_ref().versions, []);
    kv.put(put_request("k", "small")).await.unwrap();
    waiting.abort();

    // The library repeats them.
    let put = async |key| client.namespace("default").put(key, vec![0; MIB]).await.unwrap();
    join_all(keys().take(4).map(put)).await;
    stop_when_all_is_released(cluster).await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn reads_that_had_to_wait_are_complete_under_every_kind_of_rule() {
        let (cluster, client) = start().await;
        let (node, text) = (&cluster.nodes[0], "v".repeat(40_000));
        client.admin().create_namespace("documents", pb::Rule::Json).await.unwrap();
        client.admin().create_namespace("sets", pb::Rule::Set).await.unwrap();
        for key in keys() {
            client.namespace("default").put(key.clone(), text.clone()).await.unwrap();
            client
                .namespace("documents")
                .put(key.clone(), format!(r#"{{"a":"{text}"}}"#))
                .await
                .unwrap();
            client
                .namespace("sets")
                .mutate(
                    key,
                    Operations::new().insert_all((0..10).map(|it| it.to_string().repeat(4000))),
                )
                .await
                .unwrap();
        }
        let kv = KvServiceClient::new(channel(node).await);
        let read = async |name: &str| {
            let keys = keys().map(Bytes::from).collect();
            let batch = pb::BatchGetRequest { namespace: name.into(), keys, ..Default::default() };
            let (mut first, mut second) = (kv.clone(), kv.clone());
            let one = second.get(pb::GetRequest { namespace: name.into(), ..get("k0") });
            let (batch, one) = tokio::join!(first.batch_get(batch), one);
            (batch.unwrap().into_inner().results, one.unwrap().into_inner().versions)
        };
        let (names, mut expected) = (["default", "documents", "sets"], Vec::new());
        for name in names {
            expected.push(read(name).await);
        }
        assert!(
            expected
                .iter()
                .all(|(batch, one)| batch.iter().all(|it| it.versions.len() == 1) && one.len() == 1)
        );

        let stalled = stalled_scan(node).await;
        let before = metric(node, "tombolo_memory_shortages_total").await;
        assert!(join_all(names.map(&read)).await == expected);
        assert!(before < metric(node, "tombolo_memory_shortages_total").await);
        drop(stalled);
        stop_when_all_is_released(cluster).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn watchers_and_scans_that_share_little_memory_miss_nothing() {
        let (cluster, client) = start().await;
        let channel = channel(&cluster.nodes[0]).await;
        let watch = async |_| {
            let request = pb::WatchRequest { namespace: "default".into(), ..Default::default() };
            WatchServiceClient::new(channel.clone()).watch(request).await.unwrap().into_inner()
        };
        let changed = async |mut events: Streaming<pb::WatchResponse>| {
            let mut keys = Vec::new();
            while keys.len() < KEYS {
                for event in events.message().await.unwrap().unwrap().events {
                    if let Some(pb::watch_event::Body::Change(change)) = event.body {
                        keys.push(change.key);
                    }
                }
            }
            keys.sort();
            keys
        };
        let mut expected = Vec::from_iter(keys());
        expected.sort();
        let watchers = join_all((0..4).map(watch)).await.into_iter().map(changed);
        let (seen, ()) = tokio::join!(join_all(watchers), put_large_values(&client));
        assert!(seen.iter().all(|keys| *keys == expected), "{seen:?}");

        // Each fills the pool, and so gives its pages back after each response.
        for reverse in [false, true] {
            let scan =
                pb::ScanRequest { namespace: "default".into(), reverse, ..Default::default() };
            let pages =
                KvServiceClient::new(channel.clone()).scan(scan).await.unwrap().into_inner();
            let keys = pages.flat_map(|page| stream::iter(page.unwrap().results)).map(|it| it.key);
            assert_eq!(keys.collect::<Vec<_>>().await, expected);
            expected.reverse();
        }
        stop_when_all_is_released(cluster).await;
    }
}
