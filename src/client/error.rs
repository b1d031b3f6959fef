//! Errors of a call, grouped by the caller's next action.
//!
//! A server rejects a call with a gRPC status and a `google.rpc.ErrorInfo` of domain `tombolo`. Its
//! `reason` is a key of the error catalogue (`docs/reference/errors.md`); [`Detail`] keeps it verbatim.
//!
//! Not here: retries, which happen before an error reaches the caller (`retry`).

use crate::request_id::TOO_OLD;
use crate::types::Dot;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::error::Error as _;
use std::io::ErrorKind;
use std::time::Duration;
use tombolo_net::is_transport_error;
use tonic::{Code, Status};
use tonic_types::StatusExt;

/// A server gives these only after it has looked up the request id. Other refusals say nothing about an earlier attempt:
/// the time, the node or the settings may have been different then.
const FINAL_REFUSALS: [&str; 9] = [
    "CONFLICT_MOVED",
    "COUNTER_INSUFFICIENT",
    "COUNTER_OVERFLOW",
    "NAMESPACE_EXISTS",
    "QUOTA_EXCEEDED",
    "REQUEST_ID_INVALID",
    "SCHEMA_VIOLATION",
    "TTL_NOT_ALLOWED",
    "TYPE_MISMATCH",
];

/// The status that a call ended with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Detail {
    pub code: Code,
    /// Key of the error catalogue, such as `NOT_LEADER`. `None` if the server gave none or was
    /// never reached.
    pub reason: Option<String>,
    pub message: String,
    /// Parameters of the reason, such as `leader` or `shard`.
    pub metadata: BTreeMap<String, String>,
}

impl Detail {
    pub(crate) fn new(code: Code, message: impl Into<String>) -> Box<Self> {
        let message = message.into();
        Box::new(Self { code, reason: None, message, metadata: BTreeMap::new() })
    }

    /// For a refusal: whether it also rules out that an earlier attempt in the same region was applied.
    fn is_final_answer(&self) -> bool {
        self.reason.as_deref().is_some_and(|reason| FINAL_REFUSALS.contains(&reason))
            && self.metadata.get("retry").is_none_or(|advice| advice == "never")
            && !self.metadata.contains_key("write")
    }

    /// The session token that an error can carry.
    pub(crate) fn session_token(&self) -> Option<Bytes> {
        let token = STANDARD.decode(self.metadata.get("session_token")?).ok()?;
        Some(token.into())
    }

    pub(crate) fn from_status(status: &Status) -> Box<Self> {
        let info = status.get_details_error_info();
        let text = match status.message() {
            "" if status.code() == Code::Unimplemented => {
                "the server does not have this call; it may run an older version"
            }
            "" => status.code().description(),
            text => text,
        };
        let message = match root_cause(status) {
            Some(cause) if cause != text => format!("{text}: {cause}"),
            Some(_) | None => text.to_owned(),
        };
        // tonic reports many failures of a connection with the codes for a failure of the server.
        let is_broken =
            is_transport_error(status) && matches!(status.code(), Code::Unknown | Code::Internal);
        let is_timeout = root_io_error(status) == Some(ErrorKind::TimedOut);
        Box::new(Self {
            code: if is_broken || is_timeout { Code::Unavailable } else { status.code() },
            reason: info.as_ref().map(|info| info.reason.clone()).filter(|it| !it.is_empty()),
            message,
            metadata: info.map(|info| info.metadata.into_iter().collect()).unwrap_or_default(),
        })
    }
}

/// The innermost error of the transport.
fn root_error(status: &Status) -> Option<&(dyn std::error::Error + 'static)> {
    std::iter::successors(status.source(), |&error| error.source()).last()
}

fn root_io_error(status: &Status) -> Option<ErrorKind> {
    root_error(status)?.downcast_ref::<std::io::Error>().map(std::io::Error::kind)
}

/// The innermost cause of a transport error, which tonic's own message omits.
fn root_cause(status: &Status) -> Option<String> {
    let root = root_error(status)?;
    Some(match root_io_error(status) {
        Some(ErrorKind::ConnectionRefused) => "connection refused".to_owned(),
        Some(ErrorKind::TimedOut) => "no reply in time".to_owned(),
        Some(_) | None => match root.to_string() {
            text if text.starts_with("failed to lookup address") => format!("unknown host, {text}"),
            text => text,
        },
    })
}

impl std::fmt::Display for Detail {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.reason {
            Some(reason) => write!(f, "{} ({reason})", self.message),
            None => write!(f, "{}", self.message),
        }
    }
}

/// The reason a call failed. Each variant calls for a different action of the caller.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The request can never succeed: change it.
    #[error("{detail}")]
    Invalid { detail: Box<Detail> },
    /// The namespace, region or ledger entry does not exist. An absent *key* is not an error.
    #[error("{detail}")]
    NotFound { detail: Box<Detail> },
    /// The state is not what the request assumed: read again, then decide.
    #[error("{detail}")]
    Precondition { detail: Box<Detail> },
    /// No node accepted the call within the deadline, or the server sheds load: try later.
    #[error("{detail}{}", outcome_suffix(.outcome_unknown))]
    Unavailable {
        detail: Box<Detail>,
        /// The delay that the server requested.
        retry_after: Option<Duration>,
        /// Whether a write may have been applied.
        outcome_unknown: bool,
    },
    /// The deadline passed. If the outcome is unknown, repeat the write with the same request id.
    #[error("{detail}{}", outcome_suffix(.outcome_unknown))]
    Deadline {
        detail: Box<Detail>,
        /// False for reads, and for writes that certainly never reached a leader.
        outcome_unknown: bool,
        /// Set if the write was applied under this dot and only acknowledgements of other regions
        /// are missing.
        dot: Option<Dot>,
        /// Covers the write if `dot` is set, otherwise empty. The call's session already includes
        /// it.
        token: Bytes,
    },
    /// The credentials do not permit the call.
    #[error("{detail}")]
    Denied { detail: Box<Detail> },
    /// The server failed: report it.
    #[error("{detail}{}", outcome_suffix(.outcome_unknown))]
    Internal { detail: Box<Detail>, outcome_unknown: bool },
    /// The reply violates the protocol of this client version: report it. If the call was a write,
    /// it was applied.
    #[error("unexpected reply: {message}")]
    Protocol { message: String },
}

fn outcome_suffix(outcome_unknown: &bool) -> &'static str {
    if *outcome_unknown { "; whether the write was applied is unknown" } else { "" }
}

impl Error {
    /// Maps a status to the variant for the caller's next action. `may_have_applied`: an attempt of
    /// a write may have taken effect.
    pub(crate) fn from_status(status: &Status, may_have_applied: bool) -> Self {
        let detail = Detail::from_status(status);
        let outcome_unknown = may_have_applied;
        let stays_unknown = may_have_applied && !detail.is_final_answer();
        let error = match detail.code {
            Code::InvalidArgument | Code::OutOfRange | Code::Unimplemented => {
                Self::Invalid { detail }
            }
            Code::NotFound => Self::NotFound { detail },
            Code::FailedPrecondition | Code::AlreadyExists | Code::Aborted => {
                Self::Precondition { detail }
            }
            Code::Unavailable | Code::ResourceExhausted | Code::Cancelled => Self::Unavailable {
                retry_after: status.get_details_retry_info().and_then(|info| info.retry_delay),
                detail,
                outcome_unknown,
            },
            Code::DeadlineExceeded => {
                let dot = detail.metadata.get("dot").and_then(|text| text.parse().ok());
                let token = detail.session_token().unwrap_or_default();
                // A dot means that the write was applied and only acknowledgements are missing.
                let outcome_unknown = outcome_unknown && dot.is_none();
                Self::Deadline { detail, outcome_unknown, dot, token }
            }
            Code::PermissionDenied | Code::Unauthenticated => Self::Denied { detail },
            Code::Ok | Code::Unknown | Code::Internal | Code::DataLoss => {
                Self::Internal { detail, outcome_unknown }
            }
        };
        if stays_unknown { error.with_unknown_outcome() } else { error }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::Invalid { detail: Detail::new(Code::InvalidArgument, message) }
    }

    /// The error for a request above the size limit; it was not applied.
    pub(crate) fn message_too_large(cause: &str, remedy: &str) -> Self {
        let mut detail =
            Detail::new(Code::InvalidArgument, format!("{cause}: split the request, or {remedy}"));
        detail.reason = Some("MESSAGE_TOO_LARGE".to_owned());
        Self::Invalid { detail }
    }

    /// A precondition that the client itself finds violated.
    pub(crate) fn refused(reason: &str, message: impl Into<String>) -> Self {
        let mut detail = Detail::new(Code::FailedPrecondition, message);
        detail.reason = Some(reason.to_owned());
        Self::Precondition { detail }
    }

    pub(crate) fn protocol(message: impl Into<String>) -> Self {
        Self::Protocol { message: message.into() }
    }

    /// The same error for a write of which an earlier attempt may have been applied.
    pub(crate) fn with_unknown_outcome(mut self) -> Self {
        match self {
            Self::Invalid { detail }
            | Self::NotFound { detail }
            | Self::Precondition { detail }
            | Self::Denied { detail } => {
                return Self::Unavailable { detail, retry_after: None, outcome_unknown: true };
            }
            Self::Deadline { dot: Some(_), .. } | Self::Protocol { .. } => {}
            Self::Unavailable { ref mut outcome_unknown, .. }
            | Self::Deadline { ref mut outcome_unknown, .. }
            | Self::Internal { ref mut outcome_unknown, .. } => *outcome_unknown = true,
        }
        self
    }

    /// The same error for a commit that has only checks.
    pub(crate) fn without_effect(mut self) -> Self {
        if let Self::Unavailable { outcome_unknown, .. }
        | Self::Deadline { outcome_unknown, .. }
        | Self::Internal { outcome_unknown, .. } = &mut self
        {
            *outcome_unknown = false;
        }
        self
    }

    /// Begins the message with the name of a region.
    pub(crate) fn in_region(self, name: &str) -> Self {
        self.with_detail(|detail| detail.message = format!("region `{name}`: {}", detail.message))
    }

    /// Appends to the message.
    pub(crate) fn with_note(self, note: &str) -> Self {
        self.with_detail(|detail| detail.message = format!("{}; {note}", detail.message))
    }

    pub(crate) fn with_metadata(self, name: &str, value: &str) -> Self {
        self.with_detail(|detail| drop(detail.metadata.insert(name.to_owned(), value.to_owned())))
    }

    fn with_detail(mut self, change: impl FnOnce(&mut Detail)) -> Self {
        match &mut self {
            Self::Invalid { detail }
            | Self::NotFound { detail }
            | Self::Precondition { detail }
            | Self::Unavailable { detail, .. }
            | Self::Deadline { detail, .. }
            | Self::Denied { detail }
            | Self::Internal { detail, .. } => change(detail),
            Self::Protocol { .. } => {}
        }
        self
    }

    /// The status; `None` for [`Error::Protocol`].
    pub fn detail(&self) -> Option<&Detail> {
        match self {
            Self::Invalid { detail }
            | Self::NotFound { detail }
            | Self::Precondition { detail }
            | Self::Unavailable { detail, .. }
            | Self::Deadline { detail, .. }
            | Self::Denied { detail }
            | Self::Internal { detail, .. } => Some(detail),
            Self::Protocol { .. } => None,
        }
    }

    /// The key of the error catalogue, such as `KEY_TOO_LONG`.
    pub fn reason(&self) -> Option<&str> {
        self.detail().and_then(|detail| detail.reason.as_deref())
    }

    /// The gRPC code; `Internal` for [`Error::Protocol`].
    pub fn code(&self) -> Code {
        self.detail().map_or(Code::Internal, |detail| detail.code)
    }

    /// Whether the same call, with the same request id, may succeed later.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Unavailable { .. } | Self::Deadline { .. } => self.reason() != Some(TOO_OLD),
            Self::Invalid { .. }
            | Self::NotFound { .. }
            | Self::Precondition { .. }
            | Self::Denied { .. }
            | Self::Internal { .. }
            | Self::Protocol { .. } => false,
        }
    }

    /// Whether a write may have been applied despite the error. Never true for reads.
    pub fn outcome_unknown(&self) -> bool {
        match self {
            Self::Unavailable { outcome_unknown, .. }
            | Self::Deadline { outcome_unknown, .. }
            | Self::Internal { outcome_unknown, .. } => *outcome_unknown,
            Self::Invalid { .. }
            | Self::NotFound { .. }
            | Self::Precondition { .. }
            | Self::Denied { .. }
            | Self::Protocol { .. } => false,
        }
    }
}

/// The result of a call.
pub type Result<T, E = Error> = std::result::Result<T, E>;
