//! When a follower writes a segment although nothing has changed, and when it checks its chain.
//!
//! Only a segment proves that a time had no changes. Each costs requests to the place, and a question to every region.

use std::time::Duration;

use tokio::time::Instant;

/// With the default interval, both limits are the same. The alert for a lagging follower fires after five minutes.
const PAUSE_INTERVALS_MAX: u32 = 80;
const PAUSE_MAX: Duration = Duration::from_secs(240);
/// A check lists the chain. It follows after so many intervals for each page of that listing, and after two segments.
const CHECK_INTERVALS: u32 = 10;
const CHECK_SEGMENTS: u64 = 2;
const PAGE_OBJECTS: u64 = 1000;

/// The pause between segments doubles while nothing changes. So a time can be restored, at the latest, after as long as the
/// region had been idle by then.
#[derive(Debug)]
pub(super) struct SegmentSchedule {
    interval: Duration,
    pause: Duration,
    written: Instant,
    /// When the chain was last checked, and how many segments it had then.
    checked: Option<(Instant, u64)>,
}

impl SegmentSchedule {
    pub(super) fn new(interval: Duration, now: Instant) -> Self {
        Self { interval, pause: Duration::ZERO, written: now, checked: None }
    }

    /// Continues as after a change.
    pub(super) fn wake(&mut self) {
        self.pause = Duration::ZERO;
    }

    /// Whether a segment follows in each interval.
    pub(super) fn is_busy(&self) -> bool {
        self.pause.is_zero()
    }

    pub(super) fn is_segment_due(&self, now: Instant) -> bool {
        self.pause <= now.duration_since(self.written) + self.interval / 2
    }

    pub(super) fn note_segment(&mut self, now: Instant, has_changes: bool) {
        let longest = PAUSE_MAX.min(self.interval * PAUSE_INTERVALS_MAX);
        self.written = now;
        self.pause = match has_changes {
            true => Duration::ZERO,
            false => (self.pause * 2).max(self.interval).min(longest),
        };
    }

    /// `segments` is the number of those that the chain has.
    pub(super) fn is_check_due(&self, now: Instant, segments: u64) -> bool {
        let pages = u32::try_from(segments / PAGE_OBJECTS + 1).unwrap_or(u32::MAX);
        let pause = (self.interval * CHECK_INTERVALS).saturating_mul(pages);
        self.checked.is_none_or(|(time, before)| {
            before + CHECK_SEGMENTS <= segments && pause <= now.duration_since(time)
        })
    }

    pub(super) fn note_check(&mut self, now: Instant, segments: u64) {
        self.checked = Some((now, segments));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds of a day in which a follower with the default interval writes segments, and those in which it checks.
    fn day(has_changes: bool) -> (Vec<u64>, Vec<u64>) {
        let start = Instant::now();
        let mut schedule = SegmentSchedule::new(Duration::from_secs(3), start);
        let mut segments = Vec::new();
        let mut checks = Vec::new();
        for second in (0..86_400).step_by(3) {
            let now = start + Duration::from_secs(second);
            if !schedule.is_segment_due(now) {
                continue;
            }
            if schedule.is_check_due(now, segments.len() as u64) {
                schedule.note_check(now, segments.len() as u64);
                checks.push(second);
            }
            schedule.note_segment(now, has_changes);
            segments.push(second);
        }
        (segments, checks)
    }

    fn longest_pause(seconds: &[u64]) -> u64 {
        seconds.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap()
    }

    #[test]
    fn an_idle_day_has_few_segments_and_checks() {
        let (segments, checks) = day(false);
        assert_eq!(segments[..5], [0, 3, 9, 21, 45]);
        assert_eq!((segments.len(), longest_pause(&segments)), (366, 240));
        assert!(checks.len() <= 183 && longest_pause(&checks) == 480, "{checks:?}");
    }

    #[test]
    fn a_busy_day_has_a_segment_in_each_interval_and_a_check_in_each_quarter_of_an_hour() {
        let (segments, checks) = day(true);
        assert_eq!(segments.len(), 28_800);
        assert!(checks.len() < 400 && longest_pause(&checks) <= 900, "{checks:?}");
    }
}
