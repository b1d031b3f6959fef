//! Sealed shards and their children. Of the founding shard's keys, `b` goes to shard 1 and `a` to shard 2.

use super::*;
use crate::{
    annex::{AnnexChange, AnnexEntry, AnnexKey, ChangeAnnex},
    bounded::Counter,
    catalog::Namespace,
    command::{ChangeResults, LinkSetting, Merge, RecordPolicy, ResultsChange, Reverse},
    id::ShardId,
    late::LateWrite,
    level,
    policy::{NamespacePolicy, Version},
    roster::Hosts,
    split::SplitDecision,
    split::{Seal, SealRefusal, ShardTree},
    typed::{Action, Mutation, share_in},
};

const REQUEST: RequestId = RequestId { client: 7, number: 1 };

fn founding() -> MemoryState {
    MemoryState { level: level::THIRD, ..MemoryState::default() }
}

fn apply(state: &mut MemoryState, command: impl Into<Command>) -> Outcome {
    let Ok(outcome) = execute(state, &command.into());
    outcome
}

fn seal(shard: u16, rule: Rule) -> Seal {
    Seal { tree: ShardTree::new(1), shard: ShardId(shard), rules: [(NS, rule)].into() }
}

fn split(parent: &mut MemoryState, rule: Rule) -> [MemoryState; 2] {
    parent.level = level::THIRD;
    assert_eq!(apply(parent, seal(0, rule)), Outcome::Seal(Ok(())));
    [1, 2].map(|id| parent.child(ShardId(id)))
}

fn both_keys(region: u16) -> Write {
    Write { request: Some(REQUEST), ..write(region, 10, vec![put("a", "1"), put("b", "2")]) }
}

/// A founding shard in which region 1 has written both keys.
fn filled() -> MemoryState {
    let mut state = founding();
    written(run(&mut state, both_keys(1)));
    state
}

fn keys(state: &MemoryState) -> Vec<&Bytes> {
    state.records.keys().map(|(_, key)| key).collect()
}

fn log(state: &MemoryState) -> Vec<Change> {
    state.changes_above(NS, &VersionVector::new())
}

fn repair(rule: Rule, receiver: &MemoryState, source: &MemoryState) -> Vec<Command> {
    MemoryRepair { namespace: NS, rule, local: actor(2), source: actor(1) }
        .commands(receiver, source, 1)
}

fn change_annex(namespace: NamespaceId, change: AnnexChange) -> Command {
    Command::ChangeAnnex(Box::new(ChangeAnnex { namespace, local: actor(1), change }))
}

#[test]
fn a_seal_needs_its_level_its_own_shard_and_every_rule() {
    let valid = || seal(0, Rule::Siblings);
    for (level, seal, refusal) in [
        (level::PACKED, valid(), SealRefusal::Invalid),
        (level::THIRD, seal(1, Rule::Siblings), SealRefusal::Invalid),
        (level::THIRD, seal(u16::MAX, Rule::Siblings), SealRefusal::Invalid),
        (level::THIRD, Seal { tree: ShardTree::new(1000), ..valid() }, SealRefusal::Invalid),
        (level::THIRD, Seal { rules: BTreeMap::new(), ..valid() }, SealRefusal::UnknownRule(NS)),
    ] {
        let mut state = MemoryState { level, ..filled() };
        assert_eq!(apply(&mut state, seal), Outcome::Seal(Err(refusal)));
        assert_eq!(state.sealed, None);
    }
}

#[test]
fn a_repair_delays_a_seal_only_while_it_is_folded_in() {
    let mut state = founding();
    for command in repair(Rule::Siblings, &state, &filled()) {
        let is_advance = matches!(command, Command::Advance(_));
        apply(&mut state, command);
        let expected = if is_advance { Err(SealRefusal::Staging(NS)) } else { Ok(()) };
        assert_eq!(apply(&mut state.clone(), seal(0, Rule::Siblings)), Outcome::Seal(expected));
    }
}

#[test]
fn a_sealed_shard_rejects_commands_and_keeps_its_first_seal() {
    let [mut shard, _] = split(&mut filled(), Rule::Siblings);
    assert_eq!(apply(&mut shard, seal(1, Rule::Siblings)), Outcome::Seal(Ok(())));
    let sealed = shard.clone();
    assert_eq!(apply(&mut shard, both_keys(1)), Outcome::Sealed);
    assert_eq!(apply(&mut shard, Command::RecordMembers(Members::new())), Outcome::Sealed);
    assert_eq!(apply(&mut shard, seal(1, Rule::Map)), Outcome::Seal(Ok(())));
    assert_eq!(shard, sealed);
}

#[test]
fn the_shard_of_the_catalog_goes_on_without_changing_what_its_children_inherit() {
    let mut catalog = filled();
    let [child, _] = split(&mut catalog, Rule::Siblings);
    let entry = Write { namespace: NamespaceId::CATALOG, ..write(1, 20, vec![put("b", "entry")]) };
    written(run(&mut catalog, entry));
    record_member(&mut catalog, 2, Member { incarnation: 1, state: MemberState::Fenced });
    assert_ne!(catalog.members, child.members);
    let local = Actor { incarnation: 3, ..actor(1) };
    let delayed = [
        Command::RemoveRequestResults(vec![REQUEST]),
        Command::SetLink(RegionId(2), LinkSetting::default()),
        Command::StartOver(StartOver { local, known: BTreeMap::new(), members: Members::new() }),
    ];
    let raise = change_annex(NamespaceId::CATALOG, AnnexChange::RaiseFencingCounter(9));
    let rejected = [both_keys(1).into(), raise];
    for command in delayed.iter().chain(&rejected) {
        assert_eq!(apply(&mut catalog, command.clone()), Outcome::Sealed);
    }
    assert_eq!(catalog.child(ShardId(1)), child);

    catalog.roster.split = Some(SplitDecision::fixed_at(ShardTree::new(1), 2));
    catalog.roster.placement.shards = [1, 2].map(|id| (ShardId(id), Hosts::default())).into();
    catalog.drop_user_data();
    assert_eq!(delayed.map(|it| apply(&mut catalog, it)), [const { Outcome::Done }; 3]);
    assert_eq!(rejected.map(|it| apply(&mut catalog, it)), [const { Outcome::Sealed }; 2]);
    assert!(!catalog.namespaces().contains(&NS));
}

#[test]
fn a_child_repeats_the_result_of_a_commit_over_both_children_but_executes_none() {
    let mut parent = founding();
    let first = run(&mut parent, both_keys(1));
    for (mut child, key) in split(&mut parent, Rule::Siblings).into_iter().zip(["b", "a"]) {
        let before = child.clone();
        assert_eq!(run(&mut child, both_keys(1)), first);
        let new = Write { request: Some(RequestId { number: 2, ..REQUEST }), ..both_keys(1) };
        assert_eq!(run(&mut child, new), Outcome::Write(Err(Rejection::ForeignKey)));
        assert_eq!(child, before);
        assert_eq!(written(run(&mut child, write(1, 20, vec![put(key, "3")])))[0].dot.seq, 3);
    }
}

#[test]
fn a_child_logs_a_late_change_whole_and_applies_its_own_keys() {
    let late = log(&filled());
    for (mut child, key) in split(&mut founding(), Rule::Siblings).into_iter().zip(["b", "a"]) {
        let outcome = ingest(&mut child, 2, Rule::Siblings, [&late[..], &late].concat());
        assert_eq!((outcome.applied, outcome.repeated, outcome.stopped), (1, 1, None));
        assert_eq!(log(&child), late);
        assert_eq!(written(run(&mut child, both_keys(2))).len(), 2);
        assert_eq!(keys(&child), [key]);
    }
}

#[test]
fn repairs_store_no_keys_of_another_shard() {
    let (rule, source) = (Rule::Siblings, filled());
    let [mut child, _] = split(&mut founding(), rule);
    for command in repair(rule, &child, &source) {
        assert!(is_repaired(&apply(&mut child, command)));
    }
    let diffs = source
        .records_in(NS)
        .map(|(key, it)| RecordDiff::new(key.clone(), it, &VersionVector::new()));
    let merge = Merge {
        namespace: NS,
        rule,
        local: actor(2),
        source: actor(1),
        time: HybridTime::ZERO,
        source_frontier: source.frontier(NS),
        diffs: diffs.collect(),
    };
    assert!(matches!(apply(&mut child, merge), Outcome::Merge(Ok(Some(_)))));
    assert_eq!(keys(&child), ["b"]);
}

#[test]
fn children_inherit_the_fencing_counter_and_their_own_late_writes() {
    let mut parent = filled();
    let late = |Delta { key, sibling, .. }| LateWrite { key, sibling, kept_at: HybridTime::ZERO };
    let late: Vec<_> = log(&parent).remove(0).deltas.into_iter().map(late).collect();
    apply(&mut parent, change_annex(NS, AnnexChange::KeepLate(late.clone())));
    apply(&mut parent, change_annex(NamespaceId::CATALOG, AnnexChange::RaiseFencingCounter(9)));
    for (mut child, own) in split(&mut parent, Rule::Siblings).into_iter().zip(late.iter().rev()) {
        assert_eq!(
            child.annex(NamespaceId::CATALOG, AnnexKey::FencingCounter),
            Some(AnnexEntry::FencingCounter(9))
        );
        for write in &late {
            assert_eq!(
                child.annex(NS, AnnexKey::LateWrite(write.sibling.dot)).is_some(),
                write == own
            );
        }
        let index = child.annex(NS, AnnexKey::LateIndex);
        assert!(matches!(index, Some(AnnexEntry::LateIndex(it)) if it.bytes == own.bytes()));
    }
}

/// A founding shard in which one request has added 3 to `a` and 4 to `b`.
fn with_additions(region: u16, rule: Rule, level: u32) -> MemoryState {
    let mut state = MemoryState { level, ..founding() };
    let namespace = Namespace { id: NS, rule, ..Namespace::default_namespace() };
    let policy = NamespacePolicy::new(Version { number: 1, ..Version::initial(&namespace) }, None);
    let record = RecordPolicy { local: actor(region), policy, is_complete: true };
    apply(&mut state, Command::RecordPolicy(Box::new(record)));
    let add = |key: &'static str, amount| Mutation {
        key: key.into(),
        path: Vec::new(),
        action: Action::Add(amount),
        context: None,
        expire: None,
    };
    let mutations = vec![add("a", 3), add("b", 4)];
    written(run(
        &mut state,
        Write { rule, mutations, operations: Vec::new(), ..both_keys(region) },
    ));
    state
}

fn sum(state: &MemoryState, rule: Rule) -> i128 {
    if rule == Rule::Bounded {
        return Counter::new(state.records_in(NS), &state.members).sum();
    }
    state.records.values().filter_map(share_in).map(|it| i128::from(it.count.total)).sum()
}

#[test]
fn each_child_reverses_its_part_of_a_duplicate_that_arrives_late() {
    for rule in [Rule::Counter, Rule::Bounded] {
        // Results from before level 3 have no trail.
        for level in [level::PACKED, level::THIRD] {
            let [us, mut eu] = [1, 2].map(|region| with_additions(region, rule, level));
            for (mut child, amount) in split(&mut eu, rule).into_iter().zip([4, 3]) {
                ingest(&mut child, 2, rule, log(&us));
                assert_eq!(
                    (sum(&child, rule), child.records.len(), child.ledger.len()),
                    (amount, 2, 0)
                );
            }
        }
    }
}

#[test]
fn each_child_reverses_its_part_of_a_duplicate_that_its_parent_has_copied() {
    for rule in [Rule::Counter, Rule::Bounded] {
        let [us, mut eu] = [1, 2].map(|region| with_additions(region, rule, level::THIRD));
        let command = |change| {
            let (local, time) = (actor(2), HybridTime::ZERO);
            Command::ChangeResults(Box::new(ChangeResults {
                namespace: NS,
                rule,
                local,
                time,
                change,
            }))
        };
        apply(&mut eu, command(ResultsChange::Keep(Vec::from_iter(us.requests.clone()))));
        for command in repair(rule, &eu, &us) {
            assert!(is_repaired(&apply(&mut eu, command)));
        }
        let shares = keys(&eu).into_iter().cloned().collect();
        let due = Reverse { requests: vec![REQUEST], shares, ..Reverse::default() };
        for (mut child, amount) in split(&mut eu, rule).into_iter().zip([4, 3]) {
            assert_eq!(sum(&child, rule), 2 * amount);
            apply(&mut child, command(ResultsChange::Reverse(due.clone())));
            assert_eq!(
                (sum(&child, rule), child.records.len(), child.ledger.len()),
                (amount, 2, 0)
            );
            assert_eq!(child.requests[&REQUEST].winner(&child.frontier(NS)), None);
        }
    }
}
