//! The invariants that hold after every command. They use the oracle, and none of the rules.

use tombolo_core::{
    Actor, Command, Dot, Outcome, VersionVector,
    command::{Collect, Rejection, StopReason},
    policy::{Stage, Step},
};

use super::{
    Before, World,
    rights::{amount_of, total_of},
    step_name,
};
use crate::{
    invariant::{Invariant, live_dots},
    policy::{
        oracle::{Promise, Write},
        region::{Region, id_of},
        step::{ALL, KEYS},
    },
    region::NAMESPACE,
};

impl World {
    /// Records and checks the effects of a command.
    pub(super) fn observe(
        &mut self,
        at: usize,
        command: &Command,
        outcome: &Outcome,
        before: &Before,
    ) {
        let region = &self.regions[at];
        let (recorded, frontier) = (region.recorded().clone(), region.frontier());
        let has_moved = frontier != before.frontier;
        if !std::sync::Arc::ptr_eq(&recorded, &before.recorded) {
            self.changes += 1;
            let (stage, stamp, is_open) =
                (recorded.stage.name(), recorded.stamp(), recorded.is_open);
            self.note(|| {
                format!("    {at} is {stage} in {stamp}, open: {is_open}, with {frontier}")
            });
            if recorded.stage != before.stage {
                self.counts.count(stage);
            }
        } else if has_moved {
            self.changes += 1;
            self.note(|| format!("    {at} has {frontier}"));
        }
        match (command, outcome) {
            (Command::Write(_) | Command::Ingest(_), _) => self.record_writes(at, command, before),
            (Command::Collect(collect), Outcome::Collect(1..)) => self.check_collected(at, collect),
            (Command::TakeStep(taken), Outcome::TakeStep(true)) => {
                self.counts.count(step_name(&taken.step));
            }
            _ => {}
        }
        match (command, outcome) {
            (_, Outcome::Write(Err(Rejection::LacksRights(_)))) => self.counts.count("shortfalls"),
            (Command::Write(write), _) if has_moved && !write.mutations.is_empty() => {
                let name = |amount| if amount < 0 { "sales" } else { "additions" };
                self.counts.count(amount_of(command).map_or("transfers", name));
            }
            _ => {}
        }
        if let Outcome::Ingest(ingested) = outcome
            && let Some(StopReason::DotReused(_) | StopReason::OwnChangeUnknown) = ingested.stopped
            && self.participates(&self.regions[at])
        {
            self.fail(Invariant::NoDotReuse, format!("{at} stops with {:?}", ingested.stopped));
        }
        self.check_stage(at, before, &frontier);
        if has_moved {
            self.check_arrivals(at, before, &frontier);
        }
        // A repair is visible when it is folded in.
        let is_data = has_moved || matches!(command, Command::Fold(_) | Command::Collect(_));
        if is_data && self.regions[at].state.is_folded(NAMESPACE) {
            self.check_values(at, &frontier);
        }
    }

    fn record_writes(&mut self, at: usize, command: &Command, before: &Before) {
        let region = &mut self.regions[at];
        let (actor, recorded) = (region.actor(), &before.recorded);
        let own = (NAMESPACE, actor, before.frontier.get(actor) + 1)..=(NAMESPACE, actor, u64::MAX);
        let changes: Vec<_> = region.state.changes.range(own).map(|(_, it)| it.clone()).collect();
        for change in changes {
            for mut delta in change.deltas {
                let (dot, epoch, version) =
                    (delta.sibling.dot, recorded.epoch(), recorded.version().number);
                self.note(|| {
                    format!("    {at} writes {dot}: {:?} {:?}", delta.key, delta.sibling.content)
                });
                self.counts.count(if matches!(command, Command::Write(_)) {
                    "writes"
                } else {
                    "reversals"
                });
                self.regions[at].leader.waiting.push((dot, epoch, 1 << at));
                delta.sibling.epoch = epoch;
                let seen = change.depends_on.clone();
                // A reversal has no command of its own.
                let replaced = delta.supersedes.iter().filter_map(|it| self.oracle.writes.get(it));
                let total: i64 = replaced.map(|it| total_of(&it.delta.sibling.content)).sum();
                let content = &delta.sibling.content;
                let amount = match content.is_present() {
                    true => self.record_share(dot, command, total_of(content) - total),
                    false => 0,
                };
                let write = Write { delta, seen, version, is_acknowledged: false, amount };
                if self.oracle.writes.insert(dot, write).is_some() {
                    self.fail(Invariant::NoDotReuse, format!("{at} uses {dot} again"));
                }
                if !self.participates(&self.regions[at]) {
                    self.oracle.endangered.push(dot);
                }
            }
        }
    }

    /// Data enters only the log of a region that needs it.
    pub(super) fn check_proposal(&mut self, at: usize, command: &Command) {
        let has_data =
            matches!(command, Command::Write(_) | Command::Ingest(_) | Command::Stage(_));
        if has_data && self.regions[at].stage() == Stage::Absent {
            self.fail(Invariant::Residency, format!("{at} is absent, and proposes data"));
        }
        if matches!(command, Command::TakeStep(taken) if taken.step == Step::Erase) {
            self.check_handover(at);
            self.check_regressed_holders(at);
        }
    }

    /// Checks the last write of each actor in a message.
    pub(super) fn check_sent(&mut self, at: usize, to: Actor, mut dots: impl Iterator<Item = Dot>) {
        if let Some(dot) = dots.find(|&dot| !self.oracle.may_reach(dot, to.region)) {
            self.fail(Invariant::Residency, format!("{at} sends {dot} to {}", to.region));
        }
    }

    fn check_stage(&mut self, at: usize, before: &Before, frontier: &VersionVector) {
        let (region, stage) = (&self.regions[at], self.regions[at].stage());
        let participates = self.participates(region) && region.is_active();
        let has_data = !region.state.records.is_empty() || !region.state.staged.is_empty();
        if stage == Stage::Absent && (has_data || !frontier.is_empty()) {
            self.fail(Invariant::Residency, format!("{at} is absent, and has data"));
        }
        if before.stage == Stage::Leaving && !before.frontier.covers_all(frontier) {
            self.fail(Invariant::Residency, format!("{at} is leaving, and receives data"));
        }
        if !frontier.covers_all(&before.frontier) {
            self.regions[at].collected.clear();
        }
        if participates && stage.is_source() {
            self.oracle.safe.join(frontier);
        } else if participates
            && before.stage.is_source()
            && !self.kept().covers_all(&self.oracle.safe)
        {
            // A leaver may have handed them to holders of whose fences or old images it does not know.
            let is_fenced = |(id, _)| self.oracle.is_listed(id);
            let is_rewound = |it: &Region| it.started.is_rewound && self.oracle.is_listed(it.id);
            let is_misled =
                self.oracle.members.iter().any(is_fenced) || self.regions.iter().any(is_rewound);
            if stage == Stage::Absent && is_misled {
                self.excuse_endangered();
            } else {
                self.fail(Invariant::NoLostWrite, format!("{at} gives up the last copy of writes"));
            }
        }
    }

    /// What the regions that are not fenced can hand out.
    fn kept(&self) -> VersionVector {
        let mut kept = VersionVector::new();
        let sources = self.participants().filter(|it| it.is_active() && it.stage().is_source());
        sources.for_each(|region| kept.join(&region.frontier()));
        kept
    }

    /// Excuses the loss of the writes that only fenced regions have.
    pub(super) fn excuse_endangered(&mut self) {
        let kept = self.kept();
        self.oracle.endangered.extend(self.oracle.writes.keys().filter(|&&dot| !kept.covers(dot)));
        self.oracle.safe = kept;
    }

    fn check_handover(&mut self, at: usize) {
        let leaver = &self.regions[at];
        if !self.participates(leaver) {
            return;
        }
        // A holder that was fenced has lost its data, or was not waited for.
        let is_awaited = |holder: &&Region| {
            self.oracle.is_listed(holder.id) && leaver.state.members.admits(holder.actor())
        };
        let mut holders = self.participants().filter(is_awaited);
        let lacking = holders.find(|it| !it.frontier().covers_all(&leaver.frontier()));
        drop(holders);
        if let Some(id) = lacking.map(|holder| holder.id) {
            self.fail(Invariant::HandoverComplete, format!("{at} erases writes that {id} lacks"));
        }
    }

    fn check_collected(&mut self, at: usize, collect: &Collect) {
        self.changes += 1;
        let region = &self.regions[at];
        let is_gone =
            |key: &&bytes::Bytes| !region.state.records.contains_key(&(NAMESPACE, (*key).clone()));
        let (frontier, participates) = (region.frontier(), self.participates(region));
        let keys: Vec<_> = collect.keys.iter().filter(is_gone).cloned().collect();
        for key in keys {
            let writes = self.oracle.applied(&frontier).filter(|write| write.delta.key == key);
            let mut context = VersionVector::new();
            writes.for_each(|write| context.add(write.delta.sibling.dot));
            // A repair from a region that has dropped a tombstone brings its dots, but no record.
            let mut dropped = VersionVector::new();
            self.regions
                .iter()
                .filter_map(|it| it.collected.get(&key))
                .for_each(|it| dropped.join(it));
            let needed: VersionVector =
                context.iter().filter(|&(actor, seq)| dropped.get(actor) < seq).collect();
            let lacks = |it: &&Region| {
                it.stage() == Stage::Holding
                    && self.oracle.is_listed(it.id)
                    && !it.frontier().covers_all(&needed)
                    && self.regions[at].state.members.admits(it.actor())
            };
            let lacking = self.participants().find(lacks).map(|it| it.id).filter(|_| participates);
            self.note(|| format!("    {at} drops the tombstone of {key:?} with {context}"));
            if let Some(id) = lacking {
                self.fail(
                    Invariant::StableSound,
                    format!("{at} drops a tombstone that {id} lacks"),
                );
            }
            self.counts.count("dropped tombstones");
            self.regions[at].collected.insert(key, context);
        }
    }

    /// Checks the writes that a region has just applied.
    fn check_arrivals(&mut self, at: usize, before: &Before, frontier: &VersionVector) {
        let region = &self.regions[at];
        let closed = region.state.closed.get(&NAMESPACE);
        let is_new = |write: &&Write| !before.frontier.covers(write.delta.sibling.dot);
        let finding = self.oracle.applied(frontier).filter(is_new).find_map(|write| {
            let dot = write.delta.sibling.dot;
            let dropped = self.regions[at].collected.get(&write.delta.key);
            let (invariant, problem) = if !self.oracle.may_reach(dot, id_of(at)) {
                (Invariant::Residency, "which it must not hold")
            } else if !self.participates(region) {
                return None;
            } else if dropped.is_some_and(|context| !write.seen.covers_all(context)) {
                (Invariant::StableSound, "which has not seen a dropped tombstone")
            } else if closed.is_some_and(|it| it.iter().any(|it| it.is_or_follows(dot.actor))) {
                (Invariant::ClosedSound, "whose incarnation it has closed")
            } else {
                return None;
            };
            Some((invariant, format!("{at} applies {dot}, {problem}")))
        });
        self.finding = self.finding.take().or(finding);
    }

    /// Compares a region's values with those that follow from the writes that it has applied.
    fn check_values(&mut self, at: usize, frontier: &VersionVector) {
        let rule = self.namespace.rule;
        if rule.is_typed() {
            return self.check_sum(at);
        }
        for key in KEYS {
            let actual = live_dots(self.regions[at].state.records.get(&(NAMESPACE, key.into())));
            let mut expected = self.oracle.values(key.as_bytes(), frontier, rule);
            expected.retain(|_| self.regions[at].owns(key));
            if actual == expected || !self.participates(&self.regions[at]) {
                continue;
            }
            let epoch = |dot: &Dot| self.oracle.writes.get(dot).map(|it| it.delta.sibling.epoch);
            let epochs = actual.first().and_then(epoch).zip(expected.first().and_then(epoch));
            let invariant = match epochs {
                Some((actual, expected)) if actual < expected => Invariant::EpochWins,
                _ if expected.iter().all(|dot| actual.contains(dot)) => Invariant::NoResurrection,
                _ => Invariant::NoLostWrite,
            };
            self.fail(
                invariant,
                format!("{at} has {actual:?} for `{key}` instead of {expected:?}"),
            );
        }
    }

    /// Checks the regions that would accept a write now.
    pub(super) fn check_homes(&mut self) {
        if self.oracle.epochs.is_empty() {
            return;
        }
        self.among(ALL).for_each(|at| self.check_isolated(at));
        for key in KEYS {
            let open = self.among(ALL).filter(|&at| self.admits(at, key));
            let open = open.fold(0, |set, at| set | 1 << at);
            let finding = self.among(open).find_map(|at| {
                let region = &self.regions[at];
                let rivals = self.among(open).map(|it| &self.regions[it]);
                self.second_writer(region, rivals, key).or_else(|| self.missing_write(region, key))
            });
            self.finding = self.finding.take().or(finding);
        }
    }

    fn second_writer<'a>(
        &self,
        region: &Region,
        mut open: impl Iterator<Item = &'a Region>,
        key: &str,
    ) -> Option<(Invariant, String)> {
        let epoch = region.recorded().epoch();
        let rival = open.find(|rival| {
            let earlier = rival.recorded().epoch();
            let (promise, is_automatic) = self.oracle.promise(earlier, epoch);
            // Only a lease stops a region that does not know of its fence.
            let are_members = self.participates(rival) && self.participates(region);
            earlier < epoch && promise != Promise::Nothing && (is_automatic || are_members)
        })?;
        Some((Invariant::OneWriter, format!("{} and {} accept `{key}`", rival.id, region.id)))
    }

    fn missing_write(&self, region: &Region, key: &str) -> Option<(Invariant, String)> {
        let (epoch, frontier) = (region.recorded().epoch(), region.frontier());
        let is_promised =
            |write: &Write| match self.oracle.promise(write.delta.sibling.epoch, epoch).0 {
                Promise::AllWrites => true,
                Promise::Acknowledged => write.is_acknowledged,
                Promise::Nothing => false,
            };
        let (dot, _) = self.oracle.writes.iter().find(|(dot, write)| {
            write.delta.sibling.epoch < epoch
                && !frontier.covers(**dot)
                && write.delta.key == key
                && !self.oracle.endangered.contains(dot)
                && is_promised(write)
        })?;
        let observation = format!("{} accepts `{key}` in epoch {epoch} without {dot}", region.id);
        self.participates(region).then_some((Invariant::HomeComplete, observation))
    }
}
