//! The links of `RegionService`, and their settings.
//!
//! A link runs on the node that leads its shard. Its settings are stored in the catalog's shard.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::{Instant, timeout_at};
use tombolo_core::{RegionId, command::LinkSetting};
use tombolo_edge::methods::{ForwardedRequest, Leader};
use tombolo_health::differing_limits;
use tombolo_proto::v1 as pb;
use tombolo_replication::{LinkKey, LinkPhase, LinkStatus, lag_of};
use tombolo_shard::ShardError;
use tonic::{Request, Response, Status};

use super::{PEER_TIMEOUT, RegionApi};

impl RegionApi {
    /// The links of all nodes of the region, or of this one if another node sent the request.
    pub(crate) async fn all_links(
        &self,
        request: &Request<pb::ListLinksRequest>,
    ) -> pb::ListLinksResponse {
        let local = self.local_links();
        let (responses, unreachable) =
            self.gateway.routing.fan_out(request, PEER_TIMEOUT, local).await;
        merge_links(responses, unreachable)
    }

    /// The links of this node.
    pub(crate) fn local_links(&self) -> pb::ListLinksResponse {
        self.encode_links(self.statuses.all())
    }

    /// The same without most of the idle links, for a summary.
    pub(crate) fn notable_links(&self) -> pb::ListLinksResponse {
        self.encode_links(self.statuses.notable())
    }

    fn encode_links(&self, statuses: Vec<(LinkKey, LinkStatus)>) -> pb::ListLinksResponse {
        let mut links = Vec::from_iter(
            statuses.into_iter().map(|(key, status)| (key.peer, self.encode_link(key, status))),
        );
        // The links to one region share its connections.
        let mut backlogs = BTreeMap::<RegionId, u64>::new();
        for (peer, link) in &links {
            *backlogs.entry(*peer).or_default() += link.unacknowledged_bytes;
        }
        for (peer, backlog) in backlogs {
            let speed = self.statuses.speed_to(peer);
            let seconds = backlog as f64 / speed.uncompressed_bytes_per_second;
            for (_, link) in links.iter_mut().filter(|(other, _)| *other == peer) {
                link.bytes_per_second = speed.bytes_per_second.round();
                link.round_trip_seconds = speed.round_trip.unwrap_or_default().as_secs_f64();
                link.catch_up_seconds = if link.unacknowledged_bytes > 0 && seconds.is_finite() {
                    seconds
                } else {
                    0.0
                };
            }
        }
        pb::ListLinksResponse {
            links: links.into_iter().map(|(_, link)| link).collect(),
            unreachable: Vec::new(),
            regions: self.seen_regions(),
        }
    }

    fn encode_link(&self, key: LinkKey, status: LinkStatus) -> pb::Link {
        let topology = self.gateway.topology();
        let shard = self.gateway.shards().replica(key.shard).ok();
        let lag = shard.as_ref().map(|shard| lag_of(shard, key.namespace, key.peer));
        let lag = lag.and_then(Result::ok).unwrap_or_default();
        let stall = shard.as_ref().map(|shard| self.statuses.stall(shard, key)).unwrap_or_default();
        pb::Link {
            peer_region: topology.region_name(key.peer),
            namespace: self.gateway.namespace_name(key.namespace),
            shard: u32::from(key.shard.0),
            node_id: topology.node.0,
            phase: encode_phase(status.phase).into(),
            lag_events: status.lag_events,
            lag_seconds: lag.seconds,
            unacknowledged_events: lag.events,
            last_error: status.last_error.unwrap_or_default(),
            next_retry_time: status.next_retry.map(Into::into),
            received_events: status.received_events,
            received_bytes: status.received_bytes,
            unacknowledged_bytes: lag.bytes,
            repairs_done: status.repairs_done,
            receive_stall_seconds: stall.receiving.unwrap_or_default().as_secs_f64(),
            send_stall_seconds: stall.sending.unwrap_or_default().as_secs_f64(),
            repair: status.repair.map(|progress| pb::RepairProgress {
                share: progress.share(),
                seconds_left: progress.time_left().map_or(0.0, |left| left.as_secs_f64()),
                records: progress.records,
                exchanged_bytes: progress.exchanged_bytes,
            }),
            sent_bytes: status.sent_bytes,
            ..Default::default()
        }
    }

    /// The client addresses and clock offsets of other regions, as far as this node has seen them.
    fn seen_regions(&self) -> Vec<pb::SeenRegion> {
        let (topology, clock) = (self.gateway.topology(), self.gateway.shards().clock());
        let mut clients = self.statuses.client_addresses();
        let mut clocks: BTreeMap<RegionId, _> = clock.regions().into_iter().collect();
        let other_keys = self.statuses.other_keys();
        let seen: BTreeSet<RegionId> = clients.keys().chain(clocks.keys()).copied().collect();
        let describe = |id| {
            let clock = clocks.remove(&id).unwrap_or_default();
            pb::SeenRegion {
                region: topology.region_name(id),
                clock_ahead_seconds: Duration::from_millis(clock.ahead_ms).as_secs_f64(),
                clock_rejected_changes: clock.rejected,
                client_addresses: clients.remove(&id).unwrap_or_default(),
                other_cluster_key: other_keys.contains(&id),
                other_limits: differing_limits(
                    &self.statuses.limits_of(id),
                    &self.gateway.limits().shared(),
                ),
                level: tombolo_core::level::of_region(topology.levels.of(id)),
            }
        };
        seen.into_iter().map(describe).collect()
    }

    /// The catalog's shard takes no settings between its seal and its replacement.
    async fn wait_while_catalog_splits(&self, deadline: Instant) -> Result<(), Status> {
        let (shards, shard) = (self.gateway.shards(), self.gateway.shards().catalog_shard());
        let mut rosters = shards.watch_located_nodes();
        let replaced = rosters.wait_for(|it| !shard.is_sealed() || it.has_replaced(shard.id()));
        let late = |_| self.gateway.status(ShardError::DeadlineExceeded { shard: shard.id() });
        timeout_at(deadline, replaced).await.map(drop).map_err(late)
    }

    /// Changes how this region pulls from the region named `peer`.
    pub(crate) async fn change_link<M: ForwardedRequest<Target = Leader>>(
        &self,
        request: &Request<M>,
        peer: &str,
        change: impl Fn(LinkSetting) -> LinkSetting,
    ) -> Result<Response<M::Reply>, Status> {
        let call = &self.gateway.call_options(request);
        let (peer, shard) = (self.peer_id(peer)?, self.gateway.shards().catalog_shard());
        let local = || async {
            self.wait_while_catalog_splits(call.deadline).await?;
            let setting = change(shard.store().link(peer));
            let result = shard.set_link(peer, setting, call.deadline).await;
            result.map(|()| M::Reply::default()).map_err(|error| self.gateway.status(error))
        };
        self.gateway.routing.forward(shard, call, request.get_ref(), local).await.map(Response::new)
    }
}

/// Merges the links of the nodes that have responded.
pub(crate) fn merge_links(
    responses: Vec<pb::ListLinksResponse>,
    unreachable: Vec<String>,
) -> pb::ListLinksResponse {
    let mut all = pb::ListLinksResponse { unreachable, ..Default::default() };
    for response in responses {
        all.links.extend(response.links);
        for region in response.regions {
            match all.regions.iter_mut().find(|seen| seen.region == region.region) {
                Some(seen) => merge(seen, region),
                None => all.regions.push(region),
            }
        }
    }
    all.links
        .sort_by_cached_key(|link| (link.peer_region.clone(), link.namespace.clone(), link.shard));
    all
}

/// Merges what two nodes have seen of the same region.
fn merge(seen: &mut pb::SeenRegion, other: pb::SeenRegion) {
    seen.clock_ahead_seconds = seen.clock_ahead_seconds.max(other.clock_ahead_seconds);
    seen.clock_rejected_changes += other.clock_rejected_changes;
    seen.other_cluster_key |= other.other_cluster_key;
    seen.level = seen.level.max(other.level);
    seen.other_limits = std::mem::take(&mut seen.other_limits).max(other.other_limits);
    if seen.client_addresses.is_empty() {
        seen.client_addresses = other.client_addresses;
    }
}

fn encode_phase(phase: LinkPhase) -> pb::LinkPhase {
    match phase {
        LinkPhase::Connecting => pb::LinkPhase::Connecting,
        LinkPhase::Streaming => pb::LinkPhase::Streaming,
        LinkPhase::Seeding => pb::LinkPhase::Seeding,
        LinkPhase::Repairing => pb::LinkPhase::Repairing,
        LinkPhase::Paused => pb::LinkPhase::Paused,
        LinkPhase::Blocked => pb::LinkPhase::Blocked,
        LinkPhase::Splitting => pb::LinkPhase::Splitting,
    }
}
