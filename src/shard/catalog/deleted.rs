//! Finds the namespaces that the catalog has deleted.

use std::collections::BTreeSet;

use bytes::Bytes;
use tombolo_core::{
    HybridTime, NamespaceId,
    catalog::{Namespace, NumberRange, Numbering},
};
use tombolo_storage::{ScanRange, ShardStore, StorageError};
use tombolo_tasks::blocking;

use crate::{error::ShardError, shards::Shards};

impl Shards {
    /// The namespaces that this node's catalog knows to be deleted.
    ///
    /// # Errors
    /// If the catalog cannot be read.
    pub async fn deleted_namespaces(&self) -> Result<BTreeSet<NamespaceId>, ShardError> {
        let store = self.catalog_shard().store().clone();
        // A lost entry of the catalog looks like a deletion.
        let is_whole = || {
            let lost = self.catalog_shard().store().incomplete_namespaces();
            self.catalog_shard().has_data() && !lost.contains(&NamespaceId::CATALOG)
        };
        let deleted = blocking(move || deleted_in(&store)).await?;
        Ok(if is_whole() { deleted } else { BTreeSet::new() })
    }
}

/// The namespaces that the catalog has assigned, and no longer lists.
///
/// A namespace that is merely unknown may be new: its data can arrive before its entry. But the
/// entry and the next number are written in one commit, and are read here at one moment.
fn deleted_in(catalog: &ShardStore) -> Result<BTreeSet<NamespaceId>, StorageError> {
    let pinned = catalog.pin_records(NamespaceId::CATALOG)?;
    let values = |start: Bytes, end: Bytes| {
        let mut range = ScanRange { start, end: Some(end), reverse: false };
        let mut values: Vec<Bytes> = Vec::new();
        loop {
            let page = pinned.scan(&range, usize::MAX, usize::MAX)?;
            let live = page.records.iter().flat_map(|(_, record)| record.live_at(HybridTime::ZERO));
            values.extend(live.map(|(_, data)| data.clone()));
            match page.next {
                Some(next) => range.start = next,
                None => return Ok::<_, StorageError>(values),
            }
        }
    };
    let mut candidates = BTreeSet::new();
    for keys in NumberRange::catalog_keys() {
        let numbering = Numbering::from_values(&values(keys.start, keys.end)?);
        candidates.extend(numbering.unwrap_or_default().assigned());
    }
    let keys = Namespace::catalog_keys();
    for entry in values(keys.start, keys.end)? {
        // An entry that cannot be read may be that of any namespace.
        let Ok(namespace) = Namespace::from_bytes(entry) else { return Ok(BTreeSet::new()) };
        candidates.remove(&namespace.id);
    }
    Ok(candidates)
}

#[cfg(test)]
mod tests {
    use tombolo_core::{
        Actor, Command, Content, RegionId,
        catalog::NEXT_ID_KEY,
        command::{Operation, Write},
        encode_batch, level,
    };
    use tombolo_storage::{ApplyEntry, ApplyPayload, Position};

    use super::*;
    use crate::testing::open;

    fn put(catalog: &ShardStore, key: Bytes, value: impl Into<Bytes>) {
        let operations = vec![Operation { key, content: Content::value(value), context: None }];
        let actor = Actor { region: RegionId(1), incarnation: 1 };
        let write = Write { operations, actor, ..Write::new(&Namespace::catalog()) };
        let batch = encode_batch(level::NEWEST, 1, &[Command::Write(write).to_bytes()]);
        let index = catalog.applied().map_or(0, |applied| applied.index) + 1;
        let position = Position { term: 1, node: 1, index };
        catalog.apply(&[ApplyEntry { position, payload: ApplyPayload::Commands(batch) }]).unwrap();
    }

    #[test]
    fn a_namespace_is_deleted_only_if_the_catalog_has_assigned_it_and_lacks_it() {
        let dir = tempfile::tempdir().unwrap();
        let (_store, catalog) = open(dir.path());
        let deleted = || -> Vec<u32> {
            let found = deleted_in(&catalog).unwrap();
            found.into_iter().map(|id| id.0).collect()
        };
        assert!(deleted().is_empty(), "the catalog has not arrived");
        let listed = Namespace { id: NamespaceId(17), ..Namespace::default_namespace() };
        put(&catalog, Namespace::catalog_key("listed"), listed.to_bytes());
        put(&catalog, Bytes::from_static(NEXT_ID_KEY), "19");
        assert_eq!(deleted(), [16, 18]);
        put(&catalog, Namespace::catalog_key("unreadable"), "?");
        assert!(deleted().is_empty());
    }
}
