//! What this node knows about the purges of erased namespaces: its own, and those of the other nodes.
//!
//! Not here: the purges, and the reports on them (`policy/erasure`).

use std::collections::{BTreeMap, BTreeSet};

use tombolo_core::{NamespaceId, NodeId, ShardId, policy::ErasureReport};
use tombolo_storage::PurgedNamespace;

#[derive(Debug, Default)]
pub(crate) struct Erasures {
    /// `None` until the node has compared its notes with its shards.
    pub(crate) own: Option<BTreeMap<NamespaceId, NamespaceErasure>>,
    /// The shards that have been in the node's files ever since it started. Set with `own`.
    pub(crate) old_shards: Option<BTreeSet<ShardId>>,
    /// The copies of the whole store, as phrases for an operator.
    pub(crate) copies: Vec<String>,
    /// Why the running purge takes long.
    pub(crate) delay: Option<String>,
    /// The last reports of the other nodes. Only the leader of the catalog's shard has them.
    pub(crate) others: BTreeMap<NamespaceId, BTreeMap<NodeId, ErasureReport>>,
    /// The last namespace about which each node was asked.
    pub(crate) asked: BTreeMap<NodeId, NamespaceId>,
}

/// What this node has purged of a namespace.
#[derive(Clone, Debug, Default)]
pub(crate) struct NamespaceErasure {
    pub(crate) note: PurgedNamespace,
    /// Where the node has data that a purge does not remove, as phrases for an operator.
    pub(crate) blockers: Vec<String>,
}
