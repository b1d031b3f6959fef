//! Sends a call to another region, and finds a node there that can answer it.

use std::{any::Any, time::Duration};

use futures::{FutureExt as _, TryFutureExt as _, future::BoxFuture};
use tokio::time::Instant;
use tombolo_core::{RegionId, ShardId};
use tombolo_edge::{
    forward,
    gateway::RetrySafety,
    hosts::is_connect_error,
    methods::ForwardedRequest,
    reason::Reason,
    status::region_not_found,
    trace::{count_remote_wait, pass_on},
};
use tombolo_net::{Ping, ping};
use tombolo_proto::internal::v1::holder_service_client::HolderServiceClient;
use tombolo_replication::{LeaderSearch, identify_call, leader_hint};
use tombolo_shard::catalog::Region;
use tombolo_trace::{Entered, Stage};
use tonic::{Code, Request, Response, Status, transport::Channel};

use super::RegionCalls;

/// How long a node has to answer a ping, before the next one is tried.
const PING_TIMEOUT: Duration = Duration::from_secs(1);
/// A node that has answered within this time gets a call without a ping.
const ALIVE_TIME: Duration = Duration::from_secs(2);

pub type HolderClient = HolderServiceClient<Channel>;

/// A reply without its type, so that all calls share one copy of the code that finds a node.
type AnyReply = Box<dyn Any + Send>;
type AnyResponse = Result<Response<AnyReply>, Status>;
/// Puts the message into a request that has only its metadata, and sends it.
type SendMessage<'a> = dyn Fn(Channel, Request<()>) -> BoxFuture<'a, AnyResponse> + Sync + 'a;

/// Which node of a region executes a call.
#[derive(Clone, Copy)]
enum Callee {
    /// The leader of a shard. The other nodes refuse, and name it. The one that has last answered is tried first.
    Leader(ShardId),
    /// Any node of the catalog's home. It forwards the call to its leader, so its errors are final.
    CatalogHome,
}

/// An extension of each request: the region and the address to which it is sent.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Destination(RegionId, String);

/// The outcome of a call to one node.
enum Attempt {
    /// The address cannot be used.
    Invalid(Status),
    /// The node has not answered a ping, and was not sent the message.
    Silent,
    Sent(AnyResponse),
}

impl RegionCalls {
    /// Sends a message on a shard to the link ports of a region, one after the other, until a node
    /// answers with something else than `NOT_LEADER` or `NO_LEADER`.
    ///
    /// # Errors
    /// The region's own error, which has a reason; `REGION_UNREACHABLE` if the message had no effect; or
    /// `OUTCOME_UNKNOWN`. `SPLIT_PENDING` names the one of the two regions that must split first.
    pub async fn call_region<M: Clone + Sync, R: Send + 'static, F>(
        &self,
        (region, shard): (RegionId, ShardId),
        message: &M,
        safety: RetrySafety,
        deadline: Instant,
        send: impl Fn(HolderClient, Request<M>) -> F + Sync,
    ) -> Result<R, Status>
    where
        F: Future<Output = Result<Response<R>, Status>> + Send,
    {
        let peer = self.gateway.topology().region(region);
        let peer = peer.ok_or_else(|| region_not_found(&region.to_string()))?;
        let send = |channel, head: Request<()>| {
            let response = send(HolderClient::new(channel), head.map(|()| message.clone()));
            response.map_ok(|response| response.map(erase)).boxed()
        };
        self.call((&peer, Callee::Leader(shard)), safety, deadline, &send).await.map(downcast)
    }

    /// Begins the next call on a shard at this node, if it answers a ping.
    pub(super) fn try_first(&self, shard: ShardId, Destination(region, address): Destination) {
        let long_ago = Instant::now().checked_sub(ALIVE_TIME);
        self.answered.lock().extend(long_ago.map(|at| ((region, shard), (address, at))));
    }

    /// Sends a client's request to the catalog's home, which is another region. Has the errors of
    /// [`Self::call_region`].
    pub async fn call_catalog_home<M: ForwardedRequest>(
        &self,
        message: &M,
        deadline: Instant,
    ) -> Result<M::Reply, Status> {
        let topology = self.gateway.topology();
        let home = topology.region(topology.catalog_home()).ok_or_else(|| {
            Reason::Internal.status("the catalog's home region is not in the topology", &[])
        })?;
        let send = |channel, head: Request<()>| {
            let reply = forward::send(channel, head.map(|()| message.clone()));
            reply.map_ok(|reply| Response::new(erase(reply))).boxed()
        };
        let safety = message.retry_safety();
        self.call((&home, Callee::CatalogHome), safety, deadline, &send).await.map(downcast)
    }

    async fn call(
        &self,
        (peer, callee): (&Region, Callee),
        safety: RetrySafety,
        deadline: Instant,
        send: &SendMessage<'_>,
    ) -> Result<AnyReply, Status> {
        let leader = match callee {
            Callee::Leader(shard) => Some((peer.id, shard)),
            Callee::CatalogHome => None,
        };
        let stage = leader.map(|_| tombolo_trace::enter(Stage::OtherRegion));
        let last = leader.and_then(|leader| self.answered.lock().get(&leader).cloned());
        let alive = last.clone().filter(|(_, at)| at.elapsed() < ALIVE_TIME).map(|it| it.0);
        // After a message that cannot be repeated, a broken connection leaves the outcome unknown.
        let pings_last = leader.is_some() && !safety.lets_node_repeat();
        let regions = &self.gateway.topology().regions;
        let mut search = LeaderSearch::new(regions, peer, last.map(|it| it.0));
        let (mut error, mut may_have_run, mut unsplit) = (None, false, None);
        while let Some(address) = search.next() {
            let is_last = search.is_exhausted() && peer.link_addresses.contains(&address);
            let is_trusted = (is_last && !pings_last) || alive.as_ref() == Some(&address);
            let attempt =
                self.attempt((peer, &address), is_trusted, stage.as_ref(), deadline, send);
            // On the heap, so that the futures of requests that stay in the region are small.
            let status = match Box::pin(attempt).await {
                Attempt::Invalid(status) => return Err(status),
                Attempt::Silent => {
                    error = Some(format!("{address} does not answer"));
                    continue;
                }
                Attempt::Sent(Ok(reply)) => {
                    if let Some(leader) = leader {
                        self.answered.lock().insert(leader, (address, Instant::now()));
                    }
                    return Ok(reply.into_inner());
                }
                Attempt::Sent(Err(status)) => status,
            };
            let is_follower =
                matches!(Reason::of(&status), Some(Reason::NotLeader | Reason::NoLeader));
            match (Reason::of(&status), leader) {
                (_, Some(_)) if is_follower => search.follow(leader_hint(&status)),
                // It says nothing about an earlier attempt.
                (Some(reason), Some(_)) if may_have_run && reason.write_outcome().is_none() => {}
                // This node may only lag behind its region.
                (Some(Reason::SplitPending), Some(_)) => unsplit = Some(status.clone()),
                (Some(Reason::ShardSplit), Some((_, shard))) => {
                    let region = self.gateway.topology().region;
                    return Err(self.gateway.routing.split_pending(region, shard));
                }
                (Some(_), _) => return Err(status),
                (None, Some(leader)) => {
                    self.answered.lock().remove(&leader);
                    may_have_run |= safety != RetrySafety::ReadOnly && !was_not_admitted(&status);
                }
                (None, None) => may_have_run |= !is_connect_error(&status),
            }
            // A follower's refusal must not hide why the leader has not answered.
            if !is_follower || error.is_none() {
                error = Some(format!("{address}: {}", status.message()));
            }
            if deadline <= Instant::now() || (may_have_run && !safety.lets_node_repeat()) {
                break;
            }
        }
        if let Some(status) = unsplit.filter(|_| !may_have_run) {
            return Err(status);
        }
        let (reason, problem) = match may_have_run {
            true => (Reason::OutcomeUnknown, "did not respond"),
            false => (Reason::RegionUnreachable, "cannot be reached"),
        };
        let error = error.as_deref().unwrap_or("it has no link addresses");
        let noun = if leader.is_some() { "region" } else { "the home region" };
        let text = format!("{noun} `{}` {problem}: {error}", peer.name);
        Err(reason.status(text, &[("region", peer.name.clone())]))
    }

    /// Sends a message to one node; unless it is trusted, only after it has answered a ping.
    async fn attempt(
        &self,
        (peer, address): (&Region, &str),
        is_trusted: bool,
        stage: Option<&Entered>,
        deadline: Instant,
        send: &SendMessage<'_>,
    ) -> Attempt {
        let (channel, motion) = match self.links.with_motion(&peer.name, address) {
            Ok(channel) => channel,
            Err(error) => return Attempt::Invalid(Reason::Internal.status(error.to_string(), &[])),
        };
        let time_left = || deadline.saturating_duration_since(Instant::now());
        // A stopped node would use up the deadline.
        let timeout = PING_TIMEOUT.min(time_left() / 2);
        if !is_trusted
            && motion.timeout(timeout, ping(channel.clone(), time_left() / 2)).await
                != Some(Ping::Answered)
        {
            return Attempt::Silent;
        }
        let mut request = Request::new(());
        request.set_timeout(time_left());
        request.extensions_mut().insert(Destination(peer.id, address.to_owned()));
        identify_call(self.gateway.shards(), peer, request.metadata_mut());
        if let Some(stage) = stage {
            pass_on(stage, request.metadata_mut());
        }
        let Ok(response) = tokio::time::timeout_at(deadline, send(channel, request)).await else {
            return Attempt::Sent(Err(Status::deadline_exceeded(
                "no response before the deadline",
            )));
        };
        if stage.is_some() {
            count_remote_wait(Stage::OtherRegion, &response);
        }
        Attempt::Sent(response)
    }
}

fn erase(reply: impl Any + Send) -> AnyReply {
    Box::new(reply)
}

fn downcast<R: 'static>(reply: AnyReply) -> R {
    *reply.downcast().expect("only the sender of a message makes its reply")
}

/// Whether a status without a reason says that no handler has seen the call.
fn was_not_admitted(status: &Status) -> bool {
    let code = status.code();
    matches!(code, Code::FailedPrecondition | Code::PermissionDenied | Code::Unimplemented)
        || is_connect_error(status)
}
