//! An open stream: receives changes and reports, and ingests the changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use futures::{
    StreamExt as _,
    future::{BoxFuture, OptionFuture},
    stream::FuturesUnordered,
};
use tokio::{
    sync::mpsc,
    time::{Instant, MissedTickBehavior},
};
use tombolo_core::{
    Actor, Change, HybridTime, NamespaceId, VersionVector,
    command::{IngestOutcome, StopReason},
    policy::Stamp,
    relay::RelayRequest,
    reports::Report,
};
use tombolo_proto::internal::v1 as pb;
use tombolo_shard::{DirtyNamespaces, PeerSplit, ShardError};
use tonic::{Status, Streaming};

use super::{
    Progress, PullError, Puller, broken, jittered, repairs::FinishedRepair,
    subscriptions::Subscription,
};
use crate::{
    config::{FRONTIER_INTERVAL, INGEST_TIMEOUT},
    gate::{Closed, Gate, Payload},
    receive_budget::Share,
    repair::{policy_rate, receiver::RepairError},
    traces::{self, TracedChanges},
    wire,
};

pub(super) struct Stream<'a> {
    pub(super) puller: &'a Puller,
    /// The address of the peer's leader.
    pub(super) address: &'a str,
    /// The peer, in its current incarnation.
    pub(super) source: Actor,
    pub(super) gate: Gate,
    pub(super) requests: mpsc::Sender<pb::PullRequest>,
    pub(super) subscriptions: BTreeMap<NamespaceId, Subscription>,
    /// The namespaces whose subscription, acknowledgement or relays may be outdated.
    pub(super) dirty: DirtyNamespaces,
    /// Has all subscriptions that [have work](Subscription::has_work).
    pub(super) working: BTreeSet<NamespaceId>,
    /// The namespaces that are still to be compared in this round.
    pub(super) unchecked: Vec<NamespaceId>,
    /// What the peer had said about the shard when the subscriptions were last updated.
    pub(super) peer_split: PeerSplit,
    /// The batch in progress.
    ingest: Option<BoxFuture<'static, (NamespaceId, Result<IngestOutcome, ShardError>)>>,
    /// The repair in progress. Dropping it is safe.
    pub(super) repair: Option<BoxFuture<'static, FinishedRepair>>,
    /// The same for a namespace with a rate, which must not delay the others.
    pub(super) paced_repairs: FuturesUnordered<BoxFuture<'static, FinishedRepair>>,
    /// The time of the next routine comparison.
    pub(super) next_check_at: Instant,
    /// The changes and reports of other regions that the peer relays in namespaces without a policy.
    pub(super) relayed: RelayRequest,
    /// The namespace of the last batch. The search for the next one starts after it.
    last_ingested: NamespaceId,
    /// The last time that a frontier advanced, or that no change was waiting.
    pub(super) last_progress_at: Instant,
    /// The size of the changes that are not applied yet.
    buffered: Share,
    pub(super) progress: &'a mut Progress,
}

impl<'a> Stream<'a> {
    pub(super) fn new(
        puller: &'a Puller,
        address: &'a str,
        source: Actor,
        requests: mpsc::Sender<pb::PullRequest>,
        progress: &'a mut Progress,
    ) -> Self {
        Stream {
            puller,
            address,
            source,
            gate: puller.gate(),
            requests,
            subscriptions: BTreeMap::new(),
            dirty: DirtyNamespaces::with_data(),
            working: BTreeSet::new(),
            unchecked: Vec::new(),
            peer_split: PeerSplit::default(),
            ingest: None,
            repair: None,
            paced_repairs: FuturesUnordered::new(),
            next_check_at: Instant::now() + jittered(puller.config.repair_interval),
            relayed: puller.paths.relayed_by(puller.peer.id),
            last_ingested: NamespaceId::CATALOG,
            last_progress_at: Instant::now(),
            buffered: puller.statuses.receive_budget.share(),
            progress,
        }
    }

    pub(super) async fn run(
        mut self,
        mut stream: Streaming<pb::PullResponse>,
    ) -> Result<(), PullError> {
        let shard = &self.puller.shard;
        let mut catalog = self.puller.control.shards.catalog().subscribe();
        let _link = shard.peers().open_link_from(self.puller.peer.id);
        let mut applied = shard.store().watch_applied();
        let mut recorded = shard.store().watch_policies();
        let mut listed = shard.topology().policies.subscribe();
        let mut awaited = self.puller.paths.watch_awaited();
        let mut cuts = shard.peers().cuts.watch();
        let mut ticks = tokio::time::interval(FRONTIER_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_message_at = Instant::now();
        let mut repair_locks = self.puller.repair_locks.watch();
        self.puller.drop_links_except(&self.puller.linked_namespaces());
        self.follow_changes().await?;
        loop {
            self.working
                .retain(|id| self.subscriptions.get(id).is_some_and(Subscription::has_work));
            applied.borrow_and_update();
            repair_locks.borrow_and_update();
            let delay = self.puller.rate_limiter.delay(self.puller.setting().bytes_per_second);
            if delay.is_some() {
                // Nothing is read during the delay, so the peer only seems to be silent.
                last_message_at = Instant::now();
            }
            self.start_repair();
            self.start_ingest();
            self.buffered.set_bytes(self.budgeted_bytes());
            let has_blocked_changes =
                self.ingest.is_none() && self.working().any(|(_, it)| !it.pending.is_empty());
            // Cancellation safe: a message is received whole, and `ingest` and `repair` outlive the
            // `select!`.
            tokio::select! {
                biased;
                Some((namespace, result)) = OptionFuture::from(self.ingest.as_mut()) => {
                    self.ingest = None;
                    self.finish_ingest(namespace, result).await?;
                }
                Some(repair) = OptionFuture::from(self.repair.as_mut()) => {
                    self.repair = None;
                    self.finish_repair(repair).await?;
                }
                Some(repair) = self.paced_repairs.next() => {
                    self.finish_repair(repair).await?;
                }
                changed = recorded.changed() => {
                    changed.map_err(|_| PullError::Stopped)?;
                    self.follow_changes().await?;
                }
                changed = awaited.changed() => {
                    changed.map_err(|_| PullError::Stopped)?;
                    let awaited = self.puller.paths.ever_awaited();
                    self.acknowledge_each(&awaited).await?;
                    self.dirty.add(awaited);
                }
                changed = repair_locks.changed() => changed.map_err(|_| PullError::Stopped)?,
                () = tokio::time::sleep(delay.unwrap_or_default()), if delay.is_some() => {}
                message = read(&mut stream, &self.buffered), if delay.is_none() => {
                    last_message_at = Instant::now();
                    self.buffered.record_read();
                    match message {
                        Ok(Some(message)) => self.receive(message)?,
                        Ok(None) => return Err(broken("the peer ended the stream")),
                        Err(status) => return Err(status.into()),
                    }
                }
                changed = applied.changed(), if has_blocked_changes => {
                    changed.map_err(|_| PullError::Stopped)?;
                }
                changed = cuts.changed(), if has_blocked_changes => {
                    changed.map_err(|_| PullError::Stopped)?;
                }
                changed = catalog.changed() => {
                    changed.map_err(|_| PullError::Stopped)?;
                    self.follow_changes().await?;
                }
                changed = listed.changed() => {
                    changed.map_err(|_| PullError::Stopped)?;
                    self.follow_changes().await?;
                }
                _ = ticks.tick() => {
                    if self.puller.setting().paused {
                        return Err(PullError::Paused);
                    }
                    self.tend().await?;
                    self.schedule_repairs();
                    self.check_progress(last_message_at)?;
                }
            }
        }
    }

    pub(super) fn working(&self) -> impl Iterator<Item = (&NamespaceId, &Subscription)> {
        self.working.iter().filter_map(|id| self.subscriptions.get_key_value(id))
    }

    /// The bytes that count against the node's budget. Changes that wait because of a policy must not
    /// pause other namespaces, so they count only beyond the sender's window.
    fn budgeted_bytes(&self) -> usize {
        let (shard, config) = (&self.puller.shard, &self.puller.config);
        let budgeted = |(&id, it): (&NamespaceId, &Subscription)| match it.pending.bytes() {
            0 => 0,
            bytes if it.is_paced() || !shard.stamp(id).covers(it.pending_stamp) => {
                bytes.saturating_sub(config.in_flight_bytes + config.max_batch_bytes)
            }
            bytes => bytes,
        };
        self.working().map(budgeted).sum()
    }

    fn receive(&mut self, message: pb::PullResponse) -> Result<(), PullError> {
        match message.body {
            Some(pb::pull_response::Body::Changes(changes)) => self.receive_changes(changes),
            Some(pb::pull_response::Body::Heartbeat(heartbeat)) => {
                self.puller
                    .shard
                    .recheck_clock(self.source.region, HybridTime::from_bits(heartbeat.time));
                let levels = &self.puller.shard.topology().levels;
                levels.raise(self.source.region, heartbeat.level);
                levels.raise_shared(heartbeat.shared_level);
                heartbeat.split.iter().try_for_each(|it| self.puller.hear_split(it))?;
                let reports = heartbeat.reports.into_iter().map(wire::decode_report);
                let reports = reports.collect::<Result<Vec<Report>, Status>>()?;
                let stamp = wire::decode_stamp(heartbeat.stamp)?;
                let id = NamespaceId(heartbeat.namespace);
                if let Some(subscription) = self.subscriptions.get_mut(&id) {
                    subscription.is_withdrawn = reports.is_empty();
                    self.dirty.add([id]);
                    if heartbeat.is_awaited {
                        self.puller.paths.note_awaited(id);
                    }
                }
                self.receive_reports(id, stamp, reports)
            }
            Some(pb::pull_response::Body::Trimmed(trimmed)) => self.receive_trimmed(trimmed),
            Some(pb::pull_response::Body::Opened(_)) | None => {
                Err(broken("the peer sent a message that this version does not support"))
            }
        }
    }

    fn receive_reports(
        &mut self,
        id: NamespaceId,
        stamp: Stamp,
        reports: Vec<Report>,
    ) -> Result<(), PullError> {
        if reports.is_empty()
            || self.gate.admit(id, stamp, Payload::Reports) == Err(Closed::Forbidden)
        {
            return Ok(());
        }
        self.use_reports(id, stamp, reports)
    }

    /// Records the peer's own report, and those that it forwards, or holds them until the shard has
    /// recorded their stamp.
    pub(super) fn use_reports(
        &mut self,
        id: NamespaceId,
        stamp: Stamp,
        reports: Vec<Report>,
    ) -> Result<(), PullError> {
        let (shard, peer) = (&self.puller.shard, self.puller.peer.id);
        let Some(report) = reports.first().filter(|report| report.region == self.source) else {
            return Err(broken("a heartbeat does not start with the peer's own report"));
        };
        let Some(subscription) = self.subscriptions.get_mut(&id) else { return Ok(()) };
        let (own, frontier) = (shard.actor(), report.frontier.clone());
        // Read before the gate is asked: the shard may erase the namespace at any time.
        let (local, members) = shard.store().frontier_and_members(id);
        if self.gate.may_use(id, stamp, Payload::Reports).is_err() {
            subscription.held_reports = Some((stamp, reports));
            return Ok(());
        }
        // This leader had all of its region's writes when the stream opened, and the peer can only
        // have them from this region.
        if local.get(own) < frontier.get(own) {
            return Err(RepairError::OwnChangeUnknown.into());
        }
        if subscription.has_policy() {
            self.puller.paths.up_in(id, peer, frontier.clone());
        } else {
            self.puller.paths.record_frontier(peer, id, frontier.clone());
        }
        let is_requested = |report: &Report| {
            report.region == self.source
                || subscription.relayed.reports.contains(&report.region.region)
        };
        for report in reports.into_iter().filter(is_requested) {
            shard.peers().record_report(id, report, &members, &local);
        }
        (subscription.held_reports, subscription.served_at) = (None, Some(Instant::now()));
        subscription.peer_frontier = frontier;
        self.update_lag(id);
        Ok(())
    }

    fn receive_changes(&mut self, changes: pb::Changes) -> Result<(), PullError> {
        let (id, stamp) = (NamespaceId(changes.namespace), wire::decode_stamp(changes.stamp)?);
        // Otherwise the changes wait until the gate opens, or the subscription ends.
        if self.gate.admit(id, stamp, Payload::Changes) == Err(Closed::Forbidden) {
            return Ok(());
        }
        // Changes of a namespace that is no longer pulled may still be in flight.
        let Some(subscription) = self.subscriptions.get_mut(&id) else { return Ok(()) };
        if self.working.insert(id) {
            subscription.last_progress_at = Instant::now();
        }
        if !subscription.pending_stamp.covers(stamp) {
            subscription.pending_stamp = stamp;
        }
        if let Some(at) = &mut subscription.served_at {
            *at = Instant::now();
        }
        let (mut events, mut bytes, mut causes) = (0, 0, VersionVector::new());
        for (position, encoded) in changes.changes.into_iter().enumerate() {
            let size = encoded.len();
            let change = Change::from_bytes(encoded)
                .map_err(|error| broken(format!("received a damaged change: {error}")))?;
            if let Some(trace) = traces::decode(&changes.traces, position) {
                self.puller.shard.traces().add_received(id, &change, trace);
            }
            if changes.urgent {
                causes.join(&change.depends_on);
            }
            subscription.peer_frontier.add(change.last());
            events += change.deltas.len() as u64;
            bytes += size as u64;
            subscription.pending.push(change, size);
        }
        if changes.urgent {
            let applied = self.puller.shard.frontier(id);
            let is_missing =
                |&(actor, seq): &(Actor, u64)| actor != self.source && applied.get(actor) < seq;
            self.puller.paths.await_changes(id, &causes.iter().filter(is_missing).collect());
        }
        self.puller.statuses.count_received(self.puller.peer.id, bytes);
        self.puller.rate_limiter.record(bytes, self.puller.setting().bytes_per_second);
        self.puller.statuses.update(self.puller.key(id), |status| {
            status.received_events += events;
            status.received_bytes += bytes;
        });
        self.update_lag(id);
        Ok(())
    }

    pub(super) fn update_lag(&self, id: NamespaceId) {
        let Some(subscription) = self.subscriptions.get(&id) else { return };
        let lag_events = subscription.peer_frontier.events_beyond(&self.puller.shard.frontier(id));
        self.puller.statuses.update(self.puller.key(id), |status| status.lag_events = lag_events);
    }

    /// Starts to ingest the next batch, unless one is in progress.
    fn start_ingest(&mut self) {
        if self.ingest.is_some() {
            return;
        }
        let shard = &self.puller.shard;
        let config = &self.puller.config;
        let bytes_max = config.max_batch_bytes.min(shard.group().command_bytes_max() / 2);
        // Round robin, so that the backlog of one namespace does not starve the others.
        let last = self.last_ingested;
        let (before, after): (Vec<NamespaceId>, Vec<NamespaceId>) =
            self.working.iter().copied().partition(|&id| id <= last);
        for id in after.into_iter().chain(before) {
            let Some(subscription) = self.subscriptions.get_mut(&id) else { continue };
            if subscription.pending.is_empty()
                || self.puller.repair_locks.is_locked(id)
                || self.gate.may_use(id, subscription.pending_stamp, Payload::Changes).is_err()
            {
                continue;
            }
            let frontier = shard.frontier(id);
            let is_held = |change: &Change| shard.peers().cuts.holds_back(id, change);
            let ready = subscription.pending.take_ready_unless(&frontier, bytes_max, is_held);
            if !ready.is_empty() {
                self.last_ingested = id;
                subscription.last_progress_at = Instant::now();
                let (shard, source) = (shard.clone(), self.source);
                let namespace = Arc::clone(&subscription.namespace);
                let traced = TracedChanges::of(&self.puller.tracer, &shard, &namespace, &ready);
                self.ingest = Some(Box::pin(async move {
                    let deadline = Instant::now() + INGEST_TIMEOUT;
                    let outcome = shard.ingest(&namespace, source, ready, deadline).await;
                    if let Some(traced) = traced {
                        traced.finish(&shard, &namespace, source);
                    }
                    (id, outcome)
                }));
                return;
            }
        }
    }

    async fn finish_ingest(
        &mut self,
        id: NamespaceId,
        result: Result<IngestOutcome, ShardError>,
    ) -> Result<(), PullError> {
        // The batch may have been applied nevertheless. The link reopens at the current frontier.
        let outcome = result.map_err(|error| broken(format!("cannot ingest: {error}")))?;
        self.last_progress_at = Instant::now();
        if outcome.applied > 0 {
            *self.progress = Progress::Applied;
        }
        match outcome.stopped {
            None | Some(StopReason::Dependency) => {}
            // The batch is dropped. It must be sent again, when the shard holds the namespace or has unlocked the key.
            Some(StopReason::NotHeld | StopReason::Locked) => {
                self.resubscribe(&[id].into(), |_, _, _| true).await?
            }
            Some(StopReason::Gap) => return Err(broken("the stream has a gap")),
            Some(StopReason::OwnChangeUnknown) => return Err(RepairError::OwnChangeUnknown.into()),
            Some(StopReason::SourceRejected) => {
                return Err(broken(
                    "this shard has recorded the peer as fenced, or in another incarnation",
                ));
            }
            Some(StopReason::DotReused(dot)) => return Err(RepairError::DotReused(dot).into()),
            Some(StopReason::TooManyActors) => return Err(broken(wire::too_many_actors())),
        }
        self.acknowledge(id).await?;
        self.update_lag(id);
        Ok(())
    }

    /// Fails if the peer sends nothing, or if waiting changes make no progress.
    fn check_progress(&mut self, last_message_at: Instant) -> Result<(), PullError> {
        let limit = self.puller.config.watchdog;
        if last_message_at.elapsed() > limit {
            return Err(broken(format!("the peer has sent nothing for {limit:?}")));
        }
        // A policy may keep changes waiting, also one that the shard has not recorded yet.
        let is_watched = |it: &&Subscription| !it.has_policy() && it.pending_stamp == Stamp::ZERO;
        let working = self.working.iter().filter_map(|id| self.subscriptions.get(id));
        let missing = working.filter(is_watched).find_map(|it| it.pending.waits_for());
        // A repair at a rate may take days, and delays no namespace that is watched here.
        let locked = self.puller.repair_locks.watch().borrow().clone();
        let is_repairing = locked.into_iter().any(|id| policy_rate(&self.puller.shard, id) == 0);
        if is_repairing || (missing.is_none() && self.ingest.is_none()) {
            self.last_progress_at = Instant::now();
        }
        if self.last_progress_at.elapsed() > limit {
            let missing = missing.map(ToString::to_string).unwrap_or_default();
            return Err(broken(format!(
                "no change was applied for {limit:?}: waiting for {missing}"
            )));
        }
        Ok(())
    }
}

/// Receives the next message when there is room for it.
///
/// Cancellation safe: a message is received whole.
async fn read(
    stream: &mut Streaming<pb::PullResponse>,
    buffered: &Share,
) -> Result<Option<pb::PullResponse>, Status> {
    buffered.wait_for_room().await;
    stream.message().await
}
