//! Decides when a client's call starts, so that a node finishes what it has begun.
//!
//! The runtime polls its tasks in *rounds*. Each round may start a number of calls, which is adjusted to keep rounds short.
//! Further calls wait here, where they cost nothing. So Raft's messages, and the steps of calls that have begun, wait for
//! one round at most. A call that has started keeps no place, so one that waits for a disk or a region delays no other.
//!
//! Calls start in their order of arrival, until they are late. Then all newer ones go first, because under a lasting
//! overload, each would otherwise start just before its caller gives up. If newer ones keep coming, late calls are refused,
//! so that they do not keep the node busy after the overload has ended.
//!
//! * `layer`: the calls of the client port and of the HTTP API. Those of `Multiplex` pass `Admission::run`.

mod layer;

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::{Notify, oneshot},
    task::yield_now,
    time::Instant,
};

pub use self::layer::BacklogService;
pub(crate) use self::layer::Waited;

const STARTS_MIN: usize = 8;
/// A task takes at most this many steps before the runtime turns to another one. More calls would pile up in front of a
/// task that they all pass.
const STARTS_MAX: usize = 128;
/// After a longer round, half as many calls start. After one of less than half this time, twice as many.
const ROUND_MAX: Duration = Duration::from_millis(20);
/// A round ends when fewer tasks wait for a thread to take them, or after this time.
const QUEUED_TASKS_MAX: usize = 8;
const DRAIN_TIME_MAX: Duration = Duration::from_millis(200);
/// A call is late after this part (1/n) of its time, and is refused when this part is left.
const PATIENT_PART: u32 = 5;
const LAST_PART: u32 = 4;
/// Late calls are refused when timely ones have been waiting for so long without a break.
const STANDING_MAX: Duration = Duration::from_secs(2);
/// This part of the starts is kept for a node's own clients. Forwarded calls go first, because they have cost work already.
const OWN_PART: usize = 4;

/// The calls of a node that have not started.
pub struct Backlog {
    state: Mutex<State>,
    waiting_max: usize,
    /// Wakes [`run`](Self::run).
    has_work: Notify,
}

struct State {
    starts_per_round: usize,
    starts_left: usize,
    own: Queue,
    forwarded: Queue,
    next_number: u64,
}

#[derive(Default)]
struct Queue {
    /// With the time at which each is late.
    timely: VecDeque<(Instant, End, Start)>,
    late: BTreeMap<End, Start>,
    /// Since when `timely` has not been empty.
    standing_since: Option<Instant>,
}

/// When a call is refused, and a number that makes it unique.
type End = (Instant, u64);
/// Dropping it refuses the call.
type Start = oneshot::Sender<()>;

/// The answer to a call that has arrived.
pub(crate) enum Entry {
    Start,
    /// It starts unless this fails.
    Wait(oneshot::Receiver<()>),
    Refused,
}

impl Backlog {
    pub(crate) fn new(waiting_max: usize) -> Self {
        let state = State {
            starts_per_round: STARTS_MAX,
            starts_left: STARTS_MAX,
            own: Queue::default(),
            forwarded: Queue::default(),
            next_number: 0,
        };
        Self { state: Mutex::new(state), waiting_max, has_work: Notify::new() }
    }

    /// `timeout` is the time until the call's deadline.
    pub(crate) fn enter(&self, timeout: impl FnOnce() -> Duration, is_forwarded: bool) -> Entry {
        let state = &mut *self.state.lock();
        // No call waits while starts are left.
        if state.starts_left > 0 {
            state.starts_left -= 1;
            if state.starts_left == state.starts_per_round / 2 {
                self.has_work.notify_one();
            }
            return Entry::Start;
        }
        if self.waiting_max <= state.waiting()
            && state.own.late.pop_first().or_else(|| state.forwarded.late.pop_first()).is_none()
        {
            return Entry::Refused;
        }
        let (now, timeout, (start, started)) = (Instant::now(), timeout(), oneshot::channel());
        state.next_number += 1;
        let end = (now + timeout - timeout / LAST_PART, state.next_number);
        let queue = if is_forwarded { &mut state.forwarded } else { &mut state.own };
        queue.timely.push_back((now + timeout / PATIENT_PART, end, start));
        Entry::Wait(started)
    }

    /// Whether the node is too busy to start all calls.
    pub fn has_waiting(&self) -> bool {
        self.state.lock().waiting() > 0
    }

    /// Starts the waiting calls. Never returns.
    pub async fn run(&self) {
        loop {
            self.has_work.notified().await;
            let mut is_busy = true;
            while is_busy {
                let begun = Instant::now();
                yield_now().await;
                while QUEUED_TASKS_MAX <= Handle::current().metrics().global_queue_depth()
                    && begun.elapsed() < DRAIN_TIME_MAX
                {
                    yield_now().await;
                }
                is_busy = self.state.lock().begin_round(begun.elapsed(), Instant::now());
            }
        }
    }
}

impl State {
    fn waiting(&self) -> usize {
        self.own.len() + self.forwarded.len()
    }

    /// Returns whether the new round has used half of its starts already.
    fn begin_round(&mut self, last: Duration, now: Instant) -> bool {
        if ROUND_MAX < last {
            self.starts_per_round = STARTS_MIN.max(self.starts_per_round / 2);
        } else if last < ROUND_MAX / 2 {
            self.starts_per_round = STARTS_MAX.min(self.starts_per_round * 2);
        }
        self.own.update(now);
        self.forwarded.update(now);
        let mut left = self.starts_per_round;
        left -= self.own.start(left / OWN_PART, now);
        left -= self.forwarded.start(left, now);
        left -= self.own.start(left, now);
        self.starts_left = left;
        left <= self.starts_per_round / 2
    }
}

impl Queue {
    fn len(&self) -> usize {
        self.timely.len() + self.late.len()
    }

    /// Sets the late calls aside, and refuses those that have too little time left, or no prospect of a start.
    fn update(&mut self, now: Instant) {
        while let Some((_, end, start)) = self.timely.pop_front_if(|(late, ..)| *late <= now) {
            self.late.insert(end, start);
        }
        if self.timely.is_empty() {
            self.standing_since = None;
        } else if *self.standing_since.get_or_insert(now) + STANDING_MAX <= now {
            self.late.clear();
        }
        while self.late.first_key_value().is_some_and(|((end, _), _)| *end <= now) {
            self.late.pop_first();
        }
    }

    /// Returns how many calls it has started.
    fn start(&mut self, count: usize, now: Instant) -> usize {
        let next = || {
            // Late calls may have been behind one with more time.
            self.update(now);
            let timely = self.timely.pop_front().map(|(_, _, start)| start);
            timely.or_else(|| self.late.pop_last().map(|(_, start)| start))
        };
        // A caller may have gone.
        std::iter::from_fn(next).filter_map(|start| start.send(()).ok()).take(count).count()
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(5);

    /// A backlog whose rounds are long, and have no starts left.
    fn busy(waiting_max: usize) -> Backlog {
        let backlog = Backlog::new(waiting_max);
        let mut state = backlog.state.lock();
        (state.starts_per_round, state.starts_left) = (STARTS_MIN, 0);
        drop(state);
        backlog
    }

    fn enter(backlog: &Backlog, count: usize, is_forwarded: bool) -> Vec<oneshot::Receiver<()>> {
        let wait = |_| match backlog.enter(|| TIMEOUT, is_forwarded) {
            Entry::Wait(started) => started,
            Entry::Start | Entry::Refused => panic!("it does not wait"),
        };
        (0..count).map(wait).collect()
    }

    /// A letter for each call after another round: started, waiting or refused.
    fn after_round(backlog: &Backlog, calls: &mut [oneshot::Receiver<()>]) -> String {
        backlog.state.lock().begin_round(TIMEOUT, Instant::now());
        let letter = |call: &mut oneshot::Receiver<()>| match call.try_recv() {
            Ok(()) => 's',
            Err(TryRecvError::Empty) => 'w',
            Err(TryRecvError::Closed) => 'r',
        };
        calls.iter_mut().map(letter).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn late_calls_let_newer_ones_pass_and_are_refused_before_their_deadline() {
        let backlog = busy(100);
        let mut calls = enter(&backlog, 2, false);
        tokio::time::advance(TIMEOUT * 3 / 5).await;
        calls.extend(enter(&backlog, 4, false));
        tokio::time::advance(TIMEOUT / 5).await;
        calls.extend(enter(&backlog, 6, false));
        drop(enter(&backlog, 20, false));
        assert_eq!(after_round(&backlog, &mut calls), "rrwwssssssss");
    }

    #[tokio::test(start_paused = true)]
    async fn a_lasting_overload_leaves_no_late_calls_but_a_burst_keeps_its_own() {
        for (arrivals, left) in [(20, 1..=20), (0, 1400..=1500)] {
            let backlog = busy(10_000);
            let mut calls = enter(&backlog, 1500, false);
            for _ in 0..6 {
                calls.extend(enter(&backlog, arrivals, false));
                tokio::time::advance(TIMEOUT / 10).await;
                after_round(&backlog, &mut []);
            }
            let waiting = backlog.state.lock().waiting();
            assert!(left.contains(&waiting), "{waiting}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_patient_call_does_not_keep_late_ones_in_front() {
        let backlog = busy(100);
        let _patient = backlog.enter(|| 100 * TIMEOUT, false);
        let mut calls = enter(&backlog, 3, false);
        tokio::time::advance(TIMEOUT / 2).await;
        calls.extend(enter(&backlog, 7, false));
        assert_eq!(after_round(&backlog, &mut calls), "wwwsssssss");
    }

    #[tokio::test(start_paused = true)]
    async fn forwarded_calls_go_first_but_do_not_starve_the_others() {
        let backlog = busy(100);
        let mut calls = enter(&backlog, 4, false);
        calls.extend(enter(&backlog, 8, true));
        assert_eq!(after_round(&backlog, &mut calls), "sswwssssssww");
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_backlog_refuses_a_late_call_or_else_the_new_one() {
        let backlog = busy(10);
        let mut calls = enter(&backlog, 10, false);
        assert!(matches!(backlog.enter(|| TIMEOUT, false), Entry::Refused));
        tokio::time::advance(TIMEOUT / 2).await;
        backlog.state.lock().own.update(Instant::now());
        calls.extend(enter(&backlog, 1, false));
        assert_eq!(after_round(&backlog, &mut calls), "rwwssssssss");
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_on_an_idle_node_starts_without_a_timer() {
        let (backlog, begun) = (Backlog::new(10_000), Instant::now());
        let call = async |_| match backlog.enter(|| TIMEOUT, false) {
            Entry::Start => true,
            Entry::Wait(started) => started.await.is_ok(),
            Entry::Refused => false,
        };
        let bursts = async {
            for count in [STARTS_MAX / 2 + 1, 5000, 1, 5000] {
                assert!(futures::future::join_all((0..count).map(call)).await.iter().all(|it| *it));
            }
        };
        tokio::select! {
            () = bursts => assert_eq!(begun.elapsed(), Duration::ZERO),
            () = backlog.run() => {}
        }
    }
}
