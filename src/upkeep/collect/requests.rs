//! Removes the results of requests that are no longer repeated.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tombolo_core::{Command, HybridTime, RequestId, command::RequestResult};
use tombolo_shard::{KeptResults, ShardError};

use super::{Cleaner, Garbage, REQUEST_RETENTION, REQUESTS_PER_COMMAND, commands};

/// How long the result of an idempotency key is kept.
const KEY_RETENTION: Duration = Duration::from_hours(24);
/// How much longer other results are kept, for a repeat that was sent at the last moment.
const LAST_ATTEMPT: Duration = Duration::from_mins(1);
/// A pass reads all results, so the pause after it grows by this for each result that it has kept.
const PAUSE_PER_RESULT: Duration = Duration::from_micros(10);

/// The time that is added to the interval between two passes.
pub(super) fn pause_after(kept: &KeptResults) -> Duration {
    let all = u32::try_from(kept.all()).unwrap_or(u32::MAX);
    (PAUSE_PER_RESULT * all).min(REQUEST_RETENTION)
}

/// Whether a result has been kept for its time. `before` is [`REQUEST_RETENTION`] ago.
pub(super) fn is_old(request: RequestId, result: &RequestResult, before: HybridTime) -> bool {
    let longer = if request.is_of_key() {
        KEY_RETENTION.saturating_sub(REQUEST_RETENTION)
    } else {
        LAST_ATTEMPT
    };
    u128::from(result.executed_at.physical_ms()) + longer.as_millis()
        < u128::from(before.physical_ms())
}

impl Cleaner {
    pub(super) async fn prune_request_results(&self, before: HybridTime) -> Result<(), ShardError> {
        let kept = Arc::new(KeptResults::default());
        let search = |(): &()| {
            let commits = self.cleanup.progress_of(Garbage::CommitResults, self.shard.id());
            let is_awaited = self.awaits_holder(drop);
            // A sweep may search twice.
            let kept = Arc::clone(&kept);
            kept.take_from(&KeptResults::default());
            self.shard.store().search_requests(move |request, result| {
                let is_of_commit = result.spread().is_some();
                if is_of_commit {
                    commits.is_wanted.store(true, Ordering::Relaxed);
                }
                let is_due =
                    !is_of_commit && !is_awaited(result) && is_old(request, result, before);
                if !is_due {
                    kept.add(request);
                }
                is_due
            })
        };
        let remove = |(): &(), found: Vec<RequestId>, _| {
            commands(&found, REQUESTS_PER_COMMAND, Command::RemoveRequestResults)
        };
        self.sweep(vec![()], search, remove).await?;
        self.shard.kept_results().take_from(&kept);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tombolo_core::command::Answer;

    use super::*;

    #[test]
    fn a_key_is_kept_for_a_day_and_another_request_for_eleven_minutes() {
        let minute = |minutes: u64| HybridTime::new(minutes * 60_000, 0).unwrap();
        let answer = Answer::ChecksFailed(Vec::new());
        let result =
            RequestResult { executed_at: minute(100), fingerprint: 0, answer, trail: None };
        let is_old_after = |number, minutes: u64| {
            is_old(RequestId { client: 1, number }, &result, minute(90 + minutes))
        };
        for number in [20_000, RequestId::number_after(0, 6000)] {
            assert_eq!([11, 12].map(|minutes| is_old_after(number, minutes)), [false, true]);
        }
        assert_eq!(
            [11, 1440, 1441].map(|minutes| is_old_after(u64::MAX >> 1, minutes)),
            [false, false, true]
        );
    }
}
