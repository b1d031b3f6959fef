//! The decisions of a link's receiving end: when it acknowledges, when it gives up waiting, and how it continues after
//! a batch. Times count from any fixed moment.
//!
//! Not here: the waiting itself (`tombolo-replication`), and the order of changes ([`crate::pending`]).

use std::time::Duration;

use crate::{Actor, Dot, RegionId, VersionVector, command::StopReason, policy::Stamp};

/// The time between two acknowledgements of writes that the peer has not sent. The peer also learns of these writes from
/// reports, and asks for an acknowledgement if a request waits for them.
const LAZY_INTERVAL: Duration = Duration::from_secs(15);

/// What the peer is told about a namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acknowledgement {
    pub frontier: VersionVector,
    pub stamp: Stamp,
    /// The causes of urgent changes; empty if all are applied.
    pub awaited: VersionVector,
    pub is_awaited: bool,
    /// The writes for which requests wait, if the peer is to pass on their acknowledgements.
    pub waits_for: VersionVector,
}

impl Acknowledgement {
    /// One that tells of no waiting.
    pub fn of(frontier: VersionVector, stamp: Stamp) -> Self {
        Self {
            frontier,
            stamp,
            awaited: VersionVector::new(),
            is_awaited: false,
            waits_for: VersionVector::new(),
        }
    }
}

/// What the peer was last told about a namespace, and when.
#[derive(Clone, Debug)]
pub struct Acknowledger {
    last: Acknowledgement,
    sent_at: Duration,
}

impl Acknowledger {
    pub const fn new(first: Acknowledgement, now: Duration) -> Self {
        Self { last: first, sent_at: now }
    }

    /// Notes what a repeated subscription has told the peer. That postpones no later acknowledgement.
    pub fn resubscribe(&mut self, told: Acknowledgement) {
        self.last = told;
    }

    /// Returns what must be sent now: nothing if the peer already knows `present`.
    pub fn acknowledge(
        &mut self,
        present: Acknowledgement,
        now: Duration,
    ) -> Option<&Acknowledgement> {
        if self.last == present {
            return None;
        }
        *self = Self::new(present, now);
        Some(&self.last)
    }

    /// Whether the peer would only learn of writes that it has not made, and has heard of some recently. Only for a peer
    /// that relays nothing.
    pub fn may_defer(&self, present: &Acknowledgement, peer: RegionId, now: Duration) -> bool {
        let known = &self.last.frontier;
        let is_news = |(actor, seq): (Actor, u64)| actor.region == peer && seq != known.get(actor);
        now.saturating_sub(self.sent_at) < LAZY_INTERVAL
            && present.frontier != *known
            && !present.frontier.iter().any(is_news)
            && Acknowledgement { frontier: known.clone(), ..present.clone() } == self.last
    }

    /// Whether the peer was told that something waits. It must then also hear of the end.
    pub fn has_told_of_waiting(&self) -> bool {
        self.last.is_awaited || !self.last.awaited.is_empty()
    }
}

/// Notices that a stream has waited too long: for a message, or for the causes of its changes.
#[derive(Clone, Copy, Debug)]
pub struct Watchdog {
    waits_since: Duration,
}

impl Watchdog {
    pub const fn new(now: Duration) -> Self {
        Self { waits_since: now }
    }

    pub const fn note_progress(&mut self, now: Duration) {
        self.waits_since = now;
    }

    /// Whether the wait has lasted longer than `limit`. The time in which nothing waits does not count.
    pub fn has_expired(&mut self, is_waiting: bool, limit: Duration, now: Duration) -> bool {
        if !is_waiting {
            self.note_progress(now);
        }
        limit < now.saturating_sub(self.waits_since)
    }
}

/// How a stream continues after the shard has executed a batch of its changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterBatch {
    Acknowledge,
    /// The rest of the batch is dropped. It must be sent again, when the shard holds the namespace or has unlocked the key.
    Resubscribe,
    /// The stream ends, and a new one begins at the frontier.
    Reopen(ReopenCause),
    /// This region has lost writes. It may already have given this dot to another write.
    Regressed(Option<Dot>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReopenCause {
    Gap,
    SourceRejected,
    TooManyActors,
}

impl AfterBatch {
    pub const fn of(stopped: Option<StopReason>) -> Self {
        match stopped {
            None | Some(StopReason::Dependency) => Self::Acknowledge,
            Some(StopReason::NotHeld | StopReason::Locked) => Self::Resubscribe,
            Some(StopReason::Gap) => Self::Reopen(ReopenCause::Gap),
            Some(StopReason::SourceRejected) => Self::Reopen(ReopenCause::SourceRejected),
            Some(StopReason::TooManyActors) => Self::Reopen(ReopenCause::TooManyActors),
            Some(StopReason::OwnChangeUnknown) => Self::Regressed(None),
            Some(StopReason::DotReused(dot)) => Self::Regressed(Some(dot)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: RegionId = RegionId(2);

    const fn second(number: u64) -> Duration {
        Duration::from_secs(number)
    }

    /// With these numbers of writes of the peer and of a third region.
    fn applied(of_peer: u64, of_third: u64) -> Acknowledgement {
        let writes = [(PEER, of_peer), (RegionId(3), of_third)];
        let frontier = writes.map(|(region, seq)| (Actor { region, incarnation: 1 }, seq));
        Acknowledgement::of(frontier.into_iter().collect(), Stamp::ZERO)
    }

    #[test]
    fn only_the_writes_of_other_regions_wait_for_a_later_acknowledgement() {
        let mut told = Acknowledger::new(applied(1, 1), second(0));
        assert_eq!(told.acknowledge(applied(1, 1), second(5)), None);
        let defers = |told: &Acknowledger, present, at| told.may_defer(&present, PEER, second(at));
        assert!(defers(&told, applied(1, 2), 14) && !defers(&told, applied(1, 2), 15));
        assert!(!defers(&told, applied(2, 2), 1));
        let awaited = Acknowledgement { is_awaited: true, ..applied(1, 2) };
        assert!(!defers(&told, awaited.clone(), 1));

        assert_eq!(told.acknowledge(awaited.clone(), second(20)), Some(&awaited));
        assert!(told.has_told_of_waiting());
        told.resubscribe(applied(1, 3));
        assert!(!told.has_told_of_waiting());
        assert!(defers(&told, applied(1, 4), 34) && !defers(&told, applied(1, 4), 35));
    }

    #[test]
    fn a_watchdog_counts_only_the_wait_since_the_last_progress() {
        let limit = second(30);
        let mut watchdog = Watchdog::new(second(0));
        assert!(!watchdog.has_expired(false, limit, second(100)));
        assert!(!watchdog.has_expired(true, limit, second(130)));
        watchdog.note_progress(second(130));
        assert!(!watchdog.has_expired(true, limit, second(160)));
        assert!(watchdog.has_expired(true, limit, second(161)));
    }
}
