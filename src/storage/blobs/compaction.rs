//! Frees the garbage in blob files, by moving their live blobs to new files.
//!
//! RocksDB moves a blob when it compacts the table file that refers to it, if the blob's file is
//! among the oldest: a fraction of all files, the age cutoff. A fixed cutoff would not do. One
//! small table file can refer to all blobs, so each of its compactions would rewrite that fraction
//! of the store, with or without garbage, and with or without free space.
//!
//! So the cutoff is 0, except during a step. A round takes a few of the oldest blob files. Each of
//! its steps compacts one table file that refers to them, and after the last RocksDB deletes them.
//!
//! Not here: when to compact (`tombolo-upkeep`).

use std::collections::{BTreeMap, BTreeSet};

use rocksdb::LiveFile;

use super::{BlobFile, list};
use crate::{StorageError, Store, compaction::check_step_space, database::name_of};

/// A round moves at most this many bytes of blobs...
const ROUND_BYTES: u64 = 128 << 20;
/// ...or this many times the size of the table files that it rewrites...
const ROUND_TABLE_FACTOR: u64 = 4;
/// ...and at most this fraction (1/n) of the free space, unless it has only one file.
const ROUND_FREE_PART: u64 = 4;

/// The table files, by number.
type Tables = BTreeMap<u64, LiveFile>;

/// The compaction of the oldest blob files, in steps.
pub struct BlobCompaction {
    store: Store,
    /// The number of the last file to compact; `None` when it is done.
    last: Option<u64>,
    /// The number of the last file of the current round.
    round_last: u64,
}

impl Store {
    /// Plans the compaction of as many blob files as are worth it, if one may read `factor` bytes
    /// of blob and table files to free one.
    ///
    /// # Errors
    /// If the files cannot be listed.
    pub fn blob_compaction(&self, factor: u64) -> Result<BlobCompaction, StorageError> {
        let last = last_worthwhile(&list(&self.engine.db)?, &self.tables()?, factor);
        Ok(BlobCompaction { store: self.clone(), last, round_last: 0 })
    }

    /// Plans the compaction of all blob files, which merges small ones.
    ///
    /// # Errors
    /// If the files cannot be listed.
    pub fn blob_merge(&self) -> Result<BlobCompaction, StorageError> {
        let last = list(&self.engine.db)?.last().map(|file| file.number);
        Ok(BlobCompaction { store: self.clone(), last, round_last: 0 })
    }

    fn tables(&self) -> Result<Tables, StorageError> {
        let numbered = |file: LiveFile| {
            let number = name_of(&file).strip_suffix(".sst")?.parse().ok()?;
            Some((number, file))
        };
        Ok(self.table_files()?.into_iter().filter_map(numbered).collect())
    }

    fn set_age_cutoff(&self, fraction: f64) -> Result<(), StorageError> {
        let fraction = fraction.to_string();
        let set = self.engine.db.set_options(&[("blob_garbage_collection_age_cutoff", &fraction)]);
        set.map_err(|error| self.engine.error(None, &error))
    }
}

impl BlobCompaction {
    pub fn is_done(&self) -> bool {
        self.last.is_none()
    }

    /// Moves the next blobs. Blocks for a long time.
    ///
    /// # Errors
    /// [`StorageError::InsufficientSpace`] if the disk has no room for the new files, or if RocksDB
    /// fails.
    pub fn step(&mut self) -> Result<(), StorageError> {
        self.step_within(self.store.disk_free_bytes()?)
    }

    pub(super) fn step_within(&mut self, free_bytes: u64) -> Result<(), StorageError> {
        let store = &self.store;
        let (files, tables) = (list(&store.engine.db)?, store.tables()?);
        let up_to = |last| &files[..files.partition_point(|file| file.number <= last)];
        let Some(last) = self.last.filter(|&last| !up_to(last).is_empty()) else {
            self.last = None;
            return Ok(());
        };
        if up_to(self.round_last).is_empty() {
            self.round_last = last_of_round(&files, &tables, free_bytes).min(last);
        }
        let round = up_to(self.round_last);
        let linked = round.iter().flat_map(|file| &file.tables);
        let linked = linked.filter_map(|number| tables.get_key_value(number));
        // There is none if RocksDB has replaced them since the blob files were listed.
        let Some((number, table)) = linked.min_by_key(|(_, table)| table.level) else {
            return Ok(());
        };
        let live_bytes: u64 = round.iter().map(BlobFile::live_bytes).sum();
        check_step_space(live_bytes + merged_bytes(table, &tables), free_bytes)?;

        // One key selects the file. Its whole range may span the store.
        let key = table.start_key.as_deref().unwrap_or_default();
        // RocksDB rounds the number of files down.
        let cutoff = ((round.len() as f64 + 0.5) / files.len() as f64).min(1.0);
        let compacted = store.set_age_cutoff(cutoff).and_then(|()| store.compact(None, key, key));
        // An option is set even if the call fails because the disk is full.
        compacted.and(store.set_age_cutoff(0.0))?;
        if store.tables()?.contains_key(number) {
            let log = store.engine.db.files.log_name();
            let detail = format!("{} was not compacted; {log} has the cause", table.name);
            return Err(StorageError::Engine { shard: None, detail });
        }
        Ok(())
    }
}

/// Returns the file up to which a compaction gains the most, if it gains anything.
pub(super) fn last_worthwhile(files: &[BlobFile], tables: &Tables, factor: u64) -> Option<u64> {
    let (mut gain, mut best, mut last) = (0, 0, None);
    for file in files {
        gain += i128::from(file.garbage_bytes) * i128::from(factor);
        gain -= i128::from(file.bytes + linked_bytes(file, tables));
        if best < gain {
            (best, last) = (gain, Some(file.number));
        }
    }
    last
}

/// Returns the last file of the next round.
pub(super) fn last_of_round(files: &[BlobFile], tables: &Tables, free_bytes: u64) -> u64 {
    // When files are deleted during a step, the cutoff covers later ones. So there must be space
    // for any files of that number.
    let mut largest: Vec<u64> = files.iter().map(BlobFile::live_bytes).collect();
    largest.sort_unstable();
    let (mut last, mut live_bytes, mut table_bytes, mut worst_bytes) = (None, 0, 0, 0);
    for (file, large) in files.iter().zip(largest.into_iter().rev()) {
        live_bytes += file.live_bytes();
        table_bytes += linked_bytes(file, tables);
        worst_bytes += large;
        let fits = live_bytes <= ROUND_BYTES.max(ROUND_TABLE_FACTOR * table_bytes)
            && worst_bytes <= free_bytes / ROUND_FREE_PART;
        if last.is_some() && !fits {
            break;
        }
        last = Some(file.number);
    }
    last.unwrap_or(0)
}

fn linked_bytes(file: &BlobFile, tables: &Tables) -> u64 {
    file.tables.iter().filter_map(|number| tables.get(number)).map(|it| it.size as u64).sum()
}

/// Returns the largest size of the table files that one merge reads, while the compaction of `table`
/// moves down the levels.
fn merged_bytes(table: &LiveFile, tables: &Tables) -> u64 {
    let levels: BTreeSet<i32> = tables.values().map(|it| it.level).collect();
    let merge = |from: &LiveFile| {
        let next = levels.range(from.level + 1..).next().copied().unwrap_or(from.level);
        let merged = tables.values().filter(|it| {
            let overlaps = it.start_key <= from.end_key && from.start_key <= it.end_key;
            overlaps && (from.level..=next).contains(&it.level)
        });
        merged.map(|it| it.size as u64).sum()
    };
    let key = &table.start_key;
    let selected = tables.values().filter(|it| it.start_key <= *key && *key <= it.end_key);
    selected.map(merge).max().unwrap_or(0)
}
