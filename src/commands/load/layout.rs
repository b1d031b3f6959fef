//! Finds the delimiter, the header and the columns of a table in its first rows.
//!
//! The header is the first row that names the key column, so title rows may precede it. Nothing is
//! guessed without a header: the user has to say that there is none.

use super::options::{InputOptions, Quotes};
use super::rows::{Dialect, Rows, width};
use super::sink::Stop;
use super::source::Source;
use crate::lines::COLUMNS;
use csv::StringRecord;
use std::io::Cursor;

/// The delimiters that are detected, with their names.
pub(super) const DELIMITERS: [(u8, &str); 3] =
    [(b',', "comma"), (b';', "semicolon"), (b'\t', "tab")];
/// The number of rows that are examined.
const SAMPLE_ROWS: usize = 50;
/// Maximum number of rows above the header, without blank ones.
pub(super) const TITLE_ROWS_MAX: usize = 20;
/// Maximum number of characters of a row in a message.
const SHOWN_MAX: usize = 200;

pub(super) struct Layout {
    pub(super) dialect: Dialect,
    /// The number of rows above the header, without blank ones.
    pub(super) title_rows: usize,
    pub(super) header: Option<StringRecord>,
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
pub(super) struct Sample {
    dialect: Dialect,
    rows: Vec<StringRecord>,
    /// What ended the rows, with its line.
    problem: Option<(u64, String)>,
}

impl Sample {
    /// One for each delimiter that the table may have.
    pub(super) fn all(source: &mut Source, options: &InputOptions) -> Result<Vec<Self>, Stop> {
        let stated = stated_delimiter(&source.first_line()?);
        let head = source.peek(|_| false)?;
        let delimiters = match options.delimiter.or(stated) {
            Some(delimiter) => vec![delimiter],
            None => DELIMITERS.map(|(delimiter, _)| delimiter).into(),
        };
        let has_quotes = options.quotes != Some(Quotes::No);
        let sample =
            |delimiter| Self::new(head, Dialect { delimiter, is_padded: false, has_quotes });
        Ok(delimiters.into_iter().map(sample).collect())
    }

    fn new(head: &[u8], dialect: Dialect) -> Self {
        let mut source = Source::new(Cursor::new(head.to_vec()));
        let mut reader = Rows::new(&mut source, dialect);
        let (mut rows, mut problem) = (Vec::new(), None);
        while rows.len() < SAMPLE_ROWS {
            match reader.next() {
                Ok(Some(row)) => rows.push(row),
                Err(Stop::Record(text)) => {
                    problem = Some((reader.record_line(), text));
                    break;
                }
                Ok(None) | Err(_) => break,
            }
        }
        Self { dialect, rows, problem }
    }

    /// The index of the header. Details of an export, such as `ID,4711`, may name the key column,
    /// too, but are narrower than the table.
    pub(super) fn header(&self, options: &InputOptions) -> Option<usize> {
        let key = options.key_column.as_deref().unwrap_or("key");
        let names_key = |&index: &usize| {
            width(&self.rows[index]) > 1 && self.rows[index].iter().any(|cell| is_named(cell, key))
        };
        // `key` is a common word, so it takes more to skip the rows above it.
        let is_credible = |&index: &usize| {
            let row = &self.rows[index];
            let is_title = |above: &StringRecord| {
                width(above) < width(row) && !above.as_slice().contains('\t')
            };
            options.key_column.is_some()
                || row.iter().any(|cell| is_named(cell, "value"))
                || self.rows[..index].iter().all(is_title)
        };
        let mut candidates =
            (0..self.rows.len().min(TITLE_ROWS_MAX + 1)).filter(names_key).filter(is_credible);
        let first = candidates.clone().next();
        let is_wide =
            |&index: &usize| usual_width(&self.rows[index + 1..]) <= width(&self.rows[index]);
        // A row of data may have the same text.
        let is_narrow =
            |index: usize| self.rows[index].iter().filter(|it| !it.is_empty()).count() == 2;
        match first {
            Some(index)
                if is_narrow(index) && !self.rows[index].iter().any(|it| is_named(it, "value")) =>
            {
                candidates.find(is_wide).or(first)
            }
            first => first,
        }
    }

    /// How well the delimiter fits: the number of rows that it splits into the usual number of cells.
    fn score(&self) -> usize {
        let usual = median(self.rows.iter().map(StringRecord::len));
        self.rows.iter().filter(|row| usual > 1 && row.len() == usual).count()
    }
}

impl Layout {
    /// `None` if the table has no rows.
    pub(super) fn detect(samples: &[Sample], options: &InputOptions) -> Result<Option<Self>, Stop> {
        if samples.iter().any(|it| it.rows.is_empty() && it.problem.is_none()) {
            return Ok(None);
        }
        // Of equally good ones, the first.
        let Some(best) = samples.iter().rev().max_by_key(|it| it.score()) else { return Ok(None) };
        if options.no_header {
            return Self::without_header(samples, best, options).map(Some);
        }
        let found = samples.iter().filter_map(|sample| Some((sample, sample.header(options)?)));
        let Some((sample, title_rows)) = found.clone().min_by_key(|(_, index)| *index) else {
            return Err(missing_header(best, options));
        };
        if found.filter(|(_, index)| *index == title_rows).count() > 1 {
            return Err(ambiguous_delimiter());
        }
        let header = &sample.rows[title_rows];
        let is_padded = header.iter().take(width(header)).skip(1).all(|it| it.starts_with(' '));
        let name = |(index, cell): (usize, &str)| match cell.trim().trim_matches('"') {
            "" => (index + 1).to_string(),
            name => name.to_owned(),
        };
        let names: Vec<String> = header.iter().take(width(header)).enumerate().map(name).collect();
        let key = column(&names, options.key_column.as_deref().unwrap_or("key"))?;
        Ok(Some(Self {
            dialect: Dialect { is_padded, ..sample.dialect },
            title_rows,
            header: Some(header.clone()),
            values: Values::choose(&names, key, options)?,
            names,
            key,
        }))
    }

    fn without_header(all: &[Sample], best: &Sample, options: &InputOptions) -> Result<Self, Stop> {
        if best.score() == 0 {
            let text = "found no comma, semicolon or tab between columns; name it with --delimiter";
            return Err(unreadable(best).unwrap_or_else(|| Stop::Usage(text.to_owned())));
        }
        if all.iter().filter(|sample| sample.score() == best.score()).count() > 1 {
            return Err(ambiguous_delimiter());
        }
        let count = best.rows.iter().map(width).max().unwrap_or(0).max(2);
        let names: Vec<String> = (1..=count).map(|number| number.to_string()).collect();
        let key = column(&names, options.key_column.as_deref().unwrap_or("1"))?;
        let values = match &options.value_column {
            Some(name) => Values::Column(column(&names, name)?),
            None if options.whole_row => Values::WholeRow,
            None if count == 2 => Values::Column(1 - key),
            None => return Err(ambiguous_value(&names, "NUMBER")),
        };
        Ok(Self { dialect: best.dialect, title_rows: 0, header: None, names, key, values })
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
            (Some(_), 1) => "a header below 1 skipped row".to_owned(),
            (Some(_), rows) => format!("a header below {rows} skipped rows"),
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

fn usual_width(rows: &[StringRecord]) -> usize {
    median(rows.iter().map(width))
}

fn median(numbers: impl Iterator<Item = usize>) -> usize {
    let mut numbers: Vec<usize> = numbers.collect();
    numbers.sort_unstable();
    numbers.get(numbers.len() / 2).copied().unwrap_or(0)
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

/// The error that kept the first rows from being read.
fn unreadable(sample: &Sample) -> Option<Stop> {
    let (line, problem) = sample.problem.as_ref().filter(|_| sample.score() == 0)?;
    Some(Stop::Input(format!("line {line}: {problem}")))
}

fn missing_header(best: &Sample, options: &InputOptions) -> Stop {
    if let Some(stop) = unreadable(best) {
        return stop;
    }
    let key = options.key_column.as_deref().unwrap_or("key");
    let usual = usual_width(&best.rows);
    let row = best.rows.iter().find(|row| usual <= width(row));
    let cells = show(row.into_iter().flatten());
    Stop::Usage(match best.score() {
        0 => format!(
            "found no comma, semicolon or tab between columns in {cells}; name it with --delimiter"
        ),
        _ => format!(
            "this is CSV, but no column is called `{key}`; the table begins with {cells}; name the \
             key with --key-column, or use --no-header"
        ),
    })
}
