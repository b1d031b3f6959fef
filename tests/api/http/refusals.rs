//! Malformed and oversized requests, and those of other sites.

use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tombolo_testing::{Cluster, TIMEOUT};

use super::{Http, encoded, text};

/// Sends a request as it is, and returns everything until the node closes the connection.
async fn exchange(http: &Http, line: &str, rest: &str, closes: bool) -> String {
    let request =
        format!("{line} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n{rest}");
    let mut connection = TcpStream::connect(&http.address).await.unwrap();
    connection.write_all(request.as_bytes()).await.unwrap();
    if closes {
        connection.shutdown().await.unwrap();
    }
    let mut response = String::new();
    tokio::time::timeout(TIMEOUT, connection.read_to_string(&mut response)).await.unwrap().ok();
    response
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_requests_get_a_reason_and_change_nothing() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let http = Http::to(&cluster.nodes[0]);
    let stalled = http.clone();
    let stalled = tokio::spawn(async move {
        exchange(&stalled, "PUT /v1/kv/default/k", "Content-Length: 10\r\n\r\nhalf", false).await
    });

    const KEY: &str = "/v1/kv/default/k";
    const COMMIT: &str = "/v1/kv/default:commit";
    let deep = format!(r#"{{"writes":[{{"put":{}"#, r#"{"map":{"fields":[{"value":"#.repeat(5_000));
    let (brackets, wide) =
        ("[".repeat(100_000), format!(r#"{{"keys":[{}""]}}"#, r#""","#.repeat(1 << 18)));
    let refused = http.send("POST", "/v1/kv/default:batchGet", wide).await;
    let message = String::from_utf8_lossy(&refused.body);
    assert!(message.contains("more than 32768 list entries"), "{message}");
    refused.failed(400, "BATCH_TOO_LARGE");
    let long_name = format!("{KEY}?{}", "valueOf.".repeat(5_000));
    for (method, path, body, cause) in [
        ("POST", COMMIT, "{", "not JSON"),
        ("POST", COMMIT, r#"{"writes":[{"key":"\ud800"}]}"#, "not JSON"),
        ("POST", COMMIT, &brackets, "expected a JSON object"),
        ("POST", COMMIT, &deep, "nested more than 32 deep"),
        ("POST", COMMIT, r#"{"writes":[{"key":"k","value":"v"}]}"#, "`writes[0].value`"),
        ("POST", COMMIT, r#"{"namespace":"other"}"#, "two different values"),
        ("POST", "/v1/shards/0:export", r#"{"shard":1}"#, "two different values"),
        ("POST", "/v1/nodes/one:drain", "{}", "`nodeId`"),
        ("POST", "/v1/kv:multiplex", "{", "not JSON"),
        ("POST", "/v1/users", "[]", "expected a JSON object"),
        ("PUT", "/v1/kv/default/k?ttl=soon", "v", "`ttl`"),
        ("PUT", "/v1/kv/default/k?tll=1h", "v", "`tll`"),
        ("PUT", "/v1/kv/default/k?key=other", "v", "two different values"),
        ("PUT", "/v1/kv/default/k?value.counter=1", "v", "cannot be combined"),
        ("PUT", "/v1/kv/default/k?timeout=0s", "v", "`timeout`"),
        ("PUT", "/v1/kv/default/50%", "v", "%25"),
        ("PUT", "/v1/kv/default/=!", "v", "base64"),
        ("PUT", "/v1/kv/%FF/k", "v", "not UTF-8"),
        ("DELETE", KEY, r#"{"context":"AA"}"#, "has no body"),
        ("GET", "/v1/kv/default/k?consistency=strong", "", "linearizable"),
        ("GET", "/v1/kv/default/k?raw=yes", "", "`raw`"),
        ("GET", &long_name, "", "nested"),
        ("GET", "/v1/kv/default?limit=-1", "", "`limit`"),
        ("GET", "/v1/conflicts/default?since=never", "", "2h"),
    ] {
        let error = http.send(method, path, body.to_owned()).await.failed(400, "REQUEST_INVALID");
        let message = text(&error["message"]);
        assert!(message.contains(cause) && message.len() < 500, "{path}: {message}");
    }

    // No write ignores a condition.
    for (name, value) in [
        ("if-match", "*, \"AA\""),
        ("if-match", ""),
        ("if-match", "\"AA\" \"AQ\""),
        ("if-none-match", "\"AA"),
        ("tombolo-session", "<script>"),
        ("idempotency-key", ""),
    ] {
        http.with(name, value).put(KEY, "v").await.failed(400, "REQUEST_INVALID");
    }
    http.with("if-match", "\"AAAA\"").put(KEY, "v").await.failed(412, "CONDITION_FAILED");
    http.with("if-none-match", "*").post(COMMIT, json!({})).await.failed(400, "REQUEST_INVALID");
    let conditional = http.with("if-match", "\"AAAA\"").post(COMMIT, json!({})).await;
    conditional.failed(400, "REQUEST_INVALID");
    http.with("content-encoding", "gzip").put(KEY, "v").await.failed(415, "CONTENT_TYPE_INVALID");

    http.put("/v1/kv/default/", "v").await.failed(400, "KEY_EMPTY");
    let error =
        http.put(&format!("{KEY}{}", "k".repeat(4096)), "v").await.failed(400, "KEY_TOO_LONG");
    assert_eq!(error["details"], json!({ "max_bytes": "4096", "retry": "never" }));
    http.put(KEY, vec![0; (1 << 20) + 1]).await.failed(413, "VALUE_TOO_LARGE");
    for line in
        [format!("PUT {KEY}"), format!("POST {COMMIT}"), "POST /v1/shards/0:import".to_owned()]
    {
        let response = exchange(&http, &line, "Content-Length: 1000000000\r\n\r\n", false).await;
        assert!(
            response.starts_with("HTTP/1.1 413") && response.contains("MESSAGE_TOO_LARGE"),
            "{response}"
        );
    }
    for cut in ["Content-Length: 10\r\n\r\nhalf", "Transfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n"]
    {
        assert!(!exchange(&http, &format!("PUT {KEY}"), cut, true).await.contains("200 OK"));
    }

    http.get("/v1/nothing").await.failed(404, "ROUTE_NOT_FOUND");
    let wrong_method = http.post(KEY, json!({})).await;
    wrong_method.failed(405, "METHOD_NOT_ALLOWED");
    assert_eq!(wrong_method.header("allow"), "GET, PUT, PATCH, DELETE");

    let hostile = encoded("\r\nX-Forged: \"<script>\u{1b}");
    for path in [
        format!("/v1/kv/{hostile}/k"),
        format!("/v1/regions/{hostile}"),
        format!("{KEY}?{hostile}"),
    ] {
        let reply = http.get(&path).await;
        assert!((400..500).contains(&reply.status) && reply.json()["message"].is_string());
        assert!(!format!("{:?}", reply.headers).to_lowercase().contains("forged"), "{reply:?}");
        assert!(!reply.body.contains(&0x1b) && reply.header("x-content-type-options") == "nosniff");
    }

    let response = stalled.await.unwrap();
    assert!(
        response.starts_with("HTTP/1.1 408") && response.contains("BODY_TOO_SLOW"),
        "{response}"
    );
    assert_eq!(http.get("/v1/kv/default").await.ok()["results"], json!([]));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_of_other_sites_are_refused() {
    let cluster = Cluster::start_configured(&[("us", 1)], 1, |config| {
        config.api.http_hosts = vec!["db.test".to_owned()];
    })
    .await;
    let http = Http::to(&cluster.nodes[0]);
    // These names are only text in headers: every request goes to the node's address.
    for path in ["/v1/cluster", "/v1/openapi.json", "/console/", "/metrics", "/admin/log-filter"] {
        for refused in [http.with("host", "other.test:7104"), http.without("host")] {
            refused.get(path).await.failed(403, "HOST_REFUSED");
        }
        for host in ["localhost:7104", "db.test"] {
            let own = http.with("host", host).with("origin", format!("http://{host}"));
            assert_eq!(own.get(path).await.status, 200);
        }
    }
    for page in [http.with("host", "other.test"), http.with("origin", "http://other.test")] {
        assert_eq!(page.put("/admin/log-filter", "debug").await.status, 403);
        assert_eq!(page.get("/metrics").await.status, 403);
        assert_eq!(page.get("/livez").await.status, 200);
        let probe = page.with("accept", "application/json").get("/readyz?verbose").await;
        assert_eq!((probe.status, &*probe.body), (200, &b"ready\n"[..]));
    }
    assert!(String::from_utf8_lossy(&http.get("/readyz?verbose").await.body).contains("[+]"));
    assert!(
        String::from_utf8_lossy(&http.get("/admin/log-filter").await.body)
            .contains("as configured")
    );
    for origin in
        ["http://other.test", "null", "http://localhost:7105", "http://localhost:7104.other.test"]
    {
        let page = http.with("host", "localhost:7104").with("origin", origin);
        for method in ["GET", "PUT", "OPTIONS"] {
            let reply = page.send(method, "/v1/kv/default/k", "").await;
            reply.failed(403, "ORIGIN_REFUSED");
            assert!(!reply.headers.contains_key("access-control-allow-origin"));
        }
    }
    // Behind a proxy that replaces `Host`. An empty text stands for no `Sec-Fetch-Site`.
    for (origin, site, has_header, status) in [
        ("https://db.test", "same-origin", false, 200),
        ("http://localhost:8080", "same-origin", false, 200),
        ("http://db.test:8080", "", true, 200),
        ("http://db.test:8080", "", false, 403),
        ("http://localhost:8080", "same-site", true, 403),
        ("https://db.test", "cross-site", true, 403),
        ("https://other.test", "same-origin", true, 403),
        ("http://other.test", "", true, 403),
        ("null", "same-origin", true, 403),
    ] {
        let mut page = http.with("origin", origin);
        page.headers.extend((!site.is_empty()).then(|| ("sec-fetch-site", site.to_owned())));
        page.headers.extend(has_header.then(|| ("tombolo-same-origin", "1".to_owned())));
        assert_eq!(page.put("/v1/kv/default/proxied", "").await.status, status, "{origin} {site}");
    }
    // What a form can send without asking first.
    let commit = json!({ "writes": [{ "key": "k", "put": { "data": "v" } }] });
    let forms = ["text/plain", "text/plain; application/json", "application/x-www-form-urlencoded"];
    for form in forms
        .map(|kind| http.with("content-type", kind))
        .into_iter()
        .chain([http.without("content-type")])
    {
        form.post("/v1/kv/default:commit", commit.clone())
            .await
            .failed(415, "CONTENT_TYPE_INVALID");
    }
    http.get("/v1/kv/default/k").await.failed(404, "KEY_ABSENT");
    http.with("content-type", "Application/JSON; charset=utf-8")
        .post("/v1/kv/default:commit", commit)
        .await
        .ok();
    cluster.stop().await;
}
