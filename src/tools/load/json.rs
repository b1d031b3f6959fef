//! Reads JSON: records one after the other, arrays of them, and the output of `etcdctl get -w json`.
//!
//! Only one record is in memory: this module reads the brackets and commas around the records, and
//! `serde_json` reads each of them.

use super::export;
use super::options::{Allow, InputOptions, LoadFormat};
use super::sink::{Sink, Stop};
use super::source::Source;
use crate::lines::{JsonLine, Record, problem_of, unbase64};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::value::RawValue;
use std::io::BufRead;

/// The fields of etcd's reply to a range request.
const ETCD_FIELDS: [&[u8]; 4] = [b"\"header\"", b"\"kvs\"", b"\"more\"", b"\"count\""];
const ETCD_LEASE: &str = "the key has a lease, whose end the file does not tell";
const ETCD_MORE: &str = "etcd had more keys than the file holds; export them without --limit";

/// A key of etcd, in base64. An empty value is left out.
#[derive(Deserialize)]
struct EtcdKey {
    key: String,
    #[serde(default)]
    value: String,
    lease: Option<Box<RawValue>>,
}

type ReadItem = fn(&mut Source, &InputOptions, &mut dyn Sink) -> Result<(), Stop>;

/// Whether a file with this first line is JSON, and not a table whose first key has a bracket.
pub(super) fn begins_json(line: &[u8]) -> bool {
    let mut tokens = line.iter().filter(|byte| !byte.is_ascii_whitespace());
    let is_opened = matches!(
        (tokens.next(), tokens.next()),
        (Some(b'{'), None | Some(b'"' | b'}')) | (Some(b'['), None | Some(b'{' | b']'))
    );
    is_opened && !line.contains(&b'\t')
}

pub(super) fn read(
    source: &mut Source,
    options: &InputOptions,
    sink: &mut dyn Sink,
) -> Result<(), Stop> {
    let mut is_first = true;
    while let Some(byte) = next_token(source)? {
        let (format, read): (&str, ReadItem) = match byte {
            b'[' => ("a JSON array", read_array),
            b'{' if begins_etcd(source)? => ("the JSON of etcdctl", read_etcd),
            _ => ("JSON lines", read_record),
        };
        if std::mem::take(&mut is_first) {
            sink.detected(format)?;
        }
        read(source, options, sink)?;
    }
    Ok(())
}

fn begins_etcd(source: &mut Source) -> Result<bool, Stop> {
    let head = source.peek(|head| head.contains(&b':'))?;
    let fields = head[1..].trim_ascii_start();
    Ok(ETCD_FIELDS.iter().any(|field| fields.starts_with(field)))
}

fn read_record(
    source: &mut Source,
    options: &InputOptions,
    sink: &mut dyn Sink,
) -> Result<(), Stop> {
    // `serde` would take an array for the fields in their order.
    if source.peek_byte()? != Some(b'{') {
        return Err("expected a JSON object with `key` and `value`".into());
    }
    let record = parse::<JsonLine>(source)?.into_record()?;
    if options.format == LoadFormat::Auto
        && record.key.starts_with(b"{\"")
        && let Ok(RawKey { key }) = serde_json::from_slice(&source.record)
        && let Some(advice) = export::recognize(format!("{{\"key\":{key}}}").as_bytes())
    {
        return Err(
            format!("{advice}; --format jsonl takes the text of the object as the key").into()
        );
    }
    sink.record(source.record_line, record)
}

#[derive(Deserialize)]
struct RawKey {
    key: Box<RawValue>,
}

fn read_array(
    source: &mut Source,
    options: &InputOptions,
    sink: &mut dyn Sink,
) -> Result<(), Stop> {
    read_list(source, *b"[]", |source| read_record(source, options, sink))
}

fn read_etcd(source: &mut Source, options: &InputOptions, sink: &mut dyn Sink) -> Result<(), Stop> {
    read_list(source, *b"{}", |source| {
        let name: String = parse(source)?;
        expect(source, b':')?;
        match (name.as_str(), next_token(source)?) {
            ("kvs", _) => read_list(source, *b"[]", |source| read_etcd_key(source, options, sink)),
            ("more", Some(b't')) => {
                options.doubt(Allow::Incomplete, ETCD_MORE).and_then(|()| skip_value(source))
            }
            ("header" | "more" | "count", _) => skip_value(source),
            _ => Err(format!("the output of `etcdctl get` has no field `{name}`").into()),
        }
    })
}

fn read_etcd_key(
    source: &mut Source,
    options: &InputOptions,
    sink: &mut dyn Sink,
) -> Result<(), Stop> {
    let EtcdKey { key, value, lease } = parse(source)?;
    let decode = |name, text| unbase64(text).map_err(|it| format!("`{name}` is not base64: {it}"));
    let record = Record::new(decode("key", &key)?, decode("value", &value)?);
    if lease.is_some_and(|id| id.get().trim_matches('"') != "0") {
        options
            .doubt(Allow::LostExpiries, ETCD_LEASE)
            .map_err(|stop| stop.with_key(&record.key))?;
    }
    sink.record(source.record_line, record)
}

/// Reads the items between two brackets.
pub(super) fn read_list(
    source: &mut Source,
    [open, close]: [u8; 2],
    mut read_item: impl FnMut(&mut Source) -> Result<(), Stop>,
) -> Result<(), Stop> {
    expect(source, open)?;
    let mut is_first = true;
    while next_token(source)?.is_some_and(|byte| byte != close) {
        if !std::mem::take(&mut is_first) {
            expect(source, b',')?;
            // A comma may follow the last item.
            if next_token(source)?.is_none_or(|byte| byte == close) {
                break;
            }
        }
        read_item(source)?;
    }
    expect(source, close)
}

/// Skips white space and byte order marks, starts a record, and returns its first byte.
pub(super) fn next_token(source: &mut Source) -> Result<Option<u8>, Stop> {
    source.begin_record();
    loop {
        if source.peek_byte()?.is_some_and(|byte| byte.is_ascii_whitespace()) {
            source.consume(1);
        } else if !source.skip_mark()? {
            break;
        }
    }
    source.begin_record();
    Ok(source.peek_byte()?)
}

pub(super) fn expect(source: &mut Source, expected: u8) -> Result<(), Stop> {
    let found = next_token(source)?;
    if found == Some(expected) {
        source.consume(1);
        return Ok(());
    }
    let place = if found.is_none() { " before the end of the file" } else { "" };
    Err(format!("expected `{}`{place}", char::from(expected)).into())
}

pub(super) fn skip_value(source: &mut Source) -> Result<(), Stop> {
    if matches!(next_token(source)?, Some(b'{' | b'[' | b'"')) {
        return parse::<IgnoredAny>(source).map(drop);
    }
    // `serde_json` would also consume the byte after a number.
    while source.peek_byte()?.is_some_and(|byte| byte.is_ascii_alphanumeric()) {
        source.consume(1);
    }
    Ok(())
}

/// Parses an object or a string, and reads nothing after it.
pub(super) fn parse<T: DeserializeOwned>(source: &mut Source) -> Result<T, Stop> {
    // Most values have arrived in full, and a slice is parsed much faster.
    let mut values = serde_json::Deserializer::from_slice(source.ahead()).into_iter();
    if let Some(Ok(value)) = values.next() {
        let length = values.byte_offset();
        source.consume(length);
        return Ok(value);
    }
    let parsed = T::deserialize(&mut serde_json::Deserializer::from_reader(&mut *source));
    parsed.map_err(|error| match problem_of(&error) {
        problem if problem.contains("invalid unicode code point") => {
            "the record is not UTF-8; save the file as UTF-8".to_owned().into()
        }
        problem if problem.starts_with("unknown field") => {
            // The fields that tell the format may be in later lines.
            source.peek(|head| head.contains(&b'}')).ok();
            let advice = export::recognize(&[&source.record[..], source.ahead()].concat());
            let otherwise = "to load whole objects, name their key with --key-field";
            format!("{problem}; {}", advice.as_deref().unwrap_or(otherwise)).into()
        }
        problem => match stray_constant(source) {
            Some(name) => format!(
                "`{name}` is not JSON; write null or a string instead, and let Python refuse it with allow_nan=False"
            ),
            None => problem,
        }
        .into(),
    })
}

/// The constant of Python or JavaScript at whose first letter the parser has stopped.
fn stray_constant(source: &mut Source) -> Option<&'static str> {
    let first = *source.record.last()?;
    let rest = source.peek(|head| 7 <= head.len()).ok()?;
    ["NaN", "Infinity"]
        .into_iter()
        .find(|it| it.as_bytes()[0] == first && rest.starts_with(&it.as_bytes()[1..]))
}
