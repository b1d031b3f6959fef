//! Traces with TLS, also to the receiver, and with access control.

use std::path::Path;

use tempfile::TempDir;
use tombolo::{config::Secret, node::Node};
use tombolo_authority::{Host, Identity, Root};
use tombolo_client::{Client, ClientConfig, Security, TlsFiles};
use tombolo_net::{ChannelConfig, Principal, TlsConfig};
use tombolo_proto::v1::{Grant, Verb, kv_service_client::KvServiceClient};
use tonic::Code;

use super::{caller, export, put, receiver::Receiver, traced};
use crate::{
    support::{Cluster, TIMEOUT, TestNode, wait_until},
    world::marker,
};

const DOMAIN: &str = "test.tombolo.internal";

/// Writes a certificate and its root into a directory.
fn issue(root: &Root, dir: &Path, owner: &Principal, hosts: &[Host]) -> TlsFiles {
    let Identity { cert, key } = root.issue(owner, hosts).unwrap();
    let write = |ending: &str, text: &str| {
        let path = dir.join(format!("{}.{ending}", owner.dns_name(DOMAIN)));
        std::fs::write(&path, text).unwrap();
        path
    };
    let identity = Some((write("crt", &cert), write("key", &key)));
    TlsFiles { ca: write("ca", &root.certificate().pem), identity }
}

fn use_files(config: &mut TlsConfig, files: TlsFiles) {
    let (cert, key) = files.identity.unzip();
    (config.ca, config.cert, config.key) = (Some(files.ca), cert, key);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_nodes_decide_on_sampling_and_refusals_show_no_keys() {
    let dir = TempDir::new().unwrap();
    let (root, other_root) = (Root::new(DOMAIN).unwrap(), Root::new(DOMAIN).unwrap());
    let owner = Principal::Node { region: "collector".to_owned(), id: 1 };
    let files = issue(&other_root, dir.path(), &owner, &["127.0.0.1".parse().unwrap()]);
    let mut started = None;
    // Node 1 samples everything, and node 2 nothing.
    let prepare = async |nodes: &mut [TestNode]| {
        let mut tls = nodes[0].config.tls.clone();
        use_files(&mut tls, files.clone());
        let security = Security::of_node(&tls, "test", "collector", 1).unwrap();
        let receiver = started.insert(Receiver::start_with(&security).await);
        for TestNode { config, .. } in nodes {
            let owner = Principal::Node { region: config.region.clone(), id: config.node_id };
            use_files(&mut config.tls, issue(&root, dir.path(), &owner, &[]));
            config.access.admins = vec!["admin".to_owned()];
            config.cluster_key = Some(Secret::from("a secret of the whole cluster"));
            export(config, &receiver.address, 2 - config.node_id);
            (config.tracing.ca, config.tracing.follow_callers) = (Some(files.ca.clone()), false);
        }
    };
    let cluster = Cluster::start_prepared(&[("us", 2)], 2, prepare).await;
    let receiver = started.unwrap();
    let security_of = |user: &str| {
        let files = issue(&root, dir.path(), &Principal::User(user.to_owned()), &[]);
        Security::of_client(files).unwrap().to_server(Some(&format!("us.{DOMAIN}")))
    };
    let (endpoints, security) = (cluster.addresses("us"), security_of("admin"));
    let config = ClientConfig { endpoints, security, deadline: TIMEOUT, ..Default::default() };
    let admin = Client::connect(config).await.unwrap().admin();
    let (namespace, key_prefix) = ("default".to_owned(), "app/".into());
    let grant = Grant { verb: Verb::Write.into(), namespace, key_prefix };
    admin.create_role("app", vec![grant]).await.unwrap();
    admin.create_user("app", vec!["app".to_owned()]).await.unwrap();
    let app = security_of("app");
    let [mut first, mut second] = [0, 1].map(|node: usize| {
        let address = &cluster.nodes[node].config.listen.client;
        KvServiceClient::new(ChannelConfig::default().open(address, &app).unwrap())
    });
    for kv in [&mut first, &mut second] {
        wait_until("the user exists", async || kv.put(put("app/k", "v")).await.is_ok()).await;
    }

    // Node 2 follows the decision of node 1.
    wait_until("node 2 has traced a put", async || {
        first.put(traced(put(&format!("app/{}", marker()), "v"), caller())).await.unwrap();
        cluster.nodes[0].running().transfer_leadership(TIMEOUT).await;
        receiver.spans().iter().any(|it| it.node == "us-2" && it.span.name == "raft")
    })
    .await;

    // It does not follow that of a client, even one that sends the metadata of nodes.
    let ignored = caller();
    let mut request = traced(put("app/k", "v"), ignored);
    request.metadata_mut().insert("x-tombolo-trace-decided", 1.into());
    second.put(request).await.unwrap();

    let (denied, secret) = (caller(), marker());
    let status = first.put(traced(put(&secret, &secret), denied)).await.unwrap_err();
    assert_eq!(status.code(), Code::PermissionDenied);
    let span = receiver.wait_for(denied, &["Put"]).await;
    assert_eq!(span.attribute("tombolo.reason").unwrap(), "PERMISSION_DENIED");

    let mut config = cluster.nodes[0].config.clone();
    drop((first, second));
    cluster.stop().await;
    assert!(receiver.trace(ignored).0.is_empty() && !receiver.has_seen(&secret));

    config.tracing.ca = Some(dir.path().join("missing.crt"));
    assert_eq!(tombolo::node::check_files(&config).unwrap_err().len(), 1);
    let error = Node::start(&config, Box::new(|_| Ok(()))).await.err().unwrap();
    let text = format!("{error:#}");
    assert!(text.contains("[tracing]") && text.contains("missing.crt"), "{text}");
}
