//! A node's cache of the namespace policies in the catalog, and of the regions' progress with them.
//!
//! Not here: what a shard has recorded ([`Shard::policy`]).

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;
use tombolo_core::{
    DecodeError, HybridTime, NamespaceId, RegionId,
    catalog::{Deletion, Namespace, PolicyEntry, RegionLabels},
    policy::{Failover, Labels, NamespacePolicy, Progress, Version},
    recent::{Cursor, Recent},
};
use tombolo_storage::{ScanRange, SharedMap};

use super::{
    DeletedNamespace, NamespaceErasures, erasures,
    view::{only, read_catalog},
};
use crate::{error::ShardError, shard::Shard};

/// What the catalog has on the policy of one namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CatalogPolicy {
    /// If an entry cannot be read, a policy without holders.
    pub policy: NamespacePolicy,
    /// The failover that has replaced the writers of the newest version.
    pub failover: Option<Failover>,
    /// Whether the entries are readable, and authenticated with the cluster's key. Shards record
    /// nothing else.
    pub is_authenticated: bool,
    pub progress: BTreeMap<RegionId, Progress>,
}

/// The policies in one version of the catalog. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyView {
    /// Without deleted namespaces, and those without a policy.
    pub namespaces: SharedMap<NamespaceId, Arc<CatalogPolicy>>,
    /// The deleted namespaces for which the regions publish proofs.
    pub deleted: SharedMap<NamespaceId, DeletedNamespace>,
    /// The namespaces, deleted or not, whose progress in this region lists the erasures of its nodes.
    pub erased: SharedMap<NamespaceId, ()>,
    /// The namespaces, deleted or not, with erasures of keys.
    pub key_erasures: SharedMap<NamespaceId, Arc<NamespaceErasures>>,
    pub labels: BTreeMap<RegionId, Labels>,
    /// When each namespace was created, with or without a policy.
    pub created: SharedMap<NamespaceId, HybridTime>,
    /// Whether any namespace has ever had a policy.
    pub is_in_use: bool,
}

impl PolicyView {
    /// What a region has published on a namespace, which may be deleted.
    pub fn progress(&self, namespace: NamespaceId, region: RegionId) -> Option<&Progress> {
        match self.namespaces.get(&namespace) {
            Some(listed) => listed.progress.get(&region),
            None => self.deleted.get(&namespace)?.progress.get(&region),
        }
    }
}

/// This node's latest version of the policies. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Policies {
    current: watch::Sender<Arc<PolicyView>>,
    changed: Arc<Mutex<Recent<NamespaceId>>>,
}

impl Policies {
    pub fn current(&self) -> Arc<PolicyView> {
        Arc::clone(&self.current.borrow())
    }

    /// The policy of a namespace, if it has one.
    pub fn of(&self, namespace: NamespaceId) -> Option<Arc<CatalogPolicy>> {
        self.current.borrow().namespaces.get(&namespace).cloned()
    }

    /// The policy of a namespace, or version 0.
    pub fn in_force(&self, namespace: &Namespace) -> NamespacePolicy {
        let listed = self.of(namespace.id).map(|it| it.policy.clone());
        listed.unwrap_or_else(|| NamespacePolicy::initial(namespace))
    }

    /// Notifies of every new version, failover, progress or label.
    pub fn subscribe(&self) -> watch::Receiver<Arc<PolicyView>> {
        self.current.subscribe()
    }

    /// The namespaces whose definition, policy or progress has changed; `None` if any may have. Read the
    /// policies and the catalog afterwards.
    pub fn changed(&self, cursor: &mut Cursor) -> Option<Vec<NamespaceId>> {
        self.changed.lock().since(cursor)
    }

    /// Call it while the view that has changed is locked, so that its readers and subscribers miss nothing.
    pub(super) fn note_changed(&self, scope: Scope<'_>) {
        match scope {
            Some(ids) => self.changed.lock().extend(ids.iter().copied()),
            None => *self.changed.lock() = Recent::default(),
        }
    }

    /// Reads the policies in `scope` from the catalog's shard, and publishes them. `namespaces` are those in
    /// it that exist; each gets the `hold` of its newest version.
    ///
    /// The namespaces must be read before, and published after: one that is created with a policy must
    /// never be seen without it.
    pub(super) fn reload(
        &self,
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
        let labels =
            read_catalog(shard, RegionLabels::catalog_keys(), now, RegionLabels::from_bytes)?;
        let before = self.current();
        let mut view = scope.map_or_else(PolicyView::default, |_| PolicyView::clone(&before));
        for &id in scope.into_iter().flatten() {
            view.namespaces.set(id, None);
            view.deleted.set(id, None);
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
                    it.settings.require_encryption
                        && (it.holds(own) || it.leavers.contains_key(&own))
                });
                view.erased.set(id, has_nodes(&progress));
                view.deleted
                    .set(id, Some(DeletedNamespace { deletion, progress, required_encryption }));
            }
        }
        let differs = match scope {
            Some(ids) => !ids.is_empty() || view.labels != before.labels,
            None => view != *before,
        };
        if differs {
            self.current.send_modify(|current| {
                *current = Arc::new(view);
                self.note_changed(scope);
            });
        }
        Ok(())
    }
}

/// The namespaces whose entries are read; `None` for all.
pub(super) type Scope<'a> = Option<&'a BTreeSet<NamespaceId>>;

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
