//! A node's cache of the catalog's namespaces and backups, and of the policy of access control.
//!
//! It may lag behind, but contains only committed data. Before a caller reports that a namespace
//! does not exist, it must read the catalog's shard. The policy is used as it is: nodes decide
//! without a quorum.

pub(super) mod collisions;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    DecodeError, HybridTime, NamespaceId, Record,
    access::AccessPolicy,
    catalog::{Namespace, Region, RegionBackups},
    policy::AttachmentId,
};
use tombolo_storage::{ScanRange, ShardStore, Summary};

use self::collisions::Collision;
use super::{
    access::{read_access_policy, read_entries},
    protected::ProtectedNode,
};
use crate::{error::ShardError, shard::Shard, shards::Shards};

const RETRY_PAUSE: Duration = Duration::from_secs(1);
const PAGE_KEYS: usize = 1000;
const PAGE_BYTES: usize = 1 << 20;

/// One version of the catalog.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Namespaces {
    by_name: BTreeMap<String, Arc<Namespace>>,
    by_id: BTreeMap<NamespaceId, Arc<Namespace>>,
    collisions: BTreeSet<Collision>,
}

impl Namespaces {
    /// The stored namespaces, and the default one, which always exists.
    pub fn new(stored: impl IntoIterator<Item = Namespace>) -> Self {
        let mut namespaces = Self::default();
        for namespace in std::iter::once(Namespace::default_namespace()).chain(stored) {
            let namespace = Arc::new(namespace);
            namespaces.by_id.insert(namespace.id, Arc::clone(&namespace));
            namespaces.by_name.insert(namespace.name.clone(), namespace);
        }
        namespaces
    }

    pub fn named(&self, name: &str) -> Option<&Arc<Namespace>> {
        self.by_name.get(name)
    }

    pub fn with_id(&self, id: NamespaceId) -> Option<&Arc<Namespace>> {
        self.by_id.get(&id)
    }

    pub const fn collisions(&self) -> &BTreeSet<Collision> {
        &self.collisions
    }

    /// The collision that closes a namespace, because it has the data of another one.
    pub fn shared_number(&self, namespace: &Namespace) -> Option<&Collision> {
        let mut collisions = self.collisions.iter();
        collisions
            .find(|it| matches!(it, Collision::Number { name, .. } if *name == namespace.name))
    }

    /// All namespaces, in order of their names.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Namespace>> {
        self.by_name.values()
    }
}

/// This node's latest version of the catalog. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Catalog {
    current: watch::Sender<Arc<Namespaces>>,
    backups: watch::Sender<Arc<Vec<RegionBackups>>>,
    access_policy: watch::Sender<Arc<AccessPolicy>>,
    protected: watch::Sender<Arc<Vec<ProtectedNode>>>,
    /// Held while the catalog is read, so that a slow reader does not publish an older version over
    /// a newer one.
    read: Arc<Mutex<LastRead>>,
}

/// The records that were last read, to read them again only after a change.
#[derive(Debug, Default)]
struct LastRead {
    catalog: Option<Summary>,
    access: Option<Summary>,
}

impl Default for Catalog {
    fn default() -> Self {
        let (current, _) = watch::channel(Arc::new(Namespaces::new([])));
        Self {
            current,
            backups: watch::Sender::default(),
            access_policy: watch::Sender::default(),
            protected: watch::Sender::default(),
            read: Arc::default(),
        }
    }
}

impl Catalog {
    pub fn current(&self) -> Arc<Namespaces> {
        Arc::clone(&self.current.borrow())
    }

    /// Notifies of every new version.
    pub fn subscribe(&self) -> watch::Receiver<Arc<Namespaces>> {
        self.current.subscribe()
    }

    /// The last backups of a region; `None` if none was reported.
    pub fn backups_of(&self, region: &str) -> Option<RegionBackups> {
        self.backups.borrow().iter().find(|backups| backups.region == region).cloned()
    }

    /// Users, roles and tokens. Empty until the catalog was read.
    pub fn access_policy(&self) -> Arc<AccessPolicy> {
        Arc::clone(&self.access_policy.borrow())
    }

    /// Notifies of every new access policy.
    pub fn watch_access_policy(&self) -> watch::Receiver<Arc<AccessPolicy>> {
        self.access_policy.subscribe()
    }

    /// The nodes of all regions that have access control, or had it once.
    pub fn protected_nodes(&self) -> Arc<Vec<ProtectedNode>> {
        Arc::clone(&self.protected.borrow())
    }

    /// Publishes a version, if it differs.
    pub fn publish(&self, namespaces: Namespaces) {
        publish(&self.current, Arc::new(namespaces));
    }
}

/// Replaces a value, and notifies subscribers if it differs.
pub(super) fn publish<T: PartialEq + ?Sized>(current: &watch::Sender<Arc<T>>, new: Arc<T>) {
    current.send_if_modified(|current| {
        let differs = *current != new;
        *current = new;
        differs
    });
}

/// Runs `read`, unless `last` shows that it has already read the present records of a namespace.
fn read_changed<E>(
    store: &ShardStore,
    namespace: NamespaceId,
    last: &mut Option<Summary>,
    read: impl FnOnce() -> Result<(), E>,
) -> Result<(), E> {
    // From before the records are read, so that later changes are not missed. The frontier alone
    // would not show a repair.
    if let Some(summary) = unread_summary(store, namespace, last.as_ref()) {
        read()?;
        *last = summary.is_exact.then_some(summary);
    }
    Ok(())
}

/// The present summary of a namespace, unless it is that of the `last` reading.
fn unread_summary(
    store: &ShardStore,
    namespace: NamespaceId,
    last: Option<&Summary>,
) -> Option<Summary> {
    Some(store.summary(namespace)).filter(|present| last != Some(present))
}

impl Shards {
    /// Reads the catalog from this node's replica if it has changed, and publishes it.
    ///
    /// # Errors
    /// If the replica's data cannot be read.
    pub fn reload_catalog(&self) -> Result<(), ShardError> {
        let mut last = self.catalog().read.lock();
        let shard = self.catalog_shard();
        read_changed(shard.store(), NamespaceId::CATALOG, &mut last.catalog, || {
            let now = shard.clock().now();
            let mut namespaces =
                read_catalog(shard, Namespace::catalog_keys(), now, Namespace::from_bytes)?;
            let regions = read_catalog(shard, Region::catalog_keys(), now, Region::from_bytes)?;
            let backups =
                read_catalog(shard, RegionBackups::catalog_keys(), now, RegionBackups::from_bytes)?;
            self.topology().regions.update(regions.iter().cloned());
            self.topology().regions.homes.reload(shard)?;
            self.topology().policies.reload(shard, &mut namespaces)?;
            publish(&self.catalog().backups, Arc::new(backups));
            let collisions = collisions::find(shard, &namespaces, &regions)?;
            self.catalog().publish(Namespaces { collisions, ..Namespaces::new(namespaces) });
            Ok(())
        })
    }

    /// Reads the access policy from this node's replica if it has changed, and publishes it.
    ///
    /// # Errors
    /// If the replica's data cannot be read.
    pub fn reload_access_policy(&self) -> Result<(), ShardError> {
        let mut last = self.catalog().read.lock();
        let shard = self.catalog_shard();
        read_changed(shard.store(), NamespaceId::ACCESS, &mut last.access, || {
            let now = shard.clock().now();
            publish(&self.catalog().access_policy, Arc::new(read_access_policy(shard, now)?));
            publish(&self.catalog().protected, Arc::new(read_entries(shard, now)?));
            Ok(())
        })
    }

    /// A schema or module of a policy, if this node's replica has it.
    ///
    /// # Errors
    /// If the replica's data cannot be read.
    pub async fn attachment(&self, id: &AttachmentId) -> Result<Option<Bytes>, ShardError> {
        let record = self.catalog_shard().record(NamespaceId::CATALOG, &id.catalog_key()).await?;
        let values = record.iter().flat_map(|it| it.live_at(HybridTime::ZERO));
        Ok(values.map(|(_, data)| data.clone()).find(|data| AttachmentId::of(data) == *id))
    }

    /// Keeps the catalog and the access policy current until `shutdown` fires.
    pub async fn follow_catalog(&self, shutdown: CancellationToken) {
        let mut applied = self.catalog_shard().store().watch_applied();
        let mut worker = self.tasks().worker("catalog").until(shutdown);
        while let Some(mut pass) = worker.next_pass_or(catalog_outdated(self, &mut applied)).await {
            let catalog = pass.check("read the catalog", self.reload_catalog());
            let access = pass.check("read users, roles and tokens", self.reload_access_policy());
            if catalog.and(access).is_none() {
                pass.pause_for(RETRY_PAUSE);
            }
        }
    }
}

/// Waits for entries that change the catalog or the access policy: most are users' writes.
async fn catalog_outdated(shards: &Shards, applied: &mut watch::Receiver<u64>) {
    let is_current = || {
        let (last, store) = (shards.catalog().read.lock(), shards.catalog_shard().store());
        unread_summary(store, NamespaceId::CATALOG, last.catalog.as_ref()).is_none()
            && unread_summary(store, NamespaceId::ACCESS, last.access.as_ref()).is_none()
    };
    while applied.changed().await.is_ok() && is_current() {}
}

/// The catalog's entries in a range of keys.
pub fn read_catalog<T>(
    shard: &Shard,
    keys: Range<Bytes>,
    now: HybridTime,
    decode: impl Fn(Bytes) -> Result<T, DecodeError>,
) -> Result<Vec<T>, ShardError> {
    let mut found = Vec::new();
    for (key, record) in read_records(shard, NamespaceId::CATALOG, keys)? {
        for (_, data) in record.live_at(now) {
            match decode(data.clone()) {
                Ok(entry) => found.push(entry),
                Err(error) => tracing::error!(?key, %error, "skipped an invalid catalog entry"),
            }
        }
    }
    Ok(found)
}

/// All records in a range of keys.
pub fn read_records(
    shard: &Shard,
    namespace: NamespaceId,
    keys: Range<Bytes>,
) -> Result<Vec<(Bytes, Record)>, ShardError> {
    let mut found = Vec::new();
    let mut start = keys.start;
    loop {
        let range = ScanRange { start, end: Some(keys.end.clone()), reverse: false };
        let page = shard.scan(namespace, &range, PAGE_KEYS, PAGE_BYTES)?;
        found.extend(page.records);
        match page.next {
            Some(next) => start = next,
            None => return Ok(found),
        }
    }
}

#[cfg(test)]
mod tests {
    use tombolo_core::{HybridTime, Rule};

    use super::*;
    use crate::read::tests::{open, write};

    #[test]
    fn records_are_read_again_only_after_a_change_or_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let (_store, shard) = open(dir.path());
        let (mut last, mut reads) = (None, 0);
        let mut read = |result: Result<(), ()>| {
            let count = || {
                reads += 1;
                result
            };
            read_changed(&shard, NamespaceId::DEFAULT, &mut last, count).ok();
            reads
        };
        assert_eq!([Err(()), Ok(()), Ok(())].map(&mut read), [1, 2, 2]);
        write(&shard, std::iter::once(("key".to_owned(), "value".into())));
        assert_eq!([Ok(()), Ok(())].map(&mut read), [3, 3]);
    }

    #[test]
    fn the_default_namespace_always_exists_and_only_changes_notify_subscribers() {
        let catalog = Catalog::default();
        let mut versions = catalog.subscribe();
        assert_eq!(catalog.current().named("default").unwrap().rule, Rule::Lww);

        catalog.publish(Namespaces::new([]));
        assert!(!versions.has_changed().unwrap());
        let carts = Namespace {
            id: NamespaceId(16),
            name: "carts".to_owned(),
            rule: Rule::Siblings,
            created: HybridTime::ZERO,
            hold_ms: None,
            request: None,
        };
        catalog.publish(Namespaces::new([carts]));
        assert!(versions.has_changed().unwrap());
        let names: Vec<_> =
            versions.borrow_and_update().iter().map(|entry| entry.name.clone()).collect();
        assert_eq!(names, ["carts", "default"]);
    }
}
