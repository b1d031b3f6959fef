//! Checks documents that all regions put, patch and delete.
//!
//! Each `put` and `patch` has a unique number n, and writes `{"last": n, "writes": {"n": n}}`. A put
//! also has `"base": {"key": KEY}`, which never changes. So a document, as `read` and `final` return it,
//! shows which writes it consists of, and whether it has all of each.

use crate::op::{Op, Outcome, by_key};
use crate::register::check_finals;
use crate::report::{FindingKind, Report};
use serde_json::{Value, json};
use tombolo_jepsen_history::History;

/// Checks every document of a history, which must contain the final contents of all `nodes`.
#[must_use]
pub fn check_documents(history: &History, nodes: &[String]) -> Report {
    let (mut report, mut merged) = (Report::default(), 0);
    for (key, ops) in &by_key(history, &mut report) {
        let finals: Vec<&Op> = ops.iter().filter(|op| op.f == "final").collect();
        check_finals(key, &finals, nodes, &mut report);
        for read in ops.iter().filter(|op| is_read(op)) {
            let of_writes = writes(ops).filter_map(|write| check_write(write, read, ops));
            for (kind, problem) in check_parts(read, ops).into_iter().chain(of_writes) {
                report.add_finding(kind, format!("{} {problem}: {}", read.place(), read.output));
            }
            merged +=
                u64::from(writes(ops).filter(|it| it.f == "put" && has(read, it)).count() > 1);
        }
    }
    report.add_statistic("reads_of_concurrent_puts", merged);
    report
}

fn is_read(op: &Op) -> bool {
    matches!(&*op.f, "read" | "final") && op.outcome == Outcome::Ok
}

/// The puts and patches that may have taken effect.
fn writes(ops: &[Op]) -> impl Iterator<Item = &Op> {
    ops.iter().filter(|op| matches!(&*op.f, "put" | "patch") && op.outcome != Outcome::Fail)
}

fn has(read: &Op, write: &Op) -> bool {
    read.output["writes"][write.input.to_string()] == write.input
}

/// A document consists of whole writes, and of nothing else.
fn check_parts(read: &Op, ops: &[Op]) -> Option<(FindingKind, String)> {
    let document = Some(&read.output).filter(|it| !it.is_null())?;
    let parts: Vec<&Op> = writes(ops).filter(|it| has(read, it) && !read.precedes(it)).collect();
    let count = |object: &Value| object.as_object().map_or(0, serde_json::Map::len);
    let has_base = document["base"] == json!({ "key": read.key });
    if parts.len() < count(&document["writes"]) || 2 + usize::from(has_base) < count(document) {
        return Some((FindingKind::ThinAir, "has a field that nobody wrote".into()));
    }
    let is_whole = parts.iter().any(|it| it.input == document["last"])
        && has_base == parts.iter().any(|it| it.f == "put");
    (!is_whole).then(|| (FindingKind::TornDocument, "has only a part of a write".into()))
}

/// A write remains until a put or deletion that has seen it, and no longer.
fn check_write(write: &Op, read: &Op, ops: &[Op]) -> Option<(FindingKind, String)> {
    let is_known_to = |earlier: &Op, op: &Op| {
        earlier.outcome == Outcome::Ok
            && earlier.precedes(op)
            && (op.f == "final" || earlier.details.region == op.details.region)
    };
    let has_seen_write = |op: &Op| {
        is_known_to(write, op)
            || ops.iter().any(|it| is_read(it) && is_known_to(it, op) && has(it, write))
    };
    let mut removals = ops.iter().filter(|op| {
        matches!(&*op.f, "put" | "delete") && op.outcome != Outcome::Fail && op.input != write.input
    });
    if has(read, write) {
        let is_removed = removals.any(|it| is_known_to(it, read) && has_seen_write(it));
        return is_removed
            .then(|| (FindingKind::Resurrection, format!("has the removed {}", write.input)));
    }
    let may_be_removed = removals.any(|it| !it.precedes(write) && !read.precedes(it));
    let kind = if read.f == "final" { FindingKind::LostAdd } else { FindingKind::StaleRead };
    (!may_be_removed && has_seen_write(read)).then(|| (kind, format!("lacks {}", write.input)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Step, sequence};
    use tombolo_jepsen_history::Kind;

    fn whole(numbers: &[u64]) -> Value {
        let writes = Value::from_iter(numbers.iter().map(|&it| (it.to_string(), it)));
        json!({ "base": { "key": "k" }, "last": numbers.last(), "writes": writes })
    }

    /// The findings if us puts 1 and deletes it, eu puts 2, and then these steps follow.
    fn findings(steps: &[Step], end: Value) -> Vec<FindingKind> {
        let start = [
            ("us", "put", json!(1), Kind::Ok),
            ("us", "delete", Value::Null, Kind::Ok),
            ("eu", "put", json!(2), Kind::Ok),
        ];
        let history = sequence(&[&start[..], steps, &[("us", "final", end, Kind::Ok)]].concat());
        check_documents(&history, &["us".into()]).counts.into_keys().collect()
    }

    #[test]
    fn concurrent_and_indeterminate_writes_have_several_results() {
        for end in [whole(&[2]), Value::Null] {
            assert_eq!(findings(&[("us", "delete", Value::Null, Kind::Ok)], end), []);
        }
        for end in [whole(&[2]), whole(&[2, 3]), whole(&[3, 2])] {
            assert_eq!(findings(&[("us", "patch", json!(3), Kind::Info)], end), []);
        }
    }

    #[test]
    fn a_put_that_a_deletion_has_torn_is_found() {
        let changed_fields = json!({ "last": 2, "writes": { "2": 2 } });
        let own = [("us", "put", json!(3), Kind::Ok)];
        let torn = json!({ "last": 3, "writes": { "2": 2, "3": 3 } });
        assert_eq!(findings(&own, torn), [FindingKind::TornDocument]);
        assert_eq!(findings(&[], changed_fields), [FindingKind::TornDocument]);
        assert!(findings(&[], json!({})).contains(&FindingKind::TornDocument));
    }

    #[test]
    fn lost_revived_and_rejected_writes_are_found() {
        let patch = |kind| [("us", "patch", json!(3), kind)];
        assert_eq!(findings(&patch(Kind::Ok), whole(&[2])), [FindingKind::LostAdd]);
        assert_eq!(findings(&patch(Kind::Fail), whole(&[2, 3])), [FindingKind::ThinAir]);
        assert_eq!(findings(&[], whole(&[1, 2])), [FindingKind::Resurrection]);
        let seen = [("us", "read", whole(&[2]), Kind::Ok), ("us", "delete", Value::Null, Kind::Ok)];
        assert_eq!(findings(&seen, whole(&[2])), [FindingKind::Resurrection]);
    }

    #[test]
    fn only_another_region_may_lag_and_not_at_the_end() {
        let absent = |region, f| findings(&[(region, f, Value::Null, Kind::Ok)], whole(&[2]));
        assert_eq!(absent("us", "read"), []);
        assert_eq!(absent("eu", "read"), [FindingKind::StaleRead]);
        assert!(absent("eu", "final").contains(&FindingKind::Diverged));
    }
}
