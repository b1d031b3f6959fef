//! Decides which selected commits are reversed. A commit is reversed or restored whole, or not at all.
//!
//! A write *builds on* the earlier commits of its key that it has seen, unless it only adds to a counter. It has seen each
//! either in effect or reversed, which the last write of an undo before it tells. The steps of the plans are taken in their
//! order. Each reverses or restores as many commits as it can, such that every write in effect builds on what is true.
//!
//! Invariant: a write that has seen the result of a step does not change the result of that step.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tombolo_core::{Actor, Content, Dot, VersionVector, stamp::Purpose};

use super::{
    plan::KnownPlans,
    selection::{Commit, Event, Item, Selection},
};
use crate::Error;

/// A write that builds on others.
struct Builder {
    commit: Option<usize>,
    /// The plans that select it by itself.
    plans: Vec<u64>,
    seen: VersionVector,
    /// The position of the last write of an undo that it has seen.
    mark: Option<usize>,
}

/// The part of a key's history that concerns its commits. Its lists are in causal order.
#[derive(Default)]
struct Key {
    /// The selected commits, by their first writes of the key.
    members: BTreeMap<Dot, usize>,
    builders: Vec<Builder>,
    /// The writes of undos, each with its step and what it had seen.
    marks: Vec<(Dot, usize, VersionVector)>,
}

pub(super) struct Fates {
    keys: BTreeMap<Bytes, Key>,
    /// After each step, whether each commit is reversed.
    reversed: Vec<Vec<bool>>,
}

impl Fates {
    pub(super) fn decide(selection: &mut Selection, plans: &KnownPlans) -> Result<Self, Error> {
        let (commits, mut fates) =
            (&selection.commits, Self { keys: BTreeMap::new(), reversed: Vec::new() });
        let mut sorted = selection.histories.sorted()?;
        while let Some(name) = sorted.peek().filter(|_| !commits.is_empty()) {
            let mut scan = Scan::default();
            while let Some(item) = sorted.next_of(&name)? {
                if let Item::Event(event) = item {
                    scan.add(&name.1, event, plans);
                }
            }
            fates.keys.extend(
                (!scan.key.members.is_empty()).then(|| (Bytes::copy_from_slice(&name.1), scan.key)),
            );
        }
        (0..plans.steps()).for_each(|step| fates.take_step(step, commits, plans));
        Ok(fates)
    }

    fn take_step(&mut self, step: usize, commits: &[Commit], plans: &KnownPlans) {
        let (before, (plan, is_applied)) = (
            self.reversed.last().cloned().unwrap_or_else(|| vec![false; commits.len()]),
            plans.step(step),
        );
        let is_wanted = |(commit, &was): (&Commit, &bool)| match is_applied {
            _ if !commit.plans.contains(&plan) => was,
            true => was || commit.is_whole(),
            false => was && plans.any_is_active_after(&commit.plans, step),
        };
        let after = Vec::from_iter(commits.iter().zip(&before).map(is_wanted));
        let mut decision = Decision {
            keys: self.keys.values().collect(),
            reversed: &self.reversed,
            before,
            after,
            readers: BTreeMap::new(),
            staying: Vec::new(),
        };
        decision.settle(|builder| !plans.any_is_active_after(&builder.plans, step));
        let after = decision.after;
        self.reversed.push(after);
    }

    pub(super) fn is_reversed(&self, commit: usize) -> bool {
        self.reversed.last().is_some_and(|reversed| reversed[commit])
    }

    /// The selected commits that have written a key.
    pub(super) fn commits_of(&self, key: &Bytes) -> impl Iterator<Item = usize> {
        self.keys.get(key).into_iter().flat_map(|key| key.members.values().copied())
    }

    /// Whether a key needs a write even if it has the right value: later writes must be able to see that one of its commits
    /// was reversed or restored.
    pub(super) fn lacks_mark(&self, name: &Bytes) -> bool {
        let Some(key) = self.keys.get(name) else { return false };
        key.members.iter().any(|(&dot, &commit)| {
            let step = key.step_seen(key.marks.len().checked_sub(1), dot);
            step.is_some_and(|step| self.reversed[step][commit]) != self.is_reversed(commit)
        })
    }
}

/// The builders of a key that have seen the same write of an undo last. They agree about each member that they have seen.
#[derive(Default)]
struct Readers {
    /// The members that were compared with their view.
    compared: VersionVector,
    /// The commits of those that the step restores, each under the last member of each actor that it has seen.
    restored: BTreeSet<(Dot, usize)>,
}

/// One step. If a write would build on what is not true, one of the two commits *stays* as it was. A member is compared
/// once for all [`Readers`] of a kind, so the time is linear in the commits of a key.
struct Decision<'a> {
    keys: Vec<&'a Key>,
    /// After each earlier step, whether each commit is reversed.
    reversed: &'a [Vec<bool>],
    before: Vec<bool>,
    after: Vec<bool>,
    /// By the position of their key, and their [`Builder::mark`].
    readers: BTreeMap<(usize, Option<usize>), Readers>,
    /// The commits that stay, and whose consequences are still to be drawn.
    staying: Vec<usize>,
}

impl Decision<'_> {
    /// `is_kept` says whether no plan removes a builder by itself.
    fn settle(&mut self, is_kept: impl Fn(&Builder) -> bool) {
        let mut members = vec![Vec::new(); self.after.len()];
        let mut builders = vec![Vec::new(); self.after.len()];
        for (position, key) in self.keys.clone().into_iter().enumerate() {
            key.members.iter().for_each(|(&dot, &commit)| members[commit].push((position, dot)));
            for builder in key.builders.iter().filter(|builder| is_kept(builder)) {
                let Some(commit) = builder.commit else {
                    self.keep_members(position, builder);
                    continue;
                };
                builders[commit].push((position, builder));
                if self.before[commit] && !self.after[commit] {
                    let readers = self.readers.entry((position, builder.mark)).or_default();
                    let seen = builder.seen.iter();
                    readers.restored.extend(seen.map(|(actor, seq)| (Dot { actor, seq }, commit)));
                }
            }
        }
        let commits = 0..self.after.len();
        self.staying = commits.clone().filter(|&commit| !self.changes(commit)).collect();
        // A restored commit comes into effect only after all that can keep it reversed.
        let mut restored = commits;
        while let Some(commit) = self.staying.pop().or_else(|| restored.next()) {
            if !self.changes(commit) {
                members[commit].iter().for_each(|&(key, dot)| self.keep_builders(key, dot, commit));
            }
            if !self.after[commit] {
                builders[commit].iter().for_each(|&(key, builder)| self.keep_members(key, builder));
            }
        }
    }

    fn changes(&self, commit: usize) -> bool {
        self.after[commit] != self.before[commit]
    }

    fn stay(&mut self, commit: usize) {
        if self.changes(commit) {
            self.after[commit] = self.before[commit];
            self.staying.push(commit);
        }
    }

    /// Whether the builders with a mark have seen a member in another state than it has after the step.
    fn differs(&self, key: usize, mark: Option<usize>, dot: Dot, member: usize) -> bool {
        let step = self.keys[key].step_seen(mark, dot);
        let seen = step.is_some_and(|step| self.reversed.get(step).unwrap_or(&self.after)[member]);
        seen != self.after[member]
    }

    /// Keeps the members on which a builder that is in effect builds.
    fn keep_members(&mut self, key: usize, builder: &Builder) {
        let readers = self.readers.entry((key, builder.mark)).or_default();
        let compared = readers.compared.clone();
        readers.compared.join(&builder.seen);
        let of_key: &Key = self.keys[key];
        for (actor, seq) in builder.seen.iter().filter(|&(actor, seq)| compared.get(actor) < seq) {
            let first = Dot { actor, seq: compared.get(actor) + 1 };
            for (&dot, &member) in of_key.members.range(first..=Dot { actor, seq }) {
                if self.differs(key, builder.mark, dot, member) {
                    self.stay(member);
                }
            }
        }
    }

    /// Keeps the commits reversed that have seen a member in another state than the one in which it stays.
    fn keep_builders(&mut self, key: usize, dot: Dot, member: usize) {
        let readers = self.readers.range((key, None)..(key + 1, None));
        for mark in Vec::from_iter(readers.map(|(&(_, mark), _)| mark)) {
            if !self.differs(key, mark, dot, member) {
                continue;
            }
            let restored = &mut self.readers.entry((key, mark)).or_default().restored;
            let of_actor =
                restored.range((dot, 0)..).take_while(|(last, _)| last.actor == dot.actor);
            let found = Vec::from_iter(of_actor.copied());
            found.iter().for_each(|entry| _ = restored.remove(entry));
            found.into_iter().for_each(|(_, commit)| self.stay(commit));
        }
    }
}

impl Key {
    /// The step whose result a write of an undo shows for the member with this dot.
    fn step_seen(&self, mark: Option<usize>, member: Dot) -> Option<usize> {
        let (_, step, seen) = &self.marks[mark?];
        seen.covers(member).then_some(*step)
    }
}

/// Reads the history of one key.
#[derive(Default)]
struct Scan {
    key: Key,
    /// The writes of the members and of the undos.
    relevant: VersionVector,
    /// What the last write of each actor that no plan selects had seen of those. Another one with that view adds nothing.
    views: BTreeMap<Actor, VersionVector>,
}

impl Scan {
    fn add(&mut self, key: &[u8], event: Event, plans: &KnownPlans) {
        let (dot, seen) = (event.dot(), event.seen.meet(&self.relevant));
        if let Some(step) = plans.step_of(event.purpose) {
            self.relevant.add(dot);
            return self.key.marks.push((dot, step, seen));
        }
        if let Some(commit) = event.commit {
            self.relevant.add(dot);
            self.key.members.insert(dot, commit);
        }
        let mut contents = event.writes.iter().map(|write| &write.0.sibling.content);
        // Like an expiry, the deletion by an erasure does not depend on the value.
        let is_erasure =
            event.purpose == Purpose::Upkeep && !contents.clone().any(Content::is_present);
        let builds = !seen.is_empty()
            && !is_erasure
            && !event.has_only_blank_additions(key)
            && contents.any(|content| !matches!(content, Content::Count { .. }));
        let is_plain = event.commit.is_none() && event.plans.is_empty();
        if builds
            && !(is_plain && self.views.insert(dot.actor, seen.clone()).as_ref() == Some(&seen))
        {
            let mark = self.key.marks.iter().rposition(|(dot, ..)| seen.covers(*dot));
            self.key.builders.push(Builder {
                commit: event.commit,
                plans: event.plans,
                seen,
                mark,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{testing::actor, undo::Filter};

    /// Comparing each commit with each earlier one would take many minutes.
    #[test]
    fn a_write_in_a_long_row_of_commits_of_one_key_keeps_exactly_the_earlier_ones() {
        const COUNT: usize = 200_000;
        let mut key = Key::default();
        let mut seen = VersionVector::new();
        let mut commits = Vec::new();
        for position in 0..COUNT {
            let builder =
                |commit| Builder { commit, plans: Vec::new(), seen: seen.clone(), mark: None };
            key.builders.extend((position == COUNT / 2).then(|| builder(None)));
            key.builders.push(builder(Some(position)));
            let dot = Dot { actor: actor(position % 3), seq: position as u64 + 1 };
            key.members.insert(dot, position);
            seen.add(dot);
            commits.push(Commit::default());
            commits[position].plans.push(1);
        }
        let mut plans = KnownPlans::default();
        plans.add(1, Filter::default(), true);
        let mut fates = Fates { keys: [(Bytes::new(), key)].into(), reversed: Vec::new() };

        fates.take_step(0, &commits, &plans);
        assert!((0..COUNT).all(|commit| fates.is_reversed(commit) == (COUNT / 2 <= commit)));
    }
}
