//! Forwarded writes with TLS and access control.

use tombolo_testing::{
    Certificates, Cluster, US_AND_EU, connect_with, create_user, grant, with_cluster_key,
    world::{held_by_all, with_home},
};

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_home_authorizes_and_records_the_client_of_a_forwarded_write() {
    let certificates = Certificates::new();
    let mut cluster = Cluster::start_configured(&US_AND_EU, 2, |config| {
        certificates.protect(config);
        with_cluster_key(config);
        config.access.admins.push(format!("{}-admin", config.region));
        config.audit.data_namespaces = vec![NAME.to_owned()];
    })
    .await;
    let security = |region: &str, user: &str| certificates.security_of(region, user);
    let connect = async |region: &str, user: &str, token: Option<&str>| {
        connect_with(cluster.addresses(region), &security(region, user), token).await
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
    namespaces.create_namespace(create).await.unwrap();
    let us = connect("us", "admin", None).await.unwrap();
    let (id, secret) = create_user(&us, "app", vec![grant(pb::Verb::Write, NAME, "app/")]).await;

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
    let by_token = format!("user:app token:{}", id);
    assert_eq!(Vec::from_iter(puts), ["user:admin certificate", "user:app certificate", &by_token]);
    cluster.stop().await;
}
