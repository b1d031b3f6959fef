//! The JSON of events: changes in Debezium's envelope, and notices of conflicts and snapshots.

mod document;
mod row;
mod sent;

use std::sync::Arc;

use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};
use tombolo_client::{
    Change, Deletion, Dot, Entry, GetResult, PreviousState, Version, proto::Element,
};

use self::{
    row::{Key, Row, Written},
    sent::{Last, Sent},
};
use crate::{Options, now_ms};

/// An encoded event.
#[derive(Clone, Debug)]
pub(crate) struct Event {
    pub(crate) id: String,
    pub(crate) kind: Kind,
    /// The key of its Kafka record.
    pub(crate) key: Vec<u8>,
    pub(crate) json: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A change that leaves a value.
    Value,
    /// A change that has only one element of a large typed value.
    Element,
    Deletion,
    /// A conflict, or the start or end of a snapshot.
    Notice,
}

impl Event {
    pub(crate) const fn bytes(&self) -> usize {
        self.key.len() + self.json.len()
    }
}

/// Whether an event is sure to have the same id after a restart, because it is that of a write.
pub(crate) fn is_stable(id: &str) -> bool {
    !id.contains("/absent/") && !id.contains("/snapshot_")
}

/// The shard of an event, and its generation at that time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Place {
    pub(crate) shard: u32,
    pub(crate) generation: u64,
}

/// The write that identifies an event.
#[derive(Clone, Copy)]
pub(crate) struct Write<'a> {
    dot: Dot,
    region: &'a str,
    time_ms: u64,
}

macro_rules! write_from {
    ($($source:ty),*) => {$(
        impl<'a> From<&'a $source> for Write<'a> {
            fn from(it: &'a $source) -> Self {
                Self { dot: it.dot, region: &it.origin_region, time_ms: it.time.physical_ms() }
            }
        }
    )*};
}
write_from!(Change, Version, Deletion);

#[derive(Serialize)]
struct Source<'a> {
    version: &'static str,
    connector: &'static str,
    name: &'a str,
    ts_ms: u64,
    /// Text, as in Debezium.
    snapshot: &'static str,
    db: &'static str,
    table: &'a str,
    shard: Option<u32>,
    generation: u64,
    region: Option<&'a str>,
    dot: Option<String>,
}

#[derive(Serialize)]
struct Envelope<'a> {
    id: String,
    r#type: &'static str,
    op: &'static str,
    before: Option<Box<RawValue>>,
    after: Option<Box<RawValue>>,
    /// The write itself, if `after` is what a read has returned.
    #[serde(skip_serializing_if = "Option::is_none")]
    write: Option<Written<'a>>,
    source: Source<'a>,
    ts_ms: u64,
}

#[derive(Serialize)]
struct Notice<'a, T> {
    id: &'a str,
    r#type: &'static str,
    #[serde(flatten)]
    details: T,
    source: Source<'a>,
    ts_ms: u64,
}

#[derive(Serialize)]
struct Conflict<'a> {
    #[serde(flatten)]
    key: Key<'a>,
    write: Written<'a>,
    lost_to: Option<Rival<'a>>,
    beat: Vec<Rival<'a>>,
    beside: Vec<String>,
}

/// A concurrent write, and the ledger entry of the one that lost.
#[derive(Serialize)]
struct Rival<'a> {
    dot: String,
    ledger_id: &'a str,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Snapshot {
    Started {
        reason: &'static str,
    },
    Completed {
        /// At the end of a snapshot of all shards: every key has at least this generation, whatever its shard.
        #[serde(skip_serializing_if = "Option::is_none")]
        min_generation: Option<u64>,
    },
}

/// A change without `op` and `before`, which depend on the previous event of its key.
#[derive(Default)]
struct Draft<'a> {
    id: String,
    key: &'a [u8],
    origin: Option<Write<'a>>,
    after: Option<Row<'a>>,
    write: Option<Written<'a>>,
    is_snapshot: bool,
    replaced: Replaced<'a>,
}

/// What the change log tells about a key before a write.
#[derive(Clone, Copy, Default)]
enum Replaced<'a> {
    #[default]
    Unknown,
    Nothing,
    Value(&'a Version),
}

impl<'a> Replaced<'a> {
    /// For a write that determines the value of its key.
    fn by(change: &'a Change) -> Self {
        let deletions = change.previous.iter().filter(|(_, it)| *it == PreviousState::Deleted);
        match &change.previous[..] {
            // The receiver has the value of the concurrent write.
            _ if change.concurrent != Default::default() => Self::Unknown,
            _ if deletions.count() == change.supersedes.len() => Self::Nothing,
            [(_, PreviousState::Value(version))] => Self::Value(version),
            _ => Self::Unknown,
        }
    }
}

/// Encodes the events of one run, in the order of their delivery.
pub(crate) struct Encoder {
    options: Arc<Options>,
    /// Whether every value is JSON, so that numbers and strings are embedded, too.
    has_documents: bool,
    /// `None` with `--no-before`.
    sent: Option<Sent>,
    is_exact: bool,
}

impl Encoder {
    /// `is_first_run`: no change was sent before.
    pub(crate) fn new(options: Arc<Options>, has_documents: bool, is_first_run: bool) -> Self {
        let sent = options.with_before.then(|| Sent::new(is_first_run));
        Self { options, has_documents, sent, is_exact: true }
    }

    /// Whether each `before` so far is known to be the previous `after` of its key.
    pub(crate) const fn is_exact(&self) -> bool {
        self.is_exact
    }

    /// The keys of a shard that are known to have had no event since before its latest snapshot.
    pub(crate) fn outdated_keys(&self, place: Place) -> Vec<Box<[u8]>> {
        self.sent.as_ref().map(|sent| sent.outdated(place)).unwrap_or_default()
    }

    /// Remembers these keys under another shard.
    pub(crate) fn move_keys(&mut self, from: u32, to: u32, moves: impl Fn(&[u8]) -> bool) {
        if let Some(sent) = &mut self.sent {
            sent.move_keys(from, to, moves);
        }
    }

    /// The event of a write. With `state`, that is in `after` instead of the write.
    pub(crate) fn change(
        &mut self,
        place: Place,
        change: &Change,
        state: Option<&GetResult>,
    ) -> Event {
        let (key, is_json) = (&change.key[..], self.has_documents);
        let (after, replaced) = match state {
            Some(state) => (Row::of_read(key, state, is_json), Replaced::Unknown),
            None => (Row::of(key, change.version.as_slice(), is_json), Replaced::by(change)),
        };
        let write = state.map(|_| self.written(change));
        self.complete(
            place,
            Draft { after, write, replaced, ..Draft::of(place, key, change.into()) },
        )
    }

    /// Deletes a key that is absent although the last event, that of `change`, has a value.
    pub(crate) fn correction(&mut self, place: Place, change: &Change) -> Event {
        let id = format!("{}/{}/absent", place.shard, change.dot);
        self.complete(place, Draft { id, key: &change.key, ..Draft::default() })
    }

    /// The event of a key in a snapshot, or of an element of a large typed value.
    pub(crate) fn entry(
        &mut self,
        place: Place,
        origin: Write<'_>,
        entry: &Entry,
        typed: Option<(&Element, &GetResult)>,
    ) -> Event {
        let key = &entry.key[..];
        let after = match typed {
            Some((_, state)) => Row::of_read(key, state, false),
            None => Row::of(key, &entry.versions, self.has_documents),
        };
        let element = typed.filter(|(_, state)| state.partial).map(|(element, _)| element);
        let write = element.map(|it| Written::new(entry.versions.first(), Some(it), false));
        self.complete(
            place,
            Draft { after, write, is_snapshot: true, ..Draft::of(place, key, origin) },
        )
    }

    /// A second event of a typed value in a snapshot.
    pub(crate) fn repetition(&mut self, place: Place, key: &[u8], state: &GetResult) -> Event {
        let Some(version) = state.versions.first() else { return self.vanished(place, key) };
        let after = Row::of_read(key, state, false);
        self.complete(
            place,
            Draft { after, is_snapshot: true, ..Draft::of(place, key, version.into()) },
        )
    }

    /// Deletes a key that the receiver may have from before a snapshot: it is absent, or is sent again.
    pub(crate) fn vanished(&mut self, place: Place, key: &[u8]) -> Event {
        let id = format!("{}/absent/{:016x}", place.shard, rand::random::<u64>());
        self.complete(place, Draft { id, key, ..Draft::default() })
    }

    fn complete(&mut self, place: Place, draft: Draft<'_>) -> Event {
        let Draft { id, key, origin, after, write, is_snapshot, replaced } = draft;
        let kind = match &after {
            Some(row) if row.omitted => Kind::Element,
            Some(_) => Kind::Value,
            None => Kind::Deletion,
        };
        let after = after.as_ref().map(raw);
        let last = self.sent.as_mut().and_then(|sent| sent.replace(place, key, after.as_deref()));
        let op = match (&last, replaced) {
            _ if after.is_none() => "d",
            _ if is_snapshot => "r",
            (Some(Last::Absent), _) | (None, Replaced::Nothing) => "c",
            _ => "u",
        };
        self.is_exact &= matches!(
            (op, &last),
            ("c" | "r", Some(Last::Absent)) | ("u" | "d", Some(Last::Row(_)))
        );
        let before = match (last, replaced) {
            _ if matches!(op, "c" | "r") => None,
            (Some(Last::Row(row)), _) => Some(row),
            (None | Some(Last::Large), Replaced::Value(version)) => {
                Row::of(key, std::slice::from_ref(version), self.has_documents).as_ref().map(raw)
            }
            // As from PostgreSQL by default. Flink fails on `null`, even if it does not need the row.
            _ => Some(raw(&Row::key_only(key))),
        };
        // In Debezium, a deletion is never a part of a snapshot.
        let (source, ts_ms) = (self.source(place, origin, op == "r"), now_ms());
        let envelope = Envelope { id, r#type: "change", op, before, after, write, source, ts_ms };
        Event { kind, key: json(&Key::of(key)), json: json(&envelope), id: envelope.id }
    }

    pub(crate) fn conflict(&self, place: Place, change: &Change) -> Event {
        fn rival((dot, ledger_id): &(Dot, String)) -> Rival<'_> {
            Rival { dot: dot.to_string(), ledger_id }
        }
        let details = Conflict {
            key: Key::of(&change.key),
            write: self.written(change),
            lost_to: change.concurrent.lost_to.as_ref().map(rival),
            beat: change.concurrent.beat.iter().map(rival).collect(),
            beside: change.concurrent.beside.iter().map(ToString::to_string).collect(),
        };
        let id = format!("{}/{}/conflict", place.shard, change.dot);
        let source = self.source(place, Some(change.into()), false);
        notice(id, "conflict", json(&Key::of(&change.key)), details, source)
    }

    /// Announces the snapshot of all shards.
    pub(crate) fn first_snapshot(&self, generation: u64) -> Event {
        let source =
            Source { shard: None, ..self.source(Place { shard: 0, generation }, None, true) };
        self.snapshot(Snapshot::Started { reason: "no_position" }, source)
    }

    pub(crate) fn snapshot_started(&self, place: Place, reason: &'static str) -> Event {
        self.snapshot(Snapshot::Started { reason }, self.source(place, None, true))
    }

    pub(crate) fn snapshot_completed(&self, place: Place, min_generation: Option<u64>) -> Event {
        self.snapshot(Snapshot::Completed { min_generation }, self.source(place, None, true))
    }

    fn snapshot(&self, details: Snapshot, source: Source<'_>) -> Event {
        let kind = match details {
            Snapshot::Started { .. } => "snapshot_started",
            Snapshot::Completed { .. } => "snapshot_completed",
        };
        let shard = source.shard.map_or_else(|| "all".to_owned(), |it| it.to_string());
        let id = format!("{shard}/{kind}/{}", source.generation);
        // One key, so that these notices keep their order.
        let key = json(&serde_json::json!({ "sink": self.options.name }));
        notice(id, kind, key, details, source)
    }

    fn written<'a>(&self, change: &'a Change) -> Written<'a> {
        let mut written =
            Written::new(change.version.as_ref(), change.element.as_ref(), self.has_documents);
        written.superseded = change.element.is_some() && !change.current;
        written
    }

    fn source<'a>(&'a self, place: Place, write: Option<Write<'a>>, snapshot: bool) -> Source<'a> {
        Source {
            version: env!("CARGO_PKG_VERSION"),
            connector: "tombolo",
            name: &self.options.name,
            ts_ms: write.map_or_else(now_ms, |it| it.time_ms),
            snapshot: if snapshot { "true" } else { "false" },
            db: "tombolo",
            table: &self.options.namespace,
            shard: Some(place.shard),
            generation: place.generation,
            region: write.map(|it| it.region),
            dot: write.map(|it| it.dot.to_string()),
        }
    }
}

impl<'a> Draft<'a> {
    fn of(place: Place, key: &'a [u8], origin: Write<'a>) -> Self {
        let id = format!("{}/{}", place.shard, origin.dot);
        Self { id, key, origin: Some(origin), ..Self::default() }
    }
}

fn raw(row: &Row<'_>) -> Box<RawValue> {
    to_raw_value(row).expect("rows have only text as the names of members")
}

fn notice(
    id: String,
    kind: &'static str,
    key: Vec<u8>,
    details: impl Serialize,
    source: Source<'_>,
) -> Event {
    let json = json(&Notice { id: &id, r#type: kind, details, source, ts_ms: now_ms() });
    Event { id, kind: Kind::Notice, key, json }
}

fn json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("events have only text as the names of members")
}
