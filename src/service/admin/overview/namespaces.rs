//! Collects the facts from which the problems of namespaces follow ([`NamespaceFacts`]).

use std::collections::{BTreeMap, BTreeSet};

use tombolo_core::{
    NamespaceId, RegionId, Rule,
    catalog::Namespace,
    policy::{AttachmentId, FailoverMode, Next, OnIsolation, ShardProgress, Stage, Standing},
    recent::Cursor,
};
use tombolo_health::NamespaceFacts;
use tombolo_proto::{
    internal::v1::{FullQuota, NamespaceFaults},
    v1 as pb,
};
use tombolo_shard::{DirtyNamespaces, Quota, QuotaKind, Shard, catalog::Region};

use super::{Overview, gather::Gathered};

/// The namespaces that may have faults.
pub(super) struct Suspects {
    dirty: DirtyNamespaces,
    reported_sizes: Cursor,
}

impl Default for Suspects {
    fn default() -> Self {
        Self { dirty: DirtyNamespaces::with_data(), reported_sizes: Cursor::default() }
    }
}

impl Overview {
    /// The schemas and modules in force that this node lacks. Reads each of the others only once.
    pub(super) async fn missing_files(&self) -> BTreeSet<AttachmentId> {
        let (topology, view) =
            (self.gateway.topology(), self.gateway.topology().policies.current());
        let versions = view.namespaces.values().map(|it| &it.policy.version);
        let held = versions.filter(|it| it.holds(topology.region));
        let named = BTreeSet::from_iter(held.flat_map(|it| it.settings.attachments()).cloned());
        let (mut found, mut missing) = (&named & &self.found_files.lock(), BTreeSet::new());
        for id in &named - &found {
            match self.gateway.shards().attachment(&id).await {
                Ok(Some(_)) => found.extend([id]),
                Ok(None) => missing.extend([id]),
                Err(error) => tombolo_log::debug!(%error, "cannot read the file of a policy"),
            }
        }
        *self.found_files.lock() = found;
        missing
    }

    /// The faults of this node and of the shards that it leads.
    pub(super) fn namespace_faults(
        &self,
        missing: &BTreeSet<AttachmentId>,
    ) -> Vec<NamespaceFaults> {
        let (shards, topology) = (self.gateway.shards(), self.gateway.topology());
        let led = Vec::from_iter(shards.led());
        // Returns the faults, and whether others may appear while nothing changes.
        let of_namespace = |namespace: &Namespace| {
            let listed = topology.policies.of(namespace.id)?;
            let version = Some(&listed.policy.version).filter(|it| it.holds(topology.region))?;
            let lacks = |id: Option<&AttachmentId>| id.is_some_and(|it| missing.contains(it));
            let quotas = shards.quota_usage(namespace, version.settings.retention);
            let may_fail = quotas.iter().any(|(it, _)| it.limit - it.limit / 10 <= it.used)
                || version.settings.on_isolation == OnIsolation::ReadOnly
                || version.settings.attachments().next().is_some()
                || version.needs_encryption_in(topology.region)
                || namespace.rule == Rule::Bounded
                || !led.iter().all(|it| it.policies().has_carried_out(namespace.id));
            let mut faults = NamespaceFaults {
                full_quota: quotas.into_iter().find_map(full_quota),
                lacks_encryption: topology.lacks_encryption_for(namespace.id),
                lacks_schema: lacks(version.settings.schema.as_ref()),
                lacks_module: lacks(version.settings.merge.as_ref()),
                ..Default::default()
            };
            for shard in &led {
                shard.holders().with_standing(namespace.id, |standing, _| {
                    add_faults(&mut faults, shard, namespace.rule, standing);
                });
            }
            Some((faults, may_fail))
        };
        let Suspects { dirty, reported_sizes } = &mut *self.suspects.lock();
        match shards.changed_reported_sizes(reported_sizes) {
            Some(changed) => dirty.add(changed),
            None => dirty.add_all(),
        }
        dirty.due(&Vec::from_iter(shards.local_replicas()));
        let (catalog, mut found) = (shards.catalog().current(), Vec::new());
        dirty.settle_except(|id: NamespaceId| {
            let examined = catalog.with_id(id).and_then(|it| of_namespace(it));
            let Some((faults, may_fail)) = examined else { return false };
            let is_faulty = faults != NamespaceFaults::default();
            found.extend(is_faulty.then_some(NamespaceFaults { namespace: id.0, ..faults }));
            is_faulty || may_fail
        });
        found
    }

    /// The problems of all namespaces, given the state of each region.
    pub(super) fn namespace_problems(
        &self,
        gathered: &Gathered,
        rows: &[pb::Region],
    ) -> Vec<pb::Problem> {
        let (topology, regions) = (self.gateway.topology(), self.gateway.topology().regions());
        let mut faults = BTreeMap::<u32, Vec<_>>::new();
        for row in gathered.figures.values().flat_map(|node| &node.namespaces) {
            faults.entry(row.namespace).or_default().push(row);
        }
        let names = |filter: &dyn Fn(&Region) -> bool| -> BTreeSet<String> {
            regions.iter().filter(|it| filter(it)).map(|it| it.name.clone()).collect()
        };
        let (catalog, view) =
            (self.gateway.shards().catalog().current(), topology.policies.current());
        // What every region holds and writes has no problem without a fault.
        let mut suspects = Vec::new();
        for (id, listed) in view.namespaces.iter() {
            let is_plain = listed.is_authenticated
                && listed.policy.version.settings.regions.is_none()
                && listed.policy.writers.homes.is_any();
            if !is_plain || faults.contains_key(&id.0) {
                suspects.extend(catalog.with_id(*id));
            }
        }
        suspects.extend(catalog.bounded());
        suspects.sort_by(|one, other| one.name.cmp(&other.name));
        suspects.dedup_by_key(|it| it.id);
        let mut problems = Vec::new();
        for namespace in suspects {
            let Some(listed) = view.namespaces.get(&namespace.id) else { continue };
            let (version, writers) = (&listed.policy.version, &listed.policy.writers);
            let homes = writers.homes.regions();
            let denies = |region: &Region, condition: &dyn Fn(&ShardProgress) -> bool| {
                let (tree, incarnation) = (topology.tree(), region.member().incarnation);
                listed
                    .progress
                    .get(&region.id)
                    .is_some_and(|it| !it.all(tree, incarnation, condition))
            };
            let facts = NamespaceFacts {
                name: &namespace.name,
                regions: rows,
                holders: names(&|it| version.holds(it.id)),
                homes: names(&|it| homes.contains(&it.id)),
                incomplete: names(&|it| denies(it, &|it| it.stage == Stage::Holding)),
                uninformed: names(&|it| denies(it, &|it| writers.epoch <= it.stamp.epoch)),
                is_authenticated: listed.is_authenticated,
                fails_over: version.settings.failover == FailoverMode::Auto,
                is_bounded: namespace.rule == Rule::Bounded,
                faults: faults.remove(&namespace.id.0).unwrap_or_default(),
            };
            problems.extend(facts.problems());
        }
        problems
    }
}

/// Writes fail before the bytes have reached their limit, so a refusal within its last tenth counts.
fn full_quota((Quota { kind, limit, used }, refusals): (Quota, u64)) -> Option<FullQuota> {
    let slack = if kind == QuotaKind::Bytes && refusals > 0 { limit / 10 } else { 0 };
    (limit - slack <= used).then(|| FullQuota { kind: kind.name().to_owned(), used, limit })
}

/// Adds what the leader of a shard knows.
fn add_faults(faults: &mut NamespaceFaults, shard: &Shard, rule: Rule, standing: &Standing<'_>) {
    let Standing { recorded, members, others, frontier, .. } = *standing;
    let add = |names: &mut Vec<String>, regions: BTreeSet<RegionId>| {
        names.extend(regions.into_iter().map(|it| shard.topology().region_name(it)));
        names.sort();
        names.dedup();
    };
    if recorded.stage != Stage::Holding {
        faults.incomplete = true;
        faults.may_have_lost_own_writes |= recorded.lacks_own_writes(frontier)
            && others.iter().any(|&it| members.last_ended(it).is_some());
        return;
    }
    if rule == Rule::Bounded {
        add(&mut faults.unclaimed_regions, standing.unclaimed());
    }
    if !recorded.policy.writers.homes.include(recorded.local.region) {
        return;
    }
    faults.closed |= !recorded.is_open;
    faults.isolated |= recorded.is_open && shard.leases().is_isolated(recorded);
    if let Next::Wait(regions) = standing.next() {
        add(&mut faults.awaited_regions, regions);
    }
}
