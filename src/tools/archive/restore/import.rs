//! Imports one shard of a backup into the shards that have its keys now.
//!
//! Each of them gets its own records, and the whole frontier, as if the shard had split after the import.

use std::collections::{BTreeMap, BTreeSet};

use tombolo_backup::{Amendments, Backup, ShardIndex, divide_items};
use tombolo_client::{
    Client,
    proto::{self as v1, export_shard_response::Body},
};
use tombolo_core::{NamespaceId, ShardId, split::ShardMap};

use super::import_request;
use crate::Error;

/// A restore that has begun in all shards of a region.
pub(super) struct Import<'a> {
    pub(super) client: &'a Client,
    pub(super) map: &'a ShardMap,
    pub(super) incarnation: u32,
    /// The namespaces of which nothing is sent.
    pub(super) left_out: &'a BTreeSet<u32>,
}

/// The namespace that is being imported, and the shards that need it.
#[derive(Default)]
struct Namespace {
    cut: v1::NamespaceCut,
    targets: Vec<ShardId>,
}

impl Import<'_> {
    /// Imports the namespaces that the region lacks. Returns whether there were any.
    pub(super) async fn shard(
        &self,
        backup: &Backup<'_>,
        source: ShardId,
        index: &ShardIndex,
        amendments: &mut Amendments,
    ) -> Result<bool, Error> {
        let (mut namespace, mut has_changed) = (Namespace::default(), false);
        for number in 0..index.parts.len() {
            for message in backup.part(index, number).await? {
                let mut message = message?;
                amendments.apply(&mut message).map_err(Error::Other)?;
                match message.body {
                    Some(Body::Cut(cut)) => {
                        self.complete(&namespace).await?;
                        namespace = self.begin(self.targets(source, index, &cut), cut).await?;
                        has_changed |= !namespace.targets.is_empty();
                    }
                    Some(Body::Items(items)) if !namespace.targets.is_empty() => {
                        self.add(source, &namespace, items).await?;
                    }
                    Some(Body::Items(_)) | None => {}
                }
            }
        }
        self.complete(&namespace).await?;
        Ok(has_changed)
    }

    fn targets(&self, source: ShardId, index: &ShardIndex, cut: &v1::NamespaceCut) -> Vec<ShardId> {
        if is_system(cut) {
            vec![source]
        } else if index.catalog_only || self.left_out.contains(&cut.namespace_id) {
            Vec::new()
        } else {
            self.map.leaves_of(source)
        }
    }

    async fn begin(&self, shards: Vec<ShardId>, cut: v1::NamespaceCut) -> Result<Namespace, Error> {
        let mut targets = Vec::new();
        for shard in shards {
            if !self.client.admin().import_part(self.request(shard, &cut)).await?.skipped {
                targets.push(shard);
            }
        }
        Ok(Namespace { cut, targets })
    }

    async fn add(
        &self,
        source: ShardId,
        Namespace { cut, targets }: &Namespace,
        items: v1::BackupItems,
    ) -> Result<(), Error> {
        let damaged =
            |error| Error::Other(format!("shard {source} of the backup is damaged: {error}"));
        let mut parts = match self.map.has_split(source) && !is_system(cut) {
            true => divide_items(self.map, source, cut, items).map_err(damaged)?,
            false => BTreeMap::from([(source, items)]),
        };
        parts.retain(|shard, _| targets.contains(shard));
        for (shard, items) in parts {
            let request = v1::ImportShardRequest { items: Some(items), ..self.request(shard, cut) };
            self.client.admin().import_part(request).await?;
        }
        Ok(())
    }

    async fn complete(&self, Namespace { cut, targets }: &Namespace) -> Result<(), Error> {
        for &shard in targets {
            let request = v1::ImportShardRequest { complete: true, ..self.request(shard, cut) };
            self.client.admin().import_part(request).await?;
        }
        Ok(())
    }

    fn request(&self, shard: ShardId, cut: &v1::NamespaceCut) -> v1::ImportShardRequest {
        let (incarnation, cut) = (self.incarnation, Some(cut.clone()));
        v1::ImportShardRequest { incarnation, cut, ..import_request(shard) }
    }
}

const fn is_system(cut: &v1::NamespaceCut) -> bool {
    NamespaceId(cut.namespace_id).is_system()
}
