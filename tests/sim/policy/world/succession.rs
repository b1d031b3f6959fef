//! Moves the catalog's home, so that several regions write the versions of one policy.
//!
//! Not here: the handover itself, and forced moves ([`crate::catalog`]).

use super::World;

impl World {
    /// Makes a region the home if it can get all entries of the present one.
    pub(super) fn move_catalog(&mut self, at: usize) {
        let from = self.catalog_home;
        if at == from || !self.is_calm() || !self.participates(&self.regions[at]) {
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
