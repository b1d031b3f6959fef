//! The buffer against a plain map, its limits, and readers during write-backs.

use std::{collections::BTreeMap, sync::atomic::AtomicBool};

use proptest::prelude::*;

use super::*;
use crate::{
    layout::{Keys, Kind},
    testing::*,
};

type Model = BTreeMap<Vec<u8>, Bytes>;

#[derive(Clone, Debug)]
enum Step {
    /// Keys with their new values, and a range that is deleted after the first of them.
    Write(Vec<(u8, Option<u8>)>, Option<(u8, u8)>),
    /// Begins a write-back, and leaves it unfinished: before or after the write to RocksDB.
    Freeze {
        is_stored: bool,
    },
    WriteBack,
}

fn step() -> impl Strategy<Value = Step> {
    let pairs = prop::collection::vec((0u8..12, prop::option::weighted(0.7, any::<u8>())), 1..6);
    prop_oneof![
        6 => (pairs, prop::option::weighted(0.1, (0u8..6, 6u8..12)))
            .prop_map(|(pairs, range)| Step::Write(pairs, range)),
        2 => any::<bool>().prop_map(|is_stored| Step::Freeze { is_stored }),
        1 => Just(Step::WriteBack),
    ]
}

fn key(number: u8) -> Vec<u8> {
    Keys::new(SHARD).record(LWW, &[number]).to_vec()
}

fn take(pairs: &Pairs, model: &mut Model, step: Step) {
    match step {
        Step::Write(written, mut range) => {
            let mut batch = Batch::default();
            for (number, value) in written {
                // Neighbors, so that the buffer has several nodes.
                for neighbor in (0..8).map(|it| [key(number), vec![it]].concat()) {
                    batch.put(&neighbor, Bytes::new());
                    model.insert(neighbor, Bytes::new());
                }
                match value.map(|value| Bytes::from(vec![value])) {
                    Some(value) => {
                        batch.put(&key(number), value.clone());
                        model.insert(key(number), value);
                    }
                    None => {
                        batch.delete(&key(number));
                        model.remove(&key(number));
                    }
                }
                if let Some((from, to)) = range.take() {
                    batch.delete_range(key(from)..key(to));
                    model.retain(|it, _| !(key(from)..key(to)).contains(it));
                }
            }
            pairs.write(batch).unwrap();
        }
        Step::Freeze { is_stored } => {
            let _writing = pairs.writing.lock();
            pairs.store_frozen(&mut None).unwrap();
            pairs.layers.write().freeze();
            if is_stored {
                let frozen = pairs.layers.read().frozen().clone();
                pairs.store(&mut None, &[], false, || frozen.into_iter()).unwrap();
            }
        }
        Step::WriteBack => pairs.write_back().unwrap(),
    }
}

fn rest(cursor: &mut Cursor<'_>) -> Vec<(Vec<u8>, Bytes)> {
    let mut found = Vec::new();
    while let Some((key, value)) = cursor.item() {
        found.push((key.to_vec(), Bytes::copy_from_slice(value)));
        cursor.advance();
    }
    cursor.check().unwrap();
    found
}

/// Checks a cursor over the keys from 2 to 9, from every key on and in both directions.
fn assert_sees(mut cursor: Cursor<'_>, model: &Model) {
    let expected = |is_wanted: &dyn Fn(&Vec<u8>) -> bool| {
        let pairs = model.range(key(2)..key(10)).filter(|(key, _)| is_wanted(key));
        pairs.map(|(key, value)| (key.clone(), value.clone())).collect::<Vec<_>>()
    };
    cursor.seek_to_first();
    assert_eq!(rest(&mut cursor), expected(&|_| true));
    cursor.seek_to_last();
    assert!(rest(&mut cursor).into_iter().rev().eq(expected(&|_| true)));
    for from in (0..12).map(key) {
        cursor.seek(&from);
        assert_eq!(rest(&mut cursor), expected(&|key| from <= *key));
        cursor.seek_for_prev(&from);
        assert!(rest(&mut cursor).into_iter().rev().eq(expected(&|key| *key <= from)));
    }
}

proptest! {
    #![proptest_config(cases(12))]

    #[test]
    fn readers_see_all_earlier_writes_and_no_later_ones(
        steps in prop::collection::vec(step(), 1..40),
        cache_bytes in prop::sample::select(&[0, 500, 1 << 20][..]),
    ) {
        let dir = tempfile::tempdir().unwrap();
        let (_store, shard) = open_with_cache(dir.path(), cache_bytes);
        let pairs = &*shard.inner.pairs;
        let (mut model, mut readers) = (Model::new(), Vec::new());
        for step in steps {
            take(pairs, &mut model, step);
            for key in (0..12).map(key) {
                prop_assert_eq!(pairs.get(&key).unwrap(), model.get(&key).cloned());
            }
            readers.push((pairs.iterate(key(2)..key(10), true), pairs.pin(), model.clone()));
        }
        for (cursor, pinned, model) in readers {
            assert_sees(cursor, &model);
            assert_sees(pinned.iterate(key(2)..key(10), true), &model);
            for key in (0..12).map(key) {
                prop_assert_eq!(pinned.get(&key).unwrap(), model.get(&key).cloned());
            }
        }
    }
}

#[test]
fn concurrent_readers_see_whole_batches_and_never_go_back() {
    let (_dir, _store, shard) = fresh();
    let (pairs, is_done) = (&*shard.inner.pairs, AtomicBool::new(false));
    let number = |value: &[u8]| u32::from_be_bytes(value.try_into().unwrap());
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for round in 1..=2000u32 {
                let (mut batch, value) =
                    (Batch::default(), Bytes::from(round.to_be_bytes().to_vec()));
                if round % 50 == 0 {
                    batch.delete_range(key(8)..key(9));
                }
                // The second key alternates, so that each batch leaves some of the one before.
                batch.put(&key(0), value.clone());
                batch.put(&key(1 + u8::from(round % 2 == 0)), value);
                pairs.write(batch).unwrap();
            }
            is_done.store(true, Ordering::Release);
        });
        scope.spawn(|| {
            while !is_done.load(Ordering::Acquire) {
                pairs.write_back().unwrap();
            }
        });
        let mut seen = 0;
        while !is_done.load(Ordering::Acquire) {
            let got = pairs.get(&key(0)).unwrap().map_or(0, |value| number(&value));
            let mut cursor = pairs.iterate(key(0)..key(9), true);
            cursor.seek_to_first();
            let mut found: Vec<u32> = rest(&mut cursor).iter().map(|(_, it)| number(it)).collect();
            found.sort_unstable();
            let last = found.last().copied().unwrap_or(0);
            assert!(seen <= got && got <= last, "{seen}, then {got}, then {last}");
            assert!(last < 2 || found == [last - 1, last, last], "{found:?}");
            seen = last;
        }
    });
}

#[test]
fn a_run_that_finds_the_buffer_overfull_waits_for_the_write_back_or_gives_up_without_a_trace() {
    let (_dir, _store, shard) = fresh();
    let pairs = &*shard.inner.pairs;
    run_write(&shard, write(1, vec![put("a", "1")]));
    // Keeps the thread from writing back.
    let writing = pairs.writing.lock();
    run_write(&shard, write(2, vec![put("large", vec![0; 1 << 20])]));
    let before = dump(&shard);

    let next = [entry(3, &[tombolo_core::Command::Write(write(3, vec![put("a", "2")]))])];
    assert_eq!(shard.try_apply(&next).unwrap(), None);
    assert_eq!(dump(&shard), before);

    drop(writing);
    shard.apply(&next).unwrap();
    assert!(pairs.layers.read().new_bytes() < 1 << 20);
}

#[test]
fn after_a_failed_write_back_the_data_stays_readable_and_an_overfull_buffer_refuses_runs() {
    let (dir, store, shard) = fresh();
    run_write(&shard, write(1, vec![put("a", "1")]));
    drop((store, shard));
    // RocksDB refuses all writes.
    let shard = crate::Store::open_read_only(dir.path()).unwrap().shards().unwrap().remove(0);
    for wall in 2..=3 {
        run_write(&shard, write(wall, vec![put("large", vec![0; 1 << 20])]));
        if wall == 2 {
            shard.inner.pairs.write_back().unwrap_err();
        }
    }
    let before = dump(&shard);
    assert_eq!(before.changes.len(), 3);

    let next = [entry(4, &[tombolo_core::Command::Write(write(4, vec![put("a", "2")]))])];
    assert!(matches!(shard.apply(&next), Err(StorageError::Engine { .. })));
    assert_eq!(dump(&shard), before);
}

#[test]
fn a_large_batch_replaces_buffered_and_cached_values() {
    let (_dir, _store, shard) = fresh();
    for (wall, key) in [(1, "0"), (2, "1")] {
        shard.inner.pairs.write_back().unwrap();
        run_write(&shard, write(wall, vec![put(key, "old")]));
    }
    run_write(
        &shard,
        write(3, (0..LARGE_BATCH_PAIRS).map(|it| put(&it.to_string(), "new")).collect()),
    );
    assert_eq!(shard.inner.pairs.layers.read().new_bytes(), 0);
    for key in [b"0", b"1"] {
        assert_eq!(shard.record(LWW, key).unwrap().unwrap().latest_time(), time(3));
        assert!(shard.inner.pairs.cache.get(Keys::new(SHARD).record(LWW, key)).is_some());
    }
    dump(&shard);
}

#[test]
fn the_thread_writes_back_a_buffer_that_is_not_full() {
    let (_dir, store, shard) = fresh();
    run_write(&shard, write(1, vec![put("a", "1")]));
    let key = Keys::new(SHARD).record(LWW, b"a").to_vec();
    let is_stored = |_| {
        std::thread::sleep(std::time::Duration::from_millis(50));
        store.engine.db.get(&key).unwrap().is_some()
    };
    assert!((0..1200).any(is_stored));
}

#[test]
fn the_buffers_of_all_shards_share_the_configured_memory() {
    let (_dir, store, _shard) = fresh();
    let shards: Vec<_> = (0..64).map(|id| store.shard(ShardId(id)).unwrap()).collect();
    let full_bytes = shards.iter().map(|it| it.inner.pairs.full_bytes.load(Ordering::Relaxed));
    assert_eq!(4 * full_bytes.sum::<usize>(), crate::StoreConfig::default().write_back_bytes);
}

#[test]
fn overwriting_costs_rocksdb_little_more_than_a_key_for_each_put() {
    use tombolo_core::{Command, RequestId, command::Write};
    let (_dir, store, shard) = fresh();
    let written_keys = |first: u64| {
        let command = |number: u64| {
            let put = put(&(number % 2000).to_string(), vec![1; 256]);
            let request = Some(RequestId { client: 1, number });
            Command::Write(Write { request, ..write(number, vec![put]) })
        };
        let commands: Vec<Command> = (first..first + 2000).map(command).collect();
        commands.chunks(14).for_each(|commands| drop(run(&shard, commands)));
        store.flush().unwrap();
        store.engine.db.written_keys.swap(0, Ordering::Relaxed)
    };
    written_keys(1);
    let keys = written_keys(2001);
    assert!((2000..2600).contains(&keys), "{keys}");
    assert_eq!(count_pairs(&shard, Kind::Record), 2000);
}

#[test]
fn closed_and_dropped_shards_leave_their_memory_to_the_open_ones() {
    let dir = tempfile::tempdir().unwrap();
    let config = crate::StoreConfig { write_back_bytes: 1 << 20, ..Default::default() };
    let store = crate::Store::open(dir.path(), config).unwrap();
    let [kept, closed, dropped, empty] = [0, 1, 2, 3].map(|id| store.shard(ShardId(id)).unwrap());
    let part = || kept.inner.pairs.full_bytes.load(Ordering::Relaxed);
    assert_eq!(part(), 64 << 10);

    run_write(&closed, write(1, vec![put("buffered", "v")]));
    drop((closed, empty));
    store.drop_shard(dropped.id()).unwrap();

    let has_all = (0..6000).any(|_| {
        std::thread::sleep(std::time::Duration::from_millis(10));
        part() == 256 << 10
    });
    assert!(has_all, "{}", part());
    assert!(store.shard(ShardId(1)).unwrap().record(LWW, b"buffered").unwrap().is_some());
}
