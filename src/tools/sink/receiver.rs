//! The systems to which a sink delivers. Each makes one attempt; `delivery` retries.

mod files;
mod kafka;
mod tls;
mod webhook;

use std::{fmt, path::Path, time::Duration};

use tombolo_text::{SMALL_FILE_BYTES_MAX, read_text};

pub use kafka::{KafkaOptions, Sasl, SaslMechanism};
pub use tls::TlsOptions;
pub use webhook::{EVENT_TYPES, WebhookFormat, WebhookOptions};

use crate::{
    Error, Result,
    event::Event,
    monitor::Monitor,
    position::{Position, Topic},
};

/// Kafka or a webhook. Displayed without secrets.
pub struct Receiver(Kind);

enum Kind {
    Kafka(Box<kafka::Kafka>),
    Webhook(Box<webhook::Webhook>),
}

/// The events of one attempt. Without events, the attempt only checks the receiver, if that is due.
pub(crate) struct Batch<'a> {
    pub(crate) events: &'a [Event],
    /// If they are dead letters, why they were refused.
    pub(crate) refusal: Option<&'a str>,
    /// Which of them need not be sent again. Kafka can accept a part of a batch.
    pub(crate) acknowledged: Vec<bool>,
}

impl<'a> Batch<'a> {
    pub(crate) fn new(events: &'a [Event], refusal: Option<&'a str>) -> Self {
        Self { events, refusal, acknowledged: vec![false; events.len()] }
    }
}

/// Why a batch was not acknowledged. The receiver may have a part of it, or all.
#[derive(Debug)]
pub(crate) enum Failure {
    Transient {
        cause: String,
        retry_after: Option<Duration>,
        overload: Overload,
    },
    /// A smaller batch may be accepted.
    TooLarge,
    /// The content of some event is not accepted.
    Refused(String),
    /// No event would be accepted.
    Permanent(String),
    /// The receiver would discard events.
    #[cfg_attr(not(feature = "kafka"), expect(dead_code, reason = "only Kafka tells"))]
    Unfit(String),
    /// What the receiver has does not fit the position, and the operator has not accepted that.
    #[cfg_attr(not(feature = "kafka"), expect(dead_code, reason = "only Kafka tells"))]
    Gap(String),
    /// The receiver lacks events that the position covers.
    #[cfg_attr(not(feature = "kafka"), expect(dead_code, reason = "only Kafka tells"))]
    Lost(String),
}

/// Whether a batch has failed because it was too much work for the receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Overload {
    Unlikely,
    Possible,
    Likely,
}

#[cfg(feature = "kafka")]
impl Failure {
    fn transient(cause: impl Into<String>) -> Self {
        Self::Transient { cause: cause.into(), retry_after: None, overload: Overload::Unlikely }
    }
}

impl Receiver {
    /// Reads the files that the options name, but does not connect.
    ///
    /// # Errors
    /// [`Error::Options`].
    pub fn kafka(options: KafkaOptions) -> Result<Self> {
        kafka::check(&options).map_err(|text| Error::Options(text.to_owned()))?;
        Ok(Self(Kind::Kafka(Box::new(kafka::Kafka::new(options)?))))
    }

    /// Reads the files that the options name, but does not connect.
    ///
    /// # Errors
    /// [`Error::Options`].
    pub fn webhook(options: &WebhookOptions) -> Result<Self> {
        Ok(Self(Kind::Webhook(Box::new(webhook::Webhook::new(options)?))))
    }

    pub(crate) async fn send(
        &mut self,
        batch: &mut Batch<'_>,
        monitor: &Monitor,
    ) -> Result<(), Failure> {
        match &mut self.0 {
            Kind::Kafka(kafka) => Box::pin(kafka.send(batch, monitor)).await?,
            Kind::Webhook(_) if batch.events.is_empty() => {}
            Kind::Webhook(webhook) => Box::pin(webhook.send(batch.events, monitor)).await?,
        }
        batch.acknowledged.fill(true);
        Ok(())
    }

    /// The next events follow this position.
    pub(crate) fn resume(&mut self, position: &Position, monitor: &Monitor) {
        if let Kind::Kafka(kafka) = &mut self.0 {
            kafka.resume(position, monitor);
        }
    }

    /// Remembers why a replay of the topic may be inexact.
    pub(crate) fn note_flaw(&mut self, flaw: &str, monitor: &Monitor) {
        if let Kind::Kafka(kafka) = &mut self.0 {
            kafka.note_flaw(flaw, monitor);
        }
    }

    /// What the position is to keep about the receiver.
    pub(crate) fn topic(&self) -> Option<Topic> {
        match &self.0 {
            Kind::Kafka(kafka) => kafka.topic(),
            Kind::Webhook(_) => None,
        }
    }

    fn as_webhook(&self) -> Option<&webhook::Webhook> {
        match &self.0 {
            Kind::Kafka(_) => None,
            Kind::Webhook(webhook) => Some(webhook),
        }
    }

    /// Changes if the receiver may be another one. Kafka's topics are recognized by their offsets instead.
    pub(crate) fn hash(&self) -> String {
        self.as_webhook().map_or_else(|| "kafka".to_owned(), webhook::Webhook::hash)
    }

    pub(crate) fn wants(&self, event: &Event) -> bool {
        self.as_webhook().is_none_or(|it| it.wants(event))
    }

    pub(crate) fn takes_batches(&self) -> bool {
        self.as_webhook().is_none_or(|it| it.options.format == WebhookFormat::Batch)
    }

    pub(crate) fn takes_dead_letters(&self) -> bool {
        matches!(&self.0, Kind::Kafka(kafka) if kafka.options().dead_letter_topic.is_some())
    }

    pub(crate) fn takes_schemas(&self) -> bool {
        matches!(&self.0, Kind::Kafka(kafka) if kafka.options().has_schemas)
    }

    /// The time limit of an attempt, if the operator chooses it.
    pub(crate) fn timeout(&self) -> Option<Duration> {
        self.as_webhook().map(|it| it.options.timeout)
    }

    /// About options that work, but are unwise.
    pub(crate) fn warning(&self) -> Option<&'static str> {
        self.as_webhook()?.warning()
    }
}

impl fmt::Display for Receiver {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Kind::Kafka(kafka) => write!(formatter, "Kafka topic {}", kafka.options().topic),
            Kind::Webhook(webhook) => write!(formatter, "webhook {}", webhook.origin()),
        }
    }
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
