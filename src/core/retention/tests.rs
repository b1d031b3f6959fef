use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    growth::{signed, written_element},
    *,
};
use crate::{
    catalog::Namespace,
    command::Operation,
    document::{Document, Edit, node_key},
    id::{Actor, Dot, RegionId},
    policy::Epoch,
    record::{Rule, Sibling},
    typed::Action,
    vector::VersionVector,
};

const ACTOR: Actor = Actor { region: RegionId(1), incarnation: 1 };

fn at(ms: u64) -> Option<HybridTime> {
    HybridTime::new(ms, 0)
}

fn write(rule: Rule) -> Write {
    Write { rule, ..Write::new(&Namespace::default_namespace()) }
}

fn operation(key: &'static str, content: Content) -> Operation {
    Operation { key: key.into(), content, context: None }
}

fn mutation(action: Action) -> Mutation {
    Mutation { key: "k".into(), path: vec!["f".into()], action, context: None, expire: None }
}

#[test]
fn a_write_gets_the_default_or_else_the_maximum_and_may_not_exceed_that() {
    for (default_ttl_ms, max_ttl_ms, given, expected, violation) in [
        (0, 0, None, None, None),
        (10, 0, None, at(1010), None),
        (10, 0, at(9000), at(9000), None),
        (0, 50, None, at(1050), None),
        (10, 50, None, at(1010), None),
        (10, 50, at(1050), at(1050), None),
        (10, 50, at(1051), at(1050), Some(TtlViolation::TooLong)),
    ] {
        let retention = Retention { default_ttl_ms, max_ttl_ms, ..Retention::default() };
        let put = operation("a", Content::Value { data: "v".into(), expire: given });
        let mutations =
            vec![Mutation { expire: given, ..mutation(Action::Enable) }, mutation(Action::Clear)];
        let operations = vec![put, operation("b", Content::Tombstone)];
        let mut write = Write { operations, mutations, ..write(Rule::Map) };
        let fingerprint = write.fingerprint();
        assert_eq!(retention.set_deadlines(&mut write, at(1000).unwrap()), violation);
        assert_eq!(write.operations[0].content.expire(), expected);
        assert_eq!((write.mutations[0].expire, write.mutations[1].expire), (expected, None));
        assert_eq!(write.fingerprint(), fingerprint);
    }
}

#[test]
fn an_extreme_in_a_map_does_not_escape_the_policy() {
    let retention = Retention { max_ttl_ms: 10, ..Retention::default() };
    let mut write =
        Write { mutations: vec![mutation(Action::Maximum("1".into()))], ..write(Rule::Map) };
    let violation = retention.set_deadlines(&mut write, HybridTime::ZERO);
    assert_eq!(violation, Some(TtlViolation::CannotExpire(Kind::Max)));
}

struct Records(BTreeMap<Bytes, Record>);

impl Records {
    fn with(key: Bytes, data: &'static str) -> Self {
        let (dot, content) = (Dot { actor: ACTOR, seq: 1 }, Content::value(data));
        let sibling =
            Sibling { dot, time: HybridTime::ZERO, epoch: Epoch::ZERO, request: None, content };
        let context = [(ACTOR, 1)].into_iter().collect();
        Self([(key, Record::resolved(context, vec![sibling], Rule::Siblings).0)].into())
    }

    fn growth(&self, write: &Write) -> (i64, i64) {
        let Ok(Growth { bytes, keys }) = Growth::of(write, ACTOR, self);
        let most = Growth::at_most(write, ACTOR);
        assert!(bytes <= most.bytes && keys <= most.keys);
        (bytes, keys)
    }
}

impl Stored for Records {
    type Error = std::convert::Infallible;

    fn record(&self, key: &[u8]) -> Result<Record, Self::Error> {
        Ok(self.0.get(key).cloned().unwrap_or_default())
    }

    fn elements(&self, prefix: &[u8], limit: usize) -> Result<Vec<(Bytes, Record)>, Self::Error> {
        let found = self.0.iter().filter(|(key, _)| key.starts_with(prefix));
        Ok(found.take(limit).map(|(key, record)| (key.clone(), record.clone())).collect())
    }
}

#[test]
fn a_put_adds_only_what_it_does_not_replace() {
    let stored = Records::with("a".into(), "12345");
    let put = |key, data: &'static str| operation(key, Content::value(data));
    let beside = Operation { context: Some(VersionVector::new()), ..put("a", "123") };
    for (rule, operations, expected) in [
        (Rule::Lww, vec![put("a", "123")], (-2, 0)),
        (Rule::Lww, vec![put("b", "123")], (4, 1)),
        (Rule::Lww, vec![operation("a", Content::Tombstone), put("b", "12345")], (0, 0)),
        (Rule::Lww, vec![operation("b", Content::Tombstone)], (0, 0)),
        (Rule::Lww, vec![beside.clone()], (-2, 0)),
        (Rule::Siblings, vec![beside], (3, 0)),
    ] {
        assert_eq!(stored.growth(&Write { operations, ..write(rule) }), expected);
    }
}

#[test]
fn a_typed_operation_adds_only_new_elements() {
    let insert = |member: &'static str| mutation(Action::Insert(member.into()));
    let (key, _) = written_element(&insert("a"), ACTOR).unwrap();
    let (stored, bytes) = (Records::with(key.clone(), ""), signed(key.len() as u64));
    let elsewhere = || Mutation { key: "j".into(), ..insert("a") };
    for (mutations, expected) in [
        (vec![insert("a")], (0, 0)),
        (vec![insert("b")], (bytes, 0)),
        (vec![insert("b"), insert("b")], (bytes, 0)),
        (vec![mutation(Action::Remove("a".into())), insert("b")], (0, 0)),
        (vec![mutation(Action::Clear)], (-bytes, -1)),
        (vec![mutation(Action::Clear), elsewhere()], (0, 0)),
        (
            vec![
                Mutation { context: Some(VersionVector::new()), ..mutation(Action::Clear) },
                elsewhere(),
            ],
            (bytes, 1),
        ),
        (vec![elsewhere(), Mutation { key: "j".into(), ..insert("b") }], (2 * bytes, 1)),
        (vec![Mutation { action: Action::Remove("a".into()), ..elsewhere() }], (0, 0)),
    ] {
        assert_eq!(stored.growth(&Write { mutations, ..write(Rule::Map) }), expected);
    }
}

#[test]
fn a_document_adds_only_what_it_does_not_replace() {
    let key = node_key(&"k".into(), &["a".into()]);
    let (mut stored, field) = (Records::with(key.clone(), "123"), signed(key.len() as u64));
    stored.0.extend(Records::with(node_key(&"k".into(), &[]), "{}").0);
    let parse = |text: &str| Document::parse(b"k", text.as_bytes()).unwrap();
    for (edit, expected) in [
        (Edit::put(parse(r#"{"b":12}"#)), -1),
        (Edit::patch(parse(r#"{"a":456}"#)), 0),
        (Edit::patch(parse(r#"{"b":{"c":null}}"#)), field + 2),
        (Edit::patch(parse(r#"{"b":12}"#)), field + 2),
        (Edit::patch(parse(r#"{"a":null,"b":123}"#)), 0),
    ] {
        let mutations =
            vec![Mutation { path: Vec::new(), ..mutation(Action::Document(Box::new(edit))) }];
        assert_eq!(stored.growth(&Write { mutations, ..write(Rule::Json) }), (expected, 0));
    }
}
