//! Splitting shards inside one region. `docs/internals/splitting.md` explains the steps.
//!
//! Nothing here is stored: after a crash, the roster, the seal and the children's data and logs show what is
//! left to do.
//!
//! Invariants:
//! * A child that has Raft state is never built: its data would go back to the seal.
//! * A parent's group runs until the roster has its children, so that every voter can learn of the seal.
//! * Every node takes the lowest id first, so that nodes and regions never wait for each other in a circle.
//!
//! Not here: copying (`tombolo-storage`), dropping parents (`supervisor.rs`), other regions
//! (`tombolo-replication`).

mod children;
mod decision;
mod hooks;
mod prepare;
mod progress;
mod replace;
mod seal;
mod splitter;
mod stopwatch;
mod wait;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;
use tombolo_core::{MemberState, NodeId, RegionId, ShardId};
use tombolo_shard::Shards;

pub(crate) use self::splitter::Splitter;
pub use self::{
    hooks::SplitStep,
    progress::{ShardSplit, SplitPhase, SplitProgress},
};
use crate::placement::Placement;

/// The splits of this region, and this node's part in them.
pub struct Splits {
    pub(crate) shards: Shards,
    pub(crate) placement: Arc<Placement>,
    /// Of all nodes that are splitting a shard, this one included.
    reports: Mutex<BTreeMap<NodeId, BTreeMap<ShardId, ShardSplit>>>,
    /// The round and the wanted number of shards, and since when this node knows them.
    decision: Mutex<Option<((u32, u16), Instant)>>,
    /// The step before which a test suspends splits, and whether one has reached it.
    suspension: Mutex<Option<(SplitStep, bool)>>,
}

impl Splits {
    pub(crate) fn new(placement: Arc<Placement>) -> Self {
        let (reports, decision, suspension) = Default::default();
        Self { shards: placement.shards.clone(), placement, reports, decision, suspension }
    }

    /// This region and those of its peers that are not active, so that shards must not split. Only on the leader of the
    /// catalog's shard.
    pub async fn unready_regions(&self, deadline: Instant) -> Vec<(RegionId, MemberState)> {
        self.shards.await_own_level(deadline).await;
        let topology = self.shards.topology();
        let listed = topology.region(topology.region).map(|it| it.member());
        let own = self.shards.ids().filter_map(|id| self.shards.member_in(id)).chain(listed);
        let own = own.map(|it| it.state).find(|&state| state != MemberState::Active);
        let peers = topology.peers().into_iter().map(|it| (it.id, it.member().state));
        let all = own.map(|state| (topology.region, state)).into_iter().chain(peers);
        all.filter(|&(_, state)| state != MemberState::Active).collect()
    }

    /// The shards that this node is splitting.
    pub fn own_reports(&self) -> BTreeMap<ShardId, ShardSplit> {
        self.reports.lock().get(&self.shards.topology().node).cloned().unwrap_or_default()
    }

    /// Records the [`own_reports`](Self::own_reports) of another node.
    pub fn record_reports(&self, node: NodeId, reports: BTreeMap<ShardId, ShardSplit>) {
        for (&id, _) in reports.iter().filter(|(_, it)| it.phase == SplitPhase::Sealed) {
            self.shards.topology().splits.learn(id);
        }
        self.reports.lock().insert(node, reports);
    }

    fn report(&self, node: NodeId, shard: ShardId) -> Option<ShardSplit> {
        self.reports.lock().get(&node)?.get(&shard).cloned()
    }

    fn set_own_report(&self, shard: ShardId, report: Option<ShardSplit>) {
        let mut all = self.reports.lock();
        let reports = all.entry(self.shards.topology().node).or_default();
        match report {
            Some(report) => reports.insert(shard, report),
            None => reports.remove(&shard),
        };
    }

    /// The time since the first call under the present decision.
    fn age_of_decision(&self) -> Duration {
        let present = self.shards.split_decision();
        let (present, mut decision) = ((present.round, present.count), self.decision.lock());
        decision.take_if(|(known, _)| *known < present);
        decision.get_or_insert_with(|| (present, Instant::now())).1.elapsed()
    }
}
