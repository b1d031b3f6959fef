//! Turns the rows of a table into records.

use super::layout::{Layout, TITLE_ROWS_MAX, Values, is_named, stated_delimiter};
use super::options::InputOptions;
use super::readings;
use super::rows::{Rows, width};
use super::sink::{Sink, Stop};
use super::source::{MARK, Source};
use crate::lines::{Record, read_row, unescape};
use bytes::Bytes;
use csv::StringRecord;
use std::io::BufRead;

pub(super) const REPEATED_HEADER: &str = "the header is repeated, and skipped";
const CQLSH: &str = "backslashes are loaded as data; for an export of cqlsh, use --format cqlsh; \
                     --literal confirms this reading";
const SHORT_ROW: &str = "the row has fewer cells than the header; the missing ones count as empty";
pub(super) const PADDED_KEY: &str = "the key begins or ends with white space, which is loaded, too";
pub(super) const MARKED_KEY: &str = "the key begins with a byte order mark, which is loaded, too";
const WIDE_TITLE: &str = "this row is skipped as a title, but is as wide as the header below it; \
                          if it is data, check --key-column, or use --no-header";
const SECOND_HEADER: &str = "this row names the key column, too, but is loaded as a record; if it \
                             is the header, delete the rows above it";
const TOTALS: &str = "this looks like a row of totals, but is loaded as a record";

pub(super) fn read(
    source: &mut Source,
    layout: &Layout,
    options: &InputOptions,
    sink: &mut dyn Sink,
) -> Result<(), Stop> {
    if options.escapes && matches!(layout.values, Values::Dump([.., Some(_), _])) {
        let text = "the column `escaped` says which rows have escapes; leave out --escapes";
        return Err(Stop::Usage(text.to_owned()));
    }
    sink.detected(&layout.describe())?;
    if layout.header.is_none() && stated_delimiter(&source.first_line()?).is_some() {
        source.skip_until(source.line_end)?;
    }
    let mut rows = Rows::new(source, layout.dialect);
    for _ in 0..layout.title_rows {
        if rows.next()?.is_some_and(|title| layout.names.len() <= width(&title)) {
            sink.warn(rows.record_line(), WIDE_TITLE)?;
        }
    }
    if let Some(header) = &layout.header {
        rows.next()?;
        readings::check((rows.source(), header), layout.dialect, options, sink)?;
    }
    // A header with both `key` and `value` is not a title.
    let is_doubtful = layout.header.is_some() && !matches!(layout.values, Values::Dump(_));
    let names_key = |cell: &str| is_named(cell, &layout.names[layout.key]);
    let is_dump = matches!(layout.values, Values::Dump([.., Some(_), _]));
    let guesses_escapes = !(options.literal || options.escapes || is_dump);
    let mut records = 0;
    while let Some(row) = rows.next()? {
        if layout.header.as_ref().is_some_and(|header| repeats(&row, header)) {
            sink.warn(rows.record_line(), REPEATED_HEADER)?;
            continue;
        }
        readings::check((rows.source(), &row), layout.dialect, options, sink)?;
        let row = if options.escapes { unescaped(&row)? } else { row };
        let record = record_of(&row, layout)?;
        let has = |pair: [u8; 2]| rows.source().record.windows(2).any(|it| it == pair);
        // With tabs, `readings` warns of the others. An old cqlsh puts them in quotes.
        let escapes: &[u8] = match (layout.dialect.delimiter, rows.source().record.contains(&b'"'))
        {
            (b'\t', _) => b"\"",
            (_, true) => b"\"\\nrtx",
            (_, false) => b"\\",
        };
        let may_be_cqlsh =
            guesses_escapes && escapes.iter().any(|&it| has([b'\\', it])) && !has(*b"\"\"");
        let is_totals = |name: &&str| record.key.eq_ignore_ascii_case(name.as_bytes());
        let may_be_header = row.get(layout.key).is_some_and(names_key)
            || (records < TITLE_ROWS_MAX && row.iter().any(names_key));
        let suspicions = [
            (is_doubtful && may_be_header, SECOND_HEADER),
            (record.key.starts_with(MARK.as_bytes()), MARKED_KEY),
            (may_be_cqlsh, CQLSH),
            (row.len() < layout.names.len(), SHORT_ROW),
            (record.key.trim_ascii().len() < record.key.len(), PADDED_KEY),
            (["total", "totals", "grand total"].iter().any(is_totals), TOTALS),
        ];
        for (_, warning) in suspicions.into_iter().filter(|(applies, _)| *applies) {
            sink.warn(rows.record_line(), warning)?;
        }
        sink.record(rows.record_line(), record)?;
        records += 1;
    }
    Ok(())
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
        Values::WholeRow => Ok(Record::new(bytes(layout.key), json_of(row, layout).into())),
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
