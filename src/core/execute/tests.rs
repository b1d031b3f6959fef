//! The semantics of the commands, and the convergence of regions in random histories.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::{
    branch::{Branch, Branches},
    change::Change,
    command::{
        Advance, AdvanceOutcome, Answer, Check, Collect, Condition, Expire, Fold, Ingest,
        IngestOutcome, Operation, Rejection, RemoveReviewed, SourceRejected, Stage, StopReason,
        Trim, Write, WriteOutcome, WriteResult,
    },
    hlc::HybridTime,
    id::{Dot, NamespaceId, RegionId, RequestId},
    record::{Content, Delta, Eviction, Record, Rule, Sibling},
    repair::RecordDiff,
    staging::Basis,
    testing::{MemoryRepair, MemoryState, is_repaired},
    vector::{ACTORS_MAX, VersionVector},
};

mod commits;
mod erase;
mod lost;
mod once;
mod seen;
mod split;

const NS: NamespaceId = NamespaceId(5);

fn actor(region: u16) -> Actor {
    Actor { region: RegionId(region), incarnation: 1 }
}

fn put(key: &'static str, value: impl Into<Bytes>) -> Operation {
    Operation {
        key: Bytes::from_static(key.as_bytes()),
        content: Content::value(value),
        context: None,
    }
}

fn write(region: u16, wall: u64, operations: Vec<Operation>) -> Write {
    Write {
        namespace: NS,
        rule: Rule::Siblings,
        actor: actor(region),
        time: HybridTime::new(wall, 0).unwrap(),
        request: None,
        checks: Vec::new(),
        operations,
        mutations: Vec::new(),
        extent: Default::default(),
        stamp: None,
        erased_until: None,
    }
}

fn run(state: &mut MemoryState, command: Write) -> Outcome {
    let Ok(outcome) = execute(state, &Command::Write(command));
    outcome
}

/// Tries every history of five changes to two keys, and every choice of moments for a transaction's reads and checks.
#[test]
fn checks_at_different_moments_prove_a_common_moment_only_for_unchanged_keys() {
    const KEYS: [&str; 2] = ["a", "b"];
    const STEPS: usize = 5;
    let mut is_absence_misleading = false;
    for history in 0..6_u32.pow(u32::try_from(STEPS).unwrap()) {
        let mut state = MemoryState::default();
        let mut moments = vec![[None, None]];
        for step in 0..u32::try_from(STEPS).unwrap() {
            let choice = history / 6_u32.pow(step) % 6;
            let key = KEYS[choice as usize % 2];
            let deletion = Operation { content: Content::Tombstone, ..put(key, "") };
            match choice / 2 {
                0 => drop(run(
                    &mut state,
                    write(1, (step + 1).into(), vec![put(key, step.to_string())]),
                )),
                1 => drop(run(&mut state, write(1, (step + 1).into(), vec![deletion]))),
                _ => state.records.retain(|(_, name), record| name != key || !record.is_dead()),
            }
            moments.push(KEYS.map(|key| state.records.get(&(NS, key.into())).cloned()));
        }
        let value = |at: usize, key: usize| {
            let record: &Record = moments[at][key].as_ref()?;
            record.live_at(HybridTime::ZERO).next().map(|(_, value)| value)
        };
        let recheck = |key: usize, read: usize, at: usize| {
            let context = moments[read][key].as_ref().map(|it| it.context().clone());
            let condition = Condition::ContextCurrent(context.unwrap_or_default());
            let check = Check { key: KEYS[key].into(), condition };
            Recheck::of(Rule::Siblings, &check, moments[at][key].as_ref(), HybridTime::ZERO)
        };
        let pairs =
            |first: usize| (first..=STEPS).flat_map(move |a| (first..=STEPS).map(move |b| [a, b]));
        for reads in pairs(0) {
            let sent = reads[0].max(reads[1]);
            let were_current = |at| (0..2).all(|key| value(at, key) == value(reads[key], key));
            for checks in pairs(sent) {
                match recheck(0, reads[0], checks[0]).max(recheck(1, reads[1], checks[1])) {
                    Recheck::Unchanged => {
                        assert!(were_current(sent), "{history} {reads:?} {checks:?}")
                    }
                    Recheck::HoldsNow if checks[0] == checks[1] => assert!(were_current(checks[0])),
                    Recheck::HoldsNow => is_absence_misleading |= !were_current(sent),
                    Recheck::Unknown | Recheck::FailsNow | Recheck::Changed => {}
                }
            }
            let later = (sent..=STEPS).map(|at| recheck(0, reads[0], at));
            assert!(
                later.skip_while(|it| *it != Recheck::Changed).all(|it| it == Recheck::Changed)
            );
        }
    }
    assert!(is_absence_misleading);
}

fn record_member(state: &mut MemoryState, region: u16, member: Member) {
    let members = [(RegionId(region), member)].into_iter().collect();
    let Ok(_) = execute(state, &Command::RecordMembers(members));
}

fn written(outcome: Outcome) -> Vec<WriteResult> {
    match outcome {
        Outcome::Write(Ok(WriteOutcome::Written(results))) => results,
        other => panic!("not written: {other:?}"),
    }
}

/// A time at which the changes can arrive: not before they were written.
fn time_of(changes: &[Change]) -> HybridTime {
    changes.iter().map(Change::time).max().unwrap_or(HybridTime::ZERO)
}

fn ingest(state: &mut MemoryState, local: u16, rule: Rule, changes: Vec<Change>) -> IngestOutcome {
    let (local, source) = (actor(local), actor(9));
    let time = time_of(&changes);
    let command = Ingest { namespace: NS, rule, local, source, time, changes };
    let Ok(ingested) = ingest::execute(state, &command);
    ingested
}

fn values(state: &MemoryState, key: &str) -> Vec<Bytes> {
    let record = state.record(NS, key.as_bytes()).unwrap().unwrap_or_default();
    record.live_at(HybridTime::ZERO).map(|(_, data)| data.clone()).collect()
}

#[test]
fn a_request_id_that_was_used_for_a_different_write_is_rejected() {
    let mut state = MemoryState::default();
    let request = Some(RequestId { client: 7, number: 1 });
    written(run(&mut state, Write { request, ..write(1, 1, vec![put("a", "1")]) }));
    let check = |condition| vec![Check { key: "a".into(), condition }];
    for other in [
        write(1, 2, vec![put("b", "1")]),
        write(1, 2, vec![put("a", "2")]),
        write(1, 2, vec![put("a", "1"), put("a", "1")]),
        Write { namespace: NamespaceId(6), ..write(1, 2, vec![put("a", "1")]) },
        Write { checks: check(Condition::Present), ..write(1, 2, vec![put("a", "1")]) },
    ] {
        let outcome = run(&mut state, Write { request, ..other });
        assert_eq!(outcome, Outcome::Write(Err(Rejection::RequestReused)));
    }
    assert_eq!(values(&state, "a"), ["1"]);
    assert!(values(&state, "b").is_empty());
}

#[test]
fn a_repeated_request_is_executed_once_and_returns_the_first_result() {
    let mut state = MemoryState::default();
    let request = Some(RequestId { client: 7, number: 1 });
    let first = run(&mut state, Write { request, ..write(1, 1, vec![put("a", "1")]) });
    run(&mut state, write(1, 2, vec![put("a", "2")]));

    let again = run(&mut state, Write { request, ..write(1, 3, vec![put("a", "1")]) });

    assert_eq!(again, first);
    assert_eq!(values(&state, "a"), ["2"]);
    assert_eq!(state.frontier(NS).get(actor(1)), 2);
}

#[test]
fn a_failed_check_writes_nothing_and_returns_the_present_record() {
    let mut state = MemoryState::default();
    let first = written(run(&mut state, write(1, 1, vec![put("a", "1")])));
    let before = state.clone();
    let check = |condition| Check { key: Bytes::from_static(b"a"), condition };
    let checks = vec![check(Condition::Present), check(Condition::Absent)];

    let outcome = run(&mut state, Write { checks, ..write(1, 2, vec![put("b", "2")]) });

    let Outcome::Write(Ok(WriteOutcome::ChecksFailed(failed))) = outcome else {
        panic!("{outcome:?}")
    };
    assert_eq!(failed.len(), 1);
    assert_eq!(failed[0].check, 1);
    let actual = failed[0].actual.as_ref().unwrap();
    assert_eq!(actual.siblings()[0].dot, first[0].dot);
    assert_eq!(state, before);
}

#[test]
fn checks_of_dots_and_data_require_exactly_one_live_value() {
    let mut state = MemoryState::default();
    let dot = written(run(&mut state, write(1, 1, vec![put("a", "1")])))[0].dot;
    let record = state.record(NS, b"a").unwrap();
    let holds = |condition: Condition| condition.holds(record.as_ref(), HybridTime::ZERO);

    assert!(holds(Condition::DotEquals(dot)) && holds(Condition::DataEquals("1".into())));
    assert!(!holds(Condition::DotEquals(Dot { seq: 9, ..dot })));
    assert!(!holds(Condition::DataEquals("2".into())) && !holds(Condition::Absent));
    assert!(Condition::Absent.holds(None, HybridTime::ZERO));
}

#[test]
fn an_atomic_batch_is_replicated_as_one_change() {
    let (mut us, mut eu) = (MemoryState::default(), MemoryState::default());
    written(run(&mut us, write(1, 1, vec![put("a", "1"), put("b", "2"), put("a", "3")])));

    let changes = us.changes_above(NS, &VersionVector::new());
    let done = ingest(&mut eu, 2, Rule::Siblings, changes.clone());

    assert_eq!((changes.len(), done.applied), (1, 1));
    assert_eq!((values(&eu, "a"), values(&eu, "b")), (values(&us, "a"), values(&us, "b")));
    assert_eq!(values(&eu, "a"), ["3"]);
    assert_eq!(eu.frontier(NS).get(actor(1)), 3);
}

#[test]
fn ingest_applies_a_change_once_and_stops_at_a_gap() {
    let (mut us, mut eu) = (MemoryState::default(), MemoryState::default());
    for wall in 1..4 {
        run(&mut us, write(1, wall, vec![put("a", wall.to_string())]));
    }
    let changes = us.changes_above(NS, &VersionVector::new());

    let gap = ingest(&mut eu, 2, Rule::Siblings, vec![changes[0].clone(), changes[2].clone()]);
    assert_eq!((gap.applied, gap.stopped), (1, Some(StopReason::Gap)));
    let rest = ingest(&mut eu, 2, Rule::Siblings, changes);
    assert_eq!((rest.applied, rest.repeated, rest.stopped), (2, 1, None));
    assert_eq!(eu.records, us.records);
}

#[test]
fn ingest_rejects_a_change_with_a_missing_dependency() {
    let (mut us, mut eu, mut ap) = <(MemoryState, MemoryState, MemoryState)>::default();
    run(&mut us, write(1, 1, vec![put("a", "1")]));
    let cause = us.changes_above(NS, &VersionVector::new());
    ingest(&mut eu, 2, Rule::Siblings, cause.clone());
    run(&mut eu, write(2, 2, vec![put("b", "2")]));
    let effect = eu.changes_above(NS, &us.frontier(NS));

    let early = ingest(&mut ap, 3, Rule::Siblings, effect.clone());
    assert_eq!(early.stopped, Some(StopReason::Dependency));
    ingest(&mut ap, 3, Rule::Siblings, cause);
    assert_eq!(ingest(&mut ap, 3, Rule::Siblings, effect).applied, 1);
}

#[test]
fn frontiers_have_a_limited_number_of_actors() {
    let change_of = |region| {
        let mut state = MemoryState::default();
        run(&mut state, write(region, 1, vec![put("a", "1")]));
        state.changes_above(NS, &VersionVector::new()).remove(0)
    };
    let mut us = MemoryState::default();
    let regions = 2..=u16::try_from(ACTORS_MAX).unwrap() + 1;
    let full = ingest(&mut us, 1, Rule::Siblings, regions.map(change_of).collect());
    assert_eq!((full.applied, full.stopped), (ACTORS_MAX as u64, None));

    let rejected = ingest(&mut us, 1, Rule::Siblings, vec![change_of(5000)]);
    assert_eq!((rejected.applied, rejected.stopped), (0, Some(StopReason::TooManyActors)));

    let source_frontier: VersionVector = [(actor(5000), 1)].into_iter().collect();
    let (local, source, time) = (actor(1), actor(9), HybridTime::ZERO);
    let (outdated_keys, diffs, ledger) = Default::default();
    let stage = Stage { namespace: NS, local, source, time, outdated_keys, diffs, ledger };
    let Ok(_) = execute(&mut us, &Command::Stage(stage));
    let since = us.frontier(NS);
    let branches = Branches::default();
    let rule = Rule::Siblings;
    let advance = Advance {
        namespace: NS,
        rule,
        local,
        source,
        time,
        since,
        source_frontier,
        branches,
        forgotten: crate::codec::Added(None),
    };
    let Ok(advanced) = execute(&mut us, &Command::Advance(advance));
    assert_eq!(advanced, Outcome::Advance(Ok(AdvanceOutcome::TooManyActors)));
    assert_eq!(us.frontier(NS), full.frontier);
}

#[test]
fn a_region_rejects_its_own_changes_that_it_lacks() {
    let mut us = MemoryState::default();
    run(&mut us, write(1, 1, vec![put("a", "1")]));
    let changes = us.changes_above(NS, &VersionVector::new());

    let mut restored = MemoryState::default();
    let done = ingest(&mut restored, 1, Rule::Siblings, changes);

    assert_eq!(done.stopped, Some(StopReason::OwnChangeUnknown));
    assert_eq!(restored, MemoryState::default());
}

#[test]
fn a_write_with_an_unseen_context_is_rejected_with_the_frontier_that_it_needs() {
    let mut state = MemoryState::default();
    let needed: VersionVector = [(actor(2), 4)].into_iter().collect();
    let ahead = Operation { context: Some(needed.clone()), ..put("a", "1") };

    let outcome = run(&mut state, write(1, 1, vec![ahead]));

    let frontier = VersionVector::new();
    assert_eq!(outcome, Outcome::Write(Err(Rejection::ContextAhead { needed, frontier })));
    assert_eq!(state, MemoryState::default());
}

#[test]
fn a_write_has_a_later_time_than_the_replaced_value_even_with_a_slow_clock() {
    let mut state = MemoryState::default();
    let rule = Rule::Lww;
    run(&mut state, Write { rule, ..write(1, 1_000, vec![put("a", "fast")]) });
    let slow = written(run(&mut state, Write { rule, ..write(1, 1, vec![put("a", "slow")]) }));

    assert_eq!(slow[0].time, HybridTime::new(1_000, 1).unwrap());
    assert_eq!(values(&state, "a"), ["slow"]);
    assert!(state.ledger.is_empty());
}

#[test]
fn every_region_records_a_conflict_under_the_same_id() {
    let (mut us, mut eu) = (MemoryState::default(), MemoryState::default());
    let rule = Rule::Lww;
    run(&mut us, Write { rule, ..write(1, 5, vec![put("a", "us")]) });
    run(&mut eu, Write { rule, ..write(2, 6, vec![put("a", "eu")]) });
    let (from_us, from_eu) =
        (us.changes_above(NS, &VersionVector::new()), eu.changes_above(NS, &VersionVector::new()));

    ingest(&mut us, 1, rule, from_eu);
    ingest(&mut eu, 2, rule, from_us);

    assert_eq!(values(&us, "a"), ["eu"]);
    assert_eq!(us.records, eu.records);
    // The entries differ only in the time at which they were recorded.
    let without_times = |state: &MemoryState| {
        let mut ledger = state.ledger.clone();
        ledger.values_mut().for_each(|entry| entry.recorded_at = HybridTime::ZERO);
        ledger
    };
    assert_eq!(without_times(&us), without_times(&eu));
    let entry = us.ledger.values().next().unwrap();
    assert_eq!(entry.loser.content, Content::value("us"));
}

#[test]
fn a_write_evicts_the_oldest_siblings_beyond_the_limit() {
    let mut state = MemoryState::default();
    for wall in 0..40u64 {
        let concurrent = Some(VersionVector::new());
        run(
            &mut state,
            write(1, wall, vec![Operation { context: concurrent, ..put("a", wall.to_string()) }]),
        );
    }
    let held = values(&state, "a");
    assert_eq!(held.len(), SIBLINGS_MAX);
    assert_eq!((held[0].as_ref(), held[15].as_ref()), (b"24".as_slice(), b"39".as_slice()));

    let (half, larger) = (SIBLINGS_BYTES_MAX / 2, SIBLINGS_BYTES_MAX + 1);
    for (wall, bytes, kept) in [(40, half, 16), (41, half, 1), (42, 1, 2), (43, larger, 1)] {
        let concurrent = Some(VersionVector::new());
        let large = Operation { context: concurrent, ..put("a", "v".repeat(bytes)) };
        run(&mut state, write(1, wall, vec![large]));
        assert_eq!(values(&state, "a").len(), kept, "after {bytes} bytes");
    }
}

#[test]
fn trim_ignores_events_that_are_not_applied() {
    let mut state = MemoryState::default();
    run(&mut state, write(1, 1, vec![put("a", "1")]));
    let upto: VersionVector = [(actor(1), 99), (actor(2), 5)].into_iter().collect();

    let Ok(outcome) = execute(&mut state, &Command::Trim(Trim { namespace: NS, upto }));

    assert_eq!(outcome, Outcome::Done);
    assert!(state.changes.is_empty());
    assert_eq!(values(&state, "a"), ["1"]);
}

#[test]
fn only_stable_tombstones_are_collected() {
    let mut state = MemoryState::default();
    let rule = Rule::Lww;
    run(&mut state, Write { rule, ..write(1, 1, vec![put("a", "1"), put("b", "1")]) });
    let deleted = Operation { content: Content::Tombstone, ..put("a", "") };
    run(&mut state, Write { rule, ..write(1, 2, vec![deleted]) });
    let keys: Vec<Bytes> = vec!["a".into(), "b".into(), "c".into()];
    let collect = |seq| {
        let stable = [(actor(1), seq), (actor(2), 9)].into_iter().collect();
        let (keys, members) = (keys.clone(), Members::new());
        Command::Collect(Collect { namespace: NS, stable, members, keys })
    };
    assert_eq!(execute(&mut state, &collect(2)), Ok(Outcome::Collect(0)));
    assert!(state.record(NS, b"a").unwrap().is_some());
    assert_eq!(execute(&mut state, &collect(3)), Ok(Outcome::Collect(1)));
    assert_eq!(state.record(NS, b"a"), Ok(None));
    assert_eq!(values(&state, "b"), ["1"]);
}

#[test]
fn a_write_after_a_collection_wins_in_regions_that_still_have_the_tombstone() {
    let rule = Rule::Lww;
    let [mut us, mut eu] = [MemoryState::default(), MemoryState::default()];
    let deleted = Operation { content: Content::Tombstone, ..put("a", "") };
    // Written with a clock that is far ahead.
    run(&mut us, Write { rule, ..write(1, 9_000, vec![deleted]) });
    let log = us.changes_above(NS, &VersionVector::new());
    ingest(&mut eu, 2, rule, log);
    let stable = eu.frontier(NS);
    let keys = vec!["a".into()];
    let members = Members::new();
    let collect = Command::Collect(Collect { namespace: NS, stable, members, keys });
    let collected = execute(&mut eu, &collect);
    assert_eq!(collected, Ok(Outcome::Collect(1)));
    run(&mut eu, Write { rule, ..write(2, 5, vec![put("a", "new")]) });
    let log = eu.changes_above(NS, &us.frontier(NS));
    ingest(&mut us, 1, rule, log);
    assert_eq!(values(&us, "a"), ["new"]);
}

#[test]
fn the_records_of_a_repair_are_invisible_until_it_is_complete() {
    let rule = Rule::Lww;
    let [mut us, mut eu] = [MemoryState::default(), MemoryState::default()];
    run(&mut us, Write { rule, ..write(1, 50, vec![put("cause", "1")]) });
    run(&mut us, Write { rule, ..write(1, 60, vec![put("effect", "1")]) });
    let repair = MemoryRepair { namespace: NS, rule, local: actor(2), source: actor(1) };
    let commands = repair.commands(&eu, &us, 1);
    let advance = commands.iter().position(|it| matches!(it, Command::Advance(_))).unwrap();
    for command in &commands[..advance] {
        let Ok(_) = execute(&mut eu, command);
        assert!(eu.visible_records(NS).is_empty() && eu.frontier(NS).is_empty());
    }
    // A concurrent write has not seen the staged records, and wins or loses by its time.
    run(&mut eu, Write { rule, ..write(2, 55, vec![put("cause", "2"), put("effect", "2")]) });
    let Ok(_) = execute(&mut eu, &commands[advance]);
    let shown = |state: &MemoryState, key: &'static str| {
        let records = state.visible_records(NS);
        records[&Bytes::from(key)].live_at(HybridTime::ZERO).next().unwrap().1.clone()
    };
    assert_eq!((shown(&eu, "cause"), shown(&eu, "effect")), ("2".into(), "1".into()));
    assert!(values(&eu, "effect") == ["2"], "not folded in yet");
    // A write replaces the value that readers see.
    let log = eu.frontier(NS);
    run(&mut eu, Write { rule, ..write(2, 1, vec![put("effect", "3")]) });
    assert_eq!((shown(&eu, "effect"), eu.ledger.len()), ("3".into(), 1), "one value lost");
    assert_eq!(eu.changes_above(NS, &log)[0].depends_on, log);
    for command in &commands[advance + 1..] {
        let Ok(_) = execute(&mut eu, command);
    }
    assert!(eu.staging.is_empty() && eu.staged.is_empty());
    assert_eq!((shown(&eu, "cause"), shown(&eu, "effect")), ("2".into(), "3".into()));
    assert_eq!(eu.ledger.len(), 2);
}

/// The source may delete more between two comparisons, and a deletion has no digest to compare.
#[test]
fn deletions_that_an_earlier_comparison_staged_are_sent_again() {
    let rule = Rule::Lww;
    let [mut us, mut eu] = [MemoryState::default(), MemoryState::default()];
    let deleted = Operation { content: Content::Tombstone, ..put("dead", "") };
    run(&mut us, Write { rule, ..write(1, 50, vec![put("live", "1"), deleted]) });
    let (local, source) = (actor(2), actor(1));
    let repair = MemoryRepair { namespace: NS, rule, local, source };
    let commands = repair.commands(&eu, &us, 1);
    let advance = commands.iter().position(|it| matches!(it, Command::Advance(_))).unwrap();
    for command in &commands[..advance] {
        let Ok(_) = execute(&mut eu, command);
    }
    let [live, dead] = [Bytes::from("live"), Bytes::from("dead")];
    let leaves = [&live, &dead].map(|key| crate::merkle::leaf_of(key));
    let basis = Basis {
        recall: crate::codec::Added(None),
        rule,
        applied: eu.frontier(NS),
        source_frontier: us.frontier(NS),
    };
    assert_eq!(eu.outdated_keys(NS, &leaves, &basis), std::slice::from_ref(&dead));
    let listed = leaves.map(|leaf| eu.list(NS, leaf, &basis).len());
    assert_eq!(listed, [1, 0]);

    // The source no longer has a value of either key.
    let diffs = [&live, &dead].map(|key| RecordDiff::absent(key.clone())).to_vec();
    let (outdated_keys, ledger, time) = (Vec::new(), Vec::new(), HybridTime::ZERO);
    let stage = Stage { namespace: NS, local, source, time, outdated_keys, diffs, ledger };
    let Ok(_) = execute(&mut eu, &Command::Stage(stage));
    let is_absence = |key: &Bytes| eu.staged[&(NS, key.clone())].is_absence();
    assert!(is_absence(&live) && !is_absence(&dead), "a deletion is not replaced by an absence");
}

#[test]
fn the_staged_records_of_a_lost_source_are_discarded() {
    let rule = Rule::Lww;
    let [mut us, mut eu, mut ap] = <[MemoryState; 3]>::default();
    for seq in 0..4 {
        run(
            &mut us,
            Write { rule, ..write(1, 50 + seq, vec![put("k", "lost"), put("l", "lost")]) },
        );
    }
    let repair = MemoryRepair { namespace: NS, rule, local: actor(2), source: actor(1) };
    let commands = repair.commands(&eu, &us, 1);
    for command in &commands[..commands.len() - 3] {
        let Ok(_) = execute(&mut eu, command);
    }
    assert_eq!(eu.staged.len(), 1, "the repair is incomplete");
    run(&mut eu, Write { rule, ..write(2, 60, vec![put("k", "new")]) });
    let log = eu.changes_above(NS, &ap.frontier(NS));
    assert_eq!(ingest(&mut ap, 3, rule, log).applied, 1, "it does not depend on `us`");
    let other = MemoryRepair { source: actor(3), ..repair };
    for command in other.commands(&eu, &ap, 1) {
        let Ok(_) = execute(&mut eu, &command);
    }
    assert_eq!(eu.records, ap.records);
    assert!(eu.staged.is_empty());
}

#[test]
fn an_expiry_deletes_a_value_but_not_concurrent_ones() {
    let [mut us, mut eu] = [MemoryState::default(), MemoryState::default()];
    let until = |wall| Content::Value { data: "v".into(), expire: HybridTime::new(wall, 0) };
    let operation = |key, wall| Operation { content: until(wall), ..put(key, "") };
    let dots: Vec<Dot> =
        written(run(&mut us, write(1, 1, vec![operation("a", 10), operation("b", 90)])))
            .into_iter()
            .map(|written| written.dot)
            .collect();
    run(&mut eu, write(2, 1, vec![put("a", "concurrent")]));
    let changes = eu.changes_above(NS, &us.frontier(NS));
    ingest(&mut us, 1, Rule::Siblings, changes);
    let expire = |wall, actor, values| {
        let time = HybridTime::new(wall, 0).unwrap();
        let rule = Rule::Siblings;
        Command::Expire(Expire { namespace: NS, rule, actor, time, values })
    };
    let values = vec![(Bytes::from("a"), dots[0]), (Bytes::from("b"), dots[1])];
    assert_eq!(execute(&mut us, &expire(9, actor(1), values.clone())), Ok(Outcome::Expire(0)));
    assert_eq!(us.frontier(NS).get(actor(1)), 2, "nothing was written");
    assert_eq!(execute(&mut us, &expire(10, actor(1), values.clone())), Ok(Outcome::Expire(1)));
    assert_eq!(execute(&mut us, &expire(10, actor(1), values)), Ok(Outcome::Expire(0)));
    assert_eq!(self::values(&us, "a"), ["concurrent"]);
    assert_eq!(self::values(&us, "b"), ["v"]);

    let changes = us.changes_above(NS, &eu.frontier(NS));
    ingest(&mut eu, 2, Rule::Siblings, changes);
    assert_eq!(eu.records, us.records);
}

#[test]
fn an_expiry_does_not_delete_a_concurrent_newer_value() {
    let rule = Rule::Lww;
    let [mut us, mut eu] = [MemoryState::default(), MemoryState::default()];
    let content = Content::Value { data: "short-lived".into(), expire: HybridTime::new(30, 0) };
    let first = written(run(
        &mut us,
        Write { rule, ..write(1, 1, vec![Operation { content, ..put("k", "") }]) },
    ));
    let log = us.changes_above(NS, &eu.frontier(NS));
    ingest(&mut eu, 2, rule, log);
    // The slow clock gives it the same time as the value that it replaces.
    run(&mut eu, Write { rule, ..write(2, 1, vec![put("k", "permanent")]) });

    let (actor, time) = (actor(1), HybridTime::new(30, 0).unwrap());
    let values = vec![(Bytes::from("k"), first[0].dot)];
    let expire = Command::Expire(Expire { namespace: NS, rule, actor, time, values });
    assert_eq!(execute(&mut us, &expire), Ok(Outcome::Expire(1)));
    assert!(self::values(&us, "k").is_empty());

    let (from_us, from_eu) =
        (us.changes_above(NS, &eu.frontier(NS)), eu.changes_above(NS, &us.frontier(NS)));
    ingest(&mut us, 1, rule, from_eu);
    ingest(&mut eu, 2, rule, from_us);
    assert_eq!(self::values(&us, "k"), ["permanent"]);
    assert_eq!(us.records, eu.records);
    assert!(us.ledger.is_empty() && eu.ledger.is_empty(), "nothing was lost");
}

/// A step of a random history of three regions.
#[derive(Clone, Debug)]
enum Step {
    Write {
        region: u16,
        key: u8,
        wall: u64,
        delete: bool,
        expires: bool,
        context_of: Option<u16>,
    },
    Expire {
        at: u16,
        wall: u64,
    },
    Pull {
        into: u16,
        from: u16,
    },
    Collect {
        at: u16,
    },
    Trim {
        at: u16,
    },
    /// Executes only some of the repair's commands.
    Repair {
        into: u16,
        from: u16,
        commands: usize,
    },
}

fn any_step() -> impl Strategy<Value = Step> {
    let region = || 1u16..4;
    prop_oneof![
        (region(), 0u8..3, 0u64..30, any::<(bool, bool)>(), prop::option::of(region())).prop_map(
            |(region, key, wall, (delete, expires), context_of)| Step::Write {
                region,
                key,
                wall,
                delete,
                expires,
                context_of
            }
        ),
        (region(), 0u64..60).prop_map(|(at, wall)| Step::Expire { at, wall }),
        (region(), region()).prop_map(|(into, from)| Step::Pull { into, from }),
        region().prop_map(|at| Step::Collect { at }),
        region().prop_map(|at| Step::Trim { at }),
        (region(), region(), 0usize..6).prop_map(|(into, from, commands)| Step::Repair {
            into,
            from,
            commands
        }),
    ]
}

/// By receiver and sender: the latest frontier that a region has reported to another, which has all
/// events of the sender.
type Reported = BTreeMap<(u16, u16), VersionVector>;

/// Collects the tombstones of a region that are stable according to the reports that it has
/// received.
fn collect(regions: &mut [MemoryState; 3], reported: &Reported, at: u16) {
    let state = &mut regions[usize::from(at) - 1];
    let mut stable = state.frontier(NS);
    for other in (1..4).filter(|&other| other != at) {
        stable = stable.meet(reported.get(&(at, other)).unwrap_or(&VersionVector::new()));
    }
    let keys: Vec<Bytes> = state.records.keys().map(|(_, key)| key.clone()).collect();
    let members = Members::new();
    let command = Command::Collect(Collect { namespace: NS, stable, members, keys });
    let Ok(_) = execute(state, &command);
}

/// Deletes the expired values that a region has written.
fn expire(state: &mut MemoryState, at: u16, wall: u64, rule: Rule) {
    let (actor, time) = (actor(at), HybridTime::new(wall, 0).unwrap());
    let held = state.records.iter().flat_map(|((_, key), record)| {
        record.siblings().iter().map(move |held| (key.clone(), held.dot))
    });
    let values = held.filter(|(_, dot)| dot.actor == actor).collect();
    let Ok(_) =
        execute(state, &Command::Expire(Expire { namespace: NS, rule, actor, time, values }));
}

fn pull(regions: &mut [MemoryState; 3], reported: &mut Reported, into: u16, from: u16, rule: Rule) {
    let frontier = regions[usize::from(into) - 1].frontier(NS);
    let changes = regions[usize::from(from) - 1].changes_above(NS, &frontier);
    ingest(&mut regions[usize::from(into) - 1], into, rule, changes);
    report(regions, reported, into, from);
}

fn report(regions: &[MemoryState; 3], reported: &mut Reported, into: u16, from: u16) {
    let frontier = regions[usize::from(from) - 1].frontier(NS);
    let local = regions[usize::from(into) - 1].frontier(NS);
    if frontier.get(actor(from)) <= local.get(actor(from)) {
        reported.insert((into, from), frontier);
    }
}

fn repair(
    regions: &mut [MemoryState; 3],
    reported: &mut Reported,
    into: u16,
    from: u16,
    rule: Rule,
    commands: usize,
) {
    if into == from {
        return;
    }
    let repair = MemoryRepair { namespace: NS, rule, local: actor(into), source: actor(from) };
    let source = regions[usize::from(from) - 1].clone();
    if !source.is_folded(NS) {
        return;
    }
    let receiver = &mut regions[usize::from(into) - 1];
    for command in repair.commands(receiver, &source, 1).iter().take(commands) {
        let Ok(outcome) = execute(receiver, command);
        assert!(is_repaired(&outcome), "{command:?}: {outcome:?}");
    }
    report(regions, reported, into, from);
}

proptest! {
    #[test]
    fn regions_converge_after_any_history(
        steps in prop::collection::vec(any_step(), 0..60), lww: bool,
    ) {
        let rule = if lww { Rule::Lww } else { Rule::Siblings };
        let mut regions: [MemoryState; 3] = Default::default();
        let mut reported = Reported::new();
        for (number, step) in steps.into_iter().enumerate() {
            match step {
                Step::Write { region, key, wall, delete, expires, context_of } => {
                    let key = Bytes::from(vec![key]);
                    let context = context_of.and_then(|from| {
                        let held = regions[usize::from(from) - 1].record(NS, &key).unwrap();
                        held.map(|record| record.context().clone())
                    });
                    let content = if delete {
                        Content::Tombstone
                    } else {
                        let expire = HybridTime::new(wall + 5, 0).filter(|_| expires);
                        Content::Value { data: number.to_string().into(), expire }
                    };
                    let operation = Operation { key, content, context };
                    let command = Write { rule, ..write(region, wall, vec![operation]) };
                    run(&mut regions[usize::from(region) - 1], command);
                }
                Step::Expire { at, wall } => {
                    expire(&mut regions[usize::from(at) - 1], at, wall, rule);
                }
                Step::Pull { into, from } => pull(&mut regions, &mut reported, into, from, rule),
                Step::Collect { at } => collect(&mut regions, &reported, at),
                Step::Trim { at } => {
                    let state = &mut regions[usize::from(at) - 1];
                    let upto = state.frontier(NS);
                    let Ok(_) = execute(state, &Command::Trim(Trim { namespace: NS, upto }));
                }
                Step::Repair { into, from, commands } => {
                    repair(&mut regions, &mut reported, into, from, rule, commands);
                }
            }
        }
        for state in &mut regions {
            let fold = Fold { namespace: NS, keys: u32::MAX, bytes: u32::MAX };
            let Ok(_) = execute(state, &Command::Fold(fold));
        }
        for into in 1..4 {
            for from in (1..4).filter(|&from| from != into) {
                repair(&mut regions, &mut reported, into, from, rule, usize::MAX);
            }
        }
        for _ in 0..2 {
            for into in 1..4 {
                for from in (1..4).filter(|&from| from != into) {
                    pull(&mut regions, &mut reported, into, from, rule);
                }
            }
        }
        for at in 1..4 {
            collect(&mut regions, &reported, at);
            let dead = regions[usize::from(at) - 1].records.values().filter(|held| held.is_dead());
            prop_assert_eq!(dead.count(), 0, "all regions have all deletions");
        }
        // Contexts may differ, because they do not include collected records.
        let siblings = |state: &MemoryState| -> Vec<_> {
            let records = state.records.iter();
            records.map(|(key, record)| (key.clone(), record.siblings().to_vec())).collect()
        };
        for other in &regions[1..] {
            prop_assert_eq!(siblings(&regions[0]), siblings(other));
            prop_assert_eq!(&regions[0].frontiers, &other.frontiers);
        }
    }
}

#[test]
fn a_region_writes_only_while_it_is_active_in_the_writes_incarnation() {
    let mut eu = MemoryState::default();
    let set = |state: &mut MemoryState, incarnation, to: MemberState| {
        let member = Member { incarnation, state: to };
        record_member(state, 2, member);
        member
    };
    let first = write(2, 1, vec![put("k", "v")]);
    written(run(&mut eu, first.clone()));
    for state in [MemberState::Regressed, MemberState::Fenced] {
        let member = set(&mut eu, 1, state);
        assert_eq!(run(&mut eu, first.clone()), Outcome::Write(Err(Rejection::NotActive(member))));
    }
    let member = set(&mut eu, 2, MemberState::Active);
    assert_eq!(
        run(&mut eu, first),
        Outcome::Write(Err(Rejection::NotActive(member))),
        "the write is of the previous incarnation"
    );
    let mut next = write(2, 1, vec![put("k", "w")]);
    next.actor.incarnation = 2;
    written(run(&mut eu, next));
}

#[test]
fn a_fenced_region_is_rejected_as_a_source_but_others_may_forward_its_writes() {
    let (mut us, mut eu) = (MemoryState::default(), MemoryState::default());
    execute(&mut us, &Command::Write(write(1, 1, vec![put("k", "v")]))).unwrap();
    let fenced = Member { incarnation: 1, state: MemberState::Fenced };
    record_member(&mut eu, 1, fenced);
    let changes = us.changes_above(NS, &VersionVector::new());
    let from = |source| {
        let (rule, local, changes) = (Rule::Lww, actor(2), changes.clone());
        let time = time_of(&changes);
        Ingest { namespace: NS, rule, local, source, time, changes }
    };
    let Ok(ingested) = ingest::execute(&mut eu, &from(actor(1)));
    assert_eq!((ingested.applied, ingested.stopped), (0, Some(StopReason::SourceRejected)));
    let repair = MemoryRepair { namespace: NS, rule: Rule::Lww, local: actor(2), source: actor(1) };
    for command in repair.commands(&eu, &us, 9) {
        let Ok(outcome) = execute(&mut eu, &command);
        let is_rejected = matches!(
            outcome,
            Outcome::Stage(Err(SourceRejected))
                | Outcome::Advance(Err(SourceRejected))
                | Outcome::Fold(_)
        );
        assert!(is_rejected, "{command:?}: {outcome:?}");
    }
    let Ok(ingested) = ingest::execute(&mut eu, &from(actor(3)));
    assert_eq!((ingested.applied, ingested.stopped), (1, None));
}

#[test]
fn starting_over_drops_all_data_but_keeps_values_that_others_lack_for_review() {
    let mut eu = MemoryState::default();
    let ingested = Change {
        actor: actor(1),
        branch: Branch::default(),
        first_seq: 1,
        depends_on: VersionVector::new(),
        commit: Vec::new(),
        stamp: None,
        request: None,
        deltas: vec![Delta {
            key: Bytes::from_static(b"theirs"),
            sibling: Sibling {
                epoch: crate::policy::Epoch::ZERO,
                dot: Dot { actor: actor(1), seq: 1 },
                time: HybridTime::ZERO,
                request: None,
                content: Content::value("t"),
            },
            supersedes: Vec::new(),
            evicted: Eviction::default(),
        }],
    };
    let (rule, local, source) = (Rule::Lww, actor(2), actor(1));
    let (time, changes) = (HybridTime::ZERO, vec![ingested]);
    let ingest = Ingest { namespace: NS, rule, local, source, time, changes };
    execute(&mut eu, &Command::Ingest(ingest)).unwrap();
    for (key, value) in [("shared", "1"), ("unique", "2"), ("unique", "3")] {
        execute(&mut eu, &Command::Write(write(2, 1, vec![put(key, value)]))).unwrap();
    }
    let known = [(NS, [(actor(2), 1)].into_iter().collect())].into();
    let local = Actor { incarnation: 2, ..actor(2) };
    let fenced = Member { incarnation: 1, state: MemberState::Fenced };
    record_member(&mut eu, 3, fenced);
    let members: Members = [(RegionId(4), fenced)].into_iter().collect();
    let start = Command::StartOver(StartOver { local, known, members });
    execute(&mut eu, &start).unwrap();
    assert!(eu.records.is_empty() && eu.changes.is_empty() && eu.frontiers.is_empty());
    let kept: Vec<_> = eu.review.values().map(|held| (held.dot.seq, &held.content)).collect();
    assert_eq!(kept, [(1, &Content::value("t")), (3, &Content::value("3"))], "of any origin");
    let joining = Member { incarnation: 2, state: MemberState::Joining };
    let known: Vec<_> = eu.members.iter().collect();
    assert_eq!(known, [(RegionId(2), joining), (RegionId(4), fenced)], "as in the other region");

    execute(&mut eu, &Command::Write(write(2, 1, vec![put("k", "v")]))).unwrap();
    let before = eu.clone();
    execute(&mut eu, &start).unwrap();
    assert_eq!(eu, before, "only once for each incarnation");

    let writes = vec![
        (Bytes::from_static(b"unique"), Dot { actor: actor(2), seq: 3 }),
        (Bytes::from_static(b"theirs"), Dot { actor: actor(1), seq: 1 }),
    ];
    execute(&mut eu, &Command::RemoveReviewed(RemoveReviewed { namespace: NS, writes })).unwrap();
    assert!(eu.review.is_empty());
}

/// Staged records are visible before they are folded in, and their source may be lost by then.
#[test]
fn visible_staged_values_are_kept_for_review() {
    let rule = Rule::Lww;
    let [mut us, mut eu] = [MemoryState::default(), MemoryState::default()];
    run(&mut us, Write { rule, ..write(1, 60, vec![put("both", "theirs"), put("new", "theirs")]) });
    run(&mut eu, Write { rule, ..write(2, 50, vec![put("both", "own")]) });
    let (local, source) = (actor(2), actor(1));
    let repair = MemoryRepair { namespace: NS, rule, local, source };
    let commands = repair.commands(&eu, &us, 1);
    for command in &commands[..commands.len() - 1] {
        let Ok(_) = execute(&mut eu, command);
    }
    assert!(!eu.is_folded(NS));
    let local = Actor { incarnation: 2, ..local };
    let (known, members) = (BTreeMap::new(), Members::new());
    let Ok(_) = execute(&mut eu, &Command::StartOver(StartOver { local, known, members }));
    let kept = eu.review.iter().map(|((_, key, _), held)| (&key[..], &held.content));
    let kept: BTreeSet<_> = kept.map(|(key, content)| (key, format!("{content:?}"))).collect();
    let expected = [("both", "own"), ("both", "theirs"), ("new", "theirs")];
    let expected =
        expected.map(|(key, value)| (key.as_bytes(), format!("{:?}", Content::value(value))));
    assert_eq!(kept, expected.into());
}

#[test]
fn tombstones_are_not_collected_if_the_members_have_changed() {
    let mut eu = MemoryState::default();
    let mut removal = put("k", "v");
    removal.content = Content::Tombstone;
    execute(&mut eu, &Command::Write(write(2, 1, vec![removal]))).unwrap();
    let joining = Member { incarnation: 1, state: MemberState::Joining };
    record_member(&mut eu, 4, joining);
    let collect = |members| {
        let (stable, keys) =
            ([(actor(2), 1)].into_iter().collect(), vec![Bytes::from_static(b"k")]);
        Command::Collect(Collect { namespace: NS, stable, members, keys })
    };
    assert_eq!(execute(&mut eu, &collect(Members::new())), Ok(Outcome::Collect(0)));
    let members = eu.members.clone();
    assert_eq!(execute(&mut eu, &collect(members)), Ok(Outcome::Collect(1)));
}
