//! The sending side of a link: streams to one peer every change that it lacks, in causal order.
//!
//! It only reads the change log, so a slow or absent peer affects only its own stream. The
//! unacknowledged bytes are bounded. A namespace that may not be sent is held, while the others flow.
//!
//! Not here: the order of the changes ([`tombolo_core::outgoing`]), and what may leave (`gate`).

mod pacer;
mod subscription;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::{StreamExt, future::OptionFuture};
use prost::Message;
use tokio::{
    sync::mpsc,
    time::{Instant, MissedTickBehavior},
};
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    Actor, HybridTime, Members, NamespaceId, RegionId, VersionVector, level, outgoing::Outgoing,
    policy::Priority, recent::Cursor,
};
use tombolo_proto::internal::v1::{self as pb, pull_response::Body};
use tombolo_shard::{DirtyNamespaces, Shard};
use tonic::{Status, Streaming};

pub(crate) use self::pacer::is_paced;
use self::subscription::{Batch, BatchError, Subscription};
use crate::{
    config::{FRONTIER_INTERVAL, HEARTBEAT_INTERVAL, QUORUM_AGE_MAX, ReplicationConfig},
    gate::{Gate, Payload},
    server::{admit, not_leader},
    split, traces, wire,
};

/// For this long after a namespace has sent changes, those of a lower priority yield to it.
const YIELD_TIME: Duration = Duration::from_secs(1);
/// The unacknowledged bytes of a namespace that yields: all that another one may have to queue behind.
const YIELDING_BYTES_MAX: usize = 128 << 10;
/// Of many idle namespaces, this many take turns to repeat their reports in each pass.
const REPEATS_PER_PASS: usize = 4;

pub(crate) type Replies = mpsc::Sender<Result<pb::PullResponse, Status>>;

/// Sends the changes of one shard to one peer region.
pub(crate) struct ChangeSender {
    gate: Gate,
    peer: Actor,
    /// Whether the peer is still being seeded.
    is_joining: bool,
    config: ReplicationConfig,
    subscriptions: BTreeMap<NamespaceId, Subscription>,
    /// Has all subscriptions that [have unsent changes](Subscription::has_unsent).
    sending: BTreeSet<NamespaceId>,
    /// Has all that are not [idle](Subscription::is_idle).
    reporting: BTreeSet<NamespaceId>,
    /// The namespace at which the next turns begin.
    turn: NamespaceId,
    changed_data: Cursor,
    changed_policies: Cursor,
    /// When changes of each priority were last sent.
    sent_at: BTreeMap<Priority, Instant>,
    last_heartbeat_at: Instant,
    /// This region's release level at the last pass of heartbeats. Requests in the peer wait for a new one.
    level: u32,
    /// The members at that pass. Every report has them.
    members: Members,
}

impl ChangeSender {
    pub(crate) fn new(
        gate: Gate,
        peer: Actor,
        is_joining: bool,
        config: ReplicationConfig,
    ) -> Self {
        let topology = gate.shard.topology();
        Self {
            level: topology.levels.of(topology.region),
            members: gate.shard.store().members(),
            gate,
            peer,
            is_joining,
            config,
            subscriptions: BTreeMap::new(),
            sending: BTreeSet::new(),
            reporting: BTreeSet::new(),
            turn: NamespaceId::CATALOG,
            changed_data: Cursor::default(),
            changed_policies: Cursor::default(),
            sent_at: BTreeMap::new(),
            last_heartbeat_at: Instant::now(),
        }
    }

    /// Sends until the peer disconnects, this node loses leadership, the shard ends, or `shutdown` fires.
    pub(crate) async fn run(
        mut self,
        mut requests: Streaming<pb::PullRequest>,
        replies: Replies,
        shutdown: CancellationToken,
    ) {
        let shard = self.gate.shard.clone();
        // Cancellation safe: the peer continues from its frontier.
        let served = tokio::select! {
            served = self.serve(&mut requests, &replies, &shutdown) => served,
            () = shard.retired() => Ok(()),
        };
        // If the queue is full, the peer only sees the stream end.
        if shard.is_retired() {
            let body = Some(Body::Heartbeat(heartbeat(&shard, NamespaceId::CATALOG)));
            let _ = replies.try_send(Ok(pb::PullResponse { body }));
        } else if let Err(status) = served {
            let _ = replies.try_send(Err(status));
        }
    }

    async fn serve(
        &mut self,
        requests: &mut Streaming<pb::PullRequest>,
        replies: &Replies,
        shutdown: &CancellationToken,
    ) -> Result<(), Status> {
        let shard = self.gate.shard.clone();
        let mut frontiers = shard.store().watch_frontiers();
        let mut policies = shard.store().watch_policies();
        let mut urgent = shard.watch_urgent();
        let mut leadership = shard.group().leadership();
        let mut ticks = tokio::time::interval(FRONTIER_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let stopped = |_| Status::unavailable("the replica has stopped");
        loop {
            frontiers.borrow_and_update();
            policies.mark_unchanged();
            self.follow_shard();
            self.send_changes(replies, shutdown).await?;
            let resumes_at = self
                .sending
                .iter()
                .filter_map(|id| self.subscriptions.get(id)?.pacer.resumes_at())
                .min();
            // Cancellation safe: every branch only waits, and a request is received whole.
            tokio::select! {
                biased;
                () = shutdown.cancelled() => {
                    return Err(Status::unavailable("the node is stopping"));
                }
                changed = leadership.changed() => {
                    if changed.is_err() || !shard.is_leader() {
                        return Err(not_leader(&shard));
                    }
                }
                request = requests.next() => match request {
                    Some(request) => self.handle(request?)?,
                    None => return Ok(()),
                },
                changed = frontiers.changed() => changed.map_err(stopped)?,
                changed = policies.changed() => changed.map_err(stopped)?,
                changed = urgent.changed() => changed.map_err(stopped)?,
                Some(()) = OptionFuture::from(resumes_at.map(tokio::time::sleep_until)) => {}
                _ = ticks.tick() => {
                    // A leader that is partitioned from its region would serve old data forever,
                    // while another leader accepts the writes.
                    if !shard.group().has_quorum(QUORUM_AGE_MAX) {
                        return Err(not_leader(&shard));
                    }
                    admit(&shard, self.peer, self.is_joining)?;
                    self.send_heartbeats(replies, shutdown).await?;
                }
            }
        }
    }

    fn handle(&mut self, request: pb::PullRequest) -> Result<(), Status> {
        match request.body {
            Some(pb::pull_request::Body::Subscribe(subscribe)) => self.subscribe(subscribe),
            Some(pb::pull_request::Body::Acknowledge(acknowledge)) => {
                let frontier = wire::decode_frontier(acknowledge.frontier)?;
                let awaited = wire::decode_frontier(acknowledge.awaited)?;
                let stamp = wire::decode_stamp(acknowledge.stamp)?;
                let namespace = NamespaceId(acknowledge.namespace);
                self.wake(namespace);
                if let Some(it) = self.subscriptions.get_mut(&namespace) {
                    it.acknowledge(frontier, stamp, awaited);
                    it.set_awaited(&self.gate, acknowledge.is_awaited);
                    it.check_gate(&self.gate, self.peer);
                }
                Ok(())
            }
            Some(pb::pull_request::Body::Open(_)) | None => {
                Err(Status::invalid_argument("expected a subscription or an acknowledgement"))
            }
        }
    }

    fn subscribe(&mut self, subscribe: pb::Subscribe) -> Result<(), Status> {
        let namespace = NamespaceId(subscribe.namespace);
        let frontier = wire::decode_frontier(subscribe.frontier)?;
        let stamp = wire::decode_stamp(subscribe.stamp)?;
        let regions = |numbers: Vec<u32>| -> Result<BTreeSet<RegionId>, Status> {
            numbers.into_iter().map(wire::decode_region).collect()
        };
        let (mut origins, forwarded) = (regions(subscribe.origins)?, regions(subscribe.reports)?);
        origins.insert(self.gate.shard.topology().region);
        let outgoing = Outgoing::new(origins, frontier.clone());
        let earlier = self.subscriptions.remove(&namespace).map(|it| (it.pacer, it.is_announced));
        let (pacer, is_announced) = earlier.unwrap_or_default();
        let mut subscription = Subscription::new(namespace, outgoing, forwarded, pacer);
        subscription.is_announced = is_announced;
        subscription.created = HybridTime::from_bits(subscribe.created);
        subscription.acknowledge(frontier, stamp, VersionVector::new());
        subscription.follow_schedule(&self.gate.shard);
        subscription.check_gate(&self.gate, self.peer);
        self.subscriptions.insert(namespace, subscription);
        self.wake(namespace);
        Ok(())
    }

    fn wake(&mut self, namespace: NamespaceId) {
        if self.subscriptions.contains_key(&namespace) {
            self.sending.insert(namespace);
            self.reporting.insert(namespace);
        }
    }

    /// Wakes the subscriptions whose policy or frontier has changed.
    fn follow_shard(&mut self) {
        let store = self.gate.shard.store();
        let all = || Vec::from_iter(self.subscriptions.keys().copied());
        let recorded = store.changed_policies(&mut self.changed_policies).unwrap_or_else(all);
        let written = store.changed_data(&mut self.changed_data).unwrap_or_else(all);
        for namespace in &recorded {
            if let Some(subscription) = self.subscriptions.get_mut(namespace) {
                subscription.follow_schedule(&self.gate.shard);
                subscription.check_gate(&self.gate, self.peer);
            }
        }
        recorded.into_iter().chain(written).for_each(|it| self.wake(it));
    }

    /// Sends committed changes that are due, up to the limit of unacknowledged bytes.
    async fn send_changes(
        &mut self,
        replies: &Replies,
        shutdown: &CancellationToken,
    ) -> Result<(), Status> {
        // The system's namespaces come first, then the others by priority.
        let mut order = Vec::from_iter(self.sending.iter().copied());
        order.sort_by_key(|id| {
            (
                !id.is_system(),
                Reverse(self.subscriptions.get(id).map(|it| it.pacer.schedule().priority)),
            )
        });
        for namespace in order {
            let Some(subscription) = self.subscriptions.get_mut(&namespace) else { continue };
            subscription.pacer.resume();
            let priority = subscription.pacer.schedule().priority;
            let is_ahead =
                |(&other, at): (&Priority, &Instant)| priority < other && at.elapsed() < YIELD_TIME;
            let yields = !namespace.is_system() && self.sent_at.iter().any(is_ahead);
            let limit = if yields { YIELDING_BYTES_MAX } else { usize::MAX };
            while subscription.closed.is_none()
                && !subscription.is_trimmed
                && subscription.outgoing.in_flight_bytes() < self.config.in_flight_bytes.min(limit)
            {
                let bytes_max = self.config.max_batch_bytes.min(limit);
                let read = subscription.next_batch(&self.gate.shard, bytes_max).await;
                let Some(read) = read.transpose() else { break };
                let Some(body) = pass(&self.gate, namespace, subscription, read)? else {
                    subscription.rewind();
                    break;
                };
                if !namespace.is_system() {
                    self.sent_at.insert(priority, Instant::now());
                }
                reply(replies, body, shutdown).await?;
            }
            if !subscription.has_unsent(&self.gate.shard) {
                self.sending.remove(&namespace);
            }
        }
        Ok(())
    }

    /// Has idle namespaces report again: all of them, or those whose turn it is.
    fn take_turns(&mut self, needs_all: bool) {
        if needs_all || self.subscriptions.len() <= DirtyNamespaces::RECHECKS {
            return self.reporting.extend(self.subscriptions.keys());
        }
        let mut later = self.subscriptions.range(self.turn..).map(|(&id, _)| id);
        self.reporting.extend(later.by_ref().take(REPEATS_PER_PASS));
        self.turn = later.next().unwrap_or(NamespaceId::CATALOG);
    }

    /// Reports frontiers that have changed, and from time to time unchanged ones.
    async fn send_heartbeats(
        &mut self,
        replies: &Replies,
        shutdown: &CancellationToken,
    ) -> Result<(), Status> {
        let (now, shard) = (Instant::now(), &self.gate.shard.clone());
        let own_level = shard.topology().levels.of(shard.topology().region);
        let has_new_level = std::mem::replace(&mut self.level, own_level) < own_level;
        let is_quiet = level::QUIET_LINKS <= shard.topology().written_level();
        self.follow_shard();
        let earlier = std::mem::replace(&mut self.members, shard.store().members());
        self.take_turns(has_new_level || earlier != self.members || !is_quiet);
        self.sending.extend(&self.reporting);
        for &namespace in &self.reporting {
            let Some(subscription) = self.subscriptions.get_mut(&namespace) else { continue };
            if subscription.closed.is_some() {
                subscription.check_gate(&self.gate, self.peer);
                subscription.last_heartbeat = None;
                if subscription.closed.is_some()
                    && std::mem::take(&mut subscription.is_announced)
                    && is_quiet
                {
                    reply(replies, Body::Heartbeat(heartbeat(shard, namespace)), shutdown).await?;
                }
                continue;
            }
            // The report of an old disk image would deny writes that are still on their way. The start
            // checks themselves may need relays of the catalog, which are chosen by its reports.
            let may_report = shard.is_trusted() || namespace.is_system();
            let reports = if may_report { subscription.reports(shard) } else { Vec::new() };
            let is_due = subscription.last_heartbeat.as_ref().is_none_or(|(last, sent_at)| {
                *last != reports || now.duration_since(*sent_at) >= HEARTBEAT_INTERVAL
            });
            let is_awaited = subscription.waits_for_peer(&self.gate);
            if !is_due && !is_awaited && !has_new_level {
                continue;
            }
            let mut heartbeat = heartbeat(shard, namespace);
            heartbeat.reports = reports.iter().map(wire::encode_report).collect();
            heartbeat.is_awaited = is_awaited;
            let bytes = heartbeat.encoded_len();
            match self.gate.release(namespace, subscription.asked, Payload::Reports, bytes) {
                Ok(stamp) => {
                    heartbeat.stamp = wire::encode_stamp(stamp);
                    reply(replies, Body::Heartbeat(heartbeat), shutdown).await?;
                    (subscription.last_heartbeat, subscription.is_announced) =
                        (Some((reports, now)), true);
                    self.last_heartbeat_at = now;
                }
                Err(closed) => subscription.closed = Some(closed),
            }
        }
        self.reporting.retain(|id| self.subscriptions.get(id).is_some_and(|it| !it.is_idle(shard)));
        let is_silent = now.duration_since(self.last_heartbeat_at) >= HEARTBEAT_INTERVAL;
        if is_silent && !self.subscriptions.is_empty() {
            self.last_heartbeat_at = now;
            reply(replies, Body::Heartbeat(heartbeat(shard, NamespaceId::CATALOG)), shutdown)
                .await?;
        }
        Ok(())
    }
}

/// Takes what was read through the gate. Returns the message, or `None` if the gate has closed.
fn pass(
    gate: &Gate,
    namespace: NamespaceId,
    subscription: &mut Subscription,
    read: Result<Batch, BatchError>,
) -> Result<Option<Body>, Status> {
    let (payload, bytes) = match &read {
        Ok(batch) => (Payload::Changes, batch.bytes),
        Err(_) => (Payload::Reports, 0),
    };
    // A read also fails if the namespace was erased meanwhile.
    let release = |()| gate.release(namespace, subscription.asked, payload, bytes);
    let stamp = match gate.check_same(namespace, subscription.created).and_then(release) {
        Ok(stamp) => wire::encode_stamp(stamp),
        Err(closed) => {
            subscription.closed = Some(closed);
            return Ok(None);
        }
    };
    let namespace = namespace.0;
    match read {
        Ok(Batch { changes, is_urgent: urgent, traces, .. }) => {
            gate.statuses.count_sent(gate.peer, bytes as u64);
            let traces = traces::encode(traces);
            Ok(Some(Body::Changes(pb::Changes { namespace, changes, stamp, urgent, traces })))
        }
        Err(BatchError::Trimmed(trimmed)) => {
            subscription.is_trimmed = true;
            let trimmed = wire::encode_frontier(&trimmed);
            Ok(Some(Body::Trimmed(pb::Trimmed { namespace, trimmed, stamp })))
        }
        Err(BatchError::Shard(error)) => {
            Err(Status::internal(format!("cannot read the change log: {error}")))
        }
    }
}

/// A heartbeat without reports.
fn heartbeat(shard: &Shard, namespace: NamespaceId) -> pb::Heartbeat {
    let topology = shard.topology();
    pb::Heartbeat {
        namespace: namespace.0,
        time: shard.clock().now().to_bits(),
        level: topology.levels.of(topology.region),
        shared_level: topology.levels.shared(),
        split: split::state_of(shard).filter(|_| topology.splits.must_split(shard.id())),
        ..pb::Heartbeat::default()
    }
}

/// Sends a message. Waits while the queue is full, unless the node stops.
async fn reply(replies: &Replies, body: Body, shutdown: &CancellationToken) -> Result<(), Status> {
    let sent = replies.send(Ok(pb::PullResponse { body: Some(body) }));
    match shutdown.run_until_cancelled(sent).await {
        Some(Ok(())) => Ok(()),
        Some(Err(_)) => Err(Status::cancelled("the peer has disconnected")),
        None => Err(Status::unavailable("the node is stopping")),
    }
}
