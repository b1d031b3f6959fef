//! Values that have grown beyond the limits of one write are read, dumped, loaded and deleted with one call.

use tombolo_client::{Keyspace, Operations};
use tombolo_proto::v1 as pb;
use tombolo_testing::{
    US_AND_EU, wait_for_keys, wait_until,
    world::{World, held_by_all},
};

use crate::api::http::client::Http;

/// Adds members of `bytes` bytes to the set `k`.
async fn fill(sets: &Keyspace, count: usize, bytes: usize) {
    for first in (0..count).step_by(500) {
        let members = (first..first + 500).map(|number| format!("{number:0bytes$}"));
        sets.mutate("k", Operations::new().insert_all(members)).await.unwrap();
    }
}

/// Dumps `original`, loads it into `copy`, and compares the dumps.
fn assert_copies(world: &World, options: &str) {
    let run = |line: &str| world.cluster.command("us", &format!("{line} --timeout 60s"));
    let dump = |name| {
        let outcome = run(&format!("dump -n {name}{options}")).run();
        assert!(outcome.is_success(), "{}", outcome.err);
        outcome.out
    };
    let original = dump("original");
    let loaded = run("load - -n copy").input(&original).run();
    assert!(loaded.is_success(), "{}", loaded.err);
    assert!(dump("copy") == original, "the copy differs");
}

async fn with_namespaces(world: World, rule: pb::Rule) -> World {
    for name in ["original", "copy"] {
        world.create(name, rule, held_by_all()).await;
    }
    world.cluster.wait_for_newest_level().await;
    world
}

#[tokio::test(flavor = "multi_thread")]
async fn a_set_of_any_size_is_deleted_once() {
    let world = with_namespaces(World::start_with(&US_AND_EU, |_| {}).await, pb::Rule::Set).await;
    let us = world.client("us");
    let sets = us.namespace("original");
    fill(&sets, 5000, 4).await;
    assert_copies(&world, "");
    assert!(sets.commit().check_present("k").delete("k").delete("{k}2").await.unwrap().committed);
    assert!(sets.get("k").await.unwrap().versions.is_empty());

    // More than one change can hold.
    fill(&sets, 2500, 4000).await;
    assert_eq!(sets.get("k").all_elements().await.unwrap().read.elements().len(), 2500);
    let raw = Http::to(&world.cluster.nodes[0]).get("/v1/kv/original/k?raw&timeout=60s").await;
    let raw: serde_json::Value = serde_json::from_slice(&raw.body).unwrap();
    assert_eq!(raw["set"]["elements"].as_array().unwrap().len(), 2500);
    let refused = sets.commit().delete("k").delete("{k}2").await.unwrap_err();
    assert_eq!(refused.reason(), Some("TOO_MANY_ELEMENTS"), "a commit is atomic");
    let id = us.next_request_id();
    sets.delete("k").request_id(id).ack_regions(1).await.unwrap();
    wait_for_keys(&world.client("eu"), "original", 0).await;
    sets.mutate("k", Operations::new().insert("new")).ack_regions(1).await.unwrap();
    for region in ["us", "eu"] {
        let sets = world.client(region).namespace("original");
        sets.delete("k").request_id(id).await.unwrap();
        assert_eq!(sets.get("k").await.unwrap().elements(), ["new"]);
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn more_siblings_than_one_region_keeps_are_loaded_and_deleted() {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    let world = with_namespaces(world, pb::Rule::Siblings).await;
    world.cut_off("us");
    for region in ["us", "eu"] {
        let keys = world.client(region).namespace("original");
        let nothing = keys.get("k").await.unwrap().context;
        for number in 0..12 {
            keys.put("k", format!("{region}{number}")).context(&nothing).await.unwrap();
        }
    }
    world.heal();
    let keys = world.client("us").namespace("original");
    wait_until("us has all", async || keys.get("k").await.unwrap().versions.len() == 24).await;
    assert_copies(&world, " --siblings");
    keys.delete("k").await.unwrap();
    assert!(keys.get("k").await.unwrap().versions.is_empty());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_deletion_of_a_large_field_keeps_what_its_context_has_not_seen() {
    let world = with_namespaces(World::start_with(&[("us", 1)], |_| {}).await, pb::Rule::Map).await;
    let maps = world.client("us").namespace("original");
    let count = |all: Operations, number: u32| all.field(["big", &number.to_string()]).add(1);
    let on = |name| Operations::new().field(["big", name]);
    maps.mutate("k", (0..10).fold(Operations::new().field(["other"]).enable(), count))
        .await
        .unwrap();
    for first in (0..17_000).step_by(1000) {
        let members = (first..first + 1000).map(|number: u32| number.to_string());
        maps.mutate("k", on("set").insert_all(members)).await.unwrap();
    }
    let context = maps.get("k").await.unwrap().context;
    maps.mutate("k", on("set").insert_all(["0", "new"])).await.unwrap();
    maps.mutate("k", Operations::new().field(["big"]).delete()).context(&context).await.unwrap();
    assert_eq!(maps.get("k").field(["big", "set"]).await.unwrap().elements(), ["0", "new"]);
    assert!(maps.get("k").field(["big", "7"]).await.unwrap().versions.is_empty());
    assert_eq!(maps.get("k").field(["other"]).await.unwrap().versions.len(), 1);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_document_that_exceeds_a_request_is_loaded_and_restored_in_parts() {
    let world =
        with_namespaces(World::start_with(&[("us", 1)], |_| {}).await, pb::Rule::Json).await;
    let run = |line: &str| world.cluster.command("us", &format!("{line} --timeout 60s"));
    let member = |name| format!(r#""{name}":{{"e":{{}},"n":null,"v":"{}"}}"#, "x".repeat(900_000));
    let text = format!("{{{}}}", (0..10).map(member).collect::<Vec<_>>().join(","));
    let record = format!(r#"{{"key":"k","value":{text},"ttl":"1h"}}"#);
    let us = world.client("us");
    us.namespace("original").put("k", r#"{"old":1}"#).await.unwrap();
    run("load - -n original").input(&record).await.succeeds();

    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().display();
    run(&format!("backup create {backup}")).await.succeeds();
    run(&format!("backup restore {backup} -n original --as copy")).await.succeeds();
    for keys in ["original", "copy"].map(|name| us.namespace(name)) {
        let got = keys.get("k").await.unwrap();
        assert!(got.value().unwrap() == &text && got.versions[0].expire_time.is_some());
        keys.delete("k").await.unwrap();
    }

    // Other rules get no part of it.
    assert!(!run("load -").input(&record).await.is_success());
    assert!(us.namespace("default").get("k").await.unwrap().versions.is_empty());
    world.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_merged_document_beyond_the_limits_is_loaded_and_deleted() {
        let world = with_namespaces(World::start().await, pb::Rule::Json).await;
        world.cut_off("us");
        world.cut_off("eu");
        for region in ["us", "eu", "ap"] {
            let member = |number| format!(r#""{region}{number}":{{"v":"{}"}}"#, "x".repeat(500));
            let members: Vec<_> = (0..800).map(member).collect();
            let text = format!("{{{}}}", members.join(","));
            world.client(region).namespace("original").put("k", text).await.unwrap();
        }
        world.heal();
        let docs = world.client("us").namespace("original");
        wait_until("the document is merged", async || {
            1 << 20 < docs.get("k").await.unwrap().value().unwrap().len()
        })
        .await;
        assert_copies(&world, "");
        world.client("us").namespace("copy").put("k", "{}").await.unwrap();
        docs.delete("k").ack_regions(2).await.unwrap();
        wait_for_keys(&world.client("ap"), "original", 0).await;
        world.stop().await;
    }
}
