//! Clusters whose connections are encrypted.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

use std::{collections::BTreeSet, path::PathBuf, time::Duration};

use tempfile::TempDir;
use tokio_util::sync::CancellationToken;
use tombolo_authority::{Identity, Root};
use tombolo_client::{Client, ClientConfig, Security, TlsFiles, proto};
use tombolo_net::{ChannelConfig, Principal, TlsMode};
use tombolo_proto::internal::v1::{
    self as internal, link_service_client::LinkServiceClient,
    node_service_client::NodeServiceClient, raft_service_client::RaftServiceClient,
};
use tombolo_proto::v1::{
    kv_service_client::KvServiceClient, watch_service_client::WatchServiceClient,
};
use tonic::{Code, transport::Channel};

use crate::support::{Cluster, TIMEOUT, TestNode, put_request, wait_until};

/// The cluster id of all tests.
const DOMAIN: &str = "test.tombolo.internal";

/// The certificates of a cluster, as files.
pub(crate) struct Certificates {
    root: Root,
    files: TempDir,
}

impl Certificates {
    pub(crate) fn new() -> Self {
        let certificates =
            Self { root: Root::new(DOMAIN).unwrap(), files: TempDir::new().unwrap() };
        certificates.trust(&[&certificates.root]);
        certificates
    }

    fn path(&self, name: &str) -> PathBuf {
        self.files.path().join(name)
    }

    /// Replaces the trusted roots of all nodes and clients.
    fn trust(&self, roots: &[&Root]) {
        let bundle: String = roots.iter().map(|root| root.certificate().pem.as_str()).collect();
        std::fs::write(self.path("ca"), bundle).unwrap();
    }

    /// Writes a certificate from `root`, and returns the files for its owner.
    fn issue(&self, root: &Root, owner: &Principal) -> TlsFiles {
        let authority = match owner {
            Principal::Node { region, .. } => root.region(region, &[]),
            Principal::User(_) => root.users(),
        };
        let Identity { cert, key } = authority.unwrap().issue(owner, &[]).unwrap();
        let name = owner.dns_name(DOMAIN);
        let files = (self.path(&format!("{name}.crt")), self.path(&format!("{name}.key")));
        std::fs::write(&files.0, cert).unwrap();
        std::fs::write(&files.1, key).unwrap();
        TlsFiles { ca: self.path("ca"), identity: Some(files) }
    }

    /// Encrypts the connections of a node.
    pub(crate) fn secure(&self, node: &mut TestNode) {
        let files = self.issue(&self.root, &principal(node));
        let (cert, key) = files.identity.unwrap();
        let tls = &mut node.config.tls;
        (tls.ca, tls.cert, tls.key) = (Some(files.ca), Some(cert), Some(key));
        tls.reload_interval = Duration::from_millis(100);
    }

    async fn start(&self, regions: &[(&str, usize)]) -> Cluster {
        let secure = async |nodes: &mut [TestNode]| {
            nodes.iter_mut().for_each(|node| self.secure(node));
        };
        Cluster::start_prepared(regions, 2, secure).await
    }

    /// Restarts one node after the other with this mode.
    async fn restart_all(&self, cluster: &mut Cluster, mode: TlsMode) {
        for index in 0..cluster.nodes.len() {
            let node = &mut cluster.nodes[index];
            node.stop().await;
            self.secure(node);
            node.config.tls.mode = mode;
            node.start().await;
            cluster.wait_ready().await;
        }
    }

    /// A client of a region, with a certificate of the user `app`.
    async fn client(&self, cluster: &Cluster, region: &str) -> Client {
        self.client_of(cluster, region, "app").await
    }

    /// A client of a region, with a certificate of this user.
    pub(crate) async fn client_of(&self, cluster: &Cluster, region: &str, user: &str) -> Client {
        self.client_with(cluster, region, &self.security_of(user)).await
    }

    /// A new certificate of a user.
    fn security_of(&self, user: &str) -> Security {
        let files = self.issue(&self.root, &Principal::User(user.to_owned()));
        Security::of_client(files).unwrap()
    }

    async fn client_with(&self, cluster: &Cluster, region: &str, security: &Security) -> Client {
        let config = ClientConfig {
            endpoints: cluster.addresses(region),
            security: security.to_server(Some(&format!("{region}.{DOMAIN}"))),
            deadline: TIMEOUT,
            ..ClientConfig::default()
        };
        Client::connect(config).await.expect("the region responds")
    }

    /// A connection to a node of `us`, with a certificate of this owner.
    pub(crate) fn channel_of(&self, owner: &Principal, address: &str) -> Channel {
        self.channel_from(&self.root, owner, address)
    }

    /// The same with a certificate from this root.
    fn channel_from(&self, root: &Root, owner: &Principal, address: &str) -> Channel {
        let security = Security::of_client(self.issue(root, owner)).unwrap();
        let us = security.to_server(Some(&format!("us.{DOMAIN}")));
        ChannelConfig::default().open(address, &us).unwrap()
    }
}

fn principal(node: &TestNode) -> Principal {
    Principal::Node { region: node.config.region.clone(), id: node.config.node_id }
}

/// A server binds its ports before it reads its data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_waits_for_a_server_that_does_not_accept_connections_yet() {
    let port = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let config = ClientConfig {
        endpoints: vec![port.local_addr().unwrap().to_string()],
        security: Certificates::new().security_of("app").to_server(Some("us.test")),
        deadline: Duration::from_secs(3),
        ..ClientConfig::default()
    };
    let error = Client::connect(config).await.unwrap_err();
    assert!(error.is_retryable(), "{error:?}");
    assert!(error.to_string().contains("no reply in time"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_encrypted_cluster_replicates_and_refuses_plaintext() {
    let certificates = Certificates::new();
    let cluster = certificates.start(&[("us", 3), ("eu", 1)]).await;
    let us = certificates.client(&cluster, "us").await;
    let eu = certificates.client(&cluster, "eu").await;
    // Any node forwards to the leaders, also to those of the catalog's home region.
    eu.admin().create_namespace("carts", proto::Rule::Siblings).await.unwrap();
    for number in 0..20 {
        us.namespace("default").put(format!("key-{number}"), "value").await.unwrap();
    }
    wait_until("eu has the writes of us", async || {
        eu.namespace("default").get("key-19").await.unwrap().value().is_some()
    })
    .await;

    wait_until("us shows when the certificate of each node expires", async || {
        let nodes = us.admin().list_nodes().await.unwrap();
        nodes.len() == 3 && nodes.iter().all(|node| node.certificate_expire_time.is_some())
    })
    .await;

    let plaintext = ClientConfig {
        endpoints: cluster.addresses("us"),
        deadline: Duration::from_secs(2),
        ..ClientConfig::default()
    };
    assert!(Client::connect(plaintext).await.is_err());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_does_not_speak_for_another_node_or_region() {
    let certificates = Certificates::new();
    let cluster = certificates.start(&[("us", 3), ("eu", 1)]).await;
    let connect = |owner: &str, id, address: &str| -> Channel {
        certificates.channel_of(&Principal::Node { region: owner.to_owned(), id }, address)
    };
    let listen = &cluster.nodes[0].config.listen;

    // The handshake fails for a user, and for another region on the port for Raft.
    let user = Principal::User("admin".to_owned());
    let eu = Principal::Node { region: "eu".to_owned(), id: 1 };
    for (owner, port) in [(&user, &listen.raft), (&user, &listen.link), (&eu, &listen.raft)] {
        let mut raft = RaftServiceClient::new(certificates.channel_of(owner, port));
        let refused = raft.hello(internal::HelloRequest::default()).await.unwrap_err();
        assert_eq!(refused.code(), Code::Unavailable, "{owner:?} at {port}: {refused}");
    }

    // Node 2 claims to be node 3.
    let identity = internal::Identity {
        cluster_id: "test".to_owned(),
        region: "us".to_owned(),
        from_node: 3,
        to_node: 1,
        from_directory: "any".to_owned(),
        shard_count: 2,
        ..Default::default()
    };
    let node_2 = connect("us", 2, &listen.raft);
    let hello = internal::HelloRequest { identity: Some(identity.clone()), ..Default::default() };
    let refused = RaftServiceClient::new(node_2.clone()).hello(hello).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);
    assert!(refused.message().contains("not that of node 3 of region `us`"), "{refused:?}");
    let probe = internal::ProbeRequest { identity: Some(identity), ..Default::default() };
    let refused = NodeServiceClient::new(node_2).probe(probe).await.unwrap_err();
    assert!(refused.message().contains("not that of node 3 of region `us`"), "{refused:?}");

    // A node of eu claims to be one of ap.
    let identity = internal::LinkIdentity {
        cluster_id: "test".to_owned(),
        from_region: "ap".to_owned(),
        to_region: "us".to_owned(),
        from_region_number: 3,
        shard_count: 2,
        protocol: *tombolo_replication::LINK_PROTOCOLS.end(),
        from_incarnation: 1,
        from_joining: false,
        ..Default::default()
    };
    let open = internal::Open { identity: Some(identity), shard: 0, ..Default::default() };
    let open = internal::PullRequest { body: Some(internal::pull_request::Body::Open(open)) };
    let mut eu = LinkServiceClient::new(connect("eu", 1, &listen.link));
    let refused = eu.pull(tokio_stream::iter([open])).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);
    assert!(refused.message().contains("not that of region `ap`"), "{refused:?}");
    cluster.stop().await;
}

/// Writes numbered keys until it is stopped. Returns how many were acknowledged; none may fail.
async fn write_until(stop: CancellationToken, client: Client) -> usize {
    let keys = client.namespace("default");
    let mut count = 0;
    while !stop.is_cancelled() {
        keys.put(format!("under-load-{count}"), "value").await.expect("written");
        count += 1;
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    count
}

async fn check_written(client: &Client, count: usize) {
    let keys = client.namespace("default");
    for number in 0..count {
        let found = keys.get(format!("under-load-{number}")).await.unwrap();
        assert!(found.value().is_some(), "write {number} of {count} is lost");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_root_is_replaced_under_load_without_a_lost_write() {
    let certificates = Certificates::new();
    let cluster = certificates.start(&[("us", 3)]).await;
    let security = certificates.security_of("app");
    let client = certificates.client_with(&cluster, "us", &security).await;
    let stop = CancellationToken::new();
    let writer = tokio::spawn(write_until(stop.clone(), client.clone()));

    let (new, user) = (Root::new(DOMAIN).unwrap(), Principal::User("other".to_owned()));
    certificates.trust(&[&certificates.root, &new]);
    let settle = || tokio::time::sleep(Duration::from_millis(500));
    settle().await;
    for node in &cluster.nodes {
        certificates.issue(&new, &principal(node));
        settle().await;
    }
    certificates.issue(&new, &Principal::User("app".to_owned()));
    settle().await;
    certificates.trust(&[&new]);
    settle().await;
    for node in &cluster.nodes {
        let accepts = async |root: &Root| {
            let channel = certificates.channel_from(root, &user, &node.config.listen.client);
            KvServiceClient::new(channel).put(put_request("key", "value")).await.is_ok()
        };
        wait_until("the node accepts the new root", async || accepts(&new).await).await;
        wait_until("the node refuses the old root", async || !accepts(&certificates.root).await)
            .await;
    }

    stop.cancel();
    let count = writer.await.expect("no write failed");
    assert!(count > 0);
    check_written(&client, count).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_of_a_region_and_a_user_end_with_the_trust_in_their_root() {
    let (certificates, other) = (Certificates::new(), Root::new(DOMAIN).unwrap());
    certificates.trust(&[&certificates.root, &other]);
    let secure = async |nodes: &mut [TestNode]| {
        nodes.iter_mut().for_each(|node| certificates.secure(node));
        let eu = &mut nodes[1];
        certificates.issue(&other, &principal(eu));
        // It continues to trust both.
        let both = certificates.path("both");
        std::fs::copy(certificates.path("ca"), &both).unwrap();
        eu.config.tls.ca = Some(both);
    };
    let cluster = Cluster::start_prepared(&[("us", 1), ("eu", 1)], 1, secure).await;
    let us = certificates.client(&cluster, "us").await;
    let files = certificates.issue(&other, &Principal::User("app-of-eu".to_owned()));
    let security =
        Security::of_client(TlsFiles { ca: certificates.path("both"), ..files }).unwrap();
    let eu = certificates.client_with(&cluster, "eu", &security).await;
    let streams = async |client: &Client| {
        let links = client.admin().list_links(None).await.unwrap().links;
        links.iter().any(|link| link.phase() == proto::LinkPhase::Streaming)
    };
    wait_until("both regions pull", async || streams(&us).await && streams(&eu).await).await;
    let (user, port) =
        (Principal::User("watcher".to_owned()), &cluster.nodes[0].config.listen.client);
    let mut watches = WatchServiceClient::new(certificates.channel_from(&other, &user, port));
    let request = proto::WatchRequest { namespace: "default".to_owned(), ..Default::default() };
    let mut watch = watches.watch(request).await.unwrap().into_inner();

    certificates.trust(&[&certificates.root]);
    let end = async { while let Ok(Some(_)) = watch.message().await {} };
    tokio::time::timeout(TIMEOUT, end).await.expect("the watch ends");
    wait_until("us stops pulling from eu", async || !streams(&us).await).await;
    wait_until("us stops sending to eu", async || !streams(&eu).await).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_cluster_is_encrypted_node_by_node() {
    let certificates = Certificates::new();
    let mut cluster = Cluster::start(&[("us", 3)], 2).await;
    let stop = CancellationToken::new();
    let writer = tokio::spawn(write_until(stop.clone(), cluster.client("us").await));
    certificates.restart_all(&mut cluster, TlsMode::Accept).await;
    certificates.restart_all(&mut cluster, TlsMode::Prefer).await;
    // All clients must use TLS before the last step.
    stop.cancel();
    let count = writer.await.expect("no write failed");
    let client = certificates.client(&cluster, "us").await;
    certificates.restart_all(&mut cluster, TlsMode::Require).await;
    check_written(&client, count).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_audit_log_names_callers_and_operators_do_nothing_without_it() {
    let certificates = Certificates::new();
    let mut cluster = certificates.start(&[("us", 1)]).await;
    let plaintext = ClientConfig {
        endpoints: cluster.addresses("us"),
        deadline: Duration::from_secs(1),
        ..ClientConfig::default()
    };
    assert!(Client::connect(plaintext).await.is_err());
    let client = certificates.client(&cluster, "us").await;
    client.admin().create_namespace("carts", proto::Rule::Lww).await.unwrap();
    let node = cluster.node("us");
    let audit = node.config.data_dir.join("audit");
    let events = || {
        let mut events = BTreeSet::new();
        let each = |line: tombolo_audit::Line| {
            let tombolo_audit::Event { caller, credential, method, outcome, .. } = line.event;
            events.insert(format!("{caller} {credential} {method} {outcome}"));
        };
        tombolo_audit::read(&audit, each).unwrap();
        events
    };
    std::fs::write(certificates.path("ca"), "").unwrap();
    let rejected = "  CertificatesRejected FAILED_PRECONDITION";
    wait_until("a change is rejected", async || events().contains(rejected)).await;
    certificates.trust(&[&certificates.root]);
    certificates.secure(node);
    wait_until("a change is loaded", async || events().contains("  CertificatesLoaded OK")).await;
    node.stop().await;
    let expected = [
        "  CertificatesLoaded OK",
        rejected,
        "  Connect UNAUTHENTICATED",
        "  NodeStarted OK",
        "  NodeStopped OK",
        "user:app certificate CreateNamespace OK",
        "user:app certificate CreateNamespace STARTED",
    ];
    assert!(events().iter().eq(expected), "{:?}", events());

    // The log cannot be written.
    std::fs::remove_dir_all(&audit).unwrap();
    std::fs::write(&audit, "a file").unwrap();
    node.start().await;
    cluster.wait_ready().await;
    let client = certificates.client(&cluster, "us").await;
    let refused = client.admin().create_namespace("users", proto::Rule::Lww).await.unwrap_err();
    assert_eq!(refused.reason(), Some("AUDIT_FAILED"));
    client.namespace("carts").put("key", "value").await.unwrap();
    std::fs::remove_file(&audit).unwrap();
    client.admin().create_namespace("users", proto::Rule::Lww).await.unwrap();
    cluster.stop().await;
}
