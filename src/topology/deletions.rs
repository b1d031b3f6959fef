//! Deleted namespaces, and the regions' proofs that they have erased them.
//!
//! Not here: erasing (`tombolo-upkeep`), and asking for and publishing a proof (`tombolo-control`).

use std::collections::BTreeMap;

use tombolo_core::{
    MemberState, RegionId,
    catalog::{Deletion, Region},
    policy::{Progress, ShardProgress, Stage, Stamp},
};

use crate::Topology;

/// What the catalog has on a deleted namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeletedNamespace {
    pub deletion: Deletion,
    pub progress: BTreeMap<RegionId, Progress>,
    /// Whether its last policy required encryption, and this region has been a holder.
    pub required_encryption: bool,
}

impl DeletedNamespace {
    /// The progress of a region whose shards have all erased the namespace since its deletion. An entry
    /// from before proves nothing: even a region that had left may have had values for review.
    pub fn erased_in(&self, topology: &Topology, region: &Region) -> Option<&Progress> {
        let is_erased = |it: &ShardProgress| {
            it.stamp == Stamp::ZERO && it.stage == Stage::Absent && it.erasures > 0
        };
        // An old disk image has brought the data back.
        let is_regressed = region.member().state == MemberState::Regressed;
        let progress = self.progress.get(&region.id).filter(|_| !is_regressed);
        progress.filter(|it| it.all(topology.tree(), region.member().incarnation, is_erased))
    }

    /// Whether every node of every region that can still report has purged it.
    pub fn is_proven(&self, topology: &Topology) -> bool {
        let is_purged = |it: &Progress| it.is_purged_everywhere(topology.tree());
        topology.regions().iter().all(|region| {
            region.member().state == MemberState::Removed
                || self.erased_in(topology, region).is_some_and(is_purged)
        })
    }
}
