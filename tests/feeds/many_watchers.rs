//! Watchers that keep up share one read of each change.

use std::time::Duration;

use futures::{StreamExt as _, future::join_all};
use tombolo_client::{Keyspace, PreviousState, Watch, WatchEvent, WatchStream};
use tombolo_testing::{Cluster, TestNode, in_time, metric};

async fn open(watch: Watch) -> WatchStream {
    let mut stream = watch.checkpoint_interval(Duration::from_secs(3600)).stream();
    let first = stream.next().await.unwrap().unwrap();
    assert!(matches!(first.event, WatchEvent::Checkpoint { .. }), "{first:?}");
    stream
}

async fn next_change(stream: &mut WatchStream) -> tombolo_client::Change {
    match in_time("an event arrives", stream.next()).await.unwrap().unwrap().event {
        WatchEvent::Change(change) => change,
        other => panic!("not a change: {other:?}"),
    }
}

/// Makes 20 puts, each for two of 200 watchers at `node`. Returns the writes that it has read, and its wake-ups.
async fn cost_of_puts(node: &TestNode, keys: &Keyspace) -> [f64; 2] {
    let watched = node.client().await.namespace("default");
    let mut streams = Vec::new();
    for number in 0..200 {
        streams.push(open(watched.watch().prefix(format!("user/{:02}/", number / 2))).await);
    }
    // The hosts announce their heads.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let counts = async || {
        [
            metric(node, "tombolo_watch_read_writes_total").await,
            metric(node, "tombolo_watch_wakeups_total").await,
        ]
    };
    let before = counts().await;
    for (number, pair) in streams.chunks_mut(2).take(20).enumerate() {
        let put = keys.put(format!("user/{number:02}/name"), "v").await.unwrap();
        for stream in pair {
            assert_eq!(next_change(stream).await.dot, put.dot);
        }
    }
    let after = counts().await;
    [after[0] - before[0], after[1] - before[1]]
}

#[tokio::test]
async fn a_change_is_read_once_and_wakes_only_its_watchers_also_on_a_node_without_the_shard() {
    let mut cluster = Cluster::start_in_zones(&[""; 3], 2, |_| {}).await;
    let spare = cluster.join_without_replicas("us").await;
    let keys = cluster.client("us").await.namespace("default");
    for index in [0, spare] {
        let [read, woken] = cost_of_puts(&cluster.nodes[index], &keys).await;
        assert!(
            read == 20.0 && woken <= 40.0,
            "node {index}: {read} writes read, {woken} wake-ups"
        );
    }
    cluster.stop().await;
}

#[tokio::test]
async fn watchers_that_come_and_fall_behind_during_writes_get_each_of_their_changes_once() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let keys = cluster.client("us").await.namespace("default");
    let mut first = keys.watch().stream();
    let start = first.next().await.unwrap().unwrap().token.unwrap();
    // Some values overflow a watcher's queue.
    let value =
        |number: usize| format!("{number:03}").repeat(if number % 50 == 49 { 200_000 } else { 1 });
    let key = |number: usize| ["a1", "a2", "b"][number % 3];
    // The writer, and the watchers of prefixes.
    let begun = tokio::sync::Barrier::new(13);
    let watch = async |prefix: &'static str, has_previous: bool, delay_ms: u64| {
        let watch = keys.watch().prefix(prefix);
        let watch = if has_previous { watch.previous() } else { watch };
        let mut stream = if prefix.is_empty() {
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
            open(watch.resume(start.clone())).await
        } else {
            let stream = open(watch).await;
            begun.wait().await;
            stream
        };
        for number in (0..300).filter(|&number| key(number).starts_with(prefix)) {
            let change = next_change(&mut stream).await;
            assert!(change.value().unwrap() == &value(number), "{prefix}: not write {number}");
            match &change.previous[..] {
                [(_, PreviousState::Value(old))] => {
                    assert!(has_previous && old.value == value(number - 3))
                }
                other => assert!(other.is_empty() && (!has_previous || number < 3), "{other:?}"),
            }
            if number % 100 == 10 {
                tokio::time::sleep(Duration::from_millis(delay_ms)).await;
            }
        }
    };
    let kinds =
        ["", "a", "a1", "b"].into_iter().flat_map(|prefix| [(prefix, false), (prefix, true)]);
    let watchers =
        kinds.flat_map(|(prefix, previous)| [0, 2500].map(|delay| watch(prefix, previous, delay)));
    let write = async {
        begun.wait().await;
        for number in 0..300 {
            keys.put(key(number), value(number)).await.unwrap();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::join!(join_all(watchers), write);
    cluster.stop().await;
}
