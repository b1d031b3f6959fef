//! Pins all shards of the region so that the pins tear no commit over several shards.
//!
//! Each round pins every shard on its leader, until two rounds agree (`rounds`). Every later state of a shard with the
//! same count of steps has the same commits of this region, so it can replace a lost pin. The commits of other regions
//! are brought to a cut before the rounds (`origins`), and are checked afterwards (`received`).

use std::{collections::BTreeMap, time::Duration};

use tokio::time::{Instant, sleep};
use tombolo_core::{NamespaceId, ShardId};
use tombolo_edge::{
    ask::Question,
    gateway::{Gateway, halfway_to},
    hosts::Route,
};
use tombolo_peers::regions::cut::drain_parts;
use tombolo_proto::v1 as pb;
use tombolo_shard::{Consistency, Shard};
use tonic::Status;

use super::{
    await_policies, catch_up, origins,
    received::{self, Received},
    rounds::{Round, ask_until_quiet},
    snapshots::{BackupSnapshots, Pin},
};

/// For this long, pins that may tear a commit of another region are taken again. That outlasts an election there.
const RETRY_MAX: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Pins a shard for the backup with this id, once it has no part.
#[derive(Clone, prost::Message)]
pub struct PinShard {
    #[prost(uint64, tag = "1")]
    id: u64,
    /// How long the leader holds back `Prepare`s.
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
        let gateway: &Gateway = snapshots.as_ref();
        drain_parts(shard, self.hold_ms, deadline).await;
        catch_up(gateway, shard, NamespaceId::DEFAULT, &Consistency::Linearizable, deadline)
            .await?;
        await_policies(shard, deadline).await;
        let pin = Pin::take(gateway, shard, Some(deadline)).await?;
        let answer = PinAnswer { node: gateway.topology().node.0, steps: pin.steps };
        snapshots.keep(self.id, pin);
        Ok(answer)
    }
}

impl Round for PinShard {
    const SEARCH_MAX: Duration = Duration::from_secs(20);

    fn agree(earlier: &PinAnswer, later: &PinAnswer) -> bool {
        later.steps.is_some() && earlier.steps == later.steps
    }

    fn advance(&mut self, _: &BTreeMap<ShardId, PinAnswer>, hold_ms: u64) {
        self.hold_ms = hold_ms;
    }
}

pub(super) async fn pin_region(
    snapshots: &BackupSnapshots,
    deadline: Instant,
) -> Result<pb::PinRegionResponse, Status> {
    let (id, end, mut last_retry) =
        (rand::random(), halfway_to(deadline), Instant::now() + RETRY_MAX);
    loop {
        let (response, had_backlog) = Box::pin(pin_once(snapshots, id, deadline)).await?;
        if had_backlog {
            last_retry = Instant::now() + RETRY_MAX;
        }
        if response.partial_commits_of.is_empty()
            || end.min(last_retry) <= Instant::now() + RETRY_PAUSE
        {
            return Ok(response);
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Also returns [`origins::Agreement::had_backlog`].
async fn pin_once(
    snapshots: &BackupSnapshots,
    id: u64,
    deadline: Instant,
) -> Result<(pb::PinRegionResponse, bool), Status> {
    let gateway: &Gateway = snapshots.as_ref();
    let agreed = match gateway.topology().others().is_empty() {
        true => None,
        false => Some(origins::reach_cut(snapshots, id, halfway_to(deadline)).await),
    };
    let answers = ask_until_quiet(snapshots, PinShard { id, hold_ms: 0 }, deadline).await;
    // Also after a failure, because it releases the links.
    let Received { digests, partial_commits_of } = match &agreed {
        Some(agreed) => received::check(snapshots, id, &agreed.steps, halfway_to(deadline)).await,
        None => Received::default(),
    };
    let pin = |(shard, answer): (ShardId, PinAnswer)| pb::ShardPin {
        id,
        shard: shard.0.into(),
        node_id: answer.node,
        commit_steps: answer.steps(),
        received_digest: digests.get(&shard).copied(),
    };
    let pins = answers?.into_iter().map(pin).collect();
    Ok((
        pb::PinRegionResponse { pins, partial_commits_of },
        agreed.is_some_and(|agreed| agreed.had_backlog),
    ))
}
