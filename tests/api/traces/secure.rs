//! Traces with TLS, also to the receiver, and with access control.

use tombolo::node::Node;
use tombolo_client::Security;
use tombolo_net::{ChannelConfig, Principal};
use tombolo_proto::v1::{Verb, kv_service_client::KvServiceClient};
use tombolo_testing::{
    Certificates, Cluster, TIMEOUT, TestNode, create_user, grant, wait_until, with_cluster_key,
    world::marker,
};
use tonic::Code;

use super::{caller, export, put, receiver::Receiver, traced};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_nodes_decide_on_sampling_and_refusals_show_no_keys() {
    let (certificates, other) = (Certificates::without_intermediates(), Certificates::new());
    let owner = Principal::Node { region: "collector".to_owned(), id: 1 };
    let identity = other.root.issue(&owner, &["127.0.0.1".parse().unwrap()]).unwrap();
    let files = other.write(&owner, &identity);
    let mut started = None;
    // Node 1 samples everything, and node 2 nothing.
    let prepare = async |nodes: &mut [TestNode]| {
        let mut tls = nodes[0].config.tls.clone();
        (tls.ca, (tls.cert, tls.key)) = (Some(files.ca.clone()), files.identity.clone().unzip());
        let security = Security::of_node(&tls, "test", "collector", 1).unwrap();
        let receiver = started.insert(Receiver::start_with(&security).await);
        for TestNode { config, .. } in nodes {
            certificates.protect(config);
            with_cluster_key(config);
            export(config, &receiver.address, 2 - config.node_id);
            (config.tracing.ca, config.tracing.follow_callers) = (Some(files.ca.clone()), false);
        }
    };
    let cluster = Cluster::start_prepared(&[("us", 2)], 2, prepare).await;
    let receiver = started.unwrap();
    let admin = certificates.client_of(&cluster, "us", "admin").await;
    create_user(&admin, "app", vec![grant(Verb::Write, "default", "app/")]).await;
    let app = certificates.security_of("us", "app");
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

    config.tracing.ca = Some(other.path("missing.crt"));
    assert_eq!(tombolo::node::check_files(&config, true).unwrap_err().len(), 1);
    let error = Node::start(&config, Box::new(|_| Ok(()))).await.err().unwrap();
    let text = format!("{error:#}");
    assert!(text.contains("[tracing]") && text.contains("missing.crt"), "{text}");
}
