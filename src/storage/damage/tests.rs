//! Damaged blocks and missing files: which data is lost, and which is salvaged.

use std::{fs, path::Path};

use tombolo_core::level::FIRST;

use super::*;
use crate::testing::*;

const OTHER: ShardId = ShardId(9);

/// Creates a closed store with two shards in one table file. Returns the file.
fn two_shards() -> (tempfile::TempDir, PathBuf) {
    let (dir, store, shard) = fresh();
    let other = store.shard(OTHER).unwrap();
    // The first value fills the block with the shard's metadata.
    let values = vec![put("0", incompressible(3, 10_000)), put("a", incompressible(1, 20_000))];
    // So that large values are in the table file, too.
    store.engine.db.set_options(&[("enable_blob_files", "false")]).unwrap();
    run_write_at(&shard, FIRST, write(1, values));
    run_write_at(&other, FIRST, write(1, vec![put("b", incompressible(2, 20_000))]));
    store.flush().unwrap();
    drop((store, shard, other));
    let table = tables(&dir.path().join("db")).pop().unwrap();
    (dir, table)
}

fn tables(db: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(db).unwrap().map(|entry| entry.unwrap().path());
    let mut tables: Vec<_> =
        files.filter(|path| path.extension().is_some_and(|it| it == "sst")).collect();
    tables.sort();
    tables
}

/// Flips one bit of the value that [`incompressible`] creates from `seed`.
fn flip_bit(table: &Path, seed: u32) {
    flip_bit_in(table, &incompressible(seed, 16));
}

fn flip_bit_in(file: &Path, part: &[u8]) {
    let mut bytes = fs::read(file).unwrap();
    let at =
        bytes.windows(part.len()).position(|window| window == part).expect("it is in the file");
    bytes[at] ^= 1;
    fs::write(file, bytes).unwrap();
}

fn install(store: &Store, copy: ReceivedSnapshot, shard: ShardId) {
    store.shard(shard).unwrap().install(copy).unwrap();
}

#[test]
fn a_damaged_block_affects_only_its_shard() {
    let (dir, table) = two_shards();
    flip_bit(&table, 1);

    let (store, shard) = open(dir.path());
    let error = shard.record(LWW, b"a").unwrap_err();
    assert!(error.is_corruption(), "{error}");
    let reason = store.watch_damage().borrow().clone().expect("it is recorded");
    assert!(reason.contains(table.file_name().unwrap().to_str().unwrap()), "{reason}");
    drop((store, shard));

    let (store, shard) = open(dir.path());
    assert_eq!(shard.applied(), None, "it starts empty");
    assert!(store.watch_damage().borrow().is_none());
    assert!(store.salvage(SHARD, 1).unwrap().is_none());
    assert!(store.salvage(OTHER, 2).unwrap().is_none(), "it has not applied that entry");
    let copy = store.salvage(OTHER, 1).unwrap().expect("it can be read");
    install(&store, copy, OTHER);
    let other = store.shard(OTHER).unwrap();
    assert_eq!(other.applied(), Some(position(1)));
    assert!(other.record(LWW, b"b").unwrap().is_some());

    store.discard_damaged().unwrap();
    assert!(!dir.path().join("damaged-1").exists());
    drop((store, shard, other));
    let (_store, shard) = open(dir.path());
    assert_eq!(shard.applied(), None, "the new store was kept");
    assert!(!dir.path().join("damaged-1").exists());
}

#[test]
fn a_store_with_a_missing_file_is_replaced_when_it_opens() {
    let (dir, _) = two_shards();
    let (store, shard) = open(dir.path());
    // Otherwise the flush could start a compaction, whose last file has none of the shard's keys.
    store.compact(None, &[0], &[0xff; 4]).unwrap();
    run_write(&shard, write(2, vec![put("c", "alone in its file")]));
    store.flush().unwrap();
    drop((store, shard));
    fs::remove_file(tables(&dir.path().join("db")).pop().unwrap()).unwrap();

    let (store, shard) = open(dir.path());

    assert_eq!(shard.applied(), None);
    assert!(store.salvage(SHARD, 1).unwrap().is_none(), "the missing file had data of the shard");
    assert!(
        dir.path().join("damaged-1").exists(),
        "the damaged files are kept until the data is restored"
    );
}

/// RocksDB reports damaged properties of a table as damage of the manifest.
#[test]
fn a_store_with_a_damaged_manifest_or_damaged_properties_is_replaced_when_it_opens() {
    for (name, part) in [("MANIFEST-", "leveldb.BytewiseComparator"), (".sst", "oldest.key.time")] {
        let (dir, _) = two_shards();
        let files = fs::read_dir(dir.path().join("db")).unwrap().map(|entry| entry.unwrap().path());
        let file = files.into_iter().find(|it| it.to_string_lossy().contains(name)).unwrap();
        flip_bit_in(&file, part.as_bytes());

        let (_store, shard) = open(dir.path());

        assert_eq!(shard.applied(), None, "{name}: it starts empty");
        assert!(dir.path().join("damaged-1").exists(), "{name}");
    }
}

#[test]
fn a_store_is_replaced_if_a_record_of_its_manifest_looks_like_one_of_a_recycled_log() {
    for kind in [5, 6, 7, 8, 11, 131] {
        let (dir, _) = two_shards();
        let db = dir.path().join("db");
        let path = db.join(fs::read_to_string(db.join("CURRENT")).unwrap().trim_end());
        let mut manifest = fs::read(&path).unwrap();
        let second = 7 + usize::from(u16::from_le_bytes([manifest[4], manifest[5]]));
        manifest[second + 6] = kind;
        fs::write(&path, manifest).unwrap();
        assert!(!crate::has_format_5(dir.path()));

        let (store, shard) = open(dir.path());

        assert_eq!(shard.applied(), None, "type {kind}: it starts empty");
        assert!(dir.path().join("damaged-1").exists(), "type {kind}");
        assert!(!matches!(store.salvage(SHARD, 1), Ok(Some(_))), "type {kind}");
    }
}

#[test]
fn several_damaged_stores_are_kept() {
    let (dir, table) = two_shards();
    flip_bit(&table, 1);
    let (store, shard) = open(dir.path());
    assert!(shard.record(LWW, b"a").is_err());
    drop((store, shard));
    let (store, shard) = open(dir.path());
    drop((store, shard));
    mark_damaged(&Files::default(), &dir.path().join("db"), "again");

    let (store, _shard) = open(dir.path());

    assert!(dir.path().join("damaged-2").exists());
    assert!(store.salvage(OTHER, 1).unwrap().is_some(), "the first one still has it");
}
