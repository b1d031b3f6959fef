//! Exit codes, and errors in text and JSON.
//!
//! Exit codes are a stable interface, documented in `docs/operate/cli.md` and fixed by a test.

use crate::output::Format;
use crate::write::show_request_id;
use serde::Serialize;
use std::collections::BTreeMap;
use std::io::Write;
use tombolo_client::{Error, RequestId};
use tombolo_net::code_name;

/// The exit code of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    Ok,
    /// Any other error.
    Other,
    /// The command line or the request is invalid.
    Usage,
    /// A key is absent.
    Absent,
    /// A check failed, or the state is not what the request assumed.
    CheckFailed,
    /// The key has concurrent values, and `--one` was given.
    Conflict,
    /// No server replied in time.
    Unavailable,
    /// Permission denied.
    Denied,
    /// The cluster is unhealthy, and `--fail` was given.
    Unhealthy,
    /// Interrupted by Ctrl-C.
    Interrupted,
}

impl Exit {
    /// The process's exit status.
    pub const fn code(self) -> u8 {
        match self {
            Self::Ok => 0,
            Self::Other => 1,
            Self::Usage => 2,
            Self::Absent => 3,
            Self::CheckFailed => 4,
            Self::Conflict => 5,
            Self::Unavailable => 6,
            Self::Denied => 7,
            Self::Unhealthy => 8,
            Self::Interrupted => 130,
        }
    }
}

impl From<Exit> for std::process::ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit.code())
    }
}

/// Why a command failed. Each variant has one exit code, except for errors of the client.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error("{0}")]
    Usage(String),
    #[error("{0}")]
    Absent(String),
    #[error("{0} of the commit's checks failed; nothing was written")]
    CheckFailed(usize),
    #[error("key {key} has {versions} concurrent values")]
    Conflict { key: String, versions: usize },
    #[error("the cluster is not healthy")]
    Unhealthy,
    #[error("interrupted{0}")]
    Interrupted(String),
    /// An error of the client, with the input or output position where it occurred.
    #[error("{place}: {error}")]
    Client { place: String, error: Error },
    /// A write succeeded and its result was printed, but its session could not be saved.
    #[error("the write was applied, do not repeat it; saving its session failed: {0}")]
    SessionNotSaved(String),
    /// A server that is not contacted through the client library did not respond.
    #[error("{0}")]
    Unreachable(String),
    /// The reader of standard output has closed it.
    #[error("broken pipe")]
    PipeClosed,
    #[error("{error}; repeat the command with --request-id {} to find out", show_request_id(.id))]
    OutcomeUnknown { error: Error, id: RequestId },
    #[error("{0}")]
    Remote(#[from] Error),
    #[error("{0}")]
    Other(String),
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        match error.kind() {
            std::io::ErrorKind::BrokenPipe => Self::PipeClosed,
            _ if crate::pipes::is_abandoned(&error) => Self::Interrupted(String::new()),
            _ => Self::Other(error.to_string()),
        }
    }
}

impl Failure {
    pub fn exit(&self) -> Exit {
        match self {
            Self::Usage(_) => Exit::Usage,
            Self::Absent(_) => Exit::Absent,
            Self::CheckFailed(_) => Exit::CheckFailed,
            Self::Conflict { .. } => Exit::Conflict,
            Self::Unhealthy => Exit::Unhealthy,
            Self::Interrupted(_) => Exit::Interrupted,
            Self::Unreachable(_) => Exit::Unavailable,
            Self::SessionNotSaved(_) | Self::PipeClosed | Self::Other(_) => Exit::Other,
            Self::OutcomeUnknown { error: Error::Invalid { .. }, .. }
            | Self::Remote(Error::Invalid { .. }) => Exit::Usage,
            // The region did not catch up with the session in time.
            Self::Remote(error) if error.reason() == Some("SESSION_NOT_CAUGHT_UP") => {
                Exit::Unavailable
            }
            Self::Client { error, .. }
            | Self::OutcomeUnknown { error, .. }
            | Self::Remote(error) => match error {
                Error::Precondition { .. } => Exit::CheckFailed,
                Error::Unavailable { .. } | Error::Deadline { .. } => Exit::Unavailable,
                Error::Denied { .. } => Exit::Denied,
                Error::Invalid { .. }
                | Error::NotFound { .. }
                | Error::Internal { .. }
                | Error::Protocol { .. } => Exit::Other,
            },
        }
    }

    fn report(&self) -> Report {
        let (code, reason) = match self {
            Self::Usage(_) => ("INVALID_ARGUMENT", "USAGE"),
            Self::Absent(_) => ("NOT_FOUND", "KEY_ABSENT"),
            Self::CheckFailed(_) => ("FAILED_PRECONDITION", "CHECK_FAILED"),
            Self::Conflict { .. } => ("FAILED_PRECONDITION", "CONFLICT"),
            Self::Unhealthy => ("FAILED_PRECONDITION", "UNHEALTHY"),
            Self::Interrupted(_) => ("CANCELLED", "INTERRUPTED"),
            Self::SessionNotSaved(_) => ("UNKNOWN", "SESSION_NOT_KEPT"),
            Self::Unreachable(_) => ("UNAVAILABLE", ""),
            Self::PipeClosed | Self::Other(_) => ("UNKNOWN", ""),
            Self::Client { error, .. }
            | Self::OutcomeUnknown { error, .. }
            | Self::Remote(error) => (code_name(error.code()), error.reason().unwrap_or_default()),
        };
        let message = match self {
            // The reason has its own JSON field.
            Self::OutcomeUnknown { error, .. } | Self::Remote(error) => message_of(error),
            Self::Client { place, error } => format!("{place}: {}", message_of(error)),
            Self::Usage(_)
            | Self::Absent(_)
            | Self::CheckFailed(_)
            | Self::Conflict { .. }
            | Self::Unhealthy
            | Self::Interrupted(_)
            | Self::SessionNotSaved(_)
            | Self::Unreachable(_)
            | Self::PipeClosed
            | Self::Other(_) => self.to_string(),
        };
        Report { code, reason: reason.into(), message, details: self.details() }
    }

    /// The error's metadata, and the outcome, dot and request id of a write.
    fn details(&self) -> BTreeMap<String, String> {
        let mut details = BTreeMap::new();
        if let Self::Client { error, .. }
        | Self::OutcomeUnknown { error, .. }
        | Self::Remote(error) = self
        {
            if let Some(detail) = error.detail() {
                details.clone_from(&detail.metadata);
            }
            if error.outcome_unknown() {
                details.insert("outcome".into(), "unknown".into());
            }
            if let Error::Deadline { dot: Some(dot), .. } = error {
                details.insert("dot".into(), dot.to_string());
            }
        }
        if let Self::OutcomeUnknown { id, .. } = self {
            details.insert("request_id".into(), show_request_id(id));
        }
        details
    }

    /// Prints the error to standard error: as text, or as an object if the output format is JSON.
    pub(crate) fn print(&self, format: Format, err: &mut dyn Write) -> std::io::Result<()> {
        match format {
            Format::Json | Format::Jsonl => {
                let report =
                    serde_json::to_string(&self.report()).map_err(std::io::Error::other)?;
                writeln!(err, "{report}")
            }
            Format::Table | Format::Raw => writeln!(err, "error: {self}"),
        }
    }
}

fn message_of(error: &Error) -> String {
    error.detail().map_or_else(|| error.to_string(), |detail| detail.message.clone())
}

#[derive(Serialize)]
struct Report {
    code: &'static str,
    reason: String,
    message: String,
    details: BTreeMap<String, String>,
}
