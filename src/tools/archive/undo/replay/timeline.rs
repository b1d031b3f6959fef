//! The values that concurrent regions have given to one thing, so that each later write can be judged by what it had seen.

use std::collections::BTreeMap;

use tombolo_core::{Dot, VersionVector};

#[derive(Default)]
pub(super) struct Timeline<T> {
    /// Each with what its origin had seen.
    values: BTreeMap<Dot, (VersionVector, T)>,
}

impl<T: Copy> Timeline<T> {
    pub(super) fn add(&mut self, dot: Dot, seen: &VersionVector, value: T) {
        self.values.insert(dot, (seen.clone(), value));
    }

    /// The values that were seen, except those that another of them has replaced.
    pub(super) fn seen_by(&self, seen: &VersionVector) -> Vec<T> {
        let latest = Vec::from_iter(seen.iter().filter_map(|(actor, seq)| {
            self.values.range(Dot { actor, seq: 0 }..=Dot { actor, seq }).next_back()
        }));
        let is_replaced = |dot: Dot| latest.iter().any(|(_, (seen, _))| seen.covers(dot));
        latest.iter().filter(|(dot, _)| !is_replaced(**dot)).map(|(_, (_, value))| *value).collect()
    }

    pub(super) fn forget(&mut self, seen: &VersionVector) {
        self.values.retain(|&dot, _| !seen.covers(dot));
    }
}
