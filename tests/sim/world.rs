//! All regions and their links: executes the steps of a history, heals all faults, and checks the
//! invariants.
//!
//! The methods replace the tasks of `tombolo-replication`, `tombolo-shard` and `tombolo-upkeep`. A step that the
//! server would reject has no effect here.
//!
//! This file has the steps, the regions' Raft logs, and the checks after each step.

mod backups;
mod cleanup;
mod healing;
mod members;
mod merges;
mod repairs;
mod sessions;
mod splits;
mod streams;
mod typed;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use tombolo_core::{
    Command, Content, HybridClock, HybridTime, Member, Members, Outcome, RegionId, RequestId, Rule,
    ShardState, VersionVector,
    command::{
        AdvanceOutcome, Fold, Operation, Rejection, StopReason, Write, WriteOutcome, WriteResult,
    },
    element::user_key,
    execute,
    pull::AfterBatch,
    staging::{Basis, Folding, Staging},
    typed::{Action, Mutation},
};

use crate::{
    Violation,
    documents::{self, Documents, Records},
    indexes,
    invariant::{self, Invariant},
    link::{DueRepair, Link, Request},
    mutant::Mutant,
    oracle::{Finding, Oracle},
    region::{CLOCK_OFFSET_MAX_MS, Data, Leader, NAMESPACE, Proposal, Region, Waiter},
    step::{Event, History, RegionIndex, Step, keys},
};

use members::EndedIncarnation;
use sessions::Session;

macro_rules! counts {
    ($($(#[$doc:meta])* $name:ident),+ $(,)?) => {
        /// Counters of a history, which show whether it exercised the code.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Counts {
            $($(#[$doc])* pub $name: u64,)+
        }

        impl Counts {
            /// Adds the counters of another history.
            pub fn add(&mut self, other: &Self) {
                $(self.$name += other.$name;)+
            }
        }
    };
}

counts! {
    /// Acknowledged writes.
    writes,
    /// Repeated requests that returned a stored result.
    repeated_requests,
    /// Requests that a region executed although another region had, too.
    duplicates,
    /// Changes that revert the additions of duplicates to counters.
    reversals,
    /// Changes that were applied.
    applied,
    /// Changes that were received again.
    repeated_changes,
    repairs,
    /// Entries that left an index because a value changed.
    removed_entries,
    /// Pages that repairs staged.
    merges,
    /// Comparisons that were outdated because the frontier had moved.
    outdated_comparisons,
    interrupted_repairs,
    /// Records that a region lost.
    losses,
    /// Changes that were trimmed before every region had applied them.
    trimmed,
    /// Tombstones that were collected.
    collected,
    expired,
    /// Results of the merge function that were written.
    merged,
    /// Results that were not written, because their inputs or their region had changed.
    outdated_merges,
    crashes,
    restores,
    /// Regions that lost their data, and were recovered with a backup or without one.
    imports,
    /// Backups that were restored after all regions were lost.
    cluster_restores,
    /// Recovered regions that started over, because they had writes that the cluster had given up.
    abandoned,
    /// Writes that only a backup or an old copy had, and that a recovery kept.
    rescued,
    /// Regions that were restored from an old copy without `recover`.
    rewinds,
    /// Rewound regions that started over because they had written again.
    forks,
    /// Changes and repairs that were rejected because of a rewound region.
    rejected_forks,
    joins,
    fences,
    /// Regions that started over.
    start_overs,
    /// Peers' claims, without an operator's decision, that a region has to start over.
    false_claims,
    /// Values that were set aside for review.
    reviewed,
    /// Reports that were ignored because they name members that the receiver has not recorded.
    ignored_reports,
    /// Reports that arrived through another region.
    forwarded_reports,
    /// Commands that the core rejected because of their source.
    rejected_commands,
    /// Writes that were lost with regions that lost their data or were fenced.
    lost,
    /// Steps with staged records.
    staged,
    /// Steps in which a region folded in staged records.
    folding,
    /// Writes in a region that was folding in staged records.
    folding_writes,
    splits,
    splits_of_children,
    /// Splits in a region that was joining or being recovered.
    joining_splits,
    fenced_splits,
    rewound_splits,
    /// Splits that dropped staged records.
    repairing_splits,
    refused_seals,
    commands_after_seals,
    /// Changes with keys of another shard that a child received.
    foreign_changes,
    /// Writes that a child rejected because of such keys.
    foreign_writes,
    /// Backups that were imported into a descendant of their shard.
    coarser_backups,
    /// Old copies that had to split before they were recovered.
    coarser_copies,
    reads,
    waiting_reads,
    sessions_with_lost_writes,
}

/// All regions and their links.
#[derive(Debug)]
pub struct World {
    rule: Rule,
    batch: usize,
    page: usize,
    pauses_streams: bool,
    mutant: Option<Mutant>,
    now: Duration,
    regions: Vec<Region>,
    links: BTreeMap<(usize, usize), Link>,
    /// The directions in which the network delivers no messages.
    partitions: BTreeSet<(usize, usize)>,
    /// Pairs of regions that permanently have no link, the lower index first.
    severed: BTreeSet<(usize, usize)>,
    /// The operator's decisions, in order.
    decisions: Vec<(RegionId, Member)>,
    /// The members according to all decisions.
    decided: Members,
    /// Ended incarnations whose writes some region may still receive.
    ended: Vec<EndedIncarnation>,
    /// All backups, the oldest first.
    backups: Vec<Data>,
    oracle: Oracle,
    documents: Documents,
    /// The frontier of each region at its last check.
    checked: Vec<VersionVector>,
    /// Regions to check after the step.
    unchecked: BTreeSet<usize>,
    /// The number of changes that each region has received.
    received: Vec<u64>,
    counts: Counts,
    sessions: u64,
    processes: u32,
    values: u64,
    /// The requests of all clients, in order.
    requests: Vec<Write>,
    clients: BTreeMap<u8, Session>,
    followed_key: Bytes,
    /// The most shards that any region has set out to have.
    wanted_shards: u16,
    trace: Option<Vec<String>>,
}

impl World {
    /// The state before the first step: all links work, and all streams are open.
    pub fn new(history: &History, mutant: Option<Mutant>) -> Self {
        let initial = usize::from(history.regions);
        // One more region may join.
        let ids = || (1..=history.regions + 1).map(RegionId);
        let region = |(at, id): (usize, RegionId)| {
            let mut region = Region::new(id, at < initial, ids());
            region.data.level = Some(history.level);
            region.data.skips_deletions = mutant == Some(Mutant::SkipDeletionsInTree);
            region
        };
        let regions: Vec<Region> = ids().enumerate().map(region).collect();
        let pairs =
            || (0..regions.len()).flat_map(|one| (0..regions.len()).map(move |two| (one, two)));
        let links =
            pairs().filter(|(one, two)| one != two).map(|pair| (pair, Link::default())).collect();
        let mut world = Self {
            rule: history.rule,
            batch: history.batch.max(1),
            page: history.page.max(1),
            pauses_streams: history.pauses_streams && mutant != Some(Mutant::AdvanceDespiteChanges),
            mutant,
            now: Duration::ZERO,
            checked: vec![VersionVector::new(); regions.len()],
            received: vec![0; regions.len()],
            unchecked: BTreeSet::new(),
            oracle: Oracle::new(history.rule),
            documents: Documents::default(),
            links,
            partitions: BTreeSet::new(),
            severed: BTreeSet::new(),
            decisions: Vec::new(),
            decided: Members::new(),
            ended: Vec::new(),
            backups: Vec::new(),
            counts: Counts::default(),
            sessions: 0,
            processes: 0,
            values: 0,
            requests: Vec::new(),
            clients: BTreeMap::new(),
            followed_key: key_of(history.followed_key),
            wanted_shards: 1,
            trace: None,
            regions,
        };
        for (puller, source) in world.pairs() {
            world.open(puller, source);
        }
        world
    }

    /// Records a trace from now on.
    pub fn enable_trace(&mut self) {
        self.trace = Some(Vec::new());
    }

    pub fn take_trace(&mut self) -> Vec<String> {
        self.trace.take().unwrap_or_default()
    }

    /// Executes a history, heals all faults, and checks the invariants after each step.
    ///
    /// # Errors
    /// The first violation.
    pub fn run(&mut self, history: &History) -> Result<Counts, Violation> {
        let violation = |step: usize| {
            move |(invariant, observation): Finding| Violation { invariant, observation, step }
        };
        for (number, step) in history.steps.iter().enumerate() {
            self.step(*step).map_err(violation(number))?;
        }
        self.trace(|| "all faults are healed".to_owned());
        self.heal().map_err(violation(history.steps.len()))?;
        Ok(self.counts)
    }

    fn trace(&mut self, line: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            trace.push(line());
        }
    }

    fn has_bug(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    fn pairs(&self) -> Vec<(usize, usize)> {
        self.links.keys().copied().collect()
    }

    fn step(&mut self, step: Step) -> Result<(), Finding> {
        self.now += Duration::from_millis(u64::from(step.wait_ms));
        let ms = self.now.as_millis();
        self.trace(|| format!("{ms:>6} ms  {:?}", step.event));
        self.execute(step.event)?;
        let has_staged = |region: &Region| !region.data.memory.staged.is_empty();
        self.counts.staged += u64::from(self.regions.iter().any(has_staged));
        let is_folding = |region: &Region| !region.data.is_folded();
        self.counts.folding += u64::from(self.regions.iter().any(is_folding));
        self.check()
    }

    fn execute(&mut self, event: Event) -> Result<(), Finding> {
        let index = |at: RegionIndex| usize::from(at);
        let link = |puller, source| (index(puller), index(source));
        match event {
            Event::Write { at, keys, pair, delete, expires } => {
                let mut operations = vec![(keys.0, delete.0)];
                if pair {
                    operations.push((keys.1, delete.1));
                }
                self.write(index(at), &operations, expires, None);
            }
            Event::WriteWithContext { at, key, delete, read_at } => {
                self.write(index(at), &[(key, delete)], false, Some(index(read_at)));
            }
            Event::Repeat { at, back } => self.repeat(index(at), usize::from(back)),
            Event::Commit { at, count } => {
                for _ in 0..count {
                    self.commit(index(at))?;
                }
            }
            Event::OpenStream { puller, source } => {
                let (puller, source) = link(puller, source);
                self.open(puller, source);
            }
            Event::Requests { puller, source, count } => {
                let (puller, source) = link(puller, source);
                (0..count).for_each(|_| self.request_arrives(puller, source));
            }
            Event::Replies { puller, source, count } => {
                let (puller, source) = link(puller, source);
                (0..count).for_each(|_| self.reply_arrives(puller, source));
            }
            Event::Send { puller, source, count } => {
                let (puller, source) = link(puller, source);
                (0..count).for_each(|_| self.send(puller, source));
            }
            Event::Report { puller, source } => {
                let (puller, source) = link(puller, source);
                self.send_reports(puller, source);
            }
            Event::Apply { puller, source } => {
                let (puller, source) = link(puller, source);
                self.apply(puller, source);
            }
            Event::Sync { puller, source } => {
                let (puller, source) = link(puller, source);
                for _ in 0..2 {
                    self.request_arrives(puller, source);
                    self.send(puller, source);
                    self.send_reports(puller, source);
                    (0..4).for_each(|_| self.reply_arrives(puller, source));
                    self.apply(puller, source);
                    self.commit(puller)?;
                }
            }
            Event::Tick { at } => self.tick(index(at)),
            Event::RequestRepair { puller, source, compare_only } => {
                let (puller, source) = link(puller, source);
                let due = DueRepair { compare_only, at: self.now, attempts: 0 };
                if let Some(stream) = self.stream(puller, source)
                    && (!compare_only || stream.due.is_none())
                {
                    stream.due = Some(due);
                }
            }
            Event::RepairMessages { at, requests, replies } => {
                let puller = index(at);
                let Some(source) = self.repair_source(puller) else { return Ok(()) };
                (0..requests).for_each(|_| self.repair_request_arrives(puller, source));
                for _ in 0..replies {
                    self.repair_reply_arrives(puller, source)?;
                }
            }
            Event::Repair { at, rounds } => {
                let at = index(at);
                self.tick(at);
                for _ in 0..rounds {
                    self.commit(at)?;
                    let Some(source) = self.repair_source(at) else { break };
                    (0..2).for_each(|_| self.repair_request_arrives(at, source));
                    for _ in 0..3 {
                        self.repair_reply_arrives(at, source)?;
                    }
                }
                self.tick(at);
            }
            Event::Duplicate { puller, source, reply } => {
                if let Some(link) = self.links.get_mut(&link(puller, source)) {
                    if reply {
                        let reply = link.replies.front().cloned();
                        link.replies.extend(reply);
                    } else {
                        let request = link.requests.front().cloned();
                        let is_idempotent = |it: &Request| matches!(it, Request::Acknowledge(_));
                        link.requests.extend(request.filter(is_idempotent));
                    }
                }
            }
            Event::LateAcknowledgement { puller, source } => {
                let (puller, source) = link(puller, source);
                self.late_acknowledgement_arrives(puller, source);
            }
            Event::ResetStream { puller, source } => {
                let (puller, source) = link(puller, source);
                self.reset_stream(puller, source);
            }
            Event::ResetRepair { at } => {
                if let Some(source) = self.repair_source(index(at)) {
                    self.repair_failed(index(at), source);
                }
            }
            Event::Partition { from, to } => {
                self.partitions.insert((index(from), index(to)));
            }
            Event::Heal { from, to } => {
                self.partitions.remove(&(index(from), index(to)));
            }
            Event::Crash { at, commit } => {
                for _ in 0..commit {
                    self.commit(index(at))?;
                }
                self.crash(index(at));
            }
            Event::ClockJump { at, offset_ms } => {
                if let Some(region) = self.regions.get_mut(index(at)) {
                    region.offset_ms = i64::from(offset_ms);
                }
            }
            Event::Sever { left, right } => {
                let (left, right) = link(left.min(right), left.max(right));
                self.severed.insert((left, right));
                self.reset_stream(left, right);
                self.reset_stream(right, left);
            }
            Event::Trim { at, keep } => self.trim(index(at), Some(keep)),
            Event::TrimStable { at } => self.trim(index(at), None),
            Event::CollectTombstones { at } => self.collect(index(at)),
            Event::Expire { at } => self.expire(index(at)),
            Event::Merge { at } => self.merge(index(at)),
            Event::Backup { at } => {
                if let Some(region) = self.regions.get(index(at))
                    && region.is_active()
                    && self.participates(region)
                {
                    self.regions[index(at)].backup = Some(region.data.clone());
                }
            }
            Event::Restore { at } => self.restore(index(at))?,
            Event::Export { at } => self.export(index(at)),
            Event::Import { at, back } => self.import(index(at), back)?,
            Event::RestoreCluster { at, back } => self.restore_cluster(index(at), back)?,
            Event::Rewind { at } => self.rewind(index(at))?,
            Event::Join { at } => self.join(index(at))?,
            Event::Split { at, count, commits } => self.split(index(at), count, commits)?,
            Event::Read { at, session } => {
                self.read(index(at), session)?;
            }
            Event::Fence { at } => self.fence(index(at)),
            Event::ApplyMembership { at, skip } => {
                self.receive_decision(index(at), skip);
            }
        }
        Ok(())
    }

    fn write(
        &mut self,
        at: usize,
        operations: &[(u8, bool)],
        expires: bool,
        read_at: Option<usize>,
    ) {
        // The state machine decides whether the region accepts writes.
        if !self.regions.get(at).is_some_and(|region| region.exists) {
            return;
        }
        if self.rule.is_typed() {
            let context = read_at.and_then(|at| self.regions.get(at)).map(|it| it.data.frontier());
            // Most writes of a document replace its deadline, so few would last for seconds.
            let ttl_ms = if self.rule == Rule::Json { 20 + self.values % 7 * 60 } else { 2_000 };
            let deadline = expires.then(|| self.regions[at].stamp(self.now).physical_ms() + ttl_ms);
            let mutations = operations.iter().map(|&(key, delete)| {
                self.values += 1;
                let mutation = match self.rule {
                    Rule::Json => typed::document_mutation(key, delete, self.values, self.mutant),
                    rule => typed::mutation(rule, key, delete, self.values),
                };
                let can_expire = tombolo_core::typed::can_expire(self.rule, &mutation.action);
                let expire = deadline.filter(|_| can_expire).and_then(|ms| HybridTime::new(ms, 0));
                let key = self.key_in(at, mutation.key.clone());
                Mutation { key, context: context.clone(), expire, ..mutation }
            });
            let mutations = mutations.collect();
            return self.request(at, Vec::new(), mutations);
        }
        let contexts: Vec<Option<VersionVector>> = operations
            .iter()
            .map(|&(key, _)| {
                let region = self.regions.get(read_at?)?;
                Some(context(&region.data, &self.key_in(at, key_of(key))))
                    .filter(|context| !context.is_empty())
            })
            .collect();
        let mut values = self.values;
        let time = self.regions[at].stamp(self.now);
        let operations = operations.iter().zip(contexts).map(|(&(key, delete), context)| {
            values += 1;
            let content = if delete {
                Content::Tombstone
            } else {
                let expire = HybridTime::new(time.physical_ms() + 2_000, 0).filter(|_| expires);
                Content::Value { data: Bytes::from(values.to_string()), expire }
            };
            Operation { key: self.key_in(at, key_of(key)), content, context }
        });
        let operations = operations.collect();
        self.values = values;
        self.request(at, operations, Vec::new());
    }

    /// A client sends a new request.
    fn request(&mut self, at: usize, operations: Vec<Operation>, mutations: Vec<Mutation>) {
        let now = self.now;
        let region = &mut self.regions[at];
        let write = Write {
            namespace: NAMESPACE,
            rule: self.rule,
            actor: region.actor(),
            time: region.stamp(now),
            request: Some(RequestId { client: 1, number: self.requests.len() as u64 + 1 }),
            checks: Vec::new(),
            operations,
            mutations,
            extent: Default::default(),
            stamp: None,
            erased_until: None,
        };
        self.requests.push(write.clone());
        self.propose(at, Command::Write(write), Waiter::Client);
    }

    /// A client repeats a request, as if it had received no response.
    fn repeat(&mut self, at: usize, back: usize) {
        let Some(write) = self.requests.iter().rev().nth(back).cloned() else { return };
        let now = self.now;
        let Some(region) = self.regions.get_mut(at).filter(|region| region.exists) else { return };
        let (actor, time) = (region.actor(), region.stamp(now));
        self.propose(at, Command::Write(Write { actor, time, ..write }), Waiter::Client);
    }

    /// Checks the results of a committed request. Returns `false` if they are stored ones.
    fn check_results(
        &mut self,
        at: usize,
        write: &Write,
        results: &[WriteResult],
        before: &VersionVector,
    ) -> Result<bool, Finding> {
        let Some(request) = write.request else { return Ok(true) };
        let data = &self.regions[at].data;
        if data.frontier() == *before {
            self.counts.repeated_requests += 1;
            // A maximum that does not increase returns the earlier write of the present value.
            let is_maximum = |it: &Mutation| matches!(it.action, Action::Maximum(_));
            if !write.mutations.iter().any(is_maximum) {
                self.oracle.check_repeat(request, results)?;
            }
            return Ok(false);
        }
        let was_executed = data.memory.changes.values().any(|change| {
            let is_new = change.actor == write.actor && change.first_seq > before.get(write.actor);
            !is_new && change.request.is_some_and(|it| it.id == request)
        });
        if was_executed {
            let id = self.regions[at].id;
            let text = format!("region {id} executed {request:?} again, but has its change");
            return Err((Invariant::RequestOnce, text));
        }
        self.counts.duplicates += u64::from(self.oracle.was_executed(request));
        Ok(true)
    }

    fn propose(&mut self, at: usize, command: Command, waiter: Waiter) {
        self.regions[at].queue.push_back(Proposal { command, waiter });
    }

    /// Commits and applies one proposal.
    fn commit(&mut self, at: usize) -> Result<(), Finding> {
        let Some(region) = self.regions.get_mut(at) else { return Ok(()) };
        let Some(Proposal { command, waiter }) = region.queue.pop_front() else { return Ok(()) };
        // The log stores commands as bytes.
        let Ok(mut command) = Command::from_bytes(command.to_bytes()) else {
            return Err((Invariant::Convergence, format!("cannot be decoded: {command:?}")));
        };
        match (&mut command, self.mutant) {
            (Command::Collect(collect), Some(Mutant::CollectWithOldMembers)) => {
                collect.members = region.members().clone();
            }
            (Command::SettleMerged(settle), Some(Mutant::MergeChangedInputs)) => {
                settle.inputs = merges::present_inputs(&region.data, &settle.key, settle.time);
            }
            (Command::Ingest(ingest), Some(Mutant::AcceptFromFenced)) => {
                ingest.source = region.actor();
            }
            (Command::Stage(stage), Some(Mutant::AcceptFromFenced)) => {
                stage.source = region.actor();
            }
            (Command::Stage(stage), Some(Mutant::KeepStaged)) => {
                if let Some(staging) = region.data.memory.staging.get_mut(&NAMESPACE) {
                    staging.source = stage.source;
                }
            }
            (Command::Advance(advance), Some(Mutant::AcceptFromFenced)) => {
                advance.source = region.actor();
            }
            (Command::Seal(_), Some(Mutant::SealWhileFolding)) => {
                region.data.set_staging(NAMESPACE, None)
            }
            _ => {}
        }
        let data_before = match &command {
            Command::RecordMembers(_) | Command::StartOver(_) => Some(region.data.clone()),
            _ => None,
        };
        let before = region.data.frontier();
        let was_folded = region.data.is_folded();
        let contexts: Vec<VersionVector> = match &command {
            Command::Write(write) => {
                write.operations.iter().map(|it| context(&region.data, &it.key)).collect()
            }
            _ => Vec::new(),
        };
        let tombstones: Vec<(Bytes, VersionVector)> = match &command {
            Command::Collect(collect) => {
                collect.keys.iter().map(|key| (key.clone(), context(&region.data, key))).collect()
            }
            _ => Vec::new(),
        };
        let trimmed_before = match &command {
            Command::Advance(_) => Some(region.data.memory.trimmed.clone()),
            _ => None,
        };
        let stored_requests = match (&command, self.mutant) {
            (Command::Ingest(_), Some(Mutant::DropReplicatedResults)) => {
                Some(region.data.memory.requests.clone())
            }
            _ => None,
        };
        let records = match (&command, self.rule) {
            (Command::Write(_) | Command::Expire(_), Rule::Json) => {
                region.data.memory.visible_records(NAMESPACE)
            }
            _ => Records::new(),
        };
        let ledger = match (&command, self.mutant, self.rule) {
            (Command::Ingest(_), Some(Mutant::ForgetHiddenFields), Rule::Json)
            | (Command::Fold(_), Some(Mutant::ForgetRepairedFields), Rule::Json) => {
                Some(region.data.memory.ledger.clone())
            }
            _ => None,
        };
        let position = region.data.memory.position;
        if let (Command::Ingest(_), Some(Mutant::ApplyForeignKeys)) = (&command, self.mutant) {
            region.data.memory.position = None;
        }
        let Ok(outcome) = execute(&mut region.data, &command);
        region.data.memory.position = position;
        if let Some(ledger) = ledger {
            region.data.memory.ledger = ledger;
        }
        if let (Command::Stage(stage), Some(Mutant::ShowStaged)) = (&command, self.mutant) {
            see_staged(&mut region.data, self.rule, stage.time);
        }
        if let Some(stored_requests) = stored_requests {
            region.data.memory.requests = stored_requests;
        }
        if let (Some(trimmed), Some(Mutant::KeepTrimPosition)) = (trimmed_before, self.mutant) {
            self.regions[at].data.memory.trimmed = trimmed;
        }
        self.unchecked.insert(at);
        let describe = |command: &Command| match command {
            Command::Write(write) => {
                let mutations = write.mutations.iter().map(|it| it.action.name());
                let mutations: Vec<_> = mutations.collect();
                format!("write {} {}", write.operations.len(), mutations.join(" "))
            }
            Command::Ingest(ingest) => {
                let dots: Vec<_> = ingest.changes.iter().map(|it| it.last().to_string()).collect();
                format!("ingest {}", dots.join(" "))
            }
            Command::Trim(trim) => format!("trim {}", trim.upto),
            Command::Collect(collect) => {
                format!("collect {:?} at {}", collect.keys, collect.stable)
            }
            Command::Stage(stage) => {
                let keys: Vec<_> = stage.diffs.iter().map(|it| &it.key).collect();
                format!("stage {keys:?}, discard {:?}", stage.outdated_keys)
            }
            Command::Advance(advance) => format!("advance to {}", advance.source_frontier),
            Command::Fold(fold) => format!("fold {}", fold.keys),
            Command::Expire(expire) | Command::ExpireUnmarked(expire) => {
                format!("expire {:?}", expire.values)
            }
            Command::RecordMembers(members) => {
                let describe_member = |(id, it): (RegionId, Member)| {
                    format!("region {id} is {:?} in incarnation {}", it.state, it.incarnation)
                };
                members.iter().map(describe_member).collect::<Vec<_>>().join(", ")
            }
            Command::StartOver(start) => format!("start over as {}", start.local),
            Command::SettleMerged(it) => format!("merge {:?} of {:?}", it.inputs, it.key),
            Command::Close(close) => format!("close {:?}", close.ended),
            Command::Seal(seal) => format!("seal shard {}", seal.shard),
            Command::RemoveRequestResults(_)
            | Command::Merge(_)
            | Command::SetLink(..)
            | Command::RemoveReviewed(_)
            | Command::RemoveConflicts(_)
            | Command::ReviewConflict(_)
            | Command::ChangeAnnex(_)
            | Command::ChangeResults(_)
            | Command::Settle(_)
            | Command::RecordPolicy(_)
            | Command::TakeStep(_)
            | Command::EraseDeleted(_)
            | Command::EraseRecords(_)
            | Command::EraseLogged(_)
            | Command::Compare(_)
            | Command::Regain(_)
            | Command::BeginChild(_)
            | Command::Step(_)
            | Command::ChangeIntegrity(_)
            | Command::ChangeIndexes(_)
            | Command::ChangeRoster(_) => "other command".to_owned(),
        };
        if self.trace.is_some() {
            let id = self.regions[at].id;
            let result = match &outcome {
                Outcome::Write(Ok(WriteOutcome::Written(results))) => {
                    let dots: Vec<_> =
                        results.iter().map(|it| format!("{} at {}", it.dot, it.time)).collect();
                    dots.join(", ")
                }
                Outcome::Ingest(ingested) => {
                    let frontier = &ingested.frontier;
                    match ingested.stopped {
                        Some(reason) => format!("{frontier}, stopped: {reason:?}"),
                        None => frontier.to_string(),
                    }
                }
                Outcome::Advance(Ok(AdvanceOutcome::Done(frontier))) => frontier.to_string(),
                Outcome::Write(Err(Rejection::ContextAhead { needed, .. })) => {
                    format!("requires {needed}")
                }
                Outcome::Stage(Ok(Some(merged))) => format!("{} changed", merged.changed),
                other => format!("{other:?}"),
            };
            self.trace(|| format!("           region {id}: {} -> {result}", describe(&command)));
        }
        if let Some(data_before) = data_before
            && data_before.memory.members != *self.regions[at].members()
        {
            self.members_changed(at, &data_before)?;
        }
        match (command, outcome) {
            (Command::Write(write), Outcome::Write(Ok(WriteOutcome::Written(results)))) => {
                let region = &mut self.regions[at];
                let wall_ms = region.wall_ms(self.now);
                for result in &results {
                    let _ = region.clock.observe(result.time, wall_ms, CLOCK_OFFSET_MAX_MS);
                }
                if self.regions[at].is_rewound {
                    // These dots identify other writes in other regions.
                    return Ok(());
                }
                if !self.check_results(at, &write, &results, &before)? {
                    return Ok(());
                }
                let region = &mut self.regions[at];
                let first = before.get(write.actor) + 1;
                let log = region.data.log(write.actor, first);
                let Some(change) = log.front().cloned() else {
                    let text = format!("{}:{first} is not in the log", write.actor);
                    return Err((Invariant::LogComplete, text));
                };
                // The oracle ignores the earlier writes of an isolated region, and therefore what
                // they replaced.
                let has_context = region.is_isolated
                    || write.operations.iter().any(|it| it.context.is_some())
                    || write.mutations.iter().any(|it| it.context.is_some());
                self.counts.writes += 1;
                self.counts.folding_writes += u64::from(!was_folded);
                if self.rule == Rule::Json {
                    self.documents.write(&write, &results, &records, &before);
                }
                if waiter == Waiter::Client {
                    self.oracle.write(change, &before, &contexts, has_context)?;
                } else {
                    self.oracle.expire(change, &before)?;
                }
                if region.is_isolated {
                    // No region accepts the write. It will be set aside for review.
                    self.oracle.lose(&region.data.frontier(), &[before]);
                }
            }
            (_, Outcome::Write(Err(Rejection::ForeignKey))) => self.counts.foreign_writes += 1,
            (Command::Write(_), _) => {}
            (_, Outcome::Seal(Ok(()))) => self.start_child(at)?,
            (_, Outcome::Seal(Err(_))) => self.counts.refused_seals += 1,
            (Command::Expire(_), _) if self.regions[at].is_rewound => {}
            (Command::Expire(expire), Outcome::Expire(count)) if count > 0 => {
                self.counts.expired += count as u64;
                let region = &self.regions[at];
                let log = region.data.log(expire.actor, before.get(expire.actor) + 1);
                if log.is_empty() {
                    return Err((Invariant::LogComplete, "an expiry is not in the log".to_owned()));
                }
                for change in log {
                    if self.rule == Rule::Json {
                        let key = user_key(Rule::Json, &change.deltas[0].key);
                        self.documents.expire(
                            key,
                            (change.last(), expire.time),
                            &records,
                            &before,
                        )?;
                        // Like a deletion, it also evicts hidden values.
                        self.oracle.write(change, &before, &[], true)?;
                    } else {
                        self.oracle.expire(change, &before)?;
                    }
                }
                if region.is_isolated {
                    self.oracle.lose(&region.data.frontier(), &[before]);
                }
            }
            (Command::SettleMerged(settle), Outcome::SettleMerged(true)) => {
                self.merged(at, &settle, before)?;
            }
            (Command::SettleMerged(_), _) => self.counts.outdated_merges += 1,
            (Command::Ingest(ingest), Outcome::Ingest(ingested)) => {
                let is_own = |key| self.regions[at].data.owns_record(self.rule, key);
                let foreign =
                    ingest.changes.iter().filter(|it| !it.deltas.iter().all(|it| is_own(&it.key)));
                self.counts.foreign_changes += foreign.count() as u64;
                self.counts.applied += ingested.applied;
                self.counts.repeated_changes += ingested.repeated;
                // The region reverts additions to counters that another region has executed, too.
                let region = &self.regions[at];
                let own = region.actor();
                let (is_rewound, is_isolated) = (region.is_rewound, region.is_isolated);
                let mut after = before.clone();
                after.advance(own, region.data.frontier().get(own));
                let reversals = region.data.log(own, before.get(own) + 1);
                for change in reversals.into_iter().filter(|_| !is_rewound) {
                    self.counts.reversals += 1;
                    self.oracle.write(change, &before, &[], true)?;
                }
                if is_isolated {
                    self.oracle.lose(&after, std::slice::from_ref(&before));
                }
                match ingested.stopped {
                    Some(StopReason::OwnChangeUnknown) => {
                        return Err(dot_reused("the region lacks a change of its own"));
                    }
                    Some(StopReason::DotReused(_)) => {
                        if let Waiter::Stream(source, _) = waiter {
                            self.forked(at, source)?;
                            self.reset_stream(at, source);
                        }
                        return Ok(());
                    }
                    Some(StopReason::SourceRejected | StopReason::NotHeld | StopReason::Locked) => {
                        self.counts.rejected_commands += 1
                    }
                    Some(StopReason::Gap | StopReason::Dependency | StopReason::TooManyActors)
                    | None => {}
                }
                if let Waiter::Stream(source, session) = waiter {
                    let now = self.now;
                    let Some(stream) = self.stream_of(at, source, session) else { return Ok(()) };
                    stream.is_ingesting = false;
                    stream.watchdog.note_progress(now);
                    match AfterBatch::of(ingested.stopped) {
                        AfterBatch::Acknowledge => self.acknowledge(at, source),
                        AfterBatch::Resubscribe => self.subscribe(at, source),
                        AfterBatch::Reopen(_) | AfterBatch::Regressed(_) => {
                            self.reset_stream(at, source)
                        }
                    }
                }
            }
            (Command::Collect(_), Outcome::Collect(count)) => {
                self.counts.collected += count as u64;
                if !self.participates(&self.regions[at]) {
                    return Ok(());
                }
                // A joining region receives earlier deletions by its repair.
                let id = self.regions[at].id;
                let others: Vec<_> = self
                    .participants()
                    .filter(|region| region.id != id && region.is_active())
                    .map(|region| (region.id.0, region.data.frontier()))
                    .collect();
                let data = &self.regions[at].data;
                let is_collected =
                    |key: &Bytes| !data.memory.records.contains_key(&(NAMESPACE, key.clone()));
                let local = data.frontier();
                for (key, context) in
                    tombstones.iter().filter(|(key, it)| !it.is_empty() && is_collected(key))
                {
                    self.oracle.check_collected(key, context, &local, &others)?;
                }
            }
            (Command::Stage(_), Outcome::Stage(outcome)) => {
                self.handle_stage(at, waiter, outcome)?
            }
            (Command::Advance(_), Outcome::Advance(outcome)) => {
                self.handle_advance(at, waiter, &outcome)?
            }
            (_, _) => {}
        }
        Ok(())
    }

    fn crash(&mut self, at: usize) {
        let Some(region) = self.regions.get(at) else { return };
        if !region.exists {
            return;
        }
        self.counts.crashes += 1;
        self.lose_leader(at);
    }

    fn lose_leader(&mut self, at: usize) {
        self.reset_streams(at);
        let (ids, now) = (self.ids(), self.now);
        let region = &mut self.regions[at];
        region.queue.clear();
        region.leader = Leader::new(region.id, ids.into_iter(), now);
        region.clock = HybridClock::default();
        // Each process begins a new branch.
        self.processes += 1;
        region.data.memory.branch = self.processes;
    }

    fn ids(&self) -> Vec<RegionId> {
        self.regions.iter().map(|region| region.id).collect()
    }

    fn check(&mut self) -> Result<(), Finding> {
        for at in std::mem::take(&mut self.unchecked) {
            let keeps_old_entries = self.has_bug(Mutant::KeepOldEntries);
            self.counts.removed_entries +=
                indexes::end_run(&mut self.regions[at].data, self.rule, keeps_old_entries)?;
            let region = &self.regions[at];
            if !self.participates(region) {
                continue;
            }
            self.oracle.check(&region.data, &self.checked[at]).map_err(|(invariant, text)| {
                (invariant, format!("region {}: {text}", region.id))
            })?;
            if self.rule == Rule::Json {
                let (records, frontier) =
                    (region.data.memory.visible_records(NAMESPACE), region.data.frontier());
                typed::check_documents(&records)?;
                self.documents
                    .check(&region.data, &records, |dot| self.oracle.has(&frontier, dot))?;
            }
            self.checked[at] = region.data.frontier();
            self.check_acknowledged(at)?;
            self.check_closed(at)?;
            self.check_convergence(at)?;
        }
        Ok(())
    }

    fn check_acknowledged(&self, at: usize) -> Result<(), Finding> {
        let region = &self.regions[at];
        for other in self.participants() {
            let Some(recorded) = region.leader.acknowledged.get(&other.actor()) else { continue };
            let actual = other.data.frontier();
            if !actual.covers_all(recorded) {
                let (one, two) = (region.id, other.id);
                return Err((
                    Invariant::AcknowledgedSound,
                    format!("region {one} recorded {recorded} for {two}, which has {actual}"),
                ));
            }
        }
        Ok(())
    }

    fn check_closed(&self, at: usize) -> Result<(), Finding> {
        let region = &self.regions[at];
        let (id, frontier) = (region.id, region.data.frontier());
        for closed in region.data.closed(NAMESPACE) {
            for other in self.participants() {
                let theirs = other.data.frontier();
                let mut events = theirs.iter().filter(|(actor, _)| closed.is_or_follows(*actor));
                let newer = events.find(|&(actor, seq)| seq > frontier.get(actor));
                if let Some((actor, seq)) = newer {
                    let text = format!(
                        "region {id} has closed {closed}, but region {} has {actor}:{seq}",
                        other.id
                    );
                    return Err((Invariant::ClosedSound, text));
                }
            }
        }
        Ok(())
    }

    fn check_convergence(&self, at: usize) -> Result<(), Finding> {
        let region = &self.regions[at];
        let frontier = region.data.frontier();
        for other in self.participants() {
            let records = |region: &Region| region.data.memory.visible_records(NAMESPACE);
            let is_comparable = other.id != region.id
                && other.data.shard() == region.data.shard()
                && other.data.frontier() == frontier;
            let are_equal = |left: &Records, right: &Records| {
                let is_equal =
                    |key: &Bytes| documents::read(left, key) == documents::read(right, key);
                let digest =
                    |(key, record): (&Bytes, &_)| tombolo_core::merkle::digest(key, record);
                let digests = |all: &Records| all.iter().map(digest).fold(0, |all, it| all ^ it);
                invariant::have_equal_values(left, right)
                    && self.documents.keys().all(is_equal)
                    && (self.rule != Rule::Json || digests(left) == digests(right))
            };
            if is_comparable && !are_equal(&records(region), &records(other)) {
                let (one, two) = (region.id, other.id);
                return Err((
                    Invariant::Convergence,
                    format!("regions {one} and {two} differ at {frontier}"),
                ));
            }
        }
        Ok(())
    }
}

fn key_of(number: u8) -> Bytes {
    let keys = keys();
    keys[usize::from(number) % keys.len()].clone()
}

fn context(data: &Data, key: &Bytes) -> VersionVector {
    let records = data.memory.visible_records(NAMESPACE);
    records.get(key).map(|record| record.context().clone()).unwrap_or_default()
}

/// Folds in all staged records, although the frontier has not advanced to that of the source.
fn see_staged(data: &mut Data, rule: Rule, recorded_at: HybridTime) {
    let (applied, source_frontier) = (data.frontier(), VersionVector::new());
    let Some(staging) = data.memory.staging.get_mut(&NAMESPACE) else { return };
    let basis = Basis { recall: tombolo_core::codec::Added(None), rule, applied, source_frontier };
    staging.folding = Some(Folding { basis, recorded_at, next: Bytes::new() });
    let source = staging.source;
    let fold = Fold { namespace: NAMESPACE, keys: u32::MAX, bytes: u32::MAX };
    let Ok(_) = execute(data, &Command::Fold(fold));
    data.set_staging(NAMESPACE, Some(Staging { source, folding: None }));
}

fn dot_reused(text: &str) -> Finding {
    (Invariant::NoDotReuse, text.to_owned())
}
