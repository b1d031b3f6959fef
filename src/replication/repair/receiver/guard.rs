//! Keeps a repair from copying damage, until all regions have release level 4.
//!
//! At different frontiers, a merge takes a value that the source has lost for deleted, and would remove
//! the last copy. A real deletion has a tombstone until this region has applied it.

use std::{
    collections::HashSet,
    hash::{BuildHasher as _, RandomState},
};

use tombolo_core::repair::RecordDiff;

use super::{Repair, RepairError, broken};
use crate::repair::cause::{DifferenceCause, Frontiers};

pub(super) struct DamageGuard {
    frontiers: Frontiers,
    /// The hashes of the keys whose tombstones the source has sent. They precede all absences.
    deleted: HashSet<u64>,
    hasher: RandomState,
}

impl DamageGuard {
    pub(super) fn new(frontiers: Frontiers) -> Self {
        Self { frontiers, deleted: HashSet::new(), hasher: RandomState::new() }
    }

    /// Fails if no write explains one of the next diffs.
    pub(super) async fn check(
        &mut self,
        repair: &Repair,
        diffs: &[RecordDiff],
    ) -> Result<(), RepairError> {
        for diff in diffs {
            let hash = self.hasher.hash_one(&diff.key);
            if diff.is_dead && !diff.is_absence() {
                self.deleted.insert(hash);
            }
            if self.deleted.contains(&hash) {
                continue;
            }
            let record = repair.shard.record(repair.namespace.id, &diff.key).await?;
            if self.frontiers.cause(diff, record.as_ref(), true) == DifferenceCause::Damage {
                return Err(broken(
                    "a key differs after the same writes, and such damage can be repaired only \
                     while no write is in flight: stop the writes to the namespace until the repair \
                     has finished",
                ));
            }
        }
        Ok(())
    }
}
