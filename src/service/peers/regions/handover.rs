//! Both sides of `HolderService.HandOver`: a region that is to be excluded pauses its writes, and counts those that only
//! it has.
//!
//! Not here: the steps of a fence and of a removal (`tombolo_admin::region`).

use std::time::Duration;

use tokio::time::Instant;
use tombolo_core::{MemberState, NamespaceId, RegionId};
use tombolo_edge::{
    ask::{Question, ask_all_shards},
    gateway::{Gateway, RetrySafety, halfway_to},
    hosts::Route,
    reason::Reason,
};
use tombolo_proto::internal::v1 as internal;
use tombolo_shard::{Shard, ShardError};
use tombolo_tasks::blocking;
use tonic::{Code, Request, Status};

use super::{HolderClient, RegionCalls};

/// The longest time for which one call pauses writes.
pub const PAUSE_MAX: Duration = Duration::from_secs(4);

impl RegionCalls {
    /// Pauses the writes of another region for this long, and asks what it has not handed over.
    ///
    /// # Errors
    /// `UPGRADE_NEEDED` or `REGION_BUSY` if the region answers, but cannot tell.
    pub async fn hand_over(
        &self,
        region: RegionId,
        pause: Duration,
        deadline: Instant,
    ) -> Result<internal::HandOverResponse, Status> {
        let message = internal::HandOverRequest {
            pause_ms: pause.as_millis().try_into().unwrap_or(u64::MAX),
        };
        let send = async |mut client: HolderClient, request| {
            client.hand_over(request).await.map_err(|status| match status.code() {
                Code::Unimplemented => {
                    Reason::UpgradeNeeded.status("it runs an earlier release", &[])
                }
                _ => status,
            })
        };
        let target = (region, self.gateway.topology().catalog_shard());
        self.call_region(target, &message, RetrySafety::ReadOnly, deadline, send).await
    }
}

/// Implements `HolderService.HandOver`. Fails unless all shards answer.
pub async fn serve(
    gateway: &Gateway,
    may_pause: bool,
    request: Request<internal::HandOverRequest>,
) -> Result<internal::HandOverResponse, Status> {
    let deadline = halfway_to(gateway.call_options(&request).deadline);
    let question = HandOverShard { pause_ms: may_pause.then_some(request.get_ref().pause_ms) };
    let mut sum = internal::HandOverResponse::default();
    // With `NO_LEADER`, the caller would try the other nodes, and then take the region for unreachable.
    let answers = ask_all_shards(gateway, &question, deadline).await.all();
    let answers = answers.map_err(|status| Reason::RegionBusy.status(status.message(), &[]))?;
    for answer in answers.into_values() {
        sum.writes += answer.writes;
        sum.catalog_writes += answer.catalog_writes;
        sum.writing_shards += answer.writing_shards;
    }
    Ok(sum)
}

/// `HolderService.HandOver` for one shard.
#[derive(Clone, prost::Message)]
pub struct HandOverShard {
    #[prost(uint64, optional, tag = "1")]
    pause_ms: Option<u64>,
}

impl Question for HandOverShard {
    const NAME: &'static str = "hand-over";
    const ROUTE: Route = Route::Leader;
    const INCLUDES_CATALOG: bool = true;
    type Answer = internal::HandOverResponse;
    type Context = Gateway;

    async fn answer(
        &self,
        gateway: &Gateway,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<Self::Answer, Status> {
        gateway.routing.require_leader(shard)?;
        if let Some(pause_ms) = self.pause_ms {
            let span = Duration::from_millis(pause_ms).min(PAUSE_MAX);
            shard.pause_writes(span, deadline).await.map_err(|error| gateway.status(error))?;
        }
        let (replica, catalog) = (shard.clone(), gateway.shards().catalog().current());
        let count = move || {
            // In this order: the state ends the writes, and a part that finishes becomes a write.
            let mut answer = internal::HandOverResponse {
                writing_shards: (replica.own_member().state < MemberState::Regressed).into(),
                writes: replica.store().parts().iter().count() as u64,
                catalog_writes: 0,
            };
            let mut peers = replica.topology().others();
            peers.retain(|peer| peer.member().state != MemberState::Removed);
            for id in replica.store().frontiers().into_keys() {
                // The operator has abandoned a namespace that no other region holds.
                let is_shared = peers.iter().any(|peer| replica.holders().include(id, peer.id));
                if !is_shared || !replica.risk().can_be_at_risk(id) {
                    continue;
                }
                let rule = catalog.with_id(id).map(|namespace| namespace.rule);
                // A deleted namespace is no longer replicated.
                if rule.is_none() && !id.is_system() {
                    continue;
                }
                let count = replica.risk().list(id, rule)?.count + replica.risk().inherited(id);
                if count > 0 {
                    replica.policies().send_at_once(id);
                }
                match id {
                    NamespaceId::CATALOG => answer.catalog_writes += count,
                    _ => answer.writes += count,
                }
            }
            Ok::<_, ShardError>(answer)
        };
        blocking(count).await.map_err(|error| gateway.status(error))
    }
}
