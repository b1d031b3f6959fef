//! A node's cache of the namespace policies in the catalog, and of the regions' progress with them.
//!
//! Not here: what a shard has recorded ([`Shard::policy`]).

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use bytes::Bytes;
use tokio::sync::watch;
use tombolo_core::{
    DecodeError, HybridTime, NamespaceId, RegionId,
    catalog::{Deletion, Namespace, PolicyEntry, RegionLabels},
    policy::{Failover, Labels, NamespacePolicy, Progress, Version},
};
use tombolo_storage::ScanRange;

use super::{
    DeletedNamespace,
    view::{publish, read_catalog},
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

/// The policies in one version of the catalog.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyView {
    /// Without deleted namespaces, and those without a policy.
    pub namespaces: BTreeMap<NamespaceId, Arc<CatalogPolicy>>,
    /// The deleted namespaces for which the regions publish proofs.
    pub deleted: BTreeMap<NamespaceId, DeletedNamespace>,
    pub labels: BTreeMap<RegionId, Labels>,
    /// When each namespace was created, with or without a policy.
    pub created: BTreeMap<NamespaceId, HybridTime>,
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
pub struct Policies(watch::Sender<Arc<PolicyView>>);

impl Policies {
    pub fn current(&self) -> Arc<PolicyView> {
        Arc::clone(&self.0.borrow())
    }

    /// The policy of a namespace, if it has one.
    pub fn of(&self, namespace: NamespaceId) -> Option<Arc<CatalogPolicy>> {
        self.0.borrow().namespaces.get(&namespace).cloned()
    }

    /// The policy of a namespace, or version 0.
    pub fn in_force(&self, namespace: &Namespace) -> NamespacePolicy {
        let listed = self.of(namespace.id).map(|it| it.policy.clone());
        listed.unwrap_or_else(|| NamespacePolicy::initial(namespace))
    }

    /// Notifies of every new version, failover, progress or label.
    pub fn subscribe(&self) -> watch::Receiver<Arc<PolicyView>> {
        self.0.subscribe()
    }

    /// Reads the policies of `namespaces` from the catalog's shard, and publishes them. Gives each
    /// namespace the `hold` of its newest version.
    ///
    /// The namespaces must be read before, and published after: one that is created with a policy must
    /// never be seen without it.
    pub(super) fn reload(
        &self,
        shard: &Shard,
        namespaces: &mut [Namespace],
    ) -> Result<(), ShardError> {
        let (key, now) = (&shard.topology().key, shard.clock().now());
        let mut versions = read_last::<Version>(shard)?;
        let mut failovers = read_last::<Failover>(shard)?;
        let mut progress = BTreeMap::<NamespaceId, BTreeMap<RegionId, Progress>>::new();
        let decode = |bytes| Progress::from_entry(key, bytes);
        for (entry, _) in read_catalog(shard, Progress::all_catalog_keys(), now, decode)? {
            progress.entry(entry.namespace).or_default().insert(entry.region, entry);
        }
        let labels =
            read_catalog(shard, RegionLabels::catalog_keys(), now, RegionLabels::from_bytes)?;
        let mut view = PolicyView {
            namespaces: BTreeMap::new(),
            deleted: BTreeMap::new(),
            labels: labels.into_iter().map(|it| (it.region, it.labels)).collect(),
            created: namespaces.iter().map(|it| (it.id, it.created)).collect(),
            is_in_use: !versions.is_empty(),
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
            view.namespaces.insert(id, Arc::new(listed));
        }
        for deletion in read_catalog(shard, Deletion::catalog_keys(), now, Deletion::from_bytes)? {
            let id = deletion.namespace;
            // Another namespace may share the number, and then keeps the data.
            if namespaces.iter().all(|it| it.id != id) {
                let progress = progress.remove(&id).unwrap_or_default();
                let (last, own) =
                    (versions.remove(&id).and_then(Result::ok), shard.topology().region);
                let required_encryption = last.is_some_and(|(it, _)| {
                    it.settings.require_encryption
                        && (it.holds(own) || it.leavers.contains_key(&own))
                });
                view.deleted
                    .insert(id, DeletedNamespace { deletion, progress, required_encryption });
            }
        }
        publish(&self.0, Arc::new(view));
        Ok(())
    }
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
) -> Result<BTreeMap<NamespaceId, Decoded<T>>, ShardError> {
    let Range { start, mut end } = T::all_catalog_keys();
    let mut found = BTreeMap::new();
    loop {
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
}
