//! Hybrid logical clock: timestamps that order concurrent writes and respect causality.
//!
//! Invariants:
//! * [`HybridClock::tick`] returns a later time than every earlier tick and observation that is
//!   within the bound.
//! * A remote time beyond the bound does not advance the clock, and a clock that is itself ahead of
//!   the wall clock by more than the bound is reset to it. So the writes of a wrong clock cannot
//!   win forever, and its error cannot spread. Once it is corrected, only the values that it wrote
//!   keep wrong timestamps.
//!
//! The reset is safe because timestamps need not increase forever: the transition function
//! ([`mod@crate::execute`]) gives each write a later timestamp than the values that it replaces.
//!
//! Source: Kulkarni et al., "Logical Physical Clocks" (2014). The caller reads the wall clock and
//! passes it in.

use std::{fmt, time::Duration};

use crate::codec::scalar;

/// A hybrid logical clock reading: milliseconds since the Unix epoch in the high 48 bits, a logical
/// counter in the low 16, so comparing two readings compares two integers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HybridTime(u64);

const LOGICAL_BITS: u32 = 16;
const _: () = assert!(size_of::<HybridTime>() == 8, "HybridTime is part of stored formats");

scalar!(HybridTime, 8, |writer, it| writer.fixed64(it.0), |reader| reader.fixed64().map(Self));

impl HybridTime {
    /// Earlier than the timestamp of every write.
    pub const ZERO: Self = Self(0);
    pub const MAX: Self = Self(u64::MAX);

    /// `None` after the year 10889, when the milliseconds no longer fit in 48 bits.
    pub const fn new(physical_ms: u64, logical: u16) -> Option<Self> {
        if physical_ms >> (u64::BITS - LOGICAL_BITS) != 0 {
            return None;
        }
        Some(Self(physical_ms << LOGICAL_BITS | logical as u64))
    }

    pub const fn from_bits(bits: u64) -> Self {
        Self(bits)
    }

    pub const fn to_bits(self) -> u64 {
        self.0
    }

    /// Milliseconds since the Unix epoch.
    pub const fn physical_ms(self) -> u64 {
        self.0 >> LOGICAL_BITS
    }

    /// The physical part, as a time of the wall clock.
    #[expect(clippy::disallowed_types, reason = "converts a time, and reads no clock")]
    pub fn system_time(self) -> std::time::SystemTime {
        std::time::UNIX_EPOCH + Duration::from_millis(self.physical_ms())
    }

    pub const fn logical(self) -> u16 {
        (self.0 & 0xffff) as u16
    }

    /// The next later time; [`MAX`](Self::MAX) has none, and returns itself.
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl fmt::Display for HybridTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.physical_ms(), self.logical())
    }
}

/// A remote time is ahead of the local clock by more than the bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the remote time is {ahead_ms} ms ahead of the local clock; the limit is {bound_ms} ms")]
pub struct ClockSkewError {
    pub ahead_ms: u64,
    pub bound_ms: u64,
}

/// A hybrid logical clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct HybridClock {
    /// The latest time that the clock returned or accepted.
    latest: HybridTime,
}

impl HybridClock {
    /// Returns the timestamp for a new event. `physical_ms` is the wall clock, which may be frozen
    /// or go back. If it went back by more than `bound_ms`, it was corrected, and this clock is
    /// reset to it.
    pub fn tick(&mut self, physical_ms: u64, bound_ms: u64) -> HybridTime {
        let physical = HybridTime::new(physical_ms, 0).unwrap_or(HybridTime::MAX);
        self.latest = match self.ahead_ms(physical_ms, bound_ms) {
            Some(_) => physical,
            None => physical.max(self.latest.next()),
        };
        self.latest
    }

    /// How far the clock is ahead of the wall clock, if by more than `bound_ms`.
    pub fn ahead_ms(&self, physical_ms: u64, bound_ms: u64) -> Option<u64> {
        let ahead_ms = self.latest.physical_ms().saturating_sub(physical_ms);
        (ahead_ms > bound_ms).then_some(ahead_ms)
    }

    /// Accepts a remote time, so that later ticks return later times.
    ///
    /// # Errors
    /// [`ClockSkewError`] if the remote time is more than `bound_ms` ahead of `physical_ms`. The
    /// clock is then unchanged.
    pub fn observe(
        &mut self,
        remote: HybridTime,
        physical_ms: u64,
        bound_ms: u64,
    ) -> Result<(), ClockSkewError> {
        let ahead_ms = remote.physical_ms().saturating_sub(physical_ms);
        if ahead_ms > bound_ms {
            return Err(ClockSkewError { ahead_ms, bound_ms });
        }
        self.latest = self.latest.max(remote);
        Ok(())
    }

    pub fn latest(&self) -> HybridTime {
        self.latest
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn ticks_increase_while_the_wall_clock_goes_back_within_the_bound(
            steps in prop::collection::vec(-500i64..2000, 1..64),
        ) {
            let mut clock = HybridClock::default();
            let (mut wall, mut last) = (1u64 << 40, HybridTime::ZERO);
            let mut highest = wall;
            for step in steps {
                wall = wall.saturating_add_signed(step).max(highest - 500);
                highest = highest.max(wall);
                let now = clock.tick(wall, 500);
                prop_assert!(last < now);
                prop_assert!(wall <= now.physical_ms());
                last = now;
            }
        }

        #[test]
        fn a_tick_is_within_the_bound_of_the_wall_clock(
            walls in prop::collection::vec(0u64..1 << 47, 1..64),
        ) {
            let mut clock = HybridClock::default();
            for wall in walls {
                let now = clock.tick(wall, 500);
                prop_assert!((wall..=wall + 501).contains(&now.physical_ms()));
            }
        }

        #[test]
        fn a_tick_after_an_observation_is_later_than_the_remote_time(
            wall in 0u64..1 << 47,
            remote in 0u64..1 << 47,
        ) {
            let mut clock = HybridClock::default();
            let remote = HybridTime::new(remote, 7).unwrap();
            if clock.observe(remote, wall, 500).is_ok() {
                prop_assert!(remote < clock.tick(wall, 500));
            } else {
                prop_assert_eq!(clock.tick(wall, 500).physical_ms(), wall);
            }
        }
    }

    #[test]
    fn a_remote_time_beyond_the_bound_does_not_advance_the_clock() {
        let mut clock = HybridClock::default();
        let hours_ahead = HybridTime::new(8 * 3_600_000, 0).unwrap();
        let rejected = clock.observe(hours_ahead, 1_000, 500);
        let ahead_ms = 8 * 3_600_000 - 1_000;
        assert_eq!(rejected, Err(ClockSkewError { ahead_ms, bound_ms: 500 }));
        assert_eq!(clock.tick(1_000, 500).physical_ms(), 1_000);
    }

    #[test]
    fn the_logical_counter_overflows_into_the_milliseconds() {
        let mut clock = HybridClock { latest: HybridTime::new(5, u16::MAX).unwrap() };
        assert_eq!(clock.tick(5, 500), HybridTime::new(6, 0).unwrap());
    }

    #[test]
    fn a_clock_that_is_hours_ahead_is_reset_when_the_wall_clock_is_corrected() {
        let (hours, mut clock) = (8 * 3_600_000, HybridClock::default());
        assert_eq!(clock.tick(hours + 1_000, 500).physical_ms(), hours + 1_000);
        assert_eq!(clock.ahead_ms(1_010, 500), Some(hours - 10));
        assert_eq!(clock.tick(1_010, 500).physical_ms(), 1_010);
        assert_eq!(clock.ahead_ms(1_010, 500), None);
    }
}
