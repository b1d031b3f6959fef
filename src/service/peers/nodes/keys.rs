//! Compares the cluster keys of the nodes of a region.

use tombolo_core::NodeId;

use super::Nodes;

impl Nodes {
    /// Compares the cluster key of another node, and logs it if they begin to differ.
    pub(crate) fn compare_key(&self, node: NodeId, fingerprints: &[u64]) {
        let mut others = self.other_keys.lock();
        if self.gateway.token_key().fits(fingerprints) {
            others.remove(&node);
        } else if others.insert(node) {
            tombolo_log::error!(
                %node,
                "the node has another cluster key: it and this one reject each other's session \
                 tokens; configure the same key on all nodes"
            );
        }
    }

    /// Whether a node of the region has another cluster key than this one.
    pub fn has_other_key(&self, node: NodeId) -> bool {
        self.other_keys.lock().contains(&node)
    }
}
