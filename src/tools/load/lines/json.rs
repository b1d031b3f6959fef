//! A record as a JSON object.

use super::record::{Expiry, Record, parse_expires, parse_kind};
use super::{show_instant, text_or_base64, unbase64};
use bytes::Bytes;
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;
use std::marker::PhantomData;
use std::time::SystemTime;

/// Maximum length of `field` and `siblings`. A region accepts no longer ones.
const LIST_ITEMS_MAX: usize = 256;

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields, expecting = "an object with `key` and `value`")]
pub(crate) struct JsonLine {
    #[serde(default, deserialize_with = "text", skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    key_b64: Option<String>,
    #[serde(default, deserialize_with = "list", skip_serializing_if = "Vec::is_empty")]
    field: Vec<String>,
    #[serde(default, rename = "type", skip_serializing_if = "Option::is_none")]
    kind: Option<String>,
    #[serde(default, deserialize_with = "text", skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    value_b64: Option<String>,
    #[serde(default, deserialize_with = "text", skip_serializing_if = "Option::is_none")]
    expires: Option<String>,
    #[serde(default, deserialize_with = "text", skip_serializing)]
    ttl: Option<String>,
    #[serde(default, deserialize_with = "list", skip_serializing_if = "Vec::is_empty")]
    siblings: Vec<JsonSibling>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields, expecting = "an object with `value`")]
pub(super) struct JsonSibling {
    #[serde(default, deserialize_with = "text", skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    value_b64: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    expires: Option<String>,
}

impl JsonLine {
    pub(super) fn of(record: &Record) -> Self {
        let (key, key_b64) = text_or_base64(&record.key);
        let (value, value_b64) = text_or_base64(&record.value);
        Self {
            key,
            key_b64,
            field: record.field.clone(),
            kind: record.kind.map(|kind| kind.name().to_owned()),
            value,
            value_b64,
            expires: record.expires_at().map(show_instant),
            ttl: None,
            siblings: record.siblings.iter().map(JsonSibling::of).collect(),
        }
    }

    pub(crate) fn into_record(self) -> Result<Record, String> {
        let siblings = self.siblings.into_iter().map(JsonSibling::into_value);
        Ok(Record {
            key: bytes("key", self.key, self.key_b64)?,
            value: bytes("value", self.value, self.value_b64)?,
            expiry: Expiry::parse(self.expires.as_deref(), self.ttl.as_deref())?,
            kind: self.kind.as_deref().map(parse_kind).transpose()?,
            field: self.field,
            siblings: siblings.collect::<Result<_, _>>()?,
        })
    }
}

impl JsonSibling {
    pub(super) fn of((value, expires_at): &(Bytes, Option<SystemTime>)) -> Self {
        let (value, value_b64) = text_or_base64(value);
        Self { value, value_b64, expires: expires_at.map(show_instant) }
    }

    pub(super) fn into_value(self) -> Result<(Bytes, Option<SystemTime>), String> {
        let expires_at = self.expires.as_deref().map(parse_expires).transpose()?;
        Ok((bytes("value", self.value, self.value_b64)?, expires_at))
    }
}

/// The message of an error, without a position that may be relative to the record.
pub(crate) fn problem_of(error: &serde_json::Error) -> String {
    let position = format!(" at line {} column {}", error.line(), error.column());
    error.to_string().trim_end_matches(&position).to_owned()
}

/// Reads an array, up to its limit.
pub(super) fn list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    struct List<T>(PhantomData<T>);

    impl<'de, T: Deserialize<'de>> Visitor<'de> for List<T> {
        type Value = Vec<T>;

        fn expecting(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            write!(out, "an array of at most {LIST_ITEMS_MAX} items")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<Vec<T>, A::Error> {
            let items = std::iter::from_fn(|| array.next_element().transpose());
            let items = items.take(LIST_ITEMS_MAX + 1).collect::<Result<Vec<T>, _>>()?;
            if LIST_ITEMS_MAX < items.len() {
                return Err(A::Error::custom(format!(
                    "a list exceeds the limit of {LIST_ITEMS_MAX} items"
                )));
            }
            Ok(items)
        }
    }
    deserializer.deserialize_seq(List(PhantomData))
}

/// Reads a string as its content, `null` as nothing, and any other value as its JSON text.
fn text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    let raw = Box::<RawValue>::deserialize(deserializer)?;
    match raw.get() {
        "null" => Ok(None),
        string if string.starts_with('"') => serde_json::from_str(string)
            .map_err(|error| serde::de::Error::custom(problem_of(&error))),
        json => Ok(Some(compact(json))),
    }
}

/// Removes the white space between the tokens of valid JSON. Unlike parsing and printing it, this
/// keeps the digits of numbers and the order of fields.
fn compact(json: &str) -> String {
    let (mut in_string, mut is_escaped) = (false, false);
    let is_kept = |&character: &char| {
        in_string ^= character == '"' && !is_escaped;
        is_escaped = character == '\\' && !is_escaped;
        in_string || !character.is_ascii_whitespace()
    };
    json.chars().filter(is_kept).collect()
}

fn bytes(name: &str, text: Option<String>, encoded: Option<String>) -> Result<Bytes, String> {
    match (text, encoded) {
        (Some(text), None) => Ok(Bytes::from(text)),
        (None, Some(encoded)) => unbase64(&encoded).map_err(|error| format!("{name}_b64: {error}")),
        (None, None) => Err(format!("neither `{name}` nor `{name}_b64`")),
        (Some(_), Some(_)) => Err(format!("both `{name}` and `{name}_b64`")),
    }
}
