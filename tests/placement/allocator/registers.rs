//! A load that checks linearizability while it runs.
//!
//! Each shard has a key to which one writer puts 1, 2, 3 and so on. Such a history is linearizable if no
//! read returns less than an operation that ended before it began, or a number that was not sent yet.

use std::{
    sync::atomic::{AtomicU64, Ordering::SeqCst},
    time::Duration,
};

use futures::future::{join, join_all};
use tokio::{sync::watch, task::JoinHandle};
use tombolo_client::Client;
use tombolo_core::ShardId;
use tombolo_testing::{Cluster, in_time};

const PAUSE: Duration = Duration::from_millis(100);

pub(super) struct Registers {
    /// The load runs until this is dropped.
    running: watch::Receiver<()>,
    task: JoinHandle<()>,
}

impl Registers {
    pub(super) async fn start(cluster: &Cluster) -> Self {
        let shards = (0..cluster.nodes[0].config.shards).map(ShardId);
        let keys: Vec<_> = shards.flat_map(|id| cluster.keys_in(id, "register-", 1)).collect();
        let (writer, reader) = (cluster.client("us").await, cluster.client("us").await);
        let (wanted, running) = watch::channel(());
        let task = tokio::spawn(async move {
            join_all(keys.into_iter().map(|key| exercise(&writer, &reader, key, &wanted))).await;
        });
        Self { running, task }
    }

    pub(super) async fn finish(self) {
        drop(self.running);
        in_time("the load ends", self.task).await.expect("the history is linearizable");
    }
}

async fn exercise(writer: &Client, reader: &Client, key: String, wanted: &watch::Sender<()>) {
    let (sent, seen) = (AtomicU64::new(0), AtomicU64::new(0));
    let writes = async {
        while !wanted.is_closed() {
            let number = sent.fetch_add(1, SeqCst) + 1;
            writer.namespace("default").put(key.clone(), number.to_string()).await.unwrap();
            seen.fetch_max(number, SeqCst);
            tokio::time::sleep(PAUSE).await;
        }
    };
    let reads = async {
        while !wanted.is_closed() {
            let least = seen.load(SeqCst);
            let found = read(reader, &key).await;
            assert!((least..=sent.load(SeqCst)).contains(&found), "{key}: {found} after {least}");
            seen.fetch_max(found, SeqCst);
            tokio::time::sleep(PAUSE).await;
        }
    };
    join(writes, reads).await;
    assert_eq!(read(reader, &key).await, sent.load(SeqCst).max(1), "{key}");
}

async fn read(client: &Client, key: &str) -> u64 {
    let versions = client.namespace("default").get(key.to_owned()).await.unwrap().versions;
    versions.first().map_or(0, |it| str::from_utf8(&it.value).unwrap().parse().unwrap())
}
