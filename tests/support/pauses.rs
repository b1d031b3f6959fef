//! How long writes wait while a [`Cluster`] changes.

use std::{cell::Cell, time::Duration};

use futures::future::{join_all, join3};
use tokio::time::{Instant, sleep};
use tombolo_guest::{Host, change_disk, change_link};
use tombolo_proto::v1::kv_service_client::KvServiceClient;

use crate::{Cluster, channel, put_request};

const PUT_INTERVAL: Duration = Duration::from_millis(20);

impl Cluster {
    /// In virtual time, makes a sync take 0.1 ms and a packet 0.01 ms, so that the wait for any timer stands out.
    pub fn speed_up_disk_and_network(&self) {
        if tombolo_guest::is_virtual() {
            let (host, [sync, packet]) = (Host(0), [100, 10].map(Duration::from_micros));
            change_disk(host, |disk| disk.sync_time = sync..=sync).expect("the only host");
            change_link(host, host, |link| link.delay = packet..=packet).expect("the only host");
        }
    }

    /// Puts `key` through the library and through each node while `change` runs. No put may fail, and in virtual
    /// time none may take longer than `limit`.
    pub async fn assert_puts_wait_at_most(
        &self,
        limit: Duration,
        key: &str,
        change: impl Future<Output = ()>,
    ) {
        let (keys, is_done) = (self.nodes[0].client().await.namespace("default"), Cell::new(false));
        let interval = PUT_INTERVAL.min(limit / 3);
        let put = async || drop(keys.put(key, "v").await.expect("a put"));
        let by_library = slowest(&is_done, interval, put);
        let by_nodes = self.nodes.iter().map(async |node| {
            let mut kv = KvServiceClient::new(channel(node).await);
            let put = async || drop(kv.put(put_request(key.to_owned(), "v")).await.expect("a put"));
            slowest(&is_done, interval, put).await
        });
        let change = async {
            change.await;
            is_done.set(true);
        };
        let (by_library, by_nodes, ()) = join3(by_library, join_all(by_nodes), change).await;
        assert!(
            !tombolo_guest::is_virtual() || by_nodes.iter().all(|it| by_library.max(*it) <= limit),
            "the slowest puts: {by_library:?} by the library, and {by_nodes:?} by the nodes"
        );
    }
}

async fn slowest(is_done: &Cell<bool>, interval: Duration, mut put: impl AsyncFnMut()) -> Duration {
    let mut slowest = Duration::ZERO;
    while !is_done.get() {
        let begun = Instant::now();
        put().await;
        slowest = slowest.max(begun.elapsed());
        sleep(interval).await;
    }
    slowest
}
