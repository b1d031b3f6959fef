//! The catalog's home, and names that two regions create, with TLS and access control.

use tombolo_proto::v1::Verb;
use tombolo_testing::{
    Certificates, Cluster, US_AND_EU, connect_with, create_user, grant, wait_until,
    with_cluster_key, with_links_paused, world::SHARDS,
};

use super::{collisions::create_in_second_home, create};

async fn start(regions: &[(&str, usize)]) -> (Cluster, Certificates) {
    let certificates = Certificates::new();
    let cluster = Cluster::start_configured(regions, SHARDS, |config| {
        certificates.protect(config);
        with_cluster_key(config);
    })
    .await;
    (cluster, certificates)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_an_administrator_moves_the_catalog_and_the_audit_log_has_it() {
    let (cluster, certificates) = start(&[("us", 1), ("eu", 3)]).await;
    cluster.make_leader(1).await;
    let follower = &cluster.nodes[2].config;
    let client = async |user| {
        let security = certificates.security_of("eu", user);
        connect_with(vec![follower.listen.client.clone()], &security, None).await.unwrap()
    };
    let admin = client("admin").await;
    create_user(&admin, "bob", vec![grant(Verb::Operate, "", "")]).await;
    for node in &cluster.nodes[1..] {
        let policy = || node.running().shards().catalog().access_policy();
        wait_until("the node has applied the user", async || policy().user_grants("bob").is_some())
            .await;
    }
    let refusal = client("bob").await.admin().move_catalog("eu", true).await.unwrap_err();
    assert_eq!(refusal.reason(), Some("PERMISSION_DENIED"));
    assert!(admin.admin().move_catalog("eu", false).await.unwrap().region.unwrap().catalog_home);
    create(&certificates.client_of(&cluster, "us", "admin").await, "forwarded").await;

    let logs =
        cluster.nodes.iter().map(|it| it.config.data_dir.join("audit/00000000000000000001.jsonl"));
    let log: String = logs.flat_map(std::fs::read_to_string).collect();
    let parts = ["user:admin", "MoveCatalog", "region:eu"];
    assert!(log.lines().any(|line| parts.iter().all(|part| line.contains(part))), "{log}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_a_shared_name_nor_a_shared_number_widens_a_grant() {
    let (mut cluster, certificates) = start(&US_AND_EU).await;
    let us = certificates.client_of(&cluster, "us", "admin").await;
    let eu = certificates.client_of(&cluster, "eu", "admin").await;
    let (id, mut secrets) = (create(&eu, "blog").await, Vec::new());
    with_links_paused(&us, &eu, async || {
        for (client, prefix) in [(&us, "us/"), (&eu, "eu/")] {
            let grants = vec![grant(Verb::Read, "default", prefix), grant(Verb::Read, "blog", "")];
            secrets.push(create_user(client, "app", grants).await.1);
        }
    })
    .await;
    let (mut apps, security) = (Vec::new(), certificates.security_of("eu", "nobody"));
    for secret in &secrets {
        let connect = || connect_with(cluster.addresses("eu"), &security, Some(secret));
        wait_until("eu knows the token", async || connect().await.is_ok()).await;
        apps.push(connect().await.unwrap());
    }
    for (app, foreign) in apps.iter().zip(["eu/k", "us/k"]) {
        let refusal = app.namespace("default").get(foreign).await.unwrap_err();
        assert_eq!(refusal.reason(), Some("PERMISSION_DENIED"));
        app.namespace("blog").get("k").await.unwrap();
    }

    create_in_second_home(&mut cluster, "payroll", id).await;
    eu.namespace("payroll").get("k").await.unwrap();
    for name in ["blog", "payroll"] {
        let refusal = apps[0].namespace(name).get("k").await.unwrap_err();
        assert_eq!(refusal.reason(), Some("NAMESPACE_COLLISION"));
    }
    cluster.stop().await;
}
