//! Confirmations among the holders of a namespace.
//!
//! Not here: what they mean ([`tombolo_shard::lease`]).

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::{StreamExt as _, future::join, stream::FuturesUnordered};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tombolo_core::{Actor, NamespaceId, RegionId, policy::Epoch};
use tombolo_edge::{
    failure::failure_of,
    gateway::{Gateway, RetrySafety},
};
use tombolo_proto::internal::v1::{self as internal, node_service_client::NodeServiceClient};
use tombolo_shard::{
    Shard,
    lease::{Confirmation, Inquiry},
};
use tombolo_tasks::Worker;
use tonic::{Request, Status, transport::Channel};

use super::{
    HolderClient, RegionCalls,
    splits::{require_unsealed, same_shard},
};

/// The time between two inquiries to a region.
const INTERVAL: Duration = Duration::from_secs(1);
/// The same, while a request waits for a lease.
const URGENT_INTERVAL: Duration = Duration::from_millis(50);
/// Within the shortest lease, there is time for another call after one that gets no reply.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

pub async fn serve(
    gateway: &Gateway,
    caller: Actor,
    request: Request<internal::ConfirmRequest>,
) -> Result<internal::ConfirmResponse, Status> {
    let request = request.into_inner();
    let shard = &same_shard(gateway, request.shard)?;
    gateway.routing.require_leader(shard)?;
    // A leader that was replaced could confirm an epoch that has ended.
    gateway.read_latest(shard, NamespaceId::CATALOG, Instant::now() + CALL_TIMEOUT).await?;
    require_unsealed(gateway, shard)?;
    let confirm = |asked: &internal::NamespaceEpoch| {
        let (namespace, epoch) = (NamespaceId(asked.namespace), Epoch::from_bits(asked.epoch));
        let confirmed = shard.leases().confirm(caller, namespace, epoch)?;
        Some(internal::Confirmation {
            namespace: asked.namespace,
            silence_ms: u64::try_from(confirmed.silence.as_millis()).unwrap_or(u64::MAX),
            holding: confirmed.is_holding,
        })
    };
    let confirmations = request.namespaces.iter().filter_map(confirm).collect();
    Ok(internal::ConfirmResponse { confirmations })
}

/// Asks the other holders for confirmations, and begins automatic failovers, until `shutdown` fires.
pub async fn keep_leases(regions: Arc<RegionCalls>, shutdown: CancellationToken) {
    let (regions, gateway) = (&*regions, &*regions.gateway);
    let all = gateway.shards().in_each_replica(|shard| async move {
        join(renew(regions, &shard), watch_homes(gateway, &shard)).await;
    });
    // Cancellation safe: the calls only read, and a failover is one commit.
    shutdown.run_until_cancelled(all).await;
}

/// Sends the inquiries of one shard. A slow region does not delay those to the others.
async fn renew(regions: &RegionCalls, shard: &Shard) {
    let (mut calls, mut called) = (FuturesUnordered::new(), BTreeSet::new());
    let mut worker = lease_worker(&regions.gateway, shard, "leases");
    while let Some(mut pass) = worker.next_pass().await {
        let Some(inquiries) = shard.leases().inquiries() else { continue };
        // The replies arrive during the pause, so it is a part of the pass.
        pass.pause_for(Duration::ZERO);
        let due = inquiries.into_iter().filter(|it| called.insert(it.region));
        calls.extend(due.map(|inquiry| ask(regions, shard, inquiry)));
        let mut pause = std::pin::pin!(async {
            tokio::time::sleep(URGENT_INTERVAL).await;
            let rest = INTERVAL.saturating_sub(URGENT_INTERVAL);
            let _ = tokio::time::timeout(rest, shard.leases().wait_for_demand()).await;
        });
        loop {
            // Cancellation safe: both futures are kept.
            tokio::select! {
                Some(region) = calls.next() => {
                    called.remove(&region);
                }
                () = &mut pause => break,
            }
        }
    }
}

/// A loop that wakes when this node may have begun to need leases for a shard.
fn lease_worker(gateway: &Gateway, shard: &Shard, task: &'static str) -> Worker {
    let worker = gateway.shards().tasks().worker(task);
    worker.waking_on(shard.store().watch_policies()).waking_on(shard.group().leadership())
}

/// Sends an inquiry, and records the reply. Returns its region.
async fn ask(regions: &RegionCalls, shard: &Shard, inquiry: Inquiry) -> RegionId {
    let encode = |(namespace, epoch): (&NamespaceId, &Epoch)| internal::NamespaceEpoch {
        namespace: namespace.0,
        epoch: epoch.to_bits(),
    };
    let namespaces = inquiry.epochs.iter().map(encode).collect();
    let message = internal::ConfirmRequest { shard: shard.id().0.into(), namespaces };
    let send = async |mut client: HolderClient, request| client.confirm(request).await;
    let (region, deadline) = (inquiry.region, Instant::now() + CALL_TIMEOUT);
    let target = (region, shard.id());
    let reply = regions.call_region(target, &message, RetrySafety::ReadOnly, deadline, send).await;
    let reply = reply.unwrap_or_else(|status| {
        tombolo_log::debug!(shard = %shard.id(), %region, %status, "no confirmation");
        internal::ConfirmResponse::default()
    });
    let decode = |it: &internal::Confirmation| Confirmation {
        namespace: NamespaceId(it.namespace),
        silence: Duration::from_millis(it.silence_ms),
        is_holding: it.holding,
    };
    let confirmations: Vec<_> = reply.confirmations.iter().map(decode).collect();
    shard.leases().record_confirmations(&inquiry, &confirmations);
    region
}

/// Has the homes replaced that are silent in one shard.
async fn watch_homes(gateway: &Gateway, shard: &Shard) {
    let mut worker = lease_worker(gateway, shard, "failovers");
    while let Some(mut pass) = worker.next_pass().await {
        if shard.leases().inquiries().is_none() {
            continue;
        }
        pass.pause_for(INTERVAL / 2);
        for (namespace, epoch) in shard.leases().silent_homes() {
            let reported = report_silence(gateway, namespace, epoch).await.map_err(failure_of);
            if pass.check_in(shard.id(), "begin an automatic failover", reported).is_none() {
                break;
            }
        }
    }
}

/// Calls [`replace_home`] on the leader of the catalog's shard.
async fn report_silence(gateway: &Gateway, id: NamespaceId, epoch: Epoch) -> Result<(), Status> {
    let (namespace, epoch) = (id.0, epoch.to_bits());
    let request = |identity| internal::ReplaceHomeRequest { identity, namespace, epoch };
    let remote = |mut client: NodeServiceClient<Channel>, identity| async move {
        client.replace_home(request(identity)).await
    };
    let own = request(None);
    gateway.routing.tell_catalog_leader(COMMIT_TIMEOUT, replace_home(gateway, &own), remote).await
}

pub(crate) async fn replace_home(
    gateway: &Gateway,
    request: &internal::ReplaceHomeRequest,
) -> Result<(), Status> {
    let (shards, deadline) = (gateway.shards(), Instant::now() + COMMIT_TIMEOUT);
    gateway.routing.require_leader(shards.catalog_shard())?;
    let (namespace, epoch) = (NamespaceId(request.namespace), Epoch::from_bits(request.epoch));
    let replaced = gateway.catalog().replace_silent_home(namespace, epoch, deadline).await;
    replaced.map_err(|error| gateway.status(error))
}
