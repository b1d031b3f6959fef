//! Snapshots of a namespace, and a repair between two stores.

use tombolo_core::{
    Command, Outcome, Rule,
    command::{Advance, AdvanceOutcome, Fold, FoldOutcome, MergeOutcome, Stage},
    merkle::{self, FAN_OUT},
    repair::{self, RecordDiff},
};

use super::*;
use crate::{
    ScanRange,
    testing::{LOCAL, LWW, REMOTE, delete, fresh, overwrite, put, run, run_write, write},
};

#[test]
fn a_snapshot_does_not_contain_later_writes() {
    let (_dir, _store, shard) = fresh();
    run_write(&shard, write(1, vec![put("a", "1"), put("b", "1")]));
    run_write(&shard, write(2, vec![delete("b")]));
    let snapshot = shard.namespace_snapshot(LWW);
    run_write(&shard, write(3, vec![put("a", "2"), put("c", "1"), put("b", "2")]));

    assert_eq!(snapshot.frontier().get(LOCAL), 3);
    let leaf = snapshot.leaf(merkle::leaf_of(b"a")).unwrap();
    let leaf: Vec<_> = leaf.iter().map(|(key, it)| (&key[..], it.siblings()[0].dot.seq)).collect();
    assert_eq!(leaf, [(&b"a"[..], 1)]);
    assert_eq!(snapshot.leaf(merkle::leaf_of(b"c")).unwrap().len(), 0);
    let (mut values, mut tombstones) = (Vec::new(), Vec::new());
    let collect = |keys: &mut Vec<Bytes>, key| {
        keys.push(key);
        true
    };
    snapshot.each_record(|key, _| collect(&mut values, key)).unwrap();
    snapshot.each_tombstone(|key, _| collect(&mut tombstones, key)).unwrap();
    assert_eq!((values, tombstones), (vec![Bytes::from("a")], vec![Bytes::from("b")]));
    assert_ne!(snapshot.tree().root(), shard.summary(LWW).root);
}

#[test]
fn a_leaf_that_does_not_match_the_tree_is_an_error_and_not_a_deletion() {
    let (_dir, _store, shard) = fresh();
    run_write(&shard, write(1, vec![put("a", "1")]));
    let key = Keys::new(shard.id()).hash(LWW, b"a").to_vec();
    overwrite(&shard, &key, None);
    let read = shard.namespace_snapshot(LWW).leaf(merkle::leaf_of(b"a"));
    assert!(read.is_err_and(|error| error.is_corruption()));
}

#[test]
fn reading_all_records_finds_a_lost_one() {
    let (_dir, _store, shard) = fresh();
    run_write(&shard, write(1, vec![put("a", "1"), put("b", "1")]));
    shard.namespace_snapshot(LWW).each_record(|_, _| true).unwrap();
    let key = Keys::new(shard.id()).record(LWW, b"b").to_vec();
    overwrite(&shard, &key, None);
    let read = shard.namespace_snapshot(LWW).each_record(|_, _| true);
    assert!(read.is_err_and(|error| error.is_corruption()));
    shard.namespace_snapshot(LWW).each_record(|_, _| false).unwrap();
}

#[test]
fn a_repair_makes_two_stores_equal_and_leaves_a_gap_in_the_change_log() {
    let (_dir, _store, source) = fresh();
    let (_dir2, _store2, receiver) = fresh();
    for number in 0..200 {
        run_write(&source, write(number, vec![put(&format!("k{number}"), "v")]));
    }
    run_write(&source, write(500, vec![delete("k7"), put("k8", "w")]));

    // The receiver is in another region, so that the source's events are not its own.
    let (theirs, mine) = (source.namespace_snapshot(LWW), receiver.namespace_snapshot(LWW));
    let (applied, source_frontier) = (mine.frontier().clone(), theirs.frontier().clone());
    let mut diffs = Vec::new();
    for high in repair::differing_nodes(&mine.tree().nodes(), &theirs.tree().nodes()) {
        let block = theirs.tree().block(high).unwrap_or([0; FAN_OUT]);
        for leaf in repair::differing_leaves(mine.tree(), high, &block) {
            let found = repair::compare_leaf(&theirs.leaf(leaf).unwrap(), Vec::new(), &applied);
            diffs.extend(found.diffs);
        }
    }
    theirs
        .each_tombstone(|key, record| {
            diffs.push(RecordDiff::new(key, &record, &applied));
            true
        })
        .unwrap();
    let (namespace, local) = (LWW, REMOTE);
    let (time, rule) = (tombolo_core::HybridTime::ZERO, Rule::Lww);
    let (outdated_keys, ledger) = (Vec::new(), Vec::new());
    let stage = Stage { namespace, local, source: LOCAL, time, outdated_keys, diffs, ledger };
    let outcomes = run(&receiver, &[Command::Stage(stage)]);
    assert_eq!(outcomes, [Outcome::Stage(Ok(Some(MergeOutcome { changed: 200, reused: None })))]);
    let scan = || receiver.scan(LWW, &ScanRange::default(), 999, usize::MAX).unwrap().records;
    assert!(scan().is_empty() && receiver.record(LWW, b"k8").unwrap().is_none());
    // A second comparison lists staged diffs as if they were merged.
    let basis = Basis {
        recall: tombolo_core::codec::Added(None),
        rule,
        applied: applied.clone(),
        source_frontier: source_frontier.clone(),
    };
    let k8 = merkle::leaf_of(b"k8");
    let staged = receiver.namespace_snapshot(LWW);
    assert_eq!(staged.leaf_digests(k8, &basis).unwrap().len(), theirs.leaf(k8).unwrap().len());
    let mut outdated = 0;
    let count = |_| {
        outdated += 1;
        true
    };
    staged.each_outdated_key(&BTreeSet::from([k8]), &basis, count).unwrap();
    assert_eq!(outdated, 199);

    let advance = Advance {
        forgotten: tombolo_core::codec::Added(None),
        namespace,
        rule,
        local,
        source: LOCAL,
        time,
        since: applied,
        source_frontier: source_frontier.clone(),
        branches: theirs.branches().clone(),
    };
    let outcomes = run(&receiver, &[Command::Advance(advance)]);
    assert_eq!(outcomes, [Outcome::Advance(Ok(AdvanceOutcome::Done(source_frontier)))]);
    let all = source.scan(LWW, &ScanRange::default(), 999, usize::MAX).unwrap().records;
    assert_eq!(all.len(), 199);
    for keys in [1, 50, 999] {
        assert!(!receiver.is_exact(LWW), "the repair is not completely merged");
        assert_eq!(scan(), all, "readers see the merged state");
        assert_eq!(receiver.record(LWW, b"k8").unwrap(), source.record(LWW, b"k8").unwrap());
        let outcomes = run(&receiver, &[Command::Fold(Fold { namespace, keys, bytes: u32::MAX })]);
        let is_last = keys == 999;
        let folded = if is_last { 149 } else { u64::from(keys) };
        assert_eq!(outcomes, [Outcome::Fold(FoldOutcome { keys: folded, is_done: is_last })]);
    }
    assert_eq!(receiver.summary(LWW), source.summary(LWW));
    assert_eq!(receiver.tombstone_counts(), source.tombstone_counts());
    assert_eq!(receiver.scrub(LWW).unwrap().not_indexed, Vec::<u16>::new());
    // Data that was not received as changes cannot be forwarded as changes.
    let log = receiver.changes(LWW, LOCAL, 1, 1 << 20);
    assert!(matches!(log, Err(StorageError::Trimmed { .. })), "{log:?}");
    assert_eq!(receiver.trimmed(LWW), source.frontier(LWW));
}
