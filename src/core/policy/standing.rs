//! Where one shard stands among the regions: which of them count, and which step is due.
//!
//! The other regions' progress may be old. Every rule therefore waits for an entry that proves its
//! condition, and takes a missing or outdated entry as no proof.

use std::collections::{BTreeMap, BTreeSet};

use super::{Progress, Recorded, ShardProgress, Stage, Step};
use crate::{
    id::{Actor, RegionId, ShardId},
    members::{MemberState, Members},
    split::ShardTree,
    vector::VersionVector,
};

/// The state of a shard at one moment, and the progress that the catalog has.
#[derive(Clone, Copy, Debug)]
pub struct Standing<'a> {
    pub tree: ShardTree,
    pub shard: ShardId,
    pub recorded: &'a Recorded,
    pub frontier: &'a VersionVector,
    pub members: &'a Members,
    /// The closed incarnations of the namespace.
    pub closed: &'a BTreeSet<Actor>,
    /// All other regions that were ever members.
    pub others: &'a BTreeSet<RegionId>,
    pub progress: &'a BTreeMap<RegionId, Progress>,
}

/// What a shard does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next {
    /// Nothing until the policy changes.
    Rest,
    Take(Step),
    /// Wait for these regions. In `Seeding` and `Returning`, a link to one of them takes the next step.
    Wait(BTreeSet<RegionId>),
    /// Open once this has been the answer for 1.25 times `isolation_after`, measured on one node. By
    /// then, the leases of these regions have ended.
    OpenAfterLeases(BTreeSet<RegionId>),
}

impl<'a> Standing<'a> {
    /// The other holders, fenced and removed ones included.
    pub fn holders(&self) -> BTreeSet<RegionId> {
        self.recorded.version().holders(self.others.iter().copied())
    }

    /// The leavers that may have writes which this shard lacks. Those that are fenced, or have returned
    /// in a new incarnation, hand nothing over.
    pub fn uncovered_leavers(&self) -> BTreeSet<RegionId> {
        let is_done = |(region, since): &(RegionId, u64)| {
            self.is_excluded(*region)
                || self.since(*region, *since).is_some_and(|it| match it.stage {
                    Stage::Leaving => self.frontier.covers_all(&it.cut),
                    Stage::Absent | Stage::Returning => true,
                    Stage::Seeding | Stage::Holding | Stage::Suspended => false,
                })
        };
        self.leavers().filter(|it| !is_done(it)).map(|(region, _)| region).collect()
    }

    /// The regions whose reports and acknowledgements count before anything is dropped.
    pub fn counted(&self) -> BTreeSet<RegionId> {
        &self.holders() | &self.uncovered_leavers()
    }

    /// The state that this shard publishes. `index` is its applied log index.
    pub fn to_publish(&self, index: u64) -> ShardProgress {
        let Recorded { local, stage, cut, is_open, takeover, erasures, .. } = self.recorded;
        let covered_cut = |(region, since)| {
            let leaver = self.since(region, since).filter(|it| it.stage == Stage::Leaving)?;
            let is_covered = *stage == Stage::Holding && self.frontier.covers_all(&leaver.cut);
            is_covered.then(|| (region, leaver.cut.clone()))
        };
        let waits_for = match self.next() {
            Next::Wait(regions) | Next::OpenAfterLeases(regions) => regions,
            Next::Rest | Next::Take(_) => BTreeSet::new(),
        };
        ShardProgress {
            incarnation: local.incarnation,
            index,
            stamp: self.recorded.stamp(),
            stage: *stage,
            cut: cut.clone(),
            is_open: *is_open,
            takeover: takeover.clone(),
            erasures: *erasures,
            old_data: self.old_data(),
            covered: self.leavers().filter_map(covered_cut).collect(),
            waits_for,
        }
    }

    pub fn next(&self) -> Next {
        let Recorded { policy, local, stage, is_open, .. } = self.recorded;
        if self.members.get(local.region).state != MemberState::Active {
            return Next::Rest;
        }
        match stage {
            Stage::Seeding | Stage::Returning => self.next_without_data(),
            Stage::Leaving => self.next_as_leaver(),
            Stage::Holding if !is_open && policy.writers.homes.include(local.region) => {
                self.next_as_writer()
            }
            Stage::Holding => {
                self.next_inheritance().map_or(Next::Rest, |it| Next::Take(Step::Inherit(it)))
            }
            Stage::Absent | Stage::Suspended => Next::Rest,
        }
    }

    /// Whether a region is known not to be a source for a newcomer: it has recorded this shard's
    /// policy, and is itself waiting for the data.
    fn is_no_source(&self, region: RegionId) -> bool {
        self.of(region).is_some_and(|it| {
            it.stamp.covers(self.recorded.stamp())
                && matches!(it.stage, Stage::Seeding | Stage::Returning)
        })
    }

    /// Whether this shard must begin by copying from a leaver: it has lost its data during the handover,
    /// and no holder has any better. It would otherwise write without what the leaver has acknowledged.
    pub fn starts_from_leaver(&self, region: RegionId) -> bool {
        1 < self.recorded.local.incarnation
            && self.better_holders().is_none()
            && self.uncovered_leavers().contains(&region)
    }

    /// A holder does without a copy only if no other region can have better data.
    fn next_without_data(&self) -> Next {
        if let Some(holders) = self.better_holders() {
            return Next::Wait(holders);
        }
        let mut leavers = self.uncovered_leavers();
        leavers.retain(|&it| self.starts_from_leaver(it));
        match self.recorded.stage {
            Stage::Seeding => wait_or(leavers, Step::Hold),
            _ if self.recorded.is_recovered && !leavers.is_empty() => Next::Take(Step::Keep),
            _ => Next::Take(Step::Hold),
        }
    }

    /// The holders that a shard without data waits for; `None` if it needs none.
    fn better_holders(&self) -> Option<BTreeSet<RegionId>> {
        let may_have_data = |&region: &RegionId| match self.members.get(region).state {
            MemberState::Removed => false,
            // It may return with the only copy.
            MemberState::Fenced => self.old_data().is_none(),
            _ => !self.is_no_source(region) || self.has_better_data(region),
        };
        let mut sources = self.holders();
        if self.recorded.is_holder() && !self.recorded.lacks_own_writes(self.frontier) {
            sources.retain(may_have_data);
            if sources.is_empty() {
                return None;
            }
        }
        Some(sources)
    }

    /// The regions from which a shard that has begun to copy needs a copy. Under version 0, the region that
    /// counts as complete may never have had the namespace, so the shard also waits for better old data.
    pub fn sources(&self) -> BTreeSet<RegionId> {
        let has_no_policy = self.recorded.version().number == 0;
        let mut sources = self.counted();
        sources.retain(|&region| {
            !self.is_no_source(region) || (has_no_policy && self.has_better_data(region))
        });
        sources
    }

    /// Of two regions with equally good old data, the first keeps its own.
    fn has_better_data(&self, region: RegionId) -> bool {
        let theirs = self.of(region).and_then(|shard| shard.old_data);
        theirs.is_some() && (self.old_data(), region) < (theirs, self.recorded.local.region)
    }

    /// See [`ShardProgress::old_data`]. A region that was never fenced comes first: it may have dropped
    /// tombstones that the data of a fenced one has not seen.
    fn old_data(&self) -> Option<(bool, u64)> {
        let Recorded { stage, is_recovered, .. } = *self.recorded;
        let has_data = stage == Stage::Returning || (stage == Stage::Seeding && is_recovered);
        has_data.then(|| (is_recovered, self.frontier.events_beyond(&VersionVector::new())))
    }

    fn next_as_leaver(&self) -> Next {
        let Recorded { local, cut, .. } = self.recorded;
        let since = self.recorded.version().leavers.get(&local.region).copied().unwrap_or(0);
        let has_covered = |region: RegionId| {
            let covered = self.since(region, since).and_then(|it| it.covered.get(&local.region));
            covered.is_some_and(|covered| covered.covers_all(cut))
        };
        let holders = self.holders();
        let present: Vec<_> = holders.iter().copied().filter(|&it| !self.is_excluded(it)).collect();
        if present.is_empty() {
            return Next::Wait(holders);
        }
        wait_or(present.into_iter().filter(|&it| !has_covered(it)), Step::Erase)
    }

    fn next_as_writer(&self) -> Next {
        let writers = &self.recorded.policy.writers;
        if writers.needs_majority {
            let holders = self.holders();
            // A holder that has lost its data may have acknowledged writes that it does not have yet.
            let is_holding = |region| self.of(region).is_some_and(|it| it.stage == Stage::Holding);
            let mut missing = holders.clone();
            missing.retain(|&it| !(is_holding(it) && self.covers_cut(it)));
            // This region is a holder, too.
            let (all, covered) = (holders.len() + 1, holders.len() + 1 - missing.len());
            if !missing.is_empty() && all < 2 * covered {
                return Next::OpenAfterLeases(missing);
            }
            return wait_or(missing, Step::Open);
        }
        let mut awaited = &writers.previous & self.others;
        // The writes of a region that has lost them are in the others. It may never have opened, so any
        // region may be an earlier writer that it has not waited for, even a leaver or a fenced one.
        let is_lost = awaited.iter().any(|&it| self.has_lost_cut(it));
        if is_lost {
            awaited.extend(self.counted());
        }
        // A leaver erases only what the holders have.
        let has_erased = |region: RegionId| {
            let since = self.recorded.version().leavers.get(&region);
            since.and_then(|&at| self.since(region, at)).is_some_and(|it| it.stage == Stage::Absent)
        };
        awaited.retain(|&it| !self.is_excluded(it) && !has_erased(it) && !self.covers_cut(it));
        if is_lost {
            let all = self.others.iter().copied().chain([self.recorded.local.region]);
            awaited.extend(all.filter(|&it| !self.is_closed(it)));
        }
        wait_or(awaited, Step::Open)
    }

    /// Whether this shard has all writes that a region had when it recorded the present epoch.
    fn covers_cut(&self, region: RegionId) -> bool {
        self.of(region).is_some_and(|it| {
            it.stamp.epoch == self.recorded.epoch() && self.frontier.covers_all(&it.cut)
        })
    }

    /// Whether a region's cut may lack writes that it has made: it is fenced, or has not taken the cut
    /// with the complete data of its present incarnation.
    fn has_lost_cut(&self, region: RegionId) -> bool {
        let has_no_cut = || self.of(region).is_some_and(|it| it.cut.is_empty());
        self.is_excluded(region) || (self.members.last_ended(region).is_some() && has_no_cut())
    }

    /// Whether no region has more writes of the ended incarnations of `region` than this shard.
    fn is_closed(&self, region: RegionId) -> bool {
        let is_closed = |ended| self.closed.iter().any(|it| it.is_or_follows(ended));
        self.members.last_ended(region).is_none_or(is_closed)
    }

    /// The other leavers, each with the version that removed it.
    fn leavers(&self) -> impl Iterator<Item = (RegionId, u64)> + use<'a> {
        let others = self.others;
        let leavers = self.recorded.version().leavers.iter();
        leavers.filter(|(region, _)| others.contains(region)).map(|(&region, &at)| (region, at))
    }

    fn is_excluded(&self, region: RegionId) -> bool {
        self.members.get(region).state.is_excluded()
    }

    /// The state of this shard in another region, in that region's present incarnation. A regressed
    /// region may no longer be in the state that it has published.
    pub fn of(&self, region: RegionId) -> Option<&'a ShardProgress> {
        let member = self.members.get(region);
        let progress =
            self.progress.get(&region).filter(|_| member.state != MemberState::Regressed);
        progress?.shard(self.tree, self.shard).filter(|it| it.incarnation == member.incarnation)
    }

    /// The same, if it has recorded at least this version.
    fn since(&self, region: RegionId, version: u64) -> Option<&'a ShardProgress> {
        self.of(region).filter(|it| version <= it.stamp.version)
    }
}

fn wait_or(regions: impl IntoIterator<Item = RegionId>, step: Step) -> Next {
    let regions: BTreeSet<_> = regions.into_iter().collect();
    if regions.is_empty() { Next::Take(step) } else { Next::Wait(regions) }
}
