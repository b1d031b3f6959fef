//! In one region, a write is atomic, happens once, and is visible on every node.

use std::{sync::Mutex, time::Duration};

use futures::future::join_all;
use tombolo_client::{Client, ClientConfig, Consistency};
use tombolo_testing::{Cluster, TIMEOUT, wait_until};

/// So long that no test loses a lock by accident.
const LONG: Duration = Duration::from_secs(3600);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_node_reads_all_acknowledged_writes() {
    let cluster = Cluster::start(&[("us", 3)], 4).await;
    let writer = cluster.client("us").await.namespace("default");
    for address in cluster.addresses("us") {
        let endpoints = vec![address];
        let config = ClientConfig { endpoints, ..ClientConfig::default() };
        let reader = Client::connect(config).await.unwrap().namespace("default");
        for number in 0..20 {
            let (key, value) = (format!("key-{number}"), format!("{number}"));
            writer.put(key.clone(), value.clone()).await.unwrap();
            let got = reader.get(key).consistency(Consistency::Linearizable).await.unwrap();
            assert_eq!(got.value().map(|data| data.to_vec()), Some(value.into_bytes()));
        }
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_request_is_applied_once() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let client = cluster.client("us").await;
    let keys = client.namespace("default");
    let id = client.next_request_id();

    let first = keys.put("k", "1").request_id(id).await.unwrap();
    keys.put("k", "2").await.unwrap();
    let again = keys.put("k", "1").request_id(id).await.unwrap();

    assert_eq!(again.dot, first.dot);
    assert_eq!(keys.get("k").await.unwrap().value().unwrap().as_ref(), b"2");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_is_atomic_and_returns_the_versions_that_fail_its_checks() {
    let cluster = Cluster::start(&[("us", 1)], 8).await;
    let keys = cluster.client("us").await.namespace("default");
    let first = keys.put("{cart}a", "1").await.unwrap();

    let refused = keys
        .commit()
        .check_absent("{cart}a")
        .put("{cart}a", "2")
        .put("{cart}b", "2")
        .await
        .unwrap();
    assert!(!refused.committed);
    assert_eq!(refused.failed[0].versions[0].dot, first.dot);
    assert!(keys.get("{cart}b").await.unwrap().value().is_none());

    let committed = keys
        .commit()
        .check_dot("{cart}a", first.dot)
        .check_absent("{cart}b")
        .delete("{cart}a")
        .put("{cart}b", "2")
        .await
        .unwrap();
    assert!(committed.committed);
    assert!(keys.get("{cart}a").await.unwrap().value().is_none());
    assert_eq!(keys.get("{cart}b").await.unwrap().value().unwrap().as_ref(), b"2");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_value_is_hidden_and_counts_as_absent() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let keys = cluster.client("us").await.namespace("default");
    keys.put("k", "v").ttl(Duration::from_millis(300)).await.unwrap();
    wait_until("the value expires", async || keys.get("k").await.unwrap().value().is_none()).await;
    assert!(keys.scan().collect().await.unwrap().is_empty());
    assert!(keys.commit().check_absent("k").put("k", "w").await.unwrap().committed);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holders_take_turns_with_growing_numbers_while_leaders_change() {
    let cluster = Cluster::start(&[("us", 3)], 1).await;
    let keys = cluster.client("us").await.namespace("default");
    let (holder, numbers) = (tokio::sync::Mutex::new(()), Mutex::new(Vec::new()));

    let take_turns = async |node: usize| {
        for _ in 0..3 {
            let lock = keys.lock("job").regional().ttl(LONG).await.unwrap();
            let alone = holder.try_lock().expect("no other holder");
            numbers.lock().unwrap().push(lock.fencing_number());
            cluster.nodes[node].running().transfer_leadership(TIMEOUT).await;
            drop(alone);
            lock.release().await.unwrap();
        }
    };
    join_all((0..3).map(take_turns)).await;

    let numbers = numbers.into_inner().unwrap();
    assert!(numbers.len() == 9 && numbers.is_sorted_by(|a, b| a < b), "{numbers:?}");
    cluster.stop().await;
}
