//! Reads of the change log: order, limits, trimmed parts, sizes.

use super::*;
use crate::testing::*;
use tombolo_core::{
    Command, VersionVector,
    annex::{AnnexChange, ChangeAnnex},
    command::{EraseLogged, Trim},
    erasure::ErasureMarks,
};

fn trim(shard: &ShardStore, seq: u64) {
    let upto: VersionVector = [(LOCAL, seq)].into_iter().collect();
    run(shard, &[Command::Trim(Trim { namespace: LWW, upto })]);
}

fn first_seqs(changes: &[StoredChange]) -> Vec<u64> {
    changes.iter().map(|change| change.decoded.first_seq).collect()
}

#[test]
fn changes_are_returned_in_order_from_any_change_within_the_limit() {
    let (_dir, _store, shard) = fresh();
    run_write(&shard, write(1, vec![put("a", "1"), put("b", "1")]));
    run_write(&shard, write(2, vec![put("a", "2")]));
    run_write(&shard, write(3, vec![put("c", "3")]));

    let all = shard.changes(LWW, LOCAL, 1, usize::MAX).unwrap();
    assert_eq!(first_seqs(&all), [1, 3, 4]);
    assert_eq!(all[1].bytes, all[1].decoded.to_bytes());
    assert_eq!(first_seqs(&shard.changes(LWW, LOCAL, 3, usize::MAX).unwrap()), [3, 4]);
    assert_eq!(first_seqs(&shard.changes(LWW, LOCAL, 1, 1).unwrap()), [1]);
    assert_eq!(shard.changes(LWW, LOCAL, 5, usize::MAX).unwrap(), []);
    assert_eq!(shard.changes(LWW, REMOTE, 1, usize::MAX).unwrap(), []);
    assert_eq!(shard.oldest_change_time(LWW, LOCAL, 3).unwrap(), Some(time(2)));
    assert_eq!(shard.oldest_change_time(LWW, LOCAL, 5).unwrap(), None);
}

#[test]
fn reading_a_trimmed_part_is_an_error_even_after_a_restart() {
    let (dir, store, shard) = fresh();
    run_write(&shard, write(1, vec![put("a", "1")]));
    run_write(&shard, write(2, vec![put("a", "2"), put("b", "2")]));
    run_write(&shard, write(3, vec![put("c", "3")]));
    // In the middle of the second change, which is kept.
    trim(&shard, 2);
    drop((store, shard));

    let (_store, shard) = open(dir.path());
    assert_eq!(shard.trimmed(LWW).get(LOCAL), 1);
    let error = shard.changes(LWW, LOCAL, 1, usize::MAX).unwrap_err();
    assert!(matches!(error, StorageError::Trimmed { from_seq: 1, .. }), "{error}");
    assert_eq!(first_seqs(&shard.changes(LWW, LOCAL, 2, usize::MAX).unwrap()), [2, 4]);

    trim(&shard, 99);
    assert_eq!(shard.trimmed(LWW).get(LOCAL), 4);
    assert!(matches!(shard.changes(LWW, LOCAL, 4, 1), Err(StorageError::Trimmed { .. })));
    assert_eq!(shard.changes(LWW, LOCAL, 5, 1).unwrap(), []);
    run_write(&shard, write(5, vec![put("d", "5")]));
    assert_eq!(first_seqs(&shard.changes(LWW, LOCAL, 5, 1).unwrap()), [5]);
}

#[test]
fn the_log_size_is_correct_after_appends_trims_and_restarts() {
    let (dir, store, shard) = fresh();
    assert_eq!(shard.change_log_bytes(LWW).unwrap(), 0);
    let size_of = |shard: &ShardStore, from: u64| -> u64 {
        let changes = shard.changes(LWW, LOCAL, from, usize::MAX).unwrap();
        changes.iter().map(|change| (change.bytes.len() + HEADER_BYTES) as u64).sum()
    };
    for wall in 1..=20 {
        run_write(&shard, write(wall, vec![put("a", vec![1; 50]), put("b", vec![2; 50])]));
    }
    assert_eq!(shard.change_log_bytes(LWW).unwrap(), size_of(&shard, 1));
    assert_eq!(shard.log_bytes_from(LWW, LOCAL, 1).unwrap(), size_of(&shard, 1));
    assert_eq!(shard.log_bytes_from(LWW, LOCAL, 99).unwrap(), 0);
    trim(&shard, 10);
    assert_eq!(shard.change_log_bytes(LWW).unwrap(), size_of(&shard, 11));
    drop((store, shard));

    let (_store, shard) = open(dir.path());
    run_write(&shard, write(21, vec![put("a", vec![1; 50])]));
    assert_eq!(shard.change_log_bytes(LWW).unwrap(), size_of(&shard, 11));

    for keep_bytes in [0, 1, 300, 1000, 2000] {
        let point = shard.trim_point(LWW, LOCAL, keep_bytes).unwrap();
        assert!(size_of(&shard, point + 1) <= keep_bytes, "{point} for {keep_bytes}");
        let earlier = if point == 41 { 41 } else { point - 1 };
        assert!(size_of(&shard, earlier) > keep_bytes, "{point} for {keep_bytes}");
    }
    assert_eq!(shard.trim_point(LWW, LOCAL, u64::MAX).unwrap(), 0);
    trim(&shard, 41);
    assert_eq!(shard.change_log_bytes(LWW).unwrap(), 0);
    assert_eq!(shard.trim_point(LWW, LOCAL, 0).unwrap(), 0);
}

#[test]
fn a_change_with_a_damaged_header_is_an_error() {
    let (_dir, _store, shard) = fresh();
    run_write(&shard, write(1, vec![put("a", "1")]));
    let mut keys = Keys::new(SHARD);
    overwrite(&shard, keys.change(LWW, LOCAL, 1), Some(b"\x09junk"));
    assert!(shard.changes(LWW, LOCAL, 1, 1).unwrap_err().is_corruption());
    assert!(shard.change_log_bytes(LWW).unwrap_err().is_corruption());
}

#[test]
fn a_write_is_found_by_its_dot_until_the_log_is_trimmed() {
    let (_dir, _store, shard) = fresh();
    run_write(&shard, write(1, vec![put("a", "1"), put("b", "1")]));
    run_write(&shard, write(2, vec![delete("a")]));
    let dot = |seq| Dot { actor: LOCAL, seq };
    let key_of = |seq| {
        let delta = shard.logged_write(LWW, dot(seq)).unwrap();
        delta.map(|delta| (delta.key, delta.sibling.dot))
    };
    assert_eq!(key_of(1), Some(("a".into(), dot(1))));
    assert_eq!(key_of(2), Some(("b".into(), dot(2))));
    assert_eq!(key_of(3), Some(("a".into(), dot(3))));
    assert_eq!(key_of(4), None);
    trim(&shard, 2);
    assert_eq!(key_of(1), None);
    assert_eq!(key_of(3), Some(("a".into(), dot(3))));
    assert_eq!(shard.logged_write(SIBLINGS, dot(1)).unwrap(), None);
}

#[test]
fn changes_of_many_runs_share_chunks_and_are_trimmed_within_them() {
    let (_dir, store, shard) = fresh();
    // One change is too large for a chunk.
    let value = |wall| vec![1; if wall == 70 { 5000 } else { 100 }];
    for wall in 1..=100 {
        run_write(&shard, write(wall, vec![put("a", value(wall)), put("b", "")]));
    }
    let all = shard.changes(LWW, LOCAL, 1, usize::MAX).unwrap();
    let size = shard.change_log_bytes(LWW).unwrap();
    store.flush().unwrap();
    assert!(count_pairs(&shard, layout::Kind::Change) < 12);
    assert_eq!(shard.changes(LWW, LOCAL, 1, usize::MAX).unwrap(), all);
    assert_eq!(shard.change_log_bytes(LWW).unwrap(), size);

    for kept in [3, 4, 30, 69, 70, 99] {
        let first = all[kept].decoded.first_seq;
        // In the middle of the first change that is kept.
        trim(&shard, first);
        assert_eq!(shard.changes(LWW, LOCAL, first, usize::MAX).unwrap(), all[kept..]);
        assert!(matches!(
            shard.changes(LWW, LOCAL, first - 2, 1),
            Err(StorageError::Trimmed { .. })
        ));
        assert_eq!(shard.logged_write(LWW, Dot { actor: LOCAL, seq: first - 1 }).unwrap(), None);
        assert_eq!(shard.oldest_change_time(LWW, LOCAL, 1).unwrap(), Some(time(kept as u64 + 1)));
    }
    trim(&shard, 200);
    assert_eq!(count_pairs(&shard, layout::Kind::Change), 0);
}

#[test]
fn every_truncated_chunk_is_an_error() {
    let (_dir, _store, shard) = fresh();
    let writes = [1, 2].map(|wall| Command::Write(write(wall, vec![put("a", "1")])));
    run(&shard, &writes);
    let key = Keys::new(SHARD).change(LWW, LOCAL, 2).to_vec();
    let chunk = shard.inner.pairs.get(&key).unwrap().unwrap();
    for length in 0..chunk.len() {
        overwrite(&shard, &key, Some(&chunk[..length]));
        assert!(shard.changes(LWW, LOCAL, 1, 1).unwrap_err().is_corruption(), "{length}");
    }
}

/// Whether RocksDB has the text in a pair of a log, once the buffer is written back.
fn is_logged(shard: &ShardStore, text: &str) -> bool {
    shard.inner.pairs.write_back().unwrap();
    let mut found = false;
    let all = Keys::new(shard.id()).kind_range(layout::Kind::Change);
    let search = shard.inner.each_pair(all, usize::MAX, |_, value| {
        found |= value.windows(text.len()).any(|part| part == text.as_bytes());
        Ok(())
    });
    search.unwrap();
    found
}

#[test]
fn an_erased_write_loses_its_value_and_then_its_key_and_the_others_stay() {
    let (_dir, _store, shard) = fresh();
    run_write(&shard, write(1, vec![put("bob", "first")]));
    run_write(&shard, write(2, vec![put("ada", "secret"), put("bob", "second")]));
    run_write(&shard, write(3, vec![put("bob", "third")]));
    let from = |seq| Dot { actor: LOCAL, seq };
    let erase = |erased| {
        let changes = vec![(from(2), vec![2])];
        run(&shard, &[Command::EraseLogged(EraseLogged { namespace: LWW, erased, changes })]);
    };
    let read = |dispensable, seq| {
        let changes = shard.changes_without(dispensable, LWW, from(seq), usize::MAX);
        changes.map(|changes| first_seqs(&changes)).ok()
    };
    erase(Erased::Values);
    run_write(&shard, write(4, vec![put("bob", "fourth")]));
    assert!(!is_logged(&shard, "secret") && is_logged(&shard, "ada"));
    assert_eq!([1, 2, 4].map(|seq| read(None, seq)), [Some(vec![1]), None, Some(vec![4, 5])]);
    assert_eq!(read(Some(Erased::Values), 1), Some(vec![1, 2, 4, 5]));

    erase(Erased::Keys);
    assert!(!is_logged(&shard, "ada") && is_logged(&shard, "second"));
    assert_eq!([1, 2].map(|seq| read(Some(Erased::Values), seq)), [Some(vec![1]), None]);
    assert_eq!(read(Some(Erased::Keys), 1), Some(vec![1, 2, 4, 5]));
}

#[test]
fn trimmed_changes_leave_their_chunk_although_later_changes_are_written_back_with_it() {
    let (_dir, _store, shard) = fresh();
    run_write(&shard, write(1, vec![put("ada", "secret")]));
    run_write(&shard, write(2, vec![put("bob", "first")]));
    assert!(is_logged(&shard, "secret"));
    trim(&shard, 1);
    let cleared = [(LOCAL, 1)].into_iter().collect();
    let marks = ErasureMarks { incarnation: LOCAL.incarnation, cleared, ..Default::default() };
    let change = AnnexChange::NoteErasures(marks);
    run(
        &shard,
        &[Command::ChangeAnnex(Box::new(ChangeAnnex { namespace: LWW, local: LOCAL, change }))],
    );
    run_write(&shard, write(3, vec![put("bob", "second")]));
    assert!(!is_logged(&shard, "secret"));
    assert_eq!(first_seqs(&shard.changes(LWW, LOCAL, 2, usize::MAX).unwrap()), [2, 3]);
}
