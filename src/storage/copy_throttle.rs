//! Slows down the copy of a shard, for a split or a snapshot, while clients write to the store.
//!
//! A rate limit and a low priority are not enough. Within the limit, a copy would keep a processor and the
//! disk busy for long enough that requests queue up.
//!
//! Invariant: a copy pauses only while it is well ahead of the store's writes. So it reaches the end of a
//! growing change log, and the Raft log that follows a snapshot stays short.
//!
//! Not here: flushes and compactions (`pace`).

use std::{
    sync::atomic::{AtomicU64, Ordering},
    thread,
    time::{Duration, Instant},
};

use crate::engine::Engine;

/// A copy pauses after this much.
const STEP_BYTES: usize = 64 << 10;
/// A pair costs as much as this many bytes, besides its own.
const PAIR_BYTES: usize = 128;
/// A pause is this many times as long as its step, which includes the waits for a processor and the disk.
const PAUSE_FACTOR: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// A busy store is written to every second.
const BUSY_FOR: Duration = Duration::from_millis(1500);
/// How many pairs a copy must have handled for each key that the store has written meanwhile.
const LEAD_FACTOR: u64 = 2;

/// Throttles one copy. Only its creation takes locks, so a thread of the lowest priority may use it.
pub(crate) struct CopyThrottle<'a> {
    written_keys: &'a AtomicU64,
    /// That number when the copy began, and at its latest step.
    first_keys: u64,
    latest_keys: u64,
    busy_until: Option<Instant>,
    pairs: u64,
    step_bytes: usize,
    /// `None` until [`Self::begin_step`].
    step_begun: Option<Instant>,
}

impl<'a> CopyThrottle<'a> {
    pub(crate) fn new(engine: &'a Engine) -> Self {
        let written_keys = &engine.db.written_keys;
        let keys = written_keys.load(Ordering::Relaxed);
        Self {
            written_keys,
            first_keys: keys,
            latest_keys: keys,
            busy_until: (0 < engine.buffers.buffered_bytes()).then(|| Instant::now() + BUSY_FOR),
            pairs: 0,
            step_bytes: 0,
            step_begun: None,
        }
    }

    /// Notes that the copy begins or continues its work. Without this call, it never pauses.
    pub(crate) fn begin_step(&mut self) {
        (self.step_begun, self.step_bytes) = (Some(Instant::now()), 0);
    }

    /// Counts a pair that the copy has handled, and pauses if that ends a step.
    pub(crate) fn after_pair(&mut self, bytes: usize) {
        self.pairs += 1;
        self.step_bytes += PAIR_BYTES + bytes;
        if let Some(begun) = self.step_begun.filter(|_| STEP_BYTES <= self.step_bytes) {
            thread::sleep(self.pause_after(begun, Instant::now()));
            self.begin_step();
        }
    }

    fn pause_after(&mut self, begun: Instant, now: Instant) -> Duration {
        let keys = self.written_keys.load(Ordering::Relaxed);
        if std::mem::replace(&mut self.latest_keys, keys) != keys {
            self.busy_until = Some(now + BUSY_FOR);
        }
        let is_ahead = LEAD_FACTOR * (keys - self.first_keys) <= self.pairs;
        if is_ahead && Some(now) < self.busy_until {
            PAUSE_MAX.min((now - begun) * PAUSE_FACTOR)
        } else {
            Duration::ZERO
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::*;

    #[test]
    fn a_copy_pauses_only_while_the_store_is_written_to_and_it_is_ahead() {
        let (_dir, store, _shard) = fresh();
        let (mut throttle, start) = (CopyThrottle::new(&store.engine), Instant::now());
        let mut pause = |second, step_millis, keys, pairs| {
            store.engine.db.written_keys.fetch_add(keys, Ordering::Relaxed);
            (0..pairs).for_each(|_| throttle.after_pair(STEP_BYTES));
            let begun = start + Duration::from_secs(second);
            throttle.pause_after(begun, begun + Duration::from_millis(step_millis)).as_millis()
        };

        assert_eq!(pause(0, 1, 0, 10), 0, "idle");
        assert_eq!(pause(1, 1, 5, 0), 4);
        assert_eq!(pause(2, 400, 0, 0), 100, "a slow disk");
        assert_eq!(pause(3, 1, 0, 0), 0, "idle again");
        assert_eq!(pause(4, 1, 5, 9), 0, "behind");
        assert_eq!(pause(5, 1, 0, 1), 4);
    }
}
