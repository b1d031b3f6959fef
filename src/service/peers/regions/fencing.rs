//! Advances fencing counters ([`tombolo_core::lock::fencing`]), on the leader of their shard.
//!
//! Invariant: the home of a global lock reads the counters of a majority of the holders, and raises those of
//! a majority before it grants the lock. So every later home finds the number, whatever else it has missed.

use std::{collections::BTreeMap, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::{Instant, timeout_at};
use tombolo_core::{
    HybridTime, NamespaceId, RegionId,
    lock::{
        Majority,
        fencing::{COUNTER_MAX, next_counter},
    },
};
use tombolo_edge::{
    gateway::{Gateway, RetrySafety, halfway_to},
    reason::Reason,
};
use tombolo_proto::internal::v1::{RaiseFencingCounterRequest, RaiseFencingCounterResponse};
use tombolo_shard::{Consistency, Shard};
use tonic::{Request, Status};

use super::{
    HolderClient, RegionCalls,
    splits::{require_unsealed, same_shard},
};

/// How long the home waits for the regions beyond the majority. After a change of holders or a recovery, only
/// they may have the last number.
const LINGER: Duration = Duration::from_millis(500);

/// Advances the counter of this region, and returns it.
pub async fn next_regional(
    gateway: &Gateway,
    shard: &Shard,
    time: HybridTime,
    deadline: Instant,
) -> Result<u64, Status> {
    let next = next_counter(raise(gateway, shard, 0, deadline).await?, time);
    raise(gateway, shard, next, deadline).await.map(|_| next)
}

/// Advances the counters of all regions that answer. `None` unless those are a majority.
pub async fn next_global(
    regions: &RegionCalls,
    (shard, majority): (&Shard, &Majority),
    time: HybridTime,
    deadline: Instant,
) -> Result<Option<u64>, Status> {
    let raise_in = |peers: Vec<RegionId>, minimum| async move {
        // Leaves the client time to look for a new home.
        let others = raise_others(regions, (shard, majority), peers, minimum, halfway_to(deadline));
        let (own, others) = tokio::join!(raise(&regions.gateway, shard, minimum, deadline), others);
        own.map(|own| others.map(|others| (own, others)))
    };
    let peers = regions.gateway.topology().peers().iter().map(|peer| peer.id).collect();
    let Some((own, others)) = raise_in(peers, 0).await? else { return Ok(None) };
    let next = next_counter(others.values().copied().fold(own, u64::max), time);
    Ok(raise_in(others.into_keys().collect(), next).await?.map(|_| next))
}

/// The counters of the peers that answer up to [`LINGER`] after the majority.
async fn raise_others(
    regions: &RegionCalls,
    (shard, majority): (&Shard, &Majority),
    peers: Vec<RegionId>,
    minimum: u64,
    deadline: Instant,
) -> Option<BTreeMap<RegionId, u64>> {
    let message = &RaiseFencingCounterRequest { shard: shard.id().0.into(), minimum };
    let ask = |region: RegionId| async move {
        let send =
            async |mut client: HolderClient, request| client.raise_fencing_counter(request).await;
        let (target, safety) = ((region, shard.id()), RetrySafety::Idempotent);
        let reply = regions.call_region(target, message, safety, deadline, send).await.ok()?;
        Some((region, reply.counter))
    };
    let mut replies: FuturesUnordered<_> = peers.into_iter().map(ask).collect();
    let (mut counters, mut votes, mut until) = (BTreeMap::new(), 0, deadline);
    loop {
        if majority.needed <= votes {
            until = until.min(Instant::now() + LINGER);
        }
        let Ok(Some(reply)) = timeout_at(until, replies.next()).await else {
            return (majority.needed <= votes).then_some(counters);
        };
        if let Some((region, counter)) = reply {
            counters.insert(region, counter);
            votes += usize::from(majority.voters.contains(&region));
        }
    }
}

pub async fn serve(
    gateway: &Gateway,
    request: Request<RaiseFencingCounterRequest>,
) -> Result<RaiseFencingCounterResponse, Status> {
    let RaiseFencingCounterRequest { shard, minimum } = *request.get_ref();
    let shard = &same_shard(gateway, shard)?;
    let counter = raise(gateway, shard, minimum, gateway.call_options(&request).deadline).await?;
    Ok(RaiseFencingCounterResponse { counter })
}

/// Raises the counter of this region to at least `minimum`, and returns it. With 0, this is a linearizable read.
async fn raise(
    gateway: &Gateway,
    shard: &Shard,
    minimum: u64,
    deadline: Instant,
) -> Result<u64, Status> {
    if COUNTER_MAX < minimum {
        return Err(Reason::RequestInvalid.status("the fencing counter is out of range", &[]));
    }
    gateway.routing.require_leader(shard)?;
    if minimum == 0 {
        gateway
            .prepare_read(shard, NamespaceId::CATALOG, &Consistency::Linearizable, deadline)
            .await?;
    }
    let counter = shard.raise_fencing_counter(minimum, deadline).await;
    let counter = counter.map_err(|error| gateway.status(error))?;
    // The children may have higher counters.
    require_unsealed(gateway, shard)?;
    if counter < minimum {
        return Err(Reason::NoLeader.status("the leader cannot store a fencing counter yet", &[]));
    }
    Ok(counter)
}
