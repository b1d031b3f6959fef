//! What else the port serves, `api.http`, and its connections.

use std::{io::Read as _, sync::Arc, time::Duration};

use axum::{Router, body::Body, routing::get};
use futures::{StreamExt as _, stream};
use http_body_util::Empty;
use hyper::{Request, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};
use tokio_util::sync::CancellationToken;
use tombolo_http::{Api, Mode, Settings};
use tombolo_memory::{Pool, Pools};
use tombolo_net::{Callers, Listener, Security};
use tombolo_testing::{Cluster, TIMEOUT, wait_until};

use super::{Http, Reply, access::operations};

fn settings() -> Settings {
    let [requests, replies, forwarded] = [1 << 20; 3].map(Pool::new);
    let memory = Pools { requests, replies, forwarded };
    let written_level = Arc::new(|| tombolo_core::level::NEWEST);
    Settings { mode: Mode::Full, hosts: Vec::new(), message_bytes_max: 1024, memory, written_level }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_console_is_served_with_its_policy() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let http = Http::to(&cluster.nodes[0]);
    for path in ["/", "/console"] {
        let moved = http.with("accept", "text/html,*/*;q=0.8").get(path).await;
        assert_eq!((moved.status, moved.header("location")), (307, "console/"));
    }
    assert!(http.get("/").await.body.starts_with(b"GET    /livez"));

    let page = http.get("/console/").await;
    assert_eq!(page.header("content-type"), "text/html; charset=utf-8");
    let policy = page.header("content-security-policy");
    assert!(
        policy.starts_with("default-src 'none'; script-src 'self';") && !policy.contains("unsafe")
    );
    let unchanged = http.with("if-none-match", page.header("etag")).get("/console/").await;
    assert_eq!((unchanged.status, unchanged.body.len()), (304, 0));
    let runbook = http.get("/console/runbooks/node-loss.md").await;
    assert_eq!(
        (runbook.status, runbook.header("content-type")),
        (200, "text/plain; charset=utf-8")
    );
    for path in
        ["/console/../Cargo.toml", "/console/%2e%2e/lib.rs", "/console//", "/console/nothing.js"]
    {
        http.get(path).await.failed(404, "ROUTE_NOT_FOUND");
    }
    http.put("/console/", "").await.failed(405, "METHOD_NOT_ALLOWED");

    let compressed = http.with("accept-encoding", "br, gzip").get("/v1/openapi.json").await;
    assert_eq!(compressed.header("content-encoding"), "gzip");
    let mut document = String::new();
    flate2::read::GzDecoder::new(&*compressed.body).read_to_string(&mut document).unwrap();
    assert!(document == tombolo_http::openapi_document());
    assert!(
        http.with("accept-encoding", "gzip;q=0").get("/v1/openapi.json").await.body == document
    );

    // Over TLS, browsers use HTTP/2, which has no header `Host`.
    let connection = TokioIo::new(TcpStream::connect(&http.address).await.unwrap());
    let (mut sender, connection) =
        http2::handshake(TokioExecutor::new(), connection).await.unwrap();
    tokio::spawn(connection);
    for (host, status) in [("localhost:7104", 200), ("other.test", 403)] {
        let request = Request::get(format!("http://{host}/v1/cluster"))
            .header("origin", format!("http://{host}"));
        let response = sender.send_request(request.body(Empty::<bytes::Bytes>::new()).unwrap());
        assert_eq!(Reply::read(response.await.unwrap()).await.status, status);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_modes_read_and_off_refuse_routes_and_keep_the_probes() {
    let cluster = Cluster::start_configured(&[("us", 1), ("eu", 1)], 1, |config| {
        config.api.http = Some(if config.region == "us" { Mode::Read } else { Mode::Off });
    })
    .await;
    let (read, off) = (Http::to(&cluster.nodes[0]), Http::to(&cluster.nodes[1]));
    let mut allowed = Vec::new();
    for operation in operations() {
        let path = operation.path("k");
        off.send(&operation.method, &path, "").await.failed(403, "HTTP_OFF");
        let status = read.open(&operation.method, &path, "").await.status();
        match &*operation.method {
            "GET" => assert_ne!(status, 403, "{path}"),
            _ if status != 403 => allowed.push(operation.rpc.name().to_owned()),
            _ => {}
        }
    }
    allowed.sort();
    assert_eq!(allowed, ["AwaitReplication", "BatchGet", "JoinSessions", "Query"]);
    read.put("/v1/kv/default/k", "v").await.failed(403, "HTTP_READ_ONLY");
    assert_eq!(read.get("/v1/kv/default").await.ok()["results"], json!([]));
    assert_eq!(read.get("/console/").await.status, 200);
    off.get("/console/").await.failed(403, "HTTP_OFF");
    for path in ["/", "/livez", "/readyz", "/metrics"] {
        assert_eq!(off.with("accept", "text/html").get(path).await.status, 200);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_beyond_the_limit_gets_an_error_and_probes_still_work() {
    let cluster =
        Cluster::start_configured(&[("us", 1)], 1, |it| it.limits.max_connections = 16).await;
    let http = Http::to(&cluster.nodes[0]);
    let mut idle = Vec::new();
    for _ in 0..4 {
        idle.push(TcpStream::connect(&http.address).await.unwrap());
    }
    let refused = http.put("/v1/kv/default/k", "v").await;
    refused.failed(429, "OVERLOADED");
    assert_eq!((refused.header("retry-after"), refused.header("connection")), ("1", "close"));
    assert_eq!(http.get("/readyz").await.status, 200);
    drop(idle);
    wait_until("there is room", async || http.get("/v1/kv/default/k").await.status == 404).await;
    cluster.stop().await;
}

#[tokio::test]
async fn the_service_gets_the_trace_context_and_no_other_metadata() {
    // It never responds.
    let (sender, mut calls) = tokio::sync::mpsc::unbounded_channel();
    let service = tower::service_fn(move |call: Request<tonic::body::Body>| {
        sender.send(call).unwrap();
        std::future::pending()
    });
    let api = Api::new(settings(), service, Router::new());
    let mut request = Request::put("/v1/kv/default/k?timeout=10ms").header("host", "localhost");
    for name in [
        "traceparent",
        "tracestate",
        "x-tombolo-caller",
        "x-tombolo-trace-decided",
        "grpc-encoding",
    ] {
        request = request.header(name, "1");
    }
    let response = tower::ServiceExt::oneshot(api, request.body(Body::empty()).unwrap()).await;
    assert_eq!(response.unwrap().status(), 504);

    let call = calls.recv().await.unwrap();
    assert_eq!(call.uri(), "/tombolo.v1.KvService/Put");
    let headers: Vec<_> =
        call.headers().iter().map(|(name, value)| format!("{name} {value:?}")).collect();
    assert_eq!(headers, [r#"traceparent "1""#, r#"tracestate "1""#, r#"grpc-timeout "10m""#]);
}

#[tokio::test]
async fn a_connection_is_not_idle_while_its_caller_waits() {
    const IDLE: Duration = Duration::from_millis(200);
    let late = async |text: &'static str| {
        tokio::time::sleep(IDLE * 3).await;
        Ok::<_, std::io::Error>(text)
    };
    let respond = async move || {
        late("").await.unwrap();
        Body::from_stream(stream::iter(["first", "last"]).then(late))
    };
    let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut connection = TcpStream::connect(port.local_addr().unwrap()).await.unwrap();
    connection.write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n").await.unwrap();
    let listener = Listener::new(port, &Security::plaintext(), Callers::Anyone).closing_idle(IDLE);
    let stop = CancellationToken::new();
    tokio::spawn(tombolo_service::http::serve(
        listener,
        Router::new().route("/", get(respond)),
        stop.clone(),
        TIMEOUT,
    ));

    // After the response, it is idle, and the server closes it.
    let mut response = String::new();
    tokio::time::timeout(TIMEOUT, connection.read_to_string(&mut response)).await.unwrap().unwrap();
    assert!(response.ends_with("last\r\n0\r\n\r\n"), "{response}");
    stop.cancel();
}

#[tokio::test]
async fn a_stop_ends_connections_whose_callers_do_not_read() {
    // Stands for the store, which closes when nothing refers to it.
    let store = Arc::new(bytes::Bytes::from(vec![0; 1 << 20]));
    let references = Arc::downgrade(&store);
    let endless = async move || {
        Body::from_stream(stream::repeat(store).map(|it| Ok::<_, std::io::Error>((*it).clone())))
    };
    let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut connection = TcpStream::connect(port.local_addr().unwrap()).await.unwrap();
    connection.write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n").await.unwrap();
    let listener = Listener::new(port, &Security::plaintext(), Callers::Anyone);
    let (router, stop) = (Router::new().route("/", get(endless)), CancellationToken::new());
    let server =
        tombolo_service::http::serve(listener, router, stop.clone(), Duration::from_millis(50));
    let server = tokio::spawn(server);
    tokio::time::timeout(TIMEOUT, connection.read_u8()).await.unwrap().unwrap();

    stop.cancel();
    tokio::time::timeout(TIMEOUT, server).await.unwrap().unwrap().unwrap();
    wait_until("the response is dropped", async || references.strong_count() == 0).await;
}

#[tokio::test]
async fn an_event_source_is_told_to_retry_if_that_can_help() {
    for (code, accept, status) in [
        (tonic::Code::Unavailable, "text/event-stream", 200),
        (tonic::Code::Unavailable, "*/*", 503),
        (tonic::Code::NotFound, "text/event-stream", 404),
    ] {
        let service = tower::service_fn(move |_: Request<tonic::body::Body>| {
            std::future::ready(Ok(tonic::Status::new(code, "refused").into_http()))
        });
        let request =
            Request::get("/v1/watch/default").header("host", "localhost").header("accept", accept);
        let request = request.header("last-event-id", "YWJj");
        let api = Api::new(settings(), service, Router::new());
        let response = tower::ServiceExt::oneshot(api, request.body(Body::empty()).unwrap());
        let response = response.await.unwrap();
        assert_eq!(response.status(), status);
        if status == 200 {
            assert_eq!(response.headers()["content-type"], "text/event-stream");
            let body = axum::body::to_bytes(response.into_body(), 1024).await.unwrap();
            assert!(
                body.starts_with(b"id: YWJj\nretry: 1000\nevent: failure\ndata: {\"error\":"),
                "{body:?}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_port_keeps_a_connection_whose_calls_were_cancelled_before_they_began() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let mut sent = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
    for stream in (1..200).step_by(2) {
        // The frames HEADERS with `POST /`, and RST_STREAM with `CANCEL`.
        sent.extend([0, 0, 3, 1, 4, 0, 0, 0, stream, 0x83, 0x86, 0x84]);
        sent.extend([0, 0, 4, 3, 0, 0, 0, 0, stream, 0, 0, 0, 8]);
    }
    sent.extend(b"\0\0\x08\x06\0\0\0\0\0the ping");
    let listen = &cluster.nodes[0].config.listen;
    for address in [&listen.client, &listen.raft, &listen.link, &listen.http] {
        let mut connection = TcpStream::connect(address).await.unwrap();
        connection.write_all(&sent).await.unwrap();
        let mut received = Vec::new();
        while !received.ends_with(b"the ping") {
            let byte = tokio::time::timeout(TIMEOUT, connection.read_u8()).await.unwrap();
            received.push(byte.unwrap_or_else(|error| panic!("{address}: {error}")));
        }
    }
    cluster.stop().await;
}
