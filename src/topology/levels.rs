//! The release levels of the regions ([`tombolo_core::level`]), and the one at which this region
//! writes.
//!
//! What a region writes travels to all others, some of them through a third one, so it writes at the lowest level
//! of all regions: the *shared level*. Links report both levels, and the roster remembers the shared one. Levels never
//! fall, so a region that lacks the latest report only writes at a lower level than it could.
//!
//! Invariants:
//! * No level is below [`OLDEST`]. Links refuse a region that still runs at a lower level.
//! * Only the roster says whether this region has a higher level.
//! * No level is a record. Writing one by itself, a region on an old disk image would fork its history,
//!   and a backup would carry it into another cluster.
//!
//! Not here: how a region raises its level ([`tombolo_core::roster`]), and the links, which carry
//! nothing that the receiving region does not understand (`tombolo-replication`).

use std::collections::BTreeMap;

use tokio::sync::watch;
use tombolo_core::{
    RegionId,
    level::{OLDEST, released},
};

use crate::Topology;

/// The highest levels that this node knows.
#[derive(Clone, Debug, Default)]
pub struct Levels(watch::Sender<Known>);

#[derive(Debug, Default)]
struct Known {
    regions: BTreeMap<RegionId, u32>,
    shared: u32,
    needed: u32,
}

impl Known {
    /// A region has the oldest level until a higher one is known.
    fn of(&self, region: RegionId) -> u32 {
        self.regions.get(&region).map_or(OLDEST, |&level| level.max(OLDEST))
    }
}

/// Raises a level, and returns whether it was lower.
fn raise(known: &mut u32, level: u32) -> bool {
    let is_higher = *known < level;
    *known = level.max(*known);
    is_higher
}

impl Levels {
    pub fn raise(&self, region: RegionId, level: u32) {
        self.0.send_if_modified(|known| raise(known.regions.entry(region).or_default(), level));
    }

    /// Notes that the roster of this region, or of another one, has this shared level.
    pub fn raise_shared(&self, level: u32) {
        self.0.send_if_modified(|known| raise(&mut known.shared, level));
    }

    /// Notes that another region writes at this level.
    pub fn raise_needed(&self, level: u32) {
        self.0.send_if_modified(|known| raise(&mut known.needed, level));
    }

    /// The level that this region needs for its links; 0 until another one has made contact.
    pub fn needed(&self) -> u32 {
        self.0.borrow().needed
    }

    /// Notifies when a level rises.
    pub fn subscribe(&self) -> watch::Receiver<impl Send + Sync + use<>> {
        self.0.subscribe()
    }

    /// Waits until each of these regions is known to have `level`.
    pub async fn wait_for(&self, regions: &[RegionId], level: u32) {
        let mut levels = self.0.subscribe();
        levels.wait_for(|known| regions.iter().all(|&it| known.of(it) >= level)).await.ok();
    }

    /// The level that all nodes of a region support.
    pub fn of(&self, region: RegionId) -> u32 {
        self.0.borrow().of(region)
    }

    /// The highest shared level that a roster is known to have.
    pub fn shared(&self) -> u32 {
        self.0.borrow().shared.max(OLDEST)
    }
}

impl Topology {
    /// The other regions whose levels count. Those that join must understand what is written already.
    pub fn established_peers(&self) -> impl Iterator<Item = RegionId> + use<> {
        let peers = self.peers().into_iter();
        peers.filter(|peer| !peer.member().state.is_joining()).map(|peer| peer.id)
    }

    /// The regions that keep this one from writing at `level`.
    pub fn regions_below(&self, level: u32) -> Vec<RegionId> {
        if level <= self.written_level() {
            return Vec::new();
        }
        let regions = std::iter::once(self.region).chain(self.established_peers());
        regions.filter(|&region| self.levels.of(region) < level).collect()
    }

    /// The level at which this region writes, so that all others understand it.
    pub fn written_level(&self) -> u32 {
        let own = self.levels.of(self.region);
        let floor = self.levels.shared();
        if own <= floor {
            return released(own);
        }
        let others = self.established_peers().map(|peer| self.levels.of(peer).max(floor));
        released(others.fold(own, u32::min))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_highest_report_counts() {
        let levels = Levels::default();
        for level in [OLDEST, OLDEST + 2, 0] {
            levels.raise(RegionId(2), level);
            levels.raise_shared(level);
        }
        assert_eq!(
            (levels.of(RegionId(2)), levels.of(RegionId(1)), levels.shared()),
            (OLDEST + 2, OLDEST, OLDEST + 2)
        );
    }
}
