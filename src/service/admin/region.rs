//! `RegionService`: the regions and the links between them, from this region's point of view.
//!
//! Each node has this information only for the shards that it leads. So the node that receives a
//! request calls the other nodes of its region, merges their responses, and lists the nodes that
//! did not respond (`leaders`).
//!
//! Not here: this node's part of the responses, about links (`link`), repair (`repair`) and reviews
//! (`membership`).

mod catalog;
pub mod commits;
pub(crate) mod exclusion;
pub mod leaders;
pub(crate) mod link;
mod membership;
mod recovery;
mod repair;

use std::{cmp::Reverse, collections::BTreeSet, sync::Arc, time::Duration};

use tokio::sync::Mutex;
use tombolo_core::{
    Member, MemberState, NamespaceId, RegionId, ShardId,
    access::Verb,
    command::LinkSetting,
    element::user_key,
    members::{Decision, DecisionError},
};
use tombolo_edge::{
    convert::to_u32,
    forward::{THIS_NODE_ONLY, is_set, with_caller_of},
    gateway::{CallOptions, Gateway},
    reply_limit::ReplyLimit,
    status::{catalog_error_status, region_not_found},
};
use tombolo_peers::regions::RegionCalls;
use tombolo_proto::v1::{self as pb, region_service_server::RegionService};
use tombolo_replication::{Comparer, LinkStatuses};
use tombolo_shard::{Shards, catalog::Region};
use tonic::{Request, Response, Status};

use self::{membership::encode_membership, repair::row_limit};
use crate::backup::encode_backups;

/// Implements `RegionService`.
pub struct RegionApi {
    gateway: Arc<Gateway>,
    calls: Arc<RegionCalls>,
    pub(crate) statuses: Arc<LinkStatuses>,
    comparer: Comparer,
    /// Held while an operator's decision is validated and written.
    decision_lock: Mutex<()>,
}

/// How long a request waits for the other nodes of the region.
pub(crate) const PEER_TIMEOUT: Duration = Duration::from_secs(1);

impl RegionApi {
    /// A service for the region of `calls`, whose links report to `statuses`.
    pub fn new(calls: Arc<RegionCalls>, statuses: Arc<LinkStatuses>, comparer: Comparer) -> Self {
        Self {
            gateway: Arc::clone(calls.gateway()),
            calls,
            statuses,
            comparer,
            decision_lock: Mutex::default(),
        }
    }

    /// Refuses unknown namespaces, so that an empty list means that there are no rows. Accepts the
    /// namespaces of the system, and deleted ones, whose name is `#` and their id. The caller must
    /// be allowed to read all listed keys.
    async fn check_namespace(&self, name: &str, call: &CallOptions) -> Result<(), Status> {
        if name.is_empty() || unlisted_id(name).is_some() {
            // A list of all namespaces includes those of the system.
            return call.caller.check(Verb::Admin);
        }
        self.gateway.whole_namespace(name, Verb::Read, call).await.map(drop)
    }

    /// Refuses a namespace of which this region has no data. A list of all namespaces omits those.
    async fn require_source(&self, name: &str, call: &CallOptions) -> Result<(), Status> {
        let id = self.gateway.shards().catalog().current().named(name).map(|it| it.id);
        let Some(id) = id else { return Ok(()) };
        self.gateway.require_source(id, call.deadline).await
    }

    /// Refuses the number of a region whose writes a backup has provided. A new region with that number
    /// would take them for writes that it has lost, and never become active.
    async fn check_number_unused(&self, number: u32, call: &CallOptions) -> Result<(), Status> {
        let topology = self.gateway.topology();
        let id = u16::try_from(number).ok().map(RegionId);
        let Some(id) = id.filter(|&id| topology.region(id).is_none()) else { return Ok(()) };
        let all = self.gateway.placement().all_facts(call.deadline).await;
        let all = all.map_err(|error| self.gateway.routing.no_host(&[error.0]))?;
        if !all.values().any(|shard| shard.writers.contains_key(&id)) {
            return Ok(());
        }
        let text = format!(
            "number {number} belongs to a region of the cluster whose backup was restored; choose one \
             that was never used"
        );
        Err(catalog_error_status(topology, DecisionError::Invalid(text).into()))
    }

    /// The namespaces that only a region holds, and those of which it is a home.
    async fn dependents_of(
        &self,
        name: &str,
        call: &CallOptions,
    ) -> Result<(Vec<String>, Vec<String>), Status> {
        let dependents = self.gateway.catalog().dependents_of(name, call.deadline).await;
        dependents.map_err(|error| catalog_error_status(self.gateway.topology(), error))
    }

    pub(crate) fn encode_region(
        &self,
        region: &Region,
        links: &pb::ListLinksResponse,
    ) -> pb::Region {
        let seen = links.regions.iter().find(|seen| seen.region == region.name).cloned();
        let seen = seen.unwrap_or_default();
        let topology = self.gateway.topology();
        let is_local = region.id == topology.region;
        // Other regions learn where the present nodes are. The configuration may name only the first one.
        let link_addresses = if is_local && topology.regions.learns_addresses() {
            topology.nodes().iter().map(|node| node.link.clone()).collect()
        } else {
            region.link_addresses.clone()
        };
        let state = if is_local {
            self.local_state(links.unreachable.len())
        } else {
            let state = peer_state(region, links, self.gateway.shards());
            pb::Region { client_addresses: seen.client_addresses, ..state }
        };
        let backups = self.gateway.shards().catalog().backups_of(&region.name);
        let level = tombolo_core::level::of_region(topology.levels.of(region.id));
        let labels = topology.policies.current().labels.get(&region.id).cloned();
        pb::Region {
            name: region.name.clone(),
            backups: backups.map(encode_backups),
            number: u32::from(region.id.0),
            link_addresses,
            level: level.max(seen.level),
            clock_ahead_seconds: seen.clock_ahead_seconds,
            clock_rejected_changes: seen.clock_rejected_changes,
            other_cluster_key: seen.other_cluster_key,
            other_limits: seen.other_limits,
            lacks_access_control: self.calls.nodes().lacks_access_control(region),
            labels: labels.into_iter().flatten().collect(),
            catalog_home: region.id == topology.catalog_home(),
            ..state
        }
    }

    /// How many of the wanted shards have their keys in a shard that meets a condition.
    fn count_positions(&self, condition: impl Fn(ShardId) -> bool) -> usize {
        let (shards, tree) = (self.gateway.shards(), self.gateway.topology().tree());
        let positions =
            shards.data_ids().filter(|&id| condition(id)).filter_map(|id| tree.position(id));
        positions.map(|it| usize::from(shards.wanted_count().div_ceil(it.count))).sum()
    }

    /// The state of this region, in which `unreachable` nodes did not respond.
    fn local_state(&self, unreachable: usize) -> pb::Region {
        let (shards, nodes) = (self.gateway.shards(), self.gateway.topology().nodes());
        let is_led =
            |id| shards.leader_of(id).is_some() || shards.topology().splits.is_starting(id);
        let (with_leader, is_up) = (self.count_positions(is_led), shards.ids().all(is_led));
        let mut members: Vec<Member> = shards.ids().filter_map(|id| shards.member_in(id)).collect();
        let newest = members.iter().map(|member| member.incarnation).max().unwrap_or_default();
        for member in &mut members {
            // When a region starts over, some shards may still be active as before.
            if member.state == MemberState::Active && member.incarnation < newest {
                member.state = MemberState::Joining;
            }
        }
        let current = Member { incarnation: newest, state: MemberState::Active };
        let active = self.count_positions(|id| shards.member_in(id) == Some(current));
        // The state of the shards is current. The catalog is updated later.
        let order = |member: &Member| (urgency(member.state), Reverse(member.incarnation));
        let member = members.into_iter().max_by_key(order);
        let mut member = member.unwrap_or_else(|| shards.catalog_shard().own_member());
        // Without a peer, only this list can tell that namespaces with a policy are not served yet.
        let topology = self.gateway.topology();
        let listed = topology.decided().get(topology.region);
        if topology.peers().is_empty() && listed.joined(std::iter::once(member)).is_some() {
            member = listed;
        }
        let catalog = shards.catalog().current();
        pb::Region {
            local: true,
            catalog_problem: self.catalog_problem(),
            catalog_collisions: catalog.collisions().iter().map(ToString::to_string).collect(),
            state: if is_up { pb::RegionState::Up } else { pb::RegionState::Degraded }.into(),
            membership: encode_membership(member.state).into(),
            incarnation: member.incarnation,
            shards_active: to_u32(active),
            shards_with_leader: to_u32(with_leader),
            nodes_up: to_u32(nodes.len().saturating_sub(unreachable)),
            nodes: to_u32(nodes.len()),
            client_addresses: nodes.iter().map(|node| node.client.clone()).collect(),
            ..Default::default()
        }
    }
}

/// The number in the name of a namespace that the catalog does not list, such as `#17`.
fn unlisted_id(name: &str) -> Option<NamespaceId> {
    name.strip_prefix('#')?.parse().ok().map(NamespaceId)
}

/// The state of another region, derived from the links to it, of which each shard has one.
fn peer_state(region: &Region, response: &pb::ListLinksResponse, shards: &Shards) -> pb::Region {
    use pb::{
        LinkPhase::{Repairing, Seeding, Splitting, Streaming},
        RegionState,
    };
    let links = || response.links.iter().filter(|link| link.peer_region == region.name);
    let phases = || links().map(pb::Link::phase);
    let (working, failing): (Vec<_>, Vec<_>) =
        links().partition(|it| matches!(it.phase(), Streaming | Splitting));
    let [working, failing] =
        [working, failing].map(|it| BTreeSet::from_iter(it.iter().map(|link| link.shard)));
    let is_linked = |id: ShardId| {
        let number = u32::from(id.0);
        (working.contains(&number) && !failing.contains(&number))
            || shards.topology().splits.is_starting(id)
    };
    let is_stalled =
        links().any(|it| it.receive_stall_seconds > 0.0 || it.send_stall_seconds > 0.0);
    let state =
        if !phases().any(|phase| matches!(phase, Streaming | Repairing | Seeding | Splitting)) {
            RegionState::Unreachable
        } else if shards.ids().all(is_linked) && !is_stalled {
            RegionState::Up
        } else {
            RegionState::Degraded
        };
    let member = region.member();
    pb::Region {
        state: state.into(),
        membership: encode_membership(member.state).into(),
        incarnation: member.incarnation,
        lag_seconds: links().map(|link| link.lag_seconds).fold(0.0, f64::max),
        ..Default::default()
    }
}

/// Orders the states of shards. The state of a region is the most urgent one of its shards.
const fn urgency(state: MemberState) -> u8 {
    match state {
        MemberState::Active => 0,
        MemberState::Joining | MemberState::Recovering => 1,
        MemberState::Regressed => 2,
        MemberState::Fenced => 3,
        MemberState::Removed => 4,
    }
}

/// Whether a row of `namespace` belongs to a list of one namespace, or of all.
pub(crate) fn is_requested(requested: &str, namespace: &str) -> bool {
    requested.is_empty() || requested == namespace
}

#[tombolo_proto::handlers]
impl RegionService for RegionApi {
    async fn list_regions(
        &self,
        request: Request<pb::ListRegionsRequest>,
    ) -> Result<Response<pb::ListRegionsResponse>, Status> {
        let links = pb::ListLinksRequest::default();
        let links = self.all_links(&with_caller_of(&request, links)).await;
        let regions = self.gateway.topology().regions();
        let regions = regions.iter().map(|region| self.encode_region(region, &links)).collect();
        Ok(Response::new(pb::ListRegionsResponse { regions, unreachable: links.unreachable }))
    }

    async fn get_region(
        &self,
        request: Request<pb::GetRegionRequest>,
    ) -> Result<Response<pb::GetRegionResponse>, Status> {
        let name = &request.get_ref().name;
        let region =
            self.gateway.topology().region_named(name).ok_or_else(|| region_not_found(name))?;
        let links = pb::ListLinksRequest::default();
        let links = self.all_links(&with_caller_of(&request, links)).await;
        let region = Some(self.encode_region(&region, &links));
        Ok(Response::new(pb::GetRegionResponse { region }))
    }

    async fn list_links(
        &self,
        mut request: Request<pb::ListLinksRequest>,
    ) -> Result<Response<pb::ListLinksResponse>, Status> {
        // Filtered on this node, because a new region may still be unknown to the others.
        let peer = std::mem::take(&mut request.get_mut().peer_region);
        if !peer.is_empty() && self.gateway.topology().region_named(&peer).is_none() {
            return Err(region_not_found(&peer));
        }
        let mut response = self.all_links(&request).await;
        response.links.retain(|link| peer.is_empty() || link.peer_region == peer);
        let namespace = &request.get_ref().namespace;
        response.links.retain(|link| is_requested(namespace, &link.namespace));
        response.regions.retain(|it| peer.is_empty() || it.region == peer);
        Ok(Response::new(response))
    }

    async fn pause_link(
        &self,
        request: Request<pb::PauseLinkRequest>,
    ) -> Result<Response<pb::PauseLinkResponse>, Status> {
        let change = |setting| LinkSetting { paused: true, ..setting };
        self.change_link(&request, &request.get_ref().peer_region, change).await
    }

    async fn resume_link(
        &self,
        request: Request<pb::ResumeLinkRequest>,
    ) -> Result<Response<pb::ResumeLinkResponse>, Status> {
        let change = |setting| LinkSetting { paused: false, ..setting };
        self.change_link(&request, &request.get_ref().peer_region, change).await
    }

    async fn limit_link(
        &self,
        request: Request<pb::LimitLinkRequest>,
    ) -> Result<Response<pb::LimitLinkResponse>, Status> {
        let &pb::LimitLinkRequest { ref peer_region, bytes_per_second } = request.get_ref();
        let change = |setting| LinkSetting { bytes_per_second, ..setting };
        self.change_link(&request, peer_region, change).await
    }

    async fn add_region(
        &self,
        request: Request<pb::AddRegionRequest>,
    ) -> Result<Response<pb::AddRegionResponse>, Status> {
        let message = request.get_ref();
        let pb::AddRegionRequest { name, number, link_addresses } = message;
        let call = &self.gateway.call_options(&request);
        self.check_number_unused(*number, call).await?;
        let decision = Decision::Add { number: *number, link_addresses: link_addresses.clone() };
        let local = || self.add_here(name, &decision, call);
        self.gateway.routing.on_catalog_leader(call, message, local).await.map(Response::new)
    }

    async fn fence_region(
        &self,
        request: Request<pb::FenceRegionRequest>,
    ) -> Result<Response<pb::FenceRegionResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        let message = request.get_ref();
        let local = || self.fence_here(message, call);
        self.gateway.routing.on_catalog_leader(call, message, local).await.map(Response::new)
    }

    async fn move_catalog(
        &self,
        request: Request<pb::MoveCatalogRequest>,
    ) -> Result<Response<pb::MoveCatalogResponse>, Status> {
        let (call, message) = (&self.gateway.call_options(&request), request.get_ref());
        let local = || self.move_catalog_here(message, call);
        self.gateway.routing.on_catalog_leader(call, message, local).await.map(Response::new)
    }

    async fn remove_region(
        &self,
        request: Request<pb::RemoveRegionRequest>,
    ) -> Result<Response<pb::RemoveRegionResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        let message = request.get_ref();
        let local = || self.remove_here(message, call);
        self.gateway.routing.on_catalog_leader(call, message, local).await.map(Response::new)
    }

    async fn label_region(
        &self,
        request: Request<pb::LabelRegionRequest>,
    ) -> Result<Response<pb::LabelRegionResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        let message = request.get_ref();
        let pb::LabelRegionRequest { name, set, remove, validate_only } = message;
        let (catalog, set) = (self.gateway.catalog(), set.clone().into_iter().collect());
        let local = || async {
            let labels = catalog.label_region(name, (&set, remove), *validate_only, call.deadline);
            let labels =
                labels.await.map_err(|it| catalog_error_status(self.gateway.topology(), it))?;
            Ok(pb::LabelRegionResponse { labels: labels.into_iter().collect() })
        };
        self.gateway.routing.on_catalog_leader(call, message, local).await.map(Response::new)
    }

    async fn recover_region(
        &self,
        request: Request<pb::RecoverRegionRequest>,
    ) -> Result<Response<pb::RecoverRegionResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        let message = request.get_ref();
        let local = || self.recover_here(message, call);
        self.gateway.routing.on_catalog_leader(call, message, local).await.map(Response::new)
    }

    async fn start_repair(
        &self,
        request: Request<pb::StartRepairRequest>,
    ) -> Result<Response<pb::StartRepairResponse>, Status> {
        let (call, message) = (&self.gateway.call_options(&request), request.get_ref());
        let peer = self.peer_id(&message.peer_region)?;
        let namespace = match message.namespace.as_str() {
            "" => None,
            name => Some(self.gateway.namespace(name, &[Verb::Operate], call).await?),
        };
        let links = self.request_repairs(peer, namespace.as_deref().map(AsRef::as_ref));
        let local = pb::StartRepairResponse { links, ..Default::default() };
        let (responses, unreachable) =
            self.gateway.routing.fan_out(&request, PEER_TIMEOUT, local).await;
        let links = responses.iter().map(|response| response.links).sum();
        Ok(Response::new(pb::StartRepairResponse { links, unreachable }))
    }

    async fn accept_loss(
        &self,
        request: Request<pb::AcceptLossRequest>,
    ) -> Result<Response<pb::AcceptLossResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        let shards = self.accept_local_loss(&request.get_ref().namespace, call).await?;
        let local = pb::AcceptLossResponse { shards, ..Default::default() };
        let (responses, unreachable) =
            self.gateway.routing.fan_out(&request, call.time_left(), local).await;
        let mut shards: Vec<_> = responses.into_iter().flat_map(|it| it.shards).collect();
        shards.sort_unstable();
        Ok(Response::new(pb::AcceptLossResponse { shards, unreachable }))
    }

    async fn list_differences(
        &self,
        request: Request<pb::ListDifferencesRequest>,
    ) -> Result<Response<pb::ListDifferencesResponse>, Status> {
        let (call, message) = (&self.gateway.call_options(&request), request.get_ref());
        let peer = self.peer_id(&message.peer_region)?;
        let namespace = self.gateway.whole_namespace(&message.namespace, Verb::Read, call).await?;
        self.gateway.require_source(namespace.id, call.deadline).await?;
        let limit = row_limit(message.limit);
        // The other nodes begin when this one has finished.
        let time = call.time_left() / 3;
        let local = || async { Ok(self.local_differences(peer, &namespace, limit, time).await) };
        let (responses, unreachable) =
            self.ask_leaders(&request, call.time_left(), call.deadline, local).await?;
        let mut all = pb::ListDifferencesResponse::default();
        for response in responses {
            all.shards.extend(response.shards);
            all.unreachable.extend(response.unreachable);
        }
        all.unreachable.extend(unreachable);
        all.shards.sort_by_key(|row| row.shard);
        Ok(Response::new(ReplyLimit::of(&request).apply(all)))
    }

    async fn summarize_namespace(
        &self,
        request: Request<pb::SummarizeNamespaceRequest>,
    ) -> Result<Response<pb::SummarizeNamespaceResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        let local = || async {
            let shards = self.local_summaries(request.get_ref(), call).await?;
            Ok(pb::SummarizeNamespaceResponse { shards, ..Default::default() })
        };
        let (responses, unreachable) =
            self.ask_leaders(&request, PEER_TIMEOUT, call.deadline, local).await?;
        let mut shards: Vec<_> =
            responses.into_iter().flat_map(|response| response.shards).collect();
        shards.sort_by_key(|row| row.shard);
        let mut all = pb::SummarizeNamespaceResponse { shards, unreachable };
        if !is_set(request.metadata(), THIS_NODE_ONLY) {
            all.unreachable.extend(self.omit_splitting(request.get_ref(), &mut all.shards));
        }
        Ok(Response::new(all))
    }

    async fn list_tombstones(
        &self,
        request: Request<pb::ListTombstonesRequest>,
    ) -> Result<Response<pb::ListTombstonesResponse>, Status> {
        let (call, message) = (&self.gateway.call_options(&request), request.get_ref());
        self.check_namespace(&message.namespace, call).await?;
        self.require_source(&message.namespace, call).await?;
        let local = || async {
            let tombstones = self.local_tombstones().await?;
            Ok(pb::ListTombstonesResponse { tombstones, ..Default::default() })
        };
        let (responses, unreachable) =
            self.ask_leaders(&request, PEER_TIMEOUT, call.deadline, local).await?;
        let mut tombstones: Vec<_> =
            responses.into_iter().flat_map(|response| response.tombstones).collect();
        tombstones.retain(|row| is_requested(&message.namespace, &row.namespace));
        tombstones.sort_by_cached_key(|row| (row.namespace.clone(), row.shard));
        Ok(Response::new(pb::ListTombstonesResponse { tombstones, unreachable }))
    }

    async fn list_at_risk(
        &self,
        request: Request<pb::ListAtRiskRequest>,
    ) -> Result<Response<pb::ListAtRiskResponse>, Status> {
        let (call, message) = (&self.gateway.call_options(&request), request.get_ref());
        self.check_namespace(&message.namespace, call).await?;
        self.require_source(&message.namespace, call).await?;
        let local = || async {
            let shards = self.local_at_risk(row_limit(message.limit)).await?;
            Ok(pb::ListAtRiskResponse { shards, ..Default::default() })
        };
        let (responses, unreachable) =
            self.ask_leaders(&request, PEER_TIMEOUT, call.deadline, local).await?;
        let mut shards: Vec<_> =
            responses.into_iter().flat_map(|response| response.shards).collect();
        shards.retain(|row| is_requested(&message.namespace, &row.namespace));
        shards.sort_by_cached_key(|row| (row.namespace.clone(), row.shard));
        let all = pb::ListAtRiskResponse { shards, unreachable };
        Ok(Response::new(ReplyLimit::of(&request).apply(all)))
    }

    async fn list_incomplete_commits(
        &self,
        request: Request<pb::ListIncompleteCommitsRequest>,
    ) -> Result<Response<pb::ListIncompleteCommitsResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        self.incomplete_commits(request.get_ref(), call).await.map(Response::new)
    }

    async fn dismiss_incomplete_commits(
        &self,
        request: Request<pb::DismissIncompleteCommitsRequest>,
    ) -> Result<Response<pb::DismissIncompleteCommitsResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        self.dismiss_commits(request.get_ref(), call).await.map(Response::new)
    }

    async fn list_reviews(
        &self,
        request: Request<pb::ListReviewsRequest>,
    ) -> Result<Response<pb::ListReviewsResponse>, Status> {
        let (call, message) = (&self.gateway.call_options(&request), request.get_ref());
        self.check_namespace(&message.namespace, call).await?;
        let local = || self.local_reviews(message);
        let (responses, unreachable) =
            self.ask_leaders(&request, PEER_TIMEOUT, call.deadline, local).await?;
        let more = responses.iter().any(|response| response.more);
        let mut reviews: Vec<_> =
            responses.into_iter().flat_map(|response| response.reviews).collect();
        reviews.retain(|row| is_requested(&message.namespace, &row.namespace));
        reviews.sort_by_cached_key(|row| {
            let dot = row.dot.map(|it| (it.region, it.incarnation, it.seq));
            (row.namespace.clone(), row.key.clone(), dot)
        });
        reviews.dedup();
        // One request must be able to dismiss them all.
        let more = more || row_limit(u32::MAX) < reviews.len();
        reviews.truncate(row_limit(u32::MAX));
        let all = pb::ListReviewsResponse { reviews, unreachable, more };
        Ok(Response::new(ReplyLimit::of(&request).apply(all)))
    }

    async fn dismiss_reviews(
        &self,
        request: Request<pb::DismissReviewsRequest>,
    ) -> Result<Response<pb::DismissReviewsResponse>, Status> {
        let (call, message) = (&self.gateway.call_options(&request), request.get_ref());
        let name = &message.namespace;
        let id = if let Some(id) = unlisted_id(name) {
            call.caller.check(Verb::Admin)?;
            id
        } else {
            let namespace = self.gateway.namespace_or_system(name, &[Verb::Write], call).await?;
            let mut keys = message.reviews.iter().map(|it| user_key(namespace.rule, &it.key));
            keys.try_for_each(|key| namespace.check_key(Verb::Write, &key))?;
            namespace.id
        };
        let local = || async {
            self.dismiss(id, &message.reviews, call).await?;
            Ok(pb::DismissReviewsResponse::default())
        };
        let (_, unreachable) =
            self.ask_leaders(&request, call.time_left(), call.deadline, local).await?;
        Ok(Response::new(pb::DismissReviewsResponse { unreachable }))
    }
}
