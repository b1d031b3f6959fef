//! The metrics of data that waits for other regions: writes at risk, changes and tombstones.

use std::fmt;

use tombolo_core::{NamespaceId, catalog::Namespace};
use tombolo_metrics::Exposition;

use crate::{risk::RiskSize, shard::Shard, shards::Shards};

impl Shards {
    pub(super) fn write_waiting(&self, out: &mut Exposition<'_>) -> fmt::Result {
        let (catalog, system) = (self.catalog().current(), Namespace::system());
        let namespaces = || catalog.iter().map(|it| &**it).chain(&system);
        let risks = namespaces().filter_map(|it| Some(([&it.name], self.total_risk(it.id)?)));
        out.each(["namespace"], risks)
            .gauge(
                "tombolo_at_risk_writes",
                "Local writes that no other region has confirmed, in shards that this node leads; \
                 absent if no other region holds the namespace",
                |risk| risk.writes,
            )?
            .gauge(
                "tombolo_at_risk_bytes",
                "Size of the writes at risk in the change log",
                |risk| risk.bytes,
            )?
            .gauge(
                "tombolo_at_risk_age_seconds",
                "Age of the oldest write at risk in the change log; 0 when there is none",
                |risk| risk.age.as_secs_f64(),
            )?;

        let led: Vec<_> = self.led().map(Shard::id).collect();
        let kept = &self.cleanup.kept;
        out.each(["namespace"], namespaces().map(|it| ([&it.name], kept.log_share(&led, it.id))))
            .gauge(
            "tombolo_change_log_used_ratio",
            "Share of replication.change_log_bytes that is kept for other regions, in the \
                 fullest shard that this node leads; at 1, they need a repair",
            |share| *share,
        )?;
        let peers = self.topology().peers().into_iter();
        out.each(["peer_region"], peers.map(|peer| ([peer.name], kept.tombstones(&led, peer.id))))
            .gauge(
                "tombolo_tombstones_blocked",
                "Tombstones that are kept because the region has not reported them as applied, in \
                 shards that this node leads",
                |count| *count,
            )?;
        Ok(())
    }

    /// `None` if no other region holds the namespace, or the change log cannot be read.
    fn total_risk(&self, namespace: NamespaceId) -> Option<RiskSize> {
        let peers = self.topology().peers();
        let is_shared = |shard: &Shard| peers.iter().any(|it| shard.is_holder(namespace, it.id));
        if !self.iter().any(is_shared) {
            return None;
        }
        let mut sources = self.led().filter(|shard| shard.stage_of(namespace).is_source());
        sources.try_fold(RiskSize::default(), |total, shard| {
            let risk = shard.risk_size(namespace);
            let risk = risk
                .inspect_err(|error| tracing::warn!(%error, "cannot read the writes at risk"))
                .ok()?;
            Some(RiskSize {
                writes: total.writes + risk.writes,
                bytes: total.bytes + risk.bytes,
                age: total.age.max(risk.age),
            })
        })
    }
}
