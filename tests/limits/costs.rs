//! Counts the records that a request reads, and the calls that it causes between nodes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::future::try_join_all;
use prost::Message as _;
use tokio::{
    io::{self, AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};
use tombolo_core::ShardId;
use tombolo_proto::{
    internal::v1::VotesRequest,
    v1::{self as pb, kv_service_client::KvServiceClient},
};
use tombolo_testing::{
    Cluster, TIMEOUT, TestNode, channel, delete_all, free_address, is_virtual, metric, no_cleanup,
    put_all, put_request, wait_until, wait_until_paused,
};

use crate::api::http::client::Http;

/// The calls that have begun on some ports.
#[derive(Clone, Default)]
struct Calls {
    begun: Arc<AtomicU64>,
    /// The frames that ask for at least one read index.
    read_indexes: Arc<AtomicU64>,
}

impl Calls {
    /// Takes a node's place at `address`, and gives the node another one.
    async fn intercept(&self, address: &mut String) {
        let port = TcpListener::bind(&*address).await.unwrap();
        *address = free_address();
        let (calls, address) = (self.clone(), address.clone());
        tokio::spawn(async move {
            while let Ok((caller, _)) = port.accept().await {
                tokio::spawn(calls.clone().relay(caller, address.clone()));
            }
        });
    }

    async fn relay(self, mut caller: TcpStream, address: String) -> io::Result<()> {
        const HEADERS: u32 = 1;
        let mut node = TcpStream::connect(address).await?;
        caller.set_nodelay(true).and(node.set_nodelay(true))?;
        let ((mut from_caller, mut to_caller), (mut from_node, mut to_node)) =
            (caller.split(), node.split());
        let frames = async {
            let mut bytes = vec![0; 24];
            from_caller.read_exact(&mut bytes).await?;
            loop {
                to_node.write_all(&bytes).await?;
                let length = from_caller.read_u32().await?;
                self.begun.fetch_add(u64::from(length & 0xff == HEADERS), Ordering::Relaxed);
                bytes = length.to_be_bytes().to_vec();
                bytes.resize(9 + (length >> 8) as usize, 0);
                from_caller.read_exact(&mut bytes[4..]).await?;
                let votes = VotesRequest::decode(bytes.get(14..).unwrap_or_default());
                let asks = votes
                    .is_ok_and(|votes| votes.questions.iter().any(|asked| asked.reader.is_some()));
                self.read_indexes.fetch_add(asks.into(), Ordering::Relaxed);
            }
        };
        tokio::select! {
            result = frames => result,
            result = io::copy(&mut from_node, &mut to_caller) => result.map(drop),
        }
    }

    fn take(&self) -> u64 {
        self.begun.swap(0, Ordering::Relaxed)
    }
}

/// Three nodes, and the calls on the port that `address` chooses. Clients of a single node bypass the count.
async fn start(shards: u16, address: fn(&mut TestNode) -> &mut String) -> (Cluster, Calls) {
    let calls = Calls::default();
    let prepare = async |nodes: &mut [TestNode]| {
        for node in nodes {
            node.config.raft.balance = false;
            calls.intercept(address(node)).await;
        }
    };
    let cluster = Cluster::start_prepared(&[("us", 3)], shards, prepare).await;
    cluster.wait_for_newest_level().await;
    cluster.wait_for_placement("us").await;
    (cluster, calls)
}

/// Returns the keys, and the number of records that the scan has read.
async fn scan(node: &TestNode, request: pb::ScanRequest) -> (Vec<String>, f64) {
    let read = || metric(node, "tombolo_scan_read_records_total");
    let (before, mut keys) = (read().await, Vec::new());
    let request = pb::ScanRequest { namespace: "default".to_owned(), ..request };
    let mut responses =
        KvServiceClient::new(channel(node).await).scan(request).await.unwrap().into_inner();
    while let Some(response) = responses.message().await.unwrap() {
        keys.extend(
            response.results.iter().map(|result| String::from_utf8_lossy(&result.key).into_owned()),
        );
    }
    (keys, read().await - before)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_short_scan_reads_at_most_twice_its_limit_and_two_records_of_each_shard() {
    for shards in [1, 3, 48] {
        let cluster = Cluster::start(&[("us", 1)], shards).await;
        // In `b`, one shard has all keys at the beginning.
        let spread =
            |prefix: &'static str| (0..600).map(move |number| format!("{prefix}{number:03}"));
        let mut all = Vec::from_iter(spread("a").chain(spread("b/z")));
        all.extend(cluster.keys_in(ShardId(0), "b/", 150));
        all.sort();
        put_all(
            &cluster.client("us").await.namespace("default"),
            all.iter().map(|key| (key.clone(), "v")),
        )
        .await;
        for (prefix, reverse) in [("a", false), ("a", true), ("b", false)] {
            for limit in [1, 10, 100] {
                let request =
                    pb::ScanRequest { prefix: prefix.into(), reverse, limit, ..Default::default() };
                let (keys, records) = scan(&cluster.nodes[0], request).await;
                let mut expected =
                    Vec::from_iter(all.iter().filter(|key| key.starts_with(prefix)).cloned());
                if reverse {
                    expected.reverse();
                }
                assert_eq!(keys, expected[..usize::try_from(limit).unwrap()]);
                let bound = 2 * (limit + u64::from(shards));
                assert!(
                    records <= bound as f64,
                    "{records} records: {shards} shards, {prefix} {reverse} {limit}"
                );
            }
        }
        cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_short_scan_sends_each_other_node_one_request() {
    const SCANS: u64 = 40;
    let (mut cluster, calls) = start(12, |node| &mut node.config.listen.raft).await;
    cluster.make_leader(0).await;
    let spare = cluster.join_without_replicas("us").await;
    let names = Vec::from_iter((0..300).map(|number| format!("key{number:03}")));
    put_all(
        &cluster.client("us").await.namespace("default"),
        names.iter().map(|key| (key.clone(), "v")),
    )
    .await;
    for (node, hosts) in [(1, 0), (spare, 3)] {
        calls.take();
        calls.read_indexes.store(0, Ordering::Relaxed);
        for first in 0..usize::try_from(SCANS).unwrap() {
            let request = pb::ScanRequest {
                start_key: names[first].clone().into(),
                limit: 2,
                ..Default::default()
            };
            assert_eq!(scan(&cluster.nodes[node], request).await.0, names[first..first + 2]);
        }
        // The rest are the first uses of streams, and probes.
        let begun = calls.take();
        assert!(!is_virtual() || begun < (hosts + 1) * SCANS, "node {node}: {begun} calls");
        let messages = calls.read_indexes.load(Ordering::Relaxed);
        let is_one_for_each_node = (SCANS..SCANS * 3 / 2).contains(&messages);
        assert!(!is_virtual() || hosts > 0 || is_one_for_each_node, "{messages} messages");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_count_returns_no_keys_also_from_a_node_without_replicas() {
    let mut cluster = Cluster::start(&[("us", 3)], 3).await;
    cluster.wait_for_newest_level().await;
    let spare = cluster.join_without_replicas("us").await;
    let keys = cluster.client("us").await.namespace("default");
    put_all(&keys, (0..8200).map(|number| (format!("k{number}"), "v"))).await;
    keys.put("k/large", vec![1; 20_000]).await.unwrap();
    keys.put("k/expired", vec![1; 20_000]).ttl(Duration::from_millis(1)).await.unwrap();
    tokio::time::sleep(Duration::from_millis(100)).await;

    assert_eq!(keys.scan().count().await.unwrap(), 8201);
    assert_eq!(keys.scan().limit(8195).count().await.unwrap(), 8195);
    for node in [0, spare] {
        let page = Http::to(&cluster.nodes[node]).get("/v1/kv/default?countOnly").await.ok();
        assert_eq!(page["count"], "8201");
        assert!(page["results"] == serde_json::json!([]) && page["pageToken"] == "", "{page}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_writes_share_a_stream_and_count_once() {
    let (cluster, calls) = start(1, |node| &mut node.config.listen.client).await;
    cluster.make_leader(0).await;
    let kv = KvServiceClient::new(channel(&cluster.nodes[1]).await);
    calls.take();
    // More than a node starts at once.
    let put = async |number| {
        let mut request = tonic::Request::new(put_request(format!("k{number}"), "v"));
        request.set_timeout(TIMEOUT);
        kv.clone().put(request).await
    };
    try_join_all((0..2000).map(put)).await.unwrap();
    assert_eq!(calls.take(), 1);
    let series = "tombolo_rpc_requests_total{method=\"Put\",code=\"OK\",reason=\"\"}";
    for node in &cluster.nodes[..2] {
        assert_eq!(metric(node, series).await, 2000.0);
        assert_eq!(metric(node, "tombolo_rpc_waiting").await, 0.0);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_over_http_begin_no_stream_between_nodes_even_with_a_trace() {
    const TRACE: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let (cluster, calls) = start(1, |node| &mut node.config.listen.client).await;
    cluster.make_leader(0).await;
    let http = Http::to(&cluster.nodes[1]);
    calls.take();
    for http in [http.with("traceparent", TRACE), http] {
        for number in 0..20 {
            let path = format!("/v1/kv/default/k{number}");
            http.put(&path, "v").await.ok();
            http.get(&path).await.ok();
        }
    }
    assert_eq!(calls.take(), 1);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scans_that_step_over_deleted_keys_get_them_compacted() {
    let cluster = Cluster::start_configured(&[("us", 1)], 1, no_cleanup).await;
    let keys = cluster.client("us").await.namespace("default");
    let jobs = || (0..2000).map(|number| format!("job/{number:04}"));
    put_all(&keys, jobs().chain(["job/last".to_owned()]).map(|key| (key, "v"))).await;
    delete_all(&keys, jobs()).await;
    wait_until("a scan has caused a compaction", async || {
        assert_eq!(keys.scan().prefix("job/").limit(1).collect().await.unwrap()[0].key, "job/last");
        metric(&cluster.nodes[0], "tombolo_cleanup_compactions_total").await > 0.0
    })
    .await;
    cluster.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn canceled_writes_that_wait_at_the_leader_do_not_hold_up_others() {
        const WAITING: usize = 3200;
        let cluster = Cluster::start(&[("us", 3), ("eu", 1)], 1).await;
        cluster.wait_for_newest_level().await;
        cluster.make_leader(0).await;
        let us = cluster.client("us").await;
        us.admin().pause_link("eu").await.unwrap();
        wait_until_paused(&us).await;
        let mut eu = KvServiceClient::new(channel(&cluster.nodes[3]).await);
        let session_token = eu.put(put_request("k", "v")).await.unwrap().into_inner().session_token;

        let mut kv = KvServiceClient::new(channel(&cluster.nodes[1]).await);
        let mut waiting = JoinSet::new();
        for _ in 0..WAITING {
            let put =
                pb::PutRequest { session_token: session_token.clone(), ..put_request("k", "v") };
            let (mut kv, mut request) = (kv.clone(), tonic::Request::new(put));
            request.set_timeout(Duration::from_secs(60));
            waiting.spawn(async move { kv.put(request).await });
        }
        let running = || metric(&cluster.nodes[0], "tombolo_rpc_in_flight");
        wait_until("the stream is full", async || running().await >= 3072.0).await;
        waiting.shutdown().await;
        kv.put(put_request("other", "v")).await.unwrap();
        cluster.stop().await;
    }
}
