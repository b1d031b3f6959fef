//! The values that concurrent regions have given to one thing, so that each later write can be judged by what it had seen.

use std::collections::BTreeMap;

use tombolo_core::{Dot, VersionVector};

#[derive(Default)]
pub(super) struct Timeline<T> {
    /// Each with what its origin had seen.
    values: BTreeMap<Dot, (VersionVector, T)>,
}

impl<T> Timeline<T> {
    pub(super) fn add(&mut self, dot: Dot, seen: &VersionVector, value: T) {
        self.values.insert(dot, (seen.clone(), value));
    }

    /// The last value of each actor that was seen.
    pub(super) fn latest(&self, seen: &VersionVector) -> Vec<(&Dot, &(VersionVector, T))> {
        Vec::from_iter(seen.iter().filter_map(|(actor, seq)| {
            self.values.range(Dot { actor, seq: 0 }..=Dot { actor, seq }).next_back()
        }))
    }

    /// The values that were seen, except those that another of them has replaced.
    pub(super) fn seen_by(&self, seen: &VersionVector) -> Vec<T>
    where
        T: Copy,
    {
        let latest = self.latest(seen);
        let is_replaced = |dot: Dot| latest.iter().any(|(_, (seen, _))| seen.covers(dot));
        latest.iter().filter(|(dot, _)| !is_replaced(**dot)).map(|(_, (_, value))| *value).collect()
    }

    /// Adds what the origins of the values that were seen had seen themselves.
    pub(super) fn with_causes(&self, mut seen: VersionVector) -> VersionVector {
        for (_, (causes, _)) in self.latest(&seen) {
            seen.join(causes);
        }
        seen
    }
}
