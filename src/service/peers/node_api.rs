//! `NodeService`: requests between the nodes of a region, except those of Raft.

use std::{
    hash::{BuildHasher, RandomState},
    sync::Arc,
    time::Duration,
};

use tokio::time::Instant;
use tombolo_control::Control;
use tombolo_core::{
    NamespaceId, NodeId,
    clock_guard::ClockState,
    is_address,
    roster::{Addresses, Applicant, Roster, RosterNode, ZONE_BYTES_MAX, is_zone},
};
use tombolo_edge::{checks::Checks, gateway::Gateway, reason::Reason};
use tombolo_net::{Caller, Principal, is_loopback, may_be_from};
use tombolo_proto::internal::v1::{self as pb, node_service_server::NodeService};
use tombolo_shard::{FitNodes, catalog::Region};
use tombolo_upkeep::Purges;
use tonic::{Extensions, Request, Response, Status};

use crate::{
    nodes::{Nodes, roster::encode_addresses},
    regions::home::confirm_if_asked,
};

/// Implements `NodeService`, on the Raft port.
pub struct NodeApi {
    gateway: Arc<Gateway>,
    nodes: Arc<Nodes>,
    checks: Arc<Checks>,
    fit: FitNodes,
    /// For nodes that join; empty if the cluster has none.
    cluster_key: String,
    /// Whether this node has certificates. Then others need one to join.
    has_tls: bool,
    heartbeat_interval: Duration,
    /// The newest release level at which this node lets its region begin.
    first_level: u32,
    /// Random, because the configured regions change only with a restart. Never 0.
    regions_id: u64,
}

const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(2);
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);

impl NodeApi {
    /// A service for the region of `nodes`. `checks` contains whether the node is draining, and
    /// `fit` whether its disk is healthy.
    pub fn new(
        nodes: Arc<Nodes>,
        checks: Arc<Checks>,
        fit: FitNodes,
        cluster_key: String,
        has_tls: bool,
        heartbeat_interval: Duration,
        first_level: u32,
    ) -> Self {
        Self {
            gateway: Arc::clone(nodes.gateway()),
            nodes,
            checks,
            fit,
            cluster_key,
            has_tls,
            heartbeat_interval,
            first_level,
            regions_id: RandomState::new().hash_one(0) | 1,
        }
    }

    /// Checks a request to join, and returns the applicant.
    fn applicant(
        &self,
        extensions: &Extensions,
        request: pb::JoinRequest,
    ) -> Result<Applicant, Status> {
        let topology = self.gateway.topology();
        let refuse = |text: String| Err(Reason::NodeRefused.status(text, &[]));
        let region = topology.local_name();
        if !may_be_from(extensions, &region, None) {
            return refuse(format!("the certificate is not that of a node of region `{region}`"));
        }
        let is_encrypted = extensions.get::<Caller>().is_some_and(|caller| caller.is_encrypted);
        if self.has_tls && !is_encrypted {
            let text = "nodes can only join over TLS; set tls.ca, tls.cert and tls.key";
            return refuse(text.to_owned());
        }
        let principal = extensions.get::<Caller>().and_then(|caller| caller.principal.clone());
        let proven = match principal.as_deref() {
            Some(Principal::Node { id, .. }) => Some(*id),
            Some(Principal::User(_)) | None => None,
        };
        if let Err(error) = self.gateway.shards().roster().check_level(request.level) {
            return refuse(error.to_string());
        }
        let shards = Some(request.shard_count).filter(|it| *it > 0).map(|it| it.to_string());
        for (key, own, configured) in [
            ("cluster_id", &topology.cluster_id, request.cluster_id),
            ("region", &region, request.region),
            ("shards", &topology.tree().founding().to_string(), shards.unwrap_or_default()),
        ] {
            if !configured.is_empty() && configured != *own {
                return refuse(format!(
                    "it has {key} = {own}, but the configuration has {configured}: correct or remove that setting"
                ));
            }
        }
        let addresses = decode_addresses(request.addresses.unwrap_or_default());
        if let Some(bad) = addresses.all().into_iter().find(|it| !is_address(it, 1)) {
            return refuse(format!("`{bad}` is not an address that others can connect to"));
        }
        if is_loopback(&topology.addresses.raft) && !is_loopback(&addresses.raft) {
            return refuse(format!(
                "the nodes of region `{region}` are only reachable on their own machine, at {}; \
                 restart them with --listen and an address that others can reach",
                topology.addresses.raft
            ));
        }
        let id = proven.or(Some(request.node_id).filter(|id| *id > 0)).map(NodeId);
        let zone = Some(request.zone).filter(|zone| !zone.is_empty());
        if zone.as_deref().is_some_and(|zone| !is_zone(zone)) {
            return refuse(format!(
                "a zone has 1 to {ZONE_BYTES_MAX} characters of a-z, 0-9 and -"
            ));
        }
        Ok(Applicant { directory: request.directory, addresses, id, zone })
    }

    fn is_unfit_to_lead(&self) -> bool {
        let (shards, topology) = (self.gateway.shards(), self.gateway.topology());
        // A replica that is moving here lacks its data, too, but nothing is wrong with the node.
        let lacks_data = shards.local_replicas().any(|shard| {
            shard.check_not_rebuilding().is_err() && shards.role(shard.id()).is_host()
        });
        self.fit.disk_hangs()
            || shards.headroom().is_low()
            || shards.clock().state() == ClockState::Outside
            || lacks_data
            || self.nodes.slow_trip().is_some()
            || self.checks.is_draining()
            || topology.is_drained()
    }

    /// What a new node must know.
    fn introduce(&self, node: NodeId) -> pb::JoinResponse {
        let topology = self.gateway.topology();
        let roster = self.gateway.shards().roster();
        let member = |(id, node): (&NodeId, &RosterNode)| pb::RegionNode {
            node_id: id.0,
            addresses: Some(encode_addresses(&node.addresses)),
        };
        pb::JoinResponse {
            ask: String::new(),
            node_id: node.0,
            cluster_id: topology.cluster_id.clone(),
            region: topology.local_name(),
            shard_count: u32::from(topology.tree().founding()),
            nodes: roster.nodes.iter().map(member).collect(),
            regions: topology.regions().iter().map(encode_region).collect(),
            catalog_home: topology.region_name(topology.configured_home),
            cluster_key: self.cluster_key.clone(),
        }
    }
}

fn encode_region(region: &Region) -> pb::ClusterRegion {
    pb::ClusterRegion {
        name: region.name.clone(),
        number: u32::from(region.id.0),
        link_addresses: region.link_addresses.clone(),
    }
}

fn decode_addresses(addresses: pb::NodeAddresses) -> Addresses {
    let pb::NodeAddresses { client, raft, link, http } = addresses;
    Addresses { client, raft, link, http }
}

#[tombolo_proto::handlers]
impl NodeService for NodeApi {
    async fn read_index(
        &self,
        request: Request<pb::ReadIndexRequest>,
    ) -> Result<Response<pb::ReadIndexResponse>, Status> {
        let (metadata, extensions, message) = request.into_parts();
        self.gateway.routing.check_identity(&extensions, message.identity)?;
        let shard =
            &self.gateway.routing.replica(self.gateway.routing.shard_of_number(message.group)?)?;
        let deadline = Instant::now() + READ_INDEX_TIMEOUT;
        confirm_if_asked(&self.gateway, &metadata, shard, deadline).await?;
        let response = tombolo_edge::gateway::ReadIndex::of(&self.gateway, shard).await?;
        crate::nodes::start_check::check_heard_if_asked(&metadata, shard)?;
        Ok(Response::new(response))
    }

    async fn report_protection(
        &self,
        request: Request<pb::ReportProtectionRequest>,
    ) -> Result<Response<pb::ReportProtectionResponse>, Status> {
        let (_, extensions, message) = request.into_parts();
        let node = message.identity.as_ref().map_or(0, |identity| identity.from_node);
        self.gateway.routing.check_identity(&extensions, message.identity)?;
        let head = Some(&*message.audit_head).filter(|head| !head.is_empty());
        self.nodes.record_protection(NodeId(node), message.started_ms, head).await?;
        Ok(Response::new(pb::ReportProtectionResponse {}))
    }

    async fn replace_home(
        &self,
        request: Request<pb::ReplaceHomeRequest>,
    ) -> Result<Response<pb::ReplaceHomeResponse>, Status> {
        let (_, extensions, mut message) = request.into_parts();
        self.gateway.routing.check_identity(&extensions, message.identity.take())?;
        crate::regions::lease::replace_home(&self.gateway, &message).await?;
        Ok(Response::new(pb::ReplaceHomeResponse {}))
    }

    async fn recover(
        &self,
        request: Request<pb::RecoverRequest>,
    ) -> Result<Response<pb::RecoverResponse>, Status> {
        let (_, extensions, message) = request.into_parts();
        self.gateway.routing.check_identity(&extensions, message.identity)?;
        self.nodes.recover_here(message.step).await.map(Response::new)
    }

    async fn probe(
        &self,
        request: Request<pb::ProbeRequest>,
    ) -> Result<Response<pb::ProbeResponse>, Status> {
        let (_, extensions, message) = request.into_parts();
        let caller = NodeId(message.identity.as_ref().map_or(0, |it| it.from_node));
        self.gateway.routing.check_identity(&extensions, message.identity)?;
        self.nodes.learn_fence(message.fence);
        self.nodes.learn_roster(message.roster);
        self.nodes.await_roster(message.await_roster_version).await;
        let (shards, topology) = (self.gateway.shards(), self.gateway.topology());
        let unfit_to_lead = self.is_unfit_to_lead();
        let disk_is_suspect = self.fit.disk_is_suspect();
        let headroom = shards.headroom();
        let low_disk_free_bytes = headroom.is_low().then(|| headroom.free_bytes());
        let reports = |asked: &[u32], report: fn(&Purges, NamespaceId) -> Option<bytes::Bytes>| {
            let encode = |&namespace: &u32| {
                let report = report(&self.gateway.control().upkeep.purges, NamespaceId(namespace))?;
                Some(pb::ErasureReport { namespace, report })
            };
            asked.iter().take(Purges::ERASURES_PER_PROBE).filter_map(encode).collect()
        };
        let erasures = reports(&message.erased_namespaces, Purges::report);
        let key_erasures = reports(&message.erasing_namespaces, Purges::key_report);
        // A caller repeats this number only if it got the response to its previous probe.
        let has_regions = message.known_regions_id == self.regions_id;
        if !has_regions {
            shards.report_sizes_again(caller);
        }
        let status = Some(crate::nodes::statuses::report(self.gateway.control(), caller));
        if !has_regions {
            // Not every caller would notice the loss of this response.
            shards.report_sizes_again(caller);
        }
        let regions = if has_regions { &[] } else { topology.regions.configured() };
        // Read last, because the caller compares it with the time of the response.
        let wall_us = shards.clock().wall_us();
        Ok(Response::new(pb::ProbeResponse {
            wall_us,
            erasures,
            key_erasures,
            status,
            needs_roster_after: self.nodes.needs_roster_after(),
            unfit_to_lead,
            majority_trip_us: self
                .nodes
                .majority_trip()
                .map_or(0, |trip| trip.as_micros().max(1).try_into().unwrap_or(u64::MAX)),
            low_disk_free_bytes,
            disk_is_suspect,
            level: topology.level,
            first_level: self.first_level,
            key_fingerprints: self.gateway.token_key().fingerprints(),
            catalog_home: u32::from(topology.configured_home.0),
            heartbeat_interval_ms: self.heartbeat_interval.as_millis().try_into().unwrap_or(0),
            regions: regions.iter().map(encode_region).collect(),
            regions_id: self.regions_id,
            encrypted_directory: self.nodes.encrypted_directory(),
            fence: Some(topology.fence.current()),
            directory: self.gateway.routing.directory_id().to_owned(),
            uptime_us: self.nodes.gateway().shards().clock().monotonic_us(),
            raft_address: topology.addresses.raft.clone(),
        }))
    }

    async fn join(
        &self,
        request: Request<pb::JoinRequest>,
    ) -> Result<Response<pb::JoinResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let pb::JoinRequest { is_member, level, encrypted, .. } = request;
        let applicant = self.applicant(&extensions, request)?;
        self.nodes.check_not_copy(&applicant.directory, &applicant.addresses).await?;
        let Control { shards, placement, .. } = self.gateway.control();
        let shard = shards.catalog_shard();
        // Also without a leader: this node may then be able to elect one with the caller.
        let is_known = shards.record_move(&applicant);
        if is_member && !is_known {
            let text = "this region does not know the caller's data directory";
            return Err(Reason::NodeRefused.status(text, &[]));
        }
        if !shard.is_leader() {
            let leader = shard.leader().and_then(|leader| self.gateway.topology().node(leader));
            let ask = leader.ok_or_else(|| self.gateway.routing.no_leader(shard))?.raft;
            return Ok(Response::new(pb::JoinResponse { ask, ..Default::default() }));
        }
        if shards.roster().version == 0 {
            let text = "the region cannot admit nodes yet: all of its present ones must be running";
            return Err(Reason::NoLeader.status(text, &[]));
        }
        let responding = self.nodes.responding_nodes().await;
        let admit = |roster: &Roster| {
            // An upgrade may have been finished since the first check.
            roster.check_level(level)?;
            roster.admit(&applicant, |node| responding.contains_key(&node))
        };
        let deadline = Instant::now() + JOIN_TIMEOUT;
        let admitted = match encrypted {
            true => placement.change_roster(deadline, admit).await,
            false => placement.admit_unencrypted(deadline, admit).await,
        };
        let node = admitted.map_err(|error| self.nodes.nodes_status(error))?;
        if !is_known {
            // Otherwise another node could still call the placement stable.
            self.nodes.await_roster_everywhere(deadline).await;
        }
        Ok(Response::new(self.introduce(node)))
    }
}
