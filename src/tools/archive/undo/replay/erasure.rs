//! Decides which events of a key its last erasure has removed.
//!
//! Times decide, unless they contradict each other. Then one of the clocks was wrong, and the key is left, except if the
//! erasure's own deletion has removed the events in question.

use std::collections::BTreeMap;

use bytes::Bytes;
use tombolo_backup::{ERASURE_CALL_MS, is_raised_above};
use tombolo_core::{Content, Dot, HybridTime, record::Delta, stamp::Purpose};

use super::add_if_first;
use crate::undo::selection::Event;

pub(super) const WRONG_CLOCK: &str =
    "a clock was wrong, so it is unknown whether its earlier value is erased";

/// What the erasure means for one event.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum EventErasure {
    None,
    /// It is erased, and says nothing about other events.
    Alone,
    /// The erasure's deletion of a value that a wrong clock has dated later.
    WithCauses,
    /// It may have come before the erasure, or after it.
    Doubtful,
}

#[derive(Default)]
pub(super) struct LastErasure {
    /// In milliseconds since the Unix epoch; `None` if the key was never erased.
    time: Option<u64>,
    /// The first write of each actor that does not count as erased.
    unerased: Vec<Dot>,
    /// All those events that do not only add, each with its time.
    unerased_times: Vec<(Dot, HybridTime)>,
    /// The doubtful events that the erasure has not deleted since.
    doubtful: Vec<Dot>,
    /// For the record of each share, the last addition that the archive has only as a deletion.
    blank_additions: BTreeMap<Bytes, u64>,
}

impl LastErasure {
    pub(super) fn at(time: Option<u64>) -> Self {
        Self { time, ..Self::default() }
    }

    pub(super) fn covers(&self, time: HybridTime) -> bool {
        self.time.is_some_and(|erased| time.physical_ms() <= erased)
    }

    pub(super) fn is_doubtful(&self) -> bool {
        !self.doubtful.is_empty()
    }

    /// An addition has no `time`, because it hides nothing that an undo could bring back.
    pub(super) fn note_unerased(&mut self, dot: Dot, time: Option<HybridTime>) {
        if self.time.is_some() {
            add_if_first(&mut self.unerased, dot);
            self.unerased_times.extend(time.map(|time| (dot, time)));
        }
    }

    /// Judges the next event of a user's key in causal order. Fails if the key must be left.
    pub(super) fn add(
        &mut self,
        key: &[u8],
        event: &Event,
        is_addition: bool,
    ) -> Result<EventErasure, &'static str> {
        for write in event.blank_additions(key) {
            self.blank_additions.insert(write.key.clone(), write.sibling.dot.seq);
        }
        let erasure = match self.time {
            _ if event.has_only_blank_additions(key) => EventErasure::Alone,
            None => EventErasure::None,
            Some(erased) if is_erasure_deletion(event, erased) => self.judge_deletion(event),
            Some(erased) => self.judge(event, erased, is_addition),
        };
        match erasure {
            EventErasure::None if writes_of(event).any(|write| self.continues_blank(write)) => {
                return Err("a later addition continues a total that an erasure has removed");
            }
            EventErasure::None => {
                self.note_unerased(event.dot(), (!is_addition).then_some(event.made))
            }
            EventErasure::Alone => {}
            EventErasure::WithCauses => {
                self.doubtful.retain(|&dot| !event.seen.covers(dot));
                self.unerased_times.retain(|&(dot, _)| !event.seen.covers(dot));
            }
            EventErasure::Doubtful => self.doubtful.push(event.dot()),
        }
        Ok(erasure)
    }

    fn judge_deletion(&self, event: &Event) -> EventErasure {
        let is_dated_later = |dot: &Dot| {
            self.doubtful.contains(dot)
                || self
                    .unerased
                    .iter()
                    .any(|first| first.actor == dot.actor && first.seq <= dot.seq)
        };
        let contradicts =
            |&(dot, time): &(Dot, HybridTime)| event.made < time && event.seen.covers(dot);
        if writes_of(event).flat_map(|write| &write.supersedes).any(is_dated_later) {
            EventErasure::WithCauses
        } else if self.unerased_times.iter().any(contradicts) {
            EventErasure::Doubtful
        } else {
            EventErasure::Alone
        }
    }

    fn judge(&self, event: &Event, erased: u64, is_addition: bool) -> EventErasure {
        let times = || writes_of(event).map(|write| write.sibling.time);
        if times().any(|time| is_raised_above(time, erased)) {
            EventErasure::None
        } else if is_addition {
            let is_earlier = event.not_before <= erased && times().all(|time| self.covers(time));
            if is_earlier { EventErasure::Alone } else { EventErasure::None }
        } else if erased < event.not_before {
            let is_misdated = self.covers(event.archived) && erased < event.made.physical_ms();
            if is_misdated { EventErasure::Doubtful } else { EventErasure::None }
        } else if self.unerased.iter().any(|&dot| event.seen.covers(dot)) {
            EventErasure::Doubtful
        } else {
            EventErasure::Alone
        }
    }

    /// The amount of such an addition is unknown.
    fn continues_blank(&self, write: &Delta) -> bool {
        let blank = self.blank_additions.get(&write.key);
        matches!(write.sibling.content, Content::Count { count, .. } if blank.is_some_and(|&seq| count.since <= seq))
    }
}

fn writes_of(event: &Event) -> impl Iterator<Item = &Delta> {
    event.writes.iter().map(|write| &write.0)
}

/// The erasure's own deletions follow its time.
fn is_erasure_deletion(event: &Event, erased: u64) -> bool {
    let is_deletion = |content: &Content| !content.is_present() && !content.is_expiry();
    event.purpose == Purpose::Upkeep
        && event.made.physical_ms() <= erased + ERASURE_CALL_MS
        && writes_of(event).all(|write| is_deletion(&write.sibling.content))
}
