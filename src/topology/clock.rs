//! This node's clock: the only place that reads the wall clock for timestamps and deadlines.
//!
//! It has three parts. The *wall clock* is that of the system, plus an offset that tests can
//! inject. The *hybrid clock* assigns timestamps, and is never ahead of the wall clock by more than
//! the bound. The *comparison* with the region's other nodes determines whether the wall clock is
//! correct.
//!
//! Invariants:
//! * A timestamp is based on the same reading of the wall clock that was compared with the other
//!   nodes. So no timestamp is assigned between a jump of the clock and its detection.
//! * Values expire by the time of most nodes, even on a node whose clock is outside.
//! * A timestamp of another region beyond the bound does not advance the clock. It is counted, and
//!   the region is logged once.
//! * A node reports another region's clock only while it hears that region. Heartbeats carry the
//!   time, so the report follows the leaders also without writes.
//!
//! Not here: probing the other nodes, and handing over leadership (`tombolo-service`).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicI64, AtomicU64, Ordering},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use parking_lot::Mutex;
use tokio::sync::watch;
use tombolo_core::{
    HybridClock, HybridTime, NodeId, RegionId,
    clock_guard::{ClockGuard, ClockOffset, ClockState, PeerClock, Sample, median_us},
    hlc::ClockSkewError,
};

/// The clocks are compared again if the wall clock jumped by more than this.
const JUMP_US_MAX: u64 = 1000;
/// The clocks are compared again after this, because samples lose precision with age.
const COMPARISON_AGE_US_MAX: u64 = 1_000_000;
/// A comparison looks at all pairs of clocks. With more peers, new samples wait for the next one.
const PROMPT_PEERS_MAX: usize = 32;
/// The wall clock is read again if a reading takes longer than this.
const READ_US_MAX: u64 = 200;
const READ_ATTEMPTS: u32 = 8;
/// A region's clock counts as corrected if no timestamp was rejected for this long.
const CORRECTED_AFTER: Duration = Duration::from_secs(10);
/// The same if this node hears nothing of that region, because other nodes pull from it. A link has
/// several heartbeats in this time.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(20);

/// A node's clock, shared by its shards.
#[derive(Debug)]
pub struct Clock {
    node: NodeId,
    bound_ms: u64,
    /// The origin of the monotonic clock.
    started_at: Instant,
    injected_ms: AtomicI64,
    hybrid: Mutex<HybridClock>,
    comparison: Mutex<Comparison>,
    state: watch::Sender<ClockState>,
    refused_writes: AtomicU64,
    regions: Mutex<BTreeMap<RegionId, RegionClock>>,
}

/// The last comparison of the clocks of the region's nodes.
#[derive(Debug)]
struct Comparison {
    guard: ClockGuard,
    node_count: usize,
    peers: BTreeMap<NodeId, PeerClock>,
    non_voters: BTreeSet<NodeId>,
    /// Relative to this node's clock, which is included.
    offsets: BTreeMap<NodeId, ClockOffset>,
    states: BTreeMap<NodeId, ClockState>,
    /// How far the median clock is ahead of this node's.
    median_us: i64,
    /// The reading that was compared; `None` if there are new samples.
    reading: Option<Reading>,
}

impl Comparison {
    /// The number of nodes of which a majority is needed: all but the non-voters that are not heard.
    fn counted_nodes(&self, is_heard: impl Fn(NodeId) -> bool) -> usize {
        self.node_count.saturating_sub(self.non_voters.iter().filter(|&&it| !is_heard(it)).count())
    }
}

/// A reading of the monotonic clock and the wall clock.
#[derive(Clone, Copy, Debug)]
struct Reading {
    monotonic_us: u64,
    wall_us: u64,
    /// How long it took to read the wall clock.
    slack_us: u64,
}

impl Reading {
    /// By how much the wall clock has moved against the monotonic clock since `earlier`.
    fn jump_us(&self, earlier: &Self) -> u64 {
        let elapsed_us = self.monotonic_us.saturating_sub(earlier.monotonic_us);
        self.wall_us.abs_diff(earlier.wall_us.saturating_add(elapsed_us))
    }

    fn wall_ms(&self) -> u64 {
        self.wall_us / 1000
    }
}

/// The clock of a node of this region.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct NodeClock {
    pub node: NodeId,
    pub state: ClockState,
    /// How far it is ahead of the median clock.
    pub offset_us: i64,
    /// The greatest possible error of the offset.
    pub uncertainty_us: u64,
}

/// The clock of another region, judged by the timestamps of its changes and heartbeats.
#[derive(Clone, Copy, Debug, Default)]
pub struct RegionClock {
    /// Changes whose timestamps were too far ahead, since this process started.
    pub rejected: u64,
    /// How far the last rejected timestamp was ahead; 0 once the clock is corrected.
    pub ahead_ms: u64,
    rejected_at: Option<Instant>,
}

impl RegionClock {
    /// Begins or prolongs the report.
    fn reject(&mut self, error: ClockSkewError) -> Option<RegionClockChange> {
        self.rejected_at = Some(Instant::now());
        let is_new = std::mem::replace(&mut self.ahead_ms, error.ahead_ms) == 0;
        is_new.then_some(RegionClockChange::TooFarAhead(error))
    }

    fn accept(&mut self) -> Option<RegionClockChange> {
        self.end_after(CORRECTED_AFTER).then_some(RegionClockChange::Corrected)
    }

    /// Counts the clock as corrected if no timestamp was rejected for this time. Returns whether that is new.
    fn end_after(&mut self, time: Duration) -> bool {
        self.rejected_at.is_none_or(|at| at.elapsed() > time)
            && std::mem::take(&mut self.ahead_ms) > 0
    }
}

/// A change in the state of another region's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegionClockChange {
    TooFarAhead(ClockSkewError),
    Corrected,
}

/// This node's clock must not be used for timestamps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockError {
    /// Outside or unknown.
    pub state: ClockState,
    /// How far the clock is ahead of the median clock.
    pub offset_ms: i64,
}

impl Clock {
    /// Forgets the clocks of nodes that are no longer in the region.
    pub fn set_nodes(&self, nodes: &BTreeSet<NodeId>) {
        let mut comparison = self.comparison.lock();
        comparison.node_count = nodes.len();
        comparison.peers.retain(|node, _| nodes.contains(node));
        comparison.non_voters.retain(|node| nodes.contains(node));
    }

    /// Sets the nodes that do not vote in the catalog's shard. Their clocks count only while they are
    /// known, so a majority of the voters is enough, however many other nodes are lost.
    pub fn set_non_voters(&self, nodes: BTreeSet<NodeId>) {
        let mut comparison = self.comparison.lock();
        if comparison.non_voters != nodes {
            (comparison.non_voters, comparison.reading) = (nodes, None);
        }
    }

    /// Whether this node and `others` are a majority, by the rule for clocks.
    pub fn is_majority_with(&self, others: &BTreeSet<NodeId>) -> bool {
        let is_heard = |node| node == self.node || others.contains(&node);
        self.comparison.lock().counted_nodes(is_heard) < 2 * (others.len() + 1)
    }

    /// The clock of `node`, one of `node_count` nodes of its region. Clocks may differ by
    /// `offset_max`.
    pub fn new(node: NodeId, node_count: usize, offset_max: Duration) -> Self {
        let bound_us = u64::try_from(offset_max.as_micros()).unwrap_or(u64::MAX);
        let clock = Self {
            node,
            bound_ms: bound_us.div_ceil(1000),
            started_at: Instant::now(),
            injected_ms: AtomicI64::new(0),
            hybrid: Mutex::new(HybridClock::default()),
            comparison: Mutex::new(Comparison {
                guard: ClockGuard::new(bound_us),
                node_count,
                peers: BTreeMap::new(),
                non_voters: BTreeSet::new(),
                offsets: BTreeMap::new(),
                states: BTreeMap::new(),
                median_us: 0,
                reading: None,
            }),
            state: watch::Sender::new(ClockState::Unknown),
            refused_writes: AtomicU64::new(0),
            regions: Mutex::default(),
        };
        clock.compare(&clock.read());
        clock
    }

    /// Returns the timestamp for a new event. It is later than all earlier ones within the bound.
    ///
    /// # Errors
    /// [`ClockError`] unless this clock agrees with most clocks of the region.
    pub fn next_timestamp(&self) -> Result<HybridTime, ClockError> {
        let reading = self.read();
        let (state, median_us) = self.compare(&reading);
        if !state.allows_writes() {
            return Err(ClockError { state, offset_ms: median_us.saturating_neg() / 1000 });
        }
        let mut hybrid = self.hybrid.lock();
        if let Some(ahead_ms) = hybrid.ahead_ms(reading.wall_ms(), self.bound_ms) {
            tombolo_log::warn!(ahead_ms, "the wall clock was set back; timestamps follow it");
        }
        Ok(hybrid.tick(reading.wall_ms(), self.bound_ms))
    }

    /// The current time, to decide which values have expired. Not unique, unlike timestamps.
    pub fn now(&self) -> HybridTime {
        let wall_ms = self.majority_ms();
        let wall = HybridTime::new(wall_ms, 0).unwrap_or(HybridTime::MAX);
        let hybrid = self.hybrid.lock();
        if hybrid.ahead_ms(wall_ms, self.bound_ms).is_some() {
            wall
        } else {
            wall.max(hybrid.latest())
        }
    }

    /// How long ago `time` was. Zero if it is in the future.
    pub fn age_of(&self, time: HybridTime) -> Duration {
        Duration::from_millis(self.now().physical_ms().saturating_sub(time.physical_ms()))
    }

    /// Advances the clock past timestamps of other regions, except those that are too far ahead.
    /// Returns the regions whose clocks have changed state.
    pub fn observe(
        &self,
        times: impl IntoIterator<Item = (RegionId, HybridTime)>,
    ) -> Vec<(RegionId, RegionClockChange)> {
        let wall_ms = self.majority_ms();
        let (mut hybrid, mut regions) = (self.hybrid.lock(), self.regions.lock());
        let mut changes = Vec::new();
        for (region, time) in times {
            let change = match hybrid.observe(time, wall_ms, self.bound_ms) {
                Ok(()) => regions.get_mut(&region).and_then(RegionClock::accept),
                Err(error) => {
                    let clock = regions.entry(region).or_default();
                    clock.rejected = clock.rejected.saturating_add(1);
                    clock.reject(error)
                }
            };
            changes.extend(change.map(|it| (region, it)));
        }
        changes
    }

    /// Advances the clock past the timestamp of a write of this region, unless it is beyond the
    /// bound. That happens when the write replaced a value of a clock that was ahead.
    pub fn observe_own(&self, time: HybridTime) {
        // Most writes keep the timestamp that this clock has assigned.
        if time <= self.hybrid.lock().latest() {
            return;
        }
        let wall_ms = self.majority_ms();
        let _ = self.hybrid.lock().observe(time, wall_ms, self.bound_ms);
    }

    /// Sets the offset of the wall clock from the system's, for tests.
    pub fn set_offset_ms(&self, offset_ms: i64) {
        self.injected_ms.store(offset_ms, Ordering::Relaxed);
        self.compare(&self.read());
    }

    /// The wall clock, in microseconds since the Unix epoch.
    pub fn wall_us(&self) -> u64 {
        self.read().wall_us
    }

    /// The monotonic clock, in microseconds since this `Clock` was created.
    pub fn monotonic_us(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// Adds a sample of another node's clock: it responded with `wall_us` to a probe. `sent_us` and
    /// `received_us` are monotonic times.
    pub fn add_sample(&self, node: NodeId, sent_us: u64, received_us: u64, wall_us: u64) {
        let sample = Sample::new(sent_us, received_us, wall_us);
        {
            let mut comparison = self.comparison.lock();
            comparison
                .peers
                .entry(node)
                .and_modify(|clock| clock.add(sample))
                .or_insert_with(|| PeerClock::new(sample));
            if comparison.peers.len() <= PROMPT_PEERS_MAX {
                comparison.reading = None;
            }
        }
        self.compare(&self.read());
    }

    /// The state of this node's clock.
    pub fn state(&self) -> ClockState {
        self.compare(&self.read()).0
    }

    /// Notifies of changes in the state of this node's clock.
    pub fn watch_state(&self) -> watch::Receiver<ClockState> {
        self.state.subscribe()
    }

    /// All known clocks of the region's nodes.
    pub fn nodes(&self) -> Vec<NodeClock> {
        self.compare(&self.read());
        let comparison = self.comparison.lock();
        let clock = |(&node, offset): (&NodeId, &ClockOffset)| NodeClock {
            node,
            state: comparison.states.get(&node).copied().unwrap_or_default(),
            offset_us: offset.offset_us.saturating_sub(comparison.median_us),
            uncertainty_us: offset.uncertainty_us,
        };
        comparison.offsets.iter().map(clock).collect()
    }

    /// Takes a region's present time from a heartbeat. It is not counted, and never advances this clock.
    pub fn recheck(&self, region: RegionId, time: HybridTime) -> Option<RegionClockChange> {
        match HybridClock::default().observe(time, self.majority_ms(), self.bound_ms) {
            Ok(()) => self.regions.lock().get_mut(&region)?.accept(),
            Err(error) => self.regions.lock().entry(region).or_default().reject(error),
        }
    }

    /// The clocks of other regions that have been too far ahead.
    pub fn regions(&self) -> BTreeMap<RegionId, RegionClock> {
        let mut regions = self.regions.lock();
        for clock in regions.values_mut() {
            clock.end_after(FORGOTTEN_AFTER);
        }
        regions.clone()
    }

    pub fn count_refused_write(&self) {
        self.refused_writes.fetch_add(1, Ordering::Relaxed);
    }

    /// Writes that were refused because of this clock, since this process started.
    pub fn refused_writes(&self) -> u64 {
        self.refused_writes.load(Ordering::Relaxed)
    }

    /// The wall clock, or the median clock if this one is outside.
    fn majority_ms(&self) -> u64 {
        let reading = self.read();
        match self.compare(&reading) {
            (ClockState::Outside, median_us) => {
                reading.wall_us.saturating_add_signed(median_us) / 1000
            }
            _ => reading.wall_ms(),
        }
    }

    /// Reads both clocks within a short time, so that a delay of this thread does not look like a
    /// jump of the clock.
    fn read(&self) -> Reading {
        let injected_us = self.injected_ms.load(Ordering::Relaxed).saturating_mul(1000);
        let mut attempts = 0;
        loop {
            let monotonic_us = self.monotonic_us();
            let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            let slack_us = self.monotonic_us().saturating_sub(monotonic_us);
            attempts += 1;
            if slack_us <= READ_US_MAX || attempts == READ_ATTEMPTS {
                let wall_us = u64::try_from(since_epoch.as_micros()).unwrap_or(u64::MAX);
                let wall_us = wall_us.saturating_add_signed(injected_us);
                return Reading { monotonic_us, wall_us, slack_us };
            }
        }
    }

    /// Compares the clocks again if necessary. Returns the state of this clock, and how far the
    /// median clock is ahead of it.
    fn compare(&self, reading: &Reading) -> (ClockState, i64) {
        let mut comparison = self.comparison.lock();
        let is_current = comparison.reading.is_some_and(|last| {
            let slack_us = reading.slack_us.saturating_add(last.slack_us);
            reading.jump_us(&last) <= JUMP_US_MAX.saturating_add(slack_us)
                && reading.monotonic_us.saturating_sub(last.monotonic_us) <= COMPARISON_AGE_US_MAX
        });
        if !is_current {
            self.update(&mut comparison, reading);
        }
        let own = comparison.states.get(&self.node).copied().unwrap_or_default();
        (own, comparison.median_us)
    }

    fn update(&self, comparison: &mut Comparison, reading: &Reading) {
        let peers = comparison.peers.iter().filter_map(|(&node, clock)| {
            Some((node, clock.offset(reading.monotonic_us, reading.wall_us)?))
        });
        let own = ClockOffset { offset_us: 0, uncertainty_us: reading.slack_us };
        comparison.offsets = peers.chain([(self.node, own)]).collect();
        let node_count = comparison.counted_nodes(|node| comparison.offsets.contains_key(&node));
        let states = comparison.guard.classify(node_count, &comparison.offsets);
        comparison.median_us = median_us(&comparison.offsets, &states).unwrap_or(0);
        let previous = std::mem::replace(&mut comparison.states, states);
        comparison.reading = Some(*reading);
        self.log_changes(comparison, &previous);
        let own = comparison.states.get(&self.node).copied().unwrap_or_default();
        self.state.send_if_modified(|state| std::mem::replace(state, own) != own);
    }

    fn log_changes(&self, comparison: &Comparison, previous: &BTreeMap<NodeId, ClockState>) {
        for (node, offset) in &comparison.offsets {
            let new = comparison.states.get(node).copied().unwrap_or_default();
            let old = previous.get(node).copied().unwrap_or_default();
            if new == old {
                continue;
            }
            let offset_ms = offset.offset_us.saturating_sub(comparison.median_us) / 1000;
            let (state, previous) = (new.as_str(), old.as_str());
            match new {
                ClockState::Outside if *node == self.node => tombolo_log::error!(
                    offset_ms,
                    "this node's clock differs from most others by more than clock.max_offset: it \
                     accepts no writes and hands over leadership; correct its time"
                ),
                ClockState::Outside | ClockState::Undecided => tombolo_log::warn!(
                    %node,
                    offset_ms,
                    state,
                    "clocks of the region differ by more than clock.max_offset"
                ),
                ClockState::Alone | ClockState::Unknown | ClockState::Inside => {
                    tombolo_log::info!(%node, offset_ms, state, previous, "a clock changed its state");
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOUND: Duration = Duration::from_millis(500);
    const HOURS_MS: i64 = 8 * 3_600_000;
    const EU: RegionId = RegionId(2);

    fn system_ms() -> u64 {
        u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis()).unwrap()
    }

    /// The clock of node 1 of three. Those of the others are `others_ms` ahead of the system clock.
    fn clock_with_peers(others_ms: i64) -> Clock {
        let clock = Clock::new(NodeId(1), 3, BOUND);
        for node in [2, 3] {
            let sent_us = clock.monotonic_us();
            let wall_us = (system_ms() * 1000).saturating_add_signed(others_ms * 1000);
            clock.add_sample(NodeId(node), sent_us, clock.monotonic_us(), wall_us);
        }
        clock
    }

    /// The clock of node 1 of three, of which only node 2 has responded.
    fn clock_with_one_peer() -> Clock {
        let clock = Clock::new(NodeId(1), 3, BOUND);
        let now_us = clock.monotonic_us();
        clock.add_sample(NodeId(2), now_us, now_us, system_ms() * 1000);
        clock
    }

    fn is_near(time: HybridTime, ms: u64) -> bool {
        time.physical_ms().abs_diff(ms) < 60_000
    }

    #[test]
    fn no_timestamp_is_assigned_before_a_majority_of_clocks_is_known() {
        let clock = Clock::new(NodeId(1), 3, BOUND);
        assert_eq!(clock.next_timestamp().unwrap_err().state, ClockState::Unknown);
        assert!(is_near(clock_with_one_peer().next_timestamp().unwrap(), system_ms()));
        assert!(Clock::new(NodeId(1), 1, BOUND).next_timestamp().is_ok(), "the only node");
    }

    #[test]
    fn a_node_that_does_not_vote_counts_only_while_its_clock_is_known() {
        // The nodes, those that do not vote, those with a sample, and the state of node 1.
        for (nodes, non_voters, sampled, expected) in [
            (2, &[2][..], &[][..], ClockState::Alone),
            (2, &[2], &[2], ClockState::Inside),
            (2, &[1], &[], ClockState::Unknown),
            (3, &[2, 3], &[], ClockState::Alone),
            (4, &[4], &[2], ClockState::Inside),
            (4, &[4], &[4], ClockState::Unknown),
            (4, &[], &[2], ClockState::Unknown),
            (12, &[6, 7, 8, 9, 10, 11, 12], &[2, 3], ClockState::Inside),
        ] {
            let clock = Clock::new(NodeId(1), nodes, BOUND);
            for &node in sampled {
                let (sent_us, wall_us) = (clock.monotonic_us(), clock.wall_us());
                clock.add_sample(NodeId(node), sent_us, clock.monotonic_us(), wall_us);
            }
            clock.set_non_voters(non_voters.iter().copied().map(NodeId).collect());
            assert_eq!(clock.state(), expected, "{nodes} {non_voters:?} {sampled:?}");
            let heard = sampled.iter().copied().map(NodeId).collect();
            assert_eq!(clock.is_majority_with(&heard), expected != ClockState::Unknown);
        }
    }

    #[test]
    fn a_jump_of_the_clock_is_detected_before_the_next_timestamp() {
        for jump_ms in [HOURS_MS, -HOURS_MS, 2000, -2000] {
            let clock = clock_with_peers(0);
            let before = clock.next_timestamp().unwrap();
            // Not `set_offset_ms`, which compares the clocks at once.
            clock.injected_ms.store(jump_ms, Ordering::Relaxed);
            let error = clock.next_timestamp().unwrap_err();
            assert_eq!(error.state, ClockState::Outside);
            assert!(error.offset_ms.abs_diff(jump_ms) < 100, "{error:?}");
            assert!(is_near(clock.now(), system_ms()), "the time of the other nodes");
            assert_eq!(*clock.watch_state().borrow(), ClockState::Outside);

            clock.injected_ms.store(0, Ordering::Relaxed);
            let after = clock.next_timestamp().unwrap();
            assert!(before < after && is_near(after, system_ms()));
        }
    }

    #[test]
    fn a_jump_is_detected_even_if_only_one_other_clock_is_known() {
        let clock = clock_with_one_peer();
        assert!(clock.next_timestamp().is_ok());
        clock.injected_ms.store(-HOURS_MS, Ordering::Relaxed);
        assert_eq!(clock.next_timestamp().unwrap_err().state, ClockState::Unknown);
    }

    #[test]
    fn a_clock_that_is_wrong_at_the_start_assigns_no_timestamps() {
        let clock = clock_with_peers(-HOURS_MS);
        assert_eq!(clock.next_timestamp().unwrap_err().state, ClockState::Outside);
        let own_offset_us = || {
            let own = clock.nodes().into_iter().find(|it| it.node == NodeId(1));
            own.unwrap().offset_us
        };
        assert!((own_offset_us() / 1000).abs_diff(HOURS_MS) < 100);
        clock.set_offset_ms(-HOURS_MS);
        assert!(is_near(clock.next_timestamp().unwrap(), system_ms() - HOURS_MS.unsigned_abs()));
        assert!(own_offset_us().abs() < 100_000);
    }

    #[test]
    fn timestamps_of_another_region_beyond_the_bound_are_counted_and_do_not_advance_the_clock() {
        let clock = Clock::new(NodeId(1), 1, BOUND);
        let hours_ahead = HybridTime::new(system_ms() + HOURS_MS.unsigned_abs(), 0).unwrap();
        let changes = clock.observe([(EU, hours_ahead); 3]);
        assert!(matches!(changes[..], [(EU, RegionClockChange::TooFarAhead(_))]), "{changes:?}");
        clock.observe_own(hours_ahead);
        assert!(is_near(clock.next_timestamp().unwrap(), system_ms()));
        assert!(is_near(clock.now(), system_ms()));
        assert_eq!(clock.regions()[&EU].rejected, 3);
        assert!(clock.regions()[&EU].ahead_ms.abs_diff(HOURS_MS.unsigned_abs()) < 60_000);

        let slightly_ahead = HybridTime::new(system_ms() + 400, 0).unwrap();
        assert!(clock.observe([(RegionId(3), slightly_ahead)]).is_empty());
        assert!(slightly_ahead < clock.next_timestamp().unwrap());
        assert!(!clock.regions().contains_key(&RegionId(3)));
    }

    #[test]
    fn the_clock_of_a_single_node_can_be_set_back() {
        let clock = Clock::new(NodeId(1), 1, BOUND);
        clock.set_offset_ms(HOURS_MS);
        assert!(is_near(clock.next_timestamp().unwrap(), system_ms() + HOURS_MS.unsigned_abs()));
        clock.set_offset_ms(0);
        assert!(is_near(clock.now(), system_ms()));
        assert!(is_near(clock.next_timestamp().unwrap(), system_ms()));
    }
}
