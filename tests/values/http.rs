//! Documents and the settings of values, over HTTP.

use serde_json::{Value, json};
use tombolo_proto::v1::Rule;
use tombolo_testing::{
    wait_until,
    world::{World, held_by_all},
};

use crate::api::http::client::{Http, Reply, items, text};

const SCHEMA: &str = r#"{"properties": {"age": {"type": "integer"}}}"#;
const LONGEST: &str = include_str!("../../examples/merge/longest.wat");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documents_schemas_merge_functions_and_retention() {
    let world = World::start_with(&[("us", 1)], |_| {}).await;
    let http = Http::to(&world.cluster.nodes[0]);
    documents(&world, &http).await;
    schema(&world, &http).await;
    merged_reads(&world, &http).await;
    retention(&world, &http).await;
    world.stop().await;
}

async fn patch(http: &Http, path: &str, text: &'static str) -> Reply {
    http.with("content-type", "application/merge-patch+json").send("PATCH", path, text).await
}

/// Changes the fields of a policy that `mask` names, and returns the policy.
async fn set(world: &World, http: &Http, name: &str, mask: &str, policy: Value) -> Value {
    let body = json!({ "namespace": { "policy": policy }, "updateMask": mask });
    let reply = http.send("PATCH", &format!("/v1/namespaces/{name}"), body.to_string()).await.ok();
    world.wait_finished(name).await;
    reply["namespace"]["policy"].clone()
}

async fn documents(world: &World, http: &Http) {
    world.create("people", Rule::Json, held_by_all()).await;
    let (ada, raw) = ("/v1/kv/people/ada", "/v1/kv/people/ada?raw");
    http.put(ada, r#"{"name": "Ada", "phone": "1", "home": {"city": "London"}}"#).await.ok();
    let stale = format!("{ada}?context={}", http.get(ada).await.header("etag").trim_matches('"'));
    let once = http.with("idempotency-key", "move");
    let first = patch(&once, ada, r#"{"home": {"city": "Oslo"}, "phone": null}"#).await.ok();
    let again = patch(&once, ada, r#"{"home": {"city": "Oslo"}, "phone": null}"#).await.ok();
    assert_eq!(first["dot"], again["dot"]);
    assert_eq!(http.get(raw).await.body, r#"{"home":{"city":"Oslo"},"name":"Ada"}"#);

    patch(http, &stale, r#"{"home": {"city": "Rome"}}"#).await.failed(409, "CONFLICT_MOVED");
    let operations = json!({ "operations": [{ "mergePatch": r#"{"age": "old"}"# }] });
    http.post("/v1/kv/people/ada:mutate", operations).await.ok();

    http.send("PATCH", ada, "{}").await.failed(415, "CONTENT_TYPE_INVALID");
    for text in ["", "{", r#"{"a": 1, "a": 2}"#] {
        patch(http, ada, text).await.failed(400, "DOCUMENT_INVALID");
        http.put(ada, text).await.failed(400, "DOCUMENT_INVALID");
    }
    let wide = Value::from_iter((0..1001).map(|number| (number.to_string(), number)));
    http.put(ada, wide.to_string()).await.failed(413, "DOCUMENT_TOO_LARGE");
    let expiry =
        async || http.get("/v1/kv/people/eve").await.ok()["versions"][0]["expireTime"].clone();
    http.put("/v1/kv/people/eve?ttl=1h", "{}").await.ok();
    let first = expiry().await;
    patch(http, "/v1/kv/people/eve?ttl=2h", "{}").await.ok();
    assert!(first.as_str().unwrap() < expiry().await.as_str().unwrap());
    patch(http, "/v1/kv/people/eve?expireTime=2001-01-01T00:00:00Z", "{}")
        .await
        .failed(400, "TTL_INVALID");
    http.send("DELETE", "/v1/kv/people/eve", "").await.ok();
    patch(http, "/v1/kv/default/ada", "{}").await.failed(409, "TYPE_MISMATCH");
    assert_eq!(
        http.get(ada).await.ok()["versions"][0]["value"]["data"],
        r#"{"age":"old","home":{"city":"Oslo"},"name":"Ada"}"#
    );
}

async fn schema(world: &World, http: &Http) {
    let policy = json!({ "schema": { "content": SCHEMA } });
    let dry_run = json!({
        "namespace": { "policy": policy }, "updateMask": "policy.schema", "validateOnly": true,
    });
    let reply = http.send("PATCH", "/v1/namespaces/people", dry_run.to_string()).await.ok();
    let trial = &reply["plan"]["trials"][0];
    assert_eq!((text(&trial["tried"]), text(&trial["failed"])), ("1", "1"), "{reply}");

    let policy = set(world, http, "people", "policy.schema", policy).await;
    let hash = text(&policy["schema"]["hash"]);
    assert_eq!(policy["schema"], json!({ "hash": hash }));
    let file = http.get(&format!("/v1/namespaces/people/attachments/{hash}")).await.ok();
    assert_eq!(file["attachment"]["content"], SCHEMA);
    let unknown = format!("/v1/namespaces/people/attachments/{}", "0".repeat(64));
    http.get(&unknown).await.failed(404, "ATTACHMENT_NOT_FOUND");

    let (bob, bad) = ("/v1/kv/people/bob", r#"{"age": 1.5}"#);
    for reply in [http.put(bob, bad).await, patch(http, bob, bad).await] {
        assert_eq!(reply.failed(400, "SCHEMA_VIOLATION")["details"]["pointer"], "/age");
    }
    patch(http, bob, r#"{"age": 1}"#).await.ok();
}

async fn merged_reads(world: &World, http: &Http) {
    world.create("notes", Rule::Siblings, held_by_all()).await;
    let (key, raw) = ("/v1/kv/notes/k", "/v1/kv/notes/k?raw");
    let first = http.put(key, "first").await;
    let concurrent = format!("{key}?context={}", first.header("etag").trim_matches('"'));
    http.put(&concurrent, "the longest").await.ok();
    http.put(&concurrent, "short").await.ok();
    http.get(raw).await.failed(409, "CONFLICT");

    let read_with = async |module: &str| {
        set(world, http, "notes", "policy.merge", json!({ "merge": { "content": module } })).await;
        let is_run = async || {
            let reply = http.get(key).await.ok();
            reply["mergeError"]["reason"] != "MERGE_ERROR_REASON_UNAVAILABLE"
        };
        wait_until("the node has run the function", is_run).await;
        http.get(raw).await
    };
    let returning = |code: i32| {
        format!(
            r#"(module (memory (export "memory") 1)
                 (func (export "alloc") (param i32) (result i32) i32.const 1024)
                 (func (export "merge") (param i32 i32 i32 i32) (result i64) i64.const {code}))"#
        )
    };
    let declined = read_with(&returning(-1)).await.failed(409, "CONFLICT");
    assert_eq!(declined["details"]["merge_error"], "MERGE_ERROR_REASON_DECLINED");
    read_with(&returning(-2)).await.failed(404, "KEY_ABSENT");
    let merged = read_with(LONGEST).await;
    assert_eq!(merged.body, "the longest");

    let reply = http.get(key).await.ok();
    assert_eq!(items(&reply["versions"]).len(), 2);
    assert_eq!(reply["merged"]["value"]["data"], "the longest");
    let batch = http.post("/v1/kv/notes:batchGet", json!({ "keys": ["k"] })).await.ok();
    assert_eq!(batch["results"][0]["merged"], reply["merged"]);
    http.with("if-match", merged.header("etag")).put(key, merged.body).await.ok();
    assert_eq!(items(&http.get(key).await.ok()["versions"]).len(), 1);
}

async fn retention(world: &World, http: &Http) {
    world.create("tags", Rule::Set, held_by_all()).await;
    let limits = json!({ "maxTtl": "2h", "quota": { "bytes": 500 } });
    let policy = set(world, http, "tags", "policy.maxTtl,policy.quota", limits).await;
    assert_eq!((text(&policy["maxTtl"]), text(&policy["quota"]["bytes"])), ("7200s", "500"));

    let add = async |element: &str, ttl: &str| {
        let operation = json!({ "setAdd": { "elements": [element] }, "ttl": ttl });
        http.post("/v1/kv/tags/k:mutate", json!({ "operations": [operation] })).await
    };
    add("a", "1h").await.ok();
    let reply = http.get("/v1/kv/tags/k").await.ok();
    assert_eq!(items(&reply["versions"][0]["value"]["set"]["expireTimes"]).len(), 1);
    assert_eq!(
        add("b", "3h").await.failed(400, "TTL_NOT_ALLOWED")["details"]["max_ttl_ms"],
        "7200000"
    );

    let above_quota = add(&"c".repeat(600), "1h").await;
    assert_eq!(above_quota.failed(409, "QUOTA_EXCEEDED")["details"]["quota"], "bytes");
}
