//! The data store: all shards of a node in one RocksDB. The only crate that opens RocksDB.
//!
//! A [`Store`] is one database with one column family, written without a write-ahead log, because
//! the Raft log can be replayed. All data of a shard is in one contiguous key range, so that a
//! single ingestion can replace it, and a single batch can drop it ([`Store::drop_shard`]).
//! A [`ShardStore`] executes commands ([`ShardStore::apply`]),
//! serves reads, and is copied as a snapshot ([`SnapshotExport`], [`SnapshotInstall`]).
//!
//! Invariants:
//! * RocksDB gets whole runs, in batches that include the applied position (`pairs`). So after a
//!   crash, a shard is in the state of exactly one position, and replaying the Raft log from there
//!   is deterministic.
//! * The Raft log may be purged up to [`Store::durable_position`], never up to
//!   [`ShardStore::applied`].
//! * A reader that sees a frontier also sees all data that it covers.
//! * Damaged data is an error that names the shard and, except for a damaged blob, the file. It is
//!   never skipped, and never causes a panic. Damage that RocksDB's checksums miss also becomes a
//!   [`Finding`].
//! * The files of an open store are read, written, renamed and deleted through `files`, because they
//!   may be encrypted.
//!
//! All calls block on disk I/O, so asynchronous callers run them on blocking threads. Exceptions
//! are [`ShardStore::try_apply`] and reads under [`in_memory()`], which return instead of
//! blocking.
//!
//! Reading order: `layout` (keys), `engine`, `pairs`, `shard`, `apply`, `read`, `changes`, then
//! `snapshot` and `split`. Formats: `docs/internals/format.md`.
//!
//! Not here: when to flush, trim or collect garbage (`tombolo-upkeep`, `tombolo-consensus`), the
//! meaning of commands (`tombolo-core`).

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests inspect RocksDB itself"))]

mod annex;
mod apply;
mod blobs;
mod changes;
#[cfg(target_os = "linux")]
mod checksum;
mod commits;
mod compaction;
mod config;
mod copy;
mod copy_throttle;
mod damage;
mod database;
mod engine;
mod erasure;
mod error;
mod files;
mod format;
pub mod history;
mod in_memory;
mod index;
mod inventory;
mod layout;
mod ledger;
mod markers;
mod metrics;
mod migrate;
mod pace;
mod pairs;
mod pause;
mod policies;
mod read;
mod recent;
mod renewal;
mod requests;
mod seal;
mod search;
mod shard;
mod shared_map;
mod sizes;
mod snapshot;
mod split;
#[cfg(test)]
mod testing;
mod tree;

pub use apply::{Activity, ApplyEntry, ApplyPayload};
pub use blobs::{BlobCompaction, BlobUsage};
pub use changes::StoredChange;
pub use compaction::{Area, Compaction, Usage};
pub use config::StoreConfig;
pub use copy::{KeptCopy, ReadOnlyStore};
pub use damage::audit::Scrub;
pub use damage::checkpoints::Checkpoint;
pub use damage::findings::Finding;
pub use damage::mend::{Diagnosis, LeafRecords};
pub use engine::{Store, disk_free_bytes};
pub use erasure::purge::{Purge, PurgeWait, PurgedKeys, PurgedNamespace, PurgedShard};
pub use erasure::{CoveredRecord, ErasedChange, ErasureSearches};
pub use error::StorageError;
pub use format::NEWEST as NEWEST_FORMAT_VERSION;
pub use in_memory::in_memory;
pub use inventory::DropMark;
pub use ledger::LedgerSize;
pub use migrate::has_format_5;
pub use policies::PolicyState;
pub use read::{PinnedRecords, ScanPage, ScanRange, looks_omitted};
pub use renewal::Renewal;
pub use search::{Found, Quota, SKIPPED_MAX, Search};
pub use shard::{Position, ShardStore};
pub use shared_map::SharedMap;
pub use sizes::NamespaceSize;
pub use snapshot::chunk::{SnapshotChunk, SnapshotTotals, read_chunk};
pub use snapshot::export::SnapshotExport;
pub use snapshot::install::{ReceivedSnapshot, SnapshotInstall};
pub use snapshot::namespace::NamespaceSnapshot;
pub use split::{Preparation, PrepareStep};
pub use tree::{ScrubReport, Summary};
