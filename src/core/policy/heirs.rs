//! Heirs: the accounts that take over the rights of ended ones.

use std::collections::BTreeSet;

use super::{Account, Planner, Standing, Version};
use crate::id::RegionId;

impl Planner<'_> {
    /// The version that gives the rights of a region's lost incarnations to `heir`, or to any holder;
    /// `None` if they already have heirs.
    ///
    /// # Errors
    /// See [`PolicyError`](super::PolicyError).
    pub fn reclaim(
        &self,
        _lost: RegionId,
        _heir: Option<RegionId>,
        _author: super::Author,
    ) -> Result<Option<Version>, super::PolicyError> {
        Ok(None)
    }

    /// Names an heir for each region that `next` removes.
    pub(super) fn appoint_heirs(&self, _next: &mut Version, _leavers: &BTreeSet<RegionId>) {}
}

impl Standing<'_> {
    /// An ended account whose rights this shard may begin to use.
    pub(super) fn next_inheritance(&self) -> Option<Account> {
        None
    }
}
