//! Transfers of a shard from one store to another: complete, interrupted and damaged.

use super::*;
use crate::{ApplyEntry, ApplyPayload, SnapshotChunk, SnapshotExport, testing::*};
use proptest::prelude::*;
use tempfile::TempDir;
use tombolo_core::{Command, testing::MemoryState};

/// Creates a store with a shard that has several chunks.
fn source() -> (TempDir, Store, ShardStore) {
    let (dir, store, shard) = fresh();
    for at in 0..60u32 {
        let value = incompressible(at, 50_000);
        run_write(&shard, write(u64::from(at), vec![put(&format!("key-{at:03}"), value)]));
    }
    (dir, store, shard)
}

fn chunks(export: &mut SnapshotExport) -> Vec<SnapshotChunk> {
    (0..).map_while(|number| export.chunk(number).unwrap()).collect()
}

fn receive(install: &mut SnapshotInstall, chunk: &SnapshotChunk) {
    install.write(chunk.number, &chunk.data, chunk.crc).unwrap();
}

/// Creates a store with other data in the shard and in two neighboring shards.
fn target() -> (TempDir, Store, ShardStore, Vec<(ShardStore, MemoryState)>) {
    let (dir, store, shard) = fresh();
    for at in 0..50 {
        run_write(&shard, write(at, vec![put(&format!("old-{at}"), vec![1; 2000])]));
    }
    let neighbors = [2, 4].map(|number| {
        let shard = store.shard(ShardId(number)).unwrap();
        run_write(&shard, write(1, vec![put("kept", "here")]));
        let state = dump(&shard);
        (shard, state)
    });
    (dir, store, shard, neighbors.into())
}

#[test]
fn an_installed_shard_equals_its_source_and_other_shards_are_unchanged() {
    let (_source_dir, _source_store, source) = source();
    let membership = apply_membership(&source);
    let mut export = source.export().unwrap();
    run_write(&source, write(99, vec![put("later", "not in the snapshot")]));
    let (dir, store, shard, neighbors) = target();
    let (mut applied, mut frontiers) = (shard.watch_applied(), shard.watch_frontiers());
    applied.mark_unchanged();
    frontiers.mark_unchanged();

    let mut install = store.begin_install(SHARD, "one").unwrap();
    let chunks = chunks(&mut export);
    assert!(chunks.len() > 2);
    chunks.iter().for_each(|chunk| receive(&mut install, chunk));
    let received = install.finish(export.totals().unwrap()).unwrap();
    assert_eq!(received.position(), export.position());
    assert_eq!(received.membership(), export.membership());
    assert_eq!(received.totals().chunks, chunks.len() as u64);
    shard.install(received).unwrap();

    let mut expected = dump(&source);
    let later = (LWW, Bytes::from_static(b"later"));
    assert!(expected.records.remove(&later).is_some());
    let seq = expected.frontiers[&LWW].get(LOCAL);
    expected.changes.remove(&(LWW, LOCAL, seq));
    expected.frontiers.insert(LWW, [(LOCAL, seq - 1)].into_iter().collect());
    assert_eq!(dump(&shard), expected);
    assert_caches_match(&shard, &expected);
    assert_eq!(shard.applied(), export.position());
    assert_eq!(shard.membership(), Some(membership));
    assert_eq!(Some(*applied.borrow_and_update()), export.position().map(|at| at.index));
    assert!(frontiers.has_changed().unwrap());
    for (shard, state) in &neighbors {
        assert_eq!(&dump(shard), state);
    }

    // It is durable immediately.
    assert_eq!(store.durable_position(SHARD).unwrap(), export.position());
    let copy = crashed(&store);
    let (_again, restarted) = open(copy.path());
    assert_eq!(dump(&restarted), expected);
    assert_eq!(fs::read_dir(dir.path().join("snapshot-in/3")).unwrap().count(), 0);

    // The shard accepts writes after the installation.
    run_write(&shard, write(100, vec![put("key-001", "new")]));
    store.flush().unwrap();
    shard.inner.engine.db.compact_range::<&[u8], &[u8]>(None, None);
    assert_eq!(dump(&shard).records.len(), expected.records.len());
}

#[test]
fn a_snapshot_with_many_files_is_installed_after_the_compaction_of_level_0() {
    let (_source_dir, _source_store, source) = source();
    let (_dir, store, shard) = fresh();
    let (db, neighbor) = (&store.engine.db, store.shard(ShardId(2)).unwrap());
    db.set_options(&[("disable_auto_compactions", "true")]).unwrap();
    for wall in 0..8 {
        run_write(&neighbor, write(wall, vec![put("key", "value")]));
        store.flush().unwrap();
    }
    let mut export = source.export().unwrap();
    for chunk in chunks(&mut export) {
        // Each interruption ends a file.
        receive(&mut store.begin_install(SHARD, "one").unwrap(), &chunk);
    }
    let install = store.begin_install(SHARD, "one").unwrap();
    let received = install.finish(export.totals().unwrap()).unwrap();
    assert!(MANY_FILES <= received.files.len());

    std::thread::scope(|scope| {
        scope.spawn(|| {
            std::thread::sleep(Duration::from_millis(300));
            db.set_options(&[("disable_auto_compactions", "false")]).unwrap();
        });
        shard.install(received).unwrap();
        assert!(db.level_0_files() < 4);
    });
}

fn apply_membership(shard: &ShardStore) -> (Position, Bytes) {
    let position = position(shard.applied().unwrap().index + 1);
    let members = Bytes::from_static(b"members");
    let payload = ApplyPayload::Membership(members.clone());
    shard.apply(&[ApplyEntry { position, payload }]).unwrap();
    (position, members)
}

#[test]
fn chunks_are_the_same_in_any_order_and_after_a_write_back() {
    let (_dir, store, source) = source();
    let mut export = source.export().unwrap();
    let third = export.chunk(2).unwrap().unwrap();
    store.flush().unwrap();
    let all = chunks(&mut export);
    assert_eq!(all[2], third);
    assert_eq!(export.chunk(0).unwrap().as_ref(), Some(&all[0]));
    assert_eq!(export.chunk(all.len() as u64).unwrap(), None);

    // A write-back joins pairs, so only exports without one in between are equal.
    let (mut second, mut again) = (source.export().unwrap(), source.export().unwrap());
    assert_eq!(again.totals().unwrap(), second.totals().unwrap());
    assert_eq!(chunks(&mut again), chunks(&mut second));
    assert!(all.iter().all(|chunk| chunk.data.len() < (1 << 20) + 60_000));
}

#[test]
fn an_interrupted_transfer_resumes_after_a_reconnect_and_after_a_restart() {
    let (_source_dir, _source_store, source) = source();
    let mut export = source.export().unwrap();
    let chunks = chunks(&mut export);
    let (dir, store, shard, _neighbors) = target();

    let mut install = store.begin_install(SHARD, "one").unwrap();
    receive(&mut install, &chunks[0]);
    assert!(matches!(
        store.begin_install(SHARD, "one"),
        Err(StorageError::AlreadyReceiving { shard: SHARD })
    ));
    drop(install);
    let mut install = store.begin_install(SHARD, "one").unwrap();
    assert_eq!(install.next_chunk(), 1);
    receive(&mut install, &chunks[0]);
    receive(&mut install, &chunks[1]);
    drop(install);
    drop((store, shard, _neighbors));

    let (store, shard) = open(dir.path());
    let mut install = store.begin_install(SHARD, "one").unwrap();
    assert_eq!(install.next_chunk(), 2);
    chunks[2..].iter().for_each(|chunk| receive(&mut install, chunk));
    // Complete, but the node stops before it is installed.
    drop(install);
    let install = store.begin_install(SHARD, "one").unwrap();
    assert_eq!(install.next_chunk(), chunks.len() as u64);
    // Dropped without installation, as if the log had passed it: nothing remains on disk.
    drop(install.finish(export.totals().unwrap()).unwrap());
    let mut install = store.begin_install(SHARD, "one").unwrap();
    assert_eq!(install.next_chunk(), 0);
    chunks.iter().for_each(|chunk| receive(&mut install, chunk));
    shard.install(install.finish(export.totals().unwrap()).unwrap()).unwrap();

    assert_eq!(dump(&shard), dump(&source));
}

#[test]
fn damaged_and_misplaced_chunks_are_rejected_and_can_be_resent() {
    let (_source_dir, _source_store, source) = source();
    let mut export = source.export().unwrap();
    let chunks = chunks(&mut export);
    let (_dir, store, shard, _neighbors) = target();
    let mut install = store.begin_install(SHARD, "one").unwrap();

    let mut damaged = chunks[0].data.to_vec();
    damaged[500] ^= 1;
    let error = install.write(0, &damaged, chunks[0].crc).unwrap_err();
    assert!(matches!(error, StorageError::DamagedChunk { number: 0, .. }), "{error}");
    let noise = b"\x01\xff\xff\xff\xff";
    let error = install.write(0, noise, crc32fast::hash(noise)).unwrap_err();
    assert!(matches!(error, StorageError::DamagedChunk { number: 0, .. }), "{error}");
    let error = install.write(1, &chunks[1].data, chunks[1].crc).unwrap_err();
    assert!(matches!(error, StorageError::ChunkOrder { expected: 0, actual: 1 }), "{error}");
    receive(&mut install, &chunks[0]);
    let error = install.write(1, &chunks[0].data, chunks[0].crc).unwrap_err();
    assert!(matches!(error, StorageError::DamagedChunk { number: 1, .. }), "{error}");
    chunks[1..].iter().for_each(|chunk| receive(&mut install, chunk));

    shard.install(install.finish(export.totals().unwrap()).unwrap()).unwrap();
    assert_eq!(dump(&shard), dump(&source));
}

#[test]
fn an_incomplete_snapshot_is_rejected_and_deleted() {
    let (_source_dir, _source_store, source) = source();
    let mut export = source.export().unwrap();
    let chunks = chunks(&mut export);
    let (_dir, store, shard, _neighbors) = target();
    let before = dump(&shard);
    let mut install = store.begin_install(SHARD, "one").unwrap();
    receive(&mut install, &chunks[0]);

    let error = install.finish(export.totals().unwrap()).map(drop).unwrap_err();

    assert!(matches!(error, StorageError::SnapshotMismatch { .. }), "{error}");
    assert_eq!(store.begin_install(SHARD, "one").unwrap().next_chunk(), 0);
    assert_eq!(dump(&shard), before);
}

#[test]
fn installing_an_empty_snapshot_clears_the_shard() {
    let (_source_dir, _source_store, source) = fresh();
    let mut export = source.export().unwrap();
    assert_eq!(export.position(), None);
    assert_eq!(export.chunk(0).unwrap(), None);
    let (_dir, store, shard, neighbors) = target();

    let install = store.begin_install(SHARD, "none").unwrap();
    shard.install(install.finish(export.totals().unwrap()).unwrap()).unwrap();

    assert_eq!((dump(&shard), shard.applied()), (empty(), None));
    assert_eq!(dump(&neighbors[0].0), neighbors[0].1);
}

#[test]
fn a_snapshot_with_another_id_starts_from_the_first_chunk() {
    let (_source_dir, _source_store, source) = source();
    let mut export = source.export().unwrap();
    let first = export.chunk(0).unwrap().unwrap();
    let (dir, store, _shard, _neighbors) = target();
    let mut install = store.begin_install(SHARD, "one").unwrap();
    receive(&mut install, &first);
    drop(install);

    assert_eq!(store.begin_install(SHARD, "two").unwrap().next_chunk(), 0);
    assert!(!dir.path().join("snapshot-in/3/one").exists());
    for id in ["", "..", "a/b", &"x".repeat(129)] {
        assert!(matches!(store.begin_install(SHARD, id), Err(StorageError::SnapshotId { .. })));
    }
}

#[test]
fn opening_removes_directories_without_progress() {
    let (dir, store, shard) = fresh();
    drop((store, shard));
    let junk = dir.path().join("snapshot-in/3/junk");
    fs::create_dir_all(&junk).unwrap();
    fs::write(junk.join("000000.sst"), "half").unwrap();

    let _open = open(dir.path());

    assert!(!junk.exists());
}

#[test]
fn a_large_shard_is_received_in_several_files() {
    let (_source_dir, _source_store, source) = fresh();
    for at in 0..45u32 {
        let value = incompressible(at, 1 << 20);
        run_write(&source, write(u64::from(at), vec![put(&format!("key-{at:03}"), value)]));
    }
    let mut export = source.export().unwrap();
    let (_dir, store, shard, neighbors) = target();
    let mut install = store.begin_install(SHARD, "large").unwrap();
    let mut number = 0;
    while let Some(chunk) = export.chunk(number).unwrap() {
        receive(&mut install, &chunk);
        number += 1;
    }
    let received = install.finish(export.totals().unwrap()).unwrap();
    assert!(received.files.len() > 2);
    shard.install(received).unwrap();

    assert!(dump(&shard) == dump(&source));
    assert_eq!(dump(&neighbors[1].0), neighbors[1].1);
    run(&shard, &[Command::RemoveRequestResults(vec![])]);
}

proptest! {
    #![proptest_config(cases(12))]

    #[test]
    fn a_snapshot_contains_the_whole_state_of_a_shard(events in events(), later in events()) {
        let history = history(&events);
        let (_source_dir, _source_store, source) = fresh();
        source.apply(&history.entries).unwrap();
        let mut export = source.export().unwrap();
        let (_dir, store, shard) = fresh();
        shard.apply(&crate::testing::history(&later).entries).unwrap();

        let mut install = store.begin_install(SHARD, "any").unwrap();
        chunks(&mut export).iter().for_each(|chunk| receive(&mut install, chunk));
        shard.install(install.finish(export.totals().unwrap()).unwrap()).unwrap();

        let state = history.states.last().unwrap();
        prop_assert_eq!(&dump(&shard), state);
        assert_caches_match(&shard, state);
        prop_assert_eq!(shard.applied(), source.applied());
        prop_assert_eq!(shard.membership(), source.membership());
    }
}
