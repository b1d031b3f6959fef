//! Reads key TAB value, and warns of lines that look like something else.

use super::LoadFormat;
use super::layout::is_named;
use super::options::InputOptions;
use super::sink::{Sink, Stop};
use super::source::Source;
use super::table::{MARKED_KEY, PADDED_KEY, REPEATED_HEADER};
use crate::lines::{LineFormat, Record};
use bytes::Bytes;
use serde::de::IgnoredAny;
use std::io::BufRead;

const HEADER: &str = "this looks like a header, but is loaded as a record; --header skips it";
const TITLE: &str = "this may be a title, but is loaded as a key with an empty value; for a table \
                     below a title, use --format csv";
const KEY_NOT_FIRST: &str = "the first column is loaded as the key, but another is called `key`; --format csv uses that one";
const SECOND_TAB: &str =
    "the value contains a TAB; if the file has more than two columns, use --format csv";
const QUOTED: &str =
    "the quotes are loaded as data; if a spreadsheet has added them, use --format csv";
const BROKEN_JSON: &str =
    "the value is no longer JSON after its escapes are replaced; --literal keeps them";
const ESCAPES: &str = "backslashes are read as escapes, so \\t becomes a tab; --literal keeps them, \
                       and --escapes confirms this reading";
const JSON_LINE: &str =
    "the line is JSON, but is split at its TAB; --format jsonl reads it as JSON";
/// Cells that suggest a header.
const NAMES: [&[u8]; 4] = [b"key", b"value", b"id", b"name"];
const NOT_UTF8: &str =
    "the line is not UTF-8, and its bytes are loaded as they are; if it is text, save it as UTF-8";
const INNER_CR: &str = "the line contains a CR, which is loaded as data; are the line ends mixed?";

pub(super) fn read(
    source: &mut Source,
    options: &InputOptions,
    sink: &mut dyn Sink,
) -> Result<(), Stop> {
    sink.detected(if options.header { "key TAB value with a header" } else { "key TAB value" })?;
    let (mut buffer, mut header, mut is_first) = (Vec::new(), None, true);
    while let Some(line) = next_line(source, &mut buffer)? {
        let is_first = std::mem::take(&mut is_first);
        if is_first && options.header {
            if String::from_utf8_lossy(line).split('\t').skip(1).any(|it| is_named(it, "key")) {
                sink.warn(source.record_line, KEY_NOT_FIRST)?;
            }
            header = Some(line.to_vec());
            continue;
        }
        // Other lines keep a mark, because it can be part of a key in a dump.
        let unmarked = line.strip_prefix("\u{feff}".as_bytes());
        if header.as_deref() == Some(unmarked.unwrap_or(line)) {
            sink.warn(source.record_line, REPEATED_HEADER)?;
            continue;
        }
        let cells: Vec<&[u8]> = line.splitn(3, |&byte| byte == b'\t').collect();
        if is_first && cells.len() > 2 && options.format == LoadFormat::Auto && !options.literal {
            return Err(too_many_columns(line).into());
        }
        let (key, value) = LineFormat::split_at_tab(line)?;
        let record = match options.literal {
            true => Record::new(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)),
            false => LineFormat::Tsv
                .read(line)
                .map_err(|problem| format!("{problem}; --literal loads backslashes as they are"))?,
        };
        let is_name =
            |cell: &&[u8]| NAMES.iter().any(|name| cell.trim_ascii().eq_ignore_ascii_case(name));
        let is_quoted = |cell: &&[u8]| matches!(cell, [b'"', ..]);
        let is_unescaped = !(options.literal || options.escapes) && line.contains(&b'\\');
        let breaks_json = is_unescaped && is_json(value) && !is_json(&record.value);
        let suspicions = [
            (is_first && !options.no_header && cells.iter().any(is_name), HEADER),
            (is_first && !options.no_header && value.is_empty(), TITLE),
            (unmarked.is_some(), MARKED_KEY),
            (key.trim_ascii().len() < key.len(), PADDED_KEY),
            (cells.len() > 2 && !options.literal, SECOND_TAB),
            (cells.iter().any(is_quoted) && !options.literal, QUOTED),
            (breaks_json, BROKEN_JSON),
            (is_unescaped && !breaks_json, ESCAPES),
            (is_first && options.format == LoadFormat::Auto && is_json(line), JSON_LINE),
            (std::str::from_utf8(line).is_err(), NOT_UTF8),
            (line.contains(&b'\r'), INNER_CR),
        ];
        for (_, warning) in suspicions.into_iter().filter(|(applies, _)| *applies) {
            sink.warn(source.record_line, warning)?;
        }
        sink.record(source.record_line, record)?;
    }
    Ok(())
}

/// The next line that is not blank, without its end.
fn next_line<'a>(source: &mut Source, line: &'a mut Vec<u8>) -> Result<Option<&'a [u8]>, Stop> {
    loop {
        line.clear();
        source.begin_record();
        if source.read_until(source.line_end, line)? == 0 {
            return Ok(None);
        }
        line.pop_if(|byte| *byte == b'\n');
        line.pop_if(|byte| *byte == b'\r');
        if line.contains(&b'\n') {
            return Err("the file has both CR and LF as line ends".to_owned().into());
        }
        // Spaces before a TAB are a key.
        let has_key = line.iter().position(|&byte| byte == b'\t').is_some_and(|tab| tab > 0);
        if has_key || !line.trim_ascii().is_empty() {
            return Ok(Some(line));
        }
    }
}

fn too_many_columns(line: &[u8]) -> String {
    if line.contains(&b'\r') {
        return "the file has both CR and LF as line ends".to_owned();
    }
    let columns = line.split(|&byte| byte == b'\t').count();
    format!(
        "the line has {columns} columns; choose among them with --format csv, --key-column and \
         --value-column, or load all after the first TAB as the value with --format tsv"
    )
}

fn is_json(value: &[u8]) -> bool {
    matches!(value.first(), Some(b'{' | b'[' | b'"'))
        && serde_json::from_slice::<IgnoredAny>(value).is_ok()
}
