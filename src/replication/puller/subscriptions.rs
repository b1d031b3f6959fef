//! The namespaces of an open stream: subscribes to those that both regions hold, requests relays, and
//! acknowledges.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::{sync::mpsc, time::Instant};
use tombolo_core::{
    NamespaceId, VersionVector,
    catalog::Namespace,
    pending::Pending,
    policy::{Schedule, Stamp},
    pull::{Acknowledgement, Acknowledger, Watchdog},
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
    pub(super) watchdog: Watchdog,
    /// How many events the first waiting change lacked at the last look.
    pub(super) missing_causes: u64,
    /// The peer's frontier, according to its reports and changes.
    pub(super) peer_frontier: VersionVector,
    acknowledger: Acknowledger,
    /// Set if this region lacks changes that the peer has trimmed: the end of the trimmed part.
    pub(super) trimmed: Option<VersionVector>,
    pub(super) next_repair: Option<ScheduledRepair>,
}

impl Subscription {
    fn new(namespace: Arc<Namespace>, told: Acknowledgement, now: Duration) -> Self {
        Self {
            namespace,
            schedule: None,
            relayed: RelayRequest::default(),
            pending: Pending::default(),
            pending_stamp: Stamp::ZERO,
            held_reports: None,
            served_at: None,
            is_withdrawn: false,
            watchdog: Watchdog::new(now),
            missing_causes: 0,
            peer_frontier: VersionVector::new(),
            acknowledger: Acknowledger::new(told, now),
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
        // Stop waiting for a removed region once its last writes are applied.
        self.subscribe(&due).await?;
        self.restart_stuck().await?;
        self.resume_trimmed().await?;
        due.iter().for_each(|&id| self.update_lag(id));
        self.dirty.settle_except(|id| {
            let is_active = |it: &Subscription| {
                it.held_reports.is_some()
                    || (it.served_at.is_some() && it.is_withdrawn)
                    || (it.has_policy() && it.relayed != RelayRequest::default())
                    || it.acknowledger.has_told_of_waiting()
            };
            deferred.contains(&id)
                || self.subscriptions.get(&id).is_some_and(is_active)
                || !shard.policies().has_carried_out(id)
        });
        Ok(())
    }

    fn may_defer_acknowledgement(&self, id: NamespaceId) -> bool {
        let Some((it, position)) = self.subscriptions.get(&id).zip(self.position(id)) else {
            return false;
        };
        !id.is_system()
            && !it.has_policy()
            && it.relayed == RelayRequest::default()
            && it.acknowledger.may_defer(&position, self.source.region, self.age())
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
        let position = Acknowledgement::of(position.frontier, position.stamp);
        let schedule = puller.schedule(id);
        let relayed = self.relay_request(id, schedule.is_some());
        send(
            &self.requests,
            wire::subscribe(&namespace, &position.frontier, position.stamp, &relayed, continues),
        )
        .await?;
        let now = self.age();
        let new = || Subscription::new(namespace, position.clone(), now);
        let subscription = self.subscriptions.entry(id).or_insert_with(new);
        (subscription.schedule, subscription.relayed) = (schedule, relayed);
        subscription.acknowledger.resubscribe(position);
        subscription.watchdog.note_progress(now);
        if subscription.trimmed.take().is_some() {
            subscription.next_repair = None;
        }
        puller.set_phase(id, LinkPhase::Streaming);
        Ok(())
    }

    /// The position of this shard; `None` if it does not hold the namespace, and must not acknowledge.
    fn position(&self, id: NamespaceId) -> Option<Acknowledgement> {
        let shard = &self.puller.shard;
        let frontier = shard.frontier(id);
        let waits_for = self
            .forwards_acknowledgements()
            .then(|| shard.peers().watch_awaited().borrow().get(&id).cloned());
        let waits_for = waits_for.flatten().unwrap_or_default();
        if shard.policy(id).is_none() {
            return Some(Acknowledgement {
                waits_for,
                ..Acknowledgement::of(frontier, Stamp::ZERO)
            });
        }
        let awaited = self.puller.paths.awaited(id, &frontier);
        let is_awaited = self.puller.paths.is_awaited(id);
        let position = Acknowledgement {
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
        for id in self.working.clone() {
            let trimmed = self.subscriptions.get(&id).and_then(|known| known.trimmed.as_ref());
            if trimmed.is_some_and(|trimmed| self.puller.shard.frontier(id).covers_all(trimmed)) {
                self.resubscribe(id).await?;
            }
        }
        Ok(())
    }

    /// Restarts the namespaces with a policy whose changes make no progress. They may be waiting for
    /// another region, so they do not end the stream.
    async fn restart_stuck(&mut self) -> Result<(), PullError> {
        let now = self.age();
        let mut stuck = self.working.clone();
        stuck.retain(|&id| {
            let Some(it) = self.subscriptions.get_mut(&id) else { return false };
            let is_waiting = !it.pending.is_empty()
                && !it.is_paced()
                && !self.puller.repair_locks().is_locked(id);
            it.watchdog.has_expired(is_waiting, self.puller.config.watchdog, now) && it.has_policy()
        });
        for id in stuck {
            self.resubscribe(id).await?;
        }
        Ok(())
    }

    pub(super) async fn resubscribe(&mut self, id: NamespaceId) -> Result<(), PullError> {
        let Some(subscription) = self.subscriptions.get(&id) else { return Ok(()) };
        self.subscribe_to(Arc::clone(&subscription.namespace), false).await
    }

    /// Acknowledges the position, if it has changed.
    pub(super) async fn acknowledge(&mut self, id: NamespaceId) -> Result<(), PullError> {
        let Some(position) = self.position(id) else { return Ok(()) };
        let now = self.age();
        let Some(subscription) = self.subscriptions.get_mut(&id) else { return Ok(()) };
        let Some(position) = subscription.acknowledger.acknowledge(position, now) else {
            return Ok(());
        };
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
