//! Random histories compared with a model in memory; replay, crashes, repeated requests.

use std::fs;

use proptest::prelude::*;
use tombolo_core::{
    Command, RequestId, Rule,
    command::{Check, Condition, StartOver, TakeStep, Trim, Write, WriteOutcome},
    document::{Document, Edit},
    execute, level,
    policy::Step,
    testing::{MemoryRepair, MemoryState},
    typed::{Action, Mutation},
};

use super::*;
use crate::testing::*;

#[derive(Clone, Copy, Debug)]
enum Disruption {
    None,
    WriteBack,
    Flush,
    CleanRestart,
    Crash,
}

fn disruption() -> impl Strategy<Value = Disruption> {
    prop_oneof![
        4 => Just(Disruption::None),
        4 => Just(Disruption::WriteBack),
        2 => Just(Disruption::Flush),
        1 => Just(Disruption::CleanRestart),
        2 => Just(Disruption::Crash),
    ]
}

proptest! {
    #![proptest_config(cases(8))]

    #[test]
    fn every_history_gives_the_state_and_outcomes_of_the_model_across_restarts_and_crashes(
        events in events(),
        steps in prop::collection::vec((1usize..5, disruption()), 1..12),
        upgraded_at in 0u64..16,
        // No records, about two, and all.
        cache_bytes in prop::sample::select(&[0, 1000, 1 << 20][..]),
    ) {
        // A new leader may still write at the old level.
        let is_new = |index| upgraded_at <= index && index % 5 != 4;
        let history = history_at(&events, |it| if is_new(it) { level::PACKED } else { level::FIRST });
        let open = |dir: &std::path::Path| open_with_cache(dir, cache_bytes);
        let mut dir = tempfile::tempdir().unwrap();
        let (mut store, mut shard) = open(dir.path());
        let mut done = 0;
        let rest = (history.entries.len(), Disruption::None);
        for (length, disruption) in steps.into_iter().chain([rest]) {
            let end = (done + length).min(history.entries.len());
            // Repeats an applied entry, which must be skipped.
            let from = done.saturating_sub(1);
            let run = &history.entries[from..end];
            let outcomes = shard.try_apply(run).unwrap().unwrap_or_else(|| shard.apply(run).unwrap());
            prop_assert!(outcomes[..done - from].iter().all(Vec::is_empty));
            prop_assert_eq!(&outcomes[done - from..], &history.outcomes[done..end]);
            done = end;

            match disruption {
                Disruption::None => {}
                Disruption::WriteBack => shard.inner.pairs.write_back().unwrap(),
                Disruption::Flush => {
                    store.flush().unwrap();
                    prop_assert_eq!(store.durable_position(SHARD).unwrap(), shard.applied());
                }
                Disruption::CleanRestart => {
                    drop((store, shard));
                    (store, shard) = open(dir.path());
                    prop_assert_eq!(shard.applied(), Some(position(done as u64)));
                }
                Disruption::Crash => {
                    let durable = store.durable_position(SHARD).unwrap();
                    let copy = crashed(&store);
                    drop((store, shard));
                    dir = copy;
                    (store, shard) = open(dir.path());
                    prop_assert_eq!(shard.applied(), durable);
                    done = usize::try_from(durable.map_or(0, |at| at.index)).unwrap();
                }
            }
            prop_assert_eq!(&dump(&shard), &history.states[done]);
            assert_caches_match(&shard, &history.states[done]);
        }
        prop_assert_eq!(done, history.entries.len());
        drop((store, dir));
    }
}

/// Creates a typed operation from three numbers.
fn typed_mutation((action, path, data): (u8, u8, u8)) -> Mutation {
    let bytes = |text: String| Bytes::from(text);
    let data_of = || bytes(format!("d{}", data % 5));
    let action = match action % 9 {
        0 => Action::Add(i64::from(data) - 7),
        1 => Action::Insert(data_of()),
        2 => Action::Remove(data_of()),
        3 => Action::Assign(data_of()),
        4 => Action::Enable,
        5 => Action::Disable,
        6 => Action::Maximum(data_of()),
        7 => Action::Minimum(data_of()),
        _ => Action::Clear,
    };
    let path = ["a", "b", "c", "d"][usize::from(path % 4)];
    let path = vec![bytes(path.to_owned()), bytes(format!("f{}", data % 2))];
    Mutation { key: bytes("k".to_owned()), path, action, context: None, expire: None }
}

proptest! {
    #![proptest_config(cases(24))]

    #[test]
    fn typed_values_match_the_model_however_commands_are_grouped_into_entries_and_runs(
        runs in prop::collection::vec(
            prop::collection::vec(
                prop::collection::vec(prop::collection::vec((0u8..9, 0u8..4, 0u8..20), 1..4), 1..3),
                1..3,
            ),
            1..10,
        ),
    ) {
        let (_dir, store, shard) = fresh();
        let mut memory = empty();
        let mut index = 0;
        for (number, run) in runs.iter().enumerate() {
            let (mut entries, mut expected) = (Vec::new(), Vec::new());
            for commands in run {
                index += 1;
                let command = |mutations: &Vec<(u8, u8, u8)>| Command::Write(Write {
                    namespace: SIBLINGS,
                    rule: Rule::Map,
                    mutations: mutations.iter().copied().map(typed_mutation).collect(),
                    ..write(index, Vec::new())
                });
                let commands: Vec<Command> = commands.iter().map(command).collect();
                let outcomes = commands.iter().map(|command| {
                    let Ok(outcome) = execute(&mut memory, command);
                    outcome
                });
                expected.push(outcomes.collect::<Vec<_>>());
                entries.push(entry(index, &commands));
            }
            prop_assert_eq!(shard.apply(&entries).unwrap(), expected);
            match number % 5 {
                1 => shard.inner.pairs.write_back().unwrap(),
                3 => store.flush().unwrap(),
                _ => {}
            }
        }
        prop_assert_eq!(dump(&shard), memory);
    }
}

#[test]
fn replaying_the_log_restores_the_state_after_a_crash() {
    let (_dir, store, shard) = fresh();
    run_write(&shard, write(1, vec![put("a", "1")]));
    store.flush().unwrap();
    run_write(&shard, write(2, vec![put("a", "2")]));
    let whole = dump(&shard);
    assert_eq!(store.durable_position(SHARD).unwrap(), Some(position(1)));

    let copy = crashed(&store);
    let (_restarted, again) = open(copy.path());
    assert_eq!(again.applied(), Some(position(1)));
    run_write(&again, write(2, vec![put("a", "2")]));

    assert_eq!(dump(&again), whole);
}

#[test]
fn a_run_with_a_missing_entry_is_rejected_completely() {
    let (_dir, _store, shard) = fresh();
    run_write(&shard, write(1, vec![put("a", "1")]));
    let before = dump(&shard);

    let commands = [Command::Write(write(2, vec![put("a", "2")]))];
    let error = shard.apply(&[entry(2, &commands), entry(4, &commands)]).unwrap_err();

    assert!(matches!(error, StorageError::OutOfOrder { expected: 3, actual: 4, .. }), "{error}");
    assert_eq!((dump(&shard), shard.applied()), (before, Some(position(1))));
}

#[test]
fn an_invalid_entry_is_an_error_with_shard_and_index() {
    let (_dir, _store, shard) = fresh();
    let good = entry(1, &[Command::Write(write(1, vec![put("a", "1")]))]);
    let payload = ApplyPayload::Commands(Bytes::from_static(&[77, 1, 2]));
    let bad = ApplyEntry { position: position(2), payload };

    let error = shard.apply(&[good, bad]).unwrap_err();

    assert_eq!(
        error.to_string(),
        "shard 3: log entry 2 cannot be applied: commands of a log entry: command batch: \
         unknown format version 77; upgrade this node"
    );
    assert_eq!(shard.applied(), None);
    assert_eq!(dump(&shard), empty());
}

#[test]
fn a_damaged_record_is_an_error_with_shard_and_index() {
    let (_dir, _store, shard) = fresh();
    run_write(&shard, write(1, vec![put("a", "1")]));
    let mut keys = Keys::new(SHARD);
    overwrite(&shard, keys.record(LWW, b"a"), Some(b"\x01garbage"));

    let again = entry(2, &[Command::Write(write(2, vec![put("a", "2")]))]);
    let error = shard.apply(&[again]).unwrap_err();

    assert!(error.is_corruption());
    let message = error.to_string();
    assert!(message.contains("shard 3: log entry 2") && message.contains("record"), "{message}");
    assert!(shard.record(LWW, b"a").unwrap_err().is_corruption());
}

#[test]
fn a_damaged_table_file_is_an_error_that_names_the_file() {
    let (dir, store, shard) = fresh();
    for wall in 1..200 {
        run_write(&shard, write(wall, vec![put(&format!("key-{wall}"), vec![7; 500])]));
    }
    drop((store, shard));
    let tables = fs::read_dir(dir.path().join("db")).unwrap().map(|entry| entry.unwrap().path());
    let largest = tables
        .filter(|path| path.extension().is_some_and(|extension| extension == "sst"))
        .max_by_key(|path| fs::metadata(path).unwrap().len())
        .unwrap();
    let mut bytes = fs::read(&largest).unwrap();
    // Damages data blocks but not the footer, so that the file can be opened.
    for byte in bytes.iter_mut().take(3000).skip(200) {
        *byte ^= 0x5a;
    }
    fs::write(&largest, bytes).unwrap();

    let name = largest.file_name().unwrap().to_str().unwrap();
    let read_all = || -> Result<(), StorageError> {
        let store = crate::Store::open(dir.path(), crate::StoreConfig::default())?;
        let shard = store.shard(SHARD)?;
        shard.scan(LWW, &crate::ScanRange::default(), 1000, usize::MAX)?;
        shard.changes(LWW, LOCAL, 1, usize::MAX)?;
        Ok(())
    };
    let error = read_all().unwrap_err();
    assert!(error.is_corruption(), "{error}");
    assert!(error.to_string().contains(name), "{error}");
}

#[test]
fn a_repeated_request_returns_the_same_outcome_even_after_a_restart() {
    let (dir, store, shard) = fresh();
    let request = |number| Some(RequestId { client: 9, number });
    let first = run_write(&shard, Write { request: request(5), ..write(1, vec![put("a", "1")]) });
    run_write(&shard, Write { request: request(8), ..write(2, vec![put("a", "2")]) });
    let again = Write { request: request(5), ..write(3, vec![put("a", "1")]) };
    assert_eq!(run_write(&shard, again.clone()), first);
    // Older than the latest request, but new.
    run_write(&shard, Write { request: request(7), ..write(4, vec![put("b", "4")]) });
    drop((store, shard));

    let (_store, shard) = open(dir.path());
    assert_eq!(run_write(&shard, again.clone()), first);
    assert_eq!(shard.frontier(LWW).get(LOCAL), 3);
    run(&shard, &[Command::RemoveRequestResults(vec![RequestId { client: 9, number: 5 }])]);
    assert_ne!(run_write(&shard, again), first);
    assert_eq!(shard.frontier(LWW).get(LOCAL), 4);
}

#[test]
fn repeating_a_request_of_another_region_returns_the_original_write() {
    let (dir, store, shard) = fresh();
    let mut remote = MemoryState::default();
    let request = Some(RequestId { client: 9, number: 5 });
    let there = Write { request, actor: REMOTE, ..write(1, vec![put("a", "1"), put("b", "2")]) };
    let Ok(first) = execute(&mut remote, &Command::Write(there.clone()));
    let changes = remote.changes_above(LWW, &VersionVector::new());
    run(&shard, &[ingest(LWW, LOCAL, changes)]);

    let here = Write { actor: LOCAL, ..there };
    let dots = |outcome: &Outcome| match outcome {
        Outcome::Write(Ok(WriteOutcome::Written(results))) => {
            results.iter().map(|it| (it.dot, it.time)).collect::<Vec<_>>()
        }
        other => panic!("{other:?}"),
    };
    assert_eq!(dots(&run_write(&shard, here.clone())), dots(&first));
    drop((store, shard));
    let (_store, shard) = open(dir.path());
    assert_eq!(dots(&run_write(&shard, here)), dots(&first));
    assert_eq!(shard.frontier(LWW).get(LOCAL), 0);
}

/// Even if the repair has advanced in the same run.
#[test]
fn starting_over_keeps_staged_values_for_review() {
    let (mut local, mut remote) = (empty(), MemoryState::default());
    let theirs = Write { actor: REMOTE, ..write(9, vec![put("both", "theirs"), put("new", "1")]) };
    let Ok(_) = execute(&mut remote, &Command::Write(theirs));
    let own = Command::Write(write(1, vec![put("both", "own")]));
    let Ok(_) = execute(&mut local, &own);
    let repair = MemoryRepair { namespace: LWW, rule: Rule::Lww, local: LOCAL, source: REMOTE };
    let mut commands = repair.commands(&local, &remote, 1);
    let fold = commands.pop();
    assert!(matches!(fold, Some(Command::Fold(_))));
    let (known, members) = (BTreeMap::new(), Members::new());
    let reborn = Actor { incarnation: LOCAL.incarnation + 1, ..LOCAL };
    commands.push(Command::StartOver(StartOver { local: reborn, known, members }));
    commands.insert(0, own);
    for first in [1, commands.len() - 1, commands.len()] {
        let (_dir, _store, shard) = fresh();
        let entries = [entry(1, &commands[..first]), entry(2, &commands[first..])];
        entries.iter().for_each(|entry| drop(shard.apply(std::slice::from_ref(entry)).unwrap()));
        let kept = dump(&shard).review.into_keys().map(|(_, key, dot)| (key, dot.actor));
        let kept: Vec<_> = kept.collect();
        let expected = [("both", REMOTE), ("both", LOCAL), ("new", REMOTE)];
        let mut expected = expected.map(|(key, actor)| (Bytes::from(key), actor));
        expected.sort();
        assert_eq!(kept, expected, "{first} of {} commands in the first run", commands.len());
    }
}

/// Writes, leaves, erases, copies the data again, writes, starts over, and is compared with a holder.
fn erasing_history() -> (Vec<Command>, Vec<MemoryState>) {
    let (mut remote, mut commands, mut states) =
        (MemoryState::default(), Vec::new(), vec![empty()]);
    let theirs =
        Write { actor: REMOTE, ..write(9, vec![put("key-1", "theirs"), put("key-2", "1")]) };
    let Ok(_) = execute(&mut remote, &Command::Write(theirs));
    let own = |wall| write(wall, vec![put("key-1", vec![7; 5000]), delete("key-3")]);
    let pull = ingest(LWW, LOCAL, remote.changes_above(LWW, &VersionVector::new()));
    // The handover: a copy must have the region's own earlier writes.
    let mut leaver = empty();
    let Ok(_) = execute(&mut leaver, &Command::Write(own(1)));
    let handover = ingest(LWW, REMOTE, leaver.changes_above(LWW, &VersionVector::new()));
    let Ok(_) = execute(&mut remote, &handover);
    let mut add = |next: &dyn Fn(&MemoryState) -> Vec<Command>| {
        for command in next(states.last().unwrap()) {
            let mut state = states.last().unwrap().clone();
            let Ok(_) = execute(&mut state, &command);
            commands.push(command);
            states.push(state);
        }
    };
    let step = |state: &MemoryState, step: Step| {
        let recorded = &state.policies[&LWW];
        let (local, stamp) = (recorded.local, recorded.stamp());
        vec![Command::TakeStep(TakeStep { namespace: LWW, local, stamp, step })]
    };
    let other = Write { namespace: SIBLINGS, rule: Rule::Siblings, ..own(2) };
    add(&|_| vec![Command::Write(own(1)), Command::Write(other.clone()), pull.clone()]);
    add(&|_| vec![record_policy(LWW, LOCAL, 1, None)]);
    add(&|state| step(state, Step::Erase));
    add(&|_| vec![record_policy(LWW, LOCAL, 2, Some(2))]);
    let repair = MemoryRepair { namespace: LWW, rule: Rule::Lww, local: LOCAL, source: REMOTE };
    add(&|state| repair.commands(state, &remote, 1));
    add(&|state| step(state, Step::Hold));
    let local = Actor { incarnation: LOCAL.incarnation + 1, ..LOCAL };
    let start = StartOver { local, known: BTreeMap::new(), members: Members::new() };
    add(&|_| vec![Command::Write(own(20)), Command::StartOver(start.clone())]);
    add(&|_| vec![record_policy(LWW, local, 3, Some(2))]);
    add(&|state| step(state, Step::Reset(remote.frontiers[&LWW].clone())));
    add(&|_| vec![erase_deleted(SIBLINGS, local)]);
    (commands, states)
}

#[test]
fn erasures_match_the_model_however_commands_are_grouped_into_runs() {
    let (commands, states) = erasing_history();
    let (end, started_over) = (&states[states.len() - 1], &states[states.len() - 4]);
    assert!(started_over.records_in(LWW).count() > 0, "a namespace with a policy is kept");
    assert_eq!(started_over.records_in(SIBLINGS).count(), 0);
    assert!(end.records.is_empty() && !end.review.is_empty());
    assert!(end.review.keys().all(|(namespace, _, dot)| (*namespace, dot.actor) == (LWW, LOCAL)));
    for split in 0..commands.len() {
        let (_dir, _store, shard) = fresh();
        let (mut done, mut frontiers) = (0, shard.watch_frontiers());
        for end in [split, (split + 8).min(commands.len()), commands.len()] {
            frontiers.mark_unchanged();
            run(&shard, &commands[done..end]);
            let has_moved = states[done].frontiers != states[end].frontiers;
            assert!(!has_moved || frontiers.has_changed().unwrap());
            assert_eq!(dump(&shard), states[end], "commands {done} to {end}");
            assert_caches_match(&shard, &states[end]);
            shard.inner.pairs.write_back().unwrap();
            done = end;
        }
    }
}

#[test]
fn commands_of_one_run_see_each_others_effects() {
    let (_dir, _store, shard) = fresh();
    let request = RequestId { client: 1, number: 1 };
    let create = Write { request: Some(request), ..write(1, vec![put("a", "1")]) };
    let check = Check { key: Bytes::from_static(b"a"), condition: Condition::Absent };
    let create_again = Write { checks: vec![check], ..write(2, vec![put("a", "2")]) };

    let commands = [
        Command::Write(create.clone()),
        Command::Write(create_again),
        Command::Write(create),
        Command::RemoveRequestResults(vec![request]),
    ];
    let outcomes = shard.apply(&[entry(1, &commands[..1]), entry(2, &commands[1..])]).unwrap();

    assert!(matches!(outcomes[1][0], Outcome::Write(Ok(WriteOutcome::ChecksFailed(_)))));
    assert_eq!(outcomes[1][1], outcomes[0][0]);
    assert!(dump(&shard).requests.is_empty());
}

#[test]
fn watchers_are_notified_of_applied_entries_and_advanced_frontiers() {
    let (_dir, _store, shard) = fresh();
    let (mut applied, mut frontiers) = (shard.watch_applied(), shard.watch_frontiers());

    shard.apply(&[ApplyEntry { position: position(1), payload: ApplyPayload::Blank }]).unwrap();
    assert_eq!(*applied.borrow_and_update(), 1);
    assert!(!frontiers.has_changed().unwrap());

    run_write(&shard, write(1, vec![put("a", "1")]));
    assert_eq!(*applied.borrow_and_update(), 2);
    assert!(frontiers.has_changed().unwrap());
    frontiers.mark_unchanged();

    let membership = ApplyPayload::Membership(Bytes::from_static(b"three"));
    shard.apply(&[ApplyEntry { position: position(3), payload: membership }]).unwrap();
    assert_eq!(shard.membership(), Some((position(3), Bytes::from_static(b"three"))));
    assert!(!frontiers.has_changed().unwrap());
}

#[test]
fn requests_are_deduplicated_after_marks_of_forgotten_clients_are_removed() {
    let (_dir, _store, shard) = fresh();
    shard.inner.applying.lock().marks.clients_max = 4;
    let request = |client| RequestId { client, number: 1 };
    for client in 1..8 {
        let write = write(client, vec![put("a", "1")]);
        run_write(&shard, Write { request: Some(request(client)), ..write });
        run(&shard, &[Command::RemoveRequestResults((1..client).map(request).collect())]);
    }
    let last = Write { request: Some(request(7)), ..write(99, vec![put("a", "9")]) };
    run_write(&shard, last);

    assert_eq!(shard.frontier(LWW).get(LOCAL), 7);
    assert!(shard.inner.applying.lock().marks.len() < 7);
}

#[test]
fn a_search_of_the_change_log_has_one_result_however_it_is_run_and_a_long_one_needs_a_thread() {
    let patch = |text: &str, context| {
        let (key, path) = (Bytes::from_static(b"k"), Vec::new());
        let edit = Edit::patch(Document::parse(&key, text.as_bytes()).unwrap());
        let action = Action::Document(Box::new(edit));
        let mutations = vec![Mutation { key, path, action, context, expire: None }];
        Command::Write(Write { rule: Rule::Json, mutations, ..write(1, Vec::new()) })
    };
    for (is_trimmed, is_one_run) in [(false, false), (false, true), (true, false), (true, true)] {
        let (_dir, _store, shard) = fresh();
        shard.apply(&[entry_at(level::THIRD, 1, &[patch("{}", None)])]).unwrap();
        let read = shard.frontier(LWW);
        let mut commands: Vec<_> = (0..100).map(|_| patch(r#"{"a":1}"#, None)).collect();
        let mut upto = read.clone();
        upto.advance(LOCAL, 10);
        commands.extend(is_trimmed.then_some(Command::Trim(Trim { namespace: LWW, upto })));
        let addition = patch(r#"{"b":1}"#, Some(read));
        let entries =
            [entry_at(level::THIRD, 2, &commands), entry_at(level::THIRD, 3, &[addition])];
        if !is_one_run {
            shard.apply(&entries[..1]).unwrap();
            assert!(is_trimmed || shard.try_apply(&entries).unwrap().is_none());
        }
        let outcome = shard.apply(&entries).unwrap().remove(1).remove(0);
        let is_written = matches!(outcome, Outcome::Write(Ok(WriteOutcome::Written(_))));
        assert_eq!(is_written, !is_trimmed, "{outcome:?}");
    }
}
