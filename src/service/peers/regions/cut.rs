//! Both sides of `HolderService.ReadCut`: the writes of another region that a backup needs for whole commits.
//!
//! Not here: how the answers of all shards and regions form one cut (`tombolo_admin::backup`).

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tombolo_core::{Actor, MemberState, NamespaceId, pending::OriginCut};
use tombolo_edge::{
    ask::{decode, encode},
    gateway::{Gateway, RetrySafety},
    reason::Reason,
};
use tombolo_proto::internal::v1 as internal;
use tombolo_shard::Shard;
use tonic::{Request, Status};

use super::{HolderClient, RegionCalls, splits::same_shard};

/// The longest time for which one call holds back commits.
pub const HOLD_MAX: Duration = Duration::from_secs(4);
/// How long a region has to answer, beside its wait for prepared parts.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Regions split a shard at nearly the same time.
const SPLIT_PAUSE: Duration = Duration::from_millis(100);

impl RegionCalls {
    /// The cut of the same shard in another region; `None` if a commit is under way there.
    pub async fn read_cut(
        &self,
        shard: &Shard,
        origin: Actor,
        hold_ms: u64,
        deadline: Instant,
    ) -> Result<Option<OriginCut>, Status> {
        let deadline = deadline.min(Instant::now() + hold_of(hold_ms) + TIMEOUT);
        let message = internal::ReadCutRequest {
            shard: shard.id().0.into(),
            incarnation: origin.incarnation,
            hold_ms,
        };
        let send = async |mut client: HolderClient, request| client.read_cut(request).await;
        let is_passing = |status: &Status| {
            Reason::of(status) == Some(Reason::SplitPending)
                && !shard.is_sealed()
                && Instant::now() < deadline
        };
        let target = (origin.region, shard.id());
        loop {
            match self.call_region(target, &message, RetrySafety::ReadOnly, deadline, send).await {
                Err(status) if is_passing(&status) => sleep(SPLIT_PAUSE).await,
                reply => return reply?.cut.as_ref().map(decode).transpose(),
            }
        }
    }
}

fn hold_of(hold_ms: u64) -> Duration {
    Duration::from_millis(hold_ms).min(HOLD_MAX)
}

/// Holds back new `Prepare`s, and waits for the prepared parts. It returns early enough for the next call to renew
/// the hold, so a part may be left.
pub async fn drain_parts(shard: &Shard, hold_ms: u64, deadline: Instant) {
    if hold_ms > 0 {
        let hold = hold_of(hold_ms);
        shard.commits().hold_prepares(hold);
        let _ = shard.commits().wait_without_parts(deadline.min(Instant::now() + hold / 2)).await;
    }
}

/// Implements `HolderService.ReadCut`.
pub async fn serve(
    gateway: &Gateway,
    caller: Actor,
    request: Request<internal::ReadCutRequest>,
) -> Result<internal::ReadCutResponse, Status> {
    let (deadline, message) = (gateway.call_options(&request).deadline, request.into_inner());
    let shard = &same_shard(gateway, message.shard)?;
    gateway.routing.require_leader(shard)?;
    shard.trust().require_trusted(deadline).await.map_err(|error| gateway.status(error))?;
    let member = shard.own_member();
    if member.state != MemberState::Active || member.incarnation != message.incarnation {
        return Err(Reason::NotHolder.status("this region is not active in that incarnation", &[]));
    }
    drain_parts(shard, message.hold_ms, deadline).await;
    gateway.read_latest(shard, NamespaceId::DEFAULT, deadline).await?;
    // In this order. A part that appears later changes the count, and so does a commit that is decided here.
    let steps = shard.store().commit_marks().steps;
    let had_parts = !shard.store().parts().is_empty();
    let mut writes =
        shard.store().writes_of(Actor { incarnation: member.incarnation, ..shard.actor() });
    if had_parts || shard.store().commit_marks().steps != steps {
        return Ok(internal::ReadCutResponse { cut: None });
    }
    writes.retain(|&id, _| !id.is_system() && shard.holders().counted(id).contains(&caller.region));
    // A shard that has never had a part has no write that the caller must wait for.
    if steps == 0 {
        writes.clear();
    }
    writes.keys().for_each(|&id| shard.policies().send_at_once(id));
    Ok(internal::ReadCutResponse { cut: Some(encode(&OriginCut { steps, writes })) })
}
