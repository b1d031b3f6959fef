//! Reads, writes, commits and scans in one region.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures::TryStreamExt;
use tombolo_client::{
    Client, ConflictFilter, Consistency,
    proto::{self, kv_service_client::KvServiceClient},
};
use tombolo_testing::{Cluster, TIMEOUT, TestNode, channel, delete_all, put_all, wait_until};

/// Waits until the first shard has a leader, and returns its node id.
pub(crate) async fn first_leader(client: &Client) -> u64 {
    let mut leader = 0;
    wait_until("the first shard has a leader", async || {
        leader = client.cluster().await.expect("a response").leaders[0].leader_node_id;
        leader != 0
    })
    .await;
    leader
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_with_the_context_of_an_absent_key_overwrites_no_later_write() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let client = cluster.client("us").await;
    client.admin().create_namespace("carts", proto::Rule::Siblings).await.unwrap();
    for (namespace, values, dropped) in
        [("carts", vec!["of a", "of b"], 0), ("default", vec!["of a"], 1)]
    {
        let keys = client.namespace(namespace);
        let (of_a, of_b) = tokio::join!(keys.get("k").into_future(), keys.get("k").into_future());
        let (of_a, of_b) = (of_a.unwrap().context, of_b.unwrap().context);
        let batch = keys.batch_get(["k"]).await.unwrap();
        assert_eq!((&of_a, &batch[0].context), (&of_b, &of_b));

        keys.put("k", "of b").context(of_b).await.unwrap();
        let written = keys.put("k", "of a").context(&of_a).await.unwrap();
        assert!(written.conflict);
        let got = keys.get("k").await.unwrap();
        let mut found: Vec<_> = got.versions.iter().map(|it| it.value.to_vec()).collect();
        found.sort_unstable();
        assert_eq!(found, values.iter().map(|value| value.as_bytes()).collect::<Vec<_>>());
        let filter = ConflictFilter::default();
        let conflicts = client.conflicts(namespace).list(&filter, 9).await.unwrap().rows;
        assert_eq!(conflicts.len(), dropped, "{namespace}");

        let late = keys.commit().check_context("k", of_a).put("k", "late").await.unwrap();
        assert!(!late.committed);
        let again = keys.put("k", "all").context(got.context).await.unwrap();
        assert!(!again.conflict);
        assert_eq!(keys.get("k").await.unwrap().versions.len(), 1);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scans_return_the_live_keys_of_all_shards_in_both_orders() {
    let cluster = Cluster::start(&[("us", 1)], 5).await;
    let keys = cluster.client("us").await.namespace("default");
    let pair = |number| (format!("k{number:04}").into_bytes(), format!("{number}").into_bytes());
    put_all(&keys, (0..600).map(pair)).await;
    delete_all(&keys, (0..600).step_by(3).map(|number| pair(number).0)).await;
    let expected: BTreeMap<_, _> = (0..600).filter(|number| number % 3 != 0).map(pair).collect();
    let listed = |entries: Vec<tombolo_client::Entry>| -> Vec<(Vec<u8>, Vec<u8>)> {
        entries
            .into_iter()
            .map(|entry| (entry.key.to_vec(), entry.value().unwrap().to_vec()))
            .collect()
    };
    let forward = listed(keys.scan().collect().await.unwrap());
    assert_eq!(forward, expected.clone().into_iter().collect::<Vec<_>>());
    let backward = listed(keys.scan().reverse().collect().await.unwrap());
    assert_eq!(backward, expected.clone().into_iter().rev().collect::<Vec<_>>());
    let part = listed(keys.scan().prefix("k01").limit(7).collect().await.unwrap());
    let in_part = expected.into_iter().filter(|(key, _)| key.starts_with(b"k01")).take(7);
    assert_eq!(part, in_part.collect::<Vec<_>>());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_without_a_leader_serves_reads_within_their_staleness_bound() {
    let mut cluster = Cluster::start(&[("us", 3)], 1).await;
    let client = cluster.client("us").await;
    client.namespace("default").put("k", "1").await.unwrap();
    let leader = first_leader(&client).await;
    let follower = cluster.nodes.iter().find(|it| it.config.node_id != leader).unwrap();
    let kv = KvServiceClient::new(channel(follower).await);
    let follower = follower.config.node_id;
    let minutes = Consistency::MaxStaleness(Duration::from_secs(600));
    let read = async |consistency: Consistency| {
        let mut request = tonic::Request::new(proto::GetRequest {
            namespace: "default".to_owned(),
            key: "k".into(),
            consistency: Some(consistency.into()),
            ..Default::default()
        });
        // Only the reads that must fail have a short deadline.
        request.set_timeout(if consistency == minutes { TIMEOUT } else { Duration::from_secs(2) });
        let got = kv.clone().get(request).await?.into_inner();
        Ok::<_, tonic::Status>(got.versions.len())
    };
    // Within this bound, the follower may still return its state from before the write.
    wait_until("the follower has the write", async || matches!(read(minutes).await, Ok(1))).await;

    for node in cluster.nodes.iter_mut().filter(|it| it.config.node_id != follower) {
        node.stop().await;
    }
    assert!(read(Consistency::Linearizable).await.is_err());
    assert_eq!(read(minutes).await.unwrap(), 1);
    let millisecond = Consistency::MaxStaleness(Duration::from_millis(1));
    assert!(read(millisecond).await.is_err());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_reads_a_snapshot_of_each_shard() {
    let cluster = Cluster::start(&[("us", 1)], 2).await;
    let us = cluster.client("us").await;
    let keys = us.namespace("default");
    // Far more than the server buffers.
    let names: Vec<String> = (0..12_000).map(|number| format!("key-{number:06}")).collect();
    put_all(&keys, names.iter().map(|name| (name, "before"))).await;

    let mut entries = keys.scan().stream();
    let first = entries.try_next().await.expect("scanned").expect("an entry");
    put_all(&keys, names.iter().map(|name| (name, "after"))).await;
    delete_all(&keys, names.iter().step_by(10)).await;
    let mut scanned: Vec<_> = entries.try_collect().await.expect("scanned");
    scanned.push(first);

    assert_eq!(scanned.len(), names.len());
    assert!(scanned.iter().all(|entry| entry.value().is_some_and(|value| &value[..] == b"before")));
    let now = keys.scan().collect().await.expect("scanned");
    assert_eq!(now.len(), names.len() - names.len() / 10);
    cluster.stop().await;
}

/// Returns the keys of the first page of a scan, and the token of the next page.
async fn scan_page(node: &TestNode, page_token: Bytes) -> (Vec<Bytes>, Bytes) {
    let mut kv = KvServiceClient::new(channel(node).await);
    let namespace = "default".to_owned();
    let scan = proto::ScanRequest { namespace, page_token, ..Default::default() };
    let mut replies = kv.scan(scan).await.expect("scanned").into_inner();
    let reply = replies.message().await.expect("a reply").expect("a page");
    (reply.results.into_iter().map(|result| result.key).collect(), reply.page_token)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_page_token_remains_valid_after_leader_changes_and_restarts() {
    let mut cluster = Cluster::start(&[("us", 3)], 2).await;
    let client = cluster.client("us").await;
    let keys = client.namespace("default");
    // More than three pages.
    let names: Vec<String> = (0..2000).map(|number| format!("key-{number:04}")).collect();
    put_all(&keys, names.iter().map(|name| (name, "1"))).await;
    let (mut scanned, token) = scan_page(&cluster.nodes[0], Bytes::new()).await;

    let leader = first_leader(&client).await;
    let leader = cluster.nodes.iter().position(|it| it.config.node_id == leader).expect("a node");
    cluster.nodes[leader].stop().await;
    keys.delete("key-1999").await.expect("deleted");
    keys.put("key-0000-before-the-token", "1").await.expect("written");
    keys.put("key-1998-after-the-token", "1").await.expect("written");
    let (page, mut token) = scan_page(&cluster.nodes[(leader + 1) % 3], token).await;
    scanned.extend(page);

    for node in &mut cluster.nodes {
        node.stop().await;
    }
    for node in &mut cluster.nodes {
        node.start().await;
    }
    cluster.wait_ready().await;
    while !token.is_empty() {
        let (page, next) = scan_page(&cluster.nodes[leader], token).await;
        scanned.extend(page);
        token = next;
    }
    let mut expected = names;
    expected[1999] = "key-1998-after-the-token".to_owned();
    assert_eq!(scanned, expected);
    cluster.stop().await;
}
