//! Pauses between attempts: exponential, with jitter, so that callers do not retry in lockstep.
//!
//! Not here: which failures are retried, and for how long.

use std::time::Duration;

/// The pauses of one series of attempts. Their bound doubles with each, from `min` up to `max`.
#[derive(Clone, Debug)]
pub struct Backoff {
    min: Duration,
    max: Duration,
    bound: Duration,
}

impl Backoff {
    pub const fn new(min: Duration, max: Duration) -> Self {
        Self { min, max, bound: min }
    }

    /// The next pause: between 50 and 100 % of its bound.
    pub fn next_pause(&mut self) -> Duration {
        self.next_bound().mul_f64(rand::random_range(0.5..=1.0))
    }

    /// The next pause, without jitter.
    pub fn next_bound(&mut self) -> Duration {
        let bound = self.bound.min(self.max);
        self.bound = bound.saturating_mul(2);
        bound
    }

    /// Restarts with the shortest pause.
    pub fn reset(&mut self) {
        self.bound = self.min;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backoff() -> Backoff {
        Backoff::new(Duration::from_millis(100), Duration::from_millis(500))
    }

    #[test]
    fn bounds_double_up_to_the_maximum_and_restart_after_a_reset() {
        let mut backoff = backoff();
        assert_eq!([(); 5].map(|()| backoff.next_bound().as_millis()), [100, 200, 400, 500, 500]);
        backoff.reset();
        assert_eq!(backoff.next_bound().as_millis(), 100);
    }

    #[test]
    fn pauses_vary_between_half_their_bound_and_all_of_it() {
        let (mut pauses, mut bounds) = (backoff(), backoff());
        let all: Vec<_> = (0..100).map(|_| (pauses.next_pause(), bounds.next_bound())).collect();
        assert!(all.iter().all(|(pause, bound)| (*bound / 2..=*bound).contains(pause)), "{all:?}");
        assert!(all[10..].iter().any(|it| *it != all[10]));
    }
}
