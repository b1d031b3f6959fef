//! Writes to a shard: assigns a timestamp, proposes the command to Raft, and waits for its outcome.

mod limiter;
mod pause;
mod traces;

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{
    Actor, Change, Command, Dot, HybridTime, Member, MemberState, Members, NamespaceId, Outcome,
    RegionId, RequestId,
    catalog::Namespace,
    clock_guard::ClockState,
    command::{
        HasOutcome, Ingest, IngestOutcome, LinkSetting, Merge, MergeOutcome, Rejection,
        RemoveReviewed, SourceRejected, Stage, StartOver, StopReason, Write, WriteOutcome,
    },
    repair::{RecordDiff, SiblingDiff},
    retention::change_only_removes,
    roster::Roster,
};
use tombolo_sabotage::Bug;

pub(crate) use self::limiter::LargeWriteLimiter;
use self::limiter::Permit;
pub(crate) use self::pause::WritePause;
pub use self::traces::WriteTraces;
use crate::{
    RegionClockChange,
    error::ShardError,
    metrics::Arrivals,
    shard::{Revision, Shard},
};

/// How long a write waits for the first comparison of the leader's clock.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a batch of changes waits for a lock, before its link turns to other namespaces.
const INGEST_WAIT_MAX: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Until when a client's write may wait behind others. The rest of its time is for the log.
pub(crate) fn start_by(deadline: Instant) -> Instant {
    deadline - deadline.saturating_duration_since(Instant::now()) / 4
}

/// The outcome of a write, and its position in the log.
#[derive(Clone, Debug)]
pub struct WriteReply {
    pub outcome: WriteOutcome,
    /// The log entry with the write.
    pub revision: Revision,
}

impl Shard {
    /// Executes a client's write, whose keys are all in this shard. Returns when a majority has
    /// stored it durably and this node has applied it. If a context covers more than this region
    /// has applied, waits for that first.
    ///
    /// Dropping the future does not cancel the write: once proposed, it may still be applied.
    ///
    /// # Errors
    /// See [`ShardError`]. Only after [`ShardError::OutcomeUnknown`] may the write have been
    /// applied.
    pub async fn write(&self, write: &Write, deadline: Instant) -> Result<WriteReply, ShardError> {
        self.write_at(write, None, deadline).await
    }

    pub(crate) async fn write_at(
        &self,
        write: &Write,
        fixed_time: Option<HybridTime>,
        deadline: Instant,
    ) -> Result<WriteReply, ShardError> {
        self.admit(write, deadline).await?;
        let (mut actor, mut time) = (self.actor(), self.next_timestamp(deadline).await?);
        let (mut _place, mut awaited_permit) = (None, None);
        loop {
            if self.is_paused(write.namespace) {
                // Prepared parts must not wait behind this write.
                _place = None;
                awaited_permit = None;
                Box::pin(self.wait_while_paused(write.namespace, deadline)).await?;
                // The wait may have been long.
                Box::pin(self.admit(write, deadline)).await?;
                time = self.next_timestamp(deadline).await?;
            }
            if self.store().has_parts() && self.is_leader() && self.commits().is_obstructed(write) {
                // Writes of other keys must not wait behind this one.
                awaited_permit = None;
                _place = Some(Box::pin(self.commits().wait_for_keys(write, deadline)).await?);
                // The wait may have been long.
                Box::pin(self.admit(write, deadline)).await?;
                time = self.next_timestamp(deadline).await?;
            }
            time = fixed_time.unwrap_or(time);
            // A write in place belongs to the value that it replaces.
            let erased_until = fixed_time.map_or_else(|| self.erased_until(write, time), |_| None);
            let bytes = if Bug::UncheckedWrite.is_on() {
                Write { checks: Vec::new(), ..write.clone() }.to_command_bytes(actor, time)
            } else if erased_until.is_some() {
                Write { erased_until, ..write.clone() }.to_command_bytes(actor, time)
            } else {
                write.to_command_bytes(actor, time)
            };
            let (limiter, size) = (&self.inner.state.large_writes, bytes.len());
            let Some(permit) = awaited_permit.take().or_else(|| limiter.try_take(size)) else {
                drop(bytes);
                awaited_permit = Some(self.wait_for_permit(size, start_by(deadline)).await?);
                // The wait may have been long.
                Box::pin(self.admit(write, deadline)).await?;
                time = self.next_timestamp(deadline).await?;
                continue;
            };
            if !write.is_decodable() {
                self.check_decodable(&bytes)?;
            }
            self.check_unsealed(write.namespace)?;
            self.traces().add_local(time);
            let start_by = (!write.namespace.is_system()).then(|| start_by(deadline));
            let proposed = self.propose_by(bytes, start_by, deadline).await?;
            drop(permit);
            if matches!(proposed.0, Outcome::Locked) {
                continue;
            }
            let (outcome, revision) = self.outcome_of::<Write>(proposed)?;
            match outcome {
                Ok(outcome) => {
                    if let WriteOutcome::Written(results) = &outcome {
                        results.iter().for_each(|it| self.inner.clock.observe_own(it.time));
                        if let Some(later) = results.first().filter(|it| it.time > time) {
                            self.traces().add_local(later.time);
                        }
                    }
                    return Ok(WriteReply { outcome, revision });
                }
                Err(Rejection::ContextAhead { needed, .. }) => {
                    // Parts must not wait for another region behind this write.
                    _place = None;
                    self.wait_applied(write.namespace, &needed, deadline).await?;
                    time = self.next_timestamp(deadline).await?;
                }
                Err(Rejection::Unfinished) => {
                    return Box::pin(self.finish_deletion(write, (actor, time), deadline)).await;
                }
                // The region has just started a new incarnation.
                Err(Rejection::NotActive(member)) if member.state == MemberState::Active => {
                    actor.incarnation = member.incarnation;
                }
                Err(rejection) => return Err(self.rejected(write.namespace, rejection)),
            }
        }
    }

    /// Waits until the queue has room for a client's command of this size.
    pub(crate) async fn wait_for_permit(
        &self,
        bytes: usize,
        until: Instant,
    ) -> Result<Permit<'_>, ShardError> {
        let limiter = &self.inner.state.large_writes;
        if let Some(permit) = limiter.try_take(bytes) {
            return Ok(permit);
        }
        Box::pin(limiter.wait(bytes, until))
            .await
            .ok_or(ShardError::Overloaded { shard: self.inner.id })
    }

    /// What the leader checks before it proposes a client's write, or a part of one.
    pub(crate) async fn admit(&self, write: &Write, deadline: Instant) -> Result<(), ShardError> {
        self.check_unsealed(write.namespace)?;
        self.check_seeded()?;
        self.trust().require_trusted(deadline).await?;
        if self.policy(write.namespace).is_some() {
            let _stage = tombolo_trace::enter(tombolo_trace::Stage::Policy);
            // On the heap, so that the futures of other writes stay small.
            Box::pin(self.policies().admit_write(write, deadline)).await?;
        }
        self.check_disk_space(write).await?;
        self.record_write();
        Ok(())
    }

    /// The error for a write that is not proposed again.
    pub(crate) fn rejected(&self, namespace: NamespaceId, rejection: Rejection) -> ShardError {
        let shard = self.inner.id;
        match rejection {
            Rejection::RequestReused => ShardError::RequestReused { shard },
            Rejection::Refused(refusal) => self.policies().refused(namespace, refusal),
            Rejection::ForeignKey => {
                let (what, value) = ("shard for a key", shard.0.into());
                let error = tombolo_core::DecodeError::Invalid { what, value };
                ShardError::InvalidCommand { shard, error }
            }
            Rejection::LacksRights(shortfall) => ShardError::LacksRights { shard, shortfall },
            Rejection::RecordsLost => ShardError::RecordsLost { shard },
            Rejection::NotActive(member) => ShardError::NotActive { shard, member },
            Rejection::ContextAhead { needed, frontier } => {
                ShardError::NotCaughtUp { shard, needed: needed.into(), frontier: frontier.into() }
            }
            Rejection::Unfinished => ShardError::SplitMidway { shard },
        }
    }

    /// Proposes a deletion again until it has removed the last part of its value.
    async fn finish_deletion(
        &self,
        write: &Write,
        (actor, time): (Actor, HybridTime),
        deadline: Instant,
    ) -> Result<WriteReply, ShardError> {
        loop {
            let bytes = write.to_command_bytes(actor, time);
            let proposed = match self.propose_by(bytes, None, deadline).await {
                Ok((Outcome::Locked, _))
                    if self.commits().wait_for_keys(write, deadline).await.is_ok() =>
                {
                    continue;
                }
                Ok((Outcome::Locked, _)) => break,
                Ok(proposed) => proposed,
                Err(ShardError::Split { shard }) => return Err(ShardError::SplitMidway { shard }),
                Err(_) => break,
            };
            match self.outcome_of::<Write>(proposed)? {
                (Ok(outcome), revision) => return Ok(WriteReply { outcome, revision }),
                (Err(Rejection::Unfinished), _)
                    if self.check_unsealed(write.namespace).is_err() =>
                {
                    return Err(ShardError::SplitMidway { shard: self.inner.id });
                }
                (Err(Rejection::Unfinished), _)
                    if self.policies().admit_write(write, deadline).await.is_ok() => {}
                (Err(_), _) => break,
            }
        }
        // Any other error would say that the request had no effect.
        let reason =
            "a part of the large value is deleted; repeat the request to continue".to_owned();
        Err(ShardError::OutcomeUnknown { shard: self.inner.id, reason })
    }

    /// Applies changes that `source` has sent, in causal order.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat: changes that are already applied are skipped.
    pub async fn ingest(
        &self,
        namespace: &Namespace,
        source: Actor,
        changes: Vec<Change>,
        deadline: Instant,
    ) -> Result<IngestOutcome, ShardError> {
        // Deletions are what frees a full disk.
        if !changes.iter().all(|change| change_only_removes(namespace.rule, change)) {
            self.check_headroom()?;
        }
        // A change with a timestamp too far ahead is applied, but does not advance the clock.
        self.observe_times(changes.iter().map(|change| (change.actor.region, change.time())));
        let arrivals = Arrivals::of(&changes);
        let time = self.inner.clock.now();
        self.note_deletions_ahead(namespace, &changes, time);
        let ingest = Ingest {
            namespace: namespace.id,
            rule: namespace.rule,
            local: self.actor(),
            source,
            time,
            changes,
        };
        let ingested = self.propose_changes(ingest, deadline).await?;
        arrivals.record(self, &ingested);
        if let Some(RequestId { client, number }) = ingested.reused {
            tracing::warn!(
                shard = %self.inner.id,
                region = %self.inner.topology.region_name(source.region),
                client,
                number,
                "a client used one request id for different writes in two regions; both are applied"
            );
        }
        Ok(ingested)
    }

    /// Proposes changes, and again after the prepared parts that have stopped them.
    async fn propose_changes(
        &self,
        ingest: Ingest,
        deadline: Instant,
    ) -> Result<IngestOutcome, ShardError> {
        let (command, mut applied) = (Command::Ingest(ingest), 0);
        let mut hold = self.commits().hold_if_obstructed(&command);
        loop {
            let proposed = self.propose_once(&command, deadline).await?;
            let (mut ingested, _) = self.outcome_of::<Ingest>(proposed)?;
            // A repetition has skipped what was applied before the lock.
            ingested.applied += applied;
            ingested.repeated = ingested.repeated.saturating_sub(applied);
            if ingested.stopped != Some(StopReason::Locked) {
                if let Some(hold) = hold {
                    hold.end();
                }
                return Ok(ingested);
            }
            hold.get_or_insert_with(|| self.commits().hold_for(&command));
            applied = ingested.applied;
            // A link must not end for a stuck commit, because it also serves other namespaces.
            let until = deadline.min(Instant::now() + INGEST_WAIT_MAX);
            match Box::pin(self.commits().wait_unobstructed(&command, until)).await {
                Ok(()) if Instant::now() + INGEST_WAIT_MAX < deadline => {}
                Ok(()) | Err(_) => return Ok(ingested),
            }
        }
    }

    /// Merges records that differ in another region although both have applied the same changes.
    /// Returns `None` if this region has applied more since the comparison.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat: merging is idempotent.
    pub async fn merge(
        &self,
        merge: Merge,
        deadline: Instant,
    ) -> Result<Option<MergeOutcome>, ShardError> {
        self.admit_diffs(&merge.diffs)?;
        self.execute_from_source(merge, deadline).await
    }

    /// Takes the values that this region has lost from another one. Returns `None` if the comparison is outdated.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn regain(
        &self,
        merge: Merge,
        deadline: Instant,
    ) -> Result<Option<MergeOutcome>, ShardError> {
        self.admit_diffs(&merge.diffs)?;
        self.execute_from_source(tombolo_core::command::Regain(merge), deadline).await
    }

    /// Stages records of another region. Returns `None` while the records of an earlier repair are
    /// still being merged.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn stage(
        &self,
        stage: Stage,
        deadline: Instant,
    ) -> Result<Option<MergeOutcome>, ShardError> {
        self.admit_diffs(&stage.diffs)?;
        self.execute_from_source(stage, deadline).await
    }

    fn admit_diffs(&self, diffs: &[RecordDiff]) -> Result<(), ShardError> {
        self.check_headroom()?;
        let siblings = diffs.iter().flat_map(|diff| &diff.siblings);
        self.observe_times(siblings.filter_map(|sibling| match sibling {
            SiblingDiff::Whole(sibling) => Some((sibling.dot.actor.region, sibling.time)),
            SiblingDiff::Known(_) => None,
        }));
        Ok(())
    }

    /// Waits until the shard's leader has merged all staged records of a namespace.
    ///
    /// Cancellation safe: it only reads.
    pub async fn wait_folded(&self, namespace: NamespaceId) {
        let mut frontiers = self.inner.store.watch_frontiers();
        while !self.inner.store.is_exact(namespace) && frontiers.changed().await.is_ok() {}
    }

    /// Changes the settings of the links from `peer`. Only for the catalog's shard, which stores
    /// them.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn set_link(
        &self,
        peer: RegionId,
        setting: LinkSetting,
        deadline: Instant,
    ) -> Result<(), ShardError> {
        self.propose(&Command::SetLink(peer, setting), deadline).await.map(|_| ())
    }

    /// Records a region's membership in this shard.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn set_member(
        &self,
        region: RegionId,
        member: Member,
        deadline: Instant,
    ) -> Result<(), ShardError> {
        self.record_members([(region, member)].into_iter().collect(), deadline).await
    }

    /// Records the membership of several regions at once.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn record_members(
        &self,
        members: Members,
        deadline: Instant,
    ) -> Result<(), ShardError> {
        for (region, member) in members.iter() {
            tracing::info!(
                shard = %self.inner.id,
                region = %self.inner.topology.region_name(region),
                incarnation = member.incarnation,
                state = ?member.state,
                "recorded the membership of a region"
            );
        }
        self.propose(&Command::RecordMembers(members), deadline).await.map(|_| ())
    }

    /// Deletes all data of this shard, and starts a new incarnation.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat: an incarnation starts once.
    pub async fn start_over(&self, start: StartOver, deadline: Instant) -> Result<(), ShardError> {
        let incarnation = start.local.incarnation;
        tracing::warn!(
            shard = %self.inner.id,
            incarnation,
            "deleting a shard's data to start a new incarnation"
        );
        self.propose(&Command::StartOver(start), deadline).await.map(|_| ())
    }

    /// Deletes values that were set aside for review.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn remove_reviewed(
        &self,
        namespace: NamespaceId,
        writes: Vec<(Bytes, Dot)>,
        deadline: Instant,
    ) -> Result<(), ShardError> {
        let command = Command::RemoveReviewed(RemoveReviewed { namespace, writes });
        self.propose(&command, deadline).await.map(|_| ())
    }

    /// The timestamp for a write, if this node's clock agrees with most clocks of the region. After
    /// a start, waits for the first comparison.
    ///
    /// Cancellation safe: it proposes nothing.
    ///
    /// # Errors
    /// [`ShardError::ClockOutOfBounds`], or [`ShardError::NotLeader`] on a follower.
    pub async fn next_timestamp(&self, deadline: Instant) -> Result<HybridTime, ShardError> {
        let (shard, clock) = (self.inner.id, &self.inner.clock);
        if let Ok(time) = clock.next_timestamp() {
            return Ok(time);
        }
        let _stage = tombolo_trace::enter(tombolo_trace::Stage::Startup);
        let until = deadline.min(Instant::now() + COMPARE_TIMEOUT);
        let mut state = clock.watch_state();
        loop {
            state.borrow_and_update();
            let error = match clock.next_timestamp() {
                Ok(time) => return Ok(time),
                Err(error) => error,
            };
            if !self.is_leader() {
                return Err(ShardError::NotLeader { shard, leader: self.leader() });
            }
            let has_changed = error.state == ClockState::Unknown
                && tokio::time::timeout_at(until, state.changed()).await.is_ok();
            if !has_changed {
                clock.count_refused_write();
                return Err(ShardError::ClockOutOfBounds { shard, clock: error });
            }
        }
    }

    /// Advances the clock past timestamps of other regions. Logs once when a region's clock is too
    /// far ahead, and when it is corrected.
    fn observe_times(&self, times: impl Iterator<Item = (RegionId, HybridTime)>) {
        self.log_clocks(self.inner.clock.observe(times));
    }

    /// Takes the time in a region's heartbeat, which shows without a write whether its clock is wrong.
    pub fn recheck_clock(&self, region: RegionId, time: HybridTime) {
        self.log_clocks(self.inner.clock.recheck(region, time).map(|it| (region, it)));
    }

    fn log_clocks(&self, changes: impl IntoIterator<Item = (RegionId, RegionClockChange)>) {
        for (region, change) in changes {
            let region = self.inner.topology.region_name(region);
            match change {
                RegionClockChange::TooFarAhead(error) => tracing::error!(
                    %region,
                    ahead_ms = error.ahead_ms,
                    bound_ms = error.bound_ms,
                    "a region's clock is too far ahead: correct the clocks of its nodes. Its \
                     changes are applied and win over concurrent writes, but do not advance this \
                     region's clocks"
                ),
                RegionClockChange::Corrected => {
                    tracing::info!(%region, "a region's clock is no longer too far ahead");
                }
            }
        }
    }

    /// Refuses writes that add data while a disk is nearly full. A retry of an executed request
    /// still gets its stored outcome.
    ///
    /// Cancellation safe: it only reads.
    async fn check_disk_space(&self, write: &Write) -> Result<(), ShardError> {
        let Err(error) = self.check_headroom() else { return Ok(()) };
        if !self.is_leader() || Box::pin(self.only_removes(write)).await? {
            return Ok(());
        }
        if let Some(request) = write.request
            && self.request_result(request).await?.is_some()
        {
            return Ok(());
        }
        Err(error)
    }

    /// Proposes a command with data of another region.
    ///
    /// # Errors
    /// See [`ShardError`].
    pub async fn execute_from_source<C, T>(
        &self,
        command: C,
        deadline: Instant,
    ) -> Result<T, ShardError>
    where
        C: HasOutcome<Outcome = Result<T, SourceRejected>>,
    {
        let (outcome, _) = self.execute(command, deadline).await?;
        outcome.map_err(|SourceRejected| ShardError::SourceRejected { shard: self.inner.id })
    }

    /// Proposes a command, and returns its outcome.
    pub async fn execute<C: HasOutcome>(
        &self,
        command: C,
        deadline: Instant,
    ) -> Result<(C::Outcome, Revision), ShardError> {
        let proposed = self.propose(&command.into(), deadline).await?;
        self.outcome_of::<C>(proposed)
    }

    /// The outcome of a command of type `C`.
    fn outcome_of<C: HasOutcome>(
        &self,
        (outcome, revision): (Outcome, Revision),
    ) -> Result<(C::Outcome, Revision), ShardError> {
        let Some(outcome) = C::outcome(outcome) else {
            // This is a bug, and the command may have been applied.
            let (shard, reason) =
                (self.inner.id, "the outcome is that of another command".to_owned());
            tracing::error!(%shard, revision.index, "{reason}");
            return Err(ShardError::OutcomeUnknown { shard, reason });
        };
        Ok((outcome, revision))
    }

    /// Proposes a command, and again after the prepared parts that have obstructed it.
    pub async fn propose(
        &self,
        command: &Command,
        deadline: Instant,
    ) -> Result<(Outcome, Revision), ShardError> {
        let mut hold = self.commits().hold_if_obstructed(command);
        loop {
            let proposed = self.propose_once(command, deadline).await?;
            if !matches!(proposed.0, Outcome::Locked) {
                if let Some(hold) = hold {
                    hold.end();
                }
                return Ok(proposed);
            }
            hold.get_or_insert_with(|| self.commits().hold_for(command));
            Box::pin(self.commits().wait_unobstructed(command, deadline)).await?;
        }
    }

    async fn propose_once(
        &self,
        command: &Command,
        deadline: Instant,
    ) -> Result<(Outcome, Revision), ShardError> {
        // Users' data must not enter a log that no erasure purges any more.
        let roster = || Roster::clone(&self.store().watch_roster().borrow());
        if self.store().sealed().is_some_and(|it| it.rejects(command, roster)) {
            return Err(self.split_error());
        }
        let bytes = command.to_bytes();
        self.check_decodable(&bytes)?;
        self.propose_by(bytes, None, deadline).await
    }

    /// Refuses a command that cannot be decoded, because every replica would stop at it for good.
    pub(crate) fn check_decodable(&self, bytes: &Bytes) -> Result<(), ShardError> {
        let Err(error) = Command::from_bytes(bytes.clone()) else { return Ok(()) };
        let shard = self.inner.id;
        // Not the command itself: no erasure reaches the log.
        tracing::error!(%shard, %error, kind = bytes.first(), "rejected a command that cannot be decoded");
        Err(ShardError::InvalidCommand { shard, error })
    }

    /// Proposes an encoded command, which gives way to a backlog after `start_by`. The caller has checked
    /// that it can be decoded.
    pub(crate) async fn propose_by(
        &self,
        bytes: Bytes,
        start_by: Option<Instant>,
        deadline: Instant,
    ) -> Result<(Outcome, Revision), ShardError> {
        let shard = self.inner.id;
        let proposed = self.inner.group.propose_by(bytes, start_by);
        match tokio::time::timeout_at(deadline, proposed).await {
            Ok(Ok(proposed)) if matches!(proposed.outcome, Outcome::Sealed) => {
                Err(self.split_error())
            }
            Ok(Ok(proposed)) => {
                let revision =
                    Revision { shard, term: proposed.log_id.term, index: proposed.log_id.index };
                Ok((proposed.outcome, revision))
            }
            Ok(Err(error)) => Err(self.or_split(ShardError::from_propose(shard, error))),
            Err(_) => Err(ShardError::OutcomeUnknown {
                shard,
                reason: "the deadline passed before the write was applied".to_owned(),
            }),
        }
    }

    /// Waits before a retry, but not past the deadline.
    pub async fn pause(&self, deadline: Instant) {
        let _stage = tombolo_trace::enter(tombolo_trace::Stage::Retry);
        tokio::time::sleep_until(deadline.min(Instant::now() + RETRY_PAUSE)).await;
    }
}
