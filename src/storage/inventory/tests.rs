//! A drop is atomic, durable and final for old handles.

use std::ops::ControlFlow;

use tombolo_core::Rule;

use super::*;
use crate::{ScanRange, testing::*};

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
