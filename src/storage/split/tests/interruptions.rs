//! Crashes, abandoned copies, and the end of a parent.

use tombolo_core::{
    command::ChangeRoster,
    level,
    merkle::leaf_of,
    roster::{Hosts, Roster},
    split::SplitDecision,
};

use super::*;
use crate::StoreConfig;

/// Applies the roster in which the children replace the catalog's shard.
fn replace(parent: &ShardStore) {
    let split = Some(SplitDecision::fixed_at(tree(), 2));
    let mut roster = Roster { version: 1, level: level::THIRD, split, ..Roster::default() };
    roster.placement.shards.extend(CHILDREN.map(|id| (id, Hosts::default())));
    run(parent, &[Command::ChangeRoster(ChangeRoster(roster))]);
}

fn purge_drops(store: &Store) {
    finish_purge(&mut store.purge(&[], store.dropped_shards()).unwrap());
}

#[track_caller]
fn assert_abandoned(parent: &ShardStore) {
    assert_eq!(parent.preparation(), None);
    assert!(parent.store().dropped_shards().is_superset(&CHILDREN.into()));
    assert_eq!(CHILDREN.map(|id| all_pairs(&parent.store().shard(id).unwrap()).len()), [0, 0]);
}

#[test]
fn a_split_continues_after_a_crash_at_any_step() {
    let steps: [fn(&ShardStore); 5] = [
        |it| _ = step(it, &rules()),
        |it| _ = prepare(it, &rules()),
        |it| _ = seal(it),
        |it| it.complete_children(&CHILDREN, None).unwrap(),
        replace,
    ];
    let sealed = seal(&filled().2);
    for flushed in 0..=steps.len() {
        let (_dir, store, parent) = filled();
        steps[..flushed].iter().for_each(|step| step(&parent));
        store.flush().unwrap();
        steps[flushed..].iter().for_each(|step| step(&parent));

        let copy = crashed(&store);

        let offline = Store::open_read_only(copy.path()).unwrap().shards().unwrap();
        let offline: BTreeSet<_> = offline.into_iter().map(|it| it.id()).collect();
        let (store, parent) = open_parent(copy.path());
        assert_eq!(offline.len(), if 4 <= flushed { 3 } else { 1 });
        assert_eq!((store.stored_shards(), parent.sealed().is_some()), (offline, 3 <= flushed));
        match flushed {
            4 => assert_eq!(store.dropped_shards(), [].into()),
            5 => assert_eq!(store.dropped_shards(), [PARENT].into()),
            _ => assert_abandoned(&parent),
        }
        seal(&parent);
        build(&parent, &sealed);
        assert_eq!(open_parent(crashed(&store).path()).0.stored_shards().len(), 3);
    }
}

#[test]
fn an_erasure_a_snapshot_and_a_drop_abandon_the_copy() {
    let causes: [fn(&ShardStore); 3] = [
        |it| _ = run(it, &[erase_deleted(LWW, LOCAL)]),
        |it| it.install(copy_of(it, &it.store())).unwrap(),
        |it| it.store().drop_shard(PARENT).unwrap(),
    ];
    for cause in causes {
        let (_dir, store, parent) = filled();
        prepare(&parent, &rules());
        let Preparation { copied_bytes, total_bytes, is_complete } = parent.preparation().unwrap();
        assert!(is_complete && 0 < total_bytes && copied_bytes == total_bytes);
        assert_eq!(store.stored_shards(), [PARENT].into());

        cause(&parent);

        assert_abandoned(&parent);
    }
}

#[test]
fn a_copy_follows_the_writes_in_a_namespace_that_is_new_to_it() {
    let (_dir, store, parent) = filled();
    prepare(&parent, &Rules::from([(LWW, Rule::Lww)]));

    (0..16).for_each(|member| _ = run_write(&parent, insert(member % 4, member)));
    store.flush().unwrap();

    assert!(parent.preparation().is_some_and(|it| it.is_complete));
    build(&parent, &seal(&parent));
    assert_eq!(store.dropped_shards(), [].into());
}

#[test]
fn a_copy_outlasts_a_seal_with_another_rule_for_a_namespace_without_keys() {
    let (_dir, store, parent) = filled();
    prepare(&parent, &Rules::from([(LWW, Rule::Lww), (SETS, Rule::Lww)]));

    build(&parent, &seal(&parent));

    assert_eq!(store.dropped_shards(), [].into());
}

#[test]
fn a_copy_waits_for_an_unknown_rule_and_begins_again_after_a_wrong_one() {
    let (_dir, store, parent) = filled();
    let mut known = Rules::from([(LWW, Rule::Lww)]);
    (0..16).for_each(|member| _ = run_write(&parent, insert(0, member)));
    store.flush().unwrap();
    assert_eq!(prepare(&parent, &known), PrepareStep::UnknownRule(SETS));

    known.insert(SETS, Rule::Lww);
    assert_eq!(prepare(&parent, &known), PrepareStep::Prepared);

    build(&parent, &seal(&parent));
}

#[test]
fn the_caller_sees_that_a_copy_is_abandoned_for_another_rule() {
    let (_dir, store, parent) = filled();
    (0..16).for_each(|member| _ = run_write(&parent, insert(0, member)));
    store.flush().unwrap();
    prepare(&parent, &Rules::from([(LWW, Rule::Lww), (SETS, Rule::Lww)]));

    assert_eq!(step(&parent, &rules()), PrepareStep::Copied { bytes: 0 });

    assert_eq!(parent.preparation(), None);
    assert_eq!(prepare(&parent, &rules()), PrepareStep::Prepared);
    build(&parent, &seal(&parent));
}

#[test]
fn a_child_that_gets_a_snapshot_is_left_alone_and_its_sibling_is_built() {
    let ((_source_dir, _source_store, source), (_dir, store, parent)) = (filled(), filled());
    let [ahead, _] = build(&source, &seal(&source));
    run(&ahead, &[erase_deleted(LWW, LOCAL)]);
    prepare(&parent, &rules());

    let received = copy_of(&ahead, &store);
    let sealed = seal(&parent);
    assert_eq!(parent.build_children(&CHILDREN, None).unwrap(), CHILDREN[1..]);
    store.shard(CHILDREN[0]).unwrap().install(received).unwrap();
    assert_eq!(parent.build_children(&CHILDREN, None).unwrap(), CHILDREN);

    assert_eq!(store.dropped_shards(), [CHILDREN[0]].into());
    assert_eq!(
        CHILDREN.map(|id| dump(&store.shard(id).unwrap())),
        [dump(&ahead), sealed.child(CHILDREN[1])]
    );
}

#[test]
fn only_a_complete_copy_outlasts_the_user_data_of_the_catalogs_shard() {
    for is_complete in [true, false] {
        let (_dir, _store, parent) = filled();
        let _ = if is_complete { prepare(&parent, &rules()) } else { step(&parent, &rules()) };
        let sealed = seal(&parent);

        replace(&parent);

        let mut expected = sealed.clone();
        expected.drop_user_data();
        assert_eq!(MemoryState { roster: Roster::default(), ..dump(&parent) }, expected);
        assert_eq!(parent.can_build_children(), is_complete);
        if is_complete {
            build(&parent, &sealed);
        } else {
            assert_eq!(parent.build_children(&CHILDREN, None).unwrap(), []);
            assert_abandoned(&parent);
        }
    }
}

#[test]
fn snapshots_carry_the_seal_and_the_deletion_of_the_user_data() {
    let ((_source_dir, _source_store, source), (_dir, store, parent)) = (filled(), new_parent());
    let sealed = seal(&source);
    run_write(&source, in_catalog("after"));
    parent.install(copy_of(&source, &store)).unwrap();
    assert_eq!(
        (parent.sealed_at(), &*parent.watch_sealed().borrow()),
        (source.sealed_at(), &sealed.sealed)
    );
    build(&parent, &sealed);

    replace(&source);
    parent.install(copy_of(&source, &store)).unwrap();

    assert!(parent.has_deleted_user_data());
    assert_eq!(store.dropped_shards(), [PARENT].into());
    assert_eq!(open_parent(crashed(&store).path()).0.dropped_shards(), [PARENT].into());
}

#[test]
fn a_purge_frees_the_space_of_the_parent_and_of_abandoned_copies() {
    let (_dir, store, parent) = filled();
    run(&parent, &[Command::Trim(Trim { namespace: LWW, upto: parent.frontier(LWW) })]);
    finish_purge(&mut store.purge(&[], [PARENT].into()).unwrap());
    let before = store.file_bytes();
    prepare(&parent, &rules());
    store.flush().unwrap();
    parent.abandon_preparation().unwrap();
    let sealed = seal(&parent);
    build(&parent, &sealed);
    replace(&parent);
    assert!(before * 3 / 2 < store.file_bytes());

    purge_drops(&store);

    assert!(store.file_bytes() < before * 11 / 10, "{} after {before}", store.file_bytes());
    build(&parent, &sealed);
}

#[test]
fn only_a_sealed_shard_copies_into_the_reserve() {
    let (dir, ..) = filled();
    let config = StoreConfig { reserve_bytes: u64::MAX, ..StoreConfig::default() };
    let parent = Store::open(dir.path(), config).unwrap().shard(PARENT).unwrap();

    let refused = parent.prepare_step(tree(), &rules(), u64::MAX);

    assert!(matches!(refused, Err(StorageError::InsufficientSpace { .. })), "{refused:?}");
    build(&parent, &seal(&parent));
}

#[test]
fn scrubbing_finds_a_record_that_the_parent_had_lost_in_its_children() {
    for keys in [&["lost"][..], &["lost", "kept"]] {
        let (_dir, store, parent) = new_parent();
        run_write(&parent, write(1, keys.iter().map(|&key| put(key, "v")).collect()));
        overwrite(&parent, Keys::new(PARENT).record(LWW, b"lost"), None);
        run(&parent, &[seal_of(PARENT, rules())]);

        parent.build_children(&CHILDREN, None).unwrap();

        for child in CHILDREN.map(|id| store.shard(id).unwrap()) {
            assert_eq!(child.scrub(LWW).unwrap().differing, [leaf_of(b"lost")]);
        }
    }
}

#[test]
fn a_flush_before_the_seal_waits_while_level_0_is_full() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), StoreConfig { memtable_bytes: 64 << 20, ..small_config() })
        .unwrap();
    let (parent, db) = (store.shard(PARENT).unwrap(), &store.engine.db);
    db.set_options(&[("disable_auto_compactions", "true")]).unwrap();
    let is_durable = || store.durable_position(PARENT).unwrap() == parent.applied();
    let write_mebibytes = |count| {
        (0..count)
            .for_each(|_| drop(run_write(&parent, write(1, vec![put("key", vec![0; 1 << 20])]))));
        parent.inner.pairs.write_back().unwrap();
    };
    run_write(&parent, write(1, vec![put("key", "small")]));
    assert!(store.has_little_to_flush() && parent.flush_ahead().unwrap() && !is_durable());

    write_mebibytes(1);
    assert!(!store.has_little_to_flush());
    assert!(parent.flush_ahead().unwrap() && is_durable() && store.has_little_to_flush());

    for _ in 0..FLUSH_LEVEL_0_FILES_MAX {
        run_write(&parent, write(1, vec![put("key", "small")]));
        store.flush().unwrap();
    }
    write_mebibytes(9);
    assert!(!parent.flush_ahead().unwrap() && !is_durable());
}

/// At level 3, it is in the first portion, so the children get it as a blob, as the estimate of sizes assumes.
fn write_large(parent: &ShardStore, bytes: usize) {
    let large = write(1, vec![put("large", incompressible(1, bytes))]);
    run_write_at(parent, level::THIRD, large);
}

#[test]
fn compactions_pause_for_the_seal_of_a_large_shard_unless_they_are_behind() {
    let large = usize::try_from(PAUSE_BYTES_MIN).unwrap() + (1 << 20);
    for (bytes, files) in [(large, 0), (1, 0), (large, PAUSE_LEVEL_0_FILES_MAX)] {
        let (_dir, store, parent) = new_parent();
        write_large(&parent, bytes);
        store.flush().unwrap();
        prepare(&parent, &rules());
        store.engine.db.set_options(&[("disable_auto_compactions", "true")]).unwrap();
        store.compact(None, &[0], &[0xff; 4]).unwrap();
        for _ in 0..files {
            run_write(&parent, write(1, vec![put("key", "small")]));
            store.flush().unwrap();
        }
        assert_eq!(store.engine.pause.end(), None);

        parent.flush_ahead().unwrap();
        let before_seal = store.engine.pause.end();
        build(&parent, &seal(&parent));

        let pauses = (bytes, files) == (large, 0);
        assert_eq!(before_seal.is_some(), pauses, "{bytes} bytes, {files} files");
        assert_eq!(before_seal < store.engine.pause.end(), pauses, "{bytes} bytes, {files} files");
    }
}

#[test]
fn compactions_run_between_the_pauses_for_a_delayed_seal() {
    let (_dir, store, parent) = new_parent();
    let large = usize::try_from(PAUSE_BYTES_MIN).unwrap() + (1 << 20);
    write_large(&parent, large);
    store.flush().unwrap();
    prepare(&parent, &rules());
    store.compact(None, &[0], &[0xff; 4]).unwrap();
    let is_renewed = |end| {
        store.engine.pause.end_at(end);
        parent.flush_ahead().unwrap();
        store.engine.pause.end() != Some(end)
    };

    let ended = Instant::now();
    assert!(!is_renewed(ended) || PAUSE_DISTANCE <= ended.elapsed());
    assert!(is_renewed(ended.checked_sub(PAUSE_DISTANCE).unwrap()));
}

#[test]
fn a_copy_needs_room_for_two_change_logs() {
    let dir = tempfile::tempdir().unwrap();
    let config = StoreConfig { reserve_bytes: u64::MAX, ..StoreConfig::default() };
    let parent = Store::open(dir.path(), config).unwrap().shard(PARENT).unwrap();
    for number in 0..100 {
        run_write(&parent, write(1, vec![put("key", incompressible(number, 2000))]));
        parent.inner.pairs.write_back().unwrap();
    }
    parent.store().flush().unwrap();

    let refused = parent.prepare_step(tree(), &rules(), u64::MAX);

    let Err(StorageError::InsufficientSpace { needed_bytes, .. }) = refused else {
        panic!("{refused:?}");
    };
    assert!(parent.inner.engine.disk_bytes(PARENT) < needed_bytes);
    parent.measure_disk_bytes();
    assert!(parent.disk_bytes() * 3 / 2 < parent.split_bytes());
}

#[test]
fn the_catalogs_shard_removes_the_files_of_its_user_data_unless_a_snapshot_reads_them() {
    for is_read in [false, true] {
        let ((_dir, store, parent), (_other_dir, other_store, other)) =
            (new_parent(), new_parent());
        store.engine.db.set_options(&[("target_file_size_base", "20000")]).unwrap();
        let puts = (0..200).map(|it| put(&format!("key-{it:03}"), incompressible(it, 1000)));
        run_write(&parent, write(1, puts.collect()));
        trim_all(&parent);
        run_write(&parent, in_catalog("kept"));
        let sealed = seal(&parent);
        store.flush().unwrap();
        store.compact(None, &[0], &[0xff; 4]).unwrap();
        let export = is_read.then(|| parent.export().unwrap());
        let records = Keys::new(PARENT).range(Kind::Record, LWW, b"", None);
        let files = lower_files_in(&store, &records);

        replace(&parent);

        assert!(
            5 < files.len() && (is_read || files.is_disjoint(&lower_files_in(&store, &records)))
        );
        assert_eq!(store.holds_files(), !is_read);
        let mut expected = sealed.clone();
        expected.drop_user_data();
        let copy = crashed(&store);
        for parent in [&parent, &open_parent(copy.path()).1] {
            assert_eq!(MemoryState { roster: Roster::default(), ..dump(parent) }, expected);
        }
        if let Some(export) = export {
            other.install(receive(export, PARENT, &other_store)).unwrap();
            assert_eq!(dump(&other), sealed);
        }
    }
}
