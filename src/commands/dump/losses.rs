//! Leaves out what a dump cannot hold, and tells the user about it.

use crate::exit::Failure;
use crate::lines::{LineFormat, Record};
use crate::stored::{Remark, StoredRecord};
use bytes::Bytes;
use std::io::Write;
use tombolo_core::element::Kind;
use tombolo_text::printable;

pub(super) struct Losses {
    format: LineFormat,
    keeps_siblings: bool,
    /// The key, field and type of the last element that was kept.
    last: Option<(Bytes, Vec<String>, Kind)>,
    /// The same, for the last one that was left out.
    last_left_out: Option<(Bytes, Vec<String>, Kind)>,
    conflicts: u64,
    deadlines: u64,
    unknown_types: u64,
}

impl Losses {
    pub(super) const fn new(format: LineFormat, keeps_siblings: bool) -> Self {
        let (conflicts, deadlines, unknown_types) = (0, 0, 0);
        let (last, last_left_out) = (None, None);
        Self { format, keeps_siblings, last, last_left_out, conflicts, deadlines, unknown_types }
    }

    /// Returns what is written of a record.
    pub(super) fn filter(
        &mut self,
        StoredRecord { mut record, remark }: StoredRecord,
        err: &mut dyn Write,
    ) -> Result<Option<Record>, Failure> {
        if !self.keeps_siblings && !record.siblings.is_empty() {
            self.conflicts += 1;
            record.siblings.clear();
        }
        self.deadlines += u64::from(self.format == LineFormat::Tsv && record.expiry.is_some());
        let Some(kind) = record.kind else { return Ok(Some(record)) };
        if self.format == LineFormat::Tsv {
            let text =
                "the namespace holds typed values, which tsv cannot represent; use jsonl or csv";
            return Err(Failure::Usage(format!("{}: {text}", place_of(&record))));
        }
        // One region cannot write a field with several types, so `load` would fail. The fields
        // below a field come before its values.
        let element = Some((record.key.clone(), record.field.clone(), kind));
        let is_second_type = self.last.as_ref().is_some_and(|(key, field, _)| {
            *key == record.key && field.starts_with(&record.field) && self.last != element
        });
        if is_second_type {
            if self.last_left_out != element {
                let (place, kind) = (place_of(&record), kind.name());
                writeln!(err, "warning: {place} has several types; the {kind} is left out")?;
                self.last_left_out = element;
            }
            return Ok(None);
        }
        self.last = element;
        match remark {
            Some(Remark::Saturated) => {
                let place = place_of(&record);
                writeln!(err, "warning: {place} has a sum beyond 64 bits; wrote the nearest")?;
            }
            Some(Remark::UnknownType) => self.unknown_types += 1,
            None => {}
        }
        Ok(Some(record))
    }

    /// Whether a value is missing that no option can include.
    pub(super) const fn has_left_out(&self) -> bool {
        self.last_left_out.is_some()
    }

    pub(super) fn report(&self, err: &mut dyn Write) -> std::io::Result<()> {
        let losses = [
            (
                self.conflicts,
                ["key has", "keys have"],
                "concurrent values; only the newest of each was written (--siblings writes all)",
            ),
            (
                self.deadlines,
                ["value expires,", "values expire,"],
                "which tsv cannot represent; jsonl and csv can",
            ),
            (
                self.unknown_types,
                ["field was written as a register,", "fields were written as registers,"],
                "because the server is too old to tell registers from maxima and minima",
            ),
        ];
        let mut losses = losses.into_iter().filter(|(count, ..)| *count > 0);
        losses.try_for_each(|(count, [one, several], text)| {
            writeln!(err, "{count} {} {text}", if count == 1 { one } else { several })
        })
    }
}

fn place_of(Record { key, field, .. }: &Record) -> String {
    match field.is_empty() {
        true => format!("key \"{}\"", key.escape_ascii()),
        false => format!("field {} of key \"{}\"", printable(&field.join("/")), key.escape_ascii()),
    }
}
