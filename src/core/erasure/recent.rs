//! Makes a write later than the erasures that its region has heard of, although their clocks may have been ahead.

use super::{ErasureSet, Selection};
use crate::{hlc::HybridTime, id::NamespaceId};

/// So many erasures are known by their keys, and at times twice as many.
const KNOWN_MIN: usize = 2048;

/// The erasures of one namespace with the latest times. Its size has a limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecentErasures {
    known: ErasureSet,
    /// An upper bound of the size of `known`.
    count: usize,
    latest: HybridTime,
    /// The latest time of the others, which may have covered any key.
    forgotten: HybridTime,
}

impl RecentErasures {
    pub const fn new(namespace: NamespaceId) -> Self {
        let known = ErasureSet::new(namespace);
        Self { known, count: 0, latest: HybridTime::ZERO, forgotten: HybridTime::ZERO }
    }

    pub fn add(&mut self, selection: Selection, time: HybridTime) {
        if selection == Selection::Expired {
            return;
        }
        self.known.add(selection, time);
        self.latest = self.latest.max(time);
        self.count += 1;
        if self.count == 2 * KNOWN_MIN {
            self.forget_oldest();
        }
    }

    fn forget_oldest(&mut self) {
        let mut times = Vec::from_iter(self.known.key_times());
        times.sort_unstable();
        let surplus = &times[..times.len().saturating_sub(KNOWN_MIN)];
        self.forgotten = surplus.iter().copied().fold(self.forgotten, HybridTime::max);
        for times in self.known.times.values_mut() {
            times.retain(|_, time| self.forgotten < *time);
        }
        self.known.times.retain(|_, times| !times.is_empty());
        self.count = KNOWN_MIN;
    }

    /// The time that a write of these keys must exceed, if `now` does not.
    pub fn ahead_of<'a>(
        &self,
        now: HybridTime,
        keys: impl Iterator<Item = &'a [u8]>,
    ) -> Option<HybridTime> {
        self.known_ahead_of(now, keys).max(Some(self.forgotten).filter(|&time| now <= time))
    }

    /// The same, without the erasures that are forgotten.
    pub fn known_ahead_of<'a>(
        &self,
        now: HybridTime,
        keys: impl Iterator<Item = &'a [u8]>,
    ) -> Option<HybridTime> {
        if self.latest < now {
            return None;
        }
        keys.filter_map(|key| self.known.erased_until(key)).max().filter(|&time| now <= time)
    }
}
