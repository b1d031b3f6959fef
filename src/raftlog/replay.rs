//! The state of one group while its records are replayed at open.
//!
//! An inconsistent record is reported as text; `scan` adds file and offset. After damage, any records may be
//! missing, so those that follow overrule what they contradict.

use std::{collections::VecDeque, ops::Range};

use crate::{
    doubt::Doubt,
    frame::{ANY_ENTRY, Frame, HEADER_BYTES, Kind, StateRecord},
    index::Slot,
    types::{EntryKind, LogId, Mark},
};

/// What the replay of all groups knows.
#[derive(Clone, Copy)]
pub(crate) struct Context {
    /// No whole batch has been read yet.
    pub(crate) at_start: bool,
    pub(crate) is_after_damage: bool,
    /// Upper bound of the number of entries in the files.
    pub(crate) max_entries: u64,
}

/// The replayed state of one group.
#[derive(Default)]
pub(crate) struct GroupReplay {
    pub(crate) state: StateRecord,
    /// The entries from `state.first` on. `None`: the entry is damaged or in an older segment, and no copy has
    /// been read yet.
    pub(crate) slots: VecDeque<Option<(LogId, Slot)>>,
    /// The entries up to this index are committed, so no lost record has replaced them.
    settled: Option<u64>,
    /// What damage may have taken, unless a later record has shown where the log ends.
    loss: Option<Doubt>,
}

impl GroupReplay {
    fn next(&self) -> u64 {
        self.state.first.saturating_add(self.slots.len() as u64)
    }

    fn position(&self, index: u64) -> Option<usize> {
        usize::try_from(index.checked_sub(self.state.first)?).ok()
    }

    fn slot(&self, index: u64) -> Option<(LogId, Slot)> {
        *self.slots.get(self.position(index)?)?
    }

    /// Replays the frame at `offset` of a segment.
    pub(crate) fn apply(
        &mut self,
        frame: &Frame<'_>,
        (segment, offset): (u32, u64),
        context: Context,
    ) -> Result<(), String> {
        let id = frame.id();
        match frame.kind {
            Kind::Batch => return Err("a batch header inside a batch".to_owned()),
            Kind::Entry => self.append(id, slot_of(frame, segment, offset)?, context)?,
            Kind::Moved => self.moved(id, slot_of(frame, segment, offset)?, context)?,
            Kind::Vote => self.state.vote = Some(frame.as_vote()),
            Kind::Committed => {
                self.state.committed = frame.optional_id();
                if frame.optional_id().is_some() && self.slot(id.index).is_some_and(|it| it.0 == id)
                {
                    self.settled = self.settled.max(Some(id.index));
                }
            }
            Kind::Truncate => self.truncate(frame.optional_id(), context)?,
            Kind::Purge => self.purge(id),
            Kind::State => {
                let record = StateRecord::decode(frame.payload).ok_or("its state is malformed")?;
                if context.at_start || context.is_after_damage {
                    self.adopt(record, context.max_entries)?;
                } else if self.state != record {
                    return Err("its state does not follow from the records before it".to_owned());
                }
            }
        }
        Ok(())
    }

    /// Gives the log these indexes. Those that it did not have are holes.
    fn resize(&mut self, indexes: Range<u64>) {
        self.slots = indexes.clone().map(|index| self.slot(index)).collect();
        self.state.first = indexes.start;
    }

    fn adopt(&mut self, record: StateRecord, max_entries: u64) -> Result<(), String> {
        let (first, next) = (record.first, record.last.map(|it| it.index.saturating_add(1)));
        let next = next.unwrap_or(first);
        if next.checked_sub(first).is_none_or(|count| max_entries < count) {
            return Err(format!("the existing segments cannot contain entries {first} to {next}"));
        }
        self.reconnect(record.last);
        self.resize(first..next);
        self.state = record;
        Ok(())
    }

    /// Makes the log end before `next`, as lost records must have done.
    fn skip_to(&mut self, next: u64, max_entries: u64) {
        if next == self.next() {
            return;
        }
        // The files have no room for more entries, so a lost record has purged the older ones.
        if let Some(index) = next.checked_sub(max_entries.saturating_add(2)) {
            self.purge(LogId { term: 0, node: 0, index });
        }
        self.resize(self.state.first..next);
    }

    /// Notes that damage may have taken entries up to `last`, or any if that is unknown. If the damaged bytes
    /// were synced, `last` was durable.
    pub(crate) fn expose(&mut self, last: Option<LogId>, was_synced: bool) {
        let last = last.filter(|it| *it != ANY_ENTRY);
        if last.is_none_or(|it| !self.covers(it)) {
            let loss =
                Doubt { claim: last.unwrap_or(ANY_ENTRY), floor: last.filter(|_| was_synced) };
            self.loss = Some(loss.join(self.loss));
        }
    }

    /// Notes that the log has `later` after the damage, or no entry.
    ///
    /// The lost records may have truncated the log and appended other entries. A summary rules that out, as do
    /// two entries of one leader. Otherwise, those that were not committed become holes.
    fn reconnect(&mut self, later: Option<LogId>) {
        let may_be_truncated = self.loss.take().is_some_and(|it| it.claim == ANY_ENTRY);
        let Some(later) = later.filter(|_| may_be_truncated) else { return };
        let earlier = self.slots.iter().flatten().rfind(|(id, _)| id.index <= later.index);
        if earlier.is_some_and(|(id, _)| !id.has_leader_of(later)) {
            for slot in &mut self.slots {
                slot.take_if(|(id, _)| self.settled < Some(id.index));
            }
        }
    }

    /// Whether an entry continues the log, although records before it are lost. `bound` is from their summary.
    pub(crate) fn is_next(&self, id: LogId, bound: Option<LogId>) -> bool {
        let has_same_leader = self.state.mark().last.is_some_and(|it| it.has_leader_of(id));
        id.index == self.next() && (has_same_leader || bound.is_some_and(|it| it != ANY_ENTRY))
    }

    fn append(&mut self, id: LogId, slot: Slot, context: Context) -> Result<(), String> {
        if context.is_after_damage {
            self.reconnect(Some(id));
            self.skip_to(id.index, context.max_entries);
        }
        if self.slots.is_empty() && self.state.purged.is_none() && id.index <= 1 {
            self.state.first = id.index;
        }
        if id.index != self.next() {
            return Err(format!("found entry {id}, expected index {}", self.next()));
        }
        self.state.last = Some(id);
        self.slots.push_back(Some((id, slot)));
        Ok(())
    }

    fn moved(&mut self, id: LogId, slot: Slot, context: Context) -> Result<(), String> {
        let Some(position) = self.position(id.index) else { return Ok(()) };
        match self.slots.get_mut(position) {
            Some(Some((found, _))) if *found != id && !context.is_after_damage => {
                return Err(format!("found a copy of {id}, but the entry is {found}"));
            }
            Some(old) => *old = Some((id, slot)),
            None if context.is_after_damage => {}
            None => return Err(format!("found a copy of {id}, but the log ends before it")),
        }
        Ok(())
    }

    fn truncate(&mut self, last: Option<LogId>, context: Context) -> Result<(), String> {
        let next = last.map_or(self.state.first, |last| last.index.saturating_add(1));
        if context.is_after_damage {
            self.reconnect(last);
            self.skip_to(next, context.max_entries);
        }
        let keep = self.position(next).filter(|keep| *keep <= self.slots.len());
        let missing = || format!("found a truncation to index {next}, which is not in the log");
        self.slots.truncate(keep.ok_or_else(missing)?);
        self.state.truncate(last);
        Ok(())
    }

    fn purge(&mut self, upto: LogId) {
        if let Some(count) = self.position(upto.index.saturating_add(1)) {
            self.slots.drain(..count.min(self.slots.len()));
            self.state.purge(upto);
        }
    }

    /// Whether the log extends to `id`, and has no other entry at its index.
    fn covers(&self, id: LogId) -> bool {
        match self.position(id.index) {
            None => self.state.purged.is_some(),
            Some(position) => {
                self.slots.get(position).is_some_and(|slot| slot.is_none_or(|it| it.0 == id))
            }
        }
    }

    /// Compares the log with its watermark, and returns what the group may have acknowledged beyond its end.
    /// Fails if it has lost entries without any sign of damage.
    pub(crate) fn doubt(&self, mark: Mark, stored: Option<Doubt>) -> Result<Option<Doubt>, ()> {
        let lost = mark.last.filter(|last| !self.covers(*last));
        let Some(mut doubt) = self.loss.map(|it| it.join(stored)).or(stored) else {
            return if lost.is_some() { Err(()) } else { Ok(None) };
        };
        doubt.floor = doubt.floor.max(lost);
        if doubt.claim == ANY_ENTRY || Some(doubt.claim) < lost {
            // No leader after that of the last vote has sent entries.
            let vote = mark.vote.max(self.state.vote);
            let bound = vote.map(|it| LogId { term: it.term, node: it.node, index: u64::MAX });
            let Some(claim) = bound.max(doubt.floor) else { return Ok(None) };
            doubt.claim = claim;
        }
        Ok(Some(doubt).filter(|it| self.state.mark().last < Some(it.claim)))
    }
}

fn slot_of(frame: &Frame<'_>, segment: u32, offset: u64) -> Result<Slot, String> {
    if EntryKind::from_code(frame.flags).is_none() {
        return Err(format!("entry {} has the unknown kind {}", frame.id(), frame.flags));
    }
    let len = u32::try_from(HEADER_BYTES + frame.payload.len());
    match (u32::try_from(offset), len) {
        (Ok(offset), Ok(len)) => Ok(Slot { segment, offset, len }),
        (Err(_), _) | (_, Err(_)) => Err("a segment exceeds 4 GiB".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_covers_its_entries_and_its_purged_position() {
        let id = |term, index| LogId { term, node: 1, index };
        let mut group = GroupReplay::default();
        assert!(!group.covers(id(1, 0)));
        group.purge(id(1, 4));
        group.slots.push_back(Some((id(2, 5), Slot { segment: 1, offset: 0, len: 0 })));
        group.state.append(id(2, 5));
        assert!(group.covers(id(1, 4)) && group.covers(id(2, 5)));
        assert!(!group.covers(id(1, 5)) && !group.covers(id(2, 6)));
        assert_eq!(group.state.mark(), Mark { last: Some(id(2, 5)), vote: None });
    }
}
