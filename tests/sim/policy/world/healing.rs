//! The end of a history: all faults are healed, and every change of the policy must finish.

use tombolo_core::{
    Dot, Rule,
    bounded::{Counter, restock::Mark},
    policy::{FailoverMode, Stage},
};

use super::{LEASE_MS, World};
use crate::{
    invariant::Invariant,
    policy::{
        region::{Region, id_of},
        step::ALL,
    },
    region::NAMESPACE,
};

const ROUNDS_MAX: usize = 60;
/// The rounds without a change after which nothing more can happen: for reports, and for leases.
const QUIET_ROUNDS: usize = 2;

impl World {
    pub(super) fn heal(&mut self) {
        self.note(|| "all links and logs work again".to_owned());
        self.partition = 0;
        self.in_all_parts(|it| it.restocks.young_receipt = None);
        self.regions.iter_mut().for_each(|it| it.neglected = 0);
        self.links.iter_mut().flatten().for_each(|link| link.is_delayed = false);
        self.regions.iter_mut().for_each(|it| (it.is_paced, it.is_interrupted) = (false, false));
        self.in_all_parts(|it| it.among(ALL).for_each(|at| it.resume(at)));
        self.finish_splits();
        self.settle();
        if let Some(at) = self.among(ALL).find(|&at| self.regions[at].started.is_rewound) {
            self.recover(at);
            self.readmit(at);
            self.settle();
        }
        if self.participants().count() < self.regions.len() {
            let can_settle = |it: &mut Self| {
                it.needs_no_fenced_region() && it.among(ALL).all(|at| !it.has_lost_own_writes(at))
            };
            if !self.in_all_parts(can_settle).contains(&false) {
                self.counts.count("histories that settle with fenced regions");
                self.in_all_parts(Self::check_settled);
            }
            self.note(|| "the fenced regions return".to_owned());
            for at in self.among(ALL) {
                if !self.participates(&self.regions[at]) {
                    self.readmit(at);
                    self.settle();
                }
            }
        }
        for at in self.among(ALL) {
            if self.in_all_parts(|it| it.has_lost_own_writes(at)).contains(&true) {
                self.counts.count("newcomers whose earlier writes were lost");
                self.recover(at);
                self.settle();
            }
        }
        if self.participants().count() < self.regions.len() {
            self.fail(Invariant::Settles, "a region does not return".to_owned());
        }
        self.in_all_parts(Self::check_settled);
        if self.namespace.rule == Rule::Bounded {
            self.in_part_of(super::rights::KEY, Self::sell_out);
        }
    }

    pub(super) fn settle(&mut self) {
        let mut quiet = 0;
        for _ in 0..ROUNDS_MAX {
            let before = self.changes;
            self.now += 2 * LEASE_MS;
            self.round(ALL, ALL);
            self.in_all_parts(Self::check_homes);
            self.resume_home();
            quiet = if self.changes == before { quiet + 1 } else { 0 };
            if quiet == QUIET_ROUNDS || self.finding.is_some() {
                return;
            }
        }
        self.fail(
            Invariant::Settles,
            format!("the regions still change after {ROUNDS_MAX} rounds"),
        );
    }

    /// Whether a region is added again, and its earlier writes have ended in fenced regions.
    fn has_lost_own_writes(&self, at: usize) -> bool {
        let (region, safe) = (&self.regions[at], &self.oracle.safe);
        let is_lost = |dot: &Dot| dot.actor == region.actor() && !safe.covers(*dot);
        region.stage() == Stage::Seeding && self.oracle.endangered.iter().any(is_lost)
    }

    /// Whether a holder with the data remains, and a majority if an epoch needs one.
    fn needs_no_fenced_region(&self) -> bool {
        let holders = self.among(ALL).filter(|&at| self.oracle.is_listed(id_of(at))).count();
        let present = self.participants().filter(|it| self.oracle.is_listed(it.id));
        let stages: Vec<Stage> = present.map(Region::stage).collect();
        let has_had_quorum =
            self.oracle.versions.iter().any(|it| it.settings.failover == FailoverMode::Auto);
        stages.contains(&Stage::Holding) && (!has_had_quorum || holders < 2 * stages.len())
    }

    fn check_settled(&mut self) {
        if self.oracle.is_deleted {
            return self.check_deleted();
        }
        let finding = self.participants().find_map(|region| {
            let (id, recorded, frontier) = (region.id, region.recorded(), region.frontier());
            let is_listed = self.oracle.is_listed(id);
            let is_home = is_listed && recorded.policy.writers.homes.include(id);
            let stage = if is_listed { Stage::Holding } else { Stage::Absent };
            // The pending restocks of a fenced region keep their marks until they are reclaimed.
            let records = || region.state.records_in(NAMESPACE);
            let counter = Counter::new(records(), &region.state.members);
            let is_needed = |key: &[u8]| Mark::from_key(key).is_some_and(|it| counter.needs(&it));
            let has_tombstone = records().any(|(key, it)| it.is_dead() && !is_needed(key));
            let (invariant, problem) = if recorded.stage != stage {
                (Invariant::Settles, format!("is {}", recorded.stage.name()))
            } else if is_home && !recorded.is_open {
                (Invariant::Settles, "is a home, and closed".to_owned())
            } else if is_listed && !frontier.covers_all(&self.oracle.safe) {
                let is_anywhere =
                    self.participants().any(|it| it.frontier().covers_all(&self.oracle.safe));
                let invariant =
                    if is_anywhere { Invariant::Convergence } else { Invariant::NoLostWrite };
                (invariant, format!("has {frontier} instead of {}", self.oracle.safe))
            } else if has_tombstone {
                (Invariant::NoTombstones, "has a tombstone".to_owned())
            } else {
                return None;
            };
            let next = region.standing(recorded, |it| it.next());
            Some((invariant, format!("after healing, {id} {problem}; next: {next:?}")))
        });
        self.finding = self.finding.take().or(finding);
    }
}
