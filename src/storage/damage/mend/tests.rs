use tombolo_core::{NamespaceId, merkle::leaf_of};

use crate::{
    ScanRange, ShardStore, StorageError,
    layout::Keys,
    testing::{LWW, SHARD, crashed, dump, fresh, open, overwrite, put, run_write, write},
};

const KEYS: [&str; 3] = ["a", "b", "c"];

fn fill(shard: &ShardStore) {
    run_write(shard, write(1, Vec::from(KEYS.map(|it| put(it, "value")))));
}

/// Removes the record of a key, or replaces it with these bytes, and lets a read find that.
fn damage(shard: &ShardStore, key: &str, value: Option<&[u8]>) -> (NamespaceId, u16) {
    overwrite(shard, Keys::new(SHARD).record(LWW, key.as_bytes()), value);
    assert!(shard.record(LWW, key.as_bytes()).unwrap_err().is_corruption());
    assert!(shard.has_finding());
    (LWW, leaf_of(key.as_bytes()))
}

#[test]
fn a_leaf_is_mended_only_with_records_that_match_the_tree() {
    for value in [None, Some(&b"\xff"[..])] {
        let ((_dir, _store, shard), (_sound_dir, _sound_store, sound)) = (fresh(), fresh());
        let (_other_dir, _other_store, other) = fresh();
        fill(&shard);
        fill(&sound);
        run_write(&other, write(1, vec![put("b", "another value")]));
        let (place, copy) = (damage(&shard, "b", value), |it: &ShardStore| {
            it.leaf_records(LWW, leaf_of(b"b")).unwrap()
        });
        let mut diagnosis = shard.diagnose().unwrap();
        assert_eq!(diagnosis.mendable(), [place]);
        assert!(!shard.mend_leaf(place, vec![copy(&other)]).unwrap());
        assert!(shard.mend_leaf(place, vec![copy(&other), copy(&sound)]).unwrap());
        diagnosis.leaves.clear();
        shard.conclude(&diagnosis).unwrap();
        assert!(!shard.has_finding());
        assert_eq!(dump(&shard), dump(&sound));
    }
}

#[test]
fn readers_from_before_the_healing_do_not_report_the_damage_again() {
    for value in [None, Some(&b"\xff"[..])] {
        let (_dir, _store, shard) = fresh();
        fill(&shard);
        let leaf = leaf_of(b"b");
        let copy = shard.leaf_records(LWW, leaf).unwrap();
        let place = damage(&shard, "b", value);
        let (backup, repair) =
            (shard.pin_audited_records(LWW).unwrap(), shard.namespace_snapshot(LWW));
        assert!(shard.mend_leaf(place, vec![copy]).unwrap());
        shard.conclude(&shard.diagnose().unwrap()).unwrap();

        let all = ScanRange { start: "".into(), end: None, reverse: false };
        assert!(backup.scan(&all, 10, usize::MAX).unwrap_err().is_corruption());
        assert!(repair.leaf(leaf).unwrap_err().is_corruption());
        assert!(repair.each_record(|_, _| true).unwrap_err().is_corruption());
        assert_eq!(shard.finding(), None);
    }
}

#[test]
fn a_finding_and_a_loss_survive_crashes() {
    let (_dir, store, shard) = fresh();
    fill(&shard);
    damage(&shard, "b", None);
    shard.save_finding().unwrap();
    let copy = crashed(&store);
    let (store, shard) = open(copy.path());
    assert!(shard.has_finding());
    shard.conclude(&shard.diagnose().unwrap()).unwrap();
    let copy = crashed(&store);
    let (_store, shard) = open(copy.path());
    assert_eq!((shard.finding(), shard.incomplete_namespaces()), (None, vec![LWW]));
    assert!(matches!(shard.record(LWW, b"b"), Err(StorageError::RecordsLost { .. })));
    assert!(shard.record(LWW, b"a").unwrap().is_some());
    assert_eq!(dump(&shard).records.len(), 2);
}

#[test]
fn no_snapshot_ends_without_a_record_or_its_index_entry() {
    for loses_record in [false, true] {
        let (_dir, _store, shard) = fresh();
        fill(&shard);
        let (before, mut keys) = (dump(&shard), Keys::new(SHARD));
        overwrite(
            &shard,
            if loses_record { keys.record(LWW, b"b") } else { keys.hash(LWW, b"b") },
            None,
        );
        let mut export = shard.export().unwrap();
        let _ = (0..100).find(|&number| !matches!(export.chunk(number), Ok(Some(_))));
        assert!(export.totals().unwrap_err().is_corruption());
        assert!(shard.has_finding());
        let diagnosis = shard.diagnose().unwrap();
        assert_eq!(diagnosis.is_whole(), !loses_record);
        shard.conclude(&diagnosis).unwrap();
        assert_eq!(dump(&shard) == before, !loses_record);
    }
}
