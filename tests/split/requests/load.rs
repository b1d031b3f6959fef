//! Three shards become twelve under load.

use std::cell::Cell;

use futures::future::{join_all, join3};
use tombolo_client::{Client, Keyspace, Operations, proto::Rule};
use tombolo_core::{NamespaceId, ShardId, split::ShardTree};
use tombolo_storage::StorageError;
use tombolo_testing::{Cluster, RULES, all_summaries, frequent_cleanup, random_bytes};

use crate::split::registers::{BLOB_BYTES, PAUSE, Registers};

fn rules() -> impl Iterator<Item = (&'static str, Rule)> {
    RULES.into_iter().chain([("json", Rule::Json), ("bounded", Rule::Bounded)])
}

async fn write(keys: &Keyspace, rule: Rule, key: &str) {
    let new = Operations::new();
    let operations = match rule {
        Rule::Counter | Rule::Bounded => new.add(1),
        Rule::Set => new.insert_all(["a", "b"]),
        Rule::Map => new.field(["a"]).assign("v"),
        Rule::Flag => new.enable(),
        Rule::Max => new.maximum("v"),
        Rule::Min => new.minimum("v"),
        Rule::Json => new.patch(r#"{"a":{"b":1}}"#),
        _ => return drop(keys.put(key, random_bytes(0, BLOB_BYTES)).await.unwrap()),
    };
    keys.mutate(key, operations).await.unwrap();
}

/// Gives new keys of every rule the same value, and then checks that each has it.
async fn write_every_rule(client: &Client, is_done: &Cell<bool>) {
    let write_key = async |name, rule, number: u64| {
        write(&client.namespace(name), rule, &format!("k{number:05}")).await;
    };
    let mut rounds = 0;
    while !is_done.get() {
        for (name, rule) in rules() {
            write_key(name, rule, rounds).await;
            tokio::time::sleep(PAUSE).await;
        }
        rounds += 1;
    }
    for (name, rule) in rules() {
        let keys = client.namespace(name);
        write_key(name, rule, rounds).await;
        let entries = keys.scan().collect().await.unwrap();
        assert_eq!(entries.len() as u64, rounds + 1, "{name}");
        let last = &entries[entries.len() - 1].versions[0];
        for entry in &entries {
            let found = keys.get(&entry.key).await.unwrap().versions;
            assert!(
                matches!(&found[..], [it] if it.value == last.value && it.typed == last.typed),
                "{name}"
            );
        }
    }
}

/// Whether all replicas of a node have trimmed their change logs of the registers.
fn has_trimmed(cluster: &Cluster) -> bool {
    cluster.nodes[0].running().shards().local_replicas().all(|shard| {
        let first = shard.store().changes(NamespaceId::DEFAULT, shard.actor(), 1, 1);
        matches!(first, Err(StorageError::Trimmed { .. }))
    })
}

/// For each founding shard, the XOR of the Merkle roots of its leaves.
async fn roots(client: &Client, namespace: &str) -> [u64; 3] {
    let mut roots = [0; 3];
    for it in all_summaries(client, namespace).await {
        let founder = ShardTree::new(3).lineage(ShardId(it.shard.try_into().unwrap())).last();
        roots[usize::from(founder.unwrap().0)] ^= it.root;
    }
    roots
}

async fn start() -> Cluster {
    Cluster::start_configured(&[("us", 3)], 3, |config| {
        frequent_cleanup(config);
        (config.replication.change_log_bytes, config.watch.history_bytes) = (16 << 10, 16 << 10);
    })
    .await
}

async fn split_under_load(cluster: &Cluster) {
    let is_done = &Cell::new(false);
    let client = cluster.client("us").await;
    cluster.wait_for_newest_level().await;
    for (name, rule) in rules().chain([("still", Rule::Set)]) {
        client.admin().create_namespace(name, rule).await.unwrap();
    }
    for number in 0..24 {
        write(&client.namespace("still"), Rule::Set, &format!("k{number:05}")).await;
    }
    let before = roots(&client, "still").await;
    let registers = Registers::new("register-");
    let clients = join_all(cluster.nodes.iter().map(|node| node.client())).await;
    let load =
        clients.iter().map(|client| registers.exercise(client.namespace("default"), is_done));
    let split = async {
        cluster.wait_in("us", "the change logs are trimmed", async || has_trimmed(cluster)).await;
        cluster.begin_split(12).await;
        // Each shard gets the whole time limit.
        for count in 4..=12 {
            let has_split = async || count <= cluster.shard_ids("us").len();
            cluster.wait_in("us", "another shard has split", has_split).await;
        }
        cluster.wait_for_split("us", 12).await;
        is_done.set(true);
    };
    Box::pin(join3(join_all(load), write_every_rule(&client, is_done), split)).await;
    registers.check();
    assert!(!before.contains(&0));
    assert_eq!(roots(&client, "still").await, before);
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn registers_stay_linearizable_and_no_write_of_any_rule_is_lost() {
        let cluster = start().await;
        split_under_load(&cluster).await;
        cluster.stop().await;
    }
}
