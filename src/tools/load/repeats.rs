//! Notices a record that would replace another value of the same input.

use crate::lines::Record;
use std::collections::HashMap;
use std::hash::BuildHasher;

/// Has 16 bytes for each key, or field of a map.
#[derive(Default)]
pub(super) struct Repeats {
    /// By the hash of key and field. The hashes differ in each run, so a collision does not recur.
    first: HashMap<u64, FirstRecord>,
}

struct FirstRecord {
    content_hash: u32,
    line: u32,
}

impl Repeats {
    /// Returns the line of an earlier record that has the same key and field, but another content.
    pub(super) fn add(&mut self, line: u64, record: &Record) -> Option<u32> {
        let Record { key, field, value, expiry, siblings, kind: _ } = record;
        let place = self.first.hasher().hash_one((key, field));
        #[allow(clippy::cast_possible_truncation, reason = "a shorter hash")]
        let content_hash = self.first.hasher().hash_one((value, expiry, siblings)) as u32;
        let line = u32::try_from(line).unwrap_or(u32::MAX);
        let first = self.first.entry(place).or_insert(FirstRecord { content_hash, line });
        (first.content_hash != content_hash).then_some(first.line)
    }
}
