//! The options that say how the input of a load is read.

use super::layout::DELIMITERS;
use super::sink::Stop;
use clap::ValueEnum;
use clap::builder::NonEmptyStringValueParser;
use std::time::Duration;

/// The values of `--format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LoadFormat {
    Auto,
    #[value(alias = "json")]
    Jsonl,
    Tsv,
    Csv,
    Dynamodb,
    Cqlsh,
    #[value(alias = "mongoexport")]
    Mongodb,
    Consul,
    Couchdb,
}

/// The values of `--quotes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Quotes {
    Yes,
    No,
}

/// The values of `--allow`: the doubts and losses at which a load stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Allow {
    /// Of several records with one key, the last is kept
    RepeatedKeys,
    /// The cells that a row lacks count as empty
    ShortRows,
    /// A row that looks like a header or like totals is loaded as a record
    OddRows,
    /// Keys keep their padding, and cells lose theirs if the header is padded
    Padding,
    /// Lines of TSV are loaded as bytes
    Binary,
    /// A part of an export is loaded
    Incomplete,
    /// A value whose expiry is unknown does not expire
    LostExpiries,
    /// Attachments of CouchDB are loaded without their content
    LostAttachments,
    /// Design documents of CouchDB are left out
    LostDesigns,
    /// Flags of Consul are left out
    LostFlags,
}

#[derive(Clone, Debug, clap::Args)]
pub struct InputOptions {
    /// auto decides by the file's name and content; jsonl also reads arrays, and etcdctl's JSON
    #[arg(long, value_enum, ignore_case = true, default_value = "auto")]
    pub format: LoadFormat,
    /// Go on despite these doubts and losses; the error of each names its value
    #[arg(
        long,
        value_enum,
        value_name = "KIND",
        value_delimiter = ',',
        hide_possible_values = true
    )]
    pub allow: Vec<Allow>,
    /// Skip so many lines at the start, such as details above the header
    #[arg(long, value_name = "N", help_heading = "Tables")]
    pub skip_lines: Option<u64>,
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
    /// where that is doubtful]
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
    /// The field with the key; repeat it for a key of several fields. The value is the whole item
    #[arg(long, value_name = "NAME", help_heading = "Exports")]
    pub key_field: Vec<String>,
    /// What stands between the fields of a key [default: /]
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new(), help_heading = "Exports")]
    pub key_separator: Option<String>,
    /// The field with the time at which an item expires
    #[arg(long, value_name = "NAME", help_heading = "Exports")]
    pub expires_field: Option<String>,
    /// Items expire so long after --expires-field, or else after they are loaded
    #[arg(long, value_name = "DURATION", value_parser = tombolo_text::parse_duration, help_heading = "Exports")]
    pub expires_after: Option<Duration>,
    /// The field with the seconds that an item has left; 0 means no expiry
    #[arg(long, value_name = "NAME", conflicts_with_all = ["expires_field", "expires_after"], help_heading = "Exports")]
    pub ttl_field: Option<String>,
}

impl InputOptions {
    pub(super) fn allows(&self, kind: Allow) -> bool {
        self.allow.contains(&kind)
    }

    /// Stops at the current record, unless the user has allowed its problem.
    pub(super) fn doubt(&self, kind: Allow, problem: &str) -> Result<(), Stop> {
        let Some(value) = kind.to_possible_value().filter(|_| !self.allows(kind)) else {
            return Ok(());
        };
        let effect = value.get_help().map(ToString::to_string).unwrap_or_default();
        let (first, rest) = effect.split_at(effect.len().min(1));
        let stop = if problem.ends_with('?') { " With" } else { "; with" };
        let name = value.get_name();
        Err(format!("{problem}{stop} --allow {name}, {}{rest}", first.to_lowercase()).into())
    }

    /// Whether an option is given that only whole items have.
    pub(super) const fn require_items(&self) -> bool {
        !self.key_field.is_empty()
            || self.key_separator.is_some()
            || self.expires_field.is_some()
            || self.expires_after.is_some()
            || self.ttl_field.is_some()
    }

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
