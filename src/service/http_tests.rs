//! Tests of the HTTP port through a real socket.

use super::*;
use std::convert::Infallible;
use std::net::SocketAddr;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tombolo_audit::AuditLog;
use tombolo_net::{Callers, Listener, Security};

const STOP_TIMEOUT: Duration = Duration::from_secs(2);

struct Server {
    address: SocketAddr,
    state: HttpState,
    applied: Arc<Mutex<Vec<String>>>,
    shutdown: CancellationToken,
    task: JoinHandle<Result<(), Infallible>>,
}

impl Server {
    async fn start() -> Self {
        Self::start_audited(Arc::default()).await
    }

    async fn start_audited(auditor: Arc<Auditor>) -> Self {
        let applied = Arc::new(Mutex::new(Vec::new()));
        let log = Arc::clone(&applied);
        let log_filter = LogFilter::new(Tasks::default(), "info", move |directives| {
            if directives.contains('!') {
                return Err(format!("`{directives}` is not valid"));
            }
            log.lock().push(directives.to_owned());
            Ok(())
        });
        let state = HttpState {
            metrics: Arc::default(),
            checks: Arc::new(Checks::default()),
            log_filter: Arc::new(log_filter),
            auditor,
            access: Arc::default(),
            wrong_port: WrongPort { name: "HTTP", client_address: "10.0.0.1:7101".into() },
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let listener = Listener::new(listener, &Security::plaintext(), Callers::Anyone);
        let shutdown = CancellationToken::new();
        let task =
            tokio::spawn(serve(listener, router(state.clone()), shutdown.clone(), STOP_TIMEOUT));
        Self { address, state, applied, shutdown, task }
    }

    /// Sends a request. Returns the status, the headers in lower case, and the body.
    async fn request(
        &self,
        method: &str,
        path: &str,
        header: &str,
        body: &str,
    ) -> (u16, String, String) {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{header}\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        (status, head.to_ascii_lowercase(), body.to_owned())
    }

    async fn get(&self, path: &str) -> (u16, String) {
        let (status, _, body) = self.request("GET", path, "", "").await;
        (status, body)
    }
}

fn passing() -> Check {
    Box::new(|| Ok(()))
}

fn failing(problem: &'static str) -> Check {
    Box::new(move || Err(problem.to_owned()))
}

#[tokio::test]
async fn liveness_does_not_depend_on_readiness() {
    let server = Server::start().await;
    server.state.checks.add("raft", failing("no leader for shard 3"));
    server.state.checks.start_drain();

    assert_eq!(server.get("/livez").await, (200, "ok\n".into()));
}

#[tokio::test]
async fn readyz_lists_failed_checks_and_all_checks_if_verbose() {
    let server = Server::start().await;
    server.state.checks.add("raft", passing());
    server.state.checks.add("disk", passing());
    assert_eq!(server.get("/readyz").await, (200, "ready\n".into()));

    server.state.checks.add("raft", failing("no leader for shard 3"));

    let failed = "[-]raft failed: no leader for shard 3\n";
    assert_eq!(server.get("/readyz").await, (503, format!("{failed}not ready\n")));
    let verbose = format!("[+]drain ok\n{failed}[+]disk ok\nnot ready\n");
    assert_eq!(server.get("/readyz?verbose").await, (503, verbose));
}

#[tokio::test]
async fn checks_can_be_excluded_but_the_drain_cannot() {
    let server = Server::start().await;
    server.state.checks.add("raft", failing("no leader"));
    server.state.checks.add("disk", failing("full"));

    assert_eq!(server.get("/readyz?exclude=raft&exclude=disk").await.0, 200);
    assert_eq!(server.get("/readyz?exclude=raft,disk").await.0, 200);
    assert_eq!(server.get("/readyz?exclude=raft").await.0, 503);

    server.state.checks.start_drain();

    let (status, body) = server.get("/readyz?exclude=raft,disk,drain").await;
    assert_eq!(
        (status, body.as_str()),
        (503, "[-]drain failed: the node is draining\nnot ready\n")
    );
    assert!(!server.state.checks.is_ready());
}

#[tokio::test]
async fn readyz_returns_json_if_the_client_accepts_it() {
    let server = Server::start().await;
    server.state.checks.add("raft", failing("no leader"));

    let accept = "Accept: application/json\r\n";
    let (status, head, body) = server.request("GET", "/readyz", accept, "").await;

    assert_eq!(status, 503);
    assert!(head.contains("content-type: application/json"), "{head}");
    let expected = json!({ "ready": false, "checks": [
        { "name": "drain", "ok": true, "problem": null },
        { "name": "raft", "ok": false, "problem": "no leader" },
    ]});
    assert_eq!(serde_json::from_str::<serde_json::Value>(&body).unwrap(), expected);
}

#[tokio::test]
async fn metrics_are_served_as_openmetrics_only_on_request() {
    let server = Server::start().await;

    let (status, head, body) = server.request("GET", "/metrics", "Accept: */*\r\n", "").await;

    assert_eq!((status, body.as_str()), (200, ""));
    assert!(head.contains("content-type: text/plain; version=0.0.4"), "{head}");

    let accept = "Accept: application/openmetrics-text\r\n";
    let (status, head, body) = server.request("GET", "/metrics", accept, "").await;

    assert_eq!((status, body.as_str()), (200, "# EOF\n"));
    assert!(head.contains("content-type: application/openmetrics-text; version=1.0.0"), "{head}");
}

#[tokio::test]
async fn the_log_filter_can_be_overridden_and_restored() {
    let server = Server::start().await;
    assert_eq!(server.get("/admin/log-filter").await, (200, "info\nas configured\n".into()));

    let (status, _, body) = server.request("PUT", "/admin/log-filter?for=1h", "", "debug\n").await;
    assert_eq!(status, 200);
    assert!(body.starts_with("debug\nreverts to info in 3"), "{body}");
    let (status, _, body) = server.request("DELETE", "/admin/log-filter", "", "").await;

    assert_eq!((status, body.as_str()), (200, "info\nas configured\n"));
    assert_eq!(*server.applied.lock(), ["debug", "info"]);
}

#[tokio::test]
async fn an_invalid_log_filter_request_changes_nothing() {
    let server = Server::start().await;
    let too_long = "x".repeat(5000);
    for (path, body, status, problem) in [
        ("/admin/log-filter", "!", 400, "`!` is not valid"),
        ("/admin/log-filter?for=10", "debug", 400, "invalid for=10: expected 1s to 24h"),
        ("/admin/log-filter?for=25h", "debug", 400, "invalid for=25h"),
        ("/admin/log-filter?for=0s", "debug", 400, "invalid for=0s"),
        ("/admin/log-filter?for=%C3%A9", "debug", 400, "invalid for="),
        ("/admin/log-filter?for=99999999999999999999h", "debug", 400, "invalid for="),
        ("/admin/log-filter", too_long.as_str(), 413, ""),
    ] {
        let (actual, _, response) = server.request("PUT", path, "", body).await;
        assert_eq!(actual, status, "{path}: {response}");
        assert!(response.contains(problem), "{path}: {response}");
    }
    assert!(server.applied.lock().is_empty());
}

#[tokio::test]
async fn changes_of_the_log_filter_are_in_the_audit_log() {
    let dir = tempfile::tempdir().unwrap();
    let config = tombolo_settings::defaults();
    let log = AuditLog::start(dir.path().to_owned(), "us-1".to_owned(), &config).unwrap();
    let server = Server::start_audited(Auditor::new(Some(log.clone()), &config)).await;
    server.request("PUT", "/admin/log-filter", "", "debug").await;
    server.request("PUT", "/admin/log-filter", "", "!").await;
    server.request("DELETE", "/admin/log-filter", "", "").await;
    server.get("/admin/log-filter").await;
    log.close();

    let mut events = Vec::new();
    tombolo_audit::read(dir.path(), |line| events.push(line.event)).unwrap();
    assert!(events.iter().all(|event| event.address.starts_with("127.0.0.1:")), "{events:?}");
    let events = events.iter().map(|event| format!("{} {}", event.method, event.outcome));
    let expected = [
        "SetLogFilter STARTED",
        "SetLogFilter OK",
        "SetLogFilter STARTED",
        "SetLogFilter INVALID_ARGUMENT",
        "ResetLogFilter STARTED",
        "ResetLogFilter OK",
    ];
    assert_eq!(events.collect::<Vec<_>>(), expected);
}

#[tokio::test]
async fn a_later_log_filter_override_replaces_the_expiry_of_the_first() {
    let (applied, mut log) = tokio::sync::mpsc::unbounded_channel();
    let apply =
        move |directives: &str| applied.send(directives.to_owned()).map_err(|e| e.to_string());
    let filter = Arc::new(LogFilter::new(Tasks::default(), "info", apply));
    let (short, long) = (Duration::from_millis(1), Duration::from_millis(150));

    filter.set_override("debug", short).unwrap();
    let started = Instant::now();
    filter.set_override("trace", long).unwrap();

    assert_eq!(log.recv().await.as_deref(), Some("debug"));
    assert_eq!(log.recv().await.as_deref(), Some("trace"));
    assert_eq!(log.recv().await.as_deref(), Some("info"));
    assert!(long <= started.elapsed(), "the first expiry must not end the second filter");
    // Waits for `restore`, because both take the lock.
    assert_eq!(filter.describe(), "info\nas configured\n");
}

#[tokio::test]
async fn unknown_paths_and_methods_return_the_list_of_paths() {
    let server = Server::start().await;

    let (status, body) = server.get("/metricz").await;
    assert_eq!(status, 404);
    assert!(body.contains("/metrics") && body.contains("/readyz"), "{body}");

    let (status, _, body) = server.request("POST", "/metrics", "", "").await;
    assert_eq!(status, 405);
    assert!(body.contains("GET    /metrics"), "{body}");
}

#[tokio::test]
async fn the_server_stops_despite_an_unfinished_request() {
    let server = Server::start().await;
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    stream.write_all(b"PUT /admin/log-filter HTTP/1.1\r\nHost: x\r\nContent-").await.unwrap();
    assert_eq!(server.get("/livez").await.0, 200);

    server.shutdown.cancel();

    let bound = STOP_TIMEOUT * 5;
    tokio::time::timeout(bound, server.task).await.unwrap().unwrap().unwrap();
}
