//! Quotas and full disks judge a write by its effect.

use std::time::Duration;

use tombolo_client::Error;
use tombolo_proto::v1 as pb;
use tombolo_testing::{
    US_AND_EU, wait_for_keys, wait_until,
    world::{World, held_by_all},
};

fn with_quota(bytes: u64, keys: u64) -> pb::NamespacePolicy {
    pb::NamespacePolicy { quota: Some(pb::Quota { bytes, keys }), ..held_by_all() }
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Error>, reason: &str) {
    assert_eq!(result.unwrap_err().reason(), Some(reason));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_patch_of_nulls_and_objects_does_not_pass_a_quota() {
    let world = World::start_with(&[("us", 1)], |_| {}).await;
    world.create("docs", pb::Rule::Json, with_quota(100, 1)).await;
    let docs = world.client("us").namespace("docs");
    docs.put("a", r#"{"n":1}"#).await.unwrap();
    assert_refused(docs.patch("b", r#"{"n":null}"#).await, "QUOTA_EXCEEDED");
    let objects = format!(r#"{{"n":null,"{}":{{}}}}"#, "x".repeat(100));
    assert_refused(docs.patch("a", objects).await, "QUOTA_EXCEEDED");
    docs.patch("a", r#"{"n":null}"#).await.unwrap();
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_accepts_only_the_writes_of_documents_that_remove() {
    let mut world = World::start_with(&US_AND_EU, |_| {}).await;
    world.create("docs", pb::Rule::Json, held_by_all()).await;
    let [us, eu] = ["us", "eu"].map(|region| world.client(region).namespace("docs"));
    for key in ["a", "b"] {
        eu.put(key, r#"{"x":1,"y":2,"z":3}"#).await.unwrap();
    }
    wait_for_keys(&world.client("us"), "docs", 2).await;
    let node = world.cluster.node("us");
    node.stop().await;
    node.config.storage.reserve_bytes = u64::MAX;
    node.start().await;
    world.cluster.wait_ready().await;

    assert_refused(us.patch("new", r#"{"x":null}"#).await, "DISK_FULL");
    assert_refused(us.patch("a", r#"{"x":null,"new":{}}"#).await, "DISK_FULL");
    assert_refused(us.put("a", r#"{"x":1,"y":2,"z":3}"#).await, "DISK_FULL");
    let renewal = world.cluster.command("us", r#"patch a {"w":null} --ttl 1h -n docs"#).run();
    assert!(renewal.err.contains("DISK_FULL"), "{}", renewal.err);
    us.patch("a", r#"{"x":null}"#).await.unwrap();
    eu.patch("b", r#"{"x":null,"y":null}"#).await.unwrap();
    wait_until("the removals of eu arrive", async || {
        us.get("b").await.unwrap().value().is_some_and(|it| it == r#"{"z":3}"#)
    })
    .await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_expired_keys_of_an_unreachable_region_leave_the_quota() {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    world.create("carts", pb::Rule::Lww, with_quota(0, 2)).await;
    let [us, eu] = ["us", "eu"].map(|region| world.client(region).namespace("carts"));
    for key in ["old", "renewed"] {
        us.put(key, "v").ttl(Duration::from_secs(2)).ack_regions(1).await.unwrap();
    }
    world.cut_off("us");
    us.put("renewed", "again").await.unwrap();
    for key in ["a", "b"] {
        wait_until("eu has room", async || eu.put(key, "v").await.is_ok()).await;
    }
    assert_refused(eu.put("c", "v").await, "QUOTA_EXCEEDED");
    world.heal();
    for region in ["us", "eu"] {
        wait_for_keys(&world.client(region), "carts", 3).await;
    }
    assert_eq!(eu.get("renewed").await.unwrap().value().unwrap(), "again");
    world.stop().await;
}
