//! Carries the steps of one commit to the leaders of their shards, and remembers why they failed.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::{
    FutureExt as _,
    future::{join_all, try_join_all},
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};
use tombolo_backoff::Backoff;
use tombolo_core::{
    HybridTime, NamespaceId, ShardId, VersionVector,
    command::Write,
    commit::{Attempt, Call, Shards, Step, StepOutcome, Verdict, Vote},
    level,
    retention::Growth,
    split::ShardMap,
    token::SessionToken,
};
use tombolo_edge::{
    ask::{ask_leaves, ask_shard, decode, encode, unreadable},
    gateway::Histories,
    hosts::is_for_another_host,
    reason::Reason,
    splits::shard_in,
};
use tombolo_shard::{Revision, Shard};
use tonic::Status;

use super::{
    cleanup::SLOW_ATTEMPT,
    leader::{CatchUp, TakeStep},
};
use crate::values::Values;

/// The bounds of the pauses between two attempts.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);

pub(super) struct Sender<'a> {
    values: &'a Values,
    session: Option<&'a SessionToken>,
    deadline: Instant,
    pauses: Mutex<Backoff>,
    notes: Mutex<Notes>,
}

#[derive(Default)]
struct Notes {
    attempts: u32,
    /// When the last attempt began.
    begun_at: Option<HybridTime>,
    /// What its prepared parts add to the quotas.
    growth: Growth,
    /// What shards lacked of the session and the contexts in the last attempt.
    behind: BTreeMap<ShardId, VersionVector>,
    /// The latest floor of a decider.
    floor: HybridTime,
    /// The first refusal in the last attempt.
    refusal: Option<Status>,
    /// The last other error.
    failure: Option<Status>,
    /// Whether a `Decide` was sent whose verdict is unknown.
    is_deciding: bool,
    has_effect: bool,
    /// Whether the cleanup has aborted an attempt although all shards were answering.
    is_slow: bool,
    /// The entry with the last `Decide`.
    revision: Option<Revision>,
    /// The namespace of a client's commit, and its histories in the shards that have written their parts.
    namespace: Option<NamespaceId>,
    histories: Histories,
}

impl<'a> Sender<'a> {
    pub(super) fn new(
        values: &'a Values,
        session: Option<&'a SessionToken>,
        deadline: Instant,
    ) -> Self {
        let pauses = Mutex::new(Backoff::new(PAUSE_MIN, PAUSE_MAX));
        Self { values, session, deadline, pauses, notes: Mutex::default() }
    }

    /// Begins an attempt, with the clock of `shard`. Waits first for shards that lag or have no leader, because the
    /// attempt would keep keys of the others locked.
    pub(super) async fn begin(&self, shard: &Shard, write: &Write) -> Option<(Attempt, ShardMap)> {
        let (attempts, mut behind, floor) = {
            let mut notes = self.notes.lock();
            notes.attempts += 1;
            notes.failure = notes.refusal.take().or(notes.failure.take());
            (notes.attempts, std::mem::take(&mut notes.behind), notes.floor)
        };
        // The second attempt waits for the locks that the first one has met.
        if 2 < attempts {
            let pause = self.pauses.lock().next_bound().mul_f64(rand::random());
            sleep_until(self.deadline.min(Instant::now() + pause)).await;
        }
        if self.deadline <= Instant::now() {
            return None;
        }
        let (gateway, values) = (self.values.gateway(), self.values);
        let ids = BTreeSet::from_iter(write.keys().map(|key| gateway.topology().shard_of(key)));
        for id in ids.into_iter().filter(|&id| gateway.shards().leader_of(id).is_none()) {
            behind.entry(id).or_default();
        }
        let wait = |(id, needed): (ShardId, VersionVector)| async move {
            let question = CatchUp {
                namespace: write.namespace.0,
                needed: needed.to_bytes(),
                ..Default::default()
            };
            ask_leaves(values, [id], &question, self.deadline).await.all()
        };
        self.checked(try_join_all(Vec::from_iter(behind.into_iter().map(wait))).await)?;
        let now = self
            .checked(shard.next_timestamp(self.deadline).await.map_err(|it| gateway.status(it)))?;
        let mut notes = self.notes.lock();
        let has_witnesses = level::WITNESSES <= gateway.topology().written_level();
        notes.namespace = has_witnesses.then_some(write.namespace);
        (notes.begun_at, notes.growth) = (Some(now), Growth::default());
        let number = rand::random::<u64>();
        let number = if notes.is_slow { number | SLOW_ATTEMPT } else { number % SLOW_ATTEMPT };
        let attempt = Attempt { time: now.max(floor.next()), number };
        Some((attempt, ShardMap::clone(&gateway.topology().splits.map())))
    }

    /// Remembers an error for [`Self::failure`].
    pub(super) fn checked<T>(&self, result: Result<T, Status>) -> Option<T> {
        result.map_err(|status| self.notes.lock().failure = Some(status)).ok()
    }

    pub(super) fn take_histories(&self) -> Histories {
        std::mem::take(&mut self.notes.lock().histories)
    }

    pub(super) fn revision(&self) -> Option<Revision> {
        self.notes.lock().revision
    }

    /// The error of a commit that a shard has refused.
    pub(super) fn refusal(&self) -> Status {
        self.notes.lock().refusal.take().unwrap_or_else(unreadable)
    }

    /// The error of a commit that has not come to an end.
    pub(super) fn failure(&self) -> Status {
        let mut notes = self.notes.lock();
        let status = notes.failure.take().unwrap_or_else(|| {
            Reason::Deadline.status("the deadline passed while the commit waited for others", &[])
        });
        if !notes.has_effect && !notes.is_deciding {
            return for_client(status);
        }
        let text = format!("the commit has not finished in all its shards: {}", status.message());
        Reason::OutcomeUnknown.status(text, &shard_of(&status))
    }

    async fn call(&self, call: Call) -> Option<StepOutcome> {
        let is_decide = matches!(call.step, Step::Decide { .. });
        self.notes.lock().is_deciding |= is_decide;
        loop {
            let status =
                match self.values.gateway().routing.across_splits(|| self.ask(&call).boxed()).await
                {
                    Ok(outcome) => return Some(outcome),
                    Err(status) => status,
                };
            if call.step.part().is_some() && !is_passing(&status) {
                self.notes.lock().refusal.get_or_insert(status);
                return Some(StepOutcome { verdict: None, vote: Some(Vote::Declined) });
            }
            self.notes.lock().failure = Some(status);
            // A part gets another attempt. The other steps end this one.
            let next = Instant::now() + PAUSE_MAX;
            if call.step.part().is_some() || self.deadline <= next {
                return None;
            }
            sleep_until(next).await;
        }
    }

    async fn ask(&self, Call { hash, step, waits }: &Call) -> Result<StepOutcome, Status> {
        let topology = self.values.gateway().topology();
        let id = topology.splits.map().shard_of_hash(*hash);
        let seen = self.session.zip(step.part()).and_then(|(session, part)| {
            Some(session.seen(topology.tree(), part.write.namespace, id)?.to_bytes())
        });
        let needs_caller = *waits && matches!(step, Step::Prepare { .. });
        let Notes { begun_at, growth, has_effect, namespace, .. } = *self.notes.lock();
        // The decider judges the whole commit.
        let is_judged = matches!(step, Step::Decide { verdict: Verdict::Committed(_), .. });
        let question = TakeStep {
            step: encode(step),
            waits: *waits,
            seen,
            needs_caller,
            now: begun_at.map(HybridTime::to_bits),
            // A quota must not keep a commit incomplete.
            skips_quota: !is_judged || has_effect,
            other_bytes: growth.bytes,
            other_keys: growth.keys,
            has_effect,
            history_of: namespace.map(|namespace| namespace.0),
        };
        let taken = ask_shard(self.values, id, &question, self.deadline).await?;
        let outcome: StepOutcome = decode(&taken.outcome)?;
        let mut notes = self.notes.lock();
        notes.growth =
            notes.growth.plus(Growth { bytes: taken.added_bytes, keys: taken.added_keys });
        if let Some(history) = &taken.history {
            notes.histories.insert(id, decode(history)?);
        }
        if let Some(needed) = taken.needed {
            notes.behind.insert(id, decode(&needed)?);
        }
        if let Some(verdict) = &outcome.verdict {
            notes.is_deciding = false;
            notes.is_slow |= *verdict == Verdict::Aborted
                && outcome.vote.is_none()
                && matches!(step, Step::Decide { attempt, .. } if attempt.time.to_bits() > taken.floor);
            notes.has_effect |= *verdict != Verdict::Aborted;
            notes.floor = notes.floor.max(HybridTime::from_bits(taken.floor));
            notes.revision = Some(Revision { shard: id, term: taken.term, index: taken.index });
        }
        notes.has_effect |= matches!(outcome.vote, Some(Vote::Done(_)));
        Ok(outcome)
    }
}

impl Shards for Sender<'_> {
    async fn send(&self, calls: Vec<Call>) -> Vec<Option<StepOutcome>> {
        let mut sent = Vec::with_capacity(calls.len());
        for call in calls {
            sent.push(self.call(call));
        }
        join_all(sent).await
    }
}

/// Whether a part may have been executed despite this error, or another attempt may not meet it.
fn is_passing(status: &Status) -> bool {
    let reason = Reason::of(status);
    is_for_another_host(status)
        || reason.is_some_and(|it| it.write_outcome().is_some())
        || matches!(reason, Some(Reason::ShardSplit | Reason::ClockOutOfBounds | Reason::Internal))
}

/// The error of another shard must not redirect the request.
pub(super) fn for_client(status: Status) -> Status {
    match Reason::of(&status) {
        None
        | Some(Reason::NotLeader | Reason::NoLeader | Reason::ShardSplit | Reason::Draining) => {
            Reason::NoQuorum.status(status.message(), &shard_of(&status))
        }
        Some(_) => status,
    }
}

fn shard_of(status: &Status) -> Vec<(&'static str, String)> {
    Vec::from_iter(shard_in(status, "shard").map(|id| ("shard", id.to_string())))
}
