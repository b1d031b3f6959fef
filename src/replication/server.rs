//! The link port, on which the leaders of shards serve pulls and repairs of other regions.
//!
//! Not here: the regions that are served ([`tombolo_core::members`]).

use std::{collections::BTreeMap, pin::Pin, sync::Arc};

use futures::{FutureExt as _, Stream, StreamExt, future::select};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    Actor, HybridTime, Member, MemberState, Members, NamespaceId, NodeId, RegionId, ShardId,
    members::{NotServed, check_served, joins_beside},
    policy::Stage,
};
use tombolo_net::{Caller, may_be_from};
use tombolo_proto::internal::v1::{
    self as pb,
    link_service_server::{LinkService, LinkServiceServer},
};
use tombolo_shard::{PeerSplit, Shard, Shards, catalog::Topology};
use tonic::{Code, Extensions, Request, Response, Status, Streaming, codec::CompressionEncoding};

use crate::{
    callers::{LinkCallers, Verdict},
    channels::LinkChannels,
    config::{CONNECT_TIMEOUT, QUORUM_AGE_MAX, ReplicationConfig, STALL_TIMEOUT},
    gate::Gate,
    leader_search::with_leader_hint,
    links::Links,
    repair::{resume::Connection, source},
    sender::{ChangeSender, send_urgent},
    split,
    status::LinkStatuses,
    transfer::{self, Outbound, Requests},
    wire::{self, link_identity, read_identity},
};

pub struct LinkServer {
    shards: Shards,
    config: ReplicationConfig,
    statuses: Arc<LinkStatuses>,
    channels: LinkChannels,
    limits: BTreeMap<String, u64>,
    shutdown: CancellationToken,
}

/// Largest message on a link: a batch, followed by one change that exceeds the limit of a batch.
pub(crate) const MESSAGE_BYTES_MAX: usize = 192 << 20;

impl LinkServer {
    /// The streams of the server end when `shutdown` fires. `limits` are the settings that should be equal in all regions.
    pub fn new(links: &Links, limits: BTreeMap<String, u64>, shutdown: CancellationToken) -> Self {
        let Links { control, config, statuses, channels, .. } = links.clone();
        Self { shards: control.shards, config, statuses, channels, limits, shutdown }
    }

    /// Begins the response to a call. Returns its two directions, and the stream for gRPC.
    fn respond<R: transfer::Request, M: transfer::Response>(
        &self,
        peer: RegionId,
        extensions: &Extensions,
        transfer: Option<pb::Transfer>,
        requests: Streaming<R>,
    ) -> (Requests<R>, Outbound<M>, Response<Responses<M>>) {
        let connection = (peer, extensions.get::<Caller>().map(|caller| caller.address));
        let (outbound, responses) =
            self.statuses.transfers.respond(connection, transfer, self.config.shared_compression);
        let (requests, read) = outbound.read(requests);
        self.shards.tasks().spawn_for_request("link requests", read);
        (requests, outbound, Response::new(Box::pin(responses)))
    }

    pub fn into_service(self) -> LinkServiceServer<Self> {
        LinkServiceServer::new(self)
            .send_compressed(CompressionEncoding::Zstd)
            .accept_compressed(CompressionEncoding::Zstd)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    fn gate(&self, shard: Shard, peer: Actor) -> Gate {
        Gate { shard, peer: peer.region, statuses: Arc::clone(&self.statuses) }
    }

    /// Like [`admit`], but a shard that waits only for other joining regions lets them copy its data.
    fn admit_copy(&self, shard: &Shard, caller: Actor, is_joining: bool) -> Result<(), Status> {
        let is_beside = is_joining
            && self.statuses.awaits_only_joining(shard.id(), shard.own_member())
            && joins_beside(&shard.store().members(), caller);
        if is_beside { Ok(()) } else { admit(shard, caller, is_joining) }
    }

    /// Returns the requested shard, the caller, and whether the caller is still being seeded.
    fn identify(
        &self,
        identity: Option<pb::LinkIdentity>,
        verdict: Verdict,
        number: u32,
    ) -> Result<(ShardId, Actor, bool), Status> {
        let is_joining = identity.as_ref().is_some_and(|identity| identity.from_joining);
        let caller = read_identity(self.shards.topology(), identity, verdict.is_believed())?;
        let topology = self.shards.topology();
        let id = topology.shard_numbered(number.into());
        let id =
            id.ok_or_else(|| Status::invalid_argument(format!("there is no shard {number}")))?;
        Ok((id, caller, is_joining))
    }

    /// Takes what a caller says about splits, and what follows from the shard that it names.
    fn hear_split(&self, id: ShardId, peer: RegionId, state: &pb::LinkSplit) {
        split::offer_decision(&self.shards, &self.statuses, peer, state);
        let lineage = self.shards.topology().tree().lineage(id);
        for shard in lineage.filter_map(|it| self.shards.replica(it).ok()).filter(Shard::is_leader)
        {
            if shard.id() == id {
                split::record_state(&shard, peer, state);
                shard.peers().splits.record_call(peer);
            } else {
                shard.peers().splits.record(peer, PeerSplit::Sealed);
            }
        }
    }

    /// A stream that only says how far this region is with splitting.
    fn split_only(&self, caller: Actor, split: Option<pb::LinkSplit>) -> Response<PullStream> {
        let (topology, own) = (self.shards.topology(), self.shards.catalog_shard().own_member());
        let identity = topology.region(caller.region).map(|it| link_identity(topology, own, &it));
        let opened = pb::OpenResponse { identity, split, ..Default::default() };
        let response = pb::PullResponse { body: Some(pb::pull_response::Body::Opened(opened)) };
        Response::new(Box::pin(tokio_stream::once(Ok(response))))
    }

    /// Fails, with the region that must split, unless this one has a namespace in the caller's shard.
    fn check_same_shard(
        &self,
        id: ShardId,
        namespace: NamespaceId,
        caller: RegionId,
    ) -> Result<(), Status> {
        let (topology, catalog) = (self.shards.topology(), self.shards.catalog_shard());
        let reason = if id == catalog.id() && !catalog.has_namespace(namespace) {
            Some(split::must_split_first(topology, caller, id))
        } else {
            let stage = split::stage_without_links(&self.shards, id);
            stage.and_then(|it| split::mismatch(topology, (caller, topology.region), id, it))
        };
        reason.map_or(Ok(()), |reason| Err(Status::aborted(reason)))
    }

    /// Fails if this node does not lead the shard.
    fn led(&self, id: ShardId) -> Result<Shard, Status> {
        let refuse = || refer_to_leader(self.shards.topology(), id, self.shards.leader_of(id));
        let shard = self.shards.replica(id).map_err(|_| refuse())?;
        let is_leader = shard.group().has_quorum(QUORUM_AGE_MAX);
        if is_leader { Ok(shard) } else { Err(refuse()) }
    }
}

/// The error of a node that does not lead a shard, with the leader's address if it is known.
pub(crate) fn not_leader(shard: &Shard) -> Status {
    refer_to_leader(shard.topology(), shard.id(), shard.leader())
}

fn refer_to_leader(topology: &Topology, shard: ShardId, leader: Option<NodeId>) -> Status {
    let refusal = Status::unavailable(format!("this node does not lead shard {shard}"));
    with_leader_hint(refusal, topology, leader)
}

/// Checks that the caller's certificate proves its region.
fn check_certificate(
    extensions: &Extensions,
    identity: Option<&pb::LinkIdentity>,
) -> Result<(), Status> {
    if let Some(it) = identity.filter(|it| !may_be_from(extensions, &it.from_region, None)) {
        let text = format!("the caller's certificate is not that of region `{}`", it.from_region);
        tracing::warn!(region = it.from_region, "rejected a link: {text}");
        return Err(Status::permission_denied(text));
    }
    Ok(())
}

fn callers_in(extensions: &Extensions) -> Result<&LinkCallers, Status> {
    extensions.get().ok_or_else(|| Status::internal("the call did not arrive on the link port"))
}

/// Fails if the caller is a copy of a node, or its region has not been heard yet.
fn check_believed(topology: &Topology, caller: Actor, verdict: Verdict) -> Result<(), Status> {
    if verdict.is_believed() {
        return Ok(());
    }
    let (own, region) = (&topology.region_name, topology.region_name(caller.region));
    // The region may only not have heard of a stranger's address yet.
    let code = if verdict == Verdict::Twin { Code::FailedPrecondition } else { Code::Unavailable };
    Err(match verdict.is_copy() {
        true => Status::new(
            code,
            format!(
                "region `{own}` takes this node for a copy, because it has found region `{region}` running \
             without it; to use the copy, start it with `detach_as`; if it is to replace that region, \
             stop the old nodes, and restart this node"
            ),
        ),
        false => Status::unavailable(format!(
            "region `{own}` is asking the known nodes of region `{region}` about this node"
        )),
    })
}

/// Checks the identity that [`identify_call`](crate::identify_call) has added to a call, and
/// returns the caller.
///
/// # Errors
/// If the caller's configuration does not match, or it is a copy.
pub fn caller_of<T>(shards: &Shards, call: &Request<T>) -> Result<Actor, Status> {
    let identity = wire::call_identity(call.metadata());
    check_certificate(call.extensions(), identity.as_ref())?;
    let callers = callers_in(call.extensions())?;
    let verdict = callers.verdict(identity.as_ref());
    let caller = read_identity(shards.topology(), identity, verdict.is_believed())?;
    // The first call of a node must not fail without cause. The links of a copy have called before.
    if verdict != Verdict::Pending || callers.has_copy_of(caller.region) {
        check_believed(shards.topology(), caller, verdict)?;
    }
    Ok(caller)
}

/// Like [`caller_of`], for calls that only regions which exchange data may make.
///
/// # Errors
/// If the caller's configuration does not match, or this region does not serve the caller.
pub fn admit_call(shards: &Shards, call: &Request<()>) -> Result<Actor, Status> {
    let caller = caller_of(shards, call)?;
    admit(shards.catalog_shard(), caller, false).map(|()| caller)
}

/// Checks that a shard serves a region.
pub(crate) fn admit(shard: &Shard, caller: Actor, is_joining: bool) -> Result<(), Status> {
    let topology = shard.topology();
    let was_added =
        is_joining || topology.region(caller.region).is_some_and(|region| region.decided.is_some());
    let served = check_served(shard.own_member(), &shard.store().members(), caller, was_added);
    served.map_err(|reason| {
        let text = format!("region `{}` {reason}", topology.region_name);
        match reason {
            NotServed::Excluded(_) | NotServed::Regressed => Status::failed_precondition(text),
            NotServed::NotActive(_) | NotServed::Unknown(_) => Status::unavailable(text),
        }
    })
}

/// The first response to a pull: the shard's frontiers, policies and members.
fn opened(shard: &Shard, caller: Actor, refusal: Option<&Status>) -> pb::OpenResponse {
    let topology = shard.topology();
    let policies_before = shard.store().policies();
    let mut frontiers = shard.store().frontiers();
    frontiers.retain(|&id, _| shard.has_namespace(id));
    if shard.own_member().state == MemberState::Joining {
        // It may have restored a backup of another history. The caller must not conclude from those
        // writes that it has lost its own.
        frontiers.clear();
    }
    let known = frontiers.into_iter().map(|(namespace, frontier)| {
        let acknowledged = shard.peer_regions().confirmed(namespace, caller).unwrap_or_default();
        pb::NamespaceState {
            namespace: namespace.0,
            events: wire::encode_frontier(&frontier),
            branches: wire::encode_branches(&shard.store().branches(namespace)),
            acknowledged: wire::encode_frontier(&acknowledged),
            closed: wire::encode_actors(&shard.store().closed(namespace)),
        }
    });
    let known = known.collect();
    let policies = shard
        .store()
        .policies()
        .into_iter()
        .filter(|(id, it)| !it.is_deleted && shard.has_namespace(*id));
    let policies = policies.map(|(namespace, recorded)| pb::RecordedPolicy {
        namespace: namespace.0,
        stamp: wire::encode_stamp(recorded.stamp()),
        holding: recorded.stage == Stage::Holding
            && policies_before.get(&namespace) == Some(&recorded),
        created: recorded.version().created.to_bits(),
    });
    let region = topology.region(caller.region);
    let identity = region.map(|region| link_identity(topology, shard.own_member(), &region));
    // Other regions must not adopt the membership that an inactive region has recorded.
    let members = match shard.own_member().state {
        MemberState::Active => shard.store().members(),
        _ => Members::new(),
    };
    let regions = topology.regions();
    let encode_member = |(id, member): (RegionId, Member)| {
        let region =
            regions.iter().find(|region| region.id == id && region.decided == Some(member));
        let decision = region.map(|region| region.decision.clone()).unwrap_or_default();
        pb::RegionMember { decision, ..wire::encode_member(id, member) }
    };
    pb::OpenResponse {
        identity,
        node_id: topology.node.0,
        known,
        policies: policies.collect(),
        members: members.iter().map(encode_member).collect(),
        refused: refusal.map_or_else(String::new, |status| status.message().to_owned()),
        client_addresses: topology.nodes().iter().map(|node| node.client.clone()).collect(),
        link_addresses: topology.link_addresses(),
        split: split::state_of(shard),
        ..Default::default()
    }
}

/// Whether this region is regressed now. A new leader may not have applied its recovery yet.
async fn has_regressed(shard: &Shard) -> bool {
    shard.trust().check_not_regressed().is_err()
        && shard.await_committed(Instant::now() + CONNECT_TIMEOUT).await.is_ok()
        && shard.trust().check_not_regressed().is_err()
}

async fn first_message<T>(requests: &mut Streaming<T>) -> Result<T, Status> {
    tokio::time::timeout(STALL_TIMEOUT, requests.next())
        .await
        .map_err(|_| Status::deadline_exceeded("the caller sent no first message"))?
        .ok_or_else(|| Status::invalid_argument("the stream is empty"))?
}

type Responses<M> = Pin<Box<dyn Stream<Item = Result<M, Status>> + Send>>;
type RepairStream = Responses<pb::RepairResponse>;
type PullStream = Responses<pb::PullResponse>;

#[tombolo_proto::handlers]
impl LinkService for LinkServer {
    type PullStream = PullStream;
    type RepairStream = RepairStream;
    type TunnelStream = Responses<pb::TunnelFrame>;

    async fn tunnel(
        &self,
        request: Request<Streaming<pb::TunnelFrame>>,
    ) -> Result<Response<Self::TunnelStream>, Status> {
        let (metadata, extensions, mut frames) = request.into_parts();
        let (topology, identity) = (self.shards.topology(), wire::call_identity(&metadata));
        check_certificate(&extensions, identity.as_ref())?;
        // A copy must not take the place of the tunnel through which its original answers.
        let verdict = callers_in(&extensions)?.await_verdict(identity.as_ref()).await;
        let caller = read_identity(topology, identity, verdict.is_believed())?;
        check_believed(topology, caller, verdict)?;
        let first = first_message(&mut frames).await?;
        let frames =
            self.channels.accept_tunnel(topology.region_name(caller.region), first, frames).await?;
        Ok(Response::new(Box::pin(frames)))
    }

    async fn introduce(
        &self,
        request: Request<pb::IntroduceRequest>,
    ) -> Result<Response<pb::IntroduceResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        check_certificate(&extensions, request.identity.as_ref())?;
        let (topology, catalog) = (self.shards.topology(), self.shards.catalog_shard());
        let (caller, own) =
            (read_identity(topology, request.identity, false)?, catalog.own_member());
        Ok(Response::new(pb::IntroduceResponse {
            identity: topology.region(caller.region).map(|to| link_identity(topology, own, &to)),
            link_addresses: topology.link_addresses(),
            is_regressed: own.state == MemberState::Regressed,
            is_sound: catalog.trust().is_trusted()
                && catalog.leader().is_some()
                && matches!(own.state, MemberState::Active | MemberState::Recovering),
        }))
    }

    async fn pull(
        &self,
        request: Request<Streaming<pb::PullRequest>>,
    ) -> Result<Response<PullStream>, Status> {
        let (_, extensions, mut requests) = request.into_parts();
        let first = first_message(&mut requests).await?;
        let Some(pb::pull_request::Body::Open(open)) = first.body else {
            return Err(Status::invalid_argument("the first message must be `open`"));
        };
        check_certificate(&extensions, open.identity.as_ref())?;
        let callers = callers_in(&extensions)?;
        let verdict = callers.await_verdict(open.identity.as_ref()).await;
        let (id, peer, is_joining) = self.identify(open.identity.clone(), verdict, open.shard)?;
        // A copy still gets the handshake, from which it learns that it has old data or was declared lost.
        let believed = check_believed(self.shards.topology(), peer, verdict);
        let state = open.split.unwrap_or_default();
        // A caller that lacks the shard only checks an ancestor for lost writes.
        let lacks_shard = state.stage() == pb::LinkSplitStage::Absent;
        if !lacks_shard && believed.is_ok() {
            self.hear_split(id, peer.region, &state);
        }
        if let Some(stage) = split::stage_without_links(&self.shards, id) {
            let state = split::with_decision(self.shards.catalog_shard(), stage);
            return Ok(self.split_only(peer, Some(state)));
        }
        let shard = self.led(id)?;
        if open.split_only {
            return believed.map(|()| self.split_only(peer, split::state_of(&shard)));
        }
        let refusal = believed.and_then(|()| self.admit_copy(&shard, peer, is_joining)).err();
        let mut opened = opened(&shard, peer, refusal.as_ref());
        if shard.store().members().get(peer.region).state != MemberState::Active {
            let deleted = self.shards.deleted_namespaces().await;
            let deleted = deleted.map_err(|error| Status::unavailable(error.to_string()))?;
            opened.deleted_namespaces = deleted.into_iter().map(|id| id.0).collect();
            for it in self.shards.catalog().current().iter() {
                let (namespace, created) = (it.id.0, it.created.to_bits());
                opened.namespaces.push(pb::ListedNamespace { namespace, created });
            }
        }
        opened.regressed = has_regressed(&shard).await;
        shard.check_open().map_err(|_| not_leader(&shard))?;
        opened.limits.extend(self.limits.clone());
        let (requests, outbound, response) =
            self.respond(peer.region, &extensions, open.transfer, requests);
        send_urgent(&outbound, pb::pull_response::Body::Opened(opened));
        if lacks_shard || refusal.is_some() || shard.own_member().state.is_joining() {
            return Ok(response);
        }
        if verdict == Verdict::Unopposed {
            shard.topology().regions.claim(peer.region, &open.link_addresses);
        } else {
            shard.topology().regions.report(peer.region, open.link_addresses);
        }
        let gate = self.gate(shard.clone(), peer);
        let sender = ChangeSender::new(gate, peer, is_joining, self.config.clone(), outbound);
        let send = Box::pin(sender.run(requests, self.shutdown.clone()));
        let exposed = Box::pin(callers.clone().until_copy(open.identity));
        let send = select(send, exposed).map(drop);
        self.shards.tasks().spawn_for_request("change sender", shard.until_closed(send));
        Ok(response)
    }

    async fn repair(
        &self,
        request: Request<Streaming<pb::RepairRequest>>,
    ) -> Result<Response<RepairStream>, Status> {
        let (_, extensions, mut requests) = request.into_parts();
        let first = first_message(&mut requests).await?;
        let Some(pb::repair_request::Body::Open(open)) = first.body else {
            return Err(Status::invalid_argument("the first message must be `open`"));
        };
        check_certificate(&extensions, open.identity.as_ref())?;
        let verdict = callers_in(&extensions)?.await_verdict(open.identity.as_ref()).await;
        let (id, peer, is_joining) = self.identify(open.identity.clone(), verdict, open.shard)?;
        check_believed(self.shards.topology(), peer, verdict)?;
        self.check_same_shard(id, NamespaceId(open.namespace), peer.region)?;
        let shard = self.led(id)?;
        if !NamespaceId(open.namespace).is_system() {
            // A new holder must not take an old disk image for all data.
            shard.trust().wait_for_start_check().await;
        }
        self.admit_copy(&shard, peer, is_joining)?;
        let gate = self.gate(shard, peer);
        gate.check_same(NamespaceId(open.namespace), HybridTime::from_bits(open.created))
            .map_err(|closed| Status::aborted(closed.to_string()))?;
        let (requests, outbound, response) =
            self.respond(peer.region, &extensions, open.transfer.clone(), requests);
        let namespace = NamespaceId(open.namespace);
        outbound.require_encryption(namespace, gate.requires_encryption(namespace));
        let serve =
            source::serve(gate, open, Connection { requests, outbound }, self.shutdown.clone());
        self.shards.tasks().spawn_for_request("repair source", serve);
        Ok(response)
    }
}
