//! Appends of all groups to one peer, on one stream.
//!
//! With many groups on a node, a message and a response for each append would cost more than its
//! entries. So appends that are ready at the same time share a message, and so do their responses
//! ([`Multiplexer`]). Heartbeats use the same messages on a connection of their own, so that they
//! never wait behind entries.
//!
//! [`AppendProtocol`] is the sending side, and [`respond`] the receiving one. [`Session`] connects
//! openraft's streams to them: at most [`APPEND_WINDOW`] requests per group are in flight, and
//! their responses are returned in order.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::BoxFuture;
use futures::stream::{self, FuturesOrdered};
use futures::{FutureExt, Stream, StreamExt};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tombolo_net::{Multiplexer, Protocol, ServeLimits};
use tombolo_proto::internal::v1 as pb;
use tombolo_proto::internal::v1::raft_service_client::RaftServiceClient;
use tombolo_raftlog::Group;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::lazy::Announcements;
use crate::network::client::{Connection, RpcResult, required, unreachable};
use crate::network::identity::Identities;
use crate::types::{
    LogId, TypeConfig, Vote, entry_to_wire, log_id_from_log, log_id_from_wire, log_id_to_wire,
    vote_from_wire, vote_to_wire,
};

/// Maximum number of requests in flight per group and follower. From 2 on, the value does not
/// affect throughput; the bound limits the backlog of a slow follower.
const APPEND_WINDOW: usize = 8;

/// A message takes no more appends or responses if they would exceed this size.
const MESSAGE_BYTES: usize = 1 << 20;
/// Bounds the appends that wait on a follower. A group that hangs must not delay the others, so
/// this is more than all groups can have in flight.
const LIMITS: ServeLimits = ServeLimits { calls: 1 << 16, frame_bytes: MESSAGE_BYTES };
/// The approximate size of a response.
const RESPONSE_BYTES: usize = 64;

/// The stream of appends or heartbeats to one peer.
pub(crate) type AppendStream = Multiplexer<AppendProtocol>;

/// The messages of an [`AppendStream`].
pub(crate) struct AppendProtocol {
    pub(crate) node: u64,
    pub(crate) identities: Arc<Identities>,
    pub(crate) client: RaftServiceClient<Channel>,
    pub(crate) are_heartbeats: bool,
}

impl Protocol for AppendProtocol {
    type Call = pb::AppendRequest;
    type Reply = pb::AppendResponse;
    type CallFrame = pb::AppendsRequest;
    type ReplyFrame = pb::AppendsResponse;

    const FRAME_BYTES_MAX: usize = MESSAGE_BYTES;

    async fn open(
        &self,
        frames: ReceiverStream<pb::AppendsRequest>,
    ) -> Result<Streaming<pb::AppendsResponse>, Status> {
        let mut client = self.client.clone();
        let opened = match self.are_heartbeats {
            true => client.heartbeats(frames).await,
            false => client.append(frames).await,
        };
        opened.map(tonic::Response::into_inner)
    }

    fn encode(&self, calls: Vec<(u64, pb::AppendRequest)>) -> pb::AppendsRequest {
        let is_first = calls.first().is_none_or(|(number, _)| *number == 0);
        let numbered = |(number, append)| pb::GroupAppend { number, append: Some(append) };
        pb::AppendsRequest {
            identity: is_first.then(|| self.identities.identity_for(self.node)),
            appends: calls.into_iter().map(numbered).collect(),
        }
    }

    fn decode(
        &self,
        response: pb::AppendsResponse,
    ) -> Vec<(u64, Result<pb::AppendResponse, Status>)> {
        let result = |pb::AppendAnswer { number, answer, problem }| {
            (number, answer.ok_or_else(|| Status::unavailable(problem)))
        };
        response.answers.into_iter().map(result).collect()
    }

    fn size_of(append: &pb::AppendRequest) -> usize {
        append.entries.iter().map(|entry| entry.payload.len()).sum()
    }
}

/// Responds to a stream of appends with the results of `handle`.
pub(crate) fn respond<H>(
    first: pb::AppendsRequest,
    requests: Streaming<pb::AppendsRequest>,
    handle: H,
) -> impl Stream<Item = Result<pb::AppendsResponse, Status>> + Send + use<H>
where
    H: Fn(pb::AppendRequest) -> BoxFuture<'static, Result<pb::AppendResponse, Status>>
        + Send
        + 'static,
{
    let start = move |request: pb::AppendsRequest| {
        let answer = |pb::GroupAppend { number, append }| {
            let answer = handle(append.unwrap_or_default());
            answer
                .map(move |answer| match answer {
                    Ok(answer) => {
                        pb::AppendAnswer { number, answer: Some(answer), problem: String::new() }
                    }
                    Err(status) => {
                        let problem = status.message().to_owned();
                        pb::AppendAnswer { number, answer: None, problem }
                    }
                })
                .boxed()
        };
        request.appends.into_iter().map(answer).collect::<Vec<_>>().into_iter()
    };
    let requests = stream::iter([Ok(first)]).chain(requests);
    let respond = |answers| pb::AppendsResponse { answers };
    tombolo_net::serve(requests, start, LIMITS, |_| RESPONSE_BYTES, respond)
}

/// openraft's appends of one group to one follower.
pub(super) struct Session<'c, S> {
    connection: &'c Connection,
    /// `None` after openraft has ended its requests for this session.
    input: Option<S>,
    in_flight: FuturesOrdered<BoxFuture<'c, RpcResult<AppendResult<TypeConfig>>>>,
    announcements: Announcements,
    has_response: bool,
    last_progress: Instant,
    /// The leader's vote, which is the same in all requests of a session.
    vote: Option<Vote>,
}

impl<'c, S> Session<'c, S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
{
    pub(super) fn new(connection: &'c Connection, input: S) -> Self {
        Self {
            connection,
            input: Some(input),
            in_flight: FuturesOrdered::new(),
            announcements: Announcements::new(&connection.commits),
            has_response: false,
            last_progress: Instant::now(),
            vote: None,
        }
    }

    pub(super) fn vote(&self) -> Option<Vote> {
        self.vote
    }

    /// Returns the next response; `None` after openraft has ended its requests.
    pub(super) async fn next(&mut self) -> Option<RpcResult<AppendResult<TypeConfig>>> {
        loop {
            if self.input.is_none() && self.in_flight.is_empty() {
                return None;
            }
            // Before the first response, the follower may be unreachable.
            let window = if self.has_response { APPEND_WINDOW } else { 1 };
            let has_room = self.in_flight.len() < window;
            let deadline = self.last_progress + self.connection.transport.timeouts.append;
            let next_request = async {
                match &mut self.input {
                    Some(input) if has_room => input.next().await,
                    Some(_) | None => std::future::pending().await,
                }
            };
            // All branches are cancel safe.
            let request = tokio::select! {
                biased;
                Some(answer) = self.in_flight.next() => {
                    self.last_progress = Instant::now();
                    self.has_response = true;
                    return Some(answer);
                }
                request = next_request => match request {
                    Some(request) => {
                        let is_awaited = self.connection.is_awaited.load(Ordering::Relaxed);
                        self.announcements.offer(request, self.has_response && !is_awaited)
                    }
                    None => {
                        self.input = None;
                        self.announcements.take()
                    }
                },
                request = self.announcements.released(), if has_room => Some(request),
                () = tokio::time::sleep_until(deadline), if !self.in_flight.is_empty() => {
                    return Some(Err(unreachable("timeout of an append".to_owned())));
                }
            };
            let Some(request) = request else { continue };
            if self.in_flight.is_empty() {
                self.last_progress = Instant::now();
                if let Err(error) = self.connection.ensure_contact().await {
                    return Some(Err(error));
                }
            }
            self.vote = Some(request.vote);
            self.in_flight.push_back(self.connection.append(request).boxed());
        }
    }
}

pub(super) fn append_to_wire(
    request: AppendEntriesRequest<TypeConfig>,
    log: &Group,
) -> pb::AppendRequest {
    pb::AppendRequest {
        group: log.id(),
        vote: Some(vote_to_wire(&request.vote)),
        prev: request.prev_log_id.as_ref().map(log_id_to_wire),
        entries: request.entries.into_iter().map(entry_to_wire).collect(),
        commit: request.leader_commit.as_ref().map(log_id_to_wire),
        durable: log.durable().map(|last| log_id_to_wire(&log_id_from_log(last))),
        can_resend: true,
        is_withheld: false,
    }
}

pub(super) fn append_result(answer: pb::AppendResponse) -> RpcResult<AppendResult<TypeConfig>> {
    Ok(match required(answer.result, "result")? {
        pb::append_response::Result::Matched(matched) => {
            let upto: Option<LogId> = matched.upto.map(log_id_from_wire);
            Ok(upto)
        }
        pb::append_response::Result::Conflict(at) => {
            Err(AppendError::Conflict { log_id: log_id_from_wire(at), hint: None })
        }
        pb::append_response::Result::HigherVote(vote) => {
            Err(AppendError::HigherVote(vote_from_wire(vote)))
        }
    })
}
