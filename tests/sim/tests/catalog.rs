//! Histories of the catalog's home.

use clap::ValueEnum as _;
use tombolo_sim::{
    catalog::{Counts, Mutant, check},
    invariant::Invariant,
};

const EVENTS: [&str; 14] = [
    "planned moves",
    "forced moves",
    "changes that a claim overtook",
    "names that two homes created",
    "versions that two homes wrote",
    "region numbers that two homes assigned",
    "concurrent decisions",
    "simultaneous joins",
    "fences of joining regions",
    "finished joins",
    "copies between joining regions",
    "returns after healing",
    "old images",
    "unnoticed old images",
];

#[test]
fn the_catalog_has_one_home_at_a_time() {
    let mut counts = Counts::new();
    crate::run_until_covered(|seed| {
        check(seed, None, &mut counts).unwrap_or_else(|failure| panic!("{failure}"));
        EVENTS.map(|name| (name, counts.get(name).copied().unwrap_or(0))).into()
    });
}

/// In each, a region joins both sides of a forced move.
#[test]
fn a_joining_region_does_not_bring_back_an_abandoned_catalog() {
    for seed in [6_576, 12_634, 39_516] {
        check(seed, None, &mut Counts::new()).unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
fn every_bug_of_the_catalog_is_caught() {
    for &mutant in Mutant::value_variants() {
        let failure = (0..4_000).find_map(|it| check(it, Some(mutant), &mut Counts::new()).err());
        let failure = failure.unwrap_or_else(|| panic!("{mutant:?} is not caught"));
        assert_ne!(failure.violation.invariant, Invariant::Settles, "{failure}");
    }
}
