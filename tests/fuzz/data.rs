//! Commands of the log, and the data that regions copy from each other.

use bytes::Bytes;
use tombolo_core::{
    Change, Command, DecodeError, Record, VersionVector,
    branch::Branches,
    catalog::{Namespace, Region},
    codec::{Codec, Reader, Writer},
    command::{Batch, RequestResult, new_incarnation},
    decode_batch,
    element::Element,
    encode_batch, execute as execute_command,
    ledger::{LedgerEntry, LedgerPosition},
    repair::RecordDiff,
    testing::MemoryState,
};

use crate::{round_trip, split_selector};

fn encode(batch: &Batch) -> Bytes {
    let commands: Vec<Bytes> = batch.commands.iter().map(Command::to_bytes).collect();
    encode_batch(batch.level, batch.branch, &commands)
}

/// The payload of a log entry.
pub(crate) fn command(input: Bytes) -> bool {
    let decode = |bytes: &Bytes| decode_batch(bytes.clone());
    let begun = new_incarnation(&input);
    let Some(batch) = round_trip(&input, decode, encode) else { return false };
    let mut last_first = batch.commands.iter().rev();
    let started = last_first.find_map(|command| match command {
        Command::StartOver(start) => Some(start.local),
        _ => None,
    });
    assert_eq!(begun, started, "found without decoding everything");
    true
}

/// Executes the payloads of log entries, each with its length before it. An entry that stops one
/// replica stops all of them, and so does data that was written but cannot be read.
pub(crate) fn execute(input: Bytes) -> bool {
    let mut reader = Reader::new("inputs", input);
    let mut state = MemoryState::default();
    for payload in std::iter::from_fn(|| reader.bytes().ok()) {
        let Ok(batch) = decode_batch(payload) else { return false };
        (state.branch, state.level) = (batch.branch, batch.level);
        for command in &batch.commands {
            let Ok(_) = execute_command(&mut state, command);
        }
        // The entries after a seal go to a child.
        if let Some([child, _]) =
            state.sealed.as_ref().and_then(|it| it.seal.tree.children(it.seal.shard))
        {
            state = state.child(child);
        }
        check_state(&state);
    }
    true
}

/// Checks that everything that a replica would store can be read again.
fn check_state(state: &MemoryState) {
    for record in state.records.values() {
        assert_eq!(Record::from_bytes(record.to_bytes()).as_ref(), Ok(record));
    }
    for change in state.changes.values() {
        assert_eq!(Change::from_bytes(change.to_bytes()).as_ref(), Ok(change));
    }
    for frontier in state.frontiers.values() {
        assert_eq!(VersionVector::from_bytes(frontier.to_bytes()).as_ref(), Ok(frontier));
    }
    for branches in state.branches.values() {
        assert_eq!(decode_branches(encode_branches(branches)).as_ref(), Ok(branches));
    }
    for diff in state.staged.values() {
        assert_eq!(RecordDiff::from_bytes(diff.to_bytes()).as_ref(), Ok(diff));
    }
    for entry in state.ledger.values() {
        assert_eq!(LedgerEntry::from_bytes(entry.to_bytes()).as_ref(), Ok(entry));
    }
    for result in state.requests.values() {
        assert_eq!(RequestResult::from_bytes(result.to_bytes()).as_ref(), Ok(result));
    }
}

/// An entry of another region's change log.
pub(crate) fn change(input: Bytes) -> bool {
    round_trip(&input, |it| Change::from_bytes(it.clone()), Change::to_bytes).is_some()
}

/// Anything else that regions copy. The first byte selects the format.
pub(crate) fn record(input: Bytes) -> bool {
    let Some((format, input)) = split_selector(input) else { return false };
    match format {
        b'r' => check(&input, Record::from_bytes, Record::to_bytes),
        b'd' => check(&input, RecordDiff::from_bytes, RecordDiff::to_bytes),
        b'l' => check(&input, LedgerEntry::from_bytes, LedgerEntry::to_bytes),
        b'n' => check(&input, Namespace::from_bytes, Namespace::to_bytes),
        b'g' => check(&input, Region::from_bytes, Region::to_bytes),
        b'q' => check(&input, RequestResult::from_bytes, RequestResult::to_bytes),
        b'v' => check(&input, VersionVector::from_bytes, VersionVector::to_bytes),
        b'b' => check(&input, decode_branches, encode_branches),
        b'e' => {
            let decode = |it: &Bytes| Element::from_key(it).ok_or(());
            let element = round_trip(&input, decode, Element::to_key);
            element.is_some_and(|element| {
                assert_eq!(element.to_key(), input, "two keys of one element");
                true
            })
        }
        b'p' => {
            let decode = |it: &Bytes| LedgerPosition::from_bytes(it).ok_or(());
            round_trip(&input, decode, |it| Bytes::copy_from_slice(&it.to_bytes())).is_some()
        }
        _ => false,
    }
}

fn check<T: PartialEq + std::fmt::Debug>(
    input: &Bytes,
    decode: fn(Bytes) -> Result<T, DecodeError>,
    encode: fn(&T) -> Bytes,
) -> bool {
    round_trip(input, |it| decode(it.clone()), encode).is_some()
}

fn decode_branches(bytes: Bytes) -> Result<Branches, DecodeError> {
    let mut reader = Reader::new("branches", bytes);
    let branches = Branches::decode(&mut reader)?;
    reader.finish()?;
    Ok(branches)
}

fn encode_branches(branches: &Branches) -> Bytes {
    let mut writer = Writer::default();
    branches.encode(&mut writer);
    writer.finish()
}
