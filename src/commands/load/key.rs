//! Finds the key of a record that may be malformed. The text begins with the record, and may go on
//! beyond it.

use super::rows::Dialect;
use crate::output::unbase64;
use serde::Deserialize;
use serde_json::value::RawValue;

pub(super) fn of_tsv(text: &[u8]) -> Option<Vec<u8>> {
    let end = text.iter().position(|byte| matches!(byte, b'\t' | b'\n' | b'\r'))?;
    (text[end] == b'\t').then(|| text[..end].to_vec())
}

pub(super) fn of_row(text: &[u8], dialect: Dialect, column: usize) -> Option<Vec<u8>> {
    let row = dialect.reader().from_reader(text).into_byte_records().next()?.ok()?;
    row.get(column).map(<[u8]>::to_vec)
}

pub(super) fn of_json(text: &[u8]) -> Option<Vec<u8>> {
    member(text, b"key").map(String::into_bytes).or_else(|| decoded(text, b"key_b64"))
}

pub(super) fn is_object(text: &[u8]) -> bool {
    raw_member(text, b"key").is_some_and(|raw| raw.starts_with('{'))
}

pub(super) fn of_etcd(text: &[u8]) -> Option<Vec<u8>> {
    decoded(text, b"key")
}

fn decoded(text: &[u8], name: &[u8]) -> Option<Vec<u8>> {
    let encoded = member(text, name)?;
    Some(unbase64(&encoded).map_or_else(|_| encoded.clone().into_bytes(), Vec::from))
}

fn member(text: &[u8], name: &[u8]) -> Option<String> {
    let raw = raw_member(text, name)?;
    serde_json::from_str(raw).unwrap_or_else(|_| Some(raw.to_owned()))
}

/// The text of a member of the outermost object. A parser would stop at an error before it.
fn raw_member<'a>(text: &'a [u8], name: &[u8]) -> Option<&'a str> {
    let (mut rest, mut depth) = (text.strip_prefix(b"{")?, 1_usize);
    while depth > 0 {
        let first;
        (first, rest) = rest.split_first()?;
        match first {
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth -= 1,
            b'"' => {
                let (string, after) = rest.split_at(string_length(rest)?);
                rest = after[1..].trim_ascii_start();
                if let Some(value) =
                    rest.strip_prefix(b":").filter(|_| depth == 1 && string == name)
                {
                    let mut parser = serde_json::Deserializer::from_slice(value);
                    return <&RawValue>::deserialize(&mut parser).ok().map(RawValue::get);
                }
            }
            _ => {}
        }
    }
    None
}

/// The number of bytes before the quote that ends a string.
fn string_length(text: &[u8]) -> Option<usize> {
    let mut is_escaped = false;
    text.iter().position(|&byte| {
        let is_end = byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        is_end
    })
}
