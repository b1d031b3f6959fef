//! The failovers that a policy allows: on an operator's command, and when the home is silent.
//!
//! Invariant: under automatic failover, two regions that are not fenced never accept writes at once.

use std::collections::{BTreeMap, BTreeSet};

use super::{Author, EpochKind, Failover, FailoverMode, Planner, PolicyError};
use crate::id::RegionId;

impl Planner<'_> {
    /// The failover that an operator asks for; see [`fail_over`](Self::fail_over).
    ///
    /// Under automatic failover, it is an automatic one that begins early. It is forced only if fences
    /// have made that impossible, and then waits for every holder that is left.
    ///
    /// # Errors
    /// See [`PolicyError`].
    pub fn take_over(
        &self,
        from: Option<RegionId>,
        author: Author,
    ) -> Result<Option<Failover>, PolicyError> {
        let (settings, writers) = (&self.present.version.settings, &self.present.writers);
        if settings.failover == FailoverMode::Manual {
            return self.fail_over(from, EpochKind::Forced, author);
        }
        let (own, holders, unleased) = (author.region, self.holders(settings), self.unleased());
        let mut left = holders.clone();
        left.retain(|&it| self.is_present(it));
        let has_majority = holders.len() < 2 * left.len();
        if has_majority && unleased.is_empty() {
            // Another epoch would only restart the wait.
            let is_waiting = writers.needs_majority && writers.homes.include(own);
            return Ok(self.fail_over(from, EpochKind::Automatic, author)?.filter(|_| !is_waiting));
        }
        // Without a majority, even an open home gets no lease, and has to take over from itself.
        let unknown = BTreeMap::new();
        let planner = if has_majority { *self } else { Planner { progress: &unknown, ..*self } };
        let Some(mut failover) = planner.fail_over(from, EpochKind::Forced, author)? else {
            return Ok(None);
        };
        if has_majority {
            self.busy(&unleased & &left, "have switched automatic failover on, or are fenced")?;
        }
        left.remove(&own);
        failover.writers.previous = left;
        Ok(Some(failover))
    }

    /// The failover that replaces a silent home by the author's region, if the policy allows one.
    pub fn replace_silent_home(&self, author: Author) -> Option<Failover> {
        let is_allowed = self.present.version.settings.failover == FailoverMode::Auto
            && self.unleased().is_empty();
        is_allowed.then(|| self.fail_over(None, EpochKind::Automatic, author).ok()?)?
    }

    /// The holders that may not have recorded that automatic failover is on, and write without a lease.
    fn unleased(&self) -> BTreeSet<RegionId> {
        let version = &self.present.version;
        let has_switched = |region| {
            self.progress.get(&region).is_some_and(|it| {
                it.covering(self.tree)
                    .all(|it| it.is_some_and(|it| version.failover_switched <= it.stamp.version))
            })
        };
        let mut holders = self.holders(&version.settings);
        // No holder has recorded a version before the first one.
        holders.retain(|&it| 1 < version.failover_switched && !has_switched(it));
        holders
    }
}
