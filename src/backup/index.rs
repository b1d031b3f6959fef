//! The parts of a shard.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tombolo_core::VersionVector;
use tombolo_proto::v1::{ExportShardResponse, export_shard_response::Body};

/// A shard of a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ShardIndex {
    pub shard: u32,
    pub parts: Vec<PartEntry>,
    /// Records, deletions included.
    pub records: u64,
    /// The last incarnation of each region that has written, by the region's number. Earlier
    /// versions need it for a restore.
    pub incarnations: BTreeMap<u16, u32>,
}

impl ShardIndex {
    /// Counts the records of a message, and notes who has written.
    ///
    /// # Errors
    /// If the message is damaged.
    pub fn count(&mut self, message: &ExportShardResponse) -> Result<(), String> {
        match &message.body {
            Some(Body::Cut(cut)) => {
                let frontier = VersionVector::from_bytes(cut.frontier.clone());
                for (actor, _) in frontier.map_err(|error| error.to_string())?.iter() {
                    let last = self.incarnations.entry(actor.region.0).or_default();
                    *last = (*last).max(actor.incarnation);
                }
            }
            Some(Body::Items(items)) => self.records += items.records.len() as u64,
            None => {}
        }
        Ok(())
    }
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
