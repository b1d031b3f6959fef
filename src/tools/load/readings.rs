//! Refuses the rows of a table that another dialect would read differently, unless an option chooses one.
//!
//! CSV has quotes and no escapes. Tables with tabs have no such standard: spreadsheets write quotes,
//! databases write escapes, and scripts write neither.

use super::layout::Layout;
use super::options::{Allow, InputOptions};
use super::rows::Dialect;
use super::sink::{Stop, refuse};
use super::source::Source;
use csv::StringRecord;

const JOINED: &str = "a quote joins lines that look like rows; --quotes no loads them as rows, and \
                      --quotes yes as one cell";
const QUOTES: &str = "a cell is in quotes; --quotes yes removes them, as a spreadsheet does, and \
                      --quotes no loads them as data";
pub(super) const BACKSLASH: &str = "a backslash may be data or begin an escape; --literal loads it \
                                    as data, and --escapes reads \\t as a tab, as a dump needs";
const CQLSH: &str = "the backslashes look like escapes; for an export of cqlsh, use --format cqlsh; \
                     --literal loads them as data";
const LONE_CR: &str =
    "a CR without LF ends this row, unlike the others; if it is data, put its cell in quotes";
const SPACES: &str = "several spaces follow a delimiter, and would be removed as in the header; \
                      quotes around the cell keep them";

/// Examines the row that `source` has just passed on.
pub(super) fn check(
    source: &Source,
    row: &StringRecord,
    layout: &Layout,
    options: &InputOptions,
) -> Result<(), Stop> {
    let Dialect { delimiter, is_padded, .. } = layout.dialect;
    let text = &source.record[..];
    if options.quotes.is_none() && text.contains(&b'"') {
        check_quotes(text, row, layout)?;
    }
    if !(options.literal || options.escapes || layout.is_dump()) && text.contains(&b'\\') {
        check_backslashes(text, delimiter)?;
    }
    if is_padded && has(text, &[delimiter, b' ', b' ']) {
        options.doubt(Allow::Padding, SPACES)?;
    }
    let lacks_lf = source.ahead().first().is_some_and(|next| !b"\r\n".contains(next));
    refuse([(source.line_end == b'\n' && text.ends_with(b"\r") && lacks_lf, LONE_CR)])
}

fn check_quotes(text: &[u8], row: &StringRecord, layout: &Layout) -> Result<(), Stop> {
    let delimiter = layout.dialect.delimiter;
    // A program that doubles quotes or encloses the names of columns also encloses cells.
    if layout.has_quoted_header || has(text, b"\"\"") {
        return Ok(());
    }
    let cells = |line: &[u8]| line.split(|&byte| byte == delimiter).count();
    let spans_rows =
        |cell: &str| cell.contains(['\n', '\r']) && cell.contains(char::from(delimiter));
    // In prose, a space follows a comma.
    let is_row = |line: &&[u8]| {
        cells(line) == row.len() && (layout.dialect.is_padded || !has(line, &[delimiter, b' ']))
    };
    // A spreadsheet that ends rows with CRLF has only LF within cells.
    let line_end = if text.ends_with(b"\r") { b'\r' } else { b'\n' };
    let rows = text.split(|&byte| byte == line_end).filter(is_row);
    let is_quoted = |cell: &[u8]| cell.trim_ascii_start().starts_with(b"\"");
    refuse([
        (row.iter().any(spans_rows) && 1 < rows.count(), JOINED),
        (delimiter == b'\t' && text.split(|&byte| byte == b'\t').any(is_quoted), QUOTES),
    ])
}

fn check_backslashes(text: &[u8], delimiter: u8) -> Result<(), Stop> {
    let mut rest = text.iter().copied();
    let escaped = std::iter::from_fn(|| rest.find(|&byte| byte == b'\\').and_then(|_| rest.next()));
    let escaped = std::collections::BTreeSet::from_iter(escaped);
    let has_any = |bytes: &[u8]| bytes.iter().any(|byte| escaped.contains(byte));
    // Unlike the paths of Windows, and JSON in a cell.
    let is_cqlsh = has_any(b"\\\"")
        && escaped.iter().all(|byte| b"\\\"nrtx".contains(byte))
        && !has(text, b"\"\"");
    refuse([(delimiter == b'\t' && has_any(b"tnr\\0x"), BACKSLASH), (is_cqlsh, CQLSH)])
}

fn has(text: &[u8], part: &[u8]) -> bool {
    text.windows(part.len()).any(|window| window == part)
}
