//! Deleted namespaces, and the regions' proofs that they have erased them.
//!
//! Not here: erasing (`collect/deleted`), and publishing a proof (`policy/publish`).

use std::{cmp::Reverse, collections::BTreeMap};

use tombolo_core::{
    Content, MemberState, RegionId,
    catalog::{Deletion, PolicyEntry, Region},
    command::Operation,
    level,
    policy::{Progress, ShardProgress, Stage, Stamp},
};

use super::{Topology, write::put};
use crate::shards::Shards;

/// The number of complete proofs that a deletion leaves in the catalog. Incomplete ones always stay.
const PROOFS_MAX: usize = 32;
/// The most proofs that one deletion removes.
const REMOVALS_MAX: usize = 4;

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
    fn is_proven(&self, topology: &Topology) -> bool {
        let is_purged = |it: &Progress| it.is_purged_everywhere(topology.tree());
        topology.regions().iter().all(|region| {
            region.member().state == MemberState::Removed
                || self.erased_in(topology, region).is_some_and(is_purged)
        })
    }
}

impl Shards {
    /// The writes that ask for the proofs of a namespace's deletion, and remove the oldest complete ones.
    /// Other regions need no release level: until they understand it, the status waits for them.
    pub(super) fn request_proofs(&self, name: &str) -> Vec<Operation> {
        let topology = self.topology();
        let id = self.catalog().current().named(name).map(|namespace| namespace.id);
        let Some(namespace) = id.filter(|_| level::THIRD <= topology.levels.of(topology.region))
        else {
            return Vec::new();
        };
        let view = topology.policies.current();
        let mut proven: Vec<_> =
            view.deleted.values().filter(|it| it.is_proven(topology)).collect();
        proven.sort_by_key(|it| Reverse(it.deletion.time));
        let old = proven.into_iter().skip(PROOFS_MAX).rev().take(REMOVALS_MAX);
        let keys = old.flat_map(|it| {
            it.progress.values().map(PolicyEntry::catalog_key).chain([it.deletion.catalog_key()])
        });
        let removals =
            keys.map(|key| Operation { key, content: Content::Tombstone, context: None });
        let new = Deletion { namespace, name: name.to_owned(), time: self.clock().now() };
        removals.chain([put(new.catalog_key(), new.to_bytes())]).collect()
    }
}
