//! An open stream: receives changes, ingests them, and acknowledges applied ones.

use std::{collections::BTreeMap, sync::Arc};

use futures::future::{BoxFuture, OptionFuture};
use tokio::{
    sync::mpsc,
    time::{Instant, MissedTickBehavior},
};
use tombolo_core::{
    Actor, Change, NamespaceId, VersionVector,
    catalog::Namespace,
    command::{IngestOutcome, StopReason},
    pending::Pending,
    relay::RelayRequest,
    reports::Report,
};
use tombolo_proto::internal::v1 as pb;
use tombolo_shard::ShardError;
use tonic::{Status, Streaming};

use super::{
    Progress, PullError, Puller, broken, jittered,
    repairs::{FinishedRepair, ScheduledRepair},
};
use crate::{
    config::{FRONTIER_INTERVAL, INGEST_TIMEOUT, STALL_TIMEOUT},
    receive_budget::Share,
    repair::receiver::RepairError,
    status::LinkPhase,
    wire,
};

pub(super) struct Stream<'a> {
    pub(super) puller: &'a Puller,
    /// The address of the peer's leader.
    pub(super) address: &'a str,
    /// The peer, in its current incarnation.
    pub(super) source: Actor,
    requests: mpsc::Sender<pb::PullRequest>,
    pub(super) subscriptions: BTreeMap<NamespaceId, Subscription>,
    /// The batch in progress.
    ingest: Option<BoxFuture<'static, (NamespaceId, Result<IngestOutcome, ShardError>)>>,
    /// The repair in progress. Dropping it is safe.
    pub(super) repair: Option<BoxFuture<'static, FinishedRepair>>,
    /// The time of the next routine comparison.
    pub(super) next_check_at: Instant,
    /// The changes and reports of other regions that the peer relays.
    relayed: RelayRequest,
    /// The namespace of the last batch. The search for the next one starts after it.
    last_ingested: NamespaceId,
    /// The last time that a frontier advanced, or that no change was waiting.
    pub(super) last_progress_at: Instant,
    /// The size of the changes that are not applied yet.
    buffered: Share,
    pub(super) progress: &'a mut Progress,
}

/// One namespace of a stream.
pub(super) struct Subscription {
    pub(super) namespace: Arc<Namespace>,
    pending: Pending,
    /// The peer's frontier, according to its reports and changes.
    peer_frontier: VersionVector,
    acknowledged: VersionVector,
    /// Set if this region lacks changes that the peer has trimmed: the end of the trimmed part.
    pub(super) trimmed: Option<VersionVector>,
    pub(super) next_repair: Option<ScheduledRepair>,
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
            requests,
            subscriptions: BTreeMap::new(),
            ingest: None,
            repair: None,
            next_check_at: Instant::now() + jittered(puller.config.repair_interval),
            relayed: puller.paths.relayed_by(puller.peer.id),
            last_ingested: NamespaceId::CATALOG,
            last_progress_at: Instant::now(),
            buffered: puller.statuses.receive_budget().share(),
            progress,
        }
    }

    pub(super) async fn run(
        mut self,
        mut stream: Streaming<pb::PullResponse>,
    ) -> Result<(), PullError> {
        let shard = &self.puller.shard;
        let mut catalog = self.puller.shards.catalog().subscribe();
        let mut applied = shard.store().watch_applied();
        let mut ticks = tokio::time::interval(FRONTIER_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_message_at = Instant::now();
        let mut repair_locks = self.puller.repair_locks.watch();
        self.subscribe().await?;
        loop {
            applied.borrow_and_update();
            repair_locks.borrow_and_update();
            let delay = self.puller.rate_limiter.delay(self.puller.setting().bytes_per_second);
            if delay.is_some() {
                // Nothing is read during the delay, so the peer only seems to be silent.
                last_message_at = Instant::now();
            }
            self.start_repair();
            self.start_ingest();
            self.buffered.set_bytes(self.subscriptions.values().map(|it| it.pending.bytes()).sum());
            let has_blocked_changes = self.ingest.is_none()
                && self.subscriptions.values().any(|it| !it.pending.is_empty());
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
                changed = catalog.changed() => {
                    changed.map_err(|_| PullError::Stopped)?;
                    self.subscribe().await?;
                }
                _ = ticks.tick() => {
                    if self.puller.setting().paused {
                        return Err(PullError::Paused);
                    }
                    self.acknowledge_all().await?;
                    self.update_relays().await?;
                    self.resume_trimmed().await?;
                    self.schedule_repairs();
                    self.check_progress(last_message_at)?;
                }
            }
        }
    }

    /// Subscribes to new namespaces, and drops deleted ones.
    async fn subscribe(&mut self) -> Result<(), PullError> {
        let namespaces = self.puller.namespaces();
        self.subscriptions.retain(|id, _| namespaces.contains_key(id));
        self.puller.drop_links_except(&namespaces);
        for (id, namespace) in namespaces {
            if !self.subscriptions.contains_key(&id) {
                self.subscribe_to(namespace).await?;
            }
        }
        Ok(())
    }

    /// Requests the changes of a namespace from this region's frontier on.
    async fn subscribe_to(&mut self, namespace: Arc<Namespace>) -> Result<(), PullError> {
        let id = namespace.id;
        let frontier = self.puller.shard.frontier(id);
        send(&self.requests, wire::subscribe(id, &frontier, &self.relayed)).await?;
        let subscription = self.subscriptions.entry(id).or_insert_with(|| Subscription {
            namespace,
            pending: Pending::default(),
            peer_frontier: VersionVector::new(),
            acknowledged: VersionVector::new(),
            trimmed: None,
            next_repair: None,
        });
        subscription.acknowledged = frontier;
        if subscription.trimmed.take().is_some() {
            subscription.next_repair = None;
        }
        self.puller.set_phase(id, LinkPhase::Streaming);
        Ok(())
    }

    /// Updates which regions the peer relays. Changes in flight then arrive twice, and are skipped.
    async fn update_relays(&mut self) -> Result<(), PullError> {
        let relayed = self.puller.paths.relayed_by(self.puller.peer.id);
        if relayed == self.relayed {
            return Ok(());
        }
        if relayed.changes != self.relayed.changes {
            let topology = self.puller.shard.topology();
            let regions = relayed.changes.iter().map(|&region| topology.region_name(region));
            tracing::info!(
                shard = %self.puller.shard.id(),
                peer = %self.puller.peer.name,
                relays = %regions.collect::<Vec<_>>().join(", "),
                "a peer relays other regions' changes"
            );
        }
        self.relayed = relayed;
        self.resubscribe(|_, _| true).await
    }

    /// Resumes streams that stopped because the peer had trimmed the next changes: this region may
    /// have received them from elsewhere.
    pub(super) async fn resume_trimmed(&mut self) -> Result<(), PullError> {
        let shard = &self.puller.shard;
        self.resubscribe(|id, subscription| {
            let is_reached = |trimmed: &VersionVector| shard.frontier(id).covers_all(trimmed);
            subscription.trimmed.as_ref().is_some_and(is_reached)
        })
        .await
    }

    async fn resubscribe(
        &mut self,
        is_affected: impl Fn(NamespaceId, &Subscription) -> bool,
    ) -> Result<(), PullError> {
        let affected = self.subscriptions.iter().filter(|(id, it)| is_affected(**id, it));
        let namespaces: Vec<_> = affected.map(|(_, it)| Arc::clone(&it.namespace)).collect();
        for namespace in namespaces {
            self.subscribe_to(namespace).await?;
        }
        Ok(())
    }

    fn receive(&mut self, message: pb::PullResponse) -> Result<(), PullError> {
        match message.body {
            Some(pb::pull_response::Body::Changes(changes)) => self.receive_changes(changes),
            Some(pb::pull_response::Body::Heartbeat(heartbeat)) => {
                self.puller.shard.topology().levels.raise(self.source.region, heartbeat.level);
                let reports = heartbeat.reports.into_iter().map(wire::decode_report);
                let reports = reports.collect::<Result<Vec<Report>, Status>>()?;
                self.receive_reports(NamespaceId(heartbeat.namespace), reports)
            }
            Some(pb::pull_response::Body::Trimmed(trimmed)) => self.receive_trimmed(trimmed),
            Some(pb::pull_response::Body::Opened(_)) | None => {
                Err(broken("the peer sent a message that this version does not support"))
            }
        }
    }

    /// Records the peer's own report, and those that it forwards.
    fn receive_reports(&mut self, id: NamespaceId, reports: Vec<Report>) -> Result<(), PullError> {
        let shard = &self.puller.shard;
        let Some(report) = reports.first().filter(|report| report.region == self.source) else {
            return Err(broken("a heartbeat does not start with the peer's own report"));
        };
        let (own, frontier) = (shard.actor(), report.frontier.clone());
        // This leader had all of its region's writes when the stream opened, and the peer can only
        // have them from this region.
        if shard.frontier(id).get(own) < frontier.get(own) {
            return Err(RepairError::OwnChangeUnknown.into());
        }
        self.puller.paths.record_frontier(self.puller.peer.id, id, frontier.clone());
        let (local, members) = shard.store().frontier_and_members(id);
        let is_requested = |report: &Report| {
            report.region == self.source || self.relayed.reports.contains(&report.region.region)
        };
        for report in reports.into_iter().filter(is_requested) {
            shard.peers().record_report(id, report, &members, &local);
        }
        if let Some(subscription) = self.subscriptions.get_mut(&id) {
            subscription.peer_frontier = frontier;
            self.update_lag(id);
        }
        Ok(())
    }

    fn receive_changes(&mut self, changes: pb::Changes) -> Result<(), PullError> {
        let id = NamespaceId(changes.namespace);
        // Changes of a deleted namespace may still be in flight.
        let Some(subscription) = self.subscriptions.get_mut(&id) else { return Ok(()) };
        let (mut events, mut bytes) = (0, 0);
        for encoded in changes.changes {
            let size = encoded.len();
            let change = Change::from_bytes(encoded)
                .map_err(|error| broken(format!("received a damaged change: {error}")))?;
            subscription.peer_frontier.add(change.last());
            events += change.deltas.len() as u64;
            bytes += size as u64;
            subscription.pending.push(change, size);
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
        let (before, after): (Vec<_>, Vec<_>) =
            self.subscriptions.iter_mut().partition(|(id, _)| **id <= last);
        for (&id, subscription) in after.into_iter().chain(before) {
            if subscription.pending.is_empty() || self.puller.repair_locks.is_locked(id) {
                continue;
            }
            let frontier = shard.frontier(id);
            let ready = subscription.pending.take_ready(&frontier, bytes_max);
            if !ready.is_empty() {
                self.last_ingested = id;
                let (shard, source) = (shard.clone(), self.source);
                let namespace = Arc::clone(&subscription.namespace);
                self.ingest = Some(Box::pin(async move {
                    let deadline = Instant::now() + INGEST_TIMEOUT;
                    (id, shard.ingest(&namespace, source, ready, deadline).await)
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
            None | Some(StopReason::Dependency | StopReason::NotHeld) => {}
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

    /// Acknowledges the frontier, if it has advanced.
    pub(super) async fn acknowledge(&mut self, id: NamespaceId) -> Result<(), PullError> {
        let frontier = self.puller.shard.frontier(id);
        let Some(subscription) = self.subscriptions.get_mut(&id) else { return Ok(()) };
        if subscription.acknowledged == frontier {
            return Ok(());
        }
        subscription.acknowledged = frontier.clone();
        send(&self.requests, wire::acknowledge(id, &frontier)).await
    }

    async fn acknowledge_all(&mut self) -> Result<(), PullError> {
        let ids: Vec<_> = self.subscriptions.keys().copied().collect();
        for id in ids {
            self.acknowledge(id).await?;
        }
        Ok(())
    }

    /// Fails if the peer sends nothing, or if waiting changes make no progress.
    fn check_progress(&mut self, last_message_at: Instant) -> Result<(), PullError> {
        let limit = self.puller.config.watchdog;
        if last_message_at.elapsed() > limit {
            return Err(broken(format!("the peer has sent nothing for {limit:?}")));
        }
        let missing = self.subscriptions.values().find_map(|it| it.pending.waits_for());
        let is_repairing = !self.puller.repair_locks.watch().borrow().is_empty();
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

async fn send(
    requests: &mpsc::Sender<pb::PullRequest>,
    request: pb::PullRequest,
) -> Result<(), PullError> {
    match tokio::time::timeout(STALL_TIMEOUT, requests.send(request)).await {
        Ok(sent) => sent.map_err(|_| broken("the peer ended the stream")),
        Err(_) => Err(broken("the peer does not read requests")),
    }
}
