//! Completes the metadata `retry` and `write` of an error that leaves the client port.
//!
//! A handler's status may come from an earlier release, from a connection, or from a read that was a step of
//! a write. Only here is it known what the caller has asked for.
//!
//! Invariants:
//! * An error of a read has no `write`, and never says `same_id`.
//! * If a write may have been applied, its error has `write`, and never says `safe`.
//! * Code, reason and message stay as they are: nodes that forward a request decide by them.
//! * An unknown method stays without details: clients recognize it by that.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use http_body_util::BodyExt as _;
use tombolo_net::advice::{MAY_STAND, RETRY, WRITE, for_read};
use tonic::{
    Code, Status,
    body::Body,
    codegen::http::{HeaderMap, Request, Response, Uri},
};
use tonic_types::StatusExt as _;

use crate::{
    methods::{MULTIPLEX, is_read, is_stream},
    reason::{DOMAIN, Reason, Retry},
};

/// What has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failed {
    Read,
    Write,
    /// A stream of `Multiplex`. Whatever has ended it, its unanswered calls may have been executed.
    Calls,
}

/// The status for the caller.
pub fn advised(status: &Status, failed: Failed) -> Status {
    if status.code() == Code::Unimplemented && status.details().is_empty() {
        return status.clone();
    }
    let mut details = status.get_error_details();
    let info = details.error_info().map(|info| (info.reason.clone(), info.metadata.clone()));
    let (name, mut metadata) = info.unwrap_or_default();
    let stated = metadata.remove(WRITE);
    let (retry, write) = match (Reason::of(status), metadata.get(RETRY)) {
        (Some(reason), _) => (reason.retry(), reason.write_outcome()),
        // A reason of the HTTP API, or of a later release.
        (None, Some(retry)) if !name.is_empty() => (Retry::parse(retry), stated.as_deref()),
        (None, _) => without_reason(status.code()),
    };
    let (retry, write) = match (failed, retry) {
        (Failed::Read | Failed::Write, _) => (retry, write),
        (Failed::Calls, Retry::Anywhere) => (Retry::SameRequestId, Some(MAY_STAND)),
        (Failed::Calls, _) => (retry, Some(MAY_STAND)),
    };
    metadata.insert(RETRY.to_owned(), retry.as_str().to_owned());
    metadata.extend(write.map(|outcome| (WRITE.to_owned(), outcome.to_owned())));
    if failed == Failed::Read {
        for_read(&mut metadata);
    }
    details.set_error_info(name, DOMAIN, metadata);
    Status::with_error_details(status.code(), status.message(), details)
}

/// The retry rule and the outcome of a write, for a status of a connection or of the gRPC library.
const fn without_reason(code: Code) -> (Retry, Option<&'static str>) {
    match code {
        Code::Unimplemented => (Retry::Never, None),
        Code::Unavailable
        | Code::Cancelled
        | Code::DeadlineExceeded
        | Code::ResourceExhausted
        | Code::Unknown
        | Code::Internal => (Retry::SameRequestId, Some(MAY_STAND)),
        _ => (Retry::Never, Some(MAY_STAND)),
    }
}

/// What is kept of a call, to complete its error.
pub struct Adviser {
    uri: Uri,
    /// For `Multiplex`: whether any calls have arrived.
    has_calls: Option<Arc<AtomicBool>>,
}

impl Adviser {
    pub fn of(request: &mut Request<Body>) -> Self {
        let has_calls = (request.uri().path() == MULTIPLEX).then(Arc::<AtomicBool>::default);
        if let Some(has_calls) = has_calls.clone() {
            let body = std::mem::take(request.body_mut()).map_frame(move |frame| {
                has_calls.store(true, Ordering::Relaxed);
                frame
            });
            *request.body_mut() = Body::new(body);
        }
        Self { uri: request.uri().clone(), has_calls }
    }

    /// Completes the error with which a response begins, or with which its stream ends.
    pub fn advise(self, mut response: Response<Body>) -> Response<Body> {
        if self.complete(response.headers_mut()) || !is_stream(self.uri.path()) {
            return response;
        }
        response.map(|body| {
            Body::new(body.map_frame(move |mut frame| {
                if let Some(trailers) = frame.trailers_mut() {
                    self.complete(trailers);
                }
                frame
            }))
        })
    }

    /// Returns whether the headers have a status.
    fn complete(&self, headers: &mut HeaderMap) -> bool {
        let Some(status) = Status::from_header_map(headers) else { return false };
        if status.code() != Code::Ok {
            // If this fails, the headers keep the status that they have.
            advised(&status, self.failed()).add_header(headers).ok();
        }
        true
    }

    fn failed(&self) -> Failed {
        match &self.has_calls {
            Some(has_calls) if has_calls.load(Ordering::Relaxed) => Failed::Calls,
            _ if is_read(self.uri.path()) => Failed::Read,
            _ => Failed::Write,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use bytes::Bytes;
    use futures::stream;
    use http_body::Frame;
    use http_body_util::{Full, StreamBody};
    use tonic_types::ErrorDetails;

    use super::*;
    use crate::streams::trailers_of;

    /// The metadata `retry` and `write`.
    fn advice(status: &Status) -> String {
        let metadata = status.get_details_error_info().unwrap().metadata;
        format!("{}, {}", metadata[RETRY], metadata.get(WRITE).map_or("-", String::as_str))
    }

    #[test]
    fn the_advice_depends_on_what_has_failed_and_not_on_where_the_status_comes_from() {
        let own = |reason: Reason| reason.status("failed", &[]);
        let foreign = |reason: &str, code, metadata: &[(&str, &str)]| {
            let metadata = metadata.iter().map(|&(name, it)| (name.to_owned(), it.to_owned()));
            let metadata: HashMap<_, _> = metadata.collect();
            let details = ErrorDetails::with_error_info(reason, DOMAIN, metadata);
            Status::with_error_details(code, "failed", details)
        };
        let (unknown, refused) = (["safe, -", "same_id, may stand"], ["never, -"; 2]);
        let later = [(RETRY, "same_id"), (WRITE, MAY_STAND)];
        for (status, expected) in [
            (own(Reason::KeyEmpty), refused),
            (own(Reason::ConflictMoved), refused),
            (own(Reason::NoLeader), ["safe, -"; 2]),
            (own(Reason::NoQuorum), unknown),
            (own(Reason::AckRegionsPending), ["never, -", "never, stands"]),
            (own(Reason::Internal), ["never, -", "never, may stand"]),
            (advised(&own(Reason::Deadline), Failed::Read), unknown),
            (Status::unavailable("broken pipe"), unknown),
            (advised(&Status::unavailable("broken pipe"), Failed::Read), unknown),
            (own(Reason::NotImplemented), refused),
            // From release 0.4.
            (foreign("NO_QUORUM", Code::Unavailable, &[(WRITE, MAY_STAND)]), unknown),
            (foreign("INTERNAL", Code::Internal, &[]), ["never, -", "never, may stand"]),
            (foreign("OF_A_LATER_RELEASE", Code::Aborted, &later), unknown),
        ] {
            let found = [Failed::Read, Failed::Write].map(|failed| advised(&status, failed));
            assert_eq!(found.each_ref().map(advice), expected, "{status:?}");
            let kept = |it: &Status| (it.code(), Reason::of(it), it.message().to_owned());
            assert_eq!(kept(&found[0]), kept(&status));
        }
    }

    #[test]
    fn an_unknown_method_stays_without_details() {
        for failed in [Failed::Read, Failed::Write, Failed::Calls] {
            assert_eq!(advised(&Status::unimplemented(""), failed).details(), b"");
        }
    }

    /// The advice at the end of a stream, whose request has these bytes.
    async fn at_the_end(path: &str, sent: &'static [u8], reason: Reason) -> String {
        let mut request = Request::post(path).body(Body::new(Full::from(sent))).unwrap();
        let adviser = Adviser::of(&mut request);
        request.into_body().collect().await.unwrap();
        let end = Frame::trailers(trailers_of(&reason.status("failed", &[])));
        let frames = stream::iter([Frame::data(Bytes::from("reply")), end].map(Ok::<_, Status>));
        let response = adviser.advise(Response::new(Body::new(StreamBody::new(frames))));
        let body = response.into_body().collect().await.unwrap();
        advice(&Status::from_header_map(body.trailers().unwrap()).unwrap())
    }

    #[tokio::test]
    async fn only_a_stream_with_calls_ends_with_an_error_about_writes() {
        let scan = "/tombolo.v1.KvService/Scan";
        assert_eq!(at_the_end(scan, b"scan", Reason::NoQuorum).await, "safe, -");
        assert_eq!(at_the_end(MULTIPLEX, b"", Reason::Overloaded).await, "safe, -");
        assert_eq!(at_the_end(MULTIPLEX, b"put", Reason::Overloaded).await, "same_id, may stand");
        let revoked = at_the_end(MULTIPLEX, b"put", Reason::Unauthenticated).await;
        assert_eq!(revoked, "never, may stand");
    }
}
