//! Estimates from receipts how many bytes a connection should have in flight.
//!
//! As in BBR, that is the highest recent rate of delivery, times the round trip of the empty link, plus a short queue.
//! The queue keeps the link busy, lets the estimate grow, and is all that an urgent message waits for. So it is shorter
//! while there are urgent changes, although the link may then idle when a node is busy.

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

/// With its headers, a part of this size fills two packets.
pub(super) const PART_BYTES_MIN: usize = 2800;
pub(super) const PART_BYTES_MAX: usize = 256 << 10;
/// One second of the thinnest link that is tested.
const WINDOW_BYTES_MIN: usize = 3 * PART_BYTES_MIN;
/// HTTP/2 allows no more on one stream.
const WINDOW_BYTES_MAX: usize = crate::channels::STREAM_WINDOW_BYTES as usize;
const PART_TIME: Duration = Duration::from_millis(20);
const BATCH_TIME: Duration = Duration::from_millis(50);
/// A shorter queue could run empty whenever one of the two nodes is busy.
const QUEUE_TIME_MIN: Duration = Duration::from_millis(50);
/// The same beside urgent changes, and the time of a part then.
const SHORT_QUEUE_TIME_MIN: Duration = Duration::from_millis(10);
const SHORT_PART_TIME: Duration = Duration::from_millis(5);
/// The queue stays short for this long after an urgent change.
const HURRY_TIME: Duration = Duration::from_secs(10);
/// If the rate falls below this share meanwhile, as when receipts are late, the queue is long again for that time.
const HURRIED_RATE_MIN: f64 = 0.8;
/// Measurements count for this long, and for at least four round trips.
const MEMORY: Duration = Duration::from_secs(1);
/// A full link is emptied after this time to measure its round trip again, but loses at most a fortieth that way.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct Window {
    /// The round trip without a queue of this connection.
    base: Option<Duration>,
    probed_at: Instant,
    last_trip: Duration,
    /// When a round trip last showed a queue.
    queued_at: Option<Instant>,
    /// When an urgent change last had to share the link with a backlog.
    hurried_at: Option<Instant>,
    /// The highest rate since the first of these changes.
    hurried_rate: f64,
    calm_until: Instant,
    /// Recent rates in bytes per second. Each is higher than all later ones.
    rates: VecDeque<(Instant, f64)>,
    delivered: u64,
    delivered_at: Instant,
}

/// The state of the connection when a part was sent.
#[derive(Clone, Copy, Debug)]
pub(super) struct Departure {
    at: Instant,
    delivered: u64,
    delivered_at: Instant,
    /// Whether too little was in flight to make a queue.
    is_alone: bool,
}

impl Window {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            base: None,
            probed_at: now,
            last_trip: Duration::ZERO,
            queued_at: None,
            hurried_at: None,
            hurried_rate: 0.0,
            calm_until: now,
            rates: VecDeque::new(),
            delivered: 0,
            delivered_at: now,
        }
    }

    pub(super) const fn round_trip(&self) -> Option<Duration> {
        self.base
    }

    /// In bytes per second.
    pub(super) fn rate(&self) -> f64 {
        self.rates.front().map_or(0.0, |&(_, rate)| rate)
    }

    pub(super) fn bytes(&self) -> usize {
        let base = self.base.unwrap_or_default();
        let queue = if self.queued_at.is_some() { base / 2 } else { base * 3 / 2 };
        let bytes = self.bytes_in(base + queue.max(QUEUE_TIME_MIN)) + PART_BYTES_MIN;
        bytes.clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX)
    }

    /// The same for backlogs.
    pub(super) fn backlog_bytes(&self) -> usize {
        let Some(base) = self.base.filter(|_| self.has_short_queue()) else { return self.bytes() };
        self.bytes_in(base + SHORT_QUEUE_TIME_MIN.max(base / 8))
            .clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX)
    }

    pub(super) fn part_bytes(&self) -> usize {
        let time = if self.has_short_queue() { SHORT_PART_TIME } else { PART_TIME };
        self.bytes_in(time).clamp(PART_BYTES_MIN, PART_BYTES_MAX)
    }

    /// Notes an urgent change beside a backlog.
    pub(super) fn hurry(&mut self, now: Instant) {
        self.hurried_at = (self.calm_until <= now).then_some(now);
    }

    /// Until the link has been full, the estimate must grow fast.
    const fn has_short_queue(&self) -> bool {
        self.hurried_at.is_some() && self.queued_at.is_some()
    }

    /// The size of a message that takes a moment of the link's time.
    pub(super) fn batch_bytes(&self) -> usize {
        self.bytes_in(BATCH_TIME).max(PART_BYTES_MIN)
    }

    #[expect(clippy::cast_possible_truncation, reason = "the conversion saturates")]
    fn bytes_in(&self, time: Duration) -> usize {
        ((self.rate() * time.as_secs_f64()) as usize).min(WINDOW_BYTES_MAX)
    }

    fn is_old(&self, at: Instant, now: Instant) -> bool {
        now.duration_since(at) > MEMORY.max(self.last_trip * 4)
    }

    /// Whether nothing has been measured for a while.
    pub(super) fn is_stale(&self, now: Instant) -> bool {
        self.base.is_none() || now.duration_since(self.delivered_at) > PROBE_INTERVAL
    }

    /// Call this while nothing is in flight. The link may be another one after a pause.
    pub(super) fn rest(&mut self, now: Instant) {
        if self.is_old(self.delivered_at, now) {
            self.rates.clear();
            self.queued_at = None;
        }
    }

    /// Whether backlogs should pause until their parts have arrived.
    pub(super) fn needs_probe(&self, now: Instant) -> bool {
        let interval = PROBE_INTERVAL.max(self.base.unwrap_or_default() * 40);
        self.queued_at.is_some() && now.duration_since(self.probed_at) > interval
    }

    /// Call this while no backlog has parts in flight.
    pub(super) const fn end_probe(&mut self, now: Instant) {
        self.probed_at = now;
    }

    /// Notes a part that wants a receipt. The bytes that the receipt will confirm were sent from `since` on.
    pub(super) fn depart(&mut self, now: Instant, since: Instant, in_flight: usize) -> Departure {
        if in_flight == 0 {
            self.delivered_at = since;
        }
        let Self { delivered, delivered_at, .. } = *self;
        Departure { at: now, delivered, delivered_at, is_alone: in_flight < PART_BYTES_MIN }
    }

    /// Notes the receipt for `bytes`.
    pub(super) fn arrive(&mut self, now: Instant, departure: Departure, bytes: usize) {
        let trip = now.duration_since(departure.at);
        let base = match self.base {
            // The route may have become longer, or others may have filled its queue.
            Some(base) if base < trip && departure.is_alone => (base + trip) / 2,
            base => base.map_or(trip, |base| base.min(trip)),
        };
        (self.base, self.last_trip) = (Some(base), trip);
        let is_queued = trip > base + (base / 4).max(QUEUE_TIME_MIN / 2);
        self.hurried_at.take_if(|at| now.duration_since(*at) > HURRY_TIME);
        let is_queued =
            is_queued || (self.has_short_queue() && trip > base + SHORT_QUEUE_TIME_MIN / 4);
        let earlier = self.queued_at.filter(|&at| !self.is_old(at, now));
        self.queued_at = if is_queued { Some(now) } else { earlier };

        (self.delivered, self.delivered_at) = (self.delivered + bytes as u64, now);
        let time = now.duration_since(departure.delivered_at).max(Duration::from_micros(100));
        let rate = (self.delivered - departure.delivered) as f64 / time.as_secs_f64();
        while self.rates.pop_back_if(|(_, other)| *other <= rate).is_some() {}
        self.rates.push_back((now, rate));
        while self.rates.front().is_some_and(|&(at, _)| self.is_old(at, now)) {
            self.rates.pop_front();
        }
        self.hurried_rate =
            if self.has_short_queue() { self.hurried_rate.max(self.rate()) } else { 0.0 };
        if self.rate() < self.hurried_rate * HURRIED_RATE_MIN {
            (self.hurried_at, self.calm_until) = (None, now + HURRY_TIME);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urgent_changes_do_not_starve_a_backlog_whose_receipts_are_late() {
        let (mut now, rate) = (Instant::now(), 1e6);
        let (mut window, mut delivered, mut seconds) = (Window::new(now), 0.0, 0.0);
        for round in 0..1000 {
            window.hurry(now);
            let (bytes, least) = (window.backlog_bytes(), if round < 50 { 0.08 } else { 0.12 });
            let (departure, trip) =
                (window.depart(now, now, bytes), f64::max(least, bytes as f64 / rate));
            now += Duration::from_secs_f64(trip);
            window.arrive(now, departure, bytes);
            (delivered, seconds) = (delivered + bytes as f64, seconds + trip);
        }
        assert!(delivered / seconds > 0.8 * rate, "{}", delivered / seconds);
    }
}
