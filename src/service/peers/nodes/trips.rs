//! Finds out whether this node's network is much slower than that of the other nodes.
//!
//! A leader commits a write when a majority has it. So what counts is the round trip in which a node reaches a majority,
//! and that is short for every other node if only this one is slow.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use tokio::time::Instant;
use tombolo_core::NodeId;

use super::Nodes;

/// Of this many probes, the quickest counts, so that a busy node does not look like a distant one.
const PROBES: usize = 10;
/// A node is slow if it needs this much longer than [`FACTOR`] times the quickest node.
const MARGIN: Duration = Duration::from_millis(50);
const FACTOR: u32 = 3;
/// A slow node stays so for at least this long, so that leaders do not move back and forth.
const SLOW_FOR: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Trips {
    recent: BTreeMap<NodeId, VecDeque<Duration>>,
    majority: Option<Duration>,
    /// When this node was last found slow, and its round trip then.
    slow: Option<(Instant, Duration)>,
}

impl Trips {
    pub(super) fn record(&mut self, node: NodeId, trip: Duration) {
        let recent = self.recent.entry(node).or_default();
        recent.push_front(trip);
        recent.truncate(PROBES);
    }

    /// On an overloaded node, all probes are slow. It then neither counts as slow, nor makes another node look slow.
    pub(super) fn forget(&mut self) {
        self.recent.clear();
    }

    /// `others` are the nodes that respond, of `count` in all. Each has its own round trip to a majority, if it could lead.
    pub(super) fn judge(&mut self, count: usize, others: &BTreeMap<NodeId, Option<Duration>>) {
        self.recent.retain(|node, _| others.contains_key(node));
        let measured = self.recent.values().filter(|recent| recent.len() == PROBES);
        let mut trips = Vec::from_iter(measured.filter_map(|recent| recent.iter().min().copied()));
        trips.sort();
        self.majority = (count / 2).checked_sub(1).and_then(|index| trips.get(index).copied());
        let Some(quickest) = others.values().flatten().min() else {
            // No other node would be a better leader.
            self.slow = None;
            return;
        };
        let slow = self.majority.filter(|&own| own > *quickest * FACTOR + MARGIN);
        self.slow = slow
            .map(|own| (Instant::now(), own))
            .or(self.slow.filter(|(at, _)| at.elapsed() < SLOW_FOR));
    }
}

impl Nodes {
    pub(crate) fn majority_trip(&self) -> Option<Duration> {
        self.trips.lock().majority
    }

    /// This node's round trip to a majority, if that is much longer than another node's.
    pub fn slow_trip(&self) -> Option<Duration> {
        self.trips.lock().slow.map(|(_, trip)| trip)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a node of three is slow after a round of probes with these round trips and reports, in milliseconds.
    fn round(trips: &mut Trips, own: [u64; 2], reported: [Option<u64>; 2]) -> bool {
        let nodes = [NodeId(2), NodeId(3)];
        nodes
            .into_iter()
            .zip(own)
            .for_each(|(node, ms)| trips.record(node, Duration::from_millis(ms)));
        trips.judge(
            3,
            &nodes.into_iter().zip(reported.map(|ms| ms.map(Duration::from_millis))).collect(),
        );
        trips.slow.is_some()
    }

    #[test]
    fn an_overloaded_node_is_not_slow_and_reports_no_round_trip() {
        let mut trips = Trips::default();
        for number in 0..3 * PROBES {
            assert!(!round(&mut trips, [300, 300], [Some(1), Some(1)]));
            assert_eq!(trips.majority, None);
            if number % 5 == 0 {
                trips.forget();
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_node_that_is_always_slower_than_a_better_leader_is_slow() {
        for (own, reported, expected) in [
            ([300, 300], [Some(1), Some(1)], true),
            ([1, 300], [Some(1), Some(300)], false),
            ([300, 300], [Some(250), Some(250)], false),
            ([300, 300], [None, None], false),
        ] {
            let mut trips = Trips::default();
            assert!(!(1..PROBES).any(|_| round(&mut trips, own, reported)));
            assert_eq!(round(&mut trips, own, reported), expected, "{own:?}, {reported:?}");
            assert_eq!(round(&mut trips, [1, 1], reported), expected);
            tokio::time::advance(SLOW_FOR).await;
            assert!(!round(&mut trips, own, reported), "one quick probe counts");
        }
    }
}
