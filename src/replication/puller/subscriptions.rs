//! The namespaces of an open stream: subscribes to those that both regions hold, requests relays, and
//! acknowledges.

use std::{sync::Arc, time::Duration};

use tokio::{sync::mpsc, time::Instant};
use tombolo_core::{
    NamespaceId, VersionVector,
    catalog::Namespace,
    pending::Pending,
    policy::{Schedule, Stamp},
    relay::RelayRequest,
    reports::Report,
};
use tombolo_proto::internal::v1 as pb;

use super::{PullError, broken, repairs::ScheduledRepair, stream::Stream};
use crate::{
    config::{HEARTBEAT_INTERVAL, STALL_TIMEOUT},
    sender::is_paced,
    status::LinkPhase,
    wire,
};

/// A peer that reports nothing on a namespace with a policy for this long does not serve it.
const SILENCE_MAX: Duration = HEARTBEAT_INTERVAL.saturating_mul(3);

/// One namespace of a stream.
pub(super) struct Subscription {
    pub(super) namespace: Arc<Namespace>,
    /// `None` without a policy.
    pub(super) schedule: Option<Schedule>,
    /// The changes and reports of other regions that the peer relays.
    pub(super) relayed: RelayRequest,
    pub(super) pending: Pending,
    /// The newest stamp of the pending changes. They wait until the shard has recorded it.
    pub(super) pending_stamp: Stamp,
    /// The last reports, until the shard has recorded their stamp.
    pub(super) held_reports: Option<(Stamp, Vec<Report>)>,
    /// When the peer last showed that it serves the namespace; `None` if it does not.
    pub(super) served_at: Option<Instant>,
    /// The last time that no change was waiting, or that one was applied.
    pub(super) last_progress_at: Instant,
    /// The peer's frontier, according to its reports and changes.
    pub(super) peer_frontier: VersionVector,
    acknowledged: Position,
    /// Set if this region lacks changes that the peer has trimmed: the end of the trimmed part.
    pub(super) trimmed: Option<VersionVector>,
    pub(super) next_repair: Option<ScheduledRepair>,
}

/// What the peer is told about a namespace.
#[derive(Clone, PartialEq, Eq)]
struct Position {
    frontier: VersionVector,
    stamp: Stamp,
    /// The causes of urgent changes; empty if all are applied.
    awaited: VersionVector,
    is_awaited: bool,
}

impl Subscription {
    fn new(namespace: Arc<Namespace>, acknowledged: Position) -> Self {
        Self {
            namespace,
            schedule: None,
            relayed: RelayRequest::default(),
            pending: Pending::default(),
            pending_stamp: Stamp::ZERO,
            held_reports: None,
            served_at: None,
            last_progress_at: Instant::now(),
            peer_frontier: VersionVector::new(),
            acknowledged,
            trimmed: None,
            next_repair: None,
        }
    }

    pub(super) const fn has_policy(&self) -> bool {
        self.schedule.is_some()
    }

    /// Whether senders may hold changes back, so that those which depend on them wait here.
    pub(super) fn is_paced(&self) -> bool {
        self.schedule.is_some_and(is_paced)
    }
}

impl Stream<'_> {
    /// Follows the catalog and the policies: subscribes to the namespaces that this shard pulls from
    /// the peer, drops the others, and uses what has waited for a stamp.
    pub(super) async fn subscribe(&mut self) -> Result<(), PullError> {
        let puller = self.puller;
        let mut namespaces = puller.linked_namespaces();
        puller.drop_links_except(&namespaces);
        namespaces.keys().for_each(|&id| puller.report_awaited_split(id));
        namespaces.retain(|&id, _| self.gate.pulls(id));
        let is_gone = |id: &NamespaceId, old: &mut Subscription| {
            namespaces.get(id).is_none_or(|it| it.created != old.namespace.created)
        };
        for (id, _) in self.subscriptions.extract_if(.., is_gone) {
            puller.paths.down_in(id, puller.peer.id);
        }
        for (id, namespace) in namespaces {
            let Some(subscription) = self.subscriptions.get_mut(&id) else {
                self.subscribe_to(namespace).await?;
                continue;
            };
            subscription.schedule = puller.schedule(id);
            if let Some((stamp, reports)) = subscription.held_reports.take() {
                self.use_reports(id, stamp, reports)?;
            }
        }
        self.update_relays().await
    }

    /// Requests the changes of a namespace from this region's frontier on.
    async fn subscribe_to(&mut self, namespace: Arc<Namespace>) -> Result<(), PullError> {
        let (puller, id) = (self.puller, namespace.id);
        let Some(position) = self.position(id) else {
            // The next change of the policy subscribes again, if it can.
            self.subscriptions.remove(&id);
            return Ok(());
        };
        let position = Position { awaited: VersionVector::new(), is_awaited: false, ..position };
        let schedule = puller.schedule(id);
        let relayed = self.relay_request(id, schedule.is_some());
        send(
            &self.requests,
            wire::subscribe(&namespace, &position.frontier, position.stamp, &relayed),
        )
        .await?;
        let new = || Subscription::new(namespace, position.clone());
        let subscription = self.subscriptions.entry(id).or_insert_with(new);
        (subscription.schedule, subscription.relayed) = (schedule, relayed);
        (subscription.acknowledged, subscription.last_progress_at) = (position, Instant::now());
        if subscription.trimmed.take().is_some() {
            subscription.next_repair = None;
        }
        puller.set_phase(id, LinkPhase::Streaming);
        Ok(())
    }

    /// The position of this shard; `None` if it does not hold the namespace, and must not acknowledge.
    fn position(&self, id: NamespaceId) -> Option<Position> {
        let shard = &self.puller.shard;
        let frontier = shard.frontier(id);
        if shard.policy(id).is_none() {
            return Some(Position {
                frontier,
                stamp: Stamp::ZERO,
                awaited: VersionVector::new(),
                is_awaited: false,
            });
        }
        let awaited = self.puller.paths.awaited(id, &frontier);
        let is_awaited = self.puller.paths.is_awaited(id);
        let position = Position { frontier, stamp: shard.stamp(id), awaited, is_awaited };
        shard.holds(id).then_some(position)
    }

    fn relay_request(&self, id: NamespaceId, has_policy: bool) -> RelayRequest {
        let (shard, peer) = (&self.puller.shard, self.puller.peer.id);
        if !has_policy {
            return self.relayed.clone();
        }
        let mut request = self.puller.paths.relayed_in(id, peer);
        if !shard.is_holder(id, peer) {
            // A leaver hands over its whole cut. It applies nothing more, so little arrives twice.
            request.changes.extend(shard.topology().regions().iter().map(|region| region.id));
        }
        request
    }

    /// Updates which regions the peer relays. Changes in flight then arrive twice, and are skipped.
    pub(super) async fn update_relays(&mut self) -> Result<(), PullError> {
        let puller = self.puller;
        let relayed = puller.paths.relayed_by(puller.peer.id);
        if relayed.changes != self.relayed.changes {
            let topology = puller.shard.topology();
            let regions = relayed.changes.iter().map(|&region| topology.region_name(region));
            tracing::info!(
                shard = %puller.shard.id(),
                peer = %puller.peer.name,
                relays = %regions.collect::<Vec<_>>().join(", "),
                "a peer relays other regions' changes"
            );
        }
        self.relayed = relayed;
        for (&id, subscription) in &mut self.subscriptions {
            if subscription.served_at.take_if(|at| at.elapsed() > SILENCE_MAX).is_some() {
                puller.paths.down_in(id, puller.peer.id);
            }
        }
        self.resubscribe(|stream, id, it| it.relayed != stream.relay_request(id, it.has_policy()))
            .await
    }

    /// Resumes streams that stopped because the peer had trimmed the next changes: this region may
    /// have received them from elsewhere.
    pub(super) async fn resume_trimmed(&mut self) -> Result<(), PullError> {
        self.resubscribe(|stream, id, subscription| {
            let is_reached = |it: &VersionVector| stream.puller.shard.frontier(id).covers_all(it);
            subscription.trimmed.as_ref().is_some_and(is_reached)
        })
        .await
    }

    /// Restarts the namespaces with a policy whose changes make no progress. They may be waiting for
    /// another region, so they do not end the stream.
    pub(super) async fn restart_stuck(&mut self) -> Result<(), PullError> {
        for (&id, it) in &mut self.subscriptions {
            if it.pending.is_empty() || it.is_paced() || self.puller.repair_locks.is_locked(id) {
                it.last_progress_at = Instant::now();
            }
        }
        let limit = self.puller.config.watchdog;
        self.resubscribe(|_, _, it| it.has_policy() && it.last_progress_at.elapsed() > limit).await
    }

    pub(super) async fn resubscribe(
        &mut self,
        is_affected: impl Fn(&Self, NamespaceId, &Subscription) -> bool,
    ) -> Result<(), PullError> {
        let affected = self.subscriptions.iter().filter(|(id, it)| is_affected(self, **id, it));
        let namespaces: Vec<_> = affected.map(|(_, it)| Arc::clone(&it.namespace)).collect();
        for namespace in namespaces {
            self.subscribe_to(namespace).await?;
        }
        Ok(())
    }

    /// Acknowledges the position, if it has changed.
    pub(super) async fn acknowledge(&mut self, id: NamespaceId) -> Result<(), PullError> {
        let Some(position) = self.position(id) else { return Ok(()) };
        let Some(subscription) = self.subscriptions.get_mut(&id) else { return Ok(()) };
        if subscription.acknowledged == position {
            return Ok(());
        }
        let Position { frontier, stamp, awaited, is_awaited } = &position;
        let request = wire::acknowledge(id, frontier, *stamp, awaited, *is_awaited);
        subscription.acknowledged = position;
        send(&self.requests, request).await
    }

    pub(super) async fn acknowledge_all(&mut self) -> Result<(), PullError> {
        let ids: Vec<_> = self.subscriptions.keys().copied().collect();
        for id in ids {
            self.acknowledge(id).await?;
        }
        Ok(())
    }
}

async fn send(
    requests: &mpsc::Sender<pb::PullRequest>,
    request: pb::PullRequest,
) -> Result<(), PullError> {
    match tokio::time::timeout(STALL_TIMEOUT, requests.send(request)).await {
        Ok(sent) => sent.map_err(|_| broken("the peer ended the stream")),
        Err(_) => Err(broken("the peer does not read requests")),
    }
}
