//! Forwarded writes with TLS and access control.

use std::path::Path;

use tombolo::config::Secret;
use tombolo_authority::{Identity, Root};
use tombolo_client::{Client, ClientConfig, Security, TlsFiles, Token};
use tombolo_net::Principal;

use super::*;
use crate::{
    support::{Cluster, TestNode},
    world::{held_by_all, with_home},
};

const DOMAIN: &str = "test.tombolo.internal";

/// Writes a new certificate to `dir`.
fn issue(root: &Root, dir: &Path, owner: &Principal) -> TlsFiles {
    let authority = match owner {
        Principal::Node { region, .. } => root.region(region, &[]),
        Principal::User(_) => root.users(),
    };
    let Identity { cert, key } = authority.unwrap().issue(owner, &[]).unwrap();
    let path = |kind| dir.join(format!("{}.{kind}", owner.dns_name(DOMAIN)));
    std::fs::write(path("ca"), &root.certificate().pem).unwrap();
    std::fs::write(path("crt"), cert).unwrap();
    std::fs::write(path("key"), key).unwrap();
    TlsFiles { ca: path("ca"), identity: Some((path("crt"), path("key"))) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_home_authorizes_and_records_the_client_of_a_forwarded_write() {
    let (root, dir) = (Root::new(DOMAIN).unwrap(), tempfile::tempdir().unwrap());
    let secure = async |nodes: &mut [TestNode]| {
        for TestNode { config, .. } in nodes {
            let owner = Principal::Node { region: config.region.clone(), id: config.node_id };
            let TlsFiles { ca, identity } = issue(&root, dir.path(), &owner);
            (config.tls.cert, config.tls.key) = identity.unzip();
            config.tls.ca = Some(ca);
            config.cluster_key = Some(Secret::from("a secret of the whole cluster"));
            config.access.admins = vec!["admin".to_owned(), format!("{}-admin", config.region)];
            config.audit.data_namespaces = vec![NAME.to_owned()];
        }
    };
    let mut cluster = Cluster::start_prepared(&[("us", 1), ("eu", 1)], 2, secure).await;
    let security = |region: &str, user: &str| {
        let files = issue(&root, dir.path(), &Principal::User(user.to_owned()));
        Security::of_client(files).unwrap().to_server(Some(&format!("{region}.{DOMAIN}")))
    };
    let connect = async |region: &str, user: &str, token: Option<&str>| {
        let (endpoints, security) = (cluster.addresses(region), security(region, user));
        let (token, deadline) = (token.map(Token::new), TIMEOUT);
        Client::connect(ClientConfig { endpoints, security, token, deadline, ..Default::default() })
            .await
    };

    let channel = tombolo_net::ChannelConfig::default();
    let channel = channel.open(&cluster.addresses("us")[0], &security("us", "admin")).unwrap();
    let mut namespaces = pb::namespace_service_client::NamespaceServiceClient::new(channel);
    let namespace = pb::Namespace {
        name: NAME.into(),
        rule: pb::Rule::Lww.into(),
        policy: Some(with_home(held_by_all(), "us")),
        ..Default::default()
    };
    let create = pb::CreateNamespaceRequest { namespace: Some(namespace), ..Default::default() };
    wait_until("the namespace is created", async || {
        namespaces.create_namespace(create.clone()).await.is_ok()
    })
    .await;
    let us = connect("us", "admin", None).await.unwrap();
    let (verb, namespace) = (pb::Verb::Write.into(), NAME.into());
    let grant = pb::Grant { verb, namespace, key_prefix: bytes("app/") };
    us.admin().create_role("app", vec![grant]).await.unwrap();
    us.admin().create_user("app", vec!["app".to_owned()]).await.unwrap();
    let (token, secret) = us.admin().create_token("app", None, vec![]).await.unwrap();

    for token in [None, Some(&*secret)] {
        wait_until("eu knows the user and the namespace", async || {
            let Ok(client) = connect("eu", "app", token).await else { return false };
            client.namespace(NAME).put("app/a", "1").await.is_ok()
        })
        .await;
    }
    let denied = connect("eu", "app", None).await.unwrap().namespace(NAME).put("other", "1").await;
    assert_eq!(denied.unwrap_err().reason(), Some("PERMISSION_DENIED"));

    // The configuration of eu has no say in us.
    let local_admin = connect("eu", "eu-admin", None).await.unwrap();
    let unknown = local_admin.namespace(NAME).put("other", "1").await.unwrap_err();
    assert_eq!(unknown.reason(), Some("UNAUTHENTICATED"), "{unknown}");
    assert!(us.namespace(NAME).get("other").await.unwrap().versions.is_empty());
    connect("eu", "admin", None).await.unwrap().namespace(NAME).put("other", "1").await.unwrap();

    let home = cluster.node("us");
    home.stop().await;
    let mut puts = std::collections::BTreeSet::new();
    tombolo_audit::read(&home.config.data_dir.join("audit"), |line| {
        let event = line.event;
        if event.method == "Put" && event.outcome == "OK" && event.namespace == NAME {
            puts.insert(format!("{} {}", event.caller, event.credential));
        }
    })
    .unwrap();
    let by_token = format!("user:app token:{}", token.id);
    assert_eq!(Vec::from_iter(puts), ["user:admin certificate", "user:app certificate", &by_token]);
    cluster.stop().await;
}
