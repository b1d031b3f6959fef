//! A drop is atomic, durable and final for old handles.

use std::ops::ControlFlow;

use tombolo_core::Rule;

use super::*;
use crate::{ScanRange, ShardStore, testing::*};

#[track_caller]
fn assert_dropped<T>(result: Result<T, StorageError>) {
    let error = result.map(drop).unwrap_err();
    assert!(matches!(error, StorageError::Dropped { shard: SHARD }), "{error}");
}

#[test]
fn a_drop_survives_a_crash_with_its_mark_and_spares_the_neighbors() {
    let (_dir, store, shard) = fresh();
    let ids = [ShardId(SHARD.0 - 1), ShardId(SHARD.0 + 1)];
    let neighbors = ids.map(|id| store.shard(id).unwrap());
    assert_eq!(store.stored_shards(), [].into());
    for shard in neighbors.iter().chain([&shard]) {
        run_write(shard, write(1, vec![put("flushed", "v")]));
        store.flush().unwrap();
        run_write(shard, write(2, vec![put("buffered", "v")]));
    }
    assert_eq!(store.stored_shards().len(), 3);

    store.drop_shard(SHARD).unwrap();

    let copy = crashed(&store);
    for store in [&store, &open(copy.path()).0] {
        assert_eq!((store.stored_shards(), store.dropped_shards()), (ids.into(), [SHARD].into()));
        let reopened = store.shard(SHARD).unwrap();
        assert_eq!((reopened.applied(), dump(&reopened)), (None, empty()));
        assert_eq!(reopened.record(LWW, b"flushed").unwrap(), None);
        assert_eq!(ids.map(|id| dump(&store.shard(id).unwrap()).records.len()), [2, 2]);
    }
}

#[test]
fn old_handles_fail_even_after_the_shard_has_returned() {
    let ((_dir, store, old), (_source_dir, _source_store, source)) = (fresh(), fresh());
    run_write(&old, write(1, vec![put("a", "old"), put("b", "old")]));
    run_write(&source, write(1, vec![put("a", "new")]));
    let (pinned, mut export) = (old.pin_records(LWW).unwrap(), old.export().unwrap());
    let all = ScanRange { start: "".into(), end: None, reverse: false };

    let drop_during_scan = || {
        store.drop_shard(SHARD).unwrap();
        ControlFlow::Continue(())
    };
    assert_dropped(old.measure(LWW, Rule::Lww, drop_during_scan));

    let new = store.shard(SHARD).unwrap();
    for expected in [empty(), dump(&source)] {
        assert_dropped(old.record(LWW, b"a"));
        assert_dropped(old.scan(LWW, &all, 1, usize::MAX));
        assert_dropped(pinned.scan(&all, 1, usize::MAX));
        assert_dropped(old.scrub(LWW));
        assert_dropped(export.chunk(0));
        assert_dropped(old.export());
        assert_dropped(old.apply(&[entry(2, &[])]));
        assert_dropped(old.install(copy_of(&source, &store)));
        assert_eq!(dump(&new), expected);
        new.install(copy_of(&source, &store)).unwrap();
    }
    assert_eq!((store.stored_shards(), store.dropped_shards()), ([SHARD].into(), [SHARD].into()));
}

#[test]
fn the_purge_of_an_earlier_drop_does_not_clear_the_mark_of_a_later_one() {
    let (_dir, store, _shard) = fresh();
    store.drop_shard(SHARD).unwrap();
    let earlier = store.drop_marks();
    store.drop_shard(SHARD).unwrap();
    for (marks, left) in [(earlier, 1), (store.drop_marks(), 0)] {
        store.clear_drop_marks(&marks).unwrap();
        let copy = crashed(&store);
        assert_eq!([&store, &open(copy.path()).0].map(|it| it.drop_marks().len()), [left; 2]);
    }
}

#[test]
fn a_partly_received_snapshot_counts_as_stored_until_it_is_dropped() {
    let ((dir, store, shard), (_source_dir, _source_store, source)) = (fresh(), fresh());
    run_write(&source, write(1, vec![put("a", "v")]));
    let chunk = source.export().unwrap().chunk(0).unwrap().unwrap();
    store.begin_install(SHARD, "interrupted").unwrap().write(0, &chunk.data, chunk.crc).unwrap();
    assert_eq!(store.stored_shards(), [SHARD].into());
    drop((store, shard));
    for stored in [1, 0] {
        let (store, _shard) = open(dir.path());
        assert_eq!(store.stored_shards().len(), stored);
        store.drop_shard(SHARD).unwrap();
    }
}

/// Puts a shard's values into several files, in two levels.
fn fill_levels(store: &Store, shard: &ShardStore) {
    store.engine.db.set_options(&[("target_file_size_base", "20000")]).unwrap();
    for (wall, step) in [(1, 1), (2, 7)] {
        let numbers = (0..200).step_by(step);
        let puts = numbers.map(|it| put(&format!("key-{it:03}"), incompressible(it, 1000)));
        run_write(shard, write(wall, puts.collect()));
        trim_all(shard);
        store.flush().unwrap();
        if wall == 1 {
            store.compact(None, &[0], &[0xff; 4]).unwrap();
        }
    }
}

#[test]
fn a_drop_removes_its_table_files_and_returns_their_space_one_by_one() {
    let (_dir, store, shard) = fresh();
    let ids = [ShardId(SHARD.0 - 1), ShardId(SHARD.0 + 1)];
    let neighbors = ids.map(|id| store.shard(id).unwrap());
    neighbors.iter().chain([&shard]).for_each(|it| fill_levels(&store, it));
    store.compact(None, &[0], &[0xff; 4]).unwrap();
    let (files, kept) =
        (lower_files_in(&store, &layout::shard_range(SHARD)), neighbors.each_ref().map(dump));
    let pinned = (shard.inner.pairs.pin(), neighbors[0].pin_records(LWW).unwrap());
    assert!(5 < files.len() && !store.holds_files(), "{files:?}");

    store.drop_shard(SHARD).unwrap();

    assert!(files.is_disjoint(&lower_files_in(&store, &layout::shard_range(SHARD))));
    assert_dropped(pinned.0.get(Keys::new(SHARD).meta(Meta::Applied)));
    let all = ScanRange { start: "".into(), end: None, reverse: false };
    assert_eq!(pinned.1.scan(&all, 999, usize::MAX).unwrap().records.len(), 200);
    let copy = crashed(&store);
    for store in [&store, &open(copy.path()).0] {
        assert_eq!(store.dropped_shards(), [SHARD].into());
        assert_eq!(dump(&store.shard(SHARD).unwrap()), empty());
        assert_eq!(ids.map(|id| dump(&store.shard(id).unwrap())), kept);
    }
    let sizes = Vec::from_iter((0..999).map_while(|_| store.release_file()));
    assert!(sizes.len() == files.len() && !sizes.contains(&0), "{sizes:?}");
    assert!(!store.holds_files());
}

/// A rebuilt or moved replica has such files. The last one is left to compactions, because its range
/// tombstone ends at the first key of the next shard.
#[test]
fn a_drop_removes_the_table_files_that_came_with_a_snapshot() {
    let ((_dir, store, shard), (_source_dir, source_store, source)) = (fresh(), fresh());
    let ids = [ShardId(SHARD.0 - 1), ShardId(SHARD.0 + 1)];
    let neighbors = ids.map(|id| store.shard(id).unwrap());
    for target in neighbors.iter().chain([&shard]) {
        let source = source_store.shard(target.id()).unwrap();
        fill_levels(&source_store, &source);
        // An interrupted transfer closes its file, as a large one does.
        let chunk = source.export().unwrap().chunk(0).unwrap().unwrap();
        store.begin_install(target.id(), "copy").unwrap().write(0, &chunk.data, chunk.crc).unwrap();
        target.install(copy_of(&source, &store)).unwrap();
    }
    // The files arrive in level 0, from which a drop removes nothing. RocksDB moves them down in the background.
    store.engine.db.wait_for_compact(&Default::default()).unwrap();
    let kept = neighbors.each_ref().map(dump);

    store.drop_shard(SHARD).unwrap();

    assert!(store.release_file() > Some(100_000));
    let copy = crashed(&store);
    for store in [&store, &open(copy.path()).0] {
        let returned = store.shard(SHARD).unwrap();
        assert_eq!(dump(&returned), empty());
        returned.install(copy_of(&source, store)).unwrap();
        assert_eq!(dump(&returned), dump(&source));
        assert_eq!(ids.map(|id| dump(&store.shard(id).unwrap())), kept);
    }
}

#[test]
fn compactions_continue_after_a_drop_and_bring_nothing_back() {
    let (_dir, store, shard) = fresh();
    fill_levels(&store, &shard);
    let other = store.shard(ShardId(SHARD.0 + 1)).unwrap();

    store.drop_shard(SHARD).unwrap();

    assert!(store.holds_files());
    let level_0 =
        || store.engine.db.live_files().unwrap().iter().filter(|it| it.level == 0).count();
    for wall in 1..6 {
        run_write(&other, write(wall, vec![put("key", "v")]));
        store.flush().unwrap();
    }
    let is_compacted = |_| {
        std::thread::sleep(std::time::Duration::from_millis(1));
        level_0() < 4
    };
    assert!((0..60_000).any(is_compacted));
    assert_eq!(dump(&store.shard(SHARD).unwrap()), empty());
}

#[test]
fn a_drop_removes_no_file_while_a_compaction_could_move_its_tombstone() {
    let (_dir, store, shard) = fresh();
    fill_levels(&store, &shard);
    let _step = store.engine.db.compacting.read();

    store.drop_shard(SHARD).unwrap();

    assert!(!store.holds_files());
    assert_eq!(dump(&store.shard(SHARD).unwrap()), empty());
}

#[test]
fn level_0_keeps_its_files_during_a_standstill() {
    let (_dir, store, shard) = fresh();
    let _standstill = tables::Standstill::begin(&store.engine.db, std::time::Duration::ZERO);
    // Otherwise, a flush would wait for a compaction at 20 files.
    for wall in 1..=25 {
        run_write(&shard, write(wall, vec![put("key", "v")]));
        store.flush().unwrap();
    }
    let files = store.engine.db.live_files().unwrap();
    assert!(25 <= files.len() && files.iter().all(|it| it.level == 0));
}

#[test]
fn a_mark_remembers_removed_files_across_later_drops_and_restarts() {
    let (_dir, store, shard) = fresh();
    let hides_garbage =
        |store: &Store| store.engine.db.inventory.lock().hides_garbage(&[SHARD].into());
    fill_levels(&store, &shard);
    store.drop_shard(SHARD).unwrap();
    store.engine.db.write_marked(SHARD, WriteBatch::default(), false).unwrap();
    store.engine.db.mark_pending(&[SHARD]).unwrap();
    store.flush().unwrap();

    assert!(hides_garbage(&store) && hides_garbage(&open(crashed(&store).path()).0));

    finish_purge(&mut store.purge(&[], [SHARD].into()).unwrap());
    store.clear_drop_marks(&store.drop_marks()).unwrap();
    store.drop_shard(SHARD).unwrap();
    assert!(!hides_garbage(&store) && !hides_garbage(&open(crashed(&store).path()).0));
}
