//! Erased data leaves every file, and other data stays.

use std::{fs, path::Path};

use tombolo_core::{
    Command, Rule, VersionVector,
    annex::{AnnexChange, ChangeAnnex},
    command::{Trim, Write},
    erasure::ErasureMarks,
    level,
};

use super::*;
use crate::{ShardStore, testing::*};

/// Texts that occur only once, so that neither compression nor shared prefixes of keys hide them.
const KEY: &str = "Zq8XkP2mVw7RtY4b";
const DELETED_KEY: &str = "h5NcJ9sLd3GfA6eU";
const VALUE: &str = "B1oWi0yMxKzQ7vTr";
const BLOB: &str = "p4EuS8aHn2CjD5lF";

/// The kinds of files that contain one of these texts: their extensions, or `MANIFEST`.
fn files_with(dir: &Path, texts: &[&str]) -> BTreeSet<String> {
    let mut kinds = BTreeSet::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        let bytes = fs::read(&path).unwrap_or_default();
        let name = path.file_name().unwrap().to_str().unwrap();
        if path.is_dir() {
            kinds.extend(files_with(&path, texts));
        } else if texts.iter().any(|it| bytes.windows(it.len()).any(|at| at == it.as_bytes())) {
            kinds.insert(name.rsplit('.').next().unwrap().split('-').next().unwrap().to_owned());
        }
    }
    kinds
}

fn leftovers(store: &Store) -> BTreeSet<String> {
    files_with(store.dir(), &[KEY, DELETED_KEY, VALUE, BLOB])
}

/// Writes to two namespaces, whose blobs share a file.
fn fill(store: &Store, shard: &ShardStore) {
    let blob = [incompressible(1, 5000), BLOB.into()].concat();
    run_write(shard, write(1, vec![put(KEY, VALUE), put("large", blob), delete(DELETED_KEY)]));
    let kept = write(2, vec![put("small", "v"), put("large", incompressible(2, 5000))]);
    run_write(shard, Write { namespace: SIBLINGS, rule: Rule::Siblings, ..kept });
    store.flush().unwrap();
    assert_eq!(leftovers(store), ["MANIFEST", "blob", "sst"].map(str::to_owned).into());
}

#[test]
fn a_purge_removes_keys_and_values_from_every_file_and_keeps_other_namespaces() {
    let (dir, store, shard) = fresh();
    fill(&store, &shard);
    let mut export = shard.export().unwrap();
    let chunk = export.chunk(0).unwrap().unwrap();
    store.begin_install(SHARD, "interrupted").unwrap().write(0, &chunk.data, chunk.crc).unwrap();
    drop(export);
    assert!(!files_with(&dir.path().join("snapshot-in"), &[VALUE]).is_empty());
    run(&shard, &[erase_deleted(LWW, LOCAL)]);
    let erased = dump(&shard);
    assert_eq!(erased.records.len(), 2);

    finish_purge(&mut store.purge(&[(LWW, SHARD)], [].into()).unwrap());

    assert_eq!(leftovers(&store), BTreeSet::new());
    let copy = crashed(&store);
    assert_eq!(dump(&open(copy.path()).1), erased);
}

#[test]
fn an_overwritten_value_leaves_a_chunk_of_the_change_log_whose_later_changes_stay() {
    let (_dir, store, shard) = fresh();
    let writes = [write(1, vec![put("k", VALUE)]), write(2, vec![put("k", "later")])];
    shard.apply(&[entry_at(level::NEWEST, 1, &writes.map(Command::Write))]).unwrap();
    let first = VersionVector::from_iter([(LOCAL, 1)]);
    let purge_after = |index, command| {
        shard.apply(&[entry_at(level::NEWEST, index, &[command])]).unwrap();
        finish_purge(&mut store.purge(&[], [].into()).unwrap().with_keys_of(&[(LWW, SHARD)]));
        files_with(store.dir(), &[VALUE])
    };
    assert!(
        !purge_after(2, Command::Trim(Trim { namespace: LWW, upto: first.clone() })).is_empty()
    );
    let log = || {
        (shard.changes(LWW, LOCAL, 2, usize::MAX).unwrap(), shard.change_log_bytes(LWW).unwrap())
    };
    let before = log();

    let change = AnnexChange::NoteErasures(ErasureMarks { cleared: first, ..Default::default() });
    let note = Command::ChangeAnnex(Box::new(ChangeAnnex { namespace: LWW, local: LOCAL, change }));
    assert_eq!(purge_after(3, note), BTreeSet::new());
    assert_eq!(log(), before);
}

/// Overwrites the value of a key, and trims the change log.
fn remove_value(shard: &ShardStore) {
    run_write(shard, write(3, vec![put("0500", "later")]));
    trim_all(shard);
}

fn purge_keys(store: &Store) {
    finish_purge(&mut store.purge(&[], [].into()).unwrap().with_keys_of(&[(LWW, SHARD)]));
}

#[test]
fn a_purge_of_keys_keeps_the_files_that_have_no_removed_pairs() {
    let (_dir, store, shard) = fresh();
    let options = [("disable_auto_compactions", "true"), ("target_file_size_base", "65536")];
    store.engine.db.set_options(&options).unwrap();
    let other = store.shard(ShardId(SHARD.0 + 1)).unwrap();
    for shard in [&shard, &other] {
        let value = |number| put(&format!("{number:04}"), incompressible(number, 1000));
        run_write(shard, write(1, (0..1000).map(value).collect()));
        trim_all(shard);
    }
    run_write(&shard, write(2, vec![put("0500", VALUE)]));
    store.flush().unwrap();
    store.compact(None, &[0], &[0xff; 4]).unwrap();
    let before =
        BTreeSet::from_iter(store.table_files().unwrap().into_iter().map(|file| file.name));
    remove_value(&shard);
    run_write(&other, write(3, vec![put("new", "v")]));
    assert!(leftovers(&store).contains("sst"));
    let kept = [dump(&shard), dump(&other)];

    purge_keys(&store);

    assert_eq!(leftovers(&store), BTreeSet::new());
    assert_eq!([dump(&shard), dump(&other)], kept);
    let mut files = store.table_files().unwrap();
    files.retain(|file| !before.contains(&file.name));
    let written: usize = files.iter().map(|file| file.size).sum();
    assert!(written < 300_000, "{written} bytes of 2 MB");
}

#[test]
fn a_value_that_the_last_level_has_kept_for_a_snapshot_is_purged() {
    let (_dir, store, shard) = fresh();
    store.engine.db.set_options(&[("disable_auto_compactions", "true")]).unwrap();
    run_write(&shard, write(2, vec![put("0500", VALUE)]));
    store.flush().unwrap();
    let snapshot = shard.export().unwrap();
    remove_value(&shard);
    store.flush().unwrap();
    store.compact(None, &[0], &[0xff; 4]).unwrap();
    drop(snapshot);
    assert!(leftovers(&store).contains("sst"));

    purge_keys(&store);

    assert_eq!(leftovers(&store), BTreeSet::new());
}

#[test]
fn a_blob_file_that_a_crash_has_left_unfinished_does_not_block_a_purge() {
    let (_dir, store, shard) = fresh();
    fill(&store, &shard);
    let copy = crashed(&store);
    fs::write(copy.path().join("db/000900.blob"), BLOB).unwrap();
    let (store, reopened) = open(copy.path());
    assert_eq!(dump(&reopened), dump(&shard));
    run(&reopened, &[erase_deleted(LWW, LOCAL)]);

    finish_purge(&mut store.purge(&[(LWW, SHARD)], [].into()).unwrap());

    assert_eq!(leftovers(&store), BTreeSet::new());
}

#[test]
fn a_purge_waits_for_older_snapshots_and_iterators_but_not_for_newer_snapshots() {
    let (_dir, store, shard) = fresh();
    fill(&store, &shard);
    let old = shard.export().unwrap();
    let cursor = shard.inner.pairs.iterate(Keys::new(SHARD).kind_range(Kind::Record), false);
    run(&shard, &[erase_deleted(LWW, LOCAL)]);
    let mut purge = store.purge(&[(LWW, SHARD)], [].into()).unwrap();
    let _new = shard.export().unwrap();

    assert_eq!(advance_purge(&mut purge), Some(PurgeWait::Reader));
    assert!(matches!(purge.phase, Phase::Snapshots));
    drop(old);
    assert_eq!(advance_purge(&mut purge), Some(PurgeWait::Reader));
    assert!(leftovers(&store).contains("sst"));
    drop(cursor);
    finish_purge(&mut purge);

    assert_eq!(leftovers(&store), BTreeSet::new());
}

#[test]
fn a_dropped_shard_leaves_every_file_even_if_it_has_returned() {
    for returns in [false, true] {
        let (_dir, store, shard) = fresh();
        // Otherwise, RocksDB would do a part of the purge by itself.
        store.engine.db.set_options(&[("disable_auto_compactions", "true")]).unwrap();
        let other = store.shard(ShardId(SHARD.0 + 1)).unwrap();
        run_write(&other, write(1, vec![put("large", incompressible(3, 5000))]));
        let blob = [incompressible(1, 5000), BLOB.into()].concat();
        run_write(&shard, write(1, vec![put(KEY, VALUE), put("large", blob), delete(DELETED_KEY)]));
        store.flush().unwrap();
        store.drop_shard(SHARD).unwrap();
        assert!(leftovers(&store).is_superset(&["blob", "sst"].map(str::to_owned).into()));
        let new = store.shard(SHARD).unwrap();
        if returns {
            run_write(&new, write(2, vec![put("large", incompressible(4, 5000))]));
        }
        let kept = [dump(&new), dump(&other)];

        finish_purge(&mut store.purge(&[], [SHARD].into()).unwrap());

        assert_eq!(leftovers(&store), BTreeSet::new());
        let copy = crashed(&store);
        let (store, new) = open(copy.path());
        assert_eq!([dump(&new), dump(&store.shard(other.id()).unwrap())], kept);
    }
}

#[test]
fn the_purge_of_a_dropped_shard_waits_for_its_old_transfer_but_not_for_a_new_one() {
    let (_dir, store, shard) = fresh();
    fill(&store, &shard);
    let chunk = shard.export().unwrap().chunk(0).unwrap().unwrap();
    let mut old = store.begin_install(SHARD, "old").unwrap();
    old.write(0, &chunk.data, chunk.crc).unwrap();
    store.drop_shard(SHARD).unwrap();
    let mut purge = store.purge(&[], [SHARD].into()).unwrap();

    assert_eq!(advance_purge(&mut purge), Some(PurgeWait::Transfer(SHARD)));
    drop(old);
    let _new = store.begin_install(SHARD, "new").unwrap();
    finish_purge(&mut purge);

    assert_eq!(leftovers(&store), BTreeSet::new());
}

#[test]
fn notes_survive_a_crash() {
    let (_dir, store, _shard) = fresh();
    let purged = PurgedShard { incarnation: 2, erasures: 3, has_reviews: true };
    let shards = [(SHARD, purged)].into();
    let note = PurgedNamespace { shards, time: time(4), freed_bytes: 5, has_copies: true };
    store.note_purged(&[(LWW, note.clone()), (SIBLINGS, note.clone())].into()).unwrap();
    store.note_purged(&[(LWW, PurgedNamespace::default())].into()).unwrap();

    let copy = crashed(&store);
    assert_eq!(open(copy.path()).0.purged().unwrap(), [(SIBLINGS, note)].into());
}

#[test]
fn the_blobs_of_removed_table_files_leave_the_file_that_they_share() {
    let (_dir, store, shard) = fresh();
    let other = store.shard(ShardId(SHARD.0 + 1)).unwrap();
    run_write(&other, write(1, vec![put("large", incompressible(3, 5000))]));
    let blob = [incompressible(1, 5000), BLOB.into()].concat();
    let small = (0..100).map(|it| put(&it.to_string(), incompressible(it, 1000)));
    run_write(&shard, write(1, small.chain([put(KEY, VALUE), put("large", blob)]).collect()));
    trim_all(&shard);
    store.flush().unwrap();
    store.compact(None, &[0], &[0xff; 4]).unwrap();
    store.blob_merge().map(finish_blobs).unwrap();
    let kept = dump(&other);

    store.drop_shard(SHARD).unwrap();

    assert!(store.holds_files() && leftovers(&store).contains("blob"));
    assert_eq!(store.blob_usage().garbage_bytes, 0);
    finish_purge(&mut store.purge(&[], [SHARD].into()).unwrap());
    assert_eq!((leftovers(&store), store.holds_files()), (BTreeSet::new(), false));
    assert_eq!(dump(&other), kept);
}

fn finish_blobs(mut compaction: BlobCompaction) {
    (0..100).for_each(|_| compaction.step().unwrap());
    assert!(compaction.is_done());
}
