//! Histories of commits over several shards.

use clap::ValueEnum as _;
use tombolo_sim::{
    commits::{Counts, Mutant, check},
    invariant::Invariant,
};

const EVENTS: [&str; 13] = [
    "commits",
    "failed checks",
    "refusals",
    "unknown outcomes",
    "successful repeats",
    "crashed coordinators",
    "new leaders",
    "attempts that Resolve aborted",
    "links that met a lock",
    "repairs",
    "parts that a split divided",
    "valid backups",
    "commits that a loss has torn",
];

#[test]
fn commits_are_atomic_and_strictly_serializable() {
    let mut counts = Counts::new();
    crate::run_until_covered(|seed| {
        check(seed, None, &mut counts, None).unwrap_or_else(|failure| panic!("{failure}"));
        EVENTS.map(|name| (name, counts.get(name).copied().unwrap_or(0))).into()
    });
}

#[test]
fn every_bug_of_commits_is_caught() {
    for &mutant in Mutant::value_variants() {
        let failure =
            (0..10_000).find_map(|it| check(it, Some(mutant), &mut Counts::new(), None).err());
        let failure = failure.unwrap_or_else(|| panic!("{mutant:?} is not caught"));
        let is_deadlock = matches!(mutant, Mutant::LinkHoldsParts | Mutant::UnorderedWaits);
        assert_eq!(failure.invariant == Invariant::CommitsEnd, is_deadlock, "{failure}");
    }
}
