//! Checks bounded counters: nothing is sold that was not in stock, in any region.
//!
//! The operations are `restock` and `sell` with an amount, and `read` and `final` with the sum.

use crate::op::{Op, Outcome, pair};
use crate::register::check_finals;
use crate::report::{FindingKind, Report};
use std::collections::BTreeMap;
use tombolo_jepsen_history::History;

/// Checks every counter of a history, which must contain the final contents of all `nodes`.
#[must_use]
pub fn check_stock(history: &History, nodes: &[String]) -> Report {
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
    for (key, ops) in &keys {
        check_sales(key, ops, &mut report);
        check_sums(key, ops, nodes, &mut report);
    }
    let refused = ops.iter().filter(|op| op.f == "sell" && op.outcome == Outcome::Fail);
    report.add_statistic("keys", keys.len() as u64);
    report.add_statistic("operations", ops.len() as u64);
    report.add_statistic("sales_refused", refused.count() as u64);
    report
}

/// The amounts of the operations `f` that satisfy a condition.
fn total(ops: &[&Op], f: &str, condition: impl Fn(&Op) -> bool) -> i64 {
    ops.iter().filter(|op| op.f == f && condition(op)).filter_map(|op| op.input.as_i64()).sum()
}

fn may_count(op: &Op) -> bool {
    op.outcome != Outcome::Fail
}

/// At no time do the acknowledged sales exceed the deliveries that can have happened.
fn check_sales(key: &str, ops: &[&Op], report: &mut Report) {
    let sales = ops.iter().filter(|op| op.f == "sell" && op.outcome == Outcome::Ok);
    for time in sales.filter_map(|op| op.ret) {
        let sold = total(ops, "sell", |op| op.outcome == Outcome::Ok && op.ret <= Some(time));
        let delivered = total(ops, "restock", |op| may_count(op) && op.call <= time);
        if delivered < sold {
            let ms = time / 1_000_000;
            let text = format!("{key}: {sold} were sold by {ms} ms, of at most {delivered}");
            return report.add_finding(FindingKind::Oversold, text);
        }
    }
}

/// No sum is negative, and the final one has every acknowledged operation, once.
fn check_sums(key: &str, ops: &[&Op], nodes: &[String], report: &mut Report) {
    let is_read = |op: &&&Op| matches!(&*op.f, "read" | "final") && op.outcome == Outcome::Ok;
    if let Some(op) = ops.iter().filter(is_read).find(|op| op.output.as_u64().is_none()) {
        let node = op.details.node.as_deref().unwrap_or("an unknown node");
        let text = format!("{key}: {node} returned {} at {} ms", op.output, op.call / 1_000_000);
        report.add_finding(FindingKind::Oversold, text);
    }
    let finals: Vec<&Op> = ops.iter().copied().filter(|op| op.f == "final").collect();
    if !check_finals(key, &finals, nodes, report) {
        return;
    }
    let Some(sum) = finals.first().and_then(|op| op.output.as_i64()) else { return };
    let counts = |op: &Op| op.outcome == Outcome::Ok;
    let least = total(ops, "restock", counts) - total(ops, "sell", may_count);
    let most = total(ops, "restock", may_count) - total(ops, "sell", counts);
    if !(least..=most).contains(&sum) {
        let kind = if sum < least { FindingKind::LostAdd } else { FindingKind::ThinAir };
        report.add_finding(kind, format!("{key}: the final sum {sum} is not in {least} to {most}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::append;
    use serde_json::json;
    use tombolo_jepsen_history::Kind;

    /// The findings on operations that run one after the other on one node.
    fn findings(ops: &[(&str, i64, Kind)]) -> Vec<FindingKind> {
        let mut history = History::default();
        for (process, &(f, amount, kind)) in (0..).zip(ops) {
            append(&mut history, 2 * process, process, Kind::Invoke, f, json!(amount));
            append(&mut history, 2 * process + 1, process, kind, f, json!(amount));
        }
        history.events.iter_mut().for_each(|event| event.details.node = Some("n".into()));
        check_stock(&history, &["n".into()]).counts.into_keys().collect()
    }

    #[test]
    fn indeterminate_operations_may_count_or_not() {
        for sum in [1, 2, 4, 5] {
            let start =
                [("restock", 5, Kind::Ok), ("restock", 3, Kind::Info), ("sell", 3, Kind::Ok)];
            let end = [("sell", 1, Kind::Info), ("sell", 9, Kind::Fail), ("final", sum, Kind::Ok)];
            assert_eq!(findings(&[start, end].concat()), [], "{sum}");
        }
    }

    #[test]
    fn a_sale_before_its_delivery_is_found() {
        let ops = [("sell", 1, Kind::Ok), ("restock", 1, Kind::Ok), ("final", 0, Kind::Ok)];
        assert_eq!(findings(&ops), [FindingKind::Oversold]);
    }

    #[test]
    fn a_negative_sum_is_found() {
        let ops = [("read", -1, Kind::Ok), ("final", 0, Kind::Ok)];
        assert_eq!(findings(&ops), [FindingKind::Oversold]);
    }

    #[test]
    fn lost_and_doubled_deliveries_are_found() {
        let with_final = |sum| findings(&[("restock", 2, Kind::Ok), ("final", sum, Kind::Ok)]);
        assert_eq!(with_final(0), [FindingKind::LostAdd]);
        assert_eq!(with_final(4), [FindingKind::ThinAir]);
    }
}
