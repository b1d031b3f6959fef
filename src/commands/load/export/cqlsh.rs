//! The CSV of cqlsh's `COPY TO`, which has two layers of backslashes.
//!
//! cqlsh first escapes backslashes and control characters, so each row is one line. Python's CSV writer then puts a
//! backslash before each quote and, since Python 3.10, before each backslash.

use super::item::Items;
use super::tree::Json;
use crate::load::options::InputOptions;
use crate::load::sink::{Sink, Stop};
use crate::load::source::Source;
use std::io::BufRead;

const ONE_LAYER: &str = "cqlsh has run on Python before 3.10, which doubles backslashes only once; add --escapes, and load all rows again";
const TWO_LAYERS: &str =
    "this backslash is doubled twice; leave out --escapes, and load all rows again";
const HEADER: &str = "export the table WITH HEADER = true, or use --no-header";

pub(in crate::load) fn read(
    source: &mut Source,
    options: &InputOptions,
    sink: &mut dyn Sink,
) -> Result<(), Stop> {
    let items = Items::new(options)?;
    sink.detected(&format!("an export of cqlsh{}", items.describe()))?;
    let (mut names, mut line) = (Vec::<String>::new(), Vec::new());
    loop {
        source.begin_record();
        line.clear();
        if source.read_until(source.line_end, &mut line)? == 0 {
            return Ok(());
        }
        let text = str::from_utf8(&line).map_err(|_| "the row is not UTF-8".to_owned())?;
        let text = text.trim_end_matches(['\r', '\n']);
        if text.is_empty() {
            continue;
        }
        let cells = cells(text, options.delimiter.unwrap_or(b',').into(), !options.escapes)?;
        if names.is_empty() && options.no_header {
            names = (1..=cells.len()).map(|number| number.to_string()).collect();
        } else if names.is_empty() {
            names.clone_from(&cells);
        }
        // Also that of a further file.
        if cells == names && !options.no_header {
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

fn cells(row: &str, delimiter: char, is_doubled: bool) -> Result<Vec<String>, String> {
    let (mut cells, mut cell, mut is_quoted) = (Vec::new(), String::new(), false);
    let (mut rest, mut had_quotes) = (row.chars(), false);
    // Before 3.10, Python put quotes around each cell with a backslash. Later, only around those with a delimiter.
    let mut end = |cell: &str, had_quotes: bool| {
        let shows_layers = cell.contains('\\') && !cell.contains(delimiter);
        match (shows_layers && had_quotes == is_doubled, is_doubled) {
            (true, true) => Err(ONE_LAYER),
            (true, false) => Err(TWO_LAYERS),
            (false, true) => unescaped(cell).ok_or(ONE_LAYER).map(|it| cells.push(it)),
            (false, false) => {
                unescaped(cell).ok_or("cqlsh writes no such escape").map(|it| cells.push(it))
            }
        }
    };
    while let Some(character) = rest.next() {
        match character {
            '\\' => match rest.next() {
                Some('"') => cell.push('"'),
                Some('\\') if is_doubled => cell.push('\\'),
                Some(other) if !is_doubled => cell.extend(['\\', other]),
                _ => return Err(ONE_LAYER.to_owned()),
            },
            '"' => (is_quoted, had_quotes) = (!is_quoted, true),
            _ if character == delimiter && !is_quoted => {
                end(&std::mem::take(&mut cell), std::mem::take(&mut had_quotes))?;
            }
            _ => cell.push(character),
        }
    }
    if is_quoted {
        return Err("a quote is not closed".to_owned());
    }
    end(&cell, had_quotes)?;
    Ok(cells)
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
