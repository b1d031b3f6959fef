//! The namespaces in a backup, according to its parts.
//!
//! The catalog is read last. So a namespace that was deleted while the backup was made has records, but no entry. It
//! is whole only if every shard has either exported it, or has listed it as empty.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tombolo_core::{
    HybridTime, NamespaceId, Rule, VersionVector, catalog::Namespace, policy::AttachmentId,
    repair::RecordDiff,
};
use tombolo_proto::v1::{
    BackupPolicy, ExportShardResponse, NamespaceCut, export_shard_response::Body,
};

use crate::verify::{restore, rule_of};
use crate::{Backup, BackupError, ShardIndex, is_missing};

/// What the shards of a backup say about users' namespaces. It needs all shards.
#[derive(Debug, Default)]
pub struct Contents {
    namespaces: BTreeMap<u32, StoredNamespace>,
    /// For each shard with users' keys, the namespaces of which it has everything.
    whole: Vec<BTreeSet<u32>>,
    /// The catalog's entries, by id.
    pub(crate) entries: BTreeMap<u32, Namespace>,
    has_unreadable_entry: bool,
    /// Schemas and modules, by their keys in the catalog.
    pub(crate) attachments: BTreeMap<Bytes, Bytes>,
}

/// A namespace of which a backup has data.
#[derive(Debug)]
pub struct StoredNamespace {
    pub id: u32,
    pub name: String,
    pub rule: Rule,
    /// As in the shard that was added last.
    pub policy: Option<BackupPolicy>,
}

impl Contents {
    /// Reads all parts of a shard, and passes each message on to `visit`.
    ///
    /// # Errors
    /// If a part is damaged, or if `visit` finds a problem.
    pub async fn read_shard(
        &mut self,
        backup: &Backup<'_>,
        index: &ShardIndex,
        mut visit: impl FnMut(ExportShardResponse) -> Result<(), String>,
    ) -> Result<(), BackupError> {
        let (mut whole, mut catalog) = (index.empty_namespaces.clone(), None);
        for (number, entry) in index.parts.iter().enumerate() {
            for message in backup.part(index, number).await? {
                let message = message?;
                let added = match (&message.body, &catalog) {
                    (Some(Body::Cut(cut)), _) => {
                        catalog = (cut.namespace_id == NamespaceId::CATALOG.0)
                            .then(|| cut.frontier.clone());
                        self.add_cut(cut, &mut whole)
                    }
                    (Some(Body::Items(items)), Some(frontier)) => {
                        self.add_entries(&items.records, frontier)
                    }
                    (Some(Body::Items(_)) | None, _) => Ok(()),
                };
                added
                    .and_then(|()| visit(message))
                    .map_err(|problem| backup.damaged(&entry.name, &problem))?;
            }
        }
        self.whole.extend((!index.catalog_only).then_some(whole));
        Ok(())
    }

    fn add_cut(&mut self, cut: &NamespaceCut, whole: &mut BTreeSet<u32>) -> Result<(), String> {
        let id = cut.namespace_id;
        if !NamespaceId(id).is_system() && !is_missing(cut) {
            let (name, policy) = (cut.name.clone(), cut.policy.clone());
            self.namespaces.insert(id, StoredNamespace { id, name, rule: rule_of(cut)?, policy });
            whole.insert(id);
        }
        Ok(())
    }

    fn add_entries(&mut self, records: &[Bytes], frontier: &Bytes) -> Result<(), String> {
        let frontier =
            VersionVector::from_bytes(frontier.clone()).map_err(|error| error.to_string())?;
        for encoded in records {
            let diff =
                RecordDiff::from_bytes(encoded.clone()).map_err(|error| error.to_string())?;
            let record = restore(&diff, &frontier, Namespace::catalog().rule)?;
            for (_, value) in record.live_at(HybridTime::ZERO) {
                if Namespace::catalog_keys().contains(&diff.key) {
                    // As in a region, an entry that cannot be read may be that of any namespace.
                    match Namespace::from_bytes(value.clone()) {
                        Ok(entry) => _ = self.entries.insert(entry.id.0, entry),
                        Err(_) => self.has_unreadable_entry = true,
                    }
                } else if AttachmentId::catalog_keys().contains(&diff.key) {
                    self.attachments.insert(diff.key.clone(), value.clone());
                }
            }
        }
        Ok(())
    }

    /// The namespaces that were deleted while the backup was made.
    pub fn deleted(&self) -> impl Iterator<Item = &StoredNamespace> {
        self.namespaces.values().filter(|namespace| self.is_deleted(namespace))
    }

    fn is_deleted(&self, namespace: &StoredNamespace) -> bool {
        namespace.id != NamespaceId::DEFAULT.0
            && !self.has_unreadable_entry
            && !self.entries.contains_key(&namespace.id)
    }

    /// Whether a namespace may have been deleted before one of the shards was read.
    pub fn is_partial(&self, namespace: &StoredNamespace) -> bool {
        self.is_deleted(namespace) && !self.whole.iter().all(|whole| whole.contains(&namespace.id))
    }

    /// The namespace with a name. If it was deleted and created again, the one that existed when the backup began.
    pub fn named(&self, name: &str) -> Option<&StoredNamespace> {
        self.deleted().chain(self.namespaces.values()).find(|namespace| namespace.name == name)
    }
}
