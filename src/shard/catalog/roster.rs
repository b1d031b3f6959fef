//! The roster that this node knows, and the topology that follows it.
//!
//! Not here: the rules ([`tombolo_core::roster`]), changes (`tombolo-control`), and the members of the Raft
//! groups, which follow the roster (`tombolo-consensus`).

use std::{collections::BTreeSet, sync::Arc};

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    NodeId,
    roster::{Applicant, Roster},
};

use tombolo_core::split::SplitDecision;

use crate::shards::Shards;

impl Shards {
    /// The newest roster that this node knows. Empty until the region has one.
    pub fn roster(&self) -> Arc<Roster> {
        let (applied, remembered) = (self.applied_roster(), self.remembered.borrow().clone());
        if applied.version < remembered.version { remembered } else { applied }
    }

    pub fn split_decision(&self) -> SplitDecision {
        self.roster().split_decision(self.topology().tree())
    }

    /// The number of shards that the region should have.
    pub fn wanted_count(&self) -> u16 {
        self.split_decision().count
    }

    pub fn applied_roster(&self) -> Arc<Roster> {
        self.catalog_shard().store().watch_roster().borrow().clone()
    }

    /// Starts with a roster that this node has applied before. It counts until the replica of the
    /// catalog's shard has caught up with it.
    #[must_use]
    pub fn with_roster(self, roster: Arc<Roster>) -> Self {
        self.remembered.send_replace(roster);
        self.topology().splits.follow(&self.roster());
        self.topology().encrypted.follow(&self.roster());
        let located = self.topology().without_original(Roster::clone(&self.roster()));
        self.located.send_replace(Arc::new(located));
        self
    }

    /// Uses the roster of another node in the same way, if it is newer than the known one.
    pub fn learn_roster(&self, roster: Roster) {
        self.remembered.send_if_modified(|known| {
            let is_newer = known.version < roster.version;
            if is_newer {
                *known = Arc::new(roster);
            }
            is_newer
        });
    }

    /// Follows the roster with the latest known addresses of the nodes.
    pub fn watch_located_nodes(&self) -> watch::Receiver<Arc<Roster>> {
        self.located.subscribe()
    }

    /// Waits until the topology follows this version of the roster, or a later one.
    pub async fn wait_for_roster(&self, version: u64) {
        // The sender lives as long as `self`.
        let _ = self.located.subscribe().wait_for(|roster| version <= roster.version).await;
    }

    /// Uses the addresses that a node of this region reports, until the roster has them. Returns
    /// whether it is one.
    pub fn record_move(&self, node: &Applicant) -> bool {
        let roster = self.roster();
        let mut is_known = false;
        self.moves.send_if_modified(|moves| {
            let before = moves.clone();
            is_known = moves.record(&roster, node);
            *moves != before
        });
        is_known
    }

    /// Keeps the topology current until `shutdown` fires. Tells `retain` which nodes remain.
    pub async fn follow_roster(
        &self,
        retain: impl Fn(&BTreeSet<NodeId>),
        shutdown: CancellationToken,
    ) {
        let applied = self.catalog_shard().store().watch_roster();
        let worker = self.tasks().worker("roster").waking_on(applied).until(shutdown);
        let mut worker =
            worker.waking_on(self.moves.subscribe()).waking_on(self.remembered.subscribe());
        while let Some(_pass) = worker.next_pass().await {
            let recorded = self.roster();
            let moved = self.moves.borrow().apply(&recorded);
            let roster = Arc::new(self.topology().without_original(moved));
            self.topology().nodes.follow(&roster);
            self.topology().splits.follow(&roster);
            self.topology().encrypted.follow(&roster);
            self.topology().levels.raise(self.topology().region, roster.level);
            self.topology().levels.raise_shared(roster.shared_level);
            let nodes: BTreeSet<NodeId> = self.topology().nodes().iter().map(|it| it.id).collect();
            self.clock().set_nodes(&nodes);
            retain(&nodes);
            self.topology().regions.retain_nodes(&nodes);
            // Last, because `wait_for_roster` promises the effects above.
            self.located.send_replace(roster);
        }
    }
}
