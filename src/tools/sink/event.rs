//! The JSON of events: changes in Debezium's envelope, and notices of conflicts and snapshots.

mod document;
mod row;

use std::sync::Arc;

use serde::Serialize;
use tombolo_client::{
    Change, Deletion, Dot, Entry, GetResult, PreviousState, Version, proto::Element,
};

use self::row::{Key, Row, Written};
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
    Deletion,
    /// A conflict, or the start or end of a snapshot.
    Notice,
}

impl Event {
    pub(crate) const fn bytes(&self) -> usize {
        self.key.len() + self.json.len()
    }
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
    before: Option<Row<'a>>,
    after: Option<Row<'a>>,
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
struct Snapshot {
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'static str>,
}

pub(crate) struct Encoder {
    pub(crate) options: Arc<Options>,
    /// Whether every value is JSON, so that numbers and strings are embedded, too.
    pub(crate) has_documents: bool,
}

impl Encoder {
    /// The event of a write. With `state`, that is in `after` instead of the write.
    pub(crate) fn change(&self, place: Place, change: &Change, state: Option<&GetResult>) -> Event {
        let key = &change.key[..];
        let after = match state {
            Some(state) => Row::of_read(key, state, self.has_documents),
            None => Row::of(key, change.version.as_slice(), self.has_documents),
        };
        let is_deleted = |(_, it): &(Dot, PreviousState)| *it == PreviousState::Deleted;
        let was_absent = change.supersedes.len()
            == change.previous.iter().filter(|it| is_deleted(it)).count()
            && state.is_none()
            && change.concurrent == Default::default();
        let op = match after {
            None => "d",
            Some(_) if was_absent => "c",
            Some(_) => "u",
        };
        let replaced = match &change.previous[..] {
            [(_, PreviousState::Value(version))] if state.is_none() => {
                Row::of(key, std::slice::from_ref(version), self.has_documents)
            }
            _ => None,
        };
        let before = (op != "c").then(|| replaced.unwrap_or_else(|| Row::key_only(key)));
        let write = state.map(|_| self.written(change));
        let source = self.source(place, Some(change.into()), false);
        let id = format!("{}/{}", place.shard, change.dot);
        encode(key, Envelope { op, before, after, write, ..Envelope::deletion(id, key, source) })
    }

    /// Deletes a key that is absent although the last event, that of `change`, has a value.
    pub(crate) fn correction(&self, place: Place, change: &Change) -> Event {
        let id = format!("{}/{}/absent", place.shard, change.dot);
        encode(&change.key, Envelope::deletion(id, &change.key, self.source(place, None, false)))
    }

    /// The event of a key in a snapshot, or of an element of a large typed value.
    pub(crate) fn entry(
        &self,
        place: Place,
        write: Write<'_>,
        entry: &Entry,
        typed: Option<(&Element, &GetResult)>,
    ) -> Event {
        let (key, id) = (&entry.key[..], format!("{}/{}", place.shard, write.dot));
        let deletion = Envelope::deletion(id, key, self.source(place, Some(write), true));
        let after = match typed {
            Some((_, state)) => Row::of_read(key, state, false),
            None => Row::of(key, &entry.versions, self.has_documents),
        };
        if after.is_none() {
            return encode(key, deletion);
        }
        let element = typed.filter(|(_, state)| state.partial).map(|(element, _)| element);
        let write = element.map(|it| Written::new(entry.versions.first(), Some(it), false));
        encode(key, Envelope { op: "r", before: None, after, write, ..deletion })
    }

    /// A second event of a typed value in a snapshot.
    pub(crate) fn repetition(&self, place: Place, key: &[u8], state: &GetResult) -> Event {
        let Some(version) = state.versions.first() else { return self.vanished(place, key) };
        let id = format!("{}/{}", place.shard, version.dot);
        let deletion = Envelope::deletion(id, key, self.source(place, Some(version.into()), true));
        let after = Row::of_read(key, state, false);
        encode(key, Envelope { op: "r", before: None, after, ..deletion })
    }

    /// Deletes a key that an interrupted snapshot may have delivered: it is absent, or is sent again.
    pub(crate) fn vanished(&self, place: Place, key: &[u8]) -> Event {
        let id = format!("{}/absent/{:016x}", place.shard, rand::random::<u64>());
        encode(key, Envelope::deletion(id, key, self.source(place, None, true)))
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
        self.snapshot("snapshot_started", Some("no_position"), source)
    }

    pub(crate) fn snapshot_started(&self, place: Place, reason: &'static str) -> Event {
        self.snapshot("snapshot_started", Some(reason), self.source(place, None, true))
    }

    pub(crate) fn snapshot_completed(&self, place: Place) -> Event {
        self.snapshot("snapshot_completed", None, self.source(place, None, true))
    }

    fn snapshot(
        &self,
        kind: &'static str,
        reason: Option<&'static str>,
        source: Source<'_>,
    ) -> Event {
        let shard = source.shard.map_or_else(|| "all".to_owned(), |it| it.to_string());
        let id = format!("{shard}/{kind}/{}", source.generation);
        // One key, so that these notices keep their order.
        let key = json(&serde_json::json!({ "sink": self.options.name }));
        notice(id, kind, key, Snapshot { reason }, source)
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

impl<'a> Envelope<'a> {
    fn deletion(id: String, key: &'a [u8], source: Source<'a>) -> Self {
        let (before, ts_ms) = (Some(Row::key_only(key)), now_ms());
        Self { id, r#type: "change", op: "d", before, after: None, write: None, source, ts_ms }
    }
}

fn encode(key: &[u8], envelope: Envelope<'_>) -> Event {
    let kind = if envelope.after.is_some() { Kind::Value } else { Kind::Deletion };
    Event { kind, key: json(&Key::of(key)), json: json(&envelope), id: envelope.id }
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
