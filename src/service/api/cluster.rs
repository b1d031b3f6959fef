//! `ClusterService`: the nodes and shards of this region.

mod compact;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tombolo_core::{
    NamespaceId, NodeId,
    clock_guard::ClockState,
    level,
    roster::{Roster, RosterError},
};
use tombolo_net::Security;
use tombolo_proto::v1::{
    self as pb,
    cluster_service_server::{ClusterService, ClusterServiceServer},
};
use tombolo_shard::{Consistency, Shard, catalog::Node};
use tonic::{Request, Response, Status};

use self::compact::compact;
use crate::{
    edge::{
        convert::timestamp,
        forward::with_caller_of,
        gateway::Gateway,
        methods::{ForwardedRequest, Leader},
        reason::Reason,
    },
    http::Checks,
    nodes::Nodes,
};

/// Implements `ClusterService`.
pub struct ClusterApi {
    gateway: Arc<Gateway>,
    nodes: Arc<Nodes>,
    checks: Arc<Checks>,
    security: Security,
}

/// How long a change of the nodes waits for the roster of a new region.
const ROSTER_TIMEOUT: Duration = Duration::from_secs(3);
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
const VERSION: &str = env!("CARGO_PKG_VERSION");

impl ClusterApi {
    /// A service for the region of `nodes`. `checks` determine whether this node is ready, and
    /// `security` has its certificate.
    pub fn new(nodes: Arc<Nodes>, checks: Arc<Checks>, security: Security) -> Self {
        Self { gateway: Arc::clone(nodes.gateway()), nodes, checks, security }
    }

    /// The tonic service.
    pub fn into_service(self) -> ClusterServiceServer<Self> {
        ClusterServiceServer::new(self)
    }

    fn local_state(&self) -> pb::NodeState {
        if self.checks.is_ready() { pb::NodeState::Up } else { pb::NodeState::NotReady }
    }

    /// The present voters of each shard.
    fn voters(&self) -> Result<Vec<BTreeSet<NodeId>>, Status> {
        let voters =
            |shard: &Shard| shard.group().metrics().voters.into_iter().map(NodeId).collect();
        Ok(self.gateway.all_replicas()?.iter().map(voters).collect())
    }

    /// Changes the nodes of the region, on the leader of the catalog's shard.
    async fn change_roster<M: ForwardedRequest<Target = Leader>>(
        &self,
        request: &Request<M>,
        change: impl Fn(&Roster) -> Result<((), Option<Roster>), RosterError>,
    ) -> Result<Response<M::Reply>, Status> {
        let call = &self.gateway.call_options(request);
        let shards = self.gateway.shards();
        let local = || async {
            // After a start, this node may not have applied its log yet.
            let latest = Consistency::Linearizable;
            let read =
                shards.catalog_shard().prepare_read(NamespaceId::CATALOG, &latest, call.deadline);
            read.await.map_err(|error| self.gateway.status(error))?;
            // A new region creates its roster as soon as all nodes respond.
            let mut roster = shards.catalog_shard().store().watch_roster();
            let created = roster.wait_for(|roster| roster.version > 0);
            if tokio::time::timeout(ROSTER_TIMEOUT, created).await.is_err() {
                let text = "this region cannot change its nodes yet: all of them must be running, \
                            with a version that supports it";
                return Err(Reason::NodeNeeded.status(text, &[]));
            }
            let changed = shards.change_roster(call.deadline, &change).await;
            changed.map_err(|error| self.nodes.nodes_status(error))?;
            self.nodes.await_roster_everywhere(call.deadline).await;
            Ok(M::Reply::default())
        };
        let shard = shards.catalog_shard();
        self.gateway.forward(shard, call, request.get_ref(), local).await.map(Response::new)
    }

    /// The response to `GetCluster`.
    pub(crate) fn cluster(&self) -> pb::GetClusterResponse {
        let topology = self.gateway.topology();
        let leader = |id| {
            let (term, leader) = self.gateway.shards().leadership_of(id);
            let leader_node_id = leader.map_or(0, |leader| leader.0);
            pb::ShardLeader { shard: u32::from(id.0), leader_node_id, term }
        };
        pb::GetClusterResponse {
            cluster_id: topology.cluster_id.clone(),
            region: topology.local_name(),
            node_id: topology.node.0,
            version: VERSION.to_owned(),
            shard_count: u32::from(topology.shard_count),
            nodes: topology.nodes().iter().map(|node| self.describe(node)).collect(),
            leaders: self.gateway.shards().ids().map(leader).collect(),
            time: Some(timestamp(self.gateway.shards().clock().now())),
            level: level::of_region(self.gateway.shards().roster().level),
            founding_id: self.gateway.shards().roster().founding_id().unwrap_or_default(),
            incarnation: self.gateway.shards().catalog_shard().own_member().incarnation,
        }
    }

    /// Describes all nodes, given the response of each other node; `None` if it did not respond.
    pub(crate) fn nodes(
        &self,
        mut responses: BTreeMap<NodeId, Option<pb::GetClusterResponse>>,
    ) -> Vec<pb::Node> {
        let describe = |node: &Node| match responses.remove(&node.id) {
            Some(response) => self.describe_other(node, response),
            None => self.describe(node),
        };
        self.gateway.topology().nodes().iter().map(describe).collect()
    }

    /// Describes this node's replicas.
    pub(crate) fn replicas(&self) -> Vec<pb::Shard> {
        let describe = |shard: &Shard| {
            let metrics = shard.group().metrics();
            pb::Shard {
                shard: u32::from(shard.id().0),
                leader_node_id: metrics.leader.unwrap_or(0),
                term: metrics.term,
                last_log_index: metrics.last_log.unwrap_or(0),
                commit_index: metrics.committed.unwrap_or(0),
                applied_index: metrics.applied.unwrap_or(0),
                purged_index: metrics.purged.unwrap_or(0),
                flushed_index: metrics.flushed.unwrap_or(0),
                voters: metrics.voters,
                learners: metrics.learners,
                problem: metrics.failure.unwrap_or_default(),
                waits_for: metrics.waits_for.unwrap_or_default(),
            }
        };
        self.gateway.shards().local_replicas().map(|it| describe(&it)).collect()
    }

    /// Describes a node of the region without calling it.
    fn describe(&self, node: &Node) -> pb::Node {
        let is_self = node.id == self.gateway.topology().node;
        let clocks = self.gateway.shards().clock().nodes();
        let clock = clocks.into_iter().find(|clock| clock.node == node.id);
        let seconds = |us: f64| us / 1e6;
        let state = if is_self { self.local_state() } else { pb::NodeState::Unspecified };
        let certificate = if is_self { self.security.status() } else { None };
        let headroom = self.gateway.shards().headroom();
        pb::Node {
            node_id: node.id.0,
            client_address: node.client.clone(),
            http_address: node.http.clone(),
            state: state.into(),
            last_seen_seconds: 0.0,
            version: if is_self { VERSION.to_owned() } else { String::new() },
            low_disk_free_bytes: (is_self && headroom.is_low()).then(|| headroom.free_bytes()),
            level: if is_self { level::of_node(self.gateway.topology().level) } else { 0 },
            other_cluster_key: self.nodes.has_other_key(node.id),
            access_control: is_self.then(|| self.gateway.access().is_on()),
            clock_offset_seconds: clock.map_or(0.0, |clock| seconds(clock.offset_us as f64)),
            clock_uncertainty_seconds: clock
                .map_or(0.0, |clock| seconds(clock.uncertainty_us as f64)),
            clock: clock.map_or(pb::ClockState::Unspecified, |it| clock_state(it.state)).into(),
            drained: node.is_drained,
            raft_address: node.raft.clone(),
            certificate_expire_time: certificate
                .as_ref()
                .and_then(|it| it.expires_at)
                .map(Into::into),
            certificate_problem: certificate
                .and_then(|it| it.problem)
                .map(|it| it.to_string())
                .unwrap_or_default(),
        }
    }

    /// Describes another node, whose response is `None` if it did not respond.
    fn describe_other(&self, node: &Node, response: Option<pb::GetClusterResponse>) -> pb::Node {
        let mut described = self.describe(node);
        described.last_seen_seconds = self.last_seen_seconds(node.id.0);
        let Some(response) = response else {
            described.state = pb::NodeState::Unreachable.into();
            return described;
        };
        let reported = response.nodes.into_iter().find(|it| it.node_id == node.id.0);
        let reported = reported.unwrap_or_default();
        described.state = reported.state;
        described.version = response.version;
        described.level = reported.level;
        described.low_disk_free_bytes = reported.low_disk_free_bytes;
        described.access_control = reported.access_control;
        described.certificate_expire_time = reported.certificate_expire_time;
        described.certificate_problem = reported.certificate_problem;
        described
    }

    /// The time since a node last acknowledged entries of a shard that this node leads.
    fn last_seen_seconds(&self, node: u64) -> f64 {
        let shards = self.gateway.shards().local_replicas();
        let last_seen_ms = shards
            .filter_map(|shard| shard.group().metrics().acked_millis.get(&node).copied().flatten())
            .min()
            .unwrap_or(0);
        Duration::from_millis(last_seen_ms).as_secs_f64()
    }
}

const fn clock_state(state: ClockState) -> pb::ClockState {
    match state {
        ClockState::Alone => pb::ClockState::Alone,
        ClockState::Unknown => pb::ClockState::Unspecified,
        ClockState::Inside => pb::ClockState::Inside,
        ClockState::Undecided => pb::ClockState::Undecided,
        ClockState::Outside => pb::ClockState::Outside,
    }
}

#[tonic::async_trait]
impl ClusterService for ClusterApi {
    async fn get_cluster(
        &self,
        _: Request<pb::GetClusterRequest>,
    ) -> Result<Response<pb::GetClusterResponse>, Status> {
        Ok(Response::new(self.cluster()))
    }

    async fn list_nodes(
        &self,
        request: Request<pb::ListNodesRequest>,
    ) -> Result<Response<pb::ListNodesResponse>, Status> {
        let request = with_caller_of(&request, pb::GetClusterRequest {});
        let responses = self.gateway.call_other_nodes(&request, PROBE_TIMEOUT).await;
        let nodes = self.nodes(responses.into_iter().collect());
        Ok(Response::new(pb::ListNodesResponse { nodes }))
    }

    async fn list_shards(
        &self,
        request: Request<pb::ListShardsRequest>,
    ) -> Result<Response<pb::ListShardsResponse>, Status> {
        let shards = self.replicas();
        let roster = self.gateway.shards().roster();
        let is_settled = |shard: &pb::Shard| {
            let voters = shard.voters.iter().copied().map(NodeId).collect();
            roster.version == 0 || roster.voters(&voters) == voters
        };
        let local = pb::ListShardsResponse { shards };
        if local.shards.iter().all(is_settled) {
            return Ok(Response::new(local));
        }
        // Only the leader of a shard knows what its change of voters waits for.
        let (replies, _) = self.gateway.fan_out(&request, PROBE_TIMEOUT, local).await;
        let mut replies = replies.into_iter();
        let mut local = replies.next().unwrap_or_default();
        for other in replies.flat_map(|reply| reply.shards).filter(|it| !it.waits_for.is_empty()) {
            if let Some(shard) = local.shards.iter_mut().find(|it| it.shard == other.shard) {
                shard.waits_for = other.waits_for;
            }
        }
        Ok(Response::new(local))
    }

    async fn drain_node(
        &self,
        request: Request<pb::DrainNodeRequest>,
    ) -> Result<Response<pb::DrainNodeResponse>, Status> {
        let &pb::DrainNodeRequest { node_id, drained } = request.get_ref();
        let groups = self.voters()?;
        let change = |roster: &Roster| Ok(((), roster.drain(NodeId(node_id), drained, &groups)?));
        self.change_roster(&request, change).await
    }

    async fn remove_node(
        &self,
        request: Request<pb::RemoveNodeRequest>,
    ) -> Result<Response<pb::RemoveNodeResponse>, Status> {
        let &pb::RemoveNodeRequest { node_id, replacement_node_id } = request.get_ref();
        let responding = self.nodes.responding_nodes().await;
        let groups = self.voters()?;
        let change = |roster: &Roster| {
            let (node, responds) = (NodeId(node_id), |node| responding.contains_key(&node));
            let by = (replacement_node_id != 0).then_some(NodeId(replacement_node_id));
            // The command is repeated if it was interrupted.
            let has_replacement = by.is_none_or(|by| roster.nodes.contains_key(&by));
            if node_id != 0 && roster.has_removed(node) && has_replacement {
                return Ok(((), None));
            }
            let next = match by {
                None => roster.remove(node, &groups, responds)?,
                Some(by) => roster.replace(node, by, &groups, responds)?,
            };
            Ok(((), Some(next)))
        };
        self.change_roster(&request, change).await
    }

    async fn finish_upgrade(
        &self,
        request: Request<pb::FinishUpgradeRequest>,
    ) -> Result<Response<pb::FinishUpgradeResponse>, Status> {
        let supported = self.nodes.responding_nodes().await;
        // A rehearsal makes the same checks, and changes nothing.
        let is_released = |next: &Roster| level::released(next.level) == next.level;
        let change =
            |roster: &Roster| Ok(((), roster.finish_upgrade(&supported)?.filter(is_released)));
        self.change_roster(&request, change).await
    }

    async fn compact(
        &self,
        request: Request<pb::CompactRequest>,
    ) -> Result<Response<pb::CompactResponse>, Status> {
        compact(&self.nodes, &request).await.map(Response::new)
    }
}
