//! The rows of the table. The first node is that of `eu`, and all others are in `us`.

use std::path::PathBuf;

use futures::future::join_all;
use tokio::time::Instant;
use tombolo_client::proto::{
    ImportShardRequest, ListIncompleteCommitsRequest, Membership, export_shard_response::Body,
};
use tombolo_core::{Member, MemberState, ShardId};
use tombolo_testing::{TIMEOUT, TestNode, wait_for_membership, wait_until};

use super::{Cell, SHARED, Work};
use crate::commits::count_parts;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Loss {
    Images,
    /// The images start during a partition, and so finish their parts.
    WrittenImages,
    Backup,
    /// Two of the three hosts of a shard are lost, and the survivors lag.
    Majority,
    Healing,
    Fence,
    Failover,
}

impl Cell {
    pub(super) async fn lose_and_recover(&mut self) {
        if matches!(self.loss, Loss::Fence | Loss::Failover) {
            self.world.cut_off("us");
        }
        let hosts = self.world.cluster.hosts("us", ShardId(0));
        self.begin_work().await;
        match self.loss {
            Loss::Images => {
                self.go_on_and_back().await;
                self.start_us().await;
                self.recover_with_parts().await;
            }
            Loss::WrittenImages => {
                self.go_on_and_back().await;
                self.world.cut_off("us");
                self.start_us().await;
                self.world.cluster.wait_ready().await;
                self.assert_all("plain", &self.commit_keys("decided"), "v").await;
                self.world.heal();
                wait_for_membership(&self.world.client("eu"), "us", Membership::Regressed).await;
                self.operate("eu", "ctl region recover us --wait").await;
            }
            Loss::Backup => self.restore_backup().await,
            Loss::Majority => {
                self.go_on_and_back().await;
                let lost @ [first, second] =
                    [1, 2].map(|host| self.world.cluster.nodes[hosts[host]].id());
                for node in self.us().iter_mut().filter(|node| !lost.contains(&node.id())) {
                    node.start().await;
                }
                self.operate("us", &format!("ctl shards recover --lost {first},{second} --yes"))
                    .await;
                self.recover_with_parts().await;
            }
            Loss::Healing => {
                // What a leader records when it finds that a damaged replica has led. `nodes::healing` has that part.
                let shard = self
                    .us()
                    .iter()
                    .find_map(|node| node.running().shards().led().find(|shard| !shard.is_sealed()))
                    .unwrap();
                let regressed = Member { state: MemberState::Regressed, ..shard.own_member() };
                let deadline = Instant::now() + TIMEOUT;
                shard.set_member(shard.actor().region, regressed, deadline).await.unwrap();
                drop(shard);
                self.resume_work();
                self.recover_with_parts().await;
            }
            Loss::Fence => {
                self.stop_us().await;
                let eu = self.world.client("eu");
                eu.admin().fence_region("us").await.unwrap();
                self.resume_work();
                eu.admin().add_region("us", 0, vec![]).await.unwrap();
                self.world.cluster.nodes[0].wait_for_passes("membership", 1).await;
                self.world.heal();
                self.start_us().await;
                wait_for_membership(&eu, "us", Membership::Active).await;
            }
            Loss::Failover => {
                self.stop_us().await;
                self.world.fail_over("eu", "homed").await;
                self.world.heal();
                self.start_us().await;
                self.world.wait_finished("homed").await;
            }
        }
    }

    fn us(&mut self) -> &mut [TestNode] {
        &mut self.world.cluster.nodes[1..]
    }

    async fn start_us(&mut self) {
        join_all(self.us().iter_mut().map(TestNode::start)).await;
    }

    /// Returns an image of each node.
    async fn stop_us(&mut self) -> Vec<PathBuf> {
        join_all(self.us().iter_mut().map(TestNode::stop_and_back_up)).await
    }

    async fn operate(&self, region: &str, line: &str) {
        self.world.cluster.command(region, &format!("{line} --timeout 90s")).await.succeeds();
    }

    async fn recover_with_parts(&self) {
        wait_for_membership(&self.world.client("eu"), "us", Membership::Regressed).await;
        assert!(count_parts(&self.world.cluster) >= 10, "the loss came too late");
        self.operate("eu", "ctl region recover us --wait").await;
    }

    /// The past that is lost: the work ends, and the keys of the commits are deleted without a trace.
    async fn go_on(&self) {
        self.world.cluster.wait_ready().await;
        self.finish_work().await;
        let (us, eu) = (self.world.cluster.client("us").await, self.world.client("eu"));
        for name in SHARED {
            self.assert_all(name, &self.commit_keys("decided"), "v").await;
            for key in self.commit_keys("decided") {
                us.namespace(name).delete(key).ack_regions(1).await.unwrap();
            }
            wait_until("eu has dropped the tombstones", async || {
                let listed = eu.admin().list_tombstones(Some(name)).await.unwrap();
                listed.tombstones.iter().all(|shard| shard.count == 0)
            })
            .await;
        }
    }

    /// Leaves the nodes stopped, with their present data.
    async fn go_on_and_back(&mut self) {
        let images = self.stop_us().await;
        self.start_us().await;
        self.go_on().await;
        let nodes = self.us().iter_mut().zip(&images);
        join_all(nodes.map(|(node, image)| node.stop_and_restore(image))).await;
    }

    async fn restore_backup(&mut self) {
        let place = tempfile::tempdir().unwrap();
        self.operate("us", &format!("backup create {}", place.path().display())).await;
        self.go_on().await;
        self.start_empty().await;
        self.operate("us", &format!("backup restore {}", place.path().display())).await;
        self.operate("eu", "ctl region recover us --wait").await;
    }

    async fn start_empty(&mut self) {
        self.stop_us().await;
        for node in self.us() {
            std::fs::remove_dir_all(&node.config.data_dir).unwrap();
            node.config.join = true;
        }
        self.start_us().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dropped_part_that_no_region_has_is_listed() {
    let mut cell = Cell::start(Loss::Images, Work::Commits).await;
    cell.begin_work().await;
    let images = cell.stop_us().await;
    let us = cell.world.cluster.start_region("us").await;
    // In the shard of the part, before that finishes.
    us.namespace("plain").put(&cell.keys("later")[0], "v").ack_regions(1).await.unwrap();
    cell.us()[0].stop_and_restore(&images[0]).await;
    cell.start_us().await;
    cell.recover_with_parts().await;

    let keys = cell.commit_keys("decided");
    cell.assert_all("plain", &keys[..2], "").await;
    cell.assert_all("homed", &keys, "v").await;
    let request = ListIncompleteCommitsRequest { limit: 10, ..Default::default() };
    let listed = us.admin().list_incomplete_commits(request).await.unwrap().commits;
    assert_eq!(Vec::from_iter(listed.iter().map(|commit| &commit.namespace)), ["plain"]);
    cell.world.stop().await;
}

/// Loses `us`, and begins to restore the backup in the returned folder.
async fn interrupt_the_restore_of_an_only_copy() -> (Cell, tempfile::TempDir) {
    let mut cell = Cell::start(Loss::Backup, Work::Commits).await;
    let (place, us) = (tempfile::tempdir().unwrap(), cell.world.client("us").admin());
    cell.operate("us", &format!("backup create {}", place.path().display())).await;
    let (mut export, mut cut) = (us.export_shard(0).await.unwrap(), None);
    while let Some(message) = export.message().await.unwrap() {
        if let Some(Body::Cut(found)) = message.body
            && found.name == "local"
        {
            cut = Some(found);
        }
    }
    cell.start_empty().await;
    let shards = cell.us()[0].running().shards();
    shards.await_own_level(Instant::now() + TIMEOUT).await;
    let us = cell.world.cluster.client("us").await.admin();
    // The restore is interrupted before its first record.
    for shard in 0..2 {
        let begin =
            ImportShardRequest { shard, incarnation: 2, await_finish: true, ..Default::default() };
        us.import_part(begin.clone()).await.unwrap();
        us.import_part(ImportShardRequest { cut: cut.clone(), record_policy: true, ..begin })
            .await
            .unwrap();
    }
    (cell, place)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_does_not_wait_for_a_restore_that_a_split_has_ended() {
    let (mut cell, place) = interrupt_the_restore_of_an_only_copy().await;
    let shards = cell.us()[0].running().shards();
    shards.catalog_shard().restore().overtake(Instant::now() + TIMEOUT).await.unwrap();
    let restore = format!("backup restore {}", place.path().display());
    let refusal = cell.world.cluster.command("us", &restore).await.error();
    assert!(refusal.contains("before the end of its restore"), "{refusal}");
    cell.operate("eu", "ctl region recover us --wait").await;
    cell.world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_waits_for_the_restore_of_an_only_copy() {
    let (cell, place) = interrupt_the_restore_of_an_only_copy().await;
    let us = cell.world.cluster.client("us").await.admin();
    cell.operate("eu", "ctl region recover us").await;
    wait_until("us says what the recovery waits for", async || {
        let links = us.list_links(None).await.unwrap().links;
        links.iter().any(|link| link.last_error.contains("when its restore has ended"))
    })
    .await;
    cell.operate("us", &format!("backup restore {}", place.path().display())).await;
    cell.operate("eu", "ctl region recover us --wait").await;
    cell.assert_all("local", &cell.keys("before"), "v").await;
    cell.world.stop().await;
}
