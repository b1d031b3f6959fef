//! The sending side of a link: streams to one peer every change that it lacks, in causal order.
//!
//! It only reads the change log, so a slow or absent peer affects only its own stream. The
//! unacknowledged bytes are bounded. A namespace that may not be sent is held, while the others flow.
//!
//! Not here: the order of the changes ([`tombolo_core::outgoing`]), what may leave (`gate`), and whose turn it is on the
//! link (`transfer`).

mod pacer;
mod reports;
mod subscription;

use std::collections::{BTreeMap, BTreeSet};

use futures::future::OptionFuture;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    Actor, HybridTime, Members, NamespaceId, RegionId, VersionVector, outgoing::Outgoing,
    recent::Cursor,
};
use tombolo_proto::internal::v1::{self as pb, pull_response::Body};
use tonic::Status;

pub(crate) use self::pacer::is_paced;
use self::{
    reports::heartbeat,
    subscription::{Batch, BatchError, Size, Subscription},
};
use crate::{
    config::{FRONTIER_INTERVAL, QUORUM_AGE_MAX, ReplicationConfig},
    gate::{Gate, Payload},
    server::{admit, not_leader},
    traces,
    transfer::{Lane, Outbound, Requests, URGENT_BYTES_MAX},
    wire,
};

/// Sends the changes of one shard to one peer region.
pub(crate) struct ChangeSender {
    gate: Gate,
    peer: Actor,
    /// Whether the peer is still being seeded.
    is_joining: bool,
    config: ReplicationConfig,
    outbound: Outbound<pb::PullResponse>,
    subscriptions: BTreeMap<NamespaceId, Subscription>,
    /// Has all subscriptions that [have unsent changes](Subscription::has_unsent).
    sending: BTreeSet<NamespaceId>,
    /// Has all that are not [idle](Subscription::is_idle).
    reporting: BTreeSet<NamespaceId>,
    /// The namespace at which the next turns begin.
    turn: NamespaceId,
    changed_data: Cursor,
    changed_policies: Cursor,
    /// The namespace that last got a lane for its backlog. The others come first next time.
    served: NamespaceId,
    /// Has all subscriptions whose peer waits for confirmations.
    confirming: BTreeSet<NamespaceId>,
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
        outbound: Outbound<pb::PullResponse>,
    ) -> Self {
        let topology = gate.shard.topology();
        Self {
            level: topology.levels.of(topology.region),
            members: gate.shard.store().members(),
            gate,
            peer,
            is_joining,
            config,
            outbound,
            subscriptions: BTreeMap::new(),
            sending: BTreeSet::new(),
            reporting: BTreeSet::new(),
            turn: NamespaceId::CATALOG,
            changed_data: Cursor::default(),
            changed_policies: Cursor::default(),
            served: NamespaceId::CATALOG,
            confirming: BTreeSet::new(),
            last_heartbeat_at: Instant::now(),
        }
    }

    /// Sends until the peer disconnects, this node loses leadership, the shard ends, or `shutdown` fires.
    pub(crate) async fn run(
        mut self,
        requests: Requests<pb::PullRequest>,
        shutdown: CancellationToken,
    ) {
        let shard = self.gate.shard.clone();
        let mut leadership = shard.group().leadership();
        // Also while the sender waits for the link or the disk, the peer must look for the next leader.
        let deposed = async { while shard.is_leader() && leadership.changed().await.is_ok() {} };
        // Cancellation safe: the peer continues from its frontier.
        let served = tokio::select! {
            biased;
            () = shutdown.cancelled() => Err(Status::unavailable("the node is stopping")),
            () = deposed => Err(not_leader(&shard)),
            () = shard.retired() => Ok(()),
            served = self.serve(requests) => served,
        };
        if shard.is_retired() {
            send_urgent(&self.outbound, Body::Heartbeat(heartbeat(&shard, NamespaceId::CATALOG)));
        } else if let Err(status) = served {
            self.outbound.fail(status);
        }
    }

    async fn serve(&mut self, mut requests: Requests<pb::PullRequest>) -> Result<(), Status> {
        let shard = self.gate.shard.clone();
        let mut frontiers = shard.store().watch_frontiers();
        let mut policies = shard.store().watch_policies();
        let mut urgent = shard.policies().watch_urgent();
        let mut acknowledged = shard.peers().watch_acknowledged();
        let mut room = self.outbound.watch_room();
        let mut ticks = tokio::time::interval(FRONTIER_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let stopped = |_| Status::unavailable("the replica has stopped");
        loop {
            frontiers.borrow_and_update();
            policies.mark_unchanged();
            acknowledged.mark_unchanged();
            room.mark_unchanged();
            self.follow_shard();
            self.send_confirmations();
            self.send_changes().await?;
            let resumes_at = self
                .sending
                .iter()
                .filter_map(|id| self.subscriptions.get(id)?.pacer.resumes_at())
                .min();
            // Cancellation safe: every branch only waits, and a request is received whole.
            tokio::select! {
                biased;
                request = requests.recv() => {
                    let Some(request) = request else { return Ok(()) };
                    self.handle(request?)?;
                    while let Ok(request) = requests.try_recv() {
                        self.handle(request?)?;
                    }
                }
                _ = ticks.tick() => {
                    // A leader that is partitioned from its region would serve old data forever,
                    // while another leader accepts the writes.
                    if !shard.group().has_quorum(QUORUM_AGE_MAX) {
                        return Err(not_leader(&shard));
                    }
                    admit(&shard, self.peer, self.is_joining)?;
                    self.send_heartbeats();
                }
                changed = frontiers.changed() => changed.map_err(stopped)?,
                changed = policies.changed() => changed.map_err(stopped)?,
                changed = urgent.changed() => changed.map_err(stopped)?,
                changed = room.changed(), if !self.sending.is_empty() => changed.map_err(stopped)?,
                changed = acknowledged.changed(), if !self.confirming.is_empty() => changed.map_err(stopped)?,
                Some(()) = OptionFuture::from(resumes_at.map(tokio::time::sleep_until)) => {}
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
                    if it
                        .reports
                        .await_confirmations(&wire::decode_frontier(acknowledge.waits_for)?)
                    {
                        self.confirming.insert(namespace);
                    }
                }
                Ok(())
            }
            Some(pb::pull_request::Body::Open(_) | pb::pull_request::Body::Receipt(_)) | None => {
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
        origins.extend((!subscribe.omits_own).then(|| self.gate.shard.topology().region));
        let mut subscription = Subscription::new(
            namespace,
            Outgoing::new(origins.clone(), frontier.clone()),
            forwarded,
        );
        if let Some(mut earlier) = self.subscriptions.remove(&namespace) {
            (subscription.pacer, subscription.reports.is_announced) =
                (earlier.pacer, earlier.reports.is_announced);
            if subscribe.continues {
                earlier.outgoing.change_origins(origins);
                subscription.outgoing = earlier.outgoing;
            }
        }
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

    /// Queues the committed changes that are due, as far as the lanes have room.
    async fn send_changes(&mut self) -> Result<(), Status> {
        let mut order = Vec::from_iter(self.sending.iter().copied());
        let first = order.partition_point(|&id| id <= self.served);
        order.rotate_left(first);
        for namespace in order {
            self.send_changes_of(namespace).await?;
        }
        Ok(())
    }

    async fn send_changes_of(&mut self, namespace: NamespaceId) -> Result<(), Status> {
        let (shard, outbound) = (&self.gate.shard, &self.outbound);
        let Some(subscription) = self.subscriptions.get_mut(&namespace) else { return Ok(()) };
        subscription.pacer.resume();
        while subscription.closed.is_none()
            && !subscription.is_trimmed
            && subscription.outgoing.in_flight_bytes() < self.config.in_flight_bytes
        {
            let lane = subscription.lane(shard);
            let may_pass = !subscription.has_backlog && outbound.has_room_for_batch(Lane::Urgent);
            let size = match outbound.has_room_for_batch(lane) {
                _ if outbound.has_queued(namespace) => return Ok(()),
                true => Size::UpTo(self.config.max_batch_bytes.min(outbound.batch_bytes(lane))),
                false if may_pass => {
                    Size::AllWithin(self.config.max_batch_bytes.min(URGENT_BYTES_MAX))
                }
                false => return Ok(()),
            };
            let Some(read) = subscription.next_batch(shard, size).await.transpose() else { break };
            let is_urgent = read.as_ref().map_or(true, |batch| {
                may_pass && !subscription.has_backlog && batch.bytes <= URGENT_BYTES_MAX
            });
            let Some(body) = pass(&self.gate, namespace, subscription, read)? else {
                subscription.rewind();
                break;
            };
            self.served = if is_urgent { self.served } else { namespace };
            let lane = if is_urgent { Lane::Urgent } else { lane };
            outbound.require_encryption(namespace, self.gate.requires_encryption(namespace));
            outbound.push(lane, Some(namespace), pb::PullResponse { body: Some(body) });
        }
        if !subscription.has_unsent(shard) {
            subscription.has_backlog = false;
            self.sending.remove(&namespace);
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

/// Sends a message without changes, ahead of any backlog.
pub(crate) fn send_urgent(outbound: &Outbound<pb::PullResponse>, body: Body) {
    outbound.push(Lane::Urgent, None, pb::PullResponse { body: Some(body) });
}
