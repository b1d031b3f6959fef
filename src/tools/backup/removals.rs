//! The erasures and the access rights that backups record, so that the restore of an earlier backup keeps them in force.

use std::collections::BTreeMap;

use bytes::Bytes;
use tombolo_core::{
    Dot, HybridTime, NamespaceId,
    erasure::{ErasureSet, KeyErasure},
    repair::{RecordDiff, SiblingDiff},
};
use tombolo_proto::v1::export_shard_response::Body;

use crate::{Backup, BackupError, Summary};

/// What some backups of one cluster record. Erasures, users, roles and tokens never leave a catalog, so the newest
/// backup of a region has all that the region knew.
#[derive(Clone, Debug, Default)]
pub struct Removals {
    pub(crate) erasures: BTreeMap<NamespaceId, ErasureSet>,
    /// The versions of each user, role and token, by its key.
    pub(crate) access: BTreeMap<Bytes, BTreeMap<Dot, Bytes>>,
}

impl Removals {
    /// Adds what a backup records. It reads only the catalog's shard.
    ///
    /// # Errors
    /// If a part of that shard is damaged.
    pub async fn read(
        &mut self,
        backup: &Backup<'_>,
        summary: &Summary,
    ) -> Result<(), BackupError> {
        let index = backup.complete_shard(summary.shard_map().tree().catalog().0.into()).await?;
        let mut namespace = NamespaceId::DEFAULT;
        for (number, part) in index.parts.iter().enumerate() {
            for message in backup.part(&index, number).await? {
                match message?.body {
                    Some(Body::Cut(cut)) => namespace = NamespaceId(cut.namespace_id),
                    Some(Body::Items(items)) if namespace.is_system() => {
                        for encoded in items.records {
                            self.add(namespace, encoded)
                                .map_err(|error| backup.damaged(&part.name, &error.to_string()))?;
                        }
                    }
                    Some(Body::Items(_)) | None => {}
                }
            }
        }
        Ok(())
    }

    pub(crate) fn add(
        &mut self,
        namespace: NamespaceId,
        encoded: Bytes,
    ) -> Result<(), tombolo_core::DecodeError> {
        let diff = RecordDiff::from_bytes(encoded)?;
        for sibling in &diff.siblings {
            let SiblingDiff::Whole(held) = sibling else { continue };
            // A copy lets the memory of the part go.
            let Some(value) = held.content.live_at(HybridTime::ZERO) else { continue };
            let value = Bytes::copy_from_slice(value);
            if namespace == NamespaceId::ACCESS {
                let key = Bytes::copy_from_slice(&diff.key);
                self.access.entry(key).or_default().insert(held.dot, value);
            } else if KeyErasure::all_catalog_keys().contains(&diff.key) {
                let erasure = KeyErasure::from_bytes(value)?;
                let id = erasure.namespace;
                let set = self.erasures.entry(id).or_insert_with(|| ErasureSet::new(id));
                set.add(erasure.selection, erasure.time);
            }
        }
        Ok(())
    }
}
