//! Who sees hot keys, where, and for how long.

use tombolo_client::{
    Client,
    proto::{Rule, Verb},
};
use tombolo_proto::v1::{PutRequest, kv_service_client::KvServiceClient};
use tombolo_testing::{
    Certificates, Cluster, US_AND_EU, assert_reason, channel, create_user, grant, put_request,
    wait_until,
    world::{World, held_by, marker, with_home},
};

use crate::api::history::audited;

async fn hot_keys(client: &Client) -> Vec<String> {
    let keys = client.admin().list_hot_keys(None, 0).await.unwrap().keys;
    keys.iter().map(|it| String::from_utf8_lossy(&it.key).into_owned()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_caller_sees_only_the_keys_that_it_may_read() {
    let certificates = Certificates::new();
    let cluster = Cluster::start_configured(&[("us", 2)], 1, |config| {
        certificates.protect(config);
        config.audit.data_namespaces = vec!["default".to_owned()];
    })
    .await;
    let admin = certificates.client_of(&cluster, "us", "admin").await;
    create_user(&admin, "app", vec![grant(Verb::Read, "default", "a/")]).await;
    create_user(
        &admin,
        "sre",
        vec![grant(Verb::Operate, "", ""), grant(Verb::Write, "default", "")],
    )
    .await;
    let app = certificates.client_of(&cluster, "us", "app").await;
    let sre = certificates.client_of(&cluster, "us", "sre").await;
    for key in ["secret", "secret", "secret", "a/1"] {
        admin.namespace("default").put(key, "v").await.unwrap();
    }
    app.namespace("default").get("refused").await.unwrap_err();

    wait_until("the administrator sees all", async || hot_keys(&admin).await == ["secret", "a/1"])
        .await;
    wait_until("the limit and the total count only the caller's keys", async || {
        let Ok(reply) = app.admin().list_hot_keys(None, 1).await else { return false };
        let [only] = &reply.keys[..] else { return false };
        assert_eq!(only.key, "a/1");
        assert!((only.writes_per_second - reply.total_per_second).abs() < 1e-9);
        reply.missing_nodes.is_empty()
    })
    .await;
    wait_until("the audit log has the listing", async || {
        cluster
            .nodes
            .iter()
            .any(|it| audited(it, "ListHotKeys").contains(&"user:app OK".to_owned()))
    })
    .await;
    wait_until("an operator sees the load of both nodes", async || {
        sre.admin().load(Default::default()).await.is_ok_and(|it| it.nodes.len() == 2)
    })
    .await;
    assert_reason(&sre.admin().list_hot_keys(None, 0).await.unwrap_err(), "PERMISSION_DENIED");
    assert_reason(&app.admin().load(Default::default()).await.unwrap_err(), "PERMISSION_DENIED");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_are_only_in_holders_and_end_with_their_namespace() {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    let (us, eu, key) = (world.client("us"), world.client("eu"), marker());
    world.create("people", Rule::Lww, with_home(held_by(&["us", "eu"]), "eu")).await;
    let mut kv = KvServiceClient::new(channel(&world.cluster.nodes[0]).await);
    let put = PutRequest { namespace: "people".into(), ..put_request(key.clone(), "v") };
    wait_until("us forwards a put to the home", async || kv.put(put.clone()).await.is_ok()).await;
    assert_eq!([hot_keys(&us).await, hot_keys(&eu).await], [[key.as_str()]; 2]);

    world.apply("people", with_home(held_by(&["eu"]), "eu")).await;
    kv.put(put).await.unwrap_err();
    assert_eq!(hot_keys(&us).await, [""; 0]);
    super::events::wait_for(&eu, "policy", "namespace people got version 2 of its policy").await;

    eu.namespace("people").get(key.clone()).await.unwrap();
    assert_eq!(hot_keys(&eu).await, [key]);
    us.admin().delete_namespace("people", None).await.unwrap();
    super::events::wait_for(&eu, "policy", "namespace people was deleted").await;
    assert_eq!(hot_keys(&eu).await, [""; 0]);
    world.stop().await;
}
