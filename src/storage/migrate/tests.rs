//! Cases of format 5 that the data in `tests/releases` does not have.

use tombolo_core::{
    Actor, Change, Command, Content, Dot, Members, Rule,
    codec::Writer,
    command::{StartOver, Write},
    level,
};

use super::*;
use crate::{ApplyEntry, ApplyPayload, ShardStore, damage, testing::*};

/// A log entry of format 5.
fn old_entry(index: u64, commands: Vec<Bytes>) -> ApplyEntry {
    let mut writer = Writer::default();
    writer.u8(2);
    commands.encode(&mut writer);
    ApplyEntry { position: position(index), payload: ApplyPayload::Commands(writer.finish()) }
}

const REPAIRED: Dot = Dot { actor: REMOTE, seq: 7 };

/// The command of a repair that merges the write [`REPAIRED`] into the key `repaired`.
fn old_merge() -> Bytes {
    let frontier: VersionVector = [(REPAIRED.actor, REPAIRED.seq)].into_iter().collect();
    let content = Content::value("theirs");
    let mut diff = Writer::default();
    diff.u8(1);
    diff.bytes(b"repaired");
    frontier.encode(&mut diff);
    diff.raw(&[1, 1]);
    Sibling {
        epoch: tombolo_core::policy::Epoch::ZERO,
        dot: REPAIRED,
        time: time(1),
        request: None,
        content,
    }
    .encode(&mut diff);

    let mut command = Writer::default();
    command.u8(6);
    ((LWW, Rule::Lww), ((LOCAL, REMOTE), (time(2), false))).encode(&mut command);
    (frontier, VersionVector::new()).encode(&mut command);
    vec![diff.finish()].encode(&mut command);
    command.count(0);
    command.finish()
}

fn own_changes(shard: &ShardStore) -> Vec<Change> {
    shard.changes(LWW, LOCAL, 1, usize::MAX).unwrap().into_iter().map(|it| it.decoded).collect()
}

fn encoded(write: Write) -> Bytes {
    Command::Write(write).to_bytes()
}

#[test]
fn a_new_write_depends_on_the_record_of_an_unfinished_repair_that_it_replaces() {
    let (_dir, _store, shard) = fresh();
    let old_write = encoded(write(3, vec![put("old", "1")]));
    shard.apply(&[old_entry(1, vec![old_merge(), old_write])]).unwrap();
    run_write(&shard, write(4, vec![put("other", "1")]));
    run_write(&shard, write(5, vec![put("repaired", "mine")]));

    let changes = own_changes(&shard);
    let depends: Vec<bool> = changes.iter().map(|it| it.depends_on.covers(REPAIRED)).collect();
    assert_eq!(depends, [false, false, true]);
    assert_eq!(changes[0].branch, format5::BRANCH);
    assert_eq!((changes[1].branch.since, changes[1].branch.follows), (2, format5::BRANCH.id));
}

#[test]
fn starting_over_in_format_5_keeps_only_own_writes_for_review() {
    let (_dir, store, shard) = fresh();
    let local = Actor { incarnation: LOCAL.incarnation + 1, ..LOCAL };
    let start = StartOver { local, known: BTreeMap::new(), members: Members::new() };
    let before = vec![old_merge(), encoded(write(3, vec![put("own", "1")]))];
    let start = vec![Command::StartOver(start).to_bytes()];
    shard.apply(&[old_entry(1, before), old_entry(2, start)]).unwrap();

    let review = shard.values_for_review(LWW, 10).unwrap();
    assert_eq!(review.iter().map(|(key, _)| key).collect::<Vec<_>>(), ["own"]);
    assert_eq!(store.copies().unwrap().len(), 1);
}

#[test]
fn a_truncated_command_of_format_5_is_an_error_and_changes_nothing() {
    let (_dir, _store, shard) = fresh();
    let merge = old_merge();
    for length in 0..merge.len() {
        let commands = vec![encoded(write(3, vec![put("own", "1")])), merge.slice(..length)];
        assert!(shard.apply(&[old_entry(1, commands)]).is_err());
    }
    assert_eq!(shard.applied(), None);
}

/// A closed store with one write, and with 5 as its version.
fn store_of_format_5() -> tempfile::TempDir {
    let (dir, store, shard) = fresh();
    let commands = [Command::Write(write(1, vec![put("a", "1")]))];
    shard.apply(&[entry_at(level::FIRST, 1, &commands)]).unwrap();
    store.flush().unwrap();
    let mut batch = WriteBatch::default();
    batch.delete(Keys::new(shard.id()).meta(Meta::Branches(LWW)));
    write_with_version(&store.engine.db, batch, FORMAT_5).unwrap();
    dir
}

#[test]
fn an_upgrade_drops_partly_received_snapshots() {
    let dir = store_of_format_5();
    fs::create_dir_all(dir.path().join("snapshot-in/3/old")).unwrap();
    assert!(has_format_5(dir.path()));
    let (store, shard) = open(dir.path());
    assert!(!dir.path().join("snapshot-in").exists());
    assert_eq!(version(&store.engine.db, dir.path()).unwrap(), Some(NEWEST));
    assert_eq!(shard.branches(LWW).of(LOCAL), [format5::BRANCH]);
}

#[test]
fn nothing_is_salvaged_from_a_damaged_store_of_format_5() {
    let dir = store_of_format_5();
    damage::mark_damaged(&Files::default(), &dir.path().join("db"), "a test");
    let (store, shard) = open(dir.path());
    assert!(store.salvage(shard.id(), 0).unwrap().is_none());
    assert!(dir.path().join("damaged-1/CURRENT").exists());
}

fn requested(level: u32, index: u64) -> ApplyEntry {
    let large = put(&index.to_string(), incompressible(1, 5000));
    let write = write(index, vec![put("a", "1"), large]);
    let request = Some(tombolo_core::RequestId { client: 1, number: index });
    let small = Write { request, operations: vec![put("b", "1")], ..write.clone() };
    entry_at(level, index, &[Command::Write(write), Command::Write(small)])
}

#[test]
fn a_store_of_a_later_format_gets_the_newest_version_before_any_write() {
    for format in OLDEST_READABLE..NEWEST {
        let (dir, store, shard) = fresh();
        write_with_version(&store.engine.db, WriteBatch::default(), format).unwrap();
        drop((store, shard));
        let copy = crashed(&open(dir.path()).0);
        let options = db_options(StoreConfig::default(), &Files::default());
        let db = DB::open_for_read_only(&options, copy.path().join("db"), false);
        assert_eq!(version(&db.unwrap(), copy.path()).unwrap(), Some(NEWEST));
    }
}

#[test]
fn a_shard_is_packed_from_its_first_entry_of_level_2_on() {
    let (_dir, store, shard) = fresh();
    shard.apply(&[requested(level::FIRST, 1), requested(level::FIRST + 1, 2)]).unwrap();
    store.flush().unwrap();
    assert_eq!([Kind::Change, Kind::Dedup].map(|kind| count_pairs(&shard, kind)), [4, 2]);

    shard.apply(&[requested(level::PACKED, 3)]).unwrap();
    let copy = crashed(&store);
    let (_before, lost) = open(copy.path());
    assert_eq!(lost.applied(), Some(position(2)));
    lost.apply(&[requested(level::PACKED, 3)]).unwrap();
    assert_eq!(dump(&lost), dump(&shard));

    store.flush().unwrap();
    let copy = crashed(&store);
    let (_after, kept) = open(copy.path());
    kept.apply(&[requested(level::FIRST, 4)]).unwrap();
    assert_eq!([Kind::Dedup, Kind::DedupBlock].map(|kind| count_pairs(&kept, kind)), [2, 1]);
}

#[test]
fn snapshots_are_installed_before_and_after_their_shard_is_packed() {
    let ((_from, _source, shard), (_to, store, replica)) = (fresh(), fresh());
    for (index, level) in [(1, level::FIRST), (2, level::PACKED)] {
        shard.apply(&[requested(level, index)]).unwrap();
        let mut export = shard.export().unwrap();
        let mut install = store.begin_install(SHARD, "id").unwrap();
        while let Some(chunk) = export.chunk(install.next_chunk()).unwrap() {
            install.write(chunk.number, &chunk.data, chunk.crc).unwrap();
        }
        replica.install(install.finish(export.totals().unwrap()).unwrap()).unwrap();
        assert_eq!(replica.applied(), shard.applied());
        assert_caches_match(&replica, &dump(&shard));
        // Fills the record cache with what the next snapshot replaces.
        run_write_at(&replica, level::FIRST, write(99, vec![put("a", "other")]));
        store.flush().unwrap();
    }
}
