//! Keys and events with a schema, as Kafka Connect's `JsonConverter` reads and writes them.
//!
//! The schema does not depend on the data. What has no fixed shape is a string with JSON, as a `jsonb` column of
//! PostgreSQL is in Debezium. Debezium's transformations recognize records by the ends of the schemas' names.

use std::{collections::BTreeMap, sync::LazyLock};

use serde_json::{
    Value, json,
    value::{RawValue, to_raw_value},
};

use self::Type::{Json, Plain, Struct};
use crate::event::{Event, Kind};

#[derive(Clone, Copy)]
enum Type {
    Plain(&'static str),
    Json,
    /// Its name, and its fields, which are all optional.
    Struct(&'static str, &'static [(&'static str, Type)]),
}

const TEXT: Type = Plain("string");
const NUMBER: Type = Plain("int64");
const BOOLEAN: Type = Plain("boolean");
const ROW: Type = Struct(
    "tombolo.Value",
    &[
        ("key", TEXT),
        ("key_base64", TEXT),
        ("value", Json),
        ("value_text", TEXT),
        ("value_base64", TEXT),
        ("expire_ms", NUMBER),
        ("siblings", Json),
        ("counter", NUMBER),
        ("flag", BOOLEAN),
        ("set", Json),
        ("map", Json),
        ("omitted", BOOLEAN),
    ],
);
const SOURCE: Type = Struct(
    "tombolo.Source",
    &[
        ("version", TEXT),
        ("connector", TEXT),
        ("name", TEXT),
        ("ts_ms", NUMBER),
        ("snapshot", TEXT),
        ("db", TEXT),
        ("table", TEXT),
        ("shard", NUMBER),
        ("generation", NUMBER),
        ("region", TEXT),
        ("dot", TEXT),
    ],
);
const CHANGE: Type = Struct(
    "tombolo.Envelope",
    &[
        ("id", TEXT),
        ("type", TEXT),
        ("op", TEXT),
        ("before", ROW),
        ("after", ROW),
        ("write", Json),
        ("source", SOURCE),
        ("ts_ms", NUMBER),
    ],
);
const NOTICE: Type = Struct(
    "tombolo.Notice",
    &[
        ("id", TEXT),
        ("type", TEXT),
        ("key", TEXT),
        ("key_base64", TEXT),
        ("write", Json),
        ("lost_to", Json),
        ("beat", Json),
        ("beside", Json),
        ("reason", TEXT),
        ("min_generation", NUMBER),
        ("source", SOURCE),
        ("ts_ms", NUMBER),
    ],
);

type Object = BTreeMap<String, Box<RawValue>>;

impl Type {
    fn schema(self) -> Value {
        match self {
            Plain(name) => json!({"type": name, "optional": true}),
            Json => json!({"type": "string", "optional": true, "name": "io.debezium.data.Json"}),
            Struct(name, fields) => {
                let field = |&(name, kind): &(&str, Self)| {
                    let mut schema = kind.schema();
                    schema["field"] = name.into();
                    schema
                };
                let fields = Vec::from_iter(fields.iter().map(field));
                json!({"type": "struct", "optional": true, "name": name, "fields": fields})
            }
        }
    }

    /// `None` if the value stays as it is.
    fn convert(self, value: &RawValue) -> Option<Box<RawValue>> {
        match self {
            Plain(_) => None,
            Json => to_raw_value(value.get()).ok(),
            Struct(_, fields) => {
                let mut members: Object = serde_json::from_str(value.get()).ok()?;
                for (name, member) in &mut members {
                    // A document may be `null`; nothing else has that as a value.
                    let is_absent = member.get() == "null" && name != "value";
                    let field = fields.iter().find(|(it, _)| it == name).filter(|_| !is_absent);
                    if let Some(converted) = field.and_then(|(_, kind)| kind.convert(member)) {
                        *member = converted;
                    }
                }
                to_raw_value(&members).ok()
            }
        }
    }
}

/// The only field is required, so that it can be the primary key of a table.
///
/// These bytes choose the partition, and identify a key in a compacted topic. They must never change.
pub(super) fn key(event: &Event) -> Vec<u8> {
    let members: Object = serde_json::from_slice(&event.key).unwrap_or_default();
    let name = members.keys().next().map_or("key", String::as_str);
    let field = format!(r#"{{"type":"string","optional":false,"field":"{name}"}}"#);
    let schema =
        format!(r#"{{"type":"struct","fields":[{field}],"optional":false,"name":"tombolo.Key"}}"#);
    wrap(&schema, &event.key)
}

pub(super) fn value(event: &Event) -> Vec<u8> {
    static SCHEMAS: LazyLock<[(Type, String); 2]> =
        LazyLock::new(|| [CHANGE, NOTICE].map(|it| (it, it.schema().to_string())));
    let (kind, schema) = &SCHEMAS[usize::from(event.kind == Kind::Notice)];
    let payload = serde_json::from_slice(&event.json).ok().and_then(|it| kind.convert(it));
    wrap(schema, payload.as_ref().map_or(&event.json, |it| it.get().as_bytes()))
}

fn wrap(schema: &str, payload: &[u8]) -> Vec<u8> {
    [br#"{"schema":"#, schema.as_bytes(), br#","payload":"#, payload, b"}"].concat()
}
