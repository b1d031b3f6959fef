//! Checks that every key is a linearizable register: within its region, or across regions if it has a home.
//!
//! Each key is checked separately, which is correct because linearizability is local (Herlihy and
//! Wing, 1990). The final contents of all nodes are treated as reads: by then, every region must
//! have the last value.
//!
//! Not here: the search (`wgl`).

use crate::op::{Op, Outcome, pair};
use crate::report::{FindingKind, Report};
use crate::revision::{Regression, find_regression};
use crate::wgl::{Action, Call, CheckResult, check_calls};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use tombolo_jepsen_history::History;

/// Checks every key of a history.
///
/// The history must contain the final contents of all `nodes`. `budget` is the maximum number of
/// search steps per key.
#[must_use]
pub fn check_registers(history: &History, nodes: &[String], budget: u64) -> Report {
    let mut report = Report::default();
    let ops = match pair(history) {
        Ok(ops) => ops,
        Err(malformed) => {
            report.add_finding(FindingKind::Incomplete, malformed.to_string());
            return report;
        }
    };
    let mut keys: BTreeMap<&str, Vec<&Op>> = BTreeMap::new();
    for op in &ops {
        keys.entry(&op.key).or_default().push(op);
    }
    let mut indeterminate = 0;
    for (key, ops) in &keys {
        check_key(key, ops, nodes, budget, &mut report);
        indeterminate += ops.iter().filter(|op| op.outcome == Outcome::Info).count() as u64;
    }
    report.add_statistic("keys", keys.len() as u64);
    report.add_statistic("operations", ops.len() as u64);
    report.add_statistic("operations_open", indeterminate);
    report
}

fn check_key(key: &str, ops: &[&Op], nodes: &[String], budget: u64, report: &mut Report) {
    let (finals, ops): (Vec<&Op>, Vec<&Op>) = ops.iter().partition(|op| op.f == "final");
    let are_finals_equal = check_finals(key, &finals, nodes, report);
    let mut written: BTreeSet<u64> = BTreeSet::new();
    let mut calls = Vec::new();
    let mut call_ops = Vec::new();
    for op in ops.iter().chain(finals.iter().filter(|_| are_finals_equal)) {
        let Some(parsed) = parse_action(op) else {
            let text = format!("{key}: malformed operation of process {}", op.process);
            report.add_finding(FindingKind::Incomplete, text);
            return;
        };
        // Failed operations and unfinished reads do not constrain the order.
        let Some(action) = parsed else { continue };
        if let Action::Write(value) | Action::Cas(_, value) = action {
            written.insert(value);
        }
        calls.push(Call { action, call: op.call, ret: op.ret });
        call_ops.push(*op);
    }
    for (call, op) in calls.iter().zip(&call_ops) {
        if let Action::Read(Some(value)) | Action::FailedCas(_, Some(value)) = call.action
            && !written.contains(&value)
        {
            let text = format!("{key}: {} returned {value}, which was never written", describe(op));
            report.add_finding(FindingKind::ThinAir, text);
        }
    }
    if let Some(Regression { earlier, later }) = find_regression(&ops) {
        let (earlier, later) = (describe(earlier), describe(later));
        let text = format!("{key}: {later} returned an older state than {earlier}");
        report.add_finding(FindingKind::NotLinearizable, text);
    }
    match check_calls(&calls, budget) {
        CheckResult::Linearizable => {}
        CheckResult::NotLinearizable { call_index, linearized } => {
            let total = calls.len();
            let op = describe(call_ops[call_index]);
            let text = format!(
                "{key}: no order includes {op}; {linearized} of {total} calls can be ordered"
            );
            report.add_finding(FindingKind::NotLinearizable, text);
        }
        CheckResult::GaveUp => {
            let text = format!("{key}: no verdict on {} calls in {budget} steps", calls.len());
            report.add_finding(FindingKind::GaveUp, text);
        }
    }
}

/// Returns whether the final contents of all nodes were read and are equal.
pub(crate) fn check_finals(
    key: &str,
    finals: &[&Op],
    nodes: &[String],
    report: &mut Report,
) -> bool {
    let finals_by_node: BTreeMap<&str, &Value> = finals
        .iter()
        .filter(|op| op.outcome == Outcome::Ok)
        .filter_map(|op| Some((op.details.node.as_deref()?, &op.output)))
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
    let values: BTreeSet<String> = finals_by_node.values().map(|value| value.to_string()).collect();
    if values.len() > 1 {
        let values: Vec<String> =
            finals_by_node.iter().map(|(node, value)| format!("{node}: {value}")).collect();
        report.add_finding(FindingKind::Diverged, format!("{key}: {}", values.join(", ")));
    }
    missing.is_empty() && values.len() == 1
}

/// Converts an operation to an action. Returns `None` if it is malformed, `Some(None)` if it does
/// not constrain the order.
#[expect(clippy::option_option, reason = "malformed, unconstrained, or an action")]
fn parse_action(op: &Op) -> Option<Option<Action>> {
    let action = match (&*op.f, op.outcome) {
        ("read" | "final", Outcome::Ok) => Action::Read(parse_value(&op.output)?),
        ("read" | "final", Outcome::Fail | Outcome::Info) => return Some(None),
        ("write", Outcome::Ok | Outcome::Info) => Action::Write(parse_value(&op.input)??),
        ("delete", Outcome::Ok | Outcome::Info) => Action::Delete,
        ("write" | "delete", Outcome::Fail) => return Some(None),
        ("cas", outcome) => {
            let [expected, stored] = &op.input.as_array()?[..] else { return None };
            let expected = parse_value(expected)?;
            match (outcome, &op.details.actual) {
                (Outcome::Ok | Outcome::Info, _) => Action::Cas(expected, parse_value(stored)??),
                (Outcome::Fail, Some(actual)) => Action::FailedCas(expected, parse_value(actual)?),
                (Outcome::Fail, None) => return Some(None),
            }
        }
        _ => return None,
    };
    Some(Some(action))
}

/// Parses a value of the register; `null` means absent.
#[expect(clippy::option_option, reason = "malformed, absent, or present")]
fn parse_value(value: &Value) -> Option<Option<u64>> {
    if value.is_null() { Some(None) } else { value.as_u64().map(Some) }
}

fn describe(op: &Op) -> String {
    let ms = |time: u64| time / 1_000_000;
    let result = if matches!(&*op.f, "read" | "final") { &op.output } else { &op.input };
    let end = op.ret.map_or("?".into(), |ret| ms(ret).to_string());
    let node = op.details.node.as_deref().unwrap_or("an unknown node");
    format!("{} {result} on {node} at {} to {end} ms", op.f, ms(op.call))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::Verdict;
    use crate::testing::{Mutation, register_history};
    use crate::wgl::STEPS_MAX;
    use serde_json::json;
    use tombolo_jepsen_history::Kind;

    fn nodes() -> Vec<String> {
        ["eu-1", "eu-2", "us-1"].map(str::to_owned).to_vec()
    }

    fn check(history: &History) -> Report {
        check_registers(history, &nodes(), STEPS_MAX)
    }

    /// Applies a mutation to many valid histories, and asserts that it is detected in all of them.
    fn assert_detected(name: &str, kind: FindingKind, mutate: Mutation) {
        let mut applied = 0;
        for seed in 0..200 {
            let mut history = register_history(seed, 4, 60, &nodes());
            if mutate(&mut history).is_none() {
                continue;
            }
            applied += 1;
            let report = check(&history);
            assert_eq!(report.verdict, Verdict::Invalid, "{name}, seed {seed}");
            assert!(report.counts.contains_key(&kind), "{name}, seed {seed}: {report:?}");
        }
        assert!(applied > 50, "{name} could only be applied to {applied} histories");
    }

    #[test]
    fn histories_of_a_correct_register_are_valid() {
        for seed in 0..500 {
            let report = check(&register_history(seed, 5, 80, &nodes()));
            assert_eq!(report.verdict, Verdict::Valid, "seed {seed}: {report:?}");
        }
    }

    /// Returns the index of the first event for which `predicate` returns true.
    fn position(
        history: &History,
        predicate: impl Fn(&tombolo_jepsen_history::Event) -> bool,
    ) -> Option<usize> {
        history.events.iter().position(predicate)
    }

    #[test]
    fn a_stale_read_is_detected() {
        assert_detected("stale read", FindingKind::NotLinearizable, |history| {
            let ops = pair(history).unwrap();
            let writes: Vec<&Op> =
                ops.iter().filter(|op| op.f == "write" && op.outcome == Outcome::Ok).collect();
            // The old value was overwritten before the read started, and values are unique.
            let (read, old) =
                ops.iter().filter(|op| op.f == "read" && op.ret.is_some()).find_map(|read| {
                    let newer = writes.iter().rev().find(|w| w.ret.unwrap() < read.call)?;
                    let old = writes.iter().find(|w| w.ret.unwrap() < newer.call)?;
                    Some((read, old.input.clone()))
                })?;
            let index = position(history, |event| {
                event.kind == Kind::Ok && Some(event.time) == read.ret && event.f == "read"
            })?;
            history.events[index].value = old;
            Some(())
        });
    }

    #[test]
    fn a_value_that_was_never_written_is_detected() {
        assert_detected("thin air", FindingKind::ThinAir, |history| {
            let index = position(history, |event| event.kind == Kind::Ok && event.f == "read")?;
            history.events[index].value = json!(999_999);
            Some(())
        });
    }

    #[test]
    fn a_lost_write_is_detected() {
        assert_detected("lost write", FindingKind::NotLinearizable, |history| {
            // The final reads return no value, although the key was never deleted.
            history.events.retain(|event| event.f != "delete");
            position(history, |event| event.kind == Kind::Ok && event.f == "write")?;
            for event in &mut history.events {
                if event.f == "final" {
                    event.value = json!(null);
                }
            }
            Some(())
        });
    }

    #[test]
    fn a_compare_and_set_that_should_have_failed_is_detected() {
        assert_detected("cas", FindingKind::NotLinearizable, |history| {
            let index = position(history, |event| {
                event.kind == Kind::Fail && event.f == "cas" && event.details.actual.is_some()
            })?;
            // It expected a value that was never written.
            let event = &mut history.events[index];
            (event.kind, event.details.actual) = (Kind::Ok, None);
            Some(())
        });
    }

    #[test]
    fn a_compare_and_set_that_should_have_succeeded_is_detected() {
        assert_detected("rejected cas", FindingKind::NotLinearizable, |history| {
            let index = position(history, |event| event.kind == Kind::Ok && event.f == "cas")?;
            let event = &mut history.events[index];
            event.details.actual = Some(event.value[0].clone());
            event.kind = Kind::Fail;
            Some(())
        });
    }

    #[test]
    fn a_diverged_node_is_detected() {
        assert_detected("diverged", FindingKind::Diverged, |history| {
            let index = position(history, |event| event.kind == Kind::Ok && event.f == "final")?;
            history.events[index].value = json!(888_888);
            Some(())
        });
    }

    #[test]
    fn without_the_final_read_of_a_node_the_verdict_is_unknown() {
        let mut history = register_history(3, 4, 60, &nodes());
        for event in &mut history.events {
            if event.f == "final"
                && event.details.node.as_deref() == Some("us-1")
                && event.kind == Kind::Ok
            {
                event.kind = Kind::Info;
            }
        }
        assert_eq!(check(&history).verdict, Verdict::Unknown);
    }

    #[test]
    fn with_an_exhausted_budget_the_verdict_is_unknown() {
        let report = check_registers(&register_history(1, 5, 80, &nodes()), &nodes(), 3);
        assert_eq!(report.verdict, Verdict::Unknown);
    }
}
