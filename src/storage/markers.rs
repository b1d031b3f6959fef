//! Finds the ranges in which scans step over RocksDB's deletion markers.
//!
//! A marker takes hardly any space, so nothing else would compact it. But the first job of a queue is behind the markers of
//! all jobs before it.

use std::{cmp::Reverse, ops::Range};

use rocksdb::{PerfContext, PerfMetric};

use crate::{Compaction, ShardStore, StorageError, shard::Shard};

/// Fewer markers cost a page about as much as its seek.
const MARKERS_MIN: u64 = 500;
/// A range is compacted when scans have skipped this many. A single scan of deleted keys rarely justifies that.
const SKIPPED_MAX: u64 = 10_000;

/// Of a shard. A further range replaces the one that was scanned least.
const RANGES_MAX: usize = 16;

/// Overlapping pages that have skipped many markers.
#[derive(Debug)]
pub(crate) struct Skipped {
    keys: Range<Vec<u8>>,
    markers: u64,
    pages: u64,
}

/// Also returns the number of markers that `read` has skipped.
pub(crate) fn count<T>(read: impl FnOnce() -> T) -> (T, u64) {
    let context = PerfContext::default();
    let before = context.metric(PerfMetric::InternalDeleteSkippedCount);
    let result = read();
    (result, context.metric(PerfMetric::InternalDeleteSkippedCount).saturating_sub(before))
}

impl Shard {
    pub(crate) fn note_skipped_markers(&self, markers: u64, keys: impl FnOnce() -> Range<Vec<u8>>) {
        if markers < MARKERS_MIN {
            return;
        }
        let (page, all) = (keys(), &mut self.tally.lock().skipped);
        let mut joined = Skipped { keys: page.clone(), markers, pages: 1 };
        for other in all.extract_if(.., |it| it.keys.start < page.end && page.start < it.keys.end) {
            let Range { start, end } = joined.keys;
            joined.keys = start.min(other.keys.start)..end.max(other.keys.end);
            joined.markers += other.markers;
            joined.pages += other.pages;
        }
        all.sort_by_key(|it| Reverse(it.pages));
        all.truncate(RANGES_MAX - 1);
        all.push(joined);
    }
}

impl ShardStore {
    /// Plans the compaction of a range whose markers slow down repeated scans, and forgets those scans.
    ///
    /// # Errors
    /// If the files cannot be listed.
    pub fn marker_compaction(&self) -> Result<Option<Compaction>, StorageError> {
        let is_due = |skipped: &mut Skipped| SKIPPED_MAX <= skipped.markers && skipped.pages > 1;
        let due = self.inner.tally.lock().skipped.extract_if(.., is_due).next();
        due.map(|skipped| self.compaction_of(skipped.keys, 100)).transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ScanRange, testing::*};

    #[test]
    fn repeated_scans_get_rid_of_the_markers_of_deleted_keys() {
        for reverse in [false, true] {
            let (_dir, store, shard) = fresh();
            let names = |first: u32| (first..first + 100).map(|number| format!("job/{number:05}"));
            run_write(&shard, write(1, vec![put(if reverse { "a" } else { "z" }, "v")]));
            for first in (0..6000).step_by(100) {
                run_write(&shard, write(2, names(first).map(|name| put(&name, "v")).collect()));
            }
            store.flush().unwrap();
            for first in (0..6000).step_by(100) {
                run_write(&shard, write(3, names(first).map(|name| delete(&name)).collect()));
            }
            store.flush().unwrap();
            let range = ScanRange { reverse, ..ScanRange::default() };
            let scan = || count(|| shard.pin_records(LWW).unwrap().scan(&range, 1, 1).unwrap());

            let (page, markers) = scan();
            assert_eq!((page.records.len(), markers), (1, 6000));
            assert!(shard.marker_compaction().unwrap().is_none());
            scan();
            let mut compaction = shard.marker_compaction().unwrap().unwrap();
            while !compaction.is_done() {
                compaction.step().unwrap();
            }

            assert_eq!(scan(), (page, 0));
            assert!(shard.marker_compaction().unwrap().is_none());
        }
    }
}
