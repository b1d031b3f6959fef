//! Checks what sinks have delivered of a history of registers: every acknowledged value at least once,
//! in order for each key, so that the receiver's copy ends with the data of the nodes.

use crate::op::{Op, Outcome, by_key};
use crate::report::{FindingKind, Report};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tombolo_jepsen_history::History;

/// The name of a [`Delivery`] in the history.
pub const DELIVER: &str = "deliver";
/// The prefix of keys that are erased, and of their neighbours. They are no registers of the workload.
pub const PEOPLE: &str = "people/";

/// An event that a receiver has stored.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Delivery {
    pub sink: String,
    pub shard: u64,
    pub generation: u64,
    pub event: Delivered,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Delivered {
    /// `value` is `None` for a deletion, and `dot` for what the sink has read. A dot has region, incarnation and number.
    Change {
        key: String,
        value: Option<u64>,
        dot: Option<[u64; 3]>,
    },
    SnapshotCompleted,
}

/// What a receiver has of one key.
#[derive(Default)]
struct Row {
    value: Option<u64>,
    shard: u64,
    generation: u64,
    all_values: BTreeSet<u64>,
    /// By region, whose writes have an order.
    dots: BTreeMap<u64, BTreeSet<[u64; 3]>>,
    /// The values that came as changes, by shard and generation.
    streamed: BTreeMap<(u64, u64), BTreeSet<u64>>,
}

impl Row {
    /// For each generation, the time between its first and its last streamed write. It has no gap there.
    fn streamed_periods(&self, ops: &[Op]) -> Vec<(u64, u64)> {
        let period = |values: &BTreeSet<u64>| {
            let writes =
                || ops.iter().filter(|op| written(op).is_some_and(|it| values.contains(&it)));
            writes().filter_map(|op| op.ret).min().zip(writes().map(|op| op.call).max())
        };
        self.streamed.values().filter_map(period).collect()
    }
}

#[derive(Default)]
struct Receiver {
    rows: BTreeMap<String, Row>,
    /// By shard, when its last snapshot was complete. That replaces the events of earlier writes.
    snapshots: BTreeMap<u64, u64>,
}

fn receive(history: &History, sinks: &[String], report: &mut Report) -> BTreeMap<String, Receiver> {
    let mut receivers: BTreeMap<String, Receiver> =
        sinks.iter().map(|sink| (sink.clone(), Receiver::default())).collect();
    for event in history.events.iter().filter(|event| event.f == DELIVER) {
        match Delivery::deserialize(&event.value) {
            Ok(it) => receivers.entry(it.sink.clone()).or_default().apply(it, event.time, report),
            Err(_) => {
                report.add_finding(FindingKind::ThinAir, format!("a sink sent {}", event.value))
            }
        }
    }
    receivers
}

/// The values that the receiver of a sink has under [`PEOPLE`].
#[must_use]
pub fn copy_of_people(history: &History, sink: &str) -> BTreeMap<String, u64> {
    let receiver = receive(history, &[], &mut Report::default()).remove(sink).unwrap_or_default();
    let people = receiver.rows.into_iter().filter(|(key, _)| key.starts_with(PEOPLE));
    people.filter_map(|(key, row)| Some((key, row.value?))).collect()
}

/// Adds the findings about these sinks to a report.
pub fn check_deliveries(history: &History, sinks: &[String], report: &mut Report) {
    let receivers = receive(history, sinks, report);
    let keys = by_key(history, report);
    for (sink, receiver) in &receivers {
        let all: BTreeSet<&String> = keys.keys().chain(receiver.rows.keys()).collect();
        let mut due = 0;
        for key in all.into_iter().filter(|key| !key.starts_with(PEOPLE)) {
            due += receiver.compare(sink, key, keys.get(key).map_or(&[], Vec::as_slice), report);
        }
        if due == 0 {
            report.add_finding(
                FindingKind::Incomplete,
                format!("{sink} had only snapshots to deliver"),
            );
        }
        report.add_statistic(&format!("{sink}_streamed_writes"), due);
    }
}

impl Receiver {
    fn apply(
        &mut self,
        Delivery { sink, shard, generation, event }: Delivery,
        time: u64,
        report: &mut Report,
    ) {
        let Delivered::Change { key, value, dot } = event else {
            let old =
                self.rows.values_mut().filter(|it| it.shard == shard && it.generation < generation);
            old.for_each(|row| row.value = None);
            self.snapshots.insert(shard, time);
            return;
        };
        let row = self.rows.entry(key.clone()).or_default();
        (row.value, row.shard, row.generation) = (value, shard, generation);
        row.all_values.extend(value);
        row.streamed.entry((shard, generation)).or_default().extend(dot.and(value));
        // A sink that starts again repeats events.
        if let Some(dot) = dot
            && let dots = row.dots.entry(dot[0]).or_default()
            && dots.insert(dot)
            && dots.last() != Some(&dot)
        {
            let ms = time / 1_000_000;
            let text = format!("{key}: {sink} sent write {dot:?} after a later one, at {ms} ms");
            report.add_finding(FindingKind::Misdelivered, text);
        }
    }

    /// Compares a row with the operations on its key. Returns the number of writes that needed an event.
    fn compare(&self, sink: &str, key: &str, ops: &[Op], report: &mut Report) -> u64 {
        let empty = Row::default();
        let row = self.rows.get(key).unwrap_or(&empty);
        let (mut unexplained, mut due) = (row.all_values.clone(), 0);
        let periods = row.streamed_periods(ops);
        for (op, value) in ops.iter().filter_map(|op| Some((op, written(op)?))) {
            let is_delivered = unexplained.remove(&value);
            // Another region may have written before it has split the shard.
            let is_remote = op.details.region.as_deref().is_some_and(|it| it != sink);
            let delivering = self.rows.get(key).filter(|_| is_remote).map(|it| it.shard);
            let shards =
                op.details.rev.map(|rev| u64::from(rev.shard)).into_iter().chain(delivering);
            let snapshot = shards.filter_map(|it| self.snapshots.get(&it)).max();
            let needs_event = snapshot.is_none_or(|time| *time < op.call)
                || periods.iter().any(|&(start, end)| start < op.call && op.ret < Some(end));
            let is_due = op.outcome == Outcome::Ok && needs_event;
            due += u64::from(is_due);
            if is_due && !is_delivered {
                report.add_finding(
                    FindingKind::Misdelivered,
                    format!("{sink} left out {}", op.place()),
                );
            }
        }
        if !unexplained.is_empty() {
            report.add_finding(FindingKind::ThinAir, format!("{key}: {sink} sent {unexplained:?}"));
        }
        if let Some(end) = ops.iter().find(|op| op.f == "final" && op.output.as_u64() != row.value)
        {
            let text = format!("{key}: the copy of {sink} has {:?}, not {}", row.value, end.output);
            report.add_finding(FindingKind::Diverged, text);
        }
        due
    }
}

/// The value that an operation may have stored.
fn written(op: &Op) -> Option<u64> {
    match &*op.f {
        _ if op.outcome == Outcome::Fail => None,
        "write" => op.input.as_u64(),
        "cas" => op.input[1].as_u64(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{append, sequence};
    use serde_json::{Value, json};
    use tombolo_jepsen_history::{Kind, Process, Revision};

    const DELETION: u64 = 5;
    const SNAPSHOT: u64 = 0;

    /// The findings if a sink delivers the writes with these numbers.
    fn findings(delivered: &[u64]) -> Vec<FindingKind> {
        let mut history = sequence(&[
            ("us", "write", json!(1), Kind::Ok),
            ("us", "cas", json!([1, 2]), Kind::Ok),
            ("us", "write", json!(3), Kind::Info),
            ("us", "write", json!(4), Kind::Fail),
            ("us", "delete", Value::Null, Kind::Ok),
            ("us", "final", Value::Null, Kind::Ok),
        ]);
        let rev = Some(Revision { shard: 0, term: 1, index: 1 });
        history.events.iter_mut().for_each(|event| event.details.rev = rev);
        for &number in delivered {
            let value = Some(number).filter(|number| *number != DELETION);
            // The region is recovered after the second write.
            let dot = Some(if number <= 2 { [1, 1, number] } else { [1, 2, number - 2] });
            let (generation, event) = match number {
                SNAPSHOT => (2, Delivered::SnapshotCompleted),
                _ => (1, Delivered::Change { key: "k".into(), value, dot }),
            };
            let delivery = Delivery { sink: "us".into(), shard: 0, generation, event };
            append(&mut history, 100, 0, Kind::Info, DELIVER, json!(delivery));
            history.events.last_mut().unwrap().process = Process::Nemesis;
        }
        let mut report = Report::default();
        check_deliveries(&history, &["us".into()], &mut report);
        report.counts.into_keys().collect()
    }

    #[test]
    fn repeated_events_and_indeterminate_writes_are_allowed() {
        assert_eq!(findings(&[1, 2, DELETION]), []);
        assert_eq!(findings(&[1, 2, 3, 1, 2, 3, DELETION]), []);
    }

    #[test]
    fn missing_reordered_and_invented_events_are_found() {
        for delivered in [&[][..], &[1, DELETION], &[2, 1, DELETION]] {
            assert_eq!(findings(delivered), [FindingKind::Misdelivered]);
        }
        assert_eq!(findings(&[1, 2, 4, DELETION]), [FindingKind::ThinAir]);
    }

    #[test]
    fn a_copy_that_keeps_an_old_value_is_found() {
        assert_eq!(findings(&[1, 2]), [FindingKind::Diverged]);
        assert_eq!(findings(&[1, 2, DELETION, 2]), [FindingKind::Diverged]);
    }

    #[test]
    fn a_snapshot_does_not_excuse_a_gap_in_an_earlier_stream() {
        assert_eq!(findings(&[1, 2, 3, SNAPSHOT]), []);
        assert_eq!(findings(&[1, 3, SNAPSHOT]), [FindingKind::Misdelivered]);
    }

    #[test]
    fn the_snapshot_of_a_child_replaces_only_the_writes_of_another_region_to_its_parent() {
        for (region, is_excused) in [("eu", true), ("us", false)] {
            let mut history = sequence(&[
                (region, "write", json!(1), Kind::Ok),
                (region, "write", json!(2), Kind::Ok),
            ]);
            let rev = Some(Revision { shard: 0, term: 1, index: 1 });
            history.events.iter_mut().for_each(|event| event.details.rev = rev);
            let read = Delivered::Change { key: "k".into(), value: Some(2), dot: None };
            for event in [read, Delivered::SnapshotCompleted] {
                let delivery = Delivery { sink: "us".into(), shard: 1, generation: 1, event };
                append(&mut history, 100, 0, Kind::Info, DELIVER, json!(delivery));
                history.events.last_mut().unwrap().process = Process::Nemesis;
            }
            let mut report = Report::default();
            check_deliveries(&history, &["us".into()], &mut report);
            assert_eq!(report.counts.contains_key(&FindingKind::Misdelivered), !is_excused);
        }
    }

    #[test]
    fn a_snapshot_replaces_earlier_events_but_proves_nothing_alone() {
        assert_eq!(findings(&[1, SNAPSHOT]), [FindingKind::Incomplete]);
    }
}
