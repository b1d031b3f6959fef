//! The body of a request, and its `webhook-id`.

use std::collections::BTreeMap;

use aws_lc_rs::digest::{SHA256, digest};
use chrono::{DateTime, SecondsFormat};
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::event::Event;

/// The types of events, named as Standard Webhooks recommends.
pub const EVENT_TYPES: [&str; 7] = [
    "key.created",
    "key.updated",
    "key.deleted",
    "key.read",
    "key.conflict",
    "snapshot.started",
    "snapshot.completed",
];

pub(super) struct Message {
    /// A hash, so that a retry has the same id, and other content has another.
    pub(super) id: String,
    pub(super) body: Vec<u8>,
}

#[derive(Deserialize)]
struct Head<'a> {
    r#type: &'a str,
    op: Option<&'a str>,
    #[serde(borrow)]
    before: Option<&'a RawValue>,
    source: Source,
}

#[derive(Deserialize)]
struct Source {
    ts_ms: i64,
}

impl Message {
    pub(super) fn array(events: &[Event]) -> Self {
        let mut body =
            Vec::with_capacity(events.iter().map(|it| it.json.len() + 1).sum::<usize>() + 1);
        for event in events {
            body.push(if body.is_empty() { b'[' } else { b',' });
            body.extend_from_slice(&event.json);
        }
        body.push(b']');
        Self { id: id_of(&body), body }
    }

    /// The payload that Standard Webhooks recommends.
    pub(super) fn standard(event: &Event) -> Self {
        let head: Head<'_> = parse(event);
        let time = DateTime::from_timestamp_millis(head.source.ts_ms).unwrap_or_default();
        let time = time.to_rfc3339_opts(SecondsFormat::Millis, true);
        let start = format!(r#"{{"type":"{}","timestamp":"{time}","data":"#, head.event_type());
        // These members can differ after a restart, which must not change the id.
        let mut members: BTreeMap<&str, &RawValue> = parse(event);
        members.retain(|name, _| !matches!(*name, "ts_ms" | "op" | "before"));
        let content: String = members.values().map(|it| it.get()).collect();
        Self { id: id_of(content.as_bytes()), body: [start.as_bytes(), &event.json, b"}"].concat() }
    }
}

impl Head<'_> {
    fn event_type(&self) -> String {
        match self.op.unwrap_or(self.r#type) {
            "c" => "key.created".to_owned(),
            "u" => "key.updated".to_owned(),
            "d" => "key.deleted".to_owned(),
            "r" => "key.read".to_owned(),
            "conflict" => "key.conflict".to_owned(),
            notice => notice.replace('_', "."),
        }
    }
}

/// Whether an event has one of these [`EVENT_TYPES`]. An update of an unknown row may be a creation.
pub(super) fn may_be_of(event: &Event, types: &[String]) -> bool {
    let head: Head<'_> = parse(event);
    let may_create =
        head.op == Some("u") && head.before.is_some_and(|it| it.get().as_bytes() == event.key);
    types.contains(&head.event_type()) || (may_create && types.iter().any(|it| it == "key.created"))
}

fn parse<'a, T: Deserialize<'a>>(event: &'a Event) -> T {
    serde_json::from_slice(&event.json).expect("every event is an object with a type and a source")
}

fn id_of(content: &[u8]) -> String {
    let hash = digest(&SHA256, content);
    let number = hash.as_ref()[..16].iter().fold(0, |number, &it| (number << 8) | u128::from(it));
    format!("msg_{number:032x}")
}
