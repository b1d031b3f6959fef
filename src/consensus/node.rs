//! All Raft groups of a node: one log, one data store, one set of connections.
//!
//! Groups open and close while the node runs. The tasks of one group end with it; those of the node
//! look up the open groups in each pass.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{BoxFuture, join_all, try_join_all};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tombolo_core::level::outdated;
use tombolo_core::roster::Roster;
use tombolo_core::split::ShardTree;
use tombolo_core::{NodeId, ShardId};
use tombolo_proto::internal::v1::raft_service_server::RaftServiceServer;
use tombolo_raftlog::RaftLog;
use tombolo_sabotage::Bug;
use tombolo_storage::Store;
use tombolo_tasks::Tasks;

use crate::ask_leader::{LeaderAnswer, Leaders, NoAnswer};
use crate::balance::{FitNodes, transfer_leaders};
use crate::bootstrap;
use crate::checks::Checker;
use crate::config::ConsensusConfig;
use crate::dropped;
use crate::fence::Fence;
use crate::group::{Failures, Group, Node};
use crate::healing;
use crate::holes;
use crate::log_store::{continue_from, has_state, until_synced};
use crate::network::client::{MESSAGE_BYTES_MAX, Transport};
use crate::network::identity::{Identities, IdentityError, Local};
use crate::network::server::Server;
use crate::network::snapshot::Receiver;
use crate::open_groups::OpenGroups;
use crate::propose::Batcher;
use crate::purge::PurgeDriver;
use crate::quarantine::{record_promise, shorten_promise};
use crate::rebuild::{Rebuilder, discard_damaged};
use crate::regression::{self, ReportedLogs};
use crate::steward::Steward;
use crate::stuck;
use crate::types::{log_id_from_position, log_id_to_log, run_blocking};

/// Time between two comparisons of the connections with the region's nodes.
const CONNECT_INTERVAL: Duration = Duration::from_millis(500);
/// Time limit for a peer's answer to a node that was removed.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason the consensus layer or a group cannot start. All but the last need an operator.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The settings are invalid or contradict each other.
    #[error("{0}")]
    Config(String),
    /// This data directory must not serve any more, or that cannot be ruled out.
    #[error("{0}")]
    Retired(String),
    /// The file with the peers' directory ids cannot be read or written.
    #[error("the file of known peers: {0}")]
    Identity(#[source] io::Error),
    /// The file with the length of this node's leases cannot be read or written.
    #[error("the file with the length of leases: {0}")]
    Promise(#[source] io::Error),
    /// A replica cannot be loaded from its log and data.
    #[error("shard {shard}: {problem}")]
    Group {
        shard: ShardId,
        #[source]
        problem: io::Error,
    },
    #[error("the node is stopping")]
    Stopping,
}

/// Serves the Raft port until the future is dropped.
pub type Serve = Box<dyn FnOnce(RaftServiceServer<Server>) -> BoxFuture<'static, ()> + Send>;

/// The consensus layer of a node. Cheap to clone.
#[derive(Clone)]
pub struct Consensus {
    inner: Arc<Inner>,
}

tombolo_tasks::thread_safe!(Consensus { inner });

struct Inner {
    config: ConsensusConfig,
    node: Node,
    groups: OpenGroups,
    /// Locked while a group opens or closes, or a log is dropped.
    changing: tokio::sync::Mutex<()>,
    /// The latest roster whose nodes are connected.
    roster: watch::Sender<Arc<Roster>>,
    rebuilder: Arc<Rebuilder>,
    fit: FitNodes,
    server: Arc<Server>,
    stop: CancellationToken,
    /// They end when `stop` fires, before the groups do.
    drivers: Tasks,
}

impl Inner {
    /// The catalog's group can drop a learner before that has the roster which removes it. The
    /// learner then only notices that no leader calls.
    fn may_be_removed(&self, roster: &Roster) -> bool {
        let ConsensusConfig { node_id, catalog_shard, raft, .. } = &self.config;
        let is_abandoned = |group: Group| !group.had_leader_within(raft.election_timeout_max);
        roster.has_removed(*node_id)
            || (roster.is_placed() && self.groups.get(*catalog_shard).is_some_and(is_abandoned))
    }

    fn leaders(&self) -> Leaders {
        let (groups, transport) = (self.groups.clone(), self.node.transport.clone());
        Leaders { own: self.config.node_id, groups, transport, roster: self.roster.subscribe() }
    }

    /// Starts a group and its tasks, unless it is open.
    async fn open(&self, shard: ShardId) -> Result<Group, StartError> {
        if let Some(open) = self.groups.get(shard) {
            return Ok(open);
        }
        if ShardTree::new(self.config.shard_count).position(shard).is_none() {
            return Err(StartError::Config(format!("there is no shard {shard}")));
        }
        let group = Box::pin(Group::start(&self.config, shard, &self.node)).await;
        let group = group.map_err(|problem| StartError::Group { shard, problem })?;
        let steward = Steward {
            group: group.clone(),
            region: self.config.region.clone(),
            catalog_shard: self.config.catalog_shard,
            leaders: self.leaders(),
            fit: self.fit.clone(),
        };
        let helpers = &group.replica().helpers;
        helpers.spawn("Raft members", steward.run());
        helpers.spawn("rebuild", self.rebuilder.clone().run(group.clone()));
        helpers.spawn("healing", healing::run(group.clone()));
        helpers.spawn("replica checks", Checker::run(group.clone()));
        self.groups.insert(group.clone());
        Ok(group)
    }

    /// The members of the open groups.
    fn members(&self, roster: &Roster) -> BTreeSet<u64> {
        let groups = self.groups.all();
        let mut members: BTreeSet<u64> = groups.iter().flat_map(Group::members).collect();
        if groups.iter().any(|group| group.rebuild().is_running()) {
            // The members of such a group are unknown.
            members.extend(roster.removed.keys().map(|node| node.0));
        }
        members
    }

    /// Connects to the nodes of the roster. Those that were removed stay connected
    /// while they are `members` of a group, because it may need their votes until then.
    fn connect(&self, roster: &Roster, members: &BTreeSet<u64>) {
        let own = self.config.node_id;
        if roster.has_removed(own) && !members.contains(&own.0) {
            self.server.identities.fence.retire(&IdentityError::Removed(own.0).to_string());
            return;
        }
        if self.config.level < roster.level {
            self.node.failures.report(outdated(roster.level, self.config.level));
            return;
        }
        self.server.identities.follow(roster, members);
        let others = roster.connected(members).filter(|(id, _)| **id != own);
        let targets = others.map(|(id, node)| self.config.target(*id, &node.addresses.raft));
        if let Err(error) = self.server.transport.set_peers(targets, members) {
            tracing::error!(%error, "cannot connect to the nodes of the region");
        }
    }
}

impl std::fmt::Debug for Consensus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Consensus").field("groups", &self.groups().len()).finish_non_exhaustive()
    }
}

impl Consensus {
    /// Loads and starts the groups. Those that do not exist yet are created in the background, as
    /// soon as enough peers respond.
    ///
    /// Serve [`raft_service`](Self::raft_service) immediately afterwards: elections fail until
    /// then. If the log is damaged, `serve` does so while it is mended, because other nodes may need this one's.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn start(
        config: ConsensusConfig,
        log: RaftLog,
        store: Store,
        serve: Serve,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        // A future is compiled in the crate that boxes or polls it, and this one contains all of
        // openraft. Here, development builds optimize it, and compile it once.
        Box::pin(Self::start_groups(config, log, store, serve))
    }

    async fn start_groups(
        config: ConsensusConfig,
        log: RaftLog,
        store: Store,
        serve: Serve,
    ) -> Result<Self, StartError> {
        check(&config)?;
        let (failures, helpers) = (Failures::default(), config.tasks.group());
        let report = failures.clone();
        log.on_failure(Box::new(move |problem| report.report(format!("the Raft log: {problem}"))));

        let own_id = config.node_id.0;
        let mut peers = config.members();
        peers.retain(|peer| *peer != own_id);
        let local = Local {
            cluster_id: config.cluster_id.clone(),
            region: config.region.clone(),
            region_number: u32::from(config.region_number),
            region_joins: config.region_joins,
            node_id: own_id,
            directory_id: config.directory_id.clone(),
            shard_count: u32::from(config.shard_count),
        };
        let fence = Fence::open(&config.state_dir, &config.directory_id, failures.clone());
        let fence = fence.map_err(StartError::Retired)?;
        let identities = Identities::open(local, &config.state_dir, &peers, fence);
        let identities = Arc::new(identities.map_err(StartError::Identity)?);
        let promise = config.raft.promise();
        let promised = record_promise(&config.state_dir, promise).map_err(StartError::Promise)?;
        let others = config.peers.iter().filter(|peer| peer.node_id != config.node_id);
        let transport = Arc::new(Transport::new(&config, identities, helpers.clone()));
        let targets = others.map(|peer| config.target(peer.node_id, &peer.raft));
        transport
            .set_peers(targets, &BTreeSet::new())
            .map_err(|error| StartError::Config(error.to_string()))?;
        regression::check(&log, config.shard_count, &transport).await;

        let (batcher, reported) = (Batcher::new(helpers.clone()), ReportedLogs::default());
        let node = Node { log, store, reported, promised, transport, batcher, helpers, failures };
        let consensus = Self::assemble(config, node);
        consensus.close_holes(serve).await?;
        let Inner { config, groups, .. } = &*consensus.inner;
        for &shard in config.open_shards.iter().chain([&config.catalog_shard]) {
            if let Err(error) = consensus.inner.open(shard).await {
                join_all(groups.all().iter().map(Group::shutdown)).await;
                return Err(error);
            }
        }
        consensus.start_drivers();
        Ok(consensus)
    }

    async fn close_holes(&self, serve: Serve) -> Result<(), StartError> {
        let Node { log, store, transport, .. } = &self.inner.node;
        let has_holes = |shard: &ShardId| log.group(u64::from(shard.0)).hole_from(0).is_some();
        let close = |shard| async move {
            let closed = holes::close(log, shard, store.clone(), transport).await;
            closed.map_err(|problem| StartError::Group { shard, problem })
        };
        let closing = try_join_all(dropped::logged_shards(log).filter(has_holes).map(close));
        tokio::select! {
            biased;
            closed = closing => closed.map(drop),
            () = async { serve(self.raft_service()).await } => Err(StartError::Stopping),
        }
    }

    /// Returns the layer without groups and tasks.
    fn assemble(config: ConsensusConfig, node: Node) -> Self {
        let (stop, groups) = (CancellationToken::new(), OpenGroups::default());
        let server = Arc::new(Server {
            stop: stop.clone(),
            identities: node.transport.identities.clone(),
            faults: node.transport.faults.clone(),
            transport: node.transport.clone(),
            groups: groups.clone(),
            log: node.log.clone(),
            reported: node.reported.clone(),
            receiver: Receiver::new(),
            failures: node.failures.clone(),
            has_new_directory: config.has_new_directory,
            has_joined: config.has_joined,
            is_unconfirmed: AtomicBool::new(config.is_new_region),
            logged_rejections: Mutex::default(),
        });
        let rebuilder = Arc::new(Rebuilder::new());
        let ((changing, roster, fit), drivers) = (Default::default(), config.tasks.group());
        let inner =
            Inner { config, node, groups, changing, roster, rebuilder, fit, server, stop, drivers };
        Self { inner: Arc::new(inner) }
    }

    fn start_drivers(&self) {
        let Inner { config, node, groups, roster, fit, stop, drivers, .. } = &*self.inner;
        let Node { log, store, promised, transport, batcher, failures, .. } = node.clone();
        self.spawn("damage report", report_damage(&store, &failures));
        self.spawn("proposals", batcher.run());
        let (dir, promise) = (config.state_dir.clone(), config.raft.promise());
        self.spawn("lease record", shorten_promise(dir, promised, promise));
        let purge = PurgeDriver::new(config, store.clone(), groups.clone());
        let worker = drivers.worker("log purge").until(stop.clone());
        drivers.spawn("log purge", purge.run(worker, failures.clone()));
        let lease = config.raft.election_timeout_max;
        self.spawn(
            "stuck leaders",
            stuck::run(
                groups.clone(),
                fit.clone(),
                lease,
                failures.clone(),
                drivers.worker("stuck leaders"),
            ),
        );
        if log.metrics().damaged_places > 0 {
            store.note_damage("the Raft log was damaged");
            let (bytes, worker) = (config.raft_log.segment_bytes, drivers.worker("log rewrite"));
            let worker = worker.until(stop.clone());
            drivers.spawn("log rewrite", holes::rewrite(log.clone(), store.clone(), bytes, worker));
        }
        let shards = dropped::logged_shards(&log).collect();
        self.spawn("damaged files", discard_damaged(store, log, groups.clone(), shards));
        let (config, groups, roster) = (config.clone(), groups.clone(), roster.subscribe());
        self.spawn("bootstrap", bootstrap::run(config, groups, roster, transport, failures));
    }

    /// Starts a change of the groups, which runs after earlier ones, and to its end even if the caller
    /// gives up. Its result is `None` if the node is stopping.
    fn change<T: Send + 'static>(
        &self,
        change: impl Future<Output = T> + Send + 'static,
    ) -> BoxFuture<'static, Option<T>> {
        let inner = self.inner.clone();
        let task = self.inner.drivers.spawn("Raft groups", async move {
            let _changing = inner.changing.lock().await;
            if inner.stop.is_cancelled() { None } else { Some(change.await) }
        });
        Box::pin(async { task.await.ok()?? })
    }

    /// Opens the group of a shard, unless it is open. Handles from before it was closed stay stopped.
    ///
    /// # Errors
    /// If the replica cannot be loaded, or the node is stopping.
    pub fn open(&self, shard: ShardId) -> BoxFuture<'_, Result<Group, StartError>> {
        // Boxed for the same reason as the start.
        Box::pin(async move {
            let inner = self.inner.clone();
            let opened = self.change(async move { inner.open(shard).await }).await;
            opened.unwrap_or(Err(StartError::Stopping))
        })
    }

    /// [`open`](Self::open) for different shards at the same time.
    pub async fn open_together(&self, shards: Vec<ShardId>) -> Vec<Result<Group, StartError>> {
        let inner = self.inner.clone();
        let open = async move {
            let starts = Vec::from_iter(shards.into_iter().map(|shard| inner.open(shard)));
            join_all(starts).await
        };
        self.change(open).await.unwrap_or_else(|| vec![Err(StartError::Stopping)])
    }

    /// Prepares the log of a shard that is not open, and whose [first hosts](Roster::first_hosts) include this node.
    /// Returns whether this node should be its first leader.
    ///
    /// # Errors
    /// If the log has failed.
    pub fn begin_log(&self, shard: ShardId, hosts: &BTreeSet<NodeId>) -> Result<bool, StartError> {
        let Inner { config, node, .. } = &*self.inner;
        let is_new = bootstrap::begin_log(&node.log.group(shard.0.into()), hosts, &config.region);
        let leader = hosts.iter().cycle().nth(shard.0.into());
        let is_new = is_new.map_err(|problem| StartError::Group { shard, problem })?;
        Ok(is_new && leader == Some(&config.node_id))
    }

    /// Closes the group of a shard, if it is open. Afterwards, nothing here changes the shard's data
    /// or its log, and it holds no snapshot. A node that is stopping leaves that to
    /// [`Self::shutdown`], and gets no more answers from [`Self::ask_leader`].
    pub fn close(&self, shard: ShardId) -> BoxFuture<'_, ()> {
        let groups = self.inner.groups.clone();
        let close = async move {
            if let Some(group) = groups.remove(shard) {
                group.close().await;
            }
        };
        Box::pin(async { self.change(close).await.unwrap_or_default() })
    }

    /// Asks the leader of a shard whether this node is a member. If the group was closed before the
    /// call and the answer is no, the data may be deleted: the node must report it before it votes
    /// again. Takes a limited time.
    ///
    /// # Errors
    /// See [`NoAnswer`].
    pub fn ask_leader(&self, shard: ShardId) -> BoxFuture<'_, Result<LeaderAnswer, NoAnswer>> {
        Box::pin(async move {
            let leaders = self.inner.leaders();
            let answer = self.inner.stop.run_until_cancelled(leaders.ask(shard)).await;
            answer.unwrap_or(Err(NoAnswer::NoLeader))
        })
    }

    /// Removes the entries of a closed group whose data is deleted, and keeps its vote and position.
    /// Returns false if the log ends after what the leader had committed; a later answer will do.
    ///
    /// # Errors
    /// If the group is open, the answer is for another shard, or the log has failed.
    pub async fn drop_log(&self, shard: ShardId, answer: &LeaderAnswer) -> io::Result<bool> {
        if answer.shard != shard {
            return Err(io::Error::other(format!("the answer is for shard {}", answer.shard)));
        }
        let (groups, committed) = (self.inner.groups.clone(), answer.committed);
        let log = self.inner.node.log.group(u64::from(shard.0));
        let dropped = self.change(async move {
            if groups.get(shard).is_some() {
                return Err(io::Error::other(format!("the group of shard {shard} is open")));
            }
            dropped::drop_log(&log, committed).await
        });
        dropped.await.unwrap_or(Ok(false))
    }

    /// Removes the entries of a closed group whose children have replaced it. Needs no leader.
    ///
    /// # Errors
    /// If the group is open, or the log has failed.
    pub async fn drop_whole_log(&self, shard: ShardId) -> io::Result<()> {
        if self.group(shard).is_some() {
            return Err(io::Error::other(format!("the group of shard {shard} is open")));
        }
        dropped::drop_whole_log(&self.inner.node.log.group(u64::from(shard.0))).await
    }

    /// Purges what a closed replica has applied, before its data is discarded. It keeps its vote and the rest of its
    /// log, and is rebuilt when it opens again.
    ///
    /// # Errors
    /// If the log has failed.
    pub async fn purge_applied(&self, closed: &Group) -> io::Result<()> {
        if let Some(applied) = closed.store().applied() {
            continue_from(closed.log(), log_id_to_log(&log_id_from_position(applied)))?;
        }
        until_synced(closed.log()).await
    }

    /// Whether this node can only return with an empty data directory.
    pub fn is_refused(&self) -> bool {
        let identities = &self.inner.server.identities;
        identities.fence.has_retired() || identities.is_rejected.load(Ordering::Acquire)
    }

    pub fn fence(&self) -> Fence {
        self.inner.server.identities.fence.clone()
    }

    /// Whether the group of a shard is open, or this node has ever had a vote or an entry of it.
    pub fn has_state(&self, shard: ShardId) -> bool {
        self.group(shard).is_some() || has_state(&self.inner.node.log.group(u64::from(shard.0)))
    }

    /// See [`crate::has_log`].
    pub fn has_log(&self, shard: ShardId) -> bool {
        dropped::has_log(&self.inner.node.log, shard)
    }

    /// Follows the region's roster from now on: connects to its nodes, and changes the members of
    /// the groups that this node leads until they agree with it. Does nothing while it is empty.
    pub fn follow(&self, roster: &watch::Receiver<Arc<Roster>>) {
        let (inner, latest) = (self.inner.clone(), roster.clone());
        let worker = inner.drivers.worker("Raft connections").every(CONNECT_INTERVAL);
        let mut worker = worker.waking_on(roster.clone());
        self.spawn("Raft connections", async move {
            let (mut connected, mut unasked) = (BTreeSet::new(), Vec::new());
            while let Some(_pass) = worker.next_pass().await {
                let roster = latest.borrow().clone();
                let is_new = !Arc::ptr_eq(&roster, &inner.roster.borrow());
                let members = inner.members(&roster);
                if roster.version > 0 && (is_new || members != connected) {
                    inner.connect(&roster, &members);
                    connected = members;
                }
                if is_new {
                    inner.roster.send_replace(roster.clone());
                }
                if inner.may_be_removed(&roster) {
                    // This node may not learn that no group needs it any more. Its peers say so.
                    let transport = &inner.server.transport;
                    if unasked.is_empty() {
                        unasked = transport.nodes();
                    }
                    if let Some(peer) = unasked.pop() {
                        let _ = transport.query_groups(peer, QUERY_TIMEOUT).await;
                    }
                }
            }
        });
    }

    /// Writes later entries at this release level. All nodes of the region must support it.
    pub fn write_at(&self, level: u32) {
        let level = if Bug::IgnoredLevel.is_on() { self.inner.config.level } else { level };
        self.inner.node.batcher.set_level(level);
    }

    fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.inner.drivers.spawn(name, self.inner.stop.clone().run_until_cancelled_owned(task));
    }

    /// Waits for `pause` whether other nodes know this one as a member of another region, which is then
    /// a failure ([`Self::failures`]). Otherwise, a node that has lost its disk would serve an empty region at
    /// its old address. For the node that has created its region, before it serves clients.
    ///
    /// # Errors
    /// The failure.
    pub async fn confirm_region(&self, pause: Duration) -> Result<(), String> {
        let mut failures = self.failures();
        let failed = tokio::time::timeout(pause, failures.wait_for(Option::is_some)).await;
        if let Ok(Ok(failure)) = failed {
            return Err(failure.clone().unwrap_or_default());
        }
        self.inner.server.is_unconfirmed.store(false, Ordering::Release);
        Ok(())
    }

    /// Returns the group of a shard, if it is open.
    pub fn group(&self, shard: ShardId) -> Option<Group> {
        self.inner.groups.get(shard)
    }

    /// Returns the open groups, ordered by shard.
    pub fn groups(&self) -> Vec<Group> {
        self.inner.groups.all()
    }

    /// Returns the gRPC service of the Raft port. Its server should set `tcp_nodelay` and a TCP or
    /// HTTP/2 keep-alive.
    pub fn raft_service(&self) -> RaftServiceServer<Server> {
        RaftServiceServer::from_arc(self.inner.server.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Reports the first failure that the process cannot recover from, such as a stopped Raft core,
    /// a failed sync of the log, or a rejected identity. The process must report it and exit.
    pub fn failures(&self) -> watch::Receiver<Option<String>> {
        self.inner.node.failures.subscribe()
    }

    /// Accepts nodes with another setting `join` from now on, because the region's data decides.
    pub fn settle_join(&self) {
        self.inner.server.identities.settle_join();
    }

    /// Whether files of the data store are damaged. The process must exit then; the next start
    /// repairs them.
    pub fn is_damaged(&self) -> bool {
        self.inner.node.store.watch_damage().borrow().is_some()
    }

    /// The nodes that are fit to lead. Updated by the service that probes the other nodes.
    pub fn fit(&self) -> &FitNodes {
        &self.inner.fit
    }

    /// Transfers the leadership of every group that this node leads and others vote in, before it
    /// shuts down. Returns the number of those that it still leads after `limit`.
    pub async fn transfer_leadership(&self, limit: Duration) -> usize {
        let open = self.groups();
        let groups: Vec<&Group> = open.iter().collect();
        let mut successors = self.inner.fit.successors();
        // This node shuts down, so an unfit leader is better than none.
        successors.push(self.inner.server.transport.nodes().into_iter().map(NodeId).collect());
        transfer_leaders(&groups, &successors, limit).await
    }

    /// Stops all groups and flushes the data store, so that the next start has nothing to replay.
    /// Pending proposals and reads fail. Idempotent.
    pub async fn shutdown(&self) {
        self.inner.stop.cancel();
        self.inner.drivers.wait().await;
        join_all(self.groups().iter().map(Group::shutdown)).await;
        self.inner.node.helpers.abort();
        self.inner.node.helpers.wait().await;
        let store = self.inner.node.store.clone();
        if let Err(error) = run_blocking(move || store.flush()).await {
            tracing::warn!(%error, "the final flush failed; the next start replays the log");
        }
    }

    /// Returns the numbers of appends sent since the start: with entries, and without.
    pub fn appends_sent(&self) -> (u64, u64) {
        let sent = &self.inner.server.transport.appends_sent;
        (sent.with_entries.load(Ordering::Relaxed), sent.empty.load(Ordering::Relaxed))
    }
}

/// The hooks for tests.
#[cfg(feature = "testing")]
impl Consensus {
    /// Number of snapshot chunks sent since the start.
    pub fn snapshot_chunks_sent(&self) -> u64 {
        self.inner.server.faults.chunks_sent()
    }

    /// Suspends or resumes snapshot transfers from this node.
    pub fn suspend_snapshots(&self, suspended: bool) {
        self.inner.server.faults.suspend_transfers(suspended);
    }

    /// Suspends snapshot transfers from this node once it has sent this many chunks.
    pub fn suspend_snapshots_after(&self, chunks: u64) {
        self.inner.server.faults.suspend_transfers_after(chunks);
    }

    /// Breaks the next snapshot transfer from this node, once, after some chunks.
    pub fn break_snapshot_after(&self, chunks: u64) {
        self.inner.server.faults.break_transfer_after(chunks);
    }

    /// Partitions this node from exactly these peers, in both directions.
    pub fn partition_from(&self, peers: &[NodeId]) {
        self.inner.server.faults.partition(peers.iter().map(|peer| peer.0).collect());
    }

    /// Delays the answers to appends that this peer sends from now on.
    pub fn delay_answers(&self, peer: NodeId) {
        self.inner.server.faults.delay_answers(peer.0);
    }

    /// Delays each answer to a heartbeat or to a question for votes.
    pub fn delay_confirmations(&self, delay: Duration) {
        self.inner.server.faults.delay_confirmations(delay);
    }

    /// Delivers the oldest delayed answer to a peer.
    pub fn release_answer(&self, peer: NodeId) {
        self.inner.server.faults.release_answer(peer.0);
    }
}

/// Reports damage that a read has found: compaction would fail on it next.
fn report_damage(store: &Store, failures: &Failures) -> impl Future<Output = ()> + use<> {
    let (mut damage, failures) = (store.watch_damage(), failures.clone());
    async move {
        if let Ok(found) = damage.wait_for(Option::is_some).await {
            failures.report(format!("the data store: {}", found.as_deref().unwrap_or_default()));
        }
    }
}

fn check(config: &ConsensusConfig) -> Result<(), StartError> {
    if config.shard_count == 0 {
        return Err(StartError::Config("there must be at least one shard".to_owned()));
    }
    let mut ids = BTreeSet::new();
    for peer in &config.peers {
        if !ids.insert(peer.node_id.0) {
            return Err(StartError::Config(format!("node {} is listed twice", peer.node_id)));
        }
    }
    config.raft(0).map_err(|error| StartError::Config(error.to_string()))?;
    Ok(())
}
