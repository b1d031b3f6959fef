//! The content of copies, also after crashes.

use std::collections::{BTreeMap, BTreeSet};

use tombolo_core::{Command, HybridTime, Members, command::StartOver};

use super::*;
use crate::{ScanRange, testing::*};

const OTHER: ShardId = ShardId(9);

fn start_over() -> Command {
    let local = Actor { incarnation: LOCAL.incarnation + 1, ..LOCAL };
    let (known, members) = (BTreeMap::new(), Members::new());
    Command::StartOver(StartOver { local, known, members })
}

fn put_one(key: &str) -> Command {
    Command::Write(write(1, vec![put(key, "1")]))
}

/// Returns the keys in all shards of a closed store.
fn keys(dir: &Path) -> BTreeSet<String> {
    let reading = Store::open_read_only(dir).unwrap();
    let mut found = BTreeSet::new();
    for shard in reading.shards().unwrap() {
        let page = shard.scan(LWW, &ScanRange::default(), usize::MAX, usize::MAX).unwrap();
        for (key, record) in page.records {
            assert!(record.live_at(HybridTime::ZERO).next().is_some());
            found.insert(String::from_utf8(key.to_vec()).unwrap());
        }
    }
    found
}

fn only_copy(store: &Store) -> KeptCopy {
    let copies = store.copies().unwrap();
    assert_eq!(copies.len(), 1, "{copies:?}");
    copies[0].clone()
}

fn set(keys: &[&str]) -> BTreeSet<String> {
    keys.iter().map(|&key| key.to_owned()).collect()
}

#[test]
fn the_first_shard_that_starts_over_copies_all_shards_once() {
    let (_dir, store, shard) = fresh();
    let other = store.shard(OTHER).unwrap();
    run(&other, &[put_one("other")]);
    run(&shard, &[put_one("early")]);
    // In one run, to check that the copy includes the entries before.
    let run_of_three = [entry(2, &[put_one("late")]), entry(3, &[start_over()]), entry(4, &[])];
    assert!(shard.try_apply(&run_of_three).unwrap().is_none(), "creating a copy blocks");
    assert_eq!(shard.apply(&run_of_three).unwrap().len(), 3);
    assert_eq!(shard.applied(), Some(position(4)));
    assert!(shard.frontiers().is_empty());

    let copy = only_copy(&store);
    assert_eq!(
        (copy.incarnation, copy.dir.file_name().unwrap().to_str().unwrap()),
        (2, "before-incarnation-2")
    );
    let all = set(&["early", "late", "other"]);
    assert_eq!(keys(&copy.dir), all);

    // The first shard has durably started over; the crash reverts the other.
    store.flush().unwrap();
    run(&other, &[start_over()]);
    assert_eq!(only_copy(&store), copy);
    let crashed = crashed(&store);
    drop((store, shard, other));
    let (store, shard) = open(crashed.path());
    let other = store.shard(OTHER).unwrap();
    assert_eq!((shard.frontiers().len(), other.frontiers().len()), (0, 1));
    run(&other, &[start_over()]);
    assert!(other.frontiers().is_empty());
    assert_eq!(keys(&only_copy(&store).dir), all);
}

#[test]
fn replaying_the_log_does_not_recreate_a_removed_copy() {
    let (_dir, store, shard) = fresh();
    store.engine.db.set_options(&[("disable_auto_compactions", "true")]).unwrap();
    run(&shard, &[put_one("a")]);
    run(&shard, &[start_over()]);
    let copy = only_copy(&store);
    let linked = copy.reclaimable_bytes().unwrap();
    store.engine.db.compact_range(None::<&[u8]>, None::<&[u8]>);
    // Whichever thread of RocksDB uses a replaced file last deletes it, perhaps after the compaction has returned.
    let has_grown = |_| {
        std::thread::sleep(std::time::Duration::from_millis(1));
        linked < copy.reclaimable_bytes().unwrap()
    };
    assert!((0..60_000).any(has_grown), "the store has replaced its files");
    store.remove_copy(&copy).unwrap();
    let crashed = crashed(&store);
    drop((store, shard));

    let (store, shard) = open(crashed.path());
    shard.apply(&[entry(2, &[start_over()])]).unwrap();
    run(&shard, &[start_over()]);
    assert_eq!(store.copies().unwrap(), []);
}

#[test]
fn a_replica_that_arrives_later_creates_a_copy_only_for_a_later_incarnation() {
    let (dir, store, shard) = fresh();
    run(&shard, &[start_over()]);
    store.remove_copy(&only_copy(&store)).unwrap();
    drop((store, shard));

    let (store, _shard) = open(dir.path());
    let arriving = store.shard(OTHER).unwrap();
    run(&arriving, &[put_one("a")]);
    run(&arriving, &[start_over()]);
    assert_eq!(store.copies().unwrap(), []);

    let (local, known) = (Actor { incarnation: 3, ..LOCAL }, BTreeMap::new());
    run(&arriving, &[Command::StartOver(StartOver { local, known, members: Members::new() })]);
    assert_eq!(only_copy(&store).incarnation, 3);
}

#[test]
fn an_unfinished_copy_is_removed_when_the_store_opens() {
    let (dir, store, shard) = fresh();
    run(&shard, &[put_one("a")]);
    drop((store, shard));
    for name in [UNFINISHED, UNFINISHED_PART] {
        fs::create_dir(dir.path().join(name)).unwrap();
        fs::write(dir.path().join(name).join("CURRENT"), "half").unwrap();
    }
    let (store, _shard) = open(dir.path());
    assert_eq!(store.copies().unwrap(), []);
    assert!([UNFINISHED, UNFINISHED_PART].iter().all(|name| !dir.path().join(name).exists()));
}

#[test]
fn a_region_starts_over_even_if_no_copy_can_be_created() {
    let (dir, store, shard) = fresh();
    run(&shard, &[put_one("a")]);
    // An existing file blocks the copy.
    fs::write(dir.path().join(UNFINISHED), "").unwrap();
    run(&shard, &[start_over()]);
    assert!(shard.frontiers().is_empty());
    assert_eq!(store.copies().unwrap(), []);
}

#[test]
fn the_data_of_a_stopped_node_can_be_read() {
    let (dir, store, shard) = fresh();
    run(&shard, &[put_one("a")]);
    drop((store, shard));
    assert_eq!(keys(dir.path()), set(&["a"]));
    let empty_dir = tempfile::tempdir().unwrap();
    let error = Store::open_read_only(empty_dir.path()).map(drop).unwrap_err();
    assert!(matches!(error, StorageError::NoStore { .. }), "{error}");
    assert_eq!(fs::read_dir(empty_dir.path()).unwrap().count(), 0);
}
