//! Pins all shards of the region so that the pins tear no commit over several shards.
//!
//! Each round pins every shard on its leader, and returns its count of steps unless it has a prepared part. If two
//! successive rounds return the same counts, no shard had a part at the moment between them. Every later state of a
//! shard with the same count has the same commits over several shards, so it can replace a lost pin.
//!
//! Holding back `Prepare`s only lets the rounds agree under load. Each hold ends by itself.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::{Instant, sleep_until};
use tombolo_core::{NamespaceId, ShardId, level};
use tombolo_edge::{
    ask::{Question, ask_all_shards},
    gateway::Gateway,
    hosts::Route,
    reason::Reason,
};
use tombolo_proto::v1 as pb;
use tombolo_shard::{Consistency, Shard};
use tonic::Status;

use super::{
    await_policies, catch_up,
    snapshots::{BackupSnapshots, Pin},
};

/// How long each attempt holds back commits. It then lets them run for as long. The first one holds none, so a region
/// with an unavailable shard is not disturbed.
const HOLDS_MS: [u64; 8] = [0, 250, 500, 1000, 1000, 2000, 2000, 2000];
/// Rounds of an attempt. The first ones meet the commits that were under way.
const ROUNDS: usize = 6;

/// Pins a shard for the backup with this id, once it has no part.
#[derive(Clone, prost::Message)]
pub struct PinShard {
    #[prost(uint64, tag = "1")]
    id: u64,
    /// How long the leader holds back `Prepare`s, and at most waits for its parts.
    #[prost(uint64, tag = "2")]
    hold_ms: u64,
}

#[derive(Clone, prost::Message)]
pub struct PinAnswer {
    #[prost(uint64, tag = "1")]
    node: u64,
    /// Absent if a commit was under way.
    #[prost(uint64, optional, tag = "2")]
    steps: Option<u64>,
}

impl Question for PinShard {
    const NAME: &'static str = "pin for a backup";
    const ROUTE: Route = Route::Leader;
    type Answer = PinAnswer;
    type Context = BackupSnapshots;

    async fn answer(
        &self,
        snapshots: &BackupSnapshots,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<PinAnswer, Status> {
        let (gateway, hold): (&Gateway, _) =
            (snapshots.as_ref(), Duration::from_millis(self.hold_ms));
        let until = deadline.min(Instant::now() + hold);
        if !hold.is_zero() {
            shard.hold_prepares(hold);
        }
        catch_up(gateway, shard, NamespaceId::DEFAULT, &Consistency::Linearizable, deadline)
            .await?;
        await_policies(shard, deadline).await;
        // The pin shows whether a part is left.
        let _ = shard.wait_without_parts(until).await;
        let pin = Pin::take(shard.clone()).await?;
        let answer = PinAnswer { node: gateway.topology().node.0, steps: pin.steps };
        snapshots.keep(self.id, pin);
        Ok(answer)
    }
}

/// Has no pins below the level of commits over several shards.
pub(super) async fn pin_region(
    snapshots: &BackupSnapshots,
    deadline: Instant,
) -> Result<pb::PinRegionResponse, Status> {
    let gateway: &Gateway = snapshots.as_ref();
    if gateway.topology().written_level() < level::COMMITS {
        return Ok(pb::PinRegionResponse::default());
    }
    let (id, mut earlier, mut busy) = (rand::random(), BTreeMap::new(), Vec::new());
    for hold in HOLDS_MS.map(Duration::from_millis) {
        let end = Instant::now() + hold;
        for round in 0..ROUNDS {
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() && round >= 2 {
                break;
            }
            let question = PinShard { id, hold_ms: left.as_millis().try_into().unwrap_or(0) };
            let answers = ask_all_shards(snapshots, &question, deadline).await.all()?;
            busy = busy_shards(&earlier, &answers);
            if busy.is_empty() {
                let pin = |(shard, answer): (ShardId, PinAnswer)| pb::ShardPin {
                    id,
                    shard: shard.0.into(),
                    node_id: answer.node,
                    commit_steps: answer.steps(),
                };
                return Ok(pb::PinRegionResponse { pins: answers.into_iter().map(pin).collect() });
            }
            earlier = answers;
        }
        if deadline <= end + hold {
            break;
        }
        sleep_until(end + hold).await;
    }
    let names: Vec<_> = busy.iter().map(|id| format!("shard {id}")).collect();
    let text = format!(
        "the backup has found no moment without unfinished commits over several shards, last in {}; try again",
        names.join(", ")
    );
    Err(Reason::Deadline.status(text, &[]))
}

/// The shards that have a part, or another count than in the round before.
fn busy_shards(
    earlier: &BTreeMap<ShardId, PinAnswer>,
    later: &BTreeMap<ShardId, PinAnswer>,
) -> Vec<ShardId> {
    let is_quiet = |id, steps: Option<u64>| {
        steps.is_some() && earlier.get(id).is_some_and(|it| it.steps == steps)
    };
    later.iter().filter(|&(id, it)| !is_quiet(id, it.steps)).map(|(&id, _)| id).collect()
}
