//! Repeats of one write over HTTP and through a client library.

use serde_json::json;
use tombolo_testing::Cluster;

use super::Http;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_text_names_the_same_request_over_http_and_in_a_library() {
    let cluster = Cluster::start(&[("us", 1)], 2).await;
    let http = Http::to(&cluster.nodes[0]);
    http.create_namespace("sold", "counter").await;
    let sold = cluster.client("us").await.namespace("sold");
    let add = json!({ "operations": [{ "counterAdd": "5" }] });
    for text in ["order 7", "2027-17"] {
        let once = http.with("idempotency-key", text);
        sold.add("lemons", 5).idempotency_key(text).await.unwrap();
        once.post("/v1/kv/sold/lemons:mutate", add.clone()).await.ok();

        let commit = json!({ "writes": [{ "key": "limes", "mutate": add }] });
        once.post("/v1/kv/sold:commit", commit).await.ok();
        sold.add("limes", 5).idempotency_key(text).await.unwrap();
    }
    for key in ["lemons", "limes"] {
        assert_eq!(sold.get(key).await.unwrap().counter(), 10, "{key}");
    }
    let history = http.get("/v1/history/sold/limes").await.ok();
    assert_eq!(history["writes"][0]["stamp"]["client"], "2027", "{history}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_generated_id_is_refused_after_ten_minutes() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let http = Http::to(&cluster.nodes[0]);
    http.create_namespace("sold", "counter").await;
    let client = cluster.client("us").await;
    let add = json!({ "operations": [{ "counterAdd": "5" }] });
    let id = client.next_request_id();
    let aged = |seconds: u64| format!("{}-{}", id.client, id.number - (seconds << 24));

    client.namespace("sold").add("lemons", 5).request_id(id).await.unwrap();
    http.with("idempotency-key", aged(0)).post("/v1/kv/sold/lemons:mutate", add.clone()).await.ok();
    let late = http.with("idempotency-key", aged(601)).post("/v1/kv/sold/lemons:mutate", add).await;
    assert_eq!(late.failed(409, "REQUEST_ID_TOO_OLD")["details"]["outcome"], "unknown");
    assert_eq!(client.namespace("sold").get("lemons").await.unwrap().counter(), 5);
    cluster.stop().await;
}
