//! The list of late writes outlasts the data from which it is made, or says what it lacks.

use std::time::Duration;

use tombolo::config::Config;
use tombolo_client::Operations;
use tombolo_proto::v1::{self as pb, conflict_service_client::ConflictServiceClient};
use tombolo_testing::{
    channel, random_bytes, wait_until, wait_until_equal, wait_until_no_tombstones,
    world::{World, held_by, marker, wait_until_no_differences, with_home},
};

const NAME: &str = "seats";
const PAIR: [(&str, usize); 2] = [("us", 1), ("eu", 1)];

/// eu has taken over from us, which is cut off. Both have the key `sold`.
async fn after_failover(regions: &[(&str, usize)], configure: impl Fn(&mut Config)) -> World {
    let world = World::start_with(regions, |config| {
        (config.watch.history_bytes, config.watch.history_time) = (0, Duration::ZERO);
        configure(config);
    })
    .await;
    world.create(NAME, pb::Rule::Lww, with_home(held_by(&["us", "eu"]), "us")).await;
    world.client("us").namespace(NAME).put("sold", "ada").ack_regions(1).await.unwrap();
    world.cut_off("us");
    world.fail_over("eu", NAME).await;
    world.wait_for_progress(("eu", "eu"), NAME, |it| it.open && it.home).await;
    world
}

/// Ends the partition, and waits until both regions have collected all garbage.
async fn heal_and_collect(world: &World) {
    world.heal();
    world.wait_finished(NAME).await;
    let (us, eu) = (world.client("us"), world.client("eu"));
    wait_until_equal(&us, &eu, NAME).await;
    wait_until_no_tombstones(&[&us, &eu]).await;
    for region in ["us", "eu"] {
        collect(world, region).await;
    }
}

async fn collect(world: &World, region: &str) {
    for node in
        world.cluster.nodes.iter().filter(|it| it.config.region == region && it.node.is_some())
    {
        node.wait_for_passes("cleanup", 3).await;
    }
}

/// The key and the effect of each listed write, sorted; and the command's notes.
async fn listed(world: &World, region: &str) -> (Vec<String>, String) {
    let outcome = world.cluster.command(region, "ctl namespace late-writes seats -o jsonl").await;
    let row = |it: &serde_json::Value| {
        let effect = it["effect"].as_str().unwrap().trim_start_matches("LATE_WRITE_EFFECT_");
        format!("{} {effect}", it["key"].as_str().unwrap())
    };
    let mut rows: Vec<_> =
        outcome.out.lines().map(|it| row(&serde_json::from_str(it).unwrap())).collect();
    rows.sort();
    let notes =
        if outcome.is_success() { outcome.reports() } else { outcome.fails(1, "the list lacks") };
    assert_eq!(outcome.is_success(), !notes.contains("the list lacks"));
    (rows, notes)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_list_warns_of_a_late_commit_that_has_lost_one_of_its_keys() {
    let world = after_failover(&PAIR, |_| {}).await;
    world.client("us").namespace(NAME).commit().put("{a}1", "us").put("{a}2", "us").await.unwrap();
    world.client("eu").namespace(NAME).put("{a}1", "eu").await.unwrap();
    heal_and_collect(&world).await;
    let (rows, notes) = listed(&world, "eu").await;
    assert_eq!(rows, ["{a}1 DROPPED", "{a}2 APPLIED"]);
    assert!(notes.contains("the commit's other writes"), "{notes}");
    world.stop().await;
}

/// The former home has trimmed its log before it knew of the failover, so nobody has the first put.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_writes_that_arrive_by_repair_are_listed_and_the_unknown_one_is_counted() {
    let world = after_failover(&PAIR, |it| it.replication.change_log_bytes = 1024).await;
    let us = world.client("us").namespace(NAME);
    us.put("{sold}a", "unknown").await.unwrap();
    us.delete("sold").await.unwrap();
    us.put("{sold}a", random_bytes(0, 3000)).await.unwrap();
    us.put("{sold}b", "1").await.unwrap();
    us.put("{sold}b", "2").await.unwrap();
    collect(&world, "us").await;
    heal_and_collect(&world).await;
    world.client("eu").namespace(NAME).put("{sold}a", "new").ack_regions(1).await.unwrap();
    for region in ["us", "eu"] {
        let (rows, notes) = listed(&world, region).await;
        let all = ["sold APPLIED", "{sold}a REPLACED", "{sold}b APPLIED", "{sold}b REPLACED"];
        assert_eq!(rows, all, "{region}");
        assert!(notes.contains("lacks up to 1 late write"), "{region}: {notes}");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_oldest_late_writes_beyond_the_budget_are_only_counted() {
    let world = after_failover(&PAIR, |it| it.ledger.bytes = 3500).await;
    for seed in 0..10 {
        world.client("us").namespace(NAME).put("a", random_bytes(seed, 1000)).await.unwrap();
    }
    heal_and_collect(&world).await;
    wait_until("the log is trimmed", async || listed(&world, "eu").await.0.len() <= 3).await;
    let (rows, notes) = listed(&world, "eu").await;
    assert_eq!(rows, ["a APPLIED", "a REPLACED", "a REPLACED"]);
    assert!(notes.contains("lacks up to 7 late writes"), "{notes}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_of_conflicts_say_that_the_ledger_has_removed_some() {
    let world = World::start_with(&PAIR, |it| it.ledger.bytes = 1024).await;
    let (us, eu) = (world.client("us"), world.client("eu"));
    let notes = async |line| world.cluster.command("us", line).await.reports();
    assert!(!notes("ctl conflict list").await.contains("removed"));
    world.cut_off("us");
    for (seed, client) in [(0, &us), (1, &eu)] {
        client.namespace("default").put("a", random_bytes(seed, 2000)).await.unwrap();
    }
    world.heal();
    eu.namespace("default").put("{a}b", "1").ack_regions(1).await.unwrap();
    collect(&world, "us").await;
    for line in ["ctl conflict list", "ctl conflict stats"] {
        let notes = notes(line).await;
        assert!(notes.contains("the ledger has removed conflicts"), "{line}: {notes}");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_unchanged_fields_of_a_late_document_are_not_listed() {
    let world = World::start_with(&PAIR, |_| {}).await;
    world.cluster.wait_for_newest_level().await;
    world.create(NAME, pb::Rule::Json, with_home(held_by(&["us", "eu"]), "us")).await;
    let us = world.client("us").namespace(NAME);
    us.put("a", r#"{"row":1,"seat":2,"owner":"ada"}"#).ack_regions(1).await.unwrap();
    world.cut_off("us");
    world.fail_over("eu", NAME).await;
    world.wait_for_progress(("eu", "eu"), NAME, |it| it.open && it.home).await;
    us.put("a", r#"{"row":1,"seat":2,"owner":"eve"}"#).await.unwrap();
    heal_and_collect(&world).await;
    let page = world.client("eu").admin().list_late_writes(NAME, String::new()).await.unwrap();
    let paths = page.writes.into_iter().map(|it| it.element.unwrap().field_path.concat());
    let mut paths: Vec<_> = paths.collect();
    paths.sort();
    assert_eq!(paths, ["", "owner"]);
    assert_eq!(listed(&world, "eu").await, (vec!["a APPLIED".to_owned(); 2], String::new()));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletions_are_listed_and_expiries_are_not() {
    use pb::Rule::{Counter, Json, Set, Siblings};
    let world = World::start_with(&PAIR, |_| {}).await;
    world.cluster.wait_for_newest_level().await;
    let rules = [("siblings", Siblings), ("json", Json), ("set", Set), ("counter", Counter)];
    for (name, rule) in rules {
        world.create(name, rule, with_home(held_by(&["us", "eu"]), "us")).await;
    }
    world.cut_off("us");
    let (us, eu, short) = (world.client("us"), world.client("eu"), Duration::from_secs(1));
    for (name, rule) in rules {
        world.fail_over("eu", name).await;
        world.wait_for_progress(("eu", "eu"), name, |it| it.open && it.home).await;
        let keys = us.namespace(name);
        for (key, ttl) in [("expired", short), ("deleted", 3600 * short)] {
            let written = match rule {
                Set => keys.mutate(key, Operations::new().insert("a")).ttl(ttl).await.map(drop),
                Counter => keys.add(key, 1).ttl(ttl).await.map(drop),
                _ => keys.put(key, "1").ttl(ttl).await.map(drop),
            };
            written.unwrap();
        }
        keys.delete("deleted").await.unwrap();
    }
    tokio::time::sleep(short).await;
    world.cluster.command("us", "ctl compact").await.succeeds();
    world.heal();
    for (name, _) in rules {
        world.wait_finished(name).await;
        wait_until_no_differences(&eu, "us", name).await;
        let page = eu.admin().list_late_writes(name, String::new()).await.unwrap();
        let mut listed: Vec<_> = page.writes.into_iter().map(|it| it.key).collect();
        listed.sort();
        assert_eq!(listed, ["deleted", "deleted", "expired"], "{name}");
    }
    world.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn deletions_and_overwritten_puts_stay_listed_on_new_nodes_and_holders_until_erasure() {
        let mut world = after_failover(&[("us", 1), ("eu", 3), ("ap", 1)], |_| {}).await;
        let (us, overwritten) = (world.client("us").namespace(NAME), marker());
        us.delete("sold").await.unwrap();
        us.put("a", overwritten.clone()).await.unwrap();
        us.put("a", "2").await.unwrap();
        us.put("b", "1").await.unwrap();
        world.cluster.nodes[3].stop().await;
        heal_and_collect(&world).await;
        world.client("eu").namespace(NAME).put("b", "2").ack_regions(1).await.unwrap();
        let all = ["a APPLIED", "a REPLACED", "b REPLACED", "sold APPLIED"];
        let all = (all.map(String::from).to_vec(), String::new());
        for region in ["us", "eu"] {
            assert_eq!(listed(&world, region).await, all, "{region}");
        }

        world.apply(NAME, with_home(held_by(&["us", "eu", "ap"]), "eu")).await;
        assert_eq!(listed(&world, "ap").await, all);
        assert!(!world.files_with("ap", &overwritten).is_empty());
        world.apply(NAME, with_home(held_by(&["eu"]), "eu")).await;
        for region in ["us", "ap"] {
            assert!(world.files_with(region, &overwritten).is_empty(), "{region}");
        }

        // An erasure purges the Raft logs, so the node that was down gets a snapshot, like a new one.
        world.create("other", pb::Rule::Lww, held_by(&["eu"])).await;
        world.client("us").admin().delete_namespace("other", None).await.unwrap();
        let two = |it: &pb::RegionProgress| it.nodes.iter().filter(|it| it.erased).count() == 2;
        world.wait_for_progress(("us", "eu"), "other", two).await;
        world.cluster.nodes[3].start().await;
        world.wait_finished("other").await;
        let mut node = ConflictServiceClient::new(channel(&world.cluster.nodes[3]).await);
        let request = pb::ListLateWritesRequest { namespace: NAME.into(), ..Default::default() };
        let page = node.list_late_writes(request).await.unwrap().into_inner();
        assert_eq!((page.writes.len(), page.missing), (4, 0));
        world.stop().await;
    }
}
