//! The seeds of namespace policies in every test run, and proof that the checks are effective.

use tombolo_core::Rule;
use tombolo_sim::{
    invariant::Invariant,
    policy::{
        Counts, History,
        Incident::{DeleteNamespace, Restore, Rewind, Save, Split},
        Mutant, check, run,
        step::{
            ALL, CATALOG, COLLECT, CONFIRM, Home, Mode, PUBLISH, PULL, PUSH, RECONCILE, Start,
            Step::{self, *},
        },
        trace,
    },
};

use crate::run_until_covered;

/// Number of seeds that must catch a mutant without a written history.
const MUTANT_SEEDS: u64 = 200;

#[test]
fn all_invariants_hold_and_the_histories_reach_every_stage_and_step() {
    let stages = ["absent", "seeding", "holding", "leaving", "suspended", "returning"];
    // `Disown` needs a namespace that the cluster does not have; see the tests of the core.
    let steps = ["step hold", "step erase", "step reset", "step keep", "step open", "step inherit"];
    let events = [
        "automatic failovers",
        "busy changes",
        "confirmations",
        "crashes",
        "delayed commits",
        "deleted namespaces",
        "dropped tombstones",
        "fences",
        "forced failovers",
        "histories that settle with fenced regions",
        "forwarded writes",
        "interrupted repairs",
        "moves by prefix",
        "moves from any",
        "moves to any",
        "moves to one home",
        "ordered failovers",
        "new clusters",
        "old images that nobody notices",
        "old images of the catalog's home",
        "returns of the catalog's home",
        "passed start checks",
        "reclaims",
        "moves of the catalog",
        "regressions",
        "regressions of the catalog only",
        "restored backups",
        "repairs",
        "returns",
        "reversals",
        "sales",
        "shortfalls",
        "splits during failovers",
        "splits during moves",
        "splits of fenced regions",
        "splits of leavers",
        "splits of newcomers",
        "splits of old images",
        "splits of restored backups",
        "splits of returning regions",
        "switches of automatic failover",
        "transfers",
        "waits for a stamp",
        "waits for leases",
        "writes that a majority acknowledged",
    ];
    let mut counts = Counts::default();
    run_until_covered(|seed| {
        counts.add(&check(seed, None).unwrap_or_else(|failure| panic!("{failure}")));
        stages.into_iter().chain(steps).chain(events).map(|name| (name, counts.get(name))).collect()
    });
}

/// A repair follows a dropped tombstone, and a restock is pending during a start check.
#[test]
fn rare_histories_pass() {
    for seed in [54_151, 57_214] {
        assert_passes(&History::generate(seed, None));
    }
}

#[test]
fn a_seed_has_one_outcome() {
    for seed in 0..6 {
        let history = History::generate(seed, None);
        assert_eq!(trace(&history, None), trace(&History::generate(seed, None), None));
    }
}

#[test]
fn a_failure_is_minimized_and_names_its_replay() {
    let mutant = Some(Mutant::EraseAtOnce);
    let failure = (0..MUTANT_SEEDS).find_map(|seed| check(seed, mutant).err()).unwrap();
    assert!(failure.history.steps.len() < 15, "{failure}");
    let replay =
        format!("--policies --seed {} --verbose --policy-mutant EraseAtOnce", failure.seed);
    assert!(failure.to_string().ends_with(&replay), "{failure}");
}

/// The invariant that a mutant violates, and a history in which it does, if few seeds have one.
fn detection(mutant: Mutant) -> (Invariant, Option<History>) {
    let plain = |regions, steps: &[&[Step]]| {
        Some(written(regions, (0b111, Home::Any, Mode::Continue), steps))
    };
    let auto =
        |regions, steps: &[&[Step]]| Some(written(regions, (ALL, Home::One(1), Mode::Auto), steps));
    let bounded = |steps: &[Step]| {
        plain(3, &[steps])
            .map(|it| History { start: Start { rule: Rule::Bounded, ..it.start }, ..it })
    };
    let add = |at, amount| Add { at, amount, request: None };
    // Only region 1 has the write of the fenced region 2.
    let stranded = [Put { at: 2, key: 0 }, work(1, PULL, 0b100), Fence(2)];
    // Region 2 becomes the home without region 1.
    let failover =
        |with| [Elect(2), Round(with), Round(with), Round(with), Tick(7_000), Round(with)];
    match mutant {
        Mutant::NoStamp
        | Mutant::LeaverIngests
        | Mutant::UncheckedSender
        | Mutant::UncheckedReceiver => (Invariant::Residency, None),
        Mutant::EraseAtOnce | Mutant::EraseAfterOneHolder => (Invariant::HandoverComplete, None),
        Mutant::AddDuringHandover => (Invariant::NoLostWrite, None),
        Mutant::ForgetLeaver | Mutant::WriteBeforeCopy | Mutant::CopyFromUnfinished => {
            (Invariant::StableSound, None)
        }
        Mutant::OpenWithoutCuts => (Invariant::HomeComplete, None),
        Mutant::TimeBeforeEpoch => (Invariant::EpochWins, None),
        Mutant::LeaseNotAwaited => (Invariant::OneWriter, None),
        Mutant::CheckOnlySum
        | Mutant::ReverseInFull
        | Mutant::ConfirmAtOnce
        | Mutant::AllowDeletion
        | Mutant::TwoHeirs => (Invariant::NeverNegative, None),
        Mutant::NoStartCheck | Mutant::StartWithOldCatalog => (Invariant::OneWriter, None),
        Mutant::RestoreAnywhere => (Invariant::Residency, None),
        Mutant::RestoreKeepsPolicy => (Invariant::Settles, None),
        Mutant::ChildForgetsCut | Mutant::SealedShardPublishes => (Invariant::HomeComplete, None),
        Mutant::ReadDescendant => {
            // Only the first child has a write, and region 2 reads the cut of the second.
            let steps: [&[Step]; 2] =
                [&[split(1), Put { at: 1, key: 1 }, Move(Home::One(2))], &[Round(ALL); 3]];
            (Invariant::HomeComplete, Some(written(3, (ALL, Home::One(1), Mode::Continue), &steps)))
        }
        Mutant::IgnoreAncestor => isolated_after_force(&[split(2)]),
        Mutant::RemoveParentEntry => {
            isolated_after_force(&[split(0), split(1), Round(ALL), Crash(2)])
        }
        Mutant::RegressOneShard => {
            let steps: [&[Step]; 3] = [
                &[Incident(Save(1)), Move(Home::One(0))],
                &[Round(ALL); 3],
                &[Incident(Rewind(1)), Round(ALL)],
            ];
            (Invariant::OneWriter, Some(written(3, (ALL, Home::One(1), Mode::Continue), &steps)))
        }
        Mutant::TrustRegressed => {
            // Region 1 publishes that it has the write of the leaver, and then loses it.
            let leaves =
                [Incident(Save(1)), Put { at: 2, key: 0 }, RemoveHolder(2), follow(2, 0b1)];
            let covers = [work(1, ALL, ALL), work(0, ALL, ALL)];
            let loses = [Incident(Rewind(1)), follow(1, 0b1), follow(2, ALL)];
            (Invariant::HandoverComplete, plain(3, &[&leaves, &covers, &loses]))
        }
        Mutant::ReportAtStart => {
            // Only region 2 has the lost write, and region 1 then reports that it has made none.
            let writes = [Incident(Save(1)), Put { at: 1, key: 0 }, Delete { at: 0, key: 0 }];
            let loses = [work(2, PULL, ALL), Incident(Rewind(1)), work(1, CATALOG | PULL, 0b1)];
            (Invariant::StableSound, plain(3, &[&writes, &loses, &[work(0, PULL | COLLECT, ALL)]]))
        }
        Mutant::KeepSuspended => {
            let incidents = [Save(1), DeleteNamespace, Restore { at: 1, of: 1 }].map(Incident);
            (Invariant::Residency, plain(3, &[&[Put { at: 1, key: 0 }], &incidents]))
        }
        Mutant::CutOfOwnWrites => {
            let handover =
                [RemoveHolder(1), follow(0, 0), follow(1, 0b1), follow(0, 0b10), follow(1, 0b1)];
            (Invariant::HandoverComplete, plain(3, &[&stranded, &handover]))
        }
        Mutant::SharedRelay => (
            Invariant::Convergence,
            plain(4, &[&stranded, &[RemoveHolder(1), Partition(0b100), Round(ALL)]]),
        ),
        Mutant::ForgetFenced => {
            let removal = [Delete { at: 0, key: 0 }, RemoveHolder(2), follow(0, 0), follow(1, 0b1)];
            let reports = [work(1, PULL, 0b1), work(0, PULL | COLLECT, 0b10)];
            (Invariant::StableSound, plain(3, &[&stranded, &removal, &reports]))
        }
        Mutant::EarlierCut => {
            // Region 2 holds the namespace again, and has not published that.
            let again = [AddHolder(2), follow(0, 0), work(2, CATALOG | RECONCILE | PULL, 0b1)];
            let writes = [Put { at: 2, key: 0 }, Delete { at: 0, key: 0 }, RemoveHolder(2)];
            let steps: [&[Step]; 5] =
                [&[RemoveHolder(2)], &[Round(ALL); 4], &again, &writes, &[Round(0b11); 3]];
            (Invariant::StableSound, plain(3, &steps))
        }
        Mutant::AcknowledgeAcrossEpochs => {
            let late = [follow(1, 0b1), work(0, PULL, 0b10), work(0, PULL, 0b10)];
            (
                Invariant::HomeComplete,
                auto(
                    3,
                    &[
                        &[Put { at: 1, key: 0 }, Partition(0b10)],
                        &failover(0b101),
                        &[Partition(0)],
                        &late,
                    ],
                ),
            )
        }
        Mutant::LeaseFromReceipt => {
            let delay = Delay { from: 0, to: 1 };
            (
                Invariant::OneWriter,
                auto(3, &[&[delay, work(1, CONFIRM, 0b1)], &failover(0b101), &[delay]]),
            )
        }
        Mutant::MoveIgnoresMajority => {
            // Two moves give a higher epoch. Region 3 confirms region 2, and then region 1.
            let moves =
                [0, 1].map(|to| [Move(Home::One(to)), Round(0b11), Round(0b11), Round(0b11)]);
            let lease = [follow(3, 0b1), work(1, CONFIRM, 0b1001)];
            (Invariant::OneWriter, auto(5, &[&failover(0b11100), &moves.concat(), &lease]))
        }
        Mutant::ForceIgnoresMajority => (Invariant::HomeComplete, None),
        Mutant::ForcedHomeIgnoresSilent => {
            // The others learn of the forced failover, and region 2 does not learn that.
            let learn = work(0, CATALOG, 0b100);
            let steps: [&[Step]; 3] = [
                &[Force(2), learn, SetMode(Mode::Auto), follow(2, 0b1), learn, Partition(0b100)],
                &[Round(ALL), Round(ALL), Elect(0), Round(ALL), Round(ALL), Round(ALL)],
                &[Tick(7_000), Round(ALL), Round(ALL)],
            ];
            (Invariant::OneWriter, Some(written(3, (ALL, Home::One(1), Mode::ReadOnly), &steps)))
        }
        Mutant::CreditFromReply => {
            // Region 2 sees both sales, but not the addition whose rights region 1 has spent.
            let ask = AskRights { at: 1, from: 0, missing: 5 };
            let steps = [
                add(0, 5),
                add(2, 5),
                work(1, PULL, 0b100),
                ask,
                add(1, -5),
                add(2, -5),
                work(2, PULL, 0b10),
            ];
            (Invariant::NeverNegative, bounded(&steps))
        }
        Mutant::InheritBeforeClosed => {
            let steps = [
                add(2, 5),
                Round(ALL),
                Fence(2),
                add(2, -5),
                work(1, PULL, 0b100),
                Reclaim(2),
                follow(0, 0),
                add(0, -5),
            ];
            (Invariant::NeverNegative, bounded(&steps))
        }
    }
}

/// Every region records a forced failover to region 2, which is cut off after these steps.
fn isolated_after_force(steps: &[Step]) -> (Invariant, Option<History>) {
    let steps: [&[Step]; 4] =
        [&[Force(2)], &[Round(ALL); 3], steps, &[Partition(0b100), Tick(7_000)]];
    (Invariant::OneWriter, Some(written(3, (ALL, Home::One(1), Mode::ReadOnly), &steps)))
}

const fn split(at: usize) -> Step {
    Incident(Split { at, shard: 0 })
}

#[test]
fn every_mutant_is_caught() {
    let is_caught = |&mutant: &Mutant| {
        let (invariant, history) = detection(mutant);
        let violates = |history: &History| {
            let is_violated = run(history, Some(mutant)).is_err_and(|it| it.invariant == invariant);
            // The mutant is the only cause.
            is_violated && run(history, None).is_ok()
        };
        match history {
            Some(history) => violates(&history),
            None => (0..MUTANT_SEEDS).any(|seed| violates(&History::generate(seed, Some(mutant)))),
        }
    };
    let missed: Vec<_> = Mutant::ALL.into_iter().filter(|it| !is_caught(it)).collect();
    assert_eq!(missed, []);
}

/// A history of a namespace that every region has recorded.
fn written(regions: usize, policy: (u8, Home, Mode), steps: &[&[Step]]) -> History {
    let start = Start { regions, rule: Rule::Lww, policy: Some(policy), clocks: [0; 5] };
    History { start, steps: [&[Round(ALL); 2], &steps.concat()[..]].concat() }
}

const fn work(at: usize, tasks: u8, peers: u8) -> Step {
    Work { at, tasks, peers }
}

/// A region records the policy that its peers have, and publishes that.
const fn follow(at: usize, peers: u8) -> Step {
    work(at, CATALOG | RECONCILE | PUBLISH, peers)
}

fn assert_passes(history: &History) -> Counts {
    let outcome = run(history, None);
    outcome.unwrap_or_else(|it| panic!("{it:?}\n{}", trace(history, None).join("\n")))
}

#[test]
fn a_home_moves_by_majority_only_after_every_holder_knows_that_it_needs_a_lease() {
    let steps: [&[Step]; 2] = [
        &[Partition(0b010), SetMode(Mode::Auto), Move(Home::One(2))],
        &[Round(ALL), Round(ALL), Tick(7_000), Round(ALL), Round(ALL)],
    ];
    let counts = assert_passes(&written(3, (ALL, Home::One(1), Mode::Continue), &steps));
    assert_eq!(counts.get("busy changes"), 1);
}

#[test]
fn the_holders_do_not_change_before_an_automatic_failover_is_finished() {
    let steps: [&[Step]; 4] = [
        // Region 2 fails over before it learns that this is switched off.
        &[SetMode(Mode::ReadOnly), follow(0, 0), follow(1, 0b1), Elect(2), follow(2, 0b1)],
        &[work(0, CATALOG, ALL), SetHolders(0b11111)],
        // The newcomers would give it a majority, while region 0 confirms the former home.
        &[follow(3, 0b1), follow(4, 0b1), follow(2, 0b11001), Tick(7_000), follow(2, 0)],
        &[follow(3, 0b100), follow(4, 0b100), work(2, CONFIRM, ALL), work(1, CONFIRM, ALL)],
    ];
    let counts = assert_passes(&written(5, (0b111, Home::One(1), Mode::Auto), &steps));
    assert_eq!(counts.get("busy changes"), 1);
}

#[test]
fn the_successor_of_a_fenced_home_waits_for_an_earlier_home_that_is_leaving() {
    let steps: [&[Step]; 2] = [
        &[Partition(0b10), Move(Home::One(2)), RemoveHolder(1), Fence(2), Move(Home::One(3))],
        &[Round(ALL); 4],
    ];
    assert_passes(&written(4, (ALL, Home::One(1), Mode::Continue), &steps));
}

#[test]
fn the_successor_of_a_fenced_home_waits_for_the_writes_of_an_earlier_fenced_home() {
    let steps: [&[Step]; 3] = [
        &[Move(Home::One(2)), Fence(2), Move(Home::One(3))],
        &[Round(0b1001), Round(0b1001), Round(0b1001), Put { at: 1, key: 0 }, work(1, PUSH, 0b1)],
        &[Fence(1), follow(0, 0), follow(3, 0b1), work(3, PULL | COLLECT | RECONCILE, 0b1)],
    ];
    assert_passes(&written(4, (ALL, Home::One(1), Mode::Continue), &steps));
}

#[test]
fn the_last_holder_gets_its_lost_writes_back_from_a_leaver_before_it_writes() {
    let steps: [&[Step]; 3] = [
        &[Incident(Save(1)), Put { at: 1, key: 0 }, Round(ALL), Incident(Rewind(1))],
        &[Delay { from: 2, to: 1 }, RemoveHolder(2), Move(Home::Any), Recover(1)],
        &[Round(ALL); 5],
    ];
    let counts = assert_passes(&written(3, (0b110, Home::One(1), Mode::Continue), &steps));
    assert_eq!(counts.get("step keep"), 1);
}

#[test]
fn a_holder_that_has_lost_its_data_is_not_part_of_a_new_homes_majority() {
    let steps: [&[Step]; 4] = [
        &[Put { at: 1, key: 0 }, work(2, PULL, 0b10), work(2, PULL, 0b10)],
        &[Fence(2), Readmit(2), follow(0, 0), follow(1, 0b1), work(2, CATALOG, ALL)],
        &[Partition(0b10), Round(ALL), Elect(0), Round(ALL), Round(ALL), Tick(7_000), Round(ALL)],
        // It gets the write from the former home, and confirms the new one.
        &[Partition(0), follow(1, 0b1), work(2, ALL, ALL), work(0, CONFIRM, 0b100)],
    ];
    let counts = assert_passes(&written(3, (ALL, Home::One(1), Mode::Auto), &steps));
    assert_eq!(counts.get("automatic failovers"), 1);
}

#[test]
fn a_region_that_is_added_again_does_not_write_before_it_has_its_earlier_writes() {
    let steps: [&[Step]; 4] = [
        // It hands over to region 2 only, and region 1 returns first.
        &[Fence(1), Partition(0b10), Put { at: 3, key: 0 }, RemoveHolder(3)],
        &[Round(ALL); 4],
        &[Fence(2), AddHolder(3), Readmit(1), Partition(0b100)],
        &[Round(ALL), Round(ALL), Round(ALL), Round(ALL), Round(ALL), Put { at: 3, key: 0 }],
    ];
    let counts = assert_passes(&written(4, (0b1110, Home::Any, Mode::Continue), &steps));
    assert_eq!(counts.get("newcomers whose earlier writes were lost"), 1);
}
