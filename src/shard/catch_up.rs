//! Whether a node has caught up with its region since it started.
//!
//! Until then, its replicas may lack what was acknowledged long ago: a new node has no data, and one
//! that was killed has not replayed its log. So it cannot conclude anything from what it lacks.

use std::sync::atomic::Ordering;

use futures::future::join_all;
use tokio_util::sync::CancellationToken;

use crate::shards::Shards;

impl Shards {
    /// Whether every replica of this node, and its catalog, has had everything that was committed
    /// before the node started.
    pub fn has_caught_up(&self) -> bool {
        self.has_caught_up.load(Ordering::Acquire)
    }

    /// Waits until that is so, or until `shutdown` fires.
    pub async fn catch_up(&self, shutdown: CancellationToken) {
        let catch_up = async {
            let replicas: Vec<_> = self.local_replicas().collect();
            join_all(replicas.iter().map(|shard| shard.group().catch_up())).await;
            // `follow_catalog` reports errors.
            let _ = (self.reload_catalog(), self.reload_access_policy());
            self.has_caught_up.store(true, Ordering::Release);
        };
        shutdown.run_until_cancelled(catch_up).await;
    }
}
