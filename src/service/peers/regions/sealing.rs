//! `GetSealingKeys`: encryption keys that are erased with a namespace.
//!
//! Each holder has a secret of its own, in the namespace's annex in the catalog's shard, or after a split in
//! the child that covers [`NEXT_ID_KEY`]. No region stores the key of another, so after its erasure it cannot
//! open anything that was sealed.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::Instant;
use tombolo_core::{
    Actor, NamespaceId, RegionId,
    access::Verb,
    annex::{sealing_key, sealing_scope},
    catalog::NEXT_ID_KEY,
};
use tombolo_edge::{
    gateway::{CallOptions, Gateway, RetrySafety, halfway_to},
    reason::Reason,
};
use tombolo_proto::{internal::v1 as internal, v1 as pb};
use tombolo_shard::{Shard, end_of_prefix};
use tonic::{Request, Status};

use super::{HolderClient, RegionCalls};

/// How long another holder has to answer.
const TIMEOUT: Duration = Duration::from_secs(2);

pub async fn keys(
    regions: &RegionCalls,
    call: &CallOptions,
    message: &pb::GetSealingKeysRequest,
) -> Result<pb::GetSealingKeysResponse, Status> {
    let (gateway, pb::GetSealingKeysRequest { name, prefix }) = (&*regions.gateway, message);
    let namespace = gateway.namespace(name, &[Verb::Read], call).await?;
    namespace.check_range(Verb::Read, prefix, end_of_prefix(prefix).as_deref())?;
    let (shard, id) = (gateway.shards().catalog_shard(), namespace.id);
    gateway.require_held(shard, id, call.deadline).await?;
    let scope = Bytes::copy_from_slice(&sealing_scope(prefix));
    let request = &internal::GetSealingKeyRequest { namespace: id.0, scope };
    let attempt = |shard_id, shard: Option<Shard>| async move {
        let Some(shard) = &shard else {
            return gateway.routing.forward_to_host(shard_id, call, message).await;
        };
        gateway.require_held(shard, id, call.deadline).await?;
        gateway
            .routing
            .forward(shard, call, message, || gather(regions, shard, request, call.deadline))
            .await
    };
    gateway.routing.on_shard_of(NEXT_ID_KEY, call, attempt).await
}

/// The keys of this region, and of the other holders that answer. Only on the shard's leader.
async fn gather(
    regions: &RegionCalls,
    shard: &Shard,
    request: &internal::GetSealingKeyRequest,
    deadline: Instant,
) -> Result<pb::GetSealingKeysResponse, Status> {
    let gateway = &*regions.gateway;
    let secret = own_key(gateway, shard, request, deadline).await?;
    let mut keys = vec![pb::SealingKey { region: gateway.topology().local_name(), secret }];
    let deadline = halfway_to(deadline).min(Instant::now() + TIMEOUT);
    let others = gateway.other_holders(shard, NamespaceId(request.namespace)).into_iter();
    let others = join_all(others.map(|region| ask(regions, region, request, deadline))).await;
    keys.extend(others.into_iter().flatten());
    Ok(pb::GetSealingKeysResponse { keys })
}

async fn ask(
    regions: &RegionCalls,
    region: RegionId,
    message: &internal::GetSealingKeyRequest,
    deadline: Instant,
) -> Option<pb::SealingKey> {
    let topology = regions.gateway.topology();
    let send = async |mut client: HolderClient, request| client.get_sealing_key(request).await;
    let target = (region, topology.shard_of(NEXT_ID_KEY));
    let reply =
        regions.call_region(target, message, RetrySafety::ReadOnly, deadline, send).await.ok()?;
    Some(pb::SealingKey { region: topology.region_name(region), secret: reply.secret })
}

pub async fn serve(
    gateway: &Gateway,
    caller: Actor,
    request: Request<internal::GetSealingKeyRequest>,
) -> Result<internal::GetSealingKeyResponse, Status> {
    // A secret does not change in a split, so the caller may have other shards.
    let (shard, id) =
        (&gateway.routing.replica_of_key(NEXT_ID_KEY)?, NamespaceId(request.get_ref().namespace));
    gateway.routing.require_leader(shard)?;
    if gateway.shards().catalog().current().with_id(id).is_none()
        || !shard.holders().include(id, caller.region)
    {
        return Err(Reason::NotHolder.status("the calling region does not hold the namespace", &[]));
    }
    let deadline = gateway.call_options(&request).deadline;
    let secret = own_key(gateway, shard, request.get_ref(), deadline).await?;
    Ok(internal::GetSealingKeyResponse { secret })
}

async fn own_key(
    gateway: &Gateway,
    shard: &Shard,
    message: &internal::GetSealingKeyRequest,
    deadline: Instant,
) -> Result<Bytes, Status> {
    let (id, fresh) = (NamespaceId(message.namespace), rand::random::<[u8; 32]>().to_vec());
    let secret = shard.secret(id, fresh.into(), deadline).await;
    let secret = secret.map_err(|error| gateway.status(error))?;
    Ok(Bytes::copy_from_slice(&sealing_key(&secret, &message.scope)))
}
