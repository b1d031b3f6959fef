//! Histories of a correct database, for the tests of the checkers.
//!
//! They are simulated: every operation takes effect at one moment between its call and its return.
//! So each history is valid by construction. The tests then corrupt it with a [`Mutation`].

use crate::wgl::split_mix;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use tombolo_jepsen_history::{Details, Event, History, Kind, Process};

/// Makes a history invalid. Returns `None` if that is not possible.
pub(crate) type Mutation = fn(&mut History) -> Option<()>;

/// Appends an event of a client.
pub(crate) fn append(
    history: &mut History,
    time: u64,
    process: u64,
    kind: Kind,
    f: &str,
    value: Value,
) {
    history.events.push(Event {
        index: history.events.len() as u64,
        time,
        process: Process::Client(process),
        kind,
        f: f.into(),
        key: Some("k".into()),
        value,
        details: Details::default(),
    });
}

/// An operation: its region, which has one node of the same name, its function, value and outcome.
pub(crate) type Step = (&'static str, &'static str, Value, Kind);

/// A history of operations on one key that run one after the other.
pub(crate) fn sequence(steps: &[Step]) -> History {
    let mut history = History::default();
    for (process, (region, f, value, kind)) in (0..).zip(steps) {
        for (time, kind) in [(2 * process, Kind::Invoke), (2 * process + 1, *kind)] {
            append(&mut history, time, process, kind, f, value.clone());
            let details = &mut history.events.last_mut().unwrap().details;
            (details.region, details.node) = (Some((*region).into()), Some((*region).into()));
        }
    }
    history
}

struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        split_mix(&mut self.0) % bound
    }
}

/// Collects operations in any order, and sorts their events.
#[derive(Default)]
struct HistoryBuilder(Vec<Event>);

impl HistoryBuilder {
    fn add(
        &mut self,
        process: u64,
        (f, key): (&str, &str),
        (call, ret): (u64, u64),
        kind: Kind,
        (input, output): (Value, Value),
        details: Details,
    ) {
        let invocation = Details {
            region: details.region.clone(),
            node: details.node.clone(),
            ..Details::default()
        };
        let event = |time, kind, value, details| Event {
            index: 0,
            time,
            process: Process::Client(process),
            kind,
            f: f.into(),
            key: Some(key.into()),
            value,
            details,
        };
        self.0.push(event(call, Kind::Invoke, input, invocation));
        self.0.push(event(ret, kind, output, details));
    }

    fn build(mut self) -> History {
        self.0.sort_by_key(|event| (event.time, event.kind == Kind::Invoke));
        for (event, index) in self.0.iter_mut().zip(0..) {
            event.index = index;
        }
        History { events: self.0 }
    }
}

fn details_for(node: &str) -> Details {
    let region = node.split('-').next().map(str::to_owned);
    Details { region, node: Some(node.into()), ..Details::default() }
}

/// Generates a linearizable single-key history with unique timestamps.
pub(crate) fn register_history(seed: u64, clients: u64, ops: u64, nodes: &[String]) -> History {
    struct PlannedOp {
        process: u64,
        call: u64,
        linearized_at: u64,
        ret: u64,
        f: &'static str,
        value: u64,
        indeterminate: bool,
    }
    let mut random = Random(seed);
    let mut planned = Vec::new();
    let mut next_process = clients;
    for client in 0..clients {
        let mut now = client;
        let mut process = client;
        for number in 0..ops / clients {
            // Every time is a multiple of `clients` plus the client's number, and therefore unique.
            let mut later = |time: u64| time + clients * (1 + random.below(9));
            let call = later(now);
            let linearized_at = later(call);
            let ret = later(linearized_at);
            let indeterminate = random.below(25) == 0;
            let f = ["read", "read", "read", "write", "write", "cas", "cas", "delete"]
                [usize::try_from(random.below(8)).unwrap()];
            let value = 1 + number * clients + client;
            planned.push(PlannedOp { process, call, linearized_at, ret, f, value, indeterminate });
            now = ret;
            if indeterminate {
                process = next_process;
                next_process += 1;
            }
        }
    }
    planned.sort_by_key(|op| op.linearized_at);
    let mut state: Option<u64> = None;
    let mut history = HistoryBuilder::default();
    let mut end = 0;
    for op in planned {
        end = end.max(op.ret);
        let mut details = details_for("eu-1");
        let mut kind = if op.indeterminate { Kind::Info } else { Kind::Ok };
        // Indeterminate operations take effect half the time.
        let takes_effect = !op.indeterminate || random.below(2) == 0;
        let (input, output) = match op.f {
            "read" => (Value::Null, if op.indeterminate { Value::Null } else { json!(state) }),
            "cas" => {
                // Expects the current value, or one that was never written.
                let expected = if random.below(3) > 0 { state } else { Some(500_000 + op.value) };
                let value = json!([expected, op.value]);
                if expected == state {
                    state = if takes_effect { Some(op.value) } else { state };
                } else if !op.indeterminate {
                    kind = Kind::Fail;
                    details.actual = Some(json!(state));
                }
                (value.clone(), value)
            }
            "delete" => {
                state = if takes_effect { None } else { state };
                (Value::Null, Value::Null)
            }
            _ => {
                state = if takes_effect { Some(op.value) } else { state };
                (json!(op.value), json!(op.value))
            }
        };
        history.add(op.process, (op.f, "k"), (op.call, op.ret), kind, (input, output), details);
    }
    for (node, number) in nodes.iter().zip(1..) {
        let times = (end + 10 * number, end + 10 * number + 5);
        let values = (Value::Null, json!(state));
        let details = details_for(node);
        history.add(1_000_000 + number, ("final", "k"), times, Kind::Ok, values, details);
    }
    history.build()
}

/// Generates a history of one set in which all regions of `nodes` add, read, and optionally remove
/// elements.
///
/// Changes reach other regions with a delay, in any order. Reads in the origin region see them
/// immediately.
pub(crate) fn set_history(seed: u64, adds: u64, with_removes: bool, nodes: &[String]) -> History {
    let mut random = Random(seed);
    let regions: Vec<String> = nodes
        .iter()
        .filter_map(|node| details_for(node).region)
        .collect::<BTreeSet<_>>()
        .into_iter()
        .collect();
    let node_of = |region: &str| nodes.iter().find(|node| node.starts_with(region)).unwrap();
    let mut history = HistoryBuilder::default();
    // The times at which each element appears in, and disappears from, each region.
    let mut added_at: BTreeMap<(&str, u64), u64> = BTreeMap::new();
    let mut removed_at: BTreeMap<(&str, u64), u64> = BTreeMap::new();
    let mut now = 0;
    let mut process = 0;
    for element in 0..adds {
        now += 10;
        process += 1;
        let origin = &regions[usize::try_from(random.below(regions.len() as u64)).unwrap()];
        // Some additions are indeterminate, and some fail.
        let (kind, takes_effect) = match random.below(12) {
            0 => (Kind::Info, random.below(2) == 0),
            1 => (Kind::Fail, false),
            _ => (Kind::Ok, true),
        };
        let values = (json!(element), json!(element));
        let details = details_for(node_of(origin));
        history.add(process, ("add", "s"), (now + 1, now + 5), kind, values, details);
        for region in regions.iter().filter(|_| takes_effect) {
            let lag = if region == origin { 2 } else { 5 + random.below(100) };
            added_at.insert((region, element), now + 1 + lag);
        }
        let origin = &regions[usize::try_from(random.below(regions.len() as u64)).unwrap()];
        if with_removes && takes_effect && random.below(3) == 0 {
            process += 1;
            // Clients only remove elements that they have read.
            let added = added_at[&(origin.as_str(), element)];
            let (call, linearized_at, ret) = (added + 400, added + 401, added + 403);
            let kind = if random.below(6) == 0 { Kind::Info } else { Kind::Ok };
            let takes_effect = kind == Kind::Ok || random.below(2) == 0;
            let values = (json!(element), json!(element));
            let details = details_for(node_of(origin));
            history.add(process, ("remove", "s"), (call, ret), kind, values, details);
            for region in regions.iter().filter(|_| takes_effect) {
                let lag = if region == origin { 0 } else { random.below(100) };
                let added = added_at[&(region.as_str(), element)];
                removed_at.insert((region, element), (linearized_at + lag).max(added + 1));
            }
        }
    }
    let elements = |reader_region: &str, time: u64| -> Value {
        let visible = added_at.iter().filter(|((region, element), added)| {
            *region == reader_region
                && **added <= time
                && removed_at.get(&(reader_region, *element)).is_none_or(|removed| *removed > time)
        });
        json!(visible.map(|((_, element), _)| *element).collect::<Vec<_>>())
    };
    let end = now + 1000;
    for time in (0..end).step_by(25) {
        for region in &regions {
            process += 1;
            let values = (Value::Null, elements(region, time + 1));
            let details = details_for(node_of(region));
            history.add(process, ("read", "s"), (time, time + 2), Kind::Ok, values, details);
        }
    }
    for node in nodes {
        process += 1;
        let details = details_for(node);
        let values = (Value::Null, elements(details.region.as_deref().unwrap(), end + 5));
        history.add(process, ("final", "s"), (end + 4, end + 6), Kind::Ok, values, details);
    }
    history.build()
}
