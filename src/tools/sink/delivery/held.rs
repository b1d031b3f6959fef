//! The rows that the receiver holds in place of those that were skipped, set aside or shortened.
//!
//! The feed reads ahead, and assumes that each event arrives whole. If one does not, the next `before` of its key
//! would retract a row that the receiver lacks, and would repeat the value that it has refused.

use std::collections::{HashMap, VecDeque};

use serde_json::value::{RawValue, to_raw_value};

use super::shorten::Object;
use crate::event::{Event, Kind};

const BYTES_MAX: usize = 16 << 20;
/// An estimate of a key's slot in the table and of its allocations.
const OVERHEAD_BYTES: usize = 128;

/// A row stays until the next change of its key. It is `null` if the receiver lacks the key.
#[derive(Default)]
pub(super) struct Held {
    rows: HashMap<Vec<u8>, Box<RawValue>>,
    bytes: usize,
}

impl Held {
    /// Takes note that the receiver holds this `member` of an event. `queue` has the events that follow it.
    pub(super) fn note(&mut self, event: &Event, member: &str, queue: &mut VecDeque<Event>) {
        let Some(row) = members(event).and_then(|mut it| it.remove(member)) else { return };
        let next = queue.iter_mut().find(|it| it.kind != Kind::Notice && it.key == event.key);
        if let Some(next) = next {
            set_before(next, row);
        } else if self.bytes + bytes(event, &row) <= BYTES_MAX {
            self.bytes += bytes(event, &row);
            self.rows.insert(event.key.clone(), row);
        }
    }

    /// Makes an event follow the row that the receiver holds.
    pub(super) fn correct(&mut self, event: &mut Event) {
        if event.kind != Kind::Notice
            && let Some(row) = self.rows.remove(&event.key)
        {
            self.bytes -= bytes(event, &row);
            set_before(event, row);
        }
    }
}

/// The event with only the key in `before`, if it has more there.
pub(super) fn without_before(event: &Event) -> Option<Event> {
    let (mut members, key) = (members(event)?, key_row(event)?);
    let before = members.get_mut("before").filter(|it| key.get().len() < it.get().len())?;
    *before = key;
    Some(Event { json: serde_json::to_vec(&members).ok()?, ..event.clone() })
}

pub(super) fn has_same_after(one: &Event, other: &Event) -> bool {
    let after = |event| members(event)?.remove("after").map(Box::<str>::from);
    after(one) == after(other)
}

fn set_before(event: &mut Event, row: Box<RawValue>) -> Option<()> {
    let mut members = members(event)?;
    let (op, before) = match (members.get("op")?.get().trim_matches('"'), row.get()) {
        ("r", _) => return None,
        ("d", "null") => ("d", key_row(event)?),
        ("d", _) => ("d", row),
        (_, "null") => ("c", row),
        _ => ("u", row),
    };
    members.extend([("op".to_owned(), to_raw_value(op).ok()?), ("before".to_owned(), before)]);
    event.json = serde_json::to_vec(&members).ok()?;
    Some(())
}

fn members(event: &Event) -> Option<Object> {
    serde_json::from_slice(&event.json).ok()
}

fn key_row(event: &Event) -> Option<Box<RawValue>> {
    serde_json::from_slice(&event.key).ok()
}

fn bytes(event: &Event, row: &RawValue) -> usize {
    OVERHEAD_BYTES + event.key.len() + row.get().len()
}
