//! The metrics of a node's shards: sizes, ledgers, clocks, disk space and backups.

mod conflicts;
mod timings;
mod waiting;

use std::{collections::BTreeMap, fmt, time::Duration};

use tombolo_core::{HybridTime, NamespaceId, catalog::RegionBackups, clock_guard::ClockState};
use tombolo_metrics::{Collector, DescriptorEncoder, Exposition};

pub(crate) use self::timings::Arrivals;
pub use self::timings::Timings;
use crate::{quota::Refusals, shard::Shard, shards::Shards};

/// Counters that outlast the replicas.
#[derive(Clone, Debug, Default)]
pub(crate) struct Counts {
    pub(crate) quota_refusals: Refusals,
    conflicts: conflicts::Recorded,
}

impl Collector for Shards {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut out = Exposition(encoder);
        self.write_sizes(&mut out)?;
        self.write_quotas(&mut out)?;
        self.write_retained(&mut out)?;
        self.write_conflicts(&mut out)?;
        self.write_waiting(&mut out)?;
        self.write_stuck_commits(&mut out)?;
        self.catalog_shard().inner.timings.write(self.topology(), &mut out)?;
        self.write_clocks(&mut out)?;
        out.gauge(
            "tombolo_damage_reports",
            "Damaged or disputed replicas and incomplete namespaces; 1 for an hour after damage that is healed",
            self.damage().len() as u64,
        )?;
        out.gauge(
            "tombolo_disk_free_bytes",
            "Space that the node may still use on its data directory's file system",
            self.headroom().free_bytes(),
        )?;
        out.gauge(
            "tombolo_placement_unpurged_replicas",
            "Dropped replicas whose data may still be in this node's files",
            self.catalog_shard().store().store().drop_marks().len() as u64,
        )?;
        out.gauge(
            "tombolo_disk_short",
            "1 while writes are refused because this node's disk is nearly full",
            self.headroom().is_low(),
        )?;
        out.gauge(
            "tombolo_backup_age_seconds",
            "Time since the last complete backup of this region began; absent if there is none",
            self.backup_age(|last| Some(last.complete?.begun)),
        )?;
        self.write_namespace_backups(&mut out)?;
        out.gauge(
            "tombolo_backup_follow_lag_seconds",
            "Time since the last moment that `backup follow` has archived, as of its last report; absent if it has never run",
            self.backup_age(|last| Some(last.continuous?.archived)),
        )?;
        out.gauge(
            "tombolo_backup_restorable_age_seconds",
            "Time since the last moment to which the continuous backup can be restored, which also needs the writes of all other regions",
            self.backup_age(|last| Some(last.continuous?.restorable)),
        )
    }
}

impl Shard {
    /// Leaves out the figures of the namespaces that this shard has passed on to its children.
    pub fn own_figures<T>(
        &self,
        figures: BTreeMap<NamespaceId, T>,
    ) -> impl Iterator<Item = (NamespaceId, T)> + use<T> {
        let is_sealed = self.is_sealed();
        figures.into_iter().filter(move |(id, _)| !is_sealed || id.is_system())
    }
}

impl Shards {
    fn write_sizes(&self, out: &mut Exposition<'_>) -> fmt::Result {
        let catalog = self.catalog().current();
        let led = Vec::from_iter(self.led().filter(|it| !it.is_sealed()));
        let rows = catalog.iter().filter_map(|namespace| {
            let sums = led.iter().try_fold((0, 0), |(keys, bytes): (u64, u64), shard| {
                let size = self.size_in(shard, namespace)?;
                Some((keys + size.keys, bytes + size.bytes))
            });
            Some(([&namespace.name], sums?))
        });
        out.each(["namespace"], rows)
            .gauge(
                "tombolo_namespace_keys",
                "Keys with a value, in shards that this node leads; absent until they are counted",
                |(keys, _)| *keys,
            )?
            .gauge(
                "tombolo_namespace_bytes",
                "Length of keys and values before compression, in shards that this node leads; \
                 absent until they are counted",
                |(_, bytes)| *bytes,
            )?;
        Ok(())
    }

    fn write_retained(&self, out: &mut Exposition<'_>) -> fmt::Result {
        let tombstones = self.led().flat_map(|it| it.own_figures(it.store().tombstone_counts()));
        out.gauge(
            "tombolo_tombstones",
            "Deletions kept until every holder has them, in shards that this node leads",
            tombstones.map(|(_, count)| count).sum::<u64>(),
        )?;
        let ledgers = || self.led().flat_map(|it| it.own_figures(it.store().ledger_sizes()));
        out.gauge(
            "tombolo_ledger_entries",
            "Conflicts in the ledger, in shards that this node leads",
            ledgers().map(|(_, size)| size.entries).sum::<u64>(),
        )?;
        out.gauge(
            "tombolo_ledger_bytes",
            "Size of the ledger, in shards that this node leads",
            ledgers().map(|(_, size)| size.bytes).sum::<u64>(),
        )?;
        out.gauge(
            "tombolo_ledger_oldest_seconds",
            "Time since the oldest conflict in the ledger was recorded, in shards that this node \
             leads",
            self.oldest_conflict_age().as_secs_f64(),
        )?;
        Ok(())
    }

    /// Zero if the ledger is empty.
    fn oldest_conflict_age(&self) -> Duration {
        let oldest = self.led().flat_map(|shard| {
            let namespaces = shard.own_figures(shard.store().ledger_sizes()).map(|(id, _)| id);
            namespaces.filter_map(move |namespace| {
                shard.store().oldest_conflict_time(namespace).unwrap_or_else(|error| {
                    tracing::warn!(%error, "cannot read the ledger");
                    None
                })
            })
        });
        oldest.min().map_or(Duration::ZERO, |time| self.clock().age_of(time))
    }

    /// The seconds since a time in the reports on this region's backups.
    fn backup_age(&self, time: impl FnOnce(RegionBackups) -> Option<HybridTime>) -> Option<f64> {
        let time = time(self.catalog().backups_of(&self.topology().local_name())?)?;
        Some(self.clock().age_of(time).as_secs_f64())
    }

    /// A namespace that only some regions hold is not in the backups of the others.
    fn write_namespace_backups(&self, out: &mut Exposition<'_>) -> fmt::Result {
        let catalog = self.catalog().current();
        let last_backup = |region| {
            let backups = self.catalog().backups_of(&self.topology().region_name(region))?;
            Some(backups.complete?.begun)
        };
        let rows = catalog.iter().filter_map(|namespace| {
            let listed = self.topology().policies.of(namespace.id)?;
            let holders = listed.policy.version.settings.regions.as_ref()?;
            let last =
                holders.iter().copied().filter_map(last_backup).fold(namespace.created, Ord::max);
            Some(([&namespace.name], self.clock().age_of(last)))
        });
        out.each(["namespace"], rows).gauge(
            "tombolo_backup_namespace_age_seconds",
            "For a namespace that only some regions hold: time since the last complete backup of one of them began, or else since its creation",
            Duration::as_secs_f64,
        )?;
        Ok(())
    }

    fn write_clocks(&self, out: &mut Exposition<'_>) -> fmt::Result {
        let nodes = self.clock().nodes();
        out.each(["peer_node"], nodes.into_iter().map(|clock| ([clock.node], clock)))
            .gauge(
                "tombolo_clock_offset_seconds",
                "How far a node's clock is ahead of the region's median clock, as measured by \
                 this node",
                |clock| clock.offset_us as f64 / 1e6,
            )?
            .gauge(
                "tombolo_clock_outside",
                "1 while a node's clock differs from most others by more than clock.max_offset, \
                 so that it must not lead",
                |clock| clock.state == ClockState::Outside,
            )?;
        out.counter(
            "tombolo_clock_refused_total",
            "Writes refused by this node as a leader, because its clock may have been wrong",
            self.clock().refused_writes(),
        )?;
        let clocks = self.clock().regions();
        let peers = self.topology().peers().into_iter();
        let clock = |id| clocks.get(&id).copied().unwrap_or_default();
        out.each(["peer_region"], peers.map(|peer| ([peer.name], clock(peer.id))))
            .counter(
                "tombolo_hlc_rejected_total",
                "Changes of the region whose timestamp was too far ahead to advance the clock",
                |clock| clock.rejected,
            )?
            .gauge(
                "tombolo_hlc_ahead_seconds",
                "How far the region's timestamps are ahead, if beyond clock.max_offset; else 0",
                |clock| Duration::from_millis(clock.ahead_ms).as_secs_f64(),
            )?;
        Ok(())
    }
}
