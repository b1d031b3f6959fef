//! Settings of the data store, and of the disk that it shares with the Raft log.

use std::time::Duration;

use tombolo_settings::{GIB, MIB, TIB, defaults, duration, integer, settings, share};

settings! {
    /// Section `[storage]`.
    #[derive(Copy)]
    pub struct StoreConfig {
        /// Cache of data blocks, per node.
        pub block_cache_bytes: usize = share(4, None, MIB..=TIB),
        /// Write buffer, per node. Above 32MiB, the default is at most half of reserve_bytes.
        pub memtable_bytes: usize = share(16, Some(128 * MIB), MIB..=64 * GIB),
        /// Memory for applied writes that are collected for the write buffer, per node. It gets
        /// them in batches, at least every second.
        pub write_back_bytes: usize = share(32, Some(32 * MIB), MIB..=64 * GIB),
        /// Cache of recently written records, per node; 0 for none.
        pub record_cache_bytes: usize = share(8, None, 0..=TIB),
        /// Longest time changes stay in the write buffer; bounds replay after a crash.
        pub flush_interval: Duration = duration("5m", "1s"..="1day"),
        /// Size of the Raft log since the last flush at which the write buffer is flushed; bounds
        /// replay after a crash.
        pub flush_log_bytes: u64 = integer(128 * MIB, MIB..=TIB),
        /// Time between searches for data to remove: expired values, tombstones, old changes.
        pub cleanup_interval: Duration = duration("5s", "100ms"..="1m"),
        /// Time between scrubs, which read all data to detect damage early.
        pub scrub_interval: Duration = duration("7days", "1s"..="365days"),
        /// Free disk space below which writes are rejected; reads and deletes still work.
        pub reserve_bytes: u64 = integer(256 * MIB, 0..=1024 * TIB),
        /// Size of a placeholder file, which a node deletes to get space if it starts on a full
        /// disk; 0 for none. The default has room to flush the write buffer, and is at least 64MiB.
        pub ballast_bytes: u64 = share(8, Some(192 * MIB), 0..=TIB),
    }
}

impl Default for StoreConfig {
    fn default() -> Self {
        defaults()
    }
}
