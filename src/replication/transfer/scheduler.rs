//! Decides which message sends the next part on a connection.
//!
//! The urgent lanes have one window, and the lanes for backlogs share another, so neither can keep the other waiting.
//! Within a lane, the oldest message of any stream is sent to its end before the next one begins.

use std::{collections::BTreeMap, task::Waker, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    Lane, SLOW_FOR,
    window::{Departure, Window},
};
use crate::config::HEARTBEAT_INTERVAL;

/// What a byte costs each lane. A lane gets four times the share of the next lower one.
const COSTS: [u64; 4] = [0, 1, 4, 16];
/// The compression ratio is that of about this many bytes.
const RATIO_BYTES: usize = 1 << 20;

/// A message's place in the order of its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ticket {
    pub(super) lane: Lane,
    /// False if the message was begun on an earlier connection.
    is_new: bool,
    number: u64,
}

/// The permission to send one part.
pub(super) struct Turn {
    /// After compression.
    pub(super) bytes: usize,
    /// Whether even a small message must travel as a part, which can ask for a receipt.
    pub(super) needs_part: bool,
}

/// What a stream has sent in its turn.
pub(super) struct Sent {
    pub(super) lane: Lane,
    pub(super) bytes: usize,
    pub(super) uncompressed_bytes: usize,
    pub(super) is_part: bool,
    pub(super) is_payload: bool,
    /// Whether the message has waited for the link.
    pub(super) is_slow: bool,
}

/// A part that awaits its receipt, with the small messages before it.
#[derive(Debug)]
pub(super) struct Flight {
    departure: Departure,
    bytes: Load,
}

/// An amount of data, by window.
#[derive(Clone, Copy, Debug, Default)]
struct Load {
    urgent: usize,
    backlog: usize,
}

impl Load {
    const fn total(self) -> usize {
        self.urgent + self.backlog
    }
}

/// What a node has measured of its link to a region.
#[derive(Clone, Copy, Debug, Default)]
pub struct LinkSpeed {
    /// When the link was last full, after compression; 0 if it never was.
    pub bytes_per_second: f64,
    /// The same before compression.
    pub uncompressed_bytes_per_second: f64,
    pub round_trip: Option<Duration>,
}

impl LinkSpeed {
    /// The speed of two connections together.
    pub(super) fn beside(self, other: Self) -> Self {
        Self {
            bytes_per_second: self.bytes_per_second + other.bytes_per_second,
            uncompressed_bytes_per_second: self.uncompressed_bytes_per_second
                + other.uncompressed_bytes_per_second,
            round_trip: self.round_trip.max(other.round_trip),
        }
    }
}

#[derive(Debug)]
pub(super) struct Scheduler(Mutex<State>);

#[derive(Debug)]
struct State {
    window: Window,
    waiting: BTreeMap<Ticket, Waker>,
    tickets: u64,
    in_flight: Load,
    /// What was sent since the last part that wants a receipt, and from when on.
    unconfirmed: (Load, Instant),
    /// For each lane, the cost of all that it has sent. An idle lane saves up nothing.
    spent: [u64; 4],
    /// What the lane that has sent last had spent before.
    clock: u64,
    /// The rate when messages last had to wait.
    full_rate: f64,
    /// Recent bytes, before and after compression.
    ratio: (usize, usize),
    slow_at: Option<Instant>,
    heartbeat_at: Instant,
}

impl Default for Scheduler {
    fn default() -> Self {
        let now = Instant::now();
        Self(Mutex::new(State {
            window: Window::new(now),
            waiting: BTreeMap::new(),
            tickets: 0,
            in_flight: Load::default(),
            unconfirmed: (Load::default(), now),
            spent: [0; 4],
            clock: 0,
            full_rate: 0.0,
            ratio: (1, 1),
            slow_at: None,
            heartbeat_at: now,
        }))
    }
}

impl Scheduler {
    pub(super) fn ticket(&self, lane: Lane, is_new: bool) -> Ticket {
        let mut state = self.0.lock();
        state.tickets += 1;
        Ticket { lane, is_new, number: state.tickets }
    }

    /// Lets these messages wait until they are [withdrawn](Self::withdraw). Returns the lane of the one whose turn it
    /// is. If there is none, `waker` is woken when that may have changed.
    pub(super) fn admit(&self, tickets: &[Ticket], waker: &Waker) -> Option<Lane> {
        let mut state = self.0.lock();
        state.waiting.extend(tickets.iter().map(|&ticket| (ticket, waker.clone())));
        let (next, other) = state.next()?;
        if tickets.contains(next) {
            return Some(next.lane);
        }
        other.wake_by_ref();
        None
    }

    pub(super) fn withdraw(&self, ticket: Ticket) {
        let mut state = self.0.lock();
        state.waiting.remove(&ticket);
        state.wake_next();
    }

    pub(super) fn turn(&self, is_payload: bool) -> Turn {
        let (mut state, now) = (self.0.lock(), Instant::now());
        state.age(now);
        let is_first = state.window.round_trip().is_none();
        let needs_part =
            is_first || (is_payload && state.window.is_stale(now)) || state.wants_receipt();
        Turn { bytes: state.window.part_bytes(), needs_part }
    }

    /// Counts what a stream has sent. With a flight, the part must ask for a receipt.
    pub(super) fn charge(&self, sent: &Sent, turn: &Turn) -> Option<Flight> {
        let (mut guard, now) = (self.0.lock(), Instant::now());
        let (state, lane) = (&mut *guard, sent.lane as usize);
        if sent.lane == Lane::Urgent {
            state.unconfirmed.0.urgent += sent.bytes;
            if sent.is_payload && state.in_flight.backlog > 0 {
                state.window.hurry(now);
            }
        } else {
            state.unconfirmed.0.backlog += sent.bytes;
            state.clock = state.spent[lane].max(state.clock);
            state.spent[lane] = state.clock + sent.bytes as u64 * COSTS[lane];
            if state.in_flight.backlog == 0 {
                state.window.end_probe(now);
            }
        }
        let older = if state.ratio.1 < RATIO_BYTES { 1 } else { 2 };
        state.ratio =
            (state.ratio.0 / older + sent.uncompressed_bytes, state.ratio.1 / older + sent.bytes);
        state.slow_at = if sent.is_slow { Some(now) } else { state.slow_at };
        let flight = (sent.is_part && (turn.needs_part || state.wants_receipt())).then(|| {
            let (bytes, since) = std::mem::replace(&mut state.unconfirmed, (Load::default(), now));
            let departure = state.window.depart(now, since, state.in_flight.total());
            state.in_flight.urgent += bytes.urgent;
            state.in_flight.backlog += bytes.backlog;
            Flight { departure, bytes }
        });
        state.wake_next();
        flight
    }

    /// Ends a flight, because its receipt has arrived, or its stream has ended.
    pub(super) fn land(&self, flight: &Flight, has_arrived: bool) {
        let mut state = self.0.lock();
        state.in_flight.urgent -= flight.bytes.urgent;
        state.in_flight.backlog -= flight.bytes.backlog;
        if has_arrived {
            state.window.arrive(Instant::now(), flight.departure, flight.bytes.total());
            if !state.waiting.is_empty() {
                state.full_rate = state.window.rate();
            }
        }
        state.wake_next();
    }

    /// See [`Window::batch_bytes`].
    pub(super) fn batch_bytes(&self) -> usize {
        let mut state = self.0.lock();
        state.age(Instant::now());
        state.window.batch_bytes()
    }

    /// Whether the caller is the one of the connection's streams that must send a heartbeat now.
    pub(super) fn takes_heartbeat(&self) -> bool {
        let (mut state, now) = (self.0.lock(), Instant::now());
        let is_due = now.duration_since(state.heartbeat_at) >= HEARTBEAT_INTERVAL;
        state.heartbeat_at = if is_due { now } else { state.heartbeat_at };
        is_due
    }

    pub(super) fn is_slow(&self) -> bool {
        self.0.lock().slow_at.is_some_and(|at| at.elapsed() < SLOW_FOR)
    }

    pub(super) fn speed(&self) -> LinkSpeed {
        let state = self.0.lock();
        let ratio = state.ratio.0 as f64 / state.ratio.1.max(1) as f64;
        LinkSpeed {
            bytes_per_second: state.full_rate,
            uncompressed_bytes_per_second: state.full_rate * ratio,
            round_trip: state.window.round_trip(),
        }
    }
}

impl State {
    /// The message whose turn it is, if its window has room.
    fn next(&self) -> Option<(&Ticket, &Waker)> {
        let first_of = |lane| {
            let first = self.waiting.range(Ticket { lane, is_new: false, number: 0 }..).next();
            first.filter(|(ticket, _)| ticket.lane == lane)
        };
        let window = self.window.bytes();
        if let Some(urgent) = first_of(Lane::Urgent).filter(|_| self.in_flight.urgent < window) {
            return Some(urgent);
        }
        let room =
            if self.window.needs_probe(Instant::now()) { 1 } else { self.window.backlog_bytes() };
        let backlogs = [Lane::High, Lane::Normal, Lane::Low].into_iter().filter_map(first_of);
        let next =
            backlogs.min_by_key(|(ticket, _)| self.spent[ticket.lane as usize].max(self.clock));
        next.filter(|_| self.in_flight.backlog < room)
    }

    fn wake_next(&self) {
        if let Some((_, waker)) = self.next() {
            waker.wake_by_ref();
        }
    }

    fn wants_receipt(&self) -> bool {
        self.unconfirmed.0.total() >= self.window.part_bytes() / 2
    }

    /// Forgets what says nothing about the link any more. A trickle of small messages needs no receipts.
    fn age(&mut self, now: Instant) {
        if self.in_flight.total() == 0 {
            self.window.rest(now);
        }
        let (bytes, since) = self.unconfirmed;
        if bytes.total() == 0 || self.window.round_trip().is_some_and(|trip| since + trip < now) {
            self.unconfirmed = (Load::default(), now);
        }
    }
}
