//! Shards that split, in each region at its own time.
//!
//! A *part* is a shard that some region has reached, and that none has split. Each part has its own
//! record of writes, because two children use the same dots. The rest of the simulation sees one part at
//! a time, and in each region the shard with that part's keys.

use std::{borrow::Cow, collections::BTreeMap, mem::swap, sync::Arc};

use tombolo_core::{
    Command, Dot, MemberState, Outcome, RegionId, ShardId, VersionVector,
    command::RecordPolicy,
    execute, level,
    policy::{EpochKind, OnIsolation, Progress, Stage},
    split::Seal,
};

use super::{LEASE_MS, World, restocks::Restocks};
use crate::{
    invariant::Invariant,
    policy::{
        Mutant,
        oracle::Write,
        region::{FIRST_SHARD, OtherShard, tree},
        step::{ALL, KEYS},
    },
    region::NAMESPACE,
};

/// What the world and the oracle keep for a part while another one is selected.
pub(super) struct Part {
    writes: BTreeMap<Dot, Write>,
    safe: VersionVector,
    endangered: Vec<Dot>,
    restocks: Restocks,
}

impl World {
    pub(super) fn select(&mut self, id: ShardId) {
        let Some(mut part) = self.other_parts.remove(&id) else { return };
        swap(&mut part.writes, &mut self.oracle.writes);
        swap(&mut part.safe, &mut self.oracle.safe);
        swap(&mut part.endangered, &mut self.oracle.endangered);
        swap(&mut part.restocks, &mut self.restocks);
        self.other_parts.insert(std::mem::replace(&mut self.part, id), part);
        self.regions.iter_mut().for_each(|region| region.select(id));
    }

    /// Runs `run` in each of these parts, and returns to the present one.
    fn visit<T>(&mut self, parts: Vec<ShardId>, mut run: impl FnMut(&mut Self) -> T) -> Vec<T> {
        let present = self.part;
        let run_in = |part| {
            self.select(part);
            run(self)
        };
        let results = parts.into_iter().map(run_in).collect();
        self.select(present);
        results
    }

    pub(super) fn in_all_parts<T>(&mut self, run: impl FnMut(&mut Self) -> T) -> Vec<T> {
        self.visit(self.parts.leaves(), run)
    }

    pub(super) fn in_part_of(&mut self, key: &str, run: impl FnMut(&mut Self)) {
        self.visit(vec![self.parts.shard_of(key.as_bytes())], run);
    }

    /// Lets all parts of a region's selected shard observe one event, which is counted once.
    pub(super) fn in_parts_of_shard(&mut self, at: usize, mut observe: impl FnMut(&mut Self)) {
        observe(self);
        if self.regions[at].shard != self.part {
            let mut others = self.parts.leaves_of(self.regions[at].shard);
            others.retain(|&it| it != self.part);
            let kept = (std::mem::take(&mut self.counts), self.trace.take());
            self.visit(others, observe);
            (self.counts, self.trace) = kept;
        }
    }

    pub(super) fn in_all_shards<T>(
        &mut self,
        at: usize,
        run: impl FnMut(&mut Self) -> T,
    ) -> Vec<T> {
        let shards = self.regions[at].shards().into_iter();
        self.visit(shards.map(|it| self.parts.leaves_of(it)[0]).collect(), run)
    }

    /// Whether two regions are connected, and their selected shards have the same id.
    pub(super) fn can_talk(&self, one: usize, other: usize) -> bool {
        self.is_connected(one, other) && self.regions[one].shard == self.regions[other].shard
    }

    /// Whether a handshake of two regions can compare all data.
    pub(super) fn have_same_shards(&self, one: usize, other: usize) -> bool {
        self.regions[one].shards() == self.regions[other].shards()
    }

    pub(super) fn split(&mut self, at: usize, shard: ShardId) {
        self.select(self.parts.leaves_of(shard)[0]);
        let children = tree().children(shard).filter(|_| self.regions[at].shard == shard);
        let Some(children) = children else { return };
        self.resume(at);
        self.regions[at].state.level = level::THIRD;
        let seal = Seal { tree: tree(), shard, rules: [(NAMESPACE, self.namespace.rule)].into() };
        if !matches!(self.execute(at, &Command::Seal(Box::new(seal))), Outcome::Seal(Ok(()))) {
            return;
        }
        self.count_split(at);
        if self.parts.split(shard) {
            let second = Part {
                writes: self.oracle.writes.clone(),
                safe: self.oracle.safe.clone(),
                endangered: self.oracle.endangered.clone(),
                restocks: self.restocks.clone(),
            };
            self.other_parts.insert(children[1], second);
            self.part = children[0];
        }
        let children = children.map(|id| (id, self.child(at, id)));
        let region = &mut self.regions[at];
        if shard == FIRST_SHARD {
            region.catalog_shard = Some(region.state.clone());
        }
        region.replace_selected(children, self.part);
    }

    fn child(&self, at: usize, id: ShardId) -> OtherShard {
        let parent = &self.regions[at];
        let mut state = parent.state.child(id);
        if self.has_bug(Mutant::ChildForgetsCut) {
            state.policies.values_mut().for_each(|it| Arc::make_mut(it).cut = VersionVector::new());
        }
        let (index, collected) = (parent.index, parent.collected.clone());
        OtherShard { state, index, collected, session: parent.session, ..OtherShard::default() }
    }

    fn count_split(&mut self, at: usize) {
        let (region, recorded) = (&self.regions[at], self.regions[at].recorded());
        let is_opening = !recorded.is_open && recorded.policy.writers.homes.include(region.id);
        let is_planned = recorded.epoch().kind() == EpochKind::Planned;
        self.counts.count(match recorded.stage {
            _ if region.started.is_rewound => "splits of old images",
            _ if self.oracle.members.get(region.id).state.is_excluded() => {
                "splits of fenced regions"
            }
            _ if region.member().incarnation % 2 == 0 => "splits of restored backups",
            _ if !region.is_active() => "splits of returning regions",
            Stage::Returning => "splits of returning regions",
            Stage::Leaving => "splits of leavers",
            Stage::Seeding => "splits of newcomers",
            Stage::Holding if is_opening && is_planned => "splits during moves",
            Stage::Holding if is_opening => "splits during failovers",
            _ => "splits at rest",
        });
    }

    /// Lets every region split what any has split.
    pub(super) fn finish_splits(&mut self) {
        for shard in self.parts.parents().collect::<Vec<_>>() {
            self.among(ALL).for_each(|at| self.split(at, shard));
        }
    }

    /// The catalog's sealed shard records members and policies, and must keep the data for its children.
    pub(super) fn record_in_catalog_shard(&mut self, at: usize) {
        let region = &mut self.regions[at];
        let (local, is_complete) = (region.actor(), region.is_active());
        let Some((state, policy)) =
            region.catalog_shard.as_mut().zip(region.catalog.policy.as_ref())
        else {
            return;
        };
        let (records, policy) = (state.records.len(), policy.clone());
        let record = Box::new(RecordPolicy { local, policy, is_complete });
        let Ok(_) = execute(state, &Command::RecordMembers(region.state.members.clone()));
        let Ok(_) = execute(state, &Command::RecordPolicy(record));
        if state.records.len() != records {
            self.fail(Invariant::NoLostWrite, format!("{at} erases data of its sealed shard"));
        }
    }

    /// The regions' progress as a region's selected shard reads it, which mutants do wrongly.
    pub(super) fn progress_for(&self, at: usize) -> Cow<'_, BTreeMap<RegionId, Progress>> {
        let (own, mut all) =
            (self.regions[at].shard, Cow::Borrowed(&self.regions[at].catalog.progress));
        if self.has_bug(Mutant::IgnoreAncestor) {
            all.to_mut().values_mut().for_each(|it| it.shards.retain(|&id, _| id == own));
        } else if self.has_bug(Mutant::ReadDescendant) {
            for Progress { shards, .. } in all.to_mut().values_mut() {
                let last = shards.iter().rfind(|(id, _)| tree().is_within(**id, own));
                let last = last.map(|(_, it)| (own, it.clone()));
                shards.extend(last);
            }
        }
        all
    }

    /// Changes the parent's entry in what a region is about to publish, as mutants do.
    pub(super) fn spoil_parent_entry(&self, at: usize, progress: &mut Progress) {
        let region = &self.regions[at];
        let sealed = region.catalog_shard.as_ref().and_then(|it| it.policies.get(&NAMESPACE));
        match (self.mutant, sealed) {
            (Some(Mutant::RemoveParentEntry), _) => {
                progress.shards.retain(|&id, _| Some(id) != tree().parent(region.shard));
            }
            (Some(Mutant::SealedShardPublishes), Some(recorded)) => {
                let state = region.standing(recorded, |it| it.to_publish(region.index));
                progress.update(FIRST_SHARD, state);
            }
            _ => {}
        }
    }

    /// A forced home writes without a lease only until it learns that another holder has followed it.
    pub(super) fn check_isolated(&mut self, at: usize) {
        let (region, recorded) = (&self.regions[at], self.regions[at].recorded());
        let (epoch, members) = (recorded.epoch(), &region.state.members);
        let is_valid =
            |it: &(_, u64)| it.0 == epoch && region.monotonic(self.now) < it.1 + LEASE_MS;
        let has_followed = |progress: &Progress| {
            let incarnation = members.get(progress.region).incarnation;
            let mut own = progress.shards.iter().filter(|it| tree().is_within(region.shard, *it.0));
            progress.region != region.id
                && recorded.version().holds(progress.region)
                && own.any(|(_, it)| (it.incarnation, it.stamp.epoch) == (incarnation, epoch))
        };
        if epoch.kind() == EpochKind::Forced
            && recorded.version().settings.on_isolation == OnIsolation::ReadOnly
            && *members == region.catalog.members
            && members.iter().all(|(_, it)| it.state == MemberState::Active)
            && !region.leader.leases.values().any(is_valid)
            && KEYS.iter().any(|key| self.admits(at, key))
            && region.catalog.all_progress().any(has_followed)
        {
            self.fail(
                Invariant::OneWriter,
                format!("{at} is isolated, and writes in epoch {epoch}"),
            );
        }
    }
}
