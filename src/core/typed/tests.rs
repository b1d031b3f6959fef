//! The semantics of each type, and random programs in several regions, compared with a model.
//!
//! The model has no records, elements or merges. It keeps every operation with the frontier that
//! its region had before, and derives the visible values from that alone.

mod duplicates;
mod expiry;

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;
use crate::{
    Change,
    command::{Collect, Command, Ingest, Outcome, Write, WriteOutcome, WriteResult},
    element,
    execute::{ShardState, execute},
    id::{Actor, NamespaceId, RegionId, RequestId},
    ledger::LedgerEntry,
    members::Members,
    testing::{MemoryRepair, MemoryState, is_repaired},
    vector::{VersionVector, tests::any_vector},
};

const NS: NamespaceId = NamespaceId(5);

fn actor(region: u16) -> Actor {
    Actor { region: RegionId(region), incarnation: 1 }
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn on(key: &str, path: &[&str], action: Action) -> Mutation {
    let path = path.iter().map(|name| bytes(name)).collect();
    Mutation { key: bytes(key), path, action, context: None, expire: None }
}

pub(crate) fn any_mutation() -> impl Strategy<Value = Mutation> {
    let part = || prop::collection::vec(any::<u8>(), 0..8).prop_map(Bytes::from);
    let action = prop_oneof![
        any::<i64>().prop_map(Action::Add),
        part().prop_map(Action::Insert),
        part().prop_map(Action::Remove),
        part().prop_map(Action::Assign),
        Just(Action::Enable),
        Just(Action::Disable),
        part().prop_map(Action::Maximum),
        part().prop_map(Action::Minimum),
        Just(Action::Clear),
    ];
    let path = prop::collection::vec(part(), 0..3);
    let expire = prop::option::of(any::<u64>().prop_map(HybridTime::from_bits));
    (part(), path, action, prop::option::of(any_vector()), expire).prop_map(
        |(key, path, action, context, expire)| Mutation { key, path, action, context, expire },
    )
}

pub(crate) fn any_mutation_error() -> impl Strategy<Value = MutationError> {
    let kind = prop::option::of(prop::sample::select(Kind::ALL.to_vec()));
    prop_oneof![
        Just(MutationError::NotAllowedByRule),
        Just(MutationError::Overflow),
        kind.prop_map(MutationError::OtherKind),
        Just(MutationError::TooManyElements),
        Just(MutationError::Insufficient),
        Just(MutationError::Incomparable),
    ]
}

struct Region {
    number: u16,
    rule: Rule,
    state: MemoryState,
    wall: u64,
}

impl Region {
    fn new(number: u16, rule: Rule) -> Self {
        // So that random programs reverse additions with and without a trail.
        let level = if number == 3 { crate::level::THIRD } else { crate::level::FIRST };
        Self { number, rule, state: MemoryState { level, ..MemoryState::default() }, wall: 0 }
    }

    fn run(&mut self, mutations: Vec<Mutation>) -> WriteOutcome {
        self.request(None, mutations)
    }

    fn request(&mut self, request: Option<RequestId>, mutations: Vec<Mutation>) -> WriteOutcome {
        self.wall += 1;
        let write = Write {
            namespace: NS,
            rule: self.rule,
            actor: actor(self.number),
            time: HybridTime::new(self.wall, 0).unwrap(),
            request,
            checks: Vec::new(),
            operations: Vec::new(),
            mutations,
            extent: Default::default(),
            stamp: None,
            erased_until: None,
        };
        match execute(&mut self.state, &Command::Write(write)) {
            Ok(Outcome::Write(Ok(outcome))) => outcome,
            other => panic!("not executed: {other:?}"),
        }
    }

    fn mutate(&mut self, mutation: Mutation) -> WriteResult {
        match self.run(vec![mutation]) {
            WriteOutcome::Written(mut results) => results.remove(0),
            other => panic!("not written: {other:?}"),
        }
    }

    fn expect_rejection(&mut self, mutation: Mutation) -> MutationError {
        let before = self.state.clone();
        let WriteOutcome::MutationRejected(rejected) = self.run(vec![mutation]) else {
            panic!("not rejected")
        };
        assert_eq!(self.state, before, "a rejected mutation has no effect");
        rejected.error
    }

    fn pull(&mut self, from: &Self) {
        let changes = from.state.changes_above(NS, &self.state.frontier(NS));
        self.ingest(changes);
    }

    fn ingest(&mut self, changes: Vec<Change>) {
        let (local, source) = (actor(self.number), actor(99));
        let time = HybridTime::ZERO;
        let ingest = Ingest { namespace: NS, rule: self.rule, local, source, time, changes };
        let Ok(Outcome::Ingest(outcome)) = execute(&mut self.state, &Command::Ingest(ingest))
        else {
            panic!("not ingested")
        };
        assert_eq!(outcome.stopped, None);
    }

    fn repair(&mut self, from: &Self) {
        let repair = MemoryRepair {
            namespace: NS,
            rule: self.rule,
            local: actor(self.number),
            source: actor(from.number),
        };
        for command in repair.commands(&self.state, &from.state, 3) {
            let Ok(outcome) = execute(&mut self.state, &command);
            assert!(is_repaired(&outcome), "{outcome:?}");
        }
    }

    /// Drops the tombstones that `stable` covers.
    fn collect(&mut self, stable: VersionVector) {
        let keys = self.state.records_in(NS).map(|(key, _)| key.clone()).collect();
        let members = Members::new();
        let collect = Collect { namespace: NS, stable, members, keys };
        let Ok(_) = execute(&mut self.state, &Command::Collect(collect));
    }

    fn frontier(&self) -> VersionVector {
        self.state.frontier(NS)
    }

    /// The siblings of all visible records. Contexts may differ between regions, which collect
    /// tombstones at different times.
    fn live(&self) -> BTreeMap<&Bytes, &[Sibling]> {
        let live = self.state.records_in(NS).filter(|(_, record)| !record.is_dead());
        live.map(|(key, record)| (key, record.siblings())).collect()
    }

    fn read(&self, key: &str, path: &[&str]) -> Vec<Value> {
        let path: Vec<Bytes> = path.iter().map(|name| bytes(name)).collect();
        let prefix = element::prefix(key.as_bytes(), &path);
        let end = element::prefix_end(&prefix);
        let Ok(held) = self.state.elements(NS, &prefix, end.as_deref(), usize::MAX);
        let mut assembly = Assembly::at_depth(path.len());
        for (key, record) in held {
            assembly.add(&Element::from_key(&key).unwrap(), &record);
        }
        assembly.finish()
    }
}

fn pair(rule: Rule) -> (Region, Region) {
    (Region::new(1, rule), Region::new(2, rule))
}

fn sync(left: &mut Region, right: &mut Region) {
    left.pull(right);
    right.pull(left);
    assert_eq!(left.live(), right.live());
}

fn set(members: &[&str]) -> Vec<Value> {
    vec![Value::Set(members.iter().map(|member| bytes(member)).collect())]
}

#[test]
fn every_addition_counts_exactly_once() {
    let (mut us, mut eu) = pair(Rule::Counter);
    assert_eq!(us.mutate(on("k", &[], Action::Add(5))).sum, Some(5));
    eu.mutate(on("k", &[], Action::Add(7)));
    sync(&mut us, &mut eu);
    assert_eq!(us.mutate(on("k", &[], Action::Add(-2))).sum, Some(10));
    sync(&mut us, &mut eu);
    sync(&mut us, &mut eu);
    assert_eq!(eu.read("k", &[]), [Value::Counter(10)]);
}

#[test]
fn a_deletion_of_a_counter_removes_only_the_additions_that_it_had_seen() {
    let (mut us, mut eu) = pair(Rule::Counter);
    us.mutate(on("k", &[], Action::Add(10)));
    eu.mutate(on("k", &[], Action::Add(1)));
    sync(&mut us, &mut eu);
    us.mutate(on("k", &[], Action::Add(3)));
    eu.mutate(on("k", &[], Action::Clear));
    assert!(eu.read("k", &[]).is_empty());
    sync(&mut us, &mut eu);
    assert_eq!(us.read("k", &[]), [Value::Counter(3)]);
    // Concurrent deletions subtract the same additions only once.
    us.mutate(on("k", &[], Action::Clear));
    eu.mutate(on("k", &[], Action::Clear));
    us.mutate(on("k", &[], Action::Add(4)));
    sync(&mut us, &mut eu);
    assert_eq!(eu.read("k", &[]), [Value::Counter(4)]);
}

#[test]
fn a_deletion_subtracts_the_total_that_it_had_seen_not_the_present_one() {
    let (mut us, mut eu) = pair(Rule::Counter);
    us.mutate(on("k", &[], Action::Add(1)));
    sync(&mut us, &mut eu);
    eu.mutate(on("k", &[], Action::Clear));
    us.mutate(on("k", &[], Action::Add(-1)));
    us.mutate(on("k", &[], Action::Add(5)));
    sync(&mut us, &mut eu);
    assert_eq!(eu.read("k", &[]), [Value::Counter(4)]);
}

#[test]
fn a_request_that_several_regions_executed_counts_once() {
    let mut regions: Vec<Region> =
        (1..4).map(|number| Region::new(number, Rule::Counter)).collect();
    let request = Some(RequestId { client: 7, number: 1 });
    for region in &mut regions {
        region.mutate(on("k", &[], Action::Add(100)));
        region.request(request, vec![on("k", &[], Action::Add(5)), on("j", &[], Action::Add(-2))]);
    }
    // Two rounds, because the reversals must be replicated, too.
    for _ in 0..2 {
        for (at, from) in [(0, 1), (1, 2), (2, 0), (0, 2), (1, 0), (2, 1)] {
            let changes = regions[from].state.changes_above(NS, &regions[at].frontier());
            regions[at].ingest(changes);
        }
    }
    for region in &regions {
        assert_eq!(region.read("k", &[]), [Value::Counter(305)]);
        assert_eq!(region.read("j", &[]), [Value::Counter(-2)]);
        assert_eq!(region.live(), regions[0].live());
    }
}

const REQUEST: Option<RequestId> = Some(RequestId { client: 7, number: 1 });

#[test]
fn a_deletion_that_had_seen_both_duplicates_removes_both() {
    let [mut us, mut eu, mut ap] = [1, 2, 3].map(|number| Region::new(number, Rule::Counter));
    us.request(REQUEST, vec![on("k", &[], Action::Add(5))]);
    eu.request(REQUEST, vec![on("k", &[], Action::Add(5))]);
    ap.pull(&us);
    ap.pull(&eu);
    ap.mutate(on("k", &[], Action::Clear));
    eu.pull(&us);
    for _ in 0..2 {
        sync(&mut eu, &mut ap);
        sync(&mut us, &mut eu);
    }
    assert_eq!(us.read("k", &[]), [Value::Counter(0)]);
    assert_eq!(ap.mutate(on("k", &[], Action::Add(1))).sum, Some(1));
}

#[test]
fn duplicates_are_detected_even_if_one_of_their_operations_had_no_effect() {
    let (mut us, mut eu) = pair(Rule::Map);
    us.mutate(on("k", &["best"], Action::Maximum(bytes("9"))));
    sync(&mut us, &mut eu);
    let mutations = || {
        let best = on("k", &["best"], Action::Maximum(bytes("5")));
        vec![best, on("k", &["visits"], Action::Add(1))]
    };
    us.request(REQUEST, mutations());
    let first = eu.request(REQUEST, mutations());
    // Two rounds, because the reversals must be replicated, too.
    us.pull(&eu);
    eu.pull(&us);
    sync(&mut us, &mut eu);
    assert_eq!(us.read("k", &["visits"]), [Value::Counter(1)]);
    assert_eq!(eu.request(REQUEST, mutations()), first, "a repetition returns the first result");
}

#[test]
fn a_deletion_of_one_duplicate_does_not_affect_the_other() {
    let (mut us, mut eu) = pair(Rule::Counter);
    us.mutate(on("k", &[], Action::Add(100)));
    sync(&mut us, &mut eu);
    eu.request(REQUEST, vec![on("k", &[], Action::Add(5))]);
    eu.mutate(on("k", &[], Action::Clear));
    us.request(REQUEST, vec![on("k", &[], Action::Add(5))]);
    sync(&mut us, &mut eu);
    // The deletion had not seen the addition that counts.
    assert_eq!(us.read("k", &[]), [Value::Counter(5)]);
}

#[test]
fn a_rejected_request_stays_rejected_when_it_is_repeated() {
    let mut us = Region::new(1, Rule::Counter);
    us.mutate(on("k", &[], Action::Add(i64::MAX)));
    let again = || vec![on("k", &[], Action::Add(1))];
    let rejected = us.request(REQUEST, again());
    assert!(matches!(rejected, WriteOutcome::MutationRejected(_)));
    us.mutate(on("k", &[], Action::Add(-10)));
    assert_eq!(us.request(REQUEST, again()), rejected);
}

#[test]
fn an_element_holds_one_value_per_region_even_if_written_with_old_contexts() {
    let (mut us, mut eu) = pair(Rule::Map);
    let stale = Some(VersionVector::new());
    let write = |region: &mut Region, field: &str, action: Action| {
        let mutation = on("k", &[field], action);
        region.mutate(Mutation { context: stale.clone(), ..mutation });
    };
    for number in 0..20 {
        for region in [&mut us, &mut eu] {
            write(region, "tags", Action::Insert(bytes("x")));
            write(region, "vip", Action::Enable);
            write(region, "name", Action::Assign(bytes(&format!("{number}"))));
            write(region, "best", Action::Maximum(bytes(&format!("{number:02}"))));
        }
    }
    sync(&mut us, &mut eu);
    for record in us.state.records.values() {
        assert_eq!(record.siblings().len(), 2);
    }
    // The record holds the last assignment of each region. One of them is visible, and the ledger
    // has all others.
    assert_eq!((us.state.ledger.len(), eu.state.ledger.len()), (39, 39));
    assert_eq!(us.read("k", &["best"]), [Value::Max(bytes("19"))]);
}

#[test]
fn the_tombstones_of_a_deleted_counter_are_collected() {
    let (mut us, mut eu) = pair(Rule::Counter);
    us.mutate(on("k", &[], Action::Add(1)));
    sync(&mut us, &mut eu);
    eu.mutate(on("k", &[], Action::Clear));
    sync(&mut us, &mut eu);
    assert!(us.state.records.values().all(Record::is_dead));
    us.collect(us.frontier());
    assert!(us.state.records.is_empty());
    // `eu` still has the counter tombstones, and drops them with the next count.
    us.mutate(on("k", &[], Action::Add(2)));
    sync(&mut us, &mut eu);
    assert_eq!(eu.read("k", &[]), [Value::Counter(2)]);
}

#[test]
fn an_addition_that_would_overflow_is_rejected_without_effect() {
    let (mut us, mut eu) = pair(Rule::Counter);
    us.mutate(on("k", &[], Action::Add(i64::MAX)));
    assert_eq!(us.expect_rejection(on("k", &[], Action::Add(1))), MutationError::Overflow);
    let both = vec![on("other", &[], Action::Add(1)), on("k", &[], Action::Add(1))];
    let WriteOutcome::MutationRejected(rejected) = us.run(both) else { panic!("not rejected") };
    assert_eq!(rejected, RejectedMutation { mutation: 1, error: MutationError::Overflow });
    assert!(us.read("other", &[]).is_empty());
    eu.mutate(on("k", &[], Action::Add(i64::MAX)));
    sync(&mut us, &mut eu);
    assert_eq!(us.read("k", &[]), [Value::Counter(2 * i128::from(i64::MAX))]);
    assert_eq!(us.expect_rejection(on("k", &[], Action::Add(1))), MutationError::Overflow);
    let back = us.mutate(on("k", &[], Action::Add(-1)));
    assert_eq!(back.sum, Some(i64::MAX), "the sum is clamped");
    assert_eq!(us.mutate(on("k", &[], Action::Add(1 - i64::MAX))).sum, Some(i64::MAX));
}

#[test]
fn a_set_entry_survives_a_removal_that_had_not_seen_its_addition() {
    let (mut us, mut eu) = pair(Rule::Set);
    us.mutate(on("k", &[], Action::Insert(bytes("a"))));
    us.mutate(on("k", &[], Action::Insert(bytes("b"))));
    sync(&mut us, &mut eu);
    us.mutate(on("k", &[], Action::Remove(bytes("a"))));
    us.mutate(on("k", &[], Action::Remove(bytes("b"))));
    eu.mutate(on("k", &[], Action::Insert(bytes("a"))));
    sync(&mut us, &mut eu);
    assert_eq!(us.read("k", &[]), set(&["a"]));
}

#[test]
fn a_deletion_of_a_set_keeps_unseen_entries() {
    let (mut us, mut eu) = pair(Rule::Set);
    for member in ["a", "b", "c"] {
        us.mutate(on("k", &[], Action::Insert(bytes(member))));
    }
    sync(&mut us, &mut eu);
    eu.mutate(on("k", &[], Action::Insert(bytes("d"))));
    us.mutate(on("k", &[], Action::Clear));
    assert!(us.read("k", &[]).is_empty());
    sync(&mut us, &mut eu);
    assert_eq!(eu.read("k", &[]), set(&["d"]));
    us.collect(us.frontier());
    assert_eq!(us.state.records.len(), 1);
}

#[test]
fn a_removal_with_a_context_keeps_later_additions() {
    let mut us = Region::new(1, Rule::Set);
    us.mutate(on("k", &[], Action::Insert(bytes("a"))));
    let context = Some(us.frontier());
    us.mutate(on("k", &[], Action::Insert(bytes("a"))));
    us.mutate(on("k", &[], Action::Insert(bytes("b"))));
    us.mutate(Mutation { context: context.clone(), ..on("k", &[], Action::Remove(bytes("a"))) });
    us.mutate(Mutation { context, ..on("k", &[], Action::Clear) });
    assert_eq!(us.read("k", &[]), set(&["a", "b"]));
}

#[test]
fn a_write_that_changes_too_many_elements_is_rejected() {
    let mut us = Region::new(1, Rule::Set);
    let insert = |n: usize| on("k", &[], Action::Insert(bytes(&n.to_string())));
    let one_more = (0..=ELEMENTS_MAX).map(insert).collect();
    let WriteOutcome::MutationRejected(rejected) = us.run(one_more) else { panic!("not rejected") };
    let error = MutationError::TooManyElements;
    assert_eq!(rejected, RejectedMutation { mutation: ELEMENTS_MAX, error });
    us.run((0..ELEMENTS_MAX).map(insert).collect());
    us.mutate(insert(ELEMENTS_MAX));
    assert_eq!(us.expect_rejection(on("k", &[], Action::Clear)), MutationError::TooManyElements);
    us.mutate(on("k", &[], Action::Remove(bytes("7"))));
    us.mutate(on("k", &[], Action::Clear));
    assert!(us.read("k", &[]).is_empty());
}

#[test]
fn an_enable_survives_a_disable_that_had_not_seen_it() {
    let (mut us, mut eu) = pair(Rule::Flag);
    us.mutate(on("k", &[], Action::Enable));
    sync(&mut us, &mut eu);
    us.mutate(on("k", &[], Action::Disable));
    eu.mutate(on("k", &[], Action::Enable));
    sync(&mut us, &mut eu);
    assert_eq!(us.read("k", &[]), [Value::Flag(true)]);
    us.mutate(on("k", &[], Action::Disable));
    sync(&mut us, &mut eu);
    assert!(eu.read("k", &[]).is_empty());
}

#[test]
fn maxima_and_minima_of_whole_numbers_are_compared_by_value() {
    for (rule, action, expected) in [
        (Rule::Max, Action::Maximum as fn(Bytes) -> Action, "10"),
        (Rule::Min, Action::Minimum as fn(Bytes) -> Action, "5"),
    ] {
        let (mut us, mut eu) = pair(rule);
        eu.state.level = crate::level::NUMERIC_EXTREMES;
        us.mutate(on("k", &[], action(bytes("5"))));
        eu.mutate(on("k", &[], action(bytes("9"))));
        eu.mutate(on("k", &[], action(bytes("10"))));
        eu.mutate(on("signed", &[], action(bytes("-1"))));
        let refusal = eu.expect_rejection(on("signed", &[], action(bytes("-2"))));
        assert_eq!(refusal, MutationError::Incomparable);
        sync(&mut us, &mut eu);
        let kind = Kind::of_rule(rule).unwrap();
        assert_eq!(us.read("k", &[]), [Value::of_data(kind, bytes(expected))]);
    }
}

#[test]
fn a_register_shows_the_latest_assignment_that_no_deletion_had_seen() {
    let (mut us, mut eu) = pair(Rule::Map);
    us.wall = 10;
    us.mutate(on("k", &["name"], Action::Assign(bytes("late"))));
    assert!(!eu.mutate(on("k", &["name"], Action::Assign(bytes("early")))).conflict);
    sync(&mut us, &mut eu);
    assert_eq!(us.read("k", &["name"]), [Value::Data(bytes("late"))]);
    eu.mutate(on("k", &["name"], Action::Clear));
    us.mutate(on("k", &["name"], Action::Assign(bytes("again"))));
    sync(&mut us, &mut eu);
    assert_eq!(eu.read("k", &["name"]), [Value::Data(bytes("again"))]);
}

#[test]
fn an_assignment_that_was_never_visible_is_in_the_ledger_of_every_region() {
    let (mut us, mut eu) = pair(Rule::Map);
    us.wall = 10;
    us.mutate(on("k", &["name"], Action::Assign(bytes("late"))));
    eu.mutate(on("k", &["name"], Action::Assign(bytes("early"))));
    sync(&mut us, &mut eu);
    let losers = |region: &Region| -> Vec<Content> {
        region.state.ledger.values().map(|entry| entry.loser.content.clone()).collect()
    };
    for region in [&us, &eu] {
        assert_eq!(losers(region), [Content::value("early")], "the record still holds it");
    }
    us.mutate(on("k", &["name"], Action::Assign(bytes("again"))));
    sync(&mut us, &mut eu);
    assert_eq!(losers(&us), [Content::value("early")]);
    assert_eq!(losers(&eu), losers(&us));
}

#[test]
fn a_map_contains_nested_fields_of_different_kinds() {
    let mut us = Region::new(1, Rule::Map);
    us.mutate(on("k", &["address", "city"], Action::Assign(bytes("Oslo"))));
    us.mutate(on("k", &["visits"], Action::Add(3)));
    us.mutate(on("k", &["tags"], Action::Insert(bytes("x"))));
    us.mutate(on("k", &["vip"], Action::Enable));
    let city = || Value::Map(vec![(bytes("city"), Value::Data(bytes("Oslo")))]);
    let expected = Value::Map(vec![
        (bytes("address"), city()),
        (bytes("tags"), set(&["x"]).remove(0)),
        (bytes("vip"), Value::Flag(true)),
        (bytes("visits"), Value::Counter(3)),
    ]);
    assert_eq!(us.read("k", &[]), [expected]);
    assert_eq!(us.read("k", &["address"]), [city()]);
    us.mutate(on("k", &["address"], Action::Clear));
    assert!(us.read("k", &["address"]).is_empty());
    assert_eq!(us.read("k", &["visits"]), [Value::Counter(3)]);
    us.mutate(on("k", &[], Action::Clear));
    assert!(us.read("k", &[]).is_empty());
}

#[test]
fn a_field_rejects_another_kind_but_keeps_one_that_was_written_concurrently() {
    let (mut us, mut eu) = pair(Rule::Map);
    us.mutate(on("k", &["a"], Action::Add(1)));
    let assign = on("k", &["a"], Action::Assign(bytes("x")));
    assert_eq!(us.expect_rejection(assign.clone()), MutationError::OtherKind(Some(Kind::Counter)));
    let under = on("k", &["a", "b"], Action::Enable);
    assert_eq!(us.expect_rejection(under.clone()), MutationError::OtherKind(Some(Kind::Counter)));
    eu.mutate(under);
    assert_eq!(
        eu.expect_rejection(on("k", &["a"], Action::Add(1))),
        MutationError::OtherKind(None)
    );
    sync(&mut us, &mut eu);
    let nested = Value::Map(vec![(bytes("b"), Value::Flag(true))]);
    assert_eq!(us.read("k", &["a"]), [Value::Counter(1), nested]);
    us.mutate(on("k", &["a"], Action::Clear));
    us.mutate(assign);
}

#[test]
fn operations_that_the_rule_does_not_permit_are_rejected() {
    for rule in Rule::ALL.into_iter().filter(|rule| rule.is_typed()) {
        for action in [
            Action::Add(1),
            Action::Insert(bytes("a")),
            Action::Remove(bytes("a")),
            Action::Assign(bytes("a")),
            Action::Enable,
            Action::Disable,
            Action::Maximum(bytes("a")),
            Action::Minimum(bytes("a")),
        ] {
            let fits = Kind::of_rule(rule) == action.kind();
            let mut us = Region::new(1, rule);
            if !fits {
                assert_eq!(
                    us.expect_rejection(on("k", &[], action.clone())),
                    MutationError::NotAllowedByRule
                );
            }
            if rule == Rule::Map {
                us.mutate(on("k", &["f"], action));
            } else {
                assert_eq!(
                    us.expect_rejection(on("k", &["f"], action)),
                    MutationError::NotAllowedByRule
                );
            }
        }
    }
    let mut us = Region::new(1, Rule::Lww);
    assert_eq!(us.expect_rejection(on("k", &[], Action::Clear)), MutationError::NotAllowedByRule);
}

/// An operation in the model.
#[derive(Clone, Debug)]
struct ModelOp {
    dot: Dot,
    time: HybridTime,
    seen: VersionVector,
    path: Vec<Bytes>,
    action: Action,
    request: Option<u64>,
    /// Earlier additions of the same region, which count as those of another region instead.
    reverts: Vec<Dot>,
}

impl ModelOp {
    fn has_seen(&self, other: &Self) -> bool {
        self.seen.covers(other.dot)
    }
}

/// The visible values at a path after these operations, by kind.
fn expected_values(ops: &[&ModelOp], path: &[Bytes]) -> BTreeMap<Kind, Value> {
    let of_kind =
        |kind: Kind| ops.iter().filter(move |op| op.path == path && op.action.kind() == Some(kind));
    let clears: Vec<&&ModelOp> =
        ops.iter().filter(|op| op.action == Action::Clear && path.starts_with(&op.path)).collect();
    let is_cleared = |op: &ModelOp| clears.iter().any(|clear| clear.has_seen(op));
    let mut values = BTreeMap::new();

    let added: Vec<&&ModelOp> = of_kind(Kind::Counter).filter(|op| !is_cleared(op)).collect();
    let is_reverted = |op: &ModelOp| ops.iter().any(|other| other.reverts.contains(&op.dot));
    let sum = added.iter().map(|op| match op.action {
        Action::Add(by) if !is_reverted(op) => i128::from(by),
        _ => 0,
    });
    if !added.is_empty() {
        values.insert(Kind::Counter, Value::Counter(sum.sum()));
    }

    let is_removed = |member: &Bytes, op: &ModelOp| {
        let removes = |it: &ModelOp| matches!(&it.action, Action::Remove(it) if it == member);
        of_kind(Kind::Set).any(|it| removes(it) && it.has_seen(op))
    };
    let members: BTreeSet<Bytes> = of_kind(Kind::Set)
        .filter_map(|op| match &op.action {
            Action::Insert(member) if !is_cleared(op) && !is_removed(member, op) => {
                Some(member.clone())
            }
            _ => None,
        })
        .collect();
    if !members.is_empty() {
        values.insert(Kind::Set, Value::Set(members.into_iter().collect()));
    }

    let is_disabled = |op: &ModelOp| {
        of_kind(Kind::Flag).any(|it| it.action == Action::Disable && it.has_seen(op))
    };
    if of_kind(Kind::Flag)
        .any(|op| op.action == Action::Enable && !is_cleared(op) && !is_disabled(op))
    {
        values.insert(Kind::Flag, Value::Flag(true));
    }

    for kind in [Kind::Register, Kind::Max, Kind::Min] {
        let data = |op: &ModelOp| match &op.action {
            Action::Assign(data) | Action::Maximum(data) | Action::Minimum(data) => data.clone(),
            _ => Bytes::new(),
        };
        let is_replaced = |op: &ModelOp| of_kind(kind).any(|other| other.has_seen(op));
        let kept = of_kind(kind).filter(|op| !is_cleared(op) && !is_replaced(op));
        let best = kept.map(|op| ((op.time, op.dot), data(op))).reduce(|best, it| {
            let is_better = match kind {
                Kind::Max => it.1 > best.1,
                Kind::Min => it.1 < best.1,
                _ => it > best,
            };
            if is_better { it } else { best }
        });
        if let Some((_, data)) = best {
            values.insert(kind, Value::of_data(kind, data));
        }
    }
    values
}

/// A step of a random program. The first number is the region that executes it.
#[derive(Clone, Debug)]
enum Step {
    Write(usize, Vec<(usize, usize, usize)>),
    /// Executes one of `REQUESTS`, possibly again.
    Request(usize, usize),
    Pull(usize, usize),
    Repair(usize, usize),
    Collect(usize),
}

fn any_program() -> impl Strategy<Value = (Rule, Vec<Step>)> {
    // The model has no rights; bounded counters have random histories of their own.
    let is_modeled = |rule: &Rule| rule.is_typed() && !matches!(rule, Rule::Bounded | Rule::Json);
    let typed = Rule::ALL.into_iter().filter(is_modeled).collect::<Vec<_>>();
    let ops = prop::collection::vec((0usize..9, 0usize..4, 0usize..3), 1..4);
    let step = prop_oneof![
        6 => (0usize..3, ops).prop_map(|(at, ops)| Step::Write(at, ops)),
        2 => (0usize..3, 0..REQUESTS.len()).prop_map(|(at, number)| Step::Request(at, number)),
        4 => (0usize..3, 0usize..3).prop_map(|(at, from)| Step::Pull(at, from)),
        1 => (0usize..3, 0usize..3).prop_map(|(at, from)| Step::Repair(at, from)),
        1 => (0usize..3).prop_map(Step::Collect),
    ];
    (prop::sample::select(typed), prop::collection::vec(step, 1..40))
}

/// The operations of requests with an id. The first operation of the second one has no effect if
/// the present maximum is greater.
const REQUESTS: [&[(usize, usize, usize)]; 4] = [
    &[(0, 0, 2)],
    &[(6, 1, 1), (0, 0, 0)],
    &[(0, 0, 1), (8, 0, 0), (0, 0, 2)],
    &[(0, 1, 0), (1, 3, 0)],
];

const PATHS: [&[&str]; 4] = [&["a"], &["b"], &["a", "x"], &["c", "y"]];

fn action(kind: usize, data: usize) -> Action {
    let data_of = |names: [&str; 3]| bytes(names[data]);
    match kind {
        0 => Action::Add([1, -2, 7][data]),
        1 => Action::Insert(data_of(["p", "q", "r"])),
        2 => Action::Remove(data_of(["p", "q", "r"])),
        3 => Action::Assign(data_of(["u", "v", "w"])),
        4 => Action::Enable,
        5 => Action::Disable,
        6 => Action::Maximum(data_of(["1", "2", "3"])),
        7 => Action::Minimum(data_of(["1", "2", "3"])),
        _ => Action::Clear,
    }
}

/// The three regions of a program, and all operations that they executed.
struct World {
    rule: Rule,
    regions: Vec<Region>,
    ops: Vec<ModelOp>,
    /// By region: requests whose additions it has reverted, because another region's count.
    reverted: BTreeSet<(usize, u64)>,
}

impl World {
    fn new(rule: Rule) -> Self {
        let regions = (1..4).map(|number| Region::new(number, rule)).collect();
        Self { rule, regions, ops: Vec::new(), reverted: BTreeSet::new() }
    }

    fn expected(&self, at: usize, path: &[Bytes]) -> BTreeMap<Kind, Value> {
        let frontier = self.regions[at].frontier();
        let applied: Vec<&ModelOp> = self.ops.iter().filter(|op| frontier.covers(op.dot)).collect();
        expected_values(&applied, path)
    }

    fn actual(&self, at: usize, path: &[&str]) -> BTreeMap<Kind, Value> {
        let region = &self.regions[at];
        let path: Vec<Bytes> = path.iter().map(|name| bytes(name)).collect();
        let mut values = BTreeMap::new();
        for kind in Kind::ALL {
            let prefix = element::kind_prefix(b"k", &path, kind);
            let end = element::prefix_end(&prefix);
            let Ok(held) = region.state.elements(NS, &prefix, end.as_deref(), usize::MAX);
            let mut assembly = Assembly::at_depth(path.len());
            for (key, record) in held {
                assembly.add(&Element::from_key(&key).unwrap(), &record);
            }
            values.extend(assembly.finish().into_iter().map(|value| (kind, value)));
        }
        values
    }

    fn paths(&self) -> Vec<&'static [&'static str]> {
        if self.rule == Rule::Map { PATHS.to_vec() } else { vec![&[]] }
    }

    fn check(&self, at: usize) {
        for path in self.paths() {
            let names: Vec<Bytes> = path.iter().map(|name| bytes(name)).collect();
            assert_eq!(self.actual(at, path), self.expected(at, &names), "region {at} at {path:?}");
        }
    }

    /// Executes operations that the rule permits as one write.
    fn write(&mut self, at: usize, request: Option<u64>, ops: &[(usize, usize, usize)]) {
        let mut seen = self.regions[at].frontier();
        let mut mutations: Vec<Mutation> = Vec::new();
        for &(kind, path, data) in ops {
            let action = match Kind::of_rule(self.rule) {
                Some(own) => {
                    let permitted: Vec<usize> = (0..9)
                        .filter(|&it| action(it, data).kind().is_none_or(|kind| kind == own))
                        .collect();
                    action(permitted[kind % permitted.len()], data)
                }
                None => action(kind, data),
            };
            let path = if self.rule == Rule::Map { PATHS[path] } else { &[] };
            mutations.push(on("k", path, action));
        }
        let id = request.map(|number| RequestId { client: 1, number });
        match self.regions[at].request(id, mutations.clone()) {
            WriteOutcome::Written(results) => {
                for (mutation, result) in mutations.into_iter().zip(results) {
                    if !seen.covers(result.dot) {
                        self.ops.push(ModelOp {
                            dot: result.dot,
                            time: result.time,
                            seen: seen.clone(),
                            path: mutation.path,
                            action: mutation.action,
                            request,
                            reverts: Vec::new(),
                        });
                        seen.add(result.dot);
                    }
                }
                assert_eq!(seen, self.regions[at].frontier(), "each event belongs to a mutation");
            }
            WriteOutcome::MutationRejected(RejectedMutation {
                error: MutationError::OtherKind(_),
                ..
            }) => {
                assert_eq!(self.rule, Rule::Map);
            }
            other => panic!("{other:?}"),
        }
    }

    fn step(&mut self, step: &Step) {
        match step {
            Step::Write(at, ops) => self.write(*at, None, ops),
            &Step::Request(at, number) => self.write(at, Some(number as u64), REQUESTS[number]),
            &Step::Pull(at, from) if at != from => {
                let frontier = self.regions[at].frontier();
                let changes = self.regions[from].state.changes_above(NS, &frontier);
                for change in changes {
                    self.ingest(at, change);
                }
            }
            &Step::Repair(at, from) if at != from => {
                let source = std::mem::replace(&mut self.regions[from], Region::new(0, self.rule));
                self.regions[at].repair(&source);
                self.regions[from] = source;
            }
            Step::Pull(..) | Step::Repair(..) => {}
            &Step::Collect(at) => {
                let stable = self.stable(at);
                self.regions[at].collect(stable);
            }
        }
    }

    /// A region applies a change. If it has executed the same request, and its number is higher
    /// than the origin's, it reverts its own additions that no deletion has seen.
    fn ingest(&mut self, at: usize, change: Change) {
        let own = actor(self.regions[at].number);
        let request = change.request.map(|request| request.id.number);
        let before = self.regions[at].frontier();
        let applied: Vec<&ModelOp> = self.ops.iter().filter(|op| before.covers(op.dot)).collect();
        let mut after = before.clone();
        after.add(change.last());
        let is_cleared = |op: &ModelOp| {
            let clears = self.ops.iter().filter(|it| it.action == Action::Clear);
            let clears = clears.filter(|clear| after.covers(clear.dot));
            clears.filter(|clear| op.path.starts_with(&clear.path)).any(|clear| clear.has_seen(op))
        };
        let is_own =
            |op: &&&ModelOp| op.dot.actor == own && request.is_some() && op.request == request;
        let is_addition = |op: &&&ModelOp| matches!(op.action, Action::Add(_)) && !is_cleared(op);
        let reverts: Vec<Dot> =
            applied.iter().filter(is_own).filter(is_addition).map(|op| op.dot).collect();
        let must_revert = change.actor < own
            && !before.covers(change.last())
            && request.is_some_and(|request| !self.reverted.contains(&(at, request)));
        let path = applied.iter().find(|op| reverts.contains(&op.dot)).map(|op| op.path.clone());

        self.regions[at].ingest(vec![change]);

        let region = &self.regions[at];
        let written = region.state.changes_above(NS, &before);
        let written: Vec<&Change> = written.iter().filter(|it| it.actor == own).collect();
        let Some(path) = path.filter(|_| must_revert) else {
            assert!(written.is_empty(), "nothing to revert: {written:?}");
            return;
        };
        assert_eq!(written.len(), 1, "the duplicate additions are reverted");
        self.reverted.extend(request.map(|request| (at, request)));
        self.ops.push(ModelOp {
            dot: written[0].last(),
            time: written[0].time(),
            seen: written[0].depends_on.clone(),
            path,
            action: Action::Add(0),
            request: None,
            reverts,
        });
    }

    /// The stable frontier that a region can compute: the frontier of another region counts only if
    /// this region has all events of that region.
    fn stable(&self, at: usize) -> VersionVector {
        let local = self.regions[at].frontier();
        let reported = self.regions.iter().map(|region| {
            let (frontier, own) = (region.frontier(), actor(region.number));
            if frontier.get(own) <= local.get(own) { frontier } else { VersionVector::new() }
        });
        reported.fold(local.clone(), |stable, frontier| stable.meet(&frontier))
    }

    /// The assignments that a ledger may contain, and those that every ledger must contain. A
    /// region may record an assignment as dropped if a later one had not seen it. Every region must
    /// record it if it is hidden at the end, or was only replaced by operations that had seen the
    /// later one.
    fn dropped_assignments(&self) -> (BTreeSet<Dot>, BTreeSet<Dot>) {
        let all: Vec<&ModelOp> = self.ops.iter().collect();
        let replaces = |op: &ModelOp, path: &[Bytes]| match op.action {
            Action::Assign(_) => op.path == path,
            Action::Clear => path.starts_with(&op.path),
            _ => false,
        };
        let held = |ops: &[&ModelOp]| -> Vec<ModelOp> {
            let is_replaced =
                |op: &ModelOp| ops.iter().any(|it| replaces(it, &op.path) && it.has_seen(op));
            let is_held =
                |op: &&&ModelOp| matches!(op.action, Action::Assign(_)) && !is_replaced(op);
            ops.iter().filter(is_held).map(|op| (*op).clone()).collect()
        };
        let is_beaten = |op: &ModelOp, ops: &[ModelOp]| {
            let is_rival = |it: &ModelOp| it.path == op.path && !it.has_seen(op);
            ops.iter().any(|it| is_rival(it) && (it.time, it.dot) > (op.time, op.dot))
        };
        let at_end = held(&all);
        let (mut dropped, mut replaced) = (BTreeSet::new(), BTreeSet::new());
        dropped.extend(at_end.iter().filter(|op| is_beaten(op, &at_end)).map(|op| op.dot));
        for by in &self.ops {
            let seen: Vec<&ModelOp> = all.iter().copied().filter(|op| by.has_seen(op)).collect();
            let held = held(&seen);
            for op in held.iter().filter(|op| replaces(by, &op.path)) {
                if is_beaten(op, &held) { &mut dropped } else { &mut replaced }.insert(op.dot);
            }
        }
        dropped.retain(|dot| !replaced.contains(dot));
        let assigned: Vec<ModelOp> =
            self.ops.iter().filter(|op| matches!(op.action, Action::Assign(_))).cloned().collect();
        let beaten =
            assigned.iter().filter(|op| is_beaten(op, &assigned)).map(|op| op.dot).collect();
        (beaten, dropped)
    }

    /// Repairs every region from all others.
    fn heal(&mut self) {
        for _ in 0..2 {
            for (at, from) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
                self.step(&Step::Repair(at, from));
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, ..crate::with_seeds() })]

    #[test]
    fn random_programs_match_the_model((rule, program) in any_program()) {
        let mut world = World::new(rule);
        for step in &program {
            world.step(step);
            let (Step::Write(at, _)
            | Step::Request(at, _)
            | Step::Pull(at, _)
            | Step::Repair(at, _)
            | Step::Collect(at)) = step;
            world.check(*at);
        }
        world.heal();
        let (may_be_dropped, must_be_dropped) = world.dropped_assignments();
        for at in 0..3 {
            world.check(at);
            let ledger = &world.regions[at].state.ledger;
            let losers: BTreeSet<Dot> = ledger.values().map(|entry| entry.loser.dot).collect();
            prop_assert!(losers.is_superset(&must_be_dropped), "{losers:?} {must_be_dropped:?}");
            prop_assert!(losers.is_subset(&may_be_dropped), "{losers:?} {may_be_dropped:?}");
            let first = &world.regions[0].state.ledger;
            let is_dropped = |entry: &LedgerEntry| must_be_dropped.contains(&entry.loser.dot);
            let mut dropped = ledger.iter().filter(|(_, entry)| is_dropped(entry));
            prop_assert!(dropped.all(|(id, _)| first.contains_key(id)), "ids are equal");
            prop_assert_eq!(world.regions[at].frontier(), world.regions[0].frontier());
            let frontier = world.regions[at].frontier();
            world.regions[at].collect(frontier);
            prop_assert!(world.regions[at].state.records.values().all(|it| !it.is_dead()));
            prop_assert_eq!(world.regions[at].live(), world.regions[0].live());
        }
    }
}
