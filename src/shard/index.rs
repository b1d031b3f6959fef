//! Lets a query wait for its secondary index.
//!
//! Not here: building indexes (`tombolo-upkeep`).

use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tombolo_core::{NamespaceId, index::Build};

use crate::shard::Shard;

/// How long a query waits for a build. That suffices for an index of a namespace that is still small.
const BUILD_WAIT: Duration = Duration::from_secs(1);

impl Shard {
    /// Waits until this replica has built an index, and has stored the records of a repair. It leaves half of the time, in which
    /// the caller can say why it fails.
    ///
    /// Cancellation safe: it only waits.
    pub async fn wait_for_index(&self, namespace: NamespaceId, id: u64, deadline: Instant) {
        let (store, now, mut applied) =
            (self.store(), Instant::now(), self.store().watch_applied());
        let until = now + deadline.saturating_duration_since(now) / 2;
        let is_built = |_: &u64| {
            store
                .indexes(namespace)
                .is_some_and(|all| all.builds.get(&id).is_some_and(Build::is_ready))
        };
        if timeout_at(until.min(now + BUILD_WAIT), applied.wait_for(is_built)).await.is_ok() {
            let _ = timeout_at(until, applied.wait_for(|_| store.is_exact(namespace))).await;
        }
    }
}
