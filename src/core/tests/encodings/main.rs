//! Pins the bytes of every stored and replicated format in `core`.
//!
//! Nodes of different versions share logs, links and disks, so any change of these bytes breaks a
//! cluster during an upgrade. The second test pins the errors for damaged bytes, because all
//! replicas must reject the same input.

mod fifth;
mod fourth;
mod policies;
mod third;
mod values;

use std::fmt::Write as _;

use bytes::Bytes;
// A glob, so that this file does not depend on the traits of the encoding.
#[allow(clippy::wildcard_imports, reason = "see above")]
use tombolo_core::codec::*;
use tombolo_core::{
    Actor, Change, Command, Content, Dot, HybridTime, Member, MemberState, Members, NamespaceId,
    NodeId, Record, RegionId, RequestId, Rule, ShardId, VersionVector,
    annex::{AnnexChange, AnnexEntry},
    branch::{Branch, Branches},
    command::{
        Advance, Answer, ChangeRoster, Check, Close, Collect, Condition, Expire, Fold, Ingest,
        LinkSetting, Merge, Operation, RemoveConflicts, RemoveReviewed, RequestResult,
        ReviewConflict, Settle, Stage, StartOver, Trim, Write, WriteResult,
    },
    decode_batch,
    element::Kind,
    encode_batch,
    feed::{Cursor, PendingSplits, Progress},
    ledger::{Cause, LedgerEntry, LedgerHead, LedgerId, LedgerPosition, Review, ReviewOutcome},
    level,
    merkle::digest,
    record::{Count, Delta, Eviction, Reversal, Sibling},
    repair::{RecordDiff, SiblingDiff},
    request::{RequestKey, RequestTag},
    roster::{Addresses, Roster, RosterNode},
    staging::{Basis, Folding, Staging},
    token::{
        ResumeToken, SessionToken, TokenKey, decode_context, decode_decision, decode_page,
        encode_context, encode_decision, encode_page, encode_split, merge,
    },
    typed::{Action, Mutation, MutationError, RejectedMutation},
};
use xxhash_rust::xxh3::xxh3_64;

const NAMESPACE: NamespaceId = NamespaceId(300);
const US: Actor = Actor { region: RegionId(1), incarnation: 1 };
const EU: Actor = Actor { region: RegionId(200), incarnation: 3 };
const TIME: HybridTime = HybridTime::from_bits(0x0102_0304_0506_0708);
const LATER: HybridTime = HybridTime::from_bits(0x0102_0304_0506_0809);
const REQUEST: RequestId = RequestId { client: 0xc1c2_c3c4_c5c6_c7c8, number: 900 };

type Decode = fn(Bytes) -> Result<Bytes, DecodeError>;

/// An encoding: its name, its bytes, and a function that decodes and encodes it again.
type Sample = (String, Bytes, Decode);

fn dot(actor: Actor, seq: u64) -> Dot {
    Dot { actor, seq }
}

fn data(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

fn vector() -> VersionVector {
    [(US, 7), (EU, 1000)].into_iter().collect()
}

fn branches() -> Branches {
    let mut branches = Branches::default();
    branches.add(US, Branch { id: 70_000, since: 1, follows: 0 });
    branches.add(US, Branch { id: 5, since: 400, follows: 70_000 });
    branches.add(EU, Branch { id: 9, since: 2, follows: 0 });
    branches
}

fn members() -> Members {
    let joining = Member { incarnation: 3, state: MemberState::Joining };
    let active = Member { incarnation: 2, state: MemberState::Active };
    [(EU.region, joining), (RegionId(3), active)].into_iter().collect()
}

fn roster() -> Roster {
    let address = |port| format!("10.0.0.7:{port}");
    let addresses = Addresses {
        client: address(7101),
        raft: address(7102),
        link: address(7103),
        http: address(7104),
    };
    let node = RosterNode { directory: "d7".to_owned(), addresses, is_drained: true };
    let removed = [(NodeId(6), node.clone())].into();
    Roster {
        version: 300,
        level: 2,
        shared_level: 0,
        next_id: 8,
        nodes: [(NodeId(7), node)].into(),
        removed,
        ..Roster::default()
    }
}

fn contents() -> [Content; 9] {
    let count = Count { since: 500, total: -2 };
    let reversals = vec![Reversal { added_seq: 501, seq: 600, amount: 4 }];
    let value = dot(EU, 12);
    [
        Content::Tombstone,
        Content::value(data("plain")),
        Content::Value { data: data("short-lived"), expire: Some(LATER) },
        Content::Count { count, reversals: Vec::new(), expire: None },
        Content::Count { count, reversals, expire: None },
        Content::CounterTombstone { count, upto: 650, is_expiry: false, accounts: Vec::new() },
        Content::Expired { value, request: None },
        Content::Expired { value, request: Some(RequestTag(77)) },
        Content::value(Bytes::new()),
    ]
}

fn sibling(seq: u64, content: Content) -> Sibling {
    let request = seq.is_multiple_of(2).then_some(RequestTag(0xa1a2_a3a4_a5a6_a7a8));
    Sibling {
        epoch: tombolo_core::policy::Epoch::ZERO,
        dot: dot(EU, seq),
        time: TIME,
        request,
        content,
    }
}

fn change(request: Option<RequestKey>) -> Change {
    let deltas = contents().into_iter().zip(130..).map(|(content, seq)| Delta {
        key: data("key"),
        sibling: Sibling { request: None, ..sibling(seq, content) },
        supersedes: vec![dot(US, 1), dot(EU, 129)],
        evicted: match seq {
            130 => Eviction::new(vec![dot(US, 2)], Cause::Rule),
            131 => Eviction::new(vec![dot(US, 3)], Cause::Bound),
            132 => Eviction::new(vec![dot(US, 3)], Cause::Deadline),
            _ => Eviction::default(),
        },
    });
    let branch = Branch { id: 9, since: 2, follows: 0 };
    let deltas = deltas.collect();
    Change {
        actor: EU,
        branch,
        first_seq: 130,
        depends_on: vector(),
        request,
        commit: Vec::new(),
        stamp: None,
        deltas,
    }
}

fn diffs() -> Vec<RecordDiff> {
    let whole = SiblingDiff::Whole(sibling(300, Content::value(data("held"))));
    let siblings = vec![SiblingDiff::Known(dot(US, 3)), whole];
    let present = RecordDiff { key: data("key"), context: vector(), siblings, is_dead: false };
    vec![present, RecordDiff::absent(data("gone"))]
}

fn entry(cause: Cause) -> LedgerEntry {
    let loser = sibling(301, Content::value(data("lost")));
    let (winner, winner_time) = (dot(US, 7), LATER);
    LedgerEntry { key: data("key"), loser, winner, winner_time, cause, recorded_at: TIME }
}

fn write() -> Write {
    let conditions = [
        Condition::Absent,
        Condition::Present,
        Condition::DotEquals(dot(EU, 129)),
        Condition::DataEquals(data("expected")),
        Condition::ContextCurrent(vector()),
    ];
    let operation = |content| Operation { key: data("key"), content, context: Some(vector()) };
    let mut operations: Vec<Operation> = contents().into_iter().map(operation).collect();
    operations[0].context = None;
    let actions = [
        Action::Add(-3),
        Action::Insert(data("in")),
        Action::Remove(data("out")),
        Action::Assign(data("set")),
        Action::Enable,
        Action::Disable,
        Action::Maximum(data("max")),
        Action::Minimum(data("min")),
        Action::Clear,
    ];
    let mutation = |(depth, action)| Mutation {
        key: data("map"),
        path: vec![data("field"); depth],
        action,
        context: (depth % 2 == 0).then(vector),
        expire: None,
    };
    Write {
        namespace: NAMESPACE,
        rule: Rule::Siblings,
        actor: EU,
        time: TIME,
        request: Some(REQUEST),
        checks: conditions.map(|condition| Check { key: data("key"), condition }).to_vec(),
        operations,
        mutations: actions.into_iter().enumerate().map(mutation).collect(),
        extent: Default::default(),
        stamp: None,
        erased_until: None,
    }
}

fn commands() -> Vec<(&'static str, Command)> {
    let (namespace, rule, time) = (NAMESPACE, Rule::Lww, TIME);
    let (local, source, actor) = (US, EU, EU);
    let changes =
        vec![change(None), change(Some(RequestKey { id: REQUEST, fingerprint: 0xf1f2_f3f4 }))];
    let empty = Write {
        request: None,
        checks: Vec::new(),
        operations: Vec::new(),
        mutations: Vec::new(),
        ..write()
    };
    let ledger = vec![entry(Cause::Rule), entry(Cause::Bound), entry(Cause::Deadline)];
    let (keys, outdated_keys) = (vec![data("one"), data("two")], vec![data("equal by now")]);
    let writes = vec![(data("key"), dot(US, 300)), (Bytes::new(), dot(EU, 1))];
    let entries = vec![LedgerPosition { recorded_at: TIME, id: LedgerId([0xab; 16]) }];
    let known = [(NamespaceId(1), vector()), (NAMESPACE, VersionVector::new())].into();
    let setting = LinkSetting { paused: true, bytes_per_second: 1 << 20 };
    let settled = vec![(data("key"), LATER)];
    vec![
        ("write", Command::Write(write())),
        ("empty write", Command::Write(empty)),
        ("ingest", Command::Ingest(Ingest { namespace, rule, local, source, time, changes })),
        ("trim", Command::Trim(Trim { namespace, upto: vector() })),
        (
            "collect",
            Command::Collect(Collect { namespace, stable: vector(), members: members(), keys }),
        ),
        ("remove request results", Command::RemoveRequestResults(vec![REQUEST, REQUEST])),
        (
            "merge",
            Command::Merge(Merge {
                namespace,
                rule,
                local,
                source,
                time,
                source_frontier: vector(),
                diffs: diffs(),
            }),
        ),
        (
            "stage",
            Command::Stage(Stage {
                namespace,
                local,
                source,
                time,
                outdated_keys,
                diffs: diffs(),
                ledger,
            }),
        ),
        (
            "advance",
            Command::Advance(Advance {
                forgotten: Added(None),
                namespace,
                rule,
                local,
                source,
                time,
                since: vector(),
                source_frontier: VersionVector::new(),
                branches: branches(),
            }),
        ),
        ("fold", Command::Fold(Fold { namespace, keys: 1000, bytes: 1 << 20 })),
        (
            "expire",
            Command::ExpireUnmarked(Expire {
                namespace,
                rule,
                actor,
                time,
                values: writes.clone(),
            }),
        ),
        ("set link", Command::SetLink(RegionId(300), setting)),
        ("record members", Command::RecordMembers(members())),
        ("change roster", Command::ChangeRoster(ChangeRoster(roster()))),
        ("start over", Command::StartOver(StartOver { local, known, members: members() })),
        ("remove reviewed", Command::RemoveReviewed(RemoveReviewed { namespace, writes })),
        ("remove conflicts", Command::RemoveConflicts(RemoveConflicts { namespace, entries })),
        ("settle", Command::Settle(Settle { namespace, rule, actor, time, keys: settled })),
        ("close", Command::Close(Close { namespace, members: members(), ended: vec![US, EU] })),
    ]
}

fn answers() -> Vec<Answer> {
    let (dot, time, context) = (dot(EU, 129), LATER, vector());
    let written = WriteResult { dot, time, context, conflict: true, sum: None };
    let summed = WriteResult { conflict: false, sum: Some(-5), ..written.clone() };
    let errors = [
        MutationError::NotAllowedByRule,
        MutationError::Overflow,
        MutationError::OtherKind(None),
        MutationError::OtherKind(Some(Kind::Set)),
        MutationError::TooManyElements,
    ];
    let rejected = |error| Answer::MutationRejected(RejectedMutation { mutation: 200, error });
    let mut answers = vec![
        Answer::Written { first: Some(dot), results: vec![written, summed] },
        Answer::Written { first: None, results: Vec::new() },
        Answer::ChecksFailed(vec![0, 300]),
    ];
    answers.extend(errors.map(rejected));
    answers
}

/// The bytes of a type that is only encoded as a part of others.
fn part(encode: impl FnOnce(&mut Writer)) -> Bytes {
    let mut writer = Writer::default();
    encode(&mut writer);
    writer.finish()
}

fn whole<T>(
    bytes: Bytes,
    decode: fn(&mut Reader) -> Result<T, DecodeError>,
) -> Result<T, DecodeError> {
    let mut reader = Reader::new("part", bytes);
    let value = decode(&mut reader)?;
    reader.finish()?;
    Ok(value)
}

fn samples() -> Vec<Sample> {
    let mut samples: Vec<Sample> = Vec::new();
    let mut add = |name: &str, bytes: Bytes, decode: Decode| {
        samples.push((name.to_owned(), bytes, decode));
    };
    for (name, command) in commands() {
        let bytes = command.to_bytes();
        if name != "ingest" {
            // The siblings of a change get the tags of its request when they are decoded.
            assert_eq!(Command::from_bytes(bytes.clone()), Ok(command));
        }
        add(name, bytes, |bytes| Ok(Command::from_bytes(bytes)?.to_bytes()));
    }
    for (name, level) in [("batch", level::FIRST), ("batch of a later level", 300)] {
        let batch = encode_batch(level, 90_000, &[data("\x0c\x07\x00"), data("\x03\x01\x00")]);
        add(name, batch, |bytes| {
            let batch = decode_batch(bytes)?;
            let commands: Vec<Bytes> = batch.commands.iter().map(Command::to_bytes).collect();
            Ok(encode_batch(batch.level, batch.branch, &commands))
        });
    }
    for (index, answer) in answers().into_iter().enumerate() {
        let result = RequestResult { executed_at: TIME, fingerprint: 0xf1f2, answer, trail: None };
        add(&format!("request result {index}"), result.to_bytes(), |bytes| {
            Ok(RequestResult::from_bytes(bytes)?.to_bytes())
        });
    }
    for (index, content) in contents().into_iter().enumerate() {
        let mut record = Record::default();
        let rule = if content.is_deletion() { Rule::Lww } else { Rule::Counter };
        for seq in [130, 131] {
            let sibling = sibling(seq, content.clone());
            let (key, supersedes) = (data("key"), Vec::new());
            let delta = Delta { key, sibling, supersedes, evicted: Eviction::default() };
            record.apply(&delta, &VersionVector::new(), rule);
        }
        add(&format!("record {index}"), record.to_bytes(), |bytes| {
            Ok(Record::from_bytes(bytes)?.to_bytes())
        });
    }
    let head = LedgerHead::new(&entry(Cause::Deadline), 500);
    add("ledger head", head.to_bytes(), |bytes| Ok(LedgerHead::from_bytes(bytes)?.to_bytes()));
    let basis = Basis {
        recall: Added(None),
        rule: Rule::Map,
        applied: vector(),
        source_frontier: VersionVector::new(),
    };
    let folding = Some(Folding { basis, recorded_at: TIME, next: data("next") });
    for (name, folding) in [("staging", None), ("folding", folding)] {
        let staging = Staging { source: EU, folding };
        add(name, part(|writer| staging.encode(writer)), |bytes| {
            let staging = whole(bytes, Staging::decode)?;
            Ok(part(|writer| staging.encode(writer)))
        });
    }
    samples.extend(policies::samples());
    let review = Review { outcome: ReviewOutcome::Merged, time: TIME };
    samples.push((
        "reviewed head".into(),
        LedgerHead { review: Some(review), ..head }.to_bytes(),
        |bytes| Ok(LedgerHead::from_bytes(bytes)?.to_bytes()),
    ));
    let entry = LedgerPosition { recorded_at: TIME, id: LedgerId([0xab; 16]) };
    let review = tombolo_core::ledger::MarkChange::Review(review);
    let command = ReviewConflict { namespace: NamespaceId(300), entry, review };
    samples.push((
        "review conflict".into(),
        Command::ReviewConflict(command).to_bytes(),
        |bytes| Ok(Command::from_bytes(bytes)?.to_bytes()),
    ));
    samples.extend(values::samples());
    samples.extend(third::samples());
    samples.extend(fourth::samples());
    let restored_rule = (AnnexEntry::RestoredRule(Rule::Set), AnnexChange::NoteRule(Rule::Set));
    samples.push(third::sample_at(5, "restored rule", &restored_rule));
    let intact = (AnnexEntry::Intact(3), AnnexChange::NoteIntact(Some(3)));
    samples.push(third::sample_at(5, "intact shard", &intact));
    let times =
        std::collections::BTreeMap::from([(Dot { actor: US, seq: 7 }, HybridTime::from_bits(9))]);
    let trimmed = (AnnexEntry::TrimmedTimes(times.clone()), AnnexChange::NoteTrimmedTimes(times));
    samples.push(third::sample_at(5, "trimmed times", &trimmed));
    let limit = tombolo_core::command::KeyLimit { start: data("a"), end: data("b"), count: 300 };
    samples.push(third::sample_at(5, "range check", &Condition::KeysAtMost(Box::new(limit))));
    samples.extend(fifth::samples());
    samples
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

/// Compares `name: value` lines, and prints all actual ones if they differ.
fn assert_lines(actual: &[(String, String)], expected: &str) {
    let line = |(name, value): &(String, String)| format!("{name}: {value}\n");
    let actual: String = actual.iter().map(line).collect();
    assert!(actual == expected, "the encodings have changed:\n{actual}");
}

#[test]
fn encodings_never_change() {
    let found: Vec<_> = samples().into_iter().map(|(name, bytes, _)| (name, hex(&bytes))).collect();
    assert_lines(&found, include_str!("bytes.txt"));
}

#[test]
fn the_errors_for_damaged_bytes_never_change() {
    let damaged = |bytes: &Bytes| {
        let mut all: Vec<Bytes> = (0..bytes.len()).map(|at| bytes.slice(..at)).collect();
        for at in 0..bytes.len() {
            for flip in [0x01, 0x02, 0x04, 0x7f, 0x80, 0xff] {
                let mut flipped = bytes.to_vec();
                flipped[at] ^= flip;
                all.push(flipped.into());
            }
        }
        all.push([bytes, &b"\0"[..]].concat().into());
        all
    };
    let found = samples().into_iter().map(|(name, bytes, decode)| {
        let read: Vec<String> =
            damaged(&bytes).into_iter().map(|bytes| format!("{:?}", decode(bytes))).collect();
        let errors = read.iter().filter(|it| it.starts_with("Err")).count();
        (name, format!("{errors} errors, {:016x}", xxh3_64(read.concat().as_bytes())))
    });
    assert_lines(&found.collect::<Vec<_>>(), include_str!("damaged.txt"));
}

#[test]
fn hashes_and_tokens_never_change() {
    let key = TokenKey::new("prod", b"secret");
    let mut session = SessionToken::default();
    session.observe(NAMESPACE, ShardId(700), &vector());
    let mut other = SessionToken::default();
    other.observe(NAMESPACE, ShardId(3), &vector());
    let sessions = [session.encode(&key), other.encode(&key)];
    let set = merge(&[&sessions[0], &sessions[1]]).unwrap();
    let cursor = |progress| Cursor { progress, ..Cursor::live(vector()) };
    let cursors =
        vec![cursor(Progress::Start), cursor(Progress::Before(data("k"))), cursor(Progress::Live)];
    let (cursors, splits) = ((0..).map(ShardId).zip(cursors).collect(), Default::default());
    let resume = ResumeToken { namespace: NAMESPACE, filter: 0xf1, cursors, splits }.encode(&key);
    let after_split = ResumeToken {
        namespace: NAMESPACE,
        filter: 0xf1,
        cursors: vec![
            (ShardId(301), cursor(Progress::Live)),
            (ShardId(302), cursor(Progress::Start)),
        ],
        splits: PendingSplits {
            children: [ShardId(302)].into(),
            parents: [ShardId(150)].into(),
            ..Default::default()
        },
    };
    let splits = PendingSplits { inherited: [ShardId(150)].into(), ..Default::default() };
    let continued = ResumeToken { splits, ..after_split.clone() };
    let context = encode_context(&key, NAMESPACE, b"key", &vector());
    let member = Member { incarnation: 3, state: MemberState::Active };
    let decision = encode_decision(&key, EU.region, member);
    let page = encode_page(&key, 0xf1f2, b"next");
    assert_eq!(decode_context(&key, NAMESPACE, b"key", &context), Ok(vector()));
    assert_eq!(decode_decision(&key, &decision), Ok((EU.region, member)));
    assert_eq!(decode_page(&key, &page), Ok((0xf1f2, data("next"))));

    let mut record = Record::default();
    for (content, seq) in contents().into_iter().zip(130..) {
        let (key, sibling) = (data("key"), sibling(seq, content));
        let delta = Delta { key, sibling, supersedes: Vec::new(), evicted: Eviction::default() };
        record.apply(&delta, &VersionVector::new(), Rule::Counter);
    }
    let found = [
        ("fingerprint", write().fingerprint().to_be_bytes().to_vec()),
        ("digest", digest(b"key", &record).to_be_bytes().to_vec()),
        ("ledger id", entry(Cause::Rule).id(NAMESPACE).0.to_vec()),
        ("ledger position", entry(Cause::Rule).position(NAMESPACE).to_bytes().to_vec()),
        ("session token", sessions[0].to_vec()),
        ("token set", set.to_vec()),
        ("resume token", resume.to_vec()),
        ("resume token after a split", after_split.encode(&key).to_vec()),
        ("resume token with an inherited shard", continued.encode(&key).to_vec()),
        ("context", context.to_vec()),
        ("decision", decision.to_vec()),
        ("decision to split", encode_split(&key, 384).to_vec()),
        ("page", page.to_vec()),
    ];
    let found = found.map(|(name, bytes)| (name.to_owned(), hex(&bytes)));
    assert_lines(&found, include_str!("tokens.txt"));
}
