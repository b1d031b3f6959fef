//! Requests that every node answers for the shards that it leads.
//!
//! A shard whose leader changes meanwhile may be in no response, or in two, and that is routine while
//! replicas move. So the leaders confirm their terms before and afterwards. The rows of other nodes
//! are removed: a former leader may not know of its successor yet.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;
use tombolo_core::{NamespaceId, ShardId};
use tombolo_edge::{
    ask::{Question, ask_all_shards},
    forward::{THIS_NODE_ONLY, is_set},
    gateway::{Gateway, halfway_to},
    hosts::Route,
    methods::{EveryNode, ForwardedRequest},
};
use tombolo_proto::v1 as pb;
use tombolo_shard::Shard;
use tonic::{Request, Status};

use super::{PEER_TIMEOUT, RegionApi};

const ATTEMPTS: usize = 3;

/// Asks a leader for its term.
#[derive(Clone, prost::Message)]
pub struct LeaderTerm {}

/// A leader that a majority has confirmed.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Confirmed {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(uint64, tag = "2")]
    node: u64,
    /// Only the catalog's shard answers after its seal. Its children then have the rows of users.
    #[prost(bool, tag = "3")]
    is_sealed: bool,
}

impl Question for LeaderTerm {
    const NAME: &'static str = "leader-term";
    const INCLUDES_CATALOG: bool = true;
    const ROUTE: Route = Route::Leader;
    type Answer = Confirmed;
    type Context = Gateway;

    async fn answer(
        &self,
        gateway: &Gateway,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<Confirmed, Status> {
        let term = gateway.read_latest(shard, NamespaceId::CATALOG, deadline).await?.term;
        // Responses go by this view, which lags behind the group's.
        gateway.routing.require_leader(shard)?;
        Ok(Confirmed { term, node: gateway.topology().node.0, is_sealed: shard.is_sealed() })
    }
}

/// A response whose rows each belong to a shard.
pub(super) trait Rows {
    /// Keeps the rows of the shards whose numbers `keeps` accepts.
    fn retain_shards(&mut self, keeps: impl Fn(u32) -> bool);
}

macro_rules! rows {
    ($($response:ident.$rows:ident),*) => {$(
        impl Rows for pb::$response {
            fn retain_shards(&mut self, keeps: impl Fn(u32) -> bool) {
                self.$rows.retain(|row| keeps(row.shard));
            }
        }
    )*};
}

rows!(
    ListAtRiskResponse.shards,
    ListDifferencesResponse.shards,
    ListTombstonesResponse.tombstones,
    SummarizeNamespaceResponse.shards
);

/// Reviews name no shard. They are equal in all replicas, so the caller removes repeated ones.
impl Rows for pb::ListReviewsResponse {
    fn retain_shards(&mut self, _: impl Fn(u32) -> bool) {}
}

impl Rows for pb::DismissReviewsResponse {
    fn retain_shards(&mut self, _: impl Fn(u32) -> bool) {}
}

impl RegionApi {
    /// Like `Routing::fan_out`. If all nodes respond, names the shards that the responses may lack.
    pub(super) async fn ask_leaders<M, L>(
        &self,
        request: &Request<M>,
        timeout: Duration,
        deadline: Instant,
        local: impl Fn() -> L,
    ) -> Result<(Vec<M::Reply>, Vec<String>), Status>
    where
        M: ForwardedRequest<Target = EveryNode, Reply: Rows>,
        L: Future<Output = Result<M::Reply, Status>>,
    {
        let (gateway, shards) = (&self.gateway, self.gateway.shards());
        // The rest is for the last question to the leaders.
        let timeout = || timeout.min(deadline.saturating_duration_since(Instant::now()) / 10 * 9);
        if is_set(request.metadata(), THIS_NODE_ONLY) || !shards.roster().is_placed() {
            let local = local().await?;
            return Ok(gateway.routing.fan_out(request, timeout(), local).await);
        }
        let (mut attempts, last_start) = (1, halfway_to(deadline));
        let mut before = self.terms(deadline).await;
        loop {
            let local = local().await?;
            let others = gateway.routing.call_other_nodes(request, timeout()).await;
            let mut missing = gateway.routing.missing_names(&others);
            let after = self.terms(deadline).await;
            let is_last = attempts == ATTEMPTS || last_start <= Instant::now();
            if before == after || !missing.is_empty() || is_last {
                let steady = after.iter().filter(|&(id, leader)| before.get(id) == Some(leader));
                let leaders =
                    BTreeMap::from_iter(steady.map(|(id, it)| (u32::from(id.0), it.node)));
                if missing.is_empty() {
                    let unsure = shards.ids().filter(|id| !leaders.contains_key(&id.0.into()));
                    missing.extend(unsure.map(|id| format!("shard {id}")));
                }
                let others = others.into_iter().filter_map(|(node, it)| Some((node, it.ok()?)));
                let responses = [(gateway.topology().node, local)].into_iter().chain(others);
                let of_leaders = responses.map(|(node, mut response)| {
                    let may_lead = |shard| leaders.get(&shard).is_none_or(|it| *it == node.0);
                    response.retain_shards(may_lead);
                    response
                });
                return Ok((of_leaders.collect(), missing));
            }
            (before, attempts) = (after, attempts + 1);
        }
    }

    async fn terms(&self, deadline: Instant) -> BTreeMap<ShardId, Confirmed> {
        let until = halfway_to(deadline).min(Instant::now() + PEER_TIMEOUT);
        let terms = ask_all_shards(&*self.gateway, &LeaderTerm {}, until).await.answered;
        for (&id, _) in terms.iter().filter(|(_, it)| it.is_sealed) {
            self.gateway.topology().splits.learn(id);
        }
        terms
    }
}
