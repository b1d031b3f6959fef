//! The metrics of garbage collection, compaction and scrubbing.

use std::fmt;

use tombolo_core::catalog::Namespace;
use tombolo_metrics::{Collector, DescriptorEncoder, Exposition};

use crate::{Upkeep, collect::Garbage};

impl Collector for Upkeep {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut out = Exposition(encoder);
        self.write_kept(&mut out)?;
        self.write_cleanup(&mut out)?;
        let removed = [
            (["age"], &self.cleanup.conflicts_expired),
            (["size"], &self.cleanup.conflicts_over_budget),
        ];
        out.each(["reason"], removed).counter(
            "tombolo_ledger_forgotten_total",
            "Conflicts that this node, as a leader, removed from the ledger: for their age, or \
             for its size",
            |count| count.get(),
        )?;
        out.metric(
            "tombolo_scrub_records_total",
            "Records read by scrubbing",
            &self.scrubs.records,
        )?;
        out.metric(
            "tombolo_scrub_damaged_total",
            "Times scrubbing found a shard damaged",
            &self.scrubs.damaged,
        )?;
        Ok(())
    }
}

impl Upkeep {
    /// What the last passes had to keep for other regions.
    fn write_kept(&self, out: &mut Exposition<'_>) -> fmt::Result {
        let shards = &self.cleanup.shards;
        let catalog = shards.catalog().current();
        let system = Namespace::system();
        let namespaces = catalog.iter().map(|namespace| &**namespace).chain(&system);
        let led: Vec<_> = shards.led().filter(|it| !it.is_retired()).map(|it| it.id()).collect();
        let kept = &self.cleanup.kept;
        out.each(["namespace"], namespaces.map(|it| ([&it.name], kept.log_share(&led, it.id))))
            .gauge(
                "tombolo_change_log_used_ratio",
                "Share of replication.change_log_bytes that is kept for other regions, in the \
                 fullest shard that this node leads; at 1, they need a repair",
                |share| *share,
            )?;
        let peers = shards.topology().peers().into_iter();
        out.each(["peer_region"], peers.map(|peer| ([peer.name], kept.tombstones(&led, peer.id))))
            .gauge(
                "tombolo_tombstones_blocked",
                "Tombstones that are kept because the region has not reported them as applied, in \
                 shards that this node leads",
                |count| *count,
            )?;
        Ok(())
    }

    fn write_cleanup(&self, out: &mut Exposition<'_>) -> fmt::Result {
        out.each(["kind"], Garbage::ALL.map(|kind| ([kind.name()], self.cleanup.totals(kind))))
            .gauge(
                "tombolo_cleanup_backlog",
                "Items that the last pass of garbage collection found and has not removed yet, in \
                 shards that this node leads",
                |totals| totals.backlog,
            )?
            .counter(
                "tombolo_cleanup_removed_total",
                "Items that this node, as a leader, removed by garbage collection",
                |totals| totals.removed,
            )?;
        let compactor = &self.compactor;
        out.metric(
            "tombolo_cleanup_reclaimable_bytes",
            "Estimate of the removed data that is still in this node's table and blob files",
            &compactor.removed_bytes,
        )?;
        out.metric(
            "tombolo_cleanup_compactions_total",
            "Compactions of a shard or a part of one, to free the space of removed data",
            &compactor.compactions,
        )
    }
}
