//! Whether a node has caught up with its region since it started, and a replica since it was opened.
//!
//! Until then, a replica may lack what was acknowledged long ago: a new one has no data, and one that
//! was killed has not replayed its log. So it cannot conclude anything from what it lacks.

use std::{sync::atomic::Ordering, time::Duration};

use futures::future::join;
use tokio_util::sync::CancellationToken;

use crate::{role::Role, shard::Shard, shards::Shards};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Shard {
    /// Whether this replica has had everything that was committed before it was opened.
    pub fn has_caught_up(&self) -> bool {
        self.inner.state.has_caught_up.load(Ordering::Acquire)
    }
}

impl Shards {
    /// Whether this node's catalog, and the shards that it hosts, have had everything that was committed
    /// before the node started. Copies in progress do not count.
    pub fn has_caught_up(&self) -> bool {
        self.has_caught_up.initialized()
    }

    /// Waits until [`has_caught_up`](Self::has_caught_up). Cancellation safe.
    pub async fn caught_up(&self) {
        self.has_caught_up.wait().await;
    }

    /// Notes when the node and each replica have caught up, until `shutdown` fires.
    pub async fn catch_up(self, shutdown: CancellationToken) {
        let replicas = self.in_each_replica(|shard| async move {
            shard.group().catch_up().await;
            shard.inner.state.has_caught_up.store(true, Ordering::Release);
        });
        let node = async {
            while !self.have_hosted_caught_up() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            // `follow_catalog` reports errors.
            let _ = (self.reload_catalog(), self.reload_access_policy());
            let _ = self.has_caught_up.set(());
        };
        shutdown.run_until_cancelled(join(replicas, node)).await;
    }

    fn have_hosted_caught_up(&self) -> bool {
        // First, because the roster may be outdated until then.
        if !self.catalog_shard().has_caught_up() {
            return false;
        }
        let roster = self.roster();
        let mut hosted = self.ids().filter(|&id| Role::of(self.topology(), &roster, id).is_host());
        hosted.all(|id| self.replica(id).is_ok_and(|it| it.has_caught_up()))
    }
}
