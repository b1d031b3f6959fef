//! Additions that several regions execute, from release level 3 on.

use super::*;
use crate::command::{ChangeResults, ResultsChange, Reverse};

fn regions() -> [Region; 3] {
    regions_at(crate::level::THIRD)
}

fn regions_at(level: u32) -> [Region; 3] {
    let state = MemoryState { level, ..MemoryState::default() };
    [1, 2, 3].map(|number| Region { state: state.clone(), ..Region::new(number, Rule::Counter) })
}

impl Region {
    fn add_as(&mut self, number: u64, amount: i64) {
        self.request(
            Some(RequestId { client: 7, number }),
            vec![on("k", &[], Action::Add(amount))],
        );
    }

    fn change_results(&mut self, change: ResultsChange) {
        let (rule, local, time) = (self.rule, actor(self.number), HybridTime::ZERO);
        let command = ChangeResults { namespace: NS, rule, local, time, change };
        let command = Command::from_bytes(Command::ChangeResults(Box::new(command)).to_bytes());
        let Ok(_) = execute(&mut self.state, &command.unwrap());
    }

    /// The first part of a repair.
    fn copy_results(&mut self, from: &Self) {
        let mut results = Vec::from_iter(from.state.requests.clone());
        results.retain(|(_, it)| it.is_lacking(NS, &self.frontier(), &from.frontier()));
        self.change_results(ResultsChange::Keep(results));
    }

    /// `stable`: what all writes that can still arrive have seen.
    fn reverse(&mut self, stable: &VersionVector) {
        self.change_results(ResultsChange::Reverse(Reverse {
            requests: self.state.requests.keys().copied().collect(),
            shares: self.live().into_keys().cloned().collect(),
            stable: stable.get(actor(self.number)),
            members: Members::new(),
        }));
    }

    /// What follows when no region has more writes of `ended`.
    fn close(&mut self, ended: &Self) {
        self.state.set_closed(NS, BTreeSet::from([actor(ended.number)]));
        self.reverse(&VersionVector::new());
    }

    fn catch_up(&mut self, from: &Self, by_repair: bool) {
        let changes = from.state.changes_above(NS, &self.frontier());
        let events: usize = changes.iter().map(|change| change.deltas.len()).sum();
        if by_repair || events as u64 != from.frontier().events_beyond(&self.frontier()) {
            self.copy_results(from);
            self.repair(from);
        } else {
            self.ingest(changes);
        }
    }
}

#[test]
fn a_deletion_subtracts_any_number_of_duplicates_once() {
    for seen in [0, 40, 300, 600] {
        let [mut us, mut eu, mut ap] = regions();
        (0..600).for_each(|number| us.add_as(number, 1));
        (0..seen).for_each(|number| eu.add_as(number, 1));
        ap.pull(&eu);
        ap.mutate(on("k", &[], Action::Clear));
        (seen..600).for_each(|number| eu.add_as(number, 1));
        eu.pull(&us);
        eu.reverse(&VersionVector::new());
        sync(&mut eu, &mut ap);
        sync(&mut eu, &mut us);
        eu.reverse(&eu.frontier());
        assert_eq!(eu.read("k", &[]), [Value::Counter(600)], "{seen}");
        let shares = eu.state.records_in(NS).filter_map(|(_, record)| share_in(record));
        assert!(shares.map(|it| it.reversals.len()).max() <= Some(2));
        assert!(eu.state.requests.values().all(|it| it.winner(&eu.frontier()).is_none()));

        // It has seen the reversals by the link, but not the later ones.
        ap.mutate(on("k", &[], Action::Clear));
        sync(&mut eu, &mut ap);
        assert_eq!(ap.read("k", &[]), [Value::Counter(0)], "{seen}");
    }
}

#[test]
fn the_results_of_an_interrupted_repair_neither_reverse_nor_answer() {
    let [mut us, mut eu, _] = regions();
    us.add_as(1, 5);
    us.add_as(2, 7);
    eu.add_as(1, 5);
    eu.copy_results(&us);
    eu.reverse(&VersionVector::new());
    assert_eq!(eu.read("k", &[]), [Value::Counter(5)]);
    eu.add_as(2, 7);
    assert_eq!(eu.read("k", &[]), [Value::Counter(12)]);
    eu.repair(&us);
    eu.reverse(&VersionVector::new());
    assert_eq!(eu.read("k", &[]), [Value::Counter(12)]);
}

#[test]
fn the_winner_reverses_what_an_ended_region_has_not() {
    for by_repair in [false, true] {
        let [mut us, mut eu, _] = regions_at(crate::level::STAND_INS);
        us.add_as(1, 5);
        eu.add_as(1, 5);
        eu.pull(&us);
        us.add_as(2, 70);
        eu.add_as(2, 70);
        us.catch_up(&eu, by_repair);
        us.reverse(&VersionVector::new());
        assert_eq!(us.read("k", &[]), [Value::Counter(145)], "eu can still reverse it");
        us.close(&eu);
        us.close(&eu);
        assert_eq!(us.read("k", &[]), [Value::Counter(75)]);
    }
}

#[test]
fn the_winner_keeps_its_addition_after_the_other_share_has_forgotten_its_reversals() {
    let [mut us, mut eu, _] = regions_at(crate::level::STAND_INS);
    for number in 0..100 {
        us.add_as(number, 1);
        eu.add_as(number, 1);
    }
    eu.pull(&us);
    eu.reverse(&eu.frontier());
    us.pull(&eu);
    us.close(&eu);
    assert_eq!(us.read("k", &[]), [Value::Counter(100)]);
}

#[test]
fn the_winner_of_a_part_allows_for_other_numbers_in_the_whole_commit() {
    let [mut us, mut eu, _] = regions_at(crate::level::STAND_INS);
    eu.add_as(0, 70);
    let id = RequestId { client: 7, number: 1 };
    let commit = || vec![on("a", &[], Action::Add(1)), on("k", &[], Action::Add(5))];
    us.request(Some(id), commit());
    eu.request(Some(id), commit());
    eu.pull(&us);
    us.pull(&eu);
    // As if `us` had split first, and this were the child with `k`.
    let part = us.state.requests.get_mut(&id).unwrap();
    let crate::command::Answer::Written { first, results } = &mut part.answer else { panic!() };
    results.remove(0);
    *first = Some(results[0].dot);
    let trail = part.trail.as_mut().unwrap();
    trail.additions.remove(0);
    trail.spread = crate::command::Spread::of(&[1, 2]);
    us.close(&eu);
    assert_eq!(us.read("k", &[]), [Value::Counter(75)]);
}

#[test]
fn the_winner_keeps_its_addition_if_the_other_one_was_deleted() {
    let [mut us, mut eu, _] = regions_at(crate::level::STAND_INS);
    us.add_as(1, 5);
    eu.add_as(1, 5);
    eu.mutate(on("k", &[], Action::Clear));
    eu.add_as(2, 70);
    us.pull(&eu);
    us.close(&eu);
    assert_eq!(us.read("k", &[]), [Value::Counter(75)]);
}

proptest! {
    #[test]
    fn a_request_counts_once_if_the_last_region_ends_at_any_moment(
        steps in prop::collection::vec((0u8..6, 0usize..3, 0usize..3, 0u64..4), 1..40),
    ) {
        let mut regions = regions_at(crate::level::STAND_INS);
        regions[0].add_as(0, 1);
        for (kind, at, from, number) in steps {
            let Ok([region, source]) = regions.get_disjoint_mut([at, from]) else { continue };
            match kind {
                0 | 1 => region.catch_up(source, kind == 1),
                2 => region.reverse(&VersionVector::new()),
                _ => region.add_as(number, 1 << (4 * number)),
            }
        }
        let [us, eu, ap] = &mut regions;
        for _ in 0..3 {
            us.catch_up(eu, false);
            eu.catch_up(us, false);
            us.close(ap);
            eu.close(ap);
        }
        let applied = us.state.requests.iter().filter(|(_, result)| !result.is_early(&us.frontier()));
        let sum = applied.map(|(request, _)| 1 << (4 * request.number)).sum();
        prop_assert_eq!(us.read("k", &[]), [Value::Counter(sum)]);
        prop_assert_eq!(eu.read("k", &[]), [Value::Counter(sum)]);
    }

    #[test]
    fn a_request_counts_once_by_any_path(
        steps in prop::collection::vec((0u8..7, 0usize..3, 0usize..3, 0u64..4), 1..40),
    ) {
        let (mut regions, mut amounts) = (regions(), BTreeSet::from([1]));
        regions[0].add_as(0, 1);
        let healing = (0..27).flat_map(|round| [0, 2].map(|kind| (kind, round / 3 % 3, round % 3, 0)));
        for (kind, at, from, number) in steps.into_iter().chain(healing) {
            let Ok([region, source]) = regions.get_disjoint_mut([at, from]) else { continue };
            match kind {
                0 | 1 => region.catch_up(source, kind == 1),
                2 => region.reverse(&VersionVector::new()),
3 => region.copy_results(source),
                _ => {
                    region.add_as(number, 1 << (4 * number));
                    amounts.insert(1 << (4 * number));
                }
            }
        }
        for region in &regions {
            prop_assert_eq!(region.read("k", &[]), [Value::Counter(amounts.iter().sum())]);
        }
    }
}
