//! The records that were written back last, of all shards. Every write reads the record that it
//! replaces, and a lookup here costs a tenth of one in RocksDB.
//!
//! Blocks of request results are here too, because a write extends the last one of its client. After a
//! flush, RocksDB has them only in a file, and nearly every run would start over on a blocking thread. They have
//! a small part of their own, because each block is soon full, and then rarely read.

use std::ops::Range;

use bytes::Bytes;
use quick_cache::{Weighter, sync::Cache};

use super::Key;
use crate::layout::{Kind, PREFIX_BYTES, is_kind};

/// The memory that an entry needs besides its key and value.
const OVERHEAD_BYTES: usize = 192;
/// The expected size of an entry.
const TYPICAL_BYTES: usize = 512;
/// Room for the last blocks of a thousand busy clients and shards.
const BLOCKS_BYTES_MAX: usize = 4 << 20;

#[derive(Clone)]
struct Size;

impl Weighter<Key, Bytes> for Size {
    fn weight(&self, key: &Key, value: &Bytes) -> u64 {
        (OVERHEAD_BYTES + key.len() + value.len()) as u64
    }
}

pub(super) struct RecordCache {
    records: Cache<Key, Bytes, Size>,
    blocks: Cache<Key, Bytes, Size>,
}

impl RecordCache {
    pub(super) fn new(bytes: usize) -> Self {
        let cache = |bytes| Cache::with_weighter(bytes / TYPICAL_BYTES + 1, bytes as u64, Size);
        let blocks_bytes = (bytes / 8).min(BLOCKS_BYTES_MAX);
        Self { records: cache(bytes - blocks_bytes), blocks: cache(blocks_bytes) }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.records.weight() + self.blocks.weight()
    }

    /// `None` if the key's kind is not cached.
    fn part_of(&self, key: &[u8]) -> Option<&Cache<Key, Bytes, Size>> {
        match is_kind(key, Kind::Record) {
            true => Some(&self.records),
            false => is_kind(key, Kind::DedupBlock).then_some(&self.blocks),
        }
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.part_of(key)?.get(key)
    }

    /// Replaces or removes the value of a key, if its kind is cached. A value that is too large
    /// removes the old one.
    pub(super) fn set(&self, key: &Key, value: Option<&Bytes>) {
        let Some(part) = self.part_of(key) else { return };
        match value {
            Some(value) => part.insert(key.clone(), value.clone()),
            None => drop(part.remove(&key[..])),
        }
    }

    /// Removes the values in ranges of keys.
    pub(super) fn remove_in(&self, ranges: &[Range<Vec<u8>>]) {
        // Other ranges are frequent, and the pass over all entries takes long.
        let may_be_cached = |Range { start, end }: &&Range<Vec<u8>>| {
            self.part_of(start).is_some()
                || !start.get(..PREFIX_BYTES).is_some_and(|kind| end.starts_with(kind))
        };
        let ranges: Vec<_> =
            ranges.iter().filter(may_be_cached).map(|it| &it.start[..]..&it.end[..]).collect();
        for part in [&self.records, &self.blocks].into_iter().filter(|_| !ranges.is_empty()) {
            part.retain(|key, _| !ranges.iter().any(|range| range.contains(&&key[..])));
        }
    }
}

#[cfg(test)]
mod tests {
    use tombolo_core::{RequestId, command::Write};

    use crate::{
        Store, StoreConfig, in_memory,
        layout::{Keys, Kind},
        testing::*,
    };

    #[test]
    fn writes_to_the_same_keys_fill_no_cache() {
        let dir = tempfile::tempdir().unwrap();
        let config = StoreConfig { block_cache_bytes: 8 << 20, ..small_config() };
        let store = Store::open(dir.path(), config).unwrap();
        let shard = store.shard(SHARD).unwrap();
        for client in 1..=2000 {
            let request = Some(RequestId { client, number: 1 });
            let value = incompressible(u32::try_from(client).unwrap(), 1000);
            run_write(&shard, Write { request, ..write(client, vec![put("a", value)]) });
        }
        store.flush().unwrap();

        let blocks = store.engine.db.property_int_value("rocksdb.block-cache-usage");
        assert!(blocks.unwrap().unwrap() < 256 << 10, "the change log has 2 MB");
        assert!(shard.inner.pairs.cache.bytes() < 256 << 10);
    }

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
