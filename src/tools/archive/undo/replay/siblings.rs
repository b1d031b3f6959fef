//! The rule `siblings`, under which a write replaces only what its client has read.
//!
//! A client that has read a removed write has a context that also covers what this write had replaced. Of any other
//! client, the change does not tell whether it had read a value that a removed write had replaced.

use std::collections::{BTreeMap, BTreeSet};

use tombolo_core::{
    Dot,
    record::{Delta, Sibling},
    stamp::Purpose,
};

use super::{Class, Event};

#[derive(Default)]
pub(super) struct Siblings {
    /// For each value that is selected or was written by an undo, the values that are replaced with it.
    stands_for: BTreeMap<Dot, BTreeSet<Dot>>,
    selected: BTreeSet<Dot>,
    /// For each kept value, the removed writes that have replaced it, each with the writes of undos since.
    hidden: BTreeMap<Dot, Vec<(Dot, Vec<Dot>)>>,
}

impl Siblings {
    /// Applies a write to the values that the kept writes have left. Fails if the result is unknown.
    pub(super) fn add(
        &mut self,
        kept: &mut Vec<Sibling>,
        event: &Event,
        write: &Delta,
        (class, is_selected): (Class, bool),
    ) -> Result<(), &'static str> {
        let (dot, named) = (
            write.sibling.dot,
            Vec::from_iter(write.supersedes.iter().chain(&write.evicted.dots).copied()),
        );
        self.selected.extend(is_selected.then_some(dot));
        let mut replaced = self.with_earlier(&named, kept);
        match class {
            Class::Expiry => {}
            Class::Removed => {
                for &value in &replaced {
                    let known = self.hidden.entry(value).or_default();
                    if !known.iter().any(|(by, undos)| by.actor == dot.actor && undos.is_empty()) {
                        known.push((dot, Vec::new()));
                    }
                }
                self.stands_for.insert(dot, replaced);
            }
            Class::Undo => {
                // An undo writes one value after the other, and a client may read only the first.
                replaced.retain(|value| self.selected.contains(value));
                let is_original = |held: &&Sibling| {
                    held.content.data() == write.sibling.content.data()
                        && event.seen.covers(held.dot)
                };
                replaced.extend(kept.iter().filter(is_original).map(|held| held.dot));
                self.stands_for.insert(dot, replaced);
                self.hidden.values_mut().flatten().for_each(|(_, undos)| undos.push(dot));
            }
            Class::Kept => {
                let (same, others): (Vec<_>, Vec<_>) = kept
                    .iter()
                    .filter(|held| replaced.contains(&held.dot))
                    .partition(|held| held.content.data() == write.sibling.content.data());
                let was_hidden = |held: &&Sibling| {
                    !named.contains(&held.dot) && !held.content.has_expired(event.made)
                };
                if write.sibling.content.expire().is_some()
                    && !same.is_empty()
                    && others.iter().any(was_hidden)
                {
                    return Err("a later touch would have found several values");
                }
                kept.retain(|held| !replaced.contains(&held.dot));
                self.hidden.retain(|value, _| !replaced.contains(value));
                kept.extend(write.sibling.content.is_present().then(|| write.sibling.clone()));
                let is_removed = |value: &Dot| {
                    self.selected.contains(value) && self.stands_for.contains_key(value)
                };
                if event.purpose == Purpose::Upkeep && named.iter().any(is_removed) {
                    return Err("the region has settled a conflict that had a selected value");
                }
                let is_in_doubt = |held: &&Sibling| {
                    let hidden = self
                        .hidden
                        .get(&held.dot)
                        .filter(|_| !held.content.has_expired(event.made));
                    hidden.into_iter().flatten().any(|(by, undos)| {
                        event.seen.covers(*by) && !undos.iter().any(|&undo| event.seen.covers(undo))
                    })
                };
                if kept.iter().any(|held| is_in_doubt(&held)) {
                    return Err(
                        "a later write may have meant to replace a value that a selected write had removed",
                    );
                }
            }
        }
        Ok(())
    }

    /// The kept values among these, and those for which the others stand.
    fn with_earlier(&self, named: &[Dot], kept: &[Sibling]) -> BTreeSet<Dot> {
        let all =
            named.iter().chain(named.iter().filter_map(|dot| self.stands_for.get(dot)).flatten());
        all.copied().filter(|&dot| kept.iter().any(|held| held.dot == dot)).collect()
    }
}
