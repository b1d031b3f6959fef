//! Both sides of `HolderService.ReadMark`: how far each region has written, so that a continuous backup can prove which
//! times it has completely.
//!
//! A mark has a time and the writes of all incarnations of its region. The time is read first, so every write that was acknowledged before
//! it is among these writes, unless it is a prepared part of a commit. Such a part holds the time back.

use std::{collections::HashMap, time::Duration};

use futures::future::join_all;
use prost::Message as _;
use tokio::time::Instant;
use tombolo_core::{Actor, HybridTime, MemberState, NamespaceId, RegionId, VersionVector};
use tombolo_edge::{
    ask::unreadable,
    gateway::{Gateway, RetrySafety},
    reason::Reason,
};
use tombolo_proto::{internal::v1 as internal, v1 as pb};
use tombolo_shard::Shard;
use tonic::{Request, Status};

use super::{
    HolderClient, RegionCalls,
    splits::{require_unsealed, same_shard},
};

/// How long a region has to answer directly, and then through the others.
const TIMEOUT: Duration = Duration::from_secs(2);

impl RegionCalls {
    /// The marks of the same shard in all active regions. `only`: a namespace, whose holders report all they have applied.
    ///
    /// # Errors
    /// If this region's own mark cannot be read.
    pub async fn read_marks(
        &self,
        shard: &Shard,
        only: Option<NamespaceId>,
        deadline: Instant,
    ) -> Result<Vec<pb::OriginMark>, Status> {
        let (members, own) = (shard.store().members(), shard.topology().region);
        let is_active = |region: &RegionId| members.get(*region).state == MemberState::Active;
        let peers =
            Vec::from_iter(shard.topology().peers().iter().map(|peer| peer.id).filter(is_active));
        let ask = async |region: RegionId| {
            let message = internal::ReadMarkRequest {
                shard: shard.id().0.into(),
                origin: region.0.into(),
                incarnation: members.actor(region).incarnation,
                reader: own.0.into(),
                namespace: only.map(|id| id.0),
                catalog_only: shard.is_sealed(),
            };
            let direct = self.ask_for_mark(region, shard, &message, deadline).await;
            let relays = peers.iter().filter(|&&relay| relay != region && direct.is_err());
            let relayed =
                join_all(relays.map(|&relay| self.ask_for_mark(relay, shard, &message, deadline)))
                    .await;
            let reply = relayed.into_iter().find(Result::is_ok).unwrap_or(direct);
            let mark = reply
                .and_then(|reply| pb::OriginMark::decode(reply.mark).map_err(|_| unreadable()));
            let mark = mark.unwrap_or_else(|status| pb::OriginMark {
                problem: status.message().to_owned(),
                ..Default::default()
            });
            pb::OriginMark { region: region.0.into(), ..mark }
        };
        let counted = only.map(|id| shard.holders().counted(id));
        let origins = peers
            .iter()
            .filter(|peer| counted.as_ref().is_none_or(|counted| counted.contains(peer)));
        let mut marks = join_all(origins.map(|&region| ask(region))).await;
        marks.push(mark(&self.gateway, shard, own, (only, shard.is_sealed()), deadline).await?);
        Ok(marks)
    }

    async fn ask_for_mark(
        &self,
        region: RegionId,
        shard: &Shard,
        message: &internal::ReadMarkRequest,
        deadline: Instant,
    ) -> Result<internal::ReadMarkResponse, Status> {
        let send = async |mut client: HolderClient, request| client.read_mark(request).await;
        let deadline = deadline.min(Instant::now() + TIMEOUT);
        self.call_region((region, shard.id()), message, RetrySafety::ReadOnly, deadline, send).await
    }
}

/// This region's mark, for the namespaces that `reader` holds.
async fn mark(
    gateway: &Gateway,
    shard: &Shard,
    reader: RegionId,
    (only, catalog_only): (Option<NamespaceId>, bool),
    deadline: Instant,
) -> Result<pb::OriginMark, Status> {
    let (now, actor) = (shard.clock().now(), shard.actor());
    if catalog_only {
        gateway.refresh_catalog(deadline).await?;
    } else {
        gateway.read_latest(shard, NamespaceId::DEFAULT, deadline).await?;
    }
    // In this order, so that a part which finishes meanwhile is in one of them.
    let (parts, applied) = (shard.store().parts(), shard.store().frontiers());
    let is_wanted = |id: NamespaceId| {
        only.is_none_or(|only| only == id)
            && shard.holders().include(id, reader)
            && (id.is_system() || !catalog_only)
    };
    let prepared = parts
        .iter()
        .map(|(_, prepared)| &prepared.part.write)
        .filter(|write| is_wanted(write.namespace));
    let time = prepared
        .map(|write| HybridTime::from_bits(write.time.to_bits().saturating_sub(1)))
        .fold(now, HybridTime::min);
    let mut frontiers = HashMap::new();
    for (id, frontier) in applied.into_iter().filter(|(id, _)| is_wanted(*id)) {
        let writes = VersionVector::from_iter(
            frontier.iter().filter(|(writer, _)| only.is_some() || writer.region == actor.region),
        );
        frontiers.extend((!writes.is_empty()).then(|| (id.0, writes.to_bytes())));
    }
    let region = actor.region.0.into();
    Ok(pb::OriginMark { region, hybrid_time: time.to_bits(), frontiers, problem: String::new() })
}

/// Implements `HolderService.ReadMark`.
pub async fn serve(
    regions: &RegionCalls,
    caller: Actor,
    request: Request<internal::ReadMarkRequest>,
) -> Result<internal::ReadMarkResponse, Status> {
    let gateway = regions.gateway();
    let (deadline, message) = (gateway.call_options(&request).deadline, request.into_inner());
    let region = |number| u16::try_from(number).map(RegionId).map_err(|_| unreadable());
    let (origin, reader, catalog) =
        (region(message.origin)?, region(message.reader)?, gateway.shards().catalog_shard());
    let shard =
        &if message.catalog_only { catalog.clone() } else { same_shard(gateway, message.shard)? };
    if origin != gateway.topology().region && reader == caller.region {
        return regions.ask_for_mark(origin, shard, &message, deadline).await;
    }
    gateway.routing.require_leader(shard)?;
    shard.trust().require_trusted(deadline).await.map_err(|error| gateway.status(error))?;
    if shard.own_member().state != MemberState::Active
        || shard.actor() != (Actor { region: origin, incarnation: message.incarnation })
    {
        return Err(Reason::NotHolder.status("this region is not active in that incarnation", &[]));
    }
    let only = message.namespace.map(NamespaceId);
    let mark = mark(gateway, shard, reader, (only, message.catalog_only), deadline).await?;
    // The children have later writes of users, which a caller that has not split would not wait for.
    if !message.catalog_only {
        require_unsealed(gateway, shard)?;
    }
    Ok(internal::ReadMarkResponse { mark: mark.encode_to_vec().into() })
}
