//! `dump` compares the stored entries with those that the records should have.

use bytes::Bytes;
use proptest::prelude::*;
use tombolo_core::{
    Command, NamespaceId, Rule,
    command::{EraseDeleted, Write},
    document::{Document, Edit},
    execute,
    index::{
        BuildFormats, BuildStep, ChangeIndexes, Definition, Field, Gap, IndexChange, Omission,
        OmissionCause, Part, StepLimits,
    },
    level,
    testing::MemoryState,
    typed::{Action, Mutation},
};

use crate::{
    ScanRange, ShardStore,
    layout::{Keys, Kind},
    testing::*,
};

const VALUES: [&str; 6] = [
    r#"{"a":1}"#,
    r#"{"a":2,"b":{"c":[1,2]}}"#,
    r#"{"b":{"c":[2,3]}}"#,
    r#"{"b":3}"#,
    r#"{"a":null}"#,
    "7",
];

pub(crate) fn on(path: &str) -> Definition {
    Definition {
        fields: vec![Field { path: path.to_owned(), descending: false, each: true }],
        ..Definition::default()
    }
}

pub(crate) fn change(change: IndexChange) -> Command {
    Command::ChangeIndexes(Box::new(ChangeIndexes { namespace: LWW, change }))
}

const TWO_KEYS: StepLimits = StepLimits { keys: 2, bytes: usize::MAX };

/// Returns the number of builds that have taken a step.
fn take_steps(shard: &ShardStore) -> usize {
    let steps = shard.next_index_steps(LWW, TWO_KEYS).unwrap();
    let commands = Vec::from_iter(steps.into_iter().map(IndexChange::Advance).map(change));
    if !commands.is_empty() {
        run(shard, &commands);
    }
    commands.len()
}

/// Takes steps of two keys.
pub(crate) fn build(shard: &ShardStore, steps: usize) {
    for _ in 0..steps {
        take_steps(shard);
    }
}

fn define_at(shard: &ShardStore, level: u32, definitions: Vec<Definition>) {
    let define = change(IndexChange::Define(Rule::Lww, definitions));
    let index = shard.applied().map_or(0, |applied| applied.index) + 1;
    shard.apply(&[entry_at(level, index, &[define])]).unwrap();
}

fn command(
    model: &MemoryState,
    rule: Rule,
    wall: u64,
    (kind, key, choice): (u8, u8, usize),
) -> Command {
    let (key, text) = (format!("k{key}"), VALUES[choice]);
    let document = || Document::parse(key.as_bytes(), text.as_bytes()).unwrap();
    let mutate = |action| {
        let mutations = vec![Mutation {
            key: key.clone().into(),
            path: Vec::new(),
            action,
            context: None,
            expire: None,
        }];
        Command::Write(Write { rule, mutations, ..write(wall, Vec::new()) })
    };
    match (kind, rule) {
        (0..2, _) => {
            let all = [on("/a"), on("/b/c"), Definition { prefix: "k2".into(), ..on("/a") }];
            change(IndexChange::Define(
                rule,
                (0..3)
                    .filter(|bit| (choice + 2) >> bit & 1 == 1)
                    .map(|bit| all[bit].clone())
                    .collect(),
            ))
        }
        (2..7, _) => {
            let builds = model.indexes.get(&LWW).into_iter().flat_map(|indexes| &indexes.builds);
            let open =
                Vec::from_iter(builds.filter_map(|(&id, build)| Some((id, build.next.clone()?))));
            let (id, from) = open.get(choice % open.len().max(1)).cloned().unwrap_or_default();
            let to = Some(Bytes::from(key.clone())).filter(|to| from < to);
            change(IndexChange::Advance(BuildStep { id, from, to, keys: 1 }))
        }
        (7, _) if choice == 0 => {
            Command::EraseDeleted(EraseDeleted { namespace: LWW, local: LOCAL })
        }
        (7..10, Rule::Json) => mutate(Action::Clear),
        (10..14, Rule::Json) => mutate(Action::Document(Edit::patch(document()).into())),
        (_, Rule::Json) => {
            mutate(Action::Document(Edit { restates: true, ..Edit::put(document()) }.into()))
        }
        (7..10, _) => Command::Write(Write { rule, ..write(wall, vec![delete(&key)]) }),
        // An empty context leaves siblings.
        _ => {
            let operation = tombolo_core::command::Operation {
                context: (kind < 13).then(Default::default),
                ..put(&key, text)
            };
            Command::Write(Write { rule, ..write(wall, vec![operation]) })
        }
    }
}

fn scrub(shard: &ShardStore) -> Result<u64, crate::StorageError> {
    let mut scrub = shard.begin_scrub()?;
    std::iter::repeat_with(|| scrub.step()).take(1000).find_map(Result::transpose).unwrap()
}

proptest! {
    #![proptest_config(cases(32))]

    #[test]
    fn the_entries_match_the_records_however_commands_are_grouped_into_runs(
        rule in prop::sample::select(&[Rule::Lww, Rule::Siblings, Rule::Json][..]),
        runs in prop::collection::vec(prop::collection::vec((0u8..18, 0u8..5, 0..VALUES.len()), 1..7), 1..14),
        upgraded_at in 0..40u64,
    ) {
        let ((_dir, _store, shard), mut model, mut index) = (fresh(), empty(), 0);
        for steps in runs {
            let entries = Vec::from_iter(steps.into_iter().map(|step| {
                index += 1;
                let command = command(&model, rule, index, step);
                model.level = if index < upgraded_at { level::FIFTH } else { level::NEWEST };
                let Ok(_) = execute(&mut model, &command);
                entry_at(model.level, index, &[command])
            }));
            shard.try_apply(&entries).unwrap().unwrap_or_else(|| shard.apply(&entries).unwrap());
            model.level = level::NEWEST;
            prop_assert_eq!(&dump(&shard), &model);
        }
        scrub(&shard).unwrap();
    }
}

fn fill(shard: &ShardStore) {
    run_write(
        shard,
        write(
            1,
            (0..5)
                .map(|number| put(&format!("k{number}"), format!(r#"{{"a":{}}}"#, 9 - number)))
                .collect(),
        ),
    );
    run(shard, &[change(IndexChange::Define(Rule::Lww, vec![on("/a")]))]);
}

fn whole() -> Part {
    Part {
        id: on("/a").id(),
        scope: Bytes::new(),
        start: Bytes::new(),
        end: Bytes::from_static(&[0xff]),
    }
}

#[test]
fn a_key_is_read_once_however_many_of_its_elements_match() {
    let (_dir, _store, shard) = fresh();
    let value = format!(r#"{{"a":{:?}}}"#, Vec::from_iter(0..200));
    run_write(
        &shard,
        write(1, (0..50).map(|number| put(&format!("k{number}"), value.clone())).collect()),
    );
    run(&shard, &[change(IndexChange::Define(Rule::Lww, vec![on("/a")]))]);
    build(&shard, 25);
    for reverse in [false, true] {
        let (pinned, mut range) = (
            shard.pin_index(LWW, whole()).unwrap().0,
            ScanRange { reverse, ..ScanRange::default() },
        );
        let mut sizes = Vec::new();
        while sizes.len() < 10 {
            let page = pinned.scan(&range, 1000, usize::MAX).unwrap();
            sizes.push(page.records.len());
            match page.next {
                Some(next) if reverse => range.end = Some(next),
                Some(next) => range.start = next,
                None => break,
            }
        }
        assert_eq!(sizes, if reverse { [0, 0, 50] } else { [50, 0, 0] });
    }
}

#[test]
fn a_drop_removes_the_entries_of_keys_with_any_first_byte() {
    let (_dir, _store, shard) = fresh();
    let key = Bytes::from_static(b"\xff\xff{a}");
    run_write(
        &shard,
        write(1, vec![tombolo_core::command::Operation { key, ..put("", VALUES[0]) }]),
    );
    run(
        &shard,
        &[change(IndexChange::Define(Rule::Lww, vec![Definition { per_tag: true, ..on("/a") }]))],
    );
    build(&shard, 1);
    assert_eq!(count_pairs(&shard, Kind::Index), 1);
    run(&shard, &[change(IndexChange::Define(Rule::Lww, Vec::new()))]);
    assert_eq!(count_pairs(&shard, Kind::Index), 0);
}

#[test]
fn a_query_of_keys_omits_the_values_unless_they_decide_a_match() {
    let (_dir, _store, shard) = fresh();
    let large = format!(r#"{{"a":1,"b":"{}"}}"#, "x".repeat(16 << 10));
    run_write(&shard, write(1, vec![put("large", large), put("small", r#"{"a":2}"#)]));
    let mut definition = on("/a");
    definition.fields[0].each = false;
    let id = definition.id();
    run(&shard, &[change(IndexChange::Define(Rule::Lww, vec![definition]))]);
    build(&shard, 1);
    let hits = || {
        let (pinned, _) = shard.pin_index(LWW, Part { id, ..whole() }).unwrap();
        let page = pinned.scan_keys(&ScanRange::default(), 10, usize::MAX).unwrap();
        Vec::from_iter(page.records.iter().map(|(_, record)| crate::looks_omitted(record)))
    };
    let replace = |key: &[u8], value: &[u8]| {
        overwrite(&shard, Keys::new(SHARD).record(LWW, key), Some(value));
    };

    replace(b"large", b"unreadable");
    assert_eq!(hits(), [true, true]);
    let mut emptied = shard.record(LWW, b"small").unwrap().unwrap();
    emptied.omit_values();
    replace(b"small", &emptied.to_bytes());
    assert_eq!(hits(), [true], "as while a repair merges an empty value");
}

fn gap(shard: &ShardStore, namespace: NamespaceId) -> Option<Gap> {
    shard.pin_index(namespace, whole()).unwrap().1
}

#[test]
fn a_pin_says_why_an_index_may_lack_keys() {
    let (_dir, _store, shard) = fresh();
    fill(&shard);
    build(&shard, 2);
    assert_eq!(
        (gap(&shard, LWW), gap(&shard, SIBLINGS), count_pairs(&shard, Kind::Index)),
        (Some(Gap::Building), Some(Gap::Building), 4)
    );
    build(&shard, 1);
    assert_eq!(gap(&shard, LWW), None);
    let key = "k".repeat(3000);
    let large = format!(r#"{{"a":{:?}}}"#, Vec::from_iter(0..3000));
    run_write(&shard, write(2, vec![put(&key, large)]));
    assert_eq!(gap(&shard, LWW), Some(Gap::Oversized(key.clone().into())));
    run_write(&shard, write(3, vec![delete(&key)]));
    assert_eq!(gap(&shard, LWW), None);
}

#[test]
fn a_build_ends_although_more_keys_arrive_ahead_of_it_than_a_step_has() {
    let (_dir, _store, shard) = fresh();
    let put_keys = |wall: u64, count: u64| {
        let keys = (0..count).map(|number| format!("event/{wall:03}/{number:03}"));
        run_write(&shard, write(wall, keys.map(|key| put(&key, VALUES[0])).collect()));
    };
    put_keys(1, 90);
    run_write(&shard, write(2, vec![put("last", VALUES[0])]));
    define_at(&shard, level::NEWEST, vec![on("/a")]);
    for wall in 3..7 {
        put_keys(wall, 10);
        take_steps(&shard);
    }
    assert_eq!((gap(&shard, LWW), shard.index_debt(LWW)), (None, 0));
    assert_eq!(dump(&shard).index_entries().len(), 131);
}

#[test]
fn a_later_build_catches_up_and_then_shares_the_steps() {
    let (_dir, _store, shard) = fresh();
    fill(&shard);
    build(&shard, 1);
    let narrow = Definition { prefix: "k3".into(), ..on("/a") };
    define_at(&shard, level::NEWEST, vec![on("/a"), on("/b"), narrow]);
    // They pass k0 and k1, then k2, then k3 and k4.
    assert_eq!([(); 4].map(|()| take_steps(&shard)), [1, 2, 3, 0]);
    assert_eq!(dump(&shard).index_entries().len(), 11);
}

#[test]
fn an_index_of_level_5_is_converted_while_it_answers() {
    let (_dir, _store, shard) = fresh();
    let long = format!(r#"{{"a":"{}"}}"#, "x".repeat(257));
    let values = [&long[..], "{}", r#"{"a":"\ud83d"}"#, "{}", "{}", "{"];
    let puts = (0..).zip(values).map(|(number, text)| put(&format!("k{number}"), text.to_owned()));
    run_write(&shard, write(1, puts.collect()));
    define_at(&shard, level::FIFTH, vec![on("/a")]);
    build(&shard, 3);
    assert_eq!(gap(&shard, LWW), Some(Gap::Oversized("k0".into())));
    assert_eq!(count_pairs(&shard, Kind::Index), 1);

    let id = on("/a").id();
    define_at(&shard, level::SIXTH, vec![on("/a")]);
    for formats in [BuildFormats::Converting, BuildFormats::Converting, BuildFormats::Sixth] {
        take_steps(&shard);
        assert_eq!(
            (dump(&shard).indexes[&LWW].builds[&id].formats, gap(&shard, LWW)),
            (formats, None)
        );
    }
    let counted = |keys_max| Vec::from_iter(shard.count_omissions(LWW, id, keys_max).unwrap());
    let of = |cause, keys: u64| (Omission { cause, field: 0 }, keys);
    assert_eq!(counted(9), [of(OmissionCause::NotJson, 1), of(OmissionCause::Missing, 3)]);
    assert_eq!(counted(1), [of(OmissionCause::NotJson, 1), of(OmissionCause::Missing, 1)]);
    assert_eq!(count_pairs(&shard, Kind::Index), 6);
}

#[test]
fn scrubs_find_missing_and_stray_entries_and_mending_loses_nothing() {
    for is_missing in [false, true] {
        let (_dir, _store, shard) = fresh();
        fill(&shard);
        build(&shard, 3);
        let (before, id) = (dump(&shard), on("/a").id());
        let (.., entry) = before.index_entries().pop_first().unwrap();
        let stray = Bytes::from(
            entry.iter().map(|&byte| if byte == b'k' { b'x' } else { byte }).collect::<Vec<_>>(),
        );
        let mut keys = Keys::new(SHARD);
        overwrite(
            &shard,
            keys.entry(LWW, id, if is_missing { &entry } else { &stray }),
            (!is_missing).then_some(&[][..]),
        );

        let read =
            shard.pin_index(LWW, whole()).unwrap().0.scan(&ScanRange::default(), 10, usize::MAX);
        assert_eq!(read.is_err(), !is_missing);
        assert!(
            scrub(&shard).unwrap_err().to_string().contains("the entries of an index do not match")
        );
        assert_eq!(gap(&shard, LWW), Some(Gap::Repairing));
        let diagnosis = shard.diagnose().unwrap();
        assert!(diagnosis.is_whole());
        shard.conclude(&diagnosis).unwrap();
        assert_eq!(
            (dump(&shard), gap(&shard, LWW), shard.incomplete_namespaces()),
            (before, None, Vec::new())
        );
    }
}
