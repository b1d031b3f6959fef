//! The reasons for which a split waits.

use tombolo_core::{NamespaceId, NodeId, ShardId, split::SealRefusal};
use tombolo_shard::ShardError;
use tombolo_storage::StorageError;

/// Why a node cannot take the next step in the split of a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    /// For other voters, which report their own reasons.
    Voters,
    NoMajority,
    NoData,
    NoRoom,
    BusyStore,
    /// The copy has not reached the point at which earlier ones were abandoned.
    Repetition,
    UnknownRule(NamespaceId),
    Restore,
    Clients,
    Region(String),
    /// For the record that the split can no longer be cancelled.
    Catalog,
    /// The last condition of a seal.
    Flush(NodeId),
    Refused(SealRefusal),
    Failed(String),
    /// The data store has failed.
    Broken(String),
    Suspended,
}

impl Wait {
    /// A clause for operators.
    pub(super) fn describe(&self, node: NodeId, shard: ShardId) -> Option<String> {
        Some(match self {
            Self::Voters => return None,
            Self::NoMajority => format!("too few voters of shard {shard} respond"),
            Self::NoData => format!("node {node} does not have the data of shard {shard} yet"),
            Self::NoRoom => format!("node {node} has no room for a copy of shard {shard}"),
            Self::BusyStore => {
                format!("node {node} must flush and compact before it copies more of shard {shard}")
            }
            Self::Repetition => format!("node {node} repeats its copy of shard {shard}"),
            Self::UnknownRule(id) => {
                format!("shard {shard} has namespace {id}, which the catalog of node {node} lacks")
            }
            Self::Restore => format!("a backup is being restored into shard {shard}"),
            Self::Clients => "clients are learning the new number of shards".to_owned(),
            Self::Region(region) => format!("region {region} has not prepared shard {shard}"),
            Self::Catalog => {
                format!("the catalog's shard has not allowed the seal of shard {shard} yet")
            }
            Self::Flush(voter) => format!("node {voter} flushes before the seal of shard {shard}"),
            Self::Refused(refusal) => format!("shard {shard} cannot be sealed yet: {refusal}"),
            Self::Failed(problem) | Self::Broken(problem) => {
                format!("node {node} cannot split shard {shard}: {problem}")
            }
            Self::Suspended => format!("a test has suspended the split of shard {shard}"),
        })
    }
}

impl From<StorageError> for Wait {
    fn from(error: StorageError) -> Self {
        let is_full = matches!(error, StorageError::InsufficientSpace { .. });
        if is_full { Self::NoRoom } else { Self::Broken(error.to_string()) }
    }
}

impl From<ShardError> for Wait {
    fn from(error: ShardError) -> Self {
        Self::Failed(error.to_string())
    }
}
