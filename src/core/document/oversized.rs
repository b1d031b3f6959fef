//! Documents that are as large as the concurrent writes of many regions make them.

use bytes::Bytes;

use super::{Document, Limit, NODE_OVERHEAD_BYTES, NODES_MAX, NULL, node_key};

/// An oversized write may exceed the limits of a document by this factor.
pub const OVERSIZED_FACTOR: usize = NODES_MAX / (Limit::Leaves.max() + Limit::Objects.max());

impl Document {
    /// Whether an oversized write may leave this document. It must still expire, and be deleted, in one
    /// change of at most `change_bytes_max`.
    pub(crate) fn fits_oversized(&self, key: &[u8], change_bytes_max: usize) -> bool {
        let values: usize = self.nodes.values().map(Bytes::len).sum();
        self.size(key, Limit::StoredBytes) - values <= change_bytes_max
            && Limit::ALL.into_iter().all(|it| self.size(key, it) <= OVERSIZED_FACTOR * it.max())
    }

    /// Divides the document into one to put, and the merge patches that complete it. `None` if it has a
    /// leaf that no merge could have produced.
    ///
    /// All parts but the last exceed the normal limits. So a region that does not accept oversized writes
    /// refuses the first.
    pub fn into_parts(self, key: &Bytes) -> Option<(Self, Vec<Self>)> {
        // A patch cannot write `null`.
        let (nulls, others): (Vec<_>, Vec<_>) =
            self.nodes.into_iter().partition(|(_, value)| *value == NULL);
        let (mut first, mut patches, mut bytes) = (Self::default(), Vec::new(), 0);
        for (path, value) in nulls.into_iter().chain(others) {
            if Limit::TextBytes.max() < value.len() {
                return None;
            }
            if Limit::StoredBytes.max() < bytes && value != NULL {
                patches.push(Self::default());
                bytes = 0;
            }
            bytes += node_key(key, &path).len() + value.len() + NODE_OVERHEAD_BYTES;
            let part = patches.last_mut().unwrap_or(&mut first);
            part.add_parents(&path);
            part.nodes.insert(path, value);
        }
        Some((first, patches))
    }
}
