//! Reads the catalog into a node's cache: the entries of the namespaces that have changed, and the few
//! entries that belong to no namespace.
//!
//! A collision involves several namespaces, so a catalog that has one is always read whole.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use tombolo_core::{
    HybridTime, NamespaceId,
    catalog::{Deletion, NEXT_ID_KEY, Namespace, PolicyEntry as _, Region, RegionBackups, Tenure},
    erasure::KeyErasure,
    policy::{Failover, Progress, Version},
};
use tombolo_topology::{Scope, publish};

use super::{Namespaces, collisions, only, read_catalog};
use crate::{catalog::policies, error::ShardError, shard::Shard, shards::Shards};

impl Shards {
    /// Reads what depends on the `changed` keys, or everything, and publishes it.
    pub(super) fn read_catalog_keys(&self, changed: Option<Vec<Bytes>>) -> Result<(), ShardError> {
        let (shard, now) = (self.catalog_shard(), self.clock().now());
        let regions = read_catalog(shard, Region::catalog_keys(), now, Region::from_bytes)?;
        let backups =
            read_catalog(shard, RegionBackups::catalog_keys(), now, RegionBackups::from_bytes)?;
        self.topology().regions.update(regions.iter().cloned());
        read_homes(shard)?;
        publish(&self.catalog().backups, Arc::new(backups));
        if let Some(keys) = changed
            && self.read_some_namespaces(&keys)?
        {
            return Ok(());
        }
        let mut namespaces =
            read_catalog(shard, Namespace::catalog_keys(), now, Namespace::from_bytes)?;
        policies::reload(shard, None, &mut namespaces)?;
        let collisions = collisions::find(shard, &namespaces, &regions)?;
        let next = Namespaces { collisions, ..Namespaces::new(namespaces) };
        if next != *self.catalog().current() {
            self.publish_namespaces(next, None);
        }
        Ok(())
    }

    /// Returns false if all must be read.
    fn read_some_namespaces(&self, keys: &[Bytes]) -> Result<bool, ShardError> {
        let (shard, cached) = (self.catalog_shard(), self.catalog().current());
        if !cached.collisions.is_empty() || keys.iter().any(collisions::concerns_all) {
            return Ok(false);
        }
        let mut ids: BTreeSet<_> = keys.iter().filter_map(|key| namespace_in(key)).collect();
        ids.extend(collisions::dropped_definitions(shard)?.iter().map(|(it, _)| it.id));
        let mut names: BTreeSet<_> = keys.iter().filter_map(|it| Namespace::name_in(it)).collect();
        let stored = ids.iter().filter(|&&id| id != NamespaceId::DEFAULT);
        names.extend(stored.filter_map(|&id| Some(cached.with_id(id)?.name.as_str())));
        let (mut next, mut namespaces) = (Namespaces::clone(&cached), Vec::new());
        for name in names {
            if let Some(earlier) = cached.named(name) {
                ids.insert(earlier.id);
                next.remove(earlier);
            }
            let key = only(Namespace::catalog_key(name));
            namespaces.extend(read_catalog(shard, key, self.clock().now(), Namespace::from_bytes)?);
        }
        if namespaces.iter().any(|it| next.with_id(it.id).is_some()) {
            return Ok(false);
        }
        ids.extend(namespaces.iter().map(|it| it.id));
        policies::reload(shard, Some(&ids), &mut namespaces)?;
        if !collisions::find(shard, &namespaces, &[])?.is_empty() {
            return Ok(false);
        }
        namespaces.into_iter().for_each(|it| next.insert(it));
        if ids.iter().any(|&id| next.with_id(id) != cached.with_id(id)) {
            self.publish_namespaces(next, Some(&ids));
        }
        Ok(true)
    }

    fn publish_namespaces(&self, next: Namespaces, changed: Scope<'_>) {
        self.catalog().current.send_modify(|current| {
            *current = Arc::new(next);
            self.topology().policies.note_changed(changed);
        });
    }
}

fn read_homes(shard: &Shard) -> Result<(), ShardError> {
    let counter = shard.store().record(NamespaceId::CATALOG, &Bytes::from(NEXT_ID_KEY))?;
    let assigner = counter.and_then(|it| Some(it.live_at(HybridTime::ZERO).next()?.0.dot.actor));
    let decode = |bytes| Tenure::from_entry(&shard.topology().key, bytes);
    let tenures = read_catalog(shard, Tenure::catalog_keys(), HybridTime::ZERO, decode)?;
    shard.topology().regions.homes.update(tenures, assigner);
    Ok(())
}

/// The namespace in the key of a version, a failover, a region's progress, a deletion or an erasure.
fn namespace_in(key: &[u8]) -> Option<NamespaceId> {
    Version::namespace_in(key)
        .or_else(|| Failover::namespace_in(key))
        .or_else(|| Progress::namespace_in(key))
        .or_else(|| Deletion::namespace_in(key))
        .or_else(|| KeyErasure::namespace_in(key))
}
