//! Clock guard: decides which nodes of a region have a clock that may assign timestamps to writes.
//!
//! The true time is unknown, but most of several independent clocks are right, so each clock is
//! compared with the others. Every node repeatedly probes the clocks of all other nodes, and keeps
//! the most precise sample of each ([`PeerClock`]). Between samples it extrapolates with its
//! monotonic clock, which makes a jump of its *own* wall clock visible before any timestamp is
//! taken from it. [`ClockGuard::classify`] then determines the state of each clock.
//!
//! Invariants:
//! * Network latency alone never puts a clock outside. An offset is known up to half the round
//!   trip, and a clock is outside only if it exceeds the bound for every possible offset.
//! * Only differences between clocks count, so all nodes reach the same result, even one whose own
//!   clock is wrong.
//! * A clock is outside only if it disagrees with more than half of the sampled clocks, and these
//!   are a majority of the nodes. If it disagrees with exactly half, it remains usable if all
//!   clocks were sampled; otherwise it is unusable until they are.
//! * A clock that was outside is accepted again at four fifths of the bound, so that one near the
//!   bound does not flap.
//!
//! Not here: probing (`tombolo-service`), reading clocks, and the consequences (`tombolo-topology`).

use std::collections::{BTreeMap, BTreeSet};

use crate::id::NodeId;

/// The uncertainty of a sample grows by a thousandth of its age: uncorrected clocks drift less.
const DRIFT_SHARE: u64 = 1000;
/// A clock without a sample for this long no longer counts.
const SAMPLE_AGE_US_MAX: u64 = 300_000_000;

/// One reading of another node's clock, timed by the local monotonic clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sample {
    /// The middle of the round trip, when the other clock was read.
    read_at_us: u64,
    /// The other clock's time, in microseconds since the Unix epoch.
    wall_us: u64,
    /// Half the round trip.
    uncertainty_us: u64,
}

impl Sample {
    /// The response `wall_us` to a probe. `sent_us` and `received_us` are monotonic times.
    pub const fn new(sent_us: u64, received_us: u64, wall_us: u64) -> Self {
        // Rounded up, to be on the safe side.
        let uncertainty_us = received_us.saturating_sub(sent_us).div_ceil(2);
        Self { read_at_us: sent_us.saturating_add(uncertainty_us), wall_us, uncertainty_us }
    }

    const fn uncertainty_at(&self, now_us: u64) -> u64 {
        self.uncertainty_us.saturating_add(now_us.saturating_sub(self.read_at_us) / DRIFT_SHARE)
    }

    /// The other clock's time at `now_us`, unless it was corrected.
    fn wall_at(&self, now_us: u64) -> i128 {
        i128::from(self.wall_us) + i128::from(now_us) - i128::from(self.read_at_us)
    }
}

/// The most precise sample of another node's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerClock {
    best: Sample,
    /// When the clock was last read, by the local monotonic clock.
    last_read_us: u64,
}

impl PeerClock {
    pub const fn new(sample: Sample) -> Self {
        Self { best: sample, last_read_us: sample.read_at_us }
    }

    /// Adds a sample. It replaces the best one if it is more precise by now, or if it contradicts
    /// it because the clock was corrected.
    pub fn add(&mut self, sample: Sample) {
        let now_us = sample.read_at_us;
        let difference_us = self.best.wall_at(now_us).abs_diff(sample.wall_at(now_us));
        let best_uncertainty_us = self.best.uncertainty_at(now_us);
        let slack_us = best_uncertainty_us.saturating_add(sample.uncertainty_us);
        let was_corrected = difference_us > u128::from(slack_us);
        if was_corrected || sample.uncertainty_us <= best_uncertainty_us {
            self.best = sample;
        }
        self.last_read_us = self.last_read_us.max(now_us);
    }

    /// The offset from a clock that shows `wall_us` now; `None` if the last sample is too old.
    pub fn offset(&self, now_us: u64, wall_us: u64) -> Option<ClockOffset> {
        if now_us.saturating_sub(self.last_read_us) > SAMPLE_AGE_US_MAX {
            return None;
        }
        let offset = self.best.wall_at(now_us) - i128::from(wall_us);
        // Larger offsets make no difference.
        let limit = i128::from(i64::MAX / 4);
        let offset_us = i64::try_from(offset.clamp(-limit, limit)).unwrap_or(0);
        Some(ClockOffset { offset_us, uncertainty_us: self.best.uncertainty_at(now_us) })
    }
}

/// The offset of a clock from that of the node that compares.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockOffset {
    /// Positive if the clock is ahead.
    pub offset_us: i64,
    /// The greatest possible error of the offset.
    pub uncertainty_us: u64,
}

impl ClockOffset {
    /// Whether the two clocks certainly differ by more than `bound_us`.
    fn disagrees(&self, other: &Self, bound_us: u64) -> bool {
        let slack_us = self.uncertainty_us.saturating_add(other.uncertainty_us);
        self.offset_us.abs_diff(other.offset_us) > bound_us.saturating_add(slack_us)
    }
}

/// The result of comparing a clock with the other clocks of its region.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClockState {
    /// There is no other clock.
    Alone,
    /// There are too few recent samples.
    #[default]
    Unknown,
    /// Agrees with most of the sampled clocks.
    Inside,
    /// Agrees with exactly half of all clocks, so that either half may be wrong.
    Undecided,
    /// Disagrees with most of the sampled clocks.
    Outside,
}

impl ClockState {
    /// Whether a node with this clock may assign timestamps to writes.
    pub const fn allows_writes(self) -> bool {
        match self {
            Self::Alone | Self::Inside | Self::Undecided => true,
            Self::Unknown | Self::Outside => false,
        }
    }

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Alone => "alone",
            Self::Unknown => "unknown",
            Self::Inside => "inside",
            Self::Undecided => "undecided",
            Self::Outside => "outside",
        }
    }
}

/// Classifies the clocks of a region. Stores which ones were outside, for the stricter bound.
#[derive(Clone, Debug, Default)]
pub struct ClockGuard {
    bound_us: u64,
    outside: BTreeSet<NodeId>,
}

impl ClockGuard {
    /// A guard that allows clocks to differ by `bound_us`.
    pub const fn new(bound_us: u64) -> Self {
        Self { bound_us, outside: BTreeSet::new() }
    }

    /// The state of each clock of `offsets`, in a region of `nodes` nodes. The offsets are relative
    /// to one of these clocks, which is included.
    pub fn classify(
        &mut self,
        nodes: usize,
        offsets: &BTreeMap<NodeId, ClockOffset>,
    ) -> BTreeMap<NodeId, ClockState> {
        let states: BTreeMap<NodeId, ClockState> =
            offsets.keys().map(|&node| (node, self.classify_one(node, nodes, offsets))).collect();
        self.outside = states
            .iter()
            .filter(|(_, state)| **state == ClockState::Outside)
            .map(|(&node, _)| node)
            .collect();
        states
    }

    fn classify_one(
        &self,
        node: NodeId,
        nodes: usize,
        offsets: &BTreeMap<NodeId, ClockOffset>,
    ) -> ClockState {
        let Some(own) = offsets.get(&node) else { return ClockState::Unknown };
        if nodes <= 1 {
            return ClockState::Alone;
        }
        let sampled = offsets.len();
        if sampled * 2 <= nodes {
            return ClockState::Unknown;
        }
        let was_outside = self.outside.contains(&node);
        let bound_us = if was_outside { self.bound_us / 5 * 4 } else { self.bound_us };
        let disagreeing = offsets.values().filter(|other| own.disagrees(other, bound_us)).count();
        match (disagreeing * 2).cmp(&sampled) {
            std::cmp::Ordering::Less => ClockState::Inside,
            std::cmp::Ordering::Equal if sampled < nodes => ClockState::Unknown,
            std::cmp::Ordering::Equal => ClockState::Undecided,
            std::cmp::Ordering::Greater => ClockState::Outside,
        }
    }
}

/// The median offset of the clocks that are inside, or of all clocks if none is. For an even
/// number, it is the lower of the two middle ones, so that every node picks the same clock.
pub fn median_us(
    offsets: &BTreeMap<NodeId, ClockOffset>,
    states: &BTreeMap<NodeId, ClockState>,
) -> Option<i64> {
    let is_inside = |node: &NodeId| states.get(node) == Some(&ClockState::Inside);
    let has_inside = offsets.keys().any(is_inside);
    let included = offsets.iter().filter(|(node, _)| !has_inside || is_inside(node));
    let mut sorted: Vec<i64> = included.map(|(_, offset)| offset.offset_us).collect();
    sorted.sort_unstable();
    sorted.get(sorted.len().checked_sub(1)? / 2).copied()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HOURS_US: i64 = 8 * 3_600_000_000;
    const BOUND_US: u64 = 500_000;

    /// The clocks of nodes 1, 2, and so on.
    fn clocks(offsets_us: &[i64]) -> BTreeMap<NodeId, ClockOffset> {
        let offset = |&offset_us: &i64| ClockOffset { offset_us, uncertainty_us: 1000 };
        (1..).map(NodeId).zip(offsets_us.iter().map(offset)).collect()
    }

    fn classify(nodes: usize, offsets_us: &[i64]) -> Vec<ClockState> {
        let states = ClockGuard::new(BOUND_US).classify(nodes, &clocks(offsets_us));
        states.into_values().collect()
    }

    #[test]
    fn only_a_clock_that_jumped_is_outside() {
        use ClockState::{Inside, Outside};
        for jump in [HOURS_US, -HOURS_US, 600_000, -600_000] {
            assert_eq!(classify(3, &[0, jump, 20]), [Inside, Outside, Inside]);
            // To the node whose clock jumped, all others seem to have jumped.
            assert_eq!(classify(3, &[0, -jump, -jump]), [Outside, Inside, Inside]);
            assert_eq!(
                classify(5, &[jump, jump, 0, 0, 0]),
                [Outside, Outside, Inside, Inside, Inside]
            );
        }
        assert_eq!(classify(3, &[0, 400_000, -400_000]), [Inside, Inside, Inside]);
    }

    #[test]
    fn without_a_majority_all_clocks_are_outside_and_equal_halves_are_undecided() {
        use ClockState::{Alone, Outside, Undecided, Unknown};
        assert_eq!(classify(3, &[0, HOURS_US, -HOURS_US]), [Outside, Outside, Outside]);
        assert_eq!(classify(2, &[0, HOURS_US]), [Undecided, Undecided]);
        assert_eq!(classify(4, &[0, 0, HOURS_US, HOURS_US]), [Undecided; 4]);
        assert_eq!(classify(1, &[0]), [Alone]);
        assert_eq!(classify(3, &[0]), [Unknown]);
        assert_eq!(classify(4, &[0, 0]), [Unknown, Unknown]);
    }

    #[test]
    fn a_majority_of_the_nodes_suffices_to_classify_clocks() {
        use ClockState::{Inside, Outside, Unknown};
        assert_eq!(classify(5, &[0, 0, HOURS_US]), [Inside, Inside, Outside]);
        assert_eq!(classify(3, &[0, 10]), [Inside, Inside]);
        // The missing clock would decide.
        assert_eq!(classify(3, &[0, HOURS_US]), [Unknown, Unknown]);
        assert_eq!(classify(5, &[0, 0, HOURS_US, HOURS_US]), [Unknown; 4]);
    }

    #[test]
    fn a_slow_link_puts_no_clock_outside() {
        let mut slow = clocks(&[0, 900_000, 0]);
        slow.insert(NodeId(2), ClockOffset { offset_us: 900_000, uncertainty_us: 450_000 });
        let states = ClockGuard::new(BOUND_US).classify(3, &slow);
        assert!(states.values().all(|&state| state == ClockState::Inside), "{states:?}");
    }

    #[test]
    fn a_clock_near_the_bound_stays_outside_until_it_is_well_within() {
        let mut guard = ClockGuard::new(BOUND_US);
        let mut first_state =
            |offset_us: i64| guard.classify(3, &clocks(&[0, offset_us, offset_us]))[&NodeId(1)];
        assert_eq!(first_state(450_000), ClockState::Inside);
        assert_eq!(first_state(510_000), ClockState::Outside);
        assert_eq!(first_state(450_000), ClockState::Outside);
        assert_eq!(first_state(390_000), ClockState::Inside);
        assert_eq!(first_state(450_000), ClockState::Inside);
    }

    #[test]
    fn the_median_excludes_clocks_that_are_outside() {
        let median = |offsets_us: &[i64]| {
            let offsets = clocks(offsets_us);
            let states = ClockGuard::new(BOUND_US).classify(offsets.len(), &offsets);
            median_us(&offsets, &states)
        };
        assert_eq!(median(&[0, HOURS_US, HOURS_US + 10]), Some(HOURS_US));
        assert_eq!(median(&[0, 10, HOURS_US]), Some(0));
        assert_eq!(median(&[0, 10, 20]), Some(10));
        assert_eq!(median(&[0, HOURS_US, -HOURS_US]), Some(0));
        assert_eq!(median_us(&BTreeMap::new(), &BTreeMap::new()), None);
    }

    #[test]
    fn a_precise_sample_is_kept_until_the_clock_is_corrected() {
        let mut clock = PeerClock::new(Sample::new(1_000_000, 1_000_200, 5_000_000));
        let offset = |clock: &PeerClock, now_us: u64| clock.offset(now_us, 4_000_100 + now_us);
        // First a sample that took 200 ms, then one that contradicts the precise sample.
        clock.add(Sample::new(2_000_000, 2_200_000, 6_050_000));
        let precise = Some(ClockOffset { offset_us: -200, uncertainty_us: 100 + 1200 });
        assert_eq!(offset(&clock, 2_200_100), precise);
        clock.add(Sample::new(3_000_000, 3_200_000, 9_100_000));
        let corrected = offset(&clock, 3_200_000).unwrap();
        assert_eq!((corrected.offset_us, corrected.uncertainty_us), (1_999_900, 100_000 + 100));
        assert_eq!(
            offset(&clock, 3_100_000 + SAMPLE_AGE_US_MAX).map(|it| it.offset_us),
            Some(1_999_900)
        );
        assert_eq!(offset(&clock, 3_100_001 + SAMPLE_AGE_US_MAX), None);
    }

    proptest! {
        #[test]
        fn clocks_that_agree_are_inside_at_any_latency(
            clocks in prop::collection::vec(
                (-250_000..=250_000i64, 0..3_000_000u64, 0..=100u64),
                2..8,
            ),
        ) {
            // Each clock may be read at any moment of the round trip.
            let offsets = clocks.iter().map(|&(offset_us, round_trip_us, percent)| {
                let sample = Sample::new(1 << 30, (1 << 30) + round_trip_us, {
                    let read_at = (1u64 << 30) + round_trip_us * percent / 100;
                    (1u64 << 40).saturating_add_signed(offset_us) + read_at
                });
                PeerClock::new(sample).offset(1 << 30, (1 << 40) + (1 << 30)).unwrap()
            });
            let offsets: BTreeMap<_, _> = (1..).map(NodeId).zip(offsets).collect();
            let states = ClockGuard::new(BOUND_US).classify(offsets.len(), &offsets);
            prop_assert!(states.values().all(|&it| it == ClockState::Inside), "{offsets:?}");
        }

        #[test]
        fn every_node_reaches_the_same_result(
            offsets in prop::collection::vec(-2_000_000i64..2_000_000, 1..8),
            shift in any::<i32>(),
        ) {
            let shifted: Vec<i64> = offsets.iter().map(|it| it + i64::from(shift)).collect();
            prop_assert_eq!(classify(offsets.len(), &offsets), classify(offsets.len(), &shifted));
        }

        #[test]
        fn a_minority_of_wrong_clocks_puts_no_other_outside(
            wrong in prop::collection::vec(any::<i64>().prop_map(|it| it / 8), 0..3),
        ) {
            let offsets: Vec<i64> = wrong.iter().copied().chain([0; 3]).collect();
            let states = classify(offsets.len(), &offsets);
            prop_assert!(states[wrong.len()..].iter().all(|&it| it == ClockState::Inside));
        }
    }
}
