//! What the last passes had to keep for other regions. Metrics report it, so that a scrape need not
//! search for it again.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tombolo_core::{NamespaceId, RegionId, ShardId, VersionVector};
use tombolo_shard::Shard;
use tombolo_storage::{ShardStore, StorageError};

#[derive(Debug, Default)]
pub(crate) struct Kept {
    /// The share of each change log's budget that is taken by changes which a region lacks.
    log_shares: Mutex<BTreeMap<ShardId, BTreeMap<NamespaceId, f64>>>,
    /// The tombstones that each region has not reported as applied.
    tombstones: Mutex<BTreeMap<ShardId, BTreeMap<RegionId, u64>>>,
}

impl Kept {
    /// The largest share of a namespace in these shards.
    pub(crate) fn log_share(&self, shards: &[ShardId], namespace: NamespaceId) -> f64 {
        let all = self.log_shares.lock();
        let shares = shards.iter().filter_map(|shard| all.get(shard)?.get(&namespace).copied());
        shares.fold(0.0, f64::max)
    }

    /// The tombstones of these shards that wait for a region.
    pub(crate) fn tombstones(&self, shards: &[ShardId], region: RegionId) -> u64 {
        let all = self.tombstones.lock();
        shards.iter().filter_map(|shard| all.get(shard)?.get(&region)).sum()
    }

    pub(super) fn set_log_shares(&self, shard: ShardId, shares: BTreeMap<NamespaceId, f64>) {
        self.log_shares.lock().insert(shard, shares);
    }

    pub(super) fn set_tombstones(&self, shard: ShardId, blocked: &Blocked) {
        let mut sums: BTreeMap<RegionId, u64> = BTreeMap::new();
        for (&region, count) in blocked.0.lock().values().flatten() {
            *sums.entry(region).or_default() += count;
        }
        self.tombstones.lock().insert(shard, sums);
    }

    /// Forgets a shard that this node no longer leads.
    pub(super) fn forget(&self, shard: ShardId) {
        self.log_shares.lock().remove(&shard);
        self.tombstones.lock().remove(&shard);
    }
}

/// The share of `budget` that the changes beyond `stable` take, from 0 to 1. Blocks on the disk.
#[expect(clippy::cast_precision_loss, reason = "a share needs no exact figure")]
pub(super) fn log_share(
    store: &ShardStore,
    namespace: NamespaceId,
    stable: &VersionVector,
    budget: u64,
) -> Result<f64, StorageError> {
    let mut bytes = 0;
    for (actor, seq) in store.frontier(namespace).iter() {
        if stable.get(actor) < seq {
            bytes += store.log_bytes_from(namespace, actor, stable.get(actor) + 1)?;
        }
    }
    Ok(bytes.min(budget) as f64 / budget.max(1) as f64)
}

/// Counts the tombstones that one pass must keep, by the regions that have not reported them.
#[derive(Clone, Debug, Default)]
pub(super) struct Blocked(Arc<Mutex<BTreeMap<NamespaceId, BTreeMap<RegionId, u64>>>>);

impl Blocked {
    /// Starts the count of a namespace again. Returns a function that counts a tombstone, given
    /// its context.
    pub(super) fn counter(
        &self,
        shard: &Shard,
        namespace: NamespaceId,
    ) -> impl Fn(&VersionVector) + Send + use<> {
        let (local, members) = shard.store().frontier_and_members(namespace);
        let required = shard.holders().required(namespace, &members, &local);
        let mut reports = shard.peers().reports(namespace);
        let reported: Vec<_> =
            required.into_iter().map(|it| (it.region, reports.effective(it, &local))).collect();
        drop(reports);
        let counts = Arc::clone(&self.0);
        counts.lock().remove(&namespace);
        move |context| {
            let mut counts = counts.lock();
            for (region, _) in reported.iter().filter(|(_, it)| !it.covers_all(context)) {
                *counts.entry(namespace).or_default().entry(*region).or_default() += 1;
            }
        }
    }
}
