//! The metrics of conflicts: who wins against whom, and which keys have several values.

use std::{collections::BTreeMap, fmt, sync::Arc};

use parking_lot::Mutex;
use tombolo_core::{NamespaceId, RegionId, ShardId};
use tombolo_metrics::Exposition;

use crate::shards::Shards;

/// By winner and loser.
type Pairs = BTreeMap<(RegionId, RegionId), u64>;

/// Adds up the counts of replicas. The sum must not fall when one is dropped: that would look like a
/// restart, after which all the rest was counted anew.
#[derive(Clone, Debug, Default)]
pub(super) struct Recorded(Arc<Mutex<Readings>>);

#[derive(Debug, Default)]
struct Readings {
    last: BTreeMap<ShardId, Pairs>,
    sum: Pairs,
}

impl Recorded {
    fn update(&self, replicas: impl Iterator<Item = (ShardId, Pairs)>) -> Pairs {
        let Readings { last, sum } = &mut *self.0.lock();
        for (shard, pairs) in replicas {
            let before = last.entry(shard).or_default();
            for (pair, count) in &pairs {
                // A replica that has returned counts from zero.
                let known = before.get(pair).filter(|known| *known <= count).unwrap_or(&0);
                *sum.entry(*pair).or_default() += count - known;
            }
            *before = pairs;
        }
        sum.clone()
    }
}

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
        for (namespace, count) in self.led().flat_map(|it| it.own_figures(self.open_conflicts(&it)))
        {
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

    /// The conflicts that this node has recorded as a leader, by winner and loser. Includes zeros, so
    /// that the first conflict is visible as an increase.
    pub fn recorded_conflicts(&self) -> Pairs {
        let regions = self.topology().regions();
        let ids = || regions.iter().map(|region| region.id);
        let zeros = ids().flat_map(|winner| ids().map(move |loser| ((winner, loser), 0)));
        // Only the entries that this process has proposed: other replicas apply them too, and the next
        // process may apply them again.
        let replicas =
            self.local_replicas().map(|it| (it.id(), it.store().conflicts_on(it.group().branch())));
        zeros.chain(self.counts.conflicts.update(replicas)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_count_keeps_rising_when_a_replica_leaves_and_returns() {
        let (recorded, pair) = (Recorded::default(), (RegionId(1), RegionId(2)));
        for (counts, expected) in [(&[5, 7][..], 12), (&[6], 13), (&[6, 2], 15), (&[6, 2], 15)] {
            let replicas = (0..).zip(counts).map(|(id, &it)| (ShardId(id), [(pair, it)].into()));
            assert_eq!(recorded.update(replicas)[&pair], expected);
        }
    }
}
