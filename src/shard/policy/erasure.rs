//! Removes erased namespaces from this node's files, and collects the reports of all nodes on that.

use std::collections::BTreeMap;

use tombolo_core::{NamespaceId, NodeId, policy::NodeErasure};

use crate::shards::Shards;

impl Shards {
    /// The last reports that this node has from itself and the other nodes of the region.
    pub(crate) fn node_erasures(&self, _namespace: NamespaceId) -> BTreeMap<NodeId, NodeErasure> {
        BTreeMap::new()
    }
}
