//! Notices the rows of a table that another dialect would read differently.
//!
//! CSV has quotes and no escapes. Tables with tabs have no such standard: spreadsheets write quotes,
//! databases write escapes, and scripts write neither.

use super::options::InputOptions;
use super::rows::Dialect;
use super::sink::{Sink, Stop};
use super::source::Source;
use csv::StringRecord;

const SWALLOWED: &str = "a cell begins with a quote that ends in a later row; use --quotes no if \
                         quotes are data, or --quotes yes if the cell has tabs and line breaks";
const JOINED: &str = "a quote joins lines that each look like a row; --quotes no loads them as \
                      rows, and --quotes yes confirms this reading";
const UNQUOTED: &str = "the quotes around a cell are removed; --quotes no keeps them, and --quotes \
                        yes confirms this reading";
const BACKSLASH: &str = "backslashes are loaded as data; --escapes reads \\t as a tab, and --literal \
                         confirms this reading";
const LONE_CR: &str = "a CR without LF ends this row; if it is data, its cell needs quotes";
const SPACES: &str = "several spaces follow a delimiter; they are removed as in the header, unless \
                      they are in quotes";

/// Examines the row that `source` has just passed on.
pub(super) fn check(
    (source, row): (&Source, &StringRecord),
    Dialect { delimiter, is_padded, .. }: Dialect,
    options: &InputOptions,
    sink: &mut dyn Sink,
) -> Result<(), Stop> {
    let (text, has_tabs) = (&source.record[..], delimiter == b'\t');
    let has = |part: &[u8]| text.windows(part.len()).any(|window| window == part);
    let is_delimiter = |byte: &u8| *byte == delimiter;
    let is_quoted = |cell: &[u8]| cell.trim_ascii_start().starts_with(b"\"");
    let guesses_quotes = options.quotes.is_none() && text.split(is_delimiter).any(is_quoted);
    let spans_rows =
        |cell: &str| cell.contains(['\n', '\r']) && cell.contains(char::from(delimiter));
    let may_be_rows = guesses_quotes && row.iter().any(spans_rows);
    if may_be_rows && has_tabs {
        return Err(SWALLOWED.to_owned().into());
    }
    let lines = text.split(|byte| matches!(byte, b'\n' | b'\r'));
    let whole_rows = lines.filter(|line| line.split(is_delimiter).count() == row.len());
    let is_escape = |pair: &[u8]| pair[0] == b'\\' && b"tnr\\0x".contains(&pair[1]);
    let guesses_escapes = has_tabs && !(options.literal || options.escapes);
    let lacks_lf =
        source.line_end == b'\n' && source.ahead().first().is_some_and(|it| !b"\r\n".contains(it));
    let doubts = [
        (may_be_rows && whole_rows.count() > 1, JOINED),
        (guesses_quotes && has_tabs, UNQUOTED),
        (guesses_escapes && text.windows(2).any(is_escape), BACKSLASH),
        (text.ends_with(b"\r") && lacks_lf, LONE_CR),
        (is_padded && has(&[delimiter, b' ', b' ']), SPACES),
    ];
    let mut doubts = doubts.into_iter().filter(|(applies, _)| *applies);
    doubts.try_for_each(|(_, warning)| sink.warn(source.record_line, warning))
}
