//! Refuses writes that add data while a disk is nearly full.
//!
//! A full disk would stop the Raft log, and with it the node. Below the reserve, a node gives up
//! leading, and gets no entries (`tombolo-consensus`). If the other voters are no majority, only reads,
//! deletes and background work continue.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
};

use parking_lot::Mutex;
use tombolo_core::{NodeId, ShardId};

use crate::error::ShardError;

/// Writes are accepted again when the free space exceeds the reserve by an eighth, but at most by
/// this much.
const MARGIN_MAX_BYTES: u64 = 64 << 20;

/// The free space on the disks of the region's nodes, as last measured.
#[derive(Debug)]
pub struct Headroom {
    own: NodeId,
    reserve_bytes: u64,
    free_bytes: AtomicU64,
    disk_bytes: AtomicU64,
    is_low: AtomicBool,
    /// The free bytes of the other nodes whose disks are nearly full.
    others: Mutex<BTreeMap<NodeId, u64>>,
}

impl Headroom {
    /// The disk of node `own` counts as empty until the first call of [`Headroom::observe`].
    pub fn new(own: NodeId, reserve_bytes: u64) -> Self {
        let free_bytes = AtomicU64::new(u64::MAX);
        let (is_low, others) = (AtomicBool::new(false), Mutex::default());
        Self { own, reserve_bytes, free_bytes, disk_bytes: AtomicU64::new(0), is_low, others }
    }

    /// Records the free space of this node's disk. Writes are accepted again only when it exceeds
    /// the reserve by a margin, so that the state does not flap.
    pub fn observe(&self, free_bytes: u64) {
        self.free_bytes.store(free_bytes, Ordering::Relaxed);
        let reserve_bytes = self.reserve_bytes;
        let was_low = self.is_low.load(Ordering::Relaxed);
        let margin = if was_low { (reserve_bytes / 8).min(MARGIN_MAX_BYTES) } else { 0 };
        let limit = reserve_bytes.saturating_add(margin);
        let is_low = free_bytes < limit;
        self.is_low.store(is_low, Ordering::Relaxed);
        match (was_low, is_low) {
            (false, true) => tracing::error!(
                free_bytes,
                reserve_bytes,
                "the disk is nearly full: its shards accept writes only if most of their voters have room"
            ),
            (true, false) => {
                tracing::info!(free_bytes, "the disk has free space: writes are accepted again")
            }
            (true, true) | (false, false) => {}
        }
    }

    /// Records all other nodes whose disks are nearly full, and their free bytes.
    pub fn observe_others(&self, low: impl IntoIterator<Item = (NodeId, u64)>) {
        let low = BTreeMap::from_iter(low);
        let previous = std::mem::replace(&mut *self.others.lock(), low.clone());
        for (node, free_bytes) in low.iter().filter(|(node, _)| !previous.contains_key(node)) {
            tracing::error!(
                %node,
                free_bytes,
                "another node's disk is nearly full: its shards accept writes only if most of their voters have room"
            );
        }
        for node in previous.keys().filter(|node| !low.contains_key(node)) {
            tracing::info!(%node, "another node's disk has enough free space again");
        }
    }

    /// Records the size of this node's disk, which can grow.
    pub fn observe_size(&self, disk_bytes: u64) {
        self.disk_bytes.store(disk_bytes, Ordering::Relaxed);
    }

    /// The size of this node's disk; 0 if it is unknown.
    pub fn disk_bytes(&self) -> u64 {
        self.disk_bytes.load(Ordering::Relaxed)
    }

    pub const fn reserve_bytes(&self) -> u64 {
        self.reserve_bytes
    }

    /// The free space of this node's disk.
    pub fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }

    /// The free space beyond the reserve.
    pub fn spare_bytes(&self) -> u64 {
        self.free_bytes().saturating_sub(self.reserve_bytes)
    }

    /// Whether this node's disk is nearly full.
    pub fn is_low(&self) -> bool {
        self.is_low.load(Ordering::Relaxed)
    }

    /// `without_room` gets whether this node's disk is nearly full, and returns a voter that keeps the shard from growing.
    pub(crate) fn check(
        &self,
        shard: ShardId,
        without_room: impl FnOnce(bool) -> Option<NodeId>,
    ) -> Result<(), ShardError> {
        let is_low = self.is_low();
        if !is_low && self.others.lock().is_empty() {
            return Ok(());
        }
        match without_room(is_low) {
            Some(node) => {
                let other = self.others.lock().get(&node).copied().filter(|_| node != self.own);
                Err(ShardError::DiskFull {
                    shard,
                    node,
                    free_bytes: other.unwrap_or(self.free_bytes()),
                })
            }
            // It is about to hand its leadership over.
            None if is_low => Err(ShardError::NotLeader { shard, leader: None }),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_are_refused_below_the_reserve_and_accepted_well_above_it() {
        let headroom = Headroom::new(NodeId(1), 800);
        assert!(!headroom.is_low(), "not measured yet");
        for (free, is_low) in [(800, false), (799, true), (850, true), (900, false), (0, true)] {
            headroom.observe(free);
            assert_eq!(headroom.is_low(), is_low, "{free}");
        }
        let refused = headroom.check(ShardId(3), |_| Some(NodeId(1))).unwrap_err().to_string();
        assert!(refused.contains("node 1") && refused.contains("0 bytes are free"), "{refused}");
    }

    #[test]
    fn writes_are_refused_while_a_full_voter_is_needed() {
        let headroom = Headroom::new(NodeId(1), 800);
        headroom.observe(10_000);
        headroom.observe_others([(NodeId(2), 60), (NodeId(3), 70)]);
        assert!(headroom.check(ShardId(1), |_| None).is_ok());
        assert!(!headroom.is_low(), "this node has enough space");
        let refused = headroom.check(ShardId(0), |_| Some(NodeId(3))).unwrap_err().to_string();
        assert!(refused.contains("node 3") && refused.contains("70 bytes are free"), "{refused}");
        headroom.observe_others(None);
        assert!(headroom.check(ShardId(0), |_| unreachable!()).is_ok());
    }
}
