//! The release levels of the regions ([`tombolo_core::level`]), and the one at which this region
//! writes.
//!
//! Up to the level [`LOCAL`], a region writes at its own. Above it, what a region writes travels to
//! all others, some of them through a third one, so it writes at the lowest level of all regions. A
//! region records such a level beside users and roles, from where it is replicated. Levels never fall,
//! so a region that does not have the latest entry only writes at a lower level than it could.
//!
//! Invariants:
//! * Only the roster says which level this region has. The entries may come from a backup of another
//!   cluster.
//! * Levels up to [`LOCAL`] are not recorded; links report them. An earlier version that restored such
//!   an entry would write at a level that it cannot execute.
//!
//! Not here: how a region raises its level ([`tombolo_core::roster`]), and the links, which carry
//! nothing that the receiving region does not understand (`tombolo-replication`).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::{
    sync::watch,
    time::{Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    DecodeError, MemberState, RegionId,
    access::policy::Merge,
    catalog::Entry,
    codec::{Codec, Reader, Writer},
    level::{FIRST, LOCAL, POLICIES, exported, released},
};

use super::{access::AccessError, topology::Topology};
use crate::shards::Shards;

/// Time between two comparisons of the levels.
const INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(5);
/// Longer than links take to connect, and to send a heartbeat.
const LEVELS_WAIT: Duration = Duration::from_secs(10);

/// The level of a region, in the namespace `access`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RegionLevel {
    region: RegionId,
    level: u32,
}

impl Codec for RegionLevel {
    const BYTES_MIN: usize = 2;

    fn encode(&self, writer: &mut Writer) {
        self.region.encode(writer);
        self.level.encode(writer);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { region: Codec::decode(reader)?, level: Codec::decode(reader)? })
    }
}

impl Merge for RegionLevel {
    fn merge(self, other: Self) -> Self {
        Self { level: self.level.max(other.level), ..self }
    }
}

impl Entry for RegionLevel {
    const KIND: &'static str = "level";
    type Id = RegionId;

    fn id(&self) -> &RegionId {
        &self.region
    }
}

/// The highest level that this node knows of each region.
#[derive(Clone, Debug, Default)]
pub struct Levels(watch::Sender<Arc<BTreeMap<RegionId, u32>>>);

impl Levels {
    pub fn raise(&self, region: RegionId, level: u32) {
        self.0.send_if_modified(|levels| {
            let is_higher = levels.get(&region).is_none_or(|&known| known < level);
            if is_higher {
                Arc::make_mut(levels).insert(region, level.max(FIRST));
            }
            is_higher
        });
    }

    /// Takes the recorded levels of the regions other than `own`.
    pub(super) fn update(&self, own: RegionId, entries: impl IntoIterator<Item = RegionLevel>) {
        let others = entries.into_iter().filter(|entry| entry.region != own);
        others.for_each(|entry| self.raise(entry.region, entry.level));
    }

    /// Waits until each of these regions is known to have `level`.
    pub(super) async fn wait_for(&self, regions: &[RegionId], level: u32) {
        let mut levels = self.0.subscribe();
        levels.wait_for(|known| regions.iter().all(|&it| level_in(known, it) >= level)).await.ok();
    }

    /// The level that all nodes of a region support.
    pub fn of(&self, region: RegionId) -> u32 {
        level_in(&self.0.borrow(), region)
    }
}

/// A region has the first level until a higher one is known.
fn level_in(levels: &BTreeMap<RegionId, u32>, region: RegionId) -> u32 {
    levels.get(&region).copied().unwrap_or(FIRST)
}

/// The end of a wait for levels, which leaves time for the refusal.
pub(super) fn levels_deadline(deadline: Instant) -> Instant {
    let now = Instant::now();
    now + LEVELS_WAIT.min(deadline.saturating_duration_since(now) / 2)
}

impl Topology {
    /// The regions that keep this one from writing at `level`, which is above [`LOCAL`].
    pub fn regions_below(&self, level: u32) -> Vec<RegionId> {
        let peers = self.peers().into_iter().filter(|peer| !peer.member().state.is_joining());
        let regions = std::iter::once(self.region).chain(peers.map(|peer| peer.id));
        regions.filter(|&region| self.levels.of(region) < level).collect()
    }

    /// The level at which this region writes, so that all others understand it. Regions that join
    /// are not counted: they must understand what the others have written.
    pub fn written_level(&self) -> u32 {
        let mut peers = self.peers();
        peers.retain(|peer| !peer.member().state.is_joining());
        let others = peers.iter().map(|peer| self.levels.of(peer.id).max(LOCAL));
        released(others.fold(self.levels.of(self.region), u32::min))
    }

    /// The level that other regions, and programs that restore a backup, need for this region's data.
    pub fn exported_level(&self) -> u32 {
        let of_policies = if self.policies.current().is_in_use { POLICIES } else { FIRST };
        exported(self.written_level()).max(of_policies)
    }
}

impl Shards {
    /// Waits a moment for all regions to report `level`, as those of a new cluster do just after their
    /// start. Returns the regions that are still not known to have it.
    pub async fn await_written_level(&self, level: u32, deadline: Instant) -> Vec<RegionId> {
        let (topology, until) = (self.topology(), levels_deadline(deadline));
        let regions = topology.regions_below(level);
        if regions.is_empty() {
            return regions;
        }
        self.await_own_level(deadline).await;
        if level <= topology.levels.of(topology.region) {
            timeout_at(until, topology.levels.wait_for(&regions, level)).await.ok();
        }
        topology.regions_below(level)
    }

    /// Passes on the level at which this region writes, and records the region's own level, until
    /// `shutdown` fires.
    pub async fn follow_levels(&self, write_at: impl Fn(u32), shutdown: CancellationToken) {
        let topology = self.topology();
        let mut changes = topology.levels.0.subscribe();
        let mut recorded = FIRST;
        loop {
            write_at(topology.written_level());
            let level = exported(topology.levels.of(topology.region));
            let shard = self.catalog_shard();
            let is_due = recorded < level && shard.is_leader();
            if is_due && shard.own_member().state == MemberState::Active {
                match self.record_level(topology.region, level).await {
                    Ok(()) => recorded = level,
                    Err(error) => tracing::debug!(%error, "the release level is not recorded yet"),
                }
            }
            // Cancellation safe: all branches only wait.
            tokio::select! {
                () = shutdown.cancelled() => return,
                _ = changes.changed() => {}
                () = tokio::time::sleep(INTERVAL) => {}
            }
        }
    }

    async fn record_level(&self, region: RegionId, level: u32) -> Result<(), AccessError> {
        let entry = RegionLevel { region, level };
        let merge = |present: Option<RegionLevel>| {
            Ok(present.map_or_else(|| entry.clone(), |present| present.merge(entry.clone())))
        };
        self.change_access(&region, Instant::now() + TIMEOUT, merge).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use tombolo_core::catalog::{access_bytes, merged};

    use super::*;

    #[test]
    fn the_stored_form_does_not_change_and_the_highest_level_counts() {
        let entry = |level| RegionLevel { region: RegionId(2), level };
        assert_eq!(access_bytes(&entry(3)), &b"\x01\x02\x03"[..]);
        let versions = [entry(3), entry(4), entry(2)];
        assert_eq!(merged(versions.each_ref().map(access_bytes)), Ok(Some(entry(4))));

        let levels = Levels::default();
        levels.update(RegionId(1), versions);
        levels.raise(RegionId(2), 1);
        assert_eq!((levels.of(RegionId(2)), levels.of(RegionId(1))), (4, FIRST));
    }

    #[test]
    fn a_restored_entry_does_not_raise_the_own_region() {
        let (levels, region) = (Levels::default(), RegionId(1));
        levels.update(region, [RegionLevel { region, level: 5 }]);
        assert_eq!(levels.of(region), FIRST);
    }
}
