//! Turns a gRPC status into an HTTP status and the command line's error object.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, OnceLock},
    time::Duration,
};

use axum::{
    http::{
        HeaderValue, Method, StatusCode,
        header::{ALLOW, RETRY_AFTER, WWW_AUTHENTICATE},
    },
    response::Response,
};
use serde_json::Value;
use tombolo_net::{
    advice::{MAY_STAND, NEVER, RETRY, SAFE, SAME_ID, WRITE, for_read},
    code_name,
};
use tombolo_proto::v1::RequestId;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::reply::{JSON, with_type};

/// The reasons of the errors that this crate creates. The first seven are also those of the service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    RequestInvalid,
    MessageTooLarge,
    BatchTooLarge,
    TooManyElements,
    Overloaded,
    Deadline,
    RequestIdTooOld,
    HttpOff,
    HttpReadOnly,
    HostRefused,
    OriginRefused,
    RouteNotFound,
    MethodNotAllowed,
    ContentTypeInvalid,
    BodyTooSlow,
    KeyAbsent,
    Conflict,
    ReplyTooLarge,
}

impl Refusal {
    const fn describe(self) -> (&'static str, Code) {
        match self {
            Self::RequestInvalid => ("REQUEST_INVALID", Code::InvalidArgument),
            Self::MessageTooLarge => ("MESSAGE_TOO_LARGE", Code::InvalidArgument),
            Self::BatchTooLarge => ("BATCH_TOO_LARGE", Code::InvalidArgument),
            Self::TooManyElements => ("TOO_MANY_ELEMENTS", Code::FailedPrecondition),
            Self::Overloaded => ("OVERLOADED", Code::ResourceExhausted),
            Self::Deadline => ("DEADLINE", Code::DeadlineExceeded),
            Self::RequestIdTooOld => ("REQUEST_ID_TOO_OLD", Code::FailedPrecondition),
            Self::HttpOff => ("HTTP_OFF", Code::PermissionDenied),
            Self::HttpReadOnly => ("HTTP_READ_ONLY", Code::PermissionDenied),
            Self::HostRefused => ("HOST_REFUSED", Code::PermissionDenied),
            Self::OriginRefused => ("ORIGIN_REFUSED", Code::PermissionDenied),
            Self::RouteNotFound => ("ROUTE_NOT_FOUND", Code::NotFound),
            Self::MethodNotAllowed => ("METHOD_NOT_ALLOWED", Code::InvalidArgument),
            Self::ContentTypeInvalid => ("CONTENT_TYPE_INVALID", Code::InvalidArgument),
            Self::BodyTooSlow => ("BODY_TOO_SLOW", Code::InvalidArgument),
            Self::KeyAbsent => ("KEY_ABSENT", Code::NotFound),
            Self::ReplyTooLarge => ("REPLY_TOO_LARGE", Code::FailedPrecondition),
            Self::Conflict => ("CONFLICT", Code::FailedPrecondition),
        }
    }

    /// Whether to retry, and the outcome if the request is a write.
    const fn advice(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::Overloaded | Self::BodyTooSlow => &[(RETRY, SAFE)],
            Self::Deadline => &[(RETRY, SAME_ID), (WRITE, MAY_STAND)],
            Self::ReplyTooLarge | Self::RequestIdTooOld => &[(RETRY, NEVER), (WRITE, MAY_STAND)],
            _ => &[(RETRY, NEVER)],
        }
    }

    pub(crate) fn status(self, message: impl Into<String>) -> Status {
        self.status_with(message, &[])
    }

    pub(crate) fn status_with(
        self,
        message: impl Into<String>,
        metadata: &[(&str, String)],
    ) -> Status {
        let (reason, code) = self.describe();
        let metadata = metadata.iter().map(|(name, value)| ((*name).to_owned(), value.clone()));
        let metadata: HashMap<_, _> = metadata.chain(self.advice().iter().map(owned)).collect();
        let mut details = ErrorDetails::with_error_info(reason, "tombolo", metadata);
        if self == Self::Overloaded {
            details.set_retry_info(Some(Duration::from_secs(1)));
        }
        Status::with_error_details(code, message, details)
    }
}

fn owned(&(name, value): &(&str, &str)) -> (String, String) {
    (name.to_owned(), value.to_owned())
}

/// The status for a request that is malformed.
pub(crate) fn invalid(problem: impl Into<String>) -> Status {
    Refusal::RequestInvalid.status(problem)
}

/// A request that may change something. It gets its request id when its message is complete.
#[derive(Clone, Debug, Default)]
pub(crate) struct WriteAttempt(pub(crate) Arc<OnceLock<RequestId>>);

/// What a reply says about a status.
struct Failure<'a> {
    status: &'a Status,
    reason: String,
    details: BTreeMap<String, String>,
    retry_delay: Option<Duration>,
}

impl<'a> Failure<'a> {
    fn of(status: &'a Status, attempt: Option<&WriteAttempt>) -> Self {
        let all = status.get_error_details();
        let reason = all.error_info().map(|info| info.reason.clone()).unwrap_or_default();
        let mut details: HashMap<_, _> =
            all.error_info().into_iter().flat_map(|info| info.metadata.clone()).collect();
        // The call or its reply has broken off, which says as little as a deadline does.
        if !details.contains_key(RETRY) {
            details.extend(Refusal::Deadline.advice().iter().map(owned));
        }
        if let Some(WriteAttempt(id)) = attempt {
            let is_unknown = details.get(WRITE).is_some_and(|it| it == MAY_STAND);
            if is_unknown {
                details.insert("outcome".to_owned(), "unknown".to_owned());
            }
            if let Some(id) =
                id.get().filter(|_| is_unknown || status.code() == Code::DeadlineExceeded)
            {
                details.insert("request_id".to_owned(), format!("{}-{}", id.client, id.number));
            }
        } else {
            for_read(&mut details);
        }
        Self {
            status,
            reason,
            details: details.into_iter().collect(),
            retry_delay: all.retry_info().and_then(|it| it.retry_delay),
        }
    }

    fn to_json(&self) -> String {
        let code = code_name(self.status.code());
        let (reason, message) = (Value::from(&*self.reason), Value::from(self.status.message()));
        let details = Value::from_iter(self.details.clone());
        format!(r#"{{"code":"{code}","reason":{reason},"message":{message},"details":{details}}}"#)
    }

    /// The seconds to wait, if a retry can help.
    fn retry_seconds(&self) -> Option<u64> {
        let is_unavailable = self.http_status() == StatusCode::SERVICE_UNAVAILABLE;
        let delay = self.retry_delay.or(is_unavailable.then_some(Duration::ZERO))?;
        Some(delay.as_secs().max(1))
    }

    fn http_status(&self) -> StatusCode {
        match (&*self.reason, self.status.code()) {
            ("VALUE_TOO_LARGE" | "DOCUMENT_TOO_LARGE" | "MESSAGE_TOO_LARGE", _) => {
                StatusCode::PAYLOAD_TOO_LARGE
            }
            ("CONDITION_FAILED", _) => StatusCode::PRECONDITION_FAILED,
            ("METHOD_NOT_ALLOWED", _) => StatusCode::METHOD_NOT_ALLOWED,
            ("CONTENT_TYPE_INVALID", _) => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            ("BODY_TOO_SLOW", _) => StatusCode::REQUEST_TIMEOUT,
            (_, Code::InvalidArgument | Code::OutOfRange) => StatusCode::BAD_REQUEST,
            (_, Code::Unauthenticated) => StatusCode::UNAUTHORIZED,
            (_, Code::PermissionDenied) => StatusCode::FORBIDDEN,
            (_, Code::NotFound) => StatusCode::NOT_FOUND,
            (_, Code::AlreadyExists | Code::Aborted | Code::FailedPrecondition) => {
                StatusCode::CONFLICT
            }
            (_, Code::ResourceExhausted) => StatusCode::TOO_MANY_REQUESTS,
            (_, Code::Unimplemented) => StatusCode::NOT_IMPLEMENTED,
            (_, Code::Unavailable | Code::Cancelled) => StatusCode::SERVICE_UNAVAILABLE,
            (_, Code::DeadlineExceeded) => StatusCode::GATEWAY_TIMEOUT,
            (_, Code::Ok | Code::Unknown | Code::Internal | Code::DataLoss) => {
                StatusCode::INTERNAL_SERVER_ERROR
            }
        }
    }
}

/// The line that ends a stream with an error.
pub(crate) fn to_line(status: &Status, attempt: Option<&WriteAttempt>) -> String {
    format!("{{\"error\":{}}}\n", Failure::of(status, attempt).to_json())
}

/// The seconds after which to repeat a read, if that can help.
pub(crate) fn read_retry_seconds(status: &Status) -> Option<u64> {
    let is_late = status.code() == Code::DeadlineExceeded;
    Failure::of(status, None).retry_seconds().or(is_late.then_some(1))
}

/// The response to a request that has failed.
pub(crate) fn response(status: &Status, attempt: Option<&WriteAttempt>) -> Response {
    let failure = Failure::of(status, attempt);
    let mut response = with_type(JSON, failure.to_json() + "\n");
    *response.status_mut() = failure.http_status();
    if let Some(seconds) = failure.retry_seconds() {
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(seconds));
    }
    if status.code() == Code::Unauthenticated {
        response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    response
}

/// The response if a path exists only for other `methods`.
pub(crate) fn method_not_allowed(methods: &[Method]) -> Response {
    let methods = methods.iter().map(Method::as_str).collect::<Vec<_>>().join(", ");
    let refusal = Refusal::MethodNotAllowed.status(format!("this path accepts only {methods}"));
    let mut response = response(&refusal, None);
    response.headers_mut().extend(HeaderValue::try_from(methods).map(|methods| (ALLOW, methods)));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_of_this_crate_say_whether_to_retry_and_only_those_of_writes_have_an_outcome() {
        let unknown = ["retry=safe", "outcome=unknown retry=same_id write=may stand"];
        for (status, expected) in [
            (invalid(""), ["retry=never"; 2]),
            (Refusal::Overloaded.status(""), ["retry=safe"; 2]),
            (Refusal::Deadline.status(""), unknown),
            (Status::unavailable("the node is stopping"), unknown),
            (
                Refusal::ReplyTooLarge.status(""),
                ["retry=never", "outcome=unknown retry=never write=may stand"],
            ),
        ] {
            let found = [None, Some(WriteAttempt::default())].map(|attempt| {
                let details = Failure::of(&status, attempt.as_ref()).details;
                let pairs = details.iter().map(|(name, value)| format!("{name}={value}"));
                pairs.collect::<Vec<_>>().join(" ")
            });
            assert_eq!(found, expected, "{status:?}");
        }
    }
}
