//! The two regions, and how their shards execute commands.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use bytes::Bytes;
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tombolo_core::{
    Actor, Change, Command, HybridTime, NamespaceId, Outcome, RegionId, RequestId, Rule, ShardId,
    ShardState as _,
    command::{Answer, Rejection, RequestResult, Write, WriteOutcome},
    commit::{Attempt, Prepared, Step, StepOutcome, Verdict, Vote},
    execute,
    key_hash::shard_of_key,
    level,
    split::{ShardMap, ShardTree, owns},
    testing::MemoryState,
};

use super::{
    Counts, Mutant,
    checks::{Entry, Node, Observed, Request},
    clock::Clock,
};
use crate::{invariant::Invariant, oracle::Finding};

pub(super) const NAMESPACE: NamespaceId = NamespaceId(5);
const FOUNDING_SHARDS: u16 = 3;

pub(super) struct Sim {
    pub(super) clock: Clock,
    pub(super) world: RefCell<World>,
}

pub(super) struct World {
    pub(super) rng: StdRng,
    pub(super) mutant: Option<Mutant>,
    pub(super) now: u64,
    pub(super) rule: Rule,
    /// One for each child of a founding shard, and a second one with the same tag as the first.
    pub(super) keys: Vec<Bytes>,
    pub(super) is_calm: bool,
    /// The probability of most faults.
    pub(super) faults: f64,
    pub(super) regions: [Region; 2],
    /// Whether region 0 is lost.
    pub(super) has_loss: bool,
    /// The number of clients that have not finished.
    pub(super) working: u32,
    pub(super) requests: BTreeMap<u64, Request>,
    /// For each request, its clients, its coordinators, and its messages that can still commit. Its results stay while there are any.
    pub(super) in_flight: BTreeMap<u64, i32>,
    numbers: u64,
    pub(super) counts: Counts,
    pub(super) trace: Option<Vec<String>>,
    pub(super) violation: Option<Finding>,
}

pub(super) struct Region {
    pub(super) map: ShardMap,
    pub(super) shards: BTreeMap<ShardId, Shard>,
    pub(super) observed: Observed,
}

#[derive(Default)]
pub(super) struct Shard {
    pub(super) state: MemoryState,
    pub(super) term: u32,
    /// What waits for the parts to finish. Meanwhile, the leader holds back `Prepare`s.
    pub(super) gates: BTreeSet<&'static str>,
    pub(super) link_paused_until: u64,
    /// The parts that [`Mutant::LocksInMemory`] has unlocked.
    pub(super) unlocked: BTreeMap<Attempt, Prepared>,
}

/// What a leader is asked to propose.
#[derive(Clone, Debug)]
pub(super) enum Message {
    Step(Step),
    /// A commit in one shard.
    Write(Write),
}

pub(super) const fn actor(region: usize) -> Actor {
    Actor { region: RegionId(if region == 0 { 1 } else { 2 }), incarnation: 1 }
}

pub(super) const fn id_of(request: u64) -> RequestId {
    RequestId { client: 1, number: request }
}

pub(super) fn time_at(milliseconds: u64) -> HybridTime {
    HybridTime::new(milliseconds + 1, 0).unwrap_or(HybridTime::ZERO)
}

impl Sim {
    pub(super) fn new(seed: u64, mutant: Option<Mutant>, is_traced: bool) -> Self {
        let (mut rng, tree) = (StdRng::seed_from_u64(seed), ShardTree::new(FOUNDING_SHARDS));
        let tag_at = |position| {
            let mut tags = (0..u32::MAX).map(|number| format!("{{{number}}}"));
            tags.find(|it| shard_of_key(it.as_bytes(), 2 * FOUNDING_SHARDS) == ShardId(position))
                .unwrap_or_default()
        };
        let keys = (0..2 * FOUNDING_SHARDS)
            .map(tag_at)
            .chain([tag_at(0) + "b"])
            .map(Bytes::from)
            .collect();
        let region = |()| {
            let shard = || Shard {
                state: MemoryState { level: level::NEWEST, ..Default::default() },
                ..Default::default()
            };
            let shards = tree.ids_at(FOUNDING_SHARDS).map(|id| (id, shard())).collect();
            Region { map: ShardMap::new(tree), shards, observed: Observed::default() }
        };
        let is_calm = seed.is_multiple_of(4);
        let world = World {
            faults: if is_calm { 0.0 } else { [0.03, 0.1, 0.25][rng.random_range(0..3)] },
            rule: if rng.random() { Rule::Lww } else { Rule::Siblings },
            rng,
            mutant,
            now: 0,
            keys,
            is_calm,
            regions: [(); 2].map(region),
            has_loss: false,
            working: 0,
            requests: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            numbers: 0,
            counts: Counts::new(),
            trace: is_traced.then(Vec::new),
            violation: None,
        };
        Self { clock: Clock::default(), world: RefCell::new(world) }
    }

    pub(super) fn with<T>(&self, action: impl FnOnce(&mut World) -> T) -> T {
        let mut world = self.world.borrow_mut();
        world.now = self.clock.now();
        action(&mut world)
    }

    pub(super) async fn sleep_within(&self, range: Range<u64>) {
        self.clock.sleep(self.with(|it| it.rng.random_range(range))).await;
    }
}

impl Shard {
    pub(super) fn part(&self, attempt: Attempt) -> Option<&Prepared> {
        self.state.parts.get(attempt).or(self.unlocked.get(&attempt))
    }

    /// The result of a request whose part has taken effect.
    pub(super) fn success_of(&self, request: RequestId) -> Option<&RequestResult> {
        let result = self
            .state
            .requests
            .get(&request)
            .filter(|it| matches!(it.answer, Answer::Written { .. }));
        result.filter(|it| !it.is_early(&self.state.frontier(NAMESPACE)))
    }

    /// An actor's changes after this sequence number.
    pub(super) fn changes_after(&self, actor: Actor, seq: u64) -> Vec<Change> {
        let changes =
            self.state.changes.range((NAMESPACE, actor, seq + 1)..=(NAMESPACE, actor, u64::MAX));
        changes.map(|(_, change)| change.clone()).collect()
    }

    pub(super) fn applied(&self, actor: Actor) -> u64 {
        self.state.frontier(NAMESPACE).get(actor)
    }
}

impl Region {
    pub(super) fn shard(&mut self, id: ShardId) -> &mut Shard {
        self.shards.entry(id).or_default()
    }

    pub(super) fn shard_with(&self, hash: u64) -> &Shard {
        &self.shards[&self.map.shard_of_hash(hash)]
    }
}

impl World {
    pub(super) fn is(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    pub(super) const fn is_lost(&self, region: usize) -> bool {
        self.has_loss && region == 0
    }

    /// Whether a fault happens that has this share of the history's probability.
    pub(super) fn has_fault(&mut self, share: f64) -> bool {
        self.rng.random_bool(self.faults * share)
    }

    pub(super) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.random_range(0..choices.len())]
    }

    /// The time that a message takes.
    pub(super) fn delay(&mut self) -> u64 {
        let longest = self.pick(&[30, 100, 100, 200, 200, 200, 300, 400, 800, 2000]);
        self.rng.random_range(1..longest)
    }

    pub(super) fn next_number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    pub(super) fn count(&mut self, event: &'static str) {
        *self.counts.entry(event).or_default() += 1;
    }

    pub(super) fn note(&mut self, region: usize, text: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            trace.push(format!("{:>7} region {region}: {}", self.now, text()));
        }
    }

    pub(super) fn require(
        &mut self,
        holds: bool,
        invariant: Invariant,
        observation: impl FnOnce() -> String,
    ) {
        if !holds {
            self.violation.get_or_insert_with(|| (invariant, observation()));
        }
    }

    /// Executes a message in the shard that has a hash.
    pub(super) fn deliver(
        &mut self,
        region: usize,
        hash: u64,
        message: &Message,
    ) -> Option<StepOutcome> {
        let id = self.regions[region].map.shard_of_hash(hash);
        let before = self.regions[region].shard(id).applied(actor(region));
        let (number, outcome) = match message {
            Message::Step(
                step @ (Step::Prepare { attempt, .. }
                | Step::Decide { attempt, .. }
                | Step::Finish { attempt, .. }),
            ) => (attempt.number, self.take_step(region, id, step)),
            Message::Step(step) => (0, self.take_step(region, id, step)),
            Message::Write(write) => {
                let number = self.next_number();
                (number, self.write(region, id, write, number))
            }
        };
        self.note(region, || format!("shard {id}: {message:?} -> {outcome:?}"));
        for change in self.regions[region].shard(id).changes_after(actor(region), before) {
            self.observe(region, id, &change, Node::Commit(number));
        }
        outcome
    }

    /// Notes the writes of a change that a shard has just applied.
    pub(super) fn observe(&mut self, region: usize, id: ShardId, change: &Change, node: Node) {
        let (request, position) = (
            change.request.map_or(0, |it| it.id.number),
            self.regions[region].shard(id).state.position,
        );
        for delta in change.deltas.iter().filter(|it| owns(position, Rule::Lww, &it.key)) {
            let is_new = change.actor != actor(region)
                || !self.regions[region].observed.has(&delta.key, request);
            self.require(is_new, Invariant::RequestOnce, || {
                format!("request {request} took effect twice")
            });
            let record = self.regions[region]
                .shard(id)
                .state
                .visible_records(NAMESPACE)
                .remove(&delta.key)
                .unwrap_or_default();
            let values = record.live_at(HybridTime::ZERO).map(|(_, data)| data.clone()).collect();
            self.regions[region]
                .observed
                .entries
                .entry(delta.key.clone())
                .or_default()
                .push(Entry { request, node, values });
        }
    }

    fn write(
        &mut self,
        region: usize,
        id: ShardId,
        write: &Write,
        number: u64,
    ) -> Option<StepOutcome> {
        let (request, shard) = (write.request?, self.regions[region].shard(id));
        // It was meant for the parent, which is sealed.
        if shard.state.position.is_some_and(|it| !write.keys().all(|key| it.contains(key))) {
            return None;
        }
        let is_repeated = shard.success_of(request).is_some();
        let Ok(outcome) = execute(&mut shard.state, &Command::Write(write.clone()));
        let vote = match outcome {
            Outcome::Locked => Vote::Locked,
            Outcome::Write(Ok(WriteOutcome::Written(results))) => Vote::Done(results),
            Outcome::Write(Ok(_)) => Vote::Failed(Answer::ChecksFailed(Vec::new())),
            Outcome::Write(Err(rejection)) => Vote::Refused(rejection),
            _ => return None,
        };
        if matches!(vote, Vote::Done(_)) && !is_repeated {
            let observed = &mut self.regions[region].observed;
            observed.committed.insert(
                number,
                (request.number, write.keys().map(Bytes::copy_from_slice).collect()),
            );
            observed.undivided.insert(request.number);
        }
        Some(StepOutcome { verdict: None, vote: Some(vote) })
    }

    fn take_step(&mut self, region: usize, id: ShardId, step: &Step) -> Option<StepOutcome> {
        // For a moment, the region is not active.
        let stamped = Actor { incarnation: 1 + u32::from(self.has_fault(0.5)), ..actor(region) };
        let (mutant, now) = (self.mutant, time_at(self.now));
        let Region { shards, observed, .. } = &mut self.regions[region];
        let (shard, mut step) = (shards.get_mut(&id)?, step.clone());
        let (mut was_open, mut was_executed, marks) = (false, false, shard.state.marks());
        step.stamp(stamped, now);
        match &mut step {
            Step::Prepare { attempt, .. }
                if !shard.gates.is_empty() && shard.part(*attempt).is_none() =>
            {
                return Some(StepOutcome { verdict: None, vote: Some(Vote::Locked) });
            }
            Step::Decide { attempt, part, .. } => {
                was_open = !shard.state.verdicts.contains_key(attempt);
                was_executed = shard.success_of(part.request.id).is_some();
            }
            Step::Resolve(attempt) => was_open = !shard.state.verdicts.contains_key(attempt),
            Step::Finish { attempt, verdict, .. } => {
                shard
                    .unlocked
                    .remove(attempt)
                    .into_iter()
                    .for_each(|it| shard.state.put_part(*attempt, it));
                if let (Some(Mutant::FinishIgnoresNumber), Verdict::Committed(numbers), Some(it)) =
                    (mutant, verdict, shard.part(*attempt))
                {
                    numbers.insert(it.part.hash, it.number);
                }
            }
            Step::Prepare { .. } | Step::Forget(_) | Step::Confirm(_) => {}
        }
        let Ok(outcome) = execute(&mut shard.state, &Command::Step(Box::new(step.clone())));
        let outcome = if let Outcome::Step(it) = outcome { Some(*it) } else { None };
        let StepOutcome { verdict, vote } = outcome.clone()?;
        match (step, verdict, mutant) {
            (Step::Prepare { attempt, part, .. }, ..)
                if matches!(vote, Some(Vote::Prepared(_))) =>
            {
                observed.prepared.insert(
                    (attempt.number, part.hash),
                    part.write.keys().map(Bytes::copy_from_slice).collect(),
                );
                if let Some(mut it) = shard.state.remove_part(attempt) {
                    it.part.write.checks.retain(|_| mutant != Some(Mutant::UnlockedChecks));
                    shard.state.put_part(attempt, it);
                }
            }
            (Step::Decide { attempt, part, .. }, Some(Verdict::Committed(numbers)), _)
                if was_open =>
            {
                let own = part.write.keys().map(Bytes::copy_from_slice).filter(|_| !was_executed);
                let others = numbers
                    .keys()
                    .flat_map(|&hash| observed.prepared[&(attempt.number, hash)].clone());
                observed
                    .committed
                    .insert(attempt.number, (part.request.id.number, own.chain(others).collect()));
            }
            (
                Step::Decide { attempt, .. },
                Some(Verdict::Aborted),
                Some(Mutant::RefusalNotRecorded),
            )
            | (Step::Resolve(attempt), _, Some(Mutant::ResolveRecordsNothing))
                if was_open =>
            {
                shard.state.set_verdict(attempt, None);
            }
            (Step::Resolve(_), ..) if was_open => self.count("attempts that Resolve aborted"),
            (Step::Forget(_), _, Some(Mutant::NoFloor)) => shard.state.set_marks(marks),
            _ => {}
        }
        if matches!(vote, Some(Vote::Refused(Rejection::ForeignKey))) {
            self.count("parts that a split divided");
        }
        outcome
    }
}
