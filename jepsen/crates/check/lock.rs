//! Checks locks: each has one holder at a time, and its fencing numbers rise.
//!
//! `acquire` returns a fencing number. `held` has that number, and succeeds if its client still held
//! the lock. Both guarantees follow if no number is granted twice, and none is granted or held after a
//! higher one was granted.

use crate::op::{Op, Outcome, by_key};
use crate::report::{FindingKind, Report};
use std::collections::BTreeMap;
use tombolo_jepsen_history::History;

/// Checks every lock of a history. At least one must have passed from one region to another.
#[must_use]
pub fn check_locks(history: &History) -> Report {
    let (mut report, mut handovers) = (Report::default(), 0);
    for ops in by_key(history, &mut report).values() {
        let succeeded = || ops.iter().filter(|op| op.outcome == Outcome::Ok);
        let mut grants: BTreeMap<u64, &Op> = BTreeMap::new();
        for op in succeeded().filter(|op| op.f == "acquire") {
            if let Some(other) = op.output.as_u64().and_then(|number| grants.insert(number, op)) {
                let text = format!("{} got {}, like {}", op.place(), op.output, other.place());
                report.add_finding(FindingKind::LockViolation, text);
            }
        }
        for op in succeeded() {
            let Some(number) = op.output.as_u64().filter(|it| grants.contains_key(it)) else {
                report.add_finding(FindingKind::Incomplete, format!("{} has no grant", op.place()));
                continue;
            };
            if let Some((higher, grant)) =
                grants.range(number..).skip(1).find(|it| it.1.precedes(op))
            {
                let text =
                    format!("{} has {number}, after {} got {higher}", op.place(), grant.place());
                report.add_finding(FindingKind::LockViolation, text);
            }
        }
        let regions = || grants.values().map(|op| &op.details.region);
        handovers += regions().zip(regions().skip(1)).filter(|(from, to)| from != to).count();
    }
    if handovers == 0 {
        report.add_finding(FindingKind::Incomplete, "no lock has passed to another region");
    }
    report.add_statistic("handovers_between_regions", handovers as u64);
    report
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::sequence;
    use serde_json::json;
    use tombolo_jepsen_history::Kind;

    /// The findings if this follows a handover from us, with 5, to eu, with 7.
    fn findings(f: &'static str, number: u64, kind: Kind) -> Vec<FindingKind> {
        let history = sequence(&[
            ("us", "acquire", json!(5), Kind::Ok),
            ("us", "held", json!(5), Kind::Ok),
            ("eu", "acquire", json!(7), Kind::Ok),
            ("us", f, json!(number), kind),
        ]);
        check_locks(&history).counts.into_keys().collect()
    }

    #[test]
    fn a_former_holder_must_know_of_its_loss() {
        assert_eq!(findings("held", 5, Kind::Fail), []);
        assert_eq!(findings("held", 5, Kind::Ok), [FindingKind::LockViolation]);
    }

    #[test]
    fn a_number_that_falls_or_repeats_is_found() {
        assert_eq!(findings("acquire", 8, Kind::Ok), []);
        for number in [1, 6, 7] {
            assert!(findings("acquire", number, Kind::Ok).contains(&FindingKind::LockViolation));
        }
    }

    #[test]
    fn a_lock_that_stays_in_one_region_proves_nothing() {
        let report = check_locks(&sequence(&[("us", "acquire", json!(1), Kind::Ok)]));
        assert!(report.counts.contains_key(&FindingKind::Incomplete));
    }
}
