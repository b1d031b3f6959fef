//! The results of one client, and their aggregation.

use std::time::Duration;

use hdrhistogram::Histogram;
use tokio::time::Instant;

use crate::target::{Failure, Failures};

/// Precision of recorded latencies.
const SIGNIFICANT_DIGITS: u8 = 3;

/// Successes by latency in microseconds, and failures by reason.
#[derive(Debug)]
pub(crate) struct Tally {
    pub(crate) put: Histogram<u64>,
    pub(crate) get: Histogram<u64>,
    pub(crate) failures: Failures,
    /// Successful calls that started before the measurement.
    pub(crate) warmup_operations: u64,
    /// When the last recorded call ended.
    pub(crate) last_end: Option<Instant>,
}

impl Tally {
    pub(crate) fn new() -> anyhow::Result<Self> {
        Ok(Self {
            put: Histogram::new(SIGNIFICANT_DIGITS)?,
            get: Histogram::new(SIGNIFICANT_DIGITS)?,
            failures: Failures::new(),
            warmup_operations: 0,
            last_end: None,
        })
    }

    pub(crate) fn record(
        &mut self,
        is_get: bool,
        started_at: Instant,
        ended_at: Instant,
        outcome: Result<(), Failure>,
    ) -> anyhow::Result<()> {
        self.last_end = self.last_end.max(Some(ended_at));
        match outcome {
            Ok(()) => {
                let histogram = if is_get { &mut self.get } else { &mut self.put };
                histogram.record(micros(ended_at - started_at))?;
            }
            Err(failure) => *self.failures.entry(failure).or_default() += 1,
        }
        Ok(())
    }

    /// Adds the results of another client.
    pub(crate) fn merge(&mut self, other: Self) -> anyhow::Result<()> {
        self.put.add(&other.put)?;
        self.get.add(&other.get)?;
        for (failure, count) in other.failures {
            *self.failures.entry(failure).or_default() += count;
        }
        self.warmup_operations += other.warmup_operations;
        self.last_end = self.last_end.max(other.last_end);
        Ok(())
    }

    /// The latencies of all successful calls.
    pub(crate) fn all(&self) -> anyhow::Result<Histogram<u64>> {
        let mut all = self.put.clone();
        all.add(&self.get)?;
        Ok(all)
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_tallies_contain_every_call() {
        let started_at = Instant::now();
        let later = |millis| started_at + Duration::from_millis(millis);
        let mut first = Tally::new().unwrap();
        first.record(false, started_at, later(1), Ok(())).unwrap();
        first.record(true, started_at, later(70_000), Ok(())).unwrap();
        let mut second = Tally::new().unwrap();
        second.record(false, started_at, later(3), Ok(())).unwrap();
        second.record(true, started_at, later(4), Err(Failure::absent())).unwrap();
        (first.warmup_operations, second.warmup_operations) = (2, 3);
        first.merge(second).unwrap();
        assert_eq!(first.warmup_operations, 5);
        assert_eq!((first.put.len(), first.get.len()), (2, 1));
        let all = first.all().unwrap();
        assert_eq!((all.len(), all.value_at_quantile(0.5)), (3, 3_001));
        assert!(all.max() >= 70_000_000);
        assert_eq!(first.failures.get(&Failure::absent()), Some(&1));
        assert_eq!(first.last_end, Some(later(70_000)));
    }
}
