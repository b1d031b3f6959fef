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
        let mut joined: Vec<Range<Vec<u8>>> = Vec::new();
        for range in ranges {
            let is_near = |end: &Vec<u8>| {
                range.start <= *end
                    || self.engine.table_bytes_in(&(end.clone()..range.start.clone())) < STEP_BYTES
            };
            match joined.last_mut() {
                Some(last) if is_near(&last.end) => {
                    last.end = range.end.clone().max(last.end.clone())
                }
                Some(_) | None => joined.push(range.clone()),
            }
        }
        let files =
            self.table_files()?.into_iter().filter_map(|it| Some((it.start_key?, it.size as u64)));
        let files: Vec<_> = files.collect();
        Ok(joined.into_iter().flat_map(|range| split(range, files.clone())).collect())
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
        self.compact_with(BottommostLevelCompaction::Skip, None, &step.start, &step.end)?;

        let mut files = self.last_level()?;
        files.retain(|file| {
            first_key(file) < step.end.as_slice() && step.start.as_slice() <= last_key(file)
        });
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

    pub(super) fn table_files(&self) -> Result<Vec<LiveFile>, StorageError> {
        self.engine.db.live_files().map_err(|error| self.engine.error(None, &error))
    }

    /// Returns the files of the last level that has any, in the order of their keys.
    fn last_level(&self) -> Result<Vec<LiveFile>, StorageError> {
        let mut files = self.table_files()?;
        let level = files.iter().map(|file| file.level).max();
        files.retain(|file| Some(file.level) == level);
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

fn first_key(file: &LiveFile) -> &[u8] {
    file.start_key.as_deref().unwrap_or_default()
}

fn last_key(file: &LiveFile) -> &[u8] {
    file.end_key.as_deref().unwrap_or_default()
}
