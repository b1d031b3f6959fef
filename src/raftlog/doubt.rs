//! Remembers which entries a group may have acknowledged, although its log no longer has them.
//!
//! The group *claims* the last of them, and is *in doubt* until its durable log reaches the claim. The watermark file
//! has the claims before the bytes that caused them are overwritten.
//!
//! Not here: what a replica in doubt may do, and whom it asks (`tombolo-consensus`).

use crate::{Group, types::LogId};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Doubt {
    pub(crate) claim: LogId,
    /// This entry is known to have been durable, so the claim never falls below it.
    pub(crate) floor: Option<LogId>,
}

impl Doubt {
    pub(crate) fn join(self, other: Option<Self>) -> Self {
        let other = other.unwrap_or(self);
        Self { claim: self.claim.max(other.claim), floor: self.floor.max(other.floor) }
    }
}

impl Group {
    /// While the group is in doubt: an upper bound of the entries that it may have acknowledged.
    pub fn claim(&self) -> Option<LogId> {
        self.inner.shared.watermark.claim(self.id())
    }

    /// Reports that no entry after `bound` can have been committed with this group's acknowledgement.
    pub fn lower_claim(&self, bound: Option<LogId>) {
        self.inner.shared.watermark.lower_claim(self.id(), bound);
        self.inner.shared.helper.mark(true);
    }
}
