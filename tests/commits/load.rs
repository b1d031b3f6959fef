//! Transfers among untagged accounts, while the region changes.

use std::{cell::Cell, time::Duration};

use futures::future::{join, join_all};
use tombolo_client::{Client, Error, Transaction};
use tombolo_testing::{Cluster, TIMEOUT, wait_until, wait_until_equal};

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
