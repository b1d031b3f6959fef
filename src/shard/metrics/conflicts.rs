//! The metrics of conflicts: who wins against whom, and which keys have several values.

use std::{collections::BTreeMap, fmt};

use tombolo_core::{NamespaceId, RegionId};
use tombolo_metrics::Exposition;

use crate::shards::Shards;

impl Shards {
    pub(super) fn write_conflicts(&self, out: &mut Exposition<'_>) -> fmt::Result {
        let topology = self.topology();
        let pairs = self.recorded_conflicts().into_iter().map(|((winner, loser), count)| {
            ([topology.region_name(winner), topology.region_name(loser)], count)
        });
        out.each(["winner_region", "loser_region"], pairs).counter(
            "tombolo_conflicts_total",
            "Dropped values that this node, as a leader, added to the ledger; every region \
             records the same ones",
            |count| *count,
        )?;

        let mut open: BTreeMap<NamespaceId, u64> = BTreeMap::new();
        for (namespace, count) in self.led().flat_map(|it| self.open_conflicts(&it)) {
            *open.entry(namespace).or_default() += count;
        }
        let catalog = self.catalog().current();
        let rows = catalog.iter().map(|it| ([&it.name], open.get(&it.id).copied().unwrap_or(0)));
        out.each(["namespace"], rows).gauge(
            "tombolo_open_conflicts",
            "Keys with several concurrent values, in shards that this node leads",
            |count| *count,
        )?;
        Ok(())
    }

    /// By winner and loser. Includes zeros, so that the first conflict is visible as an increase.
    fn recorded_conflicts(&self) -> BTreeMap<(RegionId, RegionId), u64> {
        let regions = self.topology().regions();
        let ids = || regions.iter().map(|region| region.id);
        let mut counts: BTreeMap<_, u64> =
            ids().flat_map(|winner| ids().map(move |loser| ((winner, loser), 0))).collect();
        for shard in self.local_replicas() {
            // Only the entries that this process has proposed: other replicas apply them too, and
            // the next process may apply them again.
            for (pair, count) in shard.store().conflicts_on(shard.group().branch()) {
                *counts.entry(pair).or_default() += count;
            }
        }
        counts
    }
}
