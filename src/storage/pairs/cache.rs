//! The records that were written back last, of all shards. Every write reads the record that it
//! replaces, and a lookup here costs a tenth of one in RocksDB.
//!
//! Blocks of request results are here too, because a write extends the last one of its client. After a
//! flush, RocksDB has them only in a file, and nearly every run would start over on a blocking thread.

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
        is_cached(key).then(|| self.0.get(key)).flatten()
    }

    /// Replaces or removes the value of a key, if its kind is cached. A value that is too large
    /// removes the old one.
    pub(super) fn set(&self, key: &Key, value: Option<&Bytes>) {
        match value {
            _ if !is_cached(key) => {}
            Some(value) => self.0.insert(key.clone(), value.clone()),
            None => drop(self.0.remove(&key[..])),
        }
    }

    /// Removes the values in ranges of keys.
    pub(super) fn remove_in(&self, ranges: &[Range<Vec<u8>>]) {
        // Other ranges are frequent, and the pass over all entries takes long.
        let may_be_cached = |Range { start, end }: &&Range<Vec<u8>>| {
            is_cached(start) || !start.get(..PREFIX_BYTES).is_some_and(|kind| end.starts_with(kind))
        };
        let ranges: Vec<_> =
            ranges.iter().filter(may_be_cached).map(|it| &it.start[..]..&it.end[..]).collect();
        if !ranges.is_empty() {
            self.0.retain(|key, _| !ranges.iter().any(|range| range.contains(&&key[..])));
        }
    }
}

fn is_cached(key: &[u8]) -> bool {
    is_kind(key, Kind::Record) || is_kind(key, Kind::DedupBlock)
}

#[cfg(test)]
mod tests {
    use tombolo_core::{RequestId, command::Write};

    use crate::{
        in_memory,
        layout::{Keys, Kind},
        testing::*,
    };

    #[test]
    fn the_last_results_of_a_client_stay_in_memory_after_a_flush() {
        let (_dir, store, shard) = fresh();
        let request = RequestId { client: 1, number: 64 };
        run_write(&shard, Write { request: Some(request), ..write(1, vec![put("a", "1")]) });
        store.flush().unwrap();

        let read = || shard.inner.pairs.get(Keys::new(SHARD).dedup(Kind::DedupBlock, request));

        assert_eq!(in_memory(read).unwrap().map(|block| block.is_some()), Some(true));
    }
}
