//! Splits CSV into rows.
//!
//! The `csv` crate accepts any quoting, so one stray quote would merge all following rows into a
//! cell. [`CheckedRows`] refuses that before the crate sees it.

use super::sink::Stop;
use super::source::Source;
use crate::lines::{RECORD_BYTES_MAX, record_too_long};
use csv::StringRecord;
use std::io::{self, BufRead, Read};

/// Maximum number of cells in a row, as in spreadsheets.
pub(super) const COLUMNS_MAX: usize = 16_384;

pub(super) fn too_many_cells() -> String {
    format!("the row exceeds the limit of {COLUMNS_MAX} cells")
}

/// Applies the limit of a record to a row that becomes JSON, where a control character takes six bytes.
pub(super) fn check_size_as_json(row: &str) -> io::Result<()> {
    let is_too_long = RECORD_BYTES_MAX < 6 * row.len()
        && RECORD_BYTES_MAX < row.len() + 5 * row.bytes().filter(u8::is_ascii_control).count();
    if is_too_long { Err(record_too_long()) } else { Ok(()) }
}

/// How the cells of a table are separated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Dialect {
    pub(super) delimiter: u8,
    /// Whether spaces follow each delimiter.
    pub(super) is_padded: bool,
    /// Whether a quote at the start of a cell encloses it.
    pub(super) has_quotes: bool,
}

pub(super) struct Rows<'a> {
    reader: csv::Reader<CheckedRows<'a>>,
}

impl<'a> Rows<'a> {
    pub(super) fn new(source: &'a mut Source, dialect: Dialect) -> Self {
        let mut builder = csv::ReaderBuilder::new();
        builder.delimiter(dialect.delimiter).quoting(dialect.has_quotes);
        let syntax = Syntax { dialect, state: State::RowStart, cells: 0 };
        let reader =
            builder.has_headers(false).flexible(true).from_reader(CheckedRows { source, syntax });
        Self { reader }
    }

    /// The next row that is not blank.
    pub(super) fn next(&mut self) -> Result<Option<StringRecord>, Stop> {
        let mut row = StringRecord::new();
        loop {
            match self.reader.read_record(&mut row) {
                Ok(true) if width(&row) == 0 => {}
                Ok(has_row) => return Ok(has_row.then_some(row)),
                Err(error) if error.is_io_error() => return Err(error.to_string().into()),
                Err(_) => {
                    let problem = "the row is not UTF-8; save the file as \"CSV UTF-8\", or convert \
                                   it, as with `iconv -f windows-1252 -t utf-8`";
                    return Err(problem.to_owned().into());
                }
            }
        }
    }

    /// Its current record is the last row, as the file has it.
    pub(super) fn source(&self) -> &Source {
        self.reader.get_ref().source
    }
}

/// The number of cells up to the last one that is not blank.
pub(super) fn width(row: &StringRecord) -> usize {
    row.len() - row.iter().rev().take_while(|cell| cell.as_bytes().trim_ascii().is_empty()).count()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    RowStart,
    CellStart,
    Unquoted,
    Quoted,
    /// After a quote that ends a cell, unless another one follows.
    Closed,
    /// In the spaces after a quoted cell.
    Trailing,
}

/// Passes on valid CSV, with LF after each row. A read never goes beyond a row, so that the line
/// and the limit of the source are those of the row that is parsed.
struct CheckedRows<'a> {
    source: &'a mut Source,
    syntax: Syntax,
}

struct Syntax {
    dialect: Dialect,
    state: State,
    /// The number of cells of the row that have ended.
    cells: usize,
}

impl Syntax {
    /// Returns the byte to pass on, if any.
    fn step(&mut self, byte: u8) -> Result<Option<u8>, &'static str> {
        let (state, passed) = match (self.state, byte) {
            (_, b'"') if !self.dialect.has_quotes => (State::Unquoted, Some(byte)),
            (State::Quoted, b'"') => (State::Closed, Some(byte)),
            (State::Quoted, _) | (State::RowStart | State::CellStart | State::Closed, b'"') => {
                (State::Quoted, Some(byte))
            }
            (State::RowStart, b'\r' | b'\n') => (State::RowStart, None),
            (_, b'\r' | b'\n') => (State::RowStart, Some(b'\n')),
            _ if byte == self.dialect.delimiter => {
                self.cells += 1;
                (State::CellStart, Some(byte))
            }
            (State::CellStart, b' ') if self.dialect.is_padded => (State::CellStart, None),
            (State::Closed | State::Trailing, b' ') => (State::Trailing, None),
            (State::Closed | State::Trailing, _) => {
                return Err("text follows a closing quote; a quote inside quotes is written \"\"");
            }
            (State::RowStart | State::CellStart | State::Unquoted, _) => {
                (State::Unquoted, Some(byte))
            }
        };
        self.state = state;
        Ok(passed)
    }
}

impl CheckedRows<'_> {
    fn bad_quote(&self, problem: &str) -> io::Error {
        let cqlsh = "for an export of cqlsh, which writes \\\", use --format cqlsh; ";
        let cqlsh = if self.source.record.windows(2).any(|it| it == b"\\\"") { cqlsh } else { "" };
        io::Error::other(format!(
            "{problem}; {cqlsh}if quotes are data in this file, use --quotes no"
        ))
    }
}

impl Read for CheckedRows<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut count = 0;
        while count == 0 && !buffer.is_empty() {
            if self.syntax.state == State::RowStart {
                self.source.begin_record();
                self.syntax.cells = 0;
            }
            let ahead = self.source.fill_buf()?;
            if ahead.is_empty() {
                let is_open = self.syntax.state == State::Quoted;
                return if is_open { Err(self.bad_quote("a quote is not closed")) } else { Ok(0) };
            }
            let mut consumed = 0;
            let mut step = Ok(None);
            for &byte in ahead.iter().take(buffer.len()) {
                consumed += 1;
                step = self.syntax.step(byte);
                if let Ok(Some(passed)) = step {
                    buffer[count] = passed;
                    count += 1;
                }
                if step.is_err() || self.syntax.state == State::RowStart {
                    break;
                }
            }
            self.source.consume(consumed);
            step.map_err(|problem| self.bad_quote(problem))?;
            if COLUMNS_MAX <= self.syntax.cells {
                return Err(io::Error::other(too_many_cells()));
            }
        }
        Ok(count)
    }
}
