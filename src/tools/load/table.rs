//! Turns the rows of a table into records.

use super::layout::{Layout, TITLE_ROWS_MAX, Values, is_named, stated_delimiter};
use super::options::{Allow, InputOptions};
use super::readings;
use super::rows::{Rows, check_size_as_json, width};
use super::sink::{Sink, Stop};
use super::source::{MARK, Source};
use super::totals::Totals;
use crate::lines::{Record, read_row, unescape};
use bytes::Bytes;
use csv::StringRecord;
use std::io::BufRead;

const SHORT_ROW: &str = "the row has fewer cells than the header";
pub(super) const PADDED_KEY: &str =
    "the key begins or ends with white space, or has a byte order mark";
const SECOND_HEADER: &str =
    "this row looks like a header, too; if the rows above it are no data, use --skip-lines";
const LONG_HEADER: &str = "the header ends beyond the limit of 64 KiB";

pub(super) fn read(
    source: &mut Source,
    layout: &Layout,
    options: &InputOptions,
    sink: &mut dyn Sink,
) -> Result<(), Stop> {
    if options.escapes && layout.is_dump() {
        let text = "the column `escaped` says which rows have escapes; leave out --escapes";
        return Err(Stop::Usage(text.to_owned()));
    }
    sink.detected(&layout.describe())?;
    if layout.header.is_none() && stated_delimiter(&source.first_line()?).is_some() {
        source.skip_until(source.line_end)?;
    }
    let mut rows = Rows::new(source, layout.dialect);
    for _ in 0..layout.title_rows {
        rows.next()?;
    }
    if let Some(header) = &layout.header {
        let row = rows.next()?.filter(|row| repeats(row, header)).ok_or(LONG_HEADER)?;
        readings::check(rows.source(), &row, layout, options)?;
    }
    let mut records = 0;
    let mut totals = Totals::default();
    while let Some(row) = rows.next()? {
        if layout.header.as_ref().is_some_and(|header| repeats(&row, header)) {
            continue;
        }
        totals.release(sink)?;
        readings::check(rows.source(), &row, layout, options)?;
        let row = if options.escapes { unescaped(&row)? } else { row };
        if layout.header.is_some() && is_second_header(&row, layout, records) {
            options.doubt(Allow::OddRows, SECOND_HEADER)?;
        }
        let record = record_of(&row, layout)?;
        if row.len() < layout.names.len() {
            options.doubt(Allow::ShortRows, SHORT_ROW)?;
        }
        if !layout.is_dump() && is_padded(&record.key) {
            options.doubt(Allow::Padding, PADDED_KEY)?;
        }
        let label = row.iter().find(|cell| !cell.is_empty()).unwrap_or_default();
        let cells = row.iter().enumerate().filter(|&(index, _)| index != layout.key);
        if !layout.is_dump() && totals.fits(label, cells.map(|(_, cell)| cell)) {
            totals.hold(rows.source().record_line, record);
        } else {
            sink.record(rows.source().record_line, record)?;
        }
        records += 1;
    }
    totals.finish(options, sink)
}

pub(super) fn is_padded(key: &[u8]) -> bool {
    let key = String::from_utf8_lossy(key);
    key.trim().len() < key.len() || key.starts_with(MARK)
}

/// Whether the row, which follows so many `records`, may be the true header, or that of a further file.
fn is_second_header(row: &StringRecord, layout: &Layout, records: usize) -> bool {
    let names_key = |cell: &str| is_named(cell.trim_start_matches(MARK), &layout.names[layout.key]);
    // Details of an export, such as `ID,4711`, can pass for a header.
    let may_follow_details = records < TITLE_ROWS_MAX && layout.names.len() == 2;
    let names_column = |cell: &str| {
        cell.is_empty() || names_key(cell) || layout.names.iter().any(|name| is_named(cell, name))
    };
    match layout.values {
        // `key` and `value` are no such details.
        Values::Dump(_) => {
            !layout.is_dump() && row.iter().all(names_column) && row.iter().any(names_key)
        }
        _ if may_follow_details || row.iter().take(2).all(names_column) => {
            row.iter().any(names_key)
        }
        _ => row.get(layout.key).is_some_and(names_key),
    }
}

/// Whether the row is the header of a further file.
fn repeats(row: &StringRecord, header: &StringRecord) -> bool {
    // After a mark or a space, quotes were read as text.
    fn name(cell: &str) -> &str {
        cell.trim_start_matches(MARK).trim().trim_matches('"')
    }
    row.iter().map(name).eq(header.iter().map(name))
}

fn unescaped(row: &StringRecord) -> Result<StringRecord, String> {
    let cell = |cell: &str| {
        String::from_utf8(unescape(cell.as_bytes())?.into())
            .map_err(|_| "a cell is not UTF-8 after its escapes are replaced".to_owned())
    };
    row.iter().map(cell).collect()
}

fn record_of(row: &StringRecord, layout: &Layout) -> Result<Record, String> {
    let (cells, columns) = (width(row), layout.names.len());
    if columns < cells {
        return Err(format!(
            "the row has {cells} cells, but the table has {columns} columns; a cell that contains \
             the delimiter needs quotes"
        ));
    }
    if row.len() == 1 {
        return Err(format!("the row has 1 cell, but the table has {columns} columns"));
    }
    let cell = |index: usize| row.get(index).unwrap_or_default();
    let bytes = |index| Bytes::copy_from_slice(cell(index).as_bytes());
    if cell(layout.key).is_empty() {
        return Err(format!("the key, in column `{}`, is empty", layout.names[layout.key]));
    }
    match &layout.values {
        Values::Column(index) => Ok(Record::new(bytes(layout.key), bytes(*index))),
        Values::WholeRow => {
            check_size_as_json(row.as_slice()).map_err(|error| error.to_string())?;
            Ok(Record::new(bytes(layout.key), json_of(row, layout).into()))
        }
        Values::Dump(known) => {
            let advice = "--value-column value loads only that column, --whole-row all";
            let is_unknown = |&index: &usize| !known.contains(&Some(index));
            if let Some(index) = (0..cells).filter(is_unknown).find(|&it| !cell(it).is_empty()) {
                return Err(format!("column {} has data, but no name; {advice}", index + 1));
            }
            read_row(known.map(|index| index.map_or("", cell)))
                .map_err(|problem| format!("{problem}; {advice}"))
        }
    }
}

/// An object with the cells as strings, in the order of the columns, so that `007` stays as it is.
fn json_of(row: &StringRecord, layout: &Layout) -> String {
    let is_unnamed =
        |index: usize| layout.header.as_ref().is_some_and(|it| it[index].trim().is_empty());
    let string = |text: &str| serde_json::Value::from(text).to_string();
    let field = |(index, name): (usize, &String)| {
        let cell = row.get(index).unwrap_or_default();
        (!cell.is_empty() || !is_unnamed(index))
            .then(|| format!("{}:{}", string(name), string(cell)))
    };
    let fields: Vec<String> = layout.names.iter().enumerate().filter_map(field).collect();
    format!("{{{}}}", fields.join(","))
}
