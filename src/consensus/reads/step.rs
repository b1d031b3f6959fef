//! Keeps the read rounds of a node's groups in step, so that they share messages, and their readers share replies.
//!
//! A round starts when those of the last step have ended, but waits at most [`STEP_MAX`] for them.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// So a distant or silent peer delays the reads of other groups only this long.
pub(super) const STEP_MAX: Duration = Duration::from_millis(2);

#[derive(Debug, Default)]
pub(crate) struct Steps(watch::Sender<Step>);

#[derive(Clone, Copy, Debug, Default)]
struct Step {
    rounds: usize,
    /// Also tells the steps apart. `None` if no round runs.
    until: Option<Instant>,
}

/// Counts as a round of a step until it is dropped.
pub(super) struct InStep<'a> {
    steps: &'a Steps,
    until: Option<Instant>,
}

impl Steps {
    /// Waits for the next step.
    pub(super) async fn enter(&self) -> InStep<'_> {
        let last = self.0.borrow().until;
        if let Some(until) = last {
            let _ = timeout_at(until, self.0.subscribe().wait_for(|step| step.until != last)).await;
        }
        // Requests that have arrived together are about to join.
        tokio::task::yield_now().await;
        let now = Instant::now();
        let mut until = None;
        self.0.send_if_modified(|step| {
            if step.until <= Some(now) {
                *step = Step { rounds: 0, until: Some(now + STEP_MAX) };
            }
            step.rounds += 1;
            until = step.until;
            false
        });
        InStep { steps: self, until }
    }
}

impl Drop for InStep<'_> {
    fn drop(&mut self) {
        self.steps.0.send_if_modified(|step| {
            step.rounds -= usize::from(step.until == self.until);
            step.until.take_if(|_| step.rounds == 0).is_some()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn rounds_start_together_after_the_last_step_and_pass_a_stuck_one() {
        let steps = Steps::default();
        let start = Instant::now();
        let round = async |arrival: u64, time: u64| {
            tokio::time::sleep(Duration::from_millis(arrival)).await;
            let _step = steps.enter().await;
            let started = start.elapsed().as_millis();
            tokio::time::sleep(Duration::from_millis(time)).await;
            started
        };

        let rounds = [(0, 1), (0, 1), (5, 100), (6, 1), (6, 1), (9, 1)];
        let started = futures::future::join_all(rounds.map(|(at, time)| round(at, time))).await;

        assert_eq!(started, [0, 0, 5, 7, 7, 9]);
    }
}
