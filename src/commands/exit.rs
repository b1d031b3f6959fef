//! Exit codes, and errors in text and JSON.
//!
//! Exit codes are a stable interface, documented in `docs/reference/cli.md` and fixed by a test.

use crate::output::Format;
use crate::pipes::is_abandoned;
use crate::write::show_request_id;
use serde::Serialize;
use std::collections::BTreeMap;
use std::io::{ErrorKind, Write};
use tombolo_client::{Error, PolicyRefusal, RegionEndpoints, RequestId};
use tombolo_net::code_name;
use tombolo_text::{ReadError, printable};

/// Maximum length of an error as text, in bytes. An error may quote an input of any size.
const MESSAGE_BYTES_MAX: usize = 8 << 10;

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
    /// The key has concurrent values, and only one was asked for.
    Conflict,
    /// No server replied in time.
    Unavailable,
    /// Permission denied.
    Denied,
    /// The cluster is unhealthy, and `--fail` was given.
    Unhealthy,
    /// The region does not hold the namespace, or may not write the key.
    OtherRegion,
    /// Interrupted by Ctrl-C.
    Interrupted,
    /// The code of a program that the command has run, or one that only this command has.
    Code(u8),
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
            Self::OtherRegion => 9,
            Self::Interrupted => 130,
            Self::Code(code) => code,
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
    #[error(
        "key {key} has {versions} concurrent values; -o json without --one returns all of them"
    )]
    Conflict { key: String, versions: usize },
    #[error("the cluster is not healthy")]
    Unhealthy,
    /// The command would do harm that the user has not accepted.
    #[error("{0}")]
    Unsafe(String),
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
    /// A place for backups refused access.
    #[error("{0}")]
    Denied(String),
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
            ErrorKind::BrokenPipe => Self::PipeClosed,
            _ if is_abandoned(&error) => Self::Interrupted(String::new()),
            _ => Self::Other(error.to_string()),
        }
    }
}

impl Failure {
    /// The failure of [`tombolo_client::Client::connect`]. Gives advice only for a cause that the error
    /// states.
    pub(crate) fn of_connecting(error: Error) -> Self {
        let text = error.to_string();
        let is_closed = |cause: &str| {
            cause.contains("tcp connect error") || cause.contains("connection refused")
        };
        let place = match error {
            // An address or a token.
            Error::Invalid { .. } => return Self::Remote(error),
            _ if text.split("; ").all(is_closed) => {
                "no server responds; is it running, and the address (-e) right?"
            }
            _ if text.contains("the certificate is not for") => {
                "cannot connect (if the address is right, pass one of the names with --server-name)"
            }
            _ if text.contains("the server requires TLS") => {
                "cannot connect without TLS (use --context or --ca)"
            }
            _ => "cannot connect",
        };
        Self::Client { place: place.to_owned(), error }
    }

    /// The failure to read an input that an argument names.
    pub(crate) fn of_reading(name: &str, error: ReadError) -> Self {
        match error {
            ReadError::Io(error) if is_abandoned(&error) => error.into(),
            ReadError::Io(error) if error.kind() != ErrorKind::InvalidData => {
                Self::Other(format!("{name}: {error}"))
            }
            error => Self::Usage(format!("{name}: {error}")),
        }
    }

    pub fn exit(&self) -> Exit {
        match self {
            Self::Usage(_) => Exit::Usage,
            Self::Absent(_) => Exit::Absent,
            Self::CheckFailed(_) | Self::Unsafe(_) => Exit::CheckFailed,
            Self::Conflict { .. } => Exit::Conflict,
            Self::Unhealthy => Exit::Unhealthy,
            Self::Interrupted(_) => Exit::Interrupted,
            Self::Unreachable(_) => Exit::Unavailable,
            Self::Denied(_) => Exit::Denied,
            Self::SessionNotSaved(_) | Self::PipeClosed | Self::Other(_) => Exit::Other,
            Self::OutcomeUnknown { error: Error::Invalid { .. }, .. }
            | Self::Remote(Error::Invalid { .. }) => Exit::Usage,
            // The region did not catch up with the session in time.
            Self::Client { error, .. } | Self::Remote(error)
                if error.reason() == Some("SESSION_NOT_CAUGHT_UP") =>
            {
                Exit::Unavailable
            }
            Self::Client { error, .. }
            | Self::OutcomeUnknown { error, .. }
            | Self::Remote(error) => match error {
                Error::Precondition { .. } if self.other_regions().is_some() => Exit::OtherRegion,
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

    /// The regions that can serve a request which the contacted one has refused.
    fn other_regions(&self) -> Option<Vec<RegionEndpoints>> {
        let (Self::Client { error, .. } | Self::Remote(error)) = self else { return None };
        match error.policy_refusal()? {
            PolicyRefusal::NotHolder { holders } => Some(holders),
            PolicyRefusal::NotHome { home } => Some(vec![home]),
            _ => None,
        }
    }

    /// Where to repeat the command, as the end of a message; empty if that is not the remedy.
    fn directions(&self) -> String {
        let show = |RegionEndpoints { name, endpoints }: RegionEndpoints| match endpoints.is_empty()
        {
            true => format!("{name}=HOST:PORT"),
            false => format!("{name}={}", endpoints.join(",")),
        };
        let regions = self.other_regions().into_iter().flatten().filter(|it| !it.name.is_empty());
        match regions.map(show).collect::<Vec<_>>().join(",") {
            list if list.is_empty() => list,
            list => format!("; use -e {list}"),
        }
    }

    fn report(&self) -> Report {
        let (code, reason) = match self {
            Self::Usage(_) => ("INVALID_ARGUMENT", "USAGE"),
            Self::Absent(_) => ("NOT_FOUND", "KEY_ABSENT"),
            Self::CheckFailed(_) | Self::Unsafe(_) => ("FAILED_PRECONDITION", "CHECK_FAILED"),
            Self::Conflict { .. } => ("FAILED_PRECONDITION", "CONFLICT"),
            Self::Unhealthy => ("FAILED_PRECONDITION", "UNHEALTHY"),
            Self::Interrupted(_) => ("CANCELLED", "INTERRUPTED"),
            Self::SessionNotSaved(_) => ("UNKNOWN", "SESSION_NOT_KEPT"),
            Self::Unreachable(_) => ("UNAVAILABLE", ""),
            Self::Denied(_) => ("PERMISSION_DENIED", ""),
            Self::PipeClosed | Self::Other(_) => ("UNKNOWN", ""),
            Self::Client { error, .. }
            | Self::OutcomeUnknown { error, .. }
            | Self::Remote(error) => (code_name(error.code()), error.reason().unwrap_or_default()),
        };
        let message = match self {
            // The reason has its own JSON field.
            Self::OutcomeUnknown { error, .. } | Self::Remote(error) => message_of(error),
            Self::Client { place, error } => format!("{place}: {}", message_of(error)),
            _ => self.to_string(),
        };
        let message = message + &self.directions();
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

    /// Prints the error to standard error: as one line of text, or as an object if the output format is JSON.
    pub(crate) fn print(&self, format: Format, err: &mut dyn Write) -> std::io::Result<()> {
        match format {
            Format::Json | Format::Jsonl => {
                let report =
                    serde_json::to_string(&self.report()).map_err(std::io::Error::other)?;
                writeln!(err, "{report}")
            }
            Format::Table | Format::Raw => {
                writeln!(
                    err,
                    "error: {}",
                    printable(&shorten(format!("{self}{}", self.directions())))
                )
            }
        }
    }
}

/// Omits the middle of a long message. Its ends name the input and the cause.
pub(crate) fn shorten(mut message: String) -> String {
    if MESSAGE_BYTES_MAX < message.len() {
        let start = message.floor_char_boundary(MESSAGE_BYTES_MAX / 2);
        let end = message.ceil_char_boundary(message.len() - MESSAGE_BYTES_MAX / 2);
        message.replace_range(start..end, "…");
    }
    message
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
