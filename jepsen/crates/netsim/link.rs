//! Network conditions and packet counters of the directed links between hosts.

use crate::bottleneck::Bottleneck;
use crate::packet::Segment;
use rand::Rng;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The index of a host in the list given to [`Switch::start`](crate::Switch::start).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostId(pub usize);

/// Impairments of a directed link. Fractions are from 0 to 1. The default is none.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Impairment {
    /// Delay in addition to the link's normal delay.
    pub delay: Duration,
    /// Maximum of an additional random delay.
    pub jitter: Duration,
    /// Fraction of packets that are lost.
    pub loss: f64,
    /// Fraction of packets that are duplicated.
    pub duplication: f64,
    /// Fraction of packets that are delivered after later ones.
    pub reordering: f64,
}

/// Additional delay of reordered packets: long enough for later packets to arrive first.
const REORDER_DELAY: Duration = Duration::from_millis(20);

/// Packet counters of one or more directed links.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// Packets delivered or in flight.
    pub forwarded: u64,
    /// Size of these packets, in bytes.
    pub forwarded_bytes: u64,
    /// Packets dropped by a partition.
    pub dropped_by_partition: u64,
    /// Packets with an additional delay.
    pub delayed: u64,
    /// Packets lost at random.
    pub lost: u64,
    /// Packets delivered twice.
    pub duplicated: u64,
    /// Packets delivered after a later one.
    pub reordered: u64,
    /// Packets dropped because a queue was full: the switch or a host was too slow.
    pub dropped_queue_full: u64,
    /// Packets dropped because the queue of a bottleneck was full.
    pub dropped_by_bottleneck: u64,
    /// Packets that were answered with a reset.
    pub resets: u64,
}

impl std::ops::Add for Counters {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            forwarded: self.forwarded + other.forwarded,
            forwarded_bytes: self.forwarded_bytes + other.forwarded_bytes,
            dropped_by_partition: self.dropped_by_partition + other.dropped_by_partition,
            delayed: self.delayed + other.delayed,
            lost: self.lost + other.lost,
            duplicated: self.duplicated + other.duplicated,
            reordered: self.reordered + other.reordered,
            dropped_queue_full: self.dropped_queue_full + other.dropped_queue_full,
            dropped_by_bottleneck: self.dropped_by_bottleneck + other.dropped_by_bottleneck,
            resets: self.resets + other.resets,
        }
    }
}

impl std::ops::Sub for Counters {
    type Output = Self;

    /// Returns the difference to an earlier reading.
    fn sub(self, earlier: Self) -> Self {
        Self {
            forwarded: self.forwarded - earlier.forwarded,
            forwarded_bytes: self.forwarded_bytes - earlier.forwarded_bytes,
            dropped_by_partition: self.dropped_by_partition - earlier.dropped_by_partition,
            delayed: self.delayed - earlier.delayed,
            lost: self.lost - earlier.lost,
            duplicated: self.duplicated - earlier.duplicated,
            reordered: self.reordered - earlier.reordered,
            dropped_queue_full: self.dropped_queue_full - earlier.dropped_queue_full,
            dropped_by_bottleneck: self.dropped_by_bottleneck - earlier.dropped_by_bottleneck,
            resets: self.resets - earlier.resets,
        }
    }
}

#[derive(Debug, Default)]
struct DirectedLink {
    is_blocked: AtomicBool,
    delay_nanos: AtomicU64,
    impairment: Mutex<Impairment>,
    bottleneck: Mutex<Option<Bottleneck>>,
    /// The ports of the connections that were opened since the last reset; `None` before the first.
    connections: Mutex<Option<BTreeSet<(u16, u16)>>>,
    forwarded: AtomicU64,
    forwarded_bytes: AtomicU64,
    dropped_by_partition: AtomicU64,
    delayed: AtomicU64,
    lost: AtomicU64,
    duplicated: AtomicU64,
    reordered: AtomicU64,
    dropped_queue_full: AtomicU64,
    dropped_by_bottleneck: AtomicU64,
    resets: AtomicU64,
}

/// The decision about a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    /// Deliver it after this delay.
    Deliver(Duration),
    /// Deliver it twice after this delay.
    Duplicate(Duration),
    /// Deliver it after this delay, and later packets before it.
    Reorder(Duration),
    /// Drop it silently.
    Drop,
}

/// Network conditions for every directed link. Clones share state.
///
/// Initially, links have no delay. Changes do not affect packets in flight.
#[derive(Clone, Debug)]
pub struct Links(Arc<Table>);

#[derive(Debug)]
struct Table {
    hosts: usize,
    links: Vec<DirectedLink>,
}

impl Links {
    /// Creates the links between a number of hosts.
    #[must_use]
    pub fn new(hosts: usize) -> Self {
        let links = (0..hosts * hosts).map(|_| DirectedLink::default()).collect();
        Self(Arc::new(Table { hosts, links }))
    }

    /// Blocks or unblocks a link.
    pub fn set_blocked(&self, from: HostId, to: HostId, is_blocked: bool) {
        self.link(from, to).is_blocked.store(is_blocked, Relaxed);
    }

    /// Sets the impairments of a link.
    pub fn impair(&self, from: HostId, to: HostId, impairment: Impairment) {
        self.link(from, to).impair(impairment);
    }

    /// Unblocks all links, and removes all impairments.
    pub fn heal(&self) {
        for link in &self.0.links {
            link.is_blocked.store(false, Relaxed);
            link.impair(Impairment::default());
        }
    }

    /// Sets the normal delay of a link.
    pub fn set_delay(&self, from: HostId, to: HostId, delay: Duration) {
        let nanos = u64::try_from(delay.as_nanos()).unwrap_or(u64::MAX);
        self.link(from, to).delay_nanos.store(nanos, Relaxed);
    }

    /// Sets or removes the bottleneck of a link. [`heal`](Self::heal) keeps it.
    pub fn set_bottleneck(&self, from: HostId, to: HostId, bottleneck: Option<Bottleneck>) {
        *self.link(from, to).bottleneck.lock().unwrap_or_else(PoisonError::into_inner) = bottleneck;
    }

    /// Makes a link forget its connections, as a NAT can. Each is reset at its next packet.
    pub fn reset(&self, from: HostId, to: HostId) {
        let connections = &self.link(from, to).connections;
        *connections.lock().unwrap_or_else(PoisonError::into_inner) = Some(BTreeSet::new());
    }

    /// Returns the counters of a link.
    #[must_use]
    pub fn counters(&self, from: HostId, to: HostId) -> Counters {
        self.link(from, to).counters()
    }

    /// Returns the sum of all counters.
    #[must_use]
    pub fn total(&self) -> Counters {
        let all = self.0.links.iter().map(DirectedLink::counters);
        all.fold(Counters::default(), |sum, counters| sum + counters)
    }

    pub(crate) fn hosts(&self) -> usize {
        self.0.hosts
    }

    /// Notes a new connection. Returns true, and counts the segment, if the link has forgotten its connection.
    pub(crate) fn must_reset(&self, from: HostId, to: HostId, segment: &Segment<'_>) -> bool {
        let link = self.link(from, to);
        let mut connections = link.connections.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(connections) = connections.as_mut() else { return false };
        let ports = (segment.from.port(), segment.to.port());
        if segment.is_syn {
            connections.insert(ports);
        }
        let must_reset =
            !(connections.contains(&ports) || segment.is_reset || link.is_blocked.load(Relaxed));
        link.resets.fetch_add(must_reset.into(), Relaxed);
        must_reset
    }

    /// Applies a link's conditions to a packet, and counts the packet.
    pub(crate) fn apply(&self, from: HostId, to: HostId, bytes: usize, rng: &mut impl Rng) -> Fate {
        let link = self.link(from, to);
        if link.is_blocked.load(Relaxed) {
            link.dropped_by_partition.fetch_add(1, Relaxed);
            return Fate::Drop;
        }
        let impairment = link.impairment();
        if rng.random_bool(impairment.loss) {
            link.lost.fetch_add(1, Relaxed);
            return Fate::Drop;
        }
        let Some(queued) = link.enqueue(bytes) else {
            link.dropped_by_bottleneck.fetch_add(1, Relaxed);
            return Fate::Drop;
        };
        link.forwarded.fetch_add(1, Relaxed);
        link.forwarded_bytes.fetch_add(bytes as u64, Relaxed);
        let extra = impairment.delay + impairment.jitter.mul_f64(rng.random());
        link.delayed.fetch_add(u64::from(!extra.is_zero()), Relaxed);
        let delay = queued + Duration::from_nanos(link.delay_nanos.load(Relaxed)) + extra;
        if rng.random_bool(impairment.duplication) {
            link.duplicated.fetch_add(1, Relaxed);
            return Fate::Duplicate(delay);
        }
        if rng.random_bool(impairment.reordering) {
            return Fate::Reorder(delay + REORDER_DELAY);
        }
        Fate::Deliver(delay)
    }

    /// Counts a packet that was delivered after a later one.
    pub(crate) fn count_reordered(&self, from: HostId, to: HostId) {
        self.link(from, to).reordered.fetch_add(1, Relaxed);
    }

    /// Counts a packet that was dropped because a queue was full.
    pub(crate) fn count_queue_full(&self, from: HostId, to: HostId) {
        self.link(from, to).dropped_queue_full.fetch_add(1, Relaxed);
    }

    fn link(&self, from: HostId, to: HostId) -> &DirectedLink {
        assert!(from.0 < self.0.hosts && to.0 < self.0.hosts, "no such hosts: {from:?}, {to:?}");
        &self.0.links[from.0 * self.0.hosts + to.0]
    }
}

impl DirectedLink {
    fn impair(&self, impairment: Impairment) {
        *self.impairment.lock().unwrap_or_else(PoisonError::into_inner) = impairment;
    }

    fn enqueue(&self, bytes: usize) -> Option<Duration> {
        let bottleneck = self.bottleneck.lock().unwrap_or_else(PoisonError::into_inner);
        bottleneck.as_ref().map_or(Some(Duration::ZERO), |it| it.enqueue(bytes, Instant::now()))
    }

    fn impairment(&self) -> Impairment {
        *self.impairment.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn counters(&self) -> Counters {
        Counters {
            forwarded: self.forwarded.load(Relaxed),
            forwarded_bytes: self.forwarded_bytes.load(Relaxed),
            dropped_by_partition: self.dropped_by_partition.load(Relaxed),
            delayed: self.delayed.load(Relaxed),
            lost: self.lost.load(Relaxed),
            duplicated: self.duplicated.load(Relaxed),
            reordered: self.reordered.load(Relaxed),
            dropped_queue_full: self.dropped_queue_full.load(Relaxed),
            dropped_by_bottleneck: self.dropped_by_bottleneck.load(Relaxed),
            resets: self.resets.load(Relaxed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    fn rng() -> StdRng {
        StdRng::seed_from_u64(1)
    }

    #[test]
    fn a_blocked_link_drops_and_counts_packets() {
        let (links, mut rng) = (Links::new(3), rng());
        let (from, to) = (HostId(0), HostId(2));
        links.set_blocked(from, to, true);

        assert_eq!(links.apply(from, to, 100, &mut rng), Fate::Drop);
        assert_eq!(links.apply(to, from, 100, &mut rng), Fate::Deliver(Duration::ZERO));
        links.heal();
        assert_eq!(links.apply(from, to, 100, &mut rng), Fate::Deliver(Duration::ZERO));

        let expected = Counters {
            forwarded: 1,
            forwarded_bytes: 100,
            dropped_by_partition: 1,
            ..Counters::default()
        };
        assert_eq!(links.counters(from, to), expected);
        assert_eq!((links.total().forwarded, links.total().dropped_by_partition), (2, 1));
    }

    #[test]
    fn each_direction_has_its_own_delay() {
        let (links, mut rng) = (Links::new(2), rng());
        let delay = Duration::from_millis(35);
        links.set_delay(HostId(0), HostId(1), delay);
        assert_eq!(links.apply(HostId(0), HostId(1), 1, &mut rng), Fate::Deliver(delay));
        assert_eq!(links.apply(HostId(1), HostId(0), 1, &mut rng), Fate::Deliver(Duration::ZERO));
    }

    #[test]
    fn an_impaired_link_loses_duplicates_and_reorders_the_requested_fractions() {
        let (links, mut rng) = (Links::new(2), rng());
        let (from, to) = (HostId(0), HostId(1));
        let impairment =
            Impairment { loss: 0.1, duplication: 0.1, reordering: 0.1, ..Impairment::default() };
        links.impair(from, to, impairment);
        let mut reordered = 0;
        for _ in 0..10_000 {
            let fate = links.apply(from, to, 1, &mut rng);
            reordered += u64::from(matches!(fate, Fate::Reorder(_)));
            assert_eq!(links.apply(to, from, 1, &mut rng), Fate::Deliver(Duration::ZERO));
        }
        let Counters { lost, duplicated, .. } = links.counters(from, to);
        for count in [lost, duplicated, reordered] {
            assert!((700..=1100).contains(&count), "{count} of 10,000");
        }
        links.heal();
        assert_eq!(links.apply(from, to, 1, &mut rng), Fate::Deliver(Duration::ZERO));
    }

    #[test]
    fn jitter_adds_to_the_delay_up_to_its_bound() {
        let (links, mut rng) = (Links::new(2), rng());
        let (from, to, ms) = (HostId(0), HostId(1), Duration::from_millis);
        links.set_delay(from, to, ms(30));
        let impairment = Impairment { delay: ms(10), jitter: ms(20), ..Impairment::default() };
        links.impair(from, to, impairment);
        for _ in 0..100 {
            let Fate::Deliver(delay) = links.apply(from, to, 1, &mut rng) else {
                panic!("the link has no other impairments")
            };
            assert!((ms(40)..=ms(60)).contains(&delay), "{delay:?}");
        }
        assert_eq!(links.counters(from, to).delayed, 100);
    }
}
