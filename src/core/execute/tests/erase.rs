//! An erasure deletes what was written until its time, under every rule, and keeps later writes.

use std::collections::BTreeSet;

use super::{
    lost::{Regions, under_every_rule},
    *,
};
use crate::{
    command::{EraseLogged, EraseRecords},
    document::is_root,
    erasure::{Erased, ErasureSet, Selection},
    level,
};

impl Regions {
    fn erase(&mut self, region: u16, until: HybridTime) {
        let (rule, state) = (self.0, self.at(region));
        let records = state.records_in(NS).map(|(key, _)| (key.clone(), until)).collect();
        let erase =
            EraseRecords { namespace: NS, rule, actor: actor(region), time: until, records };
        assert_eq!(
            Command::from_bytes(Command::from(erase.clone()).to_bytes()),
            Ok(erase.clone().into())
        );
        assert_eq!(execute(state, &erase.into()), Ok(Outcome::EraseRecords(true)));
    }

    fn exchange(&mut self) {
        self.pull(1, 2);
        self.pull(2, 1);
        assert_eq!(self.at(1).tree(NS).root(), self.at(2).tree(NS).root(), "{:?}", self.0);
    }

    /// The times of the values in a region.
    fn values(&mut self, region: u16) -> Vec<u64> {
        let siblings = self.at(region).records_in(NS).flat_map(|(_, record)| record.siblings());
        let mut times = Vec::from_iter(
            siblings.filter(|it| it.content.is_present()).map(|it| it.time.physical_ms()),
        );
        times.dedup();
        times
    }
}

fn ms(wall: u64) -> HybridTime {
    HybridTime::new(wall, 0).unwrap()
}

#[test]
fn an_earlier_write_of_a_region_that_was_away_is_erased() {
    under_every_rule(|regions| {
        regions.write(1, 10, "1", None);
        regions.write(2, 20, "2", None);
        regions.erase(1, HybridTime::MAX);
        regions.exchange();
        assert_eq!(regions.values(1), [20], "{:?}", regions.0);
        regions.erase(2, ms(30));
        regions.repair(1, 2);
        assert_eq!((regions.values(1), regions.values(2)), (vec![], vec![]), "{:?}", regions.0);
    });
}

#[test]
fn a_later_write_is_kept_beside_an_erased_one_and_against_its_deletion() {
    for has_met in [false, true] {
        under_every_rule(|regions| {
            regions.write(2, 20, "2", None);
            regions.write(1, 40, "4", None);
            if has_met {
                regions.exchange();
            }
            regions.erase(2, ms(30));
            regions.exchange();
            assert_eq!(regions.values(2), [40], "{:?}", regions.0);
            let frontier = regions.at(1).frontier(NS);
            regions.erase(1, ms(30));
            assert_eq!(regions.at(1).frontier(NS), frontier, "nothing is left to erase");
        });
    }
}

#[test]
fn a_write_that_has_seen_an_erasure_from_a_clock_that_is_ahead_is_kept() {
    under_every_rule(|regions| {
        regions.write(2, 10, "1", None);
        regions.erase(2, ms(900));
        regions.write_after(Some(ms(900)), 2, 20, "2", None);
        regions.exchange();
        regions.erase(1, ms(900));
        assert_eq!(regions.values(1), [900], "{:?}", regions.0);
    });
}

#[test]
fn additions_that_continue_an_erased_total_count_from_level_6_on() {
    for (level, times, sum) in [(level::FIFTH, vec![50], 1), (level::SIXTH, vec![50, 40], 2)] {
        let mut regions = Regions::new(Rule::Counter);
        regions.at(2).level = level;
        regions.write(2, 10, "+1", None);
        regions.exchange();
        regions.erase(1, HybridTime::MAX);
        regions.write(2, 40, "+1", None);
        regions.write(1, 50, "+1", None);
        regions.exchange();
        regions.erase(2, ms(30));
        regions.exchange();
        assert_eq!((regions.values(1), regions.at(1).shown_sum(NS)), (times, sum));
    }
}

impl Regions {
    /// Takes a step of an erasure of `k` in the log of region 1, and returns that log.
    fn erase_log(
        &mut self,
        erased: Erased,
        until: HybridTime,
        unheard: &VersionVector,
    ) -> Vec<Change> {
        let (rule, state) = (self.0, self.at(1));
        let mut erasures = ErasureSet::new(NS);
        erasures.add(Selection::key(NS, b"k"), until);
        let mut changes = Vec::new();
        for change in state.changes.values() {
            let deltas = change.deltas.iter().filter(|delta| {
                erasures
                    .erases_logged(erased, unheard, rule, delta, || state.record(NS, &delta.key))
                    .unwrap()
            });
            let seqs = Vec::from_iter(deltas.map(|delta| delta.sibling.dot.seq));
            changes.extend((!seqs.is_empty()).then(|| (change.first(), seqs)));
        }
        let command = Command::EraseLogged(EraseLogged { namespace: NS, erased, changes });
        assert_eq!(Command::from_bytes(command.to_bytes()).as_ref(), Ok(&command));
        assert_eq!(execute(state, &command), Ok(Outcome::Done));
        state.changes.values().cloned().collect()
    }
}

#[test]
fn a_log_without_the_erased_values_still_leads_to_the_data_and_then_loses_the_keys() {
    under_every_rule(|regions| {
        let rule = regions.0;
        regions.write(1, 10, "1", None);
        // By a clock that was ahead.
        regions.write(1, 35, "2", None);
        regions.erase(1, HybridTime::MAX);
        let unheard = regions.at(1).frontier(NS);
        regions.write(1, 40, "4", None);
        regions.write(1, 50, "", None);
        regions.write(1, 60, "6", None);
        let values_in = |log: &[Change]| {
            let writes = log.iter().flat_map(|change| &change.deltas).map(|delta| &delta.sibling);
            let values = writes.filter(|write| write.content.is_present());
            BTreeSet::from_iter(values.map(|write| write.time.physical_ms()))
        };
        let log = regions.erase_log(Erased::Values, ms(30), &unheard);
        assert_eq!(values_in(&log), [40, 60].into(), "{rule:?}");
        ingest(regions.at(3), 3, rule, log);
        assert_eq!(regions.at(3).tree(NS).root(), regions.at(1).tree(NS).root(), "{rule:?}");

        let log = regions.erase_log(Erased::Keys, ms(30), &unheard);
        let mut writes = log.iter().flat_map(|change| &change.deltas);
        assert!(writes.all(|delta| delta.is_erased() == (delta.sibling.time < ms(60))), "{rule:?}");
    });
}

#[test]
fn the_old_fields_of_a_document_go_in_a_change_that_ends_with_its_root() {
    let mut regions = Regions::new(Rule::Json);
    regions.write(2, 20, r#"{"old":1}"#, None);
    regions.write(1, 40, r#"{"new":2}"#, None);
    regions.exchange();
    let before = regions.at(1).frontier(NS);
    regions.erase(1, ms(30));
    let [change] = &regions.at(1).changes_above(NS, &before)[..] else { panic!("not one change") };
    assert!(is_root(&change.deltas.last().unwrap().key));
    let records = Vec::from_iter(regions.at(1).visible_records(NS));
    assert_eq!(crate::document::Nodes::of(&records).document().to_text(), r#"{"new":2}"#);
}
