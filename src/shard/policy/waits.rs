//! The regions that requests wait for at present. Their repairs ignore the namespace's rate meanwhile.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::time::Instant;
use tombolo_core::{NamespaceId, RegionId, VersionVector};

use crate::ShardPolicies;

/// The changes that each region is to apply, and the end of the last wait for them.
#[derive(Debug, Default)]
pub(crate) struct Waits(Mutex<BTreeMap<(NamespaceId, RegionId), (VersionVector, Instant)>>);

impl ShardPolicies<'_> {
    /// Like [`send_at_once`](Self::send_at_once), for a request that waits for one region, at most `until` then.
    pub fn send_at_once_to(self, namespace: NamespaceId, region: RegionId, until: Instant) {
        self.send_at_once(namespace);
        let recorded = self.shard.store().policy(namespace);
        if recorded.is_some_and(|it| it.version().settings.schedule.bytes_per_second != 0) {
            let (frontier, mut waits) =
                (self.shard.frontier(namespace), self.shard.inner.state.waits.0.lock());
            let until = waits.get(&(namespace, region)).map_or(until, |it| until.max(it.1));
            waits.insert((namespace, region), (frontier, until));
        }
    }

    /// Whether a request waits for a region to have more than `applied`.
    pub fn waits_for(
        self,
        namespace: NamespaceId,
        region: RegionId,
        applied: &VersionVector,
    ) -> bool {
        let waits = self.shard.inner.state.waits.0.lock();
        let wait = waits.get(&(namespace, region));
        wait.is_some_and(|(needed, until)| Instant::now() < *until && !applied.covers_all(needed))
    }
}
