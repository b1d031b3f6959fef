//! Names with several addresses, some of which neither answer nor refuse.

use tempfile::TempDir;
use tokio::net::{TcpListener, TcpSocket};
use tombolo_authority::Root;
use tombolo_settings::defaults;
use tonic::transport::Endpoint;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

use super::*;
use crate::{Callers, ChannelConfig, Listener, Ping, Security, TlsConfig, ping};

const TIMEOUT: Duration = Duration::from_secs(30);

/// The security of a node, with TLS.
fn encrypted(directory: &TempDir) -> Security {
    let root = Root::new("test.tombolo.internal").unwrap();
    let identity = root.region("us", &[]).unwrap().node(1, &[]).unwrap();
    let write = |name: &str, text: &str| {
        std::fs::write(directory.path().join(name), text).unwrap();
        Some(directory.path().join(name))
    };
    let config = TlsConfig {
        ca: write("ca", &root.certificate().pem),
        cert: write("cert", &identity.cert),
        key: write("key", &identity.key),
        ..defaults()
    };
    Security::of_node(&config, "test", "us", 1).unwrap()
}

async fn serve(security: &Security) -> SocketAddr {
    let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = tcp.local_addr().unwrap();
    let (_, health) = tonic_health::server::health_reporter();
    let listener = Listener::new(tcp, security, Callers::Anyone).into_stream();
    tokio::spawn(crate::server().add_service(health).serve_with_incoming(listener));
    address
}

/// The system accepts its connections, as it does for a stopped process.
async fn stopped() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").await.unwrap()
}

/// Refuses connections, and keeps other processes from taking its port.
fn closed() -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    socket
}

/// Drops the packets of new connections, because its backlog is full.
async fn black_hole() -> (TcpListener, Vec<TcpStream>) {
    let (listener, mut backlog) = (closed().listen(1).unwrap(), Vec::new());
    for _ in 0..4 {
        let connect = TcpStream::connect(listener.local_addr().unwrap());
        let connected = tokio::time::timeout(Duration::from_millis(50), connect).await;
        backlog.extend(connected.ok().and_then(Result::ok));
    }
    (listener, backlog)
}

#[tokio::test]
async fn a_name_leads_to_its_address_that_answers() {
    let directory = TempDir::new().unwrap();
    for security in [Security::plaintext(), encrypted(&directory)] {
        let (hole, stopped, closed) = (black_hole().await, stopped().await, closed());
        let stuck =
            [hole.0.local_addr(), stopped.local_addr(), closed.local_addr()].map(Result::unwrap);
        let addresses = [&stuck[..], &[serve(&security).await]].concat();
        let security = security.to_node("us", 1);
        let connector = service_fn(move |_| {
            let (security, addresses) = (security.clone(), addresses.clone());
            async move { security.connect_grpc("db:1", addresses, TIMEOUT).await.map(TokioIo::new) }
        });
        let channel = Endpoint::from_static("http://db:1").connect_with_connector_lazy(connector);
        let call = async { HealthClient::new(channel).check(HealthCheckRequest::default()).await };
        tokio::time::timeout(TIMEOUT, call).await.expect("in time").expect("a reply");
    }
}

/// Callers repeat a request only if it certainly was not sent.
#[tokio::test]
async fn a_connection_that_is_not_accepted_in_time_is_a_connect_error() {
    let directory = TempDir::new().unwrap();
    let (hole, stopped) = (black_hole().await, stopped().await);
    let tls = encrypted(&directory).to_node("us", 1);
    for (listener, security) in
        [(&hole.0, &ChannelSecurity::default()), (&hole.0, &tls), (&stopped, &tls)]
    {
        let config =
            ChannelConfig { connect_timeout: Duration::from_millis(100), ..Default::default() };
        let channel = config.open(&listener.local_addr().unwrap().to_string(), security).unwrap();
        let failed = HealthClient::new(channel).check(HealthCheckRequest::default()).await;
        let status = failed.unwrap_err();
        let mut causes = std::iter::successors(status.source(), |&error| error.source());
        assert!(causes.any(<dyn Error>::is::<tonic::ConnectError>), "{status:?}");
    }
}

#[tokio::test]
async fn a_ping_tells_a_server_that_answers_from_a_stopped_and_a_missing_one() {
    let ping = async |address: SocketAddr, timeout| {
        let channel = ChannelConfig::default().open(&address.to_string(), &Default::default());
        ping(channel.unwrap(), timeout).await
    };
    assert_eq!(ping(serve(&Security::plaintext()).await, TIMEOUT).await, Ping::Answered);
    let stopped = stopped().await;
    let address = stopped.local_addr().unwrap();
    assert_eq!(ping(address, Duration::from_millis(100)).await, Ping::Silent);
    let closed = closed();
    assert_eq!(ping(closed.local_addr().unwrap(), TIMEOUT).await, Ping::Failed);
}
