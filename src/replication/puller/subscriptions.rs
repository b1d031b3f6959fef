//! The namespaces of an open stream: subscribes to those that both regions hold, requests relays, and
//! acknowledges.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::{sync::mpsc, time::Instant};
use tombolo_core::{
    Actor, NamespaceId, VersionVector,
    catalog::Namespace,
    pending::Pending,
    policy::{Schedule, Stamp},
    relay::RelayRequest,
    reports::Report,
};
use tombolo_proto::internal::v1 as pb;
use tombolo_shard::DirtyNamespaces;

use super::{PullError, broken, repairs::ScheduledRepair, stream::Stream};
use crate::{
    config::{HEARTBEAT_INTERVAL, STALL_TIMEOUT},
    sender::is_paced,
    status::LinkPhase,
    wire,
};

/// A peer that has withdrawn a namespace with a policy, and reports nothing on it for this long, does not serve it.
const SILENCE_MAX: Duration = HEARTBEAT_INTERVAL.saturating_mul(3);

/// The time between two acknowledgements of writes that the peer has not sent. The peer also learns of these writes from
/// reports, and asks for an acknowledgement if a request waits for them.
const LAZY_INTERVAL: Duration = Duration::from_secs(15);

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
    /// Whether the peer's last heartbeat had no reports.
    pub(super) is_withdrawn: bool,
    /// The last time that no change was waiting, or that one was applied.
    pub(super) last_progress_at: Instant,
    /// How many events the first waiting change lacked at the last look.
    pub(super) missing_causes: u64,
    /// The peer's frontier, according to its reports and changes.
    pub(super) peer_frontier: VersionVector,
    acknowledged: Position,
    acknowledged_at: Instant,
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
    /// The writes for which requests wait, if the peer is to pass on their acknowledgements.
    waits_for: VersionVector,
}

impl Position {
    fn at(frontier: VersionVector, stamp: Stamp) -> Self {
        Self {
            frontier,
            stamp,
            awaited: VersionVector::new(),
            is_awaited: false,
            waits_for: VersionVector::new(),
        }
    }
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
            is_withdrawn: false,
            last_progress_at: Instant::now(),
            missing_causes: 0,
            peer_frontier: VersionVector::new(),
            acknowledged,
            acknowledged_at: Instant::now(),
            trimmed: None,
            next_repair: None,
        }
    }

    /// Whether changes or a repair wait.
    pub(super) fn has_work(&self) -> bool {
        !self.pending.is_empty() || self.next_repair.is_some() || self.trimmed.is_some()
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
    /// Follows what has changed in the catalog and in this shard.
    pub(super) async fn follow_changes(&mut self) -> Result<(), PullError> {
        self.follow_paths();
        let mut changed = self.dirty.changed(std::slice::from_ref(&self.puller.shard));
        changed.extend(DirtyNamespaces::UNLISTED);
        self.subscribe(&changed).await?;
        self.acknowledge_each(&changed).await
    }

    /// Looks after the namespaces that are not idle.
    pub(super) async fn tend(&mut self) -> Result<(), PullError> {
        let (puller, shard) = (self.puller, &self.puller.shard);
        self.follow_paths();
        let unserved = puller.paths.unserved_beside(puller.peer.id).into_iter();
        self.dirty.add(unserved.filter(|id| self.subscriptions.contains_key(id)));
        let due = self.dirty.due(std::slice::from_ref(shard));
        let (deferred, pressing): (BTreeSet<_>, _) =
            due.iter().partition(|&&id| self.may_defer_acknowledgement(id));
        self.acknowledge_each(&pressing).await?;
        // A leaver stops counting when its cut is applied.
        self.subscribe(&due).await?;
        self.restart_stuck().await?;
        self.resume_trimmed().await?;
        due.iter().for_each(|&id| self.update_lag(id));
        self.dirty.settle_except(|id| {
            let is_active = |it: &Subscription| {
                it.held_reports.is_some()
                    || (it.served_at.is_some() && it.is_withdrawn)
                    || (it.has_policy() && it.relayed != RelayRequest::default())
                    || it.acknowledged.is_awaited
                    || !it.acknowledged.awaited.is_empty()
            };
            deferred.contains(&id)
                || self.subscriptions.get(&id).is_some_and(is_active)
                || !shard.policies().has_carried_out(id)
        });
        Ok(())
    }

    /// Whether the peer would only learn of writes that it has neither made nor relays, and has heard of some recently.
    fn may_defer_acknowledgement(&self, id: NamespaceId) -> bool {
        let Some((it, position)) = self.subscriptions.get(&id).zip(self.position(id)) else {
            return false;
        };
        let known = &it.acknowledged;
        let is_news = |(actor, seq): (Actor, u64)| {
            actor.region == self.source.region && seq != known.frontier.get(actor)
        };
        !id.is_system()
            && !it.has_policy()
            && it.relayed == RelayRequest::default()
            && it.acknowledged_at.elapsed() < LAZY_INTERVAL
            && position.frontier != known.frontier
            && !position.frontier.iter().any(is_news)
            && Position { frontier: known.frontier.clone(), ..position } == *known
    }

    /// Makes all namespaces due if the peer has split the shard, or relays other regions than before.
    fn follow_paths(&mut self) {
        let puller = self.puller;
        let relayed = puller.paths.relayed_by(puller.peer.id);
        let split = puller.shard.peers().splits.of(puller.peer.id);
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
        if relayed != self.relayed || split != self.peer_split {
            self.dirty.add_all();
        }
        (self.relayed, self.peer_split) = (relayed, split);
    }

    /// Subscribes to those of these namespaces that this shard pulls from the peer, drops the others, and uses
    /// what has waited for a stamp.
    async fn subscribe(&mut self, ids: &BTreeSet<NamespaceId>) -> Result<(), PullError> {
        let puller = self.puller;
        let pulls_others = self.subscriptions.keys().any(|id| !ids.contains(id));
        let namespaces = ids.iter().filter_map(|&id| Some((id, puller.namespace(id)?))).collect();
        let mut namespaces = puller.linked_among(namespaces, pulls_others);
        for &id in ids.iter().filter(|&id| !namespaces.contains_key(id)) {
            puller.statuses.remove(puller.key(id));
        }
        namespaces.keys().for_each(|&id| puller.report_awaited_split(id));
        namespaces.retain(|&id, _| self.gate.pulls(id));
        for id in ids {
            let is_gone = |old: &Subscription| {
                namespaces.get(id).is_none_or(|it| it.created != old.namespace.created)
            };
            if self.subscriptions.get(id).is_some_and(is_gone) {
                self.subscriptions.remove(id);
                puller.paths.down_in(*id, puller.peer.id);
            }
        }
        for (id, namespace) in namespaces {
            let Some(subscription) = self.subscriptions.get_mut(&id) else {
                self.subscribe_to(namespace, false).await?;
                continue;
            };
            subscription.schedule = puller.schedule(id);
            if let Some((stamp, reports)) = subscription.held_reports.take() {
                self.use_reports(id, stamp, reports)?;
            }
        }
        self.update_relays(ids).await
    }

    /// Requests the changes of a namespace from this region's frontier on. If it `continues`, the peer need not repeat
    /// what it has sent.
    async fn subscribe_to(
        &mut self,
        namespace: Arc<Namespace>,
        continues: bool,
    ) -> Result<(), PullError> {
        let (puller, id) = (self.puller, namespace.id);
        let Some(position) = self.position(id) else {
            // The next change of the policy subscribes again, if it can.
            self.subscriptions.remove(&id);
            return Ok(());
        };
        let position = Position::at(position.frontier, position.stamp);
        let schedule = puller.schedule(id);
        let relayed = self.relay_request(id, schedule.is_some());
        send(
            &self.requests,
            wire::subscribe(&namespace, &position.frontier, position.stamp, &relayed, continues),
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
        let waits_for = self
            .forwards_acknowledgements()
            .then(|| shard.peers().watch_awaited().borrow().get(&id).cloned());
        let waits_for = waits_for.flatten().unwrap_or_default();
        if shard.policy(id).is_none() {
            return Some(Position { waits_for, ..Position::at(frontier, Stamp::ZERO) });
        }
        let awaited = self.puller.paths.awaited(id, &frontier);
        let is_awaited = self.puller.paths.is_awaited(id);
        let position = Position {
            frontier,
            stamp: shard.policies().stamp(id),
            awaited,
            is_awaited,
            waits_for,
        };
        shard.policies().holds(id).then_some(position)
    }

    fn relay_request(&self, id: NamespaceId, has_policy: bool) -> RelayRequest {
        let (shard, peer) = (&self.puller.shard, self.puller.peer.id);
        if !has_policy {
            return self.relayed.clone();
        }
        let mut request = self.puller.paths.relayed_in(id, peer);
        if !shard.holders().include(id, peer) {
            // A leaver hands over its whole cut. It applies nothing more, so little arrives twice.
            request.changes.extend(shard.topology().regions().iter().map(|region| region.id));
            request.omits_own = false;
        }
        request
    }

    /// Updates which regions the peer relays. Changes that then arrive from two peers are skipped.
    async fn update_relays(&mut self, ids: &BTreeSet<NamespaceId>) -> Result<(), PullError> {
        let puller = self.puller;
        for &id in ids {
            if let Some(it) = self.subscriptions.get_mut(&id)
                && it.is_withdrawn
                && it.served_at.take_if(|at| at.elapsed() > SILENCE_MAX).is_some()
            {
                puller.paths.down_in(id, puller.peer.id);
            }
        }
        for &id in ids {
            let is_outdated =
                |it: &&Subscription| it.relayed != self.relay_request(id, it.has_policy());
            if let Some(outdated) = self.subscriptions.get(&id).filter(is_outdated) {
                self.subscribe_to(Arc::clone(&outdated.namespace), true).await?;
            }
        }
        Ok(())
    }

    /// Resumes streams that stopped because the peer had trimmed the next changes: this region may
    /// have received them from elsewhere.
    pub(super) async fn resume_trimmed(&mut self) -> Result<(), PullError> {
        self.resubscribe(&self.working.clone(), |stream, id, subscription| {
            let is_reached = |it: &VersionVector| stream.puller.shard.frontier(id).covers_all(it);
            subscription.trimmed.as_ref().is_some_and(is_reached)
        })
        .await
    }

    /// Restarts the namespaces with a policy whose changes make no progress. They may be waiting for
    /// another region, so they do not end the stream.
    async fn restart_stuck(&mut self) -> Result<(), PullError> {
        let working = self.working.clone();
        for &id in &working {
            let Some(it) = self.subscriptions.get_mut(&id) else { continue };
            if it.pending.is_empty() || it.is_paced() || self.puller.repair_locks.is_locked(id) {
                it.last_progress_at = Instant::now();
            }
        }
        let limit = self.puller.config.watchdog;
        self.resubscribe(&working, |_, _, it| {
            it.has_policy() && it.last_progress_at.elapsed() > limit
        })
        .await
    }

    pub(super) async fn resubscribe(
        &mut self,
        ids: &BTreeSet<NamespaceId>,
        is_affected: impl Fn(&Self, NamespaceId, &Subscription) -> bool,
    ) -> Result<(), PullError> {
        for &id in ids {
            let affected = self.subscriptions.get(&id).filter(|it| is_affected(self, id, it));
            if let Some(namespace) = affected.map(|it| Arc::clone(&it.namespace)) {
                self.subscribe_to(namespace, false).await?;
            }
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
        let acknowledge = pb::Acknowledge {
            namespace: id.0,
            frontier: wire::encode_frontier(&position.frontier),
            stamp: wire::encode_stamp(position.stamp),
            awaited: wire::encode_frontier(&position.awaited),
            is_awaited: position.is_awaited,
            waits_for: wire::encode_frontier(&position.waits_for),
        };
        let request =
            pb::PullRequest { body: Some(pb::pull_request::Body::Acknowledge(acknowledge)) };
        (subscription.acknowledged, subscription.acknowledged_at) = (position, Instant::now());
        send(&self.requests, request).await
    }

    pub(super) async fn acknowledge_each(
        &mut self,
        ids: &BTreeSet<NamespaceId>,
    ) -> Result<(), PullError> {
        for &id in ids {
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
        Ok(sent) => {
            sent.map_err(|_| PullError::Disconnected("the peer ended the stream".to_owned()))
        }
        Err(_) => Err(broken("the peer does not read requests")),
    }
}
