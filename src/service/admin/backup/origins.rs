//! Brings all shards to the same commits of the other regions, whose parts arrive shard by shard.
//!
//! Each shard asks the same shard in every other region for its cut, until two rounds agree (`rounds`). The cuts of the
//! first of these rounds have all parts of the earlier commits, and depend on no part of a later commit. Each shard
//! waits for the writes in its cuts, while its links hold back later parts. The other regions do not wait for that.
//!
//! Nothing here fails a backup, or proves that its commits are whole: `received` checks the pins.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::{Instant, sleep};
use tombolo_core::{Actor, MemberState, ShardId, pending::OriginCut};
use tombolo_edge::{
    ask::{Question, ask_all_shards, decode, encode},
    gateway::{Gateway, halfway_to},
    hosts::Route,
};
use tombolo_shard::Shard;
use tonic::Status;

use super::{
    rounds::{Round, ask_until_quiet},
    snapshots::BackupSnapshots,
};

/// Writes cannot arrive if none of them has for this long.
const STALL_MAX: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// For one shard, the [`OriginCut::steps`] of some other regions.
pub(super) type Steps = BTreeMap<Actor, u64>;

#[derive(Default)]
pub(super) struct Agreement {
    /// The counts on which the rounds have agreed; none if they have not.
    pub(super) steps: BTreeMap<ShardId, Steps>,
    /// Whether the writes have arrived, but so late that some links may have passed the cut.
    pub(super) had_backlog: bool,
}

pub(super) async fn reach_cut(
    snapshots: &BackupSnapshots,
    id: u64,
    deadline: Instant,
) -> Agreement {
    let question = AskOrigins { id, ..Default::default() };
    let Ok(answers) = ask_until_quiet(snapshots, question, deadline).await else {
        return Agreement::default();
    };
    let begun = Instant::now();
    let arrivals = ask_all_shards(snapshots, &AwaitOrigins { id }, deadline).await.all();
    let has_arrived = arrivals.is_ok_and(|shards| shards.into_values().all(|has_all| has_all));
    let steps = answers
        .into_iter()
        .filter_map(|(shard, answer)| Some((shard, decode(&answer.steps?).ok()?)));
    Agreement { steps: steps.collect(), had_backlog: has_arrived && begun.elapsed() > STALL_MAX }
}

/// Asks the active regions for their cuts of a shard, except the regions whose numbers are `skipped`.
pub(super) async fn read_cuts(
    snapshots: &BackupSnapshots,
    shard: &Shard,
    skipped: &[u32],
    hold_ms: u64,
    deadline: Instant,
) -> Vec<(Actor, Result<Option<OriginCut>, Status>)> {
    let (members, mut calls) = (shard.store().members(), Vec::new());
    for peer in shard.topology().peers() {
        if members.get(peer.id).state == MemberState::Active && !skipped.contains(&peer.id.0.into())
        {
            let origin = members.actor(peer.id);
            let call = snapshots.regions.read_cut(shard, origin, hold_ms, halfway_to(deadline));
            calls.push(async move { (origin, call.await) });
        }
    }
    join_all(calls).await
}

/// Has a shard read the cuts of the other regions, and stop at them for the backup with this id.
#[derive(Clone, prost::Message)]
pub struct AskOrigins {
    #[prost(uint64, tag = "1")]
    id: u64,
    /// How long the other regions hold back `Prepare`s.
    #[prost(uint64, tag = "2")]
    hold_ms: u64,
    /// The numbers of the regions that have not answered earlier. Waiting for them would let the holds end.
    #[prost(uint32, repeated, tag = "3")]
    skipped: Vec<u32>,
}

#[derive(Clone, prost::Message)]
pub struct OriginsAnswer {
    /// Encoded [`Steps`]. Absent if a commit was under way in one of the regions.
    #[prost(bytes = "bytes", optional, tag = "1")]
    steps: Option<Bytes>,
    /// The numbers of the regions that have not answered.
    #[prost(uint32, repeated, tag = "2")]
    silent: Vec<u32>,
}

impl Question for AskOrigins {
    const NAME: &'static str = "ask origins for a backup";
    const ROUTE: Route = Route::Leader;
    type Answer = OriginsAnswer;
    type Context = BackupSnapshots;

    async fn answer(
        &self,
        snapshots: &BackupSnapshots,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<OriginsAnswer, Status> {
        let (applied, earlier) = (shard.store().frontiers(), shard.peers().cuts.of(self.id));
        let (mut cuts, mut silent, mut is_quiet) = (BTreeMap::new(), Vec::new(), true);
        for (origin, reply) in
            read_cuts(snapshots, shard, &self.skipped, self.hold_ms, deadline).await
        {
            match reply {
                Ok(Some(mut cut)) => {
                    // The origin lists only the namespaces that it has, and for which this shard must wait.
                    for (&id, frontier) in &applied {
                        cut.writes.entry(id).or_insert(frontier.get(origin));
                    }
                    let first = earlier.get(&origin).filter(|first| first.steps == cut.steps);
                    cuts.insert(origin, first.cloned().unwrap_or_else(|| Arc::new(cut)));
                }
                Ok(None) => is_quiet = false,
                Err(_) => silent.push(origin.region.0.into()),
            }
        }
        let steps = Steps::from_iter(cuts.iter().map(|(&origin, cut)| (origin, cut.steps)));
        shard.peers().cuts.hold(self.id, cuts, deadline);
        Ok(OriginsAnswer { steps: is_quiet.then(|| encode(&steps)), silent })
    }
}

impl Round for AskOrigins {
    const SEARCH_MAX: Duration = Duration::from_secs(15);

    fn agree(earlier: &OriginsAnswer, later: &OriginsAnswer) -> bool {
        later.steps.is_some() && earlier.steps == later.steps
    }

    fn advance(&mut self, answers: &BTreeMap<ShardId, OriginsAnswer>, hold_ms: u64) {
        self.hold_ms = hold_ms;
        self.skipped
            .extend(BTreeSet::from_iter(answers.values().flat_map(|answer| &answer.silent)));
    }
}

/// Waits for the writes in a shard's cuts, as long as they keep arriving. Answers whether all have.
#[derive(Clone, prost::Message)]
pub struct AwaitOrigins {
    #[prost(uint64, tag = "1")]
    id: u64,
}

impl Question for AwaitOrigins {
    const NAME: &'static str = "await origins for a backup";
    const ROUTE: Route = Route::Leader;
    type Answer = bool;
    type Context = BackupSnapshots;

    async fn answer(
        &self,
        snapshots: &BackupSnapshots,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<bool, Status> {
        let gateway: &Gateway = snapshots.as_ref();
        let mut awaited = Vec::new();
        for (origin, cut) in shard.peers().cuts.of(self.id) {
            awaited.extend(cut.writes.iter().map(|(&id, &seq)| (id, origin, seq)));
        }
        let (mut least, mut progress_at) = (u64::MAX, Instant::now());
        while Instant::now() < deadline.min(progress_at + STALL_MAX) {
            let (catalog, mut missing) = (gateway.shards().catalog().current(), 0_u64);
            awaited.retain(|&(id, origin, seq)| {
                let is_pulled = catalog.with_id(id).is_some() && shard.policies().holds(id);
                let lacking =
                    if is_pulled { seq.saturating_sub(shard.frontier(id).get(origin)) } else { 0 };
                missing = missing.saturating_add(lacking);
                lacking > 0
            });
            if missing == 0 {
                return Ok(true);
            }
            if missing < least {
                (least, progress_at) = (missing, Instant::now());
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(false)
    }
}
