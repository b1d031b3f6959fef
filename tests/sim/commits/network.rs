//! Carries messages from a coordinator or leader to the shards of its region.

use std::{cell::Cell, collections::BTreeMap, rc::Rc};

use rand::Rng as _;
use tombolo_core::commit::{Call, Shards, Step, StepOutcome, Verdict, Vote};

use super::{
    Mutant,
    world::{Message, Sim, World},
};

/// One sender.
pub(super) struct Sender {
    pub(super) sim: Rc<Sim>,
    pub(super) region: usize,
    may_crash: bool,
    pub(super) has_crashed: Cell<bool>,
    /// Whether it has met a part that an earlier attempt has executed, and one that has failed.
    pub(super) met_result: Cell<bool>,
    pub(super) met_failure: Cell<bool>,
    pub(super) met_commit: Cell<bool>,
}

impl Sender {
    pub(super) fn new(sim: &Rc<Sim>, region: usize, may_crash: bool) -> Self {
        let (has_crashed, met_result, met_failure, met_commit) = Default::default();
        Self {
            sim: Rc::clone(sim),
            region,
            may_crash,
            has_crashed,
            met_result,
            met_failure,
            met_commit,
        }
    }

    /// Sends messages to the shards with their hashes, and repeats those that wait while they meet a lock.
    pub(super) async fn exchange(
        &self,
        messages: Vec<(u64, Message, bool)>,
    ) -> Vec<Option<StepOutcome>> {
        let mut outcomes = vec![None; messages.len()];
        let mut pending = Vec::from_iter(0..messages.len());
        for _ in 0..self.sim.with(|it| if it.is_calm { 500 } else { 8 }) {
            if pending.is_empty() || self.has_crashed.get() {
                break;
            }
            if self.may_crash && self.sim.with(|it| it.has_fault(0.3)) {
                self.sim.with(|it| it.count("crashed coordinators"));
                self.has_crashed.set(true);
                pending.retain(|_| self.sim.with(|it| it.rng.random()));
            }
            let replies = Vec::from_iter(
                pending.iter().map(|&it| self.post(messages[it].0, &messages[it].1)),
            );
            self.sim.clock.sleep(replies.iter().map(|it| it.0).max().unwrap_or(0)).await;
            for (&index, (_, reply)) in pending.iter().zip(replies) {
                outcomes[index] = reply.take();
            }
            let is_locked = |it: &StepOutcome| it.vote == Some(Vote::Locked);
            pending.retain(|&it| messages[it].2 && outcomes[it].as_ref().is_some_and(is_locked));
        }
        if self.has_crashed.get() { vec![None; messages.len()] } else { outcomes }
    }

    /// Returns how long the sender waits, and the place of the reply.
    fn post(&self, hash: u64, message: &Message) -> (u64, Rc<Cell<Option<StepOutcome>>>) {
        let (region, reply) = (self.region, Rc::default());
        let request = match message {
            Message::Step(Step::Decide { part, .. }) => part.request.id.number,
            Message::Write(write) => write.request.map_or(0, |it| it.number),
            Message::Step(_) => 0,
        };
        let waits = self.sim.with(|world| {
            let (term, there, back) =
                (world.regions[region].shard_with(hash).term, world.delay(), world.delay());
            let mut deliveries = Vec::new();
            if world.has_fault(1.0) {
                deliveries.push((world.rng.random_range(0..9000), Rc::default()));
            }
            if !world.has_fault(0.5) {
                deliveries.push((
                    there,
                    if world.has_fault(0.5) { Rc::default() } else { Rc::clone(&reply) },
                ));
            } else if world.rng.random_bool(0.7) {
                deliveries.push((world.rng.random_range(0..6000), Rc::default()));
            }
            let counted = Rc::new(Cell::new(0));
            for (delay, reply) in deliveries {
                counted.set(counted.get() + 1);
                *world.in_flight.entry(request).or_default() += 1;
                let (sim, message, counted) =
                    (Rc::clone(&self.sim), message.clone(), Rc::clone(&counted));
                let arrive = move |world: &mut World| {
                    let has_leader = world.regions[region].shard_with(hash).term == term;
                    let is_delivered = !world.is_lost(region) && (has_leader || world.rng.random());
                    let outcome =
                        is_delivered.then(|| world.deliver(region, hash, &message)).flatten();
                    // After a verdict, a duplicate may come later than the end of the request's results.
                    let has_verdict = outcome.as_ref().is_some_and(|it| it.verdict.is_some());
                    let ended = if has_verdict { counted.get() } else { counted.get().min(1) };
                    counted.set(counted.get() - ended);
                    *world.in_flight.entry(request).or_default() -= ended;
                    Cell::set(&reply, outcome.filter(|_| has_leader));
                };
                self.sim.clock.spawn_after(delay, async move { sim.with(arrive) });
            }
            there + back
        });
        (waits, reply)
    }

    /// What a wrong coordinator would send instead.
    fn mutate(&self, world: &World, call: &mut Call) {
        let (Step::Prepare { part, .. } | Step::Decide { part, .. }) = &mut call.step else {
            return;
        };
        match world.mutant {
            Some(Mutant::UnorderedWaits) => call.waits = true,
            Some(Mutant::CompleteUnchecked) if self.met_result.get() => {
                part.write.checks.clear();
            }
            Some(Mutant::OneHashPerPart) => {
                let by_shard = part
                    .written
                    .iter()
                    .map(|&it| (world.regions[self.region].map.shard_of_hash(it), it));
                part.written = BTreeMap::from_iter(by_shard).into_values().collect();
            }
            _ => {}
        }
    }
}

impl Shards for Sender {
    async fn send(&self, mut calls: Vec<Call>) -> Vec<Option<StepOutcome>> {
        self.sim.with(|world| calls.iter_mut().for_each(|call| self.mutate(world, call)));
        let messages = calls.iter().map(|it| (it.hash, Message::Step(it.step.clone()), it.waits));
        let mut outcomes = self.exchange(messages.collect()).await;
        for (call, outcome) in calls.iter().zip(&mut outcomes) {
            if matches!(outcome, Some(StepOutcome { verdict: Some(Verdict::Committed(_)), .. })) {
                self.met_commit.set(true);
            }
            match (&call.step, outcome.as_ref().map(|it| &it.vote)) {
                (Step::Prepare { .. }, Some(Some(Vote::Done(_)))) => self.met_result.set(true),
                (Step::Decide { .. }, Some(Some(Vote::Failed(_)))) => self.met_failure.set(true),
                (Step::Decide { .. }, None)
                    if self.sim.with(|it| it.is(Mutant::AbortOnTimeout)) =>
                {
                    *outcome = Some(StepOutcome { verdict: Some(Verdict::Aborted), vote: None });
                }
                _ => {}
            }
        }
        outcomes
    }
}
