//! A node's cache of the catalog's namespaces and backups, and of the policy of access control.
//!
//! It may lag behind, but contains only committed data. Before a caller reports that a namespace
//! does not exist, it must read the catalog's shard. The policy is used as it is: nodes decide
//! without a quorum.

pub(super) mod collisions;
mod reload;

use std::{collections::BTreeSet, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    DecodeError, HybridTime, NamespaceId, Record, Rule,
    access::AccessPolicy,
    catalog::{Namespace, RegionBackups},
    policy::AttachmentId,
    recent::Cursor,
};
use tombolo_storage::{ScanRange, ShardStore, SharedMap, Summary};
use tombolo_topology::publish;

use self::collisions::Collision;
use super::{
    access::{read_access_policy, read_entries},
    protected::ProtectedNode,
};
use crate::{error::ShardError, shard::Shard, shards::Shards};

const RETRY_PAUSE: Duration = Duration::from_secs(1);
const PAGE_KEYS: usize = 1000;
const PAGE_BYTES: usize = 1 << 20;

/// One version of the catalog. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Namespaces {
    by_name: SharedMap<Arc<str>, Arc<Namespace>>,
    by_id: SharedMap<NamespaceId, Arc<Namespace>>,
    with_hold: SharedMap<NamespaceId, Arc<Namespace>>,
    bounded: SharedMap<NamespaceId, Arc<Namespace>>,
    collisions: BTreeSet<Collision>,
}

impl Namespaces {
    /// The stored namespaces, and the default one, which always exists.
    pub fn new(stored: impl IntoIterator<Item = Namespace>) -> Self {
        let mut namespaces = Self::default();
        for namespace in std::iter::once(Namespace::default_namespace()).chain(stored) {
            namespaces.insert(namespace);
        }
        namespaces
    }

    fn insert(&mut self, namespace: Namespace) {
        let (id, namespace) = (namespace.id, Arc::new(namespace));
        let only_if = |condition: bool| condition.then(|| Arc::clone(&namespace));
        self.by_name.set(namespace.name.as_str().into(), only_if(true));
        self.by_id.set(id, only_if(true));
        self.with_hold.set(id, only_if(namespace.hold_ms.is_some()));
        self.bounded.set(id, only_if(namespace.rule == Rule::Bounded));
    }

    fn remove(&mut self, &Namespace { id, ref name, .. }: &Namespace) {
        self.by_name.set(name.as_str().into(), None);
        for index in [&mut self.by_id, &mut self.with_hold, &mut self.bounded] {
            index.set(id, None);
        }
    }

    /// The number of namespaces beside the default one.
    pub fn count(&self) -> usize {
        self.by_name.count().saturating_sub(1)
    }

    /// The highest number that a namespace has.
    pub fn highest_id(&self) -> NamespaceId {
        self.by_id.last_key().copied().unwrap_or(NamespaceId::DEFAULT)
    }

    /// The namespaces whose conflicts are settled after some time.
    pub fn with_hold(&self) -> impl Iterator<Item = &Arc<Namespace>> {
        self.with_hold.values()
    }

    /// The namespaces of bounded counters.
    pub fn bounded(&self) -> impl Iterator<Item = &Arc<Namespace>> {
        self.bounded.values()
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
    catalog_keys: Cursor,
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
        let (last, store) = (&mut *self.catalog().read.lock(), self.catalog_shard().store());
        read_changed(store, NamespaceId::CATALOG, &mut last.catalog, || {
            // After an error, everything is read.
            let mut cursor = std::mem::take(&mut last.catalog_keys);
            let changed = store.changed_catalog_keys(&mut cursor);
            self.read_catalog_keys(changed.filter(|_| store.is_exact(NamespaceId::CATALOG)))?;
            last.catalog_keys = cursor;
            Ok(())
        })
    }

    /// Whether the cached catalog is what reading all of it again yields. For tests.
    ///
    /// # Errors
    /// If the replica's data cannot be read.
    pub fn has_same_catalog_when_read_whole(&self) -> Result<bool, ShardError> {
        self.reload_catalog()?;
        let _serialized = self.catalog().read.lock();
        let views = || (self.catalog().current(), self.topology().policies.current());
        let cached = views();
        self.read_catalog_keys(None)?;
        Ok(cached == views())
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
    pub async fn follow_catalog(self, shutdown: CancellationToken) {
        let mut applied = self.catalog_shard().store().watch_applied();
        let mut worker = self.tasks().worker("catalog").until(shutdown);
        while let Some(mut pass) = worker.next_pass_or(catalog_outdated(&self, &mut applied)).await
        {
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

/// The range that has only this key.
pub(super) fn only(key: Bytes) -> Range<Bytes> {
    let end = [&key[..], &[0]].concat().into();
    key..end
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
    use super::*;
    use crate::testing::{open, write};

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

        publish(&catalog.current, Arc::new(Namespaces::new([])));
        assert!(!versions.has_changed().unwrap());
        let carts = Namespace {
            id: NamespaceId(16),
            name: "carts".to_owned(),
            rule: Rule::Siblings,
            created: HybridTime::ZERO,
            hold_ms: None,
            request: None,
        };
        publish(&catalog.current, Arc::new(Namespaces::new([carts])));
        assert!(versions.has_changed().unwrap());
        let names: Vec<_> =
            versions.borrow_and_update().iter().map(|entry| entry.name.clone()).collect();
        assert_eq!(names, ["carts", "default"]);
    }
}
