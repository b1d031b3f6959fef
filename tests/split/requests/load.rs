//! Three shards become twelve under load.

use std::{cell::Cell, process::Stdio, time::Duration};

use futures::future::{join_all, join3};
use tombolo_client::{Client, Keyspace, Operations, proto::Rule};
use tombolo_core::{ShardId, split::ShardTree};
use tombolo_testing::{Cluster, RULES, TIMEOUT, all_summaries, frequent_cleanup, random_bytes};

use crate::split::{
    python::released_python,
    registers::{BLOB_BYTES, Caller, PAUSE, Registers},
};

fn rules() -> impl Iterator<Item = (&'static str, Rule)> {
    RULES.into_iter().chain([("json", Rule::Json), ("bounded", Rule::Bounded)])
}

async fn write(keys: &Keyspace, rule: Rule, number: u64) {
    let (key, new) = (format!("k{number:05}"), Operations::new());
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
    let mut rounds = 0;
    while !is_done.get() {
        for (name, rule) in rules() {
            write(&client.namespace(name), rule, rounds).await;
            tokio::time::sleep(PAUSE).await;
        }
        rounds += 1;
    }
    for (name, rule) in rules() {
        let keys = client.namespace(name);
        write(&keys, rule, rounds).await;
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
        // 39 replicas in one process keep a slow machine busy with heartbeats.
        config.raft.heartbeat_interval = Duration::from_millis(500);
        // For scans, which have no deadline of their own. The default is below an election timeout of tests.
        config.limits.default_deadline = TIMEOUT;
        (config.replication.change_log_bytes, config.watch.history_bytes) = (16 << 10, 16 << 10);
    })
    .await
}

async fn split_under_load(cluster: Cluster, callers: Vec<Caller>) {
    let client = cluster.client("us").await;
    cluster.wait_for_newest_level().await;
    for (name, rule) in rules().chain([("still", Rule::Set)]) {
        client.admin().create_namespace(name, rule).await.unwrap();
    }
    for number in 0..24 {
        write(&client.namespace("still"), Rule::Set, number).await;
    }
    let (before, is_done) = (roots(&client, "still").await, Cell::new(false));
    let registers = Registers::new("register-");
    let load = join_all(callers.into_iter().map(|it| registers.exercise(it, &is_done)));
    let split = async {
        cluster.begin_split(12).await;
        // Each shard gets the whole time limit.
        for count in 4..=12 {
            let has_split = async || count <= cluster.shard_ids("us").len();
            cluster.wait_in("us", "another shard has split", has_split).await;
        }
        cluster.wait_for_split("us", 12).await;
        is_done.set(true);
    };
    Box::pin(join3(load, write_every_rule(&client, &is_done), split)).await;
    registers.check();
    assert!(!before.contains(&0));
    assert_eq!(roots(&client, "still").await, before);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn registers_stay_linearizable_and_no_write_of_any_rule_is_lost() {
    let cluster = start().await;
    let clients = join_all(cluster.nodes.iter().map(|it| it.client())).await;
    let callers = clients.iter().map(|it| Caller::Library(it.namespace("default"))).collect();
    split_under_load(cluster, callers).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the released programs in TOMBOLO_0_2 and TOMBOLO_0_3, and the Python tests' environment"]
async fn registers_stay_linearizable_for_released_clients() {
    let (cluster, source) = (start().await, tempfile::TempDir::new().unwrap());
    let addresses = cluster.addresses("us");
    let python = released_python("requests/load.py", source.path()).await;
    let mut python = python.arg(&addresses[0]).into_command();
    let python = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut callers = vec![Caller::Python(Box::new(python))];
    for (variable, address) in ["TOMBOLO_0_2", "TOMBOLO_0_3"].into_iter().zip(&addresses[1..]) {
        callers.push(Caller::Program(std::env::var_os(variable).unwrap(), address.clone()));
    }
    split_under_load(cluster, callers).await;
}
