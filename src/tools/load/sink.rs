//! Where the readers of the formats put what they find.
//!
//! A reader cannot warn. If it doubts that a line means what it is read as, it stops.

use crate::lines::{Record, name_key};
use std::io;

/// Why reading ends early.
#[derive(Debug)]
pub(super) enum Stop {
    /// The current record is malformed or doubtful, or cannot be read.
    Record(String),
    /// The same, for what begins in this line.
    Line(u64, String),
    /// The input does not fit the options.
    Usage(String),
    /// Nobody waits for more records.
    Closed,
}

impl Stop {
    /// Names the key of the record.
    pub(super) fn with_key(self, key: &[u8]) -> Self {
        let Self::Record(problem) = self else { return self };
        Self::Record(format!("{}: {problem}", name_key(key)))
    }

    /// Blames an earlier line than that of the current record.
    pub(super) fn at(self, line: u64) -> Self {
        if let Self::Record(problem) = self { Self::Line(line, problem) } else { self }
    }
}

impl From<String> for Stop {
    fn from(problem: String) -> Self {
        Self::Record(problem)
    }
}

impl From<&str> for Stop {
    fn from(problem: &str) -> Self {
        Self::Record(problem.to_owned())
    }
}

impl From<io::Error> for Stop {
    fn from(error: io::Error) -> Self {
        Self::Record(error.to_string())
    }
}

/// Stops with the first of these problems that applies.
pub(super) fn refuse<const N: usize>(problems: [(bool, &str); N]) -> Result<(), Stop> {
    problems.into_iter().find(|(applies, _)| *applies).map_or(Ok(()), |(_, text)| Err(text.into()))
}

pub(super) trait Sink {
    /// Reports the format, before the first record.
    fn detected(&mut self, format: &str) -> Result<(), Stop>;

    /// Takes the record that begins in this line.
    fn record(&mut self, line: u64, record: Record) -> Result<(), Stop>;
}
