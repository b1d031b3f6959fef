//! A description of an interface, and the comparison of two.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

/// Separates the subject of a line, and its facts.
const SEPARATOR: &str = " | ";
/// The beginning of a fact that is a demand on users, such as a required flag.
pub(crate) const NEEDS: &str = "needs ";

/// What users may rely on: facts by subject, such as the flags of each command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Listing(pub(crate) BTreeMap<String, BTreeSet<String>>);

impl Listing {
    pub(crate) fn add(&mut self, subject: &str, fact: impl Into<String>) {
        self.0.entry(subject.to_owned()).or_default().insert(fact.into());
    }

    /// Reads the form of [`Self::render`]. Skips comments.
    pub(crate) fn parse(text: &str) -> Self {
        let mut listing = Self::default();
        for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let (subject, facts) = line.split_once(SEPARATOR).expect("a subject and facts");
            facts.split(SEPARATOR).for_each(|fact| listing.add(subject, fact));
        }
        listing
    }

    /// One line for each subject.
    pub(crate) fn render(&self) -> String {
        let mut text = String::new();
        for (subject, facts) in &self.0 {
            let facts: Vec<&str> = facts.iter().map(String::as_str).collect();
            writeln!(text, "{subject}{SEPARATOR}{}", facts.join(SEPARATOR)).expect("written");
        }
        text
    }

    /// The changes from this release to `current` that are not additions, one line each.
    pub(crate) fn breaks(&self, current: &Self) -> Vec<String> {
        let (mut breaks, none) = (Vec::new(), BTreeSet::new());
        for (subject, released) in &self.0 {
            let facts = current.0.get(subject).unwrap_or(&none);
            let lost = released.difference(facts).filter(|fact| !fact.starts_with(NEEDS));
            let demanded = facts.difference(released).filter(|fact| fact.starts_with(NEEDS));
            breaks.extend(lost.chain(demanded).map(|fact| format!("{subject}{SEPARATOR}{fact}")));
        }
        breaks
    }
}
