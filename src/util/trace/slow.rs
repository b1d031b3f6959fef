//! The log of slow requests.

use std::{
    collections::VecDeque,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant, SystemTime},
};

use parking_lot::Mutex;

use crate::{Outcome, Request, Stage, request::Record};

/// At most [`LINES_MAX`] requests are logged in this time.
const WINDOW: Duration = Duration::from_secs(10);
const LINES_MAX: u32 = 10;
/// So many requests are kept for operators, logged or not.
const KEPT_MAX: usize = 256;

/// A request that was slow.
#[derive(Clone, Debug)]
pub struct SlowRequest {
    pub request: Request,
    pub outcome: Outcome,
    pub end: SystemTime,
    pub namespace: Option<String>,
    pub shard: Option<u16>,
    pub trace_id: Option<String>,
    pub total: Duration,
    /// The names of its stages, with `other` for the rest of the total.
    pub stages: Vec<(&'static str, Duration)>,
}

#[derive(Debug)]
pub(crate) struct SlowLog {
    /// Zero if the log is off.
    pub(crate) threshold: Duration,
    count: AtomicU64,
    limit: Mutex<RateLimit>,
    recent: Mutex<VecDeque<SlowRequest>>,
}

#[derive(Debug)]
struct RateLimit {
    window_start: Instant,
    lines: u32,
    /// Since the last line.
    suppressed: u64,
}

impl RateLimit {
    /// If a line may be written, returns how many were suppressed before it.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        if now.saturating_duration_since(self.window_start) >= WINDOW {
            (self.window_start, self.lines) = (now, 0);
        }
        if self.lines == LINES_MAX {
            self.suppressed += 1;
            return None;
        }
        self.lines += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

impl SlowLog {
    pub(crate) fn new(threshold: Duration) -> Self {
        let limit = RateLimit { window_start: Instant::now(), lines: 0, suppressed: 0 };
        Self {
            threshold,
            count: AtomicU64::new(0),
            limit: Mutex::new(limit),
            recent: Mutex::default(),
        }
    }

    pub(crate) fn is_on(&self) -> bool {
        !self.threshold.is_zero()
    }

    pub(crate) fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    /// Whether a request that ends `now` is slow, apart from the waits that its caller has asked for.
    pub(crate) fn is_slow(&self, record: &Record, now: Instant) -> bool {
        let total = now.saturating_duration_since(record.start);
        self.is_on()
            && record.request.is_data
            && total >= self.threshold
            && total.saturating_sub(record.times.requested()) >= self.threshold
    }

    pub(crate) fn recent(&self) -> Vec<SlowRequest> {
        self.recent.lock().iter().cloned().collect()
    }

    fn keep(&self, record: &Record, outcome: Outcome, total: Duration) {
        let stages = record.times.spent().map(|(stage, time)| (stage.name(), time));
        let request = SlowRequest {
            request: record.request,
            outcome,
            end: SystemTime::now(),
            namespace: record.target.namespace().map(str::to_owned),
            shard: record.target.shard,
            trace_id: record.context().map(|context| context.trace_text()),
            total,
            stages: stages.chain([("other", total.saturating_sub(record.times.sum()))]).collect(),
        };
        let mut recent = self.recent.lock();
        if recent.len() == KEPT_MAX {
            recent.pop_front();
        }
        recent.push_back(request);
    }

    /// Counts and keeps a slow request, and logs it unless too many were logged recently.
    pub(crate) fn report(&self, record: &Record, outcome: Outcome, now: Instant) {
        self.count.fetch_add(1, Ordering::Relaxed);
        let total = now.saturating_duration_since(record.start);
        self.keep(record, outcome, total);
        let Some(suppressed) = self.limit.lock().admit(now) else { return };
        let ms = |stage| Some(record.times.of(stage)).filter(|it| !it.is_zero()).map(millis);
        tracing::warn!(
            method = record.request.method(),
            namespace = record.target.namespace(),
            shard = record.target.shard,
            code = outcome.code,
            reason = outcome.reason,
            trace_id = record.context().map(|context| context.trace_text()),
            total_ms = millis(total),
            admission_ms = ms(Stage::Admission),
            forward_ms = ms(Stage::Forward),
            other_region_ms = ms(Stage::OtherRegion),
            retry_ms = ms(Stage::Retry),
            policy_ms = ms(Stage::Policy),
            startup_ms = ms(Stage::Startup),
            raft_ms = ms(Stage::Raft),
            raft_batch_ms = ms(Stage::RaftBatch),
            raft_sync_ms = ms(Stage::RaftSync),
            raft_commit_ms = ms(Stage::RaftCommit),
            raft_apply_ms = ms(Stage::RaftApply),
            read_index_ms = ms(Stage::ReadIndex),
            catch_up_ms = ms(Stage::CatchUp),
            disk_read_ms = ms(Stage::DiskRead),
            await_session_ms = ms(Stage::AwaitSession),
            await_regions_ms = ms(Stage::AwaitRegions),
            await_remote_ms = ms(Stage::AwaitRemote),
            other_ms = millis(total.saturating_sub(record.times.sum())),
            suppressed = (suppressed > 0).then_some(suppressed),
            "slow request"
        );
    }
}

/// With at most three decimals.
fn millis(time: Duration) -> f64 {
    time.as_micros() as f64 / 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_line_of_a_window_counts_the_suppressed_ones() {
        let start = Instant::now();
        let mut limit = RateLimit { window_start: start, lines: 0, suppressed: 0 };
        assert_eq!((0..25).filter_map(|_| limit.admit(start)).count(), 10);
        assert_eq!(limit.admit(start + WINDOW), Some(15));
        assert_eq!(limit.admit(start + WINDOW), Some(0));
    }
}
