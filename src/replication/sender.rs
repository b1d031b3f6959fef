//! The sending side of a link: streams to one peer every change that it lacks, in causal order.
//!
//! It only reads the change log, so a slow or absent peer affects only its own stream. The
//! unacknowledged bytes are bounded.
//!
//! Not here: the order of the changes ([`tombolo_core::outgoing`]).

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use futures::StreamExt;
use tokio::{
    sync::mpsc,
    time::{Instant, MissedTickBehavior},
};
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    Actor, NamespaceId, RegionId, VersionVector, outgoing::Outgoing, reports::Report,
};
use tombolo_proto::internal::v1 as pb;
use tombolo_shard::{Shard, ShardError};
use tombolo_storage::StoredChange;
use tonic::{Status, Streaming};

use crate::{
    config::{FRONTIER_INTERVAL, HEARTBEAT_INTERVAL, QUORUM_AGE_MAX, ReplicationConfig},
    server::{admit, not_leader},
    status::LinkStatuses,
    wire,
};

pub(crate) type Replies = mpsc::Sender<Result<pb::PullResponse, Status>>;

/// Sends the changes of one shard to one peer region.
pub(crate) struct ChangeSender {
    pub(crate) shard: Shard,
    pub(crate) peer: Actor,
    /// Whether the peer is still being seeded.
    pub(crate) is_joining: bool,
    pub(crate) config: ReplicationConfig,
    pub(crate) statuses: Arc<LinkStatuses>,
    pub(crate) subscriptions: BTreeMap<NamespaceId, Subscription>,
}

/// The state of one namespace's stream.
#[derive(Debug)]
pub(crate) struct Subscription {
    outgoing: Outgoing,
    /// Regions that the peer cannot reach, and whose reports are forwarded to it.
    forwarded: BTreeSet<RegionId>,
    last_heartbeat: Option<(Vec<Report>, Instant)>,
    /// Set once the peer has been notified that the next changes are trimmed.
    is_trimmed: bool,
}

impl ChangeSender {
    /// Sends until the peer disconnects, this node loses leadership, or `shutdown` fires.
    pub(crate) async fn run(
        mut self,
        mut requests: Streaming<pb::PullRequest>,
        replies: Replies,
        shutdown: CancellationToken,
    ) {
        if let Err(status) = self.serve(&mut requests, &replies, &shutdown).await {
            // If the queue is full, the peer only sees the stream end.
            let _ = replies.try_send(Err(status));
        }
    }

    async fn serve(
        &mut self,
        requests: &mut Streaming<pb::PullRequest>,
        replies: &Replies,
        shutdown: &CancellationToken,
    ) -> Result<(), Status> {
        let mut frontiers = self.shard.store().watch_frontiers();
        let mut leadership = self.shard.group().leadership();
        let mut ticks = tokio::time::interval(FRONTIER_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            frontiers.borrow_and_update();
            self.send_changes(replies, shutdown).await?;
            // Cancellation safe: every branch only waits, and a request is received whole.
            tokio::select! {
                biased;
                () = shutdown.cancelled() => {
                    return Err(Status::unavailable("the node is stopping"));
                }
                changed = leadership.changed() => {
                    if changed.is_err() || !self.shard.is_leader() {
                        return Err(not_leader(&self.shard));
                    }
                }
                request = requests.next() => match request {
                    Some(request) => self.handle(request?)?,
                    None => return Ok(()),
                },
                changed = frontiers.changed() => if changed.is_err() {
                    return Err(Status::unavailable("the replica has stopped"));
                },
                _ = ticks.tick() => {
                    // A leader that is partitioned from its region would serve old data forever,
                    // while another leader accepts the writes.
                    if !self.shard.group().has_quorum(QUORUM_AGE_MAX) {
                        return Err(not_leader(&self.shard));
                    }
                    admit(&self.shard, self.peer, self.is_joining)?;
                    self.send_heartbeats(replies, shutdown).await?;
                }
            }
        }
    }

    fn handle(&mut self, request: pb::PullRequest) -> Result<(), Status> {
        match request.body {
            Some(pb::pull_request::Body::Subscribe(subscribe)) => {
                let namespace = NamespaceId(subscribe.namespace);
                let frontier = wire::decode_frontier(subscribe.frontier)?;
                self.shard.peers().acknowledge(namespace, self.peer, &frontier);
                let regions = |numbers: Vec<u32>| -> Result<BTreeSet<RegionId>, Status> {
                    numbers.into_iter().map(wire::decode_region).collect()
                };
                let mut origins = regions(subscribe.origins)?;
                origins.insert(self.shard.topology().region);
                let subscription = Subscription {
                    outgoing: Outgoing::new(origins, frontier),
                    forwarded: regions(subscribe.reports)?,
                    last_heartbeat: None,
                    is_trimmed: false,
                };
                self.subscriptions.insert(namespace, subscription);
                Ok(())
            }
            Some(pb::pull_request::Body::Acknowledge(acknowledge)) => {
                let namespace = NamespaceId(acknowledge.namespace);
                let frontier = wire::decode_frontier(acknowledge.frontier)?;
                self.shard.peers().acknowledge(namespace, self.peer, &frontier);
                if let Some(subscription) = self.subscriptions.get_mut(&namespace) {
                    subscription.outgoing.acknowledged(&frontier);
                }
                Ok(())
            }
            Some(pb::pull_request::Body::Open(_)) | None => {
                Err(Status::invalid_argument("expected a subscription or an acknowledgement"))
            }
        }
    }

    /// Sends committed changes, up to the limit of unacknowledged bytes.
    async fn send_changes(
        &mut self,
        replies: &Replies,
        shutdown: &CancellationToken,
    ) -> Result<(), Status> {
        for (&namespace, subscription) in &mut self.subscriptions {
            while !subscription.is_trimmed
                && subscription.outgoing.in_flight_bytes() < self.config.in_flight_bytes
            {
                let bytes_max = self.config.max_batch_bytes;
                let body = match subscription.next_batch(&self.shard, namespace, bytes_max).await {
                    Ok(Some(changes)) => {
                        let namespace = namespace.0;
                        let bytes: usize = changes.iter().map(Bytes::len).sum();
                        self.statuses.count_sent(self.peer.region, bytes as u64);
                        pb::pull_response::Body::Changes(pb::Changes { namespace, changes })
                    }
                    Ok(None) => break,
                    Err(BatchError::Trimmed(trimmed)) => {
                        subscription.is_trimmed = true;
                        pb::pull_response::Body::Trimmed(pb::Trimmed {
                            namespace: namespace.0,
                            trimmed: wire::encode_frontier(&trimmed),
                        })
                    }
                    Err(BatchError::Shard(error)) => {
                        let text = format!("cannot read the change log: {error}");
                        return Err(Status::internal(text));
                    }
                };
                reply(replies, body, shutdown).await?;
            }
        }
        Ok(())
    }

    /// Reports frontiers that have changed, and from time to time unchanged ones.
    async fn send_heartbeats(
        &mut self,
        replies: &Replies,
        shutdown: &CancellationToken,
    ) -> Result<(), Status> {
        let now = Instant::now();
        for (&namespace, subscription) in &mut self.subscriptions {
            let reports = subscription.reports(&self.shard, namespace);
            let is_due = subscription.last_heartbeat.as_ref().is_none_or(|(last, sent_at)| {
                *last != reports || now.duration_since(*sent_at) >= HEARTBEAT_INTERVAL
            });
            if is_due {
                let topology = self.shard.topology();
                let heartbeat = pb::Heartbeat {
                    namespace: namespace.0,
                    time: self.shard.clock().now().to_bits(),
                    reports: reports.iter().map(wire::encode_report).collect(),
                    level: topology.levels.of(topology.region),
                };
                let body = pb::pull_response::Body::Heartbeat(heartbeat);
                reply(replies, body, shutdown).await?;
                subscription.last_heartbeat = Some((reports, now));
            }
        }
        Ok(())
    }
}

/// Sends a message. Waits while the queue is full, unless the node stops.
async fn reply(
    replies: &Replies,
    body: pb::pull_response::Body,
    shutdown: &CancellationToken,
) -> Result<(), Status> {
    let sent = replies.send(Ok(pb::PullResponse { body: Some(body) }));
    match shutdown.run_until_cancelled(sent).await {
        Some(Ok(())) => Ok(()),
        Some(Err(_)) => Err(Status::cancelled("the peer has disconnected")),
        None => Err(Status::unavailable("the node is stopping")),
    }
}

enum BatchError {
    /// The next changes are no longer in the change log, which is trimmed up to this vector.
    Trimmed(VersionVector),
    Shard(ShardError),
}

impl Subscription {
    /// This region's report, and those that are forwarded.
    fn reports(&self, shard: &Shard, namespace: NamespaceId) -> Vec<Report> {
        let (frontier, members) = shard.store().frontier_and_members(namespace);
        let mut reports = vec![Report { region: shard.actor(), frontier, members }];
        let is_forwarded = |report: &&Report| self.forwarded.contains(&report.region.region);
        reports.extend(shard.peers().reports(namespace).iter().filter(is_forwarded).cloned());
        reports
    }

    /// The next changes in causal order, encoded; `None` if all are sent.
    async fn next_batch(
        &mut self,
        shard: &Shard,
        namespace: NamespaceId,
        bytes_max: usize,
    ) -> Result<Option<Vec<Bytes>>, BatchError> {
        let unsent = self.outgoing.unsent(&shard.frontier(namespace));
        if unsent.is_empty() {
            return Ok(None);
        }
        let trimmed = shard.store().trimmed(namespace);
        if self.outgoing.is_trimmed(&unsent, &trimmed) {
            return Err(BatchError::Trimmed(trimmed));
        }
        let mut queues: Vec<VecDeque<StoredChange>> = Vec::with_capacity(unsent.len());
        for (actor, first_seq) in unsent {
            let changes = shard.changes(namespace, actor, first_seq, bytes_max).await;
            queues.push(changes.map_err(BatchError::Shard)?.into());
        }
        let batch = self
            .outgoing
            .take(queues, bytes_max, |stored: &StoredChange| (&stored.decoded, stored.bytes.len()));
        Ok((!batch.is_empty()).then(|| batch.into_iter().map(|stored| stored.bytes).collect()))
    }
}
