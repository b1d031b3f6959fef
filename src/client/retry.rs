//! Decides which failed attempts are retried, and when. Pure.
//!
//! A call is retried only if that is safe:
//! * Reads, after any transient failure.
//! * Writes with a request id, even if the outcome is unknown: the state machine applies an id
//!   once and returns the first outcome to every repeat, so a retry must carry the *same* id.
//! * Other calls, only if the attempt certainly had no effect.
//!
//! A server says in the metadata `retry` whether a failure is transient, and whether it had an effect.
//! The transport and proxies do not, so their codes decide.
//!
//! The backoff is exponential with jitter; a server's `RetryInfo` takes precedence.
//!
//! Not here: the choice of a node (`router`), and the limit on repeats that add load (`budget`).

use std::error::Error as _;
use std::time::Duration;
use tombolo_backoff::Backoff;
use tombolo_net::is_transport_error;
use tonic::{Code, ConnectError, Status};
use tonic_types::StatusExt;

const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Redirects that are followed without a pause. More mean that the nodes disagree about the leader.
const IMMEDIATE_REDIRECTS_MAX: u32 = 2;

/// Whether a call may be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Safety {
    /// The call has no effect, or repeating it is harmless.
    Idempotent,
    /// The call is applied once, because it carries a request id or the server recognizes a repeat.
    Deduplicated,
    /// A repeat might be applied twice.
    NotIdempotent,
}

/// The next action after a failed attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The node does not lead the shard; this one does. `None` if the leader is unknown.
    Redirect(Option<String>),
    /// Retry after at least `delay`, through another node if `node_failed`.
    Retry { node_failed: bool, delay: Option<Duration> },
    /// Return the error to the caller.
    GiveUp,
}

/// The classification of a failed attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Classification {
    pub(crate) verdict: Verdict,
    /// Whether the attempt certainly had no effect.
    pub(crate) no_effect: bool,
}

/// Classifies the status of one attempt.
pub(crate) fn classify(status: &Status, safety: Safety) -> Classification {
    let info = status.get_details_error_info();
    let reason = info.as_ref().map_or("", |info| info.reason.as_str());
    let metadata = |name: &str| info.as_ref().and_then(|info| info.metadata.get(name));
    let (is_transient, no_effect) = match metadata("retry").map(String::as_str) {
        Some("safe") => (true, true),
        Some("same_id") => (true, false),
        Some("never") => (false, !may_stand(status)),
        _ => (has_transient_code(status), had_no_effect(status)),
    };
    let no_effect = no_effect || safety == Safety::Idempotent;
    let may_repeat = no_effect || safety == Safety::Deduplicated;
    let verdict = match (status.code(), reason) {
        _ if is_transport_error(status) => retry_if(may_repeat, true, None),
        (Code::Unavailable, "NOT_LEADER") => {
            Verdict::Redirect(metadata("leader").filter(|it| !it.is_empty()).cloned())
        }
        // Other nodes can still serve the shard.
        (Code::Unavailable, "SHARD_REBUILDING") | (Code::Internal, "STORAGE_FAILED") => {
            retry_if(may_repeat, true, None)
        }
        // Other addresses may still belong to the region, or the cluster has admitted it again.
        (Code::FailedPrecondition, "WRONG_REGION") => retry_if(true, true, None),
        // The token of a shared stream has ended while the call ran. The client may have a new one.
        (Code::Unauthenticated, _) if may_stand(status) => retry_if(may_repeat, false, None),
        // The server has used up the time of the call.
        (Code::DeadlineExceeded, _) => Verdict::GiveUp,
        _ => retry_if(is_transient && may_repeat, false, retry_delay(status)),
    };
    Classification { verdict, no_effect }
}

/// Gives the code of a refusal to an HTTP status with which a proxy has not passed the request on, and would refuse it
/// again. tonic has that status only in its text, which differs for a reply with a body.
pub(crate) fn with_proxy_refusal(status: Status) -> Status {
    let http = ["mapped from HTTP status code ", "while receiving response with status: "]
        .iter()
        .find_map(|words| status.message().split_once(words)?.1.get(..3)?.parse::<u16>().ok());
    match http {
        Some(http @ (301..=303 | 307 | 308 | 400 | 405 | 411 | 413..=415 | 431))
            if status.details().is_empty() =>
        {
            Status::invalid_argument(format!(
                "a proxy has refused the request with HTTP status {http}"
            ))
        }
        Some(_) | None => status,
    }
}

/// Whether another attempt may succeed, for a status without the metadata `retry`.
fn has_transient_code(status: &Status) -> bool {
    match status.code() {
        // A node that shuts down cancels its unfinished calls.
        Code::Unavailable | Code::Cancelled => true,
        Code::ResourceExhausted => retry_delay(status).is_some(),
        _ => false,
    }
}

fn retry_if(allowed: bool, node_failed: bool, delay: Option<Duration>) -> Verdict {
    if allowed { Verdict::Retry { node_failed, delay } } else { Verdict::GiveUp }
}

fn retry_delay(status: &Status) -> Option<Duration> {
    status.get_details_retry_info().and_then(|info| info.retry_delay)
}

/// Whether the server says that the call may have been executed.
pub(crate) fn may_stand(status: &Status) -> bool {
    status.get_details_error_info().is_some_and(|info| info.metadata.contains_key("write"))
}

/// Whether the connection could not be opened, so that nothing was sent.
pub(crate) fn is_connect_error(status: &Status) -> bool {
    std::iter::successors(status.source(), |&error| error.source())
        .any(|error| error.is::<ConnectError>())
}

/// Whether the attempt had no effect: the server rejected it first, or was never reached.
fn had_no_effect(status: &Status) -> bool {
    if is_transport_error(status) {
        return is_connect_error(status);
    }
    match status.code() {
        Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::ResourceExhausted
        | Code::FailedPrecondition
        | Code::Aborted
        | Code::OutOfRange
        | Code::Unimplemented
        | Code::Unauthenticated => true,
        Code::Ok
        | Code::Unavailable
        | Code::Cancelled
        | Code::Unknown
        | Code::DeadlineExceeded
        | Code::Internal
        | Code::DataLoss => false,
    }
}

/// Pauses between the attempts of one call.
#[derive(Debug)]
pub(crate) struct Pauses {
    backoff: Backoff,
    redirects: u32,
}

impl Default for Pauses {
    fn default() -> Self {
        Self { backoff: Backoff::new(BACKOFF_MIN, BACKOFF_MAX), redirects: 0 }
    }
}

impl Pauses {
    /// The pause before the next attempt. `requested` is the server's `RetryInfo`.
    pub(crate) fn next(&mut self, requested: Option<Duration>) -> Duration {
        let jittered = self.backoff.next_pause();
        requested.map_or(jittered, |delay| delay + jittered / 2)
    }

    /// A pause at the end of the backoff.
    pub(crate) fn longest() -> Duration {
        Backoff::new(BACKOFF_MAX, BACKOFF_MAX).next_pause()
    }

    /// The pause before following a redirect: none, unless nodes keep redirecting to each other.
    pub(crate) fn next_redirect(&mut self) -> Duration {
        self.redirects += 1;
        if self.redirects <= IMMEDIATE_REDIRECTS_MAX { Duration::ZERO } else { self.next(None) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic_types::ErrorDetails;

    fn with_reason(code: Code, reason: &str, metadata: &[(&str, &str)]) -> Status {
        let pairs = metadata.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
        let details = ErrorDetails::with_error_info(
            reason,
            "tombolo",
            pairs.collect::<std::collections::HashMap<_, _>>(),
        );
        Status::with_error_details(code, "no", details)
    }

    #[test]
    fn a_redirect_is_followed_for_every_call() {
        let status =
            with_reason(Code::Unavailable, "NOT_LEADER", &[("leader", "h:1"), ("retry", "safe")]);
        for safety in [Safety::Idempotent, Safety::Deduplicated, Safety::NotIdempotent] {
            let classification = classify(&status, safety);
            assert_eq!(classification.verdict, Verdict::Redirect(Some("h:1".into())));
            assert!(classification.no_effect);
        }
    }

    #[test]
    fn an_unknown_outcome_is_retried_only_with_a_request_id() {
        let status = with_reason(Code::Unavailable, "OUTCOME_UNKNOWN", &[]);
        let retry = Verdict::Retry { node_failed: false, delay: None };
        assert_eq!(classify(&status, Safety::Idempotent).verdict, retry);
        assert_eq!(classify(&status, Safety::Deduplicated).verdict, retry);
        assert_eq!(classify(&status, Safety::NotIdempotent).verdict, Verdict::GiveUp);
        assert!(!classify(&status, Safety::Deduplicated).no_effect);
    }

    #[test]
    fn temporary_refusals_of_a_policy_are_retried_and_have_no_effect() {
        let verdict = Verdict::Retry { node_failed: false, delay: None };
        let expected = Classification { verdict, no_effect: true };
        for reason in ["HOME_MOVING", "REGION_ISOLATED", "RIGHTS_UNAVAILABLE"] {
            let status = with_reason(Code::Unavailable, reason, &[("retry", "safe")]);
            assert_eq!(classify(&status, Safety::NotIdempotent), expected);
        }
    }

    #[test]
    fn the_server_decides_how_a_new_reason_is_retried() {
        let retry = Verdict::Retry { node_failed: false, delay: None };
        for (code, advice, safety, verdict, no_effect) in [
            (Code::Unavailable, "safe", Safety::NotIdempotent, retry.clone(), true),
            (Code::Aborted, "safe", Safety::NotIdempotent, retry.clone(), true),
            (Code::ResourceExhausted, "same_id", Safety::Deduplicated, retry.clone(), false),
            (Code::ResourceExhausted, "same_id", Safety::NotIdempotent, Verdict::GiveUp, false),
            (Code::Unavailable, "never", Safety::Idempotent, Verdict::GiveUp, true),
            (Code::Internal, "never", Safety::Deduplicated, Verdict::GiveUp, true),
            (Code::Unavailable, "a later value", Safety::Deduplicated, retry, false),
        ] {
            let status = with_reason(code, "NEW_REASON", &[("retry", advice)]);
            let expected = Classification { verdict, no_effect };
            assert_eq!(classify(&status, safety), expected, "{code:?}, {advice}");
        }
    }

    #[test]
    fn a_node_of_another_region_counts_as_failed() {
        let status = with_reason(Code::FailedPrecondition, "WRONG_REGION", &[]);
        let classification = classify(&status, Safety::NotIdempotent);
        let elsewhere = Verdict::Retry { node_failed: true, delay: None };
        assert_eq!(classification, Classification { verdict: elsewhere, no_effect: true });
        let other = with_reason(Code::FailedPrecondition, "REGION_FENCED", &[]);
        assert_eq!(classify(&other, Safety::Idempotent).verdict, Verdict::GiveUp);
    }

    #[test]
    fn resource_exhaustion_is_retried_only_with_retry_info() {
        let plain = Status::resource_exhausted("full");
        assert_eq!(classify(&plain, Safety::Idempotent).verdict, Verdict::GiveUp);
        let delay = Duration::from_millis(70);
        let details = ErrorDetails::with_retry_info(Some(delay));
        let delayed = Status::with_error_details(Code::ResourceExhausted, "slow down", details);
        let retry = Verdict::Retry { node_failed: false, delay: Some(delay) };
        assert_eq!(classify(&delayed, Safety::NotIdempotent).verdict, retry);
    }

    #[test]
    fn backoff_is_bounded_and_respects_retry_info() {
        let mut backoff = Pauses::default();
        for attempt in 0..40 {
            let cap = BACKOFF_MIN.saturating_mul(1 << attempt.min(6)).min(BACKOFF_MAX);
            let pause = backoff.next(None);
            assert!(pause >= cap / 2 && pause <= cap, "attempt {attempt}: {pause:?}");
        }
        assert!(backoff.next(Some(Duration::from_secs(9))) >= Duration::from_secs(9));
    }
}
