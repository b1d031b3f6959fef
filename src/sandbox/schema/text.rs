//! A schema's file.

use std::borrow::Cow;

use jsonschema::json::JsonText;
use serde_json::Value;

use crate::{ENFORCE_FORMATS, SCHEMA_BYTES_MAX, level2, not_json};

/// The text to store: a large file loses its white space. Others stay as they are, and keep their hash.
pub fn stored_form(text: &[u8]) -> Cow<'_, [u8]> {
    // The error for invalid JSON names a line.
    if text.len() <= level2::BYTES_MAX || JsonText::parse(without_mark(text)).is_err() {
        return Cow::Borrowed(text);
    }
    Cow::Owned(without_white_space(without_mark(text)).collect())
}

/// The schema with [`ENFORCE_FORMATS`] set. Text that is not a JSON object is unchanged.
pub fn with_enforced_formats(text: &[u8]) -> Vec<u8> {
    let Ok(Value::Object(mut keywords)) = serde_json::from_slice(without_mark(text)) else {
        return text.to_vec();
    };
    match keywords.insert(ENFORCE_FORMATS.to_owned(), true.into()) {
        Some(Value::Bool(true)) => text.to_vec(),
        _ => format!("{:#}\n", Value::Object(keywords)).into_bytes(),
    }
}

pub(crate) fn parse(text: &[u8]) -> Result<Value, String> {
    let text = without_mark(text);
    // Before the tree is built, which takes many times the size of the text.
    let (bytes, limit) = (without_white_space(text).count(), SCHEMA_BYTES_MAX >> 20);
    if bytes > SCHEMA_BYTES_MAX {
        return Err(format!("it has {bytes} bytes without white space; the limit is {limit} MiB"));
    }
    serde_json::from_slice(text).map_err(|error| not_json(&error))
}

fn without_mark(text: &[u8]) -> &[u8] {
    text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text)
}

fn without_white_space(json: &[u8]) -> impl Iterator<Item = u8> {
    let (mut is_quoted, mut is_escaped) = (false, false);
    json.iter().copied().filter(move |&byte| {
        is_quoted ^= byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        is_quoted || !byte.is_ascii_whitespace()
    })
}
