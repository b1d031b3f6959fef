//! Adapts the size of batches to the receiver.

use std::time::Duration;

use super::BATCH_BYTES;
use crate::event::Event;

/// After this many full batches, a larger one is tried even if they were slow: the receiver's time may not
/// depend on their size.
const PROBE_AFTER: u32 = 100;

pub(super) struct BatchSize {
    events: usize,
    events_max: usize,
    bytes: usize,
    /// The time after which a batch has last failed.
    patience: Duration,
    full_batches: u32,
}

impl BatchSize {
    pub(super) const fn new(events: usize) -> Self {
        Self {
            events,
            events_max: events,
            bytes: BATCH_BYTES,
            patience: Duration::MAX,
            full_batches: 0,
        }
    }

    pub(super) const fn events(&self) -> usize {
        self.events
    }

    /// How many of the first events make a batch; at least one.
    pub(super) fn fitting(&self, events: &[Event]) -> usize {
        let mut bytes = 0;
        let fits = |event: &&Event| {
            bytes += event.bytes();
            bytes <= self.bytes
        };
        events.iter().take(self.events).take_while(fits).count().max(1)
    }

    pub(super) fn too_large(&mut self, bytes: usize) {
        self.bytes = self.bytes.min(bytes / 2);
    }

    pub(super) fn too_slow(&mut self, count: usize, patience: Duration) {
        (self.events, self.patience, self.full_batches) = ((count / 2).max(1), patience, 0);
    }

    /// Doubles the size if that leaves a margin, because a timeout repeats the receiver's work.
    pub(super) fn accepted(&mut self, count: usize, time: Duration) {
        self.full_batches += u32::from(self.events <= count);
        if (self.events <= count && time < self.patience / 3) || PROBE_AFTER <= self.full_batches {
            (self.events, self.full_batches) = (self.events_max.min(self.events * 2), 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);

    /// Sends full batches, and counts the timeouts.
    fn timeouts(size: &mut BatchSize, batches: usize, millis: fn(u64) -> u64) -> usize {
        let times_out = |_: &usize| {
            let time = Duration::from_millis(millis(size.events as u64));
            match time < TIMEOUT {
                true => size.accepted(size.events, time),
                false => size.too_slow(size.events, TIMEOUT),
            }
            TIMEOUT <= time
        };
        (0..batches).filter(times_out).count()
    }

    #[test]
    fn batches_settle_below_the_timeout_and_grow_when_the_receiver_recovers() {
        let size = &mut BatchSize::new(1000);
        assert_eq!((timeouts(size, 100, |count| count * 10), size.events), (4, 62));
        assert_eq!((timeouts(size, 5, |_| 10), size.events), (0, 1000));
        assert_eq!((timeouts(size, 20, |_| 5000), size.events), (20, 1));
        assert_eq!((timeouts(size, 1000, |_| 900), size.events), (0, 1000));
    }
}
