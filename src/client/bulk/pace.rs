//! Limits the unfinished writes to what the link can carry well within their deadline. Pure.

use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// The range of the limit. It starts at the minimum, and doubles with each round trip on a fast link.
const BYTES_MIN: usize = 256 << 10;
const BYTES_MAX: usize = 32 << 20;

#[derive(Debug)]
pub(super) struct Pace {
    period: Duration,
    /// The end and the size of each batch that has finished within the period.
    recent: VecDeque<(Instant, usize)>,
    recent_bytes: usize,
}

impl Pace {
    pub(super) fn new(deadline: Duration) -> Self {
        let period = (deadline / 5).min(Duration::from_secs(10));
        Self { period, recent: VecDeque::new(), recent_bytes: 0 }
    }

    pub(super) fn finished(&mut self, mut bytes: usize, took: Duration, now: Instant) {
        while let Some((_, old)) = self.recent.pop_front_if(|(at, _)| self.period < now - *at) {
            self.recent_bytes -= old;
        }
        if self.period < took {
            // Only this part was carried within the period.
            let scaled = bytes as u128 * self.period.as_nanos() / took.as_nanos();
            bytes = usize::try_from(scaled).unwrap_or(usize::MAX);
        }
        self.recent.push_back((now, bytes));
        self.recent_bytes += bytes;
    }

    /// The size that all unfinished writes may have, unless there is only one.
    pub(super) fn bytes_max(&self) -> usize {
        (BYTES_MIN + self.recent_bytes).min(BYTES_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_values_overlap_on_a_distant_link_but_not_on_a_slow_one() {
        for (millis, overlap) in [(300, true), (4000, false)] {
            let (start, took) = (Instant::now(), Duration::from_millis(millis));
            let mut pace = Pace::new(Duration::from_secs(5));
            (1..20).for_each(|number| pace.finished(1 << 20, took, start + took * number));
            assert_eq!(pace.bytes_max() >= 2 << 20, overlap, "{millis} ms");
        }
    }
}
