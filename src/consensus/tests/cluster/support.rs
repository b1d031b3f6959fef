//! Nodes with a real log, data store and sockets. Each has its own runtime, so that killing it ends
//! its tasks and connections at once, like killing a process.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::time::Instant;
use tombolo_consensus::{AppliedCommand, Consensus, ConsensusConfig, Group, PeerAddress, Serve};
use tombolo_core::command::{Operation, Write};
use tombolo_core::roster::{Addresses, Roster, RosterNode};
use tombolo_core::{
    Actor, Command, Content, HybridTime, NamespaceId, NodeId, RegionId, Rule, ShardId, level,
};
use tombolo_net::{Callers, Listener, Security};
use tombolo_raftlog::RaftLog;
use tombolo_settings::defaults;
use tombolo_storage::{Store, StoreConfig};
use tombolo_testing::{TIMEOUT, free_ports};
use tonic::transport::server::TcpIncoming;

pub(crate) const SHARD: ShardId = ShardId(0);
pub(crate) const CATALOG: ShardId = ShardId(1);

pub(crate) struct Node {
    pub(crate) id: u64,
    pub(crate) directory: PathBuf,
    /// The latest roster that it knows.
    roster: watch::Sender<Arc<Roster>>,
    running: Option<Running>,
}

struct Running {
    runtime: Runtime,
    consensus: Consensus,
    /// The last group of shard 0.
    group: Option<Group>,
    log: RaftLog,
    store: Store,
}

/// A region.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    /// The number of nodes that create the groups.
    founders: u64,
    addresses: Vec<SocketAddr>,
    change: Box<dyn Fn(&mut ConsensusConfig)>,
    clock: AtomicU64,
    _root: TempDir,
}

impl Cluster {
    /// Starts three nodes. `change` adjusts the settings of each.
    pub(crate) async fn start(change: impl Fn(&mut ConsensusConfig) + 'static) -> Self {
        Self::start_with(3, change).await
    }

    /// Starts as many nodes as `founders`.
    pub(crate) async fn start_with(
        founders: u64,
        change: impl Fn(&mut ConsensusConfig) + 'static,
    ) -> Self {
        tombolo_testing::log::start_if_wanted();
        let root = tempfile::tempdir().unwrap();
        let addresses = (0..founders).map(|_| free_ports(1)).collect();
        let mut cluster = Self {
            nodes: (1..=founders).map(|id| Node::new(id, root.path())).collect(),
            founders,
            addresses,
            change: Box::new(change),
            clock: AtomicU64::new(1),
            _root: root,
        };
        for id in 1..=founders {
            cluster.restart(id).await;
        }
        cluster
    }

    /// Starts another node, with an empty directory. It becomes a member when the others follow a
    /// roster that has it.
    pub(crate) async fn join(&mut self) -> u64 {
        let id = self.nodes.len() as u64 + 1;
        self.addresses.push(free_ports(1));
        self.nodes.push(Node::new(id, self._root.path()));
        self.restart(id).await;
        id
    }

    /// The roster of a region that has these nodes.
    pub(crate) fn roster(&self, level: u32, nodes: impl IntoIterator<Item = u64>) -> Arc<Roster> {
        let entry = |id: u64| {
            let config = self.config(id);
            let own = config.peers.iter().find(|peer| peer.node_id.0 == id).unwrap();
            let addresses = Addresses { raft: own.raft.clone(), ..Addresses::default() };
            let directory = config.directory_id;
            (NodeId(id), RosterNode { directory, addresses, is_drained: false })
        };
        Arc::new(Roster::new(level, nodes.into_iter().map(entry)))
    }

    /// Lets the running nodes follow a roster that has these nodes.
    pub(crate) fn change_nodes(&self, nodes: impl IntoIterator<Item = u64>) {
        let roster = self.roster(level::NEWEST, nodes);
        for node in self.running() {
            node.follow(&roster);
        }
    }

    /// Returns the settings of a node.
    pub(crate) fn config(&self, id: u64) -> ConsensusConfig {
        let node = self.node(id);
        let directory_id = format!("directory-{}", node.directory.display()).replace('/', "-");
        let peers = (1..)
            .zip(&self.addresses)
            .map(|(id, address)| PeerAddress { node_id: NodeId(id), raft: address.to_string() });
        let mut config = ConsensusConfig {
            level: level::NEWEST,
            cluster_id: "test".into(),
            region: "us".into(),
            region_number: 1,
            region_joins: None,
            node_id: NodeId(id),
            directory_id,
            has_new_directory: false,
            is_new_region: false,
            has_joined: self.founders < id,
            is_placed: false,
            shard_count: 2,
            catalog_shard: CATALOG,
            open_shards: [SHARD].into(),
            snapshot_bytes_per_second: u64::MAX,
            peers: peers.collect(),
            security: Security::plaintext(),
            tasks: tombolo_tasks::Tasks::default(),
            state_dir: node.directory.join("state"),
            raft: defaults(),
            raft_log: defaults(),
            storage: defaults(),
        };
        (self.change)(&mut config);
        config
    }

    /// Changes the settings of nodes that are started from now on.
    pub(crate) fn configure(&mut self, change: impl Fn(&mut ConsensusConfig) + 'static) {
        self.change = Box::new(change);
    }

    /// Starts a stopped node.
    pub(crate) async fn restart(&mut self, id: u64) {
        self.restart_together(&[id]).await;
    }

    /// Starts stopped nodes that may wait for each other.
    pub(crate) async fn restart_together(&mut self, ids: &[u64]) {
        let starts = Vec::from_iter(ids.iter().map(|&id| {
            let config = self.config(id);
            let address = self.addresses[usize::try_from(id).unwrap() - 1];
            let (directory, roster) =
                (self.node(id).directory.clone(), self.node(id).roster.subscribe());
            tokio::task::spawn_blocking(move || {
                Running::start(&directory, address, config, &roster)
            })
        }));
        for (&id, start) in ids.iter().zip(starts) {
            self.node_mut(id).running = Some(start.await.unwrap());
        }
    }

    /// Kills a node without a clean shutdown.
    pub(crate) async fn kill(&mut self, id: u64) {
        let running = self.node_mut(id).running.take().unwrap();
        tokio::task::spawn_blocking(move || running.kill()).await.unwrap();
    }

    pub(crate) fn node(&self, id: u64) -> &Node {
        self.nodes.iter().find(|node| node.id == id).unwrap()
    }

    pub(crate) fn node_mut(&mut self, id: u64) -> &mut Node {
        self.nodes.iter_mut().find(|node| node.id == id).unwrap()
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.running.is_some())
    }

    /// Returns all nodes except `id`.
    pub(crate) fn others<T: FromIterator<NodeId>>(&self, id: u64) -> T {
        self.nodes.iter().map(|node| node.id).filter(|other| *other != id).map(NodeId).collect()
    }

    /// Waits until a running node confirms that it leads shard 0.
    pub(crate) async fn leader(&self) -> u64 {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            for node in self.running() {
                let barrier = node.group().read_barrier();
                let barrier = tokio::time::timeout(Duration::from_millis(500), barrier).await;
                if matches!(barrier, Ok(Ok(_))) {
                    return node.id;
                }
            }
            assert!(Instant::now() < deadline, "no leader");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Returns the leader of shard 0. The other running nodes start no elections from now on.
    pub(crate) async fn permanent_leader(&self) -> u64 {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let leader = self.leader().await;
            if self.keep_leader(leader).await {
                return leader;
            }
            assert!(Instant::now() < deadline, "no node stays the leader");
        }
    }

    /// Makes a node the leader of shard 0.
    pub(crate) async fn make_leader(&self, id: u64) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let leader = self.leader().await;
            if leader == id {
                return;
            }
            assert!(Instant::now() < deadline, "node {id} does not become the leader");
            let successors = BTreeSet::from([NodeId(id)]);
            self.node(leader).group().transfer_leadership_to(&successors, TIMEOUT / 10).await;
        }
    }

    /// Like [`Self::make_leader`], and the other running nodes start no elections from now on.
    pub(crate) async fn make_permanent_leader(&self, id: u64) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            self.make_leader(id).await;
            if self.keep_leader(id).await {
                return;
            }
            assert!(Instant::now() < deadline, "node {id} does not stay the leader");
        }
    }

    /// Suppresses the elections of the other nodes. Undoes that and returns false if one of them may
    /// have replaced the leader before.
    async fn keep_leader(&self, leader: u64) -> bool {
        self.running().for_each(|node| node.group().suppress_elections(node.id != leader));
        let barrier = tokio::time::timeout(TIMEOUT / 10, self.node(leader).group().read_barrier());
        let is_confirmed = matches!(barrier.await, Ok(Ok(_)));
        if !is_confirmed {
            self.allow_elections();
        }
        is_confirmed
    }

    /// Lets all running nodes start elections in shard 0 again.
    pub(crate) fn allow_elections(&self) {
        self.running().for_each(|node| node.group().suppress_elections(false));
    }

    /// Writes through the leader, and retries until the write is acknowledged.
    pub(crate) async fn put(&self, key: &str, value: &[u8]) -> AppliedCommand {
        let command = self.write(key, value);
        let deadline = Instant::now() + TIMEOUT;
        loop {
            for node in self.running() {
                let proposal = node.group().propose(command.clone());
                let answer = tokio::time::timeout(Duration::from_secs(3), proposal).await;
                if let Ok(Ok(proposed)) = answer {
                    return proposed;
                }
            }
            assert!(Instant::now() < deadline, "the write was not acknowledged in time");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Encodes a write that supersedes all earlier ones of its key.
    pub(crate) fn write(&self, key: &str, value: &[u8]) -> Bytes {
        let time = HybridTime::new(self.clock.fetch_add(1, Ordering::Relaxed), 0).unwrap();
        Command::Write(Write {
            namespace: NamespaceId::DEFAULT,
            rule: Rule::Lww,
            actor: Actor { region: RegionId(1), incarnation: 1 },
            time,
            request: None,
            checks: Vec::new(),
            operations: vec![Operation {
                key: Bytes::copy_from_slice(key.as_bytes()),
                content: Content::value(Bytes::copy_from_slice(value)),
                context: None,
            }],
            mutations: Vec::new(),
            extent: Default::default(),
            stamp: None,
            erased_until: None,
        })
        .to_bytes()
    }

    /// Waits until all running nodes have applied `index`.
    pub(crate) async fn wait_until_applied(&self, index: u64) {
        for node in self.running() {
            let mut applied = node.group().applied();
            let reached = applied.wait_for(|applied| index <= *applied);
            let reached = tokio::time::timeout(TIMEOUT, reached).await;
            let (id, states) = (node.id, || String::from_iter(self.running().map(Node::state)));
            assert!(matches!(reached, Ok(Ok(_))), "node {id} did not apply {index}{}", states());
        }
    }
}

impl Node {
    fn new(id: u64, root: &Path) -> Self {
        let directory = root.join(id.to_string());
        Self { id, directory, roster: watch::Sender::default(), running: None }
    }

    /// Makes this the latest roster that the node knows.
    pub(crate) fn follow(&self, roster: &Arc<Roster>) {
        self.roster.send_replace(roster.clone());
    }

    pub(crate) fn consensus(&self) -> &Consensus {
        &self.running.as_ref().unwrap().consensus
    }

    pub(crate) fn log(&self) -> &RaftLog {
        &self.running.as_ref().unwrap().log
    }

    /// Waits for the log's pending writes, of which a copy of its files could get only a part.
    pub(crate) fn sync_log(&self) {
        let (done, synced) = std::sync::mpsc::channel();
        self.log().group(0).append(Vec::new(), Box::new(move |it| drop(done.send(it)))).unwrap();
        synced.recv_timeout(TIMEOUT).unwrap().unwrap();
    }

    /// Shard 0.
    pub(crate) fn group(&self) -> &Group {
        self.running.as_ref().unwrap().group.as_ref().unwrap()
    }

    pub(crate) fn store(&self) -> &Store {
        &self.running.as_ref().unwrap().store
    }

    /// Describes the replica of shard 0 in a new line, for the message of a failed test.
    fn state(&self) -> String {
        let (group, failure) = (self.group(), self.consensus().failures().borrow().clone());
        let errors =
            Vec::from_iter(group.tasks().reports().into_iter().flat_map(|it| it.last_error));
        let (id, log, metrics) = (self.id, self.log().group(0).state(), group.metrics());
        format!("\nnode {id}: {metrics:?}, {log:?}, failure: {failure:?}, last errors: {errors:?}")
    }

    /// Opens shard 0 again.
    pub(crate) async fn open(&mut self) {
        let group = self.open_group(SHARD).await;
        self.running.as_mut().unwrap().group = Some(group);
    }

    pub(crate) async fn open_group(&self, shard: ShardId) -> Group {
        let running = self.running.as_ref().unwrap();
        let consensus = running.consensus.clone();
        running.runtime.spawn(async move { consensus.open(shard).await }).await.unwrap().unwrap()
    }

    /// Reads the value of a key from this node.
    pub(crate) fn value(&self, key: &str) -> Option<Bytes> {
        let record = self.group().store().record(NamespaceId::DEFAULT, key.as_bytes()).unwrap()?;
        record.live_at(HybridTime::ZERO).next().map(|(_, value)| value.clone())
    }

    /// Waits until this leader has a recent response of a follower, and so retains the log for it.
    pub(crate) async fn wait_for_response(&self, follower: u64) {
        let responds = |node: &Self| {
            let age = node.group().metrics().acked_millis.get(&follower).copied().flatten();
            age.filter(|millis| *millis < 2000)
        };
        self.until(&format!("node {follower} does not respond"), responds).await;
    }

    /// Waits until `check` returns a result. `what` describes the failure.
    pub(crate) async fn until<T>(
        &self,
        what: &str,
        mut check: impl FnMut(&Self) -> Option<T>,
    ) -> T {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Some(found) = check(self) {
                return found;
            }
            assert!(Instant::now() < deadline, "node {}: {what}", self.id);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

impl Running {
    fn start(
        directory: &Path,
        address: SocketAddr,
        config: ConsensusConfig,
        roster: &watch::Receiver<Arc<Roster>>,
    ) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        let log_config = tombolo_raftlog::Config {
            segment_bytes: config.raft_log.segment_bytes.min(4 << 20),
            cache_bytes: 4 << 20,
            spare_segments: 1,
        };
        let store_config = StoreConfig {
            block_cache_bytes: 4 << 20,
            memtable_bytes: 8 << 20,
            reserve_bytes: 0,
            ..StoreConfig::default()
        };
        std::fs::create_dir_all(directory).unwrap();
        let (log, _) = RaftLog::open(&directory.join("log"), log_config).unwrap();
        let store = Store::open(&directory.join("data"), store_config).unwrap();
        let consensus = runtime.block_on(async {
            let listener = tokio::net::TcpListener::bind(address).await.unwrap();
            let (level, listener) = (config.level, Arc::new(listener));
            let port = Listener::new(listener.clone(), &config.security, Callers::OwnRegion);
            let serve: Serve = Box::new(|raft| {
                let server = tonic::transport::Server::builder().add_service(raft);
                Box::pin(async { server.serve_with_incoming(port.into_stream()).await.unwrap() })
            });
            let consensus =
                Consensus::start(config, log.clone(), store.clone(), serve).await.unwrap();
            consensus.write_at(level);
            let server = tonic::transport::Server::builder().add_service(consensus.raft_service());
            let incoming =
                TcpIncoming::from(Arc::into_inner(listener).unwrap()).with_nodelay(Some(true));
            tokio::spawn(server.serve_with_incoming(incoming));
            consensus.follow(roster);
            consensus
        });
        Self { runtime, group: consensus.group(SHARD), consensus, log, store }
    }

    fn kill(self) {
        drop((self.consensus, self.group, self.store));
        self.runtime.shutdown_timeout(Duration::from_secs(10));
        self.log.close();
    }
}

impl Drop for Cluster {
    /// Uses a thread, because a runtime must not be dropped inside another one.
    fn drop(&mut self) {
        let running: Vec<_> =
            self.nodes.iter_mut().filter_map(|node| node.running.take()).collect();
        let ended = std::thread::spawn(move || running.into_iter().for_each(Running::kill));
        assert!(ended.join().is_ok() || std::thread::panicking());
    }
}
