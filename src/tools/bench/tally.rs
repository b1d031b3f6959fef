//! The results of some clients, and their aggregation.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use hdrhistogram::Histogram;
use tokio::time::Instant;

use crate::target::{Failure, Failures};
use crate::workload::Kind;

/// Precision of recorded latencies.
const SIGNIFICANT_DIGITS: u8 = 3;

/// Successes by latency in microseconds, and failures by reason.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    latencies: BTreeMap<Kind, Histogram<u64>>,
    pub(crate) failures: Failures,
    /// Successful calls that started before the measurement.
    pub(crate) warmup_operations: u64,
    /// When the last recorded call ended.
    pub(crate) last_end: Option<Instant>,
}

impl Tally {
    pub(crate) fn record(
        &mut self,
        kind: Kind,
        started_at: Instant,
        ended_at: Instant,
        outcome: Result<(), Failure>,
    ) -> anyhow::Result<()> {
        self.last_end = self.last_end.max(Some(ended_at));
        match outcome {
            Ok(()) => self.histogram(kind)?.record(micros(ended_at - started_at))?,
            Err(failure) => self.fail(failure),
        }
        Ok(())
    }

    pub(crate) fn fail(&mut self, failure: Failure) {
        *self.failures.entry(failure).or_default() += 1;
    }

    fn histogram(&mut self, kind: Kind) -> anyhow::Result<&mut Histogram<u64>> {
        Ok(match self.latencies.entry(kind) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(Histogram::new(SIGNIFICANT_DIGITS)?),
        })
    }

    /// Adds the results of other clients.
    pub(crate) fn merge(&mut self, other: Self) -> anyhow::Result<()> {
        for (kind, histogram) in other.latencies {
            self.histogram(kind)?.add(histogram)?;
        }
        for (failure, count) in other.failures {
            *self.failures.entry(failure).or_default() += count;
        }
        self.warmup_operations += other.warmup_operations;
        self.last_end = self.last_end.max(other.last_end);
        Ok(())
    }

    /// The latencies of the successful calls of one kind, or of all.
    pub(crate) fn latencies(&self, only: Option<Kind>) -> anyhow::Result<Histogram<u64>> {
        let mut all = Histogram::new(SIGNIFICANT_DIGITS)?;
        for (&kind, histogram) in &self.latencies {
            if only.is_none_or(|it| it == kind) {
                all.add(histogram)?;
            }
        }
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
        let mut first = Tally::default();
        first.record(Kind::Put, started_at, later(1), Ok(())).unwrap();
        first.record(Kind::Get, started_at, later(70_000), Ok(())).unwrap();
        let mut second = Tally::default();
        second.record(Kind::Put, started_at, later(3), Ok(())).unwrap();
        second.record(Kind::Get, started_at, later(4), Err(Failure::absent())).unwrap();
        (first.warmup_operations, second.warmup_operations) = (2, 3);
        first.merge(second).unwrap();
        assert_eq!(first.warmup_operations, 5);
        let count = |kind| first.latencies(Some(kind)).unwrap().len();
        assert_eq!([Kind::Put, Kind::Get, Kind::Scan].map(count), [2, 1, 0]);
        let all = first.latencies(None).unwrap();
        assert_eq!((all.len(), all.value_at_quantile(0.5)), (3, 3_001));
        assert!(all.max() >= 70_000_000);
        assert_eq!(first.failures.get(&Failure::absent()), Some(&1));
        assert_eq!(first.last_end, Some(later(70_000)));
    }
}
