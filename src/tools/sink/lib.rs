//! Delivers the changes and conflicts of a namespace to Kafka or a webhook.
//!
//! `feed` turns a watch into events, `delivery` sends them in batches, and `lease` stores the position.
//! `run` connects the three in one region, and starts over in the next one if that fails.
//!
//! Invariants:
//! * A stored position covers only events that the receiver has acknowledged, or that were set aside.
//! * A batch is sent only after the previous one was acknowledged.
//! * An event is skipped only if the operator has asked for that. Skipping and shortening are logged and counted.
//! * A receiver that applies the changes of each key in order ends up with the region's data. Where that could fail,
//!   the sink stops before it sends anything inexact, unless the operator has accepted that.
//! * Values and secrets are in no log line, metric or error. Keys are in no metric or stored report, and in the log
//!   only on request.
//! * A position with keys is stored only encrypted (`seal`).
//!
//! Not here: the command line (`tombolo-commands`). `docs/reference/sinks.md` describes the events.

mod delivery;
mod event;
mod feed;
mod lease;
mod monitor;
mod namespaces;
mod position;
mod receiver;
mod refusal;
mod registration;
mod run;
mod seal;
mod starts;
mod status;

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use tombolo_backoff::Backoff;

pub use monitor::MetricsPort;
pub use receiver::{
    EVENT_TYPES, KafkaOptions, Receiver, Sasl, SaslMechanism, TlsOptions, WebhookFormat,
    WebhookOptions,
};
pub use refusal::RefusalOptions;
pub use run::Sink;
pub use status::{Report, State, Status, delete, exists, status};

/// The pauses after failures of a region or of the receiver.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));

/// What a sink delivers, and where it keeps its position.
#[derive(Clone, Debug)]
pub struct Options {
    /// The key of the position.
    pub name: String,
    pub namespace: String,
    /// Only keys with this prefix are delivered.
    pub prefix: Bytes,
    /// The namespace of the position.
    pub state_namespace: String,
    /// Whether events have the replaced value.
    pub with_before: bool,
    /// The maximum number of events in a batch.
    pub batch_size: usize,
    pub refusals: RefusalOptions,
    /// Whether the sink goes on with a new snapshot, instead of stopping with [`Error::Gap`].
    pub accepts_gaps: bool,
    /// Whether the sink continues from a position of another region, instead of [`Error::OtherRegion`].
    pub accepts_other_regions: bool,
    /// Whether a webhook with another host or path has what the sink has delivered so far.
    pub is_same_receiver: bool,
    /// How long other processes of this sink wait after this one has crashed.
    pub lease: Duration,
    /// A process replaces one with the same instance name without waiting.
    pub instance: Option<String>,
    /// Describes this process to operators.
    pub process: String,
}

/// Why a sink has stopped.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The options are invalid, or do not fit the namespaces.
    #[error("{0}")]
    Options(String),
    /// The receiver refuses all events, for a reason that a retry does not change.
    #[error("{0}; nothing was skipped, and the next start sends the same events again")]
    Refused(String),
    /// The receiver refuses one event.
    #[error(
        "the receiver refuses {event}: {reason}; the next start sends it again, unless you add \
         `{}`; see also --log-keys, --dead-letter-topic, --dead-letter-file and --shorten-values",
        option_to_skip(.id)
    )]
    Event { id: String, event: String, reason: String },
    /// The sink cannot deliver the changes after its position, for this cause.
    #[error("the receiver could miss changes and keep deleted keys, because {0}")]
    Gap(String),
    /// The sink has last delivered from this region, which is not the contacted one.
    #[error(
        "the sink has delivered from region {0}, and may still run there; from another region, \
         older changes could replace newer ones, and the receiver could keep writes that are lost"
    )]
    OtherRegion(String),
    /// No region has answered at the start.
    #[error(transparent)]
    Connect(tombolo_client::Error),
    #[error(transparent)]
    Database(#[from] tombolo_client::Error),
    /// The lease has expired, or another process has it. The sink then waits for it again.
    #[error("{0}")]
    LeaseLost(String),
    /// The position is of no use any more. The next attempt finds a gap before a snapshot of all shards.
    #[error("{0}")]
    StartOver(String),
    #[error("{0}")]
    Other(String),
}

impl Error {
    /// The text that is stored with the position. A message of the database may quote a key.
    fn summary(&self) -> String {
        match self {
            Self::Database(error) if error.reason() == Some("NAMESPACE_NOT_FOUND") => {
                "the namespace was deleted, and the receiver keeps its keys".to_owned()
            }
            Self::Database(error) => {
                let reason = error.reason().unwrap_or_else(|| error.code().description());
                format!("{reason}; the sink's output has the details")
            }
            Self::Event { id, reason, .. } => {
                format!("the receiver refuses event {id}: {reason}; see `{}`", option_to_skip(id))
            }
            Self::Gap(_) => format!("{self}; to go ahead anyway, add --accept loss"),
            _ => self.to_string(),
        }
    }
}

fn option_to_skip(id: &str) -> String {
    if event::is_stable(id) { format!("--skip-event {id}") } else { "--skip-refused N".to_owned() }
}

type Result<T, E = Error> = std::result::Result<T, E>;

/// Whether a name has 1 to `bytes_max` letters, digits, `-`, `_` and `.`.
fn is_plain_name(name: &str, bytes_max: usize) -> bool {
    (1..=bytes_max).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

/// Milliseconds since the Unix epoch.
fn unix_ms(time: SystemTime) -> u64 {
    millis(time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default())
}

fn now_ms() -> u64 {
    unix_ms(SystemTime::now())
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
