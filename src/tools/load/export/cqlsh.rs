//! The CSV of cqlsh's `COPY TO`, which has two layers of backslashes.
//!
//! cqlsh first escapes backslashes and control characters, so each row is one line. Python's CSV writer then puts a
//! backslash before each quote and, since Python 3.10, before each backslash.

use super::item::Items;
use super::tree::Json;
use crate::options::InputOptions;
use crate::rows::{COLUMNS_MAX, check_size_as_json, too_many_cells};
use crate::sink::{Sink, Stop};
use crate::source::{MARK, Source};
use std::io::BufRead;

const ONE_LAYER: &str =
    "a backslash is not doubled twice; if cqlsh has run on Python before 3.10, add --escapes";
const TWO_LAYERS: &str = "a backslash is doubled twice; leave out --escapes";
const OTHER_DIALECT: &str = "cqlsh does not write these quotes and backslashes with its default options; export \
                             the table without QUOTE and ESCAPE, or as JSON for --format json --key-field";
const HEADER: &str = "export the table WITH HEADER = true, or use --no-header";

pub(crate) fn read(
    source: &mut Source,
    options: &InputOptions,
    sink: &mut dyn Sink,
) -> Result<(), Stop> {
    let items = Items::new(options)?;
    sink.detected(&format!("an export of cqlsh{}", items.describe()))?;
    let (mut names, mut line) = (Vec::<String>::new(), Vec::new());
    let delimiter = options.delimiter.unwrap_or(b',');
    // Whether all rows so far can also be read with the other number of layers.
    let mut fits_other = true;
    loop {
        source.begin_record();
        line.clear();
        if source.read_until(source.line_end, &mut line)? == 0 {
            return items.finish();
        }
        let text = str::from_utf8(&line).map_err(|_| "the row is not UTF-8".to_owned())?;
        let text = text.trim_end_matches(['\r', '\n']);
        if text.is_empty() {
            continue;
        }
        check_size_as_json(text)?;
        if fits_other && text.contains(['\\', '"']) {
            fits_other = cells(text, delimiter.into(), options.escapes)?.is_some();
        }
        let cells =
            cells(text, delimiter.into(), !options.escapes)?.ok_or(match options.escapes {
                _ if !fits_other => OTHER_DIALECT,
                true => TWO_LAYERS,
                false => ONE_LAYER,
            })?;
        if names.is_empty() && options.no_header {
            names = (1..=cells.len()).map(|number| number.to_string()).collect();
        } else if names.is_empty() {
            names.clone_from(&cells);
        }
        // Also that of a further file.
        let unmarked = cells.iter().map(|cell| cell.trim_start_matches(MARK));
        if !options.no_header && unmarked.eq(names.iter().map(String::as_str)) {
            continue;
        }
        if cells.len() != names.len() {
            let (cells, columns) = (cells.len(), names.len());
            return Err(
                format!("the row has {cells} cells, but the table has {columns} columns").into()
            );
        }
        let row =
            Json::Object(names.iter().cloned().zip(cells.into_iter().map(Json::Text)).collect());
        items.load(&row, source.record_line, sink).map_err(|stop| match stop {
            Stop::Usage(problem) if !options.no_header => {
                Stop::Usage(format!("{problem}; if those are data, {HEADER}"))
            }
            other => other,
        })?;
    }
}

/// `None` if cqlsh does not write such a row.
fn cells(mut row: &str, delimiter: char, is_doubled: bool) -> Result<Option<Vec<String>>, String> {
    let mut cells = Vec::new();
    while cells.len() < COLUMNS_MAX {
        let Some((cell, rest)) = first_cell(row, delimiter, is_doubled) else { return Ok(None) };
        cells.push(cell);
        match rest.strip_prefix(delimiter) {
            Some(rest) => row = rest,
            None => return Ok(rest.is_empty().then_some(cells)),
        }
    }
    Err(too_many_cells())
}

/// Also returns what follows the cell.
fn first_cell(row: &str, delimiter: char, is_doubled: bool) -> Option<(String, &str)> {
    let quoted = row.strip_prefix('"');
    let mut rest = quoted.unwrap_or(row).chars();
    let mut cell = String::new();
    while quoted.is_some() || !(rest.as_str().is_empty() || rest.as_str().starts_with(delimiter)) {
        match rest.next()? {
            '\\' => match rest.next()? {
                '"' => cell.push('"'),
                '\\' if is_doubled => cell.push('\\'),
                other if !is_doubled => cell.extend(['\\', other]),
                _ => return None,
            },
            '"' if quoted.is_some() => break,
            '"' => return None,
            other => cell.push(other),
        }
    }
    // Before 3.10, Python put quotes around each cell with a backslash. Later, only around those with a delimiter.
    if cell.contains('\\') && !cell.contains(delimiter) && quoted.is_some() == is_doubled {
        return None;
    }
    Some((unescaped(&cell)?, rest.as_str()))
}

/// Unlike in a dump, `\xHH` is a character, not a byte.
fn unescaped(mut cell: &str) -> Option<String> {
    let mut text = String::new();
    while let Some((before, escape)) = cell.split_once('\\') {
        let (character, length) = match escape.chars().next()? {
            '\\' => ('\\', 1),
            'n' => ('\n', 1),
            'r' => ('\r', 1),
            't' => ('\t', 1),
            'x' => (char::from(*hex::decode(escape.get(1..3)?).ok()?.first()?), 3),
            _ => return None,
        };
        text.push_str(before);
        text.push(character);
        cell = &escape[length..];
    }
    Some(text + cell)
}
