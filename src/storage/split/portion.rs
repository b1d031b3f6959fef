//! The part of a copy's step that needs no lock: reading, decoding and routing the next pairs.

use std::{
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

use super::{
    PrepareStep,
    route::{Route, RouteError, Router, Writes},
    tables::Tables,
};
use crate::{StorageError, blobs, copy_throttle::CopyThrottle, layout, pairs::Key, shard::Shard};

/// Limits on a portion in batches. The parent cannot write back while RocksDB takes one.
const BATCH_BYTES_MAX: u64 = 512 << 10;
const BATCH_PAIRS_MAX: usize = if cfg!(test) { 5 } else { 2048 };
/// Limits on a portion in table files. The route of each pair stays in memory, and so does each key that the
/// parent writes meanwhile.
pub(super) const TABLE_BYTES_MAX: u64 = 32 << 20;
const TABLE_PAIRS_MAX: usize = if cfg!(test) { 7 } else { 128 << 10 };
const TABLE_TIME_MAX: Duration = Duration::from_secs(10);
/// After so many pairs, a portion in table files checks whether it must end early.
const CHECK_PAIRS: usize = if cfg!(test) { 3 } else { 64 };
/// Smaller portions would leave too many files.
pub(super) const TABLE_BYTES_MIN: u64 = 4 << 20;
/// If this fraction (1/n) of a portion belongs into blob files, the next one is written in batches.
const BLOB_PART: u64 = 8;

/// Where a portion begins, and how it is written.
pub(super) struct Plan {
    pub(super) router: Arc<Router>,
    pub(super) start: Vec<u8>,
    /// Its size in table files; `None` for batches.
    pub(super) table_bytes: Option<u64>,
    /// Whether the children's pending marks may not be durable yet, although it has table files.
    pub(super) needs_flush: bool,
}

/// The pairs that RocksDB had in a range of the parent's keys, at one moment.
pub(super) struct Portion {
    pub(super) keys: Range<Vec<u8>>,
    /// In the order of the keys.
    pub(super) routes: Vec<(Key, Route)>,
    pub(super) tables: Option<Tables>,
    /// What the children get after the tables.
    pub(super) writes: Writes,
    /// Whether it has hardly any blobs, which only a flush or a compaction can write.
    pub(super) suits_tables: bool,
    pub(super) outcome: PrepareStep,
}

impl Portion {
    /// One in table files ends early if `is_interrupted`.
    pub(super) fn read(
        parent: &Shard,
        plan: Plan,
        throttle: &mut CopyThrottle<'_>,
        is_interrupted: impl Fn() -> bool,
    ) -> Result<Self, StorageError> {
        let Plan { router, start, table_bytes, .. } = plan;
        let mut keys = start..layout::shard_end(router.parent);
        let (mut routes, mut writes) = (Vec::new(), Writes::new(&router));
        let mut tables = table_bytes.map(|_| Tables::new(&parent.engine.db, &router));
        let deadline = Instant::now() + TABLE_TIME_MAX;
        let is_full = |bytes, pairs: usize| match table_bytes {
            None => BATCH_BYTES_MAX <= bytes || BATCH_PAIRS_MAX <= pairs,
            Some(bytes_max) if bytes_max <= bytes || TABLE_PAIRS_MAX <= pairs => true,
            Some(_) => {
                (pairs + 1).is_multiple_of(CHECK_PAIRS)
                    && (deadline <= Instant::now() || is_interrupted())
            }
        };
        let (mut bytes, mut blob_bytes) = (0, 0);
        let mut cursor = parent.pairs.iterate_written_back(keys.clone());
        cursor.seek_to_first();
        let outcome = loop {
            let Some((key, value)) = cursor.item() else { break PrepareStep::Prepared };
            if is_full(bytes, routes.len()) {
                break PrepareStep::Copied { bytes };
            }
            let route = match router.route(key, Some(value)) {
                Ok(route) => route,
                Err(RouteError::UnknownRule(namespace)) => {
                    break PrepareStep::UnknownRule(namespace);
                }
                Err(RouteError::Storage(error)) => return Err(error),
            };
            match &mut tables {
                Some(tables) => tables.put(route, key, value)?,
                None => writes.set(route, key, Some(value)),
            }
            routes.push((Key::from_slice(key), route));
            bytes += (key.len() + value.len()) as u64;
            if blobs::VALUE_BYTES_MIN <= value.len() {
                blob_bytes += value.len() as u64;
            }
            throttle.after_pair(key.len() + value.len());
            cursor.advance();
        };
        cursor.check()?;
        if let Some(next) = cursor.key() {
            keys.end = next.to_vec();
        }
        tables.as_mut().map_or(Ok(()), Tables::finish)?;
        let suits_tables = blob_bytes * BLOB_PART < bytes;
        Ok(Self { keys, routes, tables, writes, suits_tables, outcome })
    }
}
