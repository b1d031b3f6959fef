//! How long a region remembers requests.

use tombolo_client::proto::Rule;
use tombolo_testing::{Cluster, wait_until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn at_the_limit_new_idempotency_keys_are_refused_and_none_is_forgotten() {
    let mut cluster =
        Cluster::start_configured(&[("us", 1)], 1, |config| config.limits.idempotency_keys = 2)
            .await;
    let client = cluster.client("us").await;
    client.admin().create_namespace("stock", Rule::Counter).await.unwrap();
    for order in ["order 1", "order 2"] {
        client.namespace("stock").add("teapot", 1).idempotency_key(order).await.unwrap();
    }
    cluster.node("us").stop().await;
    let stock = cluster.start_region("us").await.namespace("stock");
    let shard = cluster.nodes[0].running().shards().catalog_shard().clone();
    wait_until("the keys are counted", async || shard.kept_results().of_keys() == 2).await;

    let refused = stock.add("teapot", 1).idempotency_key("order 3").await.unwrap_err();
    assert_eq!(refused.reason(), Some("TOO_MANY_IDEMPOTENCY_KEYS"));
    assert!(!refused.outcome_unknown());
    assert_eq!(stock.add("teapot", 1).idempotency_key("order 1").await.unwrap().sum, Some(1));
    assert_eq!(stock.add("teapot", 1).await.unwrap().sum, Some(3));
    drop(shard);
    cluster.stop().await;
}
