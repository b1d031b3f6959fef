//! Forms of an event without its large values, for a receiver that refuses its size.

use std::collections::BTreeMap;

use serde_json::value::{RawValue, to_raw_value};
use tombolo_json::base64;

use crate::event::Event;

/// The rows that lose their values, and how much of a JSON object stays; the least loss comes first.
const STEPS: [(&[&str], usize); 6] = [
    (&["before"], OBJECT_BYTES),
    (&["before", "write"], OBJECT_BYTES),
    (&["before", "write"], 0),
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
/// Debezium's placeholder. Without it, a consumer that ignores `omitted` would see an empty value or deleted fields.
const UNAVAILABLE: &str = "__debezium_unavailable_value";

/// Keeps the text of numbers.
pub(super) type Object = BTreeMap<String, Box<RawValue>>;

/// The most complete form of an event that has less than `bytes`.
pub(super) fn shorten(event: &Event, bytes: usize) -> Option<Event> {
    let whole: Object = serde_json::from_slice(&event.json).ok()?;
    STEPS.iter().find_map(|&(rows, object_bytes)| {
        let mut members = whole.clone();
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
        } else if name == "value_base64" {
            kept.insert(name, to_raw_value(&base64(UNAVAILABLE.as_bytes())).ok()?);
        } else if name == "value" || name == "value_text" {
            kept.insert("value_text".to_owned(), to_raw_value(UNAVAILABLE).ok()?);
        }
    }
    kept.insert("omitted".to_owned(), to_raw_value(&true).ok()?);
    to_raw_value(&kept).ok().filter(|it| it.get().len() < row.get().len())
}

fn small_fields(object: &RawValue, bytes_max: usize) -> Option<Box<RawValue>> {
    let (mut kept, placeholder) = (Object::new(), to_raw_value(UNAVAILABLE).ok()?);
    for (name, field) in serde_json::from_str::<Object>(object.get()).ok()? {
        match field.get() {
            text if text.len() <= FIELD_BYTES => kept.insert(name, field),
            text if text.starts_with('"') => kept.insert(name, placeholder.clone()),
            // A string in its place would fail a consumer with typed columns.
            _ => kept.insert(UNAVAILABLE.to_owned(), placeholder.clone()),
        };
    }
    to_raw_value(&kept).ok().filter(|it| it.get().len() <= bytes_max)
}
