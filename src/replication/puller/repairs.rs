//! Repairs of a stream's namespaces: scheduling them, and handling their outcome.
//!
//! Not here: the repair itself ([`crate::repair`]).

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, SystemTime},
};

use futures::{future::BoxFuture, stream::FuturesUnordered};
use tokio::time::Instant;
use tombolo_core::{NamespaceId, VersionVector};
use tombolo_proto::internal::v1 as pb;

use super::{Progress, PullError, jittered, stream::Stream, subscriptions::Subscription};
use crate::{
    gate::{Closed, Payload},
    repair::{
        policy_rate,
        receiver::{Outcome, Purpose, RepairError},
        resume::AGE_MIN,
    },
    status::{LinkPhase, RepairProgress},
    wire,
};

/// The pause after the first attempt without a result. It grows with each attempt.
const RETRY_MIN: Duration = Duration::from_secs(1);
/// Attempts to compare two regions at a moment when both have applied the same changes.
const ATTEMPTS_MAX: u32 = 10;
/// The routine comparisons of a stream that are scheduled at a time.
const SCHEDULED_CHECKS_MAX: usize = 64;

#[derive(Clone, Copy, Debug)]
pub(super) struct ScheduledRepair {
    purpose: Purpose,
    start_at: Instant,
    /// Previous attempts without a result.
    attempts: u32,
}

impl ScheduledRepair {
    fn now(purpose: Purpose) -> Self {
        Self { purpose, start_at: Instant::now(), attempts: 0 }
    }
}

pub(super) type FinishedRepair = (NamespaceId, Purpose, Result<Outcome, RepairError>);

/// The repairs in progress. Dropping them is safe.
#[derive(Default)]
pub(super) struct Repairs {
    pub(super) plain: Option<BoxFuture<'static, FinishedRepair>>,
    plain_since: Option<Instant>,
    /// Those of namespaces with a rate, which must not delay the others.
    pub(super) paced: FuturesUnordered<BoxFuture<'static, FinishedRepair>>,
}

impl Repairs {
    /// Ends a repair that cannot resume, so that its lock does not delay the changes of other regions.
    pub(super) fn end_young(&mut self) {
        self.plain.take_if(|_| self.plain_since.is_none_or(|at| at.elapsed() < AGE_MIN));
    }
}

impl Stream<'_> {
    /// Schedules a repair, because the peer has trimmed changes that this region lacks.
    pub(super) fn receive_trimmed(&mut self, trimmed: pb::Trimmed) -> Result<(), PullError> {
        let id = NamespaceId(trimmed.namespace);
        let stamp = wire::decode_stamp(trimmed.stamp)?;
        let trimmed = wire::decode_frontier(trimmed.trimmed)?;
        // The repair itself waits for a stamp that is not recorded yet.
        if self.gate.admit(id, stamp, Payload::Reports) == Err(Closed::Forbidden) {
            return Ok(());
        }
        let Some(subscription) = self.subscriptions.get_mut(&id) else { return Ok(()) };
        self.working.insert(id);
        subscription.trimmed = Some(trimmed);
        subscription.next_repair = Some(ScheduledRepair::now(Purpose::CatchUp));
        self.puller.set_phase(id, LinkPhase::Repairing);
        tracing::warn!(
            shard = %self.puller.shard.id(),
            peer = %self.puller.peer.name,
            namespace = %id,
            "the peer has trimmed changes that this region lacks: repairing"
        );
        Ok(())
    }

    /// Schedules the repairs that operators have requested, and routine comparisons.
    pub(super) fn schedule_repairs(&mut self) {
        let now = Instant::now();
        if self.next_check_at <= now && self.unchecked.is_empty() {
            self.next_check_at = now + jittered(self.puller.config.repair_interval);
            // Nothing was ever written to most idle namespaces of a shard.
            let is_written = |&(&id, it): &(&NamespaceId, &Subscription)| {
                id < NamespaceId::FIRST_ASSIGNED
                    || !it.peer_frontier.is_empty()
                    || !self.puller.shard.frontier(id).is_empty()
            };
            self.unchecked =
                self.subscriptions.iter().rev().filter(is_written).map(|(&id, _)| id).collect();
        }
        let scheduled = self.working().filter(|(_, it)| it.next_repair.is_some()).count();
        let room = SCHEDULED_CHECKS_MAX.saturating_sub(scheduled).max(1);
        let checks = self.unchecked.split_off(self.unchecked.len().saturating_sub(room));
        let store = self.puller.shard.store();
        let mut incomplete = store.incomplete_namespaces();
        incomplete.retain(|&id| store.integrity(id).loss.is_some_and(|it| !it.is_compared));
        let mut due = BTreeSet::from_iter(
            self.puller.statuses.repair_requests(self.puller.shard.id(), self.puller.peer.id),
        );
        due.extend(incomplete.iter().chain(&checks));
        for id in due {
            let Some(subscription) = self.subscriptions.get_mut(&id) else { continue };
            self.working.insert(id);
            if self.puller.statuses.take_repair_request(self.puller.key(id)) {
                subscription.next_repair = Some(ScheduledRepair::now(Purpose::CatchUp));
                self.puller.statuses.update(self.puller.key(id), |status| {
                    status.phase = LinkPhase::Repairing;
                });
            } else if incomplete.contains(&id) && subscription.next_repair.is_none() {
                let start_at = now + jittered(RETRY_MIN);
                subscription.next_repair =
                    Some(ScheduledRepair { start_at, ..ScheduledRepair::now(Purpose::Check) });
            } else if checks.contains(&id)
                && subscription.next_repair.is_none()
                && subscription.is_comparable(&self.puller.shard.frontier(id))
            {
                subscription.next_repair = Some(ScheduledRepair::now(Purpose::Check));
            }
        }
    }

    /// Starts the repairs that are due, if a slot is free. Routine comparisons come last.
    pub(super) fn start_repair(&mut self) {
        let puller = self.puller;
        let now = Instant::now();
        let is_due = |next: &ScheduledRepair| next.start_at <= now;
        let mut due: Vec<_> = self
            .working
            .iter()
            .filter_map(|id| self.subscriptions.get_key_value(id))
            .filter_map(|(&id, it)| Some((id, it.next_repair.filter(is_due)?.purpose, it)))
            .collect();
        due.sort_by_key(|(_, purpose, _)| *purpose == Purpose::Check);
        for (id, purpose, subscription) in due {
            let has_rate = policy_rate(&puller.shard, id) != 0;
            let is_free =
                if has_rate { self.repairs.paced.is_empty() } else { self.repairs.plain.is_none() };
            let slot = is_free
                .then(|| puller.repair_slots.of(&puller.shard, id).try_acquire(purpose))
                .flatten();
            // Repairs at a rate can occupy their slots for hours.
            let is_awaited = has_rate && purpose == Purpose::CatchUp && puller.paths.is_awaited(id);
            if slot.is_none() && !is_awaited {
                continue;
            }
            let Some(lock) = puller.repair_locks().try_lock(id) else { continue };
            if purpose == Purpose::CatchUp {
                puller.statuses.update(puller.key(id), |status| {
                    status.phase = LinkPhase::Repairing;
                    status.next_retry = None;
                });
            }
            let namespace = Arc::clone(&subscription.namespace);
            let mut repair = puller.repair(self.address, self.source, namespace);
            repair.is_optional = subscription.trimmed.is_none();
            let running: BoxFuture<'static, FinishedRepair> = Box::pin(async move {
                let _slot = slot;
                (id, purpose, repair.run(purpose, &lock).await)
            });
            if has_rate {
                self.repairs.paced.push(running);
            } else {
                (self.repairs.plain, self.repairs.plain_since) = (Some(running), Some(now));
            }
        }
    }

    pub(super) async fn finish_repair(
        &mut self,
        (id, purpose, result): FinishedRepair,
    ) -> Result<(), PullError> {
        let puller = self.puller;
        let progress = puller.statuses.take_repair(puller.key(id));
        let Some(subscription) = self.subscriptions.get_mut(&id) else { return Ok(()) };
        let attempts = subscription.next_repair.map_or(0, |next| next.attempts) + 1;
        let pause = jittered(puller.config.retry_max.min(RETRY_MIN * attempts));
        let frontier = puller.shard.frontier(id);
        subscription.reschedule(purpose, &result, attempts, pause, &frontier);
        self.working.insert(id);
        puller.statuses.count_repair(puller.peer.id, |counts| match &result {
            Ok(Outcome::Equal(_)) => counts.equal += 1,
            Ok(Outcome::CaughtUp { .. }) => counts.caught_up += 1,
            Ok(Outcome::Inconclusive | Outcome::Damage { .. }) | Err(RepairError::Withheld(_)) => {}
            Err(_) => counts.failed += 1,
        });
        match result {
            Ok(outcome) => self.repair_succeeded(id, purpose, &outcome, progress).await,
            Err(error) => self.repair_failed(id, purpose, error, pause),
        }
    }

    async fn repair_succeeded(
        &mut self,
        id: NamespaceId,
        purpose: Purpose,
        outcome: &Outcome,
        progress: Option<RepairProgress>,
    ) -> Result<(), PullError> {
        let puller = self.puller;
        if purpose == Purpose::CatchUp {
            tracing::info!(
                shard = %puller.shard.id(),
                peer = %puller.peer.name,
                namespace = %self.namespace_name(id),
                ?outcome,
                records = progress.as_ref().map_or(0, |it| it.records),
                exchanged_bytes = progress.as_ref().map_or(0, |it| it.exchanged_bytes),
                seconds = progress.map_or(0.0, |it| it.started_at.elapsed().as_secs_f64()),
                "repaired"
            );
            puller.set_phase(id, LinkPhase::Streaming);
            puller.statuses.update(puller.key(id), |status| status.repairs_done += 1);
        }
        self.watchdog.note_progress(self.age());
        *self.progress = Progress::Applied;
        self.acknowledge(id).await?;
        self.update_lag(id);
        self.resume_trimmed().await
    }

    fn repair_failed(
        &self,
        id: NamespaceId,
        purpose: Purpose,
        error: RepairError,
        pause: Duration,
    ) -> Result<(), PullError> {
        let puller = self.puller;
        let reason = error.to_string();
        if !matches!(error, RepairError::Withheld(_)) {
            tracing::warn!(
                shard = %puller.shard.id(),
                peer = %puller.peer.name,
                namespace = %self.namespace_name(id),
                error = %reason,
                "repair failed, will retry"
            );
        }
        if !matches!(
            error,
            RepairError::Broken(_) | RepairError::NotLeader { .. } | RepairError::Withheld(_)
        ) {
            return Err(error.into());
        }
        // A failed comparison does not affect the stream.
        if purpose == Purpose::CatchUp {
            puller.statuses.update(puller.key(id), |status| {
                status.last_error = Some(reason);
                status.next_retry = SystemTime::now().checked_add(pause);
            });
        }
        Ok(())
    }

    fn namespace_name(&self, id: NamespaceId) -> &str {
        self.subscriptions.get(&id).map_or("", |it| &it.namespace.name)
    }
}

impl Subscription {
    /// Whether a routine comparison can have a result. `frontier` is that of this region.
    fn is_comparable(&self, frontier: &VersionVector) -> bool {
        let is_served = !self.has_policy() || self.served_at.is_some();
        is_served && (!self.is_paced() || self.peer_frontier == *frontier)
    }

    /// Schedules the next repair after one has ended. `frontier` is that of this region.
    fn reschedule(
        &mut self,
        purpose: Purpose,
        result: &Result<Outcome, RepairError>,
        attempts: u32,
        pause: Duration,
        frontier: &VersionVector,
    ) {
        let retry = ScheduledRepair { purpose, start_at: Instant::now() + pause, attempts };
        // A repair may have been requested during a comparison.
        let requested = self.next_repair.filter(|next| next.purpose == Purpose::CatchUp);
        self.next_repair = match (result, purpose) {
            (_, Purpose::Check) if requested.is_some() => requested,
            (Ok(Outcome::Inconclusive), _) if attempts < ATTEMPTS_MAX => Some(retry),
            (Ok(_), _) | (Err(_), Purpose::Check) => None,
            (Err(_), Purpose::CatchUp | Purpose::Seed) => Some(retry),
        };
        // During the repair, the peer may have trimmed more changes that this region lacks. It
        // sends nothing until another repair has copied them.
        let is_scheduled = self.next_repair.is_some_and(|next| next.purpose == Purpose::CatchUp);
        let is_beyond = |trimmed: &VersionVector| !frontier.covers_all(trimmed);
        if !is_scheduled && self.trimmed.as_ref().is_some_and(is_beyond) {
            let pause = if result.is_ok() { Duration::ZERO } else { pause };
            let next = ScheduledRepair::now(Purpose::CatchUp);
            self.next_repair = Some(ScheduledRepair { start_at: next.start_at + pause, ..next });
        }
    }
}
