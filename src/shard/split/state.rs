//! What the splits of a node share in memory.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;
use tombolo_core::{NodeId, ShardId};

use super::{ShardSplit, wait::Wait};

/// The steps of a shard's split, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SplitStep {
    Prepare,
    Flush,
    Seal,
    BuildChildren,
    StartChildren,
    Replace,
    DropParent,
}

#[derive(Debug, Default)]
pub(crate) struct SplitState {
    /// Of all nodes that are splitting a shard, this one included.
    reports: Mutex<BTreeMap<NodeId, BTreeMap<ShardId, ShardSplit>>>,
    /// The wanted number of shards, and since when this node knows it.
    decision: Mutex<Option<(u16, Instant)>>,
    /// The step before which a test suspends splits, and whether one has reached it.
    suspension: Mutex<Option<(SplitStep, bool)>>,
}

impl SplitState {
    pub(super) fn report(&self, node: NodeId, shard: ShardId) -> Option<ShardSplit> {
        self.reports.lock().get(&node)?.get(&shard).cloned()
    }

    pub(super) fn reports_of(&self, node: NodeId) -> BTreeMap<ShardId, ShardSplit> {
        self.reports.lock().get(&node).cloned().unwrap_or_default()
    }

    pub(super) fn set_report(&self, node: NodeId, shard: ShardId, report: Option<ShardSplit>) {
        let mut all = self.reports.lock();
        let reports = all.entry(node).or_default();
        match report {
            Some(report) => reports.insert(shard, report),
            None => reports.remove(&shard),
        };
    }

    pub(super) fn replace_reports(&self, node: NodeId, reports: BTreeMap<ShardId, ShardSplit>) {
        self.reports.lock().insert(node, reports);
    }

    /// The time since the first call with this number of shards.
    pub(super) fn age_of_decision(&self, count: u16) -> Duration {
        let mut decision = self.decision.lock();
        decision.take_if(|(known, _)| *known < count);
        decision.get_or_insert_with(|| (count, Instant::now())).1.elapsed()
    }

    pub(super) fn suspend_before(&self, step: Option<SplitStep>) {
        *self.suspension.lock() = step.map(|step| (step, false));
    }

    pub(super) fn suspends(&self, step: SplitStep) -> bool {
        self.suspension.lock().is_some_and(|(suspended, _)| suspended == step)
    }

    pub(super) fn has_suspended(&self) -> bool {
        self.suspension.lock().is_some_and(|(_, is_reached)| is_reached)
    }

    /// Fails while a test suspends this step.
    pub(crate) fn begin(&self, step: SplitStep) -> Result<(), Wait> {
        match &mut *self.suspension.lock() {
            Some((suspended, is_reached)) if *suspended == step => {
                *is_reached = true;
                Err(Wait::Suspended)
            }
            Some(_) | None => Ok(()),
        }
    }
}
