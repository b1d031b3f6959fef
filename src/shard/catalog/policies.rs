//! Reads the namespaces' policies from the catalog, and the regions' progress with them.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use bytes::Bytes;
use tombolo_core::{
    DecodeError, HybridTime, NamespaceId, RegionId,
    catalog::{Deletion, Namespace, PolicyEntry, RegionLabels},
    policy::{Failover, NamespacePolicy, Progress, Version},
};
use tombolo_storage::ScanRange;
use tombolo_topology::{CatalogPolicy, DeletedNamespace, PolicyView, Scope};

use super::{
    erasures,
    view::{only, read_catalog},
};
use crate::{error::ShardError, shard::Shard};

/// Reads the policies in `scope` from the catalog's shard, and publishes them. `namespaces` are those in
/// it that exist; each gets the `hold` of its newest version.
///
/// The namespaces must be read before, and published after: one that is created with a policy must
/// never be seen without it.
pub(super) fn reload(
    shard: &Shard,
    scope: Scope<'_>,
    namespaces: &mut [Namespace],
) -> Result<(), ShardError> {
    let (key, now, own) = (&shard.topology().key, shard.clock().now(), shard.topology().region);
    let mut versions = read_last::<Version>(shard, scope)?;
    let mut failovers = read_last::<Failover>(shard, scope)?;
    let mut progress = BTreeMap::<NamespaceId, BTreeMap<RegionId, Progress>>::new();
    let decode = |bytes| Progress::from_entry(key, bytes);
    for keys in ranges(scope, Progress::all_catalog_keys, Progress::catalog_keys) {
        for (entry, _) in read_catalog(shard, keys, now, decode)? {
            progress.entry(entry.namespace).or_default().insert(entry.region, entry);
        }
    }
    let mut deletions = Vec::new();
    for keys in ranges(scope, Deletion::catalog_keys, |id| only(Deletion::catalog_key_of(id))) {
        deletions.extend(read_catalog(shard, keys, now, Deletion::from_bytes)?);
    }
    let labels = read_catalog(shard, RegionLabels::catalog_keys(), now, RegionLabels::from_bytes)?;
    let before = shard.topology().policies.current();
    let mut view = scope.map_or_else(PolicyView::default, |_| PolicyView::clone(&before));
    for &id in scope.into_iter().flatten() {
        view.namespaces.set(id, None);
        view.deleted.set(id, None);
        view.without_policy.set(id, None);
        view.erased.set(id, None);
        view.created.set(id, None);
        view.key_erasures.set(id, None);
    }
    for (id, listed) in erasures::read_all(shard, scope, &before)? {
        view.key_erasures.set(id, Some(Arc::new(listed)));
    }
    view.labels = labels.into_iter().map(|it| (it.region, it.labels)).collect();
    view.is_in_use |= !versions.is_empty();
    namespaces.iter().for_each(|it| view.created.set(it.id, Some(it.created)));
    let has_nodes = |progress: &BTreeMap<RegionId, Progress>| {
        progress.get(&own).is_some_and(|it| !it.nodes.is_empty()).then_some(())
    };
    let mut default = Namespace::default_namespace();
    for namespace in namespaces.iter_mut().chain([&mut default]) {
        let id = namespace.id;
        let Some(version) = versions.remove(&id) else { continue };
        let mut listed = combine(version, failovers.remove(&id)).unwrap_or_else(|error| {
            tracing::error!(namespace = namespace.name, %error, "cannot read a policy");
            let (policy, progress) = (NamespacePolicy::nowhere(id), BTreeMap::new());
            CatalogPolicy { policy, failover: None, is_authenticated: false, progress }
        });
        listed.progress = progress.remove(&id).unwrap_or_default();
        namespace.hold_ms = match listed.is_authenticated {
            true => listed.policy.version.settings.hold_ms,
            // The hold from its creation could settle conflicts too early.
            false => shard.store().policy(id).and_then(|it| it.version().settings.hold_ms),
        };
        view.erased.set(id, has_nodes(&listed.progress));
        view.namespaces.set(id, Some(Arc::new(listed)));
    }
    for deletion in deletions {
        let id = deletion.namespace;
        // Another namespace may share the number, and then keeps the data.
        if !view.created.contains_key(&id) {
            let progress = progress.remove(&id).unwrap_or_default();
            let last = versions.remove(&id).and_then(Result::ok);
            let required_encryption = last.is_some_and(|(it, _)| {
                it.settings.require_encryption && (it.holds(own) || it.leavers.contains_key(&own))
            });
            view.erased.set(id, has_nodes(&progress));
            view.deleted
                .set(id, Some(DeletedNamespace { deletion, progress, required_encryption }));
        }
    }
    for (id, progress) in progress {
        view.without_policy.set(id, Some(Arc::new(progress)));
    }
    let differs = match scope {
        Some(ids) => !ids.is_empty() || view.labels != before.labels,
        None => view != *before,
    };
    if differs {
        shard.topology().policies.publish(view, scope);
    }
    Ok(())
}

pub(super) fn ranges(
    scope: Scope<'_>,
    all: impl FnOnce() -> Range<Bytes>,
    of: impl Fn(NamespaceId) -> Range<Bytes>,
) -> Vec<Range<Bytes>> {
    scope.map_or_else(|| vec![all()], |ids| ids.iter().copied().map(of).collect())
}

/// An entry, and whether it is authenticated.
type Decoded<T> = Result<(T, bool), DecodeError>;

fn combine(
    version: Decoded<Version>,
    failover: Option<Decoded<Failover>>,
) -> Result<CatalogPolicy, DecodeError> {
    let (version, is_authenticated) = version?;
    let failover = failover.transpose()?.filter(|(it, _)| version.writers.epoch < it.writers.epoch);
    let is_authenticated = is_authenticated && failover.as_ref().is_none_or(|(_, it)| *it);
    let failover = failover.map(|(failover, _)| failover);
    let policy = NamespacePolicy::new(version, failover.as_ref());
    Ok(CatalogPolicy { policy, failover, is_authenticated, progress: BTreeMap::new() })
}

/// The last entry of each namespace. Skips the others, because a history has no limit.
fn read_last<T: PolicyEntry>(
    shard: &Shard,
    scope: Scope<'_>,
) -> Result<BTreeMap<NamespaceId, Decoded<T>>, ShardError> {
    let mut found = BTreeMap::new();
    for keys in ranges(scope, T::all_catalog_keys, T::catalog_keys) {
        found.extend(read_last_in::<T>(shard, keys)?);
    }
    Ok(found)
}

fn read_last_in<T: PolicyEntry>(
    shard: &Shard,
    Range { start, mut end }: Range<Bytes>,
) -> Result<BTreeMap<NamespaceId, Decoded<T>>, ShardError> {
    let mut found = BTreeMap::new();
    while start < end {
        let range = ScanRange { start: Bytes::clone(&start), end: Some(end), reverse: true };
        let mut page = shard.scan(NamespaceId::CATALOG, &range, 1, usize::MAX)?;
        let Some((key, record)) = page.records.pop() else {
            let Some(next) = page.next else { return Ok(found) };
            end = next;
            continue;
        };
        let entry = T::namespace_in(&key).zip(record.live_at(HybridTime::ZERO).next());
        end = match entry {
            Some((namespace, (_, data))) => {
                found.insert(namespace, T::from_entry(&shard.topology().key, data.clone()));
                T::catalog_keys(namespace).start.min(key)
            }
            None => key,
        };
    }
    Ok(found)
}
