//! Reads the records of a dump, a table or another database's export, and turns them into writes.
//!
//! A [`Reader`] sends the writes as [`Message`]s. [`lines`] has the formats that `dump` writes.
//!
//! Invariants:
//! * Nothing is lost or changed without an option that allows it. A reader stops at the first problem.
//! * Memory is bounded, except for what `repeats` and `elements` remember of each key.
//!
//! Modules: `source` unpacks and decodes the input, `input` chooses its format; `json`, `export`, `tsv` and
//! `table` (with `rows`, `layout`, `readings` and `totals`) read the formats into a `sink`; `change` turns records
//! into writes; `repeats` compares records with each other, and `elements` with stored sets and maps.
//!
//! Not here: the command and its progress (`tombolo-commands`), and batches and retries (`tombolo-client`).

mod change;
mod elements;
mod export;
mod input;
mod json;
mod layout;
pub mod lines;
mod options;
mod readings;
mod repeats;
mod resume;
mod rows;
mod sink;
mod source;
mod table;
mod totals;
mod tsv;

pub use change::Change;
pub use elements::{Elements, Surplus};
pub use input::{Message, Pass, Position, Reader};
pub use options::InputOptions;
pub use resume::{Digest, SavedProgress};

/// Why an input or a resume file cannot be read.
#[derive(Debug)]
pub enum Error {
    /// The file does not fit the options.
    Usage(String),
    /// A record is malformed or doubtful. The problem may quote the whole record, without escapes.
    Record {
        place: String,
        problem: String,
    },
    Other(String),
}
