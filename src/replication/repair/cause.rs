//! Tells damage from writes in flight, key by key.
//!
//! A record depends only on the writes of its key, and its context covers them. So if both snapshots
//! had applied all writes in both contexts, the records must be equal, whatever else was in flight.
//! That holds only if neither side has forgotten a write that the other lacks.

use tombolo_core::{Record, VersionVector, repair::RecordDiff};

/// Why a key differs. Later ones are worse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DifferenceCause {
    /// One side has not applied a write of the key.
    InFlight,
    /// It can be told when replication has caught up.
    Undecided,
    Damage,
}

/// What the two snapshots of a comparison had applied.
pub(super) struct Frontiers {
    pub(super) local: VersionVector,
    pub(super) source: VersionVector,
    /// Whether no repair was being merged here.
    pub(super) is_exact: bool,
    /// Whether each side had applied all that the other has forgotten, as far as that is known.
    pub(super) is_recalled: bool,
}

impl Frontiers {
    /// `record` is this side's, read after the snapshots. `has_caught_up` says whether this side had by
    /// then applied all that the source's snapshot has.
    pub(super) fn cause(
        &self,
        diff: &RecordDiff,
        record: Option<&Record>,
        has_caught_up: bool,
    ) -> DifferenceCause {
        if self.is_exact && self.local == self.source {
            return DifferenceCause::Damage;
        }
        let is_shared = |it| self.local.covers_all(it) && self.source.covers_all(it);
        let was_deleted_since = diff.is_absence() && record.is_none_or(Record::is_dead);
        let is_settled =
            is_shared(&diff.context) && record.is_none_or(|it| is_shared(it.context()));
        if was_deleted_since || !is_settled {
            DifferenceCause::InFlight
        } else if !self.is_exact || !self.is_recalled || (diff.is_absence() && !has_caught_up) {
            // The source sends no tombstones, so its deletion shows only when it arrives.
            DifferenceCause::Undecided
        } else {
            DifferenceCause::Damage
        }
    }
}
