//! Lets the late answer to a heartbeat count for the next one.
//!
//! openraft sends a heartbeat only when the previous one has ended. If each waited for its answer, and all
//! answers took half an election timeout, the leader of an idle group would lose openraft's lease, and refuse
//! the writes whose answers could renew it. So would each of its successors.
//!
//! openraft then takes the follower's contact for more recent than it is, by less than an election timeout.
//! No read relies on that: [`crate::lease`] counts each answer from the time of its own request.

use std::collections::VecDeque;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::Instant;

/// The heartbeats to one follower that were not answered in time, the oldest first.
pub(super) struct Unanswered<T> {
    answers: VecDeque<(Instant, BoxFuture<'static, T>)>,
    /// Older heartbeats are forgotten.
    age_max: Duration,
}

impl<T> Unanswered<T> {
    pub(super) const fn new(age_max: Duration) -> Self {
        Self { answers: VecDeque::new(), age_max }
    }

    /// Waits for the answer to a heartbeat, for at most `limit` after it was sent. Otherwise returns the
    /// newest answer to an earlier one. The result has the time at which the answered heartbeat was sent.
    pub(super) async fn wait(
        &mut self,
        sent_at: Instant,
        mut answer: BoxFuture<'static, T>,
        limit: Duration,
    ) -> Option<(Instant, T)> {
        if let Ok(answer) = tokio::time::timeout_at(sent_at + limit, &mut answer).await {
            self.answers.clear();
            return Some((sent_at, answer));
        }
        self.answers.retain(|(sent_at, _)| sent_at.elapsed() < self.age_max);
        let mut newest_first = self.answers.iter_mut().enumerate().rev();
        let late = newest_first.find_map(|(index, (sent_at, answer))| {
            Some((index, (*sent_at, answer.now_or_never()?)))
        });
        self.answers.push_back((sent_at, answer));
        let (index, late) = late?;
        self.answers.drain(..=index);
        Some(late)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends a heartbeat every 200 ms, whose answer takes the given time. Returns the numbers of those that count.
    async fn answered<const N: usize>(millis: [u64; N]) -> [Option<usize>; N] {
        let (mut unanswered, mut found) = (Unanswered::new(Duration::from_secs(1)), [None; N]);
        for (number, millis) in millis.into_iter().enumerate() {
            let sent_at = Instant::now();
            let answer = tokio::time::sleep(Duration::from_millis(millis)).map(move |()| number);
            let answer = unanswered.wait(sent_at, answer.boxed(), Duration::from_millis(150)).await;
            found[number] = answer.map(|(_, number)| number);
            tokio::time::sleep_until(sent_at + Duration::from_millis(200)).await;
        }
        found
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_answer_counts_once_unless_a_newer_one_has_come() {
        const LOST: u64 = 60_000;
        assert_eq!(answered([300, 300, LOST, LOST]).await, [None, Some(0), Some(1), None]);
        assert_eq!(answered([500, 300, LOST, LOST]).await, [None, None, Some(1), None]);
        assert_eq!(answered([300, 10, LOST]).await, [None, Some(1), None]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_after_an_election_timeout_does_not_count() {
        assert_eq!(answered([1100; 10]).await, [None; 10]);
    }
}
