//! The catalog's erasures of keys, and the regions' progress with them. A node caches their numbers, and the latest ones.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use bytes::Bytes;
use tombolo_core::{
    Dot, HybridTime, NamespaceId, ShardId, VersionVector,
    erasure::{ErasureProgress, KeyErasure, Reach, RecentErasures},
};
use tombolo_storage::ScanRange;
use tombolo_tasks::blocking;
use tombolo_topology::{NamespaceErasures, PolicyView, Scope};

use super::{policies::ranges, view::read_catalog};
use crate::{error::ShardError, shard::Shard, shards::Shards};

/// Reads those of the namespaces in `scope` that have any.
pub(super) fn read_all(
    catalog: &Shard,
    scope: Scope<'_>,
    before: &PolicyView,
) -> Result<BTreeMap<NamespaceId, NamespaceErasures>, ShardError> {
    let mut all = BTreeMap::<_, NamespaceErasures>::new();
    for keys in ranges(scope, KeyErasure::all_catalog_keys, KeyErasure::catalog_keys) {
        for last in read_last_of_actors(catalog, keys)? {
            all.entry(last.namespace).or_default().made.add(last.id);
        }
    }
    for keys in ranges(scope, ErasureProgress::all_catalog_keys, ErasureProgress::catalog_keys) {
        for progress in read_catalog(catalog, keys, HybridTime::ZERO, ErasureProgress::from_bytes)?
        {
            all.entry(progress.namespace).or_default().progress.insert(progress.region, progress);
        }
    }
    for (&namespace, listed) in &mut all {
        let earlier = before.key_erasures.get(&namespace);
        let earlier = earlier.filter(|earlier| listed.made.covers_all(&earlier.made));
        let known = earlier.map(|earlier| earlier.made.clone()).unwrap_or_default();
        listed.recent = earlier.and_then(|earlier| earlier.recent.clone());
        for erasure in read_between(catalog, namespace, &known, &listed.made)? {
            let recent =
                listed.recent.get_or_insert_with(|| Arc::new(RecentErasures::new(namespace)));
            Arc::make_mut(recent).add(erasure.selection, erasure.time);
        }
    }
    Ok(all)
}

/// The last erasure of each namespace and actor. Skips the others, because they have no limit.
fn read_last_of_actors(
    catalog: &Shard,
    Range { start, mut end }: Range<Bytes>,
) -> Result<Vec<KeyErasure>, ShardError> {
    let mut found = Vec::new();
    while start < end {
        let range = ScanRange { start: Bytes::clone(&start), end: Some(end), reverse: true };
        let mut page = catalog.scan(NamespaceId::CATALOG, &range, 1, usize::MAX)?;
        let Some((key, record)) = page.records.pop() else {
            let Some(next) = page.next else { break };
            end = next;
            continue;
        };
        let data = record.live_at(HybridTime::ZERO).next().map(|(_, data)| data.clone());
        end = key;
        if let Some(last) = data.and_then(|data| KeyErasure::from_bytes(data).ok()) {
            end = end.min(KeyErasure::catalog_key(last.namespace, Dot { seq: 0, ..last.id }));
            found.push(last);
        }
    }
    Ok(found)
}

/// Reads the erasures that `upto` covers, and `after` does not. A daily one may have replaced its predecessor.
fn read_between(
    catalog: &Shard,
    namespace: NamespaceId,
    after: &VersionVector,
    upto: &VersionVector,
) -> Result<Vec<KeyErasure>, ShardError> {
    let mut erasures = Vec::new();
    for (actor, last) in upto.iter().filter(|&(actor, last)| after.get(actor) < last) {
        let key = |seq| KeyErasure::catalog_key(namespace, Dot { actor, seq });
        let last = if KeyErasure::is_daily(actor) { u64::MAX } else { last + 1 };
        let keys = key(after.get(actor) + 1)..key(last);
        erasures.extend(read_catalog(catalog, keys, HybridTime::ZERO, KeyErasure::from_bytes)?);
    }
    Ok(erasures)
}

impl Shards {
    /// The erasures that `upto` covers and `after` does not, and what a shard can have of their keys.
    ///
    /// # Errors
    /// If the catalog cannot be read, or is incomplete.
    pub async fn read_erasures(
        &self,
        shard: ShardId,
        namespace: NamespaceId,
        after: &VersionVector,
        upto: &VersionVector,
    ) -> Result<(Vec<KeyErasure>, Reach), ShardError> {
        let (catalog, tree) = (self.catalog_shard().clone(), self.topology().tree());
        let (after, upto) = (after.clone(), upto.clone());
        blocking(move || {
            let erasures = read_between(&catalog, namespace, &after, &upto)?;
            // Otherwise, missing entries would count as carried out.
            catalog.check_not_rebuilding()?;
            catalog.check_seeded()?;
            // This replica of the catalog may be behind that of the shard.
            let is_complete = upto.events_beyond(&after) <= erasures.len() as u64;
            let reaches = erasures.iter().map(|erasure| erasure.reach_in(tree, shard));
            let reach = reaches.max().unwrap_or(Reach::Nothing);
            Ok((erasures, if is_complete { reach } else { Reach::Owned }))
        })
        .await
    }
}
