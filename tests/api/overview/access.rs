//! The overview with TLS and access control.

use tombolo_proto::v1::Verb;
use tombolo_testing::{
    Certificates, Cluster, assert_reason, connect_with, create_user, grant, wait_until,
    with_cluster_key,
};

use super::{everything, wait_healthy};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_caller_who_may_observe_gets_the_overview() {
    let certificates = Certificates::without_intermediates();
    let cluster = Cluster::start_configured(&[("us", 3), ("eu", 1)], 1, |config| {
        certificates.protect(config);
        with_cluster_key(config);
    })
    .await;
    let connect = async |user: &str| {
        connect_with(cluster.addresses("us"), &certificates.security_of("us", user), None).await
    };
    let admin = connect("admin").await.unwrap();
    create_user(&admin, "wall", vec![grant(Verb::Observe, "", "")]).await;
    create_user(&admin, "app", vec![grant(Verb::Read, "default", "")]).await;
    let overview = wait_healthy(&connect("admin").await.unwrap()).await;
    assert_eq!(overview.summary, "Both regions and all 4 nodes are healthy.");

    // The users may not have reached every node yet.
    let ask = async |user| connect(user).await?.admin().overview(everything()).await;
    wait_until("the observer sees both regions", async || {
        ask("wall").await.is_ok_and(|it| it.regions.iter().all(|region| region.report.is_some()))
    })
    .await;
    assert_reason(&ask("app").await.expect_err("refused"), "PERMISSION_DENIED");
    cluster.stop().await;
}
