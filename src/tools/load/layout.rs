//! Finds the delimiter, the header and the columns of a table in its first rows.
//!
//! The first row of the table is the first that has two filled cells; rows above it are titles, and cannot be
//! records. That row must name the key column, unless the user says that there is no header.

use super::options::{InputOptions, Quotes};
use super::rows::{Dialect, Rows, width};
use super::sink::Stop;
use super::source::{HEAD_BYTES, Source};
use crate::lines::COLUMNS;
use csv::StringRecord;
use std::io::Cursor;

/// The delimiters that are detected, with their names.
pub(super) const DELIMITERS: [(u8, &str); 3] =
    [(b',', "comma"), (b';', "semicolon"), (b'\t', "tab")];
/// Maximum number of rows above the header, without blank ones.
pub(super) const TITLE_ROWS_MAX: usize = 20;
/// Maximum number of characters of a row in a message.
const SHOWN_MAX: usize = 200;

pub(super) struct Layout {
    pub(super) dialect: Dialect,
    /// The number of rows above the header, without blank ones.
    pub(super) title_rows: usize,
    pub(super) header: Option<StringRecord>,
    pub(super) has_quoted_header: bool,
    /// The name of each column; its number if it has none.
    pub(super) names: Vec<String>,
    pub(super) key: usize,
    pub(super) values: Values,
}

/// What is made of a row.
pub(super) enum Values {
    Column(usize),
    /// A JSON object with all cells.
    WholeRow,
    /// The columns of a dump: the index of each of the [`COLUMNS`].
    Dump([Option<usize>; 8]),
}

/// The first rows of a table, in one dialect.
struct Sample {
    dialect: Dialect,
    rows: Vec<SampleRow>,
    /// What ended the rows.
    problem: Option<Stop>,
}

struct SampleRow {
    cells: StringRecord,
    line: u64,
    is_quoted: bool,
}

impl Sample {
    /// One for each delimiter that the table may have.
    fn all(source: &mut Source, options: &InputOptions) -> Result<Vec<Self>, Stop> {
        let delimiters = match options.delimiter.or(stated_delimiter(&source.first_line()?)) {
            Some(delimiter) => vec![delimiter],
            None => DELIMITERS.map(|(delimiter, _)| delimiter).into(),
        };
        let has_quotes = options.quotes != Some(Quotes::No);
        let sample =
            |delimiter| Self::new(source, Dialect { delimiter, is_padded: false, has_quotes });
        delimiters.into_iter().map(sample).collect()
    }

    fn new(source: &mut Source, dialect: Dialect) -> Result<Self, Stop> {
        let mut head = Source::new(Cursor::new(source.peek(|_| false)?.to_vec()));
        head.line = source.line;
        head.line_end = source.line_end;
        let mut reader = Rows::new(&mut head, dialect);
        let mut sample = Self { dialect, rows: Vec::new(), problem: None };
        while sample.rows.len() <= TITLE_ROWS_MAX && sample.problem.is_none() {
            let row = reader.next();
            let line = reader.source().record_line;
            let is_quoted = reader.source().record.starts_with(b"\"");
            match row {
                Ok(Some(cells)) => sample.rows.push(SampleRow { cells, line, is_quoted }),
                Ok(None) => break,
                Err(stop) => sample.problem = Some(stop.at(line)),
            }
        }
        Ok(sample)
    }

    /// The first row of the table, and the number of titles above it.
    fn first(&self) -> Option<(usize, &SampleRow)> {
        self.rows.iter().enumerate().find(|(_, row)| row.is_wide())
    }
}

impl SampleRow {
    fn is_wide(&self) -> bool {
        self.cells.iter().filter(|cell| !cell.trim().is_empty()).count() > 1
    }

    fn is_header(&self, key: &str) -> bool {
        self.is_wide() && self.cells.iter().any(|cell| is_named(cell, key))
    }
}

impl Layout {
    /// `None` if the table has no rows.
    pub(super) fn detect(
        source: &mut Source,
        options: &InputOptions,
    ) -> Result<Option<Self>, Stop> {
        let samples = Sample::all(source, options)?;
        let is_empty = |sample: &Sample| sample.rows.is_empty() && sample.problem.is_none();
        if samples.iter().any(is_empty) && source.ahead().len() < HEAD_BYTES {
            return Ok(None);
        }
        let key = options.key_column.as_deref().unwrap_or("key");
        let fitting = samples.iter().filter_map(|sample| {
            let (title_rows, first) = sample.first()?;
            (options.no_header || first.is_header(key)).then_some((sample, title_rows, first))
        });
        let Some((sample, title_rows, first)) = fitting.clone().min_by_key(|(.., row)| row.line)
        else {
            return Err(missing_header(samples, key));
        };
        if fitting.filter(|(.., row)| row.line == first.line).count() > 1 {
            return Err(ambiguous_delimiter());
        }
        if options.no_header {
            return Self::without_header(sample, options).map(Some);
        }
        let header = &first.cells;
        let is_padded = header.iter().take(width(header)).skip(1).all(|it| it.starts_with(' '));
        let name = |(index, cell): (usize, &str)| match cell.trim().trim_matches('"') {
            "" => (index + 1).to_string(),
            name => name.to_owned(),
        };
        let names: Vec<String> = header.iter().take(width(header)).enumerate().map(name).collect();
        let key = column(&names, key)?;
        Ok(Some(Self {
            dialect: Dialect { is_padded, ..sample.dialect },
            title_rows,
            header: Some(header.clone()),
            has_quoted_header: first.is_quoted,
            values: Values::choose(&names, key, options)?,
            names,
            key,
        }))
    }

    fn without_header(sample: &Sample, options: &InputOptions) -> Result<Self, Stop> {
        let count = sample.rows.iter().map(|row| width(&row.cells)).max().unwrap_or(2);
        let names: Vec<String> = (1..=count).map(|number| number.to_string()).collect();
        let key = column(&names, options.key_column.as_deref().unwrap_or("1"))?;
        let values = match &options.value_column {
            Some(name) => Values::Column(column(&names, name)?),
            None if options.whole_row => Values::WholeRow,
            None if count == 2 => Values::Column(1 - key),
            None => return Err(ambiguous_value(&names, "NUMBER")),
        };
        let dialect = sample.dialect;
        Ok(Self {
            dialect,
            title_rows: 0,
            header: None,
            has_quoted_header: false,
            names,
            key,
            values,
        })
    }

    /// Whether the table has the column `escaped`, which only `dump` writes.
    pub(super) const fn is_dump(&self) -> bool {
        matches!(self.values, Values::Dump([.., Some(_), _]))
    }

    /// What was detected, in words.
    pub(super) fn describe(&self) -> String {
        let delimiter = match DELIMITERS.iter().find(|(byte, _)| *byte == self.dialect.delimiter) {
            Some((_, name)) => format!("{name}s"),
            None => format!("`{}`", char::from(self.dialect.delimiter)),
        };
        let header = match (&self.header, self.title_rows) {
            (None, _) => "no header".to_owned(),
            (Some(_), 0) => "a header".to_owned(),
            (Some(_), 1) => "a header below 1 title".to_owned(),
            (Some(_), rows) => format!("a header below {rows} titles"),
        };
        let value = match &self.values {
            Values::Column(index) | Values::Dump([_, Some(index), ..]) => {
                format!("column `{}`", self.names[*index])
            }
            Values::WholeRow | Values::Dump(_) => "the whole row as JSON".to_owned(),
        };
        let key = &self.names[self.key];
        let others = match &self.values {
            Values::Dump([_, _, others @ ..]) if others.iter().any(Option::is_some) => {
                format!(
                    "; also read: {}",
                    show(others.iter().flatten().map(|&it| &*self.names[it]))
                )
            }
            Values::Dump(_) | Values::Column(_) | Values::WholeRow => String::new(),
        };
        let padding = if self.dialect.is_padded { ", each before spaces," } else { "" };
        format!(
            "CSV with {delimiter}{padding} and {header}; key: column `{key}`, value: {value}{others}"
        )
    }
}

impl Values {
    fn choose(names: &[String], key: usize, options: &InputOptions) -> Result<Self, Stop> {
        if let Some(name) = &options.value_column {
            return column(names, name).map(Self::Column);
        }
        let mut known = COLUMNS.map(|known| names.iter().position(|name| is_named(name, known)));
        known[0] = Some(key);
        if options.whole_row || known[1].is_none_or(|value| value == key) {
            let is_repeated = |(index, name): &(usize, &String)| names[..*index].contains(name);
            return match names.iter().enumerate().find(is_repeated) {
                Some((_, name)) => Err(repeated(name)),
                None => Ok(Self::WholeRow),
            };
        }
        // Whether a column without a name is empty shows only in the rows.
        let is_used = |(index, name): (usize, &String)| {
            known.contains(&Some(index)) || *name == (index + 1).to_string()
        };
        if !names.iter().enumerate().all(is_used) {
            return Err(ambiguous_value(names, "value"));
        }
        // The key column may be called `type`, for example.
        known[2..].iter_mut().for_each(|index| *index = index.filter(|index| *index != key));
        Ok(Self::Dump(known))
    }
}

/// The delimiter in a line such as `sep=;`, which Excel reads.
pub(super) fn stated_delimiter(line: &[u8]) -> Option<u8> {
    match line.strip_suffix(b"\r").unwrap_or(line) {
        [b's', b'e', b'p', b'=', delimiter] => Some(*delimiter),
        _ => None,
    }
}

/// Compares names without case, and without the spaces and marks between words.
pub(super) fn is_named(cell: &str, name: &str) -> bool {
    fn letters(text: &str) -> impl Iterator<Item = char> {
        let is_letter = |it: &char| !(it.is_whitespace() || matches!(it, '_' | '-' | '"'));
        text.chars().filter(is_letter).flat_map(char::to_lowercase)
    }
    letters(cell).eq(letters(name))
}

fn column(names: &[String], wanted: &str) -> Result<usize, Stop> {
    let is_exact = names.iter().any(|name| name == wanted);
    let matches = |name: &str| if is_exact { name == wanted } else { is_named(name, wanted) };
    let mut found = (0..names.len()).filter(|&index| matches(&names[index]));
    match (found.next(), found.next()) {
        (Some(index), None) => Ok(index),
        (Some(_), Some(_)) => Err(repeated(wanted)),
        (None, _) => {
            let names = show(names.iter().map(String::as_str));
            Err(Stop::Usage(format!("there is no column `{wanted}`; the columns are {names}")))
        }
    }
}

pub(super) fn show<'a>(cells: impl Iterator<Item = &'a str>) -> String {
    let all = cells.map(|cell| format!("`{cell}`")).collect::<Vec<_>>().join(", ");
    match all.char_indices().nth(SHOWN_MAX) {
        Some((end, _)) => format!("{}…", &all[..end]),
        None => all,
    }
}

fn repeated(name: &str) -> Stop {
    Stop::Usage(format!("several columns are called `{name}`; rename one"))
}

fn ambiguous_delimiter() -> Stop {
    Stop::Usage("the rows can be split in several ways; choose one with --delimiter".to_owned())
}

fn ambiguous_value(names: &[String], example: &str) -> Stop {
    let names = show(names.iter().map(String::as_str));
    Stop::Usage(format!(
        "the columns are {names}; choose the value with --value-column {example}, or --whole-row"
    ))
}

fn missing_header(samples: Vec<Sample>, key: &str) -> Stop {
    let lower = samples.iter().flat_map(|sample| &sample.rows).find(|row| row.is_header(key));
    let firsts = samples.iter().filter_map(|sample| Some((sample.dialect, sample.first()?.1)));
    let Some((dialect, first)) = firsts.min_by_key(|(_, row)| row.line) else {
        let text = "found no row with a comma, semicolon or tab between two cells; name the delimiter with --delimiter";
        let problem = samples.into_iter().find_map(|sample| sample.problem);
        return problem.unwrap_or_else(|| Stop::Usage(text.to_owned()));
    };
    let advice = match lower {
        Some(SampleRow { line, .. }) => {
            format!("if line {line} is the header, add --skip-lines {}; otherwise ", line - 1)
        }
        None if dialect.delimiter == b'\t' => {
            "for key TAB value, use --format tsv; otherwise ".to_owned()
        }
        None => String::new(),
    };
    Stop::Usage(format!(
        "no column is called `{key}`; in line {}, the table begins with {}; {advice}name the key \
         with --key-column, or use --no-header",
        first.line,
        show(first.cells.iter())
    ))
}
