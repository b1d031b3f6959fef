//! The entries of the ledger: when they are added and dropped, and that all regions have the same.

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::{
    command::{
        Check, Condition, Ingest, Operation, RemoveConflicts, Settle, SettleMerged, Write,
        WriteOutcome,
    },
    hlc::HybridTime,
    id::{Dot, NamespaceId, RegionId, RequestId},
    ledger::{Cause, LedgerEntry, LedgerId, LedgerPosition},
    record::{Content, Rule, Sibling},
    testing::{MemoryRepair, MemoryState},
    vector::VersionVector,
};

const NS: NamespaceId = NamespaceId(5);
const KEY: &[u8] = b"k";

fn actor(region: u16) -> Actor {
    Actor { region: RegionId(region), incarnation: 1 }
}

fn time(wall: u64) -> HybridTime {
    HybridTime::new(wall, 0).unwrap()
}

fn write(
    region: u16,
    wall: u64,
    rule: Rule,
    content: Content,
    context: Option<VersionVector>,
) -> Command {
    Command::Write(Write {
        namespace: NS,
        rule,
        actor: actor(region),
        time: time(wall),
        request: None,
        checks: Vec::new(),
        operations: vec![Operation { key: Bytes::from_static(KEY), content, context }],
        mutations: Vec::new(),
        extent: Default::default(),
        stamp: None,
        erased_until: None,
    })
}

fn run(state: &mut MemoryState, command: &Command) -> Outcome {
    let Ok(outcome) = execute(state, command);
    outcome
}

/// A put that has seen no other value, so that it replaces none.
fn put_blind(state: &mut MemoryState, region: u16, wall: u64, value: String) {
    let nothing = Some(VersionVector::new());
    run(state, &write(region, wall, Rule::Siblings, Content::value(value), nothing));
}

fn pull(to: &mut MemoryState, from: &MemoryState, local: u16, wall: u64, rule: Rule) {
    let changes = from.changes_above(NS, &to.frontier(NS));
    let (local, source, time) = (actor(local), actor(9), time(wall));
    run(to, &Command::Ingest(Ingest { namespace: NS, rule, local, source, time, changes }));
}

fn siblings(state: &MemoryState) -> Vec<Sibling> {
    state.record(NS, KEY).unwrap().unwrap_or_default().siblings().to_vec()
}

fn ledger_of(state: &MemoryState) -> Vec<(LedgerId, Dot, Cause)> {
    let entry = |((_, id), entry): (&(NamespaceId, LedgerId), &LedgerEntry)| {
        (*id, entry.loser.dot, entry.cause)
    };
    state.ledger.iter().map(entry).collect()
}

#[test]
fn every_region_records_evicted_siblings_under_the_same_ids() {
    let (mut us, mut eu) = (MemoryState::default(), MemoryState::default());
    for number in 1..=20 {
        put_blind(&mut us, 1, number, format!("v{number}"));
        if number == 10 {
            pull(&mut eu, &us, 2, 10, Rule::Siblings);
        }
    }
    pull(&mut eu, &us, 2, 30, Rule::Siblings);

    for state in [&us, &eu] {
        assert_eq!(siblings(state).len(), SIBLINGS_MAX);
        let mut lost: Vec<_> =
            state.ledger.values().map(|entry| (entry.loser.dot.seq, entry.cause)).collect();
        lost.sort_by_key(|(seq, _)| *seq);
        let oldest: Vec<_> = (1..=4).map(|seq| (seq, Cause::Bound)).collect();
        assert_eq!(lost, oldest);
        for entry in state.ledger.values() {
            let seq = entry.loser.dot.seq;
            assert_eq!(entry.loser.content, Content::value(format!("v{seq}")));
            assert_eq!(entry.winner.seq, seq + 16, "the write that evicted it");
        }
    }
    assert_eq!(ledger_of(&us), ledger_of(&eu));
    assert_eq!(siblings(&us), siblings(&eu));
}

#[test]
fn replaced_values_are_not_recorded_as_lost() {
    let mut us = MemoryState::default();
    for number in 1..=16 {
        put_blind(&mut us, 1, number, format!("v{number}"));
    }
    run(&mut us, &write(1, 20, Rule::Siblings, Content::value("all"), None));
    assert_eq!(siblings(&us).len(), 1);
    assert_eq!(ledger_of(&us), []);
}

#[test]
fn every_region_records_the_siblings_that_a_put_without_a_context_replaces() {
    let run_at = |level, values: u64, content: Content, context: Option<VersionVector>| {
        let mut us = MemoryState { level, ..MemoryState::default() };
        (1..=values).for_each(|number| put_blind(&mut us, 1, number, format!("v{number}")));
        run(&mut us, &write(1, 20, Rule::Siblings, content, context));
        let mut eu = MemoryState::default();
        pull(&mut eu, &us, 2, 30, Rule::Siblings);
        assert_eq!(ledger_of(&us), ledger_of(&eu));
        assert!(siblings(&eu).len() <= 1);
        Vec::from_iter(ledger_of(&eu).into_iter().map(|(_, _, cause)| cause))
    };
    let level = crate::level::BLIND_PUTS;
    let put = || Content::value("new");
    assert_eq!(run_at(level, 2, put(), None), [Cause::Blind; 2]);
    assert_eq!(run_at(level, 1, put(), None), [], "an ordinary overwrite");
    assert_eq!(run_at(level, 2, put(), Some([(actor(1), 2)].into_iter().collect())), []);
    assert_eq!(run_at(level, 2, Content::Tombstone, None), []);
    assert_eq!(run_at(crate::level::FIFTH, 2, put(), None), []);
}

#[test]
fn a_deletion_does_not_evict_siblings() {
    let mut us = MemoryState::default();
    for number in 1..=16 {
        put_blind(&mut us, 1, number, format!("v{number}"));
    }
    let seen = Some([(actor(1), 1)].into_iter().collect());
    run(&mut us, &write(1, 20, Rule::Siblings, Content::Tombstone, seen));
    assert_eq!(siblings(&us).len(), 15);
    assert_eq!(ledger_of(&us), []);

    // Both regions write as much as they may.
    let (mut us, mut eu) = (MemoryState::default(), MemoryState::default());
    put_blind(&mut us, 1, 1, "u".repeat(SIBLINGS_BYTES_MAX));
    put_blind(&mut eu, 2, 2, "e".repeat(SIBLINGS_BYTES_MAX));
    put_blind(&mut eu, 2, 3, "small".into());
    pull(&mut us, &eu, 1, 10, Rule::Siblings);
    assert_eq!(siblings(&us).len(), 2);
    let seen = Some([(actor(1), 1)].into_iter().collect());
    run(&mut us, &write(1, 20, Rule::Siblings, Content::Tombstone, seen));
    assert_eq!(siblings(&us).len(), 1, "the client has not seen it");
}

#[test]
fn a_conflict_is_recorded_with_the_time_of_its_detection() {
    let (mut us, mut eu) = (MemoryState::default(), MemoryState::default());
    run(&mut us, &write(1, 10, Rule::Lww, Content::value("us"), None));
    run(&mut eu, &write(2, 20, Rule::Lww, Content::value("eu"), None));
    pull(&mut eu, &us, 2, 9000, Rule::Lww);
    let entry = eu.ledger.values().next().unwrap();
    assert_eq!((entry.loser.dot.actor, entry.recorded_at), (actor(1), time(9000)));
    assert_eq!((entry.winner_time, entry.cause), (time(20), Cause::Rule));
}

#[test]
fn after_the_deadline_the_latest_value_wins_and_every_region_records_the_others() {
    let (mut us, mut eu) = (MemoryState::default(), MemoryState::default());
    put_blind(&mut us, 1, 10, "first".into());
    put_blind(&mut eu, 2, 30, "latest".into());
    put_blind(&mut us, 1, 20, "second".into());
    pull(&mut us, &eu, 1, 40, Rule::Siblings);
    let settle = |since| {
        let (actor, time) = (actor(1), time(100));
        let keys = vec![(Bytes::from_static(KEY), since), (Bytes::from_static(b"absent"), since)];
        Command::Settle(Settle { namespace: NS, rule: Rule::Siblings, actor, time, keys })
    };

    // The deadline of an earlier value.
    let before = us.clone();
    assert_eq!(run(&mut us, &settle(time(20))), Outcome::Done);
    assert_eq!(us, before);

    assert_eq!(run(&mut us, &settle(time(30))), Outcome::Done);
    pull(&mut eu, &us, 2, 110, Rule::Siblings);
    for state in [&us, &eu] {
        let held = siblings(state);
        assert_eq!(held.len(), 1);
        assert_eq!((held[0].dot.actor, &held[0].content), (actor(1), &Content::value("latest")));
    }
    assert_eq!(ledger_of(&us), ledger_of(&eu));
    let causes: Vec<_> = us.ledger.values().map(|entry| entry.cause).collect();
    assert_eq!(causes, [Cause::Deadline, Cause::Deadline]);

    let settled = us.clone();
    run(&mut us, &settle(time(100)));
    assert_eq!(us, settled, "a single value has no deadline");
}

#[test]
fn each_resolved_key_is_a_separate_change() {
    let mut us = MemoryState::default();
    let keys = ["a", "b"].map(Bytes::from);
    for (wall, key) in [(1, 0), (2, 0), (3, 1), (4, 1)] {
        let nothing = Some(VersionVector::new());
        let Command::Write(mut put) =
            write(1, wall, Rule::Siblings, Content::value(wall.to_string()), nothing)
        else {
            panic!()
        };
        put.operations[0].key = keys[key].clone();
        run(&mut us, &Command::Write(put));
    }
    let keys = keys.into_iter().zip([time(2), time(4)]).collect();
    let (rule, time) = (Rule::Siblings, time(100));
    run(&mut us, &Command::Settle(Settle { namespace: NS, rule, actor: actor(1), time, keys }));
    let sizes: Vec<_> = us.changes.values().map(|change| change.deltas.len()).collect();
    assert_eq!(sizes, [1; 6]);
    assert_eq!(us.ledger.len(), 2);
}

#[test]
fn an_expired_value_does_not_win_against_a_live_one() {
    let mut us = MemoryState::default();
    let nothing = || Some(VersionVector::new());
    run(&mut us, &write(1, 10, Rule::Siblings, Content::value("stays"), nothing()));
    let brief = Content::Value { data: Bytes::from_static(b"brief"), expire: Some(time(50)) };
    run(&mut us, &write(1, 20, Rule::Siblings, brief, nothing()));
    let keys = vec![(Bytes::from_static(KEY), time(20))];
    let (rule, time) = (Rule::Siblings, time(100));
    run(&mut us, &Command::Settle(Settle { namespace: NS, rule, actor: actor(1), time, keys }));
    let held: Vec<_> = siblings(&us).into_iter().map(|held| held.content).collect();
    assert_eq!(held, [Content::value("stays")]);
}

#[test]
fn duplicates_are_not_recorded_as_lost_when_a_conflict_is_resolved() {
    let (mut us, mut eu) = (MemoryState::default(), MemoryState::default());
    put_blind(&mut us, 1, 5, "other".into());
    let nothing = Some(VersionVector::new());
    for (state, region, wall) in [(&mut us, 1, 10), (&mut eu, 2, 20)] {
        let content = Content::value("duplicate");
        let put = write(region, wall, Rule::Siblings, content, nothing.clone());
        let Command::Write(put) = put else { panic!() };
        let request = Some(RequestId { client: 7, number: 1 });
        run(state, &Command::Write(Write { request, ..put }));
    }
    pull(&mut us, &eu, 1, 30, Rule::Siblings);
    assert_eq!(siblings(&us).len(), 3);

    let keys = vec![(Bytes::from_static(KEY), time(20))];
    let (rule, time) = (Rule::Siblings, time(100));
    run(&mut us, &Command::Settle(Settle { namespace: NS, rule, actor: actor(1), time, keys }));
    let held: Vec<_> = siblings(&us).into_iter().map(|held| held.content).collect();
    assert_eq!(held, [Content::value("duplicate")]);
    let lost: Vec<_> = us.ledger.values().map(|entry| entry.loser.content.clone()).collect();
    assert_eq!(lost, [Content::value("other")]);
}

#[test]
fn a_concurrent_value_survives_the_resolution_of_a_conflict() {
    let (mut us, mut eu) = (MemoryState::default(), MemoryState::default());
    put_blind(&mut us, 1, 10, "a".into());
    put_blind(&mut us, 1, 20, "b".into());
    pull(&mut eu, &us, 2, 30, Rule::Siblings);
    put_blind(&mut eu, 2, 90, "late".into());
    let keys = vec![(Bytes::from_static(KEY), time(20))];
    let (rule, time) = (Rule::Siblings, time(100));
    run(&mut us, &Command::Settle(Settle { namespace: NS, rule, actor: actor(1), time, keys }));
    let (from_us, from_eu) = (us.clone(), eu.clone());
    pull(&mut us, &from_eu, 1, 110, Rule::Siblings);
    pull(&mut eu, &from_us, 2, 110, Rule::Siblings);
    assert_eq!(siblings(&us), siblings(&eu));
    let mut values: Vec<_> = siblings(&us).into_iter().map(|held| held.content).collect();
    values.sort_by_key(|content| format!("{content:?}"));
    assert_eq!(values, [Content::value("b"), Content::value("late")]);
    assert_eq!(ledger_of(&us), ledger_of(&eu));
}

/// Two regions that have recorded the same conflict.
fn two_with_a_conflict() -> (MemoryState, MemoryState) {
    let (mut us, mut eu) = (MemoryState::default(), MemoryState::default());
    run(&mut us, &write(1, 10, Rule::Lww, Content::value("us"), None));
    run(&mut eu, &write(2, 20, Rule::Lww, Content::value("eu"), None));
    let alone = us.clone();
    pull(&mut us, &eu, 1, 30, Rule::Lww);
    pull(&mut eu, &alone, 2, 40, Rule::Lww);
    assert_eq!(ledger_of(&us), ledger_of(&eu));
    (us, eu)
}

fn remove(state: &mut MemoryState, entries: Vec<LedgerPosition>) {
    run(state, &Command::RemoveConflicts(RemoveConflicts { namespace: NS, entries }));
}

fn repair(to: &mut MemoryState, from: &MemoryState, local: u16, source: u16) {
    let (local, source) = (actor(local), actor(source));
    let repair = MemoryRepair { namespace: NS, rule: Rule::Lww, local, source };
    for command in repair.commands(to, from, 9) {
        run(to, &command);
    }
}

#[test]
fn only_entries_with_the_same_id_and_time_are_dropped() {
    let (mut us, _) = two_with_a_conflict();
    let position = us.ledger.values().next().unwrap().position(NS);
    for other in [
        LedgerPosition { recorded_at: position.recorded_at.next(), ..position },
        LedgerPosition { id: LedgerId([7; 16]), ..position },
    ] {
        remove(&mut us, vec![other]);
        assert_eq!(us.ledger.len(), 1);
    }
    remove(&mut us, vec![position, position]);
    assert_eq!(us.ledger.len(), 0);
}

#[test]
fn a_repair_does_not_restore_dropped_entries() {
    let (us, mut eu) = two_with_a_conflict();
    let position = eu.ledger.values().next().unwrap().position(NS);
    remove(&mut eu, vec![position]);
    let before = eu.clone();
    repair(&mut eu, &us, 2, 1);
    assert_eq!(eu, before);
}

#[test]
fn a_repair_copies_an_entry_with_its_original_time() {
    let (us, _) = two_with_a_conflict();
    let mut ap = MemoryState::default();
    run(&mut ap, &write(3, 500, Rule::Lww, Content::value("other"), None));
    repair(&mut ap, &us, 3, 1);
    let copied = ap.ledger.values().find(|entry| entry.loser.dot.actor == actor(1)).unwrap();
    assert_eq!(copied.recorded_at, time(30));
}

#[test]
fn a_context_is_outdated_after_a_write_or_deletion_that_it_has_not_seen() {
    let mut us = MemoryState::default();
    let holds = |state: &MemoryState, context: &VersionVector| {
        let record = state.record(NS, KEY).unwrap();
        Condition::ContextCurrent(context.clone()).holds(record.as_ref(), HybridTime::ZERO)
    };
    let nothing = VersionVector::new();
    assert!(holds(&us, &nothing), "never written");
    put_blind(&mut us, 1, 1, "a".into());
    put_blind(&mut us, 1, 2, "b".into());
    let seen = us.record(NS, KEY).unwrap().unwrap().context().clone();
    assert!(holds(&us, &seen) && !holds(&us, &nothing));

    // A deletion without a remaining sibling is an event, too.
    run(&mut us, &write(1, 3, Rule::Siblings, Content::Tombstone, Some(seen.clone())));
    assert!(siblings(&us).is_empty() && !holds(&us, &seen));

    let check = Check { key: KEY.into(), condition: Condition::ContextCurrent(seen.clone()) };
    let Command::Write(outdated) = write(1, 4, Rule::Siblings, Content::value("c"), Some(seen))
    else {
        panic!()
    };
    let outdated = Command::Write(Write { checks: vec![check], ..outdated });
    assert!(matches!(run(&mut us, &outdated), Outcome::Write(Ok(WriteOutcome::ChecksFailed(_)))));
    assert!(siblings(&us).is_empty());
}

proptest! {
    /// No value is lost without a ledger entry, in any order of writes and replication.
    #[test]
    fn every_region_holds_a_value_or_records_its_loss(
        steps in prop::collection::vec((0usize..3, prop::option::weighted(0.3, 0usize..3)), 20..90),
    ) {
        let mut regions: [MemoryState; 3] = Default::default();
        let mut written = 0;
        for (wall, (at, from)) in (1u64..).zip(steps) {
            let region = u16::try_from(at + 1).unwrap();
            match from {
                None => {
                    put_blind(&mut regions[at], region, wall, format!("v{wall}"));
                    written += 1;
                }
                Some(from) => {
                    let source = regions[from].clone();
                    pull(&mut regions[at], &source, region, wall, Rule::Siblings);
                }
            }
        }
        for _ in 0..2 {
            for (at, from) in [(0, 1), (1, 2), (2, 0), (0, 2), (1, 0), (2, 1)] {
                let source = regions[from].clone();
                let region = u16::try_from(at + 1).unwrap();
                pull(&mut regions[at], &source, region, 1000, Rule::Siblings);
            }
        }
        for region in &regions {
            prop_assert_eq!(siblings(region), siblings(&regions[0]));
            prop_assert_eq!(ledger_of(region), ledger_of(&regions[0]));
            prop_assert_eq!(siblings(region).len() + region.ledger.len(), written);
        }
    }
}

/// The command that writes `value` in place of what `state` has now.
fn merged(state: &MemoryState, region: u16, value: Option<&'static str>) -> SettleMerged {
    let record = state.record(NS, KEY).unwrap().unwrap();
    SettleMerged {
        namespace: NS,
        actor: actor(region),
        time: time(100),
        version: 0,
        key: Bytes::from_static(KEY),
        inputs: record.merge_inputs(time(100)).iter().map(|(held, _)| held.dot).collect(),
        value: value.map(Bytes::from),
    }
}

fn contents(state: &MemoryState) -> Vec<Content> {
    siblings(state).into_iter().map(|held| held.content).collect()
}

#[test]
fn a_merged_value_replaces_its_inputs_and_every_region_records_them() {
    for value in [Some("both"), None] {
        let (mut us, mut eu) = (MemoryState::default(), MemoryState::default());
        put_blind(&mut us, 1, 20, "later".into());
        put_blind(&mut eu, 2, 10, "earlier".into());
        pull(&mut us, &eu, 1, 40, Rule::Siblings);
        let settle = merged(&us, 1, value);
        assert_eq!(settle.inputs[0].actor, actor(2), "the inputs are in order of time");
        assert_eq!(run(&mut us, &settle.clone().into()), Outcome::SettleMerged(true));
        assert_eq!(run(&mut us, &settle.into()), Outcome::SettleMerged(false));
        pull(&mut eu, &us, 2, 110, Rule::Siblings);
        for state in [&us, &eu] {
            assert_eq!(contents(state), Vec::from_iter(value.map(Content::value)));
            let causes: Vec<_> = state.ledger.values().map(|entry| entry.cause).collect();
            assert_eq!(causes, [Cause::Merged; 2]);
        }
        assert_eq!(ledger_of(&us), ledger_of(&eu));
    }
}

#[test]
fn a_merged_value_is_not_written_if_its_inputs_or_the_policy_have_changed() {
    let (mut us, mut eu) = (MemoryState::default(), MemoryState::default());
    put_blind(&mut us, 1, 20, "a".into());
    put_blind(&mut us, 1, 30, "b".into());
    let settle = merged(&us, 1, Some("ab"));
    // An earlier value, which does not change the deadline.
    put_blind(&mut eu, 2, 10, "c".into());
    pull(&mut us, &eu, 1, 40, Rule::Siblings);
    let before = us.clone();
    for settle in [settle, SettleMerged { version: 1, ..merged(&us, 1, Some("cab")) }] {
        assert_eq!(run(&mut us, &settle.into()), Outcome::SettleMerged(false));
        assert_eq!(us, before);
    }
}

#[test]
fn a_merged_value_lasts_as_long_as_its_longest_lived_input() {
    for (deadlines, expected) in
        [([Some(50), Some(300), Some(200)], Some(300)), ([Some(50), None, Some(200)], None)]
    {
        let mut us = MemoryState::default();
        for (wall, deadline) in (10..).zip(deadlines) {
            let content = Content::Value { data: Bytes::new(), expire: deadline.map(time) };
            run(&mut us, &write(1, wall, Rule::Siblings, content, Some(VersionVector::new())));
        }
        let settle = merged(&us, 1, Some("m"));
        run(&mut us, &settle.into());
        assert_eq!(
            contents(&us),
            [Content::Value { data: "m".into(), expire: expected.map(time) }]
        );
        assert_eq!(us.ledger.len(), 2, "the expired value is no input");
    }
}
