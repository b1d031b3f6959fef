//! Rewrites the table files that may have removed pairs, and no others.
//!
//! A removed pair is hidden by a newer one, which is in a higher level or in the same file. So once the higher
//! levels are merged into the last, removed pairs remain only in files that were moved there as they were, or
//! written while an old snapshot existed. Sequence numbers reveal those files: when RocksDB writes the only
//! version of a key that any reader can see to the last level, it sets the number to 0.
//!
//! This needs no knowledge of the erased keys, and so it covers every kind.

use std::{
    collections::{BTreeSet, VecDeque},
    ops::Range,
};

use rocksdb::{BottommostLevelCompaction, LiveFile, properties};

use crate::{
    StorageError, Store,
    compaction::{STEP_BYTES, check_step_space, split},
    database::name_of,
    engine::BASE_LEVEL_BYTES,
};

/// RocksDB has seven levels, and fills them from the last.
const LAST_LEVEL: i32 = 6;
/// A merge always leaves out a gap of this size between the files of the higher levels.
const GAP_BYTES: u64 = 4 << 20;
/// A smaller store is not worth an [`UpperLevel`].
const UPPER_LEVEL_STORE_BYTES_MIN: u64 = 1 << 20;

/// Gives a small store a level between level 0 and the last, while it exists. A file of level 0 spans all
/// shards, so a merge with the last level would rewrite the whole store.
pub(super) struct UpperLevel(Store);

impl UpperLevel {
    /// Returns `None` if the store needs none.
    pub(super) fn of(store: &Store) -> Result<Option<Self>, StorageError> {
        let bytes: u64 = store.last_level()?.iter().map(|file| file.size as u64).sum();
        // A store that is slightly larger than the limit may shrink during the purge.
        if !(UPPER_LEVEL_STORE_BYTES_MIN..2 * BASE_LEVEL_BYTES).contains(&bytes) {
            return Ok(None);
        }
        let level = Self(store.clone());
        level.set_base_bytes(bytes / 2);
        Ok(Some(level))
    }

    fn set_base_bytes(&self, bytes: u64) {
        // An option is set even if the call fails because the disk is full.
        let _ = self.0.engine.db.set_options(&[("max_bytes_for_level_base", &bytes.to_string())]);
    }
}

impl Drop for UpperLevel {
    fn drop(&mut self) {
        self.set_base_bytes(BASE_LEVEL_BYTES);
    }
}

impl Store {
    /// Returns the steps that compact sorted ranges. Ranges with little between them are joined, because each
    /// step of a busy store begins with a flush.
    pub(super) fn steps_over(
        &self,
        ranges: &[Range<Vec<u8>>],
    ) -> Result<VecDeque<Range<Vec<u8>>>, StorageError> {
        let joined = self.join_near(ranges, STEP_BYTES);
        let files =
            self.table_files()?.into_iter().filter_map(|it| Some((it.start_key?, it.size as u64)));
        let files: Vec<_> = files.collect();
        Ok(joined.into_iter().flat_map(|range| split(range, files.clone())).collect())
    }

    /// Joins the sorted ranges that have less than `gap_bytes` of table files between them.
    fn join_near(&self, ranges: &[Range<Vec<u8>>], gap_bytes: u64) -> Vec<Range<Vec<u8>>> {
        let mut joined: Vec<Range<Vec<u8>>> = Vec::new();
        for range in ranges {
            let is_near = |end: &Vec<u8>| {
                range.start <= *end
                    || self.engine.table_bytes_in(&(end.clone()..range.start.clone())) < gap_bytes
            };
            match joined.last_mut() {
                Some(last) if is_near(&last.end) => {
                    last.end = range.end.clone().max(last.end.clone())
                }
                Some(_) | None => joined.push(range.clone()),
            }
        }
        joined
    }

    /// Rewrites the table files that may have removed pairs in `step`. Those in the `erased` ranges need no space.
    pub(super) fn rewrite(
        &self,
        step: &Range<Vec<u8>>,
        erased: &[Range<Vec<u8>>],
    ) -> Result<(), StorageError> {
        let parts = erased.iter().map(|it| (&it.start).max(&step.start)..(&it.end).min(&step.end));
        let parts = parts.filter(|it| it.start < it.end).map(|it| it.start.clone()..it.end.clone());
        let erased_bytes: u64 = parts.map(|part| self.engine.table_bytes_in(&part)).sum();
        let live_bytes = self.engine.table_bytes_in(step).saturating_sub(erased_bytes);
        check_step_space(live_bytes, self.disk_free_bytes()?)?;
        for part in self.parts_to_merge(step)? {
            self.compact_with(BottommostLevelCompaction::Skip, None, &part.start, &part.end)?;
        }

        let mut files = self.last_level()?;
        files.retain(|file| overlaps(file, step));
        let clean = self.clean_tables()?;
        for run in files.split(|file| clean.contains(name_of(file))) {
            let Some((first, last)) = run.first().zip(run.last()) else { continue };
            let start = first_key(first).max(&step.start[..]);
            let end = last_key(last).min(&step.end[..]);
            // Even new files: a compaction that began while an old snapshot existed may be replacing these.
            self.compact_with(BottommostLevelCompaction::Force, None, start, end)?;
        }
        Ok(())
    }

    /// Divides the files of level 0 into smaller ones of the next level, which show where the newer pairs are.
    pub(super) fn divide_level_0(&self) -> Result<(), StorageError> {
        check_step_space(0, self.disk_free_bytes()?)?;
        let files = self.table_files()?;
        // One key selects its file, and all that overlap it.
        let first = files.iter().filter(|file| file.level == 0).map(first_key).min();
        first.map_or(Ok(()), |key| {
            self.compact_with(BottommostLevelCompaction::Skip, None, key, key)
        })
    }

    /// Returns the parts of `step` in which the higher levels have files, including their ends. RocksDB would
    /// rewrite all that the last level has between two such files, if one compaction had both.
    fn parts_to_merge(&self, step: &Range<Vec<u8>>) -> Result<Vec<Range<Vec<u8>>>, StorageError> {
        let mut files = self.table_files()?;
        files.retain(|file| file.level < LAST_LEVEL);
        // In a busy store, each part also rewrites the higher levels.
        let gap_bytes = files.iter().map(|file| file.size as u64).sum::<u64>().min(GAP_BYTES);
        files.retain(|file| overlaps(file, step));
        let part_of = |file: &LiveFile| {
            first_key(file).max(&step.start[..]).to_vec()
                ..last_key(file).min(&step.end[..]).to_vec()
        };
        let mut parts = Vec::from_iter(files.iter().map(part_of));
        parts.sort_unstable_by(|left, right| left.start.cmp(&right.start));
        Ok(self.join_near(&parts, gap_bytes))
    }

    pub(crate) fn table_files(&self) -> Result<Vec<LiveFile>, StorageError> {
        self.engine.db.live_files().map_err(|error| self.engine.error(None, &error))
    }

    /// Returns the files of the last level, in the order of their keys.
    fn last_level(&self) -> Result<Vec<LiveFile>, StorageError> {
        let mut files = self.table_files()?;
        files.retain(|file| file.level == LAST_LEVEL);
        files.sort_unstable_by(|left, right| left.start_key.cmp(&right.start_key));
        Ok(files)
    }

    /// Returns the names of the table files whose sequence numbers are all 0. The bindings offer the numbers only
    /// as text, with lines such as ` 17:4096[0 .. 0][first key .. last key]`.
    fn clean_tables(&self) -> Result<BTreeSet<String>, StorageError> {
        let text = self.engine.db.property_value(properties::SSTABLES);
        let text = text.map_err(|error| self.engine.error(None, &error))?.unwrap_or_default();
        let name_if_clean = |line: &str| {
            let (file, rest) = line.split_once('[')?;
            let number: u64 = file.split_once(':')?.0.trim().parse().ok()?;
            rest.starts_with("0 .. 0]").then(|| format!("{number:06}.sst"))
        };
        Ok(text.lines().filter_map(name_if_clean).collect())
    }
}

fn overlaps(file: &LiveFile, keys: &Range<Vec<u8>>) -> bool {
    first_key(file) < keys.end.as_slice() && keys.start.as_slice() <= last_key(file)
}

fn first_key(file: &LiveFile) -> &[u8] {
    file.start_key.as_deref().unwrap_or_default()
}

fn last_key(file: &LiveFile) -> &[u8] {
    file.end_key.as_deref().unwrap_or_default()
}
