//! Histories in which shards split.

use tombolo_sim::{Counts, History, Mutant, check_history, run_history};

use crate::run_until_covered;

const MUTANT_SEEDS: u64 = 4_000;

fn history(seed: u64) -> History {
    History::generate(seed, [2, 3, 5][usize::try_from(seed % 3).expect("small")]).with_splits(seed)
}

#[test]
fn regions_that_split_at_any_time_satisfy_all_invariants() {
    let mut counts = Counts::default();
    run_until_covered(|seed| {
        counts.add(&check_history(seed, history(seed), None).unwrap_or_else(|it| panic!("{it}")));
        vec![
            ("splits of children", counts.splits_of_children),
            ("splits of joining regions", counts.joining_splits),
            ("splits of fenced regions", counts.fenced_splits),
            ("splits of old copies without `recover`", counts.rewound_splits),
            ("splits during repairs", counts.repairing_splits),
            ("refused seals", counts.refused_seals),
            ("commands after seals", counts.commands_after_seals),
            ("late changes with other keys", counts.foreign_changes),
            ("rejected writes of other keys", counts.foreign_writes),
            ("backups with fewer shards", counts.coarser_backups),
            ("copies with fewer shards", counts.coarser_copies),
            ("reads that wait", counts.waiting_reads),
            ("sessions with lost writes", counts.sessions_with_lost_writes),
        ]
    });
}

/// Shortens the search for a bug that few seeds catch.
fn promising_seed(mutant: Mutant) -> u64 {
    match mutant {
        Mutant::SealWhileFolding => 97,
        Mutant::ReuseShardIds | Mutant::LinkParentAndChild => 135,
        Mutant::RecoverBeforeSplit => 1269,
        _ => 0,
    }
}

#[test]
fn every_wrong_rule_of_splitting_is_caught() {
    for (mutant, invariant) in Mutant::OF_SPLITS {
        let caught = (promising_seed(mutant)..MUTANT_SEEDS).find(|&seed| {
            run_history(&history(seed), Some(mutant)).is_err_and(|it| it.invariant == invariant)
                && run_history(&history(seed), None).is_ok()
        });
        println!("{mutant:?}: seed {caught:?}");
        assert!(caught.is_some(), "{mutant:?} is not caught by {invariant:?}");
    }
}
