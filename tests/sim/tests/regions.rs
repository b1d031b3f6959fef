//! The seeds of every test run, and proof that the checks are effective.

use tombolo_core::Rule;
use tombolo_sim::{
    Counts, History, Mutant, Step, check,
    invariant::Invariant,
    mutant::Detection,
    run, run_history,
    step::{Event, seeding},
};

use crate::run_until_covered;

/// Number of seeds that must catch every common mutant, with all numbers of regions in turn.
const MUTANT_SEEDS: u64 = 4_000;
const REGIONS: [u16; 3] = [2, 3, 5];

/// Panics with the shortest history that fails.
fn run_seeds(regions: u16) {
    let mut counts = Counts::default();
    run_until_covered(|seed| {
        counts.add(&check(seed, regions, None).unwrap_or_else(|failure| panic!("{failure}")));
        required_events(&counts, regions)
    });
}

fn required_events(counts: &Counts, regions: u16) -> Vec<(&'static str, u64)> {
    let mut events = vec![
        ("repairs", counts.repairs),
        ("lost values that were regained", counts.losses),
        ("interrupted repairs", counts.interrupted_repairs),
        ("steps with staged records", counts.staged),
        ("steps with records being folded in", counts.folding),
        ("writes during these steps", counts.folding_writes),
        ("changes that were trimmed early", counts.trimmed),
        ("collected tombstones", counts.collected),
        ("merged values", counts.merged),
        ("outdated results of merges", counts.outdated_merges),
        ("removed entries of indexes", counts.removed_entries),
        ("crashes", counts.crashes),
        ("restores", counts.restores),
        ("restores without `recover`", counts.rewinds),
        ("recoveries after a loss of all data", counts.imports),
        ("restores of the whole cluster", counts.cluster_restores),
        ("recoveries with abandoned writes", counts.abandoned),
        ("writes that a recovery rescued", counts.rescued),
        ("forked histories", counts.forks),
        ("joins", counts.joins),
        ("repeated requests with stored results", counts.repeated_requests),
        ("requests that two regions executed", counts.duplicates),
        ("reverted additions", counts.reversals),
        ("ignored reports", counts.ignored_reports),
        ("false claims", counts.false_claims),
    ];
    if regions > 2 {
        events.extend([
            ("fences", counts.fences),
            ("regions that start over", counts.start_overs),
            ("writes for review", counts.reviewed),
            ("forwarded reports", counts.forwarded_reports),
        ]);
    }
    events
}

#[test]
fn two_regions_satisfy_all_invariants() {
    run_seeds(2);
}

#[test]
fn three_regions_satisfy_all_invariants() {
    run_seeds(3);
}

#[test]
fn five_regions_satisfy_all_invariants() {
    run_seeds(5);
}

#[test]
fn documents_satisfy_all_invariants() {
    let mut counts = Counts::default();
    for (seed, regions) in (0..60).zip(REGIONS.into_iter().cycle()) {
        let history = History { rule: Rule::Json, ..History::generate(seed, regions) };
        counts.add(&run_history(&history, None).unwrap_or_else(|it| panic!("seed {seed}: {it:?}")));
    }
    assert!(counts.repairs > 20 && counts.collected > 20 && counts.duplicates > 20, "{counts:?}");
    assert!(counts.expired > 0 && counts.removed_entries > 20, "{counts:?}");
}

#[test]
fn lost_values_are_kept_and_regained_under_every_rule() {
    for rule in Rule::ALL.into_iter().filter(|it| *it != Rule::Bounded) {
        let mut counts = Counts::default();
        for (seed, regions) in (0..400).zip(REGIONS.into_iter().cycle()) {
            let history = History { rule, ..History::generate(seed, regions) };
            counts.add(
                &run_history(&history, None)
                    .unwrap_or_else(|it| panic!("{rule:?}, seed {seed}: {it:?}")),
            );
            if counts.losses >= 100 {
                break;
            }
        }
        assert!(counts.losses >= 100, "{rule:?}: {counts:?}");
    }
}

#[test]
fn every_bug_of_documents_is_caught() {
    for (mutant, invariant) in Mutant::OF_DOCUMENTS {
        let caught = (0..MUTANT_SEEDS).zip(REGIONS.into_iter().cycle()).find(|&(seed, regions)| {
            let history = History { rule: Rule::Json, ..History::generate(seed, regions) };
            run_history(&history, Some(mutant)).is_err_and(|it| it.invariant == invariant)
                && run_history(&history, None).is_ok()
        });
        println!("{mutant:?}: seed and regions {caught:?}");
        assert!(caught.is_some(), "{mutant:?} is not caught by {invariant:?}");
    }
}

#[test]
fn a_seed_determines_the_history_and_its_outcome() {
    for regions in REGIONS {
        assert_eq!(History::generate(7, regions), History::generate(7, regions));
        assert_eq!(run(7, regions, None), run(7, regions, None));
    }
}

/// A seed that catches a bug which few seeds catch. It only shortens the search: after a change of
/// the histories, `every_common_bug_is_caught` prints the new ones.
fn promising_seed(mutant: Mutant) -> u64 {
    match mutant {
        Mutant::ServeWhileFolding => 26,
        Mutant::ForwardNoReports => 28,
        Mutant::WriteAfterOneRepair => 38,
        Mutant::MergeChangedInputs => 110,
        Mutant::IgnoreTrimmed => 196,
        Mutant::ExpireAsDeletion => 512,
        Mutant::IgnoreFencedReports => 703,
        Mutant::ReorderDecisions => 3413,
        _ => 0,
    }
}

/// Searches all seeds for one that catches a bug, beginning with the promising one.
fn first_caught(mutant: Mutant) -> Option<Detection> {
    let seeds = (0..MUTANT_SEEDS).zip(REGIONS.into_iter().cycle());
    let (before, rest): (Vec<_>, Vec<_>) = seeds.partition(|it| it.0 < promising_seed(mutant));
    rest.into_iter().chain(before).find_map(|(seed, regions)| {
        let violation = run(seed, regions, Some(mutant)).err()?;
        assert_eq!(run(seed, regions, None).err(), None, "seed {seed} fails without a bug");
        Some(Detection { mutant, invariant: violation.invariant, seed, regions })
    })
}

#[test]
fn every_common_bug_is_caught() {
    let mut missed = Vec::new();
    println!("{:<24} {:<18} {:>5}  regions", "bug", "caught by", "seed");
    for mutant in Mutant::COMMON {
        match first_caught(mutant) {
            Some(Detection { invariant, seed, regions, .. }) => {
                let (mutant, invariant) = (mutant.name(), format!("{invariant:?}"));
                println!("{mutant:<24} {invariant:<18} {seed:>5}  {regions}");
            }
            None => missed.push(mutant),
        }
    }
    assert!(missed.is_empty(), "not caught within {MUTANT_SEEDS} seeds: {missed:?}");
}

#[test]
fn a_minimized_history_is_shorter_and_still_fails() {
    let Detection { seed, regions, .. } = first_caught(Mutant::CollectImmediately).unwrap();
    let failure = check(seed, regions, Some(Mutant::CollectImmediately)).unwrap_err();
    let original = History::generate(seed, regions);
    assert!(failure.history.steps.len() < original.steps.len() / 4, "{failure}");
    assert!(!failure.trace.is_empty());
}

fn write(at: u8, delete: bool) -> Event {
    Event::Write { at, keys: (0, 0), pair: false, delete: (delete, false), expires: false }
}

fn commit(at: u8) -> Event {
    Event::Commit { at, count: 4 }
}

fn history(events: &[Event]) -> History {
    history_of(2, events)
}

fn history_of(regions: u16, events: &[Event]) -> History {
    let steps = events.iter().map(|&event| Step { wait_ms: 600, event }).collect();
    History {
        regions,
        rule: Rule::Siblings,
        batch: 1,
        page: 1,
        pauses_streams: true,
        followed_key: 0,
        level: tombolo_core::level::NEWEST,
        steps,
    }
}

/// The shortest history in which the merge of an interrupted repair is committed after the next
/// repair has compared. Random histories need about 30,000 seeds to reach it.
fn late_merge() -> History {
    let messages = |requests, replies| Event::RepairMessages { at: 0, requests, replies };
    history(&[
        write(0, false),
        commit(0),
        write(1, false),
        commit(1),
        // The first repair copies the other region's value, and is interrupted before the commit.
        Event::RequestRepair { puller: 0, source: 1, compare_only: false },
        Event::Tick { at: 0 },
        commit(0),
        messages(1, 1),
        messages(2, 1),
        Event::ResetRepair { at: 0 },
        // The other region deletes its value, so it only has this region's value.
        write(1, true),
        commit(1),
        sync(1, 0),
        sync(1, 0),
        Event::Tick { at: 0 },
        messages(1, 1),
        messages(1, 4),
        commit(0),
    ])
}

#[test]
fn a_late_merge_does_not_restore_deleted_values() {
    let history = late_merge();
    let violation = run_history(&history, Some(Mutant::CompareEarly)).unwrap_err();
    assert_eq!(violation.invariant, Invariant::NoResurrection);
    run_history(&history, None).unwrap();
}

fn write_key(at: u8, key: u8, delete: bool) -> Event {
    Event::Write { at, keys: (key, 0), pair: false, delete: (delete, false), expires: false }
}

/// The second region repairs from the first, and is interrupted after the first page is staged.
fn interrupted_repair() -> Vec<Event> {
    vec![
        Event::RequestRepair { puller: 1, source: 0, compare_only: false },
        Event::Tick { at: 1 },
        commit(1),
        Event::RepairMessages { at: 1, requests: 1, replies: 1 },
        Event::RepairMessages { at: 1, requests: 2, replies: 1 },
        commit(1),
        Event::ResetRepair { at: 1 },
    ]
}

fn complete_repair(source: u8) -> Vec<Event> {
    vec![
        Event::RequestRepair { puller: 1, source, compare_only: false },
        Event::Tick { at: 1 },
        Event::Repair { at: 1, rounds: 9 },
    ]
}

/// A region returns through a peer that is fenced, but has not recorded this. The peer never
/// records the fence of a further region, for which the returning region could wait forever. Random
/// histories need about 500,000 seeds to reach this.
#[test]
fn a_returning_region_does_not_wait_for_a_fenced_region() {
    assert_eq!(run_history(&History::without_merges(120_008_981, 5), None).err(), None);
}

/// The source of an interrupted repair is fenced.
#[test]
fn staged_records_of_a_fenced_region_are_dropped() {
    let history = history_of(
        3,
        &[
            vec![write_key(0, 3, false), commit(0)],
            interrupted_repair(),
            vec![Event::Fence { at: 0 }],
            apply_membership(&[1, 2]),
            // This key is in the same leaf.
            vec![write_key(2, 4, false), commit(2)],
            complete_repair(2),
        ]
        .concat(),
    );
    assert!(run_history(&history, None).unwrap().staged > 0);
    // The next comparison usually corrects the error, so only few seeds catch this bug. This one needs puts that
    // leave no entry in the ledger.
    let history =
        History { level: tombolo_core::level::FIFTH, ..History::without_merges(11_129, 5) };
    assert_eq!(run_history(&history, None).err(), None);
    assert!(run_history(&history, Some(Mutant::KeepStaged)).is_err());
}

/// A stream delivers the value that an interrupted repair had staged, and then a newer one.
#[test]
fn staged_records_that_no_longer_differ_are_discarded() {
    let history = history_of(
        2,
        &[
            vec![write_key(0, 0, false), commit(0)],
            interrupted_repair(),
            vec![write_key(0, 0, false), commit(0), sync(1, 0), sync(1, 0)],
            vec![write_key(0, 1, false), commit(0)],
            complete_repair(0),
        ]
        .concat(),
    );
    assert_caught(&history, Mutant::KeepOutdatedRecords, &[Invariant::NoResurrection]);
}

#[test]
fn restoring_an_old_copy_does_not_restore_values_whose_tombstones_were_collected() {
    let history = history(&[
        write(1, false),
        commit(1),
        sync(0, 1),
        sync(0, 1),
        Event::Backup { at: 0 },
        write(1, true),
        commit(1),
        sync(0, 1),
        sync(1, 0),
        sync(0, 1),
        sync(1, 0),
        Event::CollectTombstones { at: 1 },
        commit(1),
        Event::TrimStable { at: 1 },
        commit(1),
        Event::Restore { at: 0 },
    ]);
    assert_eq!(run_history(&history, None).unwrap().restores, 1);
    let violation = run_history(&history, Some(Mutant::IgnoreAbsentValues)).unwrap_err();
    assert_eq!(violation.invariant, Invariant::NoResurrection);
}

/// The second region loses its data, and is recovered with a backup or without one.
fn import(back: Option<u8>) -> Vec<Event> {
    [vec![Event::Import { at: 1, back }], seeding(1, 2)].concat()
}

#[test]
fn a_backup_provides_unreplicated_writes_unless_a_recovery_has_given_them_up() {
    let backed_up = vec![write(1, false), commit(1), Event::Export { at: 1 }];
    let surviving = history(&[backed_up.clone(), import(Some(0))].concat());
    let Counts { rescued, lost, abandoned, .. } = run_history(&surviving, None).unwrap();
    assert_eq!((rescued, lost, abandoned), (1, 0, 0));

    let given_up = history(&[backed_up, import(None), import(Some(0))].concat());
    let Counts { rescued, reviewed, abandoned, .. } = run_history(&given_up, None).unwrap();
    assert_eq!((rescued, abandoned), (0, 1));
    assert!(reviewed > 0);
    assert_caught(&given_up, Mutant::KeepAbandonedWrites, &[Invariant::NoResurrection]);
}

#[test]
fn a_backup_from_after_the_one_that_the_cluster_has_restored_deletes_nothing() {
    let history = history(
        &[
            vec![write(0, false), commit(0), Event::Export { at: 0 }],
            vec![write(0, true), commit(0), Event::Export { at: 0 }],
            vec![Event::RestoreCluster { at: 0, back: 1 }, Event::Join { at: 1 }],
            seeding(1, 2),
            import(Some(0)),
        ]
        .concat(),
    );
    assert_eq!(run_history(&history, None).unwrap().abandoned, 1);
    assert_caught(&history, Mutant::KeepAbandonedWrites, &[Invariant::NoLostWrite]);
}

fn sync(puller: u8, source: u8) -> Event {
    Event::Sync { puller, source }
}

/// Regions receive the next decision, and record it.
fn apply_membership(regions: &[u8]) -> Vec<Event> {
    let events = |&at: &u8| [Event::ApplyMembership { at, skip: 0 }, commit(at)];
    regions.iter().flat_map(events).collect()
}

fn assert_caught(history: &History, mutant: Mutant, invariants: &[Invariant]) {
    assert_eq!(run_history(history, None).err(), None);
    let violated = run_history(history, Some(mutant)).err().map(|violation| violation.invariant);
    assert!(violated.is_some_and(|violated| invariants.contains(&violated)), "{violated:?}");
}

/// The third region joins through the first. The second has not recorded it.
#[test]
fn a_report_that_names_an_unknown_region_is_ignored() {
    let history = history_of(
        2,
        &[
            vec![Event::Join { at: 2 }],
            apply_membership(&[0]),
            vec![
                Event::Repair { at: 2, rounds: 9 },
                commit(2),
                write(0, true),
                commit(0),
                sync(1, 0),
                Event::CollectTombstones { at: 1 },
                commit(1),
            ],
        ]
        .concat(),
    );
    assert_caught(&history, Mutant::AcceptUnknownMembers, &[Invariant::StableSound]);
}

/// The fourth region is fenced. The third has not recorded this, pulls a write from it, and is then
/// fenced, too, which the second has not recorded. The first region must still expect that write.
#[test]
fn a_fenced_region_is_required_while_another_may_forward_its_writes() {
    let history = history_of(
        4,
        &[
            vec![Event::Fence { at: 3 }],
            apply_membership(&[0, 1]),
            vec![
                sync(0, 1),
                write(3, false),
                commit(3),
                sync(2, 3),
                write(0, true),
                commit(0),
                sync(2, 0),
                sync(0, 2),
                sync(1, 0),
                sync(0, 1),
                Event::Fence { at: 2 },
            ],
            apply_membership(&[0]),
            vec![Event::CollectTombstones { at: 0 }, commit(0)],
        ]
        .concat(),
    );
    run_history(&history, None).unwrap();
}

/// The third region is fenced, returns, and is fenced again.
#[test]
fn reports_after_the_first_fence_of_a_region_do_not_settle_its_second_fence() {
    let history = history_of(
        3,
        &[
            vec![Event::Fence { at: 2 }],
            apply_membership(&[0, 1]),
            vec![sync(0, 1), Event::Join { at: 2 }],
            apply_membership(&[0, 1]),
            vec![Event::Tick { at: 2 }, commit(2)],
            vec![Event::Repair { at: 2, rounds: 9 }; 3],
            vec![commit(2)],
            apply_membership(&[0, 1]),
            vec![
                Event::Tick { at: 0 },
                Event::Tick { at: 1 },
                write(0, true),
                commit(0),
                sync(1, 0),
                sync(0, 1),
                write(2, false),
                commit(2),
                sync(1, 2),
                Event::Fence { at: 2 },
            ],
            apply_membership(&[0]),
            vec![Event::CollectTombstones { at: 0 }, commit(0)],
        ]
        .concat(),
    );
    let counts = run_history(&history, None).unwrap();
    assert_eq!((counts.fences, counts.start_overs), (2, 1), "{counts:?}");
}

/// The third region returns. Only the fourth has a write of its former incarnation. It forwards
/// this write to the second after the third has repaired from the second, and is then fenced.
#[test]
fn a_returning_region_repairs_again_after_another_region_is_fenced() {
    let history = history_of(
        4,
        &[
            vec![Event::Fence { at: 2 }, write(2, false), commit(2), sync(3, 2)],
            apply_membership(&[0, 1, 3]),
            vec![Event::Join { at: 2 }],
            apply_membership(&[0, 1]),
            vec![Event::Tick { at: 2 }, commit(2)],
            vec![Event::Repair { at: 2, rounds: 9 }; 3],
            vec![sync(1, 3), Event::Tick { at: 1 }, sync(1, 3), Event::Tick { at: 1 }, sync(1, 3)],
            vec![Event::Fence { at: 3 }],
            apply_membership(&[0, 1, 2]),
            vec![Event::Tick { at: 2 }, commit(2)],
        ]
        .concat(),
    );
    assert_eq!(run_history(&history, None).unwrap().start_overs, 1);
    let invariants = [Invariant::Convergence, Invariant::StableSound];
    assert_caught(&history, Mutant::RepairBeforeFence, &invariants);
}

/// The first region is fenced while it is recovered together with the second, so it never hears that the
/// second has finished. The third is then recovered, too, and waits for the first.
#[test]
fn a_returning_region_that_knows_no_active_peer_follows_one_that_has_returned() {
    let history = history_of(
        3,
        &[
            vec![Event::Import { at: 0, back: None }, Event::Import { at: 1, back: None }],
            apply_membership(&[0, 2, 2]),
            vec![Event::Fence { at: 0 }],
            apply_membership(&[1, 2]),
            vec![Event::Repair { at: 1, rounds: 20 }; 3],
            vec![Event::Import { at: 2, back: None }, Event::Join { at: 0 }],
        ]
        .concat(),
    );
    assert_eq!(run_history(&history, None).unwrap().start_overs, 1);
}
