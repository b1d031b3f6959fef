//! Watches as lines and as server-sent events.

use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use serde_json::Value;
use tombolo_testing::{Cluster, TIMEOUT, metric, wait_until};

use super::{Http, encoded, items, text};

/// A response that is read part by part.
pub(super) struct Stream {
    body: Incoming,
    separator: &'static str,
    buffer: Vec<u8>,
}

impl Stream {
    pub(super) async fn open(http: &Http, path: &str) -> Self {
        let response = http.open("GET", path, "").await;
        assert_eq!(response.status(), 200);
        let separator = match response.headers()["content-type"].to_str().unwrap() {
            "text/event-stream" => "\n\n",
            "application/x-ndjson" => "\n",
            other => panic!("{other}"),
        };
        Self { body: response.into_body(), separator, buffer: Vec::new() }
    }

    /// The next line or event. `None` after a proper end.
    async fn next(&mut self) -> Option<String> {
        loop {
            if let Some(end) = memchr::memmem::find(&self.buffer, self.separator.as_bytes()) {
                let part: Vec<u8> = self.buffer.drain(..end + self.separator.len()).collect();
                return Some(String::from_utf8(part).unwrap().trim_end().to_owned());
            }
            let frame = tokio::time::timeout(TIMEOUT, self.body.frame()).await.unwrap()?;
            self.buffer.extend(frame.unwrap().into_data().unwrap());
        }
    }

    /// The next line or event with this text.
    pub(super) async fn find(&mut self, wanted: &str) -> String {
        for _ in 0..20 {
            let part =
                self.next().await.unwrap_or_else(|| panic!("the stream ended before {wanted}"));
            if part.contains(wanted) {
                return part;
            }
        }
        panic!("the stream has no {wanted}");
    }

    /// The last line or event, which must be an error with this reason.
    pub(super) async fn ends_with(mut self, reason: &str) -> String {
        let last = self.find("{\"error\":").await;
        assert!(last.contains(&format!("\"reason\":\"{reason}\"")), "{last}");
        assert_eq!(self.next().await, None);
        last
    }
}

/// The first change of a message.
fn change(json: &str) -> Value {
    let message: Value = serde_json::from_str(json).unwrap();
    items(&message["events"]).iter().find_map(|event| event.get("change")).unwrap().clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_resumes_in_both_forms_and_ends_with_a_drain() {
    let mut cluster = Cluster::start(&[("us", 1)], 1).await;
    let http = Http::to(&cluster.nodes[0]);
    let browser = http.with("accept", "text/event-stream");
    http.get("/v1/watch/nothing").await.failed(404, "NAMESPACE_NOT_FOUND");
    browser
        .with("last-event-id", "AAAA")
        .get("/v1/watch/default")
        .await
        .failed(400, "RESUME_TOKEN_INVALID");

    let path = "/v1/watch/default?prefix=a&snapshot";
    let (mut lines, mut events) =
        (Stream::open(&http, path).await, Stream::open(&browser, path).await);
    lines.find("snapshotDone").await;
    events.find("snapshotDone").await;
    let forged = "\n\nevent: failure\r\nid: forged\ndata: {}\n\n";
    http.put("/v1/kv/default/b", "not watched").await.ok();
    http.put("/v1/kv/default/a1", forged).await.ok();
    let (line, event) = (lines.find("\"change\"").await, events.find("\"change\"").await);
    let (id, data) = event.strip_prefix("id: ").unwrap().split_once("\ndata: ").unwrap();
    assert!(!data.contains(['\r', '\n']));
    for json in [&line, data] {
        assert_eq!(change(json)["version"]["value"]["data"], forged);
    }

    // Closing the connection ends the watch.
    let watchers = async || metric(&cluster.nodes[0], "tombolo_watchers").await;
    assert_eq!(watchers().await, 2.0);
    drop((lines, events));
    wait_until("the watchers are gone", async || watchers().await == 0.0).await;

    http.put("/v1/kv/default/a2", "missed").await.ok();
    let token = encoded(text(&serde_json::from_str::<Value>(&line).unwrap()["resumeToken"]));
    let mut lines =
        Stream::open(&http, &format!("/v1/watch/default?prefix=a&resumeToken={token}")).await;
    let mut events = Stream::open(&browser.with("last-event-id", id), path).await;
    assert_eq!(change(&lines.find("\"change\"").await)["key"], "a2");
    assert_eq!(
        change(events.find("\"change\"").await.split_once("data: ").unwrap().1)["key"],
        "a2"
    );

    cluster.nodes[0].stop().await;
    lines.ends_with("DRAINING").await;
    assert!(events.ends_with("DRAINING").await.starts_with("event: failure\ndata: "));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn multiplex_refuses_headers_that_belong_to_one_call() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let http = Http::to(&cluster.nodes[0]);
    let put = serde_json::json!({ "namespace": "default", "key": "k", "value": { "data": "v" } });
    let calls = serde_json::json!({ "calls": [{ "id": 1, "put": put }] });
    for (header, field) in [("idempotency-key", "requestId"), ("tombolo-session", "sessionToken")] {
        let reply = http.with(header, "AAAA").post("/v1/kv:multiplex", calls.clone()).await;
        assert!(text(&reply.failed(400, "REQUEST_INVALID")["message"]).contains(field));
    }
    http.get("/v1/kv/default/k").await.failed(404, "KEY_ABSENT");
    cluster.stop().await;
}
