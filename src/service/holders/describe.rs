//! The size of a namespace in a region, and the state of the region's links, for dry runs. Contains no
//! keys, so every region may ask.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use tombolo_core::{Actor, NamespaceId, RegionId, catalog::Namespace};
use tombolo_proto::internal::v1::{self as internal, holder_service_client::HolderServiceClient};
use tombolo_shard::Consistency;
use tonic::{Request, Status};

use super::RegionCalls;
use crate::edge::gateway::{Gateway, RetrySafety, halfway_to};

/// How long a region has to answer.
const TIMEOUT: Duration = Duration::from_secs(3);

pub(super) async fn serve(
    regions: &RegionCalls,
    _caller: Actor,
    request: Request<internal::DescribeRequest>,
) -> Result<internal::DescribeResponse, Status> {
    let deadline = regions.gateway.call_options(&request).deadline;
    let message = request.into_inner();
    if message.is_probe {
        return Ok(internal::DescribeResponse::default());
    }
    Ok(describe(regions, NamespaceId(message.namespace), deadline).await)
}

/// The description of a region, which may be this one; `None` if it does not answer in time.
pub(crate) async fn ask(
    regions: &RegionCalls,
    region: RegionId,
    namespace: NamespaceId,
    deadline: Instant,
) -> Option<internal::DescribeResponse> {
    let deadline = halfway_to(deadline).min(Instant::now() + TIMEOUT);
    if region == regions.gateway.topology().region {
        return Some(describe(regions, namespace, deadline).await);
    }
    let message = internal::DescribeRequest { namespace: namespace.0, is_probe: false };
    call(regions, region, message, deadline).await
}

async fn call(
    regions: &RegionCalls,
    region: RegionId,
    message: internal::DescribeRequest,
    deadline: Instant,
) -> Option<internal::DescribeResponse> {
    let target = (region, regions.gateway.topology().catalog_shard());
    let send = |channel, request: Request<internal::DescribeRequest>| async move {
        HolderServiceClient::new(channel).describe(request).await
    };
    regions.call_region(target, &message, RetrySafety::ReadOnly, deadline, send).await.ok()
}

async fn describe(
    regions: &RegionCalls,
    namespace: NamespaceId,
    deadline: Instant,
) -> internal::DescribeResponse {
    let (topology, shards, deadline) =
        (regions.gateway.topology(), regions.gateway.shards(), halfway_to(deadline));
    let peers = topology.peers();
    let probes = join_all(peers.iter().map(|peer| async move {
        let probe = internal::DescribeRequest { namespace: 0, is_probe: true };
        call(regions, peer.id, probe, deadline).await.is_none().then_some(u32::from(peer.id.0))
    }));
    let known = shards.catalog().current().with_id(namespace).cloned();
    let size = async { size_of(&regions.gateway, known.as_deref()?, deadline).await };
    let (unreachable, size) = tokio::join!(probes, size);
    let mut applied = Vec::new();
    for shard in shards.local_replicas().filter(|_| known.is_some()) {
        applied.extend(shard.frontier(namespace).iter().map(|(actor, seq)| {
            let (region, incarnation) = (actor.region.0.into(), actor.incarnation);
            internal::AppliedWrites { shard: shard.id().0.into(), region, incarnation, seq }
        }));
    }
    internal::DescribeResponse {
        size,
        nodes: topology.nodes().len().try_into().unwrap_or(u32::MAX),
        applied,
        unreachable: unreachable.into_iter().flatten().collect(),
    }
}

/// The sum of all shards; `None` if one of them is not here, or not counted yet.
async fn size_of(
    gateway: &Gateway,
    namespace: &Namespace,
    deadline: Instant,
) -> Option<internal::DescribedSize> {
    let shards = gateway.shards();
    let consistency = Consistency::Linearizable;
    let mut total = internal::DescribedSize::default();
    for shard in shards.all_replicas().ok()? {
        let read = gateway.prepare_read(&shard, namespace.id, &consistency, deadline);
        let is_current = read.await.is_ok();
        shards.size_in(&shard, namespace)?;
        // A follower that has caught up counts as exactly as the leader.
        let size = shard.store().size(namespace.id, namespace.rule)?;
        total.keys = total.keys.saturating_add(size.keys);
        total.bytes = total.bytes.saturating_add(size.bytes);
        total.estimated |= size.is_estimate || !is_current;
    }
    Some(total)
}
