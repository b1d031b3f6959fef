//! The parts of a shard.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tombolo_core::{NamespaceId, VersionVector};
use tombolo_proto::v1::{
    BackupPolicy, ExportShardResponse, NamespaceCut, export_shard_response::Body,
};

use crate::History;

/// A shard of a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ShardIndex {
    pub shard: u32,
    /// Whether this is the catalog's shard after its split. The cuts of users' namespaces are then empty.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub catalog_only: bool,
    /// Whether it was read without a majority, so that it may lack acknowledged writes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub from_survivors: bool,
    /// Those of its pin ([`crate::Cut`]).
    #[serde(default, skip_serializing_if = "is_zero")]
    pub commit_steps: u64,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub received_digest: u64,
    pub parts: Vec<PartEntry>,
    /// Records, deletions included.
    pub records: u64,
    /// The last incarnation of each region that has written, by the region's number. Earlier
    /// versions need it for a restore.
    pub incarnations: BTreeMap<u16, u32>,
    /// The release level that a restore needs; only with policies, or from level 3 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub level: Option<u32>,
    /// The namespaces with a policy, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub policies: BTreeMap<String, Residency>,
    /// The ids of the users' namespaces whose data is in the parts. Backups of 0.5 and earlier list none.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub namespaces: BTreeSet<u32>,
    /// The ids of the other namespaces that existed when the shard was pinned.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub empty_namespaces: BTreeSet<u32>,
    /// Only in the catalog's shard.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<History>,
}

const fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// Where a namespace with a policy was held.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Residency {
    pub holders: Vec<String>,
    /// Whether every region may hold it, also a future one.
    pub all_regions: bool,
    /// Whether the backup lacks its data, in at least one shard.
    pub missing: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub require_encryption: bool,
}

impl ShardIndex {
    /// Counts the records of a message, and notes who has written.
    ///
    /// # Errors
    /// If the message is damaged.
    pub fn count(&mut self, message: &ExportShardResponse) -> Result<(), String> {
        match &message.body {
            Some(Body::Cut(cut)) => {
                self.level = self.level.max((cut.level > 0).then_some(cut.level));
                if let Some(policy) = &cut.policy {
                    let BackupPolicy { holders, all_regions, missing, require_encryption, .. } =
                        policy.clone();
                    let residency = Residency { holders, all_regions, missing, require_encryption };
                    self.policies.insert(cut.name.clone(), residency);
                    if missing {
                        return Ok(());
                    }
                }
                match NamespaceId(cut.namespace_id) {
                    NamespaceId::CATALOG => self.history = Some(History::of(cut)),
                    id if id.is_system() => {}
                    id => _ = self.namespaces.insert(id.0),
                }
                let frontier = VersionVector::from_bytes(cut.frontier.clone());
                for (actor, _) in frontier.map_err(|error| error.to_string())?.iter() {
                    let last = self.incarnations.entry(actor.region.0).or_default();
                    *last = (*last).max(actor.incarnation);
                }
            }
            Some(Body::Items(items)) => self.records += items.records.len() as u64,
            None => self.empty_namespaces.extend(&message.empty_namespace_ids),
        }
        Ok(())
    }
}

/// Whether a cut only says that the backup lacks its namespace.
pub fn is_missing(cut: &NamespaceCut) -> bool {
    cut.policy.as_ref().is_some_and(|policy| policy.missing)
}

/// An object with some of a shard's data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PartEntry {
    pub name: String,
    pub bytes: u64,
    /// BLAKE3, in hexadecimal.
    pub checksum: String,
}
