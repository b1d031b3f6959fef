//! The operations that take data from the spare region or fence it, and the operator who brings it back.
//!
//! A loss may strike while the region returns from another loss. The operator follows the region's state, and makes the
//! [`Mistake`]s of the round. When a command reports success, and nothing has struck since the command began, the
//! region must accept writes without another command.

use super::Actor;
use super::commits::LIST_LIMIT;
use super::operations::To;
use super::script::{Mistake, Operation};
use crate::client::Failure;
use anyhow::{Context, bail, ensure};
use rand::Rng;
use rand::seq::{IteratorRandom, SliceRandom};
use serde_json::json;
use std::cell::Cell;
use tokio::sync::Mutex;
use tombolo_jepsen_check::Observation;
use tombolo_proto::v1::Membership;

/// The reasons with which a region refuses writes until it has returned.
const NOT_BACK: [&str; 3] = ["COUNTERS_WENT_BACK", "REGION_FENCED", "REGION_SEEDING"];
/// With these words, a forced recovery says that the survivors lack too much.
const HOPELESS: [&str; 3] =
    ["copy the whole region", "restore the region from a backup", "only a part of a backup"];
/// Without faults, a follower has all writes that are older.
const FOLLOWER_LAG_MS: u64 = 1000;

/// What the losses of a history share.
#[derive(Debug, Default)]
pub(super) struct Losses {
    /// Held by whoever changes the disks of the spare region.
    disks: Mutex<()>,
    /// How many losses have begun, and how many have done all their harm.
    begun: Cell<u32>,
    ended: Cell<u32>,
}

pub(super) struct Backup {
    pub(super) place: String,
    pub(super) begun_ms: u64,
}

impl Actor<'_> {
    pub(super) async fn lose(
        &mut self,
        loss: Operation,
        region: &str,
        backup: Option<Backup>,
    ) -> anyhow::Result<()> {
        let (losses, cluster) = (&self.stage.losses, self.cluster);
        let mut healthy = cluster.plan.holders();
        if self.round.has(Mistake::SwappedRegions) {
            // All operators of the round mistake the same healthy region, and work in the other.
            if cluster.plan.seed.is_multiple_of(2) {
                healthy.reverse();
            }
            self.node = cluster.first_host(&healthy[healthy.len() - 1])?;
        }
        losses.begun.set(losses.begun.get() + 1);
        if loss == Operation::Fence {
            self.fence(region).await?;
        } else {
            let _disks = losses.disks.lock().await;
            match loss {
                Operation::Force => self.force(region).await?,
                Operation::OldImages => self.start_from_images(region).await?,
                _ => self.wipe(region, backup).await?,
            }
        }
        losses.ended.set(losses.ended.get() + 1);
        let asked = healthy.get(1).map_or(region, String::as_str);
        let swapped = format!("ctl region recover {} --yes", healthy[0]);
        self.blunder(Mistake::SwappedRegions, asked, &swapped).await;
        self.bring_back(region).await;
        if self.round.has(Mistake::Repeats) {
            self.bring_back(region).await;
        }
        if loss == Operation::Force {
            let _disks = losses.disks.lock().await;
            cluster
                .wait_for_voters(&cluster.first_host(region)?.name, &cluster.ids_of(region))
                .await?;
        }
        Ok(())
    }

    /// If the round has this mistake, runs a command that may be refused, and must do no harm.
    async fn blunder(&mut self, mistake: Mistake, region: &str, line: &str) {
        if !self.round.has(mistake) {
            return;
        }
        let result = self.attempt(To::Region(region), &format!("{line} --timeout=3s")).await;
        let result = result.map_or_else(|error| format!("{error:#}"), |_| "accepted".to_owned());
        self.stage.recorder.record_fault("mistake", json!([region, line, result]));
    }

    /// If the operator is hasty, runs a command that is only due after the next one.
    async fn skip_ahead(&mut self, region: &str) {
        if self.round.has(Mistake::WrongOrder) {
            let verb = if self.rng.random_ratio(3, 4) { "recover --yes" } else { "add" };
            self.blunder(
                Mistake::WrongOrder,
                &self.node.region,
                &format!("ctl region {verb} {region}"),
            )
            .await;
            self.pause(0..2000).await;
        }
    }

    async fn membership_of(&self, region: &str) -> anyhow::Result<Membership> {
        let admin = self.cluster.library_with(&self.node.region, None).await?.admin();
        Ok(admin.get_region(region).await?.membership())
    }

    async fn bring_back(&mut self, region: &str) {
        let (stage, here) = (self.stage, &*self.node.region);
        let command = async |actor: &mut Self| {
            let ended = stage.losses.ended.get();
            let verb = match actor.membership_of(region).await? {
                Membership::Fenced | Membership::Joining => "add",
                _ => "recover --yes",
            };
            let line = format!("ctl region {verb} {region}");
            actor.blunder(Mistake::WrongRegion, region, &line).await;
            actor.blunder(Mistake::Repeats, here, &line).await;
            let begun = stage.losses.begun.get();
            let result = actor.attempt(To::Region(here), &format!("{line} --wait")).await;
            if result.as_ref().is_err_and(|error| error.to_string().contains("REGION_SEEDING")) {
                actor.continue_alone(region, begun).await?;
            }
            result?;
            stage.recorder.record_fault("succeeded", json!([here, line]));
            anyhow::Ok(ended)
        };
        let ended = self.until(command).await;
        // Otherwise, the operator of the later loss takes over.
        let is_latest = || stage.losses.begun.get() == ended;
        if is_latest() {
            stage.commits.record(&Observation::Recovered);
        }
        // A node that a fault has hit may not have heard of the return.
        let (mut is_due, is_calm) = (!self.round.has_faults(), self.round.is_calm());
        for namespace in &stage.endangered {
            self.until(async |_| match stage.commits.probe(namespace).await? {
                Err(failure) if is_latest() => {
                    let (name, reason) = (&namespace.name, failure.message());
                    let text = format!("{region} has returned, but refuses {name} with {reason}");
                    let is_refusal = NOT_BACK.contains(&reason)
                        || (is_calm && matches!(failure, Failure::Rejected(_)));
                    if is_refusal && std::mem::take(&mut is_due) {
                        stage.commits.record(&Observation::Unwritable(text.clone()));
                    }
                    bail!(text)
                }
                _ => Ok(()),
            })
            .await;
        }
        self.until(async |actor| actor.review(region).await).await;
    }

    /// Follows the runbook for a cluster without a working region: a mistake has begun the recovery of the only healthy
    /// region, and the spare region cannot serve it. `begun` is the number of losses before the operator noticed that.
    async fn continue_alone(&mut self, spare: &str, begun: u32) -> anyhow::Result<()> {
        let losses = &self.stage.losses;
        let here = &*self.node.region;
        let _disks = losses.disks.lock().await;
        let is_alone = self.cluster.plan.holders().len() == 1;
        if !is_alone || !self.round.has(Mistake::SwappedRegions) || losses.begun.get() != begun {
            return Ok(());
        }
        // The fence is a further loss for the other operators.
        losses.begun.set(begun + 1);
        let fence = format!("ctl region fence {spare} --accept outage,loss");
        let mut result = self.attempt(To::Region(here), &fence).await;
        if result.is_ok() {
            let recover = format!("ctl region recover {here} --yes --wait");
            result = self.attempt(To::Region(here), &recover).await;
        }
        losses.ended.set(losses.ended.get() + 1);
        result.map(drop)
    }

    /// Records a region's reviews, and dismisses them, because a proof of erasure would wait for them.
    async fn review(&self, region: &str) -> anyhow::Result<()> {
        let admin = self.cluster.library_with(region, None).await?.admin();
        let list = admin.list_reviews(None, LIST_LIMIT).await?;
        self.stage.commits.record_reviews(&list.reviews);
        let mut unreachable = list.unreachable;
        for reviews in list.reviews.chunk_by(|one, other| one.namespace == other.namespace) {
            let mut reviews = reviews.to_vec();
            reviews.iter_mut().for_each(|review| review.data.clear());
            let dismissed = admin.dismiss_reviews(reviews[0].namespace.clone(), reviews).await?;
            unreachable.extend(dismissed.unreachable);
        }
        ensure!(unreachable.is_empty(), "the review of {region} lacks {unreachable:?}");
        ensure!(!list.more, "{region} has more reviews");
        Ok(())
    }

    async fn fence(&mut self, region: &str) -> anyhow::Result<()> {
        let (here, line) =
            (&*self.node.region, format!("ctl region fence {region} --accept outage,loss"));
        self.skip_ahead(region).await;
        self.blunder(Mistake::WrongRegion, region, &line).await;
        self.interrupt(region, &line).await?;
        self.blunder(Mistake::Repeats, here, &line).await;
        self.skip_ahead(region).await;
        self.pause(0..3000).await;
        Ok(())
    }

    /// Runs a command against another region while that region commits. In half of the cases, the region is cut off
    /// meanwhile, and so goes on.
    pub(super) async fn interrupt(&mut self, region: &str, line: &str) -> anyhow::Result<()> {
        let (commits, here) = (self.stage.commits, To::Region(&self.node.region));
        let mut is_done = false;
        commits.burst(&mut self.rng).await;
        if self.rng.random() {
            self.set_isolated(region, true)?;
            is_done = self.attempt(here, line).await.is_ok();
            self.pause(0..2000).await;
            self.set_isolated(region, false)?;
        }
        if !is_done {
            self.insist(here, line).await;
        }
        // The news arrives in this burst.
        self.pause(0..self.cluster.plan.round_trip_ms / 2 + 1).await;
        commits.burst(&mut self.rng).await;
        Ok(())
    }

    fn record_loss(&self, region: &str, since_ms: u64, may_go_unnoticed: bool) {
        let region = region.to_owned();
        self.stage.commits.record(&Observation::Lost { region, since_ms, may_go_unnoticed });
    }

    /// Kills all nodes of a region during a burst, and changes each. Returns the time of the kill. The nodes are then
    /// started again.
    async fn with_stopped_nodes(
        &mut self,
        region: &str,
        change: impl AsyncFn(&str) -> anyhow::Result<()>,
    ) -> anyhow::Result<u64> {
        let (stage, nodes) = (self.stage, Vec::from_iter(self.cluster.layout.nodes_of(region)));
        let mut controls = Vec::new();
        for node in &nodes {
            controls.push(stage.controls[&*node.name].lock().await);
        }
        stage.commits.burst(&mut self.rng).await;
        let killed_ms = stage.recorder.elapsed_ms();
        for node in &nodes {
            stage.kill(&node.name).await?;
        }
        for node in nodes {
            self.until(async |_| change(&node.name).await).await;
        }
        Ok(killed_ms)
    }

    async fn wipe(&mut self, region: &str, backup: Option<Backup>) -> anyhow::Result<()> {
        let cluster = self.cluster;
        let wipe = async |node: &str| {
            cluster.wipe(node).await.and_then(|()| cluster.configure_return(node))
        };
        self.with_stopped_nodes(region, wipe).await?;
        self.record_loss(region, backup.as_ref().map_or(0, |backup| backup.begun_ms), false);
        self.skip_ahead(region).await;
        let Some(backup) = backup else { return Ok(()) };
        let line = format!("backup restore {}", backup.place);
        self.blunder(Mistake::WrongRegion, &self.node.region, &line).await;
        let may_be_copying = self.round.has(Mistake::WrongOrder) || self.round.losses() > 1;
        let refusals: &[&str] =
            if may_be_copying { &["REGION_NOT_EMPTY", "REGION_FENCED"] } else { &[] };
        if !self.insist_unless(To::Region(region), &line, refusals).await {
            self.record_loss(region, 0, false);
        } else if self.round.has(Mistake::Repeats) {
            self.insist_unless(To::Region(region), &line, refusals).await;
        }
        Ok(())
    }

    async fn start_from_images(&mut self, region: &str) -> anyhow::Result<()> {
        let cluster = self.cluster;
        let copy = async |node: &str| cluster.disk(node)?.device.create_copy();
        let copied_ms = self.with_stopped_nodes(region, copy).await?;
        self.pause(2000..8000).await;
        self.skip_ahead(region).await;
        let swap = async |node: &str| cluster.disk(node)?.device.swap_with_copy();
        self.with_stopped_nodes(region, swap).await?;
        self.record_loss(region, copied_ms, !self.round.is_calm());
        // The operator may be quicker than the region's start check.
        self.pause(0..3000).await;
        Ok(())
    }

    /// The three voters of some shard, once no shard has fewer.
    async fn voters(&mut self, region: &str) -> anyhow::Result<[u64; 3]> {
        let cluster = self.cluster;
        let shards = cluster.placement(&cluster.first_host(region)?.name).await?.shards;
        ensure!(shards.iter().all(|shard| shard.voters.len() >= 3), "a shard lacks voters");
        let triples = shards.into_iter().filter_map(|shard| shard.voters.try_into().ok());
        triples.choose(&mut self.rng).context("no shard has three voters")
    }

    async fn force(&mut self, region: &str) -> anyhow::Result<()> {
        let (stage, cluster) = (self.stage, self.cluster);
        let mut ids = self.until(async |actor| actor.voters(region).await).await;
        ids.shuffle(&mut self.rng);
        let survivor = cluster.host_of(region, ids[2])?;
        let lost = [cluster.host_of(region, ids[0])?, cluster.host_of(region, ids[1])?];
        let synced_ms = stage.recorder.elapsed_ms().saturating_sub(FOLLOWER_LAG_MS);
        let lagging = stage.controls[survivor].lock().await;
        if self.rng.random_ratio(2, 3) {
            stage.commits.burst(&mut self.rng).await;
            stage.kill(survivor).await?;
            self.pause(0..6000).await;
        }
        let controls = [stage.controls[lost[0]].lock().await, stage.controls[lost[1]].lock().await];
        stage.commits.burst(&mut self.rng).await;
        for node in lost {
            stage.kill(node).await?;
        }
        drop(lagging);
        self.record_loss(region, if self.round.is_calm() { synced_ms } else { 0 }, false);
        stage.commits.record(&Observation::LostUnevenly);
        self.skip_ahead(region).await;
        let line =
            format!("ctl shards recover --lost {},{} --yes --allow-empty -o table", ids[0], ids[1]);
        // Nodes that are down cannot object to being declared lost.
        if !self.round.stops_nodes_with_clients() {
            self.blunder(Mistake::WrongRegion, &self.node.region, &line).await;
        }
        let recover = async |actor: &mut Self| match actor.attempt(To::Node(survivor), &line).await
        {
            Err(error) if HOPELESS.iter().any(|words| error.to_string().contains(words)) => {
                Ok(None)
            }
            result => result.map(Some),
        };
        let mut printed = self.until(&recover).await;
        if self.round.has(Mistake::Repeats) {
            printed = self.until(&recover).await;
        }
        let Some(printed) = printed else {
            drop(controls);
            return self.wipe(region, None).await;
        };
        let next = printed
            .split_once("beginning with node ")
            .and_then(|(_, rest)| rest.split_whitespace().next());
        cluster.set_next_id(region, next.context("no next node")?.parse()?);
        for node in lost {
            self.until(async |_| cluster.wipe(node).await).await;
            cluster.join(node, survivor).await?;
            // The next node must not take its id.
            self.until(async |_| {
                stage.start(node).await?;
                let nodes = cluster.placement(survivor).await?.nodes;
                ensure!(
                    nodes.iter().any(|new| new.node_id == cluster.node_id(node)),
                    "no new node"
                );
                Ok(())
            })
            .await;
        }
        Ok(())
    }
}
