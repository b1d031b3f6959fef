//! Operations: pairs of an invocation and its completion.

use crate::report::{FindingKind, Report};
use serde_json::Value;
use std::collections::BTreeMap;
use tombolo_jepsen_history::{Details, Event, History, Kind, Process};

/// The outcome of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It took effect once, between its call and its return.
    Ok,
    /// It had no effect.
    Fail,
    /// Indeterminate: it may take effect at any time after the call, or never.
    Info,
}

/// One operation of a client.
#[derive(Clone, Debug)]
pub struct Op {
    /// The client's process number.
    pub process: u64,
    /// The function, such as `read`.
    pub f: String,
    /// The key or set; empty if none.
    pub key: String,
    /// The time of the call.
    pub call: u64,
    /// The time of the return; `None` if the outcome is indeterminate.
    pub ret: Option<u64>,
    pub outcome: Outcome,
    /// The value of the invocation.
    pub input: Value,
    /// The value of the completion.
    pub output: Value,
    /// Details of the completion. Region and node are those of the invocation if it has none.
    pub details: Details,
}

/// A malformed history, which indicates a bug in the harness.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("event {index}: {problem}")]
pub struct MalformedHistory {
    pub index: u64,
    pub problem: &'static str,
}

/// Pairs invocations with their completions, ordered by call. Skips faults.
///
/// # Errors
/// [`MalformedHistory`].
pub fn pair(history: &History) -> Result<Vec<Op>, MalformedHistory> {
    let mut ops: Vec<Op> = Vec::new();
    let mut pending: BTreeMap<u64, usize> = BTreeMap::new();
    let mut latest_time = 0;
    for event in &history.events {
        let malformed = |problem| Err(MalformedHistory { index: event.index, problem });
        if event.time < latest_time {
            return malformed("time decreases");
        }
        latest_time = event.time;
        let Process::Client(process) = event.process else { continue };
        match (event.kind, pending.get(&process).copied()) {
            (Kind::Invoke, None) => {
                pending.insert(process, ops.len());
                ops.push(from_invocation(process, event));
            }
            (Kind::Invoke, Some(_)) => return malformed("the process has a pending operation"),
            (Kind::Ok | Kind::Fail | Kind::Info, None) => {
                return malformed("completion without an invocation");
            }
            (kind, Some(position)) => {
                let op = &mut ops[position];
                if op.f != event.f {
                    return malformed("completion of a different operation");
                }
                op.output = event.value.clone();
                op.details = merge_details(event.details.clone(), &op.details);
                match kind {
                    // The operation stays pending, so that reusing its process is an error.
                    Kind::Info | Kind::Invoke => {}
                    Kind::Ok | Kind::Fail => {
                        op.outcome = if kind == Kind::Ok { Outcome::Ok } else { Outcome::Fail };
                        op.ret = Some(event.time);
                        pending.remove(&process);
                    }
                }
            }
        }
    }
    Ok(ops)
}

/// The operations of each key; none if the history is malformed, which is reported.
pub(crate) fn by_key(history: &History, report: &mut Report) -> BTreeMap<String, Vec<Op>> {
    let mut keys: BTreeMap<String, Vec<Op>> = BTreeMap::new();
    match pair(history) {
        Ok(ops) => ops.into_iter().for_each(|op| keys.entry(op.key.clone()).or_default().push(op)),
        Err(malformed) => report.add_finding(FindingKind::Incomplete, malformed.to_string()),
    }
    keys
}

impl Op {
    /// Whether it had returned when `other` was called.
    pub(crate) fn precedes(&self, other: &Self) -> bool {
        self.ret.is_some_and(|ret| ret < other.call)
    }

    /// Its key, function, node and time, for a finding.
    pub(crate) fn place(&self) -> String {
        let node = self.details.node.as_deref().unwrap_or("an unknown node");
        format!("{}: `{}` on {node} at {} ms", self.key, self.f, self.call / 1_000_000)
    }
}

fn from_invocation(process: u64, event: &Event) -> Op {
    Op {
        process,
        f: event.f.clone(),
        key: event.key.clone().unwrap_or_default(),
        call: event.time,
        ret: None,
        outcome: Outcome::Info,
        input: event.value.clone(),
        output: Value::Null,
        details: event.details.clone(),
    }
}

fn merge_details(completion: Details, invocation: &Details) -> Details {
    Details {
        region: completion.region.or_else(|| invocation.region.clone()),
        node: completion.node.or_else(|| invocation.node.clone()),
        ..completion
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::append;
    use serde_json::json;

    #[test]
    fn the_process_of_an_indeterminate_operation_must_not_be_reused() {
        let mut history = History::default();
        append(&mut history, 1, 0, Kind::Invoke, "write", json!(4));
        append(&mut history, 2, 0, Kind::Info, "write", json!(4));
        let ops = pair(&history).unwrap();
        assert_eq!((ops.len(), ops[0].ret, ops[0].outcome), (1, None, Outcome::Info));

        append(&mut history, 3, 0, Kind::Invoke, "read", json!(null));
        let error = pair(&history).unwrap_err();
        assert_eq!(error.problem, "the process has a pending operation");
    }

    #[test]
    fn decreasing_times_are_rejected() {
        let mut history = History::default();
        append(&mut history, 2, 0, Kind::Invoke, "read", json!(null));
        append(&mut history, 1, 0, Kind::Ok, "read", json!(1));
        assert_eq!(pair(&history).unwrap_err().problem, "time decreases");
    }
}
