//! The size of a namespace in a region, and the state of the region's links and encryption, for changes of
//! policies; and its membership, for recoveries. Contains no keys, so every region may ask.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use tombolo_core::{Actor, MemberState, NamespaceId, RegionId};
use tombolo_edge::{
    ask::{self, Question, ask_leaves},
    gateway::{Gateway, RetrySafety, halfway_to},
};
use tombolo_proto::internal::v1 as internal;
use tombolo_shard::{Consistency, Shard};
use tonic::Status;

use super::{HolderClient, RegionCalls};
use crate::nodes::start_check::ask_members;

/// How long a region has to answer.
const TIMEOUT: Duration = Duration::from_secs(3);

/// This region's answer to a message. The message selects the part of the description.
pub async fn answer(
    regions: &RegionCalls,
    message: internal::DescribeRequest,
    deadline: Instant,
) -> Result<internal::DescribeResponse, Status> {
    let mut response = internal::DescribeResponse::default();
    if message.asks_membership {
        response.membership = Some(membership(regions, deadline).await?);
    } else if message.is_probe {
        // It only tests the link.
    } else if message.asks_encryption {
        response.unencrypted = Some(regions.nodes.unencrypted(deadline).await?);
    } else {
        response = describe(regions, NamespaceId(message.namespace), deadline).await?;
    }
    Ok(response)
}

/// The description of a region, which may be this one; `None` if it does not answer in time.
pub async fn ask(
    regions: &RegionCalls,
    region: RegionId,
    message: internal::DescribeRequest,
    deadline: Instant,
) -> Option<internal::DescribeResponse> {
    let deadline = halfway_to(deadline).min(Instant::now() + TIMEOUT);
    if region == regions.gateway.topology().region {
        return answer(regions, message, deadline).await.ok();
    }
    call(regions, region, message, deadline).await
}

async fn membership(
    regions: &RegionCalls,
    deadline: Instant,
) -> Result<internal::DescribedMembership, Status> {
    let (gateway, deadline) = (&*regions.gateway, halfway_to(deadline));
    let probes = tokio::time::timeout_at(deadline, regions.nodes.refresh(|_| true));
    let (members, probes) = tokio::join!(ask_members(gateway, deadline), probes);
    let (shards, members) = (gateway.shards(), members?);
    let uptimes = probes.unwrap_or_default().into_values().map(|node| node.uptime_us);
    let longest_us = uptimes.fold(shards.clock().monotonic_us(), u64::max);
    let recovered = shards.recovered_by(shards.catalog_shard()).await;
    let recovered = recovered.map_err(|error| gateway.status(error))?;
    let is_active = shards.catalog_shard().own_member().state == MemberState::Active;
    let started_ms = shards.clock().wall_us().saturating_sub(longest_us) / 1000;
    Ok(internal::DescribedMembership {
        members: ask::encode(&members.answered),
        leaderless: members.failed.keys().map(|shard| shard.0.into()).collect(),
        has_run_since_recovery: is_active
            && recovered.is_some_and(|time| started_ms < time.physical_ms()),
    })
}

async fn call(
    regions: &RegionCalls,
    region: RegionId,
    message: internal::DescribeRequest,
    deadline: Instant,
) -> Option<internal::DescribeResponse> {
    let target = (region, regions.gateway.topology().catalog_shard());
    let send = async |mut client: HolderClient, request| client.describe(request).await;
    regions.call_region(target, &message, RetrySafety::ReadOnly, deadline, send).await.ok()
}

/// Fails unless all shards answer: with a part of the frontiers, a handover would look too small.
async fn describe(
    regions: &RegionCalls,
    namespace: NamespaceId,
    deadline: Instant,
) -> Result<internal::DescribeResponse, Status> {
    let (topology, shards, deadline) =
        (regions.gateway.topology(), regions.gateway.shards(), halfway_to(deadline));
    let peers = topology.peers();
    let probes = join_all(peers.iter().map(|peer| async move {
        let probe = internal::DescribeRequest { is_probe: true, ..Default::default() };
        call(regions, peer.id, probe, deadline).await.is_none().then_some(u32::from(peer.id.0))
    }));
    let is_known = shards.catalog().current().with_id(namespace).is_some();
    let asked: Vec<_> = shards.data_ids().filter(|_| is_known).collect();
    let question = DescribeShard { namespace: namespace.0 };
    let parts = ask_leaves(&*regions.gateway, asked, &question, deadline);
    let (unreachable, parts) = tokio::join!(probes, parts);
    let (mut size, mut applied) = (is_known.then(internal::DescribedSize::default), Vec::new());
    for part in parts.all()?.into_values() {
        size = size.zip(part.size).map(|(sum, part)| internal::DescribedSize {
            keys: sum.keys.saturating_add(part.keys),
            bytes: sum.bytes.saturating_add(part.bytes),
            estimated: sum.estimated || part.estimated,
        });
        applied.extend(part.applied);
    }
    Ok(internal::DescribeResponse {
        size,
        nodes: topology.nodes().len().try_into().unwrap_or(u32::MAX),
        applied,
        unreachable: unreachable.into_iter().flatten().collect(),
        ..Default::default()
    })
}

/// Asks for a namespace's frontier in one shard, and for its size if that is counted.
#[derive(Clone, prost::Message)]
pub struct DescribeShard {
    #[prost(uint32, tag = "1")]
    namespace: u32,
}

impl Question for DescribeShard {
    const NAME: &'static str = "describe";
    type Answer = internal::DescribeResponse;
    type Context = Gateway;

    async fn answer(
        &self,
        gateway: &Gateway,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<Self::Answer, Status> {
        let (shards, id, latest) =
            (gateway.shards(), NamespaceId(self.namespace), Consistency::Linearizable);
        let is_current =
            gateway.prepare_read(shard, id, &latest, halfway_to(deadline)).await.is_ok();
        let size = shards.catalog().current().with_id(id).and_then(|namespace| {
            shards.size_in(shard, namespace)?;
            // A follower that has caught up counts as exactly as the leader.
            let size = shard.store().size(id, namespace.rule)?;
            let estimated = size.is_estimate || !is_current;
            Some(internal::DescribedSize { keys: size.keys, bytes: size.bytes, estimated })
        });
        let encode = |(actor, seq): (Actor, u64)| {
            let (region, incarnation) = (actor.region.0.into(), actor.incarnation);
            let seals = shard.store().seqs_at_seals(id, actor);
            internal::AppliedWrites { shard: shard.id().0.into(), region, incarnation, seq, seals }
        };
        let applied = shard.frontier(id).iter().map(encode).collect();
        Ok(internal::DescribeResponse { size, applied, ..Default::default() })
    }
}
