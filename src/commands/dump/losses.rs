//! What a dump cannot hold. It stops if an option would help, and otherwise goes on and ends with an error.

use super::Dump;
use crate::exit::Failure;
use crate::stored::{Remark, StoredRecord};
use bytes::Bytes;
use std::io::Write;
use tombolo_core::element::Kind;
use tombolo_load::lines::{LineFormat, Record};
use tombolo_text::{Warning, printable};

pub(super) struct Losses {
    format: LineFormat,
    keeps_siblings: bool,
    keeps_expiries: bool,
    /// The key, field and type of the last element that was kept.
    last: Option<(Bytes, Vec<String>, Kind)>,
    /// The same, for the last one that was left out.
    last_left_out: Option<(Bytes, Vec<String>, Kind)>,
    /// Whether a value is missing or changed.
    pub(super) is_inexact: bool,
}

impl Losses {
    pub(super) const fn new(format: LineFormat, args: &Dump) -> Self {
        Self {
            format,
            keeps_siblings: !args.newest,
            keeps_expiries: !args.no_expiries,
            last: None,
            last_left_out: None,
            is_inexact: false,
        }
    }

    /// Returns what is written of a record.
    pub(super) fn filter(
        &mut self,
        StoredRecord { mut record, remark }: StoredRecord,
        err: &mut dyn Write,
    ) -> Result<Option<Record>, Failure> {
        if !self.keeps_siblings {
            record.siblings.clear();
        }
        if !self.keeps_expiries {
            record.expiry = None;
            record.siblings.iter_mut().for_each(|(_, expires_at)| *expires_at = None);
        }
        if self.format == LineFormat::Tsv {
            check_tsv(&record)?;
        }
        let Some(kind) = record.kind else { return Ok(Some(record)) };
        // One region cannot write a field with several types, so `load` would fail. The fields
        // below a field come before its values.
        let element = Some((record.key.clone(), record.field.clone(), kind));
        let is_second_type = self.last.as_ref().is_some_and(|(key, field, _)| {
            *key == record.key && field.starts_with(&record.field) && self.last != element
        });
        if is_second_type {
            if self.last_left_out != element {
                let (place, kind) = (place_of(&record), kind.name());
                let text = format!("{place} has several types; the {kind} is left out");
                writeln!(err, "{}", Warning::Failing.of(text))?;
                self.last_left_out = element;
                self.is_inexact = true;
            }
            return Ok(None);
        }
        self.last = element;
        if let Some(remark) = remark {
            let problem = match remark {
                Remark::Saturated => "has a sum beyond 64 bits; wrote the nearest",
                Remark::UnknownType => {
                    "may be a maximum or minimum, which the server is too old to tell; wrote a register"
                }
            };
            writeln!(err, "{}", Warning::Failing.of(format!("{} {problem}", place_of(&record))))?;
            self.is_inexact = true;
        }
        Ok(Some(record))
    }
}

fn check_tsv(record: &Record) -> Result<(), Failure> {
    let (what, otherwise) = if record.kind.is_some() {
        ("typed values", "")
    } else if !record.siblings.is_empty() {
        ("concurrent values", ", or write only the newest with --newest")
    } else if record.expiry.is_some() {
        ("an expiry time", ", or leave it out with --no-expiries")
    } else {
        return Ok(());
    };
    let place = place_of(record);
    Err(Failure::Usage(format!(
        "{place} has {what}, which tsv cannot represent; use jsonl or csv{otherwise}"
    )))
}

fn place_of(Record { key, field, .. }: &Record) -> String {
    match field.is_empty() {
        true => format!("key \"{}\"", key.escape_ascii()),
        false => format!("field {} of key \"{}\"", printable(&field.join("/")), key.escape_ascii()),
    }
}
