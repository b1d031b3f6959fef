//! Transfers among untagged accounts, and bulk writes, while the region changes.

use std::{cell::Cell, time::Duration};

use futures::future::{join, join_all};
use tombolo_client::{Client, Error, Operations, Transaction, proto::Rule};
use tombolo_testing::{
    Cluster, TIMEOUT, US_AND_EU, put_all, wait_until, wait_until_equal,
    world::{World, held_by_all, with_home},
};

use super::count_parts;

const ACCOUNTS: u64 = 8;

async fn balance(tx: &Transaction, account: u64) -> Result<i64, Error> {
    let value = tx.get(format!("account/{}", account % ACCOUNTS)).await?;
    Ok(value.map_or(0, |it| String::from_utf8_lossy(&it).parse().unwrap()))
}

/// Every fourth transaction checks the total. Returns the balances that the acknowledged transfers have changed.
async fn transfer(client: &Client, number: u64, is_done: &Cell<bool>) -> [i64; 8] {
    let (keys, mut changes) = (client.namespace("default"), [0; 8]);
    for turn in (0..).take_while(|_| !is_done.get()) {
        let (from, to) = ((number + turn) % ACCOUNTS, (number + turn + 1 + turn % 7) % ACCOUNTS);
        let run = keys.transaction(|tx| async move {
            let mut total = 0;
            for account in (0..ACCOUNTS).filter(|_| turn % 4 == 0) {
                total += balance(&tx, account).await?;
            }
            tx.put(format!("account/{from}"), (balance(&tx, from).await? - 1).to_string());
            tx.put(format!("account/{to}"), (balance(&tx, to).await? + 1).to_string());
            Ok::<_, Error>(total)
        });
        assert_eq!(run.deadline(TIMEOUT).await.unwrap(), 0);
        changes[usize::try_from(from).unwrap()] -= 1;
        changes[usize::try_from(to).unwrap()] += 1;
        tokio::time::sleep(Duration::from_millis(150)).await;
    }
    changes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_transfer_counts_once_through_restarts_a_new_node_and_a_split() {
    let mut cluster = Cluster::start(&[("us", 3), ("eu", 1)], 2).await;
    cluster.wait_for_newest_level().await;
    let (us, eu, is_done) =
        (cluster.client("us").await, cluster.client("eu").await, Cell::new(false));
    let changes = async {
        for index in 0..3 {
            cluster.nodes[index].stop().await;
            cluster.nodes[index].start().await;
            cluster.wait_ready().await;
        }
        cluster.join("us", "").await;
        cluster.split(4).await;
        cluster.wait_for_placement("us").await;
        is_done.set(true);
    };
    let (all, ()) =
        join(join_all((0..3).map(|it| transfer(&us, it, &is_done))), Box::pin(changes)).await;
    assert!(all.iter().flatten().any(|&it| it != 0));
    for account in 0..ACCOUNTS {
        let found =
            us.namespace("default").transaction(|tx| async move { balance(&tx, account).await });
        let expected: i64 = all.iter().map(|it| it[usize::try_from(account).unwrap()]).sum();
        assert_eq!(found.await.unwrap(), expected);
    }
    wait_until_equal(&us, &eu, "default").await;
    wait_until("no part is left", async || count_parts(&cluster) == 0).await;
    cluster.stop().await;
}

/// Until `change` has ended, adds 1 to each of 24 counters, and writes and deletes other keys. Returns the number of rounds.
async fn write_and_delete_during(client: &Client, change: impl Future<Output = ()>) -> i64 {
    let [counts, plain] = ["counts", "plain"].map(|it| client.namespace(it));
    let (is_done, mut rounds) = (Cell::new(false), 0);
    let load = async {
        while !is_done.get() {
            let mut writer = counts.bulk_writer();
            for key in (0..24).flat_map(|it| [format!("kept/{it}"), format!("gone/{it}")]) {
                writer.mutate(key, Operations::new().add(1)).await.unwrap();
            }
            writer.flush().await.unwrap();
            put_all(&plain, (0..24).map(|it| (format!("gone/{it}"), "v"))).await;
            for keys in [&counts, &plain] {
                let outcome = keys.delete_prefix("gone/").await.unwrap();
                assert_eq!((outcome.deleted, outcome.kept), (24, 0));
            }
            rounds += 1;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let change = async {
        change.await;
        is_done.set(true);
    };
    Box::pin(join(load, change)).await;
    rounds
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_writes_count_once_and_prefixes_are_deleted_during_a_split_and_a_move_of_the_home() {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    let namespaces = [("counts", Rule::Counter), ("plain", Rule::Lww)];
    for (name, rule) in namespaces {
        world.create(name, rule, with_home(held_by_all(), "us")).await;
    }
    world.cluster.wait_for_newest_level().await;
    // An idle client does not learn of the split, so its batches have keys of two shards.
    let (busy, idle) = (world.client("us"), world.cluster.client("us").await);
    let mut rounds = write_and_delete_during(&busy, Box::pin(world.cluster.split(4))).await;
    let move_homes =
        join_all(namespaces.map(|it| world.apply(it.0, with_home(held_by_all(), "eu"))));
    rounds += write_and_delete_during(&idle, async { drop(move_homes.await) }).await;

    let replicas = world.cluster.nodes.iter().flat_map(|it| it.running().shards().local_replicas());
    assert_ne!(replicas.map(|it| it.store().commit_marks().steps).sum::<u64>(), 0);
    wait_until_equal(&busy, &world.client("eu"), "counts").await;
    for client in [busy, world.client("eu")] {
        let kept = client.namespace("counts").batch_get((0..24).map(|it| format!("kept/{it}")));
        assert_eq!(Vec::from_iter(kept.await.unwrap().iter().map(|it| it.counter())), [rounds; 24]);
        assert!(client.namespace("plain").scan().collect().await.unwrap().is_empty());
    }
    world.stop().await;
}
