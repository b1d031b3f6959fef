//! The columns of the table. Commits are half finished in all of them.

use tombolo_client::proto::Rule;
use tombolo_core::ShardId;
use tombolo_testing::{
    SplitStep, TestNode, put_all, try_values, values, wait_until, wait_until_equal,
    world::{held_by, held_by_all},
};

use super::{Cell, Loss};

/// The namespaces of [`Work::Repair`], with the region that writes each.
const REPAIRED: [(&str, &str); 2] = [("inbound", "eu"), ("outbound", "us")];
const REPAIRED_KEYS: usize = 300;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Work {
    Commits,
    PreparedSplit,
    /// The children of the first shard run, and have not replaced it.
    SealedSplit,
    Move,
    /// A namespace gets a holder, one gets its first policy, and one is deleted.
    Policies,
    /// Each region has staged a part of the other's writes.
    Repair,
}

impl Work {
    pub(super) fn named(name: &str) -> Self {
        match name {
            "commits" => Self::Commits,
            "prepared_split" => Self::PreparedSplit,
            "sealed_split" => Self::SealedSplit,
            "replica_move" => Self::Move,
            "policies" => Self::Policies,
            "repair" => Self::Repair,
            _ => panic!("the table has no column {name}"),
        }
    }
}

impl Cell {
    pub(super) async fn prepare_work(&self) {
        let cluster = &self.world.cluster;
        match self.work {
            Work::Commits | Work::Policies => {}
            Work::PreparedSplit => {
                for region in ["us", "eu"] {
                    cluster.suspend_splits_before(region, Some(SplitStep::Seal));
                }
                cluster.begin_split(4).await;
                cluster.wait_until_suspended("us").await;
            }
            Work::SealedSplit => {
                cluster.suspend_splits_before("us", Some(SplitStep::Replace));
                cluster.begin_split(4).await;
                cluster.wait_until_suspended("us").await;
                self.write_everywhere("split").await;
            }
            Work::Move => cluster.pause_placement("us").await,
            Work::Repair => self.begin_repairs().await,
        }
    }

    /// The rate holds the streams back until the logs are trimmed, and then makes the repairs slow.
    async fn begin_repairs(&self) {
        let mut paced = held_by_all();
        paced.replication.get_or_insert_default().bytes_per_second = 8 << 10;
        for (name, writer) in REPAIRED {
            self.world.create(name, Rule::Lww, paced.clone()).await;
            let values = (0..REPAIRED_KEYS).map(|number| (number.to_string(), "v".repeat(500)));
            put_all(&self.world.client(writer).namespace(name), values).await;
        }
        wait_until("both regions have staged records", async || {
            self.world.cluster.nodes.iter().any(|node| has_staged(node, "us", "inbound"))
                && has_staged(&self.world.cluster.nodes[0], "eu", "outbound")
        })
        .await;
    }

    /// The loss must follow at once, because leaders finish parts after two seconds.
    pub(super) async fn begin_work(&self) {
        self.begin_commits().await;
        let (world, cluster) = (&self.world, &self.world.cluster);
        match self.work {
            Work::Commits | Work::PreparedSplit | Work::SealedSplit | Work::Repair => {}
            Work::Move => {
                let hosts = cluster.hosts("us", ShardId(0));
                let target = (1..cluster.nodes.len()).find(|node| !hosts.contains(node)).unwrap();
                cluster.begin_move(ShardId(0), hosts[0], target).await;
            }
            Work::Policies => {
                world.update("growing", held_by(&["us", "eu"])).await.unwrap();
                let mut first = held_by_all();
                first.quota.get_or_insert_default().keys = 1000;
                world.update("plain", first).await.unwrap();
                world.client("eu").admin().delete_namespace("doomed", None).await.unwrap();
            }
        }
    }

    pub(super) fn resume_work(&self) {
        for region in ["us", "eu"] {
            self.world.cluster.suspend_splits_before(region, None);
        }
    }

    pub(super) async fn finish_work(&self) {
        let (world, cluster) = (&self.world, &self.world.cluster);
        self.resume_work();
        match self.work {
            Work::Commits => {}
            Work::PreparedSplit | Work::SealedSplit => {
                for region in ["us", "eu"] {
                    cluster.wait_for_split(region, 4).await;
                }
            }
            Work::Move => {
                cluster.resume_placement("us").await;
                cluster.wait_for_placement("us").await;
            }
            Work::Repair => {
                let (us, eu) = (cluster.client("us").await, world.client("eu"));
                for (name, writer) in REPAIRED {
                    wait_until_equal(&us, &eu, name).await;
                    // A fence gives up what only `us` had, also if `eu` has staged it.
                    let is_kept = writer == "eu" || self.loss != Loss::Fence;
                    assert_eq!(values(&eu, name).await.len() == REPAIRED_KEYS, is_kept, "{name}");
                }
            }
            Work::Policies => {
                for name in ["growing", "plain"] {
                    world.wait_finished(name).await;
                }
                let us = cluster.client("us").await;
                wait_until("the namespace is deleted", async || {
                    let found = try_values(&us, "doomed").await;
                    found.is_err_and(|error| error.reason() == Some("NAMESPACE_NOT_FOUND"))
                })
                .await;
            }
        }
    }
}

fn has_staged(node: &TestNode, region: &str, name: &str) -> bool {
    let shards = node.running().shards();
    let id = shards.catalog().current().iter().find(|it| it.name == name).unwrap().id;
    node.config.region == region
        && shards.led().any(|shard| shard.store().staged_source(id).is_some())
}
