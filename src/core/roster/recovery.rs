//! The roster after a forced recovery.

use std::collections::{BTreeMap, BTreeSet};

use super::Roster;
use crate::id::{NodeId, ShardId};

/// The lost nodes may have admitted nodes that no survivor knows.
const SKIPPED_IDS: u64 = 100;

impl Roster {
    /// Forgets lost nodes. Each shard in `forced` has that node as its only voter, and keeps no lost host, so that
    /// the allocator can add others. `None` if nothing changes.
    pub fn without_lost(
        &self,
        lost: &BTreeSet<NodeId>,
        forced: &BTreeMap<ShardId, NodeId>,
        catalog: ShardId,
    ) -> Option<Self> {
        let next = self.changed(|next| {
            if forced.contains_key(&catalog) && lost.iter().any(|it| self.nodes.contains_key(it)) {
                next.next_id = next.next_id.saturating_add(SKIPPED_IDS);
            }
            lost.iter().for_each(|&node| next.forget(node));
            for (&shard, &voter) in forced {
                let hosts = next.hosts(shard);
                if !hosts.is_disjoint(lost) || !hosts.contains(&voter) {
                    let remaining = hosts.into_iter().filter(|it| next.nodes.contains_key(it));
                    next.end_move(shard, remaining.chain([voter]).collect());
                }
            }
        });
        (next.nodes != self.nodes || next.placement != self.placement).then_some(next)
    }

    /// The same roster in the next version.
    #[must_use]
    pub fn renewed(&self) -> Self {
        self.changed(|_| {})
    }
}
