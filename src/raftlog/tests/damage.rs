//! What damage to synced data leaves of a log: holes, and claims.

use std::{collections::BTreeMap, fs, path::Path};

use tempfile::TempDir;
use tombolo_raftlog::{Entry, Group, Hole, LogId, RaftLog, Vote};

use crate::common::*;

in_both_modes! {
    no_flipped_bit_loses_an_entry_or_a_vote_silently,
    no_lost_sector_leaves_a_wrong_entry,
    a_flipped_bit_in_a_sealed_segment_is_healed,
    any_flipped_bit_in_a_marked_last_batch_keeps_the_entry_or_its_claim,
    holes_outlast_their_segment_until_they_are_filled,
    a_flipped_bit_takes_only_its_own_entry,
    a_claim_is_stored_and_falls_no_lower_than_the_watermark,
}

fn vote(group: &Group, term: u64) {
    let (done, wait) = done();
    group.save_vote(Vote { term, node: 7, committed: true }, done).unwrap();
    assert!(wait.recv().unwrap());
}

/// A log with every kind of record, whose watermark is as old as it can be. Also returns an intact copy.
fn history(mode: Mode) -> (TempDir, TempDir) {
    let dir = mode.dir();
    let log = open(dir.path());
    let (one, two, three) = (log.group(1), log.group(2), log.group(3));
    [&one, &two, &three].into_iter().for_each(|group| vote(group, 1));
    append(&one, entries(1, 0..4, 9));
    append(&two, entries(1, 0..3, 9));
    append(&three, entries(1, 0..1, 9));
    one.save_committed(Some(id(1, 1)));
    two.purge(id(1, 0)).unwrap();
    vote(&one, 2);
    let mark = watermark(dir.path());
    one.truncate_after(Some(id(1, 2))).unwrap();
    append(&one, entries(2, 3..4, 9));
    // The truncation has lowered the mark.
    assert_ne!(mark, watermark(dir.path()));
    let mark = watermark(dir.path());
    append(&one, entries(2, 4..5, 9));
    three.purge(id(1, 20)).unwrap();
    append(&two, entries(1, 3..5, 9));
    append(&one, entries(2, 5..7, 9));
    (image(dir.path(), Some(&mark)), image(dir.path(), None))
}

fn fill_from(group: &Group, peer: &Group) {
    for _ in 0..1000 {
        let Some(hole) = group.hole_from(0) else { return };
        let entries = peer.read_for(&hole, 3000).unwrap();
        if entries.is_empty() {
            group.purge(peer.state().purged.expect("it has the entries")).unwrap();
        } else {
            let (done, wait) = done();
            group.fill(entries, done).unwrap();
            assert!(wait.recv().unwrap());
        }
    }
    panic!("the holes stay");
}

/// After a restart and with the peer's help, each group has the peer's log, or claims all that it lacks.
fn check_against(peer: &RaftLog, dir: &Path, case: &str) {
    let opened = try_open(dir, config()).unwrap_or_else(|error| panic!("{case}: {error}"));
    drop(opened);
    let log = open(dir);
    let mut found = BTreeMap::new();
    for number in peer.groups() {
        let (group, peer) = (log.group(number), peer.group(number));
        fill_from(&group, &peer);
        let (state, expected) = (group.state(), peer.state());
        assert_eq!(state.vote, expected.vote, "{case}");
        assert!(state.last == expected.last || expected.last <= group.claim(), "{case}: {state:?}");
        // Before the end, a log may only have an entry that a later leader can replace.
        let is_same = |it: &Entry| peer.log_id(it.id.index).is_none_or(|id| id == it.id);
        let entries = all(&group);
        let wrong = entries.iter().skip_while(|it| is_same(it));
        assert!(
            wrong.clone().all(|it| !is_same(it) && group.claim().is_some()),
            "{case}: {entries:?}"
        );
        found.insert(number, entries);
    }
    log.close();
    let log = open(dir);
    for (number, entries) in found {
        assert_eq!(all(&log.group(number)), entries, "{case}");
    }
}

fn no_flipped_bit_loses_an_entry_or_a_vote_silently(mode: Mode) {
    let (dir, intact) = history(mode);
    let (peer, bytes) = (open(intact.path()), fs::read(segment(dir.path(), 1)).unwrap());
    let end = batches(&bytes).last().map(|(offset, len)| offset + len).unwrap();
    for at in mode.share(0..mode.segment_header()).chain(mode.share(DATA_START..end)).step_by(5) {
        let (copy, mut bad) = (image(dir.path(), None), bytes.clone());
        bad[at] ^= 1 << (at % 8);
        fs::write(segment(copy.path(), 1), bad).unwrap();
        check_against(&peer, copy.path(), &format!("byte {at}"));
    }
}

/// It can take a truncation together with the entry that has replaced the truncated one.
fn no_lost_sector_leaves_a_wrong_entry(mode: Mode) {
    let (dir, intact) = history(mode);
    let (peer, bytes) = (open(intact.path()), fs::read(segment(dir.path(), 1)).unwrap());
    let last = batches(&bytes).last().unwrap().0;
    for at in mode.share(DATA_START..last - 300).step_by(11) {
        let (copy, mut bad) = (image(dir.path(), None), bytes.clone());
        bad[at..at + 300].fill(0);
        fs::write(segment(copy.path(), 1), bad).unwrap();
        check_against(&peer, copy.path(), &format!("from byte {at}"));
    }
}

fn a_flipped_bit_in_a_sealed_segment_is_healed(mode: Mode) {
    let dir = mode.dir();
    let peer = open(dir.path());
    append(&peer.group(1), entries(1, 0..150, 1000));
    assert!(segments(dir.path()).len() >= 3);
    for seq in [1, 2] {
        let good = fs::read(segment(dir.path(), seq)).unwrap();
        let end = batches(&good).last().map(|(offset, len)| offset + len).unwrap();
        for at in mode.share(DATA_START..end - 8).step_by(997) {
            let (copy, mut bad) = (image(dir.path(), None), good.clone());
            bad[at] ^= 4;
            fs::write(segment(copy.path(), seq), bad).unwrap();
            let (log, recovery) = try_open(copy.path(), config()).unwrap();
            assert_eq!(recovery.damaged_places, 1, "segment {seq}, byte {at}");
            fill_from(&log.group(1), &peer.group(1));
            assert_eq!(all(&log.group(1)), entries(1, 0..150, 1000), "segment {seq}, byte {at}");
        }
    }
}

fn any_flipped_bit_in_a_marked_last_batch_keeps_the_entry_or_its_claim(mode: Mode) {
    let dir = mode.dir();
    let log = open(dir.path());
    append(&log.group(3), entries(1, 0..2, 10));
    append(&log.group(3), entries(1, 2..4, 10));
    log.close();
    let good = fs::read(segment(dir.path(), 1)).unwrap();
    let (offset, len) = *batches(&good).last().unwrap();
    for at in mode.share(offset..offset + len - 8) {
        let (copy, mut bad) = (image(dir.path(), None), good.clone());
        bad[at] ^= 1;
        fs::write(segment(copy.path(), 1), bad).unwrap();
        let group = open(copy.path()).group(3);
        group.lower_claim(None);
        assert_eq!(group.claim().or(group.state().last), Some(id(1, 3)), "byte {at}");
    }
}

fn holes_outlast_their_segment_until_they_are_filled(mode: Mode) {
    let dir = mode.dir();
    let peer = open(dir.path());
    append(&peer.group(1), entries(1, 0..10, 100));
    append(&peer.group(2), entries(1, 0..200, 1000));
    let count = segments(dir.path()).len();
    assert!(count >= 4);
    for (position, is_missing) in (0..count - 1).flat_map(|it| [(it, false), (it, true)]) {
        let copy = image(dir.path(), None);
        let path = segments(copy.path())[position].clone();
        let bytes = fs::read(&path).unwrap();
        if is_missing { fs::remove_file(&path) } else { fs::write(&path, &bytes[..30_000]) }
            .unwrap();

        let (log, recovery) = try_open(copy.path(), config()).unwrap();
        let hole = log.group(2).hole_from(0);
        assert!(hole.is_some() && recovery.damaged_places > 0);
        let erasure = log.group(2).erase_purged().unwrap();
        wait_until(|| erasure.finish().unwrap());
        log.close();
        assert_eq!(open(copy.path()).group(2).hole_from(0), hole);
        check_against(&peer, copy.path(), &path.display().to_string());
        assert_eq!(all(&open(copy.path()).group(2)), entries(1, 0..200, 1000));
    }
}

fn a_claim_is_stored_and_falls_no_lower_than_the_watermark(mode: Mode) {
    for is_marked in [false, true] {
        let dir = mode.dir();
        let log = open(dir.path());
        append(&log.group(1), entries(1, 0..2, 10));
        vote(&log.group(2), 1);
        let old_mark = watermark(dir.path());
        append(&log.group(1), entries(1, 2..6, 10));
        log.close();
        let copy = image(dir.path(), Some(&old_mark[..]).filter(|_| !is_marked));
        let mut bytes = fs::read(segment(copy.path(), 1)).unwrap();
        let (offset, len) = *batches(&bytes).last().unwrap();
        bytes[offset + len - 2 * (mode.entry_overhead() + 10) - 20] ^= 1;
        fs::write(segment(copy.path(), 1), bytes).unwrap();

        assert!(try_open(copy.path(), config()).unwrap().1.torn_tail_bytes > 0);
        let (log, recovery) = try_open(copy.path(), config()).unwrap();
        let group = log.group(1);
        assert_eq!((recovery.torn_tail_bytes, group.state().last), (0, Some(id(1, 2))));
        assert_eq!((group.claim(), log.group(2).claim()), (Some(id(1, 5)), None));
        group.lower_claim(Some(id(1, 3)));
        assert_eq!(group.claim(), Some(id(1, if is_marked { 5 } else { 3 })));
        append(&group, entries(1, 3..4, 10));
        assert_eq!(group.claim().is_some(), is_marked);
        append(&group, entries(2, 4..5, 10));
        assert_eq!(group.claim(), None);
    }
}

/// Also next to a change of the leader, and in the last batch.
fn a_flipped_bit_takes_only_its_own_entry(mode: Mode) {
    for is_last in [false, true] {
        let dir = mode.dir();
        let log = open(dir.path());
        (1..=2).for_each(|group| append(&log.group(group), entries(1, 0..2, 10)));
        let pause = Pause::after_next_sync(&log);
        pause.wait();
        let mark = watermark(dir.path());
        log.group(1).append(entries(2, 2..4, 10), ignore()).unwrap();
        log.group(2).append(entries(2, 2..3, 10), ignore()).unwrap();
        drop(pause);
        wait_until(|| log.group(2).durable() == Some(id(2, 2)));
        sync(&log);
        let copy = image(dir.path(), Some(&mark));
        let mut bytes = fs::read(segment(copy.path(), 1)).unwrap();
        let (offset, len) = batches(&bytes)[3];
        bytes[offset + 2 * FRAME_HEADER + 64 + 5] ^= 1;
        if is_last {
            bytes[offset + len..].fill(0);
        }
        fs::write(segment(copy.path(), 1), bytes).unwrap();

        for _ in 0..2 {
            let log = open(copy.path());
            assert_eq!(log.group(1).read(0..4, 1000).unwrap(), entries(1, 0..2, 10));
            assert_eq!(all(&log.group(2)), [entries(1, 0..2, 10), entries(2, 2..3, 10)].concat());
            assert_eq!(log.group(2).claim(), None);
        }
    }
}

#[test]
fn a_log_supplies_only_entries_that_the_witness_proves() {
    let dir = Mode::Plain.dir();
    let group = open(dir.path()).group(1);
    append(&group, [entries(1, 0..4, 10), entries(3, 4..6, 10)].concat());
    let read = |indexes, witness: LogId| group.read_for(&Hole { indexes, witness }, 1000).unwrap();
    assert_eq!(read(2..4, id(3, 4)), entries(1, 2..4, 10));
    assert_eq!(read(2..5, id(1, 4)), entries(1, 2..4, 10));
    assert_eq!(read(5..6, id(3, 6)), entries(3, 5..6, 10));
    assert_eq!(read(2..4, id(2, 4)), []);
    assert_eq!(read(2..9, id(3, 9)), []);
}
