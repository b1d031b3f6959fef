//! Keys, values, contexts, sessions and request ids over HTTP.

use serde_json::{Value, json};
use tombolo_testing::{Cluster, US_AND_EU, wait_until};

use super::{Http, encoded, items, text};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_and_values_of_any_bytes_arrive_unchanged() {
    let cluster = Cluster::start(&[("us", 1)], 2).await;
    let (http, client) = (Http::to(&cluster.nodes[0]), cluster.client("us").await);
    let keys = client.namespace("default");

    // As `curl -X PUT -d world` sends it.
    let form = http.with("content-type", "application/x-www-form-urlencoded");
    let put = form.put("/v1/kv/default/hello", "world").await.ok();
    let get = http.get("/v1/kv/default/hello").await;
    let version = json!({
        "dot": put["dot"], "value": { "data": "world" }, "originRegion": "us",
        "writeTime": put["writeTime"], "hybridTime": put["hybridTime"],
    });
    assert_eq!(get.ok()["versions"], json!([version]));
    assert_eq!(get.header("etag"), get.ok()["context"].to_string());
    assert_eq!(get.header("tombolo-session"), text(&get.ok()["sessionToken"]));
    let head = http.send("HEAD", "/v1/kv/default/hello?raw", "").await;
    assert_eq!((head.status, head.header("content-length"), head.body.len()), (200, "5", 0));

    let long = vec![0xfe; 4096];
    let spellings: [(&str, &[u8]); 10] = [
        ("a/b//c/", b"a/b//c/"),
        ("user:7:mutate", b"user:7:mutate"),
        ("a%2Fb%3F%23%25+%20", b"a/b?#%+ "),
        ("%C3%A9", "é".as_bytes()),
        ("%FF%00", b"\xff\0"),
        ("=Li4", b".."),
        ("=_-8", b"\xff\xef"),
        ("%3DLi4", b"=Li4"),
        ("x%0D%0ASet-Cookie:%20%3Cscript%3E", b"x\r\nSet-Cookie: <script>"),
        (&encoded(&long), &long),
    ];
    for (spelling, key) in spellings {
        let path = format!("/v1/kv/default/{spelling}");
        http.put(&path, key.to_vec()).await.ok();
        assert_eq!(keys.get(key.to_vec()).await.unwrap().versions[0].value, key, "{spelling}");
        let raw = http.get(&format!("{path}?raw")).await;
        assert_eq!((&*raw.body, raw.header("content-type")), (key, "application/octet-stream"));
        assert_eq!(raw.header("x-content-type-options"), "nosniff");
        assert!(!raw.headers.contains_key("set-cookie"));
    }
    for query in ["prefix=%FF%00", "prefixBase64=_wA"] {
        let found = &http.get(&format!("/v1/kv/default?{query}")).await.ok()["results"][0];
        assert_eq!(found["keyBase64"], "/wA=");
        assert_eq!(found["versions"][0]["value"], json!({ "dataBase64": "/wA=" }));
    }
    let batch = http.post("/v1/kv/default:batchGet", json!({ "keys": ["..", "none"] })).await.ok();
    assert_eq!(batch["results"][0]["versions"][0]["value"]["data"], "..");
    assert_eq!(batch["results"][1]["versions"], json!([]));

    http.put("/v1/kv/default/empty?ttl=1h", "").await.ok();
    let version = &http.get("/v1/kv/default/empty?consistency=stale:5s").await.ok()["versions"][0];
    assert_eq!(version["value"], json!({ "data": "" }));
    assert!(text(&version["expireTime"]) > text(&version["writeTime"]));

    http.send("DELETE", "/v1/kv/default/hello", "").await.ok();
    let absent = http.get("/v1/kv/default/hello?raw").await;
    assert_eq!(
        absent.header("etag").replacen("absent:", "", 1),
        absent.failed(404, "KEY_ABSENT")["details"]["context"].to_string()
    );
    http.get("/v1/kv/nothing/hello").await.failed(404, "NAMESPACE_NOT_FOUND");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_has_pages_or_is_a_stream() {
    let cluster = Cluster::start(&[("us", 1)], 2).await;
    let http = Http::to(&cluster.nodes[0]);
    let names: Vec<String> = (0..600).map(|number| format!("{{k}}{number:03}")).collect();
    for names in names.chunks(100) {
        let writes: Vec<_> =
            names.iter().map(|key| json!({ "key": key, "put": { "data": "v" } })).collect();
        let commit = http.post("/v1/kv/default:commit", json!({ "writes": writes })).await;
        assert_eq!(commit.ok()["committed"], true);
    }
    for number in 0..6 {
        http.put(&format!("/v1/kv/default/large{number}"), vec![b'x'; 1 << 20]).await.ok();
    }
    let keys_of = |page: &Value| -> Vec<String> {
        items(&page["results"]).iter().map(|it| text(&it["key"]).to_owned()).collect()
    };
    let pages = async |query: &str| {
        let (mut pages, mut token) = (Vec::new(), String::new());
        for _ in 0..10 {
            let page = http
                .get(&format!("/v1/kv/default?{query}&pageToken={}", encoded(&token)))
                .await
                .ok();
            pages.push(keys_of(&page));
            token = text(&page["pageToken"]).to_owned();
            if token.is_empty() {
                break;
            }
        }
        pages
    };
    let lengths = |pages: &[Vec<String>]| pages.iter().map(Vec::len).collect::<Vec<_>>();

    let by_default = pages("prefix=%7B").await;
    assert_eq!((by_default[0].len(), by_default.concat()), (100, names.clone()));
    // The service sends these in two messages.
    assert_eq!(lengths(&pages("prefix=%7B&limit=1000").await), [600]);
    assert_eq!(lengths(&pages("prefix=large").await), [4, 2]);
    let stream =
        http.with("accept", "application/x-ndjson").get("/v1/kv/default?prefix=%7B&keysOnly").await;
    assert_eq!(stream.lines().iter().flat_map(keys_of).collect::<Vec<_>>(), names);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn contexts_and_request_ids_work_on_every_node() {
    let cluster = Cluster::start(&[("us", 3)], 1).await;
    let nodes: Vec<_> = cluster.nodes.iter().map(Http::to).collect();
    let http = &nodes[0];
    for (name, rule) in [("notes", "siblings"), ("visits", "RULE_COUNTER"), ("tags", "set")] {
        http.create_namespace(name, rule).await;
    }
    for node in &nodes {
        let is_known = async || node.get("/v1/namespaces/tags").await.status == 200;
        wait_until("the node has the namespaces", is_known).await;
    }

    let add = json!({ "operations": [{ "counterAdd": "5" }] });
    for node in &nodes {
        let once = node.with("idempotency-key", "0b0e5f0c-order-7");
        assert_eq!(
            once.post("/v1/kv/visits/a:b:mutate", add.clone()).await.ok()["value"]["counter"],
            "5"
        );
    }
    http.post("/v1/kv/visits/a:b:mutate", add.clone()).await.ok();
    assert_eq!(http.get("/v1/kv/visits/a:b?raw").await.body, "10");
    let other = json!({ "operations": [{ "counterAdd": "6" }] });
    let reused = http.with("idempotency-key", "0b0e5f0c-order-7");
    reused.post("/v1/kv/visits/a:b:mutate", other).await.failed(400, "REQUEST_ID_INVALID");
    http.post(
        "/v1/kv/tags/k:mutate",
        json!({ "operations": [{ "setAdd": { "elements": ["a"] } }] }),
    )
    .await
    .ok();
    assert_eq!(http.get("/v1/kv/tags/k?raw").await.body, "{\"set\":{\"elements\":[\"a\"]}}\n");
    http.put("/v1/kv/visits/k", "v").await.failed(409, "TYPE_MISMATCH");

    // Writes with the same context are concurrent.
    let first = http.put("/v1/kv/notes/k", "first").await;
    for (node, value) in nodes.iter().zip(["a", "b", "c"]) {
        let context = first.header("etag").trim_matches('"');
        node.put(&format!("/v1/kv/notes/k?context={context}"), value).await.ok();
    }
    let all = http.get("/v1/kv/notes/k").await;
    assert_eq!(items(&all.ok()["versions"]).len(), 3);
    http.get("/v1/kv/notes/k?raw").await.failed(409, "CONFLICT");
    assert_eq!(http.get("/v1/open-conflicts/notes").await.ok()["conflicts"][0]["key"], "k");
    let resolve = async |tag: &str| {
        let choice = json!({ "value": { "data": "abc" } });
        http.with("if-match", tag).post("/v1/open-conflicts/notes/k:resolve", choice).await
    };
    resolve(first.header("etag")).await.failed(409, "CONFLICT_MOVED");
    resolve(&format!("W/{}", all.header("etag"))).await.ok();
    assert_eq!(http.get("/v1/kv/notes/k?raw").await.body, "abc");

    let swap = json!({
        "checks": [{ "key": "k", "contextCurrent": all.ok()["context"] }],
        "writes": [{ "key": "k", "delete": {} }],
    });
    assert_eq!(http.post("/v1/kv/notes:commit", swap).await.ok()["committed"], false);

    let calls = json!({ "calls": [{ "id": 7, "get": { "namespace": "notes", "key": "k" } }] });
    let reply = &http.post("/v1/kv:multiplex", calls).await.lines()[0]["replies"][0];
    assert_eq!(
        (text(&reply["id"]), text(&reply["get"]["versions"][0]["value"]["data"])),
        ("7", "abc")
    );

    let hold = json!({ "namespace": { "hold": "1h" }, "updateMask": "hold" });
    let changed = http.send("PATCH", "/v1/namespaces/notes", hold.to_string()).await.ok();
    assert_eq!(changed["namespace"]["hold"], "3600s");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_an_error_has_the_id_with_which_the_write_takes_effect_once() {
    let mut cluster = Cluster::start(&[("us", 2)], 1).await;
    Http::to(&cluster.nodes[0]).create_namespace("visits", "counter").await;
    let leader = Http::to(&cluster.nodes[0]).get("/v1/shards").await.ok()["shards"][0]["leaderNodeId"]
        == "2";
    let (leader, other) = (usize::from(leader), usize::from(!leader));
    let http = Http::to(&cluster.nodes[leader]);
    cluster.nodes[other].stop().await;

    let add = json!({ "operations": [{ "counterAdd": 1 }] });
    let failed = http.post("/v1/kv/visits/k:mutate?timeout=300ms", add.clone()).await;
    let details = &failed.json()["details"];
    assert!(
        failed.status == 504 || failed.status == 503 && failed.headers.contains_key("retry-after")
    );
    // The node may already have known that it has no quorum.
    let repeat = match details["outcome"] == "unknown" {
        true => http.with("idempotency-key", text(&details["request_id"])),
        false => http.with("idempotency-key", "new"),
    };
    cluster.nodes[other].start().await;
    let is_done = async || repeat.post("/v1/kv/visits/k:mutate", add.clone()).await.status == 200;
    wait_until("the write succeeds", is_done).await;
    assert_eq!(http.get("/v1/kv/visits/k?raw&timeout=1m").await.body, "1");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_conflict_of_two_regions_is_listed_and_restored() {
    let cluster = Cluster::start(&US_AND_EU, 1).await;
    let (us, eu) = (Http::to(&cluster.nodes[0]), Http::to(&cluster.nodes[1]));
    for (http, peer) in [(&us, "eu"), (&eu, "us")] {
        http.send("POST", &format!("/v1/links/{peer}:pause"), "").await.ok();
        let is_paused = async || {
            let reply = http.get("/v1/links").await.ok();
            let links = items(&reply["links"]);
            !links.is_empty() && links.iter().all(|it| it["phase"] == "LINK_PHASE_PAUSED")
        };
        wait_until("the link is paused", is_paused).await;
    }
    let written = us.put("/v1/kv/default/k", "from us").await;
    eu.put("/v1/kv/default/k", "from eu").await.ok();

    let session = eu.with("tombolo-session", written.header("tombolo-session"));
    let behind = session.get("/v1/kv/default/k?consistency=causal&timeout=200ms").await;
    behind.failed(409, "SESSION_NOT_CAUGHT_UP");
    let pending = us.put("/v1/kv/default/other?ackRegions=1&timeout=1s", "v").await;
    let error = pending.json();
    assert!(pending.status == 504 && error["details"]["request_id"].is_string(), "{error}");

    us.post("/v1/links/eu:resume", json!({})).await.ok();
    eu.post("/v1/links/us:resume", json!({})).await.ok();
    session.get("/v1/kv/default/k?consistency=causal&timeout=1m").await.ok();
    let list = async |query: &str| {
        us.get(&format!("/v1/conflicts/default?{query}")).await.ok()["conflicts"].clone()
    };
    wait_until("the ledger has it", async || list("since=1h").await != json!([])).await;
    assert_eq!(list("since=2999-01-01").await, json!([]));
    let path = format!("/v1/conflicts/default/{}", text(&list("").await[0]["id"]));
    let history = us.get("/v1/history/default/k").await.ok();
    assert!(items(&history["writes"]).iter().any(|it| it["state"] == "HISTORY_STATE_LOST"));
    let reviewed = us.post(&format!("{path}:review"), json!({})).await.ok();
    assert!(reviewed["conflict"]["review"].is_object(), "{reviewed}");
    us.get("/v1/overview?includeNodes&includeHistory").await.ok();
    let shown = us.get(&path).await;
    us.with("if-match", shown.header("etag"))
        .post(&format!("{path}:restore"), json!({}))
        .await
        .ok();
    let loser = shown.ok()["conflict"]["loser"]["value"]["data"].clone();
    assert_eq!(us.get("/v1/kv/default/k?raw").await.body, text(&loser));
    cluster.stop().await;
}
