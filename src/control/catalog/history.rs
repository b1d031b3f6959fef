//! Reads the versions and failovers of a namespace from this node's replica, newest first.

use std::ops::Range;

use bytes::Bytes;
use tombolo_core::{
    HybridTime, NamespaceId, RequestId,
    catalog::PolicyEntry,
    policy::{Author, Failover, Progress, Version},
};
use tombolo_shard::ShardError;
use tombolo_storage::ScanRange;

use super::CatalogWriter;

/// A repeated request is recognized among this many of the newest entries.
const REPEATS_MAX: usize = 256;
/// The most entries of each kind that are deleted with their namespace.
const DELETED_MAX: usize = 256;
const PAGE_BYTES: usize = 1 << 20;

/// One change of a namespace's policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HistoryEntry {
    Version(Box<Version>),
    Failover(Failover),
}

impl HistoryEntry {
    pub fn author(&self) -> &Author {
        match self {
            Self::Version(version) => &version.author,
            Self::Failover(failover) => &failover.author,
        }
    }
}

/// A position in a history: the keys of the last version and the last failover that were read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryCursor {
    pub version: Option<Bytes>,
    pub failover: Option<Bytes>,
}

impl CatalogWriter {
    /// Up to `limit` entries after a position, and the position of the last one if more follow. Skips
    /// entries that cannot be read.
    ///
    /// # Errors
    /// If the replica's data cannot be read.
    pub fn policy_history(
        &self,
        namespace: NamespaceId,
        mut cursor: HistoryCursor,
        limit: usize,
    ) -> Result<(Vec<HistoryEntry>, Option<HistoryCursor>), ShardError> {
        let versions = self.read_before::<Version>(namespace, cursor.version.clone(), limit + 1)?;
        let failovers =
            self.read_before::<Failover>(namespace, cursor.failover.clone(), limit + 1)?;
        let has_more = limit < versions.len() + failovers.len();
        let (mut versions, mut failovers) =
            (versions.into_iter().peekable(), failovers.into_iter().peekable());
        let mut entries = Vec::new();
        while entries.len() < limit {
            // A version has the epoch of every failover that its author knew.
            let epoch = versions.peek().map(|version| version.writers.epoch);
            if let Some(failover) = failovers.next_if(|it| epoch < Some(it.writers.epoch)) {
                cursor.failover = Some(failover.catalog_key());
                entries.push(HistoryEntry::Failover(failover));
            } else if let Some(version) = versions.next() {
                cursor.version = Some(version.catalog_key());
                entries.push(HistoryEntry::Version(Box::new(version)));
            } else {
                break;
            }
        }
        Ok((entries, has_more.then_some(cursor)))
    }

    /// The recent entry that a request has written.
    pub(super) fn entry_of_request(
        &self,
        namespace: NamespaceId,
        request: RequestId,
    ) -> Result<Option<HistoryEntry>, ShardError> {
        let (entries, _) = self.policy_history(namespace, HistoryCursor::default(), REPEATS_MAX)?;
        Ok(entries.into_iter().find(|entry| entry.author().request == Some(request)))
    }

    /// The keys to delete with a namespace. The newest version and failover stay: they show that the
    /// cluster has had policies, and a repair may bring the deletions in any order.
    pub(super) fn dispensable_entries(&self, id: NamespaceId) -> Result<Vec<Bytes>, ShardError> {
        let versions = self.read_before::<Version>(id, None, DELETED_MAX)?;
        let failovers = self.read_before::<Failover>(id, None, DELETED_MAX)?;
        let progress = self.read_before::<Progress>(id, None, DELETED_MAX)?;
        let keys = progress.iter().map(PolicyEntry::catalog_key);
        let keys = keys.chain(versions.iter().skip(1).map(PolicyEntry::catalog_key));
        Ok(keys.chain(failovers.iter().skip(1).map(PolicyEntry::catalog_key)).collect())
    }

    /// The last `limit` entries before a key, in descending order.
    fn read_before<T: PolicyEntry>(
        &self,
        namespace: NamespaceId,
        before: Option<Bytes>,
        limit: usize,
    ) -> Result<Vec<T>, ShardError> {
        let Range { start, end } = T::catalog_keys(namespace);
        let mut end = Some(before.map_or(end.clone(), |key| key.clamp(start.clone(), end)));
        let mut found = Vec::new();
        while end.is_some() && found.len() < limit {
            let range = ScanRange { start: start.clone(), end, reverse: true };
            let wanted = limit - found.len();
            let page = self.shards.catalog_shard().scan(
                NamespaceId::CATALOG,
                &range,
                wanted,
                PAGE_BYTES,
            )?;
            for (_, record) in &page.records {
                let data = record.live_at(HybridTime::ZERO).next().map(|(_, data)| data.clone());
                let entry =
                    data.and_then(|data| T::from_entry(&self.shards.topology().key, data).ok());
                found.extend(entry.map(|(entry, _)| entry));
            }
            end = page.next;
        }
        Ok(found)
    }
}
