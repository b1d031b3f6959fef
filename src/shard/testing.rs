//! Replicas for tests that need no server.
#![expect(clippy::unwrap_used, reason = "a failure ends the test")]

use std::{path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::FutureExt as _;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tombolo_consensus::{Consensus, ConsensusConfig, PeerAddress};
use tombolo_core::{
    Actor, Command, Content, HybridTime, NamespaceId, NodeId, RegionId, ShardId,
    catalog::{Namespace, Region},
    command::{Operation, Write},
    encode_batch, level,
    reports::Report,
    token::TokenKey,
};
use tombolo_raftlog::RaftLog;
use tombolo_settings::defaults;
use tombolo_storage::{ApplyEntry, ApplyPayload, Position, ShardStore, Store, StoreConfig};
use tombolo_tasks::Tasks;
use tombolo_topology::{Clock, Encrypted, KnownSplits, Node, Nodes, Regions, Topology};

use crate::{Headroom, Shard, Shards, StartCheck};

const NODE: NodeId = NodeId(1);
const REGION: RegionId = RegionId(1);
const TIMEOUT: Duration = Duration::from_secs(120);

/// Opens the data of shard 0, without a Raft group.
pub fn open(dir: &Path) -> (Store, ShardStore) {
    let store = Store::open(dir, StoreConfig::default()).unwrap();
    let shard = store.shard(ShardId(0)).unwrap();
    (store, shard)
}

/// Applies one write of these values in the default namespace.
pub fn write(store: &ShardStore, records: impl Iterator<Item = (String, Bytes)>) {
    let operation = |(key, value): (String, Bytes)| Operation {
        key: key.into(),
        content: Content::value(value),
        context: None,
    };
    let write = Command::Write(Write {
        actor: Actor { region: REGION, incarnation: 1 },
        time: HybridTime::new(1, 0).unwrap(),
        operations: records.map(operation).collect(),
        ..Write::new(&Namespace::default_namespace())
    });
    let payload = ApplyPayload::Commands(encode_batch(level::NEWEST, 0, &[write.to_bytes()]));
    let index = store.applied().map_or(1, |applied| applied.index + 1);
    let position = Position { term: 1, node: 1, index };
    store.apply(&[ApplyEntry { position, payload }]).unwrap();
}

/// A client's write of one key.
pub fn write_of(namespace: &Namespace, key: impl AsRef<[u8]>, content: Content) -> Write {
    let key = Bytes::copy_from_slice(key.as_ref());
    Write { operations: vec![Operation { key, content, context: None }], ..Write::new(namespace) }
}

pub fn deadline() -> Instant {
    Instant::now() + TIMEOUT
}

/// Waits for a condition, and panics if that takes very long.
pub async fn wait_until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let deadline = deadline();
    while !condition().await {
        assert!(Instant::now() < deadline, "waited in vain until {what}");
        sleep(Duration::from_millis(10)).await;
    }
}

/// The only node of region 1. It leads one shard, with a real Raft log and data store, and has no sockets.
pub struct LoneNode {
    pub shards: Shards,
    pub dir: TempDir,
    /// Ends the background work of a test.
    pub shutdown: CancellationToken,
    consensus: Consensus,
    log: RaftLog,
}

impl LoneNode {
    /// Starts it in a cluster with this number of regions. The others exist only in [`hear_from`](Self::hear_from).
    pub async fn start(regions: u16) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let log_config = tombolo_raftlog::Config {
            segment_bytes: 1 << 20,
            cache_bytes: 1 << 20,
            spare_segments: 1,
        };
        let (log, _) = RaftLog::open(&dir.path().join("log"), log_config).unwrap();
        let store_config = StoreConfig { reserve_bytes: 0, ..StoreConfig::default() };
        let store = Store::open(&dir.path().join("data"), store_config).unwrap();
        let tasks = Tasks::default();
        let config = consensus_config(dir.path(), &tasks);
        let no_port = Box::new(|_| std::future::pending().boxed());
        let consensus = Consensus::start(config, log.clone(), store, no_port).await.unwrap();
        consensus.write_at(level::NEWEST);
        let shard = Shard::new(
            consensus.group(ShardId(0)).unwrap(),
            Arc::new(Clock::new(NODE, 1, Duration::from_secs(1))),
            Arc::new(Headroom::new(NODE, 0)),
            Arc::new(topology(regions)),
            Arc::default(),
        );
        let shards = Shards::new(shard.clone(), Vec::new(), tasks.clone());
        let shutdown = CancellationToken::new();
        tasks.spawn("catch-up", shards.clone().catch_up(shutdown.clone()));
        tasks.spawn("sizes", shards.clone().measure_sizes(shutdown.clone()));
        shards.caught_up().await;
        shards.set_start_check(&shard, StartCheck::Done);
        Self { shards, dir, shutdown, consensus, log }
    }

    pub fn shard(&self) -> &Shard {
        self.shards.catalog_shard()
    }

    /// Writes a key of the default namespace.
    pub async fn put(&self, key: &str, content: Content) {
        let write = write_of(&Namespace::default_namespace(), key, content);
        self.shard().write(&write, deadline()).await.unwrap();
    }

    /// Writes an entry of the catalog, and reads the catalog again.
    pub async fn put_in_catalog(&self, key: Bytes, entry: Bytes) {
        let write = write_of(&Namespace::catalog(), key, Content::value(entry));
        self.shard().write(&write, deadline()).await.unwrap();
        self.shards.reload_catalog().unwrap();
    }

    /// Another region reports that it has applied all that the default namespace has now.
    pub fn hear_from(&self, region: RegionId) {
        let shard = self.shard();
        let (local, members) = shard.store().frontier_and_members(NamespaceId::DEFAULT);
        let report = Report {
            region: shard.actor_of(region),
            frontier: local.clone(),
            members: members.clone(),
        };
        shard.peers().record_report(NamespaceId::DEFAULT, report, &members, &local);
    }

    pub async fn stop(self) {
        self.shutdown.cancel();
        self.consensus.shutdown().await;
        self.log.close();
    }
}

fn consensus_config(dir: &Path, tasks: &Tasks) -> ConsensusConfig {
    ConsensusConfig {
        level: level::NEWEST,
        cluster_id: "test".into(),
        region: "region-1".into(),
        region_number: REGION.0,
        region_joins: None,
        node_id: NODE,
        directory_id: "directory".into(),
        has_new_directory: true,
        is_new_region: false,
        has_joined: false,
        is_placed: false,
        shard_count: 1,
        catalog_shard: ShardId(0),
        open_shards: [].into(),
        snapshot_bytes_per_second: u64::MAX,
        peers: vec![PeerAddress { node_id: NODE, raft: "127.0.0.1:0".into() }],
        security: tombolo_net::Security::plaintext(),
        tasks: tasks.clone(),
        state_dir: dir.join("state"),
        raft: defaults(),
        raft_log: defaults(),
        storage: defaults(),
    }
}

fn topology(regions: u16) -> Topology {
    let region = |number| Region::new(RegionId(number), format!("region-{number}"), Vec::new());
    let [client, raft, link, http] = Default::default();
    let topology = Topology {
        fence: Default::default(),
        cluster_id: "test".into(),
        key: TokenKey::without_secret("test"),
        region: REGION,
        region_name: "region-1".into(),
        joins: false,
        node: NODE,
        process: 1,
        level: level::NEWEST,
        addresses: Default::default(),
        zone: None,
        placement: defaults(),
        other_addresses: Vec::new(),
        is_detached: false,
        original_addresses: Vec::new(),
        found_original: Default::default(),
        splits: KnownSplits::new(1),
        regions: Regions::new((1..=regions).map(region).collect(), false),
        nodes: Nodes::new(vec![Node { id: NODE, client, raft, link, http, is_drained: false }]),
        levels: Default::default(),
        policies: Default::default(),
        encrypted: Encrypted::new(false),
        configured_home: REGION,
    };
    (1..=regions).for_each(|number| topology.levels.raise(RegionId(number), level::NEWEST));
    topology
}
