//! Three shards become twelve under load.

use std::{cell::Cell, ffi::OsString, fmt::Write as _, process::Stdio};

use futures::future::{join, join_all, join3};
use tokio::io::AsyncWriteExt as _;
use tombolo_client::{Client, Keyspace, Operations, proto::Rule};
use tombolo_core::{NamespaceId, ShardId, split::ShardTree};
use tombolo_storage::StorageError;
use tombolo_testing::{
    Cluster, Invocation, RULES, all_summaries, frequent_cleanup, in_time, random_bytes,
};

use crate::split::{
    python::released_python,
    registers::{BLOB_BYTES, Caller, PAUSE, Registers, Released},
};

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

/// The command with which a released client writes a key of a rule.
fn command(rule: Rule, key: &str) -> String {
    let operation = match rule {
        Rule::Counter | Rule::Bounded => "add=1",
        Rule::Set => "insert=a",
        Rule::Map => "a:assign=v",
        Rule::Flag => "enable",
        Rule::Max => "max=v",
        Rule::Min => "min=v",
        _ => return format!(r#"put {key} {{"a":"{}"}}"#, "v".repeat(BLOB_BYTES)),
    };
    format!("mutate {key} {operation}")
}

/// Gives new keys of every rule the same value, and then checks that each has it.
async fn write_every_rule(
    client: &Client,
    (writer, mut released): (usize, Option<Released>),
    is_done: &Cell<bool>,
) {
    let mut write_key = async |name, rule, number: u64| {
        let key = format!("{writer}-{number:05}");
        match &mut released {
            Some(released) => drop(released.run(name, &command(rule, &key)).await),
            None => write(&client.namespace(name), rule, &key).await,
        }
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
        let entries = keys.scan().prefix(format!("{writer}-")).collect().await.unwrap();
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

/// Feeds one `load` of a program, whose client groups keys by the shards that it knows, and then counts them.
async fn keep_loading(
    cluster: &Cluster,
    (number, program): (usize, &OsString),
    is_done: &Cell<bool>,
) {
    let load = Invocation::of(program).words("load - --format tsv").at(&cluster.addresses("us")[0]);
    let mut load =
        load.into_command().stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let (mut input, prefix, mut count) = (load.stdin.take().unwrap(), format!("load{number}-"), 0);
    while !is_done.get() {
        let mut rows = String::new();
        for _ in 0..32 {
            writeln!(rows, "{prefix}{count}\tvalue").unwrap();
            count += 1;
        }
        if input.write_all(rows.as_bytes()).await.is_err() {
            break;
        }
        tokio::time::sleep(4 * PAUSE).await;
    }
    drop(input);
    let output = in_time("the load ends", load.wait_with_output()).await.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let keys = cluster.client("us").await.namespace("default");
    assert_eq!(keys.scan().prefix(prefix).collect().await.unwrap().len(), count);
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

async fn split_under_load(
    cluster: &Cluster,
    callers: Vec<Caller>,
    writers: Vec<Option<Released>>,
    is_done: &Cell<bool>,
) {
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
    let load = join_all(callers.into_iter().map(|it| registers.exercise(it, is_done)));
    let writers = writers.into_iter().enumerate().map(|it| write_every_rule(&client, it, is_done));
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
    Box::pin(join3(load, join_all(writers), split)).await;
    registers.check();
    assert!(!before.contains(&0));
    assert_eq!(roots(&client, "still").await, before);
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn registers_stay_linearizable_and_no_write_of_any_rule_is_lost() {
        let cluster = start().await;
        let clients = join_all(cluster.nodes.iter().map(|it| it.client())).await;
        let callers = clients.iter().map(|it| Caller::Library(it.namespace("default"))).collect();
        split_under_load(&cluster, callers, vec![None], &Cell::new(false)).await;
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs the released programs in TOMBOLO_0_2 and TOMBOLO_0_3, and the Python tests' environment"]
    async fn registers_stay_linearizable_and_no_write_of_released_clients_is_lost() {
        let (cluster, source) = (start().await, tempfile::TempDir::new().unwrap());
        let addresses = cluster.addresses("us");
        let programs = ["TOMBOLO_0_2", "TOMBOLO_0_3"].map(|it| std::env::var_os(it).unwrap());
        let released = async || {
            let python = released_python("requests/load.py", source.path()).await;
            let mut python = python.arg(&addresses[0]).into_command();
            let python = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            let pairs = programs.iter().zip(&addresses[1..]);
            let programs =
                pairs.map(|(program, at)| Released::Program(program.clone(), at.clone()));
            programs.chain([Released::Python(Box::new(python))])
        };
        let callers = released().await.map(Caller::Released).collect();
        let (writers, is_done) = (released().await.map(Some).collect(), Cell::new(false));
        let loads = programs.iter().enumerate().map(|it| keep_loading(&cluster, it, &is_done));
        Box::pin(join(join_all(loads), split_under_load(&cluster, callers, writers, &is_done)))
            .await;
        cluster.stop().await;
    }
}
