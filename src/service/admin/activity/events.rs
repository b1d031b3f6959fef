//! `ListEvents`: one timeline from the journals of all nodes.
//!
//! * `observer`: notices changes of what a node knows anyway.
//! * `facts`: describes the catalog, the roster and the problems for it.
//! * `repairs`: follows the repairs of the shards that the node leads.
//! * `journal`: keeps the events.
//!
//! Every node records the changes of the whole region, so the timeline survives the loss of nodes.

mod facts;
mod journal;
mod observer;
mod repairs;

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use tombolo_edge::{reason::Reason, status::quoted};
use tombolo_proto::v1::{self as pb, ClusterEvent};
use tonic::Status;

pub(super) use self::{journal::Journal, observer::Observer};
use super::{order_of, rows};

const KINDS: [&str; 10] = [
    "election", "node", "move", "split", "repair", "link", "region", "policy", "backup", "problem",
];

pub(super) fn check_kinds(kinds: &[String]) -> Result<(), Status> {
    let Some(unknown) = kinds.iter().find(|it| !KINDS.contains(&it.as_str())) else {
        return Ok(());
    };
    let text = format!(
        "there are no events of the kind {}; expected one of {}",
        quoted(unknown.as_bytes()),
        KINDS.join(", ")
    );
    Err(Reason::RequestInvalid.status(text, &[]))
}

/// A report that `topic` is now in `state`. Without a topic, it repeats no other.
fn event(kind: &str, topic: impl ToString, state: impl ToString, text: String) -> ClusterEvent {
    debug_assert!(KINDS.contains(&kind));
    ClusterEvent {
        kind: kind.to_owned(),
        topic: topic.to_string(),
        state: state.to_string(),
        text,
        ..Default::default()
    }
}

/// The requested page, and whether there are earlier events. Needs all reports, because one in the page
/// may repeat an earlier one.
pub(super) fn timeline(
    mut events: Vec<ClusterEvent>,
    request: &pb::ListEventsRequest,
) -> (Vec<ClusterEvent>, bool) {
    events.sort_by_key(|it| (order_of(it.time), it.reporter_node_id));
    let mut states = BTreeMap::new();
    events.retain(|it| {
        it.topic.is_empty()
            || states.insert(it.topic.clone(), it.state.clone()).as_ref() != Some(&it.state)
    });
    // Pages end at a time, so no two events may share one.
    let mut last = SystemTime::UNIX_EPOCH;
    for event in &mut events {
        let time = event.time.and_then(|it| SystemTime::try_from(it).ok()).unwrap_or(last);
        last = time.max(last.checked_add(Duration::from_micros(1)).unwrap_or(last));
        event.time = Some(last.into());
    }
    let (after, before) = (order_of(request.after_time), order_of(request.before_time));
    events
        .retain(|it| after < order_of(it.time) && (before.is_none() || order_of(it.time) < before));
    let limit = rows(request.limit, 100);
    let more = limit < events.len();
    (events.into_iter().rev().take(limit).collect(), more)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_have_each_change_once_even_if_times_are_equal() {
        let reports =
            [(1, "a", "down"), (2, "a", "down"), (3, "a", "up"), (3, "b", "up"), (4, "a", "down")];
        let reports = reports.map(|(seconds, topic, state)| ClusterEvent {
            time: Some(prost_types::Timestamp { seconds, nanos: 0 }),
            ..event("node", topic, state, format!("{topic}{seconds}"))
        });
        let mut request = pb::ListEventsRequest { limit: 1, ..Default::default() };
        for expected in [("a4", true), ("b3", true), ("a3", true), ("a1", false)] {
            let (page, more) = timeline(reports.to_vec(), &request);
            assert_eq!((page[0].text.as_str(), more), expected);
            request.before_time = page[0].time;
        }
    }
}
