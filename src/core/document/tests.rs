//! The text of documents, their writes, and their merges.

mod collected;
mod whole;

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::{
    command::{Check, Command, Condition, Ingest, Outcome, Write, WriteOutcome, WriteResult},
    element::Element,
    execute::{ShardState, execute},
    hlc::HybridTime,
    id::{Actor, NamespaceId, RegionId, RequestId},
    record::Rule,
    testing::MemoryState,
    typed::{Action, Mutation, MutationError},
};

const NS: NamespaceId = NamespaceId(5);
const KEY: Bytes = Bytes::from_static(b"k");

fn parse(text: &str) -> Document {
    Document::parse(&KEY, text.as_bytes()).unwrap()
}

fn text_of(document: &Document) -> String {
    String::from_utf8(document.to_text().to_vec()).unwrap()
}

fn refusal_of(text: &str) -> DocumentError {
    Document::parse(&KEY, text.as_bytes()).unwrap_err()
}

fn put(text: &str) -> Action {
    Action::Document(Box::new(Edit::put(parse(text))))
}

fn patch(text: &str) -> Action {
    Action::Document(Box::new(Edit::patch(parse(text))))
}

/// An object with this many members, whose names begin with `prefix`.
fn wide(prefix: &str, members: usize, value: &str) -> String {
    let members: Vec<_> = (0..members).map(|it| format!("\"{prefix}{it}\":{value}")).collect();
    format!("{{{}}}", members.join(","))
}

#[derive(Clone)]
struct Region {
    actor: Actor,
    state: MemoryState,
    wall: u64,
}

#[derive(Clone, Default)]
struct Options {
    context: Option<VersionVector>,
    request: Option<u64>,
    check: Option<Condition>,
    expire: Option<HybridTime>,
}

impl Region {
    /// A region with a higher number has a later clock.
    fn new(number: u16) -> Self {
        let actor = Actor { region: RegionId(number), incarnation: 1 };
        Self { actor, state: MemoryState::default(), wall: 1000 * u64::from(number) }
    }

    fn run(&mut self, action: Action, options: Options) -> WriteOutcome {
        self.run_all(vec![action], options)
    }

    fn run_all(
        &mut self,
        actions: Vec<Action>,
        Options { context, request, check, expire }: Options,
    ) -> WriteOutcome {
        let mutation = |action| Mutation {
            key: KEY,
            path: Vec::new(),
            action,
            context: context.clone(),
            expire,
        };
        self.run_mutations(actions.into_iter().map(mutation).collect(), request, check)
    }

    fn run_mutations(
        &mut self,
        mutations: Vec<Mutation>,
        request: Option<u64>,
        check: Option<Condition>,
    ) -> WriteOutcome {
        self.wall += 1;
        let write = Write {
            namespace: NS,
            rule: Rule::Json,
            actor: self.actor,
            time: HybridTime::new(self.wall, 0).unwrap(),
            request: request.map(|number| RequestId { client: 1, number }),
            checks: check.into_iter().map(|condition| Check { key: KEY, condition }).collect(),
            operations: Vec::new(),
            mutations,
            extent: Default::default(),
            stamp: None,
            erased_until: None,
        };
        let command = Command::from_bytes(Command::Write(write).to_bytes()).unwrap();
        match execute(&mut self.state, &command) {
            Ok(Outcome::Write(Ok(outcome))) => outcome,
            other => panic!("not executed: {other:?}"),
        }
    }

    fn try_write(&mut self, action: Action, options: Options) -> Result<WriteResult, Refusal> {
        let before = self.state.records.clone();
        match self.run(action, options) {
            WriteOutcome::Written(mut results) => Ok(results.pop().unwrap()),
            WriteOutcome::MutationRejected(rejected) => {
                assert_eq!(self.state.records, before, "a rejected write has no effect");
                let MutationError::Document(refusal) = rejected.error else {
                    panic!("{rejected:?}")
                };
                Err(refusal)
            }
            WriteOutcome::ChecksFailed(failed) => panic!("{failed:?}"),
        }
    }

    /// Returns the pointers of the written nodes.
    fn write(&mut self, action: Action) -> Vec<String> {
        let before = self.state.frontier(NS);
        self.try_write(action, Options::default()).unwrap();
        let deltas = self.state.changes_above(NS, &before).into_iter().flat_map(|it| it.deltas);
        deltas.map(|delta| pointer(&Element::from_key(&delta.key).unwrap().path)).collect()
    }

    fn holds(&self, condition: Condition) -> bool {
        let options = Options { check: Some(condition), ..Options::default() };
        matches!(self.clone().run(Action::Clear, options), WriteOutcome::Written(_))
    }

    fn pull(&mut self, from: &Self) {
        let changes = from.state.changes_above(NS, &self.state.frontier(NS));
        let (local, source, time) = (self.actor, from.actor, HybridTime::ZERO);
        let ingest = Ingest { namespace: NS, rule: Rule::Json, local, source, time, changes };
        let Ok(Outcome::Ingest(outcome)) = execute(&mut self.state, &Command::Ingest(ingest))
        else {
            panic!("not ingested")
        };
        assert_eq!(outcome.stopped, None);
    }

    fn nodes(&self) -> Nodes {
        let mut nodes = Nodes::default();
        self.state.records_in(NS).for_each(|(key, record)| nodes.add(key, record));
        nodes
    }

    fn get(&self) -> String {
        text_of(self.nodes().document())
    }

    fn read(&self) -> Options {
        Options {
            context: Some(self.nodes().context(&self.state.frontier(NS))),
            ..Options::default()
        }
    }

    /// The values in the ledger, each after its pointer.
    fn lost(&self) -> Vec<String> {
        let entries = self.state.ledger.values().map(|entry| {
            let value = entry.loser.content.live_at(HybridTime::ZERO).unwrap();
            let path = Element::from_key(&entry.key).unwrap().path;
            format!("{} {}", pointer(&path), String::from_utf8_lossy(value))
        });
        let mut lost: Vec<_> = entries.collect();
        lost.sort();
        lost
    }
}

fn sync(left: &mut Region, right: &mut Region) {
    left.pull(right);
    right.pull(left);
    assert_eq!((left.get(), left.lost()), (right.get(), right.lost()));
}

/// Two regions after concurrent writes, of which the second is the later one.
fn merged(original: &str, first: Action, second: Action) -> Region {
    let (mut us, mut eu) = (Region::new(1), Region::new(2));
    us.write(put(original));
    sync(&mut us, &mut eu);
    us.write(first);
    eu.write(second);
    sync(&mut us, &mut eu);
    us
}

#[test]
fn the_canonical_text_has_sorted_members_and_exact_numbers() {
    for (text, canonical) in [
        (
            r#" { "b" : [ 1 , { "z": 1, "a": {} } ], "a": {} } "#,
            r#"{"a":{},"b":[1,{"a":{},"z":1}]}"#,
        ),
        (r#"{"n":[1e400,0.10,-0,18446744073709551617,1E+2]}"#, ""),
        (r#"{"n":1e400}"#, ""),
        (r#"{"":{"":null},"\u0000":1,"\"":2,"a/b~":3,"é":4}"#, ""),
        (r#"{"\u0061":"\u00e9\/\ud83d\ude00\n{"}"#, "{\"a\":\"é/😀\\n{\"}"),
        (r#"{"a":{"b":{"c":1}},"a{":"{","b":"{}"}"#, ""),
        (r#"{"$serde_json::private::RawValue":"1"}"#, ""),
        ("\n[ ]\n", "[]"),
        ("{ }", "{}"),
        (" null ", "null"),
        ("0.10", ""),
    ] {
        assert_eq!(text_of(&parse(text)), if canonical.is_empty() { text } else { canonical });
    }
}

#[test]
fn text_that_is_not_one_unambiguous_value_is_refused() {
    for text in ["", "{", "{} {}", "{'a':1}", "[1,]", "01", "NaN", "\"\n\"", "\u{feff}{}"] {
        assert!(matches!(refusal_of(text), DocumentError::Syntax(_)), "{text}");
    }
    assert!(matches!(Document::parse(&KEY, b"\"\xff\""), Err(DocumentError::Syntax(_))));
    assert!(refusal_of("\u{feff}{}").to_string().contains("byte order mark"));
    let duplicate = |place: &str| DocumentError::Duplicate(place.to_owned());
    assert_eq!(refusal_of(r#"{"x":{"a/":1,"\u0061/":1}}"#), duplicate("/x/a~1"));
    assert_eq!(refusal_of(r#"[0,{"\n":1,"\n":2}]"#), duplicate("/1/\\n"));
    for text in [r#"{"a":"\ud800"}"#, r#"{"a":{"\udc00":1}}"#] {
        assert_eq!(refusal_of(text), DocumentError::Surrogate("/a".to_owned()));
    }
}

#[test]
fn documents_have_limits() {
    let nested = |open: &str, close: &str, depth| open.repeat(depth) + "1" + &close.repeat(depth);
    parse(&nested("{\"a\":", "}", 16));
    assert!(matches!(refusal_of(&nested("{\"a\":", "}", 17)), DocumentError::ObjectsTooDeep(_)));
    parse(&nested("[", "]", DEPTH_MAX));
    for depth in [DEPTH_MAX + 1, 50_000] {
        assert!(matches!(refusal_of(&nested("[", "]", depth)), DocumentError::TooDeep(_)));
    }
    parse(&wide(&"n".repeat(4095), 1, "1"));
    let too_long = refusal_of(&wide(&"n".repeat(4096), 1, "1"));
    assert!(matches!(&too_long, DocumentError::PathTooLong(place) if place.len() < 200));
    parse(&wide("n", 1000, "[1,2]"));
    for (text, limit) in [
        (wide("n", 1001, "1"), Limit::Leaves),
        (wide("n", 1000, "{}"), Limit::Objects),
        (format!("\"{}\"", "x".repeat(1 << 20)), Limit::TextBytes),
        (wide(&"n".repeat(4000), 1, &wide("n", 600, "1")), Limit::StoredBytes),
    ] {
        assert_eq!(refusal_of(&text), DocumentError::Exceeds(limit));
    }
}

#[test]
fn the_largest_document_can_be_replaced_and_deleted() {
    let mut us = Region::new(1);
    for prefix in ["a", "b"] {
        us.write(put(&wide(&prefix.repeat(980), 999, r#"{"x":1}"#)));
    }
    us.write(Action::Clear);
    assert_eq!(us.get(), "");
}

#[test]
fn a_document_that_merged_beyond_a_limit_can_be_read_and_changed_but_not_grow() {
    let mut us = merged("{}", patch(&wide("a", 600, "1")), patch(&wide("b", 600, "1")));
    assert_eq!(us.get().matches(':').count(), 1200);
    let grown = us.try_write(patch(r#"{"c":1}"#), Options::default());
    assert_eq!(grown, Err(Refusal::Exceeds(Limit::Leaves)));
    us.write(patch(r#"{"a0":2,"a1":null}"#));
}

#[test]
fn a_put_writes_only_what_differs_and_the_objects_above_it() {
    let mut us = Region::new(1);
    us.write(put(r#"{"a":{"x":1,"y":2},"b":{"x":1,"y":2},"c":[1]}"#));
    assert_eq!(
        us.write(put(r#"{"a":{"x":1,"y":3},"b":{"x":1},"c":[1]}"#)),
        ["/b/y", "/a/y", "/a", ""]
    );
    assert_eq!(us.write(put(&us.get())), [""]);
    assert_eq!(us.write(patch(r#"{"c":[1],"b":{},"d":null}"#)), ["/c", ""]);
}

/// During a partition, each of two regions changes a field of its own, and both change a third.
#[test]
fn different_fields_merge_and_the_loser_of_one_field_is_in_the_ledger() {
    let us =
        merged(r#"{"a":0,"b":0,"c":0}"#, put(r#"{"a":1,"b":0,"c":1}"#), patch(r#"{"b":2,"c":2}"#));
    assert_eq!((us.get(), us.lost()), (r#"{"a":1,"b":2,"c":2}"#.into(), vec!["/c 1".into()]));
}

#[test]
fn equal_values_and_objects_are_no_conflict() {
    let us = merged("1", put(r#"{"a":{"x":1},"b":1}"#), put(r#"{"a":{"y":1},"b":1}"#));
    assert_eq!((us.get(), us.lost()), (r#"{"a":{"x":1,"y":1},"b":1}"#.into(), vec![]));
}

#[test]
fn an_object_outlives_members_that_two_regions_remove() {
    let us = merged(
        r#"{"a":{"x":1,"y":1}}"#,
        patch(r#"{"a":{"x":null}}"#),
        patch(r#"{"a":{"y":null}}"#),
    );
    assert_eq!(us.get(), r#"{"a":{}}"#);
}

#[test]
fn an_object_wins_against_a_later_leaf_which_never_comes_back() {
    for original in ["{}", r#"{"a":0}"#, r#"{"a":{"x":1}}"#] {
        let mut us = merged(original, patch(r#"{"a":{"y":2}}"#), patch(r#"{"a":5}"#));
        assert_eq!((us.get(), us.lost()), (r#"{"a":{"y":2}}"#.into(), vec!["/a 5".into()]));
        us.write(patch(r#"{"a":{"y":null}}"#));
        assert_eq!(us.get(), r#"{"a":{}}"#);
        us.write(patch(r#"{"a":null}"#));
        assert_eq!(us.get(), "{}");
    }
}

#[test]
fn a_deletion_spares_only_what_a_concurrent_write_has_assigned() {
    let original = r#"{"a":{"x":1,"y":1},"b":1}"#;
    let us = merged(original, put(r#"{"a":{"x":2,"y":1},"b":1}"#), Action::Clear);
    assert_eq!(us.get(), r#"{"a":{"x":2}}"#);
    assert!(us.holds(Condition::Present));
    assert!(merged(original, Action::Clear, Action::Clear).holds(Condition::Absent));
}

#[test]
fn a_write_must_have_seen_the_fields_that_it_changes() {
    let mut us = Region::new(1);
    let absent = us.read();
    us.write(put(r#"{"a":1,"b":1,"c":1}"#));
    let read = us.read();
    us.write(patch(r#"{"a":2,"b":null,"d":2}"#));
    for action in [
        put(r#"{"a":1,"c":1,"d":2}"#),
        put(r#"{"a":2,"b":1,"c":1,"d":2}"#),
        put(r#"{"a":2,"c":1}"#),
        patch(r#"{"a":3}"#),
        Action::Clear,
    ] {
        assert_eq!(us.try_write(action, read.clone()), Err(Refusal::Moved));
    }
    assert_eq!(us.try_write(put("{}"), absent.clone()), Err(Refusal::Moved));
    us.try_write(patch(r#"{"a":2,"c":3,"e":3}"#), read.clone()).unwrap();
    us.write(Action::Clear);
    assert_eq!(us.try_write(patch(r#"{"f":1}"#), read), Err(Refusal::Moved));
    us.try_write(put(r#"{"a":1}"#), absent).unwrap();
}

#[test]
fn the_mutations_of_one_write_do_not_conflict_with_each_other() {
    let mut us = Region::new(1);
    us.write(put(r#"{"a":1,"b":1}"#));
    let actions = vec![patch(r#"{"a":2}"#), Action::Clear, patch(r#"{"a":3}"#)];
    assert!(matches!(us.run_all(actions, us.read()), WriteOutcome::Written(_)));
    assert_eq!(us.get(), r#"{"a":3}"#);

    // The first one changes nothing, and must not hide the write that the context has not seen.
    let outdated = us.read();
    us.write(patch(r#"{"a":4}"#));
    let outcome = us.run_all(vec![patch(r#"{"a":4}"#), patch(r#"{"a":5}"#)], outdated);
    assert!(matches!(outcome, WriteOutcome::MutationRejected(it) if it.mutation == 1));
}

#[test]
fn another_region_stores_one_result_for_each_write_of_a_document() {
    let (mut us, mut eu) = (Region::new(1), Region::new(2));
    let dots = |region: &mut Region| {
        let actions = vec![put(&wide("n", 100, "1")), patch(r#"{"a":{"b":1}}"#)];
        match region.run_all(actions, Options { request: Some(1), ..Options::default() }) {
            WriteOutcome::Written(results) => results.iter().map(|it| it.dot).collect::<Vec<_>>(),
            other => panic!("{other:?}"),
        }
    };
    let first = dots(&mut us);
    eu.pull(&us);
    assert_eq!(dots(&mut eu), first);
}

#[test]
fn checks_see_every_change_of_a_document() {
    let (mut us, mut eu) = (Region::new(2), Region::new(1));
    let current = |region: &Region| Condition::ContextCurrent(region.read().context.unwrap());
    let absent = current(&us);
    assert!(us.holds(absent.clone()) && !us.holds(Condition::DataEquals(Bytes::new())));
    us.write(put(r#"{"a":1,"b":1}"#));
    sync(&mut us, &mut eu);
    let read = current(&us);
    assert!(us.holds(read.clone()) && !us.holds(absent));
    eu.write(patch(r#"{"b":null}"#));
    sync(&mut us, &mut eu);
    assert!(!us.holds(read) && us.holds(Condition::DataEquals(r#"{"a":1}"#.into())));
    let read = current(&us);
    us.write(Action::Clear);
    // As after the collection of the tombstones.
    us.state.records.clear();
    assert!(!us.holds(read) && us.holds(current(&us)));
}

#[test]
fn a_repeated_put_has_its_first_result_in_any_region() {
    let (mut us, mut eu) = (Region::new(1), Region::new(2));
    let request = Options { request: Some(1), ..Options::default() };
    let first = us.try_write(put(r#"{"a":1,"b":1}"#), request.clone()).unwrap();
    us.write(patch(r#"{"a":2}"#));
    sync(&mut us, &mut eu);
    for region in [&mut us, &mut eu] {
        let again = region.try_write(put(r#"{"b":1, "a":1}"#), request.clone()).unwrap();
        assert_eq!((again.dot, region.get()), (first.dot, r#"{"a":2,"b":1}"#.into()));
    }
}

#[test]
fn a_patch_with_an_outdated_basis_can_be_repeated_with_a_new_one() {
    let mut us = Region::new(1);
    let based = |region: &Region| {
        let edit = Edit { basis: region.read().context, ..Edit::patch(parse(r#"{"a":1}"#)) };
        Action::Document(Box::new(edit))
    };
    let (outdated, request) = (based(&us), Options { request: Some(1), ..Options::default() });
    us.write(put("{}"));
    assert_eq!(us.try_write(outdated.clone(), request.clone()), Err(Refusal::Stale));
    let first = us.try_write(based(&us), request.clone()).unwrap();
    assert_eq!(us.try_write(outdated, request), Ok(first));
}

#[test]
fn a_lost_null_can_be_assigned_again() {
    let edit = Edit::assign(vec!["a".into(), "b".into()], "null".into());
    assert_eq!(text_of(&edit.apply(&parse(r#"{"a":1,"c":1}"#))), r#"{"a":{"b":null},"c":1}"#);
}

/// The algorithm of RFC 7396, on trees.
fn merge_patch(target: Value, patch: &Value) -> Value {
    let Value::Object(changes) = patch else { return patch.clone() };
    let mut members =
        if let Value::Object(members) = target { members } else { Default::default() };
    for (name, change) in changes {
        let old = members.remove(name).unwrap_or(Value::Null);
        if !change.is_null() {
            members.insert(name.clone(), merge_patch(old, change));
        }
    }
    Value::Object(members)
}

/// Values with few names, so that they often meet.
fn any_value() -> impl Strategy<Value = Value> {
    let name = || prop::sample::select(vec!["", "a", "a\0", "b", "é\""]).prop_map(str::to_owned);
    let leaf = prop_oneof![
        Just(Value::Null),
        (0..3u8).prop_map(|number| json!(number)),
        name().prop_map(Value::String),
    ];
    leaf.prop_recursive(4, 24, 4, move |inner| {
        prop_oneof![
            1 => prop::collection::vec(inner.clone(), 0..3).prop_map(Value::Array),
            5 => prop::collection::vec((name(), inner), 0..4).prop_map(Value::from_iter),
        ]
    })
}

fn any_action() -> impl Strategy<Value = Action> {
    prop_oneof![
        3 => any_value().prop_map(|value| put(&value.to_string())),
        6 => any_value().prop_map(|value| patch(&value.to_string())),
        1 => Just(Action::Clear),
    ]
}

proptest! {
    #![proptest_config(crate::with_seeds())]

    #[test]
    fn a_get_returns_what_was_put_last(values in prop::collection::vec(any_value(), 1..4)) {
        let mut us = Region::new(1);
        for value in values {
            us.write(put(&format!("{value:#}")));
            prop_assert_eq!(serde_json::from_str::<Value>(&us.get()).unwrap(), value);
            prop_assert_eq!(text_of(&parse(&us.get())), us.get());
        }
    }

    #[test]
    fn patches_follow_rfc_7396(
        mut expected in any_value(), patches in prop::collection::vec(any_value(), 1..4),
    ) {
        let mut us = Region::new(1);
        us.write(put(&expected.to_string()));
        for value in patches {
            us.write(patch(&value.to_string()));
            expected = merge_patch(expected, &value);
            prop_assert_eq!(&serde_json::from_str::<Value>(&us.get()).unwrap(), &expected);
        }
    }

    #[test]
    fn regions_converge_and_each_write_has_its_effect_on_a_merged_document(
        steps in prop::collection::vec((0..3usize, any_action(), prop::option::of(0..3usize)), 1..14),
    ) {
        let mut regions = [1, 2, 3].map(Region::new);
        for (at, action, source) in steps {
            let source = source.filter(|it| *it != at).map(|it| regions[it].clone());
            let region = &mut regions[at];
            source.iter().for_each(|source| region.pull(source));
            let before = region.nodes().document().clone();
            // No node lacks the objects above it, and none is below a leaf.
            for path in before.paths() {
                let record = region.state.record(NS, &node_key(&KEY, path)).unwrap().unwrap();
                prop_assert_eq!(shown(&record).map(|it| it.1), before.node(path));
            }
            let expected = match &action {
                Action::Document(edit) => edit.apply(&before),
                _ => Document::default(),
            };
            prop_assert!(region.try_write(action, region.read()).is_ok());
            prop_assert_eq!(region.get(), text_of(&expected));
        }
        for (at, source) in [(0, 1), (0, 2), (1, 0), (2, 0)] {
            let source = regions[source].clone();
            regions[at].pull(&source);
        }
        prop_assert!(regions.iter().all(|region| region.get() == regions[0].get()));
    }

    #[test]
    fn parsing_never_panics(text in r#"[\[\]{}",:\\ud80a1e.\- ]{0,24}"#) {
        if let Ok(document) = Document::parse(&KEY, text.as_bytes()) {
            prop_assert_eq!(Document::parse(&KEY, &document.to_text()), Ok(document));
        }
    }
}
