//! The options that say how the input of a load is read.

use super::layout::DELIMITERS;

/// The values of `--format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum LoadFormat {
    Auto,
    #[value(alias = "json")]
    Jsonl,
    Tsv,
    Csv,
}

/// The values of `--quotes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Quotes {
    Yes,
    No,
}

#[derive(Clone, Debug, clap::Args)]
pub struct InputOptions {
    /// auto decides by the file's name and content; jsonl also reads arrays, and etcdctl's JSON
    #[arg(long, value_enum, ignore_case = true, default_value = "auto")]
    pub format: LoadFormat,
    /// TSV: skip the first line
    #[arg(long, help_heading = "Tables")]
    pub header: bool,
    /// The first row is data; the columns are called 1, 2, ...
    #[arg(long, conflicts_with = "header", help_heading = "Tables")]
    pub no_header: bool,
    /// Backslashes are data, not escapes
    #[arg(long, help_heading = "Tables")]
    pub literal: bool,
    /// Backslashes begin the escapes \t \n \r \\ \0 \xHH, as in a TSV dump
    #[arg(long, conflicts_with = "literal", help_heading = "Tables")]
    pub escapes: bool,
    /// CSV: whether a quote at the start of a cell encloses it, or is data [default: yes, but stop
    /// or warn where that is doubtful]
    #[arg(long, value_enum, ignore_case = true, help_heading = "Tables")]
    pub quotes: Option<Quotes>,
    /// CSV: the column with the keys [default: key]
    #[arg(long, value_name = "NAME", help_heading = "Tables")]
    pub key_column: Option<String>,
    /// CSV: the column with the values [default: value if there is one, else the whole row]
    #[arg(long, value_name = "NAME", help_heading = "Tables")]
    pub value_column: Option<String>,
    /// CSV: the value is the whole row, as a JSON object
    #[arg(long, conflicts_with = "value_column", help_heading = "Tables")]
    pub whole_row: bool,
    /// CSV: comma, semicolon, tab, or another character [default: detected]
    #[arg(long, value_name = "CHARACTER", value_parser = parse_delimiter, help_heading = "Tables")]
    pub delimiter: Option<u8>,
}

impl InputOptions {
    /// Whether an option is given that only CSV has.
    pub(super) const fn require_csv(&self) -> bool {
        self.key_column.is_some()
            || self.value_column.is_some()
            || self.whole_row
            || self.quotes.is_some()
            || self.delimiter.is_some()
    }
}

fn parse_delimiter(text: &str) -> Result<u8, &'static str> {
    let named = DELIMITERS.iter().find(|(_, name)| name.eq_ignore_ascii_case(text));
    match (named, text.as_bytes()) {
        (Some((delimiter, _)), _) => Ok(*delimiter),
        (None, b"\\t") => Ok(b'\t'),
        (None, [byte]) if !matches!(byte, b'"' | b'\r' | b'\n') => Ok(*byte),
        (None, _) => Err("expected comma, semicolon, tab, or one ASCII character"),
    }
}
