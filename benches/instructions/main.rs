//! Runs one step of a write or a read several times: `tombolo-instructions STEP TIMES`. Without
//! arguments, lists the steps.
//!
//! `scripts/instructions` counts the instructions of each step, which does not depend on the load of
//! the machine. `benches/micro.rs` measures the time of the same steps, and of more.

#![allow(clippy::unwrap_used, reason = "a failed step should stop the benchmark")]

#[path = "../inputs.rs"]
mod inputs;

use std::hint::black_box;
use std::io::Write as _;

use bytes::Bytes;
use tombolo_core::change::Change;
use tombolo_core::command::{
    Check, Command, Condition, Outcome, WriteOutcome, decode_batch, encode_batch,
};
use tombolo_core::document::{Document, Edit, Nodes};
use tombolo_core::execute::execute;
use tombolo_core::index::{Definition, EntryFormat, Field, Json};
use tombolo_core::merkle::{Tree, digest, leaf_of};
use tombolo_core::repair::{MissingCause, RecordDiff, Sides, merge};
use tombolo_core::testing::MemoryState;
use tombolo_core::typed::{Action, Mutation};
use tombolo_core::{Record, Rule, VersionVector};

use crate::inputs::{KEYS, change, concurrent, delta, put, puts};

/// Prepares a step, and returns a function that runs it once.
type Prepare = fn() -> Box<dyn FnMut()>;

const FIELDS: usize = 100;

const STEPS: [(&str, Prepare); 11] = [
    ("merge-records", merge_records),
    ("overwrite-record", overwrite_record),
    ("encode-decode-change", encode_decode_change),
    ("encode-decode-64-puts", encode_decode_puts),
    ("update-merkle-tree", update_merkle_tree),
    ("execute-put", || execute_write(1, false)),
    ("execute-commit-one-shard", || execute_write(2, true)),
    ("put-100-fields", || edit_document(Edit::put(document(FIELDS, 1)))),
    ("patch-1-of-100-fields", || edit_document(Edit::patch(document(1, 1)))),
    ("read-100-fields", read_document),
    ("index-100-fields-25-times", index_value),
];

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [step, times] = &arguments[..] else {
        let mut out = std::io::stdout();
        for (name, _) in STEPS {
            writeln!(out, "{name}").unwrap();
        }
        return;
    };
    let (_, prepare) = STEPS.iter().find(|(name, _)| name == step).expect("an existing step");
    let mut run = prepare();
    for _ in 0..times.parse::<u64>().expect("a number") {
        run();
    }
}

/// Merges two records with concurrent values of several regions.
fn merge_records() -> Box<dyn FnMut()> {
    let (left, right) = (concurrent(1..6, Rule::Siblings), concurrent(2..7, Rule::Siblings));
    let nothing = VersionVector::new();
    let diff = RecordDiff::new(Bytes::from_static(b"k"), &right, &nothing);
    Box::new(move || {
        let cause = MissingCause::Superseded;
        let sides = Sides { receiver: &nothing, source: &nothing, cause };
        black_box(merge(black_box(&left), black_box(&diff), sides, Rule::Siblings).unwrap());
    })
}

/// Replaces the value of a record.
fn overwrite_record() -> Box<dyn FnMut()> {
    let existing = concurrent(1..3, Rule::Lww);
    let overwrite = delta(1, 2, existing.superseded_by(None));
    let seen = VersionVector::new();
    Box::new(move || {
        let mut record = existing.clone();
        record.apply(black_box(&overwrite), &seen, Rule::Lww);
        black_box(record);
    })
}

/// Encodes and decodes a change, as sent to other regions.
fn encode_decode_change() -> Box<dyn FnMut()> {
    let change = change();
    Box::new(move || {
        let encoded = black_box(&change).to_bytes();
        black_box(Change::from_bytes(encoded).unwrap());
    })
}

/// Encodes and decodes a log entry.
fn encode_decode_puts() -> Box<dyn FnMut()> {
    let commands = puts(0, KEYS);
    Box::new(move || {
        let batch = encode_batch(1, 1, black_box(&commands));
        black_box(decode_batch(batch).unwrap());
    })
}

/// Updates the Merkle tree after an overwrite.
fn update_merkle_tree() -> Box<dyn FnMut()> {
    let (key, record): (_, Record) = (inputs::key(1), concurrent(1..2, Rule::Lww));
    let mut tree = Tree::default();
    Box::new(move || {
        let old = digest(black_box(&key), black_box(&record));
        let new = digest(black_box(&key), black_box(&record)).rotate_left(1);
        tree.toggle(leaf_of(&key), old ^ new);
    })
}

/// Executes a write that replaces the values of some keys in one shard, with or without a check of each.
fn execute_write(keys: u64, has_checks: bool) -> Box<dyn FnMut()> {
    let write = |number| match put(number, KEYS) {
        Command::Write(write) => write,
        other => panic!("{other:?}"),
    };
    let mut state = MemoryState { level: tombolo_core::level::NEWEST, ..MemoryState::default() };
    let mut all = write(keys + 1);
    all.operations.clear();
    for number in 1..=keys {
        let Ok(_) = execute(&mut state, &put(number, KEYS));
        let operation = write(number).operations.remove(0);
        let check = Check { key: operation.key.clone(), condition: Condition::Present };
        all.checks.extend(has_checks.then_some(check));
        all.operations.push(operation);
    }
    let command = Command::Write(all);
    Box::new(move || {
        // Otherwise the request would be a repeat, and the log would grow.
        state.requests.clear();
        state.changes.clear();
        let Ok(outcome) = execute(&mut state, black_box(&command));
        assert!(matches!(outcome, Outcome::Write(Ok(WriteOutcome::Written(_)))));
    })
}

/// A document whose first field has this value.
fn document(fields: usize, first: usize) -> Document {
    let members = (0..fields).map(|number| format!(r#""field{number}":{}"#, number.max(first)));
    let text = format!("{{{}}}", Vec::from_iter(members).join(","));
    Document::parse(b"", text.as_bytes()).unwrap()
}

fn write_of(edit: Edit) -> Command {
    let Command::Write(mut write) = put(1, KEYS) else { unreachable!() };
    let key = write.operations.remove(0).key;
    let action = Action::Document(Box::new(Edit { restates: true, ..edit }));
    write.mutations.push(Mutation { key, path: Vec::new(), action, context: None, expire: None });
    write.rule = Rule::Json;
    Command::Write(write)
}

fn state_with_document() -> MemoryState {
    let mut state = MemoryState { level: tombolo_core::level::NEWEST, ..MemoryState::default() };
    let Ok(_) = execute(&mut state, &write_of(Edit::put(document(FIELDS, 0))));
    state
}

/// Executes an edit of a stored document.
fn edit_document(edit: Edit) -> Box<dyn FnMut()> {
    let mut state = state_with_document();
    let command = write_of(edit);
    Box::new(move || {
        state.requests.clear();
        state.changes.clear();
        let Ok(outcome) = execute(&mut state, black_box(&command));
        assert!(matches!(outcome, Outcome::Write(Ok(WriteOutcome::Written(_)))));
    })
}

/// Turns the records of a document into its text.
fn read_document() -> Box<dyn FnMut()> {
    let state = state_with_document();
    Box::new(move || {
        let mut nodes = Nodes::default();
        state.records.iter().for_each(|((_, key), record)| nodes.add(key, record));
        black_box(nodes.document().to_text());
    })
}

/// Derives the entries of a value in 25 indexes of four fields.
fn index_value() -> Box<dyn FnMut()> {
    let text = document(FIELDS, 0).to_text();
    let field = |number| Field { path: format!("/field{number}"), ..Field::default() };
    let index = |first| Definition {
        fields: (first..first + 4).map(field).collect(),
        ..Definition::default()
    };
    let indexes = Vec::from_iter((0..FIELDS).step_by(4).map(index));
    Box::new(move || {
        let values = [Json::parse(black_box(&text))];
        for index in &indexes {
            black_box(index.entries(b"key", &values, EntryFormat::Sixth));
        }
    })
}
