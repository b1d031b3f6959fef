//! When the clients send their calls.
//!
//! With a rate, each call has a time at which it should start, regardless of earlier calls. Latency
//! counts from that time, so a stall is charged to every call that had to wait for it, and not only
//! to the calls that were in flight. (A closed loop omits the others: "coordinated omission".)
//!
//! A thread releases the calls, because the runtime's timers have a resolution of a millisecond.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::Instant;

/// How long the thread rests while calls have waited a hundred times as long for a client. Waking for each call
/// would take processor time from an overloaded cluster.
const BACKLOG_PAUSE: Duration = Duration::from_millis(1);

/// The times of calls. Clones share them.
#[derive(Clone, Debug)]
pub(crate) enum Pace {
    /// A client sends its next call when the last one is answered.
    Closed,
    /// The calls of all clients start at fixed times.
    Open(Arc<Schedule>),
}

/// Evenly spaced calls.
#[derive(Debug)]
pub(crate) struct Schedule {
    rate: u32,
    start: Instant,
    /// One permit for each call that is due and has no client yet.
    due: Semaphore,
    /// The number of calls that have a client.
    taken: AtomicU64,
}

impl Pace {
    /// Starts a thread that releases `rate` calls per second from `start` to `end`, and after that one
    /// for each client, to end it.
    pub(crate) fn open(
        rate: u32,
        start: Instant,
        end: Instant,
        clients: u32,
    ) -> std::io::Result<Self> {
        let (due, taken) = (Semaphore::new(0), AtomicU64::new(0));
        let schedule = Arc::new(Schedule { rate, start, due, taken });
        let shared = Arc::clone(&schedule);
        let release = move || release(&shared, end, clients);
        std::thread::Builder::new().name("pace".to_owned()).spawn(release)?;
        Ok(Self::Open(schedule))
    }

    /// Waits until the next call is due, and returns its time. The client is free since `free_at`.
    pub(crate) async fn next(&self, free_at: Instant) -> Instant {
        match self {
            Self::Closed => free_at,
            Self::Open(schedule) => {
                // The semaphore is never closed.
                if let Ok(permit) = schedule.due.acquire().await {
                    permit.forget();
                }
                schedule.time_of(schedule.taken.fetch_add(1, Ordering::Relaxed))
            }
        }
    }
}

impl Schedule {
    fn time_of(&self, call: u64) -> Instant {
        let nanos = u128::from(call) * 1_000_000_000 / u128::from(self.rate);
        self.start + Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }
}

/// Releases each call at its time, until `end` or until no client is left.
fn release(schedule: &Arc<Schedule>, end: Instant, clients: u32) {
    let mut call = 0;
    while schedule.time_of(call) < end && Arc::strong_count(schedule) > 1 {
        let has_backlog = schedule.due.available_permits() > schedule.rate as usize / 10;
        let pause = schedule.time_of(call).saturating_duration_since(Instant::now());
        std::thread::sleep(if has_backlog { pause.max(BACKLOG_PAUSE) } else { pause });
        let now = Instant::now();
        let times = (call + 1..).map(|it| schedule.time_of(it));
        let due = 1 + times.take_while(|&time| time <= now && time < end).count();
        schedule.due.add_permits(due);
        call += due as u64;
    }
    schedule.due.add_permits(clients as usize);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn calls_are_evenly_spaced_and_each_client_learns_the_end() {
        let start = Instant::now();
        let pace = Pace::open(1000, start, start + Duration::from_millis(20), 2).unwrap();

        for call in 0..20 {
            let time = pace.next(start).await;
            assert_eq!(time, start + Duration::from_millis(call));
            assert!(time <= Instant::now(), "released early");
        }
        for _client in 0..2 {
            assert!(pace.next(start).await >= start + Duration::from_millis(20));
        }
    }
}
