//! What other commands do beside a prepared part. `tests/sim` has the histories of the protocol.

use super::*;
use crate::{
    command::{EraseDeleted, Extent, KeyLimit, RecordPolicy, RequestResult, Settle, StartOver},
    commit::{Attempt, Part, Step, Verdict, Vote},
    document::{Document, Edit, Mode},
    level,
    policy::NamespacePolicy,
    split::{Seal, ShardMap, ShardTree},
    typed::{Action, Mutation},
};

const ID: RequestId = RequestId { client: 7, number: 1 };

fn at(wall: u64) -> HybridTime {
    HybridTime::new(wall, 0).unwrap()
}

fn attempt() -> Attempt {
    Attempt { time: at(50), number: 1 }
}

fn shard() -> MemoryState {
    MemoryState { level: level::NEWEST, ..MemoryState::default() }
}

fn mutation(key: &'static str, action: Action) -> Mutation {
    Mutation { key: key.into(), path: Vec::new(), action, context: None, expire: None }
}

fn patch(text: &str) -> Action {
    let document = Document::parse(b"k", text.as_bytes()).unwrap();
    Action::Document(Box::new(Edit { restates: true, ..Edit::new(Mode::Patch, document) }))
}

/// A write of one key that suits the rule.
fn write_of(rule: Rule, region: u16, key: &'static str) -> Write {
    let (operations, action) = match rule {
        Rule::Counter => (vec![], Some(Action::Add(5))),
        Rule::Set => (vec![], Some(Action::Insert(region.to_string().into()))),
        Rule::Json => (vec![], Some(patch(&format!(r#"{{"region":{region}}}"#)))),
        _ => (vec![put(key, "v")], None),
    };
    let mutations = Vec::from_iter(action.map(|it| mutation(key, it)));
    Write { rule, mutations, ..write(region, 10, operations) }
}

fn part_of(write: &Write) -> Box<Part> {
    Box::new(Part::divide(write, ID, attempt().time, &ShardMap::new(ShardTree::new(1))).remove(0))
}

fn vote(state: &mut MemoryState, step: Step) -> Option<Vote> {
    let Ok(Outcome::Step(outcome)) = execute(state, &Command::Step(Box::new(step))) else {
        panic!("the step must wait")
    };
    outcome.vote
}

/// Returns the step that executes the part.
fn prepare(state: &mut MemoryState, write: &Write) -> Step {
    let part = part_of(write);
    let (hash, prepared) =
        (part.hash, vote(state, Step::Prepare { attempt: attempt(), part, decider: u64::MAX }));
    let Some(Vote::Prepared(number)) = prepared else { panic!("{prepared:?}") };
    let verdict = Verdict::Committed([(hash, number)].into());
    let mut finish = Step::Finish { attempt: attempt(), verdict, time: attempt().time };
    finish.stamp(write.actor, at(900));
    finish
}

fn beside(state: &mut MemoryState, command: Command) -> Option<Outcome> {
    let Ok(outcome) = execute(state, &command);
    Some(outcome).filter(|it| *it != Outcome::Locked)
}

#[test]
fn a_link_and_other_writes_wait_for_a_locked_key_under_every_rule() {
    for rule in [Rule::Lww, Rule::Siblings, Rule::Counter, Rule::Set, Rule::Json] {
        let (mut us, mut eu) = (shard(), shard());
        ["free", "locked", "later"]
            .into_iter()
            .for_each(|key| _ = written(run(&mut eu, write_of(rule, 2, key))));
        let finish = prepare(&mut us, &write_of(rule, 1, "locked"));
        assert_eq!(beside(&mut us, write_of(rule, 1, "locked").into()), None);
        written(beside(&mut us, write_of(rule, 1, "other").into()).unwrap());
        let pull = |us: &mut MemoryState| {
            let changes = eu.changes_above(NS, &us.frontier(NS));
            let ingest = Ingest {
                namespace: NS,
                rule,
                local: actor(1),
                source: actor(2),
                time: at(60),
                changes,
            };
            let Some(Outcome::Ingest(it)) = beside(us, ingest.into()) else { panic!("{rule:?}") };
            (it.applied, it.stopped)
        };
        assert_eq!(
            [pull(&mut us), pull(&mut us)],
            [1, 0].map(|it| (it, Some(StopReason::Locked))),
            "{rule:?}"
        );

        assert!(matches!(vote(&mut us, finish), Some(Vote::Done(_))), "{rule:?}");
        assert_eq!(pull(&mut us), (2, None));
        let result = &us.requests[&ID];
        assert_eq!((result.executed_at, result.spread().unwrap().hashes.len()), (at(900), 1));
        assert_eq!(RequestResult::from_bytes(result.to_bytes()).as_ref(), Ok(result));
    }
}

/// Checks the keys from `{r}b` up to `{r}x`.
fn at_most(rule: Rule, count: u32, wall: u64) -> Write {
    let limit = KeyLimit { start: "{r}b".into(), end: "{r}x".into(), count };
    let check = Check { key: "{r}".into(), condition: Condition::KeysAtMost(Box::new(limit)) };
    let write = Write { rule, checks: vec![check], ..write(1, wall, vec![]) };
    let command = Command::from(write.clone());
    assert_eq!(Command::from_bytes(command.to_bytes()), Ok(command));
    write
}

#[test]
fn a_range_counts_its_keys_that_have_a_value() {
    let holds = |us: &mut MemoryState, write| {
        matches!(run(us, write), Outcome::Write(Ok(WriteOutcome::Written(_))))
    };
    for rule in [Rule::Lww, Rule::Siblings, Rule::Json] {
        let mut us = shard();
        for key in ["{r}a", "{r}b", "{r}b\0", "{r}x"] {
            written(run(&mut us, write_of(rule, 1, key)));
        }
        assert_eq!(
            [1, 2].map(|it| holds(&mut us, at_most(rule, it, 20))),
            [false, true],
            "{rule:?}"
        );
    }
    let mut us = shard();
    let content = Content::Value { data: "v".into(), expire: Some(at(20)) };
    let deletion = Operation { content: Content::Tombstone, ..put("{r}c", "") };
    written(run(&mut us, write(1, 10, vec![Operation { content, ..put("{r}b", "") }, deletion])));
    assert_eq!([19, 21].map(|it| holds(&mut us, at_most(Rule::Siblings, 0, it))), [false, true]);
}

#[test]
fn a_prepared_range_and_the_keys_in_it_wait_for_each_other() {
    for rule in [Rule::Lww, Rule::Json] {
        let (mut us, mut eu) = (shard(), shard());
        let finish = prepare(&mut us, &at_most(rule, 0, 10));
        assert_eq!(beside(&mut us, write_of(rule, 1, "{r}new").into()), None, "{rule:?}");
        written(beside(&mut us, write_of(rule, 1, "{r}x").into()).unwrap());
        written(run(&mut eu, write_of(rule, 2, "{r}remote")));
        let changes = eu.changes_above(NS, &VersionVector::new());
        let (local, source) = (actor(1), actor(2));
        let ingest = Ingest { namespace: NS, rule, local, source, time: at(60), changes };
        let Some(Outcome::Ingest(pulled)) = beside(&mut us, ingest.into()) else { panic!() };
        assert_eq!((pulled.applied, pulled.stopped), (0, Some(StopReason::Locked)), "{rule:?}");
        vote(&mut us, finish);
        written(beside(&mut us, write_of(rule, 1, "{r}new").into()).unwrap());

        for (key, waits) in [("{r}new", true), ("{r}x", false)] {
            let mut us = shard();
            prepare(&mut us, &write_of(rule, 1, key));
            assert_eq!(beside(&mut us, at_most(rule, 0, 10).into()).is_none(), waits, "{key}");
        }
    }
}

#[test]
fn maintenance_skips_locked_keys() {
    let (mut us, mut eu) = (shard(), shard());
    let expiring = |key| Operation {
        content: Content::Value { data: "v".into(), expire: Some(at(20)) },
        ..put(key, "")
    };
    let deletion = |key| Operation { content: Content::Tombstone, ..put(key, "") };
    let dots = written(run(
        &mut us,
        write(1, 10, vec![expiring("old"), deletion("dead"), put("both", "us"), expiring("free")]),
    ));
    run(&mut eu, write(2, 11, vec![put("both", "eu")]));
    ingest(&mut us, 1, Rule::Siblings, eu.changes_above(NS, &VersionVector::new()));
    let checks = ["old", "dead", "both"]
        .map(|key| Check { key: key.into(), condition: Condition::OnlySeen });
    prepare(&mut us, &Write { checks: checks.into(), ..write(1, 0, vec![]) });

    let (namespace, rule, actor, time, before) =
        (NS, Rule::Siblings, actor(1), at(100), us.clone());
    let collect = Collect {
        namespace,
        stable: us.frontier(NS),
        members: us.members(),
        keys: vec!["dead".into()],
    };
    let commands = [
        Command::Collect(collect),
        Command::Settle(Settle {
            namespace,
            rule,
            actor,
            time,
            keys: vec![("both".into(), at(11))],
        }),
        Command::Expire(Expire {
            namespace,
            rule,
            actor,
            time,
            values: vec![("old".into(), dots[0].dot)],
        }),
    ];
    for command in commands {
        let mut unlocked = MemoryState { parts: Default::default(), ..us.clone() };
        assert!(
            beside(&mut us, command.clone()).and(beside(&mut unlocked, command.clone())).is_some()
        );
        assert!(us == before && unlocked.records != before.records, "{command:?}");
    }
    let values = vec![("old".into(), dots[0].dot), ("free".into(), dots[3].dot)];
    assert_eq!(
        beside(&mut us, Command::Expire(Expire { namespace, rule, actor, time, values })),
        Some(Outcome::Expire(1))
    );
}

#[test]
fn changes_of_the_shard_wait_for_its_parts_and_erasures_drop_them() {
    let mut us = shard();
    prepare(&mut us, &write_of(Rule::Lww, 1, "k"));
    let fence = |region| {
        Command::RecordMembers(
            [(RegionId(region), Member { incarnation: 1, state: MemberState::Fenced })]
                .into_iter()
                .collect(),
        )
    };
    let seal = Seal { tree: ShardTree::new(1), shard: crate::ShardId(0), rules: BTreeMap::new() };
    let policy =
        RecordPolicy { local: actor(1), policy: NamespacePolicy::nowhere(NS), is_complete: true };
    for command in [fence(1), seal.into(), Command::RecordPolicy(Box::new(policy))] {
        assert_eq!(beside(&mut us, command), None);
    }
    assert_eq!(beside(&mut us, fence(2)), Some(Outcome::Done));

    let local = Actor { incarnation: 2, ..actor(1) };
    let start_over =
        Command::StartOver(StartOver { local, known: BTreeMap::new(), members: Members::new() });
    let erase = |namespace| Command::EraseDeleted(EraseDeleted { namespace, local: actor(1) });
    for (command, drops) in [(start_over, true), (erase(NS), true), (erase(NamespaceId(9)), false)]
    {
        let mut state = us.clone();
        assert_eq!(
            (beside(&mut state, command), state.parts.is_empty()),
            (Some(Outcome::Done), drops)
        );
    }
}

#[test]
fn a_part_of_a_document_finishes_although_the_log_was_trimmed() {
    let mut us = shard();
    let edit = |text, context| Write {
        rule: Rule::Json,
        mutations: vec![Mutation { context, ..mutation("k", patch(text)) }],
        ..write(1, 10, vec![])
    };
    let context = written(run(&mut us, edit(r#"{"a":1}"#, None))).remove(0).context;
    written(run(&mut us, edit(r#"{"b":1}"#, None)));
    let late = edit(r#"{"c":1}"#, Some(context));
    let finish = prepare(&mut us, &late);
    let trim = Command::Trim(Trim { namespace: NS, upto: us.frontier(NS) });
    beside(&mut us, trim).unwrap();
    assert!(matches!(
        run(&mut MemoryState { parts: Default::default(), ..us.clone() }, late),
        Outcome::Write(Ok(WriteOutcome::MutationRejected(_)))
    ));
    assert!(matches!(vote(&mut us, finish), Some(Vote::Done(_))));
}

#[test]
fn a_part_that_deletes_too_much_deletes_nothing() {
    let mut us = shard();
    let of = |mutations| Write {
        rule: Rule::Set,
        mutations,
        extent: Extent::Large(1 << 20),
        stamp: None,
        erased_until: None,
        ..write(1, 10, vec![])
    };
    for thousand in 0..20 {
        let insert = |number: u32| {
            mutation("k", Action::Insert((thousand * 1000 + number).to_string().into()))
        };
        written(run(&mut us, of((0..1000).map(insert).collect())));
    }
    let (part, records) = (part_of(&of(vec![mutation("k", Action::Clear)])), us.records.clone());
    let decide = Step::Decide {
        attempt: attempt(),
        part,
        verdict: Verdict::Committed(BTreeMap::new()),
        failure: None,
    };
    assert!(matches!(vote(&mut us, decide), Some(Vote::Failed(Answer::MutationRejected(_)))));
    assert!(us.records == records && us.verdicts[&attempt()] == Verdict::Aborted);
}

#[test]
fn an_addition_counts_once_if_one_region_executes_it_as_a_part() {
    let (mut us, mut eu) = (shard(), shard());
    let finish = prepare(&mut eu, &write_of(Rule::Counter, 2, "k"));
    vote(&mut eu, finish);
    written(run(&mut us, Write { request: Some(ID), ..write_of(Rule::Counter, 1, "k") }));
    for _ in 0..2 {
        let (from_us, from_eu) =
            (us.changes_above(NS, &eu.frontier(NS)), eu.changes_above(NS, &us.frontier(NS)));
        ingest(&mut eu, 2, Rule::Counter, from_us);
        ingest(&mut us, 1, Rule::Counter, from_eu);
    }
    assert_eq!([us.shown_sum(NS), eu.shown_sum(NS)], [5, 5]);
}

#[test]
fn the_decider_reports_the_failed_checks_of_all_parts_by_their_position() {
    let check =
        |number: usize| Check { key: format!("k{number}").into(), condition: Condition::Present };
    let write = Write { checks: (0..9).map(check).collect(), ..write(1, 10, vec![]) };
    let [first, decider] =
        Part::divide(&write, ID, at(50), &ShardMap::new(ShardTree::new(2))).try_into().unwrap();
    let prepare =
        Step::Prepare { attempt: attempt(), part: Box::new(first), decider: decider.hash };
    let Some(Vote::Failed(failure)) = vote(&mut shard(), prepare) else { panic!("it is prepared") };
    let decide = Step::Decide {
        attempt: attempt(),
        part: Box::new(decider),
        verdict: Verdict::Aborted,
        failure: Some(failure),
    };
    assert_eq!(
        vote(&mut shard(), decide),
        Some(Vote::Failed(Answer::ChecksFailed((0..9).collect())))
    );
}

#[test]
fn the_result_of_a_part_does_not_answer_the_whole_request() {
    let (tree, keys) = (ShardTree::new(1), ["a", "b", "c", "d", "e", "f"]);
    let write = Write { request: Some(ID), ..write(1, 10, keys.map(|key| put(key, "v")).into()) };
    let part =
        Part::divide(&write, ID, at(50), &ShardMap::with_shards(tree, tree.ids_at(2))).remove(0);
    let mut child = MemoryState { position: tree.position(crate::ShardId(1)), ..shard() };
    let decide = Step::Decide {
        attempt: attempt(),
        part: Box::new(part),
        verdict: Verdict::Committed(BTreeMap::new()),
        failure: None,
    };
    assert!(matches!(vote(&mut child, decide), Some(Vote::Done(_))));
    assert_eq!(run(&mut child, write), Outcome::Write(Err(Rejection::ForeignKey)));
}

#[test]
fn a_part_that_has_waited_sees_that_a_value_has_expired_and_bounded_counters_are_refused() {
    let mut us = shard();
    let content = Content::Value { data: "v".into(), expire: Some(at(60)) };
    run(&mut us, write(1, 10, vec![Operation { content, ..put("lease", "") }]));
    let checks = vec![Check { key: "lease".into(), condition: Condition::Present }];
    let vote_at = |write: &Write, now| {
        let mut step = Step::Prepare { attempt: attempt(), part: part_of(write), decider: 0 };
        step.stamp(actor(1), at(now));
        vote(&mut us.clone(), step).unwrap()
    };
    let leased = Write { checks, ..write(1, 0, vec![]) };
    assert_eq!(
        [vote_at(&leased, 55), vote_at(&leased, 65)],
        [Vote::Prepared(1), Vote::Failed(Answer::ChecksFailed(vec![0]))]
    );
    let bounded = Write { rule: Rule::Bounded, ..write_of(Rule::Counter, 1, "k") };
    assert_eq!(vote_at(&bounded, 55), Vote::Refused(Rejection::ForeignKey));
}

#[test]
fn a_part_outlasts_a_forced_recovery_and_finishes_in_the_new_incarnation() {
    let mut us = shard();
    let finish = prepare(&mut us, &write_of(Rule::Lww, 1, "locked"));
    record_own(&mut us, 1, MemberState::Regressed);
    assert_eq!(beside(&mut us, Command::Step(Box::new(finish.clone()))), None);
    record_own(&mut us, 2, MemberState::Recovering);
    let Some(Vote::Done(results)) = vote(&mut us, finish) else { panic!() };
    assert_eq!(results[0].dot.actor, Actor { incarnation: 2, ..actor(1) });
}

fn record_own(state: &mut MemoryState, incarnation: u32, own: MemberState) {
    let members = [(RegionId(1), Member { incarnation, state: own })].into_iter().collect();
    assert_eq!(beside(state, Command::RecordMembers(members)), Some(Outcome::Done));
}

#[test]
fn a_regressed_shard_splits_with_its_part_and_each_child_finishes_its_own_keys() {
    let (mut us, tree, keys) = (shard(), ShardTree::new(1), ["a", "b", "c", "d", "e", "f"]);
    let finish = prepare(&mut us, &write(1, 10, keys.map(|key| put(key, "v")).into()));
    let seal = Seal { tree, shard: crate::ShardId(0), rules: [(NS, Rule::Lww)].into() };
    let seal = Command::from(seal);
    record_own(&mut us, 1, MemberState::Regressed);
    assert_eq!(beside(&mut MemoryState { level: level::FOURTH, ..us.clone() }, seal.clone()), None);
    beside(&mut us, seal).unwrap();
    for id in tree.ids_at(2) {
        let mut child = us.child(id);
        record_own(&mut child, 2, MemberState::Recovering);
        vote(&mut child, finish.clone());
        let own = keys.iter().filter(|key| tree.contains(id, key.as_bytes()));
        assert!(child.records.keys().map(|(_, key)| &key[..]).eq(own.map(|key| key.as_bytes())));
    }
}

#[test]
fn a_decider_stores_no_failure_if_another_part_was_refused() {
    let (mut us, check) = (shard(), Check { key: "k".into(), condition: Condition::Present });
    let part = part_of(&Write { checks: vec![check], ..write(1, 10, vec![]) });
    let step = Step::Decide { attempt: attempt(), part, verdict: Verdict::Aborted, failure: None };
    assert_eq!(vote(&mut us, step), Some(Vote::Abstained));
    assert!(us.requests.is_empty());
}
