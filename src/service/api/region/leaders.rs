//! Requests that every node answers for the shards that it leads.
//!
//! A shard whose leader changes meanwhile may be in no response, or in two, and that is routine while
//! replicas move. So the leaders are asked for their terms before and afterwards.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;
use tombolo_core::ShardId;
use tombolo_shard::Shard;
use tonic::{Request, Status};

use super::{PEER_TIMEOUT, RegionApi};
use crate::edge::{
    ask::{Question, ask_all_shards},
    forward::{THIS_NODE_ONLY, is_set},
    gateway::{Gateway, halfway_to},
    hosts::Route,
    methods::{EveryNode, ForwardedRequest},
};

const ATTEMPTS: usize = 3;

/// Asks a leader for its term.
#[derive(Clone, prost::Message)]
pub(crate) struct LeaderTerm {}

impl Question for LeaderTerm {
    const NAME: &'static str = "leader-term";
    const ROUTE: Route = Route::Leader;
    type Answer = u64;
    type Context = Gateway;

    async fn answer(&self, gateway: &Gateway, shard: &Shard, _: Instant) -> Result<u64, Status> {
        let leadership = *shard.group().leadership().borrow();
        leadership
            .is_leader
            .then_some(leadership.term)
            .ok_or_else(|| gateway.no_host(&[shard.id()]))
    }
}

impl RegionApi {
    /// Like [`Gateway::fan_out`]. If all nodes respond, names the shards that the responses may lack.
    pub(super) async fn ask_leaders<M, L>(
        &self,
        request: &Request<M>,
        timeout: Duration,
        deadline: Instant,
        local: impl Fn() -> L,
    ) -> Result<(Vec<M::Reply>, Vec<String>), Status>
    where
        M: ForwardedRequest<Target = EveryNode>,
        L: Future<Output = Result<M::Reply, Status>>,
    {
        let (gateway, shards) = (&self.gateway, self.gateway.shards());
        let timeout = || timeout.min(deadline.saturating_duration_since(Instant::now()));
        if is_set(request.metadata(), THIS_NODE_ONLY) || !shards.roster().is_placed() {
            let local = local().await?;
            return Ok(gateway.fan_out(request, timeout(), local).await);
        }
        let (mut attempts, last_start) = (1, halfway_to(deadline));
        let mut before = self.terms(deadline).await;
        loop {
            let local = local().await?;
            let (responses, unreachable) = gateway.fan_out(request, timeout(), local).await;
            if !unreachable.is_empty() {
                return Ok((responses, unreachable));
            }
            let after = self.terms(deadline).await;
            if before == after || attempts == ATTEMPTS || last_start <= Instant::now() {
                let is_unsure =
                    |id: &ShardId| !after.contains_key(id) || before.get(id) != after.get(id);
                let unsure = shards.ids().filter(is_unsure);
                return Ok((responses, unsure.map(|id| format!("shard {id}")).collect()));
            }
            (before, attempts) = (after, attempts + 1);
        }
    }

    async fn terms(&self, deadline: Instant) -> BTreeMap<ShardId, u64> {
        let until = halfway_to(deadline).min(Instant::now() + PEER_TIMEOUT);
        ask_all_shards(&*self.gateway, &LeaderTerm {}, until).await.answered
    }
}
