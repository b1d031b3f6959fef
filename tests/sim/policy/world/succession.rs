//! Moves the catalog's home, so that several regions write the versions of one policy, and lets it
//! return to its past.
//!
//! Not here: the handover itself, and forced moves ([`crate::catalog`]).

use super::World;
use crate::{invariant::Invariant, policy::catalog::Entry};

impl World {
    /// Lets the operator decide in another region if `at`, which is about to stop, is the home. Returns
    /// false if none has all of the operator's entries: the oracle cannot take those back.
    pub(super) fn leave(&mut self, at: usize) -> bool {
        if at != self.catalog_home {
            return true;
        }
        let has_all = |&other: &usize| {
            let lacking = self.regions[other].catalog.lacking(&self.regions[at].catalog);
            lacking.iter().all(|it| matches!(it.entry, Entry::Progress(_)))
        };
        let Some(other) = self.among(!(1 << at)).find(has_all) else { return false };
        self.absent_home.get_or_insert(at);
        self.catalog_home = other;
        true
    }

    /// The home writes versions again as soon as it trusts its catalog, which must have the last one.
    pub(super) fn resume_home(&mut self) {
        let Some(at) = self.absent_home else { return };
        let home = &self.regions[at];
        if !home.is_trusted() || home.started.is_catalog_regressed {
            return;
        }
        let version = home.catalog.policy.as_ref().map(|it| it.version.number);
        if version != self.oracle.versions.last().map(|it| it.number) {
            self.fail(
                Invariant::UniqueNumbers,
                format!("the home {at} continues after version {version:?}"),
            );
        } else if self.is_calm()
            && home.catalog.members == self.regions[self.catalog_home].catalog.members
        {
            self.counts.count("returns of the catalog's home");
            (self.catalog_home, self.absent_home) = (at, None);
        }
    }

    /// Makes a region the home if it can get all entries of the present one.
    pub(super) fn move_catalog(&mut self, at: usize) {
        let from = self.catalog_home;
        if at == from
            || self.absent_home.is_some()
            || !self.is_calm()
            || !self.participates(&self.regions[at])
        {
            return;
        }
        self.copy_catalog(at, from);
        let region = &self.regions[at];
        if region.is_active() && region.catalog.lacking(&self.regions[from].catalog).is_empty() {
            self.counts.count("moves of the catalog");
            self.catalog_home = at;
        }
    }
}
