//! Frees the disk space of removed data, by rewriting the table files that contain it.
//!
//! RocksDB compacts only when enough new data arrives, which never happens on a full disk. So a
//! shard estimates how much removed data each of its areas has, and can compact one on demand.
//!
//! A removed blob only becomes garbage in this way, and may keep its space until its file is
//! compacted too (`blobs/compaction.rs`).
//!
//! Not here: when to compact (`tombolo-upkeep`).

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    sync::Arc,
};

use rocksdb::{BottommostLevelCompaction, CompactOptions, ReadOptions, properties};
use tombolo_core::{Actor, NamespaceId, ShardId};

use crate::{
    ShardStore, StorageError, Store,
    layout::{self, Keys, Kind},
};

/// The size of the files at which a step takes no more. A step needs space for its output before it
/// can delete its input.
pub(crate) const STEP_BYTES: u64 = 32 << 20;
/// Free space that a step needs even if all of its data is removed.
pub(crate) const STEP_OVERHEAD_BYTES: u64 = 4 << 20;

/// A part of a shard that is compacted as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Area {
    /// The trimmed part of a change log.
    Trimmed(NamespaceId, Actor),
    Records(NamespaceId),
    /// Everything but records and change logs: tombstones, request results, ledger and indexes.
    Other,
    Shard,
}

/// The size of an area, and of the removed data in it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The size of its table files, which a compaction rewrites.
    pub disk_bytes: u64,
    /// An upper bound of the size of its blobs: that of the whole store's.
    pub blob_bytes: u64,
    /// For [`Area::Trimmed`], what is on disk now. Otherwise everything that was removed since the
    /// store was opened, before compression.
    pub removed_bytes: u64,
}

/// The compaction of an area, in steps.
pub struct Compaction {
    store: ShardStore,
    steps: VecDeque<Range<Vec<u8>>>,
    /// The expected size of the output, in percent of the input.
    live_percent: u64,
    /// RocksDB's sequence number after the first step's flush.
    flushed_at: Option<u64>,
    was_hindered: bool,
}

impl Compaction {
    pub fn is_done(&self) -> bool {
        self.steps.is_empty()
    }

    /// Rewrites the next files. Blocks for a long time.
    ///
    /// # Errors
    /// [`StorageError::InsufficientSpace`] if the disk has no room for the new files, or if RocksDB
    /// fails.
    pub fn step(&mut self) -> Result<(), StorageError> {
        let Some(range) = self.steps.pop_front() else { return Ok(()) };
        let store = self.store.store();
        let output_bytes = self.store.bytes_in(&range).saturating_mul(self.live_percent) / 100;
        check_step_space(output_bytes, store.disk_free_bytes()?)?;
        if self.flushed_at.is_none() {
            // The latest removals may be only in memory.
            store.flush()?;
            self.flushed_at = Some(store.engine.db.latest_sequence_number());
        }
        // Beforehand, because a reader that ends during the step has still kept its data.
        self.was_hindered |= self.flushed_at.is_some_and(|it| self.store.has_reader_before(it));
        store.compact(Some(self.store.id()), &range.start, &range.end)
    }

    /// If a step has kept removed data for a reader, a sequence number that is
    /// [later than that reader](ShardStore::has_reader_before).
    pub fn hindered_at(&self) -> Option<u64> {
        self.flushed_at.filter(|_| self.was_hindered)
    }
}

/// Checks that a step has room for its new files. It may use the reserve.
pub(crate) fn check_step_space(output_bytes: u64, free_bytes: u64) -> Result<(), StorageError> {
    let needed_bytes = output_bytes + STEP_OVERHEAD_BYTES;
    if free_bytes < needed_bytes {
        return Err(StorageError::InsufficientSpace { needed_bytes, free_bytes });
    }
    Ok(())
}

impl ShardStore {
    /// Returns the store that this shard is a part of.
    pub fn store(&self) -> Store {
        Store { engine: Arc::clone(&self.inner.engine) }
    }

    /// Whether a snapshot of any shard, such as that of a backup, is older than a sequence number.
    pub fn has_reader_before(&self, sequence: u64) -> bool {
        self.inner.engine.db.has_snapshot_before(sequence)
    }

    /// Returns the areas from which data was removed.
    pub fn usage(&self) -> BTreeMap<Area, Usage> {
        let removed = self.inner.tally.lock().removed.clone();
        let mut areas: BTreeMap<Area, Option<u64>> =
            removed.into_iter().map(|(area, bytes)| (area, Some(bytes))).collect();
        for (&namespace, trimmed) in &self.inner.view.read().trimmed {
            areas.extend(trimmed.iter().map(|(actor, _)| (Area::Trimmed(namespace, actor), None)));
        }
        let blob_bytes = self.inner.engine.db.blob_usage().live_bytes();
        let usage = |(area, removed_bytes): (Area, Option<u64>)| {
            let range = self.range_of(area);
            let disk_bytes = self.bytes_in(&range);
            let removed_bytes = removed_bytes.unwrap_or_else(|| {
                let trimmed = if blob_bytes > 0 { self.trimmed_bytes(range) } else { None };
                trimmed.unwrap_or(0).min(blob_bytes).max(disk_bytes)
            });
            (area, Usage { disk_bytes, blob_bytes, removed_bytes })
        };
        areas.into_iter().map(usage).collect()
    }

    /// Returns the size of the changes from the first to the last that RocksDB still has in a
    /// trimmed range, before compression. The size of the table files does not reveal large ones.
    #[expect(clippy::disallowed_methods, reason = "it measures what is on disk")]
    fn trimmed_bytes(&self, range: Range<Vec<u8>>) -> Option<u64> {
        let mut options = ReadOptions::default();
        options.set_iterate_range(range);
        options.fill_cache(false);
        #[expect(deprecated, reason = "nothing else shows what a range tombstone hides")]
        options.set_ignore_range_deletions(true);
        let mut pairs = self.inner.engine.db.raw_iterator_opt(options);
        pairs.seek_to_first();
        let (key, value) = pairs.item()?;
        let start = self.inner.changes_in(key, value).ok()?.first()?.start();
        pairs.seek_to_last();
        let (key, value) = pairs.item()?;
        let end = self.inner.changes_in(key, value).ok()?.last()?.end;
        // After a restart, an empty log counts from 0 again.
        Some(end.checked_sub(start).unwrap_or(end))
    }

    /// Counts a part of the shard's files as removed data.
    pub fn assume_removed(&self, percent: u64) {
        let bytes = self.inner.engine.disk_bytes(self.id()).saturating_mul(percent) / 100;
        *self.inner.tally.lock().removed.entry(Area::Shard).or_default() += bytes;
    }

    /// Plans the compaction of an area that has about `removed_bytes` of removed data.
    ///
    /// # Errors
    /// If the files cannot be listed.
    pub fn compaction(&self, area: Area, removed_bytes: u64) -> Result<Compaction, StorageError> {
        let range = self.range_of(area);
        // Removed blobs do not make the table files smaller.
        let blob_bytes = match area {
            Area::Trimmed(..) => 0,
            Area::Records(namespace) => {
                let tally = self.inner.tally.lock();
                let blobs = tally.removed_blobs.get(&namespace).copied().unwrap_or(0);
                let all = tally.removed.get(&area).copied().unwrap_or(0);
                removed_bytes * (blobs * 100).div_ceil(all.max(1)) / 100
            }
            Area::Other | Area::Shard => self.inner.engine.db.blob_usage().live_bytes(),
        };
        let removed_bytes = removed_bytes.saturating_sub(blob_bytes);
        let removed_percent = removed_bytes.saturating_mul(100) / self.bytes_in(&range).max(1);
        self.compaction_of(range, 100u64.saturating_sub(removed_percent))
    }

    pub(crate) fn compaction_of(
        &self,
        range: Range<Vec<u8>>,
        live_percent: u64,
    ) -> Result<Compaction, StorageError> {
        let files = self.inner.engine.db.live_files();
        let files = files.map_err(|error| self.inner.engine.error(Some(self.id()), &error))?;
        let files = files.into_iter().filter_map(|it| Some((it.start_key?, it.size as u64)));
        let steps = split(range, files.collect());
        Ok(Compaction {
            store: self.clone(),
            steps,
            live_percent,
            flushed_at: None,
            was_hindered: false,
        })
    }

    fn range_of(&self, area: Area) -> Range<Vec<u8>> {
        let mut keys = Keys::new(self.id());
        match area {
            Area::Trimmed(namespace, actor) => {
                let end = self.trimmed(namespace).get(actor).saturating_add(1);
                let start = keys.change(namespace, actor, 0).to_vec();
                start..keys.change(namespace, actor, end).to_vec()
            }
            Area::Records(namespace) => keys.range(Kind::Record, namespace, b"", None),
            Area::Other => keys.kind_range(Kind::Ledger).start..layout::shard_end(self.id()),
            Area::Shard => layout::shard_range(self.id()),
        }
    }

    fn bytes_in(&self, range: &Range<Vec<u8>>) -> u64 {
        self.inner.engine.table_bytes_in(range)
    }
}

impl Store {
    /// Returns the size of all table files and blob files.
    pub fn file_bytes(&self) -> u64 {
        self.table_bytes() + self.blob_usage().bytes
    }

    fn table_bytes(&self) -> u64 {
        self.property(properties::LIVE_SST_FILES_SIZE).unwrap_or(0)
    }

    /// Estimates how many percent of the table files and their blobs are removed data, from the
    /// number of deletion markers. Reads a block of every table file.
    pub fn removed_percent(&self) -> u64 {
        let text = self.engine.db.property_value(properties::AGGREGATED_TABLE_PROPERTIES);
        let text = text.ok().flatten().unwrap_or_default();
        let number = |name: &str| {
            let value = text.split(';').find_map(|field| field.trim().strip_prefix(name));
            value.and_then(|value| value.parse::<u64>().ok()).unwrap_or(0)
        };
        let deletions = number("# deletions=");
        let (table_bytes, blob_bytes) = (self.table_bytes(), self.blob_usage().live_bytes());
        // Each marker hides at least one other entry, which may be a blob.
        let table_percent = (deletions.saturating_mul(200) / number("# entries=").max(1)).min(100);
        let hidden_bytes = deletions.saturating_mul(self.engine.mean_blob_bytes()).min(blob_bytes);
        (table_bytes * table_percent + hidden_bytes * 100) / (table_bytes + blob_bytes).max(1)
    }

    /// Rewrites the table files with keys from `first` to `last`, down to the last level. `shard`:
    /// the affected shard, if known.
    pub(crate) fn compact(
        &self,
        shard: Option<ShardId>,
        first: &[u8],
        last: &[u8],
    ) -> Result<(), StorageError> {
        // Otherwise, a file that is only moved to the last level keeps its removed data.
        self.compact_with(BottommostLevelCompaction::ForceOptimized, shard, first, last)
    }

    /// Like [`compact`](Self::compact). `last_level`: which files of the last level are rewritten.
    pub(crate) fn compact_with(
        &self,
        last_level: BottommostLevelCompaction,
        shard: Option<ShardId>,
        first: &[u8],
        last: &[u8],
    ) -> Result<(), StorageError> {
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(last_level);
        // The call reports no errors.
        let errors = self.property(properties::BACKGROUND_ERRORS);
        // Clients may be waiting for the space.
        let _hurry = self.check_free_space(0).is_err().then(|| self.engine.db.pace.hurry());
        let _compacting = self.engine.db.compacting.read();
        self.engine.db.compact_range_opt(Some(first), Some(last), &options);
        if errors < self.property(properties::BACKGROUND_ERRORS) {
            let log = self.engine.db.files.log_name();
            let detail = format!("the compaction failed; {log} has the cause");
            return Err(StorageError::Engine { shard, detail });
        }
        Ok(())
    }
}

/// Splits a range into the steps of a compaction, given the first key and the size of each file.
pub(crate) fn split(
    range: Range<Vec<u8>>,
    mut files: Vec<(Vec<u8>, u64)>,
) -> VecDeque<Range<Vec<u8>>> {
    files.retain(|(first, _)| range.contains(first));
    files.sort_unstable();
    let (mut steps, mut start, mut bytes) = (VecDeque::new(), range.start, 0);
    for (first, size) in files {
        if STEP_BYTES <= bytes && start < first {
            steps.push_back(std::mem::replace(&mut start, first.clone())..first);
            bytes = 0;
        }
        bytes += size;
    }
    steps.push_back(start..range.end);
    steps
}

#[cfg(test)]
mod tests {
    use tombolo_core::{
        Command,
        command::{Operation, Trim, Write},
    };

    use super::*;
    use crate::testing::*;

    const VALUES: u64 = 64;
    const VALUE_BYTES: u64 = 32 << 10;

    /// Writes values that cannot be compressed, and deletes them.
    fn fill_and_delete(shard: &ShardStore) {
        let mut state = 1u64;
        let mut byte = |_| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            state.to_be_bytes()[0]
        };
        run_write(shard, write(1, vec![put("kept", "v")]));
        for number in 0..VALUES {
            let value: Vec<u8> = (0..VALUE_BYTES).map(&mut byte).collect();
            run_write(shard, write(1, vec![put(&number.to_string(), value)]));
        }
        compact(shard, Area::Shard);
        assert_eq!(shard.usage(), BTreeMap::new());
        run_write(shard, write(2, (0..VALUES).map(|it| delete(&it.to_string())).collect()));
        run(shard, &[Command::Trim(Trim { namespace: LWW, upto: shard.frontier(LWW) })]);
    }

    fn compact(shard: &ShardStore, area: Area) {
        let mut compaction = shard.compaction(area, 0).unwrap();
        while !compaction.is_done() {
            compaction.step().unwrap();
        }
    }

    #[test]
    fn removed_data_is_counted_and_its_space_is_freed() {
        let (_dir, store, shard) = fresh();
        fill_and_delete(&shard);
        let (before, usage) = (dump(&shard), shard.usage());
        for area in [Area::Records(LWW), Area::Trimmed(LWW, LOCAL)] {
            let expected = VALUES * VALUE_BYTES;
            let counted = usage[&area].removed_bytes;
            assert!(counted.abs_diff(expected) < expected / 10, "{area:?}: {counted}");
            compact(&shard, area);
        }
        assert!(store.file_bytes() < VALUE_BYTES, "{}", store.file_bytes());
        assert!(dump(&shard).records == before.records);
    }

    #[test]
    fn overwritten_blobs_count_as_removed_but_do_not_hide_removed_small_values() {
        let (_dir, store, shard) = fresh();
        let small = |wall, operation: fn(u32) -> Operation| {
            run_write(
                &shard,
                Write { namespace: SIBLINGS, ..write(wall, (0..300).map(operation).collect()) },
            );
        };
        small(1, |it| put(&it.to_string(), incompressible(it, 1000)));
        run_write(&shard, write(2, vec![put("large", incompressible(1, 1 << 20))]));
        store.flush().unwrap();
        small(3, |it| delete(&it.to_string()));
        run_write(&shard, write(4, vec![put("large", incompressible(2, 1 << 20))]));

        let live_percent = |area| {
            let removed_bytes = shard.usage()[&area].removed_bytes;
            assert!(300_000 < removed_bytes);
            shard.compaction(area, removed_bytes).unwrap().live_percent
        };
        assert!(live_percent(Area::Records(SIBLINGS)) < 10);
        assert_eq!(live_percent(Area::Records(LWW)), 100);
    }

    #[test]
    fn removed_data_is_estimated_after_a_restart() {
        let (dir, store, shard) = fresh();
        fill_and_delete(&shard);
        drop((store, shard));
        let (store, shard) = open(dir.path());
        assert!(!shard.usage().contains_key(&Area::Records(LWW)));
        shard.assume_removed(store.removed_percent());
        let Usage { disk_bytes, removed_bytes, .. } = shard.usage()[&Area::Shard];
        assert!(removed_bytes > disk_bytes / 3, "{removed_bytes} of {disk_bytes}");
    }

    #[test]
    fn steps_cover_the_range_and_are_limited_in_size() {
        let half = STEP_BYTES / 2;
        let files = [(0, half), (5, half), (2, half), (3, half), (4, half), (6, 1), (9, half)];
        let steps = split(vec![1]..vec![8], files.map(|(key, size)| (vec![key], size)).into());
        assert_eq!(steps, [vec![1]..vec![4], vec![4]..vec![6], vec![6]..vec![8]]);
    }
}
