//! `ClusterService`: the nodes and shards of this region.

mod compact;
pub mod encryption;
pub(crate) mod placement;
mod replicas;
pub(crate) mod split;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::time::Instant;
use tombolo_core::{
    NamespaceId, NodeId, ShardId,
    access::Verb,
    allocator,
    clock_guard::ClockState,
    level,
    roster::{Roster, RosterError},
};
use tombolo_edge::{
    checks::Checks,
    convert::{timestamp, to_u32},
    every_node::Replies,
    forward::with_caller_of,
    gateway::Gateway,
    methods::{ForwardedRequest, Leader, Needs},
    reason::Reason,
};
use tombolo_net::Security;
use tombolo_peers::nodes::Nodes;
use tombolo_proto::v1::{self as pb, cluster_service_server::ClusterService};
use tombolo_shard::{NodeClock, Shards, catalog::Node};
use tonic::{Request, Response, Status};

use self::{
    compact::compact,
    encryption::{Encryption, KeyChange, change_keys, status_of},
};

/// Implements `ClusterService`.
pub struct ClusterApi {
    gateway: Arc<Gateway>,
    nodes: Arc<Nodes>,
    checks: Arc<Checks>,
    security: Security,
    encryption: Option<Arc<dyn Encryption>>,
    data_on_disk: bool,
}

/// How long a change of the nodes waits for the roster of a new region.
const ROSTER_TIMEOUT: Duration = Duration::from_secs(3);
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
const VERSION: &str = env!("CARGO_PKG_VERSION");

impl ClusterApi {
    /// A service for the region of `nodes`. `checks` determine whether this node is ready, and
    /// `security` has its certificate.
    pub fn new(nodes: Arc<Nodes>, checks: Arc<Checks>, security: Security) -> Self {
        let gateway = Arc::clone(nodes.gateway());
        let data_on_disk =
            !tombolo_files::is_in_memory(gateway.shards().catalog_shard().store().store().dir());
        Self { gateway, nodes, checks, security, encryption: None, data_on_disk }
    }

    /// Adds the keys of this node, if it is encrypted.
    #[must_use]
    pub fn with_encryption(self, encryption: Option<Arc<dyn Encryption>>) -> Self {
        Self { encryption, ..self }
    }

    /// The voters of each shard, as far as this node knows. That is enough to refuse mistakes early,
    /// because a shard's leader checks each change of its group again.
    fn voters(&self) -> tombolo_core::roster::Voters {
        let shards = self.gateway.shards();
        let voters = |id| {
            replicas::describe(self.gateway.control(), id).voters.into_iter().map(NodeId).collect()
        };
        shards.ids().map(|id| (id, voters(id))).collect()
    }

    /// Changes the nodes of the region, on the leader of the catalog's shard.
    async fn change_roster<M: ForwardedRequest<Target = Leader>>(
        &self,
        request: &Request<M>,
        change: impl Fn(&Roster) -> Result<Option<Roster>, RosterError> + Sync,
    ) -> Result<Response<M::Reply>, Status> {
        let call = &self.gateway.call_options(request);
        let local = || async {
            self.change_roster_here(&change, call.deadline).await?;
            Ok(M::Reply::default())
        };
        let reply = self.gateway.routing.on_catalog_leader(call, request.get_ref(), local).await?;
        Ok(Response::new(reply))
    }

    /// Not generic, so that all commands share its code.
    async fn change_roster_here(
        &self,
        change: &(dyn Fn(&Roster) -> Result<Option<Roster>, RosterError> + Sync),
        deadline: Instant,
    ) -> Result<(), Status> {
        self.await_complete_roster(deadline).await?;
        let change = |roster: &Roster| change(roster).map(|next| ((), next));
        let changed = self.gateway.placement().change_roster(deadline, change).await;
        changed.map_err(|error| self.nodes.nodes_status(error))?;
        self.nodes.await_roster_everywhere(deadline).await;
        Ok(())
    }

    /// Waits until the leader of the catalog's shard has a roster that it can change.
    async fn await_complete_roster(&self, deadline: Instant) -> Result<(), Status> {
        let shards = self.gateway.shards();
        // After a start, this node may not have applied its log yet.
        self.gateway.read_latest(shards.catalog_shard(), NamespaceId::CATALOG, deadline).await?;
        // A new region creates its roster as soon as all nodes respond, and then places its shards.
        let mut roster = shards.catalog_shard().store().watch_roster();
        let placed = roster.wait_for(|roster| roster.is_placed());
        let is_late = tokio::time::timeout(ROSTER_TIMEOUT, placed).await.is_err();
        if is_late && roster.borrow().version == 0 {
            let text = "this region cannot change its nodes or shards yet: a majority of its \
                        nodes must be running";
            return Err(Reason::NodeNeeded.status(text, &[]));
        }
        Ok(())
    }

    /// The response to `GetCluster`.
    pub(crate) fn cluster(&self) -> pb::GetClusterResponse {
        let topology = self.gateway.topology();
        let positions = shards_by_position(self.gateway.shards());
        let leader = |(shard, &id): (u32, &ShardId)| {
            let (term, leader) = self.gateway.shards().leadership_of(id);
            let leader_node_id = leader.map_or(0, |leader| leader.0);
            pb::ShardLeader { shard, leader_node_id, term }
        };
        let roster = self.gateway.shards().roster();
        let hosts = |(shard, &id): (u32, &ShardId)| pb::ShardHosts {
            shard,
            node_ids: numbers(&roster.nodes_with(id)),
        };
        pb::GetClusterResponse {
            hosts: (0..).zip(&positions).filter(|_| roster.is_placed()).map(hosts).collect(),
            cluster_id: topology.cluster_id.clone(),
            region: topology.local_name(),
            node_id: topology.node.0,
            version: VERSION.to_owned(),
            shard_count: to_u32(positions.len()),
            founding_shard_count: topology.tree().founding().into(),
            shard_ids: positions.iter().map(|id| id.0.into()).collect(),
            nodes: self.nodes(BTreeMap::new()),
            leaders: (0..).zip(&positions).map(leader).collect(),
            time: Some(timestamp(self.gateway.shards().clock().now())),
            level: level::of_region(roster.level),
            founding_id: roster.founding_id().unwrap_or_default(),
            incarnation: self.gateway.shards().catalog_shard().own_member().incarnation,
            data_on_disk: self.data_on_disk,
            detached: topology.is_detached,
        }
    }

    /// Describes all nodes, given the response of each other node.
    pub(crate) fn nodes(&self, mut responses: Replies<pb::GetClusterResponse>) -> Vec<pb::Node> {
        let clocks = self.gateway.shards().clock().nodes();
        let clocks: BTreeMap<_, _> = clocks.into_iter().map(|it| (it.node, it)).collect();
        let describe = |node: &Node| {
            let report = match responses.remove(&node.id) {
                Some(response) => self.report_in(response.ok(), node.id.0),
                None if node.id == self.gateway.topology().node => self.own_report(),
                None => pb::Node::default(),
            };
            self.describe(node, clocks.get(&node.id), report)
        };
        self.gateway.topology().nodes().iter().map(describe).collect()
    }

    /// Describes all shards, in order.
    pub(crate) fn replicas(&self) -> Vec<pb::Shard> {
        let shards = self.gateway.shards();
        shards.ids().map(|id| replicas::describe(self.gateway.control(), id)).collect()
    }

    /// The response to `GetPlacement`.
    pub fn placement(&self) -> pb::GetPlacementResponse {
        placement::describe(self.gateway.control())
    }

    /// Adds what this node knows of a node to that node's report on itself.
    fn describe(&self, node: &Node, clock: Option<&NodeClock>, report: pb::Node) -> pb::Node {
        let roster = self.gateway.shards().roster();
        let seconds = |us: f64| us / 1e6;
        pb::Node {
            node_id: node.id.0,
            client_address: node.client.clone(),
            http_address: node.http.clone(),
            raft_address: node.raft.clone(),
            other_cluster_key: self.nodes.has_other_key(node.id),
            clock_offset_seconds: clock.map_or(0.0, |clock| seconds(clock.offset_us as f64)),
            clock_uncertainty_seconds: clock
                .map_or(0.0, |clock| seconds(clock.uncertainty_us as f64)),
            clock: clock.map_or(pb::ClockState::Unspecified, |it| clock_state(it.state)).into(),
            drained: node.is_drained,
            zone: roster.zone(node.id).unwrap_or_default().to_owned(),
            leaving: roster.is_leaving(node.id),
            ..report
        }
    }

    /// What only this node knows of itself.
    fn own_report(&self) -> pb::Node {
        let state =
            if self.checks.is_ready() { pb::NodeState::Up } else { pb::NodeState::NotReady };
        let certificate = self.security.status();
        let expires_at = certificate.as_ref().and_then(|certificate| certificate.expires_at);
        let problem = certificate.and_then(|certificate| certificate.problem);
        let headroom = self.gateway.shards().headroom();
        let tasks = self.gateway.shards().tasks().reports();
        let failing_tasks = tasks.into_iter().filter(|task| task.failing.is_some());
        pb::Node {
            state: state.into(),
            version: VERSION.to_owned(),
            low_disk_free_bytes: headroom.is_low().then(|| headroom.free_bytes()),
            level: level::of_node(self.gateway.topology().level),
            limits: self.gateway.limits().shared().into_iter().collect(),
            slow_round_trip_seconds: self.nodes.slow_trip().unwrap_or_default().as_secs_f64(),
            access_control: Some(self.gateway.access().is_on()),
            encryption: Some(status_of(self.encryption.as_deref())),
            failing_tasks: failing_tasks.map(|task| task.name.to_owned()).collect(),
            damage: replicas::damage(&self.gateway),
            certificate_expire_time: expires_at.map(Into::into),
            certificate_problem: problem.map(|problem| problem.to_string()).unwrap_or_default(),
            ..Default::default()
        }
    }

    /// Another node's report on itself. `response` is `None` if the node did not respond.
    fn report_in(&self, response: Option<pb::GetClusterResponse>, node_id: u64) -> pb::Node {
        let last_seen_seconds = self.last_seen_seconds(node_id);
        let Some(response) = response else {
            let state = pb::NodeState::Unreachable.into();
            return pb::Node { state, last_seen_seconds, ..Default::default() };
        };
        let report = response.nodes.into_iter().find(|node| node.node_id == node_id);
        pb::Node { version: response.version, last_seen_seconds, ..report.unwrap_or_default() }
    }

    /// The time since a node last acknowledged entries of a shard that this node leads, or else a probe.
    fn last_seen_seconds(&self, node: u64) -> f64 {
        let shards = self.gateway.shards().local_replicas();
        let last_seen_ms = shards
            .filter_map(|shard| shard.group().metrics().acked_millis.get(&node).copied().flatten())
            .min();
        let silence = self.gateway.placement().silence_of(NodeId(node));
        last_seen_ms.map(Duration::from_millis).or(silence).unwrap_or_default().as_secs_f64()
    }
}

/// The shard that has the keys of each position. Clients group keys by position, so positions are as fine
/// as the shards will be.
fn shards_by_position(shards: &Shards) -> Vec<ShardId> {
    let map = shards.topology().splits.map();
    // A node can hear of a seal before its roster has the decision.
    let finest = map.leaves().last().and_then(|&id| map.tree().position(id));
    let count = shards.wanted_count().max(finest.map_or(0, |it| it.count));
    map.tree().ids_at(count).flat_map(|id| map.leaves_of(id)).collect()
}

/// The node with this number, or all for 0.
fn chosen_nodes(gateway: &Gateway, node_id: u64) -> Result<Vec<Node>, Status> {
    let all = gateway.topology().nodes();
    let chosen = Vec::from_iter(all.iter().filter(|it| [0, it.id.0].contains(&node_id)).cloned());
    if chosen.is_empty() {
        let text = format!("this region has no node {}", NodeId(node_id));
        return Err(Reason::NodeNotFound.status(text, &[]));
    }
    Ok(chosen)
}

fn numbers<'a>(nodes: impl IntoIterator<Item = &'a NodeId>) -> Vec<u64> {
    nodes.into_iter().map(|node| node.0).collect()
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

#[tombolo_proto::handlers]
impl ClusterService for ClusterApi {
    async fn get_cluster(
        &self,
        request: Request<pb::GetClusterRequest>,
    ) -> Result<Response<pb::GetClusterResponse>, Status> {
        let mut cluster = self.cluster();
        let caller = self.gateway.access().caller(request.extensions());
        // Every client makes this call, and the problem of a key may quote a key service.
        if caller.check_needs(Needs::One(Verb::Observe)).is_err() {
            for keys in cluster.nodes.iter_mut().filter_map(|node| node.encryption.as_mut()) {
                *keys = pb::NodeEncryption { encrypted: keys.encrypted, ..Default::default() };
            }
        }
        Ok(Response::new(cluster))
    }

    async fn list_nodes(
        &self,
        request: Request<pb::ListNodesRequest>,
    ) -> Result<Response<pb::ListNodesResponse>, Status> {
        let request = with_caller_of(&request, pb::GetClusterRequest {});
        let nodes =
            self.nodes(self.gateway.routing.call_other_nodes(&request, PROBE_TIMEOUT).await);
        Ok(Response::new(pb::ListNodesResponse { nodes }))
    }

    async fn list_shards(
        &self,
        _: Request<pb::ListShardsRequest>,
    ) -> Result<Response<pb::ListShardsResponse>, Status> {
        Ok(Response::new(pb::ListShardsResponse { shards: self.replicas() }))
    }

    async fn drain_node(
        &self,
        request: Request<pb::DrainNodeRequest>,
    ) -> Result<Response<pb::DrainNodeResponse>, Status> {
        let &pb::DrainNodeRequest { node_id, drained } = request.get_ref();
        let change = |roster: &Roster| roster.drain(NodeId(node_id), drained, &self.voters());
        self.change_roster(&request, change).await
    }

    async fn remove_node(
        &self,
        request: Request<pb::RemoveNodeRequest>,
    ) -> Result<Response<pb::RemoveNodeResponse>, Status> {
        let &pb::RemoveNodeRequest { node_id, replacement_node_id } = request.get_ref();
        let responding = self.nodes.responding_nodes().await;
        let change = |roster: &Roster| {
            let (node, responds) = (NodeId(node_id), |node| responding.contains_key(&node));
            let by = (replacement_node_id != 0).then_some(NodeId(replacement_node_id));
            // The command is repeated if it was interrupted.
            let has_replacement = by.is_none_or(|by| roster.nodes.contains_key(&by));
            let has_begun = roster.has_removed(node) || roster.is_leaving(node);
            if node_id != 0 && has_begun && has_replacement {
                return Ok(None);
            }
            let groups = self.voters();
            let next = match by {
                None => roster.remove(node, &groups, responds)?,
                Some(by) => roster.replace(node, by, &groups, responds)?,
            };
            Ok(Some(next))
        };
        self.change_roster(&request, change).await
    }

    async fn cancel_removal(
        &self,
        request: Request<pb::CancelRemovalRequest>,
    ) -> Result<Response<pb::CancelRemovalResponse>, Status> {
        let node = NodeId(request.get_ref().node_id);
        self.change_roster(&request, |roster| roster.cancel_removal(node)).await
    }

    async fn finish_upgrade(
        &self,
        request: Request<pb::FinishUpgradeRequest>,
    ) -> Result<Response<pb::FinishUpgradeResponse>, Status> {
        let supported = self.nodes.responding_nodes().await;
        // A rehearsal makes the same checks, and changes nothing.
        let is_released = |next: &Roster| level::released(next.level) == next.level;
        let change = |roster: &Roster| Ok(roster.finish_upgrade(&supported)?.filter(is_released));
        self.change_roster(&request, change).await
    }

    async fn get_placement(
        &self,
        _: Request<pb::GetPlacementRequest>,
    ) -> Result<Response<pb::GetPlacementResponse>, Status> {
        Ok(Response::new(self.placement()))
    }

    async fn update_placement(
        &self,
        request: Request<pb::UpdatePlacementRequest>,
    ) -> Result<Response<pb::UpdatePlacementResponse>, Status> {
        let &pb::UpdatePlacementRequest { replicas, paused } = request.get_ref();
        let change = |roster: &Roster| roster.update_placement(replicas, paused);
        self.change_roster(&request, change).await
    }

    async fn move_replica(
        &self,
        request: Request<pb::MoveReplicaRequest>,
    ) -> Result<Response<pb::MoveReplicaResponse>, Status> {
        let &pb::MoveReplicaRequest { shard, from_node_id, to_node_id } = request.get_ref();
        let (shards, nodes) = (self.gateway.shards(), (NodeId(from_node_id), NodeId(to_node_id)));
        let id = self.gateway.routing.shard_of_number(shard.into())?;
        if shards.catalog_shard().is_leader() {
            let hosts = shards.roster().hosts(id);
            self.nodes.refresh(|node| node.0 == to_node_id || hosts.contains(&node)).await;
        }
        let change = |roster: &Roster| {
            allocator::move_replica(roster, &self.gateway.placement().survey_region(), id, nodes)
        };
        self.change_roster(&request, change).await
    }

    async fn cancel_move(
        &self,
        request: Request<pb::CancelMoveRequest>,
    ) -> Result<Response<pb::CancelMoveResponse>, Status> {
        let id = self.gateway.routing.shard_of_number(request.get_ref().shard.into())?;
        let survey = || self.gateway.placement().survey_region();
        self.change_roster(&request, |roster| allocator::cancel_move(roster, &survey(), id)).await
    }

    async fn recover_shards(
        &self,
        request: Request<pb::RecoverShardsRequest>,
    ) -> Result<Response<pb::RecoverShardsResponse>, Status> {
        let deadline = self.gateway.call_options(&request).deadline;
        self.nodes.recover_shards(request.get_ref(), deadline).await.map(Response::new)
    }

    async fn split_shards(
        &self,
        request: Request<pb::SplitShardsRequest>,
    ) -> Result<Response<pb::SplitShardsResponse>, Status> {
        let (call, message) = (&self.gateway.call_options(&request), request.get_ref());
        let local = || async {
            self.await_complete_roster(call.deadline).await?;
            split::decide(&self.nodes, *message, call.deadline).await
        };
        self.gateway.routing.on_catalog_leader(call, message, local).await.map(Response::new)
    }

    async fn cancel_split(
        &self,
        request: Request<pb::CancelSplitRequest>,
    ) -> Result<Response<pb::CancelSplitResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        let message = request.get_ref();
        let local = || split::cancel(&self.nodes, call.deadline);
        self.gateway.routing.on_catalog_leader(call, message, local).await.map(Response::new)
    }

    async fn reload_master_key(
        &self,
        request: Request<pb::ReloadMasterKeyRequest>,
    ) -> Result<Response<pb::ReloadMasterKeyResponse>, Status> {
        let &pb::ReloadMasterKeyRequest { node_id, replace } = request.get_ref();
        let change = (
            if replace { KeyChange::ReplaceMasterKey } else { KeyChange::ReloadMasterKey },
            node_id,
        );
        let keys = self.encryption.as_deref();
        let nodes = change_keys(&self.nodes, keys, &request, change, |it| it.nodes).await?;
        Ok(Response::new(pb::ReloadMasterKeyResponse { nodes }))
    }

    async fn renew_data_keys(
        &self,
        request: Request<pb::RenewDataKeysRequest>,
    ) -> Result<Response<pb::RenewDataKeysResponse>, Status> {
        let pb::RenewDataKeysRequest { node_id, renewal_id } = *request.get_ref();
        let change = (KeyChange::RenewDataKeys { renewal_id }, node_id);
        let keys = self.encryption.as_deref();
        let nodes = change_keys(&self.nodes, keys, &request, change, |it| it.nodes).await?;
        Ok(Response::new(pb::RenewDataKeysResponse { nodes }))
    }

    async fn compact(
        &self,
        request: Request<pb::CompactRequest>,
    ) -> Result<Response<pb::CompactResponse>, Status> {
        compact(&self.nodes, &request).await.map(Response::new)
    }
}
