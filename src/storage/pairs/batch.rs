//! The keys that a run writes and deletes.

use std::ops::Range;

use bytes::Bytes;

use super::Key;

/// Has the effect of its calls in their order.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    /// Deleted before `pairs` are written.
    pub(super) ranges: Vec<Range<Vec<u8>>>,
    /// `None` deletes a key.
    pub(super) pairs: Vec<(Key, Option<Bytes>)>,
    /// Whether RocksDB must get it at once.
    pub(crate) is_unbuffered: bool,
    /// Whether the shard gets a drop mark with it. It must be unbuffered.
    pub(crate) has_drop_mark: bool,
}

impl Batch {
    pub(crate) fn reserve(&mut self, pairs: usize) {
        self.pairs.reserve(pairs);
    }

    /// `None` deletes the key.
    pub(crate) fn set(&mut self, key: &[u8], value: Option<Bytes>) {
        self.pairs.push((Key::from_slice(key), value));
    }

    pub(crate) fn put(&mut self, key: &[u8], value: Bytes) {
        self.set(key, Some(value));
    }

    pub(crate) fn delete(&mut self, key: &[u8]) {
        self.set(key, None);
    }

    pub(crate) fn delete_range(&mut self, range: Range<Vec<u8>>) {
        self.pairs.retain(|(key, _)| !(&range.start[..]..&range.end[..]).contains(&&key[..]));
        self.ranges.push(range);
    }
}
