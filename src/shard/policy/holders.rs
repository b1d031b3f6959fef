//! The regions that hold a namespace: the one answer for trimming, tombstones, `ack_regions`, lag,
//! expiry and seeding.

use std::collections::{BTreeMap, BTreeSet};

use tombolo_core::{
    Actor, Members, NamespaceId, RegionId, VersionVector,
    policy::{Progress, Standing},
};
use tombolo_storage::PolicyState;

use crate::shard::Shard;

/// The regions that hold the namespaces, according to one shard, and what they have applied.
#[derive(Clone, Copy)]
pub struct Holders<'a> {
    pub(crate) shard: &'a Shard,
}

impl Shard {
    pub const fn holders(&self) -> Holders<'_> {
        Holders { shard: self }
    }
}

impl Holders<'_> {
    /// Calls `read` with this shard's standing and its applied log index; `None` if it has recorded no
    /// policy for the namespace, or is sealed.
    pub fn with_standing<T>(
        self,
        namespace: NamespaceId,
        read: impl FnOnce(&Standing<'_>, u64) -> T,
    ) -> Option<T> {
        static NONE: BTreeMap<RegionId, Progress> = BTreeMap::new();
        let PolicyState { recorded, frontier, members, closed, index } =
            self.shard.store().policy_state(namespace)?;
        // Checked afterwards: what the catalog's shard records after its seal is not true of any data.
        if self.shard.is_sealed() {
            return None;
        }
        let view = self.shard.topology().policies.current();
        let standing = Standing {
            tree: self.shard.topology().tree(),
            shard: self.shard.id(),
            recorded: &recorded,
            frontier: &frontier,
            members: &members,
            closed: &closed,
            others: &self.known_regions(&members),
            progress: view.live_progress(namespace).unwrap_or(&NONE),
        };
        Some(read(&standing, index))
    }

    /// Whether a region is a holder of a namespace, according to this shard.
    pub fn include(self, namespace: NamespaceId, region: RegionId) -> bool {
        self.shard.policy(namespace).is_none_or(|recorded| recorded.version().holds(region))
    }

    /// The other holders of a namespace, fenced and removed ones included.
    pub fn others(self, namespace: NamespaceId) -> BTreeSet<RegionId> {
        let mut regions = self.known_regions(&self.shard.store().members());
        if let Some(recorded) = self.shard.policy(namespace) {
            regions.retain(|&region| recorded.version().holds(region));
        }
        regions
    }

    /// The other holders, and the leavers that may have writes which this shard lacks.
    pub fn counted(self, namespace: NamespaceId) -> BTreeSet<RegionId> {
        let counted = self.with_standing(namespace, |standing, _| standing.counted());
        counted.unwrap_or_else(|| self.known_regions(&self.shard.store().members()))
    }

    /// Whether this region has the lowest number of the holders that are not excluded. It does the work
    /// on the namespace that only one region needs to do.
    pub fn is_first(self, namespace: NamespaceId) -> bool {
        let (topology, members) = (self.shard.topology(), self.shard.store().members());
        let is_present = |&region: &RegionId| {
            !members.get(region).state.is_excluded() && self.include(namespace, region)
        };
        topology.regions().iter().map(|region| region.id).find(is_present) == Some(topology.region)
    }

    /// Whether this region settles conflicts of a namespace: it is a home, or there is none and it is the
    /// first holder.
    pub fn settles(self, namespace: NamespaceId) -> bool {
        let is_home = self.shard.policy(namespace).and_then(|recorded| {
            let homes = &recorded.policy.writers.homes;
            (!homes.is_any()).then(|| homes.include(recorded.local.region))
        });
        self.shard.policies().holds(namespace)
            && is_home.unwrap_or_else(|| self.is_first(namespace))
    }

    /// The regions that must have applied an event before it can be dropped.
    pub fn required(
        self,
        namespace: NamespaceId,
        members: &Members,
        local: &VersionVector,
    ) -> Vec<Actor> {
        let counted = self.counted(namespace);
        let others = &self.known_regions(members) - &counted;
        self.shard.peers().reports(namespace).required_among(counted, others, members, local)
    }

    /// Runs `read`, which combines the holders with their reports. Returns `None` if the shard has
    /// recorded another policy meanwhile: a report may then come from a region that has served a
    /// holder which `read` did not count.
    pub(crate) fn under_one_policy<T>(
        self,
        namespace: NamespaceId,
        read: impl FnOnce() -> T,
    ) -> Option<T> {
        let stamp = self.shard.policies().stamp(namespace);
        let is_held = self.shard.policies().holds(namespace);
        let result = is_held.then(read)?;
        (self.shard.policies().stamp(namespace) == stamp).then_some(result)
    }

    /// All other regions that were ever members.
    pub(crate) fn known_regions(self, members: &Members) -> BTreeSet<RegionId> {
        let topology = self.shard.topology();
        let listed = topology.regions();
        let all = listed.iter().map(|region| region.id).chain(members.iter().map(|(id, _)| id));
        all.filter(|&region| region != topology.region).collect()
    }
}
