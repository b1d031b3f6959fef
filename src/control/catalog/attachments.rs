//! Stores the schemas and modules of policies in the catalog, each once under its hash.
//!
//! An attachment is written in the commit of the version that begins to name it. It stays after no
//! policy in force names it, so that a rollback finds it, until newer ones need the space.

use std::{collections::BTreeSet, ops::Range};

use bytes::Bytes;
use tombolo_core::{
    HybridTime, NamespaceId,
    command::Operation,
    policy::{AttachmentId, Settings},
};
use tombolo_shard::{Shard, ShardError};
use tombolo_storage::ScanRange;

use super::{
    CatalogError, CatalogWriter, delete, put,
    versions::{Basis, invalid},
};

/// The most that all attachments of a cluster occupy.
const TOTAL_BYTES_MAX: usize = 64 << 20;
/// What an attachment counts at least. Limits their number, and the deletions in a commit.
const ENTRY_BYTES_MIN: usize = 8 << 10;
const PAGE_KEYS: usize = 1000;
const PAGE_BYTES: usize = 1 << 20;

/// An entry of the catalog, without its content.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Stored {
    written: HybridTime,
    key: Bytes,
    bytes: usize,
}

impl CatalogWriter {
    /// The operations that store what `next` names and `present` does not. `contents` must have it.
    pub(super) async fn attach(
        &self,
        basis: &Basis,
        (present, next): (&Settings, &Settings),
        contents: &[Bytes],
    ) -> Result<Vec<Operation>, CatalogError> {
        let mut added = Vec::new();
        for id in next.attachments().filter(|&id| present.attachments().all(|it| it != id)) {
            let content = contents.iter().find(|content| AttachmentId::of(content) == *id);
            let content = content.ok_or_else(|| invalid(format!("the file {id} is missing")))?;
            added.push((id.catalog_key(), content.clone()));
        }
        if added.is_empty() {
            return Ok(Vec::new());
        }
        let catalog = self.shards.catalog_shard().clone();
        let stored = tombolo_tasks::try_blocking(move || stored_attachments(&catalog)).await;
        let mut stored = stored.map_err(|_| CatalogError::Internal("a task was cancelled"))??;
        stored.retain(|it| added.iter().all(|(key, _)| *key != it.key));
        let in_force = basis.view.namespaces.values().map(|it| &it.policy.version.settings);
        let in_use = in_force.flat_map(Settings::attachments).map(AttachmentId::catalog_key);
        let needed = added.iter().map(|(_, content)| content.len().max(ENTRY_BYTES_MIN)).sum();
        let evicted = evict(stored, &in_use.collect(), needed).ok_or_else(|| {
            invalid(format!(
                "the schemas and modules of all policies would exceed {} MiB; remove one from \
                 another namespace first",
                TOTAL_BYTES_MAX >> 20
            ))
        })?;
        let puts = added.into_iter().map(|(key, content)| put(key, content));
        Ok(puts.chain(evicted.into_iter().map(delete)).collect())
    }
}

fn stored_attachments(catalog: &Shard) -> Result<Vec<Stored>, ShardError> {
    let Range { start, end } = AttachmentId::catalog_keys();
    let (mut found, mut next) = (Vec::new(), Some(start));
    while let Some(start) = next {
        let range = ScanRange { start, end: Some(end.clone()), reverse: false };
        let page = catalog.scan(NamespaceId::CATALOG, &range, PAGE_KEYS, PAGE_BYTES)?;
        for (key, record) in page.records {
            if let Some((sibling, data)) = record.live_at(HybridTime::ZERO).next() {
                let bytes = data.len().max(ENTRY_BYTES_MIN);
                found.push(Stored { written: sibling.time, key, bytes });
            }
        }
        next = page.next;
    }
    Ok(found)
}

/// The keys of the oldest unused entries that must go for `needed` more bytes; `None` if all of them
/// are not enough.
fn evict(mut stored: Vec<Stored>, in_use: &BTreeSet<Bytes>, needed: usize) -> Option<Vec<Bytes>> {
    let mut total = needed + stored.iter().map(|it| it.bytes).sum::<usize>();
    stored.sort();
    let mut unused = stored.into_iter().filter(|it| !in_use.contains(&it.key));
    let mut evicted = Vec::new();
    while TOTAL_BYTES_MAX < total {
        let oldest = unused.next()?;
        total -= oldest.bytes;
        evicted.push(oldest.key);
    }
    Some(evicted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_unused_attachments_make_room() {
        let quarter = TOTAL_BYTES_MAX / 4;
        let entry = |(key, time): (&'static str, u64)| Stored {
            written: HybridTime::from_bits(time),
            key: key.into(),
            bytes: quarter,
        };
        let evict = |needed| {
            let stored = [("used", 1), ("new", 3), ("old", 2)].map(entry);
            evict(stored.into(), &["used".into()].into(), needed)
        };
        assert_eq!(evict(quarter), Some(vec![]));
        assert_eq!(evict(quarter + 1), Some(vec!["old".into()]));
        assert_eq!(evict(3 * quarter), Some(vec!["old".into(), "new".into()]));
        assert_eq!(evict(3 * quarter + 1), None);
    }
}
