//! The samples of documents, merge functions and expiring elements, which need release level 2.

use tombolo_core::{
    Command, Content, Record, Rule, VersionVector,
    command::{Answer, RequestResult, SettleMerged, Write},
    document::{Document, Edit, Limit, Refusal},
    ledger::{Cause, LedgerHead},
    record::{Count, Delta, Eviction, Reversal},
    typed::{Action, Mutation, MutationError, RejectedMutation},
};

use super::{
    Decode, EU, LATER, NAMESPACE, Sample, TIME, US, data, dot, entry, sibling, vector, write,
};

fn commands() -> [(&'static str, Command); 3] {
    let mutation = |action, expire| Mutation {
        key: data("key"),
        path: Vec::new(),
        action,
        context: None,
        expire,
    };
    let of_mutations = |rule, mutations| {
        let (checks, operations) = (Vec::new(), Vec::new());
        Command::Write(Write { rule, checks, operations, mutations, ..write() })
    };
    let document = Document::parse(b"key", br#"{"a":{"b":[0.10]},"c":null}"#).expect("JSON");
    let edits = [
        Edit::put(document.clone()),
        Edit { basis: Some(vector()), ..Edit::patch(document) },
        Edit::assign(vec![data("a")], data("1")),
    ];
    let edits = edits.map(|edit| mutation(Action::Document(Box::new(edit)), None));
    let expiring = mutation(Action::Insert(data("in")), Some(LATER));
    let settle = SettleMerged {
        namespace: NAMESPACE,
        actor: EU,
        time: TIME,
        version: 140,
        key: data("key"),
        inputs: vec![dot(US, 7), dot(EU, 129)],
        value: Some(data("merged")),
    };
    [
        ("write documents", of_mutations(Rule::Json, edits.to_vec())),
        ("expiring mutation", of_mutations(Rule::Set, vec![expiring])),
        ("settle merged", Command::SettleMerged(settle)),
    ]
}

pub(super) fn samples() -> Vec<Sample> {
    let mut samples = Vec::new();
    let mut add =
        |name: &str, bytes, decode: Decode| samples.push((name.to_owned(), bytes, decode));
    for (name, command) in commands() {
        let bytes = command.to_bytes();
        assert_eq!(Command::from_bytes(bytes.clone()), Ok(command));
        add(name, bytes, |bytes| Ok(Command::from_bytes(bytes)?.to_bytes()));
    }
    let limits = [Limit::Leaves, Limit::Objects, Limit::TextBytes, Limit::StoredBytes];
    let refusals = [Refusal::Moved].into_iter().chain(limits.map(Refusal::Exceeds));
    for (index, refusal) in refusals.enumerate() {
        let error = MutationError::Document(refusal);
        let answer = Answer::MutationRejected(RejectedMutation { mutation: 200, error });
        let result = RequestResult { executed_at: TIME, fingerprint: 0xf1f2, answer, trail: None };
        add(&format!("refused document {index}"), result.to_bytes(), |bytes| {
            Ok(RequestResult::from_bytes(bytes)?.to_bytes())
        });
    }
    let reversals = vec![Reversal { added_seq: 501, seq: 600, amount: 4 }];
    let (count, expire) = (Count { since: 500, total: -2 }, Some(LATER));
    let sibling = sibling(130, Content::Count { count, reversals, expire });
    let (key, supersedes, mut record) = (data("key"), Vec::new(), Record::default());
    let delta = Delta { key, sibling, supersedes, evicted: Eviction::default() };
    record.apply(&delta, &VersionVector::new(), Rule::Counter);
    add("expiring share", record.to_bytes(), |bytes| Ok(Record::from_bytes(bytes)?.to_bytes()));
    let head = LedgerHead::new(&entry(Cause::Merged), 500);
    add("merged input", head.to_bytes(), |bytes| Ok(LedgerHead::from_bytes(bytes)?.to_bytes()));
    samples
}

#[test]
fn the_forms_of_release_level_3_never_change() {
    use tombolo_core::{
        HybridTime,
        codec::{Codec, Writer},
    };
    let (data, time) = (data("1"), HybridTime::from_bits(2));
    let dot = tombolo_core::Dot {
        actor: tombolo_core::Actor { region: tombolo_core::RegionId(3), incarnation: 4 },
        seq: 5,
    };
    for (content, bytes) in [
        (
            Content::Restated { data: data.clone(), time, dot },
            &b"\x14\x02\0\0\0\0\0\0\0\x03\x04\x05\x011"[..],
        ),
        (Content::Removed, b"\x15"),
        (
            Content::Root { data: data.clone(), expire: time, is_shortened: false },
            b"\x16\x02\0\0\0\0\0\0\0\x011",
        ),
        (Content::Root { data, expire: time, is_shortened: true }, b"\x17\x02\0\0\0\0\0\0\0\x011"),
    ] {
        assert_eq!(Writer::exact(|writer| content.encode(writer)), bytes);
    }
    for (has_default_deadline, bytes) in [(false, b"\x11\0\0"), (true, b"\x31\0\0")] {
        let edit =
            Edit { restates: true, has_default_deadline, ..Edit::patch(Document::default()) };
        assert_eq!(Writer::exact(|writer| edit.encode(writer)), &bytes[..]);
    }
}
