//! Scans with a delimiter, which list one level of a key tree.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tombolo_client::{Keyspace, Operations};
use tombolo_proto::v1::{self as pb, Rule, kv_service_client::KvServiceClient};
use tombolo_testing::{Cluster, channel, metric, put_all, seed, sized, wait_until, world::reason};
use tonic::transport::Channel;

type Kv = KvServiceClient<Channel>;
/// A key, and whether it is a common prefix.
type Row = (Bytes, bool);

/// Typed values escape 0, and nothing follows 0xff.
const ALPHABET: [u8; 4] = [0, b'/', b'a', 0xff];
const NAMESPACES: [(&str, Rule); 3] =
    [("plain", Rule::Lww), ("docs", Rule::Json), ("tags", Rule::Set)];

/// The rows of one call, and its last page token.
async fn page(kv: &mut Kv, request: &pb::ScanRequest) -> (Vec<Row>, Bytes) {
    let mut stream = kv.scan(request.clone()).await.unwrap().into_inner();
    let (mut rows, mut token) = (Vec::new(), Bytes::new());
    while let Some(response) = stream.message().await.unwrap() {
        for result in response.results {
            assert_eq!(result.versions.is_empty(), result.is_prefix, "{result:?}");
            rows.push((result.key, result.is_prefix));
        }
        token = response.page_token;
    }
    assert!(request.limit == 0 || rows.len() as u64 <= request.limit, "{request:?}");
    (rows, token)
}

async fn all_pages(kv: &mut Kv, mut request: pb::ScanRequest) -> Vec<Row> {
    let mut all = Vec::new();
    for _ in 0..1000 {
        let (rows, token) = page(kv, &request).await;
        all.extend(rows);
        if token.is_empty() {
            return all;
        }
        request.page_token = token;
    }
    panic!("the pages of {request:?} do not end");
}

/// The result by the definition.
fn expected(live: &BTreeSet<Bytes>, request: &pb::ScanRequest) -> Vec<Row> {
    let pb::ScanRequest { prefix, start_key, end_key, delimiter, .. } = request;
    let is_inside = |key: &&Bytes| {
        key.starts_with(prefix) && start_key <= *key && (end_key.is_empty() || *key < end_key)
    };
    let row = |key: &Bytes| {
        let end = (prefix.len()..=key.len()).find(|&it| key[prefix.len()..it].ends_with(delimiter));
        (key.slice(..end.unwrap_or(key.len())), end.is_some())
    };
    let rows: BTreeSet<Row> = live.iter().filter(is_inside).map(row).collect();
    if request.reverse { rows.into_iter().rev().collect() } else { rows.into_iter().collect() }
}

fn random_text(rng: &mut StdRng, lengths: std::ops::Range<usize>) -> Bytes {
    let length = rng.random_range(lengths);
    (0..length).map(|_| ALPHABET[rng.random_range(0..ALPHABET.len())]).collect()
}

/// Writes a value that has several records unless the rule is `lww`.
async fn write(keys: &Keyspace, rule: Rule, key: &Bytes, ttl: Duration) {
    if rule == Rule::Set {
        keys.mutate(key, Operations::new().insert_all(["x", "y"]).ttl(ttl)).await.unwrap();
    } else {
        keys.put(key, r#"{"x":1,"y":2}"#).ttl(ttl).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_level_is_listed_as_defined_on_any_node_and_across_a_split() {
    let mut cluster = Cluster::start(&[("us", 1)], 2).await;
    cluster.wait_for_newest_level().await;
    cluster.join_without_replicas("us").await;
    let (client, rng) = (cluster.client("us").await, &mut StdRng::seed_from_u64(seed()));
    let all: BTreeSet<Bytes> = (0..sized(100, 400)).map(|_| random_text(rng, 1..6)).collect();
    // Whole subtrees are gone, and single keys of others.
    let is_deleted = |key: &Bytes| key.starts_with(b"a/") || key.ends_with(b"aa");
    let has_expired = |key: &Bytes| key.starts_with(b"\0/") || key.ends_with(b"/\0");
    let live: BTreeSet<Bytes> =
        all.iter().filter(|key| !is_deleted(key) && !has_expired(key)).cloned().collect();
    for (name, rule) in NAMESPACES {
        client.admin().create_namespace(name, rule).await.unwrap();
        let keys = client.namespace(name);
        join_all(all.iter().map(async |key| {
            let ttl_ms = if has_expired(key) { 500 } else { 3_600_000 };
            write(&keys, rule, key, Duration::from_millis(ttl_ms)).await;
            if is_deleted(key) {
                keys.delete(key).await.unwrap();
            }
        }))
        .await;
        let count = live.len() as u64;
        wait_until("keys expire", async || keys.scan().count().await.unwrap() == count).await;
    }

    let mut nodes = Vec::new();
    for node in &cluster.nodes {
        nodes.push(Kv::new(channel(node).await));
    }
    for round in 0..sized(36, 600) {
        let mut bound =
            || if rng.random_ratio(1, 4) { random_text(rng, 1..4) } else { Bytes::new() };
        let (start_key, end_key) = (bound(), bound());
        let request = pb::ScanRequest {
            namespace: NAMESPACES[round % 3].0.to_owned(),
            start_key,
            end_key,
            prefix: random_text(rng, 0..2),
            delimiter: random_text(rng, 1..3),
            limit: [0, 3, 20][rng.random_range(0..3)],
            reverse: rng.random(),
            keys_only: rng.random(),
            ..Default::default()
        };
        let found = all_pages(&mut nodes[round % 2], request.clone()).await;
        assert_eq!(found, expected(&live, &request), "{request:?}");
    }

    let (namespace, delimiter) = ("plain".to_owned(), "/".into());
    let mut request = pb::ScanRequest { namespace, delimiter, limit: 9, ..Default::default() };
    let (mut found, token) = page(&mut nodes[1], &request).await;
    request.page_token = token;
    for delimiter in ["", "a", "//"] {
        let other = pb::ScanRequest { delimiter: delimiter.into(), ..request.clone() };
        assert_eq!(reason(&nodes[0].scan(other).await.unwrap_err()), "PAGE_TOKEN_MISMATCH");
    }
    cluster.split(4).await;
    found.extend(all_pages(&mut nodes[1], request.clone()).await);
    assert_eq!(found, expected(&live, &request));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn most_keys_below_a_common_prefix_are_not_read() {
    const KEYS: u32 = 1500;
    let cluster = Cluster::start(&[("us", 1)], 2).await;
    let pairs = (0..KEYS).map(|it| (format!("{}/{it}", it % 3), "value"));
    put_all(&cluster.client("us").await.namespace("default"), pairs).await;
    let mut kv = Kv::new(channel(&cluster.nodes[0]).await);
    let mut scan = async |delimiter: &'static str, reverse: bool, limit: u64| {
        let read = || metric(&cluster.nodes[0], "tombolo_scan_read_records_total");
        let (namespace, delimiter) = ("default".to_owned(), delimiter.into());
        let request =
            pb::ScanRequest { namespace, delimiter, reverse, limit, ..Default::default() };
        let before = read().await;
        let (rows, token) = page(&mut kv, &request).await;
        assert_eq!(token, "");
        (rows.len(), read().await - before)
    };

    assert_eq!(scan("", false, 0).await, (KEYS as usize, f64::from(KEYS)));
    for (reverse, limit) in [(false, 0), (true, 0), (false, 3), (true, 3)] {
        let (rows, records) = scan("/", reverse, limit).await;
        // One short page of each shard for each prefix.
        assert_eq!((rows, records), (3, 3.0 * 2.0 * 16.0));
    }
    cluster.stop().await;
}
