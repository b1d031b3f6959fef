//! Lets concurrent callers share one run of a task, whose result is stored elsewhere.

use std::time::Duration;

use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;

/// For this long, the result of a run can stand in for that of a slow next one.
const RECENT: Duration = Duration::from_secs(3);
/// How long a caller waits for a run if there is a recent result.
const BRIEF_WAIT: Duration = Duration::from_millis(150);

/// Runs work that outlives its request, until the node stops.
pub(super) struct Tasks {
    pub(super) node: tombolo_tasks::Tasks,
    pub(super) shutdown: CancellationToken,
}

impl Tasks {
    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        let work = self.shutdown.clone().run_until_cancelled_owned(work);
        self.node.spawn_for_request("overview", work);
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct State {
    is_running: bool,
    ended_at: Option<Instant>,
}

/// A task that runs at most once at a time.
#[derive(Debug, Default)]
pub(super) struct Refresh(watch::Sender<State>);

impl Refresh {
    /// Starts `work`, unless a run is in progress or has ended within `max_age`.
    pub(super) fn start(
        &self,
        tasks: &Tasks,
        max_age: Duration,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> Run {
        let is_due = self.0.send_if_modified(|state| {
            let is_fresh = state.ended_at.is_some_and(|at| at.elapsed() < max_age);
            let is_due = !state.is_running && !is_fresh;
            state.is_running |= is_due;
            is_due
        });
        if is_due {
            let running = Running(self.0.clone());
            tasks.spawn(async move {
                work.await;
                drop(running);
            });
        }
        let states = self.0.subscribe();
        let previous_end = states.borrow().ended_at;
        Run { states, previous_end }
    }
}

/// Ends a run when it is dropped, so also if the task is cancelled.
struct Running(watch::Sender<State>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.send_replace(State { is_running: false, ended_at: Some(Instant::now()) });
    }
}

/// The run in progress, if there is one. It continues if this is dropped.
pub(super) struct Run {
    states: watch::Receiver<State>,
    previous_end: Option<Instant>,
}

impl Run {
    pub(super) async fn finished(mut self) {
        let has_ended = |it: &State| !it.is_running || it.ended_at != self.previous_end;
        // Without a sender, no run is in progress.
        let _ = self.states.wait_for(has_ended).await;
    }

    /// Waits until `deadline`, but only briefly if the previous run has a recent result. Returns
    /// whether the run has ended.
    pub(super) async fn finished_soon(self, mut deadline: Instant) -> bool {
        if self.previous_end.is_some_and(|at| at.elapsed() < RECENT) {
            deadline = deadline.min(Instant::now() + BRIEF_WAIT);
        }
        tokio::time::timeout_at(deadline, self.finished()).await.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    };

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn tasks() -> Tasks {
        Tasks { node: tombolo_tasks::Tasks::default(), shutdown: CancellationToken::new() }
    }

    #[tokio::test]
    async fn callers_share_a_run_and_its_result() {
        let (refresh, tasks, runs) = (Refresh::default(), tasks(), Arc::new(AtomicU32::new(0)));
        let start = |max_age| {
            let runs = Arc::clone(&runs);
            refresh.start(&tasks, max_age, async move {
                runs.fetch_add(1, Ordering::Relaxed);
            })
        };
        let concurrent = Vec::from_iter((0..100).map(|_| start(Duration::ZERO).finished()));
        futures::future::join_all(concurrent).await;
        start(HOUR).finished().await;
        assert_eq!(runs.load(Ordering::Relaxed), 1);
        start(Duration::ZERO).finished().await;
        assert_eq!(runs.load(Ordering::Relaxed), 2);
    }

    #[tokio::test]
    async fn a_run_that_hangs_holds_up_neither_callers_nor_the_stop() {
        let (refresh, tasks) = (Refresh::default(), tasks());
        let start = || refresh.start(&tasks, Duration::ZERO, std::future::pending());
        assert!(!start().finished_soon(Instant::now() + Duration::from_millis(10)).await);
        tasks.shutdown.cancel();
        assert!(start().finished_soon(Instant::now() + HOUR).await);
    }
}
