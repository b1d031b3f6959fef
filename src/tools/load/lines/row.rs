//! A record as a row of CSV.
//!
//! Cells are literal, unless the column `escaped` says `yes`. Then they have the escapes of key TAB
//! value, and a backslash before each character at which a spreadsheet could begin a formula. So a
//! row is always one line of UTF-8, and an apostrophe or backslash in another program's file is data.

use super::json::{JsonSibling, list, problem_of};
use super::record::{Expiry, Record, parse_kind};
use super::{escape, show_instant, unescape_with};
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The columns that a record is read from. `dump` writes all but the last.
pub(crate) const COLUMNS: [&str; 8] =
    ["key", "value", "expires", "type", "field", "siblings", "escaped", "ttl"];
/// Without the byte order mark, Excel does not read the file as UTF-8.
pub(super) const HEADER: &str = "\u{feff}key,value,expires,type,field,siblings,escaped\n";

/// The characters that begin a formula, also in East Asian versions of spreadsheets.
const FORMULA_STARTS: [&str; 8] = ["=", "+", "-", "@", "＝", "＋", "－", "＠"];

/// Appends the row, without a line end.
pub(super) fn write(record: &Record, line: &mut Vec<u8>) {
    let siblings: Vec<_> = record.siblings.iter().map(JsonSibling::of).collect();
    let (field, siblings) = (json_list(&record.field), json_list(&siblings));
    let expires = record.expires_at().map(show_instant).unwrap_or_default();
    let kind = record.kind.map_or("", |kind| kind.name());
    let cells =
        [&record.key[..], &record.value, expires.as_bytes(), kind.as_bytes(), &field, &siblings];
    // A row of white space would count as blank.
    let is_escaped = record.key.trim_ascii().is_empty() || cells.into_iter().any(needs_escapes);
    for cell in cells {
        let text =
            if is_escaped { guard(&escape(cell)) } else { String::from_utf8_lossy(cell).into() };
        if text.contains([',', ';', '"']) || text.trim() != text {
            line.extend(format!("\"{}\"", text.replace('"', "\"\"")).bytes());
        } else {
            line.extend(text.bytes());
        }
        line.push(b',');
    }
    line.extend(if is_escaped { "yes" } else { "" }.bytes());
}

/// Parses the cells of the [`COLUMNS`]; those that a table lacks are empty.
pub(crate) fn read(cells: [&str; 8]) -> Result<Record, String> {
    let [key, value, expires, kind, field, siblings, escaped, ttl] = cells;
    let is_escaped = match escaped.trim().to_ascii_lowercase().as_str() {
        "" | "no" => false,
        "yes" => true,
        _ => return Err("`escaped` is neither yes nor empty".to_owned()),
    };
    let bytes = |cell: &str| match is_escaped {
        true => unescape_with(cell.as_bytes(), begins_formula),
        false => Ok(Bytes::copy_from_slice(cell.as_bytes())),
    };
    let array = |cell| given(cell).map_or(Ok(Bytes::from_static(b"[]")), bytes);
    let field = parse_list("field", &array(field)?)?;
    let siblings: Vec<JsonSibling> = parse_list("siblings", &array(siblings)?)?;
    Ok(Record {
        key: bytes(key)?,
        value: bytes(value)?,
        expiry: Expiry::parse(given(expires), given(ttl))?,
        kind: given(kind).map(parse_kind).transpose()?,
        field,
        siblings: siblings.into_iter().map(JsonSibling::into_value).collect::<Result<_, _>>()?,
    })
}

fn parse_list<T: DeserializeOwned>(name: &str, json: &[u8]) -> Result<Vec<T>, String> {
    let mut parser = serde_json::Deserializer::from_slice(json);
    let items = list(&mut parser).and_then(|items| parser.end().map(|()| items));
    items.map_err(|error| format!("`{name}` is not a valid JSON array: {}", problem_of(&error)))
}

/// Parses a line that [`write()`] has written.
pub(super) fn read_line(line: &[u8]) -> Result<Record, String> {
    // At the start of its input, the reader would take U+FEFF in a key for a byte order mark.
    let line = [b"\n", line].concat();
    let mut reader = csv::ReaderBuilder::new().has_headers(false).from_reader(&line[..]);
    match reader.records().next() {
        Some(Ok(row)) if row.len() == HEADER.split(',').count() => {
            read(std::array::from_fn(|index| row.get(index).unwrap_or_default()))
        }
        Some(_) | None => Err("it does not have the columns of a dump".to_owned()),
    }
}

fn given(cell: &str) -> Option<&str> {
    Some(cell).filter(|cell| !cell.trim().is_empty())
}

/// Nothing for an empty list.
fn json_list<T: Serialize>(items: &[T]) -> Vec<u8> {
    // Serializing strings cannot fail.
    if items.is_empty() { Vec::new() } else { serde_json::to_vec(items).unwrap_or_default() }
}

fn needs_escapes(cell: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(cell) else { return true };
    text.contains(char::is_control) || formulas(text).next().is_some()
}

fn begins_formula(text: &[u8]) -> bool {
    FORMULA_STARTS.iter().any(|start| text.starts_with(start.as_bytes()))
}

/// The offsets at which a formula could begin: at the start, and after each semicolon, because
/// spreadsheets in many countries split there.
fn formulas(text: &str) -> impl Iterator<Item = usize> {
    let mut end = 0;
    text.split_inclusive(';').filter_map(move |part| {
        end += part.len();
        let rest = part.trim_start_matches(|it: char| it.is_whitespace() || it == '"');
        begins_formula(rest.as_bytes()).then_some(end - rest.len())
    })
}

fn guard(text: &str) -> String {
    let (mut guarded, mut copied) = (String::with_capacity(text.len() + 1), 0);
    for offset in formulas(text) {
        guarded.extend([&text[copied..offset], "\\"]);
        copied = offset;
    }
    guarded + &text[copied..]
}
