//! Lists of runs.

use crate::plan::{Nemesis, Plan, Rule, Sabotage, Workload, ZONED_NODES};
use clap::ValueEnum;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

/// A run of a suite: workload, nemesis, regions, nodes per region, seconds.
type QuickRun = (Workload, Nemesis, usize, u16, u64);

/// At most 20 minutes on two cores: every workload, every kind of nemesis, 2, 3 and 5 regions.
const QUICK: [QuickRun; 36] = [
    (Workload::Register, Nemesis::Partition, 2, 3, 18),
    (Workload::Register, Nemesis::LeaderKill, 2, 3, 18),
    (Workload::Register, Nemesis::Pause, 2, 3, 20),
    (Workload::Register, Nemesis::Isolation, 2, 3, 12),
    (Workload::GSet, Nemesis::Isolation, 3, 3, 21),
    (Workload::GSet, Nemesis::Bridge, 5, 1, 21),
    (Workload::GSet, Nemesis::LongIsolation, 2, 3, 22),
    (Workload::Delete, Nemesis::Bridge, 3, 3, 21),
    (Workload::Delete, Nemesis::LongIsolation, 3, 1, 22),
    (Workload::Delete, Nemesis::RepairKill, 2, 3, 25),
    (Workload::Sessions, Nemesis::LeaderKill, 2, 3, 20),
    (Workload::Sessions, Nemesis::Storm, 3, 3, 15),
    (Workload::Typed, Nemesis::Partition, 2, 3, 20),
    (Workload::Typed, Nemesis::LongIsolation, 2, 3, 22),
    (Workload::Register, Nemesis::PowerLoss, 2, 3, 18),
    (Workload::Register, Nemesis::RegionPowerLoss, 2, 3, 16),
    (Workload::GSet, Nemesis::RegionPowerLoss, 2, 3, 14),
    (Workload::Members, Nemesis::DiskError, 2, 3, 14),
    (Workload::Fields, Nemesis::DiskFull, 2, 3, 12),
    (Workload::Register, Nemesis::BitFlip, 1, 3, 20),
    (Workload::Register, Nemesis::OldImage, 1, 3, 18),
    (Workload::Register, Nemesis::ClockJump, 2, 3, 17),
    (Workload::Delete, Nemesis::ClockJump, 2, 3, 17),
    (Workload::Sessions, Nemesis::LossyLinks, 3, 3, 18),
    (Workload::Register, Nemesis::NewRoot, 2, 3, 16),
    (Workload::Register, Nemesis::LostDisk, 1, 3, 20),
    (Workload::Register, Nemesis::Resize, 1, 3, 15),
    (Workload::Home, Nemesis::LeaderKill, 2, 3, 20),
    (Workload::Stock, Nemesis::Isolation, 3, 1, 18),
    (Workload::Residency, Nemesis::Bridge, 3, 1, 18),
    (Workload::Register, Nemesis::Zones, 1, ZONED_NODES, ZONES_SECS),
    (Workload::Register, Nemesis::Split, 2, 3, SPLIT_SECS),
    (Workload::Register, Nemesis::Renewal, 1, 3, 10),
    (Workload::Bank, Nemesis::Split, 2, 3, SPLIT_SECS),
    (Workload::ListAppend, Nemesis::Mixed, 1, 3, 24),
    (Workload::GSet, Nemesis::ThinLinks, 2, 3, 14),
];

/// The last quick runs: workload, nemesis, seconds, and whether the clients are busy. The others of
/// them have a past, which takes a minute.
const QUICK_LAST: [(Workload, Nemesis, u64, bool); 4] = [
    (Workload::Lock, Nemesis::Mixed, 24, false),
    (Workload::Documents, Nemesis::Storm, 14, false),
    (Workload::Register, Nemesis::LeaderKill, 18, true),
    (Workload::Sink, Nemesis::All, PAST_SECS, false),
];

/// Runs with an injected error, which the checkers must detect.
const SABOTAGE_RUNS: [(Workload, Nemesis, Sabotage); 5] = [
    // Only a partitioned node returns values that are stale enough.
    (Workload::Register, Nemesis::Partition, Sabotage::LocalReads),
    (Workload::GSet, Nemesis::None, Sabotage::LostAdd),
    (Workload::Delete, Nemesis::None, Sabotage::Resurrection),
    (Workload::Sessions, Nemesis::None, Sabotage::ForgottenTokens),
    (Workload::ListAppend, Nemesis::None, Sabotage::UncheckedReads),
];
const SABOTAGE_SECS: u64 = 8;
const NIGHTLY_SECS: u64 = 40;
const ZONES_SECS: u64 = 15;
const SPLIT_SECS: u64 = 15;
const PAST_SECS: u64 = 30;

/// Returns the runs of the quick suite. `base` has the common settings.
pub(crate) fn quick(base: &Plan) -> Vec<Plan> {
    let rules = [Rule::Lww, Rule::Siblings];
    let sabotaged = SABOTAGE_RUNS.into_iter().map(|(workload, nemesis, sabotage)| Plan {
        workload,
        nemesis,
        sabotage: Some(sabotage),
        secs: SABOTAGE_SECS,
        ..base.clone()
    });
    let regular =
        QUICK.into_iter().zip(0..).map(|((workload, nemesis, regions, nodes, secs), number)| {
            // The rule has no effect on registers, because only one region writes each. Counters
            // have their own rule.
            let rule = match workload {
                Workload::Register
                | Workload::Typed
                | Workload::Members
                | Workload::Fields
                | Workload::Home
                | Workload::Stock
                | Workload::Lock
                | Workload::Documents
                | Workload::Sink => Rule::Lww,
                Workload::GSet
                | Workload::Delete
                | Workload::Sessions
                | Workload::Residency
                | Workload::Bank
                | Workload::ListAppend => rules[number % rules.len()],
            };
            let seed = base.seed + number as u64;
            Plan { workload, nemesis, regions, nodes, secs, rule, seed, ..base.clone() }
        });
    let last =
        QUICK_LAST.into_iter().zip(base.seed..).map(|((workload, nemesis, secs, busy), seed)| {
            // Two cores keep only one region busy.
            let (regions, past) = if busy { (1, base.past) } else { (base.regions, true) };
            Plan { workload, nemesis, secs, busy, seed, regions, past, ..base.clone() }
        });
    sabotaged.chain(regular).chain(last).collect()
}

/// Returns an endless sequence of runs in which a grown, restored and upgraded cluster meets all
/// nemeses. Each run depends only on its seed.
pub(crate) fn past(base: &Plan) -> impl Iterator<Item = Plan> + use<> {
    let base = base.clone();
    (base.seed..).map(move |seed| {
        let workloads = Workload::of_seeds();
        let workload = workloads[usize::try_from(seed).unwrap_or(0) % workloads.len()];
        let rule = if seed.is_multiple_of(3) { Rule::Siblings } else { Rule::Lww };
        // The modulus is not that of the workloads, so that each meets both sizes.
        let regions = if seed % 7 < 5 { 2 } else { 3 };
        let (nemesis, secs) = (Nemesis::All, PAST_SECS);
        Plan { workload, nemesis, rule, regions, nodes: 3, secs, seed, past: true, ..base.clone() }
    })
}

/// As [`past`], with moves and lost zones in regions of six nodes. The runs have a past if `base` has.
pub(crate) fn zones(base: &Plan) -> impl Iterator<Item = Plan> + use<> {
    let has_past = base.past;
    past(base).map(move |plan| Plan {
        nemesis: Nemesis::Zones,
        regions: if plan.workload.has_policy() || plan.workload == Workload::Sessions {
            2
        } else {
            1
        },
        nodes: ZONED_NODES,
        secs: ZONES_SECS,
        short_log: plan.short_log || plan.seed.is_multiple_of(4),
        past: has_past,
        ..plan
    })
}

/// As [`zones`], with splits of two or three shards. Some runs have six nodes in one region.
pub(crate) fn split(base: &Plan) -> impl Iterator<Item = Plan> + use<> {
    zones(base).map(|plan| {
        let is_zoned = plan.regions == 1 && plan.seed.is_multiple_of(3);
        let (regions, nodes) = if is_zoned { (1, ZONED_NODES) } else { (2, 3) };
        let shards = if plan.seed % 3 == 1 { 3 } else { 2 };
        Plan { nemesis: Nemesis::Split, regions, nodes, shards, secs: SPLIT_SECS, ..plan }
    })
}

/// Returns an endless sequence of runs, which combines every workload with each of these nemeses.
/// The other parameters depend on the seed of each run. Consecutive runs differ in workload and
/// nemesis, and each night starts with a different combination.
pub(crate) fn nightly(base: &Plan, nemeses: &[Nemesis]) -> impl Iterator<Item = Plan> + use<> {
    let workloads = Workload::value_variants();
    let pairs: Vec<(Workload, Nemesis)> = (0..nemeses.len())
        .flat_map(|shift| {
            workloads.iter().copied().zip(nemeses.iter().copied().cycle().skip(shift))
        })
        .collect();
    let base = base.clone();
    (base.seed..).map(move |seed| {
        let index = usize::try_from(seed).unwrap_or(0) % pairs.len();
        let (workload, nemesis) = pairs[index];
        let mut rng = StdRng::seed_from_u64(seed);
        let shapes: &[(usize, u16)] = match nemesis {
            Nemesis::Bridge => &[(3, 3), (5, 1)],
            Nemesis::Isolation | Nemesis::LongIsolation | Nemesis::ThinLinks => {
                &[(2, 3), (3, 1), (3, 3)]
            }
            Nemesis::RepairKill | Nemesis::Storm | Nemesis::All => &[(2, 3), (3, 3)],
            _ if nemesis.needs_zones() => &[(2, ZONED_NODES)],
            _ if workload.has_policy() => &[(2, 3), (3, 3)],
            _ => &[(1, 3), (2, 3)],
        };
        let (regions, nodes) = *shapes.choose(&mut rng).unwrap_or(&(2, 3));
        let rule = if rng.random() { Rule::Lww } else { Rule::Siblings };
        let (secs, short_log) = (NIGHTLY_SECS, rng.random());
        let past = base.past || nemesis == Nemesis::All;
        Plan {
            workload,
            nemesis,
            regions,
            nodes,
            rule,
            secs,
            short_log,
            past,
            seed,
            ..base.clone()
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn the_quick_suite_has_every_workload_and_a_busy_run() {
        let plans = quick(&Plan::example());
        assert_eq!(plans.iter().find_map(Plan::unsupported_reason), None);
        assert!(plans.iter().any(|plan| plan.busy));
        for workload in Workload::value_variants() {
            assert!(plans.iter().any(|plan| plan.workload == *workload), "{workload:?}");
        }
    }

    #[test]
    fn nightly_runs_cover_every_workload_under_every_nemesis() {
        let base = Plan::example();
        let nemeses = Nemesis::value_variants();
        let count = Workload::value_variants().len() * nemeses.len();
        let pair = |plan: Plan| format!("{:?} {:?}", plan.workload, plan.nemesis);
        let pairs: BTreeSet<String> = nightly(&base, nemeses).take(count).map(pair).collect();
        assert_eq!(pairs.len(), count);
    }
}
