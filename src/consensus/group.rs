//! One Raft group on this node, and the supervision of its core.
//!
//! If a Raft core panics or gets a storage error, only its task ends: the replica no longer
//! responds, but the node looks healthy. The supervisor detects this immediately, because the
//! core's metrics channel closes. It fails all pending calls and reports the failure. The node then
//! exits, because only a restart can rebuild a replica from its disk.
//!
//! Not here: the list of groups ([`crate::node`]), batching ([`crate::propose`]), reads
//! ([`crate::reads`]).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{Fatal, InitializeError, RaftError};
use openraft::raft::{AppendEntriesRequest, SnapshotResponse};
use openraft::{Instant as _, RaftMetrics, ServerState};
use parking_lot::Mutex;
use tokio::sync::watch;
use tombolo_core::{NodeId, ShardId};
use tombolo_proto::internal::v1 as pb;
use tombolo_raftlog::RaftLog;
use tombolo_sabotage::Bug;
use tombolo_storage::{ReceivedSnapshot, ShardStore, Store};
use tombolo_tasks::Tasks;

use crate::bootstrap;
use crate::checks::Checks;
use crate::children;
use crate::config::{ConsensusConfig, millis};
use crate::doubt;
use crate::dropped::has_log;
use crate::healing::Healing;
use crate::lazy::Commits;
use crate::lease::Lease;
use crate::log_store::{LogStore, continue_from_data, has_state, until_synced};
use crate::metrics::GroupMetrics;
use crate::network::client::{GroupNetwork, Transport};
use crate::network::snapshot::Incoming;
use crate::propose::{AppliedCommand, Batcher, Proposals, ProposeError, Proposer, Submission};
use crate::quarantine::Quarantine;
use crate::raft_core::{Cores, Parts, RaftCore};
use crate::reads::{ReadBarrier, ReadError, Reads, has_majority};
use crate::rebuild::Rebuild;
use crate::regression::{LeaderLogs, ReportedLogs};
use crate::snapshot::SnapshotCache;
use crate::state_machine::{ShardSnapshot, StateMachine};
use crate::steward::Change;
use crate::types::{self, Command, LogId, TypeConfig, Vote, WriteResponder, run_blocking};

/// A follower that lags by more entries does not become leader, and its node is not ready: the
/// group or its clients would have to wait until it has caught up.
const LAG_MAX: u64 = 1000;
/// A node responds if it has done so within this time.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(2);

/// The leadership of a group as seen by this node. Only a hint: a successful proposal or read
/// barrier is the proof.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    pub leader: Option<NodeId>,
    pub term: u64,
    /// Whether this node is the leader.
    pub is_leader: bool,
}

/// The Raft core of a group on this node, and the state around it.
#[derive(Clone)]
pub(crate) struct Replica {
    cores: Arc<Cores>,
    /// What it promises to its leader; see [`crate::lease`].
    pub(crate) promise: Duration,
    pub(crate) quarantine: Arc<Quarantine>,
    pub(crate) contact: Arc<LeaderContact>,
    pub(crate) commits: Arc<Commits>,
    pub(crate) rebuild: Arc<Rebuild>,
    pub(crate) healing: Arc<Healing>,
    pub(crate) checks: Arc<Checks>,
    pub(crate) snapshots: Arc<SnapshotCache>,
    pub(crate) incoming: Arc<Incoming>,
    pub(crate) data: ShardStore,
    /// The tasks of the node.
    pub(crate) tasks: Tasks,
    /// The tasks that serve this replica. Aborted when it stops.
    pub(crate) helpers: Tasks,
    /// Locked while a snapshot or restored data is installed; see [`Replica::install`].
    installing: Arc<tokio::sync::Mutex<()>>,
    log: tombolo_raftlog::Group,
}

/// The last message from a leader, and the commit index in it. Needed because openraft reports a
/// dead leader until another node wins an election.
#[derive(Debug)]
pub(crate) struct LeaderContact {
    started: tokio::time::Instant,
    last: Mutex<Option<tokio::time::Instant>>,
    committed: AtomicU64,
    /// See [`crate::disk_full`].
    is_withheld: AtomicBool,
    /// What each leader has reported about its own log; see [`crate::regression`].
    logs: LeaderLogs,
}

/// The log of a leader, as its followers know it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LeaderLog {
    /// The newest entry that it has created and sent. It may not have synced it.
    pub(crate) created: Option<LogId>,
    /// Its newest durable entry.
    pub(crate) durable: Option<LogId>,
}

impl LeaderContact {
    fn new(logs: LeaderLogs) -> Self {
        let started = tokio::time::Instant::now();
        let (last, committed, is_withheld) = Default::default();
        Self { started, last, committed, is_withheld, logs }
    }

    /// Records a request of the leader `from`.
    pub(crate) fn record(&self, from: u64, request: &pb::AppendRequest) {
        *self.last.lock() = Some(tokio::time::Instant::now());
        let committed = request.commit.map_or(0, |id| id.index);
        self.committed.fetch_max(committed, Ordering::Relaxed);
        self.is_withheld.store(request.is_withheld, Ordering::Relaxed);
        let last = request.entries.last().and_then(|entry| entry.id);
        let created = last.filter(|entry| entry.node == from).map(types::log_id_from_wire);
        let mut logs = self.logs.lock();
        let log = logs.entry(from).or_default();
        log.created = log.created.max(created);
        log.durable = log.durable.max(request.durable.map(types::log_id_from_wire));
    }

    pub(crate) fn is_withheld(&self) -> bool {
        self.is_withheld.load(Ordering::Relaxed)
    }

    pub(crate) fn within(&self, span: Duration) -> bool {
        self.last.lock().is_some_and(|last| last.elapsed() <= span)
    }
}

/// The reason a node currently cannot serve writes and linearizable reads of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NotReadyReason {
    /// The data of this replica was lost, dropped or damaged, and is being restored.
    Rebuilding,
    /// This follower gets no entries, because its disk is nearly full.
    Withheld,
    /// This follower has no contact with a leader.
    NoLeader,
    /// This leader gets no response from a majority.
    NoMajority,
    /// This replica lags far behind the committed entries.
    Lagging,
}

impl Replica {
    pub(crate) fn raft(&self) -> &RaftCore {
        self.cores.current()
    }

    /// Returns the number of the group.
    pub(crate) fn group(&self) -> u64 {
        self.log.id()
    }

    /// Returns the vote that this replica has granted, or that of the leader it follows, whichever
    /// is later.
    pub(crate) fn newest_vote(&self) -> Vote {
        self.log.state().vote.map_or_else(|| Vote::new(0, 0), types::vote_from_log)
    }

    /// Returns the last purged entry.
    pub(crate) fn purged(&self) -> Option<LogId> {
        self.log.state().purged.map(types::log_id_from_log)
    }

    /// Whether its data and its log are complete.
    pub(crate) fn may_lead(&self) -> bool {
        !self.rebuild.is_running() && self.log.claim().is_none()
    }

    /// Whether its data is being restored or healed.
    pub(crate) fn lacks_data(&self) -> bool {
        self.rebuild.is_running() || self.healing.is_running(&self.data)
    }

    pub(crate) async fn apply_withheld(&self) -> io::Result<()> {
        self.cores.machine().apply_withheld().await
    }

    /// See [`crate::doubt`].
    pub(crate) fn claim(&self) -> Option<LogId> {
        self.log.claim().map(types::log_id_from_log)
    }

    /// Reports that this replica has acknowledged `entry`, and its log no longer contains it.
    pub(crate) fn report_lost(&self, entry: &LogId) {
        self.log.report_lost(types::log_id_to_log(entry));
    }

    /// Hides the commit index from openraft if applying can wait ([`crate::lazy`]), and while the
    /// data is being restored: openraft would then queue ever more entries to apply, and do nothing
    /// else.
    pub(crate) fn hide_commit_index(&self, request: &mut AppendEntriesRequest<TypeConfig>) {
        if self.rebuild.is_running() || self.commits.defers(request) {
            request.leader_commit = None;
        }
    }

    /// Installs a snapshot through openraft. Finishes even if the caller gives up, so that neither
    /// restored data nor the closing of the replica overtakes it.
    pub(crate) async fn install(
        self,
        vote: Vote,
        snapshot: ShardSnapshot,
    ) -> Result<SnapshotResponse<TypeConfig>, Fatal<TypeConfig>> {
        let installing = self.installing.clone().lock_owned().await;
        let install = self.tasks.clone().spawn("snapshot installation", async move {
            let _installing = installing;
            // If the log has another entry where the snapshot ends, openraft would drop all entries
            // that it does not know to be committed, acknowledged ones too, before the snapshot is
            // durable. An empty append drops only those from the conflicting one on.
            let (prev_log_id, entries) = (snapshot.meta.last_log_id, Vec::new());
            let append = AppendEntriesRequest { vote, prev_log_id, entries, leader_commit: None };
            let _conflict = self.raft().append_entries(append).await.map_err(|_| Fatal::Stopped)?;
            self.raft().install_full_snapshot(vote, snapshot).await
        });
        install.await.ok().flatten().unwrap_or(Err(Fatal::Stopped))
    }
}

/// Collects failures of the node's components.
#[derive(Clone, Debug, Default)]
pub(crate) struct Failures(watch::Sender<Option<String>>);

impl Failures {
    /// Keeps only the first failure, since later ones are usually its consequences.
    pub(crate) fn report(&self, failure: String) {
        tracing::error!(%failure, "consensus failed");
        self.0.send_if_modified(|first| {
            let is_first = first.is_none();
            if is_first {
                *first = Some(failure);
            }
            is_first
        });
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<String>> {
        self.0.subscribe()
    }
}

/// A replica of one shard. Cheap to clone.
#[derive(Clone)]
pub struct Group {
    inner: Arc<Inner>,
}

tombolo_tasks::thread_safe!(Group { inner });

struct Inner {
    shard: ShardId,
    node: NodeId,
    replica: Replica,
    /// The log of all groups.
    node_log: RaftLog,
    transport: Arc<Transport>,
    proposals: Proposals,
    reads: Arc<Reads>,
    leadership: watch::Receiver<Leadership>,
    leader_changes: AtomicU64,
    /// The flushed index plus one; 0 if nothing is flushed.
    flushed_next: AtomicU64,
    failures: Failures,
    /// Whether elections are suppressed; see [`Group::suppress_elections`].
    suppressed: AtomicBool,
    change: Mutex<Change>,
    failure: Mutex<Option<String>>,
}

impl std::fmt::Debug for Group {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Group").field("shard", &self.inner.shard).finish_non_exhaustive()
    }
}

impl Proposer for Cores {
    fn write(&self, command: Command, responder: WriteResponder) -> Submission {
        let raft = self.current().clone();
        Box::pin(
            async move { raft.client_write_ff(command, Some(responder)).await.map_err(|_| ()) },
        )
    }
}

/// What all groups of a node share.
#[derive(Clone)]
pub(crate) struct Node {
    pub(crate) log: RaftLog,
    pub(crate) store: Store,
    pub(crate) reported: ReportedLogs,
    /// The longest promise that this node may have given to a leader.
    pub(crate) promised: Duration,
    pub(crate) transport: Arc<Transport>,
    pub(crate) batcher: Batcher,
    /// Aborted when the groups have stopped.
    pub(crate) helpers: Tasks,
    pub(crate) failures: Failures,
}

impl Group {
    /// Loads the replica from its log and data, and starts it.
    pub(crate) async fn start(
        config: &ConsensusConfig,
        shard: ShardId,
        shared: &Node,
    ) -> io::Result<Self> {
        let log = shared.log.group(u64::from(shard.0));
        let source = shared.store.clone();
        let raft_config = Arc::new(config.raft(shard.0).map_err(io::Error::other)?);
        let data = run_blocking(move || source.shard(shard)).await?;
        children::make_durable(&log, &data).await?;
        let is_new_child = children::inherit_term(&log, &data)?;
        continue_from_data(&log, &data)?;
        let node = config.node_id;
        let machine = StateMachine::new(config, log.clone(), data.clone());
        let timeout = config.raft.election_timeout_max;
        let network = GroupNetwork {
            cores: Arc::default(),
            commits: Arc::default(),
            log: log.clone(),
            lease: config.raft.lease_reads.then(|| Arc::new(Lease::new(timeout))),
            announced: Arc::default(),
            transport: shared.transport.clone(),
        };
        let log_store = LogStore::new(log.clone(), data.clone(), machine.syncs.clone());

        let is_new = is_new_child || log.state().vote == Some(bootstrap::FIRST_VOTE);
        let may_have_promised = !Bug::ForgottenLease.is_on() && has_state(&log) && !is_new;
        let parts = Parts { node: node.0, config: raft_config, network, log: log_store, machine };
        let network = parts.network.clone();
        let cores = Arc::new(Cores::start(parts).await?);
        network.cores.get_or_init(|| Arc::downgrade(&cores));
        let quarantine = Arc::new(Quarantine::default());
        if may_have_promised {
            quarantine.start(shared.promised);
        }
        let replica = Replica {
            healing: cores.machine().healing.clone(),
            checks: cores.machine().checks.clone(),
            rebuild: cores.machine().rebuild.clone(),
            snapshots: cores.machine().snapshots.clone(),
            cores,
            promise: config.raft.promise(),
            quarantine,
            contact: Arc::new(LeaderContact::new(shared.reported.of_group(log.id()))),
            commits: network.commits.clone(),
            incoming: Arc::default(),
            data,
            tasks: config.tasks.clone(),
            helpers: shared.helpers.group(),
            installing: Arc::default(),
            log,
        };
        let reads = Reads::new(node.0, replica.clone(), network, timeout);
        let (leading, leadership) = watch::channel(Leadership::default());
        let group = Self {
            inner: Arc::new(Inner {
                shard,
                node,
                proposals: shared.batcher.add(replica.cores.clone(), replica.log.max_entry_bytes()),
                reads: Arc::new(reads),
                replica,
                node_log: shared.log.clone(),
                transport: shared.transport.clone(),
                leadership,
                leader_changes: AtomicU64::new(0),
                flushed_next: AtomicU64::new(0),
                failures: shared.failures.clone(),
                suppressed: AtomicBool::new(false),
                change: Mutex::default(),
                failure: Mutex::new(None),
            }),
        };
        group.update_elections();
        group.replica().helpers.spawn("quarantine", group.clone().allow_elections());
        config.tasks.spawn("Raft supervision", group.clone().supervise(leading));
        Ok(group)
    }

    /// Allows elections when the quarantine has ended, and the log and the data are complete.
    async fn allow_elections(self) {
        if let Err(failure) = doubt::resolve(&self, &self.inner.transport).await {
            return self.inner.failures.report(failure);
        }
        if self.wait_until_restored().await {
            self.inner.replica.quarantine.wait().await;
            self.update_elections();
        }
    }

    /// Installs restored data, and replaces the core by one that knows the members in it. Does
    /// nothing if the leader has sent a snapshot in the meantime. Finishes even if the caller gives
    /// up.
    pub(crate) async fn restore(&self, copy: ReceivedSnapshot) -> io::Result<()> {
        let installing = self.inner.replica.installing.clone().lock_owned().await;
        let inner = self.inner.clone();
        let restore = self.tasks().spawn("shard restoration", async move {
            let (_installing, replica) = (installing, &inner.replica);
            if replica.cores.is_shut_down() {
                return Err(io::Error::other("the replica has stopped"));
            }
            if !replica.rebuild.is_running() {
                return Ok(());
            }
            until_synced(&replica.log).await?;
            let data = replica.data.clone();
            run_blocking(move || data.install(copy)).await?;
            let replaced =
                replica.cores.replace(|| replica.quarantine.start(replica.promise)).await;
            match &replaced {
                Ok(()) => replica.rebuild.complete(),
                Err(_) if replica.cores.is_shut_down() => {}
                Err(error) => {
                    let shard = inner.shard;
                    inner.failures.report(format!("loading the restored shard {shard}: {error}"));
                }
            }
            replaced
        });
        restore
            .await
            .ok()
            .flatten()
            .unwrap_or_else(|| Err(io::Error::other("the node is stopping")))
    }

    /// Returns the shard.
    pub fn shard(&self) -> ShardId {
        self.inner.shard
    }

    /// Returns the tasks of the node.
    pub fn tasks(&self) -> &Tasks {
        &self.inner.replica.tasks
    }

    /// Returns this node.
    pub(crate) fn node(&self) -> NodeId {
        self.inner.node
    }

    /// Returns the nodes with a replica, including those without a vote, as this one knows them. Those
    /// that a change removes are included until it is committed, because it may need their votes.
    pub(crate) fn members(&self) -> Vec<u64> {
        let metrics = self.raft_metrics();
        let members = [&metrics.membership_config, &metrics.committed_membership_config];
        members.into_iter().flat_map(|it| it.nodes()).map(|(node, _)| *node).collect()
    }

    /// Whether a node votes, in the latest membership that this replica has.
    pub fn has_voter(&self, node: NodeId) -> bool {
        self.latest_members().get_joint_config().iter().any(|voters| voters.contains(&node.0))
    }

    pub(crate) fn latest_members(&self) -> Arc<types::StoredMembership> {
        self.raft().server_metrics().borrow_watched().membership_config.clone()
    }

    /// [`has_log`] for any shard of this node.
    pub fn node_has_log(&self, shard: ShardId) -> bool {
        has_log(&self.inner.node_log, shard)
    }

    /// Returns the ids of the data directories of this node and of those with which it had contact.
    pub fn directories(&self) -> BTreeMap<NodeId, String> {
        self.inner.transport.identities.directories()
    }

    pub(crate) fn node_log(&self) -> &RaftLog {
        &self.inner.node_log
    }

    pub(crate) fn transport(&self) -> &Transport {
        &self.inner.transport
    }

    pub(crate) fn proposals(&self) -> &Proposals {
        &self.inner.proposals
    }

    /// Makes the node exit.
    pub(crate) fn fail(&self, failure: String) {
        self.inner.failures.report(failure);
    }

    /// Whether its data has a finding, or may be wrong.
    fn is_damaged(&self) -> bool {
        let replica = &self.inner.replica;
        replica.healing.is_running(&replica.data) || replica.checks.is_disputed()
    }

    pub(crate) fn set_change(&self, change: Change) {
        *self.inner.change.lock() = change;
    }

    /// Whether this leader is changing the members.
    pub(crate) fn is_moving(&self) -> bool {
        self.inner.change.lock().is_moving
    }

    /// Returns the replica's data. Linearizable reads need a read barrier first.
    pub fn store(&self) -> &ShardStore {
        &self.inner.replica.data
    }

    /// Proposes an encoded command and waits until it is applied on this node.
    ///
    /// Concurrent commands share an entry. There is no timeout: callers set their own. Dropping the
    /// future removes the command only while it is queued; afterwards it may still be applied.
    ///
    /// # Errors
    /// See [`ProposeError`]: each variant documents whether a retry is safe.
    pub async fn propose(&self, command: Bytes) -> Result<AppliedCommand, ProposeError> {
        self.propose_by(command, None).await
    }

    /// Like [`Self::propose`], but a command that is still queued at `start_by` gives way to a backlog.
    ///
    /// # Errors
    /// [`ProposeError::Overloaded`] then, and also if `start_by` has passed already.
    pub async fn propose_by(
        &self,
        command: Bytes,
        start_by: Option<tokio::time::Instant>,
    ) -> Result<AppliedCommand, ProposeError> {
        if let Some(leader) = self.other_leader() {
            // The core would say the same, but only after the command has waited for a round.
            return Err(ProposeError::NotLeader { leader: Some(leader) });
        }
        if self.is_damaged() {
            return Err(ProposeError::NotLeader { leader: None });
        }
        if lacks_first_lease(&self.raft().metrics().borrow_watched()) {
            Box::pin(self.await_first_lease()).await;
        }
        self.inner.proposals.propose_by(command, start_by).await
    }

    /// The core refuses commands until a majority has answered a new leader, and their callers would then pause.
    async fn await_first_lease(&self) {
        const WAIT_MAX: Duration = Duration::from_millis(100);
        let mut metrics = self.raft().metrics();
        let leased = async {
            while lacks_first_lease(&metrics.borrow_watched()) && metrics.changed().await.is_ok() {}
        };
        let _ = tokio::time::timeout(WAIT_MAX, leased).await;
    }

    /// Returns the leader, if that is another node.
    fn other_leader(&self) -> Option<NodeId> {
        let leader = self.inner.leadership.borrow().leader.filter(|it| *it != self.inner.node)?;
        // The core's own metrics are more recent.
        (self.raft().metrics().borrow_watched().current_leader == Some(leader.0)).then_some(leader)
    }

    /// Confirms that this node leads, and waits until it has applied everything acknowledged so
    /// far. Reading the store afterwards is linearizable. Cancel safe. There is no timeout: callers
    /// set their own.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn read_barrier(&self) -> Result<ReadBarrier, ReadError> {
        let barrier = self.inner.reads.barrier().await?;
        if self.is_damaged() { Err(ReadError::NotLeader { leader: None }) } else { Ok(barrier) }
    }

    /// Like [`Self::read_barrier`], for the readers of the follower `node`, whose newest vote was `vote` after they had
    /// arrived. Also lets the followers apply the barrier at once.
    pub(crate) async fn read_barrier_for(&self, node: u64, vote: Vote) -> Option<ReadBarrier> {
        let barrier = self.inner.reads.barrier_for(node, vote).await.ok()?;
        self.announce(barrier.index);
        (!self.is_damaged()).then_some(barrier)
    }

    /// On a follower: gets a barrier from the leader. Reading the store is linearizable when this replica has applied it.
    /// Cancel safe, and without a timeout.
    ///
    /// # Errors
    /// [`ReadError::NotLeader`] with a leader, if that one has answered without a barrier.
    pub async fn read_index(&self) -> Result<ReadBarrier, ReadError> {
        self.inner.reads.index().await
    }

    /// Like [`Self::read_barrier`], but never relies on a lease.
    pub(crate) async fn confirmed_barrier(&self) -> Result<ReadBarrier, ReadError> {
        self.inner.reads.confirmed_barrier().await
    }

    /// Says that a reader or watcher on this node waits for entries. For some time, this replica
    /// then applies them as soon as they are committed, even under load. Returns whether it did
    /// so already; if not, the leader may still hold an announcement ([`Self::announce`]).
    pub fn expect_entries(&self) -> bool {
        self.inner.replica.commits.expect()
    }

    /// Makes this leader tell its followers without delay that `index` is committed.
    pub fn announce(&self, index: u64) {
        self.inner.replica.commits.request(index);
    }

    /// Watches the leadership.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership.clone()
    }

    /// Watches the applied index.
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.inner.replica.data.watch_applied()
    }

    /// Returns the group's current metrics.
    pub fn metrics(&self) -> GroupMetrics {
        let raft = self.raft_metrics();
        let index = |id: &Option<LogId>| id.as_ref().map(|id| id.index);
        let matched = raft.replication.unwrap_or_default();
        let acked = raft.heartbeat.unwrap_or_default();
        let (proposed_entries, proposed_commands) = self.inner.proposals.proposed();
        let Change { waits_for, copies, .. } = self.inner.change.lock().clone();
        GroupMetrics {
            shard: self.inner.shard.0,
            is_leader: raft.state == ServerState::Leader,
            leader: raft.current_leader,
            term: raft.current_term,
            leader_changes: self.inner.leader_changes.load(Ordering::Relaxed),
            last_log: raft.last_log_index,
            committed: index(&raft.local_committed),
            applied: self.inner.replica.data.applied().map(|at| at.index),
            flushed: self.flushed(),
            purged: self.inner.replica.log.state().purged.map(|id| id.index),
            matched: matched.iter().map(|(node, id)| (*node, index(id))).collect(),
            acked_millis: acked
                .into_iter()
                .map(|(node, at)| (node, at.map(|at| millis(at.elapsed()))))
                .collect(),
            voters: raft.membership_config.voter_ids().collect(),
            learners: raft.membership_config.membership().non_write_voter_ids().collect(),
            has_settled_members: raft.membership_config.get_joint_config().len() == 1
                && raft.membership_config.log_id() == raft.committed_membership_config.log_id(),
            copies,
            waits_for,
            proposed_entries,
            proposed_commands,
            sending_snapshot: self.inner.replica.snapshots.last_index(),
            failure: self.failure(),
        }
    }

    /// Whether this node leads, and a majority has responded within `age`. A partitioned leader
    /// still considers itself the leader; this reveals that it may be alone. Sends no message.
    pub fn has_quorum(&self, age: Duration) -> bool {
        let raft = self.raft_metrics();
        let acked = raft.heartbeat.unwrap_or_default();
        let is_fresh = |voter: &u64| {
            *voter == self.inner.node.0
                || acked.get(voter).copied().flatten().is_some_and(|at| at.elapsed() <= age)
        };
        raft.state == ServerState::Leader && has_majority(&raft.membership_config, is_fresh)
    }

    /// Returns the branch of the entries that this replica proposes until it closes.
    pub fn branch(&self) -> u32 {
        self.inner.proposals.branch()
    }

    /// Returns the maximum size of a command, in bytes.
    pub fn command_bytes_max(&self) -> usize {
        self.inner.proposals.command_bytes_max()
    }

    /// Returns the reason the replica has stopped, if it has.
    pub fn failure(&self) -> Option<String> {
        self.inner.failure.lock().clone()
    }

    pub(crate) fn replica(&self) -> &Replica {
        &self.inner.replica
    }

    pub(crate) fn raft(&self) -> &RaftCore {
        self.inner.replica.raft()
    }

    pub(crate) fn log(&self) -> &tombolo_raftlog::Group {
        &self.inner.replica.log
    }

    pub(crate) fn rebuild(&self) -> &Rebuild {
        &self.inner.replica.rebuild
    }

    /// Returns the last entry of the log, or the last purged one if it is empty.
    pub(crate) fn last_log_id(&self) -> Option<LogId> {
        let state = self.inner.replica.log.state();
        state.last.max(state.purged).map(types::log_id_from_log)
    }

    /// While the replica's data is being restored, healed or disputed, and it therefore serves no
    /// reads: returns the number of bytes received from other nodes.
    pub fn rebuilding(&self) -> Option<u64> {
        self.inner.replica.rebuild.received_bytes().or_else(|| self.is_damaged().then_some(0))
    }

    /// Waits until the replica's data is not being restored. Returns false if it has stopped first.
    pub async fn wait_until_restored(&self) -> bool {
        self.rebuild().wait_until_complete().await
    }

    pub(crate) fn snapshots(&self) -> &SnapshotCache {
        &self.inner.replica.snapshots
    }

    pub(crate) fn flushed(&self) -> Option<u64> {
        self.inner.flushed_next.load(Ordering::Relaxed).checked_sub(1)
    }

    pub(crate) fn set_flushed(&self, index: Option<u64>) {
        self.inner.flushed_next.store(index.map_or(0, |index| index + 1), Ordering::Relaxed);
    }

    /// Returns a copy, because borrowing the original would block the core.
    pub(crate) fn raft_metrics(&self) -> RaftMetrics<TypeConfig> {
        self.raft().metrics().borrow_watched().clone()
    }

    /// Creates the group with `members` as voters. The caller must have checked that it does not
    /// exist ([`crate::bootstrap`]).
    pub(crate) async fn initialize(
        &self,
        members: BTreeMap<u64, types::Member>,
    ) -> Result<(), io::Error> {
        match self.raft().initialize(members).await {
            // A leader has contacted this node in the meantime, so the group exists.
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(io::Error::other(error)),
        }
    }

    /// Makes a new replica start an election as soon as a majority has opened it.
    pub fn campaign_when_open(&self) {
        let campaign = children::campaign(self.clone(), self.inner.transport.clone());
        self.inner.replica.helpers.spawn("first election", campaign);
    }

    /// Prevents this replica from starting elections, or allows it again. It still votes, remains
    /// leader if it is, and can become leader by a transfer.
    pub fn suppress_elections(&self, suppressed: bool) {
        if self.inner.suppressed.swap(suppressed, Ordering::AcqRel) != suppressed {
            let shard = self.inner.shard;
            tracing::debug!(%shard, suppressed, "changed whether this replica starts elections");
            self.update_elections();
        }
    }

    /// Whether this replica leads, has had contact with a leader within `span`, or was started
    /// within `span`.
    pub fn had_leader_within(&self, span: Duration) -> bool {
        let contact = &self.inner.replica.contact;
        self.leadership().borrow().is_leader
            || contact.within(span)
            || contact.started.elapsed() <= span
    }

    /// Returns the reason this node cannot serve the shard, based on contacts within `span`; `None`
    /// if it can.
    pub fn not_ready_reason(&self, span: Duration) -> Option<NotReadyReason> {
        if self.is_withheld() {
            return Some(NotReadyReason::Withheld);
        } else if self.rebuilding().is_some() {
            return Some(NotReadyReason::Rebuilding);
        }
        let contact = &self.inner.replica.contact;
        let is_leader = self.leadership().borrow().is_leader;
        // This applies to leaders, too: a new one has no responses yet.
        let is_in_contact = contact.within(span) || (is_leader && self.has_quorum(span));
        if !is_in_contact {
            return Some(if is_leader {
                NotReadyReason::NoMajority
            } else {
                NotReadyReason::NoLeader
            });
        }
        let applied = self.inner.replica.data.applied().map_or(0, |at| at.index);
        let lag = contact.committed.load(Ordering::Relaxed).saturating_sub(applied);
        (LAG_MAX < lag).then_some(NotReadyReason::Lagging)
    }

    /// Waits until this replica has applied what was committed before the call. Cancel safe.
    pub async fn catch_up(&self) {
        const POLL_INTERVAL: Duration = Duration::from_millis(20);
        let (replica, begun) = (&self.inner.replica, std::time::Instant::now());
        let mut committed = None;
        loop {
            let is_leader = self.leadership().borrow().is_leader;
            if is_leader && self.read_barrier().await.is_ok() {
                return;
            }
            if !is_leader && replica.contact.within(begun.elapsed()) {
                let index = *committed
                    .get_or_insert_with(|| replica.contact.committed.load(Ordering::Relaxed));
                // A new leader knows what is committed only when an entry of its own term is.
                let term = replica.newest_vote().leader_id.term;
                if replica.data.applied().is_some_and(|at| index <= at.index && term <= at.term) {
                    return;
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Allows the core to start elections, unless something prevents it.
    fn update_elections(&self) {
        let replica = &self.inner.replica;
        let may_elect = replica.quarantine.ends().is_none() && replica.may_lead();
        let suppressed = self.inner.suppressed.load(Ordering::Acquire);
        replica.raft().runtime_config().elect(may_elect && !suppressed);
    }

    /// Transfers leadership, if this node has it and others vote, to the most up-to-date follower
    /// among `nodes`. Returns false if this has not succeeded after `limit`.
    pub async fn transfer_leadership_to(&self, nodes: &BTreeSet<NodeId>, limit: Duration) -> bool {
        let choose = |ready: &[NodeId]| ready.iter().copied().find(|node| nodes.contains(node));
        self.transfer_leadership(&choose, limit).await
    }

    /// Like [`transfer_leadership_to`](Self::transfer_leadership_to), but `choose` selects the
    /// target from the followers that could lead immediately, the most up-to-date first.
    pub(crate) async fn transfer_leadership(
        &self,
        choose: &(dyn Fn(&[NodeId]) -> Option<NodeId> + Sync),
        limit: Duration,
    ) -> bool {
        let deadline = tokio::time::Instant::now() + limit;
        let mut leadership = self.leadership();
        // The others can also lose their votes in the meantime.
        let others_vote = || self.metrics().voters.iter().any(|voter| *voter != self.inner.node.0);
        let hopeless_after = tokio::time::Instant::now() + SILENCE_MAX;
        while leadership.borrow_and_update().is_leader && others_vote() {
            // Without a majority, no successor can be elected. All nodes may be stopping at once.
            if hopeless_after < tokio::time::Instant::now() && !self.has_quorum(SILENCE_MAX) {
                return false;
            }
            if let Some(target) = choose(&self.ready_followers(LAG_MAX)) {
                tracing::info!(shard = %self.inner.shard, to = %target, "transferring leadership");
                if self.raft().trigger().transfer_leader(target.0).await.is_err() {
                    return true;
                }
            }
            // A transfer can fail silently. Then another follower may be better.
            let retry = tokio::time::Instant::now() + Duration::from_millis(500);
            let until = retry.min(deadline);
            let changed = leadership.wait_for(|now| !now.is_leader);
            match tokio::time::timeout_at(until, changed).await {
                Ok(_) => return true,
                Err(_) if deadline <= tokio::time::Instant::now() => return false,
                Err(_) => {}
            }
        }
        true
    }

    /// Returns the followers that could lead immediately because they lack fewer than `lag_max`
    /// entries, the most up-to-date first.
    pub(crate) fn ready_followers(&self, lag_max: u64) -> Vec<NodeId> {
        let metrics = self.metrics();
        let Some(last) = metrics.last_log else { return vec![] };
        let followers = metrics.voters.iter().copied().filter(|voter| *voter != self.inner.node.0);
        let mut ready: Vec<(u64, NodeId)> = followers
            .filter(|voter| {
                metrics.has_acked_within(*voter, SILENCE_MAX) && !self.withholds(*voter)
            })
            .filter_map(|voter| Some((metrics.matched.get(&voter).copied().flatten()?, voter)))
            .map(|(matched, voter)| (last.saturating_sub(matched), NodeId(voter)))
            .filter(|(lag, _)| *lag < lag_max)
            .collect();
        ready.sort_unstable();
        ready.into_iter().map(|(_, voter)| voter).collect()
    }

    /// Stops the replica. Idempotent.
    pub(crate) async fn shutdown(&self) {
        self.inner.proposals.stop();
        self.inner.reads.stop();
        self.inner.replica.helpers.abort();
        self.inner.replica.rebuild.stop();
        if let Err(error) = self.inner.replica.cores.shut_down().await {
            let shard = self.inner.shard;
            tracing::warn!(%shard, %error, "the Raft core did not shut down cleanly");
        }
        self.inner.replica.snapshots.close();
    }

    /// Stops the replica, and waits until nothing changes its data or its log any more.
    pub(crate) async fn close(&self) {
        self.shutdown().await;
        let replica = &self.inner.replica;
        replica.helpers.wait().await;
        replica.incoming.close().await;
        drop(replica.installing.lock().await);
        replica.cores.wait_for_worker().await;
        let mut leadership = self.leadership();
        while leadership.changed().await.is_ok() {}
        // The next core takes everything in the log as durable. The log reports its own failure.
        let _ = until_synced(&replica.log).await;
    }

    /// Publishes the leadership that a core reports, until it stops.
    async fn publish_leadership(&self, raft: &RaftCore, leading: &watch::Sender<Leadership>) {
        let mut server = raft.server_metrics();
        loop {
            let now = {
                let server = server.borrow_and_update();
                Leadership {
                    leader: server.current_leader.map(NodeId),
                    term: server.vote.leader_id.term,
                    is_leader: server.state == ServerState::Leader,
                }
            };
            leading.send_if_modified(|before| {
                if let Some(leader) = now.leader.filter(|leader| before.leader != Some(*leader)) {
                    let (shard, term) = (self.inner.shard, now.term);
                    tracing::info!(%shard, %leader, term, "last known leader of the shard");
                    self.inner.leader_changes.fetch_add(1, Ordering::Relaxed);
                }
                std::mem::replace(before, now) != now
            });
            if server.changed().await.is_err() {
                break;
            }
        }
        leading.send_replace(Leadership::default());
    }

    async fn supervise(self, leading: watch::Sender<Leadership>) {
        loop {
            let raft = self.raft();
            self.publish_leadership(raft, &leading).await;
            if !self.inner.replica.cores.was_replaced(raft).await {
                break;
            }
        }
        self.inner.proposals.stop();
        self.inner.reads.stop();
        if self.inner.replica.cores.is_shut_down() {
            return;
        }
        let reason = match self.raft_metrics().running_state {
            Err(fatal @ (Fatal::StorageError(_) | Fatal::Stopped)) => fatal.to_string(),
            // After a panic, no state is left. The panic hook has logged the message.
            Err(Fatal::Panicked) | Ok(()) => "it panicked".to_owned(),
        };
        let failure = format!("the Raft core of shard {} stopped: {reason}", self.inner.shard);
        *self.inner.failure.lock() = Some(failure.clone());
        self.inner.failures.report(failure);
    }

    /// Starts an election, if the peers agree that there is no leader. For tests.
    #[cfg(feature = "testing")]
    pub async fn campaign(&self) {
        let _ = self.raft().trigger().elect(true).await;
    }

    /// Writes one entry of a change of members, as a leader does that is killed before the next one.
    /// For tests.
    ///
    /// # Errors
    /// If openraft refuses it, or the entry is not committed.
    #[cfg(feature = "testing")]
    pub async fn write_members(&self, voters: Vec<BTreeSet<u64>>) -> Result<(), io::Error> {
        let present = self.raft_metrics().membership_config;
        let nodes: BTreeMap<u64, types::Member> =
            present.nodes().map(|(id, member)| (*id, member.clone())).collect();
        let members = types::Membership::new(voters, nodes).map_err(io::Error::other)?;
        let written =
            self.raft().append_membership(members, openraft::EntryPayload::Blank, []).await;
        written.map(drop).map_err(io::Error::other)
    }

    /// Makes the Raft core panic, as a bug would. For tests of the supervision.
    #[cfg(feature = "testing")]
    pub async fn crash_core(&self) {
        let crash = |_: &openraft::RaftState<TypeConfig>| {
            std::panic::resume_unwind(Box::new("crash requested by a test"));
        };
        let _ = self.raft().external_request(crash).await;
    }
}

/// Whether this is a new leader that no majority has answered yet. A lone voter needs no answer, so an applied entry of its
/// own term counts, too.
fn lacks_first_lease(raft: &RaftMetrics<TypeConfig>) -> bool {
    raft.state == ServerState::Leader
        && raft.last_quorum_acked.is_none()
        && raft.last_applied.is_none_or(|applied| applied.leader_id.term < raft.current_term)
}
