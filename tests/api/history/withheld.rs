//! The values that a history leaves out.

use std::time::Duration;

use super::*;

const HOUR: Duration = Duration::from_secs(3600);

async fn mentions_secret(client: &Client, namespace: &str) -> bool {
    let history = client.namespace(namespace).history("k").await.unwrap();
    history.encode_to_vec().windows(6).any(|bytes| bytes == b"secret")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_value_leaves_the_history_at_its_deadline() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    cluster.wait_for_newest_level().await;
    let us = cluster.client("us").await;
    us.admin().create_namespace("documents", Rule::Json).await.unwrap();
    us.admin().create_namespace("sets", Rule::Set).await.unwrap();
    us.namespace("default").put("k", "secret").ttl(HOUR).await.unwrap();
    us.namespace("documents").put("k", r#"{"a":"secret"}"#).ttl(HOUR).await.unwrap();
    us.namespace("sets").mutate("k", Operations::new().insert("secret").ttl(HOUR)).await.unwrap();
    let names = ["default", "documents", "sets"];
    for name in names {
        assert!(mentions_secret(&us, name).await, "{name}");
    }
    cluster.nodes[0].running().clock().set_offset_ms(2 * 3_600_000);
    for name in names {
        assert!(!mentions_secret(&us, name).await, "{name}");
    }
    for name in names {
        wait_until("the expiry is written", async || {
            let history = us.namespace(name).history("k").await.unwrap();
            history.writes.iter().any(|write| write.kind() == HistoryKind::Expire)
        })
        .await;
        assert!(!mentions_secret(&us, name).await, "{name}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_field_is_not_shown_after_its_document_has_expired() {
    let (cluster, us, eu) = Cluster::start_pair(1).await;
    cluster.wait_for_newest_level().await;
    us.admin().create_namespace("documents", Rule::Json).await.unwrap();
    wait_for_namespace(&eu, "documents").await;
    with_links_paused(&us, &eu, async || {
        us.namespace("documents").put("k", r#"{"code":1}"#).ttl(HOUR).await.unwrap();
        eu.namespace("documents").put("k", r#"{"code":2}"#).ttl(HOUR).await.unwrap();
    })
    .await;
    let ledger = us.conflicts("documents");
    let rows = async || ledger.list(&ConflictFilter::default(), 10).await.unwrap().rows;
    wait_until("us has the conflict", async || !rows().await.is_empty()).await;
    let id = rows().await.remove(0).id;
    let lost = async || ledger.get(&id).await.unwrap().conflict.unwrap().loser.unwrap().value;
    assert!(lost().await.is_some());
    for node in cluster.nodes.iter().rev() {
        node.running().clock().set_offset_ms(2 * 3_600_000);
    }
    assert_eq!(lost().await, None);
    cluster.stop().await;
}
