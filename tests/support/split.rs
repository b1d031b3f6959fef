//! Splitting the shards of a [`Cluster`].

use std::collections::BTreeSet;

use tokio::time::Instant;
pub use tombolo::node::SplitStep;
use tombolo_core::ShardId;

use crate::{Cluster, TIMEOUT, TestNode};

impl TestNode {
    /// Whether the node knows `count` shards and their leaders, serves its own, and has dropped the parents.
    fn has_split(&self, count: u16) -> bool {
        let shards = self.running().shards();
        let (roster, tree) = (shards.roster(), shards.topology().tree());
        let map = roster.shard_map(tree);
        let serves = |id| shards.serving(id).is_some_and(|it| it.has_caught_up());
        usize::from(count) <= map.count()
            && map == *shards.topology().splits.map()
            && map.parents().all(|id| id == tree.catalog() || self.has_dropped(id))
            && shards.ids().all(|id| shards.leader_of(id).is_some())
            && shards.ids().all(|id| !shards.role(id).is_host() || serves(id))
    }
}

impl Cluster {
    /// Decides on `count` shards in the first region, without the checks of `SplitShards`.
    pub async fn begin_split(&self, count: u16) {
        let region = &self.nodes[0].config.region;
        self.wait_in(region, "the split is decided", async || {
            for control in self.running_in(region).map(|it| it.running().control()) {
                if control.splits.decide(count, Instant::now() + TIMEOUT).await.is_ok() {
                    return true;
                }
            }
            false
        })
        .await;
    }

    /// Waits until the running nodes of a region have `count` shards, and nothing of their parents.
    pub async fn wait_for_split(&self, region: &str, count: u16) {
        self.wait_in(region, &format!("it has {count} shards"), async || {
            self.running_in(region).all(|node| node.has_split(count))
        })
        .await;
    }

    /// Splits all running regions.
    pub async fn split(&self, count: u16) {
        self.begin_split(count).await;
        let running = self.nodes.iter().filter(|it| it.node.is_some());
        for region in running.map(|it| &it.config.region).collect::<BTreeSet<_>>() {
            self.wait_for_split(region, count).await;
        }
    }

    /// Makes the running nodes of a region wait before a step, or lets them continue. Before
    /// [`SplitStep::Seal`], they prepare all of their shards.
    pub fn suspend_splits_before(&self, region: &str, step: Option<SplitStep>) {
        self.running_in(region).for_each(|it| it.running().control().splits.suspend_before(step));
    }

    /// Waits until a split has reached that step on one node of a region.
    pub async fn wait_until_suspended(&self, region: &str) {
        self.wait_in(region, "a split is suspended", async || {
            self.running_in(region).any(|it| it.running().control().splits.has_suspended())
        })
        .await;
    }

    /// The shards with users' keys, according to the node of a region that knows the most.
    pub fn shard_ids(&self, region: &str) -> Vec<ShardId> {
        let known = self.running_in(region).map(|it| it.running().shards().data_ids());
        known.max_by_key(ExactSizeIterator::len).expect("a running node").collect()
    }
}
