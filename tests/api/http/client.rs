//! An HTTP client for tests.

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{HeaderMap, Request, Response, body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tombolo_net::ChannelSecurity;
use tombolo_testing::{TIMEOUT, TestNode};

/// Sends requests to one node, each on a connection of its own.
#[derive(Clone)]
pub(crate) struct Http {
    pub(crate) address: String,
    pub(crate) security: ChannelSecurity,
    pub(crate) headers: Vec<(&'static str, String)>,
}

impl Http {
    pub(crate) fn to(node: &TestNode) -> Self {
        let address = node.config.listen.http.clone();
        let headers =
            vec![("host", address.clone()), ("content-type", "application/json".to_owned())];
        Self { address, security: ChannelSecurity::default(), headers }
    }

    /// The same, with a header added or replaced.
    pub(crate) fn with(&self, name: &'static str, value: impl Into<String>) -> Self {
        let mut changed = self.without(name);
        changed.headers.push((name, value.into()));
        changed
    }

    pub(crate) fn without(&self, name: &str) -> Self {
        let mut changed = self.clone();
        changed.headers.retain(|(existing, _)| *existing != name);
        changed
    }

    /// Waits until the response begins.
    pub(crate) async fn open(
        &self,
        method: &str,
        path: &str,
        body: impl Into<Bytes>,
    ) -> Response<Incoming> {
        let mut request = Request::builder().method(method).uri(path);
        for (name, value) in &self.headers {
            request = request.header(*name, value);
        }
        let connection = self.security.connect_http(&self.address).await.unwrap();
        let (mut sender, connection) = http1::handshake(TokioIo::new(connection)).await.unwrap();
        tokio::spawn(connection);
        let response = sender.send_request(request.body(Full::new(body.into())).unwrap());
        tokio::time::timeout(TIMEOUT, response).await.unwrap().unwrap()
    }

    pub(crate) async fn send(&self, method: &str, path: &str, body: impl Into<Bytes>) -> Reply {
        Reply::read(self.open(method, path, body).await).await
    }

    pub(crate) async fn get(&self, path: &str) -> Reply {
        self.send("GET", path, "").await
    }

    pub(crate) async fn put(&self, path: &str, value: impl Into<Bytes>) -> Reply {
        self.send("PUT", path, value).await
    }

    pub(crate) async fn post(&self, path: &str, body: Value) -> Reply {
        self.send("POST", path, body.to_string()).await
    }

    pub(crate) async fn create_namespace(&self, name: &str, rule: &str) {
        self.post("/v1/namespaces", json!({ "namespace": { "name": name, "rule": rule } }))
            .await
            .ok();
    }
}

#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl Reply {
    pub(crate) async fn read(response: Response<Incoming>) -> Self {
        let (head, body) = response.into_parts();
        let body = tokio::time::timeout(TIMEOUT, body.collect()).await.unwrap().unwrap().to_bytes();
        Self { status: head.status.as_u16(), headers: head.headers, body }
    }

    #[track_caller]
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers.get(name).unwrap_or_else(|| panic!("no {name}: {self:?}")).to_str().unwrap()
    }

    #[track_caller]
    pub(crate) fn json(&self) -> Value {
        assert_eq!(self.header("content-type"), "application/json", "{self:?}");
        serde_json::from_slice(&self.body).unwrap()
    }

    #[track_caller]
    pub(crate) fn ok(&self) -> Value {
        assert_eq!(self.status, 200, "{self:?}");
        self.json()
    }

    /// The error object, which must have this reason.
    #[track_caller]
    pub(crate) fn failed(&self, status: u16, reason: &str) -> Value {
        let error = self.json();
        assert_eq!((self.status, error["reason"].as_str()), (status, Some(reason)), "{error}");
        error
    }

    /// The messages of a stream that has ended.
    #[track_caller]
    pub(crate) fn lines(&self) -> Vec<Value> {
        assert_eq!(self.header("content-type"), "application/x-ndjson", "{self:?}");
        let lines = std::str::from_utf8(&self.body).unwrap().lines();
        lines.map(|line| serde_json::from_str(line).unwrap()).collect()
    }
}

/// Percent-encodes every byte.
pub(crate) fn encoded(bytes: impl AsRef<[u8]>) -> String {
    bytes.as_ref().iter().map(|byte| format!("%{byte:02X}")).collect()
}

#[track_caller]
pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("not a string: {value}"))
}

#[track_caller]
pub(crate) fn items(value: &Value) -> &[Value] {
    value.as_array().unwrap_or_else(|| panic!("not a list: {value}"))
}
