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

    pub(super) fn finished(&mut self, bytes: usize, now: Instant) {
        while let Some((_, old)) = self.recent.pop_front_if(|(at, _)| self.period < now - *at) {
            self.recent_bytes -= old;
        }
        // One large value says nothing about the period, because it may have taken much longer.
        let bytes = bytes.min(BYTES_MIN);
        self.recent.push_back((now, bytes));
        self.recent_bytes += bytes;
    }

    /// The size that all unfinished writes may have, unless there is only one.
    pub(super) fn bytes_max(&self) -> usize {
        (BYTES_MIN + self.recent_bytes).min(BYTES_MAX)
    }
}
