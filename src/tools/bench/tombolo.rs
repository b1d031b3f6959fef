//! Calls to Tombolo.
//!
//! Routes like the client library: each call goes to the presumed leader of the key's shard, which
//! must not forward it. After a failure, the leaders are refreshed in the background. If a shard that a split
//! has created during the run redirects a call, it is sent once more, and the node may forward it.
//!
//! Connections are distributed over the nodes in proportion to the number of shards that they lead.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tombolo_client::Token;
use tombolo_core::key_hash::{SHARDS_MAX, shard_of_key};
use tombolo_net::{ChannelSecurity, address_of};
use tombolo_proto::v1;
use tombolo_proto::v1::cluster_service_client::ClusterServiceClient;
use tombolo_proto::v1::kv_service_client::KvServiceClient;
use tombolo_proto::v1::read_consistency::Level;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request};
use tonic_types::StatusExt as _;

use crate::args::BenchArgs;
use crate::target::{CALL_TIMEOUT, CHANNEL, Failure, Target, TargetClient, open, with_deadline};
use crate::workload::{Pairs, ScanRange};

/// How long a cluster may take to elect leaders before the run.
const LEADERS_TIMEOUT: Duration = Duration::from_secs(15);
/// Minimum time between two refreshes of the leaders.
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);

const CLIENT_NAME: &str = concat!("tombolo-bench/", env!("CARGO_PKG_VERSION"));
const NO_FORWARD: &str = "x-tombolo-no-forward";
const LINEARIZABLE: v1::ReadConsistency =
    v1::ReadConsistency { level: Some(Level::Linearizable(v1::Linearizable {})) };

/// For each shard, the index of the leading node.
type Leaders = Vec<Option<usize>>;

/// The newest known leaders of a region.
#[derive(Debug, Default)]
struct Topology {
    /// Client addresses by node id.
    nodes: BTreeMap<u64, String>,
    /// Term and node id of each shard's leader.
    leaders: Vec<(u64, Option<u64>)>,
    /// The ids of the shards.
    shard_ids: Arc<[u32]>,
}

/// How to reach nodes, and as whom.
#[derive(Clone, Debug)]
struct Access {
    security: ChannelSecurity,
    token: Option<Token>,
}

pub(crate) struct Tombolo {
    namespace: String,
    token: Option<Token>,
    nodes: Vec<Vec<Channel>>,
    connections: usize,
    /// Distinguishes the request ids of this process from those of others.
    client_base: u64,
    leaders: watch::Receiver<Arc<Leaders>>,
    stale: Arc<Notify>,
    refresher: JoinHandle<()>,
    initial_shards: Arc<[u32]>,
}

pub(crate) struct TomboloClient {
    namespace: String,
    token: Option<Token>,
    /// One stub per node.
    nodes: Vec<KvServiceClient<Channel>>,
    leader_updates: watch::Receiver<Arc<Leaders>>,
    leaders: Arc<Leaders>,
    stale: Arc<Notify>,
    request: v1::RequestId,
    initial_shards: Arc<[u32]>,
}

/// Waits until every shard has a leader, then connects to the leaders.
pub(crate) async fn connect(args: &BenchArgs) -> anyhow::Result<Tombolo> {
    let access = Access { security: args.security()?, token: args.token() };
    access.token.as_ref().map(Token::check).transpose()?;
    let topology = wait_for_leaders(&args.endpoints, &access).await?;
    let node_ids: Vec<u64> = topology.nodes.keys().copied().collect();
    let leaders = topology.leaders_among(&node_ids);

    let mut shards_led = vec![0; node_ids.len()];
    for &node in leaders.iter().flatten() {
        shards_led[node] += 1;
    }
    let counts = distribute(args.connection_count(), &shards_led);
    let mut nodes = Vec::with_capacity(node_ids.len());
    for (address, &count) in topology.nodes.values().zip(&counts) {
        nodes.push(match count {
            0 => vec![CHANNEL.open(address_of(address), &access.security)?],
            count => open(address, count, &access.security).await?,
        });
    }

    let (sender, receiver) = watch::channel(Arc::new(leaders));
    let stale = Arc::new(Notify::new());
    let (token, initial_shards) = (access.token.clone(), Arc::clone(&topology.shard_ids));
    let refresh = refresh(topology, node_ids, access, sender, Arc::clone(&stale));
    Ok(Tombolo {
        namespace: args.namespace.clone(),
        token,
        nodes,
        initial_shards,
        connections: counts.iter().sum(),
        client_base: rand::random::<u64>() & !u64::from(u32::MAX) | 1 << 63,
        leaders: receiver,
        stale,
        refresher: tokio::spawn(refresh),
    })
}

/// Distributes `connections` in proportion to the number of shards that each node leads. Every node
/// that leads a shard gets at least one, the others none.
fn distribute(connections: usize, shards_led: &[usize]) -> Vec<usize> {
    let leader_count = shards_led.iter().filter(|&&count| count > 0).count();
    let mut counts: Vec<usize> = shards_led.iter().map(|&count| usize::from(count > 0)).collect();
    for _ in leader_count..connections {
        // The next connection goes to the node with the most shards per connection.
        let next = (0..shards_led.len())
            .filter(|&node| shards_led[node] > 0)
            .max_by(|&a, &b| (shards_led[a] * counts[b], b).cmp(&(shards_led[b] * counts[a], a)));
        if let Some(node) = next {
            counts[node] += 1;
        }
    }
    counts
}

/// Waits for the election of leaders. Fails immediately if no node replies.
async fn wait_for_leaders(endpoints: &[String], access: &Access) -> anyhow::Result<Topology> {
    let mut topology = Topology::default();
    let deadline = Instant::now() + LEADERS_TIMEOUT;
    loop {
        topology.refresh(endpoints, access).await?;
        if topology.is_complete() {
            return Ok(topology);
        }
        let leaderless = topology.leaders.iter().filter(|(_, leader)| leader.is_none()).count();
        ensure!(Instant::now() < deadline, "{leaderless} shards have no leader");
        tokio::time::sleep(REFRESH_INTERVAL).await;
    }
}

/// Refreshes the leaders whenever a call failed.
async fn refresh(
    mut topology: Topology,
    node_ids: Vec<u64>,
    access: Access,
    leaders: watch::Sender<Arc<Leaders>>,
    stale: Arc<Notify>,
) {
    loop {
        stale.notified().await;
        let addresses: Vec<String> = topology.nodes.values().cloned().collect();
        // If no node replies, the calls fail, too, and are counted.
        topology.refresh(&addresses, &access).await.ok();
        leaders.send_replace(Arc::new(topology.leaders_among(&node_ids)));
        tokio::time::sleep(REFRESH_INTERVAL).await;
    }
}

impl Topology {
    /// Queries all nodes. Fails if none of them replies.
    async fn refresh(&mut self, addresses: &[String], access: &Access) -> anyhow::Result<()> {
        let mut outcome = Err(anyhow::anyhow!("no endpoint given"));
        for address in addresses {
            let channel = CHANNEL.open(address_of(address), &access.security)?;
            let mut request = Request::new(v1::GetClusterRequest {});
            if let Some(token) = &access.token {
                token.add_to(request.metadata_mut());
            }
            match ClusterServiceClient::new(channel).get_cluster(request).await {
                Ok(reply) => outcome = self.merge(&reply.into_inner()),
                Err(status) if outcome.is_err() => {
                    outcome = Err(status).with_context(|| format!("cannot query {address}"));
                }
                Err(_) => {}
            }
        }
        outcome
    }

    /// Merges the reply of one node.
    fn merge(&mut self, reply: &v1::GetClusterResponse) -> anyhow::Result<()> {
        let shards = reply.shard_count;
        ensure!((1..=u32::from(SHARDS_MAX)).contains(&shards), "a cluster of {shards} shards");
        match (shards as usize).cmp(&self.leaders.len()) {
            // The node has not heard of a split yet.
            Ordering::Less => return Ok(()),
            Ordering::Equal => {}
            // Each position has other keys now.
            Ordering::Greater => self.leaders = vec![(0, None); shards as usize],
        }
        self.shard_ids = reply.shard_ids.as_slice().into();
        for node in reply.nodes.iter().filter(|node| !node.client_address.is_empty()) {
            let address = address_of(&node.client_address).to_owned();
            self.nodes.insert(node.node_id, address);
        }
        for leader in &reply.leaders {
            let Some(cached) = self.leaders.get_mut(leader.shard as usize) else { continue };
            let node_id = (leader.leader_node_id != 0).then_some(leader.leader_node_id);
            // Of two replies with the same term, prefer the one that names the leader.
            if cached.0 < leader.term || (cached.0 == leader.term && node_id.is_some()) {
                *cached = (leader.term, node_id);
            }
        }
        Ok(())
    }

    fn is_complete(&self) -> bool {
        let is_known = |leader: &(u64, Option<u64>)| {
            leader.1.is_some_and(|node_id| self.nodes.contains_key(&node_id))
        };
        !self.leaders.is_empty() && self.leaders.iter().all(is_known)
    }

    /// The leaders as indexes into `node_ids`, which is sorted.
    fn leaders_among(&self, node_ids: &[u64]) -> Leaders {
        let index = |leader: Option<u64>| node_ids.binary_search(&leader?).ok();
        self.leaders.iter().map(|&(_, leader)| index(leader)).collect()
    }
}

impl Target for Tombolo {
    type Client = TomboloClient;

    fn client(&self, number: usize) -> TomboloClient {
        let stub = |channels: &Vec<Channel>| {
            KvServiceClient::new(channels[number % channels.len()].clone())
        };
        TomboloClient {
            namespace: self.namespace.clone(),
            token: self.token.clone(),
            nodes: self.nodes.iter().map(stub).collect(),
            leaders: Arc::clone(&self.leaders.borrow()),
            initial_shards: Arc::clone(&self.initial_shards),
            leader_updates: self.leaders.clone(),
            stale: Arc::clone(&self.stale),
            request: v1::RequestId { client: self.client_base | number as u64, number: 0 },
        }
    }

    fn connections(&self) -> usize {
        self.connections
    }

    fn shard_count(&self) -> u16 {
        u16::try_from(self.leaders.borrow().len()).unwrap_or(SHARDS_MAX)
    }
}

impl Drop for Tombolo {
    fn drop(&mut self) {
        self.refresher.abort();
    }
}

impl TomboloClient {
    /// The index of the key's presumed leader.
    fn leader_of(&mut self, key: &[u8]) -> Option<usize> {
        if self.leader_updates.has_changed().unwrap_or(false) {
            self.leaders = Arc::clone(&self.leader_updates.borrow_and_update());
        }
        let shard_count = u16::try_from(self.leaders.len()).unwrap_or(SHARDS_MAX);
        self.leaders[usize::from(shard_of_key(key, shard_count).0)]
    }

    /// Returns the stub of the leader, or else of the first node, and the request with its metadata.
    fn route<T>(
        &mut self,
        leader: Option<usize>,
        message: T,
    ) -> (&mut KvServiceClient<Channel>, Request<T>) {
        let mut request = with_deadline(message);
        request.metadata_mut().insert("x-tombolo-client", MetadataValue::from_static(CLIENT_NAME));
        if let Some(token) = &self.token {
            token.add_to(request.metadata_mut());
        }
        if leader.is_some() {
            request.metadata_mut().insert(NO_FORWARD, MetadataValue::from_static("1"));
        }
        (&mut self.nodes[leader.unwrap_or(0)], request)
    }

    /// Whether a call was refused because a new shard has another leader than its parent, or none yet.
    fn follows_split(&self, status: &tonic::Status) -> bool {
        let info = status.get_details_error_info();
        let info = info.filter(|it| matches!(&*it.reason, "NOT_LEADER" | "NO_LEADER"));
        let shard = info.and_then(|it| it.metadata.get("shard")?.parse::<u32>().ok());
        self.stale.notify_one();
        shard.is_some_and(|it| !self.initial_shards.contains(&it))
    }

    fn fail(&self, status: tonic::Status) -> Failure {
        self.stale.notify_one();
        status.into()
    }
}

impl TargetClient for TomboloClient {
    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), Failure> {
        self.request.number += 1;
        let leader = self.leader_of(&key);
        let request = v1::PutRequest {
            namespace: self.namespace.clone(),
            key,
            value: Some(data(value)),
            request_id: Some(self.request),
            ..v1::PutRequest::default()
        };
        let (node, first) = self.route(leader, request.clone());
        let mut outcome = node.put(first).await;
        if outcome.as_ref().is_err_and(|it| self.follows_split(it)) {
            let (node, second) = self.route(None, request);
            outcome = node.put(second).await;
        }
        outcome.map(drop).map_err(|status| self.fail(status))
    }

    async fn get(&mut self, key: Bytes) -> Result<(), Failure> {
        let leader = self.leader_of(&key);
        let request = v1::GetRequest {
            namespace: self.namespace.clone(),
            key,
            consistency: Some(LINEARIZABLE),
            ..v1::GetRequest::default()
        };
        let (node, first) = self.route(leader, request.clone());
        let mut outcome = node.get(first).await;
        if outcome.as_ref().is_err_and(|it| self.follows_split(it)) {
            let (node, second) = self.route(None, request);
            outcome = node.get(second).await;
        }
        match outcome {
            Ok(reply) if reply.get_ref().versions.is_empty() => Err(Failure::absent()),
            Ok(_) => Ok(()),
            Err(status) => Err(self.fail(status)),
        }
    }

    async fn scan(&mut self, range: ScanRange) -> Result<usize, Failure> {
        // Any node can merge the shards. The first key spreads the scans over the open connections.
        let leader = self.leader_of(&range.start);
        let request = v1::ScanRequest {
            namespace: self.namespace.clone(),
            start_key: range.start,
            end_key: range.end,
            limit: range.limit,
            consistency: Some(LINEARIZABLE),
            ..v1::ScanRequest::default()
        };
        let (node, mut request) = self.route(leader, request);
        request.metadata_mut().remove(NO_FORWARD);
        let count = async {
            let (mut pages, mut keys) = (node.scan(request).await?.into_inner(), 0);
            while let Some(page) = pages.message().await? {
                keys += page.results.len();
            }
            Ok::<_, tonic::Status>(keys)
        };
        // The channel's timeout ends with the first reply.
        match timeout(CALL_TIMEOUT, count).await {
            Ok(outcome) => outcome.map_err(|status| self.fail(status)),
            Err(_) => Err(Failure::new(Code::DeadlineExceeded, None)),
        }
    }

    async fn commit(&mut self, pairs: Pairs) -> Result<(), Failure> {
        self.request.number += 1;
        let leader = self.leader_of(&pairs[0].0);
        let put = |(key, value)| v1::Write {
            key,
            action: Some(v1::write::Action::Put(data(value))),
            ..v1::Write::default()
        };
        let request = v1::CommitRequest {
            namespace: self.namespace.clone(),
            writes: pairs.map(put).into(),
            request_id: Some(self.request),
            ..v1::CommitRequest::default()
        };
        let (node, request) = self.route(leader, request);
        let outcome = node.commit(request).await;
        outcome.map(drop).map_err(|status| self.fail(status))
    }
}

fn data(value: Bytes) -> v1::Value {
    v1::Value { kind: Some(v1::value::Kind::Data(value)), ..Default::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_proportional_to_shards_with_at_least_one_per_leader() {
        assert_eq!(distribute(16, &[1, 0, 0]), [16, 0, 0]);
        assert_eq!(distribute(16, &[6, 5, 5]), [6, 5, 5]);
        assert_eq!(distribute(16, &[14, 1, 1]), [14, 1, 1]);
        assert_eq!(distribute(1, &[6, 5, 5]), [1, 1, 1]);
        assert_eq!(distribute(16, &[0, 0, 0]), [0, 0, 0]);
    }

    #[test]
    fn an_older_term_never_replaces_a_newer_leader() {
        let reply = |term, leader_node_id| v1::GetClusterResponse {
            shard_count: 1,
            nodes: (1..=2)
                .map(|node_id| v1::Node {
                    node_id,
                    client_address: format!("node-{node_id}:1"),
                    ..v1::Node::default()
                })
                .collect(),
            leaders: vec![v1::ShardLeader { shard: 0, leader_node_id, term }],
            ..v1::GetClusterResponse::default()
        };
        let mut topology = Topology::default();
        assert!(!topology.is_complete());
        for (term, leader, expected) in
            [(5, 2, Some(1)), (4, 1, Some(1)), (5, 0, Some(1)), (6, 0, None)]
        {
            topology.merge(&reply(term, leader)).unwrap();
            assert_eq!(topology.leaders_among(&[1, 2]), [expected], "{term} {leader}");
        }
        assert!(!topology.is_complete());
        topology.merge(&v1::GetClusterResponse { shard_count: 2, ..reply(1, 1) }).unwrap();
        topology.merge(&reply(7, 2)).unwrap();
        assert_eq!(topology.leaders_among(&[1, 2]), [Some(0), None], "after a split");
        let nonsense = v1::GetClusterResponse { shard_count: 5000, ..Default::default() };
        assert!(topology.merge(&nonsense).is_err());
    }
}
