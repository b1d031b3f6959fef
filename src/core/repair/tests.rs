//! Merges of records, and the comparison of leaves.

use proptest::prelude::*;

use super::*;
use crate::{
    hlc::HybridTime,
    id::{Actor, RegionId},
    record::Content,
    vector::tests::any_vector,
};

const US: Actor = actor(1);
const EU: Actor = actor(2);

const fn actor(region: u16) -> Actor {
    Actor { region: RegionId(region), incarnation: 1 }
}

fn vector(us: u64, eu: u64) -> VersionVector {
    [(US, us), (EU, eu)].into_iter().collect()
}

fn sibling(actor: Actor, seq: u64, wall: u64, value: &str) -> Sibling {
    let time = HybridTime::new(wall, 0).unwrap();
    let content = match value {
        "" => Content::Tombstone,
        value => Content::value(value.to_owned()),
    };
    Sibling {
        epoch: crate::policy::Epoch::ZERO,
        dot: Dot { actor, seq },
        time,
        request: None,
        content,
    }
}

fn record(context: VersionVector, siblings: Vec<Sibling>) -> Record {
    Record::resolved(context, siblings, Rule::Siblings).0
}

fn diff(theirs: &Record, known: &VersionVector) -> RecordDiff {
    RecordDiff::new(Bytes::from_static(b"k"), theirs, known)
}

fn dots(record: &Record) -> Vec<Dot> {
    record.siblings().iter().map(|held| held.dot).collect()
}

pub(crate) fn any_diff() -> impl Strategy<Value = RecordDiff> {
    let change = crate::change::tests::any_change();
    (prop::collection::vec(any::<u8>(), 0..9), change, any_vector()).prop_map(
        |(key, change, known)| {
            let mut context = VersionVector::new();
            context.add(change.last());
            let siblings = change.deltas.into_iter().map(|delta| delta.sibling).collect();
            let record = Record::resolved(context, siblings, Rule::Lww).0;
            RecordDiff::new(key.into(), &record, &known)
        },
    )
}

#[test]
fn a_merge_removes_a_missing_sibling_only_if_its_write_was_applied() {
    let mine = record(vector(3, 0), vec![sibling(US, 1, 1, "old"), sibling(US, 3, 1, "new")]);
    let theirs = record(vector(2, 5), vec![sibling(EU, 4, 1, "gone"), sibling(EU, 5, 1, "new")]);
    // The source has applied two writes of `us`, and the receiver four of `eu`.
    let (receiver, source) = (vector(3, 4), vector(2, 5));
    let sides = Sides { receiver: &receiver, source: &source, cause: MissingCause::Superseded };
    let (merged, dropped) = merge(&mine, &diff(&theirs, &receiver), sides, Rule::Siblings).unwrap();
    assert_eq!(dots(&merged), [Dot { actor: US, seq: 3 }, Dot { actor: EU, seq: 5 }]);
    assert_eq!(*merged.context(), vector(3, 5));
    assert!(dropped.is_empty());
}

#[test]
fn a_merge_under_lww_reports_the_dropped_value() {
    let mine = record(vector(1, 0), vec![sibling(US, 1, 9, "later")]);
    let theirs = record(vector(0, 1), vec![sibling(EU, 1, 5, "earlier")]);
    let (receiver, source) = (vector(1, 0), vector(0, 1));
    let sides = Sides { receiver: &receiver, source: &source, cause: MissingCause::Superseded };
    let (merged, dropped) = merge(&mine, &diff(&theirs, &receiver), sides, Rule::Lww).unwrap();
    assert_eq!(dots(&merged), [Dot { actor: US, seq: 1 }]);
    assert_eq!(dropped.len(), 1);
    assert_eq!(dropped[0].loser.dot, Dot { actor: EU, seq: 1 });
}

#[test]
fn a_diff_has_only_values_whose_writes_the_receiver_has_not_applied() {
    let theirs = record(vector(4, 5), vec![sibling(US, 4, 1, "u"), sibling(EU, 5, 1, "e")]);
    let diff = diff(&theirs, &vector(4, 4));
    assert_eq!(diff.siblings[0], SiblingDiff::Known(Dot { actor: US, seq: 4 }));
    assert_eq!(diff.siblings[1], SiblingDiff::Whole(sibling(EU, 5, 1, "e")));
}

#[test]
fn a_merge_of_damaged_records_keeps_the_siblings_of_both_sides() {
    let both = vector(3, 3);
    let mine = record(both.clone(), vec![sibling(US, 3, 1, "mine")]);
    let theirs = record(both.clone(), vec![sibling(EU, 3, 1, "theirs")]);
    let diff = diff(&theirs, &VersionVector::new());
    let merged = |cause| {
        let sides = Sides { receiver: &both, source: &both, cause };
        merge(&mine, &diff, sides, Rule::Siblings).unwrap().0
    };
    assert_eq!(merged(MissingCause::Damaged).siblings().len(), 2);
    assert!(merged(MissingCause::Superseded).siblings().is_empty());
}

#[test]
fn an_absent_value_does_not_remove_a_tombstone() {
    // The records were compared before the deletion arrived.
    let tombstone = sibling(EU, 1, 9, "");
    let mine = Record::resolved(vector(1, 1), vec![tombstone.clone()], Rule::Lww).0;
    let both = vector(1, 1);
    let sides = Sides { receiver: &both, source: &both, cause: MissingCause::Superseded };
    let absent = RecordDiff::absent(Bytes::from_static(b"k"));
    let (merged, _) = merge(&mine, &absent, sides, Rule::Lww).unwrap();
    assert_eq!(merged.siblings(), [tombstone]);
    let value = Record::resolved(vector(1, 0), vec![sibling(US, 1, 5, "v")], Rule::Lww).0;
    let (merged, _) = merge(&value, &absent, sides, Rule::Lww).unwrap();
    assert!(merged.siblings().is_empty());
}

#[test]
fn two_writes_with_the_same_dot_are_rejected() {
    let mine = record(vector(1, 0), vec![sibling(US, 1, 1, "one")]);
    let theirs = record(vector(1, 0), vec![sibling(US, 1, 1, "another")]);
    let nothing = VersionVector::new();
    let sides = Sides { receiver: &nothing, source: &nothing, cause: MissingCause::Superseded };
    let merged = merge(&mine, &diff(&theirs, &nothing), sides, Rule::Siblings);
    assert_eq!(merged, Err(DotReused(Dot { actor: US, seq: 1 })));
}

#[test]
fn a_leaf_comparison_returns_differing_records_and_unmatched_digests() {
    let held = |key: &'static str, seq| {
        (Bytes::from(key), record(vector(seq, 0), vec![sibling(US, seq, 1, "v")]))
    };
    let source = [held("same", 1), held("newer", 4), held("added", 5)];
    let receiver = [held("same", 1), held("newer", 2), held("deleted", 3)];
    let listed: Vec<(Bytes, u64)> =
        receiver.iter().map(|(key, record)| (key.clone(), digest(key, record))).collect();
    let digests = listed.iter().map(|(_, digest)| *digest).collect();
    let LeafDiff { diffs, unmatched_digests } = compare_leaf(&source, digests, &vector(3, 0));
    let sent_keys: Vec<_> = diffs.iter().map(|diff| diff.key.clone()).collect();
    assert_eq!(sent_keys, ["newer", "added"]);
    assert_eq!(unmatched_digests.len(), 2);
    let absent = absent_diffs(&listed, &sent_keys, &unmatched_digests);
    assert_eq!(absent, [RecordDiff::absent("deleted".into())]);
}

proptest! {
    #[test]
    fn diffs_round_trip(diff in any_diff()) {
        prop_assert_eq!(RecordDiff::from_bytes(diff.to_bytes()), Ok(diff));
    }

    #[test]
    fn truncated_diffs_are_rejected_and_corrupted_ones_never_panic(
        diff in any_diff(), at in any::<prop::sample::Index>(), flip in 1u8..,
    ) {
        let bytes = diff.to_bytes();
        let at = at.index(bytes.len());
        prop_assert!(RecordDiff::from_bytes(bytes.slice(..at)).is_err());
        let mut flipped = bytes.to_vec();
        flipped[at] ^= flip;
        let _ = RecordDiff::from_bytes(flipped.into());
    }
}

#[test]
fn the_parts_of_a_diff_join_to_it_and_fewer_have_another_digest() {
    let value = "x".repeat(100);
    let theirs = record(vector(6, 0), (1..=6).map(|seq| sibling(US, seq, seq, &value)).collect());
    let mine = record(vector(1, 0), theirs.siblings()[..1].to_vec());
    let (known, cause) = (mine.context(), MissingCause::Superseded);
    let sides = Sides { receiver: known, source: theirs.context(), cause };
    let whole = diff(&theirs, known);
    let parts = whole.clone().into_parts(300);
    assert!(parts.len() == 3 && parts.iter().all(|it| it.is_part(known)) && !whole.is_part(known));
    let joined = parts.into_iter().reduce(|earlier, part| {
        // So the repair after an interruption sends the key again.
        let (merged, _) = merge(&mine, &earlier, sides, Rule::Siblings).unwrap();
        assert_ne!(digest(b"k", &merged), digest(b"k", &theirs));
        part.with_values_of(&earlier)
    });
    assert_eq!(joined, Some(whole));
}
