//! A node's cache of the namespace policies in the catalog, and of the regions' progress with them.
//!
//! Not here: what a shard has recorded (`tombolo-shard`).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use parking_lot::Mutex;
use tokio::sync::watch;
use tombolo_core::{
    Actor, HybridTime, NamespaceId, RegionId, VersionVector,
    catalog::Namespace,
    erasure::{ErasureMarks, ErasureProgress, RecentErasures},
    policy::{Failover, Labels, NamespacePolicy, Progress},
    recent::{Cursor, Recent},
};
use tombolo_storage::SharedMap;

use crate::DeletedNamespace;

/// The namespaces whose entries are read; `None` for all.
pub type Scope<'a> = Option<&'a BTreeSet<NamespaceId>>;

/// What the catalog has on the erasures of a namespace's keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NamespaceErasures {
    /// All erasures that were ever made.
    pub made: VersionVector,
    pub progress: BTreeMap<RegionId, ErasureProgress>,
    pub recent: Option<Arc<RecentErasures>>,
}

impl NamespaceErasures {
    /// What a region has published in an incarnation.
    pub fn marks_of(&self, Actor { region, incarnation }: Actor) -> ErasureMarks {
        let published = self.progress.get(&region).map(|it| it.marks.clone());
        published.unwrap_or_default().of_incarnation(incarnation)
    }
}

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
    /// The regions' progress with namespaces that have no policy. A recovery can freeze these under version 0.
    pub without_policy: SharedMap<NamespaceId, Arc<BTreeMap<RegionId, Progress>>>,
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
    /// The policy of a namespace, or version 0.
    pub fn in_force(&self, namespace: &Namespace) -> NamespacePolicy {
        let listed = self.namespaces.get(&namespace.id).map(|listed| listed.policy.clone());
        listed.unwrap_or_else(|| NamespacePolicy::initial(namespace))
    }

    /// What a region has published on a namespace, which may be deleted.
    pub fn progress(&self, namespace: NamespaceId, region: RegionId) -> Option<&Progress> {
        match self.deleted.get(&namespace) {
            Some(deleted) => deleted.progress.get(&region),
            None => self.live_progress(namespace)?.get(&region),
        }
    }

    /// What the regions have published on a namespace that is not deleted.
    pub fn live_progress(&self, namespace: NamespaceId) -> Option<&BTreeMap<RegionId, Progress>> {
        match self.namespaces.get(&namespace) {
            Some(listed) => Some(&listed.progress),
            None => self.without_policy.get(&namespace).map(Arc::as_ref),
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
        self.current.borrow().in_force(namespace)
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
    pub fn note_changed(&self, scope: Scope<'_>) {
        match scope {
            Some(ids) => self.changed.lock().extend(ids.iter().copied()),
            None => *self.changed.lock() = Recent::default(),
        }
    }

    /// Publishes a view in which the namespaces of `scope` were read again.
    pub fn publish(&self, view: PolicyView, scope: Scope<'_>) {
        self.current.send_modify(|current| {
            *current = Arc::new(view);
            self.note_changed(scope);
        });
    }
}
