//! Conditional requests, deletions with a context, and headers that change what a write means.

use serde_json::json;
use tombolo_proto::v1::Rule;
use tombolo_testing::Cluster;
use tombolo_testing::{
    US_AND_EU, at_level, wait_until,
    world::{World, held_by_all, with_home},
};

use super::Http;

const FAILED: &str = "CONDITION_FAILED";

/// Tries every form of a condition on an absent key under `lww`.
async fn obeys_conditions(http: &Http, key: &str) {
    let value = async || http.get(&format!("{key}?raw")).await.body;
    let if_match = |tags: &str| http.with("if-match", tags);
    let unless = |tags: &str| http.with("if-none-match", tags);

    let first = if_match(http.get(key).await.header("etag")).put(key, "1").await;
    let stale = first.header("etag");
    let once = if_match(stale).with("idempotency-key", "second");
    let second = once.put(key, "2").await;
    let current = second.header("etag");
    if_match(stale).put(key, "x").await.failed(412, FAILED);
    if_match(stale).send("DELETE", key, "").await.failed(412, FAILED);
    assert_eq!(once.put(key, "2").await.ok()["dot"], second.ok()["dot"]);
    for tags in [format!("W/{current}"), format!("{stale}, \"a,b\""), "\"\"".to_owned()] {
        if_match(&tags).put(key, "x").await.failed(412, FAILED);
    }
    for tags in ["*".to_owned(), format!("W/{current}"), format!("{stale}, {current}")] {
        unless(&tags).put(key, "x").await.failed(412, FAILED);
    }
    if_match(current).with("if-none-match", "*").put(key, "x").await.failed(412, FAILED);
    assert_eq!(value().await, "2");

    let list = if_match(&format!("\"other\", {stale},, {current}")).with("idempotency-key", "list");
    let third = list.put(key, "3").await.ok();
    unless(current).put(key, "4").await.ok();
    assert_eq!(list.put(key, "3").await.ok()["dot"], third["dot"]);
    assert_eq!(value().await, "4");

    let deleted = if_match("*").send("DELETE", key, "").await;
    let brief = if_match(deleted.header("etag")).put(&format!("{key}?ttl=200ms"), "x").await;
    wait_until("the value expires", async || http.get(key).await.status == 404).await;
    if_match(brief.header("etag")).put(key, "x").await.failed(412, FAILED);
    let absent = if_match(http.get(key).await.header("etag"));
    absent.put(key, "again").await.ok();
    absent.put(key, "x").await.failed(412, FAILED);
    http.send("DELETE", key, "").await.ok();
    if_match("*").put(key, "x").await.failed(412, FAILED);
    let create = unless("*");
    let racers = futures::future::join_all((0..8).map(|_| create.put(key, "5"))).await;
    let mut statuses: Vec<_> = racers.iter().map(|reply| reply.status).collect();
    statuses.sort_unstable();
    assert_eq!(statuses, [200, 412, 412, 412, 412, 412, 412, 412]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_home_evaluates_the_conditions_of_a_forwarded_write() {
    let mut world = World::start_with(&US_AND_EU, |_| {}).await;
    world.create("seats", Rule::Lww, with_home(held_by_all(), "us")).await;
    obeys_conditions(&Http::to(world.cluster.node("eu")), "/v1/kv/seats/k").await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conditions_need_no_finished_upgrade() {
    let cluster = Cluster::start_configured(&[("us", 1)], 1, |config| at_level(config, 5)).await;
    obeys_conditions(&Http::to(&cluster.nodes[0]), "/v1/kv/default/k").await;
    let keys = cluster.client("us").await.namespace("default");
    let old = keys.put("cart", "old").await.unwrap();
    let new = keys.put("cart", "new").await.unwrap();
    assert!(keys.delete("cart").context(&old.context).await.unwrap().conflict);
    assert_eq!(keys.get("cart").await.unwrap().value().unwrap(), "new");
    keys.delete("cart").context(&new.context).await.unwrap();
    assert_eq!(keys.get("cart").await.unwrap().value(), None);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_star_is_a_condition_under_every_rule() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let http = Http::to(&cluster.nodes[0]);
    for (rule, method, path, kind, body) in [
        ("siblings", "PUT", "k?ttl=1h", "text/plain", "v"),
        ("json", "PATCH", "k", "application/merge-patch+json", r#"{"a":1}"#),
        ("counter", "POST", "k:mutate", "application/json", r#"{"operations":[{"counterAdd":2}]}"#),
    ] {
        http.create_namespace(rule, rule).await;
        let (http, path) = (http.with("content-type", kind), format!("/v1/kv/{rule}/{path}"));
        let (present, absent) = (http.with("if-match", "*"), http.with("if-none-match", "*"));
        present.send(method, &path, body).await.failed(412, FAILED);
        absent.send(method, &path, body).await.ok();
        absent.send(method, &path, body).await.failed(412, FAILED);
        let reply = present.send(method, &path, body).await.ok();
        assert_eq!(reply["value"]["counter"].as_str(), (rule == "counter").then_some("4"));
    }
    assert!(http.get("/v1/kv/siblings/k").await.ok()["versions"][0]["expireTime"].is_string());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_tag_never_succeeds_under_any_rule() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let http = Http::to(&cluster.nodes[0]);
    for rule in ["siblings", "json"] {
        http.create_namespace(rule, rule).await;
        let key = &format!("/v1/kv/{rule}/k");
        let absent = http.with("if-match", http.get(key).await.header("etag"));
        absent.put(key, r#"{"a":1}"#).await.ok();
        let stale = http.with("if-match", http.get(key).await.header("etag"));
        let second = stale.put(key, r#"{"a":2}"#).await;
        for refused in [&absent, &stale] {
            refused.put(key, r#"{"a":1,"b":1}"#).await.failed(412, FAILED);
            refused.send("DELETE", key, "").await.failed(412, FAILED);
        }
        assert_eq!(http.get(&format!("{key}?raw")).await.body, r#"{"a":2}"#);
        let third = http.with("if-match", second.header("etag")).put(key, r#"{"a":3}"#).await;
        http.with("if-match", third.header("etag")).send("DELETE", key, "").await.ok();
        assert_eq!(http.get(key).await.status, 404);
    }
    http.create_namespace("tags", "set").await;
    let add = json!({ "operations": [{ "setAdd": { "elements": ["a"] } }] });
    http.post("/v1/kv/tags/k:mutate", add.clone()).await.ok();
    let tagged = http.with("if-match", http.get("/v1/kv/tags/k").await.header("etag"));
    tagged.post("/v1/kv/tags/k:mutate", add).await.failed(409, "TYPE_MISMATCH");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_refuses_the_headers_that_it_cannot_obey() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let (http, key) = (Http::to(&cluster.nodes[0]), "/v1/kv/default/k");
    let (first, date) = (http.put(key, "whole").await, "Sat, 29 Oct 1994 19:43:31 GMT");
    for (name, value) in [
        ("content-range", "bytes 0-0/5"),
        ("range", "bytes=0-0"),
        ("if-unmodified-since", date),
        ("if", "(<urn:lock>)"),
        ("content-digest", "sha-256=:AAAA:"),
        ("content-md5", "AAAA"),
        ("content-transfer-encoding", "base64"),
        ("transfer-encoding", "gzip, chunked"),
        ("x-http-method-override", "PATCH"),
    ] {
        let error = http.with(name, value).put(key, "x").await.failed(400, "REQUEST_INVALID");
        assert!(error["message"].to_string().contains(name), "{error}");
    }
    assert_eq!(http.get("/v1/kv/default/k?raw").await.body, "whole");
    // RFC 9110 lets the tag overrule the date.
    let both = http.with("if-match", first.header("etag")).with("if-unmodified-since", date);
    both.put(key, "new").await.ok();
    let error = http.with("idempotency-key", "once").post("/v1/tokens", json!({})).await.json();
    assert!(error["message"].to_string().contains("idempotency-key"), "{error}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deletion_with_a_context_spares_every_value_that_was_not_read() {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    world.cluster.wait_for_newest_level().await;
    let [us, eu] = ["us", "eu"].map(|region| world.client(region).namespace("default"));
    let old = us.put("{a}1", "old").await.unwrap();
    let new = us.put("{a}1", "new").await.unwrap();
    assert!(us.delete("{a}1").context(&old.context).await.unwrap().conflict);
    let both = us.commit().delete("{a}1").context(&old.context).put("{a}2", "v");
    assert!(both.await.unwrap().committed);
    assert_eq!(us.get("{a}1").await.unwrap().value().unwrap(), "new");
    assert_eq!(us.get("{a}2").await.unwrap().value().unwrap(), "v");
    for _ in 0..2 {
        assert!(!us.delete("{a}1").context(&new.context).ack_regions(1).await.unwrap().conflict);
        assert_eq!(eu.get("{a}1").await.unwrap().value(), None);
    }

    // The deletions are later than the puts of the other region. One has read an absent key.
    world.cut_off("eu");
    for key in ["{a}2", "{a}3"] {
        let read = us.get(key).await.unwrap();
        eu.put(key, "unseen").await.unwrap();
        us.delete(key).context(&read.context).await.unwrap();
    }
    us.put("{a}us", "done").await.unwrap();
    eu.put("{a}eu", "done").await.unwrap();
    world.heal();
    for (keys, last) in [(&us, "{a}eu"), (&eu, "{a}us")] {
        wait_until("the writes arrive", async || keys.get(last).await.unwrap().value().is_some())
            .await;
        for key in ["{a}2", "{a}3"] {
            assert_eq!(keys.get(key).await.unwrap().value().unwrap(), "unseen");
        }
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_error_about_one_write_of_a_commit_names_its_key() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let http = Http::to(&cluster.nodes[0]);
    http.create_namespace("sums", "counter").await;
    let add =
        |key: &str| json!({ "key": key, "mutate": { "operations": [{ "counterAdd": i64::MAX }] } });
    http.post("/v1/kv/sums:commit", json!({ "writes": [add("culprit")] })).await.ok();
    for bad in [add("culprit"), json!({ "key": "culprit", "put": { "data": "v" } })] {
        let error = http.post("/v1/kv/sums:commit", json!({ "writes": [add("a"), bad] })).await;
        assert!(error.json()["message"].to_string().contains("culprit"), "{error:?}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_command_line_writes_only_if_the_key_is_unchanged() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let http = Http::to(&cluster.nodes[0]);
    http.create_namespace("people", "json").await;
    for (namespace, write, status) in [
        ("default", "put k 3 --ttl 1h", 200),
        ("people", "patch k 3", 200),
        ("default", "delete k", 404),
    ] {
        let key = format!("/v1/kv/{namespace}/k");
        let (stale, current) = (http.put(&key, "1").await, http.put(&key, "2").await);
        for (read, code) in [(stale, 4), (current, 0)] {
            let context = read.header("etag").trim_matches('"');
            let line = format!("{write} -n {namespace} --if-unchanged {context}");
            let outcome = cluster.command("us", &line).await;
            assert_eq!(outcome.code, Some(code), "{line}: {outcome:?}");
        }
        let after = http.get(&format!("{key}?raw")).await;
        assert!(after.status == status && (status == 404 || after.body == "3"), "{after:?}");
    }
    cluster.stop().await;
}
