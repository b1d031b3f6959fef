//! Chooses a node for each attempt. Owns the connections and the cached topology.
//!
//! The leader of a shard is taken from, in this order: a redirect, the newest term in `GetCluster`,
//! the cache. A node that has failed is avoided until it answers a refresh, even if it is a leader.
//! Calls that any node can serve go to the addresses that rank best (`health`), and reads that any
//! replica can serve to a host of their shard (`hosts`).
//!
//! Invariants:
//! * At most one refresh runs at a time, and one per [`REFRESH_INTERVAL`], however many calls fail
//!   at once.
//! * Nodes of other regions are not used, although they may have taken an address of this one.
//! * A call sent to a presumed leader forbids forwarding (`no_forward`), so that a wrong guess
//!   returns a redirect. A call sent to any node lets that node forward it.
//!
//! Not here: whether a call may be repeated (`retry`).

mod hosts;

use self::hosts::Hosts;
use crate::config::ClientConfig;
use crate::error::{Error, Result};
use crate::health::{Health, Rank};
use crate::kv::{FoundingId, NodeConnection};
use crate::retry::{Pauses, is_connect_error};
use crate::upload::Uploads;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tombolo_core::key_hash::shard_of_key;
use tombolo_net::{ChannelConfig, Ping, is_loopback, ping, requires_tls};
use tombolo_proto::v1;
use tombolo_proto::v1::cluster_service_client::ClusterServiceClient;
use tonic::{Code, Request, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

/// Minimum time between two refreshes of the topology.
pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_millis(100);
/// Age at which the topology is refreshed although nothing has failed. A new node needs longer until
/// it can replace another one.
pub(crate) const TOPOLOGY_AGE_MAX: Duration = Duration::from_secs(3);
/// After the first reply to a refresh, how long to wait for other nodes, which may report a newer
/// term.
const REFRESH_LINGER: Duration = Duration::from_millis(20);
/// Flow control: the data of one stream that its caller has not read yet. Bounds memory.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// The protocol's maximum. If unread streams could fill the connection's window, every other call
/// on the connection would stall.
const CONNECTION_WINDOW_BYTES: u32 = i32::MAX as u32;
/// The time without received data after which a connection is pinged.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// A ping waits behind the requests of this connection, so the other one tells whether the node lives.
const UPLOAD_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3600);
/// After a shorter attempt, silence says too little about its connection.
const SILENCE_MIN: Duration = Duration::from_millis(200);
/// The cause of a failed connection to a server that has said so.
const REQUIRES_TLS: &str = "the server requires TLS";
const NO_REPLY: &str = "no reply in time";

/// Where a call may go.
#[derive(Clone, Debug)]
pub(crate) enum Target {
    /// The leader of this key's shard.
    LeaderOf(Bytes),
    /// The node that leads this key's shard. The call spans other shards, too, so the node may
    /// forward it.
    NodeOf(Bytes),
    /// A node that hosts the shards of all these keys.
    HostOf(Vec<Bytes>),
    AnyNode,
}

impl Target {
    pub(crate) fn key(&self) -> Option<&Bytes> {
        match self {
            Self::LeaderOf(key) | Self::NodeOf(key) => Some(key),
            Self::HostOf(keys) => keys.first(),
            Self::AnyNode => None,
        }
    }
}

/// Where one attempt goes.
#[derive(Clone)]
pub(crate) struct Route {
    pub(crate) address: Arc<str>,
    pub(crate) node: Arc<NodeConnection>,
    /// Whether the node is the presumed leader of the shard, so must not forward the call.
    pub(crate) no_forward: bool,
}

#[derive(Clone, Debug, Default)]
struct Leader {
    term: u64,
    address: Option<Arc<str>>,
}

/// The region to which the client has connected.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Home {
    cluster_id: String,
    region: String,
    incarnation: u32,
    founding_id: u64,
}

impl Home {
    /// The region of a node that knows it.
    fn of(reply: &v1::GetClusterResponse) -> Option<Self> {
        let &v1::GetClusterResponse { incarnation, founding_id, .. } = reply;
        let (cluster_id, region) = (reply.cluster_id.clone(), reply.region.clone());
        (founding_id != 0).then_some(Self { cluster_id, region, incarnation, founding_id })
    }

    /// Whether `other` is the same region. If it has lost its data, and the rest of its cluster has
    /// admitted it again, it has a new incarnation, and tells sessions which writes were lost.
    fn continues_as(&self, other: &Self) -> bool {
        let is_readmitted = self.cluster_id == other.cluster_id
            && self.region == other.region
            && self.incarnation < other.incarnation;
        self.founding_id == other.founding_id || is_readmitted
    }
}

/// The region to which the nodes must belong, for a client of several regions.
pub(crate) struct Expected {
    pub(crate) region: String,
    /// That of the first node that has answered, in any of the client's regions.
    pub(crate) cluster_id: Arc<OnceLock<String>>,
}

impl Expected {
    fn check(&self, reply: &v1::GetClusterResponse) -> Result<()> {
        let v1::GetClusterResponse { region, cluster_id, .. } = reply;
        if *region != self.region {
            return Err(Error::invalid(format!("the node belongs to region `{region}`")));
        }
        match self.cluster_id.get_or_init(|| cluster_id.clone()) {
            expected if expected == cluster_id => Ok(()),
            expected => Err(Error::invalid(format!(
                "the node belongs to cluster `{cluster_id}`, but another one to `{expected}`"
            ))),
        }
    }
}

#[derive(Debug, Default)]
struct State {
    /// `None` until a node has replied that knows it.
    home: Option<Home>,
    /// Incremented by each successful refresh.
    generation: u64,
    shard_count: u16,
    /// The region's nodes as `GetCluster` lists them, without the seeds.
    nodes: Vec<Arc<str>>,
    leaders: Vec<Leader>,
    hosts: Hosts,
    health: Health,
    /// Whether no node has answered the last refresh.
    is_unreachable: bool,
    /// The addresses whose last reply was that of the [`Expected`] region.
    confirmed: BTreeSet<Arc<str>>,
}

struct Connections {
    nodes: Vec<Arc<NodeConnection>>,
    next: AtomicUsize,
}

pub(crate) struct Router {
    config: Arc<ClientConfig>,
    seeds: Vec<Arc<str>>,
    expected: Option<Expected>,
    seed_regions: tokio::sync::OnceCell<BTreeSet<String>>,
    connections: Mutex<BTreeMap<Arc<str>, Arc<Connections>>>,
    state: Mutex<State>,
    /// Held during a refresh. The start of the last one.
    refreshing: tokio::sync::Mutex<Option<Instant>>,
    next_node: AtomicUsize,
    next_host: AtomicUsize,
    /// That of `State::home`. Requests contain it, because a connection that was reopened may lead to
    /// another region.
    founding_id: FoundingId,
    pub(crate) uploads: Uploads,
}

impl Router {
    /// Validates the endpoints. Connects to nothing yet.
    pub(crate) fn new(config: Arc<ClientConfig>) -> Result<Self> {
        let seeds = config.endpoints.iter().map(|it| parse_address(it));
        let seeds: Vec<Arc<str>> = seeds.collect::<Result<_>>()?;
        if seeds.is_empty() {
            return Err(Error::invalid("no endpoints configured"));
        }
        let router = Self {
            config,
            seeds,
            expected: None,
            seed_regions: tokio::sync::OnceCell::new(),
            connections: Mutex::default(),
            state: Mutex::default(),
            refreshing: tokio::sync::Mutex::new(None),
            next_node: AtomicUsize::new(0),
            next_host: AtomicUsize::new(0),
            founding_id: FoundingId::default(),
            uploads: Uploads::default(),
        };
        for seed in &router.seeds {
            router.connection(seed)?;
        }
        Ok(router)
    }

    /// Uses only nodes that confirm their region, once one has done so.
    pub(crate) fn expecting(self, expected: Expected) -> Self {
        Self { expected: Some(expected), ..self }
    }

    /// Makes one attempt to fetch the topology, unless it is known.
    pub(crate) async fn reach(self: &Arc<Self>) -> Result<()> {
        if self.generation() > 0 {
            return Ok(());
        }
        let mut last = self.refreshing.lock().await;
        if self.generation() > 0 {
            return Ok(());
        }
        *last = Some(Instant::now());
        self.fetch(self.refresh_timeout()).await
    }

    /// Whether no node has answered the last refresh.
    pub(crate) fn is_unreachable(&self) -> bool {
        self.state.lock().is_unreachable
    }

    /// Fetches the topology for the first time, and retries until `until`.
    ///
    /// # Errors
    /// The failure of each endpoint, if none of them replied.
    pub(crate) async fn discover(self: &Arc<Self>, until: Instant) -> Result<()> {
        let mut last = self.refreshing.lock().await;
        let mut pauses = Pauses::default();
        let mut earlier = None;
        loop {
            *last = Some(Instant::now());
            let time_left = until.saturating_duration_since(Instant::now());
            let error = match self.fetch(self.refresh_timeout().min(time_left)).await {
                Ok(()) => return Ok(()),
                // The deadline has cut this attempt short, so the one before knows the cause better.
                Err(error) if error.is_retryable() && Instant::now() >= until => {
                    return Err(earlier.unwrap_or(error));
                }
                Err(error) => error,
            };
            let pause = pauses.next(None);
            let needs_tls = error.to_string().split("; ").all(|it| it.ends_with(REQUIRES_TLS));
            if !error.is_retryable() || needs_tls || Instant::now() + pause >= until {
                return Err(error);
            }
            tracing::debug!(%error, ?pause, "not connected yet");
            earlier = Some(error);
            tokio::time::sleep(pause).await;
        }
    }

    /// The regions for which the given endpoints answer, as `REGION of CLUSTER`. They are asked once,
    /// because one that is silent delays the result.
    pub(crate) async fn regions_of_seeds(&self) -> BTreeSet<String> {
        self.seed_regions.get_or_init(|| self.ask_seeds()).await.clone()
    }

    async fn ask_seeds(&self) -> BTreeSet<String> {
        let asked = self.seeds.iter().map(|seed| self.cluster_at(seed, self.refresh_timeout()));
        let replies = futures::future::join_all(asked).await.into_iter().flatten();
        replies.map(|reply| format!("{} of {}", reply.region, reply.cluster_id)).collect()
    }

    /// Timeout for connecting to a node and fetching its topology.
    fn refresh_timeout(&self) -> Duration {
        self.config.connect_timeout * 2
    }

    /// The route of the next attempt. `hint` is the leader's address from a redirect.
    pub(crate) fn route(&self, target: &Target, hint: Option<&str>) -> Result<Route> {
        if let Some(hint) = hint {
            let address = address_of(hint);
            let is_usable = self.state.lock().health.is_usable(&address);
            if is_usable && let Ok(node) = self.connection(&address) {
                return Ok(Route { address, node, no_forward: true });
            }
        }
        let (chosen, no_forward) = match target {
            Target::LeaderOf(key) => {
                let leader = self.leader_of(key);
                let is_known = leader.is_some();
                (leader, is_known)
            }
            Target::NodeOf(key) => (self.leader_of(key), false),
            Target::HostOf(keys) => (self.host_of(keys), false),
            Target::AnyNode => (None, false),
        };
        let address = chosen.unwrap_or_else(|| self.any_node());
        let node = self.connection(&address)?;
        Ok(Route { address, node, no_forward })
    }

    /// The route of a repeat whose last attempt was not answered at `stuck`, which other calls may still use.
    pub(crate) fn detour(&self, route: Route, stuck: &Arc<str>) -> Result<Route> {
        if route.address != *stuck {
            return Ok(route);
        }
        let address = self.any_node_but(Some(stuck));
        Ok(Route { node: self.connection(&address)?, address, no_forward: false })
    }

    /// The known leader of the key's shard, unless it is currently avoided.
    pub(crate) fn leader_of(&self, key: &[u8]) -> Option<Arc<str>> {
        let state = self.state.lock();
        let leader = state.leaders.get(state.shard_of(key)?)?.address.clone()?;
        state.health.is_usable(&leader).then_some(leader)
    }

    fn host_of(&self, keys: &[Bytes]) -> Option<Arc<str>> {
        let (state, turn) = (self.state.lock(), self.next_host.fetch_add(1, Ordering::Relaxed));
        state.hosts.choose(keys.iter().filter_map(|key| state.shard_of(key)), &state.health, turn)
    }

    /// For each key, the host by which a batch is split.
    pub(crate) fn hosts_of(&self, keys: &[Bytes]) -> Vec<Option<Arc<str>>> {
        let state = self.state.lock();
        let shards: Vec<_> = keys.iter().map(|key| state.shard_of(key).unwrap_or(0)).collect();
        state.hosts.cover(&shards, &state.health, self.next_host.load(Ordering::Relaxed))
    }

    /// The number of shards, as far as it is known.
    pub(crate) fn shard_count(&self) -> u16 {
        self.state.lock().shard_count.max(1)
    }

    /// Records the leader that a redirect named.
    pub(crate) fn set_leader(&self, key: &[u8], leader: Option<&str>) {
        let mut state = self.state.lock();
        if let Some(shard) = state.shard_of(key)
            && let Some(cached) = state.leaders.get_mut(shard)
        {
            cached.address = leader.map(address_of);
        }
    }

    pub(crate) fn mark_failed(&self, address: &Arc<str>) {
        self.state.lock().health.call_failed(address);
    }

    /// Like [`Self::mark_failed`], for a node that does not answer at all.
    pub(crate) fn mark_silent(&self, route: &Route) {
        self.mark_failed(&route.address);
        self.abandon(&route.address, &route.node);
    }

    /// Records an attempt that has waited in vain since `started`. If nothing at all
    /// has arrived on its connection, a NAT may have forgotten it, and the others too. So all that were
    /// silent meanwhile are replaced: the keepalive would take longer than a call with a short deadline.
    pub(crate) fn mark_unanswered(&self, route: &Route, started: Instant) {
        let waited = started.elapsed();
        self.state.lock().health.call_unanswered(&route.address, waited);
        // Replies to other calls may have been on their way at the start.
        let since = started + waited / 4;
        let is_silent = |node: &Arc<NodeConnection>| node.channel.transit.fell_silent_by(since);
        if SILENCE_MIN <= waited && is_silent(&route.node) {
            self.connections.lock().retain(|_, pool| !pool.nodes.iter().any(is_silent));
        }
    }

    pub(crate) fn mark_reachable(&self, address: &Arc<str>) {
        self.state.lock().health.call_succeeded(address);
    }

    /// Lets later calls open new connections, which may lead to another address of the name. Calls
    /// that use the old ones continue.
    fn abandon(&self, address: &str, silent: &NodeConnection) {
        let mut connections = self.connections.lock();
        let is_silent = |node: &Arc<NodeConnection>| node.pings.is_same(&silent.pings);
        if connections.get(address).is_some_and(|pool| pool.nodes.iter().any(is_silent)) {
            connections.remove(address);
        }
    }

    /// Whether the topology has a node that no refresh has asked yet.
    pub(crate) fn has_new_node(&self) -> bool {
        let state = self.state.lock();
        state.nodes.iter().any(|address| !state.health.has_asked(address))
    }

    /// Refreshes the topology, unless another call has done so since `generation` or within
    /// [`REFRESH_INTERVAL`]. On failure, the cache remains.
    pub(crate) async fn refresh(self: &Arc<Self>, generation: u64) {
        let mut last = self.refreshing.lock().await;
        let was_refreshed = self.generation() != generation;
        if was_refreshed || last.is_some_and(|at| at.elapsed() < REFRESH_INTERVAL) {
            return;
        }
        *last = Some(Instant::now());
        if let Err(error) = self.fetch(self.refresh_timeout()).await {
            tracing::debug!(%error, "topology not refreshed");
        }
    }

    pub(crate) fn refresh_is_due(&self, interval: Duration) -> bool {
        let last = self.refreshing.try_lock();
        last.is_ok_and(|last| last.is_none_or(|at| at.elapsed() >= interval))
    }

    pub(crate) fn generation(&self) -> u64 {
        self.state.lock().generation
    }

    /// Queries all known nodes concurrently. The first reply is enough, but others that follow
    /// within [`REFRESH_LINGER`] may name newer leaders. Later ones are awaited in the background.
    async fn fetch(self: &Arc<Self>, timeout: Duration) -> Result<()> {
        let mut pending = self.known_nodes();
        let ask = |address: &Arc<str>| {
            let (router, address) = (self.clone(), address.clone());
            async move {
                let result = router.ask(&address, timeout).await;
                router.state.lock().health.refreshed(&address, result.is_ok());
                (address, result)
            }
        };
        let mut calls: FuturesUnordered<_> = pending.iter().map(ask).collect();
        let mut failed = Vec::new();
        loop {
            let Some((address, result)) = calls.next().await else {
                self.state.lock().is_unreachable = true;
                return Err(all_failed(&failed));
            };
            pending.retain(|it| *it != address);
            match result {
                Ok(()) => break,
                Err(error) => failed.push((address, error)),
            }
        }
        let linger = async {
            while let Some((address, _)) = calls.next().await {
                pending.retain(|it| *it != address);
            }
        };
        tokio::time::timeout(REFRESH_LINGER, linger).await.ok();
        let mut state = self.state.lock();
        state.generation += 1;
        state.is_unreachable = false;
        pending.iter().for_each(|address| state.health.note_late(address));
        if !calls.is_empty() {
            tokio::spawn(calls.count());
        }
        Ok(())
    }

    /// Fetches the topology from one node, and merges it into the cache.
    async fn ask(&self, address: &Arc<str>, timeout: Duration) -> Result<()> {
        self.merge_reply(address, &self.cluster_at(address, timeout).await?)
    }

    async fn cluster_at(
        &self,
        address: &Arc<str>,
        timeout: Duration,
    ) -> Result<v1::GetClusterResponse> {
        let node = self.connection(address)?;
        let mut request = Request::new(v1::GetClusterRequest {});
        if let Some(token) = &node.metadata.token {
            token.add_to(request.metadata_mut());
        }
        let mut client = ClusterServiceClient::new(node.channel.clone());
        let until = Instant::now() + timeout;
        let reply = match node
            .channel
            .transit
            .timeout(timeout, Box::pin(client.get_cluster(request)))
            .await
        {
            // Only the errors of the first refresh reach the user.
            Some(Err(status)) if self.generation() == 0 && was_closed(&status) => {
                let cause = timeout_at(until, Box::pin(self.why_closed(address))).await;
                Some(Err(cause.ok().flatten().unwrap_or(status)))
            }
            reply => reply,
        };
        let reply = reply.unwrap_or_else(|| {
            self.abandon(address, &node);
            Err(Status::unavailable(NO_REPLY))
        });
        let reply =
            reply.map_err(|status| Error::from_status(&explain_unimplemented(status), false))?;
        Ok(reply.into_inner())
    }

    /// Asks a server why it closes connections without a reply. `None` if it does not say.
    async fn why_closed(&self, address: &str) -> Option<Status> {
        if ping(self.open(address).ok()?.channel.inner, Duration::MAX).await == Ping::Full {
            let text = "the server has too many connections (limits.max_connections)";
            let details = ErrorDetails::with_error_info("OVERLOADED", "tombolo", HashMap::new());
            return Some(Status::with_error_details(Code::ResourceExhausted, text, details));
        }
        let lacks_tls = !self.config.security.is_encrypted() && requires_tls(address).await;
        lacks_tls.then(|| Status::unavailable(REQUIRES_TLS))
    }

    /// Merges the reply of the node at `address` into the cache. Only a node of the region can report
    /// that the region was admitted again: a seed may belong to another one that was restored from the
    /// same backup.
    fn merge_reply(&self, address: &Arc<str>, reply: &v1::GetClusterResponse) -> Result<()> {
        let mut state = self.state.lock();
        if let Some(expected) = &self.expected {
            state.confirmed.remove(address);
            expected.check(reply)?;
            state.confirmed.insert(address.clone());
        }
        if let Some(home) = &state.home
            && home.founding_id != reply.founding_id
            && !state.nodes.contains(address)
        {
            return Err(wrong_region(home, reply));
        }
        drop(state);
        self.merge_topology(reply)
    }

    /// Merges one node's reply into the cache.
    fn merge_topology(&self, reply: &v1::GetClusterResponse) -> Result<()> {
        let shard_count = u16::try_from(reply.shard_count)
            .ok()
            .filter(|count| (1..=tombolo_core::key_hash::SHARDS_MAX).contains(count))
            .ok_or_else(|| Error::protocol(format!("{} shards", reply.shard_count)))?;
        let mut state = self.state.lock();
        let region = Home::of(reply);
        if let Some(home) = &state.home
            && !region.as_ref().is_some_and(|region| home.continues_as(region))
        {
            return Err(wrong_region(home, reply));
        }
        if let Some(region) = region {
            self.founding_id.store(region.founding_id, Ordering::Relaxed);
            state.home = Some(region);
        }
        if state.shard_count != shard_count {
            state.shard_count = shard_count;
            state.leaders = vec![Leader::default(); usize::from(shard_count)];
        }
        let addresses: BTreeMap<u64, Arc<str>> = reply
            .nodes
            .iter()
            .filter(|node| !node.client_address.is_empty())
            .map(|node| (node.node_id, address_of(&node.client_address)))
            .collect();
        for leader in &reply.leaders {
            let shard = usize::try_from(leader.shard).unwrap_or(usize::MAX);
            if let Some(cached) = state.leaders.get_mut(shard)
                && cached.term <= leader.term
            {
                let address = addresses.get(&leader.leader_node_id).cloned();
                // Of two replies with the same term, prefer the one that names the leader.
                if cached.term < leader.term || address.is_some() {
                    *cached = Leader { term: leader.term, address };
                }
            }
        }
        if !addresses.is_empty() {
            state.hosts = Hosts::new(&reply.hosts, &addresses);
            state.nodes = addresses.into_values().collect();
        }
        Ok(())
    }

    /// The nodes of the last reply, leaders that redirects have named since, and the seeds.
    fn known_nodes(&self) -> Vec<Arc<str>> {
        let state = self.state.lock();
        let mut nodes = state.nodes.clone();
        let leaders = state.leaders.iter().filter_map(|leader| leader.address.as_ref());
        for address in leaders.chain(&self.seeds) {
            if !nodes.contains(address) {
                nodes.push(address.clone());
            }
        }
        nodes
    }

    /// Round robin over the addresses that rank best.
    fn any_node(&self) -> Arc<str> {
        self.any_node_but(None)
    }

    /// The same, as if a call had just failed at `stuck`.
    fn any_node_but(&self, stuck: Option<&Arc<str>>) -> Arc<str> {
        let mut nodes = self.known_nodes();
        let state = self.state.lock();
        // A seed that is listed under the wrong region must not get keys.
        let is_confirmed = |it: &Arc<str>| state.nodes.contains(it) || state.confirmed.contains(it);
        if self.expected.is_some() && nodes.iter().any(is_confirmed) {
            nodes.retain(is_confirmed);
        }
        let rank =
            |it: &Arc<str>| if Some(it) == stuck { Rank::Failed } else { state.health.rank(it) };
        let mut ranked: Vec<_> = nodes.iter().map(|it| (rank(it), it)).collect();
        let best = ranked.iter().map(|(rank, _)| *rank).min();
        ranked.retain(|(rank, _)| Some(*rank) == best);
        ranked[self.next_node.fetch_add(1, Ordering::Relaxed) % ranked.len()].1.clone()
    }

    pub(crate) fn connection(&self, address: &Arc<str>) -> Result<Arc<NodeConnection>> {
        let mut connections = self.connections.lock();
        let pool = match connections.get(address) {
            Some(pool) => pool.clone(),
            None => {
                let count = self.config.connections_per_node.max(1);
                let nodes = (0..count).map(|_| self.open(address).map(Arc::new));
                let nodes = nodes.collect::<Result<_>>()?;
                let pool = Arc::new(Connections { nodes, next: AtomicUsize::new(0) });
                connections.insert(address.clone(), pool.clone());
                pool
            }
        };
        let turn = pool.next.fetch_add(1, Ordering::Relaxed) % pool.nodes.len();
        Ok(pool.nodes[turn].clone())
    }

    fn open(&self, address: &str) -> Result<NodeConnection> {
        let config = ChannelConfig {
            connect_timeout: self.config.connect_timeout,
            stream_window_bytes: STREAM_WINDOW_BYTES,
            connection_window_bytes: CONNECTION_WINDOW_BYTES,
            keep_alive_interval: Some(KEEPALIVE_INTERVAL),
            keep_alive_timeout: KEEPALIVE_TIMEOUT,
            ..ChannelConfig::default()
        };
        let is_private = self.config.security.is_encrypted() || is_loopback(address);
        if self.config.token.is_some() && !is_private {
            return Err(Error::invalid(format!(
                "the token is not sent to {address}, because others could read it: use TLS"
            )));
        }
        let open = |config: ChannelConfig| {
            config
                .open(address, &self.config.security)
                .map_err(|error| Error::invalid(error.to_string()))
        };
        let uploads =
            open(ChannelConfig { keep_alive_timeout: UPLOAD_KEEPALIVE_TIMEOUT, ..config })?;
        Ok(NodeConnection::new(open(config)?, uploads, &self.config, self.founding_id.clone()))
    }
}

impl State {
    fn shard_of(&self, key: &[u8]) -> Option<usize> {
        (self.shard_count > 0).then(|| usize::from(shard_of_key(key, self.shard_count).0))
    }
}

/// Combines the failures of all nodes into one error, which is retryable if one of them is. States
/// each cause once, after the nodes that failed with it.
fn all_failed(failed: &[(Arc<str>, Error)]) -> Error {
    let last = failed.last().map(|(_, error)| error);
    let reason = last.and_then(Error::reason);
    let reason = reason.filter(|_| failed.iter().all(|(_, error)| error.reason() == reason));
    let cause = |error: &Error| match (reason, error.detail()) {
        // A common reason is appended once, to the whole message.
        (Some(_), Some(detail)) => detail.message.clone(),
        _ => error.to_string(),
    };
    let mut nodes: Vec<(String, String)> = Vec::new();
    for (address, error) in failed {
        let cause = cause(error);
        match nodes.iter_mut().find(|(_, known)| *known == cause) {
            Some((addresses, _)) => *addresses += &format!(", {address}"),
            None => nodes.push((address.to_string(), cause)),
        }
    }
    let causes: Vec<String> =
        nodes.iter().map(|(addresses, cause)| format!("{addresses}: {cause}")).collect();
    let code = match last {
        Some(last) if !failed.iter().any(|(_, error)| error.is_retryable()) => last.code(),
        Some(_) | None => Code::Unavailable,
    };
    let details = reason.map_or_else(ErrorDetails::new, |reason| {
        let metadata = last.and_then(Error::detail).map(|detail| detail.metadata.clone());
        let metadata: HashMap<_, _> = metadata.into_iter().flatten().collect();
        ErrorDetails::with_error_info(reason, "tombolo", metadata)
    });
    Error::from_status(&Status::with_error_details(code, causes.join("; "), details), false)
}

/// The error for a node whose region is not that of the client.
fn wrong_region(home: &Home, reply: &v1::GetClusterResponse) -> Error {
    let text = format!(
        "the node belongs to region `{}` of cluster `{}`, but the client has connected to region `{}` \
         of cluster `{}`, which may have been created again since",
        reply.region, reply.cluster_id, home.region, home.cluster_id
    );
    let details = ErrorDetails::with_error_info("WRONG_REGION", "tombolo", HashMap::new());
    Error::from_status(&Status::with_error_details(Code::FailedPrecondition, text, details), false)
}

/// Whether a connection was opened, and then broke.
fn was_closed(status: &Status) -> bool {
    tombolo_net::is_transport_error(status) && !is_connect_error(status)
}

/// A gRPC server other than Tombolo replies `UNIMPLEMENTED`.
fn explain_unimplemented(status: Status) -> Status {
    match status.get_details_error_info() {
        None if status.code() == Code::Unimplemented => {
            Status::unimplemented("this is a gRPC server, but not a Tombolo node")
        }
        _ => status,
    }
}

/// Validates a configured endpoint.
fn parse_address(endpoint: &str) -> Result<Arc<str>> {
    let address = address_of(endpoint);
    let invalid = |problem: &str| {
        Err(Error::invalid(format!("invalid address `{endpoint}`: {problem}; expected HOST:PORT")))
    };
    match address.rsplit_once(':') {
        None => invalid("no port"),
        Some((host, _)) if host.starts_with('[') && !host.ends_with(']') => invalid("no port"),
        Some(("", _)) => invalid("no host"),
        Some((host, _)) if host.contains('/') => invalid("unexpected scheme or path"),
        Some((_, port)) if port.parse().is_ok_and(|port: u16| port > 0) => Ok(address),
        Some(_) => invalid("invalid port"),
    }
}

fn address_of(endpoint: &str) -> Arc<str> {
    tombolo_net::address_of(endpoint).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(term: u64, leader: u64) -> v1::GetClusterResponse {
        let node = |node_id: u64| v1::Node {
            node_id,
            client_address: format!("node-{node_id}:1"),
            ..Default::default()
        };
        v1::GetClusterResponse {
            shard_count: 1,
            nodes: vec![node(1), node(2)],
            leaders: vec![v1::ShardLeader { shard: 0, leader_node_id: leader, term }],
            ..Default::default()
        }
    }

    fn router() -> Router {
        let endpoints = vec!["http://node-1:1/".to_owned()];
        Router::new(Arc::new(ClientConfig { endpoints, ..Default::default() })).expect("valid")
    }

    #[tokio::test]
    async fn an_older_term_never_replaces_a_newer_leader() {
        let router = router();
        router.merge_topology(&reply(5, 2)).expect("valid");
        router.merge_topology(&reply(4, 1)).expect("valid");
        assert_eq!(router.leader_of(b"k").as_deref(), Some("node-2:1"));
        router.merge_topology(&reply(5, 0)).expect("valid");
        assert_eq!(router.leader_of(b"k").as_deref(), Some("node-2:1"));
        router.merge_topology(&reply(6, 0)).expect("valid");
        assert_eq!(router.leader_of(b"k"), None);
    }

    /// The only node that the client knew may be removed before the next refresh.
    #[tokio::test]
    async fn a_leader_that_a_redirect_named_can_be_asked_for_the_other_nodes() {
        let router = router();
        let nodes =
            vec![v1::Node { node_id: 1, client_address: "node-1:1".into(), ..Default::default() }];
        router.merge_topology(&v1::GetClusterResponse { nodes, ..reply(1, 1) }).expect("valid");
        router.set_leader(b"k", Some("node-4:1"));
        assert!(router.known_nodes().contains(&"node-4:1".into()));
    }

    #[tokio::test]
    async fn only_nodes_of_the_clients_region_change_the_topology() {
        let router = router();
        let of = |founding_id, region: &str, incarnation, term| v1::GetClusterResponse {
            founding_id,
            incarnation,
            region: region.to_owned(),
            ..reply(term, 2)
        };
        router.merge_topology(&of(0, "us", 1, 1)).expect("the node does not know its region yet");
        router.merge_topology(&of(7, "us", 1, 2)).expect("valid");
        for other in [of(8, "us", 1, 3), of(9, "eu", 2, 3), of(0, "us", 1, 3)] {
            let error = router.merge_topology(&other).expect_err("another region");
            assert_eq!(error.reason(), Some("WRONG_REGION"));
            assert_eq!(router.founding_id.load(Ordering::Relaxed), 7);
        }
        let again = of(8, "us", 2, 4);
        router
            .merge_reply(&"elsewhere:1".into(), &again)
            .expect_err("restored from the same backup");
        router.merge_reply(&"node-2:1".into(), &again).expect("the cluster has admitted it again");
        assert_eq!(router.founding_id.load(Ordering::Relaxed), 8);
    }

    #[tokio::test]
    async fn a_failed_node_is_avoided_until_it_replies() {
        let router = router();
        router.merge_topology(&reply(1, 1)).expect("valid");
        let failed: Arc<str> = "node-1:1".into();
        router.mark_failed(&failed);
        assert_eq!(router.leader_of(b"k"), None);
        for _ in 0..4 {
            let route = router.route(&Target::LeaderOf("k".into()), None).expect("a node");
            assert_eq!((&*route.address, route.no_forward), ("node-2:1", false));
        }
        router.mark_reachable(&failed);
        let route = router.route(&Target::LeaderOf("k".into()), None).expect("a node");
        assert_eq!((&*route.address, route.no_forward), ("node-1:1", true));
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_that_misses_deadlines_is_avoided_only_if_no_other_call_succeeds() {
        let router = router();
        router.merge_topology(&reply(1, 1)).expect("valid");
        let route = router.route(&Target::LeaderOf("k".into()), None).expect("a node");
        let started = Instant::now();
        tokio::time::advance(Duration::from_secs(4)).await;
        router.mark_reachable(&route.address);
        for leader in [Some(route.address.clone()), None] {
            tokio::time::advance(Duration::from_millis(600)).await;
            router.mark_unanswered(&route, started);
            assert_eq!(router.leader_of(b"k"), leader);
            let repeat = router.detour(route.clone(), &route.address).expect("a node");
            assert_eq!((&*repeat.address, repeat.no_forward), ("node-2:1", false));
        }
    }

    #[tokio::test]
    async fn calls_go_to_the_addresses_that_have_answered_most_recently() {
        let router = router();
        router.merge_topology(&reply(1, 1)).expect("valid");
        let (one, two): (Arc<str>, Arc<str>) = ("node-1:1".into(), "node-2:1".into());
        let chosen = || BTreeSet::from([router.any_node(), router.any_node()]);
        router.state.lock().health.refreshed(&one, true);
        assert_eq!(chosen(), [one.clone()].into());
        assert!(router.has_new_node());
        router.state.lock().health.refreshed(&two, true);
        assert_eq!(chosen(), [one.clone(), two.clone()].into());
        assert!(!router.has_new_node());
        router.state.lock().health.note_late(&one);
        assert_eq!(chosen(), [two.clone()].into());

        router.mark_failed(&one);
        router.mark_failed(&two);
        router.state.lock().health.refreshed(&two, true);
        assert_eq!(chosen(), [two.clone()].into());
        let redirected = router.route(&Target::LeaderOf("k".into()), Some(&one)).expect("a node");
        assert_eq!((redirected.address, redirected.no_forward), (two, false));
    }

    #[test]
    fn the_failure_of_several_nodes_states_each_cause_and_reason_once() {
        let rejection = |address: &str| {
            let metadata = [("client_address".to_owned(), "a:0".to_owned())];
            let details = ErrorDetails::with_error_info("WRONG_PORT", "tombolo", metadata);
            let status = Status::with_error_details(Code::Unimplemented, "the Raft port", details);
            (Arc::from(address), Error::from_status(&status, false))
        };

        let error = all_failed(&[rejection("a:1"), rejection("b:1")]);

        assert_eq!(error.reason(), Some("WRONG_PORT"));
        assert_eq!(error.detail().expect("a status").metadata["client_address"], "a:0");
        assert_eq!(error.to_string(), "a:1, b:1: the Raft port (WRONG_PORT)");
        let silent = Error::from_status(&Status::unavailable("no reply in time"), false);
        let silent = |address: &str| (Arc::from(address), silent.clone());
        let error = all_failed(&[silent("c:1"), rejection("a:1"), silent("d:1")]);
        let text = "c:1, d:1: no reply in time; a:1: the Raft port (WRONG_PORT)";
        assert_eq!(error.to_string(), text);
    }

    #[test]
    fn a_server_that_is_not_a_node_is_reported_as_such() {
        let status = explain_unimplemented(Status::unimplemented(""));

        assert_eq!(status.message(), "this is a gRPC server, but not a Tombolo node");
    }

    #[tokio::test]
    async fn an_invalid_shard_count_is_rejected() {
        let router = router();
        for shard_count in [0, 1025, u32::MAX] {
            let reply = v1::GetClusterResponse { shard_count, ..Default::default() };
            assert!(router.merge_topology(&reply).is_err());
        }
    }

    #[tokio::test]
    async fn an_invalid_address_is_rejected_with_the_reason() {
        let new = |endpoint: &str| {
            let endpoints = vec![endpoint.to_owned()];
            Router::new(Arc::new(ClientConfig { endpoints, ..Default::default() }))
        };
        for (endpoint, expected) in [
            ("127.0.0.1", "invalid address `127.0.0.1`: no port; expected HOST:PORT"),
            ("http://node-1/", "`http://node-1/`: no port"),
            ("[::1]", "`[::1]`: no port"),
            (":7101", "`:7101`: no host"),
            ("node-1:", "invalid port"),
            ("node-1:0", "invalid port"),
            ("node-1:70000", "invalid port"),
            ("node-1:http", "invalid port"),
            ("not an address:1", "expected HOST:PORT"),
            ("grpc://node-1:1", "unexpected scheme or path"),
        ] {
            let Err(error) = new(endpoint) else { panic!("{endpoint}") };
            assert!(matches!(error, Error::Invalid { .. }), "{error:?}");
            assert!(error.to_string().contains(expected), "{error}");
        }
        for endpoint in ["node-1:1", "http://127.0.0.1:65535/", "[::1]:7101"] {
            assert!(new(endpoint).is_ok(), "{endpoint}");
        }
    }
}
