//! Exactly-once execution while leaders are killed.

use std::{collections::BTreeMap, time::Duration};

use futures::future::{join, join_all};
use tokio::{sync::Notify, time::Instant};
use tombolo_client::{Client, Error, Keyspace, MutateOutcome, proto};
use tombolo_core::key_hash::shard_of_key;
use tombolo_testing::{
    TIMEOUT, connect,
    demo::{endpoints, kill_leader, start},
    sized, wait_for_namespace, wait_until,
};

const REGIONS: [&str; 2] = ["us", "eu"];
const CLIENTS: usize = 8;
/// For each kill.
const REQUESTS_PER_CLIENT: usize = 20;
const COUNTERS: usize = 5;
const SHARDS: u16 = 2;
const BULK_WRITES: u64 = 16_000;

/// Increments a counter, and retries until the outcome is known.
async fn add(counters: &Keyspace, key: &str, id: proto::RequestId) -> MutateOutcome {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match counters.add(key, 1).request_id(id).await {
            Ok(outcome) => return outcome,
            Err(Error::Precondition { detail }) => panic!("refused: {detail:?}"),
            Err(error) => assert!(Instant::now() < deadline, "timed out: {error}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Repeats all requests: sends each twice to the client's own region, or twice to both regions at
/// once.
async fn send_all(client: &Client, [local, remote]: [&Keyspace; 2], under_way: &Notify) {
    for number in 0..REQUESTS_PER_CLIENT {
        if number == REQUESTS_PER_CLIENT / 4 {
            under_way.notify_one();
        }
        let key = format!("k{}", number % COUNTERS);
        let id = client.next_request_id();
        if number % 4 == 0 {
            let first = join(add(local, &key, id), add(remote, &key, id)).await;
            let repeated = join(add(local, &key, id), add(remote, &key, id)).await;
            assert_eq!((first.0.dot, first.1.dot), (repeated.0.dot, repeated.1.dot));
        } else {
            let first = add(local, &key, id).await;
            let repeated = add(local, &key, id).await;
            assert_eq!((first.dot, first.sum), (repeated.dot, repeated.sum));
        }
    }
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn repeated_requests_count_once_while_leaders_are_killed() {
        let data = tempfile::tempdir().expect("a directory");
        let demo = start(&data, &REGIONS, 3, SHARDS).await;
        let us = connect(endpoints(&demo, "us")).await;
        let eu = connect(endpoints(&demo, "eu")).await;
        us.admin().create_namespace("counters", proto::Rule::Counter).await.expect("created");
        let [in_us, in_eu] = [us.namespace("counters"), eu.namespace("counters")];
        wait_for_namespace(&eu, "counters").await;

        let kills = sized(2, 6);
        for round in 0..kills {
            let under_way = Notify::new();
            let clients = (0..CLIENTS).map(|number| match number % 2 {
                0 => send_all(&us, [&in_us, &in_eu], &under_way),
                _ => send_all(&eu, [&in_eu, &in_us], &under_way),
            });
            let kill = async {
                under_way.notified().await;
                kill_leader(&demo, REGIONS[round % 2], [&us, &eu][round % 2]).await
            };
            let (_, killed) = join(join_all(clients), kill).await;
            demo.restart(&killed).await.expect("the node starts again");
        }

        let requests = i64::try_from(kills * CLIENTS * REQUESTS_PER_CLIENT).unwrap();
        let expected = requests / i64::try_from(COUNTERS).unwrap();
        for counters in [&in_us, &in_eu] {
            for number in 0..COUNTERS {
                let key = format!("k{number}");
                let mut sum = 0;
                wait_until(&format!("{key} is {expected}"), async || {
                    sum = counters.get(key.clone()).await.map_or(sum, |got| got.counter());
                    assert!(sum <= expected + requests, "{sum}");
                    sum == expected
                })
                .await;
            }
        }
        demo.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn bulk_writes_are_applied_once_while_a_leader_is_killed() {
        let data = tempfile::tempdir().expect("a directory");
        let demo = start(&data, &["us"], 3, SHARDS).await;
        let client = connect(endpoints(&demo, "us")).await;
        let keys = client.namespace("default");

        let mut writer = keys.bulk_writer();
        for number in 0..BULK_WRITES {
            if number == BULK_WRITES / 2 {
                // Batches are in flight.
                kill_leader(&demo, "us", &client).await;
            }
            writer.put(format!("k{number}"), number.to_string()).await.expect("no write fails");
        }
        writer.flush().await.expect("no write fails");
        assert_eq!(writer.acknowledged(), BULK_WRITES);

        let entries = keys.scan().collect().await.expect("all keys");
        assert_eq!(entries.len() as u64, BULK_WRITES);
        // The writes of a shard are numbered without gaps. A repeated write would have a number, too.
        let mut shards: BTreeMap<_, (u64, u64)> = BTreeMap::new();
        for entry in &entries {
            assert_eq!(entry.value().expect("a value"), &entry.key[1..]);
            let (count, last) = shards.entry(shard_of_key(&entry.key, SHARDS)).or_default();
            *count += 1;
            *last = (*last).max(entry.versions[0].dot.seq);
        }
        assert!(shards.values().all(|(count, last)| count == last), "{shards:?}");
        demo.stop().await;
    }
}
