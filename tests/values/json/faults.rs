//! Documents in a failover, a repair and a fence, and under access control.

use tombolo_client::{Client, ClientConfig, ConflictFilter, Token};
use tombolo_proto::v1::{self as pb, Membership};
use tombolo_testing::{
    metric, wait_for_membership, wait_until,
    world::{World, held_by_all, with_home},
};

use super::{NAME, assert_refused, get, start, wait_for};

const TWO: [(&str, usize); 2] = [("us", 1), ("eu", 1)];
const LOG_BYTES: u64 = 1 << 10;

async fn lost_values(client: &Client) -> usize {
    client.conflicts(NAME).list(&ConflictFilter::default(), 100).await.unwrap().rows.len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_write_loses_only_the_fields_that_the_new_home_has_written() {
    let world = start(&TWO, with_home(held_by_all(), "us")).await;
    let clients = ["us", "eu"].map(|region| world.client(region));
    let [us, eu] = clients.each_ref().map(|client| client.namespace(NAME));
    us.put("seat", r#"{"owner":null}"#).ack_regions(1).await.unwrap();

    world.cut_off("us");
    world.fail_over("eu", NAME).await;
    let sell = async || eu.patch("seat", r#"{"owner":"eve"}"#).await.is_ok();
    wait_until("the new home writes", sell).await;
    // Later by the clock, but in the earlier epoch.
    us.patch("seat", r#"{"owner":"ada","meal":"fish"}"#).await.unwrap();
    // The fields that this restates are no late writes.
    us.put("seat", get(&us, "seat").await).await.unwrap();
    world.heal();

    for client in &clients {
        wait_for(&client.namespace(NAME), "seat", r#"{"meal":"fish","owner":"eve"}"#).await;
        assert_eq!(lost_values(client).await, 1);
    }
    let late = clients[1].admin().list_late_writes(NAME, String::new()).await.unwrap().writes;
    assert!(late.iter().all(|it| it.key == "seat"), "{late:?}");
    let dropped = late.iter().filter(|it| it.effect() == pb::LateWriteEffect::Dropped);
    assert_eq!(dropped.count(), 1, "{late:?}");
    // Two fields, and the root twice.
    assert!(late.len() <= 4, "{late:?}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repair_merges_fields_and_brings_back_no_removed_one() {
    let world = World::start_with(&TWO, |it| it.replication.change_log_bytes = LOG_BYTES).await;
    world.create(NAME, pb::Rule::Json, held_by_all()).await;
    let clients = ["us", "eu"].map(|region| world.client(region));
    let [us, eu] = clients.each_ref().map(|client| client.namespace(NAME));
    us.put("k", r#"{"gone":{"x":1},"same":0}"#).ack_regions(1).await.unwrap();

    world.cut_off("eu");
    us.patch("k", r#"{"gone":null,"same":1}"#).await.unwrap();
    eu.patch("k", r#"{"same":2}"#).await.unwrap();
    for (client, field) in clients.iter().zip(["us", "eu"]) {
        let keys = client.namespace(NAME);
        for value in ["x".repeat(4000), "y".repeat(4000), "last".to_owned()] {
            keys.patch("k", format!(r#"{{"{field}":"{value}"}}"#)).await.unwrap();
        }
        wait_until("the change log was trimmed", async || {
            let links = client.admin().list_links(None).await.unwrap().links;
            !links.is_empty() && links.iter().all(|link| link.unacknowledged_bytes <= LOG_BYTES)
        })
        .await;
    }
    world.heal();

    for (client, node) in clients.iter().zip(&world.cluster.nodes) {
        wait_for(&client.namespace(NAME), "k", r#"{"eu":"last","same":2,"us":"last"}"#).await;
        wait_until("the lost value is recorded", async || lost_values(client).await == 1).await;
        let repaired = async || metric(node, "tombolo_repair_records_total").await > 0.0;
        wait_until("a repair is counted", repaired).await;
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fenced_region_returns_with_the_document_of_the_others_and_keeps_its_field_for_review() {
    let world = start(&TWO, held_by_all()).await;
    let clients = ["us", "eu"].map(|region| world.client(region));
    let [us, eu] = clients.each_ref().map(|client| client.namespace(NAME));
    eu.put("k", r#"{"a":1,"b":1}"#).ack_regions(1).await.unwrap();

    world.cut_off("eu");
    eu.patch("k", r#"{"alone":"only here"}"#).await.unwrap();
    clients[0].admin().fence_region("eu").await.unwrap();
    us.patch("k", r#"{"a":2,"b":null}"#).await.unwrap();
    world.heal();
    wait_for_membership(&clients[1], "eu", Membership::Fenced).await;
    clients[0].admin().add_region("eu", 0, vec![]).await.unwrap();
    wait_for_membership(&clients[0], "eu", Membership::Active).await;

    wait_until("eu serves it again", async || eu.get("k").await.is_ok()).await;
    wait_for(&eu, "k", r#"{"a":2}"#).await;
    let reviews = clients[1].admin().list_reviews(None, 0).await.unwrap().reviews;
    assert!(format!("{reviews:?}").contains("only here"), "{reviews:?}");
    eu.patch("k", r#"{"c":3}"#).ack_regions(1).await.unwrap();
    assert_eq!(get(&us, "k").await, r#"{"a":2,"c":3}"#);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_grant_for_a_prefix_covers_the_fields_of_its_documents_and_no_others() {
    let key = "the key of the cluster";
    let mut world = World::start_with(&TWO[..1], |it| it.cluster_key = Some(key.into())).await;
    world.create(NAME, pb::Rule::Json, held_by_all()).await;
    let (keys, admin) = (world.client("us").namespace(NAME), world.client("us").admin());
    keys.put("eve/cart", r#"{"ada/":1}"#).await.unwrap();
    let grant = |verb: pb::Verb| pb::Grant {
        verb: verb.into(),
        namespace: NAME.into(),
        key_prefix: "ada/".into(),
    };
    admin.create_role("ada", vec![grant(pb::Verb::Read), grant(pb::Verb::Write)]).await.unwrap();
    admin.create_user("ada", vec!["ada".to_owned()]).await.unwrap();
    let secret = admin.create_token("ada", None, vec![]).await.unwrap().1;
    let node = world.cluster.node("us");
    node.stop().await;
    node.config.access.admins = vec!["admin".to_owned()];
    node.start().await;
    world.cluster.wait_ready().await;

    let (endpoints, token) = (world.cluster.addresses("us"), Some(Token::new(&secret)));
    let config = ClientConfig { endpoints, token, ..Default::default() };
    let keys = Client::connect(config).await.unwrap().namespace(NAME);
    keys.put("ada/cart", r#"{"a":{"b":1}}"#).await.unwrap();
    keys.patch("ada/cart", r#"{"a":{"c":2}}"#).await.unwrap();
    assert_eq!(get(&keys, "ada/cart").await, r#"{"a":{"b":1,"c":2}}"#);
    assert_refused(keys.get("eve/cart").await, "PERMISSION_DENIED", "");
    assert_refused(keys.patch("eve/cart", r#"{"ada/":2}"#).await, "PERMISSION_DENIED", "");
    assert_refused(keys.patch("ada", r#"{"/cart":2}"#).await, "PERMISSION_DENIED", "");
    world.stop().await;
}
