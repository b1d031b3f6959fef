//! The metrics of writes at risk, and of the memberships that decide for whom they wait.

use std::{collections::BTreeSet, fmt};

use tombolo_core::{MemberState, NamespaceId, RegionId, catalog::Namespace};
use tombolo_metrics::Exposition;

use crate::{risk::RiskSize, shard::Shard, shards::Shards};

const STATES: [(MemberState, &str); 6] = [
    (MemberState::Joining, "joining"),
    (MemberState::Recovering, "recovering"),
    (MemberState::Active, "active"),
    (MemberState::Regressed, "regressed"),
    (MemberState::Fenced, "fenced"),
    (MemberState::Removed, "removed"),
];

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
                |(risk, _)| risk.writes,
            )?
            .gauge(
                "tombolo_at_risk_bytes",
                "Size of the writes at risk in the change log",
                |(risk, _)| risk.bytes,
            )?
            .gauge(
                "tombolo_at_risk_age_seconds",
                "Age of the oldest write at risk in the change log; 0 when there is none",
                |(risk, _)| risk.age.as_secs_f64(),
            )?
            .gauge(
                "tombolo_at_risk_unheard_regions",
                "Other holders that have not contacted the leader of a shard with writes at risk \
                 since its election; above 0, the other figures of these writes may be too high",
                |(_, unheard)| unheard.len() as u64,
            )?;

        let single = namespaces().filter(|namespace| self.has_only_copy(namespace.id));
        out.gauge(
            "tombolo_single_copy_namespaces",
            "Namespaces whose new writes only this region gets, because their other holders are fenced; \
             includes those of the system",
            single.count() as u64,
        )?;
        self.write_memberships(out)
    }

    fn has_only_copy(&self, namespace: NamespaceId) -> bool {
        let (shard, topology) = (self.catalog_shard(), self.topology());
        let members = shard.store().members();
        let states = || {
            shard.holders().others(namespace).into_iter().map(|region| members.get(region).state)
        };
        shard.check_active().is_ok()
            && shard.holders().include(namespace, topology.region)
            && states().all(MemberState::is_excluded)
            && states().any(|state| state == MemberState::Fenced)
    }

    fn write_memberships(&self, out: &mut Exposition<'_>) -> fmt::Result {
        let topology = self.topology();
        // Only the shards know that this region has regressed.
        let own = self.local_replicas().map(|it| it.own_member()).max().unwrap_or_default();
        let others = topology.others().into_iter().map(|it| (it.member(), it.name));
        let members = others.chain([(own, topology.region_name(topology.region))]);
        let rows = members.flat_map(|(member, region)| {
            STATES.map(|(state, name)| ([region.clone(), name.to_owned()], member.state == state))
        });
        out.each(["member", "state"], rows).gauge(
            "tombolo_region_membership",
            "1 for the state of each region, this one included, as this node knows it: joining, \
             recovering, active, regressed, fenced or removed",
            |is_in_state| u64::from(*is_in_state),
        )?;
        Ok(())
    }

    /// The writes at risk, and the silent holders that may have them. `None` if no other region holds
    /// the namespace, or the change log cannot be read.
    fn total_risk(&self, namespace: NamespaceId) -> Option<(RiskSize, BTreeSet<RegionId>)> {
        let peers = self.topology().peers();
        let is_shared =
            |shard: &Shard| peers.iter().any(|it| shard.holders().include(namespace, it.id));
        if !self.local_replicas().any(|it| is_shared(&it)) {
            return None;
        }
        let mut sources = self.led().filter(|shard| shard.risk().can_be_at_risk(namespace));
        let mut unheard = BTreeSet::new();
        let total = sources.try_fold(RiskSize::default(), |total, shard| {
            let risk = shard.risk().size(namespace);
            let risk = risk
                .inspect_err(|error| tracing::warn!(%error, "cannot read the writes at risk"))
                .ok()?;
            if risk.writes > 0 {
                unheard.extend(shard.risk().replicated_seq(namespace).1);
            }
            Some(RiskSize {
                writes: total.writes + risk.writes,
                bytes: total.bytes + risk.bytes,
                age: total.age.max(risk.age),
            })
        })?;
        Some((total, unheard))
    }
}
