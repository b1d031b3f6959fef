//! Checks that transactions on lists are strictly serializable, as Jepsen's Elle does: their dependencies
//! must have no cycle.
//!
//! The key of an operation is a group of lists, and no transaction uses two groups. An `append` adds one
//! element to some lists, as `{"0": 7, "3": 7}`; no other has that element. Like `read` and `final`, it
//! returns the lists that it has read, before its own change, as `{"0": [1, 4], "2": [], "3": [4]}`.
//!
//! An append is *committed* if it was acknowledged, or if a client has read its element. Other appends are
//! left out. A list only grows, so every read of it comes either before or after each committed append to it.

use crate::op::{Op, Outcome, by_key};
use crate::register::check_finals;
use crate::report::{FindingKind, Report};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tombolo_jepsen_history::History;

struct Transaction<'a> {
    op: &'a Op,
    /// The element, by list.
    appends: BTreeMap<String, u64>,
    /// Empty unless it has succeeded.
    reads: BTreeMap<String, Vec<u64>>,
}

/// Why one transaction comes before another.
#[derive(Clone, Copy)]
enum Dependency<'a> {
    /// Its element comes before the other's in this list.
    WriteWrite(&'a str),
    /// The other has read its element.
    WriteRead(&'a str),
    /// It has read the list without the other's element.
    ReadWrite(&'a str),
    /// It has returned before the other was called.
    RealTime,
}

impl std::fmt::Display for Dependency<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::WriteWrite(list) => write!(f, "ww of list {list}"),
            Self::WriteRead(list) => write!(f, "wr of list {list}"),
            Self::ReadWrite(list) => write!(f, "rw of list {list}"),
            Self::RealTime => f.write_str("real time"),
        }
    }
}

/// For the position of each transaction, those that come after it.
type Graph<'a> = Vec<BTreeMap<usize, Dependency<'a>>>;

/// Checks every group of a history, which must contain the final contents of all `nodes`. The cost of a
/// group grows with the square of its transactions.
#[must_use]
pub fn check_lists(history: &History, nodes: &[String]) -> Report {
    let (mut report, mut dependencies) = (Report::default(), 0);
    for (group, ops) in by_key(history, &mut report) {
        let finals = Vec::from_iter(ops.iter().filter(|it| it.f == "final"));
        check_finals(&group, &finals, nodes, &mut report);
        let possible = ops.iter().filter(|it| it.outcome != Outcome::Fail);
        let mut transactions = Vec::from_iter(possible.filter_map(|it| parse(it, &mut report)));
        // The final contents omit the lists that are empty.
        let lists =
            BTreeSet::from_iter(transactions.iter().flat_map(|it| it.appends.keys().cloned()));
        for last in transactions.iter_mut().filter(|it| it.op.f == "final") {
            for list in &lists {
                last.reads.entry(list.clone()).or_default();
            }
        }
        let graph = dependencies_of(&transactions, &mut report);
        dependencies += graph.iter().map(BTreeMap::len).sum::<usize>();
        if let Some(cycle) = shortest_cycle(&graph) {
            let steps = cycle.iter().zip(cycle.iter().cycle().skip(1));
            let steps = steps.map(|(&from, to)| {
                format!("{}, then by {}", transactions[from].op.place(), graph[from][to])
            });
            let text = format!("{}: the first again", Vec::from_iter(steps).join(": "));
            report.add_finding(FindingKind::NotSerializable, text);
        }
    }
    report.add_statistic("dependencies", dependencies as u64);
    report
}

fn parse<'a>(op: &'a Op, report: &mut Report) -> Option<Transaction<'a>> {
    let appends = (op.f == "append").then(|| BTreeMap::deserialize(&op.input)).transpose();
    let reads = (op.outcome == Outcome::Ok).then(|| BTreeMap::deserialize(&op.output)).transpose();
    let (Ok(appends), Ok(reads)) = (appends, reads) else {
        report.add_finding(FindingKind::ThinAir, format!("{} has {}", op.place(), op.output));
        return None;
    };
    Some(Transaction { op, appends: appends.unwrap_or_default(), reads: reads.unwrap_or_default() })
}

/// Also reports the elements that are repeated, or that no possible append explains.
fn dependencies_of<'a>(transactions: &'a [Transaction<'_>], report: &mut Report) -> Graph<'a> {
    let mut writers = BTreeMap::new();
    for (writer, it) in transactions.iter().enumerate() {
        writers.extend(it.appends.iter().map(|(list, &element)| ((list, element), writer)));
    }
    let mut graph: Graph<'a> = vec![BTreeMap::new(); transactions.len()];
    let mut is_committed =
        Vec::from_iter(transactions.iter().map(|it| it.op.outcome == Outcome::Ok));
    let mut reads = Vec::new();
    for (reader, it) in transactions.iter().enumerate() {
        for (list, elements) in &it.reads {
            let (mut seen, mut previous) = (BTreeSet::new(), None::<usize>);
            for &element in elements {
                let text =
                    |problem| format!("{} has {element} in list {list}{problem}", it.op.place());
                match writers.get(&(list, element)) {
                    None => report.add_finding(
                        FindingKind::ThinAir,
                        text(", which was refused or never sent"),
                    ),
                    Some(writer) if seen.contains(writer) => {
                        report.add_finding(FindingKind::Duplicate, text(" twice"))
                    }
                    Some(&writer) => {
                        seen.insert(writer);
                        is_committed[writer] = true;
                        graph[writer].insert(reader, Dependency::WriteRead(list));
                        if let Some(previous) = previous.replace(writer) {
                            graph[previous].entry(writer).or_insert(Dependency::WriteWrite(list));
                        }
                    }
                }
            }
            reads.push((reader, list, seen));
        }
    }
    for (reader, list, seen) in reads {
        for (_, &writer) in writers.range((list, 0)..=(list, u64::MAX)) {
            if is_committed[writer] && writer != reader && !seen.contains(&writer) {
                graph[reader].entry(writer).or_insert(Dependency::ReadWrite(list));
            }
        }
    }
    for (earlier, successors) in transactions.iter().zip(&mut graph) {
        for (later, it) in transactions.iter().enumerate() {
            if is_committed[later] && earlier.op.precedes(it.op) {
                successors.entry(later).or_insert(Dependency::RealTime);
            }
        }
    }
    graph
}

fn shortest_cycle(graph: &Graph<'_>) -> Option<Vec<usize>> {
    // Kahn's algorithm: a transaction that keeps a predecessor is in a cycle, or comes after one.
    let mut predecessors = vec![0_usize; graph.len()];
    graph.iter().flat_map(BTreeMap::keys).for_each(|&it| predecessors[it] += 1);
    let mut free = Vec::from_iter((0..graph.len()).filter(|&it| predecessors[it] == 0));
    while let Some(ordered) = free.pop() {
        for &next in graph[ordered].keys() {
            predecessors[next] -= 1;
            free.extend((predecessors[next] == 0).then_some(next));
        }
    }
    let remaining = (0..graph.len()).filter(|&it| predecessors[it] > 0);
    remaining.filter_map(|it| cycle_through(graph, it)).min_by_key(Vec::len)
}

/// Searches breadth first, so the cycle is a shortest one.
fn cycle_through(graph: &Graph<'_>, start: usize) -> Option<Vec<usize>> {
    let (mut paths, mut reached) = (VecDeque::from([vec![start]]), BTreeSet::new());
    while let Some(path) = paths.pop_front() {
        for &next in graph[*path.last()?].keys() {
            if next == start {
                return Some(path);
            }
            if reached.insert(next) {
                paths.push_back([&path[..], &[next]].concat());
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::append;
    use FindingKind::{Duplicate, NotSerializable, ThinAir};
    use serde_json::{Value, json};
    use tombolo_jepsen_history::Kind;

    /// The time of its call, its function, its appends, its outcome, and its reads.
    type Step = (u64, &'static str, Value, Kind, Value);

    fn appends(call: u64, appends: Value, reads: Value) -> Step {
        (call, "append", appends, Kind::Ok, reads)
    }

    fn attempts(appends: Value, outcome: Kind) -> Step {
        (0, "append", appends, outcome, Value::Null)
    }

    fn reads(call: u64, reads: Value) -> Step {
        (call, "read", Value::Null, Kind::Ok, reads)
    }

    fn ends_with(lists: Value) -> Step {
        (100, "final", Value::Null, Kind::Ok, lists)
    }

    /// Each step takes 5 units of time.
    fn check(steps: &[Step]) -> Report {
        let mut history = History::default();
        for (process, (call, f, input, outcome, output)) in (0..).zip(steps) {
            append(&mut history, *call, process, Kind::Invoke, f, input.clone());
            append(&mut history, call + 5, process, *outcome, f, output.clone());
        }
        history.events.sort_by_key(|it| it.time);
        check_lists(&history, &[])
    }

    fn findings(steps: &[Step]) -> Vec<FindingKind> {
        check(steps).counts.into_keys().collect()
    }

    /// The dependencies in the only finding, which must be a cycle.
    fn cycle(steps: &[Step]) -> Vec<String> {
        assert_eq!(findings(steps), [NotSerializable]);
        let text = check(steps).findings.remove(0).text;
        let steps = text.split("then by ").skip(1);
        steps.map(|it| it.split_once(':').unwrap().0.to_owned()).collect()
    }

    #[test]
    fn concurrent_transactions_may_take_effect_in_any_order() {
        let steps = [
            appends(0, json!({"x": 1}), json!({"x": [2], "y": [2]})),
            appends(1, json!({"x": 2, "y": 2}), json!({"x": [], "y": []})),
            reads(2, json!({"x": [], "y": []})),
            reads(3, json!({"x": [2]})),
            ends_with(json!({"x": [2, 1], "y": [2]})),
        ];
        assert_eq!(findings(&steps), []);
    }

    #[test]
    fn write_skew_is_found() {
        let steps = [
            appends(0, json!({"x": 1}), json!({"x": [], "y": []})),
            appends(1, json!({"y": 2}), json!({"x": [], "y": []})),
            ends_with(json!({"x": [1], "y": [2]})),
        ];
        assert_eq!(cycle(&steps), ["rw of list y", "rw of list x"]);
    }

    #[test]
    fn a_lost_update_is_found() {
        let first = appends(0, json!({"x": 1}), json!({"x": []}));
        let second = appends(1, json!({"x": 2}), json!({"x": []}));
        assert_eq!(cycle(&[first.clone(), second]), ["rw of list x", "rw of list x"]);
        assert_eq!(cycle(&[first, ends_with(json!({}))]), ["real time", "rw of list x"]);
    }

    #[test]
    fn a_stale_read_is_found() {
        let at =
            |call| [appends(0, json!({"x": 1}), json!({"x": []})), reads(call, json!({"x": []}))];
        assert_eq!(findings(&at(4)), []);
        assert_eq!(cycle(&at(6)), ["real time", "rw of list x"]);
    }

    #[test]
    fn a_read_of_one_list_must_not_lack_a_commit_that_an_earlier_read_of_another_has_seen() {
        let steps = [
            attempts(json!({"x": 1, "y": 1}), Kind::Info),
            reads(10, json!({"x": [1]})),
            reads(20, json!({"y": []})),
        ];
        assert_eq!(cycle(&steps), ["wr of list x", "real time", "rw of list y"]);
    }

    #[test]
    fn an_indeterminate_append_takes_effect_wholly_or_not_at_all() {
        let with_end = |lists| {
            let late = reads(50, json!({"x": [], "y": []}));
            [attempts(json!({"x": 1, "y": 1}), Kind::Info), late, ends_with(lists)]
        };
        assert_eq!(findings(&with_end(json!({}))), []);
        assert_eq!(findings(&with_end(json!({"x": [1], "y": [1]}))), []);
        assert_eq!(cycle(&with_end(json!({"x": [1]}))), ["wr of list x", "rw of list y"]);
    }

    #[test]
    fn appends_in_opposite_orders_are_found() {
        let steps = [
            attempts(json!({"x": 1, "y": 1}), Kind::Info),
            attempts(json!({"x": 2, "y": 2}), Kind::Info),
            ends_with(json!({"x": [1, 2], "y": [2, 1]})),
        ];
        assert_eq!(cycle(&steps), ["ww of list x", "ww of list y"]);
    }

    #[test]
    fn aborted_repeated_and_invented_elements_are_found() {
        let with_end =
            |outcome, lists| findings(&[attempts(json!({"x": 1}), outcome), ends_with(lists)]);
        assert_eq!(with_end(Kind::Fail, json!({"x": [1]})), [ThinAir]);
        assert_eq!(with_end(Kind::Info, json!({"x": [1, 1]})), [Duplicate]);
        assert_eq!(with_end(Kind::Info, json!({"y": [1]})), [ThinAir]);
        assert_eq!(with_end(Kind::Info, json!({"x": "two values"})), [ThinAir]);
    }
}
