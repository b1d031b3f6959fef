//! The times of clients' requests, in finer buckets than those for Prometheus.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use parking_lot::Mutex;

/// Buckets for each doubling of the time.
const STEPS: u32 = 8;
/// Enough for any 32-bit number of microseconds.
const BUCKETS: usize = 30 * STEPS as usize;

/// Counts requests. Only refusals take a lock.
#[derive(Debug)]
pub(super) struct Latencies {
    buckets: [AtomicU32; BUCKETS],
    faults: AtomicU32,
    refusals: Mutex<BTreeMap<&'static str, u32>>,
}

/// The requests of some time.
#[derive(Clone, Debug, Default)]
pub struct RequestCounts {
    /// By the upper bound of their time in microseconds.
    pub buckets: BTreeMap<u32, u32>,
    pub faults: u32,
    /// By their reason.
    pub refusals: BTreeMap<&'static str, u32>,
}

impl Latencies {
    pub(super) const fn new() -> Self {
        Self {
            buckets: [const { AtomicU32::new(0) }; BUCKETS],
            faults: AtomicU32::new(0),
            refusals: Mutex::new(BTreeMap::new()),
        }
    }

    pub(super) fn record(&self, time: Duration, is_fault: bool) {
        let micros = u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
        self.buckets[bucket_of(micros) as usize].fetch_add(1, Ordering::Relaxed);
        if is_fault {
            self.faults.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn record_refusal(&self, reason: &'static str) {
        *self.refusals.lock().entry(reason).or_default() += 1;
    }

    pub(super) fn read(&self, resets: bool) -> RequestCounts {
        let read = |count: &AtomicU32| match resets {
            true => count.swap(0, Ordering::Relaxed),
            false => count.load(Ordering::Relaxed),
        };
        let used = (0..).zip(self.buckets.iter().map(read)).filter(|&(_, count)| count > 0);
        let buckets = used.map(|(bucket, count)| (upper_bound(bucket), count)).collect();
        let mut refusals = self.refusals.lock();
        let refusals = if resets { std::mem::take(&mut *refusals) } else { refusals.clone() };
        RequestCounts { buckets, faults: read(&self.faults), refusals }
    }
}

fn bucket_of(micros: u32) -> u32 {
    let shift = micros.max(STEPS).ilog2() - STEPS.ilog2();
    shift * STEPS + (micros >> shift)
}

fn upper_bound(bucket: u32) -> u32 {
    let shift = (bucket / STEPS).saturating_sub(1);
    (bucket - shift * STEPS + 1).saturating_mul(1 << shift)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_is_at_most_an_eighth_too_high() {
        for micros in (0..5000).chain([999_999, 1 << 31, u32::MAX]) {
            let bucket = bucket_of(micros);
            assert!((bucket as usize) < BUCKETS);
            assert!(upper_bound(bucket) - micros <= 1.max(micros / 8), "{micros}");
        }
    }
}
