//! Adds up the times for which a condition holds.

use std::time::Duration;

use tokio::time::Instant;

#[derive(Default)]
pub(super) struct Stopwatch {
    /// Up to the last call of [`set`](Self::set).
    pub(super) total: Duration,
    running_since: Option<Instant>,
}

impl Stopwatch {
    pub(super) fn set(&mut self, is_running: bool, now: Instant) {
        self.total += self.running_since.map_or(Duration::ZERO, |since| now - since);
        self.running_since = is_running.then_some(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_does_not_count() {
        let (mut watch, start) = (Stopwatch::default(), Instant::now());
        for (seconds, is_running) in [(0, true), (1, true), (2, false), (600, true), (603, true)] {
            watch.set(is_running, start + Duration::from_secs(seconds));
        }
        assert_eq!(watch.total, Duration::from_secs(5));
    }
}
