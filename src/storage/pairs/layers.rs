//! The write-back buffer of a shard: the pairs that RocksDB may not have yet.
//!
//! Its maps are persistent, so a reader takes a copy in constant time, and later runs copy only the
//! nodes that they change.

use std::ops::Bound;

use bytes::Bytes;
use immutable_chunkmap::map::Map;

use super::Key;

/// The memory that a pair needs besides its key and value.
const OVERHEAD_BYTES: usize = 96;
/// The size of a node of the maps. An insertion moves half a node.
const NODE_PAIRS: usize = 32;

/// Values by key; `None` hides a deleted key.
pub(super) type Layer = Map<Key, Option<Bytes>, NODE_PAIRS>;

pub(super) fn size_of_pair(key: &[u8], value: Option<&Bytes>) -> usize {
    OVERHEAD_BYTES + key.len() + value.map_or(0, Bytes::len)
}

#[derive(Clone, Default)]
pub(super) struct Layers {
    /// What runs have written since the last write-back began. It hides `frozen`.
    new: Layer,
    new_bytes: usize,
    /// What is being written back.
    frozen: Layer,
    /// Changes when a write-back begins or ends.
    generation: u64,
}

impl Layers {
    pub(super) fn new_bytes(&self) -> usize {
        self.new_bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.new.len() == 0 && self.frozen.len() == 0
    }

    pub(super) fn frozen(&self) -> &Layer {
        &self.frozen
    }

    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&Option<Bytes>> {
        self.new.get(key).or_else(|| self.frozen.get(key))
    }

    /// Returns the first pair in a range, or the last one.
    pub(super) fn first(
        &self,
        range: (Bound<&[u8]>, Bound<&[u8]>),
        is_reverse: bool,
    ) -> Option<(Key, Option<Bytes>)> {
        let layers = [&self.new, &self.frozen].into_iter();
        let firsts = layers.filter_map(|layer| {
            let mut pairs = layer.range::<[u8], _>(range);
            if is_reverse { pairs.next_back() } else { pairs.next() }
        });
        // Of equal keys, this returns the first: the newer one.
        let first = firsts.min_by(|a, b| if is_reverse { b.0.cmp(a.0) } else { a.0.cmp(b.0) });
        first.map(|(key, value)| (key.clone(), value.clone()))
    }

    pub(super) fn merge(&mut self, pairs: Vec<(Key, Option<Bytes>)>) {
        for (key, value) in pairs {
            let empty_bytes = size_of_pair(&key, None);
            self.new_bytes += size_of_pair(&key, value.as_ref());
            if let Some(replaced) = self.new.insert_cow(key, value) {
                self.new_bytes -= empty_bytes + replaced.map_or(0, |value| value.len());
            }
        }
    }

    /// Begins a write-back. The last one must have ended.
    pub(super) fn freeze(&mut self) {
        debug_assert_eq!(self.frozen.len(), 0);
        self.frozen = std::mem::take(&mut self.new);
        self.new_bytes = 0;
        self.generation += 1;
    }

    /// Ends a write-back.
    pub(super) fn drop_frozen(&mut self) {
        self.frozen = Layer::default();
        self.generation += 1;
    }
}
