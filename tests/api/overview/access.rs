//! The overview with TLS and access control.

use std::path::Path;

use tombolo::config::Secret;
use tombolo_authority::{Identity, Root};
use tombolo_client::{Client, ClientConfig, Security, TlsFiles};
use tombolo_net::Principal;
use tombolo_proto::v1::{Grant, Verb};

use super::{everything, wait_healthy};
use crate::support::{Cluster, TIMEOUT, TestNode, failed_with, wait_until};

const DOMAIN: &str = "test.tombolo.internal";

/// Writes a certificate and its root into a directory.
fn issue(root: &Root, dir: &Path, owner: &Principal) -> TlsFiles {
    let Identity { cert, key } = root.issue(owner, &[]).unwrap();
    let write = |ending: &str, text: &str| {
        let path = dir.join(format!("{}.{ending}", owner.dns_name(DOMAIN)));
        std::fs::write(&path, text).unwrap();
        path
    };
    let identity = Some((write("crt", &cert), write("key", &key)));
    TlsFiles { ca: write("ca", &root.certificate().pem), identity }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_caller_who_may_observe_gets_the_overview() {
    let (root, dir) = (Root::new(DOMAIN).unwrap(), tempfile::tempdir().unwrap());
    let secure = async |nodes: &mut [TestNode]| {
        for TestNode { config, .. } in nodes {
            let owner = Principal::Node { region: config.region.clone(), id: config.node_id };
            let files = issue(&root, dir.path(), &owner);
            config.tls.ca = Some(files.ca);
            (config.tls.cert, config.tls.key) = files.identity.unzip();
            config.access.admins = vec!["admin".to_owned()];
            config.cluster_key = Some(Secret::from("a secret of the whole cluster"));
        }
    };
    let cluster = Cluster::start_prepared(&[("us", 3), ("eu", 1)], 1, secure).await;
    let connect = async |user: &str| {
        let files = issue(&root, dir.path(), &Principal::User(user.to_owned()));
        let security = Security::of_client(files).unwrap().to_server(Some(&format!("us.{DOMAIN}")));
        let endpoints = cluster.addresses("us");
        let config = ClientConfig { endpoints, security, deadline: TIMEOUT, ..Default::default() };
        Client::connect(config).await
    };
    let admin = connect("admin").await.unwrap().admin();
    for (name, verb, namespace) in [("wall", Verb::Observe, ""), ("app", Verb::Read, "default")] {
        let grant =
            Grant { verb: verb.into(), namespace: namespace.to_owned(), ..Default::default() };
        admin.create_role(name, vec![grant]).await.unwrap();
        admin.create_user(name, vec![name.to_owned()]).await.unwrap();
    }
    let overview = wait_healthy(&connect("admin").await.unwrap()).await;
    assert_eq!(overview.summary, "Both regions and all 4 nodes are healthy.");

    // The users may not have reached every node yet.
    let ask = async |user| connect(user).await?.admin().overview(everything()).await;
    wait_until("the observer sees both regions", async || {
        ask("wall").await.is_ok_and(|it| it.regions.iter().all(|region| region.report.is_some()))
    })
    .await;
    wait_until("the reader is refused", async || {
        failed_with(&ask("app").await.expect_err("refused"), "PERMISSION_DENIED")
    })
    .await;
    cluster.stop().await;
}
