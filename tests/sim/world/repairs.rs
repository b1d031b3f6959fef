//! Repairs: scheduling, messages, and retries, as in `tombolo-replication`.

use std::time::Duration;

use tombolo_core::{
    Command, ShardState, VersionVector,
    command::{Advance, AdvanceOutcome, Fold, MergeOutcome, SourceRejected, Stage},
    testing::MemoryRepair,
};

use crate::{
    invariant::Invariant,
    link::{DueRepair, Stream},
    mutant::Mutant,
    oracle::Finding,
    region::{NAMESPACE, Waiter},
    repair::{ATTEMPTS_MAX, Pinned, Receiver, RepairReply, RepairRequest, Source},
};

use super::{World, dot_reused};

impl World {
    /// The region from which a region is repairing.
    pub(super) fn repair_source(&self, at: usize) -> Option<usize> {
        let mut streams = self.regions.get(at)?.leader.streams.iter();
        streams.find(|(_, stream)| stream.repair.is_some()).map(|(&source, _)| source)
    }

    pub(super) fn start_repair(&mut self, at: usize) {
        let now = self.now;
        self.sessions += 1;
        let id = self.sessions;
        let region = &mut self.regions[at];
        let time = region.wall_time(now);
        // The next repair starts after the records of the last one are folded in.
        if region.leader.is_repairing() || !region.data.is_folded() {
            return;
        }
        let due_at = |stream: &Stream| stream.due.map(|due| due.at).filter(|at| *at <= now);
        let streams = region.leader.streams.iter_mut();
        // The one that is due for the longest time is first. Otherwise, one that is due repeatedly
        // could delay the others forever.
        let due = streams.filter_map(|(&source, stream)| Some((due_at(stream)?, source, stream)));
        let Some((_, source, stream)) = due.min_by_key(|(at, source, _)| (*at, *source)) else {
            return;
        };
        let compare_only = stream.due.is_some_and(|due| due.compare_only);
        let (local, from) = (region.data.memory.members.actor(region.id), stream.source);
        stream.repair = Some(Receiver::new(id, compare_only, local, self.rule, &region.data));
        if compare_only || self.has_bug(Mutant::CompareEarly) {
            self.compare(at, source);
            return;
        }
        // Proposals of an earlier repair must be staged before this region's data is pinned.
        // Otherwise, this repair would make them visible without comparing them.
        let barrier = Stage {
            namespace: NAMESPACE,
            local,
            source: from,
            time,
            outdated_keys: Vec::new(),
            diffs: Vec::new(),
            ledger: Vec::new(),
        };
        self.propose(at, Command::Stage(barrier), Waiter::Repair(source, id));
    }

    /// Proposes to fold in the next staged records.
    pub(super) fn fold(&mut self, at: usize) {
        let region = &self.regions[at];
        let is_proposed = region.queue.iter().any(|it| matches!(it.command, Command::Fold(_)));
        if !region.data.is_folded() && !is_proposed {
            let keys = u32::try_from(self.page).unwrap_or(u32::MAX);
            let fold = Fold { namespace: NAMESPACE, keys, bytes: u32::MAX };
            self.propose(at, Command::Fold(fold), Waiter::None);
        }
    }

    /// Starts a comparison, unless there were too many.
    pub(super) fn compare(&mut self, puller: usize, source: usize) {
        let region = &mut self.regions[puller];
        let Some(stream) = region.leader.streams.get_mut(&source) else { return };
        let Some(repair) = &mut stream.repair else { return };
        if repair.attempts >= ATTEMPTS_MAX {
            if repair.compare_only {
                self.finish_repair(puller, source, false);
            } else {
                self.repair_failed(puller, source);
            }
            return;
        }
        let request = repair.compare(&region.data);
        if let Some(link) = self.links.get_mut(&(puller, source)) {
            link.reset_repair();
            link.repair_requests.push_back(request);
        }
    }

    pub(super) fn repair_request_arrives(&mut self, puller: usize, source: usize) {
        if !self.passes(puller, source) {
            return;
        }
        let (page, mutant) = (self.page, self.mutant);
        let Some(link) = self.links.get_mut(&(puller, source)) else { return };
        let Some(request) = link.repair_requests.pop_front() else { return };
        let region = &mut self.regions[source];
        match request {
            RepairRequest::Open(..)
                if !region.data.is_folded() && mutant != Some(Mutant::ServeWhileFolding) =>
            {
                link.repair_replies.push_back(RepairReply::Busy);
            }
            RepairRequest::Open(known, nodes) => {
                let (repair, reply) = Source::open(&region.data, known, &nodes, mutant);
                region.leader.sources.insert(puller, repair);
                link.repair_replies.push_back(reply);
            }
            RepairRequest::Leaf(leaf, digests) => {
                if let Some(repair) = region.leader.sources.get_mut(&puller) {
                    link.repair_replies.extend(repair.tombstones_and_ledger(page, mutant));
                    link.repair_replies.push_back(repair.leaf(leaf, digests, mutant));
                }
            }
            RepairRequest::Done => {
                if let Some(mut repair) = region.leader.sources.remove(&puller) {
                    link.repair_replies.extend(repair.tombstones_and_ledger(page, mutant));
                    link.repair_replies.push_back(RepairReply::End);
                }
            }
        }
    }

    pub(super) fn repair_reply_arrives(
        &mut self,
        puller: usize,
        source: usize,
    ) -> Result<(), Finding> {
        if !self.passes(source, puller) {
            return Ok(());
        }
        self.try_damage(puller, source)?;
        let (page, mutant) = (self.page, self.mutant);
        let Some(link) = self.links.get_mut(&(puller, source)) else { return Ok(()) };
        let streams = &mut self.regions[puller].leader.streams;
        let Some(stream) = streams.get_mut(&source) else { return Ok(()) };
        let Some(repair) = &mut stream.repair else { return Ok(()) };
        // Received records are staged before more replies are read.
        if repair.is_waiting {
            return Ok(());
        }
        let reply = link.repair_replies.pop_front();
        if reply.is_some() {
            stream.silence.note_progress(self.now);
        }
        match reply {
            None => return Ok(()),
            Some(RepairReply::Busy) => {
                self.repair_failed(puller, source);
                return Ok(());
            }
            Some(RepairReply::Snapshot([frontier, forgotten], branches, nodes, members)) => {
                (repair.source_frontier, repair.source_forgotten) = (frontier, forgotten);
                (repair.branches, repair.members) = (branches, members);
                if !repair.has_same_history() {
                    self.forked(puller, source)?;
                    self.repair_failed(puller, source);
                    return Ok(());
                }
                let leaves = repair.differing(&nodes);
                if repair.is_at_same_point() {
                    if leaves.is_empty() {
                        self.finish_repair(puller, source, true);
                        return Ok(());
                    }
                    // With equal frontiers, the records must be equal.
                    let records = |pinned: &Pinned| -> Vec<_> {
                        leaves.iter().flat_map(|&leaf| pinned.records(leaf)).collect()
                    };
                    let ours = records(&repair.pinned);
                    let frontier = repair.source_frontier.clone();
                    let (one, two) = (&self.regions[puller], &self.regions[source]);
                    let theirs = two.leader.sources.get(&puller).map(|it| records(&it.pinned));
                    let text = format!(
                        "regions {} and {} at {frontier} differ: {ours:?} and {theirs:?}",
                        one.id, two.id
                    );
                    return Err((Invariant::Convergence, text));
                }
                if repair.compare_only {
                    self.finish_repair(puller, source, false);
                    return Ok(());
                }
                let basis = repair.basis();
                if mutant != Some(Mutant::KeepOutdatedRecords) {
                    repair.outdated_keys = repair.pinned.outdated_keys(&leaves, &basis);
                }
                for leaf in leaves {
                    let keys = repair.pinned.list(leaf, &basis);
                    let digests = keys.iter().map(|(_, digest)| *digest).collect();
                    link.repair_requests.push_back(RepairRequest::Leaf(leaf, digests));
                    repair.awaited_leaves.push_back((leaf, keys));
                }
                link.repair_requests.push_back(RepairRequest::Done);
                if self.has_bug(Mutant::AdvanceBeforeStaging) {
                    self.propose_advance(puller, source);
                }
                return Ok(());
            }
            Some(RepairReply::Leaf(leaf, leaf_diff)) => {
                if !repair.process_leaf(leaf, leaf_diff, mutant) {
                    self.repair_failed(puller, source);
                    return Ok(());
                }
            }
            Some(RepairReply::TombstonesAndLedger(diffs, ledger)) => {
                repair.diffs.extend(diffs);
                if mutant != Some(Mutant::SkipLedger) {
                    repair.ledger.extend(ledger);
                }
            }
            Some(RepairReply::End) => {
                if !repair.awaited_leaves.is_empty() {
                    self.repair_failed(puller, source);
                    return Ok(());
                }
                repair.is_complete = true;
                if mutant == Some(Mutant::DropLastPage) {
                    repair.diffs.clear();
                }
            }
        }
        let received = repair.outdated_keys.len() + repair.diffs.len() + repair.ledger.len();
        if repair.is_complete || received >= page {
            self.propose_stage(puller, source);
        }
        Ok(())
    }

    /// If the source's snapshot arrives next, tries losses in it and in the receiver's present data.
    fn try_damage(&mut self, puller: usize, source: usize) -> Result<(), Finding> {
        let next = self.links.get(&(puller, source)).and_then(|it| it.repair_replies.front());
        let (receiver, pinned) =
            (&self.regions[puller], self.regions[source].leader.sources.get(&puller));
        if let (Some(RepairReply::Snapshot(..)), None) = (next, self.mutant)
            && let Some((stream, Source { pinned, .. })) =
                receiver.leader.streams.get(&source).zip(pinned)
            && receiver.data.is_folded()
        {
            let (here, there) = (&receiver.data.memory, &pinned.memory);
            let (ours, theirs) = (here.branches(NAMESPACE), there.branches(NAMESPACE));
            let has_fork = |(actor, seq)| {
                ours.fork(&theirs, actor, receiver.data.frontier().get(actor), seq).is_some()
            };
            if here.position == there.position && !pinned.frontier.iter().any(has_fork) {
                let repair = MemoryRepair {
                    namespace: NAMESPACE,
                    rule: self.rule,
                    local: receiver.actor(),
                    source: stream.source,
                };
                self.counts.losses += crate::damage::check(repair, here, there)?;
            }
        }
        Ok(())
    }

    /// Proposes to stage the received records, or to complete the repair if there are none left.
    fn propose_stage(&mut self, puller: usize, source: usize) {
        let time = self.regions[puller].wall_time(self.now);
        let Some(stream) = self.stream(puller, source) else { return };
        let from = stream.source;
        let Some(repair) = &mut stream.repair else { return };
        let is_empty = repair.diffs.is_empty() && repair.ledger.is_empty();
        if is_empty && repair.outdated_keys.is_empty() {
            if repair.is_complete {
                self.propose_advance(puller, source);
            }
            return;
        }
        repair.is_waiting = true;
        let stage = Stage {
            namespace: NAMESPACE,
            local: repair.local,
            source: from,
            time,
            outdated_keys: std::mem::take(&mut repair.outdated_keys),
            diffs: std::mem::take(&mut repair.diffs),
            ledger: std::mem::take(&mut repair.ledger),
        };
        let waiter = Waiter::Repair(source, repair.id);
        self.propose(puller, Command::Stage(stage), waiter);
    }

    pub(super) fn propose_advance(&mut self, puller: usize, source: usize) {
        let ignores_changes = self.has_bug(Mutant::AdvanceDespiteChanges);
        let (rule, now) = (self.rule, self.now);
        let region = &mut self.regions[puller];
        let (local, frontier) = (region.actor(), region.data.frontier());
        let time = region.wall_time(now);
        let Some(stream) = region.leader.streams.get_mut(&source) else { return };
        let Some(repair) = &mut stream.repair else { return };
        repair.is_waiting = repair.is_complete;
        let advance = Advance {
            forgotten: tombolo_core::codec::Added(Some(repair.source_forgotten.clone())),
            namespace: NAMESPACE,
            rule,
            local,
            source: stream.source,
            time,
            since: if ignores_changes { frontier } else { repair.pinned.frontier.clone() },
            source_frontier: repair.source_frontier.clone(),
            branches: repair.branches.clone(),
        };
        let waiter = Waiter::Repair(source, repair.id);
        self.propose(puller, Command::Advance(advance), waiter);
    }

    /// The source and the receiver's end of the repair that waits for a proposal.
    fn repair_of(&mut self, at: usize, waiter: Waiter) -> Option<(usize, &mut Receiver)> {
        let Waiter::Repair(source, id) = waiter else { return None };
        let repair = self.stream(at, source)?.repair.as_mut()?;
        (repair.id == id).then_some((source, repair))
    }

    pub(super) fn handle_stage(
        &mut self,
        at: usize,
        waiter: Waiter,
        outcome: Result<Option<MergeOutcome>, SourceRejected>,
    ) -> Result<(), Finding> {
        self.counts.merges += 1;
        if let Ok(Some(MergeOutcome { reused: Some(dot), .. })) = outcome {
            return Err(dot_reused(&format!("{dot} identifies two writes")));
        }
        self.counts.rejected_commands += u64::from(outcome.is_err());
        let Some((source, repair)) = self.repair_of(at, waiter) else { return Ok(()) };
        match outcome {
            Ok(Some(_)) => {}
            Ok(None) => {
                self.repair_failed(at, source);
                return Ok(());
            }
            Err(SourceRejected) => {
                self.reset_stream(at, source);
                return Ok(());
            }
        }
        repair.is_waiting = false;
        if repair.attempts == 0 {
            self.compare(at, source);
        } else if repair.is_complete {
            self.propose_advance(at, source);
        }
        Ok(())
    }

    pub(super) fn handle_advance(
        &mut self,
        at: usize,
        waiter: Waiter,
        outcome: &Result<AdvanceOutcome, SourceRejected>,
    ) -> Result<(), Finding> {
        match outcome {
            Ok(AdvanceOutcome::OwnChangeUnknown) => {
                return Err(dot_reused("the region lacks a change of its own"));
            }
            Err(SourceRejected) | Ok(AdvanceOutcome::TooManyActors) => {
                self.counts.rejected_commands += 1;
                if let Some((source, _)) = self.repair_of(at, waiter) {
                    self.reset_stream(at, source);
                }
            }
            Ok(AdvanceOutcome::Moved) => {
                self.counts.outdated_comparisons += 1;
                if let Some((source, _)) = self.repair_of(at, waiter) {
                    self.compare(at, source);
                }
            }
            Ok(AdvanceOutcome::Done(_)) => {
                self.counts.repairs += 1;
                if let Some((source, repair)) = self.repair_of(at, waiter)
                    && repair.is_complete
                {
                    self.finish_repair(at, source, true);
                }
            }
        }
        Ok(())
    }

    /// Ends a repair. If it was not conclusive, because the frontiers differ or keep moving, it is
    /// scheduled again.
    fn finish_repair(&mut self, puller: usize, source: usize, is_conclusive: bool) {
        let (now, mutant) = (self.now, self.mutant);
        let Some(link) = self.links.get_mut(&(puller, source)) else { return };
        link.reset_repair();
        let region = &mut self.regions[puller];
        let Some(stream) = region.leader.streams.get_mut(&source) else { return };
        let Some(repair) = stream.repair.take() else { return };
        stream.watchdog.note_progress(now);
        let attempts = stream.due.map_or(0, |due| due.attempts) + 1;
        stream.due = (!is_conclusive && attempts < 10).then(|| DueRepair {
            compare_only: repair.compare_only,
            at: now + Duration::from_secs(1) * attempts,
            attempts,
        });
        if mutant != Some(Mutant::IgnoreTrimmed) {
            reschedule_if_trimmed(stream, &region.data.frontier(), now);
        }
        if is_conclusive {
            region.repaired_from.add(stream.source, repair.members);
        }
        self.acknowledge(puller, source);
        self.resume_trimmed(puller, source);
    }

    pub(super) fn repair_failed(&mut self, puller: usize, source: usize) {
        let (now, mutant) = (self.now, self.mutant);
        let Some(link) = self.links.get_mut(&(puller, source)) else { return };
        let Some(region) = self.regions.get_mut(puller) else { return };
        let Some(stream) = region.leader.streams.get_mut(&source) else { return };
        let Some(repair) = stream.repair.take() else { return };
        link.reset_repair();
        self.counts.interrupted_repairs += 1;
        let attempts = stream.due.map_or(0, |due| due.attempts) + 1;
        let at = now + Duration::from_secs(1) * attempts.min(5);
        let due = DueRepair { compare_only: false, at, attempts };
        stream.due = (!repair.compare_only).then_some(due);
        if mutant != Some(Mutant::IgnoreTrimmed) {
            reschedule_if_trimmed(stream, &region.data.frontier(), at);
        }
    }
}

/// Schedules the next repair if the source has trimmed its log beyond the frontier during this one.
fn reschedule_if_trimmed(stream: &mut Stream, frontier: &VersionVector, at: Duration) {
    if stream.trimmed.as_ref().is_some_and(|trimmed| !frontier.covers_all(trimmed)) {
        let due = DueRepair { compare_only: false, at, attempts: 0 };
        stream.due = Some(stream.due.filter(|due| !due.compare_only).unwrap_or(due));
    }
}
