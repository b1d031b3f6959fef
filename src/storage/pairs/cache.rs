//! The records that were written back last, of all shards. Every write reads the record that it
//! replaces, and a lookup here costs a tenth of one in RocksDB.

use std::ops::Range;

use bytes::Bytes;
use quick_cache::{Weighter, sync::Cache};

use super::Key;
use crate::layout::{Kind, PREFIX_BYTES, is_kind};

/// The memory that an entry needs besides its key and value.
const OVERHEAD_BYTES: usize = 192;
/// The expected size of an entry.
const TYPICAL_BYTES: usize = 512;

#[derive(Clone)]
struct Size;

impl Weighter<Key, Bytes> for Size {
    fn weight(&self, key: &Key, value: &Bytes) -> u64 {
        (OVERHEAD_BYTES + key.len() + value.len()) as u64
    }
}

pub(super) struct RecordCache(Cache<Key, Bytes, Size>);

impl RecordCache {
    pub(super) fn new(bytes: usize) -> Self {
        Self(Cache::with_weighter(bytes / TYPICAL_BYTES + 1, bytes as u64, Size))
    }

    pub(super) fn bytes(&self) -> u64 {
        self.0.weight()
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<Bytes> {
        is_kind(key, Kind::Record).then(|| self.0.get(key)).flatten()
    }

    /// Replaces or removes the value of a key, if it is that of a record. A value that is too large
    /// removes the old one.
    pub(super) fn set(&self, key: &Key, value: Option<&Bytes>) {
        match value {
            _ if !is_kind(key, Kind::Record) => {}
            Some(value) => self.0.insert(key.clone(), value.clone()),
            None => drop(self.0.remove(&key[..])),
        }
    }

    /// Removes the records in a range of keys.
    pub(super) fn remove_in(&self, range: &Range<Vec<u8>>) {
        let (start, end) = (&range.start[..], &range.end[..]);
        // Other ranges are frequent, and the pass over all entries takes long.
        let is_one_kind = start.get(..PREFIX_BYTES).is_some_and(|prefix| end.starts_with(prefix));
        if !is_one_kind || is_kind(start, Kind::Record) {
            self.0.retain(|key, _| !(start..end).contains(&&key[..]));
        }
    }
}
