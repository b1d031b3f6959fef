//! Copies the marks of reviewed conflicts from the other holders. Needs release level 3.
//!
//! A shard's leader regularly compares a digest of its marks with theirs. If they differ, it fetches all
//! their marks, and merges them ([`Mark::after`]). So there is no queue, and a region that was cut off,
//! seeded or restored catches up in the same way.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    Actor, HybridTime, NamespaceId, RegionId, VersionVector,
    codec::{Codec, DecodeError, Reader, Writer},
    ledger::{LedgerId, LedgerPosition, Mark},
    level,
};
use tombolo_proto::internal::v1::{self as internal, holder_service_client::HolderServiceClient};
use tombolo_shard::{Shard, blocking};
use tonic::{Request, Status};

use super::RegionCalls;
use crate::edge::{
    gateway::{Gateway, RetrySafety},
    reason::Reason,
};

const TIMEOUT: Duration = Duration::from_secs(10);
/// The entries that are read for one response.
const PAGE_ENTRIES: usize = 8192;

/// A merge that changed nothing. Ledgers have different entries, so their digests may differ for good.
struct Compared {
    own_digest: u64,
    peer_digest: u64,
    /// The peer's. Until this region has applied it, entries for the peer's marks may still arrive.
    frontier: VersionVector,
    was_applied: bool,
}

/// Copies marks for the shards that this node leads, every `interval`, until `shutdown` fires.
pub async fn copy_marks(
    regions: Arc<RegionCalls>,
    interval: Duration,
    shutdown: CancellationToken,
) {
    let shards = regions.gateway.shards().local_replicas();
    let copies = shards.map(|shard| copy_in_shard(&regions, shard, interval));
    // Cancellation safe: every merge can be repeated.
    shutdown.run_until_cancelled(join_all(copies)).await;
}

async fn copy_in_shard(regions: &RegionCalls, shard: &Shard, interval: Duration) {
    let (gateway, mut compared) = (&regions.gateway, BTreeMap::new());
    loop {
        tokio::time::sleep(interval).await;
        let mut earlier = std::mem::take(&mut compared);
        if !shard.is_leader() || gateway.topology().written_level() < level::THIRD {
            continue;
        }
        let mut copies = Vec::new();
        for namespace in shard.store().ledger_sizes().into_keys().filter(|&it| shard.holds(it)) {
            let mut peers = gateway.other_holders(shard, namespace);
            peers.retain(|&peer| !gateway.shards().catalog_shard().store().link(peer).paused);
            for source in peers.into_iter().map(|peer| (namespace, peer)) {
                let last = earlier.remove(&source);
                copies.push(async move { (source, copy(regions, shard, source, last).await) });
            }
        }
        for (source, result) in join_all(copies).await {
            match result {
                Ok(outcome) => compared.extend(outcome.map(|it| (source, it))),
                Err(error) => tracing::debug!(shard = %shard.id(), %error, "cannot copy marks"),
            }
        }
    }
}

async fn copy(
    regions: &RegionCalls,
    shard: &Shard,
    (namespace, peer): (NamespaceId, RegionId),
    last: Option<Compared>,
) -> Result<Option<Compared>, Status> {
    let is_applied = |frontier: &VersionVector| {
        shard.frontier(namespace).covers_all(frontier) && shard.store().is_exact(namespace)
    };
    let own_digest = digest(shard, namespace);
    let is_current =
        |it: &&Compared| it.own_digest == own_digest && it.was_applied == is_applied(&it.frontier);
    let mut request = internal::ListMarksRequest {
        shard: shard.id().0.into(),
        namespace: namespace.0,
        known_digests: vec![0, own_digest],
        ..Default::default()
    };
    request.known_digests.extend(last.as_ref().filter(is_current).map(|it| it.peer_digest));
    let mut page = ask(regions, shard, peer, &request).await?;
    let peer_digest = page.digest;
    if std::mem::take(&mut request.known_digests).contains(&peer_digest) {
        return Ok(last);
    }

    let damaged = |error: DecodeError| Reason::Internal.status(error.to_string(), &[]);
    let frontier = match last.filter(|it| it.peer_digest == peer_digest) {
        Some(last) => last.frontier,
        None => VersionVector::from_bytes(page.frontier.clone()).map_err(damaged)?,
    };
    let mut marks = BTreeMap::new();
    loop {
        let mut reader = Reader::new("marks", page.marks);
        marks.extend(Vec::<(LedgerId, Mark)>::decode(&mut reader).map_err(damaged)?);
        if page.next.is_empty() {
            break;
        }
        request.before = page.next;
        page = ask(regions, shard, peer, &request).await?;
    }
    let was_applied = is_applied(&frontier);
    let merged = shard.merge_marks(namespace, marks).await;
    let has_changed = merged.map_err(|error| regions.gateway.status(error))?;
    Ok((!has_changed).then_some(Compared { own_digest, peer_digest, frontier, was_applied }))
}

async fn ask(
    regions: &RegionCalls,
    shard: &Shard,
    peer: RegionId,
    message: &internal::ListMarksRequest,
) -> Result<internal::ListMarksResponse, Status> {
    let send = |channel, request: Request<internal::ListMarksRequest>| async move {
        HolderServiceClient::new(channel).list_marks(request).await
    };
    let deadline = Instant::now() + TIMEOUT;
    regions.call_region((peer, shard.id()), message, RetrySafety::ReadOnly, deadline, send).await
}

pub(super) async fn serve(
    gateway: &Gateway,
    caller: Actor,
    request: internal::ListMarksRequest,
) -> Result<internal::ListMarksResponse, Status> {
    let shard = gateway.replica_of_number(request.shard.into())?;
    let namespace = NamespaceId(request.namespace);
    gateway.require_leader(shard)?;
    if !shard.holds(namespace) || !shard.is_holder(namespace, caller.region) {
        return Err(
            Reason::NotHolder.status("one of the two regions does not hold the namespace", &[])
        );
    }
    let digest = digest(shard, namespace);
    if request.known_digests.contains(&digest) {
        return Ok(internal::ListMarksResponse { digest, ..Default::default() });
    }
    let frontier = shard.frontier(namespace).to_bytes();
    let before = LedgerPosition::from_bytes(&request.before);
    let store = shard.store().clone();
    let page = blocking(move || {
        let (mut marks, mut entries, mut next) = (Vec::new(), 0, Vec::new());
        store.each_conflict(namespace, HybridTime::ZERO, before, |position, head| {
            marks.extend((head.mark() != Mark::default()).then(|| (position.id, head.mark())));
            entries += 1;
            if entries == PAGE_ENTRIES {
                next = position.to_bytes().to_vec();
            }
            next.is_empty()
        })?;
        let marks = Writer::exact(|writer| marks.encode(writer));
        Ok(internal::ListMarksResponse { digest, frontier, marks, next: next.into() })
    });
    page.await.map_err(|error| gateway.status(error))
}

fn digest(shard: &Shard, namespace: NamespaceId) -> u64 {
    shard.store().ledger_sizes().get(&namespace).map_or(0, |it| it.marks_digest)
}
