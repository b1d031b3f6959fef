//! A leader's share of commits over several shards ([`tombolo_core::commit`]): it proposes their steps, and lets
//! other commands and reads wait for their locks.
//!
//! The state machine alone keeps locked keys unchanged. What is here only decides who goes next, and is lost with the
//! leadership.
//!
//! Not here: the coordinator, and the cleanup after a lost one (`tombolo-service`).

mod holds;

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};
use tombolo_core::{
    Command, HybridTime, MemberState, NamespaceId, Outcome, Record, Rule,
    command::{KeyLimit, Rejection, Write},
    commit::{Attempt, Part, Parts, Step, StepOutcome, Vote},
    execute::obstacle_of,
};

use self::holds::{Hold, Holds, Scope};
use crate::{
    error::ShardError,
    shard::{Revision, Shard},
    trust::StartCheck,
    write::start_by,
};

/// How long writes stay refused after a new policy or an exclusion has waited in vain. It is proposed again sooner.
const STOP_AFTER_WAIT: Duration = Duration::from_secs(5);

/// What waits for prepared parts at a leader, in order of arrival.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    waiters: watch::Sender<Waiters>,
    holds: Holds,
}

#[derive(Debug, Default)]
struct Waiters {
    last_number: u64,
    all: BTreeMap<u64, Waiter>,
    /// Before these times, no client writes a namespace that has parts. `None` stands for all namespaces.
    stopped_until: BTreeMap<Option<NamespaceId>, Instant>,
}

/// Later parts with one of these keys wait for it.
#[derive(Debug)]
struct Waiter {
    namespace: NamespaceId,
    keys: Vec<Bytes>,
    ranges: Vec<KeyLimit>,
}

impl Waiter {
    fn overlaps(&self, write: &Write) -> bool {
        let awaits = |key: &[u8]| {
            self.keys.iter().any(|awaited| awaited == key)
                || self.ranges.iter().any(|range| range.contains(key))
        };
        self.namespace == write.namespace
            && (write.keys().any(awaits)
                || write.ranges().any(|range| self.keys.iter().any(|key| range.contains(key))))
    }
}

/// A place in the [`Queue`], until it is dropped.
pub(crate) struct Place<'a>(&'a Queue, u64);

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.0.waiters.send_modify(|it| _ = it.all.remove(&self.1));
    }
}

/// Whether a part waits for locks, and its place among those that do.
pub struct Turn<'a> {
    waits: bool,
    place: Option<Place<'a>>,
}

impl Turn<'_> {
    pub const fn new(waits: bool) -> Self {
        Self { waits, place: None }
    }
}

impl Queue {
    fn enter_for(&self, write: &Write) -> Place<'_> {
        let keys = write.keys().map(Bytes::copy_from_slice).collect();
        let (ranges, mut number) = (write.ranges().cloned().collect(), 0);
        // A new waiter ends no other wait, so it wakes none.
        self.waiters.send_if_modified(|it| {
            it.last_number += 1;
            number = it.last_number;
            it.all.insert(number, Waiter { namespace: write.namespace, keys, ranges });
            false
        });
        Place(self, number)
    }

    /// An attempt that keeps a new policy or an exclusion waiting, and with it the clients of a namespace.
    fn stop_of(&self, parts: &Parts, namespace: NamespaceId) -> Option<Attempt> {
        let (any, _) = parts.iter().next().filter(|_| !namespace.is_system())?;
        let waiters = self.waiters.borrow();
        let stops =
            |scope| waiters.stopped_until.get(&scope).is_some_and(|it| Instant::now() < *it);
        if stops(None) {
            Some(any)
        } else {
            parts.any_in(namespace).filter(|_| stops(Some(namespace)))
        }
    }

    /// Whether something waits for a key of a write, and has arrived before it.
    fn has_earlier(&self, write: &Write, place: Option<&Place<'_>>) -> bool {
        let waiters = self.waiters.borrow();
        let mut earlier = waiters.all.range(..place.map_or(u64::MAX, |it| it.1));
        earlier.any(|(_, waiter)| waiter.overlaps(write))
    }
}

/// One shard's share of commits over several shards.
#[derive(Clone, Copy)]
pub struct Commits<'a> {
    pub(crate) shard: &'a Shard,
    queue: &'a Queue,
}

impl Shard {
    pub fn commits(&self) -> Commits<'_> {
        Commits { shard: self, queue: &self.inner.state.queue }
    }
}

impl<'a> Commits<'a> {
    /// Proposes a step. With `waits`, a part first waits for the locks on its keys. A part that only needs another
    /// attempt gets [`Vote::Locked`], and the only refusal among the votes is [`Rejection::ContextAhead`].
    ///
    /// # Errors
    /// As [`write`](crate::Shard::write). A `Decide` that fails may have recorded the verdict "aborted".
    pub async fn step(
        self,
        step: Step,
        waits: bool,
        deadline: Instant,
    ) -> Result<(StepOutcome, Revision), ShardError> {
        self.step_in_turn(step, Turn::new(waits), deadline).await
    }

    /// [`step`](Self::step), with the place that [`wait_for_turn`](Self::wait_for_turn) has taken.
    ///
    /// # Errors
    /// As [`step`](Self::step).
    pub async fn step_in_turn(
        self,
        mut step: Step,
        mut turn: Turn<'a>,
        deadline: Instant,
    ) -> Result<(StepOutcome, Revision), ShardError> {
        loop {
            if !self.wait_for_turn(&step, &mut turn, deadline).await? {
                return Ok((StepOutcome::LOCKED, self.shard.applied_revision()));
            }
            // A part passes the same load limits as other writes of clients.
            let start_by = step.part().map(|_| start_by(deadline));
            let _permit = match start_by {
                Some(until) => {
                    Some(self.shard.wait_for_permit(step.to_command_bytes().len(), until).await?)
                }
                None => None,
            };
            // The wait may have been long.
            if self.holds_back(&step) {
                return Ok((StepOutcome::LOCKED, self.shard.applied_revision()));
            }
            self.admit_step(&step, deadline).await?;
            self.prevent_second_finish(&mut step)?;
            let mut now = self.shard.clock().now();
            if let Step::Prepare { attempt, part, .. } | Step::Decide { attempt, part, .. } = &step
            {
                self.shard.clock().observe_own(attempt.time);
                self.shard.traces().add_local(part.write.time);
                now = self.shard.next_timestamp(deadline).await?;
            }
            step.stamp(self.shard.actor(), now);
            if let Step::Prepare { part, .. } | Step::Decide { part, .. } = &mut step {
                part.write.erased_until = self.shard.erased_until(&part.write, part.write.time);
            }
            if self.shard.is_sealed() {
                return Err(self.shard.split_error());
            }
            let bytes = step.to_command_bytes();
            self.shard.check_decodable(&bytes)?;
            match self.shard.propose_by(bytes, start_by, deadline).await? {
                (Outcome::Step(it), _) if turn.waits && it.vote == Some(Vote::Locked) => {}
                (Outcome::Step(outcome), revision) => {
                    return Ok((self.concluded(step.part(), *outcome)?, revision));
                }
                _ => self.shard.pause(deadline).await,
            }
            if deadline <= Instant::now() {
                return Err(ShardError::DeadlineExceeded { shard: self.shard.id() });
            }
        }
    }

    /// Waits until the keys of a step are free. Returns false if its part needs another attempt instead.
    ///
    /// # Errors
    /// As [`wait_without_parts`](Self::wait_without_parts).
    pub async fn wait_for_turn(
        self,
        step: &Step,
        Turn { waits, place }: &mut Turn<'a>,
        deadline: Instant,
    ) -> Result<bool, ShardError> {
        let (Step::Prepare { attempt, part, .. } | Step::Decide { attempt, part, .. }) = step
        else {
            return Ok(true);
        };
        let (queue, write, parts) = (self.queue, &part.write, self.shard.store().parts());
        if parts.get(*attempt).is_some() {
            return Ok(true);
        }
        if parts.holder_of_any(write).is_some() || queue.has_earlier(write, place.as_ref()) {
            if !*waits {
                return Ok(false);
            }
            let place = &*place.get_or_insert_with(|| queue.enter_for(write));
            let is_next = || !queue.has_earlier(write, Some(place));
            self.wait_until(|it| it.holder_of_any(write), is_next, deadline).await?;
        }
        Ok(!self.holds_back(step))
    }

    /// Whether a new part must give way to a command or a backup.
    fn holds_back(self, step: &Step) -> bool {
        let (Step::Prepare { attempt, part, .. } | Step::Decide { attempt, part, .. }) = step
        else {
            return false;
        };
        let (queue, parts) = (self.queue, self.shard.store().parts());
        let is_held = matches!(step, Step::Prepare { .. })
            && (queue.holds.holds_back(&part.write, &parts, self.shard.clock().now())
                || self.shard.is_paused(part.write.namespace));
        parts.get(*attempt).is_none()
            && (is_held || queue.stop_of(&parts, part.write.namespace).is_some())
    }

    async fn admit_step(self, step: &Step, deadline: Instant) -> Result<(), ShardError> {
        match step {
            Step::Prepare { part, .. } | Step::Decide { part, .. } => {
                self.shard.admit(&part.write, deadline).await
            }
            // Its part gets dots. A region finishes its parts before it records its exclusion or a new policy.
            Step::Finish { .. } => {
                match self.shard.trust().require_checked(StartCheck::Compared, deadline).await {
                    Err(ShardError::NotActive { member, .. }) if member.state.is_excluded() => {
                        Ok(())
                    }
                    trusted => trusted,
                }
            }
            Step::Resolve(_) | Step::Forget(_) | Step::Confirm(_) => Ok(()),
        }
    }

    fn concluded(
        self,
        part: Option<&Part>,
        mut outcome: StepOutcome,
    ) -> Result<StepOutcome, ShardError> {
        outcome.vote = match (outcome.vote, part) {
            (Some(Vote::Done(results)), _) => {
                results.iter().for_each(|it| self.shard.clock().observe_own(it.time));
                Some(Vote::Done(results))
            }
            (ahead @ Some(Vote::Refused(Rejection::ContextAhead { .. })), _) => ahead,
            // The shard has split, or the region has just started a new incarnation.
            (Some(Vote::Refused(Rejection::ForeignKey)), _) => Some(Vote::Locked),
            (Some(Vote::Refused(Rejection::NotActive(it))), _)
                if it.state == MemberState::Active =>
            {
                Some(Vote::Locked)
            }
            (Some(Vote::Refused(rejection)), Some(part)) => {
                return Err(self.shard.rejected(part.write.namespace, rejection));
            }
            (vote, _) => vote,
        };
        Ok(outcome)
    }

    /// Proposes no new `Prepare` for this long, unless a part is stuck.
    pub fn hold_prepares(self, span: Duration) {
        self.queue.holds.hold_all_for(span);
    }

    /// Waits until this replica has no prepared part.
    ///
    /// # Errors
    /// [`ShardError::Locked`] at the deadline, or if the replica closes.
    pub async fn wait_without_parts(self, deadline: Instant) -> Result<(), ShardError> {
        self.wait_for_parts(|parts| parts.iter().next().map(|it| it.0), deadline).await
    }

    /// Waits for the parts that a read must include after its read index, because their deciders may have shown theirs.
    ///
    /// # Errors
    /// As [`wait_without_parts`](Self::wait_without_parts).
    pub async fn wait_for_writers(
        self,
        (namespace, rule): (NamespaceId, Rule),
        keys: &[Bytes],
        deadline: Instant,
    ) -> Result<(), ShardError> {
        let (parts, mut awaited) = (self.shard.store().parts(), Vec::new());
        for key in keys {
            let Some(holder) = parts.holder_of(namespace, key) else { continue };
            // A check may have seen a value that has expired since.
            let can_expire = |it: Record| it.last_expiry(HybridTime::MAX) != HybridTime::ZERO;
            if parts.writer_of(namespace, key).is_some()
                || rule.is_typed()
                || self.shard.record(namespace, key).await?.is_some_and(can_expire)
            {
                awaited.push(holder);
            }
        }
        self.wait_finished(&awaited, deadline).await
    }

    /// Waits for the parts of a namespace that this replica has now.
    ///
    /// # Errors
    /// As [`wait_without_parts`](Self::wait_without_parts).
    pub async fn wait_for_present_parts(
        self,
        namespace: NamespaceId,
        deadline: Instant,
    ) -> Result<(), ShardError> {
        let parts = self.shard.store().parts();
        let present = parts.iter().filter(|(_, it)| it.part.write.namespace == namespace);
        self.wait_finished(&Vec::from_iter(present.map(|it| it.0)), deadline).await
    }

    async fn wait_finished(
        self,
        attempts: &[Attempt],
        deadline: Instant,
    ) -> Result<(), ShardError> {
        let open = |parts: &Parts| attempts.iter().copied().find(|&it| parts.get(it).is_some());
        self.wait_for_parts(open, deadline).await
    }

    /// Waits until a client's write can be proposed. Later parts with its keys wait until the result is dropped.
    pub(crate) async fn wait_for_keys(
        self,
        write: &Write,
        deadline: Instant,
    ) -> Result<Place<'a>, ShardError> {
        let place = self.queue.enter_for(write);
        self.wait_for_parts(|parts| self.obstacle_to(write, parts), deadline).await.map(|()| place)
    }

    /// Whether a client's write must [wait](Self::wait_for_keys).
    pub(crate) fn is_obstructed(self, write: &Write) -> bool {
        self.obstacle_to(write, &self.shard.store().parts()).is_some()
    }

    fn obstacle_to(self, write: &Write, parts: &Parts) -> Option<Attempt> {
        parts.holder_of_any(write).or_else(|| self.queue.stop_of(parts, write.namespace))
    }

    /// Holds back the new parts that would obstruct a command.
    pub(crate) fn hold_for(self, command: &Command) -> Hold<'a> {
        self.queue.holds.begin(Scope::of(command))
    }

    /// The same if a part obstructs the command now. That continues the hold of an earlier attempt without a gap.
    pub(crate) fn hold_if_obstructed(self, command: &Command) -> Option<Hold<'a>> {
        let store = self.shard.store();
        (store.has_parts() && obstacle_of(&store.parts(), command).is_some())
            .then(|| self.hold_for(command))
    }

    /// Waits until no part obstructs a command. The caller [holds back](Self::hold_for) new ones.
    pub(crate) async fn wait_unobstructed(
        self,
        command: &Command,
        deadline: Instant,
    ) -> Result<(), ShardError> {
        let queue = self.queue;
        // Otherwise a region would write on although it is fenced, or no longer the home.
        let scope = match command {
            Command::RecordPolicy(it) => Some(Some(it.policy.version.namespace)),
            Command::RecordMembers(_) => Some(None),
            _ => None,
        };
        queue
            .waiters
            .send_modify(|it| it.stopped_until.extend(scope.zip(Some(deadline + STOP_AFTER_WAIT))));
        self.wait_for_parts(|parts| obstacle_of(parts, command), deadline).await?;
        queue.waiters.send_modify(|it| it.stopped_until.retain(|other, _| Some(*other) != scope));
        Ok(())
    }

    async fn wait_for_parts(
        self,
        obstacle: impl Fn(&Parts) -> Option<Attempt>,
        deadline: Instant,
    ) -> Result<(), ShardError> {
        self.wait_until(obstacle, || true, deadline).await
    }

    /// Cancellation safe: it only waits.
    async fn wait_until(
        self,
        obstacle: impl Fn(&Parts) -> Option<Attempt>,
        is_next: impl Fn() -> bool,
        deadline: Instant,
    ) -> Result<(), ShardError> {
        let (mut applied, mut queue) =
            (self.shard.store().watch_applied(), self.queue.waiters.subscribe());
        loop {
            let parts = self.shard.store().parts();
            let decider = obstacle(&parts).and_then(|it| parts.get(it)).map(|it| it.decider);
            if decider.is_none() && is_next() {
                return Ok(());
            }
            self.shard.check_open()?;
            self.shard.group().expect_entries();
            tokio::select! {
                Ok(()) = applied.changed() => {}
                Ok(()) = queue.changed() => {}
                error = self.shard.out_of_entries() => return Err(error),
                () = sleep_until(deadline) => {
                    let (shard, map) = (self.shard.id(), self.shard.topology().splits.map());
                    return Err(match decider {
                        Some(hash) => ShardError::Locked { shard, decider: map.shard_of_hash(hash) },
                        None => ShardError::DeadlineExceeded { shard },
                    });
                }
            }
        }
    }
}
