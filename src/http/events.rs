//! Server-sent events, as in section 9.2 of the HTML standard.
//!
//! An event without an id keeps the id of the event before it, but only within one response. So the
//! first event of a resumed watch always has one: a client would otherwise forget its position.

use std::time::Duration;

use axum::{
    http::{HeaderMap, HeaderName},
    response::Response,
};
use tombolo_json::{base64, unbase64};
use tonic::Status;

use crate::{
    error::{self, WriteAttempt},
    reply::{EVENTS, with_type},
};

pub(crate) const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// Proxies close silent connections. The standard suggests a comment about this often.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(15);
/// Without an empty line, which would end an event.
pub(crate) const COMMENT: &[u8] = b": keep-alive\n";

/// The line that sets the id of an event. Empty if the token is.
pub(crate) fn id_line(token: &[u8]) -> String {
    if token.is_empty() { String::new() } else { format!("id: {}\n", base64(token)) }
}

/// The line that repeats the id from which a request resumes.
pub(crate) fn last_id_line(request: &HeaderMap) -> String {
    let token = request.get(LAST_EVENT_ID).and_then(|id| unbase64(id.as_bytes()).ok());
    id_line(&token.unwrap_or_default())
}

/// The event for an error. An `EventSource` uses the type `error` for problems of the connection.
pub(crate) fn failure(status: &Status, attempt: Option<&WriteAttempt>) -> String {
    format!("event: failure\ndata: {}\n", error::to_line(status, attempt))
}

/// Makes an `EventSource` connect again, if that can help. It gives up after any status but 200.
pub(crate) fn retry(status: &Status, last_id_line: &str) -> Option<Response> {
    let milliseconds = error::read_retry_seconds(status)?.saturating_mul(1000);
    Some(with_type(
        EVENTS,
        format!("{last_id_line}retry: {milliseconds}\n{}", failure(status, None)),
    ))
}
