//! Who can connect to which port, over real sockets.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

use std::{
    net::SocketAddr,
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};

use rustls::{
    ClientConfig, HandshakeKind, RootCertStore,
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject as _},
};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::mpsc,
};
use tokio_rustls::TlsConnector;
use tombolo_authority::{Forgery, Identity, Root};
use tombolo_net::{
    Callers, ChannelConfig, ChannelSecurity, Channels, Listener, Security, TlsConfig, TlsFiles,
    TlsMode,
};
use tombolo_settings::defaults;
use tonic::{Code, Status, Streaming, transport::Channel};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse, health_client::HealthClient};

const DOMAIN: &str = "test.tombolo.internal";
/// Limit on everything that a test waits for.
const TIMEOUT: Duration = Duration::from_secs(30);
const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);

/// A root, and a directory for the files of one process.
struct Files(TempDir);

impl Files {
    fn new(ca: &str, identity: &Identity) -> Self {
        let files = Self(TempDir::new().unwrap());
        files.write(ca, identity);
        files
    }

    fn write(&self, ca: &str, identity: &Identity) {
        std::fs::write(self.path("ca"), ca).unwrap();
        std::fs::write(self.path("cert"), &identity.cert).unwrap();
        std::fs::write(self.path("key"), &identity.key).unwrap();
    }

    fn path(&self, name: &str) -> std::path::PathBuf {
        self.0.path().join(name)
    }

    fn config(&self, mode: TlsMode) -> TlsConfig {
        TlsConfig {
            ca: Some(self.path("ca")),
            cert: Some(self.path("cert")),
            key: Some(self.path("key")),
            mode,
            reload_interval: Duration::from_millis(100),
            ..defaults()
        }
    }

    /// The certificates of a node with this mode.
    fn node(&self, region: &str, id: u64, mode: TlsMode) -> Security {
        Security::of_node(&self.config(mode), "test", region, id).unwrap()
    }

    fn client(&self) -> Security {
        let identity = Some((self.path("cert"), self.path("key")));
        Security::of_client(TlsFiles { ca: self.path("ca"), identity }).unwrap()
    }
}

fn ca(root: &Root) -> &str {
    &root.certificate().pem
}

fn node_of(root: &Root, region: &str, id: u64) -> Files {
    let identity = root.region(region, &[]).unwrap().node(id, &[]).unwrap();
    Files::new(ca(root), &identity)
}

/// Starts a gRPC server with a health service.
async fn serve(security: &Security, callers: Callers) -> SocketAddr {
    let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = tcp.local_addr().unwrap();
    let (_, health) = tonic_health::server::health_reporter();
    let listener = Listener::new(tcp, security, callers).into_stream();
    tokio::spawn(tombolo_net::server().add_service(health).serve_with_incoming(listener));
    address
}

fn client(address: SocketAddr, security: &ChannelSecurity) -> HealthClient<Channel> {
    HealthClient::new(ChannelConfig::default().open(&address.to_string(), security).unwrap())
}

async fn call(address: SocketAddr, security: &ChannelSecurity) -> Result<(), Status> {
    let call = async { client(address, security).check(HealthCheckRequest::default()).await };
    tokio::time::timeout(TIMEOUT, call).await.expect("a response").map(drop)
}

/// The reason that a call failed, with those of all causes.
fn reason(status: &Status) -> String {
    let mut text = status.message().to_owned();
    let mut cause = std::error::Error::source(status);
    while let Some(error) = cause {
        text += &format!(": {error}");
        cause = error.source();
    }
    text
}

/// Opens a stream that the server never ends.
async fn watch(
    address: SocketAddr,
    security: &ChannelSecurity,
) -> (HealthClient<Channel>, Streaming<HealthCheckResponse>) {
    let mut client = client(address, security);
    let stream = client.watch(HealthCheckRequest::default()).await.unwrap().into_inner();
    (client, stream)
}

async fn wait_for_end(mut stream: Streaming<HealthCheckResponse>) {
    let end = async { while let Ok(Some(_)) = stream.message().await {} };
    tokio::time::timeout(TIMEOUT, end).await.expect("the connection ends");
}

#[tokio::test]
async fn a_port_for_nodes_refuses_everyone_else() {
    let root = Root::new(DOMAIN).unwrap();
    let (us, eu) = (root.region("us", &[]).unwrap(), root.region("eu", &[]).unwrap());
    let server = node_of(&root, "us", 1).node("us", 1, TlsMode::Require);
    let raft = serve(&server, Callers::OwnRegion).await;
    let link = serve(&server, Callers::Nodes).await;

    let now = SystemTime::now();
    let expired = root.region("us", &[]).unwrap().with_validity(now - 2 * HOUR..now - HOUR);
    let forge = |forgery| eu.forge(&forgery).unwrap();
    let us_name = format!("node-1.us.{DOMAIN}");
    let refused = [
        ("a user", root.users().unwrap().user("app").unwrap()),
        ("a foreign authority", {
            let foreign = Root::new(DOMAIN).unwrap();
            foreign.region("us", &[]).unwrap().node(2, &[]).unwrap()
        }),
        ("an expired certificate", expired.node(2, &[]).unwrap()),
        (
            "a node of us, according to the authority of eu",
            forge(Forgery { names: vec![us_name.clone()], ..Forgery::default() }),
        ),
        (
            "a name that is only in the CN and a URI",
            forge(Forgery {
                common_name: us_name.clone(),
                uris: vec![format!("spiffe://{us_name}")],
                ..Forgery::default()
            }),
        ),
    ];
    for (who, identity) in refused {
        let files = Files::new(ca(&root), &identity);
        for port in [raft, link] {
            let error = call(port, &files.client().to_server(Some(&us_name))).await;
            assert!(error.is_err(), "{who} was accepted");
        }
    }
    // No certificate at all.
    let files = Files::new(ca(&root), &us.node(2, &[]).unwrap());
    let anonymous = TlsFiles { ca: files.path("ca"), identity: None };
    let anonymous = Security::of_client(anonymous).unwrap().to_server(Some(&us_name));
    assert!(call(raft, &anonymous).await.is_err());
    assert!(call(link, &anonymous).await.is_err());
    assert!(call(raft, &ChannelSecurity::default()).await.is_err(), "plaintext");

    let same_region = node_of(&root, "us", 2).node("us", 2, TlsMode::Require);
    let other_region = node_of(&root, "eu", 1).node("eu", 1, TlsMode::Require);
    call(raft, &same_region.to_node("us", 1)).await.unwrap();
    call(link, &other_region.to_region("us")).await.unwrap();
    let error = call(raft, &other_region.to_node("us", 1)).await.unwrap_err();
    // The caller learns the reason before it sends anything.
    assert_eq!(error.code(), Code::Unavailable);
    assert!(reason(&error).contains("AccessDenied"), "{}", reason(&error));
}

#[tokio::test]
async fn a_caller_refuses_a_server_with_another_name() {
    let root = Root::new(DOMAIN).unwrap();
    let server = node_of(&root, "us", 1).node("us", 1, TlsMode::Require);
    let port = serve(&server, Callers::Anyone).await;
    let caller = node_of(&root, "us", 2).node("us", 2, TlsMode::Require);
    call(port, &caller.to_node("us", 1)).await.unwrap();
    for expected in [caller.to_node("us", 3), caller.to_region("eu")] {
        let error = call(port, &expected).await.unwrap_err();
        assert!(reason(&error).contains("the certificate is not for "), "{}", reason(&error));
    }
}

#[tokio::test]
async fn modes_lead_from_plaintext_to_tls_without_an_interruption() {
    let root = Root::new(DOMAIN).unwrap();
    let (first, second) = (node_of(&root, "us", 1), node_of(&root, "us", 2));
    let modes = [None, Some(TlsMode::Accept), Some(TlsMode::Prefer), Some(TlsMode::Require)];
    let security = |files: &Files, id, mode: Option<TlsMode>| {
        mode.map_or_else(Security::plaintext, |mode| files.node("us", id, mode))
    };
    // During a migration, one node is at most one step ahead of another.
    for step in modes.windows(2) {
        for (old, new) in [(step[0], step[1]), (step[1], step[0]), (step[1], step[1])] {
            let port = serve(&security(&first, 1, old), Callers::OwnRegion).await;
            let result = call(port, &security(&second, 2, new).to_node("us", 1)).await;
            assert!(result.is_ok(), "{new:?} calls {old:?}: {result:?}");
        }
    }
}

#[tokio::test]
async fn clients_without_tls_are_counted_until_they_are_refused() {
    let root = Root::new(DOMAIN).unwrap();
    let node = node_of(&root, "us", 1);
    let (plain, encrypted) = (ChannelSecurity::default(), node.node("us", 1, TlsMode::Require));
    for (mode, counted) in [(TlsMode::Accept, 1), (TlsMode::Prefer, 1), (TlsMode::Require, 0)] {
        let security = node.node("us", 1, mode);
        let port = serve(&security, Callers::Anyone).await;
        call(port, &encrypted.to_node("us", 1)).await.unwrap();
        assert_eq!(call(port, &plain).await.is_ok(), counted == 1);
        assert_eq!(security.status().unwrap().plaintext_clients, counted, "{mode:?}");
    }
}

#[tokio::test]
async fn an_open_connection_ends_when_a_certificate_expires() {
    let root = Root::new(DOMAIN).unwrap();
    let server = node_of(&root, "us", 1).node("us", 1, TlsMode::Require);
    let port = serve(&server, Callers::Nodes).await;
    let now = SystemTime::now();
    let region = root.region("eu", &[]).unwrap().with_validity(now - HOUR..now + 5 * SECOND);
    let short_lived = Files::new(ca(&root), &region.node(1, &[]).unwrap());
    let caller = short_lived.node("eu", 1, TlsMode::Require);

    let (_client, stream) = watch(port, &caller.to_region("us")).await;
    wait_for_end(stream).await;
    assert!(now + 5 * SECOND <= SystemTime::now(), "it ended too early");
    assert!(call(port, &caller.to_region("us")).await.is_err());
}

#[tokio::test]
async fn a_caller_ends_a_connection_when_the_certificate_of_the_server_expires() {
    let (root, now) = (Root::new(DOMAIN).unwrap(), SystemTime::now());
    let caller = node_of(&root, "eu", 1).node("eu", 1, TlsMode::Require);
    let region = root.region("us", &[]).unwrap().with_validity(now - HOUR..now + 5 * SECOND);
    let server = Files::new(ca(&root), &region.node(1, &[]).unwrap());
    let port = serve(&server.node("us", 1, TlsMode::Require), Callers::Nodes).await;

    let (_client, stream) = watch(port, &caller.to_region("us")).await;
    wait_for_end(stream).await;
    assert!(now + 5 * SECOND <= SystemTime::now(), "it ended too early");
}

/// A resumed session would outlive its certificate, which is not checked again.
#[tokio::test]
async fn a_session_cannot_be_resumed() {
    let root = Root::new(DOMAIN).unwrap();
    let server = node_of(&root, "us", 1).node("us", 1, TlsMode::Require);
    let port = serve(&server, Callers::Anyone).await;
    let Identity { cert, key } = root.users().unwrap().user("app").unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(ca(&root).as_bytes()).unwrap()).unwrap();
    let chain = CertificateDer::pem_slice_iter(cert.as_bytes()).map(Result::unwrap).collect();
    // Unlike ours, this client resumes sessions if the server lets it.
    let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap());
    let connector = TlsConnector::from(Arc::new(config.unwrap()));

    for _ in 0..2 {
        let name = ServerName::try_from(format!("us.{DOMAIN}")).unwrap();
        let tcp = TcpStream::connect(port).await.unwrap();
        let mut stream = connector.connect(name, tcp).await.unwrap();
        // Tickets arrive before the first data.
        stream.read_u8().await.unwrap();
        assert_eq!(stream.get_ref().1.handshake_kind(), Some(HandshakeKind::Full));
    }
}

#[tokio::test]
async fn authorities_are_replaced_without_a_restart() {
    let (old, new) = (Root::new(DOMAIN).unwrap(), Root::new(DOMAIN).unwrap());
    let both = format!("{}{}", ca(&old), ca(&new));
    let identity = |root: &Root, id| root.region("us", &[]).unwrap().node(id, &[]).unwrap();
    let (first, second) = (node_of(&old, "us", 1), node_of(&old, "us", 2));
    let server = first.node("us", 1, TlsMode::Require);
    let caller = second.node("us", 2, TlsMode::Require);
    let port = serve(&server, Callers::OwnRegion).await;
    let (_client, open) = watch(port, &caller.to_node("us", 1)).await;

    for (files, id) in [(&first, 1), (&second, 2)] {
        files.write(&both, &identity(&old, id));
    }
    wait_for_call(port, &caller.to_node("us", 1)).await;
    first.write(&both, &identity(&new, 1));
    second.write(&both, &identity(&new, 2));
    wait_for_call(port, &caller.to_node("us", 1)).await;
    let late = Files::new(ca(&new), &identity(&new, 3)).node("us", 3, TlsMode::Require);
    wait_for_call(port, &late.to_node("us", 1)).await;

    // Without the old authority, the connection that began with it ends.
    first.write(ca(&new), &identity(&new, 1));
    wait_for_end(open).await;
    let late = node_of(&old, "us", 4).node("us", 4, TlsMode::Require);
    assert!(call(port, &late.to_node("us", 1)).await.is_err());
}

async fn wait_for_call(address: SocketAddr, security: &ChannelSecurity) {
    let success = async {
        while call(address, security).await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, success).await.expect("a connection");
}

#[tokio::test]
async fn an_incomplete_set_of_files_keeps_the_previous_one_in_use() {
    let root = Root::new(DOMAIN).unwrap();
    let files = node_of(&root, "us", 1);
    let server = files.node("us", 1, TlsMode::Require);
    let port = serve(&server, Callers::Anyone).await;
    let caller = node_of(&root, "us", 2).node("us", 2, TlsMode::Require);

    // The certificate is new, but the key is not.
    let renewed = root.region("us", &[]).unwrap().node(1, &[]).unwrap();
    std::fs::write(files.path("cert"), &renewed.cert).unwrap();
    wait_for_failed_reload(&server).await;
    call(port, &caller.to_node("us", 1)).await.unwrap();
    let problem = server.status().unwrap().problem.unwrap().to_string();
    assert!(problem.contains("belongs to another certificate"), "{problem}");

    std::fs::write(files.path("cert"), "").unwrap();
    std::fs::remove_file(files.path("ca")).unwrap();
    wait_for_failed_reload(&server).await;
    call(port, &caller.to_node("us", 1)).await.unwrap();
}

async fn wait_for_failed_reload(security: &Security) {
    let failed = || security.status().unwrap().failed_reloads;
    let before = failed();
    let reloaded = async {
        while failed() < before + 2 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, reloaded).await.expect("an attempt to reload");
}

#[tokio::test]
async fn each_change_and_each_problem_of_the_files_is_reported_once() {
    let root = Root::new(DOMAIN).unwrap();
    let files = node_of(&root, "us", 1);
    let server = files.node("us", 1, TlsMode::Require);
    let (sender, mut reports) = mpsc::unbounded_channel();
    server.on_reload(move |result| {
        sender.send(result.map_err(ToString::to_string)).ok();
    });

    std::fs::write(files.path("ca"), "").unwrap();
    let problem = next(&mut reports).await.unwrap_err();
    assert!(problem.contains("contains no certificate"), "{problem}");
    wait_for_failed_reload(&server).await;
    assert!(reports.is_empty(), "the problem was reported again");

    files.write(ca(&root), &root.region("us", &[]).unwrap().node(1, &[]).unwrap());
    // For a moment, the files may not match.
    while next(&mut reports).await.is_err() {}
    std::fs::remove_file(files.path("key")).unwrap();
    let problem = next(&mut reports).await.unwrap_err();
    assert!(problem.contains("cannot read"), "{problem}");
}

async fn next<T>(receiver: &mut mpsc::UnboundedReceiver<T>) -> T {
    tokio::time::timeout(TIMEOUT, receiver.recv()).await.expect("in time").expect("an item")
}

#[tokio::test]
async fn a_client_loads_a_renewed_certificate_when_the_old_one_is_refused() {
    let (old, new) = (Root::new(DOMAIN).unwrap(), Root::new(DOMAIN).unwrap());
    let server = node_of(&new, "us", 1).node("us", 1, TlsMode::Require);
    let port = serve(&server, Callers::Anyone).await;
    let identity = |root: &Root| root.users().unwrap().user("app").unwrap();
    let us = format!("us.{DOMAIN}");

    // The server refuses the client.
    let files = Files::new(ca(&new), &identity(&old));
    let client = files.client().to_server(Some(&us));
    assert!(call(port, &client).await.is_err());
    files.write(ca(&new), &identity(&new));
    call(port, &client).await.unwrap();

    // The client refuses the server.
    let files = Files::new(ca(&old), &identity(&new));
    let client = files.client().to_server(Some(&us));
    assert!(call(port, &client).await.is_err());
    files.write(ca(&new), &identity(&new));
    call(port, &client).await.unwrap();
}

#[tokio::test]
async fn a_node_does_not_start_with_the_certificate_of_another() {
    let root = Root::new(DOMAIN).unwrap();
    let files = node_of(&root, "us", 1);
    let problem = |region, id| {
        let config = files.config(TlsMode::Require);
        Security::of_node(&config, "test", region, id).unwrap_err().to_string()
    };
    let path = Path::display(&files.path("cert")).to_string();
    assert_eq!(
        problem("us", 2),
        format!("{path} belongs to node 1 of region `us`, not to node 2 of region `us`")
    );
    let now = SystemTime::now();
    let expired = root.region("us", &[]).unwrap().with_validity(now - 2 * HOUR..now - HOUR);
    files.write(ca(&root), &expired.node(1, &[]).unwrap());
    assert_eq!(problem("us", 1), format!("{path}: the certificate has expired"));

    let node = root.region("us", &[]).unwrap().node(1, &[]).unwrap();
    files.write(&node.cert, &node);
    let refused = problem("us", 1);
    assert!(refused.contains("begins with the certificate of a node or user"), "{refused}");
}

#[tokio::test]
async fn silent_callers_do_not_delay_others() {
    let root = Root::new(DOMAIN).unwrap();
    let server = node_of(&root, "us", 1).node("us", 1, TlsMode::Require);
    let port = serve(&server, Callers::Anyone).await;
    let mut silent = Vec::new();
    // More than there can be handshakes at once.
    for _ in 0..600 {
        silent.push(TcpStream::connect(port).await.unwrap());
    }
    let caller = node_of(&root, "us", 2).node("us", 2, TlsMode::Require);
    // Less than the time limit of a handshake.
    let server = caller.to_node("us", 1);
    let call = tokio::time::timeout(Duration::from_secs(8), call(port, &server));
    call.await.expect("not delayed").unwrap();
}

/// Needs a second loopback address.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_flood_of_connections_does_not_abort_the_handshake_of_a_distant_caller() {
    let root = Root::new(DOMAIN).unwrap();
    let server = node_of(&root, "us", 1).node("us", 1, TlsMode::Require);
    let port = serve(&server, Callers::Nodes).await;
    let distant = tokio::net::TcpSocket::new_v4().unwrap();
    distant.bind("127.0.0.2:0".parse().unwrap()).unwrap();
    let mut distant = distant.connect(port).await.unwrap();
    let mut flood = Vec::new();
    for _ in 0..300 {
        flood.push(TcpStream::connect(port).await.unwrap());
        tokio::task::yield_now().await;
    }
    assert!(flood[0].read_u8().await.is_err(), "the server has made room");

    // The simplest response that only a handshake in progress can send.
    distant.write_all(b"GET").await.unwrap();
    assert_eq!(distant.read_u8().await.ok(), Some(b'H'));
}

#[tokio::test]
async fn a_caller_without_a_request_is_disconnected() {
    let root = Root::new(DOMAIN).unwrap();
    let server = node_of(&root, "us", 1).node("us", 1, TlsMode::Require);
    let check = async |security: Security| {
        let port = serve(&security, Callers::Anyone).await;
        let caller = node_of(&root, "us", 2).node("us", 2, TlsMode::Require);
        let expected = match security.status() {
            Some(_) => caller.to_node("us", 1),
            None => ChannelSecurity::default(),
        };
        // Ends in the middle of the preface.
        let mut silent = expected.connect_http(&port.to_string()).await.unwrap();
        silent.write_all(b"PRI * ").await.unwrap();
        let mut received = Vec::new();
        let end = tokio::time::timeout(TIMEOUT, silent.read_to_end(&mut received)).await;
        end.expect("disconnected").ok();
    };
    tokio::join!(check(server), check(Security::plaintext()));
}

#[tokio::test]
async fn a_channel_is_not_reused_for_another_server_at_the_same_address() {
    let root = Root::new(DOMAIN).unwrap();
    let server = node_of(&root, "ap", 1).node("ap", 1, TlsMode::Require);
    let port = serve(&server, Callers::Anyone).await.to_string();
    let caller = node_of(&root, "us", 1).node("us", 1, TlsMode::Require);
    let channels = Channels::new(ChannelConfig::default());
    let check = async |region| {
        let channel = channels.get(&port, &caller.to_region(region)).unwrap();
        HealthClient::new(channel).check(HealthCheckRequest::default()).await
    };
    assert!(check("ap").await.is_ok());
    assert!(check("sa").await.is_err(), "the server is not in sa");
}
