use tempfile::TempDir;
use tombolo_core::{Rule, command::Write};

use super::*;
use crate::{ShardStore, Store, testing::*};

const KEYS: u32 = 60;

/// Large enough that the records are in many blocks, and small enough that none is a blob.
fn value(number: u32) -> Bytes {
    incompressible(number, 1000).into()
}

fn puts(wall: u64) -> Write {
    write(wall, (0..KEYS).map(|it| put(&format!("key {it}"), value(it))).collect())
}

fn insertions(wall: u64) -> Write {
    let insert = |number| Mutation {
        key: format!("key {number}").into(),
        path: Vec::new(),
        action: Action::Insert(value(number)),
        context: None,
        expire: None,
    };
    let mutations = (0..KEYS).map(insert).collect();
    Write { rule: Rule::Set, mutations, ..write(wall, Vec::new()) }
}

/// Returns a shard that has executed a write, and has none of its records in memory.
fn cold_after(write: Write) -> (TempDir, Store, ShardStore) {
    let (dir, store, shard) = fresh();
    run_write(&shard, write);
    drop((store, shard));
    let (store, shard) = open(dir.path());
    // A write also reads the last change.
    shard.inner.log_end(LWW, LOCAL).unwrap();
    (dir, store, shard)
}

fn next_entry(shard: &ShardStore, write: Write) -> [ApplyEntry; 1] {
    [entry(shard.applied().unwrap().index + 1, &[Command::Write(write)])]
}

#[test]
fn after_reading_ahead_a_run_needs_no_disk() {
    for write in [puts, insertions] {
        let (_dir, _store, shard) = cold_after(write(1));
        let entries = next_entry(&shard, write(2));
        assert!(shard.try_apply(&entries).unwrap().is_none());

        read_all(&shard.inner, &keys_of_entries(&entries));

        assert!(shard.try_apply(&entries).unwrap().is_some());
    }
}

#[test]
fn a_node_has_a_limited_number_of_readers() {
    let (_dir, store, shard) = cold_after(puts(1));
    let entries = next_entry(&shard, puts(2));
    let _others =
        store.engine.readers.try_acquire_many(u32::try_from(READERS_MAX).unwrap()).unwrap();

    read_all(&shard.inner, &keys_of_entries(&entries));

    assert!(shard.try_apply(&entries).unwrap().is_none());
}

#[test]
fn a_run_with_slow_reads_fetches_its_records() {
    let (_dir, store, shard) = cold_after(puts(1));
    let entries = next_entry(&shard, puts(2));

    {
        let mut applying = shard.inner.applying.lock();
        let run = Run::new(&shard.inner, &mut applying, &entries).unwrap();
        (0..2).for_each(|_| run.reading_ahead(|| thread::sleep(SLOW_READ)));
    }

    assert!(shard.try_apply(&entries).unwrap().is_some());
    assert_eq!(store.engine.readers.available_permits(), READERS_MAX);
}

#[test]
fn a_run_reads_ahead_once_and_only_if_many_reads_are_slow() {
    let due_reads = |trigger: Trigger, slow_every: u32| {
        let time = |read: u32| SLOW_READ * u32::from(read.is_multiple_of(slow_every));
        Vec::from_iter((1..1000).filter(|&read| trigger.is_due_after(time(read))))
    };
    let without_disk = in_memory(|| Ok(Trigger::new())).unwrap().unwrap();

    assert_eq!(due_reads(Trigger::new(), 1), [2]);
    assert_eq!(due_reads(Trigger::new(), SLOW_PART), [2 * SLOW_PART]);
    assert!(due_reads(Trigger::new(), SLOW_PART + 1).is_empty());
    assert!(due_reads(without_disk, 1).is_empty());
}
