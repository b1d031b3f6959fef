//! The metrics of the data store. Reading them does not wait for the disk, except to list the kept
//! copies.

use std::{collections::BTreeMap, fmt, sync::atomic::Ordering};

use rocksdb::{
    properties::{self, PropName},
    statistics::Ticker,
};
use tombolo_core::{NamespaceId, RegionId};
use tombolo_metrics::{Collector, DescriptorEncoder, Exposition};

use crate::{KeptCopy, ShardStore, StorageError, Store};

impl Collector for Store {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut out = Exposition(encoder);
        out.gauge(
            "tombolo_kept_copies_bytes",
            "Disk space used only by the copies that are kept while a region starts over; 0 when \
             there are none",
            self.copies_bytes(),
        )?;
        out.gauge(
            "tombolo_store_format",
            "Format version of the data store",
            u64::from(self.format_version()),
        )?;
        out.gauge(
            "tombolo_store_write_back_bytes",
            "Size of the applied writes that are collected for RocksDB",
            self.engine.buffers.buffered_bytes(),
        )?;
        out.gauge(
            "tombolo_store_record_cache_bytes",
            "Memory used by the cache of recently written records",
            self.engine.buffers.cached_bytes(),
        )?;
        out.counter(
            "tombolo_store_written_keys_total",
            "Keys written to or deleted from RocksDB",
            self.engine.db.written_keys.load(Ordering::Relaxed),
        )?;
        out.gauge(
            "tombolo_rocksdb_sst_bytes",
            "Size of the table files in use",
            self.property(properties::LIVE_SST_FILES_SIZE),
        )?;
        let blobs = self.blob_usage();
        out.gauge(
            "tombolo_rocksdb_blob_bytes",
            "Size of the blob files in use, which hold large values",
            blobs.bytes,
        )?;
        out.gauge(
            "tombolo_rocksdb_blob_garbage_bytes",
            "Part of the blob files that is known to be removed or overwritten",
            blobs.garbage_bytes,
        )?;
        out.gauge(
            "tombolo_rocksdb_memtable_bytes",
            "Size of the write buffers",
            self.property(properties::SIZE_ALL_MEM_TABLES),
        )?;
        out.gauge(
            "tombolo_rocksdb_block_cache_bytes",
            "Memory used by the block cache",
            self.property(properties::BLOCK_CACHE_USAGE),
        )?;
        out.counter(
            "tombolo_rocksdb_block_cache_hits_total",
            "Blocks found in the block cache",
            self.engine.options.get_ticker_count(Ticker::BlockCacheHit),
        )?;
        out.counter(
            "tombolo_rocksdb_block_cache_misses_total",
            "Blocks not found in the block cache",
            self.engine.options.get_ticker_count(Ticker::BlockCacheMiss),
        )?;
        out.gauge(
            "tombolo_rocksdb_compaction_pending_bytes",
            "Estimate of the bytes that compaction still has to rewrite",
            self.property(properties::ESTIMATE_PENDING_COMPACTION_BYTES),
        )?;
        out.gauge(
            "tombolo_rocksdb_running_compactions",
            "Running compactions",
            self.property(properties::NUM_RUNNING_COMPACTIONS),
        )?;
        out.gauge(
            "tombolo_rocksdb_running_flushes",
            "Running flushes",
            self.property(properties::NUM_RUNNING_FLUSHES),
        )?;
        out.gauge(
            "tombolo_rocksdb_write_stopped",
            "1 while RocksDB rejects writes because compaction is behind",
            self.property(properties::IS_WRITE_STOPPED),
        )
    }
}

impl Store {
    pub(crate) fn property(&self, name: &PropName) -> Option<u64> {
        self.engine.db.property_int_value(name).ok().flatten()
    }

    fn copies_bytes(&self) -> Option<u64> {
        let sizes =
            self.copies().and_then(|copies| copies.iter().map(KeptCopy::reclaimable_bytes).sum());
        sizes
            .inspect_err(|error: &StorageError| {
                tracing::warn!(%error, "cannot read the size of the kept copies");
            })
            .ok()
    }
}

impl ShardStore {
    /// Returns the number of open conflicts of each namespace that has any.
    pub fn open_conflict_counts(&self) -> BTreeMap<NamespaceId, u64> {
        self.inner.view.read().open_conflicts.clone()
    }

    /// Returns how many values the entries of a branch have added to the ledgers since the shard was
    /// opened, by the regions of the winner and the loser.
    pub fn conflicts_on(&self, branch: u32) -> BTreeMap<(RegionId, RegionId), u64> {
        self.inner.tally.lock().conflicts.get(&branch).cloned().unwrap_or_default()
    }
}
