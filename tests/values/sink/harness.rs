//! A webhook that records events, and processes of sinks.

use std::{
    collections::{BTreeMap, VecDeque},
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard},
};

use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use axum::{
    Router,
    body::Bytes,
    extract::{DefaultBodyLimit, State},
    http::{HeaderMap, StatusCode},
    routing::post,
};
use rustix::process::Signal;
use serde_json::Value;
use tokio::{net::TcpListener, task::JoinSet};
use tombolo_client::{
    Client,
    proto::{KeepChangesRequest, Rule, WatchRequest},
};
use tombolo_json::unbase64;
use tombolo_testing::{tombolo, wait_for_namespace, wait_until};

/// In the path of the webhook's URL.
pub(crate) const SECRET: &str = "hunter2";

#[derive(Default)]
pub(crate) struct Inbox {
    /// The events of requests that were answered with 200.
    pub(crate) events: Vec<Value>,
    /// The statuses of the next answers; 200 after them.
    pub(crate) answers: VecDeque<u16>,
    /// Longer requests are answered with 413.
    pub(crate) bytes_max: Option<usize>,
    /// After this number of events, requests are recorded, but answered with 503.
    pub(crate) unconfirmed_after: Option<usize>,
    /// Requests with more events get no answer.
    pub(crate) hangs_above: Option<usize>,
    /// The answer to requests that contain the word `poison`.
    pub(crate) poison: Option<u16>,
    pub(crate) requests: usize,
    pub(crate) headers: HeaderMap,
}

pub(crate) struct Webhook {
    pub(crate) url: String,
    inbox: Arc<Mutex<Inbox>>,
    _server: JoinSet<()>,
}

async fn receive(
    State(inbox): State<Arc<Mutex<Inbox>>>,
    headers: HeaderMap,
    body: Bytes,
) -> (StatusCode, [(&'static str, &'static str); 1]) {
    let events: Vec<Value> = serde_json::from_slice(&body).unwrap();
    if inbox.lock().unwrap().hangs_above.is_some_and(|count| count < events.len()) {
        std::future::pending::<()>().await;
    }
    let mut inbox = inbox.lock().unwrap();
    inbox.requests += 1;
    inbox.headers = headers;
    let is_large = inbox.bytes_max.is_some_and(|limit| limit < body.len());
    let mut status = if is_large { 413 } else { inbox.answers.pop_front().unwrap_or(200) };
    status = inbox
        .poison
        .filter(|_| String::from_utf8_lossy(&body).contains("poison"))
        .unwrap_or(status);
    if status == 200 {
        inbox.events.extend(events);
        if inbox.unconfirmed_after.is_some_and(|count| count < inbox.events.len()) {
            status = 503;
        }
    }
    (StatusCode::from_u16(status).unwrap(), [("location", "/elsewhere")])
}

impl Webhook {
    pub(crate) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/{SECRET}", listener.local_addr().unwrap());
        let (inbox, mut server) = (Arc::<Mutex<Inbox>>::default(), JoinSet::new());
        let router = Router::new().fallback(post(receive)).layer(DefaultBodyLimit::disable());
        let router = router.with_state(inbox.clone());
        server.spawn(async move { axum::serve(listener, router).await.unwrap() });
        Self { url, inbox, _server: server }
    }

    pub(crate) fn inbox(&self) -> MutexGuard<'_, Inbox> {
        self.inbox.lock().unwrap()
    }

    pub(crate) fn of_type(&self, kind: &str) -> Vec<Value> {
        self.inbox().events.iter().filter(|it| it["type"] == kind).cloned().collect()
    }

    /// The changes of one key.
    pub(crate) fn changes(&self, key: &str) -> Vec<Value> {
        self.of_type("change").into_iter().filter(|it| key_of(it) == key).collect()
    }

    /// The last change of each key that is not deleted.
    pub(crate) fn copy(&self) -> BTreeMap<String, Value> {
        let changes = self.of_type("change").into_iter().map(|it| (key_of(&it).to_owned(), it));
        let mut copy: BTreeMap<_, _> = BTreeMap::new();
        copy.extend(changes);
        copy.retain(|_, event| event["op"] != "d");
        copy
    }

    /// Waits until a key's last change satisfies a condition, and returns it.
    pub(crate) async fn wait_for(&self, key: &str, condition: impl Fn(&Value) -> bool) -> Value {
        let last = || self.changes(key).pop().filter(&condition);
        wait_until(&format!("the change of {key} arrives"), async || last().is_some()).await;
        last().unwrap()
    }

    pub(crate) async fn wait_for_text(&self, key: &str, text: &str) -> Value {
        self.wait_for(key, |it| it["after"]["value_text"] == text).await
    }

    pub(crate) async fn wait_for_count(&self, kind: &str, count: usize) {
        wait_until(&format!("{count} of {kind}"), async || count <= self.of_type(kind).len()).await;
    }
}

pub(crate) fn key_of(change: &Value) -> &str {
    let row = if change["op"] == "d" { &change["before"] } else { &change["after"] };
    row["key"].as_str().or(row["key_base64"].as_str()).unwrap()
}

/// A running `tombolo sink`, whose output must have neither the secret nor a panic.
pub(crate) struct Sink(tombolo_testing::Process);

impl Sink {
    pub(crate) fn start(line: &str) -> Self {
        Self(tombolo(line).env("TOKIO_WORKER_THREADS", "2").spawn())
    }

    /// A sink that has the name of its namespace.
    pub(crate) fn of(namespace: &str, endpoint: &str, webhook: &Webhook, more: &str) -> Self {
        let url = &webhook.url;
        Self::start(&format!(
            "sink run {namespace} -n {namespace} -e {endpoint} --webhook {url} {more}"
        ))
    }

    pub(crate) fn output(&self) -> String {
        let output = self.0.output();
        assert!(!output.contains(SECRET) && !output.contains("panicked"), "{output}");
        output
    }

    /// As the list of processes shows it.
    pub(crate) fn command_line(&self) -> String {
        let id = self.0.id().to_string();
        tombolo_testing::Invocation::of("ps").words("-ww -o args= -p").arg(id).run().succeeds()
    }

    pub(crate) async fn wait_for_log(&self, text: &str) {
        wait_until(&format!("the log has `{text}`"), async || self.output().contains(text)).await;
    }

    pub(crate) async fn fails(mut self, code: i32, text: &str) {
        let outcome = self.0.end().await;
        assert!(outcome.code == Some(code) && self.output().contains(text), "{text}: {outcome:?}");
    }

    pub(crate) async fn terminate(mut self) {
        self.0.signal(Signal::TERM);
        self.fails(0, "").await;
    }

    pub(crate) async fn kill(mut self) {
        assert_eq!(self.0.end_with(Signal::KILL).await.code, None, "it has ended by itself");
    }
}

pub(crate) async fn status(name: &str, endpoint: &str) -> Value {
    let status = tombolo("sink status").arg(name).at(endpoint).await;
    assert!(!status.text().contains(SECRET), "{status:?}");
    status.json()
}

/// Lets a region trim the changes that a stopped sink has not read, as it does after seven days.
pub(crate) async fn end_registration(client: &Client, namespace: &str, sink: &str) {
    let watch = Some(WatchRequest { namespace: namespace.to_owned(), ..Default::default() });
    let request = KeepChangesRequest { reader: format!("sink sinks/{sink}"), watch, release: true };
    client.admin().keep_changes(request).await.unwrap();
}

/// Creates a namespace through the first client, and waits until all have it.
pub(crate) async fn create(clients: &[&Client], name: &str, rule: Rule) {
    clients[0].admin().create_namespace(name, rule).await.unwrap();
    for client in clients {
        wait_for_namespace(client, name).await;
    }
}

pub(crate) fn file(dir: &tempfile::TempDir, name: &str, text: &str) -> String {
    let path: PathBuf = dir.path().join(name);
    std::fs::write(&path, text).unwrap();
    path.display().to_string()
}

/// The record of the sink that delivers `namespace`, as old releases have stored it: with its position in plain text.
pub(crate) async fn plain_record(client: &Client, namespace: &str) -> Value {
    let decrypt = |key: &[u8], text: &Value| {
        let bytes = unbase64(text.as_str().unwrap()).unwrap();
        let (nonce, data) = bytes.split_first_chunk::<NONCE_LEN>().unwrap();
        let key = RandomizedNonceKey::new(&AES_256_GCM, key).unwrap();
        let nonce = Nonce::assume_unique_for_key(*nonce);
        key.open_in_place(nonce, Aad::empty(), &mut data.to_vec()).unwrap().to_vec()
    };
    let stored = client.namespace("sinks").get(namespace).await.unwrap();
    let mut record: serde_json::Map<_, _> =
        serde_json::from_slice(stored.value().unwrap()).unwrap();
    let sealed = record.remove("sealed").unwrap();
    record.remove("plain_in");
    let holder = client.admin().sealing_keys(namespace, Bytes::new()).await.unwrap().remove(0);
    let key = decrypt(&holder.secret, &sealed["keys"][&holder.region]);
    record["position"] = serde_json::from_slice(&decrypt(&key, &sealed["position"])).unwrap();
    record.into()
}
