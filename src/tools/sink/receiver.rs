//! The systems to which a sink delivers. Each makes one attempt; `delivery` retries.

mod kafka;
mod partition;
mod tls;
mod webhook;

use std::{fmt, path::Path, time::Duration};

use tombolo_text::{SMALL_FILE_BYTES_MAX, read_text};

pub use kafka::{KafkaOptions, Sasl, SaslMechanism};
pub use tls::TlsOptions;
pub use webhook::WebhookOptions;

use crate::{Error, Result, event::Event};

/// Kafka or a webhook. Displayed without secrets.
pub struct Receiver(Kind);

enum Kind {
    Kafka(Box<kafka::Kafka>),
    Webhook(Box<webhook::Webhook>),
}

/// Why a batch was not acknowledged. The receiver may have a part of it, or all.
#[derive(Debug)]
pub(crate) enum Failure {
    Transient {
        cause: String,
        retry_after: Option<Duration>,
    },
    /// A smaller batch may be accepted.
    TooLarge,
    Permanent(String),
}

impl Failure {
    fn transient(cause: impl Into<String>) -> Self {
        Self::Transient { cause: cause.into(), retry_after: None }
    }
}

impl Receiver {
    /// Reads the files that the options name, but does not connect.
    ///
    /// # Errors
    /// [`Error::Options`].
    pub fn kafka(options: KafkaOptions) -> Result<Self> {
        Ok(Self(Kind::Kafka(Box::new(kafka::Kafka::new(options)?))))
    }

    /// Reads the files that the options name, but does not connect.
    ///
    /// # Errors
    /// [`Error::Options`].
    pub fn webhook(options: &WebhookOptions) -> Result<Self> {
        Ok(Self(Kind::Webhook(Box::new(webhook::Webhook::new(options)?))))
    }

    pub(crate) async fn send(&mut self, events: &[Event]) -> Result<(), Failure> {
        match &mut self.0 {
            Kind::Kafka(kafka) => Box::pin(kafka.send(events)).await,
            Kind::Webhook(webhook) => Box::pin(webhook.send(events)).await,
        }
    }
}

impl fmt::Display for Receiver {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Kind::Kafka(kafka) => write!(formatter, "Kafka topic {}", kafka.topic()),
            Kind::Webhook(webhook) => write!(formatter, "webhook {}", webhook.origin()),
        }
    }
}

/// How many of the first items fit into `limit` bytes; at least one, if there is any.
pub(crate) fn fitting<T>(items: &[T], size: impl Fn(&T) -> usize, limit: usize) -> usize {
    let mut bytes = 0;
    let fits = |item: &&T| {
        bytes += size(item);
        bytes <= limit
    };
    items.iter().take_while(fits).count().max(1).min(items.len())
}

/// Reads the file of an option. The error omits the path, which may be a secret given by mistake.
fn read_file(option: &str, path: &Path) -> Result<String> {
    read_text(path, SMALL_FILE_BYTES_MAX)
        .map_err(|error| Error::Options(format!("the file of {option}: {error}")))
}

/// Reads a file with one secret, without its last line break.
fn read_secret(option: &str, path: &Path) -> Result<String> {
    match read_file(option, path)?.trim_end_matches(['\r', '\n']) {
        "" => Err(Error::Options(format!("the file of {option} is empty"))),
        secret => Ok(secret.to_owned()),
    }
}
