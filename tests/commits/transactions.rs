//! Functions that run again after a conflict.

use std::{
    sync::atomic::{AtomicBool, AtomicU32, Ordering},
    time::Duration,
};

use futures::future::{join, join_all, try_join, try_join_all};
use tombolo_client::{Error, Keyspace, Operations, Session, Transaction, proto::Rule};
use tombolo_core::{
    ShardId,
    token::{SessionToken, TokenKey},
};
use tombolo_testing::{
    Cluster, assert_reason,
    world::{World, held_by_all, with_home},
};

async fn start() -> (Cluster, Keyspace) {
    let cluster = Cluster::start(&[("us", 1)], 2).await;
    cluster.wait_for_newest_level().await;
    let keys = cluster.client("us").await.namespace("default");
    (cluster, keys)
}

/// A key for each of these shards.
fn keys_in<const N: usize>(cluster: &Cluster, shards: [u16; N]) -> [String; N] {
    std::array::from_fn(|at| cluster.keys_in(ShardId(shards[at]), &format!("{at}/"), 1).remove(0))
}

async fn balance(tx: &Transaction, account: &str) -> Result<i64, Error> {
    Ok(tx.get(account).await?.map_or(0, |it| serde_json::from_slice(&it).unwrap()))
}

async fn transfer_among_4_accounts(shards: [u16; 4]) {
    let (cluster, keys) = start().await;
    let (keys, accounts) = (&keys, &keys_in(&cluster, shards));
    let finished = &AtomicU32::new(0);
    // Those that have finished keep competing, with transfers of nothing.
    let client = |number: usize| async move {
        for turn in (0..).take_while(|_| finished.load(Ordering::Relaxed) < 16) {
            let (from, to) = (&accounts[turn % 4], &accounts[(turn + 1 + number % 3) % 4]);
            let transfer = keys.transaction(|tx| async move {
                let (source, target) = try_join(balance(&tx, from), balance(&tx, to)).await?;
                let amount = i64::from(turn == 0);
                tx.put(from, (source - amount).to_string());
                tx.put(to, (target + amount).to_string());
                Ok::<_, Error>(())
            });
            transfer.deadline(Duration::from_secs(60)).await.unwrap();
            finished.fetch_add(u32::from(turn == 3), Ordering::Relaxed);
        }
    };
    join_all((0..16).map(client)).await;
    let read = |tx| async move {
        let mut balances = Vec::new();
        for account in accounts {
            balances.push(balance(&tx, account).await?);
        }
        Ok::<_, Error>(balances)
    };
    assert_eq!(keys.transaction(read).await.unwrap(), [-16, 6, 5, 5]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_of_16_clients_finishes_its_transfers_among_4_accounts() {
    Box::pin(transfer_among_4_accounts([0; 4])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_of_16_clients_finishes_its_transfers_among_4_accounts_in_two_shards() {
    Box::pin(transfer_among_4_accounts([0, 1, 0, 1])).await;
}

/// A client of `far` reads all accounts and takes its time, while a client of `keys` keeps changing each.
async fn outlast_fast_clients(keys: &Keyspace, far: &Keyspace, accounts: &[String]) {
    let is_done = &AtomicBool::new(false);
    let fast = async |account: &String| {
        while !is_done.load(Ordering::Relaxed) {
            let add = keys.transaction(|tx| async move {
                tx.put(account, (balance(&tx, account).await? + 1).to_string());
                Ok::<_, Error>(())
            });
            add.deadline(Duration::from_secs(60)).await.unwrap();
        }
    };
    let slow = async {
        for writes in [false, true] {
            let sum = far.transaction(|tx| async move {
                let balances = try_join_all(accounts.iter().map(|it| balance(&tx, it))).await?;
                tokio::time::sleep(Duration::from_millis(200)).await;
                if writes {
                    tx.put("sum", balances.iter().sum::<i64>().to_string());
                }
                Ok::<_, Error>(())
            });
            sum.deadline(Duration::from_secs(20)).await.unwrap();
        }
        is_done.store(true, Ordering::Relaxed);
    };
    join(join_all(accounts.iter().map(fast)), slow).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_transaction_gets_its_turn_among_fast_ones_on_other_nodes() {
    let cluster = Cluster::start(&[("us", 3)], 3).await;
    cluster.wait_for_newest_level().await;
    let keys = &cluster.client("us").await.namespace("default");
    Box::pin(outlast_fast_clients(keys, keys, &keys_in(&cluster, [0, 1, 2]))).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_reads_each_part_of_its_transaction_in_another_region() {
    let (cluster, us, eu) = Cluster::start_pair(2).await;
    cluster.wait_for_newest_level().await;
    let (names, session) = (&keys_in(&cluster, [0, 1]), Session::new());
    let keys = us.namespace("default").with_session(&session);
    let write = keys.transaction(|tx| async move {
        names.iter().for_each(|name| tx.put(name, "v"));
        Ok::<_, Error>(())
    });
    write.await.unwrap();
    let token = SessionToken::decode(&TokenKey::without_secret("test"), &session.token()).unwrap();
    assert_eq!(Vec::from_iter(token.iter().map(|(_, shard, _)| shard.0)), [0, 1]);
    for name in names {
        let read = eu.namespace("default").with_session(&session).get(name).await;
        assert_eq!(read.unwrap().value().unwrap(), "v");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_that_was_only_read_prevents_write_skew() {
    let (cluster, keys) = start().await;
    let (keys, attempts) = (&keys, &AtomicU32::new(0));
    for shards in [[0, 0], [0, 1], [1, 0]] {
        let [other, own] = &keys_in(&cluster, shards);
        keys.delete(other).await.unwrap();
        let claim = keys.transaction(|tx| async move {
            let is_free = tx.get(other).await?.is_none();
            if attempts.fetch_add(1, Ordering::Relaxed) == 0 {
                keys.put(other, "taken").await?;
                assert_eq!(tx.get(other).await?, None, "a read is repeatable");
            }
            if is_free {
                tx.put(own, "taken");
                assert_eq!(tx.get(own).await?.unwrap(), "taken");
            }
            Ok::<_, Error>(is_free)
        });
        assert!(!claim.await.unwrap());
        assert_eq!(
            (keys.get(own).await.unwrap().value(), attempts.swap(0, Ordering::Relaxed)),
            (None, 2)
        );
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_error_writes_nothing_and_is_returned_only_after_current_reads() {
    let (cluster, keys) = start().await;
    let keys = &keys;
    let compare = keys.transaction(|tx| async move {
        let first = tx.get("{a}/1").await?;
        keys.commit().check_absent("{a}/1").put("{a}/1", "v").put("{a}/2", "v").await?;
        tx.put("{a}/3", "v");
        let cause = if first == tx.get("{a}/2").await? { "equal" } else { "torn" };
        Err::<(), _>(anyhow::anyhow!(cause))
    });
    assert_eq!(compare.await.unwrap_err().to_string(), "equal");
    assert_eq!(keys.get("{a}/3").await.unwrap().value(), None);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endless_conflicts_and_misuse_are_refused() {
    let (cluster, keys) = start().await;
    let keys = &keys;
    let disturbed = keys.transaction(|tx| async move {
        tx.get("k").await?;
        keys.put("k", "other").await?;
        tokio::time::sleep(Duration::from_millis(500)).await;
        tx.put("k", "own");
        Ok::<_, Error>(())
    });
    assert_reason(&disturbed.deadline(Duration::from_secs(3)).await.unwrap_err(), "CONFLICT_MOVED");
    let escaped = keys.transaction(|tx| async move {
        tx.put("k", "own");
        Ok::<_, Error>(tx)
    });
    assert!(matches!(escaped.await, Err(Error::Invalid { .. })));
    assert_eq!(keys.get("k").await.unwrap().value().unwrap(), "other");

    let client = cluster.client("us").await;
    client.admin().create_namespace("counters", Rule::Counter).await.unwrap();
    let counters = client.namespace("counters");
    let add = |tx: Transaction| async move {
        (1..3).try_for_each(|it| tx.mutate("n", Operations::new().add(it)))
    };
    counters.transaction(add).await.unwrap();
    assert_eq!(counters.get("n").await.unwrap().counter(), 3);
    let read = counters.transaction(|tx| async move { tx.get("n").await });
    assert_reason(&read.await.unwrap_err(), "TYPE_MISMATCH");
    cluster.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_transaction_of_another_region_gets_its_turn_in_the_home() {
        let world = World::start_with(&[("us", 1), ("eu", 1)], |_| {}).await;
        world.create("homed", Rule::Lww, with_home(held_by_all(), "us")).await;
        world.cluster.wait_for_newest_level().await;
        let [us, eu] = ["us", "eu"].map(|it| world.client(it).namespace("homed"));
        Box::pin(outlast_fast_clients(&us, &eu, &keys_in(&world.cluster, [0, 1]))).await;
        world.stop().await;
    }
}
