//! The client side: openraft's network interface on gRPC.
//!
//! Entries and heartbeats of all groups share one stream each per peer ([`super::appends`]). Votes,
//! pre-votes and leadership transfers are unary calls on the control connection.
//!
//! Errors that may be temporary are `Unreachable`, which makes openraft back off. Only a stream
//! that worked and then broke is a `NetworkError`, which openraft retries immediately.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, Stream, StreamExt, stream};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::{RPCOption, RPCTypes};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;
use tombolo_core::ShardId;
use tombolo_net::{ChannelConfig, ChannelError, ChannelSecurity, Motion};
use tombolo_proto::internal::v1 as pb;
use tombolo_proto::internal::v1::raft_service_client::RaftServiceClient;
use tombolo_raftlog::Group;
use tombolo_tasks::{RateLimiter, Tasks};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::config::ConsensusConfig;
use crate::disk_full::Disks;
use crate::lazy::Commits;
use crate::lease::Lease;
use crate::network::appends::{
    AppendProtocol, AppendStream, Session, append_result, append_to_wire,
};
use crate::network::faults::Faults;
use crate::network::heartbeats::Unanswered;
use crate::network::identity::{Identities, was_removed};
use crate::network::snapshot::{CHUNK_TIMEOUT, TRANSFERS_MAX};
use crate::network::votes::{VoteProtocol, VoteStream};
use crate::raft_core::Cores;
use crate::reads::{ReadBarrier, Steps};
use crate::snapshot::SnapshotData;
use crate::state_machine::ShardSnapshot;
use crate::types::{
    LogId, Member, TypeConfig, Vote, log_id_from_wire, log_id_to_wire, vote_from_wire, vote_to_wire,
};

/// Maximum message size on a Raft connection: fits the chunk of a snapshot with the largest record.
pub(crate) const MESSAGE_BYTES_MAX: usize = tombolo_core::limits::RECORD_BYTES_MAX;

pub(super) type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

/// Timeouts of the client side.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// To connect.
    pub(crate) connect: Duration,
    /// For the next response on an append stream with requests in flight.
    pub(crate) append: Duration,
    /// For a late answer to a heartbeat.
    pub(crate) heartbeat: Duration,
}

/// Where a peer is, and how to recognize it.
pub(crate) struct PeerTarget {
    pub(crate) node: u64,
    pub(crate) address: String,
    pub(crate) security: ChannelSecurity,
}

/// The connections to one peer.
pub(crate) struct Peer {
    address: String,
    pub(crate) entries: AppendStream,
    pub(crate) heartbeats: AppendStream,
    votes: VoteStream,
    pub(crate) control: RaftServiceClient<Channel>,
    pub(crate) snapshot: RaftServiceClient<Channel>,
    /// That of the connection for snapshots.
    pub(crate) snapshot_motion: Motion,
}

/// The connections of a node to its peers, shared by all groups.
pub(crate) struct Transport {
    pub(crate) identities: Arc<Identities>,
    pub(crate) faults: Arc<Faults>,
    pub(crate) timeouts: Timeouts,
    /// Limits the number of snapshots that are sent at the same time.
    pub(crate) snapshots: Arc<tokio::sync::Semaphore>,
    pub(super) snapshot_limiter: RateLimiter,
    pub(super) snapshot_bytes_per_second: u64,
    pub(crate) appends_sent: AppendsSent,
    pub(crate) tasks: Tasks,
    pub(crate) disks: RwLock<Disks>,
    pub(crate) read_steps: Steps,
    peers: RwLock<BTreeMap<u64, Arc<Peer>>>,
}

/// The numbers of appends sent since the start.
#[derive(Default)]
pub(crate) struct AppendsSent {
    pub(crate) with_entries: AtomicU64,
    pub(crate) empty: AtomicU64,
}

impl Transport {
    pub(crate) fn new(config: &ConsensusConfig, identities: Arc<Identities>, tasks: Tasks) -> Self {
        let timeouts = Timeouts {
            connect: config.raft.election_timeout_min,
            append: (config.raft.election_timeout_max * 2).max(Duration::from_secs(2)),
            heartbeat: config.raft.election_timeout_max,
        };
        Self {
            identities,
            faults: Arc::default(),
            timeouts,
            snapshots: Arc::new(tokio::sync::Semaphore::new(TRANSFERS_MAX)),
            snapshot_limiter: RateLimiter::default(),
            snapshot_bytes_per_second: config.snapshot_bytes_per_second,
            appends_sent: AppendsSent::default(),
            tasks,
            disks: RwLock::default(),
            read_steps: Steps::default(),
            peers: RwLock::default(),
        }
    }

    /// Replaces the other nodes of the region, except those in `kept`. Connections to nodes that stay
    /// at their address are kept, and new ones are opened on first use. Must run inside a Tokio
    /// runtime.
    pub(crate) fn set_peers(
        &self,
        targets: impl IntoIterator<Item = PeerTarget>,
        kept: &BTreeSet<u64>,
    ) -> Result<(), ChannelError> {
        let present = self.peers.read().clone();
        let mut peers = present.clone();
        peers.retain(|node, _| kept.contains(node));
        for target in targets {
            let kept = present.get(&target.node).filter(|peer| peer.address == target.address);
            let peer =
                kept.map_or_else(|| self.prepare(&target).map(Arc::new), |it| Ok(it.clone()));
            peers.insert(target.node, peer?);
        }
        *self.peers.write() = peers;
        Ok(())
    }

    fn prepare(&self, target: &PeerTarget) -> Result<Peer, ChannelError> {
        let PeerTarget { node, address, security } = target;
        let (node, identities) = (*node, &self.identities);
        let config =
            ChannelConfig { connect_timeout: self.timeouts.connect, ..ChannelConfig::default() };
        let client_of = |channel| {
            RaftServiceClient::new(channel)
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX)
        };
        let client = || config.open(address, security).map(client_of);
        // The receiver of a snapshot sends nothing while buffers on the way are emptied.
        let silence_max = Some(CHUNK_TIMEOUT);
        let (snapshot, snapshot_motion) =
            ChannelConfig { silence_max, ..config.for_slow_transfers() }
                .open_counted(address, security, None)?;
        let start = |client, are_heartbeats| {
            let identities = identities.clone();
            let protocol = AppendProtocol { node, identities, client, are_heartbeats };
            AppendStream::start_in(&self.tasks, "Raft appends", protocol, self.timeouts.append)
        };
        let control = client()?;
        let votes = VoteProtocol { node, identities: identities.clone(), client: control.clone() };
        Ok(Peer {
            address: address.clone(),
            entries: start(client()?, false),
            heartbeats: start(control.clone(), true),
            votes: VoteStream::start_in(&self.tasks, "Raft votes", votes, self.timeouts.append),
            control,
            snapshot: client_of(snapshot),
            snapshot_motion,
        })
    }

    /// Returns all other nodes of the region.
    pub(crate) fn nodes(&self) -> Vec<u64> {
        self.peers.read().keys().copied().collect()
    }

    /// Returns the connections to a peer, unless it is partitioned.
    pub(crate) fn peer(&self, node: u64) -> RpcResult<Arc<Peer>> {
        if self.faults.is_partitioned(node) {
            return Err(unreachable(format!("partitioned from node {node}")));
        }
        let peer = self.peers.read().get(&node).filter(|_| !self.identities.is_lost(node)).cloned();
        peer.ok_or_else(|| unreachable(format!("node {node} is not in this region")))
    }

    pub(crate) fn timeout(
        &self,
        target: u64,
        action: RPCTypes,
        timeout: Duration,
    ) -> RPCError<TypeConfig> {
        let id = self.identities.local().node_id;
        RPCError::Timeout(Timeout { action, id, target, timeout })
    }

    /// Makes the first contact with `node`, if there was none.
    async fn ensure_contact(&self, node: u64, peer: &Peer) -> RpcResult<()> {
        if !self.identities.is_known(node) {
            self.hello(node, peer, Vec::new()).await.map_err(|status| rpc_error(&status))?;
        }
        Ok(())
    }

    /// Returns the identity to send to `node`, after a first contact if there was none.
    pub(crate) async fn identity(&self, node: u64, peer: &Peer) -> RpcResult<pb::Identity> {
        self.ensure_contact(node, peer).await?;
        Ok(self.identities.identity_for(node))
    }

    /// Returns the newest vote that a peer's replica of a group has seen, after this call began.
    pub(crate) async fn newest_vote(&self, node: u64, group: u64) -> RpcResult<Vote> {
        let answer = self.ask_vote(node, pb::VoteQuestion { group, ..Default::default() }).await?;
        required(answer.vote, "vote").map(vote_from_wire)
    }

    /// Asks a leader for a read index, and tells it this replica's newest vote. `None` if it answers without one.
    pub(crate) async fn read_index(
        &self,
        node: u64,
        shard: ShardId,
        own: Vote,
    ) -> RpcResult<Option<ReadBarrier>> {
        let reader = Some(vote_to_wire(&own));
        let question = pb::VoteQuestion { group: shard.0.into(), reader, ..Default::default() };
        let answer = self.ask_vote(node, question).await?;
        if let Some((vote, index)) = answer.vote.zip(answer.read_index) {
            return Ok(Some(ReadBarrier { index, term: vote.term }));
        }
        if answer.refuses_read || answer.vote.is_none() {
            return Ok(None);
        }
        // A leader of release 0.6 answers only this call.
        let committed = self.ask_leader(node, shard).await.ok().and_then(|reply| reply.committed);
        Ok(committed.map(|at| ReadBarrier { index: at.index, term: at.term }))
    }

    /// Succeeds if a node has opened a group, or does so within a moment.
    pub(crate) async fn await_group(&self, node: u64, group: u64) -> RpcResult<()> {
        let question = pb::VoteQuestion { group, awaits_group: true, ..Default::default() };
        required(self.ask_vote(node, question).await?.vote, "vote").map(drop)
    }

    async fn ask_vote(&self, node: u64, question: pb::VoteQuestion) -> RpcResult<pb::VoteAnswer> {
        let peer = self.peer(node)?;
        self.ensure_contact(node, &peer).await?;
        let answer = peer.votes.send(question).await;
        // In a real partition, the response would be lost, too.
        self.peer(node)?;
        answer.map_err(|status| rpc_error(&status))
    }

    /// Makes contact with a peer. The response has its directory id, the groups that it has state
    /// of, and its list of the region's nodes.
    async fn hello(
        &self,
        node: u64,
        peer: &Peer,
        votes: Vec<pb::GroupVote>,
    ) -> Result<pb::HelloResponse, Status> {
        let identity = Some(self.identities.identity_for(node));
        let request = pb::HelloRequest { identity, votes };
        let answer = peer.control.clone().hello(request).await;
        let answer = answer.inspect_err(|status| self.watch_for_removal(status))?.into_inner();
        self.identities.verify_directory(node, &answer.directory)?;
        Ok(answer)
    }

    /// Retires this node if a peer has rejected it because it was removed from the region. It
    /// would otherwise try to win elections forever.
    fn watch_for_removal(&self, status: &Status) {
        if was_removed(status) {
            self.identities.fence.retire(status.message());
        }
    }

    /// Returns entries that this node has lost: it reported them to the peer as a leader, but
    /// `votes`, which it has found on its disk, are older.
    pub(crate) async fn compare_votes(
        &self,
        node: u64,
        votes: Vec<pb::GroupVote>,
    ) -> Result<Vec<pb::GroupEntry>, Status> {
        let peer = self.peer(node).map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(self.hello(node, &peer, votes).await?.lost)
    }

    /// See [`crate::ask_leader`].
    pub(crate) async fn ask_leader(
        &self,
        node: u64,
        shard: ShardId,
    ) -> Result<pb::AskLeaderResponse, Status> {
        self.ask(node, shard, |mut peer, request| async move { peer.ask_leader(request).await })
            .await
    }

    /// Asks a peer how much of a shard's data it has.
    pub(crate) async fn describe_replica(
        &self,
        node: u64,
        shard: ShardId,
    ) -> Result<pb::DescribeReplicaResponse, Status> {
        self.ask(node, shard, |mut peer, it| async move { peer.describe_replica(it).await }).await
    }

    /// See [`crate::checks`].
    pub(crate) async fn compare_replica(
        &self,
        node: u64,
        shard: ShardId,
        request: pb::CompareReplicaRequest,
    ) -> Result<pb::CompareReplicaResponse, Status> {
        self.ask(node, shard, |mut peer, pb::GroupRequest { identity, group }| async move {
            peer.compare_replica(pb::CompareReplicaRequest { identity, group, ..request }).await
        })
        .await
    }

    /// See [`crate::healing`].
    pub(crate) async fn read_leaf(
        &self,
        node: u64,
        shard: ShardId,
        (namespace, leaf): (tombolo_core::NamespaceId, u16),
    ) -> Result<pb::ReadLeafResponse, Status> {
        let (namespace, leaf) = (namespace.0, leaf.into());
        self.ask(node, shard, |mut peer, pb::GroupRequest { identity, group }| async move {
            peer.read_leaf(pb::ReadLeafRequest { identity, group, namespace, leaf }).await
        })
        .await
    }

    /// See [`crate::holes`] and [`crate::doubt`].
    pub(crate) async fn read_log(
        &self,
        node: u64,
        shard: ShardId,
        hole: Option<pb::Hole>,
    ) -> Result<pb::ReadLogResponse, Status> {
        self.ask(node, shard, |mut peer, pb::GroupRequest { identity, group }| async move {
            peer.read_log(pb::ReadLogRequest { identity, group, hole }).await
        })
        .await
    }

    async fn ask<T, F: Future<Output = Result<tonic::Response<T>, Status>>>(
        &self,
        node: u64,
        shard: ShardId,
        call: impl FnOnce(RaftServiceClient<Channel>, pb::GroupRequest) -> F,
    ) -> Result<T, Status> {
        let unreachable = |error: RPCError<TypeConfig>| Status::unavailable(error.to_string());
        let answer = tokio::time::timeout(self.timeouts.append, async {
            let peer = self.peer(node).map_err(unreachable)?;
            let identity = Some(self.identity(node, &peer).await.map_err(unreachable)?);
            let request = pb::GroupRequest { identity, group: u64::from(shard.0) };
            call(peer.control.clone(), request).await
        });
        Ok(answer.await.map_err(|_| Status::deadline_exceeded("timeout"))??.into_inner())
    }

    /// Queries a peer's groups and its list of the region's nodes, within `limit`.
    pub(crate) async fn query_groups(
        &self,
        node: u64,
        limit: Duration,
    ) -> Result<pb::HelloResponse, Status> {
        let peer = self.peer(node).map_err(|error| Status::unavailable(error.to_string()))?;
        tokio::time::timeout(limit, self.hello(node, &peer, Vec::new()))
            .await
            .map_err(|_| Status::deadline_exceeded("timeout"))?
    }
}

/// Creates the connections of one group.
#[derive(Clone)]
pub(crate) struct GroupNetwork {
    /// Set when the replica has started.
    pub(crate) cores: Arc<OnceLock<Weak<Cores>>>,
    pub(crate) log: Group,
    /// Only if lease reads are enabled.
    pub(crate) lease: Option<Arc<Lease>>,
    /// The newest commit index that this node has sent to followers.
    pub(crate) announced: Arc<AtomicU64>,
    pub(crate) commits: Arc<Commits>,
    pub(crate) transport: Arc<Transport>,
}

impl RaftNetworkFactory<TypeConfig> for GroupNetwork {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, _: &Member) -> Connection {
        Connection {
            cores: self.cores.clone(),
            log: self.log.clone(),
            lease: self.lease.clone(),
            announced: self.announced.clone(),
            commits: self.commits.clone(),
            is_awaited: AtomicBool::new(false),
            target,
            heartbeats: false,
            unanswered: Unanswered::new(self.transport.timeouts.heartbeat).into(),
            acknowledged: Mutex::default(),
            transport: self.transport.clone(),
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Member) -> Connection {
        Connection { heartbeats: true, ..self.new_client(target, node).await }
    }
}

/// A connection of one group to one peer.
pub(crate) struct Connection {
    cores: Arc<OnceLock<Weak<Cores>>>,
    pub(crate) log: Group,
    lease: Option<Arc<Lease>>,
    announced: Arc<AtomicU64>,
    pub(super) commits: Arc<Commits>,
    /// Whether the peer's last answer said that its readers wait for commits.
    pub(super) is_awaited: AtomicBool,
    pub(crate) target: u64,
    heartbeats: bool,
    /// Each with the vote of its heartbeat.
    unanswered: tokio::sync::Mutex<Unanswered<(Vote, Result<pb::AppendResponse, Status>)>>,
    /// The last entry that the peer has acknowledged on an append stream.
    acknowledged: Mutex<Option<LogId>>,
    pub(crate) transport: Arc<Transport>,
}

impl Connection {
    /// Makes a unary call on the control connection, within the caller's timeout.
    async fn call<T>(
        &self,
        action: RPCTypes,
        option: &RPCOption,
        call: impl AsyncFnOnce(RaftServiceClient<Channel>, pb::Identity) -> Result<T, Status>,
    ) -> RpcResult<T> {
        let limit = option.soft_ttl();
        let answer = tokio::time::timeout(limit, async {
            let peer = self.transport.peer(self.target)?;
            let identity = self.transport.identity(self.target, &peer).await?;
            let answer = call(peer.control.clone(), identity).await;
            answer.map_err(|status| {
                self.transport.watch_for_removal(&status);
                rpc_error(&status)
            })
        });
        let answer = answer.await.map_err(|_| self.timeout(action, limit))??;
        // In a real partition, the response would be lost, too.
        self.transport.peer(self.target)?;
        Ok(answer)
    }

    pub(crate) fn timeout(&self, action: RPCTypes, timeout: Duration) -> RPCError<TypeConfig> {
        self.transport.timeout(self.target, action, timeout)
    }

    async fn heartbeat(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
        option: &RPCOption,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        let limit = option.soft_ttl();
        let (vote, sent_at) = (request.vote, Instant::now());
        let timeout = || self.timeout(RPCTypes::AppendEntries, limit);
        let peer = self.transport.peer(self.target)?;
        let contact = self.transport.ensure_contact(self.target, &peer);
        tokio::time::timeout(limit, contact).await.map_err(|_| timeout())??;
        let answer = peer.heartbeats.send(self.append_request(request)).map(move |it| (vote, it));
        let answer = self.unanswered.lock().await.wait(sent_at, answer.boxed(), limit).await;
        let (sent_at, (vote, answer)) = answer.ok_or_else(timeout)?;
        // In a real partition, the response would be lost, too.
        self.transport.peer(self.target)?;
        self.accepted(&vote, sent_at, answer.map_err(|status| rpc_error(&status))?).await
    }

    /// Encodes an append. Followers serve reads of what it commits, so reads of this leader must
    /// include that from now on.
    fn append_request(&self, request: AppendEntriesRequest<TypeConfig>) -> pb::AppendRequest {
        let committed = request.leader_commit.map_or(0, |committed| committed.index);
        self.announced.fetch_max(committed, Ordering::AcqRel);
        pb::AppendRequest { is_withheld: self.is_withheld(), ..append_to_wire(request, &self.log) }
    }

    /// See [`crate::disk_full`].
    fn is_withheld(&self) -> bool {
        let disks = self.transport.disks.read();
        let cores =
            self.cores.get().filter(|_| disks.full.contains(&self.target)).and_then(Weak::upgrade);
        let metrics = cores.map(|it| it.current().metrics().borrow_watched().clone());
        metrics.is_some_and(|it| disks.withholds(&it, &self.log, self.target))
    }

    fn check_room(&self) -> RpcResult<()> {
        match self.is_withheld() {
            true => Err(unreachable(format!("the disk of node {} is nearly full", self.target))),
            false => Ok(()),
        }
    }

    /// Decodes the answer to a message that was sent at `sent_at`, and extends the lease by what the
    /// peer promises in it.
    async fn accepted(
        &self,
        vote: &Vote,
        sent_at: Instant,
        answer: pb::AppendResponse,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        if let Some(pb::append_response::Result::Matched(matched)) = &answer.result {
            self.is_awaited.store(matched.awaits_commits, Ordering::Relaxed);
            if let Some(lease) = &self.lease {
                let promise = Duration::from_millis(matched.promise_ms);
                lease.record(vote.leader_id.term, self.target, sent_at, promise);
            }
        }
        if answer.is_in_doubt {
            Box::pin(self.forget_acknowledgements()).await?;
        }
        append_result(answer)
    }

    /// Makes the first contact with the peer, if there was none.
    pub(super) async fn ensure_contact(&self) -> RpcResult<()> {
        if self.transport.identities.is_known(self.target) {
            return Ok(());
        }
        let limit = self.transport.timeouts.append;
        let contact = async {
            let peer = self.transport.peer(self.target)?;
            self.transport.ensure_contact(self.target, &peer).await
        };
        let timeout = |_| self.timeout(RPCTypes::AppendEntries, limit);
        tokio::time::timeout(limit, contact).await.map_err(timeout)?
    }

    /// Sends entries, and waits until the follower has synced them.
    pub(super) async fn append(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        self.check_room()?;
        let peer = self.transport.peer(self.target)?;
        let (vote, sent_at) = (request.vote, Instant::now());
        let sent = &self.transport.appends_sent;
        let count = if request.entries.is_empty() { &sent.empty } else { &sent.with_entries };
        count.fetch_add(1, Ordering::Relaxed);
        let answer = peer.entries.send(self.append_request(request)).await;
        // In a real partition, the response would be lost, too.
        self.transport.peer(self.target)?;
        self.accepted(&vote, sent_at, answer.map_err(|status| rpc_error(&status))?).await
    }

    /// Lets the next conflict lower what openraft has recorded of a follower in doubt ([`crate::doubt`]).
    async fn forget_acknowledgements(&self) -> RpcResult<()> {
        *self.acknowledged.lock() = None;
        let stopped = || unreachable("this node does not lead".to_owned());
        let cores = self.cores.get().and_then(Weak::upgrade).ok_or_else(stopped)?;
        // The core may be waiting for this task to end.
        let (limit, trigger) = (self.transport.timeouts.heartbeat, cores.current().trigger());
        match tokio::time::timeout(limit, trigger.allow_next_revert(&self.target, true)).await {
            Ok(Ok(Ok(()))) => Ok(()),
            _ => Err(stopped()),
        }
    }

    /// Makes a follower detect that it has lost entries. It cannot detect this from appends,
    /// because openraft uses conflicting appends to find the end of a follower's log, and it sends
    /// no heartbeats while appends are acknowledged.
    async fn check_for_lost_entries(
        &self,
        vote: Option<Vote>,
        answer: &RpcResult<AppendResult<TypeConfig>>,
        option: &RPCOption,
    ) {
        let lost = {
            let mut acknowledged = self.acknowledged.lock();
            match answer {
                Ok(Ok(upto)) => {
                    *acknowledged = (*acknowledged).max(*upto);
                    None
                }
                Ok(Err(AppendError::Conflict { log_id: at, .. })) => {
                    acknowledged.filter(|acknowledged| at.index <= acknowledged.index)
                }
                Ok(Err(AppendError::HigherVote(_))) | Err(_) => None,
            }
        };
        if let (Some(_), Some(vote)) = (lost, vote) {
            let entries = Vec::new();
            let heartbeat =
                AppendEntriesRequest { vote, prev_log_id: lost, leader_commit: None, entries };
            let answer = self.heartbeat(heartbeat, option).await;
            tracing::warn!(
                group = self.log.id(),
                node = self.target,
                ?lost,
                ?answer,
                "a follower has lost entries"
            );
        }
    }

    async fn request_vote(
        &self,
        request: VoteRequest<TypeConfig>,
        option: &RPCOption,
        pre_vote: bool,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let group = self.log.id();
        let answer = self
            .call(RPCTypes::Vote, option, async move |mut client, identity| {
                let request = pb::VoteRequest {
                    identity: Some(identity),
                    group,
                    vote: Some(vote_to_wire(&request.vote)),
                    last: request.last_log_id.as_ref().map(log_id_to_wire),
                    leadership_transfer: request.leadership_transfer_from.is_some(),
                };
                let answer = if pre_vote {
                    client.pre_vote(request).await
                } else {
                    client.vote(request).await
                };
                answer.map(tonic::Response::into_inner)
            })
            .await?;
        let vote = required(answer.vote, "vote")?;
        let last = answer.last.map(log_id_from_wire);
        Ok(VoteResponse::new(vote_from_wire(vote), last, answer.granted))
    }
}

impl RaftNetworkV2<TypeConfig> for Connection {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        self.heartbeat(request, &option).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let connection: &'s Self = self;
        if connection.heartbeats {
            let answers = stream::unfold(Some(input), move |input| {
                let option = option.clone();
                async move {
                    let mut input = input?;
                    let request = input.next().await?;
                    let answer = connection.heartbeat(request, &option).await;
                    let is_success = matches!(answer, Ok(Ok(_)));
                    Some((answer, is_success.then_some(input)))
                }
            });
            return Box::pin(async move { Ok(answers.boxed()) });
        }
        let session = Session::new(connection, input);
        let answers = stream::unfold(Some(session), move |session| {
            let option = option.clone();
            async move {
                let mut session = session?;
                let answer = session.next().await?;
                connection.check_for_lost_entries(session.vote(), &answer, &option).await;
                let is_success = matches!(answer, Ok(Ok(_)));
                Some((answer, is_success.then_some(session)))
            }
        });
        Box::pin(async move { Ok(answers.boxed()) })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        self.request_vote(request, &option, false).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        self.request_vote(request, &option, true).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: ShardSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        self.check_room()?;
        let SnapshotData::Outgoing(outgoing) = snapshot.snapshot else {
            return Err(network("the snapshot cannot be sent").into());
        };
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = self.send_snapshot(vote, outgoing) => sent.map_err(StreamingError::from),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        if let Some(lease) = &self.lease {
            lease.end(request.from_leader().leader_id.term);
        }
        let message = pb::TransferLeaderRequest {
            identity: None,
            group: self.log.id(),
            from_leader: Some(vote_to_wire(request.from_leader())),
            to_node: *request.to_node_id(),
            last: request.last_log_id().map(log_id_to_wire),
        };
        let answer = self
            .call(RPCTypes::TransferLeader, &option, async move |mut client, identity| {
                let message = pb::TransferLeaderRequest { identity: Some(identity), ..message };
                client.transfer_leader(message).await.map(tonic::Response::into_inner)
            })
            .await?;
        Ok(match answer.refusal {
            None => Ok(()),
            Some(pb::transfer_leader_response::Refusal::VoteChanged(actual)) => {
                Err(TransferLeaderError::VoteChanged {
                    expected: *request.from_leader(),
                    actual: vote_from_wire(actual),
                })
            }
            Some(pb::transfer_leader_response::Refusal::NotFlushed(actual)) => {
                Err(TransferLeaderError::LogNotFlushed {
                    expected: request.last_log_id().copied(),
                    actual: actual.last.map(log_id_from_wire),
                })
            }
        })
    }
}

pub(crate) fn required<T>(field: Option<T>, name: &str) -> RpcResult<T> {
    field.ok_or_else(|| network(&format!("missing field `{name}` in the response")))
}

pub(crate) fn unreachable(problem: String) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::from_string(problem))
}

pub(crate) fn network(problem: &str) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::from_string(problem))
}

/// Translates a failed call for openraft, which then backs off or retries immediately.
pub(crate) fn rpc_error(status: &Status) -> RPCError<TypeConfig> {
    match status.code() {
        // The peer is alive, and has reset the stream.
        Code::Cancelled | Code::Aborted => network(&status.to_string()),
        _ => unreachable(format!("{}: {}", status.code(), status.message())),
    }
}
