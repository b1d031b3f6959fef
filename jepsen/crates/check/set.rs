//! Checks replication between regions: acknowledged elements reach every region, rejected ones do
//! not, and deleted ones never reappear.
//!
//! Each element is added once, and removed only after it was read. Reads are linearizable within
//! their region, so in each region an element appears and disappears at most once. In the end,
//! every node is read separately.
//!
//! Elements may reach other regions with any delay, which is reported but not checked.

use crate::op::{Op, Outcome, pair};
use crate::report::{FindingKind, Report};
use std::collections::{BTreeMap, BTreeSet};
use tombolo_jepsen_history::History;

/// Checks every set of a history, which must contain the final contents of all `nodes`.
#[must_use]
pub fn check_sets(history: &History, nodes: &[String]) -> Report {
    check(history, nodes, ReadConsistency::Linearizable)
}

/// The consistency of a history's reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadConsistency {
    /// Linearizable within each region.
    Linearizable,
    /// Causal within each session, which [`crate::check_sessions`] checks.
    Causal,
}

pub(crate) fn check(history: &History, nodes: &[String], consistency: ReadConsistency) -> Report {
    let mut report = Report::default();
    let ops = match pair(history) {
        Ok(ops) => ops,
        Err(malformed) => {
            report.add_finding(FindingKind::Incomplete, malformed.to_string());
            return report;
        }
    };
    let mut sets: BTreeMap<&str, Set<'_>> = BTreeMap::new();
    for op in &ops {
        if sets.entry(&op.key).or_default().add_operation(op).is_none() {
            let text = format!("{}: malformed operation of process {}", op.key, op.process);
            report.add_finding(FindingKind::Incomplete, text);
        }
    }
    let mut delays = Vec::new();
    let mut totals = BTreeMap::<&str, u64>::new();
    for (key, set) in &sets {
        set.check_thin_air(key, &mut report);
        if consistency == ReadConsistency::Linearizable {
            set.check_regions(key, &mut delays, &mut report);
        }
        set.check_finals(key, nodes, &mut report);
        let acknowledged =
            |ops: &BTreeMap<u64, &Op>| ops.values().filter(|op| op.outcome == Outcome::Ok).count();
        *totals.entry("adds_acknowledged").or_default() += acknowledged(&set.adds) as u64;
        *totals.entry("removes_acknowledged").or_default() += acknowledged(&set.removes) as u64;
        *totals.entry("reads").or_default() += set.reads.len() as u64;
    }
    report.add_statistic("sets", sets.len() as u64);
    report.add_statistic("operations", ops.len() as u64);
    for (name, total) in totals {
        report.add_statistic(name, total);
    }
    delays.sort_unstable();
    for (name, percent) in [("p50", 50), ("p95", 95), ("max", 100)] {
        let index = (delays.len() * percent / 100).min(delays.len().max(1) - 1);
        if let Some(nanos) = delays.get(index) {
            report.add_statistic(&format!("seen_in_other_regions_{name}_ms"), nanos / 1_000_000);
        }
    }
    report
}

/// A successful read.
struct Read<'a> {
    op: &'a Op,
    ret: u64,
    elements: BTreeSet<u64>,
}

/// The operations on one set.
#[derive(Default)]
struct Set<'a> {
    adds: BTreeMap<u64, &'a Op>,
    removes: BTreeMap<u64, &'a Op>,
    reads: Vec<Read<'a>>,
    finals: Vec<Read<'a>>,
}

impl<'a> Set<'a> {
    /// Returns `None` if the operation is malformed.
    fn add_operation(&mut self, op: &'a Op) -> Option<()> {
        match (&*op.f, op.outcome) {
            ("add", _) => {
                let previous = self.adds.insert(op.input.as_u64()?, op);
                previous.is_none().then_some(())
            }
            // Only one removal per element matters: a successful one, if there is any.
            ("remove", _) => {
                let first = self.removes.entry(op.input.as_u64()?).or_insert(op);
                if first.outcome != Outcome::Ok {
                    *first = op;
                }
                Some(())
            }
            ("read" | "final", Outcome::Ok) => {
                let elements = op.output.as_array()?.iter().map(serde_json::Value::as_u64);
                let read = Read { op, ret: op.ret?, elements: elements.collect::<Option<_>>()? };
                if op.f == "final" { &mut self.finals } else { &mut self.reads }.push(read);
                Some(())
            }
            ("read" | "final", Outcome::Fail | Outcome::Info) => Some(()),
            _ => None,
        }
    }

    fn check_thin_air(&self, key: &str, report: &mut Report) {
        for read in self.reads.iter().chain(&self.finals) {
            for element in &read.elements {
                let problem = match self.adds.get(element) {
                    None => "was never added",
                    Some(add) if add.outcome == Outcome::Fail => "was rejected",
                    Some(add) if read.ret < add.call => "was only added later",
                    Some(_) => continue,
                };
                let text = format!("{key}: {} returned {element}, which {problem}", describe(read));
                report.add_finding(FindingKind::ThinAir, text);
            }
        }
    }

    fn check_regions(&self, key: &str, delays: &mut Vec<u64>, report: &mut Report) {
        let mut regions: BTreeMap<&str, Vec<&Read<'_>>> = BTreeMap::new();
        for read in &self.reads {
            regions.entry(region(read.op)).or_default().push(read);
        }
        for (reader_region, reads) in &regions {
            for (element, add) in &self.adds {
                let first_read =
                    self.check_element(key, *element, add, (reader_region, reads), report);
                // If no read returned it, the final reads give an upper bound.
                let first_read =
                    first_read.or_else(|| self.first_final_read(*element, reader_region));
                if region(add) != *reader_region
                    && let (Some(first_read), Some(acknowledged)) = (first_read, add.ret)
                {
                    delays.push(first_read.saturating_sub(acknowledged));
                }
            }
        }
    }

    /// Returns the time of the first final read in a region that returned the element.
    fn first_final_read(&self, element: u64, reader_region: &str) -> Option<u64> {
        let finals = self.finals.iter().filter(|read| region(read.op) == reader_region);
        finals.filter(|read| read.elements.contains(&element)).map(|read| read.ret).min()
    }

    /// Checks one element in the reads of one region, ordered by call. Returns the time of the
    /// first read that returned it.
    fn check_element(
        &self,
        key: &str,
        element: u64,
        add: &Op,
        (reader_region, reads): (&str, &[&Read<'_>]),
        report: &mut Report,
    ) -> Option<u64> {
        let is_local = |op: &Op| region(op) == reader_region;
        let remove = self.removes.get(&element).filter(|op| op.outcome != Outcome::Fail);
        // Reads that start after these times must return the element, or must not, respectively.
        let mut visible_since = add.ret.filter(|_| add.outcome == Outcome::Ok && is_local(add));
        let mut removed_since =
            remove.and_then(|op| op.ret.filter(|_| op.outcome == Outcome::Ok && is_local(op)));
        let mut first_read = None;
        // The end times of the reads that did, and did not, return the element.
        let mut present: Vec<u64> = Vec::new();
        let mut missing: Vec<u64> = Vec::new();
        for read in reads {
            let start = read.op.call;
            visible_since =
                present.iter().filter(|end| **end < start).copied().chain(visible_since).min();
            let vanished = visible_since
                .is_some_and(|since| missing.iter().any(|end| *end < start && *end > since));
            if read.elements.contains(&element) {
                first_read = first_read.or(Some(read.ret));
                if removed_since.is_some_and(|since| since < start) {
                    let text =
                        format!("{key}: {} returned {element}, which was deleted", describe(read));
                    report.add_finding(FindingKind::Resurrection, text);
                    // Reports only one finding per element and region.
                    removed_since = None;
                } else if vanished && remove.is_some() {
                    let text = format!("{key}: {} returned {element} again", describe(read));
                    report.add_finding(FindingKind::Resurrection, text);
                    missing.clear();
                }
                present.push(read.ret);
            } else {
                let may_be_removed = remove.is_some_and(|op| op.call <= read.ret);
                if !may_be_removed && visible_since.is_some_and(|since| since < start) {
                    let text = format!("{key}: {} lacks {element}", describe(read));
                    report.add_finding(FindingKind::StaleRead, text);
                }
                // Earlier reads may have preceded the addition.
                if visible_since.is_some_and(|since| since < start) {
                    missing.push(read.ret);
                }
            }
        }
        first_read
    }

    fn check_finals(&self, key: &str, nodes: &[String], report: &mut Report) {
        let finals_by_node: BTreeMap<&str, &Read<'_>> = self
            .finals
            .iter()
            .filter_map(|read| Some((read.op.details.node.as_deref()?, read)))
            .collect();
        let missing: Vec<&str> = nodes
            .iter()
            .map(|node| &**node)
            .filter(|node| !finals_by_node.contains_key(node))
            .collect();
        if !missing.is_empty() {
            let text = format!("{key}: no final read on {}", missing.join(", "));
            report.add_finding(FindingKind::Incomplete, text);
        }
        let elements: BTreeSet<u64> = finals_by_node
            .values()
            .flat_map(|read| &read.elements)
            .chain(self.adds.keys())
            .copied()
            .collect();
        for element in elements {
            let (with, without): (Vec<&str>, Vec<&str>) = finals_by_node
                .keys()
                .partition(|node| finals_by_node[*node].elements.contains(&element));
            if !with.is_empty() && !without.is_empty() {
                let (with, without) = (with.join(", "), without.join(", "));
                let text = format!("{key}: {element} is on {with}, but not on {without}");
                report.add_finding(FindingKind::Diverged, text);
            }
            let added = self.adds.get(&element).is_some_and(|add| add.outcome == Outcome::Ok);
            let removed = self.removes.get(&element).map(|op| op.outcome);
            match removed {
                Some(Outcome::Ok) if !with.is_empty() => {
                    let text =
                        format!("{key}: {element} was deleted, but is on {}", with.join(", "));
                    report.add_finding(FindingKind::Resurrection, text);
                }
                None | Some(Outcome::Fail) if added && !without.is_empty() => {
                    let text = format!("{key}: {element} is missing on {}", without.join(", "));
                    report.add_finding(FindingKind::LostAdd, text);
                }
                None | Some(Outcome::Ok | Outcome::Fail | Outcome::Info) => {}
            }
        }
    }
}

fn region(op: &Op) -> &str {
    op.details.region.as_deref().unwrap_or_default()
}

fn describe(read: &Read<'_>) -> String {
    let node = read.op.details.node.as_deref().unwrap_or("an unknown node");
    format!("the {} on {node} at {} ms", read.op.f, read.op.call / 1_000_000)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::Verdict;
    use crate::testing::{Mutation, set_history};
    use serde_json::{Value, json};
    use tombolo_jepsen_history::{Event, Kind};

    fn nodes() -> Vec<String> {
        ["ap-1", "eu-1", "eu-2", "us-1", "us-2"].map(str::to_owned).to_vec()
    }

    /// The number of histories of a test. Long runs raise it together with that of property tests.
    fn cases() -> u64 {
        std::env::var("PROPTEST_CASES").map_or(16, |text| text.parse().unwrap())
    }

    /// Applies a mutation to many valid histories, and asserts that it is detected in all of them.
    fn assert_detected(name: &str, kind: FindingKind, with_removes: bool, mutate: Mutation) {
        let mut applied = 0;
        for seed in 0..(2 * cases()).max(100) {
            let mut history = set_history(seed, 30, with_removes, &nodes());
            if mutate(&mut history).is_none() {
                continue;
            }
            applied += 1;
            let report = check_sets(&history, &nodes());
            assert_eq!(report.verdict, Verdict::Invalid, "{name}, seed {seed}");
            assert!(report.counts.contains_key(&kind), "{name}, seed {seed}: {report:?}");
            if applied == cases() {
                return;
            }
        }
        panic!("{name} could only be applied to {applied} histories");
    }

    #[test]
    fn histories_of_correct_sets_are_valid() {
        for seed in 0..cases() {
            for with_removes in [false, true] {
                let history = set_history(seed, 40, with_removes, &nodes());
                let report = check_sets(&history, &nodes());
                assert_eq!(report.verdict, Verdict::Valid, "seed {seed}: {report:?}");
                assert!(report.statistics["seen_in_other_regions_max_ms"] >= 0.0);
            }
        }
    }

    fn remove_element(event: &mut Event, element: &Value) {
        event.value.as_array_mut().unwrap().retain(|other| other != element);
    }

    fn finals(history: &mut History) -> impl Iterator<Item = &mut Event> {
        history.events.iter_mut().filter(|event| event.f == "final" && event.kind == Kind::Ok)
    }

    /// Returns the element of the first acknowledged add or remove.
    fn acknowledged(history: &History, f: &str) -> Option<Value> {
        let event = history.events.iter().find(|event| event.kind == Kind::Ok && event.f == f);
        event.map(|event| event.value.clone())
    }

    #[test]
    fn an_add_that_is_lost_on_all_nodes_is_detected() {
        assert_detected("lost add", FindingKind::LostAdd, false, |history| {
            let element = acknowledged(history, "add")?;
            finals(history).for_each(|event| remove_element(event, &element));
            Some(())
        });
    }

    #[test]
    fn an_add_that_is_lost_on_one_node_is_detected() {
        assert_detected("lost on one node", FindingKind::LostAdd, false, |history| {
            let element = acknowledged(history, "add")?;
            remove_element(finals(history).last()?, &element);
            Some(())
        });
    }

    #[test]
    fn one_diverged_node_is_detected() {
        assert_detected("diverged", FindingKind::Diverged, true, |history| {
            // An indeterminate addition may have taken effect, but must be the same on all nodes.
            let add = history.events.iter().find(|it| it.kind == Kind::Info && it.f == "add")?;
            let element = add.value.clone();
            let present = finals(history).next()?.value.as_array()?.contains(&element);
            let event = finals(history).last()?;
            if present {
                remove_element(event, &element);
            } else {
                event.value.as_array_mut()?.push(element);
            }
            Some(())
        });
    }

    #[test]
    fn an_element_that_was_never_added_is_detected() {
        assert_detected("thin air", FindingKind::ThinAir, false, |history| {
            for event in finals(history) {
                event.value.as_array_mut()?.push(json!(777_777));
            }
            Some(())
        });
    }

    #[test]
    fn an_element_whose_add_was_rejected_is_detected() {
        assert_detected("rejected add", FindingKind::ThinAir, false, |history| {
            let rejected =
                history.events.iter().find(|it| it.kind == Kind::Fail && it.f == "add")?;
            let element = rejected.value.clone();
            for event in finals(history) {
                event.value.as_array_mut()?.push(element.clone());
            }
            Some(())
        });
    }

    #[test]
    fn a_deleted_element_in_the_final_reads_is_detected() {
        assert_detected("resurrected", FindingKind::Resurrection, true, |history| {
            let element = acknowledged(history, "remove")?;
            for event in finals(history) {
                event.value.as_array_mut()?.push(element.clone());
            }
            Some(())
        });
    }

    #[test]
    fn a_deleted_element_that_reappears_in_a_read_is_detected() {
        assert_detected("reappearance", FindingKind::Resurrection, true, |history| {
            let element = acknowledged(history, "remove")?;
            // By the time of the last read, the element has been absent for a long time.
            let last =
                history.events.iter_mut().rfind(|it| it.kind == Kind::Ok && it.f == "read")?;
            last.value.as_array_mut()?.push(element);
            Some(())
        });
    }

    #[test]
    fn a_read_without_an_element_that_its_region_has_acknowledged_is_detected() {
        assert_detected("stale read", FindingKind::StaleRead, false, |history| {
            let add =
                history.events.iter().find(|it| it.kind == Kind::Ok && it.f == "add")?.clone();
            let mut reads =
                history.events.iter_mut().filter(|it| it.kind == Kind::Ok && it.f == "read");
            let read = reads.rfind(|read| read.details.region == add.details.region)?;
            remove_element(read, &add.value);
            Some(())
        });
    }

    #[test]
    fn without_the_final_read_of_a_node_the_verdict_is_unknown() {
        let mut history = set_history(5, 30, true, &nodes());
        finals(&mut history).last().unwrap().kind = Kind::Info;
        let report = check_sets(&history, &nodes());
        assert_eq!(report.verdict, Verdict::Unknown, "{report:?}");
    }
}
