//! When the next round starts.
//!
//! Callers that have just got an answer tend to send their next command, and a round is cheaper for
//! each of its commands the more it has. So after a round, the next one waits until most of the
//! callers seen are back, for a short time at most. A node's only command never waits.
//!
//! Tokio's timer adds up to 1 ms to both limits.

use std::time::Duration;

use tokio::time::Instant;

/// The share of the answered and the queued commands that the next round waits for.
const TARGET_PERCENT: usize = 70;
/// How long after a round the next one waits for its target.
pub(super) const WAIT_MAX: Duration = Duration::from_millis(1);
/// How long the next round waits for the end of this one. A slow disk is then kept busy, and a group
/// without a majority does not stop the others.
pub(super) const ROUND_MAX: Duration = Duration::from_millis(2);

/// The start of the next round. Ordered by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Due {
    Now,
    /// This time may have passed.
    At(Instant),
    /// No command can be sent.
    Never,
}

#[derive(Debug, Default)]
pub(super) struct Pace {
    /// The number of the last round.
    round: u64,
    /// Its commands.
    commands: usize,
    /// Its entries that are still in flight.
    in_flight: usize,
    /// The number of commands that the next round waits for.
    target: usize,
    /// When it starts in any case.
    deadline: Option<Instant>,
}

impl Pace {
    /// Returns when the next round starts, if `queued` commands can be sent.
    pub(super) fn due(&self, queued: usize) -> Due {
        match self.deadline {
            _ if queued == 0 => Due::Never,
            Some(deadline) if self.in_flight > 0 || queued < self.target => Due::At(deadline),
            Some(_) | None => Due::Now,
        }
    }

    /// Whether the next round is expected to have one command.
    pub(super) const fn is_lone(&self) -> bool {
        self.target <= 1
    }

    /// Starts a round, and returns its number.
    pub(super) fn start(&mut self, entries: usize, commands: usize) -> u64 {
        (self.commands, self.in_flight) = (commands, entries);
        self.deadline = Some(Instant::now() + ROUND_MAX);
        self.round += 1;
        self.round
    }

    /// Records the end of an entry, at which `queued` commands can be sent.
    pub(super) fn finish_entry(&mut self, round: u64, queued: usize) {
        if round != self.round {
            return;
        }
        self.in_flight -= 1;
        if self.in_flight == 0 {
            self.target = (self.commands + queued) * TARGET_PERCENT / 100;
            self.deadline = Some(Instant::now() + WAIT_MAX);
        }
    }
}
