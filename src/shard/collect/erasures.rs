//! What this node knows about the purges of erased namespaces: its own, and those of the other nodes.
//!
//! Not here: the purges, and the reports on them (`policy/erasure`).

use std::collections::BTreeMap;

use tombolo_core::{NamespaceId, NodeId, policy::NodeErasure};
use tombolo_storage::PurgedNamespace;

#[derive(Debug, Default)]
pub(crate) struct Erasures {
    /// `None` until the node has compared its notes with its shards.
    pub(crate) own: Option<BTreeMap<NamespaceId, NamespaceErasure>>,
    /// Why the running purge takes long.
    pub(crate) delay: Option<String>,
    /// The last reports of the other nodes. Only the leader of the catalog's shard has them.
    pub(crate) others: BTreeMap<NamespaceId, BTreeMap<NodeId, NodeErasure>>,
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
