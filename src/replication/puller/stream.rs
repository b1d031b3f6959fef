//! An open stream: receives changes and reports, and ingests the changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::{
    StreamExt as _,
    future::{BoxFuture, OptionFuture},
};
use tokio::{
    sync::mpsc,
    time::{Instant, MissedTickBehavior},
};
use tombolo_core::{
    Actor, Change, HybridTime, NamespaceId, VersionVector,
    command::IngestOutcome,
    policy::Stamp,
    pull::{AfterBatch, ReopenCause, Watchdog},
    relay::RelayRequest,
    reports::Report,
};
use tombolo_net::Allowance;
use tombolo_proto::internal::v1 as pb;
use tombolo_shard::{DirtyNamespaces, PeerSplit, ShardError};
use tonic::Status;

use super::{
    Progress, PullError, Puller, broken, jittered, repairs::Repairs, subscriptions::Subscription,
};
use crate::{
    config::{FRONTIER_INTERVAL, INGEST_TIMEOUT, STREAM_HEARTBEAT_INTERVAL},
    gate::{Closed, Gate, Payload},
    receive_budget::Share,
    repair::{policy_rate, receiver::RepairError},
    traces::{self, TracedChanges},
    transfer::Inbound,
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
    pub(super) repairs: &'a mut Repairs,
    /// The time of the next routine comparison.
    pub(super) next_check_at: Instant,
    /// The changes and reports of other regions that the peer relays in namespaces without a policy.
    pub(super) relayed: RelayRequest,
    /// Has the namespaces in which the peer is ahead in a third region's changes: how far it was, and when.
    pub(super) leads: BTreeMap<NamespaceId, Option<(VersionVector, Instant)>>,
    /// The namespace of the last batch. The search for the next one starts after it.
    last_ingested: NamespaceId,
    opened_at: Instant,
    /// Watches the namespaces without a policy.
    pub(super) watchdog: Watchdog,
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
        repairs: &'a mut Repairs,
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
            repairs,
            next_check_at: Instant::now() + jittered(puller.config.repair_interval),
            relayed: puller.paths.relayed_by(puller.peer.id),
            leads: BTreeMap::new(),
            last_ingested: NamespaceId::CATALOG,
            opened_at: Instant::now(),
            watchdog: Watchdog::new(Duration::ZERO),
            buffered: puller.statuses.receive_budget.share(),
            progress,
        }
    }

    pub(super) async fn run(
        mut self,
        mut stream: Inbound<pb::PullResponse>,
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
        let mut waited_for = shard.peers().watch_awaited();
        let mut silence = (Watchdog::new(self.age()), stream.motion().allowance());
        let mut repair_locks = self.puller.repair_locks().watch();
        let stopped = |_| PullError::Stopped;
        self.puller.drop_links_except(&self.puller.linked_namespaces());
        self.follow_changes().await?;
        loop {
            self.working
                .retain(|id| self.subscriptions.get(id).is_some_and(Subscription::has_work));
            applied.borrow_and_update();
            repair_locks.borrow_and_update();
            self.start_repair();
            self.start_ingest();
            self.buffered.set_bytes(self.budgeted_bytes());
            let has_blocked_changes =
                self.ingest.is_none() && self.working().any(|(_, it)| !it.pending.is_empty());
            let forwards_acknowledgements = self.forwards_acknowledgements();
            // Cancellation safe: a message is received whole, and `ingest` and `repairs` outlive the
            // `select!`.
            tokio::select! {
                biased;
                Some((namespace, result)) = OptionFuture::from(self.ingest.as_mut()) => {
                    self.ingest = None;
                    self.finish_ingest(namespace, result).await?;
                }
                Some(repair) = OptionFuture::from(self.repairs.plain.as_mut()) => {
                    self.repairs.plain = None;
                    self.finish_repair(repair).await?;
                }
                Some(repair) = self.repairs.paced.next() => {
                    self.finish_repair(repair).await?;
                }
                changed = recorded.changed() => {
                    changed.map_err(stopped)?;
                    self.follow_changes().await?;
                }
                changed = awaited.changed() => {
                    changed.map_err(stopped)?;
                    let awaited = self.puller.paths.ever_awaited();
                    self.acknowledge_each(&awaited).await?;
                    self.dirty.add(awaited);
                }
                changed = repair_locks.changed() => changed.map_err(stopped)?,
                Some(relayed) = self.puller.paths.next_relayed(self.source.region) => {
                    self.acknowledge_each(&relayed).await?;
                }
                changed = waited_for.changed(), if forwards_acknowledgements => {
                    changed.map_err(stopped)?;
                    let awaited = waited_for.borrow().keys().copied().collect();
                    self.acknowledge_each(&awaited).await?;
                }
                // Before the messages, which may never cease.
                _ = ticks.tick() => {
                    if self.puller.setting().paused {
                        return Err(PullError::Paused);
                    }
                    self.look_for_detours();
                    self.note_progress_of_causes();
                    self.tend().await?;
                    self.schedule_repairs();
                    self.check_silence(&stream, &mut silence)?;
                    self.check_progress()?;
                }
                message = read(&mut stream, &self.buffered) => {
                    self.buffered.record_read();
                    match message {
                        Ok(Some(message)) => self.receive(message)?,
                        Ok(None) => return Err(broken("the peer ended the stream")),
                        Err(status) if tombolo_net::is_transport_error(&status) => {
                            return Err(PullError::Disconnected(status.message().to_owned()));
                        }
                        Err(status) => return Err(status.into()),
                    }
                }
                changed = applied.changed(), if has_blocked_changes => changed.map_err(stopped)?,
                changed = cuts.changed(), if has_blocked_changes => changed.map_err(stopped)?,
                changed = catalog.changed() => {
                    changed.map_err(stopped)?;
                    self.follow_changes().await?;
                }
                changed = listed.changed() => {
                    changed.map_err(stopped)?;
                    self.follow_changes().await?;
                }
            }
        }
    }

    /// The time for the rules in [`tombolo_core::pull`].
    pub(super) fn age(&self) -> Duration {
        self.opened_at.elapsed()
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
            bytes if it.is_paced() || !shard.policies().stamp(id).covers(it.pending_stamp) => {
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
            Some(pb::pull_response::Body::Confirmations(confirmed)) => {
                self.receive_confirmations(confirmed)
            }
            Some(pb::pull_response::Body::Opened(_) | pb::pull_response::Body::Part(_)) | None => {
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
    /// recorded their stamp and their members.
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
        // The peer does not repeat them soon.
        let is_early = reports.iter().any(|it| is_requested(it) && !members.covers(&it.members));
        let held = is_early.then(|| (stamp, reports.clone()));
        for report in reports.into_iter().filter(is_requested) {
            shard.peers().record_report(id, report, &members, &local);
        }
        self.dirty.add(is_early.then_some(id));
        (subscription.held_reports, subscription.served_at) = (held, Some(Instant::now()));
        subscription.peer_frontier = frontier;
        self.leads.entry(id).or_default();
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
            subscription.watchdog.note_progress(self.opened_at.elapsed());
        }
        if !subscription.pending_stamp.covers(stamp) {
            subscription.pending_stamp = stamp;
        }
        if let Some(at) = &mut subscription.served_at {
            *at = Instant::now();
        }
        let (mut events, mut bytes, mut causes) = (0, 0, VersionVector::new());
        let mut by_origin = BTreeMap::new();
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
            *by_origin.entry(change.actor.region).or_default() += size as u64;
            subscription.pending.push(change, size);
        }
        if changes.urgent {
            let applied = self.puller.shard.frontier(id);
            let is_missing =
                |&(actor, seq): &(Actor, u64)| actor != self.source && applied.get(actor) < seq;
            self.puller.paths.await_changes(id, &causes.iter().filter(is_missing).collect());
        }
        self.puller.statuses.count_received(self.puller.peer.id, bytes);
        self.count_by_origin(id, &by_origin);
        self.leads.entry(id).or_default();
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
                || self.puller.repair_locks().is_locked(id)
                || self.gate.may_use(id, subscription.pending_stamp, Payload::Changes).is_err()
            {
                continue;
            }
            let frontier = shard.frontier(id);
            let is_held = |change: &Change| shard.peers().cuts.holds_back(id, change);
            let ready = subscription.pending.take_ready_unless(&frontier, bytes_max, is_held);
            if !ready.is_empty() {
                self.last_ingested = id;
                subscription.watchdog.note_progress(self.opened_at.elapsed());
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
        self.watchdog.note_progress(self.age());
        if outcome.applied > 0 {
            *self.progress = Progress::Applied;
        }
        match AfterBatch::of(outcome.stopped) {
            AfterBatch::Acknowledge => {}
            AfterBatch::Resubscribe => self.resubscribe(id).await?,
            AfterBatch::Reopen(ReopenCause::Gap) => return Err(broken("the stream has a gap")),
            AfterBatch::Reopen(ReopenCause::SourceRejected) => {
                return Err(broken(
                    "this shard has recorded the peer as fenced, or in another incarnation",
                ));
            }
            AfterBatch::Reopen(ReopenCause::TooManyActors) => {
                return Err(broken(wire::too_many_actors()));
            }
            AfterBatch::Regressed(reused) => {
                return Err(reused
                    .map_or(RepairError::OwnChangeUnknown, RepairError::DotReused)
                    .into());
            }
        }
        self.acknowledge(id).await?;
        for &origin in self.subscriptions.get(&id).iter().flat_map(|it| &it.relayed.changes) {
            self.puller.paths.note_relayed(origin, id);
        }
        self.update_lag(id);
        Ok(())
    }

    /// Fails if the peer sends nothing, unless the connection is busy with other streams.
    fn check_silence(
        &self,
        stream: &Inbound<pb::PullResponse>,
        (silence, allowance): &mut (Watchdog, Allowance),
    ) -> Result<(), PullError> {
        let limit = STREAM_HEARTBEAT_INTERVAL + self.puller.config.watchdog;
        let is_silent = FRONTIER_INTERVAL < stream.silence();
        if !is_silent {
            *allowance = stream.motion().allowance();
        }
        if silence.has_expired(is_silent, limit, self.age()) {
            if !allowance.extend(limit) {
                return Err(broken(format!("the peer has sent nothing for {limit:?}")));
            }
            silence.note_progress(self.age());
        }
        Ok(())
    }

    /// Counts it as progress if what changes wait for is arriving, however slowly.
    fn note_progress_of_causes(&mut self) {
        let (transfers, peer) = (&self.puller.statuses.transfers, self.puller.peer.id);
        transfers.note_relayed(peer, &self.relayed.changes);
        for id in &self.working {
            let Some(subscription) = self.subscriptions.get_mut(id) else { continue };
            transfers.note_relayed(peer, &subscription.relayed.changes);
            let Some(causes) = subscription.pending.waits_for() else { continue };
            let local = self.puller.shard.frontier(*id);
            let (missing, is_slow) =
                (causes.events_beyond(&local), transfers.receives_slowly(causes, &local));
            if missing < std::mem::replace(&mut subscription.missing_causes, missing) || is_slow {
                subscription.watchdog.note_progress(self.opened_at.elapsed());
                self.watchdog.note_progress(self.opened_at.elapsed());
            }
        }
    }

    /// Fails if waiting changes make no progress.
    fn check_progress(&mut self) -> Result<(), PullError> {
        let limit = self.puller.config.watchdog;
        // A policy may keep changes waiting, also one that the shard has not recorded yet.
        let is_watched = |it: &&Subscription| !it.has_policy() && it.pending_stamp == Stamp::ZERO;
        let working = self.working.iter().filter_map(|id| self.subscriptions.get(id));
        let missing = working.filter(is_watched).find_map(|it| it.pending.waits_for());
        // A repair at a rate may take days, and delays no namespace that is watched here.
        let locked = self.puller.repair_locks().watch().borrow().clone();
        let is_repairing = locked.into_iter().any(|id| policy_rate(&self.puller.shard, id) == 0);
        let is_waiting = !is_repairing && (missing.is_some() || self.ingest.is_some());
        if self.watchdog.has_expired(is_waiting, limit, self.opened_at.elapsed()) {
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
    stream: &mut Inbound<pb::PullResponse>,
    buffered: &Share,
) -> Result<Option<pb::PullResponse>, Status> {
    buffered.wait_for_room().await;
    stream.message().await
}
