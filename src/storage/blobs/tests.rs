//! Stores with blob files: sizes, freed space, damage, reads from memory, copies and snapshots.

use std::{
    collections::BTreeMap,
    ops::{ControlFlow, Range},
    path::{Path, PathBuf},
};

use rocksdb::{WaitForCompactOptions, checkpoint::Checkpoint};
use tempfile::TempDir;
use tombolo_core::{Command, Rule, ShardId, command::Trim};

use super::{
    compaction::{last_of_round, last_worthwhile},
    *,
};
use crate::{
    Area, ScanRange, ShardStore,
    compaction::STEP_OVERHEAD_BYTES,
    in_memory,
    layout::{Keys, Kind},
    testing::*,
};

const OTHER: ShardId = ShardId(9);
const VALUE_BYTES: u64 = 16 << 10;
const MIB: u64 = 1 << 20;

fn value(seed: u32) -> Vec<u8> {
    incompressible(seed, VALUE_BYTES.try_into().unwrap())
}

/// A time that is later than that of all writes to the shard.
fn now(shard: &ShardStore) -> u64 {
    shard.applied().map_or(1, |applied| applied.index + 1)
}

/// Writes a large value for each number.
fn fill(shard: &ShardStore, numbers: Range<u32>) {
    for number in numbers {
        run_write(shard, write(now(shard), vec![put(&number.to_string(), value(number))]));
    }
}

fn remove(shard: &ShardStore, numbers: Range<u32>) {
    run_write(shard, write(now(shard), numbers.map(|it| delete(&it.to_string())).collect()));
}

fn trim(shard: &ShardStore) {
    run(shard, &[Command::Trim(Trim { namespace: LWW, upto: shard.frontier(LWW) })]);
}

/// Flushes, and waits for RocksDB's own compactions.
fn settle(store: &Store) {
    store.flush().unwrap();
    store.engine.db.wait_for_compact(&WaitForCompactOptions::default()).unwrap();
}

fn compact(shard: &ShardStore, area: Area) {
    let mut compaction = shard.compaction(area, 0).unwrap();
    while !compaction.is_done() {
        compaction.step().unwrap();
    }
}

fn finish(mut compaction: BlobCompaction) {
    while !compaction.is_done() {
        compaction.step().unwrap();
    }
}

fn files(store: &Store) -> Vec<BlobFile> {
    list(&store.engine.db).unwrap()
}

fn paths(store: &Store) -> Vec<PathBuf> {
    let path = |file: &BlobFile| store.engine.db.path().join(format!("{:06}.blob", file.number));
    files(store).iter().map(path).collect()
}

#[track_caller]
fn assert_about(bytes: u64, values: u64) {
    let expected = values * VALUE_BYTES;
    assert!(bytes.abs_diff(expected) <= expected / 10, "{bytes}, not {expected}");
}

#[test]
fn only_large_values_are_blobs_and_only_once_they_are_enabled() {
    let (dir, store, shard) = fresh();
    // As in a store of format 7.
    store.engine.db.set_options(&[("enable_blob_files", "false")]).unwrap();
    run_write_at(&shard, tombolo_core::level::FIRST, write(1, vec![put("large", value(0))]));
    compact(&shard, Area::Shard);
    assert_eq!(store.blob_usage(), BlobUsage::default());
    drop((store, shard));

    let (dir_with_blobs, store, shard) = fresh();
    run_write(&shard, write(1, vec![put("small", incompressible(1, 3000))]));
    settle(&store);
    assert_eq!(store.blob_usage(), BlobUsage::default());
    run_write(&shard, write(2, vec![put("compressible", vec![7; 100_000])]));
    settle(&store);
    assert!((1..10_000).contains(&store.blob_usage().bytes), "{:?}", store.blob_usage());
    let state = dump(&shard);
    drop((store, shard));
    assert!(dump(&open(dir_with_blobs.path()).1) == state);

    let (store, shard) = open(dir.path());
    compact(&shard, Area::Shard);
    // The record and its change.
    assert_about(store.blob_usage().bytes, 2);
}

#[test]
fn the_size_of_a_shard_includes_its_blobs() {
    let (_dir, store, shard) = fresh();
    let other = store.shard(OTHER).unwrap();
    // Enough for several blocks of references.
    for first in (0..1200).step_by(100) {
        for shard in [&shard, &other] {
            let puts =
                (first..first + 100).map(|it| put(&it.to_string(), incompressible(it, 4000)));
            run_write(shard, write(now(shard), puts.collect()));
            trim(shard);
        }
    }
    compact(&shard, Area::Shard);
    compact(&other, Area::Shard);
    for shard in [shard, other] {
        let bytes = shard.export().unwrap().disk_bytes();
        // 4.8 MB, give or take a block of references.
        assert!((3_000_000..7_000_000).contains(&bytes), "{bytes}");
    }
}

/// Creates 6 blob files. Each has 4 values of one shard that are removed, 2 values of the other
/// that are not, and the trimmed changes of all.
fn shared_files() -> (TempDir, Store, ShardStore, ShardStore) {
    let (dir, store, shard) = fresh();
    let other = store.shard(OTHER).unwrap();
    for file in 0..6 {
        fill(&shard, 4 * file..4 * file + 4);
        fill(&other, 2 * file..2 * file + 2);
        settle(&store);
    }
    remove(&shard, 0..24);
    trim(&shard);
    trim(&other);
    store.flush().unwrap();
    (dir, store, shard, other)
}

#[test]
fn removed_blobs_are_counted_and_their_space_is_freed() {
    let (_dir, store, shard, other) = shared_files();
    let states = [dump(&shard), dump(&other)];
    let (records, trimmed) = (Area::Records(LWW), Area::Trimmed(LWW, LOCAL));
    assert_about(store.file_bytes(), 72);
    let usage = shard.usage();
    assert_about(usage[&records].removed_bytes, 24);
    assert_about(usage[&records].blob_bytes, 72);
    assert_about(usage[&trimmed].removed_bytes, 24);
    assert_about(other.usage()[&trimmed].removed_bytes, 12);

    compact(&shard, records);
    compact(&shard, trimmed);
    compact(&other, trimmed);
    assert!(shard.usage()[&trimmed].removed_bytes < VALUE_BYTES);
    let metrics = tombolo_metrics::render_one(store.clone());
    for (name, values) in [("blob_bytes", 72), ("blob_garbage_bytes", 60)] {
        let name = format!("tombolo_rocksdb_{name} ");
        let value = metrics.lines().find_map(|line| line.strip_prefix(&name));
        assert_about(value.unwrap().parse().unwrap(), values);
    }

    finish(store.blob_compaction(4).unwrap());
    assert_about(store.file_bytes(), 12);
    assert!([dump(&shard), dump(&other)] == states);

    let before = paths(&store);
    compact(&other, Area::Shard);
    assert_eq!(paths(&store), before, "other compactions still move no blobs");
}

#[test]
fn long_scans_do_not_keep_compacted_files_on_the_disk() {
    const VALUES: u32 = 200;
    let count_keys: fn(&ShardStore, &mut dyn FnMut()) = |shard, visit| {
        let pace = || {
            visit();
            ControlFlow::Continue(())
        };
        shard.measure(LWW, Rule::Lww, pace).unwrap();
    };
    let read_for_backup: fn(&ShardStore, &mut dyn FnMut()) = |shard, visit| {
        let each = |_, _| {
            visit();
            true
        };
        shard.namespace_snapshot(LWW).each_record(each).unwrap();
    };
    let visit_pairs: fn(&ShardStore, &mut dyn FnMut()) = |shard, visit| {
        let records = Keys::new(shard.id()).kind_range(Kind::Record);
        let each = |_: &[u8], _: &[u8]| {
            visit();
            Ok(())
        };
        shard.inner.each_pair(records, usize::MAX, each).unwrap();
    };
    for scan in [count_keys, read_for_backup, visit_pairs] {
        let (_dir, store, shard) = fresh();
        fill(&shard, 0..VALUES);
        settle(&store);
        let mut kept_bytes = Vec::new();
        scan(&shard, &mut || {
            if kept_bytes.is_empty() {
                // The scan must not see these writes.
                remove(&shard, 100..150);
                fill(&shard, VALUES..VALUES + 10);
                finish(store.blob_merge().unwrap());
                settle(&store);
            }
            let all = store.engine.db.property_int_value("rocksdb.total-blob-file-size");
            kept_bytes.push(all.unwrap().unwrap() - store.blob_usage().bytes);
        });

        assert_eq!(kept_bytes.len(), VALUES as usize);
        assert!(u64::from(VALUES) * VALUE_BYTES < kept_bytes[0], "{kept_bytes:?}");
        assert_eq!(kept_bytes[100], 0, "{kept_bytes:?}");
    }
}

#[test]
fn removed_blobs_are_estimated_after_a_restart() {
    let (dir, store, shard) = fresh();
    fill(&shard, 0..16);
    trim(&shard);
    // So many that the share of deletion markers is below 1 %.
    for first in (0..4000).step_by(100) {
        let puts = (first..first + 100).map(|it| put(&format!("small {it}"), "v"));
        run_write(&shard, write(now(&shard), puts.collect()));
    }
    compact(&shard, Area::Shard);
    remove(&shard, 0..16);
    drop((store, shard));

    let (store, shard) = open(dir.path());
    shard.assume_removed(store.removed_percent());
    let removed_bytes = shard.usage()[&Area::Shard].removed_bytes;
    assert!(14 * VALUE_BYTES < removed_bytes, "{removed_bytes}");
}

#[test]
fn on_a_nearly_full_disk_each_step_moves_only_what_fits() {
    let (_dir, store, shard, other) = shared_files();
    compact(&shard, Area::Shard);
    compact(&other, Area::Shard);
    let before = paths(&store);
    let mut compaction = store.blob_compaction(u64::MAX).unwrap();
    let error = compaction.step_within(VALUE_BYTES).unwrap_err();
    assert!(matches!(error, StorageError::InsufficientSpace { .. }), "{error}");
    assert_eq!(paths(&store), before);

    // The round was planned for no space, and has one file.
    compaction.step_within(STEP_OVERHEAD_BYTES + 3 * VALUE_BYTES).unwrap();
    assert_eq!(paths(&store)[..5], before[1..]);
    assert_about(files(&store)[5].bytes, 2);
    finish(compaction);
    assert_about(store.file_bytes(), 12);
}

#[test]
fn blobs_are_moved_for_table_files_of_all_levels() {
    let (_dir, store, shard) = fresh();
    let other = store.shard(OTHER).unwrap();
    // Many table files, which share the blob files.
    store.engine.db.set_options(&[("target_file_size_base", "1")]).unwrap();
    for file in 0..3 {
        for shard in [&shard, &other] {
            fill(shard, 2 * file..2 * file + 2);
            let puts = (0..50).map(|it| put(&format!("{file} {it}"), incompressible(it, 500)));
            run_write(shard, write(now(shard), puts.collect()));
            trim(shard);
        }
        if file < 2 {
            compact(&shard, Area::Shard);
        }
    }
    settle(&store);
    let (states, before) = ([dump(&shard), dump(&other)], paths(&store));
    assert!(files(&store).iter().map(|file| file.tables.len()).sum::<usize>() > 2);

    finish(store.blob_merge().unwrap());
    assert!(paths(&store).iter().all(|path| !before.contains(path)));
    assert!([dump(&shard), dump(&other)] == states);
}

#[test]
fn overwriting_takes_bounded_space_and_rewrites_few_blobs() {
    const FLUSHES: u32 = 24;
    let (_dir, store, shard) = fresh();
    let mut written = BTreeMap::new();
    let mut count = || written.extend(files(&store).iter().map(|file| (file.number, file.bytes)));
    for flush in 0..FLUSHES {
        // The first is never overwritten, and keeps its file from being deleted.
        fill(&shard, 100 + flush..101 + flush);
        fill(&shard, 0..7);
        trim(&shard);
        settle(&store);
        count();
        finish(store.blob_compaction(2).unwrap());
        count();
        // Twice the live values, and three flushes that have not been compacted.
        let values = u64::from(2 * (8 + flush) + 3 * 8);
        assert!(store.blob_usage().bytes < (values + 1) * VALUE_BYTES, "{:?}", store.blob_usage());
    }
    let (written, put) = (written.values().sum::<u64>(), u64::from(8 * FLUSHES) * VALUE_BYTES);
    assert!(written < put * 3 / 2, "{written} for {put}");
}

/// Describes files by their live and garbage MiB. They are numbered from 1.
fn described(sizes: &[(u64, u64)]) -> Vec<BlobFile> {
    let file = |(number, &(live, garbage)): (u64, &(u64, u64))| BlobFile {
        number,
        bytes: (live + garbage) * MIB,
        garbage_bytes: garbage * MIB,
        ..BlobFile::default()
    };
    (1..).zip(sizes).map(file).collect()
}

#[test]
fn files_are_compacted_as_far_as_their_garbage_pays_for_it() {
    let files = described(&[(10, 0), (1, 30), (20, 10), (30, 1), (30, 0)]);
    for (factor, last) in [(1, None), (2, Some(2)), (4, Some(3)), (u64::MAX, Some(4))] {
        assert_eq!(last_worthwhile(&files, &BTreeMap::new(), factor), last, "{factor}");
    }
}

#[test]
fn a_round_is_limited_in_size_and_by_the_free_space() {
    let files = described(&[(1, 0), (1, 0), (32, 0), (32, 0), (32, 0), (32, 0), (32, 0)]);
    for (free_mib, last) in [(0, 1), (256, 2), (1 << 20, 5)] {
        assert_eq!(last_of_round(&files, &BTreeMap::new(), free_mib * MIB), last, "{free_mib}");
    }
}

/// Creates a closed store with one blob file for each of two shards. Returns that of [`SHARD`].
fn two_shards() -> (TempDir, PathBuf) {
    let (dir, store, shard) = fresh();
    fill(&shard, 0..1);
    run_write(&shard, write(2, vec![put("small", "v")]));
    settle(&store);
    fill(&store.shard(OTHER).unwrap(), 1..2);
    settle(&store);
    let file = paths(&store).remove(0);
    (dir, file)
}

fn assert_replaced_and_salvaged(dir: &Path) {
    let (store, shard) = open(dir);
    assert_eq!(shard.applied(), None, "it starts empty");
    assert!(store.salvage(SHARD, 1).unwrap().is_none());
    let other = store.shard(OTHER).unwrap();
    other.install(store.salvage(OTHER, 1).unwrap().expect("it can be read")).unwrap();
    assert!(other.record(LWW, b"1").unwrap().is_some());
}

#[test]
fn a_damaged_blob_affects_only_its_shard() {
    // In the header of the file, in that of the first blob, and in its value.
    for offset in [0, 40, 1000] {
        let (dir, file) = two_shards();
        let mut bytes = fs::read(&file).unwrap();
        bytes[offset] ^= 1;
        fs::write(&file, bytes).unwrap();

        let (store, shard) = open(dir.path());
        for error in [shard.scrub(LWW).unwrap_err(), shard.record(LWW, b"0").unwrap_err()] {
            assert!(error.is_corruption() && error.is_damaged_file(), "{error}");
            assert!(error.to_string().starts_with("shard 3: a blob file is damaged"), "{error}");
        }
        assert!(store.watch_damage().borrow().is_some());
        drop((store, shard));
        assert_replaced_and_salvaged(dir.path());
    }
}

#[test]
fn a_compaction_that_meets_a_damaged_blob_fails() {
    let (dir, file) = two_shards();
    let mut bytes = fs::read(&file).unwrap();
    bytes[1000] ^= 1;
    fs::write(&file, bytes).unwrap();

    let (store, _shard) = open(dir.path());
    let mut merge = store.blob_merge().unwrap();
    // One step for each table with blobs, in each shard and kind.
    assert!((0..10).any(|_| merge.step().is_err()));
    assert!(store.flush().unwrap_err().is_corruption());
}

#[test]
fn a_blob_file_that_disappears_is_an_error_that_names_it() {
    let (dir, file) = two_shards();
    let (_store, shard) = open(dir.path());
    fs::remove_file(&file).unwrap();
    let error = shard.scrub(LWW).unwrap_err();
    let name = file.file_name().unwrap().to_str().unwrap();
    assert!(error.is_damaged_file() && error.to_string().contains(name), "{error}");
}

#[test]
fn a_store_with_a_missing_or_truncated_blob_file_is_replaced_when_it_opens() {
    for is_missing in [true, false] {
        let (dir, file) = two_shards();
        if is_missing { fs::remove_file(&file) } else { fs::write(&file, [0; 100]) }.unwrap();
        assert_replaced_and_salvaged(dir.path());
        let reason = fs::read_to_string(dir.path().join("damaged-1/DAMAGED")).unwrap();
        assert!(reason.contains(file.file_name().unwrap().to_str().unwrap()), "{reason}");
    }
}

#[test]
fn a_blob_is_read_from_memory_only_once_it_is_cached() {
    let (dir, _) = two_shards();
    let get: fn(&ShardStore) -> _ = |shard| Ok(shard.record(LWW, b"0")?.is_some());
    let scan: fn(&ShardStore) -> Result<bool, StorageError> =
        |shard| Ok(shard.scan(LWW, &ScanRange::default(), 10, usize::MAX)?.records.len() == 2);
    for read in [get, scan] {
        let (store, shard) = open(dir.path());
        // A flush or compaction would make files whose blocks are not cached. The end of a scan can start one.
        store.engine.db.set_options(&[("disable_auto_compactions", "true")]).unwrap();
        settle(&store);
        // Caches the block with the reference.
        shard.record(LWW, b"small").unwrap();
        assert_eq!(in_memory(|| read(&shard)).unwrap(), None);
        assert!(read(&shard).unwrap());
        assert_eq!(in_memory(|| read(&shard)).unwrap(), Some(true));
    }
}

#[test]
fn copies_and_snapshots_keep_their_blobs_while_the_store_moves_on() {
    let (dir, store, shard) = fresh();
    fill(&shard, 0..4);
    settle(&store);
    let (state, mut export) = (dump(&shard), shard.export().unwrap());
    let copy = dir.path().join("copy");
    Checkpoint::new(&store.engine.db).unwrap().create_checkpoint(&copy).unwrap();
    remove(&shard, 0..4);
    trim(&shard);
    compact(&shard, Area::Shard);
    finish(store.blob_merge().unwrap());

    assert!(dump(&Store::open_read_only(&copy).unwrap().shards().unwrap()[0]) == state);

    let (_dir, receiver, received) = fresh();
    fill(&received, 10..30);
    settle(&receiver);
    let mut install = receiver.begin_install(SHARD, "id").unwrap();
    while let Some(chunk) = export.chunk(install.next_chunk()).unwrap() {
        install.write(chunk.number, &chunk.data, chunk.crc).unwrap();
    }
    received.install(install.finish(export.totals().unwrap()).unwrap()).unwrap();
    assert!(dump(&received) == state);
    compact(&received, Area::Shard);
    assert_about(receiver.blob_usage().bytes, 8);
    assert!(dump(&received) == state);
}
