//! All Raft groups of a node: one log, one data store, one set of connections.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tombolo_core::level::outdated;
use tombolo_core::roster::Roster;
use tombolo_core::{NodeId, ShardId};
use tombolo_proto::internal::v1::raft_service_server::RaftServiceServer;
use tombolo_raftlog::RaftLog;
use tombolo_sabotage::Bug;
use tombolo_storage::Store;
use tombolo_tasks::Tasks;

use crate::balance::{FitNodes, transfer_leaders};
use crate::bootstrap;
use crate::config::ConsensusConfig;
use crate::group::{Failures, Group, Node};
use crate::network::client::{MESSAGE_BYTES_MAX, Timeouts, Transport};
use crate::network::faults::Faults;
use crate::network::identity::{Identities, IdentityError, Local};
use crate::network::server::Server;
use crate::network::snapshot::{Receiver, TRANSFERS_MAX};
use crate::propose::Batcher;
use crate::purge::PurgeDriver;
use crate::quarantine::{record_promise, shorten_promise};
use crate::rebuild::Rebuilder;
use crate::regression;
use crate::steward;
use crate::stuck;
use crate::types::run_blocking;

/// Timeout for a peer to receive one snapshot chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
/// Time between two comparisons of the connections with the region's nodes.
const CONNECT_INTERVAL: Duration = Duration::from_millis(500);
/// Time limit for a peer's answer to a node that was removed.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a peer to install a snapshot that it has received.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(120);

/// The reason the consensus layer cannot start. Every case needs an operator.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The settings are invalid or contradict each other.
    #[error("{0}")]
    Config(String),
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
}

/// The consensus layer of a node. Cheap to clone.
#[derive(Clone)]
pub struct Consensus {
    inner: Arc<Inner>,
}

tombolo_tasks::thread_safe!(Consensus { inner });

struct Inner {
    config: ConsensusConfig,
    groups: Vec<Group>,
    batcher: Batcher,
    fit: FitNodes,
    server: Arc<Server>,
    store: Store,
    faults: Arc<Faults>,
    failures: Failures,
    stop: CancellationToken,
    /// They end when `stop` fires, before the groups do.
    drivers: Tasks,
    /// They serve the groups, and are aborted when those have stopped.
    helpers: Tasks,
}

impl Inner {
    /// Connects to the nodes of the roster. Those that were removed stay connected
    /// while they are members of a group, because it may need their votes until then.
    fn connect(&self, roster: &Roster) {
        let own = self.config.node_id;
        let mut members: BTreeSet<u64> = self.groups.iter().flat_map(Group::members).collect();
        if self.groups.iter().any(|group| group.rebuild().is_running()) {
            // The members of such a group are unknown.
            members.extend(roster.removed.keys().map(|node| node.0));
        }
        if roster.has_removed(own) && !members.contains(&own.0) {
            self.failures.report(IdentityError::Removed(own.0).to_string());
            return;
        }
        if self.config.level < roster.level {
            self.failures.report(outdated(roster.level, self.config.level));
            return;
        }
        self.server.identities.follow(roster, &members);
        let others = roster.connected(&members).filter(|(id, _)| **id != own);
        let targets = others.map(|(id, node)| self.config.target(*id, &node.addresses.raft));
        if let Err(error) = self.server.transport.set_peers(targets, &members) {
            tracing::error!(%error, "cannot connect to the nodes of the region");
        }
    }
}

impl std::fmt::Debug for Consensus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Consensus")
            .field("groups", &self.inner.groups.len())
            .finish_non_exhaustive()
    }
}

impl Consensus {
    /// Loads and starts all groups. Groups that do not exist yet are created in the background, as
    /// soon as enough peers respond.
    ///
    /// Serve [`raft_service`](Self::raft_service) immediately afterwards: elections fail until
    /// then.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn start(
        config: ConsensusConfig,
        log: RaftLog,
        store: Store,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        // A future is compiled in the crate that boxes or polls it, and this one contains all of
        // openraft. Here, development builds optimize it, and compile it once.
        Box::pin(Self::start_groups(config, log, store))
    }

    async fn start_groups(
        config: ConsensusConfig,
        log: RaftLog,
        store: Store,
    ) -> Result<Self, StartError> {
        check(&config)?;
        let (failures, helpers) = (Failures::new(), config.tasks.group());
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
        let identities = Identities::open(local, &config.state_dir, &peers);
        let identities = Arc::new(identities.map_err(StartError::Identity)?);
        let promise = config.raft.promise();
        let promised = record_promise(&config.state_dir, promise).map_err(StartError::Promise)?;
        let faults = Arc::new(Faults::default());
        let timeouts = Timeouts {
            connect: config.raft.election_timeout_min,
            append: (config.raft.election_timeout_max * 2).max(Duration::from_secs(2)),
            chunk: CHUNK_TIMEOUT,
            install: INSTALL_TIMEOUT,
        };
        let others = config.peers.iter().filter(|peer| peer.node_id != config.node_id);
        let transport = Arc::new(Transport::new(
            identities.clone(),
            faults.clone(),
            timeouts,
            Arc::new(Semaphore::new(TRANSFERS_MAX)),
            helpers.clone(),
            failures.clone(),
        ));
        let targets = others.map(|peer| config.target(peer.node_id, &peer.raft));
        transport
            .set_peers(targets, &BTreeSet::new())
            .map_err(|error| StartError::Config(error.to_string()))?;
        regression::check(&log, config.shard_count, &transport).await;

        let batcher = Batcher::new(helpers.clone());
        let node = Node {
            transport: transport.clone(),
            batcher: batcher.clone(),
            helpers: helpers.clone(),
            failures: failures.clone(),
        };
        let mut groups: Vec<Group> = Vec::with_capacity(usize::from(config.shard_count));
        for number in 0..config.shard_count {
            let shard = ShardId(number);
            let group_log = log.group(u64::from(number));
            let started = Group::start(&config, shard, group_log, &store, node.clone(), promised);
            match started.await {
                Ok(group) => groups.push(group),
                Err(problem) => {
                    join_all(groups.iter().map(Group::shutdown)).await;
                    return Err(StartError::Group { shard, problem });
                }
            }
        }

        let replicas = groups.iter().map(|it| (u64::from(it.shard().0), it.replica().clone()));
        let replicas: BTreeMap<_, _> = replicas.collect();
        let (stop, drivers) = (CancellationToken::new(), config.tasks.group());
        let server = Arc::new(Server {
            stop: stop.clone(),
            identities,
            faults: faults.clone(),
            transport: transport.clone(),
            groups: Arc::new(RwLock::new(replicas)),
            receiver: Arc::new(Receiver::new(store.clone(), CHUNK_TIMEOUT)),
            failures: failures.clone(),
            has_new_directory: config.has_new_directory,
            is_unconfirmed: AtomicBool::new(config.is_new_region),
            logged_rejections: Mutex::default(),
        });
        let fit = FitNodes::default();
        let inner = Inner {
            config,
            groups,
            batcher,
            fit,
            server,
            store,
            faults,
            failures,
            stop,
            drivers,
            helpers,
        };
        let consensus = Self { inner: Arc::new(inner) };
        consensus.start_drivers(promised);
        Ok(consensus)
    }

    /// `promised` is the longest promise that this node may have given to a leader.
    fn start_drivers(&self, promised: Duration) {
        let Inner { config, groups, batcher, fit, server, store, failures, stop, drivers, .. } =
            &*self.inner;
        self.spawn("damage report", report_damage(store, failures));
        self.spawn("proposals", batcher.clone().run());
        let (dir, promise) = (config.state_dir.clone(), config.raft.promise());
        self.spawn("lease record", shorten_promise(dir, promised, promise));
        let purge = PurgeDriver::new(config, store.clone(), groups.clone());
        drivers.spawn("log purge", purge.run(stop.clone(), failures.clone()));
        let lease = config.raft.election_timeout_max;
        self.spawn(
            "stuck leaders",
            stuck::run(groups.clone(), fit.clone(), lease, failures.clone()),
        );
        let transport = server.transport.clone();
        let rebuild = Rebuilder::new(store.clone(), transport.clone(), server.receiver.clone());
        self.spawn("rebuild", rebuild.run(groups.clone()));
        let bootstrap = bootstrap::run(config.clone(), groups.clone(), transport, failures.clone());
        self.spawn("bootstrap", bootstrap);
    }

    /// Follows the region's roster from now on: connects to its nodes, and changes the members of
    /// the groups that this node leads until they agree with it. Does nothing while it is empty.
    pub fn follow(&self, roster: &watch::Receiver<Arc<Roster>>) {
        let (inner, latest) = (self.inner.clone(), roster.clone());
        self.spawn("Raft connections", async move {
            loop {
                let roster = latest.borrow().clone();
                if roster.version > 0 {
                    inner.connect(&roster);
                }
                if roster.has_removed(inner.config.node_id) {
                    // This node may not learn that no group needs it any more. Its peers say so.
                    let transport = &inner.server.transport;
                    for peer in transport.nodes() {
                        let _ = transport.query_groups(peer, QUERY_TIMEOUT).await;
                    }
                }
                tokio::time::sleep(CONNECT_INTERVAL).await;
            }
        });
        for group in &self.inner.groups {
            let region = self.inner.config.region.clone();
            self.spawn("Raft members", steward::run(group.clone(), region, roster.clone()));
        }
    }

    /// Writes later entries at this release level. All nodes of the region must support it.
    pub fn write_at(&self, level: u32) {
        let level = if Bug::IgnoredLevel.is_on() { self.inner.config.level } else { level };
        self.inner.batcher.set_level(level);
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

    /// Returns the group of a shard; `None` if there is no such shard.
    pub fn group(&self, shard: ShardId) -> Option<&Group> {
        self.inner.groups.get(usize::from(shard.0))
    }

    /// Returns all groups, ordered by shard.
    pub fn groups(&self) -> &[Group] {
        &self.inner.groups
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
        self.inner.failures.subscribe()
    }

    /// Accepts nodes with another setting `join` from now on, because the region's data decides.
    pub fn settle_join(&self) {
        self.inner.server.identities.settle_join();
    }

    /// Whether files of the data store are damaged. The process must exit then; the next start
    /// repairs them.
    pub fn is_damaged(&self) -> bool {
        self.inner.store.watch_damage().borrow().is_some()
    }

    /// The nodes that are fit to lead. Updated by the service that probes the other nodes.
    pub fn fit(&self) -> &FitNodes {
        &self.inner.fit
    }

    /// Transfers the leadership of every group that this node leads and others vote in, before it
    /// shuts down. Returns the number of those that it still leads after `limit`.
    pub async fn transfer_leadership(&self, limit: Duration) -> usize {
        let groups: Vec<&Group> = self.inner.groups.iter().collect();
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
        join_all(self.inner.groups.iter().map(Group::shutdown)).await;
        self.inner.helpers.abort();
        self.inner.helpers.wait().await;
        let store = self.inner.store.clone();
        if let Err(error) = run_blocking(move || store.flush()).await {
            tracing::warn!(%error, "the final flush failed; the next start replays the log");
        }
    }

    /// Returns the numbers of appends sent since the start: with entries, and without.
    pub fn appends_sent(&self) -> (u64, u64) {
        let sent = &self.inner.server.transport.appends_sent;
        (sent.with_entries.load(Ordering::Relaxed), sent.empty.load(Ordering::Relaxed))
    }

    /// Number of snapshot chunks sent since the start.
    pub fn snapshot_chunks_sent(&self) -> u64 {
        self.inner.faults.chunks_sent()
    }

    /// Suspends or resumes snapshot transfers from this node. For tests.
    #[cfg(feature = "testing")]
    pub fn suspend_snapshots(&self, suspended: bool) {
        self.inner.server.faults.suspend_transfers(suspended);
    }

    /// Suspends snapshot transfers from this node once it has sent this many chunks. For tests.
    #[cfg(feature = "testing")]
    pub fn suspend_snapshots_after(&self, chunks: u64) {
        self.inner.server.faults.suspend_transfers_after(chunks);
    }

    /// Breaks the next snapshot transfer from this node, once, after some chunks. For tests.
    #[cfg(feature = "testing")]
    pub fn break_snapshot_after(&self, chunks: u64) {
        self.inner.faults.break_transfer_after(chunks);
    }

    /// Partitions this node from exactly these peers, in both directions. For tests.
    #[cfg(feature = "testing")]
    pub fn partition_from(&self, peers: &[NodeId]) {
        self.inner.faults.partition(peers.iter().map(|peer| peer.0).collect::<BTreeSet<u64>>());
    }

    /// Delays the answers to appends that this peer sends from now on. For tests.
    #[cfg(feature = "testing")]
    pub fn delay_answers(&self, peer: NodeId) {
        self.inner.faults.delay_answers(peer.0);
    }

    /// Delivers the oldest delayed answer to a peer. For tests.
    #[cfg(feature = "testing")]
    pub fn release_answer(&self, peer: NodeId) {
        self.inner.faults.release_answer(peer.0);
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
