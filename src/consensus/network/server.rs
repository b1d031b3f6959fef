//! The server side: verifies the caller, finds the group, and passes the message to its Raft core.

use std::cmp::Ordering;
use std::sync::Arc;
use std::sync::atomic::{self, AtomicBool};
use std::time::{Duration, Instant};

use futures::{FutureExt, StreamExt, stream};
use openraft::errors::RaftError;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderError, TransferLeaderRequest,
    VoteRequest, VoteResponse,
};
use parking_lot::Mutex;
use tokio::sync::SemaphorePermit;
use tokio_util::sync::CancellationToken;
use tombolo_net::{Motion, may_be_from};
use tombolo_proto::internal::v1 as pb;
use tombolo_proto::internal::v1::raft_service_server::RaftService;
use tombolo_raftlog::RaftLog;
use tonic::{Extensions, Request, Response, Status, Streaming};

use crate::ask_leader;
use crate::checks;
use crate::config::millis;
use crate::group::{Failures, Group, LeaderLog, Replica};
use crate::healing;
use crate::holes;
use crate::log_store::has_state;
use crate::network::client::Transport;
use crate::network::faults::Faults;
use crate::network::identity::{Identities, IdentityError};
use crate::network::snapshot::Receiver;
use crate::network::{appends, votes};
use crate::open_groups::OpenGroups;
use crate::regression::ReportedLogs;
use crate::types::{
    TypeConfig, entry_from_wire, log_id_from_wire, log_id_to_wire, vote_from_wire, vote_to_wire,
};

/// How often the same reason to reject messages is logged.
const REJECTION_INTERVAL: Duration = Duration::from_secs(60);
/// Limits what callers with ever new identities can write to the log in that time.
const LOGGED_REJECTIONS_MAX: usize = 16;

/// Serves the Raft port of a node; see [`crate::Consensus::raft_service`].
pub struct Server {
    pub(crate) identities: Arc<Identities>,
    pub(crate) faults: Arc<Faults>,
    pub(crate) transport: Arc<Transport>,
    pub(crate) groups: OpenGroups,
    pub(crate) log: RaftLog,
    pub(crate) reported: ReportedLogs,
    pub(crate) receiver: Receiver,
    /// Ends the append streams, which a leader would otherwise keep open.
    pub(crate) stop: CancellationToken,
    pub(crate) failures: Failures,
    /// Whether this is the first start with the data directory.
    pub(crate) has_new_directory: bool,
    pub(crate) has_joined: bool,
    /// Whether this node has created its region, and may have belonged to another one before.
    pub(crate) is_unconfirmed: AtomicBool,
    /// The last rejection that was logged. The others send several messages a second until they know
    /// which node is at this address now.
    pub(crate) logged_rejections: Mutex<Vec<(IdentityError, Instant)>>,
}

/// Returns an entry that a node created as a leader, if its disk is older than that: the vote
/// that it needed for this entry is missing, or the entry was durable.
fn lost_entry(known: LeaderLog, vote: &pb::GroupVote) -> Option<pb::GroupEntry> {
    let created = known.created?;
    // A term can have several leaders, which are ordered by their node ids.
    let voted = vote.vote.map_or((0, 0), |vote| (vote.term, vote.node));
    let lost = match voted.cmp(&(created.leader_id.term, created.leader_id.node_id)) {
        Ordering::Less => Some(created),
        Ordering::Equal => known.durable.filter(|&it| vote.last.map(log_id_from_wire) < Some(it)),
        // A later leader may have truncated the log.
        Ordering::Greater => None,
    }?;
    Some(pb::GroupEntry { group: vote.group, entry: Some(log_id_to_wire(&lost)) })
}

/// Returns the first message of a stream, which contains the caller's identity.
async fn first_message<T>(messages: &mut Streaming<T>) -> Result<T, Status> {
    let first = messages.message().await?;
    first.ok_or_else(|| Status::invalid_argument("the stream is empty"))
}

fn open_group(groups: &OpenGroups, number: u64) -> Result<Group, Status> {
    let group = groups.with_number(number);
    group.ok_or_else(|| Status::unavailable(format!("group {number} is not running here")))
}

impl Server {
    /// Verifies the caller of a request with these extensions. Returns its node id.
    fn accept(
        &self,
        extensions: &Extensions,
        identity: Option<&pb::Identity>,
    ) -> Result<u64, Status> {
        let accepted = match identity {
            Some(it) if !may_be_from(extensions, &it.region, Some(it.from_node)) => {
                Err(IdentityError::Certificate { node: it.from_node, region: it.region.clone() })
            }
            identity => self.identities.accept(identity),
        };
        let from = accepted.inspect_err(|error| {
            self.log_rejection(error, identity);
            let is_proven = !matches!(error, IdentityError::Certificate { .. });
            if let Some(it) = identity.filter(|it| is_proven && self.stands_in_for_callee(it)) {
                let (node, region, cluster) = (it.to_node, &it.region, &it.cluster_id);
                self.identities.fence.retire(&format!(
                    "this is the address of node {node} of region `{region}` in cluster `{cluster}`, \
                     and has a new data directory: to replace that node, move this directory away, and \
                     start with `--join` or `join_at`; if that region is given up, stop its nodes, and delete the file \
                     peers/retired here"
                ));
            }
            let own = self.identities.local().node_id;
            if self.has_new_directory && *error == (IdentityError::OtherDirectory { node: own }) {
                // It would otherwise serve an empty region at the address of the old one.
                self.failures.report(error.to_string());
            }
        })?;
        self.faults.check(from)?;
        Ok(from)
    }

    /// Whether this node has founded a region, although the caller knows it as a node of an older one. It has then
    /// lost its disk. A region with further nodes, another name or a restored backup was founded on purpose.
    fn stands_in_for_callee(&self, caller: &pb::Identity) -> bool {
        let (identities, local) = (&self.identities, self.identities.local());
        let is_alone =
            caller.region == local.region && !self.has_joined && identities.nodes().len() == 1;
        let is_restored = |group: &Group| {
            group
                .store()
                .members()
                .iter()
                .any(|(id, it)| u32::from(id.0) == local.region_number && 1 < it.incarnation)
        };
        let is_alone = is_alone && !self.groups.all().iter().any(is_restored);
        // A removed node may call the former address of another.
        let is_former = caller.cluster_id != local.cluster_id || caller.to_node == local.node_id;
        identities.is_for_other_directory(caller)
            && ((is_alone && is_former) || self.is_unconfirmed.load(atomic::Ordering::Acquire))
    }

    /// Logs the reason a message was rejected, unless that was done a moment ago.
    fn log_rejection(&self, error: &IdentityError, identity: Option<&pb::Identity>) {
        let mut logged = self.logged_rejections.lock();
        logged.retain(|(_, at)| at.elapsed() < REJECTION_INTERVAL);
        let is_new = logged.iter().all(|(known, _)| known != error);
        if is_new && logged.len() < LOGGED_REJECTIONS_MAX {
            logged.push((error.clone(), Instant::now()));
            tracing::warn!(%error, ?identity, "rejecting messages");
        }
    }

    fn replica(&self, group: u64) -> Result<Replica, Status> {
        Ok(open_group(&self.groups, group)?.replica().clone())
    }

    async fn serve_appends(
        &self,
        request: Request<Streaming<pb::AppendsRequest>>,
        are_heartbeats: bool,
    ) -> Result<Response<Answers>, Status> {
        let (_, extensions, mut requests) = request.into_parts();
        let first = first_message(&mut requests).await?;
        let from = self.accept(&extensions, first.identity.as_ref())?;
        let (groups, faults) = (self.groups.clone(), self.faults.clone());
        let identities = self.identities.clone();
        let handle = move |request: pb::AppendRequest| {
            let group = match identities.is_lost(from) {
                true => Err(IdentityError::Removed(from).into()),
                false => open_group(&groups, request.group),
            };
            let faults = faults.clone();
            let answer = async move {
                faults.check(from)?;
                let group = group?;
                let replica = group.replica();
                replica.contact.record(from, &request);
                let delay = faults.delay_of(from).filter(|_| !are_heartbeats);
                let answer = append(replica, request, are_heartbeats);
                let answer = tokio::time::timeout(APPEND_TIMEOUT, answer).await;
                if are_heartbeats {
                    faults.wait_to_confirm().await;
                }
                match delay {
                    // It is on its way, so a partition that began later does not affect it.
                    Some(released) => released.acquire().await.map_or((), SemaphorePermit::forget),
                    None => faults.check(from)?,
                }
                answer.map_err(|_| Status::unavailable("timeout"))?
            };
            // Tokio's cooperative budget could reorder the appends of a group.
            tokio::task::unconstrained(answer).boxed()
        };
        let answers = appends::respond(first, requests, handle);
        Ok(Response::new(answers.take_until(self.stop.clone().cancelled_owned()).boxed()))
    }

    async fn vote_or_pre_vote(
        &self,
        request: Request<pb::VoteRequest>,
        pre_vote: bool,
    ) -> Result<Response<pb::VoteResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let from = self.accept(&extensions, request.identity.as_ref())?;
        let replica = self.replica(request.group)?;
        // Before the check, because a new core comes with a new quarantine.
        let raft = replica.raft();
        if replica.quarantine.rejects(request.leadership_transfer) {
            return Err(Status::unavailable(
                "this replica has just started, and does not vote before the old lease has expired",
            ));
        }
        if request.last.map(log_id_from_wire) < replica.claim() {
            return Err(Status::unavailable(
                "this replica may have acknowledged entries that the candidate lacks",
            ));
        }
        let mut vote = VoteRequest::new(
            vote_from_wire(required(request.vote, "vote")?),
            request.last.map(log_id_from_wire),
        );
        // The message does not say which leader has requested the transfer. A delayed one cannot depose a later
        // leader that serves reads, because the candidate lacks the first entry of that leader.
        vote.leadership_transfer_from = request.leadership_transfer.then(|| replica.newest_vote());
        let answer: Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>> =
            if pre_vote { raft.pre_vote(vote).await } else { raft.vote(vote).await };
        let answer = answer.map_err(stopped)?;
        self.faults.check(from)?;
        Ok(Response::new(pb::VoteResponse {
            vote: Some(vote_to_wire(&answer.vote)),
            granted: answer.vote_granted,
            last: answer.last_log_id.as_ref().map(log_id_to_wire),
        }))
    }
}

/// Bounds the appends and heartbeats that accumulate if a group's core hangs.
const APPEND_TIMEOUT: Duration = Duration::from_secs(10);

/// Passes an append or heartbeat to its group.
async fn append(
    replica: &Replica,
    request: pb::AppendRequest,
    is_heartbeat: bool,
) -> Result<pb::AppendResponse, Status> {
    // Before the core answers, because other appends can end the doubt.
    let claim = replica.claim();
    let mut request = append_request(request)?;
    replica.hide_commit_index(&mut request);
    let result = replica.raft().append_entries(request).await.map_err(stopped)?;
    let mut is_in_doubt = false;
    if let Err(AppendError::Conflict { log_id: at, .. }) = &result {
        is_in_doubt = Some(*at) <= claim;
        // A heartbeat names the newest entry that this replica has acknowledged to the leader.
        if is_heartbeat && !is_in_doubt {
            replica.report_lost(at);
            return Err(Status::unavailable("the replica has lost entries that it acknowledged"));
        }
    }
    Ok(pb::AppendResponse { result: Some(result_to_wire(result, replica)), is_in_doubt })
}

type Answers = stream::BoxStream<'static, Result<pb::AppendsResponse, Status>>;
type Votes = stream::BoxStream<'static, Result<pb::VotesResponse, Status>>;
type Chunks = stream::BoxStream<'static, Result<pb::SnapshotChunk, Status>>;

#[tombolo_proto::handlers]
impl RaftService for Server {
    type AppendStream = Answers;
    type HeartbeatsStream = Answers;
    type VotesStream = Votes;
    type FetchSnapshotStream = Chunks;

    async fn hello(
        &self,
        request: Request<pb::HelloRequest>,
    ) -> Result<Response<pb::HelloResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let from = self.accept(&extensions, request.identity.as_ref())?;
        let mut groups = self.log.groups();
        groups.retain(|group| has_state(&self.log.group(*group)));
        let lost =
            |vote: &pb::GroupVote| lost_entry(self.reported.of_leader(vote.group, from)?, vote);
        Ok(Response::new(pb::HelloResponse {
            directory: self.identities.local().directory_id.clone(),
            groups,
            nodes: self.identities.nodes(),
            lost: self.reported.complete(request.votes).iter().filter_map(lost).collect(),
        }))
    }

    async fn append(
        &self,
        request: Request<Streaming<pb::AppendsRequest>>,
    ) -> Result<Response<Answers>, Status> {
        self.serve_appends(request, false).await
    }

    async fn heartbeats(
        &self,
        request: Request<Streaming<pb::AppendsRequest>>,
    ) -> Result<Response<Answers>, Status> {
        self.serve_appends(request, true).await
    }

    async fn votes(
        &self,
        request: Request<Streaming<pb::VotesRequest>>,
    ) -> Result<Response<Votes>, Status> {
        let (_, extensions, mut requests) = request.into_parts();
        let first = first_message(&mut requests).await?;
        let from = self.accept(&extensions, first.identity.as_ref())?;
        let (groups, faults) = (self.groups.clone(), self.faults.clone());
        let is_reachable = move || faults.check(from).is_ok();
        let faults = self.faults.clone();
        let delay = move |answer| faults.wait_to_confirm().map(|()| answer);
        let answers = votes::respond(from, first, requests, groups, is_reachable).then(delay);
        Ok(Response::new(answers.take_until(self.stop.clone().cancelled_owned()).boxed()))
    }

    async fn vote(
        &self,
        request: Request<pb::VoteRequest>,
    ) -> Result<Response<pb::VoteResponse>, Status> {
        self.vote_or_pre_vote(request, false).await
    }

    async fn pre_vote(
        &self,
        request: Request<pb::VoteRequest>,
    ) -> Result<Response<pb::VoteResponse>, Status> {
        self.vote_or_pre_vote(request, true).await
    }

    async fn transfer_leader(
        &self,
        request: Request<pb::TransferLeaderRequest>,
    ) -> Result<Response<pb::TransferLeaderResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        self.accept(&extensions, request.identity.as_ref())?;
        let replica = self.replica(request.group)?;
        if !replica.may_lead() || replica.lacks_data() {
            return Err(Status::unavailable(
                "this replica cannot lead while its data or its log is being restored",
            ));
        }
        let transfer = TransferLeaderRequest::new(
            vote_from_wire(required(request.from_leader, "vote")?),
            request.to_node,
            request.last.map(log_id_from_wire),
        );
        let answer = replica.raft().handle_transfer_leader(transfer).await;
        let answer = answer.map_err(stopped)?;
        let refusal = match answer {
            Ok(()) => None,
            Err(TransferLeaderError::VoteChanged { actual, .. }) => {
                Some(pb::transfer_leader_response::Refusal::VoteChanged(vote_to_wire(&actual)))
            }
            Err(TransferLeaderError::LogNotFlushed { actual, .. }) => {
                let last = actual.as_ref().map(log_id_to_wire);
                Some(pb::transfer_leader_response::Refusal::NotFlushed(pb::NotFlushed { last }))
            }
        };
        Ok(Response::new(pb::TransferLeaderResponse { refusal }))
    }

    async fn begin_snapshot(
        &self,
        request: Request<pb::BeginSnapshotRequest>,
    ) -> Result<Response<pb::BeginSnapshotResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        self.accept(&extensions, request.identity.as_ref())?;
        let replica = self.replica(request.group)?;
        let meta = required(request.meta, "meta")?;
        let next_chunk = self.receiver.begin(&replica, &meta).await?;
        Ok(Response::new(pb::BeginSnapshotResponse { next_chunk }))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotChunk>>,
    ) -> Result<Response<pb::InstallSnapshotResponse>, Status> {
        let (_, extensions, mut chunks) = request.into_parts();
        let motion = Motion::of(&extensions);
        let first = first_message(&mut chunks).await?;
        let from = self.accept(&extensions, first.identity.as_ref())?;
        let replica = self.replica(first.group)?;
        let is_partitioned = || self.faults.is_partitioned(from);
        let received = self.receiver.receive(&replica, first, chunks, &motion, is_partitioned);
        let (vote, snapshot) = received.await?;
        let installed = replica.install(vote, snapshot).await;
        let installed = installed.map_err(stopped)?;
        self.faults.check(from)?;
        Ok(Response::new(pb::InstallSnapshotResponse { vote: Some(vote_to_wire(&installed.vote)) }))
    }

    async fn fetch_snapshot(
        &self,
        request: Request<pb::FetchSnapshotRequest>,
    ) -> Result<Response<Chunks>, Status> {
        let (_, extensions, request) = request.into_parts();
        let from = self.accept(&extensions, request.identity.as_ref())?;
        let replica = self.replica(request.group)?;
        let chunks = self
            .transport
            .clone()
            .serve_snapshot(from, &replica, request, Motion::of(&extensions))
            .await?;
        Ok(Response::new(chunks.boxed()))
    }

    async fn ask_leader(
        &self,
        request: Request<pb::GroupRequest>,
    ) -> Result<Response<pb::AskLeaderResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let from = self.accept(&extensions, request.identity.as_ref())?;
        let group = open_group(&self.groups, request.group)?;
        Ok(Response::new(ask_leader::respond(&group, from).await))
    }

    async fn describe_replica(
        &self,
        request: Request<pb::GroupRequest>,
    ) -> Result<Response<pb::DescribeReplicaResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        self.accept(&extensions, request.identity.as_ref())?;
        let replica = self.replica(request.group)?;
        let applied = replica.data.applied().filter(|_| !replica.lacks_data());
        let progress = replica.incoming.progress();
        Ok(Response::new(pb::DescribeReplicaResponse {
            applied: applied.map(|at| at.index),
            copied_bytes: progress.bytes,
            total_bytes: progress.total_bytes,
            is_checked: replica.checks.is_checked(),
        }))
    }

    async fn compare_replica(
        &self,
        request: Request<pb::CompareReplicaRequest>,
    ) -> Result<Response<pb::CompareReplicaResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        self.accept(&extensions, request.identity.as_ref())?;
        Ok(Response::new(checks::respond(&open_group(&self.groups, request.group)?, &request)))
    }

    async fn read_leaf(
        &self,
        request: Request<pb::ReadLeafRequest>,
    ) -> Result<Response<pb::ReadLeafResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        self.accept(&extensions, request.identity.as_ref())?;
        healing::read_leaf(self.replica(request.group)?.data, request).await.map(Response::new)
    }

    async fn read_log(
        &self,
        request: Request<pb::ReadLogRequest>,
    ) -> Result<Response<pb::ReadLogResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        self.accept(&extensions, request.identity.as_ref())?;
        if !self.log.groups().contains(&request.group) {
            return Ok(Response::new(pb::ReadLogResponse {
                is_dropped: true,
                ..Default::default()
            }));
        }
        let (log, group) = (self.log.group(request.group), self.groups.with_number(request.group));
        let response = holes::respond(log, group, request.hole).await;
        response.map(Response::new).map_err(|error| Status::unavailable(error.to_string()))
    }
}

fn append_request(request: pb::AppendRequest) -> Result<AppendEntriesRequest<TypeConfig>, Status> {
    let entries: Result<Vec<_>, _> = request.entries.into_iter().map(entry_from_wire).collect();
    Ok(AppendEntriesRequest {
        vote: vote_from_wire(required(request.vote, "vote")?),
        prev_log_id: request.prev.map(log_id_from_wire),
        entries: entries.map_err(|error| Status::invalid_argument(error.to_string()))?,
        leader_commit: request.commit.map(log_id_from_wire),
    })
}

fn result_to_wire(
    result: AppendResult<TypeConfig>,
    replica: &Replica,
) -> pb::append_response::Result {
    match result {
        Ok(upto) => pb::append_response::Result::Matched(pb::Matched {
            upto: upto.as_ref().map(log_id_to_wire),
            promise_ms: millis(replica.promise),
            awaits_commits: replica.commits.are_expected(),
        }),
        Err(AppendError::Conflict { log_id: at, .. }) => {
            pb::append_response::Result::Conflict(log_id_to_wire(&at))
        }
        Err(AppendError::HigherVote(vote)) => {
            pb::append_response::Result::HigherVote(vote_to_wire(&vote))
        }
    }
}

fn required<T>(field: Option<T>, name: &str) -> Result<T, Status> {
    field.ok_or_else(|| Status::invalid_argument(format!("missing field `{name}`")))
}

fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("the replica has stopped: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::log_id;

    #[test]
    fn a_log_that_a_later_leader_of_the_same_term_has_truncated_is_not_lost() {
        let entry = Some(log_id(5, 1, 50));
        let is_lost = |term, node| {
            let vote = Some(pb::Vote { term, node, committed: true });
            let found =
                pb::GroupVote { group: 0, vote, last: Some(log_id_to_wire(&log_id(5, 1, 9))) };
            lost_entry(LeaderLog { created: entry, durable: entry }, &found).is_some()
        };
        assert!(is_lost(4, 3) && is_lost(5, 1));
        assert!(!is_lost(5, 2) && !is_lost(6, 1));
    }
}
