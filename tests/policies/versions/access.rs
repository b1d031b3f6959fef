//! Who may change a policy, and whom the history and the audit log name.

use tombolo_net::ChannelConfig;
use tombolo_proto::v1::{self as pb, namespace_service_client::NamespaceServiceClient};
use tombolo_testing::{
    Certificates, Cluster, wait_until, with_cluster_key,
    world::{held_by_all, reason},
};

use super::wait_for_levels;

/// Two updates carry the same etag. One succeeds, and the history names the user, also from eu.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_two_updates_succeeds_and_the_history_names_its_user() {
    let certificates = Certificates::new();
    let cluster = Cluster::start_configured(&[("us", 3), ("eu", 1)], 1, |config| {
        certificates.secure(config);
        with_cluster_key(config);
        config.access.admins = vec!["ada".to_owned()];
    })
    .await;
    let security = |user: &str, region: &str| certificates.security_of(region, user);
    let stub = |user, node: usize| {
        let config = &cluster.nodes[node].config;
        let address = config.listen.client.to_string();
        let channel = ChannelConfig::default().open(&address, &security(user, &config.region));
        NamespaceServiceClient::new(channel.unwrap())
    };
    let us = certificates.client_of(&cluster, "us", "ada").await;
    let admin = us.admin();
    wait_for_levels(&us, &[6, 6]).await;
    let request = |etag: &str, number: usize| {
        let labels = [("number".to_owned(), number.to_string())].into_iter().collect();
        let policy = Some(pb::NamespacePolicy { labels, ..held_by_all() });
        let (name, etag) = ("orders".to_owned(), etag.to_owned());
        pb::UpdateNamespaceRequest {
            namespace: Some(pb::Namespace { name, etag, policy, ..Default::default() }),
            request_id: Some(us.next_request_id()),
            forwarded_user: "mallory".to_owned(),
            ..Default::default()
        }
    };
    admin.create_namespace("orders", pb::Rule::Lww).await.unwrap();
    // Through the leader, its followers, and eu.
    for node in 0..4 {
        wait_until("the node has written a version", async || {
            stub("ada", node).update_namespace(request("", node)).await.is_ok()
        })
        .await;
    }
    let etag = admin.get_namespace("orders").await.unwrap().etag;
    let (mut here, mut there) = (stub("ada", 0), stub("ada", 3));
    let (a, b) = tokio::join!(
        here.update_namespace(request(&etag, 4)),
        there.update_namespace(request(&etag, 5))
    );
    let refusals: Vec<_> = [a.err(), b.err()].iter().flatten().map(reason).collect();
    assert_eq!(refusals, ["ETAG_MISMATCH"]);
    let history = admin.list_policy_versions("orders").await.unwrap();
    assert_eq!(history.iter().map(|it| &it.user).collect::<Vec<_>>(), ["ada"; 5]);

    let observe = pb::Grant { verb: pb::Verb::Observe.into(), ..Default::default() };
    admin.create_role("observer", vec![observe]).await.unwrap();
    admin.create_user("bob", vec!["observer".to_owned()]).await.unwrap();
    let mut bob = stub("bob", 3);
    let status = pb::GetNamespaceStatusRequest { name: "orders".to_owned() };
    wait_until("eu knows bob", async || bob.get_namespace_status(status.clone()).await.is_ok())
        .await;
    let denied = bob.update_namespace(request("", 6)).await.unwrap_err();
    assert_eq!(reason(&denied), "PERMISSION_DENIED");
    let failover = pb::FailOverRequest { name: "orders".to_owned(), ..Default::default() };
    assert_eq!(reason(&bob.fail_over(failover).await.unwrap_err()), "PERMISSION_DENIED");

    let log = cluster.nodes[3].config.data_dir.join("audit/00000000000000000001.jsonl");
    let log = std::fs::read_to_string(log).unwrap();
    let parts = ["user:ada", "UpdateNamespace", "namespace:orders"];
    assert!(log.lines().any(|line| parts.iter().all(|part| line.contains(part))), "{log}");
    cluster.stop().await;
}
