//! Where the readers of the formats put what they find.

use crate::lines::{Record, name_key};
use std::io;

/// Why reading ends early.
#[derive(Debug)]
pub(super) enum Stop {
    /// The current record is malformed, or cannot be read.
    Record(String),
    /// The input as a whole cannot be read.
    Input(String),
    /// The input does not fit the options.
    Usage(String),
    /// Nobody waits for more records.
    Closed,
}

impl Stop {
    /// Names the key of a malformed record, if `key` finds it.
    pub(super) fn with_key(self, key: impl FnOnce() -> Option<Vec<u8>>) -> Self {
        let Self::Record(problem) = self else { return self };
        Self::Record(match key().filter(|key| !key.is_empty()) {
            Some(key) => format!("{}: {problem}", name_key(&key)),
            None => problem,
        })
    }
}

impl From<String> for Stop {
    fn from(problem: String) -> Self {
        Self::Record(problem)
    }
}

impl From<io::Error> for Stop {
    fn from(error: io::Error) -> Self {
        Self::Record(error.to_string())
    }
}

pub(super) trait Sink {
    /// Reports the format, before the first record.
    fn detected(&mut self, format: &str) -> Result<(), Stop>;

    /// Takes the record that begins in this line.
    fn record(&mut self, line: u64, record: Record) -> Result<(), Stop>;

    /// Reports that a line may not mean what it is read as.
    fn warn(&mut self, line: u64, text: &'static str) -> Result<(), Stop>;
}
