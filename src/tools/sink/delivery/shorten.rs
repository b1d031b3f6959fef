//! Forms of an event without its large values, for a receiver that refuses its size.

use std::collections::BTreeMap;

use serde_json::value::{RawValue, to_raw_value};

use crate::event::Event;

/// The rows that lose their values, and how much of a JSON object stays; the least loss comes first.
const STEPS: [(&[&str], usize); 5] = [
    (&["before"], OBJECT_BYTES),
    (&["before", "write"], OBJECT_BYTES),
    (&["after", "write"], OBJECT_BYTES),
    (&["before", "after", "write"], OBJECT_BYTES),
    (&["before", "after", "write"], 0),
];
/// Small fields stay, so that a consumer which computes with them still gets the right result.
const OBJECT_BYTES: usize = 64 << 10;
const FIELD_BYTES: usize = 1 << 10;
/// Members of a row up to this size always stay, and so do those that identify it.
const MEMBER_BYTES: usize = 64;
const IDENTITY: [&str; 3] = ["key", "key_base64", "element"];

/// Keeps the text of numbers.
type Object = BTreeMap<String, Box<RawValue>>;

/// The most complete form of an event that has less than `bytes`.
pub(super) fn shorten(event: &Event, bytes: usize) -> Option<Event> {
    STEPS.iter().find_map(|&(rows, object_bytes)| {
        let mut members: Object = serde_json::from_slice(&event.json).ok()?;
        for (_, row) in members.iter_mut().filter(|(name, _)| rows.contains(&name.as_str())) {
            if let Some(shorter) = shorten_row(row, object_bytes) {
                *row = shorter;
            }
        }
        let json = serde_json::to_vec(&members).ok()?;
        Some(Event { json, ..event.clone() }).filter(|it| it.bytes() < bytes)
    })
}

fn shorten_row(row: &RawValue, object_bytes: usize) -> Option<Box<RawValue>> {
    let mut kept = Object::new();
    for (name, member) in serde_json::from_str::<Object>(row.get()).ok()? {
        if member.get().len() <= MEMBER_BYTES || IDENTITY.contains(&name.as_str()) {
            kept.insert(name, member);
        } else if let Some(fields) = small_fields(&member, object_bytes) {
            kept.insert(name, fields);
        }
    }
    kept.insert("omitted".to_owned(), to_raw_value(&true).ok()?);
    to_raw_value(&kept).ok().filter(|it| it.get().len() < row.get().len())
}

fn small_fields(object: &RawValue, bytes_max: usize) -> Option<Box<RawValue>> {
    let mut fields: Object = serde_json::from_str(object.get()).ok()?;
    fields.retain(|_, it| it.get().len() <= FIELD_BYTES);
    to_raw_value(&fields).ok().filter(|it| !fields.is_empty() && it.get().len() <= bytes_max)
}
