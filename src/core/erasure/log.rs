//! What an erasure removes from a change log. It needs release level 6; below it, the log is trimmed instead.
//!
//! An erased write first becomes a deletion of its key, which sinks and continuous backups still read. When they have
//! passed it, it loses its key, too. The other writes of the log stay.
//!
//! Invariant: no link sends an erased change, because one dot would then name two different writes.

use bytes::Bytes;

use super::{ErasureSet, written_at};
use crate::{
    change::Change,
    codec::variants,
    record::{Content, Delta, Record, Rule},
    vector::VersionVector,
};

/// What a change has lost of some of its writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Erased {
    Values,
    /// Their values, and their keys.
    Keys,
}

variants!(Erased { 0 = Values, 1 = Keys });

impl Change {
    /// Turns the writes with these sequence numbers into deletions.
    pub fn erase(&mut self, seqs: &[u64], erased: Erased) {
        for delta in self.deltas.iter_mut().filter(|delta| seqs.contains(&delta.sibling.dot.seq)) {
            delta.sibling.content = Content::Tombstone;
            if erased == Erased::Keys {
                delta.key = Bytes::new();
            }
        }
    }
}

impl Delta {
    /// Whether an erasure has removed its key from the change log.
    pub const fn is_erased(&self) -> bool {
        self.key.is_empty()
    }
}

impl ErasureSet {
    /// Whether a logged write has something to lose in this step. The shard had applied the `unheard` writes before it
    /// heard of these erasures. `read_record` reads the record of the write's key.
    ///
    /// In the last step, the write's time does not matter, because its region's clock may have been ahead.
    ///
    /// # Errors
    /// If `read_record` fails.
    pub fn erases_logged<E>(
        &self,
        step: Erased,
        unheard: &VersionVector,
        rule: Rule,
        delta: &Delta,
        read_record: impl FnOnce() -> Result<Option<Record>, E>,
    ) -> Result<bool, E> {
        let write = &delta.sibling;
        let until = if delta.is_erased() { None } else { self.of_record(rule, &delta.key) };
        let is_earlier = |until| written_at(write) <= until || unheard.covers(write.dot);
        let is_covered = match step {
            Erased::Values => write.content.has_value() && until.is_some_and(is_earlier),
            Erased::Keys => until.is_some() || self.has_expired(write),
        };
        if !is_covered {
            return Ok(false);
        }
        let record = read_record()?.unwrap_or_default();
        let is_held = record.siblings().iter().any(|held| held.dot == write.dot);
        Ok(!is_held || (step == Erased::Keys && record.is_dead()))
    }
}
