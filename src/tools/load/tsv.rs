//! Reads key TAB value, and refuses lines that look like something else, unless an option says what they are.

use super::layout::is_named;
use super::options::{Allow, InputOptions, LoadFormat};
use super::readings::BACKSLASH;
use super::sink::{Sink, Stop, refuse};
use super::source::{MARK, Source};
use super::table::{PADDED_KEY, is_padded};
use super::totals::Totals;
use crate::lines::{LineFormat, Record};
use bytes::Bytes;
use serde::de::IgnoredAny;
use std::io::BufRead;

const HEADER: &str =
    "this looks like a header; --header skips it, and --no-header loads it as a record";
const TITLE: &str = "this may be a title; for a table below a title, use --format csv; --no-header \
                     loads it as a key with an empty value";
const KEY_NOT_FIRST: &str =
    "the column `key` is not the first; --format csv takes the keys from it";
const SECOND_TAB: &str = "the line has more than two columns; choose among them with --format csv, \
                          --key-column and --value-column; --literal loads all after the first TAB as the value";
const QUOTED: &str = "a cell begins with a quote; if a spreadsheet has added it, use --format csv \
                      --quotes yes; --literal and --escapes load it as data";
const JSON_LINE: &str = "the line is JSON, but has a TAB; choose --format jsonl or --format tsv";
const NOT_UTF8: &str = "the line is not UTF-8; if it is text, save it as UTF-8";
const INNER_CR: &str = "the line contains a CR; are the line ends mixed?";
/// Cells that suggest a header.
const NAMES: [&str; 4] = ["key", "value", "id", "name"];

/// The number of lines with numbers that make words above them look like a header.
const NUMBERS_MIN: u64 = 2;

/// A first line that has words in both columns. It is a header if one of the columns has only numbers below it.
struct FirstWords {
    line: u64,
    /// For the keys and the values; `None` if one of them had text.
    numbers: [Option<u64>; 2],
}

impl FirstWords {
    fn of(line: u64, cells: [&str; 2]) -> Option<Self> {
        let has_words = cells.iter().all(|cell| is_text(cell));
        has_words.then_some(Self { line, numbers: [Some(0); 2] })
    }

    fn add(&mut self, cells: [&str; 2]) {
        for (numbers, cell) in self.numbers.iter_mut().zip(cells) {
            // Also dates, and amounts such as `$1,50`.
            let is_number = cell.contains(|character: char| character.is_ascii_digit());
            *numbers = numbers.filter(|_| !is_text(cell)).map(|count| count + u64::from(is_number));
        }
    }

    fn check(&self) -> Result<(), Stop> {
        let is_header = self.numbers.iter().flatten().any(|&count| NUMBERS_MIN <= count);
        refuse([(is_header, HEADER)]).map_err(|stop| stop.at(self.line))
    }
}

fn is_text(cell: &str) -> bool {
    cell.contains(char::is_alphabetic) && cell.parse::<f64>().is_err()
}

pub(super) fn read(
    source: &mut Source,
    options: &InputOptions,
    sink: &mut dyn Sink,
) -> Result<(), Stop> {
    sink.detected(if options.header { "key TAB value with a header" } else { "key TAB value" })?;
    let mut buffer = Vec::new();
    let mut header = None;
    let mut is_first = true;
    let mut first_words = None;
    let mut totals = Totals::default();
    while let Some(line) = next_line(source, &mut buffer)? {
        let text = String::from_utf8_lossy(line);
        let (key, value) = text.split_once('\t').unwrap_or_default();
        if std::mem::take(&mut is_first) {
            check_first(line, options)?;
            header = options.header.then(|| line.to_vec());
            first_words = FirstWords::of(source.record_line, [key, value])
                .filter(|_| !(options.header || options.no_header || options.escapes));
        } else if let Some(first_words) = &mut first_words {
            first_words.add([key, value]);
        }
        // Also that of a further file.
        if header
            .as_deref()
            .is_some_and(|header| header == line.strip_prefix(MARK.as_bytes()).unwrap_or(line))
        {
            continue;
        }
        totals.release(sink)?;
        let record = record_of(line, options)?;
        // Escapes come from dumps, which have no totals.
        if !options.escapes && totals.fits(key, std::iter::once(value)) {
            totals.hold(source.record_line, record);
        } else {
            sink.record(source.record_line, record)?;
        }
    }
    first_words.as_ref().map_or(Ok(()), FirstWords::check)?;
    totals.finish(options, sink)
}

fn check_first(line: &[u8], options: &InputOptions) -> Result<(), Stop> {
    let text = String::from_utf8_lossy(line);
    let Some((key, value)) = text.split_once('\t') else { return Ok(()) };
    if options.header {
        return refuse([(value.split('\t').any(|cell| is_named(cell, "key")), KEY_NOT_FIRST)]);
    }
    let is_name = |cell| NAMES.iter().any(|name| is_named(cell, name));
    let is_words = key.chars().all(|letter| letter.is_alphabetic() || " _".contains(letter));
    let is_json = options.format == LoadFormat::Auto
        && line.starts_with(b"{")
        && serde_json::from_slice::<IgnoredAny>(line).is_ok();
    refuse([
        (is_json, JSON_LINE),
        (!options.no_header && (is_name(key) || is_words && is_name(value)), HEADER),
        (!options.no_header && value.is_empty(), TITLE),
    ])
}

fn record_of(line: &[u8], options: &InputOptions) -> Result<Record, Stop> {
    let (key, value) = LineFormat::split_at_tab(line)?;
    if line.contains(&b'\r') {
        options.doubt(Allow::Binary, INNER_CR)?;
    }
    if str::from_utf8(line).is_err() {
        options.doubt(Allow::Binary, NOT_UTF8)?;
    }
    let has_dialect = options.literal || options.escapes;
    refuse([
        (!options.literal && value.contains(&b'\t'), SECOND_TAB),
        (!has_dialect && (key.starts_with(b"\"") || value.starts_with(b"\"")), QUOTED),
        (!has_dialect && line.contains(&b'\\'), BACKSLASH),
    ])?;
    // A dump escapes a mark, but no spaces.
    if is_padded(key) && (!options.escapes || key.starts_with(MARK.as_bytes())) {
        options.doubt(Allow::Padding, PADDED_KEY)?;
    }
    if !options.escapes {
        return Ok(Record::new(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
    }
    let record = LineFormat::Tsv.read(line);
    Ok(record.map_err(|problem| format!("{problem}; --literal loads backslashes as they are"))?)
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
            return Err("the file has both CR and LF as line ends".into());
        }
        // Spaces before a TAB are a key.
        let has_key = line.iter().position(|&byte| byte == b'\t').is_some_and(|tab| tab > 0);
        if has_key || !line.trim_ascii().is_empty() {
            return Ok(Some(line));
        }
    }
}
