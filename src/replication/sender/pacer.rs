//! Applies a namespace's interval and rate to one subscription.
//!
//! With an interval, a change is due once the wall clock has passed the next multiple of the interval
//! after its time. So all regions release the same period, causes included, and a new stream needs no
//! state of the previous one.

use std::time::Duration;

use tokio::time::Instant;
use tombolo_core::{Actor, Change, VersionVector, policy::Schedule};
use tombolo_tasks::RateLimiter;

use crate::config::FRONTIER_INTERVAL;

/// Whether a schedule may hold changes back.
pub(crate) const fn is_paced(schedule: Schedule) -> bool {
    schedule.interval_ms != 0 || schedule.bytes_per_second != 0
}

/// The changes that the next batch may contain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Due {
    All,
    /// Those that someone waits for.
    Urgent(VersionVector),
    /// Those from before the present interval, and those whose time is wrong because it is in the future.
    Outside {
        start_ms: u64,
        now_ms: u64,
    },
}

impl Due {
    pub(super) fn includes(&self, change: &Change) -> bool {
        match self {
            Self::All => true,
            Self::Urgent(urgent) => urgent.get(change.actor) >= change.first_seq,
            &Self::Outside { start_ms, now_ms } => {
                !(start_ms..=now_ms).contains(&change.time().physical_ms())
            }
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Pacer {
    /// With this shard's share of the rate.
    schedule: Schedule,
    limiter: RateLimiter,
    /// Set while changes are held back: when to look at them again.
    resumes_at: Option<Instant>,
}

impl Pacer {
    pub(super) fn set_schedule(&mut self, mut schedule: Schedule, shard_count: u16) {
        schedule.bytes_per_second = schedule.bytes_per_second.div_ceil(shard_count.max(1).into());
        (self.schedule, self.resumes_at) = (schedule, None);
    }

    pub(super) const fn schedule(&self) -> Schedule {
        self.schedule
    }

    pub(super) const fn resumes_at(&self) -> Option<Instant> {
        self.resumes_at
    }

    /// Ends a pause that is over.
    pub(super) fn resume(&mut self) {
        self.resumes_at.take_if(|at| *at <= Instant::now());
    }

    /// Which of the `unsent` changes may be sent at the wall-clock time `now_ms`; `None` if none.
    pub(super) fn due(
        &mut self,
        unsent: &[(Actor, u64)],
        urgent: VersionVector,
        now_ms: u64,
    ) -> Option<Due> {
        if unsent.iter().any(|&(actor, first_seq)| first_seq <= urgent.get(actor)) {
            return Some(Due::Urgent(urgent));
        }
        if self.resumes_at.is_some() {
            return None;
        }
        if let Some(delay) = self.limiter.delay(self.schedule.bytes_per_second) {
            self.resumes_at = Some(Instant::now() + delay);
            return None;
        }
        let elapsed = now_ms.checked_rem(self.schedule.interval_ms);
        Some(
            elapsed.map_or(Due::All, |elapsed| Due::Outside { start_ms: now_ms - elapsed, now_ms }),
        )
    }

    /// Limits a batch to what the rate allows in one second.
    pub(super) fn batch_bytes(&self, due: &Due, bytes_max: usize) -> usize {
        match (due, usize::try_from(self.schedule.bytes_per_second)) {
            (Due::All | Due::Outside { .. }, Ok(rate @ 1..)) => bytes_max.min(rate),
            _ => bytes_max,
        }
    }

    /// Records the size of a batch; 0 if no change was due.
    pub(super) fn record(&mut self, due: &Due, bytes: usize) {
        match *due {
            Due::Urgent(_) => {}
            Due::Outside { start_ms, now_ms } if bytes == 0 => {
                let left = self.schedule.interval_ms.saturating_sub(now_ms - start_ms);
                // Changes from before the interval may still be committed, or arrive to be relayed.
                let pause = Duration::from_millis(left).min(FRONTIER_INTERVAL);
                self.resumes_at = Some(Instant::now() + pause);
            }
            Due::All | Due::Outside { .. } => {
                self.limiter.record(bytes as u64, self.schedule.bytes_per_second);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tombolo_core::RegionId;

    use super::*;

    const ACTOR: Actor = Actor { region: RegionId(1), incarnation: 1 };
    const UNSENT: [(Actor, u64); 1] = [(ACTOR, 5)];

    fn upto(seq: u64) -> VersionVector {
        [(ACTOR, seq)].into_iter().collect()
    }

    #[tokio::test(start_paused = true)]
    async fn the_shards_share_the_rate_and_urgent_changes_ignore_it() {
        let mut pacer = Pacer::default();
        pacer.set_schedule(Schedule { bytes_per_second: 4000, ..Schedule::default() }, 4);
        assert_eq!(pacer.due(&UNSENT, upto(4), 0), Some(Due::All));
        assert_eq!(pacer.batch_bytes(&Due::All, 1 << 20), 1000);
        pacer.record(&Due::All, 2000);
        assert_eq!(pacer.due(&UNSENT, upto(4), 0), None);
        assert_eq!(pacer.resumes_at(), Some(Instant::now() + Duration::from_secs(2)));
        assert_eq!(pacer.due(&UNSENT, upto(5), 0), Some(Due::Urgent(upto(5))));
        pacer.record(&Due::Urgent(upto(5)), 1 << 20);
        tokio::time::advance(Duration::from_secs(2)).await;
        pacer.resume();
        assert_eq!(pacer.due(&UNSENT, upto(4), 0), Some(Due::All));
    }

    #[tokio::test(start_paused = true)]
    async fn intervals_are_aligned_to_the_clock() {
        let mut pacer = Pacer::default();
        pacer.set_schedule(Schedule { interval_ms: 60_000, ..Schedule::default() }, 4);
        let due = pacer.due(&UNSENT, upto(0), 179_900).unwrap();
        assert_eq!(due, Due::Outside { start_ms: 120_000, now_ms: 179_900 });
        pacer.record(&due, 0);
        assert_eq!(pacer.resumes_at(), Some(Instant::now() + Duration::from_millis(100)));
    }
}
