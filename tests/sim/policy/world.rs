//! All regions and the links between them: runs the steps of a history, and commits proposals.
//!
//! * `operator`: versions, failovers, fences and returns.
//! * `shard`: a region's own tasks, as in `tombolo-control`.
//! * `links`: the messages between regions, as in `tombolo-replication`.
//! * `rights`: bounded counters.
//! * `splits`: a region's shards, and which of them the other modules see.
//! * `images`, `backups` and `deletion`: a region's past returns, or the namespace ends.
//! * `checks` and `healing`: the invariants after each command, and at the end.

mod backups;
mod checks;
mod deletion;
mod healing;
mod images;
mod links;
mod operator;
mod restocks;
mod rights;
mod shard;
mod splits;
mod succession;

use std::{collections::BTreeMap, rc::Rc, sync::Arc};

use tombolo_core::{
    Actor, Command, Dot, Outcome, ShardId, VersionVector,
    catalog::Namespace,
    command::AdvanceOutcome,
    execute,
    members::CopySources,
    policy::{self, Account, Epoch, NamespacePolicy, Recorded, Stage},
    split::ShardMap,
};

use self::links::Link;
use super::{
    Counts, History, Incident, Mutant,
    catalog::{Entry, Written},
    oracle::Oracle,
    region::{FIRST_SHARD, Leader, Proposal, Region, Started, has, id_of, tree},
    step::{ALL, CATALOG, COLLECT, CONFIRM, KEYS, PUBLISH, PULL, PUSH, RECONCILE, RELAY, Step},
};
use crate::{Violation, invariant::Invariant, region::NAMESPACE};

/// The `isolation_after` of every policy.
const LEASE_MS: u64 = 5_000;

pub(super) struct World {
    namespace: Namespace,
    mutant: Option<Mutant>,
    regions: Vec<Region>,
    /// The region that writes versions, and takes the operator's decisions.
    catalog_home: usize,
    /// The real home, while it starts or is recovered. `catalog_home` then only takes decisions.
    absent_home: Option<usize>,
    /// By sender and receiver.
    links: [[Link; 5]; 5],
    /// The regions on one side of the partition.
    partition: u8,
    /// The true time, in milliseconds.
    now: u64,
    /// The number of catalog entries so far.
    entries: usize,
    /// Increases whenever a region's data, policy, members or catalog change.
    changes: u64,
    oracle: Oracle,
    /// The shards that have split in any region.
    parts: ShardMap,
    /// The part to which `restocks` and the oracle's writes belong.
    part: ShardId,
    other_parts: BTreeMap<ShardId, splits::Part>,
    restocks: restocks::Restocks,
    /// What each giver has replied that it has given to an account in all.
    replies: BTreeMap<(Actor, Account), i64>,
    counts: Counts,
    finding: Option<(Invariant, String)>,
    pub(super) trace: Option<Vec<String>>,
}

/// A region before a command.
struct Before {
    recorded: Arc<Recorded>,
    stage: Stage,
    frontier: VersionVector,
}

impl World {
    pub(super) fn new(history: &History, mutant: Option<Mutant>) -> Self {
        let start = history.start;
        let namespace =
            Namespace { id: NAMESPACE, rule: start.rule, ..Namespace::default_namespace() };
        let initial = NamespacePolicy::initial(&namespace);
        // A region does not use a namespace before its catalog has it.
        let first = if start.policy.is_some() { Stage::Suspended } else { Stage::Holding };
        let region = |at| {
            let others = (0..start.regions).filter(|&it| it != at).map(id_of).collect();
            Region::new(id_of(at), others, (&initial, first), start.clocks[at])
        };
        let mut world = Self {
            regions: (0..start.regions).map(region).collect(),
            namespace,
            mutant,
            links: Default::default(),
            catalog_home: 0,
            absent_home: None,
            partition: 0,
            now: 0,
            entries: 0,
            changes: 0,
            oracle: Oracle::default(),
            parts: ShardMap::new(tree()),
            part: FIRST_SHARD,
            other_parts: BTreeMap::new(),
            restocks: restocks::Restocks::default(),
            replies: BTreeMap::new(),
            counts: Counts::default(),
            finding: None,
            trace: None,
        };
        if let Some((holders, home, mode)) = start.policy {
            world.create(holders, home, mode);
        }
        world
    }

    pub(super) fn run(&mut self, steps: &[Step]) -> Result<Counts, Violation> {
        for index in 0..=steps.len() {
            match steps.get(index) {
                Some(&step) => {
                    self.note(|| describe(step));
                    // Faults of one shard hit the parts in turn.
                    self.select(self.parts.leaves()[index % self.parts.count()]);
                    self.step(step);
                    self.in_all_parts(|world| {
                        world.check_homes();
                        world.check_started();
                    });
                    self.resume_home();
                }
                None => self.heal(),
            }
            if let Some((invariant, observation)) = self.finding.take() {
                return Err(Violation { invariant, observation, step: index });
            }
        }
        Ok(std::mem::take(&mut self.counts))
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Work { at, tasks, peers } => self.work(at, tasks, peers),
            Step::Round(regions) => self.round(regions, ALL),
            Step::Put { at, key } => self.write(at, key, false),
            Step::Delete { at, key } => self.write(at, key, true),
            Step::Add { at, amount, request } => {
                self.in_part_of(rights::KEY, |it| it.add(at, amount, request))
            }
            Step::Clear(at) => self.in_part_of(rights::KEY, |it| it.clear(at)),
            Step::AskRights { at, from, missing } => {
                self.in_part_of(rights::KEY, |it| it.ask_rights(at, from, missing));
            }
            Step::Trim(at) => self.trim(at),
            Step::Tick(ms) => self.now += ms,
            Step::Partition(regions) => self.partition = regions,
            Step::Delay { from, to } => {
                self.links[from][to].is_delayed ^= true;
                self.in_all_shards(to, |it| it.deliver(from, to));
            }
            Step::Stall(at) => drop(self.regions[at].stalled.get_or_insert_default()),
            Step::Resume(at) => drop(self.in_all_shards(at, |it| it.resume(at))),
            Step::Crash(at) => {
                self.counts.count("crashes");
                self.regions[at].stalled = None;
                self.lose_leader(at);
            }
            Step::Incident(incident) => self.incident(incident),
            Step::AddHolder(at) => self.set_holders(|held| held | 1 << at),
            Step::RemoveHolder(at) => self.set_holders(|held| held & !(1 << at)),
            Step::SetHolders(holders) => self.set_holders(|_| holders),
            Step::Move(home) => self.move_home(home),
            Step::SetMode(mode) => self.set_mode(mode),
            Step::Force(at) => self.force(at),
            Step::Elect(at) => self.elect(at),
            Step::Fence(at) => self.fence(at),
            Step::Readmit(at) => self.readmit(at),
            // The other regions would refuse the decisions that it has not sent yet.
            Step::Recover(at) if at == self.catalog_home => {}
            Step::Recover(at) => self.recover(at),
            Step::MoveCatalog(at) => self.move_catalog(at),
            Step::Reclaim(at) => self.reclaim(at),
        }
    }

    fn incident(&mut self, incident: Incident) {
        match incident {
            Incident::Save(at) => self.save(at),
            Incident::Restart(at) => self.restart(at),
            Incident::Rewind(at) => self.rewind(at),
            Incident::Restore { at, of } => self.restore(at, of),
            Incident::RestoreAlone(of) => self.restore_alone(of),
            Incident::DeleteNamespace => self.delete_namespace(),
            Incident::Interrupt(at) => self.regions[at].is_interrupted = true,
            Incident::Pace(at) => self.regions[at].is_paced ^= true,
            Incident::Forward { at, key } => self.in_part_of(KEYS[key], |it| it.forward(at, key)),
            Incident::Split { at, shard } => self.split(at, ShardId(shard)),
            Incident::Neglect { at, shards } => self.regions[at].neglected = shards,
        }
    }

    fn round(&mut self, regions: u8, tasks: u8) {
        for at in self.among(regions) {
            self.work(at, tasks & !PUSH, regions);
        }
    }

    fn work(&mut self, at: usize, tasks: u8, peers: u8) {
        let peers = self.among(peers & !(1 << at));
        let runs = |task: u8| tasks & task != 0;
        if runs(CATALOG) {
            peers.clone().for_each(|peer| self.copy_catalog(at, peer));
        }
        if runs(RECONCILE) {
            self.record_in_catalog_shard(at);
        }
        self.in_all_shards(at, |it| it.work_in_shard(at, tasks, peers.clone()));
    }

    fn work_in_shard(&mut self, at: usize, tasks: u8, peers: impl Iterator<Item = usize> + Clone) {
        let (region, runs) = (&self.regions[at], |task: u8| tasks & task != 0);
        if has(region.neglected, region.shard.0.into()) {
            return;
        }
        if runs(RECONCILE) {
            self.record(at);
        }
        self.end_start_check(at);
        for peer in peers.clone() {
            self.deliver(peer, at);
        }
        if runs(PULL) {
            self.pull(at, peers.clone(), runs(RELAY));
        }
        if runs(PUSH) {
            peers.clone().for_each(|peer| self.push(at, peer));
        }
        if runs(CONFIRM) {
            peers.for_each(|peer| self.ask_lease(at, peer));
        }
        if runs(COLLECT) {
            self.collect(at);
        }
        if runs(RECONCILE) {
            self.take_next_step(at);
        }
        if runs(PUBLISH) {
            self.publish(at);
        }
    }

    /// The regions in a set of bits.
    fn among(&self, set: u8) -> impl Iterator<Item = usize> + Clone + use<> {
        (0..self.regions.len()).filter(move |&at| has(set, at))
    }

    fn is_connected(&self, one: usize, other: usize) -> bool {
        has(self.partition, one) == has(self.partition, other)
    }

    fn has_bug(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    /// Whether the region is in its present incarnation and not fenced, according to the operator, and
    /// does not run on an old image.
    fn participates(&self, region: &Region) -> bool {
        self.oracle.members.admits(region.actor()) && !region.started.is_rewound
    }

    fn participants(&self) -> impl Iterator<Item = &Region> {
        self.regions.iter().filter(|region| self.participates(region))
    }

    fn note(&mut self, line: impl FnOnce() -> String) {
        if let Some(trace) = self.trace.as_mut().filter(|_| self.finding.is_none()) {
            let line = line();
            let is_of_part = self.part != FIRST_SHARD && line.starts_with(' ');
            trace.push(if is_of_part { format!("{line} (part {})", self.part) } else { line });
        }
    }

    fn fail(&mut self, invariant: Invariant, observation: String) {
        self.finding.get_or_insert((invariant, observation));
        self.excuse_deleted();
    }

    /// Writes an entry to a region's catalog.
    fn put_entry(&mut self, at: usize, entry: Entry) {
        let actor = self.regions[at].actor();
        let dot = Dot { actor, seq: self.regions[at].catalog.frontier.get(actor) + 1 };
        let written = Written { number: self.entries, dot, entry };
        self.entries += 1;
        self.changes += 1;
        self.regions[at].catalog.apply(Rc::new(written));
    }

    fn lose_leader(&mut self, at: usize) {
        self.regions[at].leader = Leader::default();
        self.regions[at].end_session();
    }

    fn propose(&mut self, at: usize, command: Command) {
        self.submit(at, Proposal { command, source_members: None });
    }

    fn submit(&mut self, at: usize, proposal: Proposal) {
        self.in_parts_of_shard(at, |it| it.check_proposal(at, &proposal.command));
        match &mut self.regions[at].stalled {
            Some(queue) => queue.push(proposal),
            None => self.commit(at, proposal),
        }
    }

    fn resume(&mut self, at: usize) {
        for proposal in self.regions[at].stalled.take().into_iter().flatten() {
            self.counts.count("delayed commits");
            self.commit(at, proposal);
        }
    }

    fn commit(&mut self, at: usize, Proposal { command, source_members }: Proposal) {
        let region = &mut self.regions[at];
        let (recorded, stage) = (region.recorded().clone(), region.stage());
        let before = Before { recorded, stage, frontier: region.frontier() };
        let actor = region.actor();
        region.index += 1;
        let outcome = self.execute(at, &command);
        let region = &mut self.regions[at];
        if let (Command::Advance(advance), Some(members)) = (&command, source_members)
            && matches!(outcome, Outcome::Advance(Ok(AdvanceOutcome::Done(_))))
        {
            region.leader.copies.add(advance.source, members);
            self.counts.count("repairs");
        }
        if matches!(command, Command::RecordMembers(_) | Command::Close(_)) {
            self.changes += 1;
            region.leader.pending = Default::default();
        }
        let held_since = |recorded: &Recorded| recorded.version().held_since(actor.region);
        if region.actor() != actor {
            region.started = Started::default();
            self.lose_leader(at);
        } else if region.stage() != stage
            || held_since(region.recorded()) != held_since(&before.recorded)
        {
            region.leader.copies = CopySources::default();
            if !self.has_bug(Mutant::UncheckedReceiver) {
                self.regions[at].end_session();
            }
        }
        self.in_parts_of_shard(at, |it| it.observe(at, &command, &outcome, &before));
    }

    /// Executes a command, with the state that a mutant pretends.
    fn execute(&mut self, at: usize, command: &Command) -> Outcome {
        let (mutant, id) = (self.mutant, id_of(at));
        let rights = mutant.and_then(|_| self.pretended_rights(at, command));
        let state = &mut self.regions[at].state;
        state.records.extend(rights.clone().map(|(key, record)| ((NAMESPACE, key), record)));
        let real = state.policies.get(&NAMESPACE).cloned();
        let pretended = real.as_deref().and_then(|real| match (mutant?, command) {
            (Mutant::LeaverIngests, Command::Ingest(_)) if real.stage == Stage::Leaving => {
                Some(Recorded { stage: Stage::Holding, ..real.clone() })
            }
            (Mutant::TimeBeforeEpoch, Command::Write(_)) => {
                let mut pretended = real.clone();
                pretended.policy.writers.epoch = Epoch::ZERO;
                Some(pretended)
            }
            _ => None,
        });
        let real = real.filter(|_| pretended.is_some());
        state.policies.extend(pretended.map(|it| (NAMESPACE, Arc::new(it))));
        let Ok(outcome) = execute(state, command);
        state.policies.extend(real.map(|it| (NAMESPACE, it)));
        if let Some((key, _)) = rights {
            state.records.remove(&(NAMESPACE, key));
        }
        if mutant == Some(Mutant::TwoHeirs)
            && matches!(command, Command::RecordPolicy(_))
            && let Some(recorded) = state.policies.get_mut(&NAMESPACE)
            && let Some(own) = recorded.account()
        {
            Arc::make_mut(recorded).policy.version.heirs.values_mut().for_each(|heir| *heir = own);
        }
        if mutant == Some(Mutant::CutOfOwnWrites)
            && let Some(recorded) = state.policies.get_mut(&NAMESPACE)
            && recorded.stage == Stage::Leaving
        {
            let own = recorded.cut.iter().filter(|(actor, _)| actor.region == id).collect();
            Arc::make_mut(recorded).cut = own;
        }
        outcome
    }
}

fn describe(step: Step) -> String {
    let Step::Work { at, tasks, peers } = step else { return format!("{step:?}") };
    let names = ["catalog", "reconcile", "pull", "push", "confirm", "collect", "publish", "relay"];
    let tasks: Vec<_> = (0..8).filter(|&it| has(tasks, it)).map(|it| names[it]).collect();
    let peers: Vec<_> = (0..5).filter(|&it| it != at && has(peers, it)).collect();
    format!("Work of {at} with {peers:?}: {}", tasks.join(" "))
}

const fn step_name(step: &policy::Step) -> &'static str {
    match step {
        policy::Step::Hold => "step hold",
        policy::Step::Erase => "step erase",
        policy::Step::Reset(_) => "step reset",
        policy::Step::Keep => "step keep",
        policy::Step::Open => "step open",
        policy::Step::Inherit(_) => "step inherit",
        policy::Step::Disown => "step disown",
    }
}
