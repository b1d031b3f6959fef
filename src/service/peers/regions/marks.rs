//! Copies the marks of reviewed conflicts from the other holders.
//!
//! A shard's leader regularly compares a digest of its marks with theirs. If they differ, it fetches all
//! their marks, and merges them ([`Mark::after`]). So there is no queue, and a region that was cut off,
//! seeded or restored catches up in the same way.
//!
//! Marks have no keys or values, so a policy's schedule does not apply to them.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    Actor, HybridTime, NamespaceId, RegionId, VersionVector,
    codec::{Codec, DecodeError, Reader, Writer},
    ledger::{LedgerId, LedgerPosition, Mark},
};
use tombolo_edge::{
    failure::failure_of,
    gateway::{Gateway, RetrySafety},
    reason::Reason,
};
use tombolo_proto::internal::v1 as internal;
use tombolo_shard::Shard;
use tombolo_tasks::blocking;
use tonic::Status;

use super::{HolderClient, RegionCalls, splits::same_shard};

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
    let regions = &*regions;
    let copy = |shard| async move { copy_in_shard(regions, &shard, interval).await };
    // Cancellation safe: every merge can be repeated.
    shutdown.run_until_cancelled(regions.gateway.shards().in_each_replica(copy)).await;
}

async fn copy_in_shard(regions: &RegionCalls, shard: &Shard, interval: Duration) {
    let (topology, links) = (shard.topology(), regions.gateway.shards().catalog_shard().store());
    let mut compared: BTreeMap<RegionId, BTreeMap<NamespaceId, Compared>> = BTreeMap::new();
    let mut worker =
        regions.gateway.shards().tasks().worker("marks").after(interval).every(interval);
    while !shard.is_sealed()
        && let Some(pass) = worker.next_pass().await
    {
        let mut earlier = std::mem::take(&mut compared);
        if !shard.is_leader() || shard.store().ledger_sizes().is_empty() {
            continue;
        }
        let mut copies = Vec::new();
        for peer in topology.peers().iter().map(|it| it.id).filter(|&it| !links.link(it).paused) {
            let earlier = earlier.remove(&peer).unwrap_or_default();
            copies.push(async move { (peer, copy_from(regions, shard, peer, earlier).await) });
        }
        for (peer, result) in join_all(copies).await {
            // The fault may be the peer's, whose nodes report it.
            let result = result.map_err(|status| failure_of(status).expected_if(true));
            let outcome = pass.check_in(shard.id(), "copy marks", result);
            compared.extend(outcome.map(|it| (peer, it)));
        }
    }
}

async fn copy_from(
    regions: &RegionCalls,
    shard: &Shard,
    peer: RegionId,
    mut earlier: BTreeMap<NamespaceId, Compared>,
) -> Result<BTreeMap<NamespaceId, Compared>, Status> {
    let request = internal::ListMarksRequest { shard: shard.id().0.into(), ..Default::default() };
    let (theirs, mut compared) =
        (ask(regions, shard, peer, &request).await?.digests, BTreeMap::new());
    for (namespace, own) in shard.store().ledger_sizes() {
        if let Some(&digest) = theirs.get(&namespace.0)
            && digest != own.marks_digest
            && shard.policies().holds(namespace)
        {
            let (digests, last) = ((own.marks_digest, digest), earlier.remove(&namespace));
            let outcome = copy(regions, shard, (namespace, peer), digests, last).await?;
            compared.extend(outcome.map(|it| (namespace, it)));
        }
    }
    Ok(compared)
}

async fn copy(
    regions: &RegionCalls,
    shard: &Shard,
    (namespace, peer): (NamespaceId, RegionId),
    (own_digest, peer_digest): (u64, u64),
    last: Option<Compared>,
) -> Result<Option<Compared>, Status> {
    let is_applied = |frontier: &VersionVector| {
        shard.frontier(namespace).covers_all(frontier) && shard.store().is_exact(namespace)
    };
    let is_current =
        |it: &Compared| it.own_digest == own_digest && it.was_applied == is_applied(&it.frontier);
    let last = last.filter(|it| it.peer_digest == peer_digest);
    if last.as_ref().is_some_and(is_current) {
        return Ok(last);
    }

    let mut request = internal::ListMarksRequest {
        shard: shard.id().0.into(),
        namespace: Some(namespace.0),
        ..Default::default()
    };
    let mut page = ask(regions, shard, peer, &request).await?;
    let damaged = |error: DecodeError| Reason::Internal.status(error.to_string(), &[]);
    let frontier = match last {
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
    let send = async |mut client: HolderClient, request| client.list_marks(request).await;
    let deadline = Instant::now() + TIMEOUT;
    regions.call_region((peer, shard.id()), message, RetrySafety::ReadOnly, deadline, send).await
}

pub async fn serve(
    gateway: &Gateway,
    caller: Actor,
    request: internal::ListMarksRequest,
) -> Result<internal::ListMarksResponse, Status> {
    let shard = &same_shard(gateway, request.shard)?;
    gateway.routing.require_leader(shard)?;
    let is_shared = |id| shard.policies().holds(id) && shard.holders().include(id, caller.region);
    let Some(namespace) = request.namespace.map(NamespaceId) else {
        let mut sizes = shard.store().ledger_sizes();
        sizes.retain(|&id, size| size.marks_digest != 0 && is_shared(id));
        let digests = sizes.into_iter().map(|(id, size)| (id.0, size.marks_digest)).collect();
        return Ok(internal::ListMarksResponse { digests, ..Default::default() });
    };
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
        Ok(internal::ListMarksResponse { frontier, marks, next: next.into(), ..Default::default() })
    });
    let page = page.await.map_err(|error| gateway.status(error))?;
    shard.check_open().map_err(|error| gateway.status(error))?;
    let text = "one of the two regions does not hold the namespace";
    if is_shared(namespace) { Ok(page) } else { Err(Reason::NotHolder.status(text, &[])) }
}
