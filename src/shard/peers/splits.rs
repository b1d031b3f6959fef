//! How far other regions are with splitting a shard.
//!
//! Safety does not depend on this state. A seal waits for it only to shorten the pause in replication.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use tokio::sync::watch;
use tombolo_core::RegionId;

/// What a region has last said about a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PeerSplit {
    #[default]
    Unprepared,
    Prepared,
    Sealed,
}

/// What the links of one shard have heard about splits.
#[derive(Debug, Default)]
pub struct PeerSplits {
    states: Mutex<BTreeMap<RegionId, PeerSplit>>,
    /// The regions that have called this shard, which proves that they have split its parent.
    callers: watch::Sender<BTreeSet<RegionId>>,
}

impl PeerSplits {
    pub fn of(&self, region: RegionId) -> PeerSplit {
        self.states.lock().get(&region).copied().unwrap_or_default()
    }

    /// Records a region's own word. It may take an earlier one back, after a restart or a loss of its data.
    pub fn record(&self, region: RegionId, state: PeerSplit) {
        self.states.lock().insert(region, state);
    }

    /// After a cancellation, the regions delete their copies.
    pub fn forget_prepared(&self) {
        self.states.lock().retain(|_, it| *it != PeerSplit::Prepared);
    }

    /// The regions that have prepared or sealed the shard.
    pub fn prepared(&self) -> Vec<RegionId> {
        let states = self.states.lock();
        states.iter().filter(|(_, it)| **it != PeerSplit::Unprepared).map(|(&id, _)| id).collect()
    }

    /// Whether one of `regions` has sealed the shard.
    pub(crate) fn has_seal(&self, regions: &[RegionId]) -> bool {
        regions.iter().any(|&it| self.of(it) == PeerSplit::Sealed)
    }

    /// Those of `regions` for which a seal waits. None if one has sealed, because its link is down until then.
    pub(crate) fn unprepared(&self, mut regions: Vec<RegionId>) -> Vec<RegionId> {
        let has_sealed = self.has_seal(&regions);
        regions.retain(|&it| !has_sealed && self.of(it) == PeerSplit::Unprepared);
        regions
    }

    pub fn record_call(&self, region: RegionId) {
        self.callers.send_if_modified(|callers| callers.insert(region));
    }

    pub fn watch_callers(&self) -> watch::Receiver<BTreeSet<RegionId>> {
        self.callers.subscribe()
    }

    pub(super) fn clear(&self) {
        self.states.lock().clear();
        self.callers.send_modify(BTreeSet::clear);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seal_waits_for_all_regions_unless_one_of_them_has_sealed() {
        let (splits, [eu, ap, fenced]) = (PeerSplits::default(), [2, 3, 4].map(RegionId));
        splits.record(eu, PeerSplit::Prepared);
        splits.record(fenced, PeerSplit::Sealed);
        assert_eq!(splits.unprepared(vec![eu, ap]), [ap]);
        assert!(!splits.has_seal(&[eu, ap]));
        splits.record(eu, PeerSplit::Sealed);
        assert!(splits.unprepared(vec![eu, ap]).is_empty());
    }
}
