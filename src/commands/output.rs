//! Output formats.
//!
//! JSON follows the proto3 mapping of the protocol's messages: names in lowerCamelCase, 64-bit
//! integers as strings, times in RFC 3339, tokens in base64. The order of fields is fixed; optional
//! fields are omitted. Keys and values are text. Bytes that are not UTF-8 are base64, in a field
//! whose name ends in `Base64`. Keys follow `--key-encoding`.
//!
//! A new command prints the messages that it receives with [`MessageJson::new`], in the form that the
//! crate `tombolo-json` also gives to the HTTP API. A type of its own is only for what no message
//! has, and for a released form that differs. Add a case to `tests/released/json/cases/`.

mod message;

pub(crate) use self::message::MessageJson;
use crate::exit::{Exit, Failure};
use crate::io::Io;
use bytes::Bytes;
use comfy_table::{Table, presets};
use serde::Serialize;
use std::collections::BTreeMap;
use std::io::Write;
use std::ops::Bound;
use std::time::{Duration, SystemTime};
use tombolo_client::{Dot, HybridTime, Revision, Value, Version, proto as v1};
pub(crate) use tombolo_health::show::{label, show_seconds};
pub(crate) use tombolo_json::base64;
pub(crate) use tombolo_load::lines::{escape, show_instant, text_or_base64, unbase64};
use tombolo_text::printable;

/// Maximum length of a value in a table, in characters.
const TABLE_VALUE_MAX: usize = 60;

/// An output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// Aligned columns
    Table,
    /// One JSON document
    Json,
    /// One JSON object per line
    Jsonl,
    /// Raw bytes; get prints only the value
    Raw,
}

impl Format {
    pub(crate) const fn is_json(self) -> bool {
        matches!(self, Self::Json | Self::Jsonl)
    }
}

/// The encoding of keys on the command line and in output.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum KeyEncoding {
    #[default]
    Utf8,
    Hex,
    Base64,
}

pub(crate) type KeyRange = (Bound<Bytes>, Bound<Bytes>);

impl KeyEncoding {
    /// Decodes a key from the command line.
    pub(crate) fn parse(self, text: &str) -> Result<Bytes, Failure> {
        match self {
            Self::Utf8 => Ok(Bytes::copy_from_slice(text.as_bytes())),
            Self::Hex => hex::decode(text)
                .map(Bytes::from)
                .map_err(|error| Failure::Usage(format!("key `{text}` is not hex: {error}"))),
            Self::Base64 => unbase64(text)
                .map_err(|error| Failure::Usage(format!("key `{text}` is not base64: {error}"))),
        }
    }

    pub(crate) fn parse_optional(self, text: Option<&str>) -> Result<Option<Bytes>, Failure> {
        text.map(|text| self.parse(text)).transpose()
    }

    /// Parses `--from` and `--to`.
    pub(crate) fn range(self, from: Option<&str>, to: Option<&str>) -> Result<KeyRange, Failure> {
        let from = self.parse_optional(from)?.map_or(Bound::Unbounded, Bound::Included);
        Ok((from, self.parse_optional(to)?.map_or(Bound::Unbounded, Bound::Excluded)))
    }

    /// Encodes a key for a table or a message.
    pub(crate) fn show(self, key: &[u8]) -> String {
        match self {
            Self::Utf8 => escape(key),
            Self::Hex => hex::encode(key),
            Self::Base64 => base64(key),
        }
    }

    /// Encodes a key for JSON: as `key`, or as `keyBase64` if it is not UTF-8.
    pub(crate) fn json(self, key: &[u8]) -> KeyJson {
        match self {
            Self::Utf8 => {
                let (key, key_base64) = text_or_base64(key);
                KeyJson { key, key_base64 }
            }
            Self::Hex | Self::Base64 => KeyJson { key: Some(self.show(key)), key_base64: None },
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct KeyJson {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
}

#[derive(Serialize)]
pub(crate) struct DotJson {
    region: u32,
    incarnation: u32,
    seq: String,
}

impl From<Dot> for DotJson {
    fn from(dot: Dot) -> Self {
        Self { region: dot.region, incarnation: dot.incarnation, seq: dot.seq.to_string() }
    }
}

#[derive(Serialize)]
pub(crate) struct RevisionJson {
    shard: u32,
    term: String,
    index: String,
}

impl From<Revision> for RevisionJson {
    fn from(it: Revision) -> Self {
        Self { shard: it.shard, term: it.term.to_string(), index: it.index.to_string() }
    }
}

/// A value, as one field named after its kind.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum ValueJson {
    Data(String),
    DataBase64(String),
    Counter(String),
    Set(SetJson),
    Map(MapJson),
    Flag(bool),
    #[serde(untagged)]
    Saturated {
        counter: String,
        saturated: bool,
    },
}

/// Elements as text if all of them are UTF-8, otherwise all of them in base64.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum SetJson {
    Elements(Vec<String>),
    ElementsBase64(Vec<String>),
}

impl SetJson {
    fn of(elements: &[Bytes]) -> Self {
        let text = elements.iter().map(|it| tombolo_json::text_or_base64(it).map(str::to_owned));
        text.collect::<Result<_, _>>().map_or_else(
            |_| Self::ElementsBase64(elements.iter().map(|it| base64(it)).collect()),
            Self::Elements,
        )
    }
}

#[derive(Serialize)]
pub(crate) struct MapJson {
    fields: Vec<FieldJson>,
}

#[derive(Serialize)]
struct FieldJson {
    name: String,
    value: ValueJson,
}

impl ValueJson {
    fn of(value: &Value) -> Self {
        match value {
            Value::Data(data) => Self::of_bytes(data),
            Value::Counter(sum) => Self::Counter(sum.to_string()),
            Value::Saturated(end) => Self::Saturated { counter: end.to_string(), saturated: true },
            Value::Set(elements) => Self::Set(SetJson::of(elements)),
            Value::Flag(on) => Self::Flag(*on),
            Value::Map(fields) => {
                let field = |(name, value): &(String, Value)| FieldJson {
                    name: name.clone(),
                    value: Self::of(value),
                };
                Self::Map(MapJson { fields: fields.iter().map(field).collect() })
            }
        }
    }

    pub(crate) fn of_bytes(data: &[u8]) -> Self {
        match tombolo_json::text_or_base64(data) {
            Ok(text) => Self::Data(text.to_owned()),
            Err(base64) => Self::DataBase64(base64),
        }
    }

    fn of_version(version: &Version) -> Self {
        version.typed.as_ref().map_or_else(|| Self::of_bytes(&version.value), Self::of)
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct VersionJson {
    dot: DotJson,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<ValueJson>,
    origin_region: String,
    write_time: String,
    hybrid_time: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    expire_time: Option<String>,
}

impl VersionJson {
    /// Names a write, without its value.
    pub(crate) fn new(dot: Dot, region: &str, time: HybridTime) -> Self {
        let (dot, origin_region) = (dot.into(), region.to_owned());
        let (write_time, hybrid_time) = (show_time(time), time.0.to_string());
        Self { dot, value: None, origin_region, write_time, hybrid_time, expire_time: None }
    }
}

pub(crate) fn versions_json(versions: &[Version], keys_only: bool) -> Vec<VersionJson> {
    let version = |it: &Version| VersionJson {
        value: (!keys_only).then(|| ValueJson::of_version(it)),
        expire_time: it.expire_time.map(show_instant),
        ..VersionJson::new(it.dot, &it.origin_region, it.time)
    };
    versions.iter().map(version).collect()
}

/// Converts a protobuf version. The value is omitted if the message has none, or no plain bytes.
pub(crate) fn version_json(it: &v1::Version) -> VersionJson {
    let value = match it.value.as_ref().and_then(|value| value.kind.as_ref()) {
        Some(v1::value::Kind::Data(data)) => Some(ValueJson::of_bytes(data)),
        Some(_) | None => None,
    };
    let expire = it.expire_time.and_then(|time| SystemTime::try_from(time).ok());
    let dot = it.dot.unwrap_or_default().into();
    let write = VersionJson::new(dot, &it.origin_region, HybridTime(it.hybrid_time));
    VersionJson { value, expire_time: expire.map(show_instant), ..write }
}

/// The wall-clock part of a hybrid time, in UTC.
pub(crate) fn show_time(time: HybridTime) -> String {
    show_instant(SystemTime::UNIX_EPOCH + Duration::from_millis(time.physical_ms()))
}

/// The time at which a version expires; empty if it never does.
pub(crate) fn show_expiry(version: &Version) -> String {
    version.expire_time.map(show_instant).unwrap_or_default()
}

/// Formats a value for a table: as text if possible, else as hex; long values are truncated.
pub(crate) fn show_value(value: &[u8]) -> String {
    show_value_of(value, value.len() as u64)
}

/// Like [`show_value`], for the beginning of a value with this length.
pub(crate) fn show_value_of(mut value: &[u8], bytes: u64) -> String {
    let is_whole = bytes <= value.len() as u64;
    // The cut may be inside a character.
    if let Err(error) = std::str::from_utf8(value)
        && !is_whole
        && error.error_len().is_none()
    {
        value = &value[..error.valid_up_to()];
    }
    let text = match std::str::from_utf8(value) {
        Ok(_) => escape(value),
        Err(_) => format!("0x{}", hex::encode(&value[..value.len().min(TABLE_VALUE_MAX)])),
    };
    if is_whole && text.chars().count() <= TABLE_VALUE_MAX {
        return text;
    }
    let shown: String = text.chars().take(TABLE_VALUE_MAX).collect();
    format!("{shown}… ({bytes} bytes)")
}

/// The value of a version as text, in full.
pub(crate) fn value_text(version: &Version) -> String {
    version.typed.as_ref().map_or_else(|| escape(&version.value), typed_text)
}

/// Like [`value_text`], truncated for a table.
pub(crate) fn show_version(version: &Version) -> String {
    let Some(value) = &version.typed else { return show_value(&version.value) };
    let text = typed_text(value);
    if text.chars().count() <= TABLE_VALUE_MAX {
        return text;
    }
    format!("{}…", text.chars().take(TABLE_VALUE_MAX).collect::<String>())
}

/// Formats a typed value on one line: `7`, `on`, `{a, b}`, `{name: Ada, visits: 7}`.
fn typed_text(value: &Value) -> String {
    match value {
        Value::Counter(sum) => sum.to_string(),
        Value::Saturated(end) if *end < 0 => format!("less than {end}"),
        Value::Saturated(end) => format!("more than {end}"),
        Value::Flag(true) => "on".to_owned(),
        Value::Flag(false) => "off".to_owned(),
        Value::Data(data) => escape(data),
        Value::Set(elements) => {
            let elements: Vec<String> = elements.iter().map(|it| escape(it)).collect();
            format!("{{{}}}", elements.join(", "))
        }
        Value::Map(fields) => {
            let field = |(name, value): &(String, Value)| {
                format!("{}: {}", escape(name.as_bytes()), typed_text(value))
            };
            format!("{{{}}}", fields.iter().map(field).collect::<Vec<_>>().join(", "))
        }
    }
}

/// Prints aligned columns without borders, which tools such as `cut` and `grep` can process.
/// Escapes the characters that would act on a terminal, so each row is one line.
pub(crate) fn table<const N: usize>(
    out: &mut dyn Write,
    header: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> std::io::Result<()> {
    table_with_optional(out, header, rows, &[])
}

/// Like [`table`], but omits the columns in `optional` that are empty in all rows.
pub(crate) fn table_with_optional<const N: usize>(
    out: &mut dyn Write,
    header: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
    optional: &[&str],
) -> std::io::Result<()> {
    let mut all = Vec::new();
    for row in rows {
        all.push(Vec::from(row));
    }
    print_table(out, &header, &all, optional)
}

/// Not generic, so that all tables share it.
fn print_table(
    out: &mut dyn Write,
    header: &[&str],
    rows: &[Vec<String>],
    optional: &[&str],
) -> std::io::Result<()> {
    let is_shown = |&column: &usize| {
        !optional.contains(&header[column]) || rows.iter().any(|row| !row[column].is_empty())
    };
    let shown: Vec<usize> = (0..header.len()).filter(is_shown).collect();
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(shown.iter().map(|&column| header[column]));
    for row in rows {
        table.add_row(shown.iter().map(|&column| printable(&row[column])));
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    for line in table.lines() {
        writeln!(out, "{}", line.trim_end())?;
    }
    Ok(())
}

/// Prints one object: indented for `json`, else on one line.
pub(crate) fn json(
    out: &mut dyn Write,
    format: Format,
    value: &impl Serialize,
) -> std::io::Result<()> {
    let text = match format {
        Format::Json => serde_json::to_string_pretty(value),
        Format::Jsonl | Format::Table | Format::Raw => serde_json::to_string(value),
    };
    let line = text.map_err(std::io::Error::other)? + "\n";
    // Also in a pipe, which often ends at a terminal, as with `head`.
    out.write_all(&crate::pipes::without_controls(line.as_bytes()))
}

/// Prints a list: one document for `json`, else one object per line.
pub(crate) fn json_list(
    out: &mut dyn Write,
    format: Format,
    name: &str,
    items: impl IntoIterator<Item: Serialize>,
) -> std::io::Result<()> {
    match format {
        Format::Json => json(out, format, &object(name, Vec::from_iter(items))),
        Format::Jsonl | Format::Table | Format::Raw => {
            items.into_iter().try_for_each(|item| json(out, format, &item))
        }
    }
}

/// A JSON object with one member.
pub(crate) fn object<T>(name: &str, value: T) -> BTreeMap<&str, T> {
    BTreeMap::from([(name, value)])
}

/// Like [`warn_unreachable`], for users' data: a part of it is no success.
pub(crate) fn fail_if_unreachable(unreachable: &[String], io: &mut Io) -> Result<Exit, Failure> {
    warn_unreachable(unreachable, io)?;
    Ok(if unreachable.is_empty() { Exit::Ok } else { Exit::Unavailable })
}

/// Reports on standard error the nodes or shards that are missing from the output.
pub(crate) fn warn_unreachable(unreachable: &[String], io: &mut Io) -> Result<Exit, Failure> {
    if !unreachable.is_empty() {
        writeln!(io.err, "incomplete: no response from {}", unreachable.join(", "))?;
    }
    Ok(Exit::Ok)
}

/// A time in UTC; empty if there is none, or if RFC 3339 cannot express it.
pub(crate) fn show_timestamp(time: Option<prost_types::Timestamp>) -> String {
    let time = time.and_then(|time| SystemTime::try_from(time).ok());
    let time = time.filter(|&time| tombolo_text::clamp_time(time) == time);
    time.map(|time| humantime::format_rfc3339_seconds(time).to_string()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_are_text_only_if_all_are_utf8() {
        let json = |elements: &[&'static [u8]]| {
            let elements = elements.iter().map(|it| Bytes::from_static(it)).collect();
            serde_json::to_string(&ValueJson::of(&Value::Set(elements))).expect("JSON")
        };

        assert_eq!(
            json(&[b"a", "\u{e9}".as_bytes()]),
            "{\"set\":{\"elements\":[\"a\",\"\u{e9}\"]}}"
        );
        assert_eq!(json(&[b"a", b"\xff"]), r#"{"set":{"elementsBase64":["YQ==","/w=="]}}"#);
    }
}
