//! Portions that reach the children as table files.

use std::sync::mpsc;

use super::*;

/// A parent with small values, all in RocksDB's last level.
fn with_small_values() -> (TempDir, Store, ShardStore) {
    let (dir, store, parent) = new_parent();
    run_write(&parent, write(1, (0..60).map(|it| put(&format!("key-{it:02}"), "v")).collect()));
    store.flush().unwrap();
    store.compact(None, &[0], &[0xff; 4]).unwrap();
    (dir, store, parent)
}

fn temporary_files(store: &Store) -> usize {
    let names = std::fs::read_dir(store.engine.db.path()).unwrap();
    names.filter(|it| it.as_ref().unwrap().path().extension() == Some("tmp".as_ref())).count()
}

fn read_tables(parent: &ShardStore) -> Portion {
    (0..3).for_each(|_| _ = step(parent, &rules()));
    let portion = parent.read_portion(u64::MAX).unwrap().unwrap();
    assert!(0 < temporary_files(&parent.store()));
    portion
}

#[test]
fn tables_enter_the_last_level_also_between_compactions_and_trims() {
    let (_dir, store, parent) = with_small_values();
    let files = || store.engine.db.live_files().unwrap();
    (0..2).for_each(|_| _ = step(&parent, &rules()));
    let mut added = 0;

    for wall in 2..100 {
        run_write(&parent, write(wall, vec![put("key-00", "new")]));
        store.flush().unwrap();
        store.compact(None, &[0], &[0xff; 4]).unwrap();
        run(&parent, &[Command::Trim(Trim { namespace: LWW, upto: parent.frontier(LWW) })]);
        let known = BTreeSet::from_iter(files().into_iter().map(|it| it.name));
        let step = step(&parent, &rules());
        for file in files().into_iter().filter(|it| !known.contains(&it.name)) {
            assert_eq!(file.level, 6, "{file:?}");
            added += 1;
        }
        if step == PrepareStep::Prepared {
            break;
        }
    }

    assert!(20 < added, "{added}");
    assert_eq!(temporary_files(&store), 0);
    build(&parent, &seal(&parent));
}

#[test]
fn a_portion_that_ends_early_leaves_the_rest_to_the_next_one() {
    let (_dir, _store, parent) = with_small_values();
    (0..3).for_each(|_| _ = step(&parent, &rules()));
    let pairs = &parent.inner.pairs;
    let read = |is_interrupted| {
        let plan = pairs.lock_mirror().as_mut().unwrap().begin_portion(u64::MAX).unwrap();
        let throttle = &mut CopyThrottle::new(&parent.inner.engine);
        Portion::read(&parent.inner, plan, throttle, || is_interrupted).unwrap()
    };
    let whole = read(false).routes.len();

    let mut portion = read(true);

    assert!(portion.tables.is_some() && (1..whole).contains(&portion.routes.len()));
    pairs.lock_mirror().as_mut().unwrap().add_portion(pairs, &mut portion).unwrap();
    drop(portion);
    build(&parent, &seal(&parent));
}

#[test]
fn large_values_of_the_children_are_blobs() {
    let (_dir, store, parent) = new_parent();
    let puts = (0..30).map(|it| put(&format!("key-{it:02}"), incompressible(it, 20_000)));
    run_write(&parent, write(1, puts.collect()));
    run(&parent, &[Command::Trim(Trim { namespace: LWW, upto: parent.frontier(LWW) })]);
    store.flush().unwrap();
    let before = store.blob_usage().bytes;

    build(&parent, &seal(&parent));

    assert!(before + 20 * 20_000 < store.blob_usage().bytes);
}

#[test]
fn a_crash_leaves_neither_tables_nor_temporary_files_of_a_copy() {
    let (_dir, store, parent) = with_small_values();
    let _portion = read_tables(&parent);

    let copy = crashed(&store);

    let (store, parent) = open_parent(copy.path());
    assert_eq!((temporary_files(&store), store.dropped_shards()), (0, CHILDREN.into()));
    assert_eq!(CHILDREN.map(|id| all_pairs(&store.shard(id).unwrap()).len()), [0, 0]);
    build(&parent, &seal(&parent));
}

#[test]
fn a_purge_waits_for_a_portion_that_was_read_before_the_erasure() {
    let (_dir, store, parent) = with_small_values();
    let (portion, step) = (read_tables(&parent), store.engine.portions.read());
    run(&parent, &[erase_deleted(LWW, LOCAL)]);
    let (begun_tx, begun) = mpsc::channel();

    thread::scope(|scope| {
        scope.spawn(|| begun_tx.send(store.purge(&[(LWW, PARENT)], CHILDREN.into()).is_ok()));
        // The purge has asked for the lock when further steps are refused.
        let is_waiting = |_| {
            thread::sleep(Duration::from_millis(1));
            store.engine.portions.try_read().is_none()
        };
        assert!((0..60_000).any(is_waiting) && begun.try_recv().is_err());
        // As if deleting the files had failed.
        std::mem::forget(portion.tables);
        drop(step);
    });

    assert_eq!((begun.recv(), temporary_files(&store)), (Ok(true), 0));
}
