//! What transactions cost the log: those that compete for few keys, and those that only read.

use std::{
    sync::atomic::{AtomicBool, AtomicU32, Ordering},
    time::Duration,
};

use bytes::Bytes;
use futures::future::{join, join_all, try_join};
use tombolo_client::{Error, Keyspace, Transaction, proto::Rule};
use tombolo_core::ShardId;
use tombolo_proto::v1::{self as pb, kv_service_client::KvServiceClient};
use tombolo_testing::{Cluster, channel, metric, new_request_id, no_cleanup, put_request, sized};

const DEADLINE: Duration = Duration::from_secs(500);

async fn start(nodes: usize) -> (Cluster, Keyspace) {
    let cluster = Cluster::start_configured(&[("us", nodes)], 2, no_cleanup).await;
    cluster.wait_for_newest_level().await;
    cluster.wait_for_placement("us").await;
    let keys = cluster.client("us").await.namespace("default");
    (cluster, keys)
}

/// An account with the balance 0 in each of these shards.
async fn open<const N: usize>(cluster: &Cluster, keys: &Keyspace, shards: [u16; N]) -> [String; N] {
    let name = |at: usize| {
        cluster.keys_in(ShardId(shards[at]), &format!("{}/{at}/", shards[N - 1]), 1).remove(0)
    };
    let accounts = std::array::from_fn(name);
    for account in &accounts {
        keys.put(account, r#"{"n":0}"#).await.unwrap();
    }
    accounts
}

async fn balance(tx: &Transaction, account: &str) -> Result<i64, Error> {
    let document: serde_json::Value =
        serde_json::from_slice(&tx.get(account).await?.unwrap()).unwrap();
    Ok(document["n"].as_i64().unwrap())
}

async fn transfer(keys: &Keyspace, from: &str, to: &str, work: Duration) {
    let transfer = keys.transaction(|tx| async move {
        let (source, target) = try_join(balance(&tx, from), balance(&tx, to)).await?;
        tokio::time::sleep(work).await;
        tx.put(from, format!(r#"{{"n":{}}}"#, source - 1));
        tx.put(to, format!(r#"{{"n":{}}}"#, target + 1));
        Ok::<_, Error>(())
    });
    transfer.deadline(DEADLINE).await.unwrap();
}

async fn balances(keys: &Keyspace, accounts: &[String], work: Duration) -> Vec<i64> {
    let read = keys.transaction(|tx| async move {
        let mut balances = Vec::new();
        for account in accounts {
            balances.push(balance(&tx, account).await?);
            tokio::time::sleep(work).await;
        }
        Ok::<_, Error>(balances)
    });
    read.deadline(DEADLINE).await.unwrap()
}

async fn entries(cluster: &Cluster) -> f64 {
    let of_nodes =
        cluster.nodes.iter().map(|node| metric(node, "tombolo_raft_proposed_entries_total"));
    join_all(of_nodes).await.iter().sum()
}

/// The first shard counts each written key, and one for each commit that has failed.
fn writes(cluster: &Cluster) -> u64 {
    cluster.nodes[0].running().shards().replica(ShardId(0)).unwrap().store().activity().writes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_costs_at_most_two_proposals_however_long_it_waits() {
    let (cluster, keys) = start(1).await;
    let (keys, accounts) = (&keys, &open(&cluster, &keys, [0; 4]).await);
    for (clients, work_ms) in [(sized(100, 1000), 30), (4, 1500)] {
        let before = writes(&cluster);
        let client = async |number: usize| {
            for step in [1, 2] {
                let (from, to) = (&accounts[number % 4], &accounts[(number + step) % 4]);
                transfer(keys, from, to, Duration::from_millis(work_ms)).await;
            }
        };
        join_all((0..clients).map(client)).await;
        let finished = 2 * clients as u64;
        let failed = writes(&cluster) - before - 2 * finished;
        assert!(failed <= finished, "{failed} proposals have failed, and {finished} have not");
        assert_eq!(balances(keys, accounts, Duration::ZERO).await, [0; 4]);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_in_two_shards_costs_at_most_the_entries_of_two_commits() {
    const CLIENTS: usize = 60;
    let (cluster, keys) = start(3).await;
    let (keys, accounts) = (&keys, &open(&cluster, &keys, [0, 1, 0, 1]).await);
    let before = entries(&cluster).await;
    let client = |number: usize| {
        let (from, to) = (&accounts[number % 4], &accounts[(number + 1) % 4]);
        transfer(keys, from, to, Duration::from_millis(30))
    };
    join_all((0..CLIENTS).map(client)).await;
    let written = entries(&cluster).await - before;
    assert!(written <= (2 * 3 * CLIENTS) as f64, "{written} entries");
    assert_eq!(balances(keys, accounts, Duration::ZERO).await, [0; 4]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_that_only_reads_writes_no_log_entry() {
    let (cluster, plain) = start(3).await;
    let client = cluster.client("us").await;
    client.admin().create_namespace("documents", Rule::Json).await.unwrap();
    for keys in [plain, client.namespace("documents")] {
        for shards in [[0, 0], [0, 1]] {
            let accounts = open(&cluster, &keys, shards).await;
            let before = entries(&cluster).await;
            for _ in 0..20 {
                assert_eq!(balances(&keys, &accounts, Duration::ZERO).await, [0, 0]);
            }
            let absent =
                |tx: Transaction| async move { try_join(tx.get("{a}1"), tx.get("{a}2")).await };
            assert_eq!(keys.transaction(absent).await.unwrap(), (None, None));
            // Background work has a few.
            let written = entries(&cluster).await - before;
            assert!(written < 10.0, "{written} entries");
        }
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_reader_sees_whole_commits_and_is_not_starved_by_writes_without_turns() {
    let (cluster, keys) = start(3).await;
    let (keys, accounts) = (&keys, &open(&cluster, &keys, [0, 1]).await);
    let (is_done, count) = (&AtomicBool::new(false), AtomicU32::new(0));
    let write = async {
        while !is_done.load(Ordering::Relaxed) {
            let value = format!(r#"{{"n":{}}}"#, count.fetch_add(1, Ordering::Relaxed));
            keys.commit().put(&accounts[0], value.clone()).put(&accounts[1], value).await.unwrap();
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let read = async {
        for work_ms in [0, 1, 10, 300].repeat(5) {
            let found = balances(keys, accounts, Duration::from_millis(work_ms)).await;
            assert_eq!(found[0], found[1]);
        }
        is_done.store(true, Ordering::Relaxed);
    };
    join(write, read).await;
    cluster.stop().await;
}

/// A commit that writes both keys, if they are as they are now.
async fn attempt(keys: &Keyspace, accounts: &[String; 2], turn: Bytes) -> pb::CommitRequest {
    let mut request = pb::CommitRequest {
        namespace: "default".to_owned(),
        request_id: Some(new_request_id()),
        attempt: Some(pb::TransactionAttempt { turn, duration_ms: 20_000, can_wait: true }),
        ..Default::default()
    };
    for account in accounts {
        let (key, context) =
            (Bytes::from(account.clone()), keys.get(account).await.unwrap().context);
        let condition = Some(pb::check::Condition::ContextCurrent(context));
        request.checks.push(pb::Check { key: key.clone(), condition });
        let action = put_request("", "v").value.map(pb::write::Action::Put);
        request.writes.push(pb::Write { key, action, ..Default::default() });
    }
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_that_has_waited_gets_its_first_result_when_it_is_repeated() {
    let (cluster, keys) = start(1).await;
    let kv = KvServiceClient::new(channel(&cluster.nodes[0]).await);
    let send = async |request: &pb::CommitRequest| {
        kv.clone().commit(request.clone()).await.unwrap().into_inner()
    };
    for shards in [[0, 0], [0, 1]] {
        let accounts = open(&cluster, &keys, shards).await;
        let older = attempt(&keys, &accounts, Bytes::new()).await;
        keys.put(&accounts[1], "changed").await.unwrap();
        let turn = send(&older).await.turn;
        let mut younger = attempt(&keys, &accounts, Bytes::new()).await;
        for _ in 0..3 {
            let reply = send(&younger).await;
            assert!(reply.keep_waiting && !reply.committed && reply.waited_ms >= 900, "{reply:?}");
            younger.attempt.as_mut().unwrap().turn = reply.turn;
        }
        let older = attempt(&keys, &accounts, turn).await;
        let first = send(&older).await;
        assert!(first.committed);

        // Its own writes have made its checks fail.
        let repeated = send(&older).await;
        assert_eq!((repeated.committed, repeated.results), (true, first.results));
        let before = writes(&cluster);
        let refused = send(&younger).await;
        assert_eq!((refused.committed, refused.keep_waiting), (false, false));
        assert_eq!(refused.failed_checks.len(), 2);
        assert_eq!(writes(&cluster), before);
        assert!(send(&attempt(&keys, &accounts, refused.turn).await).await.committed);
    }
    cluster.stop().await;
}

#[tokio::test]
async fn bookings_in_two_shards_fill_a_range_exactly_and_a_scan_alone_writes_no_log_entry() {
    let (cluster, keys) = start(3).await;
    let book = async |guest: usize| {
        let booking = keys.transaction(|tx| async move {
            let taken = tx.scan("{room}/").await?.len();
            if taken < 5 {
                tx.put(format!("{{room}}/{guest}"), "booked");
                tx.put(format!("invoice/{guest}"), taken.to_string());
            }
            Ok::<_, Error>(taken)
        });
        booking.deadline(DEADLINE).await.unwrap()
    };
    let mut taken = join_all((0..12).map(book)).await;
    taken.sort_unstable();
    assert_eq!(taken, [0, 1, 2, 3, 4, 5, 5, 5, 5, 5, 5, 5]);

    // The verdicts of those commits are dropped in the background.
    let mut fewest = f64::MAX;
    for _ in 0..3 {
        let before = entries(&cluster).await;
        assert_eq!(book(99).await, 5);
        fewest = fewest.min(entries(&cluster).await - before);
    }
    assert!(fewest < 1.0, "{fewest} entries");
    cluster.stop().await;
}
