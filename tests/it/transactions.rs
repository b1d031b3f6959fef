//! Functions that run again after a conflict.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use futures::future::{join_all, try_join};
use tombolo_client::{Error, Keyspace, Operations, Transaction, proto::Rule};
use tombolo_testing::{Cluster, assert_reason};

async fn start() -> (Cluster, Keyspace) {
    let cluster = Cluster::start(&[("us", 1)], 2).await;
    let keys = cluster.client("us").await.namespace("default");
    (cluster, keys)
}

async fn balance(tx: &Transaction, account: usize) -> Result<i64, Error> {
    let value = tx.get(format!("{{bank}}/{account}")).await?;
    Ok(value.map_or(0, |it| serde_json::from_slice(&it).unwrap()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_of_16_clients_finishes_its_transfers_among_4_accounts() {
    let (cluster, keys) = start().await;
    let client = |number: usize| {
        let keys = keys.clone();
        tokio::spawn(async move {
            for from in 0..4 {
                let to = (from + 1 + number % 3) % 4;
                let transfer = keys.transaction(|tx| async move {
                    let (source, target) = try_join(balance(&tx, from), balance(&tx, to)).await?;
                    let amount = i64::from(from == 0);
                    tx.put(format!("{{bank}}/{from}"), (source - amount).to_string());
                    tx.put(format!("{{bank}}/{to}"), (target + amount).to_string());
                    Ok::<_, Error>(())
                });
                transfer.deadline(Duration::from_secs(60)).await.unwrap();
            }
        })
    };
    join_all((0..16).map(client)).await.into_iter().for_each(Result::unwrap);
    let read =
        |tx| async move { join_all((0..4).map(|it| balance(&tx, it))).await.into_iter().collect() };
    let balances: Result<Vec<_>, Error> = keys.transaction(read).await;
    assert_eq!(balances.unwrap(), [-16, 6, 5, 5]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_that_was_only_read_prevents_write_skew() {
    let (cluster, keys) = start().await;
    let (keys, attempts) = (&keys, &AtomicU32::new(0));
    let claim = keys.transaction(|tx| async move {
        let is_free = tx.get("{a}/other").await?.is_none();
        if attempts.fetch_add(1, Ordering::Relaxed) == 0 {
            keys.put("{a}/other", "taken").await?;
            assert_eq!(tx.get("{a}/other").await?, None, "a read is repeatable");
        }
        if is_free {
            tx.put("{a}/own", "taken");
            assert_eq!(tx.get("{a}/own").await?.unwrap(), "taken");
        }
        Ok::<_, Error>(is_free)
    });
    assert!(!claim.await.unwrap());
    assert_eq!(
        (keys.get("{a}/own").await.unwrap().value(), attempts.load(Ordering::Relaxed)),
        (None, 2)
    );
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
