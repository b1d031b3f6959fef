//! Clusters whose connections are encrypted.

use std::{collections::BTreeSet, time::Duration};

use tombolo::config::Config;
use tombolo_authority::Root;
use tombolo_client::{Client, ClientConfig, Security, TlsFiles, proto};
use tombolo_net::{Principal, TlsMode};
use tombolo_proto::internal::v1::{
    self as internal, link_service_client::LinkServiceClient,
    node_service_client::NodeServiceClient, raft_service_client::RaftServiceClient,
};
use tombolo_proto::v1::{
    kv_service_client::KvServiceClient, watch_service_client::WatchServiceClient,
};
use tombolo_testing::{
    Certificates, Cluster, DOMAIN, TIMEOUT, TestNode, Writing, channel_with, connect_with,
    principal, put_request, security_to, wait_until,
};
use tonic::{Code, transport::Channel};

/// Encrypts the connections of a node, which soon notices new certificates.
fn secure(certificates: &Certificates, config: &mut Config) {
    certificates.secure(config);
    config.tls.reload_interval = Duration::from_millis(100);
}

async fn start(certificates: &Certificates, regions: &[(&str, usize)]) -> Cluster {
    Cluster::start_configured(regions, 2, |config| secure(certificates, config)).await
}

/// Restarts one node after the other with this mode.
async fn restart_all(certificates: &Certificates, cluster: &mut Cluster, mode: TlsMode) {
    for index in 0..cluster.nodes.len() {
        let node = &mut cluster.nodes[index];
        node.stop().await;
        secure(certificates, &mut node.config);
        node.config.tls.mode = mode;
        node.start().await;
        cluster.wait_ready().await;
    }
}

/// A server binds its ports before it reads its data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_waits_for_a_server_that_does_not_accept_connections_yet() {
    let port = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let config = ClientConfig {
        endpoints: vec![port.local_addr().unwrap().to_string()],
        security: Certificates::new().security_of("us", "app"),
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
    let cluster = start(&certificates, &[("us", 3), ("eu", 1)]).await;
    let us = certificates.client_of(&cluster, "us", "app").await;
    let eu = certificates.client_of(&cluster, "eu", "app").await;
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
    let cluster = start(&certificates, &[("us", 3), ("eu", 1)]).await;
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_of_a_region_and_a_user_end_with_the_trust_in_their_root() {
    let (certificates, other) = (Certificates::new(), Root::new(DOMAIN).unwrap());
    certificates.trust(&[&certificates.root, &other]);
    let prepare = async |nodes: &mut [TestNode]| {
        nodes.iter_mut().for_each(|node| secure(&certificates, &mut node.config));
        let eu = &mut nodes[1];
        certificates.issue(&other, &principal(&eu.config));
        // It continues to trust both.
        let both = certificates.path("both");
        std::fs::copy(certificates.path("ca"), &both).unwrap();
        eu.config.tls.ca = Some(both);
    };
    let cluster = Cluster::start_prepared(&[("us", 1), ("eu", 1)], 1, prepare).await;
    let us = certificates.client_of(&cluster, "us", "app").await;
    let files = certificates.issue(&other, &Principal::User("app-of-eu".to_owned()));
    let security = security_to("eu", TlsFiles { ca: certificates.path("both"), ..files });
    let eu = connect_with(cluster.addresses("eu"), &security, None).await.unwrap();
    let streams = async |client: &Client| {
        let links = client.admin().list_links(None).await.unwrap().links;
        links.iter().any(|link| link.phase() == proto::LinkPhase::Streaming)
    };
    wait_until("both regions pull", async || streams(&us).await && streams(&eu).await).await;
    let (user, port) =
        (Principal::User("watcher".to_owned()), &cluster.nodes[0].config.listen.client);
    let mut watches =
        WatchServiceClient::new(channel_with(certificates.issue(&other, &user), port));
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
async fn the_audit_log_names_callers_and_operators_do_nothing_without_it() {
    let certificates = Certificates::new();
    let mut cluster = start(&certificates, &[("us", 1)]).await;
    let plaintext = ClientConfig {
        endpoints: cluster.addresses("us"),
        deadline: Duration::from_secs(1),
        ..ClientConfig::default()
    };
    let client = certificates.client_of(&cluster, "us", "app").await;
    let client = crate::security::audit::without_repeats(client).await;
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
    wait_until("a caller without TLS is recorded", async || {
        assert!(Client::connect(plaintext.clone()).await.is_err());
        events().contains("  Connect UNAUTHENTICATED")
    })
    .await;
    std::fs::write(certificates.path("ca"), "").unwrap();
    let rejected = "  CertificatesRejected FAILED_PRECONDITION";
    wait_until("a change is rejected", async || events().contains(rejected)).await;
    certificates.trust(&[&certificates.root]);
    certificates.secure(&mut node.config);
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
    let client = certificates.client_of(&cluster, "us", "app").await;
    let refused = client.admin().create_namespace("users", proto::Rule::Lww).await.unwrap_err();
    assert_eq!(refused.reason(), Some("AUDIT_FAILED"));
    client.namespace("carts").put("key", "value").await.unwrap();
    // A new node keeps asking while the fault lasts.
    let mend = async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        std::fs::remove_file(&audit).unwrap();
    };
    tokio::join!(cluster.join_configured("us", "", |it| certificates.secure(it)), mend);
    client.admin().create_namespace("users", proto::Rule::Lww).await.unwrap();
    cluster.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_root_is_replaced_under_load_without_a_lost_write() {
        let certificates = Certificates::new();
        let cluster = start(&certificates, &[("us", 3)]).await;
        let app = Principal::User("app".to_owned());
        let security = Security::of_client(certificates.issue(&certificates.root, &app)).unwrap();
        let to_us = security.to_server(Some(&format!("us.{DOMAIN}")));
        let client = connect_with(cluster.addresses("us"), &to_us, None).await.unwrap();
        let mut writing = Writing::start(&client);
        let (old, new) = (&certificates.root, Certificates::new());
        // Whether a node serves a user who has a certificate from `root`, and the roots of `trusted`.
        let serves = async |node: &TestNode, root: &Root, trusted: &Certificates| {
            let files = trusted.issue(root, &Principal::User("other".to_owned()));
            let mut kv = KvServiceClient::new(channel_with(files, &node.config.listen.client));
            kv.put(put_request("key", "value")).await.is_ok()
        };

        certificates.trust(&[old, &new.root]);
        // By itself, a client reads its files only twice a minute.
        security.reload();
        for node in &cluster.nodes {
            let accepts = async || serves(node, &new.root, &certificates).await;
            wait_until("the node accepts the new root", accepts).await;
        }
        for node in &cluster.nodes {
            certificates.issue(&new.root, &principal(&node.config));
            wait_until("it has its new certificate", async || serves(node, &new.root, &new).await)
                .await;
            writing.wait_for_more().await;
        }
        certificates.issue(&new.root, &app);
        security.reload();
        writing.wait_for_more().await;
        certificates.trust(&[&new.root]);
        for node in &cluster.nodes {
            wait_until("the node refuses the old root", async || !serves(node, old, &new).await)
                .await;
            wait_until("it accepts the new root", async || serves(node, &new.root, &new).await)
                .await;
        }
        writing.wait_for_more().await;
        writing.finish().await;
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_running_cluster_is_encrypted_node_by_node() {
        let certificates = Certificates::new();
        let mut cluster = Cluster::start(&[("us", 3)], 2).await;
        let writing = Writing::start(&cluster.client("us").await);
        restart_all(&certificates, &mut cluster, TlsMode::Accept).await;
        restart_all(&certificates, &mut cluster, TlsMode::Prefer).await;
        // All clients must use TLS before the last step.
        let count = writing.stop().await;
        let client = certificates.client_of(&cluster, "us", "app").await;
        restart_all(&certificates, &mut cluster, TlsMode::Require).await;
        Writing::check(&client, count).await;
        cluster.stop().await;
    }
}
