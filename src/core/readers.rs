//! The registered readers of a shard's change logs: sinks and continuous backups. They need release level 6.
//!
//! A registration only delays the trimming of a log. No reader relies on it: each still notices a gap by itself.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    codec::fields,
    hlc::HybridTime,
    id::{NamespaceId, RegionId},
    vector::VersionVector,
};

const DAY_MS: u64 = 24 * 3600 * 1000;
/// How long a registration lasts without a renewal.
pub const LIFETIME_MS: u64 = 7 * DAY_MS;
/// How long an erasure waits for a reader.
pub const ERASURE_WAIT_MS: u64 = DAY_MS;
/// The most watchers of one namespace, and the most followers.
pub const READERS_MAX: usize = 100;

/// What a reader has stored for good, and so will not ask for again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadWrites {
    pub positions: BTreeMap<NamespaceId, VersionVector>,
    /// Whether it reads the other namespaces from their beginning.
    pub reads_all: bool,
    /// It needs no writes of these regions.
    pub skipped: BTreeSet<RegionId>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Registration {
    pub renewed: HybridTime,
    pub read: ReadWrites,
}

/// By the readers' names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Readers(pub BTreeMap<String, Registration>);

impl Readers {
    /// Replaces or removes a registration, and drops those that have lapsed by its time.
    pub(crate) fn note(&mut self, name: &str, registration: Option<&Registration>) {
        self.0.remove(name);
        if let Some(new) = registration {
            self.retain_recent(new.renewed, LIFETIME_MS);
            self.0.insert(name.to_owned(), new.clone());
        }
    }

    /// Keeps the readers that have renewed their registration within `age_ms`. The clock may have been ahead then.
    pub fn retain_recent(&mut self, now: HybridTime, age_ms: u64) {
        self.0
            .retain(|_, reader| now.physical_ms().abs_diff(reader.renewed.physical_ms()) <= age_ms);
    }

    /// The part of `upto` that no reader needs any more. A reader that lacks `trimmed` writes must start over anyway.
    pub fn passed(
        &self,
        namespace: NamespaceId,
        upto: &VersionVector,
        trimmed: &VersionVector,
    ) -> VersionVector {
        let beginning = VersionVector::new();
        let mut passed = upto.clone();
        for Registration { read, .. } in self.0.values() {
            let position = read.positions.get(&namespace).or(read.reads_all.then_some(&beginning));
            let Some(mut position) = position.cloned() else { continue };
            let all = upto.iter().chain(trimmed.iter());
            for (actor, seq) in all.filter(|(actor, _)| read.skipped.contains(&actor.region)) {
                position.add(crate::Dot { actor, seq });
            }
            if position.covers_all(trimmed) {
                passed = passed.meet(&position);
            }
        }
        passed
    }
}

fields!(ReadWrites { positions, reads_all, skipped });
fields!(Registration { renewed, read });
fields!(Readers { 0 });

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::Actor;

    const NAMESPACE: NamespaceId = NamespaceId(16);

    fn writes(of_first: u64, of_second: u64) -> VersionVector {
        let actor = |region| Actor { region: RegionId(region), incarnation: 1 };
        [(actor(1), of_first), (actor(2), of_second)]
            .into_iter()
            .filter(|(_, seq)| 0 < *seq)
            .collect()
    }

    fn registration(day: u64, read: ReadWrites) -> Registration {
        Registration { renewed: HybridTime::new(day * DAY_MS, 0).unwrap(), read }
    }

    fn at(position: VersionVector) -> ReadWrites {
        ReadWrites { positions: [(NAMESPACE, position)].into(), ..ReadWrites::default() }
    }

    #[test]
    fn the_log_is_kept_for_the_slowest_reader_that_can_still_continue() {
        let mut readers = Readers::default();
        readers.note("search", Some(&registration(1, at(writes(5, 9)))));
        let local = ReadWrites { skipped: [RegionId(2)].into(), ..at(writes(7, 0)) };
        readers.note("local", Some(&registration(1, local)));
        let all = writes(20, 20);
        assert_eq!(readers.passed(NAMESPACE, &all, &writes(1, 1)), writes(5, 9));
        assert_eq!(readers.passed(NAMESPACE, &all, &writes(6, 1)), writes(7, 20));
        assert_eq!(readers.passed(NamespaceId(17), &all, &writes(0, 0)), all);

        let follower = ReadWrites { reads_all: true, ..ReadWrites::default() };
        readers.note("backups", Some(&registration(1, follower)));
        assert_eq!(readers.passed(NamespaceId(17), &all, &writes(0, 0)), writes(0, 0));
    }

    #[test]
    fn a_registration_ends_by_a_release_or_after_a_week() {
        let mut readers = Readers::default();
        for (name, day) in [("old", 1), ("released", 2), ("kept", 2), ("new", 9)] {
            readers.note(name, Some(&registration(day, at(writes(1, 1)))));
        }
        readers.note("released", None);
        assert_eq!(Vec::from_iter(readers.0.keys()), ["kept", "new"]);
    }
}
