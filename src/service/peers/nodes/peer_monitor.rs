//! Monitors the other nodes of the region, and moves shards away from nodes that should not lead.
//!
//! About once a second, every node probes every other one on the Raft port: for its clock, its free
//! disk space, the settings on which nodes must agree, its erasures, whether it is fit to lead, and the
//! statuses of itself and of the shards that it leads. In a large region, most probes are rarer.
//!
//! Raft heartbeats are not enough, because only leaders send them, and not while they append entries. The decisions
//! are made elsewhere: about clocks in
//! [`tombolo_core::clock_guard`] and [`tombolo_shard::Clock`], about disks in
//! [`tombolo_shard::Headroom`], and about the distribution of leaders in
//! [`tombolo_shard::Balancer`].
//!
//! Invariants:
//! * A node transfers leadership only if it is drained, full or slow to reach, or probes confirm that its clock is wrong, and
//!   only to a node whose clock is accurate, and which has room.
//! * A node whose clock is wrong does not campaign while a shard has a leader. After
//!   `LEADERLESS_MAX` without one it does, because it may be the only node with the whole log. It
//!   then brings the others up to date and transfers leadership, without accepting writes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::future::join_all;
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    NamespaceId, NodeId, RegionId, clock_guard::ClockState, level, migrate, roster::list,
};
use tombolo_edge::{admission::Admission, failure::failure_of, gateway::Gateway};
use tombolo_proto::internal::v1::{self as internal, node_service_client::NodeServiceClient};
use tombolo_shard::{
    Balancer, Clock, FitNodes,
    catalog::{Node, Region, Reporter},
};
use tonic::Status;

use super::{Nodes, statuses};

/// Time between two probes of a node.
const INTERVAL: Duration = Duration::from_secs(1);
/// The same while this node's clock is wrong or has not been compared yet, and while the region's
/// first roster is due.
const INTERVAL_URGENT: Duration = Duration::from_millis(200);
/// With more peers, a node probes those without a common shard only after `INTERVAL_DISTANT`. That is
/// less than the life of a shard's status.
const CLOSE_PEERS_MAX: usize = 16;
const INTERVAL_DISTANT: Duration = Duration::from_millis(2500);
/// Slower responses are too imprecise to compare clocks.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a node must not respond before the log reports it.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// Rounds without a response after which a node that has moved reports it.
const ROUNDS_ALONE: u32 = 10;
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
const ROSTER_TIMEOUT: Duration = Duration::from_secs(2);
/// After this long without a leader, a node with a wrong clock may lead a shard.
const LEADERLESS_MAX: Duration = Duration::from_secs(5);

/// Monitors the other nodes of the region.
pub struct PeerMonitor {
    gateway: Arc<Gateway>,
    nodes: Arc<Nodes>,
    admission: Arc<Admission>,
    /// The nodes that are fit to lead, updated after each probe.
    fit: FitNodes,
    /// Nodes whose disks are nearly full: their free bytes.
    low_disks: BTreeMap<NodeId, u64>,
    /// The nodes that do not respond.
    silent: BTreeMap<NodeId, Silence>,
    /// The results of the last round.
    last: Responses,
    /// When the last round with all nodes has begun.
    last_whole_round: Instant,
    /// `None` if leaders are not balanced.
    balancer: Option<Balancer>,
    /// Consecutive rounds in which no other node responded, after this one has moved.
    rounds_alone: u32,
    election_timeout_min: Duration,
    /// The nodes whose heartbeats are too rare for that.
    rare_heartbeats: BTreeSet<NodeId>,
    /// The newest release level at which this node lets its region begin.
    first_level: u32,
}

struct Silence {
    /// When the first probe failed.
    since: Instant,
    is_reported: bool,
}

/// The other nodes' responses to a round of probes.
type Responses = BTreeMap<NodeId, internal::ProbeResponse>;

impl PeerMonitor {
    /// If `balance_leaders`, distributes the leaders of shards over the nodes. A roster that
    /// this node creates has at most the release level `first_level`.
    pub fn new(
        nodes: Arc<Nodes>,
        admission: Arc<Admission>,
        fit: FitNodes,
        balance_leaders: bool,
        election_timeout_min: Duration,
        first_level: u32,
    ) -> Self {
        let balancer = balance_leaders.then(Balancer::new);
        let (low_disks, silent) = (BTreeMap::new(), BTreeMap::new());
        Self {
            gateway: Arc::clone(nodes.gateway()),
            nodes,
            admission,
            fit,
            low_disks,
            silent,
            last: BTreeMap::new(),
            last_whole_round: Instant::now(),
            balancer,
            rounds_alone: 0,
            election_timeout_min,
            rare_heartbeats: BTreeSet::new(),
            first_level,
        }
    }

    /// Runs until `shutdown` fires.
    pub async fn run(mut self, shutdown: CancellationToken) {
        let worker = self.gateway.shards().tasks().worker("peer monitor").every(INTERVAL);
        // The first leader creates the roster.
        let worker = worker.waking_on(self.gateway.shards().catalog_shard().group().leadership());
        let mut worker = worker.waking_on(self.clock().watch_state()).until(shutdown);
        while let Some(mut pass) = worker.next_pass().await {
            let (begun, skipped) = (Instant::now(), self.distant_nodes());
            let results = self.probe_all(&skipped).await;
            self.stop_beside_old_nodes(&results);
            self.log_silent_nodes(&results);
            self.log_rare_heartbeats(&results);
            self.record_low_disks(&results);
            let trip_of = |it: &internal::ProbeResponse| {
                (it.majority_trip_us > 0 && !it.unfit_to_lead)
                    .then(|| Duration::from_micros(it.majority_trip_us))
            };
            if self.admission.backlog().has_waiting() {
                self.nodes.trips.lock().forget();
            }
            let trips = results.iter().map(|(&id, response)| (id, trip_of(response))).collect();
            self.nodes.trips.lock().judge(self.gateway.topology().nodes().len(), &trips);
            self.clock().set_non_voters(self.non_voters());
            let state = self.clock().state();
            let accurate = self.nodes_with_accurate_clocks();
            let able = results
                .keys()
                .copied()
                .filter(|id| !results[id].unfit_to_lead && accurate.contains(id));
            let (suspects, fit) = able.partition(|id| results[id].disk_is_suspect);
            self.fit.replace(fit, suspects);
            let reached_majority =
                self.clock().is_majority_with(&results.keys().copied().collect());
            let catalog = self.gateway.shards().catalog_shard().group();
            if !reached_majority || !catalog.had_leader_within(LEADERLESS_MAX) {
                self.gateway.placement().restart_silences();
            }
            let is_drained = self.gateway.topology().is_drained();
            let is_full = self.gateway.shards().headroom().is_low()
                && results.values().any(|it| it.low_disk_free_bytes.is_none());
            let is_slow = self.nodes.slow_trip().is_some();
            if is_drained
                || is_full
                || is_slow
                || (state == ClockState::Outside && reached_majority)
            {
                self.step_down().await;
            } else if state != ClockState::Outside {
                self.resume_campaigning();
                if let Some(balancer) = &mut self.balancer {
                    self.gateway.shards().balance(balancer, &self.fit).await;
                }
            }
            let had_roster = self.gateway.shards().roster().version > 0;
            let maintained = self.maintain_roster(&results).await;
            pass.check("update the region's roster", maintained.map_err(failure_of));
            self.report_isolation(results.is_empty());
            // Without a roster, the region has the oldest release level, and cannot change its nodes.
            let is_roster_due = !had_roster && self.all_respond(&results);
            // The shards of a large region elect their first leaders now.
            let is_founded = !had_roster && self.gateway.shards().roster().is_placed();
            if !state.allows_writes() || is_roster_due || is_founded {
                pass.pause_for(INTERVAL_URGENT);
            } else if CLOSE_PEERS_MAX < results.len() {
                // A silent node must not make the rare probes rarer.
                pass.pause_for(INTERVAL.saturating_sub(begun.elapsed()));
            }
            self.last = results;
        }
    }

    fn clock(&self) -> &Clock {
        self.gateway.shards().clock()
    }

    /// The nodes that do not vote in the catalog's shard. Empty while its replica knows no voters.
    fn non_voters(&self) -> BTreeSet<NodeId> {
        let voters = self.gateway.shards().catalog_shard().group().metrics().voters;
        let nodes = self.gateway.topology().nodes();
        let ids = nodes.iter().map(|node| node.id);
        ids.filter(|node| !voters.is_empty() && !voters.contains(&node.0)).collect()
    }

    /// A node that has joined its region knows the region's levels only now.
    fn stop_beside_old_nodes(&self, results: &Responses) {
        let shards = self.gateway.shards();
        if !shards.has_caught_up() {
            return;
        }
        let roster = shards.roster();
        let is_old = |node: &NodeId| {
            let response = &results[node];
            // Without a roster, a node stays at the level of the release that created its directory.
            let limit = if roster.version == 0 { response.first_level } else { response.level };
            migrate::must_stop_first(response.level.min(limit), &roster)
        };
        let old: BTreeSet<NodeId> = results.keys().copied().filter(is_old).collect();
        if !old.is_empty() {
            shards.tasks().fail(&migrate::stop_first_advice(&list("node", &old)));
        }
    }

    fn all_respond(&self, results: &Responses) -> bool {
        results.len() + 1 == self.gateway.topology().nodes().len()
    }

    /// Creates the region's roster as soon as its level is known, reports changed addresses of this
    /// node, and records when all nodes are encrypted.
    async fn maintain_roster(&self, results: &Responses) -> Result<(), Status> {
        let (shards, deadline) =
            (self.gateway.shards(), tokio::time::Instant::now() + ROSTER_TIMEOUT);
        let placement = self.gateway.placement();
        if shards.roster().version > 0 {
            self.nodes.announce(deadline).await?;
            let directories =
                results.iter().map(|(&id, it)| (id, it.encrypted_directory.clone())).collect();
            self.nodes.record_encryption(directories, deadline).await?;
            let recorded = placement.record_late_node(deadline).await;
            return recorded.map_err(|it| self.nodes.nodes_status(it));
        }
        // The newest release level at which each node lets the region start.
        let levels = results.values().map(|response| response.level.min(response.first_level));
        let level = levels.fold(self.first_level, u32::min).max(level::OLDEST);
        let all_respond = self.all_respond(results);
        if shards.catalog_shard().is_leader() {
            let created =
                placement.create_roster(level::released(level), all_respond, deadline).await;
            created.map_err(|error| self.nodes.nodes_status(error))?;
        }
        Ok(())
    }

    /// Explains what to do if this node has moved, and the others are not where it knows them.
    fn report_isolation(&mut self, is_alone: bool) {
        let (topology, roster) = (self.gateway.topology(), self.gateway.shards().roster());
        let own = roster.nodes.get(&topology.node);
        let has_moved = own.is_some_and(|own| own.addresses != topology.addresses);
        let is_isolated = is_alone && has_moved && roster.nodes.len() > 1;
        self.rounds_alone = if is_isolated { self.rounds_alone.saturating_add(1) } else { 0 };
        if self.rounds_alone == ROUNDS_ALONE {
            tombolo_log::warn!(
                "this node has a new address, and no other node responds at its old one: if they have \
                 moved, too, restart this one with --join and the present Raft address of another"
            );
        }
    }

    /// The nodes that this round need not probe.
    fn distant_nodes(&mut self) -> BTreeSet<NodeId> {
        let shards = self.gateway.shards();
        let catalog = shards.catalog_shard();
        if self.last.len() <= CLOSE_PEERS_MAX
            || INTERVAL_DISTANT <= self.last_whole_round.elapsed()
            || self.clock().state() != ClockState::Inside
            // It decides for the whole region.
            || catalog.is_leader()
        {
            self.last_whole_round = Instant::now();
            return BTreeSet::new();
        }
        let (roster, own) = (shards.roster(), shards.local_replicas().map(|it| it.id()));
        // One of its hosts is about to report that it leads such a shard.
        let is_lost = |&id: &_| shards.leader_of(id).is_none_or(|it| self.silent.contains_key(&it));
        let watched = own.chain(shards.ids().filter(is_lost));
        let close = watched.filter(|&it| it != catalog.id()).flat_map(|it| roster.hosts(it));
        &BTreeSet::from_iter(self.last.keys().copied()) - &close.collect()
    }

    /// Probes the other nodes concurrently. Returns the results of those that respond, and the last ones
    /// of the `skipped`.
    async fn probe_all(&self, skipped: &BTreeSet<NodeId>) -> Responses {
        let others = self.gateway.topology().other_nodes();
        let results = join_all(others.iter().map(|node| async move {
            if skipped.contains(&node.id) {
                return Some((node.id, self.last.get(&node.id)?.clone()));
            }
            match tokio::time::timeout(PROBE_TIMEOUT, self.probe(node)).await {
                Ok(Ok(result)) => return Some((node.id, result)),
                Ok(Err(status)) => {
                    tombolo_log::debug!(node = %node.id, %status, "a node did not respond to a probe");
                }
                Err(_) => {}
            }
            self.gateway.placement().record_silence(node.id);
            None
        }));
        results.await.into_iter().flatten().collect()
    }

    /// The roster, if a node has asked for it.
    fn roster_for(&self, node: NodeId) -> Bytes {
        let roster = self.gateway.shards().roster();
        let known = self.last.get(&node).and_then(|last| last.needs_roster_after);
        let is_needed = known.is_some_and(|it| it < roster.version);
        if is_needed { roster.to_bytes() } else { Bytes::new() }
    }

    async fn probe(&self, node: &Node) -> Result<internal::ProbeResponse, Status> {
        let mut client = NodeServiceClient::new(self.gateway.routing.channels().get(&node.raft)?);
        let identity = Some(self.gateway.routing.identity_to(node.id));
        let control = self.gateway.control();
        let purges = &control.upkeep.purges;
        let request = internal::ProbeRequest {
            erased_namespaces: purges.to_ask(node.id).iter().map(|it| it.0).collect(),
            erasing_namespaces: purges.keys_to_ask(node.id).iter().map(|it| it.0).collect(),
            identity,
            roster: self.roster_for(node.id),
            fence: Some(self.gateway.topology().fence.current()),
            known_regions_id: self.last.get(&node.id).map_or(0, |last| last.regions_id),
            ..Default::default()
        };
        let (begun, sent_us) = (Instant::now(), self.clock().monotonic_us());
        let mut response = client.probe(request).await?.into_inner();
        let received_us = self.clock().monotonic_us();
        let trip = begun.elapsed();
        self.nodes.trips.lock().record(node.id, trip);
        self.clock().add_sample(node.id, sent_us, received_us, response.wall_us);
        self.nodes.learn_fence(response.fence.take());
        statuses::record(control, node.id, &mut response);
        for internal::ErasureReport { namespace, report } in response.erasures.drain(..) {
            purges.record_report(node.id, NamespaceId(namespace), report);
        }
        for internal::ErasureReport { namespace, report } in response.key_erasures.drain(..) {
            purges.record_key_report(node.id, NamespaceId(namespace), report);
        }
        self.nodes.compare_key(node.id, &response.key_fingerprints);
        let regions = &self.gateway.topology().regions;
        regions.homes.report(Reporter::Node(node.id), response.catalog_home);
        let region = |region: internal::ClusterRegion| {
            let id = RegionId(u16::try_from(region.number).ok()?);
            Some(Region::new(id, region.name, region.link_addresses))
        };
        if !response.regions.is_empty() {
            let configured = response.regions.drain(..).filter_map(region).collect();
            regions.report_configured(node.id, configured);
        }
        Ok(response)
    }

    fn nodes_with_accurate_clocks(&self) -> BTreeSet<NodeId> {
        let nodes = self.clock().nodes().into_iter();
        nodes.filter(|it| it.state == ClockState::Inside).map(|it| it.node).collect()
    }

    fn log_silent_nodes(&mut self, results: &Responses) {
        let others = self.gateway.topology().other_nodes();
        self.silent.retain(|id, _| others.iter().any(|node| node.id == *id));
        for Node { id, raft, .. } in &others {
            if results.contains_key(id) {
                if self.silent.remove(id).is_some_and(|silence| silence.is_reported) {
                    tombolo_log::info!(node = %id, "a node responds again");
                }
                continue;
            }
            let begin = Silence { since: Instant::now(), is_reported: false };
            let silence = self.silent.entry(*id).or_insert(begin);
            if !silence.is_reported && SILENCE_MAX < silence.since.elapsed() {
                silence.is_reported = true;
                tombolo_log::warn!(node = %id, address = %raft, "a node does not respond");
            }
        }
    }

    /// Such a mismatch loses nothing, but causes needless elections while the other node leads.
    fn log_rare_heartbeats(&mut self, results: &Responses) {
        for (&node, response) in results {
            let heartbeat_interval = Duration::from_millis(response.heartbeat_interval_ms);
            if heartbeat_interval <= self.election_timeout_min / 3 {
                self.rare_heartbeats.remove(&node);
            } else if self.rare_heartbeats.insert(node) {
                tombolo_log::warn!(
                    %node,
                    ?heartbeat_interval,
                    election_timeout_min = ?self.election_timeout_min,
                    "this node's raft.election_timeout_min is less than three heartbeat intervals of \
                     another node: raise the timeouts on all nodes before raft.heartbeat_interval"
                );
            }
        }
    }

    /// A report stays valid while its node is silent, so that a restart does not bring it a backlog of entries.
    fn record_low_disks(&mut self, results: &Responses) {
        for (node, response) in results {
            match response.low_disk_free_bytes {
                Some(free) => self.low_disks.insert(*node, free),
                None => self.low_disks.remove(node),
            };
        }
        let (shards, topology) = (self.gateway.shards(), self.gateway.topology());
        self.low_disks.retain(|node, _| topology.node(*node).is_some());
        shards.catalog_shard().group().observe_disks(self.nodes.disks(&self.low_disks));
        shards.headroom().observe_others(self.low_disks.clone());
    }

    /// Stops campaigning, and transfers the leadership of the shards that this node leads.
    async fn step_down(&self) {
        let (mut accurate, shards) = (self.nodes_with_accurate_clocks(), self.gateway.shards());
        accurate.retain(|node| !self.low_disks.contains_key(node));
        for shard in shards.local_replicas() {
            let group = shard.group();
            group.suppress_elections(group.had_leader_within(LEADERLESS_MAX));
        }
        if accurate.is_empty() {
            // All clocks disagree, so no node would be a better leader.
            return;
        }
        let mut successors = self.fit.successors();
        successors.push(accurate);
        let is_full = shards.headroom().is_low();
        let shards = shards.transfer_leadership(&successors, TRANSFER_TIMEOUT).await;
        if shards > 0 && !is_full {
            tombolo_log::warn!(
                shards,
                "cannot transfer leadership to a node with an accurate clock"
            );
        }
    }

    fn resume_campaigning(&self) {
        for shard in self.gateway.shards().local_replicas() {
            shard.group().suppress_elections(false);
        }
    }
}
