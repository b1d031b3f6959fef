//! Waits until other regions have applied writes: `ack_regions` of writes, and `AwaitReplication`.
//!
//! Other regions acknowledge writes to the leader of each shard, so the wait runs there, and after
//! an election at the new leader. A region counts only if it has the awaited writes of all shards.
//!
//! Only holders count, and only within one epoch: a region that has applied a write after a failover
//! may have it as a late write.
//!
//! Not here: how regions acknowledge writes (`tombolo-replication`).

use std::{collections::BTreeMap, sync::Arc};

use futures::{StreamExt, stream::FuturesUnordered};
use tombolo_core::{
    NamespaceId, RegionId, ShardId, VersionVector, catalog::Namespace, policy::Epoch,
    token::SessionToken,
};
use tombolo_proto::v1 as pb;
use tombolo_shard::{Consistency, Coverage, Shard, ShardError, catalog::Topology};
use tonic::{Status, metadata::MetadataMap};
use tonic_types::StatusExt;

use crate::{
    forward::send,
    gateway::{CallOptions, Gateway, RetrySafety, with_metadata},
    hosts::Route,
    reason::Reason,
};

/// Metadata: the regions that have all awaited writes.
const REGIONS: &str = "regions";
/// Metadata: the regions that lack some of them.
const MISSING: &str = "missing";
/// Metadata: the number of events that each region lacks.
const BEHIND: &str = "behind";
/// An unknown number of events.
const UNKNOWN: &str = "?";

/// Writes of one shard that other regions must apply.
pub struct AwaitedWrites {
    pub namespace: Arc<Namespace>,
    pub shard: Shard,
    pub needed: VersionVector,
}

impl Gateway {
    /// Waits until `count` other regions have the awaited writes of one shard. Returns the regions
    /// that have them: fewer than `count` if the deadline passed first.
    ///
    /// Cancellation safe: it only reads.
    pub async fn await_shard(
        &self,
        awaited: &AwaitedWrites,
        count: usize,
        call: &CallOptions,
    ) -> Result<Coverage, Status> {
        let _stage = tombolo_trace::enter(tombolo_trace::Stage::AwaitRegions);
        let AwaitedWrites { namespace, shard, needed } = awaited;
        let epoch = self.current_epoch(shard, namespace.id, call).await?;
        let message = &self.await_request(namespace, (shard.id(), needed), count);
        let local = || async {
            let coverage =
                shard.holders().wait_replicated(namespace.id, needed, count, call.deadline).await;
            coverage.map_err(|error| self.status(error))
        };
        let call = &CallOptions { retry_safety: RetrySafety::ReadOnly, ..call.clone() };
        let remote = |address, metadata| self.await_at(address, message, metadata);
        let wait = self.routing.on_leader(shard, call, local, remote, Ok);
        let coverage = tokio::select! {
            biased;
            () = self.routing.wait_split(shard.id()), if !namespace.id.is_system() => {
                Err(self.routing.split_status(shard.id()))
            }
            // This node is stopping, or has dropped the replica. The client can wait at another node.
            () = shard.wait_stopped() => {
                Err(self.status(ShardError::Stopped { shard: shard.id() }))
            }
            coverage = wait => coverage,
        }?;
        // After the deadline, the leader cannot be asked, and the wait has failed anyway.
        let present = match count <= coverage.applied.len() {
            true => self.current_epoch(shard, namespace.id, call).await?,
            false => shard.policies().stamp(namespace.id).epoch,
        };
        if present != epoch {
            let text = format!(
                "the homes of namespace `{}` changed during the wait, so the new one may lack the writes",
                namespace.name
            );
            return Err(Reason::ReplicationPending.status(text, &[]));
        }
        Ok(coverage)
    }

    /// Like [`Self::await_shard`], for what a session has seen of a shard that this node may not host.
    async fn await_seen(
        &self,
        namespace: &Arc<Namespace>,
        (id, needed): (ShardId, &VersionVector),
        count: usize,
        call: &CallOptions,
    ) -> Result<Coverage, Status> {
        if let Some(shard) = self.routing.local_for(id, call) {
            let awaited =
                AwaitedWrites { namespace: Arc::clone(namespace), shard, needed: needed.clone() };
            let coverage = match awaited.shard.check_not_lost(namespace.id, needed) {
                Ok(()) => self.await_shard(&awaited, count, call).await,
                Err(error) => Err(self.status(error)),
            };
            if coverage.is_ok() || !self.routing.has_moved(&awaited.shard) {
                return coverage;
            }
        }
        let _stage = tombolo_trace::enter(tombolo_trace::Stage::AwaitRegions);
        let message = &self.await_request(namespace, (id, needed), count);
        let call = &CallOptions { retry_safety: RetrySafety::ReadOnly, ..call.clone() };
        let remote = |address, metadata| self.await_at(address, message, metadata);
        tokio::select! {
            biased;
            // This node is stopping.
            () = self.shards().catalog_shard().wait_stopped() => {
                Err(self.status(ShardError::Stopped { shard: id }))
            }
            coverage = self.routing.on_host(id, Route::Leader, call, remote) => coverage,
        }
    }

    /// The request with which the leader of one shard waits.
    fn await_request(
        &self,
        namespace: &Namespace,
        (shard, needed): (ShardId, &VersionVector),
        count: usize,
    ) -> pb::AwaitReplicationRequest {
        let mut session = SessionToken::default();
        session.observe(namespace.id, shard, needed);
        pb::AwaitReplicationRequest {
            namespace: namespace.name.clone(),
            session_token: session.encode(self.token_key()),
            regions: u32::try_from(count).unwrap_or(u32::MAX),
        }
    }

    async fn await_at(
        &self,
        address: String,
        message: &pb::AwaitReplicationRequest,
        metadata: MetadataMap,
    ) -> Result<Coverage, Status> {
        match send(self.routing.channels().get(&address)?, with_metadata(message.clone(), metadata))
            .await
        {
            Ok(response) => Ok(decode_coverage(self.topology(), response)),
            Err(status) => decode_status(self.topology(), status),
        }
    }

    /// The epoch that the shard's leader has recorded, or a later one.
    async fn current_epoch(
        &self,
        shard: &Shard,
        namespace: NamespaceId,
        call: &CallOptions,
    ) -> Result<Epoch, Status> {
        if !call.no_forward && !shard.is_leader() && shard.policy(namespace).is_some() {
            let latest = Consistency::Linearizable;
            Box::pin(self.prepare_read(shard, namespace, &latest, call.deadline)).await?;
        }
        Ok(shard.policies().stamp(namespace).epoch)
    }

    /// Waits until `count` other regions have all writes of a namespace that a session has seen.
    ///
    /// Cancellation safe: it only reads.
    ///
    /// # Errors
    /// [`Reason::ReplicationPending`] with the missing regions, if the deadline passed first.
    pub async fn await_all(
        &self,
        namespace: &Arc<Namespace>,
        session: &SessionToken,
        count: usize,
        call: &CallOptions,
    ) -> Result<Coverage, Status> {
        let all = self.await_session(namespace, session, count, call).await?;
        if count <= all.applied.len() || !session.iter().any(|(id, ..)| id == namespace.id) {
            return Ok(all);
        }
        Err(pending_status(self.topology(), Reason::ReplicationPending, &all, count, &[]))
    }

    /// Like [`Self::await_all`], but returns fewer than `count` regions if the deadline passed first.
    pub async fn await_session(
        &self,
        namespace: &Arc<Namespace>,
        session: &SessionToken,
        count: usize,
        call: &CallOptions,
    ) -> Result<Coverage, Status> {
        self.routing.across_splits(|| self.await_leaves(namespace, session, count, call)).await
    }

    async fn await_leaves(
        &self,
        namespace: &Arc<Namespace>,
        session: &SessionToken,
        count: usize,
        call: &CallOptions,
    ) -> Result<Coverage, Status> {
        let peers = self.other_holders(self.shards().catalog_shard(), namespace.id);
        let seen = |id| Some((id, session.seen(self.topology().tree(), namespace.id, id)?));
        let awaited =
            &self.routing.shards_of(namespace.id).into_iter().filter_map(seen).collect::<Vec<_>>();
        let wait = |index: usize, count: usize| async move {
            let (id, needed) = &awaited[index];
            (index, count, self.await_seen(namespace, (*id, &**needed), count, call).await)
        };
        let mut waits: FuturesUnordered<_> = (0..awaited.len()).map(|i| wait(i, count)).collect();
        let mut by_shard: BTreeMap<usize, Coverage> = BTreeMap::new();
        // The result if nothing is awaited.
        let mut all =
            Coverage { applied: peers.iter().copied().collect(), lagging: BTreeMap::new() };
        while let Some((index, requested, coverage)) = waits.next().await {
            let coverage = coverage?;
            let reached = coverage.applied.len();
            by_shard.insert(index, coverage);
            let mut coverages = by_shard.values();
            if let Some(first) = coverages.next() {
                all = coverages.fold(first.clone(), |all, coverage| all.and(coverage));
            }
            if by_shard.len() == awaited.len() && count <= all.applied.len() {
                return Ok(all);
            }
            // Enough regions have this shard's writes, but not the same regions as in other shards:
            // wait for one more.
            if requested <= reached && reached < peers.len() {
                waits.push(wait(index, reached + 1));
            }
        }
        Ok(all)
    }
}

/// The response of `AwaitReplication`.
pub fn encode_coverage(topology: &Topology, coverage: &Coverage) -> pb::AwaitReplicationResponse {
    let lacking = coverage.lagging.iter().map(|(&region, &events)| pb::LackingRegion {
        region: topology.region_name(region),
        events,
    });
    pb::AwaitReplicationResponse {
        regions: coverage.applied.iter().map(|&region| topology.region_name(region)).collect(),
        lacking: lacking.collect(),
    }
}

fn decode_coverage(topology: &Topology, response: pb::AwaitReplicationResponse) -> Coverage {
    let id = |name: &str| topology.region_named(name).map(|region| region.id);
    let lacks = |it: pb::LackingRegion| Some((id(&it.region)?, it.events));
    Coverage {
        applied: response.regions.iter().filter_map(|name| id(name)).collect(),
        lagging: response.lacking.into_iter().filter_map(lacks).collect(),
    }
}

/// The status if fewer than `count` other regions have the awaited writes. Its metadata names the
/// regions that have them, and how much the others lack.
pub fn pending_status(
    topology: &Topology,
    reason: Reason,
    coverage: &Coverage,
    count: usize,
    extra_metadata: &[(&str, String)],
) -> Status {
    let name = |region: &RegionId| topology.region_name(*region);
    let list = |names: Vec<String>| names.join(",");
    let has = list(coverage.applied.iter().map(name).collect());
    let missing = list(coverage.lagging.keys().map(name).collect());
    let behind = coverage.lagging.iter().map(|(region, events)| {
        let events = events.map_or_else(|| UNKNOWN.to_owned(), |events| events.to_string());
        format!("{}={events}", name(region))
    });
    let behind = list(behind.collect());
    let writes = if reason == Reason::AckRegionsPending {
        "the write is committed in this region, but"
    } else {
        "the writes that the session has seen"
    };
    let message = format!(
        "{writes} reached only {} of {count} requested regions; missing: {behind}",
        coverage.applied.len()
    );
    let mut metadata = vec![(REGIONS, has), (MISSING, missing), (BEHIND, behind)];
    metadata.extend_from_slice(extra_metadata);
    reason.status(message, &metadata)
}

/// Decodes the coverage from the error of a leader whose deadline passed. If the leader is stopping
/// or did not respond, returns [`Reason::NoLeader`], so that the caller tries the next one.
fn decode_status(topology: &Topology, status: Status) -> Result<Coverage, Status> {
    match Reason::of(&status) {
        Some(Reason::ReplicationPending) => {}
        None | Some(Reason::ReplicaFailed) => {
            let text = format!("the leader's node did not respond: {}", status.message());
            return Err(Reason::NoLeader.status(text, &[]));
        }
        Some(_) => return Err(status),
    }
    let metadata = status.get_details_error_info().map(|info| info.metadata).unwrap_or_default();
    if !metadata.contains_key(MISSING) {
        // The homes have changed.
        return Err(status);
    }
    let id = |name: &str| topology.region_named(name).map(|region| region.id);
    let value = |name: &str| metadata.get(name).map(String::as_str).unwrap_or_default();
    let lacks = |entry: &str| {
        let (name, events) = entry.split_once('=')?;
        Some((id(name)?, events.parse().ok()))
    };
    Ok(Coverage {
        applied: value(REGIONS).split(',').filter_map(id).collect(),
        lagging: value(BEHIND).split(',').filter_map(lacks).collect(),
    })
}

#[cfg(test)]
mod tests {
    use tombolo_core::{NodeId, roster::Addresses, token::TokenKey};
    use tombolo_shard::catalog::{Levels, Nodes, Region, Regions};

    use super::*;

    fn topology() -> Topology {
        let region = |(number, name): (u16, &str)| {
            Region::new(RegionId(number), name.to_owned(), Vec::new())
        };
        let regions = (1..).zip(["us", "eu", "ap"]).map(region).collect();
        Topology {
            fence: tombolo_shard::Fence::default(),
            cluster_id: "test".to_owned(),
            key: TokenKey::without_secret("test"),
            region: RegionId(1),
            region_name: "us".to_owned(),
            joins: false,
            process: 1,
            found_original: std::sync::OnceLock::new(),
            is_detached: false,
            original_addresses: Vec::new(),
            node: NodeId(1),
            level: 1,
            addresses: Addresses::default(),
            zone: None,
            encrypted: tombolo_shard::catalog::Encrypted::new(false),
            placement: tombolo_shard::PlacementConfig::default(),
            other_addresses: Vec::new(),
            splits: tombolo_shard::catalog::KnownSplits::new(1),
            regions: Regions::new(regions, true),
            nodes: Nodes::new(Vec::new()),
            levels: Levels::default(),
            policies: tombolo_shard::catalog::Policies::default(),
            configured_home: RegionId(1),
        }
    }

    #[test]
    fn the_coverage_survives_encoding_in_a_status_or_a_response() {
        let topology = topology();
        let coverage =
            Coverage { applied: [RegionId(2)].into(), lagging: [(RegionId(3), Some(17))].into() };
        let unknown = Coverage { applied: [].into(), lagging: [(RegionId(2), None)].into() };
        for coverage in [coverage, unknown] {
            let status = pending_status(&topology, Reason::ReplicationPending, &coverage, 2, &[]);
            assert_eq!(decode_status(&topology, status).unwrap(), coverage);
            let response = encode_coverage(&topology, &coverage);
            assert_eq!(decode_coverage(&topology, response), coverage);
        }
        let refused = decode_status(&topology, Reason::Draining.status("drain", &[])).unwrap_err();
        assert_eq!(Reason::of(&refused), Some(Reason::Draining));
        let stopped = Reason::ReplicaFailed.status("stopped", &[]);
        for failure in [stopped, Status::unavailable("broken pipe")] {
            let status = decode_status(&topology, failure).unwrap_err();
            assert_eq!(Reason::of(&status), Some(Reason::NoLeader));
        }
    }

    #[test]
    fn the_status_names_the_missing_regions_and_their_lag() {
        let coverage =
            Coverage { applied: [RegionId(2)].into(), lagging: [(RegionId(3), Some(17))].into() };
        let dot = [("dot", "1.1:9".to_owned())];
        let status = pending_status(&topology(), Reason::AckRegionsPending, &coverage, 2, &dot);
        assert_eq!(
            status.message(),
            "the write is committed in this region, but reached only 1 of 2 requested regions; \
             missing: ap=17"
        );
        let info = status.get_details_error_info().unwrap();
        assert_eq!(info.metadata["missing"], "ap");
        assert_eq!(info.metadata["dot"], "1.1:9");
    }
}
