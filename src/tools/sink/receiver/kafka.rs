//! The options for Kafka. The modules below produce records with librdkafka.

#[cfg(feature = "kafka")]
mod client;
#[cfg(feature = "kafka")]
mod config;
#[cfg_attr(not(feature = "kafka"), path = "kafka/absent.rs")]
mod producer;
#[cfg(feature = "kafka")]
mod record;
#[cfg(feature = "kafka")]
mod replay;
#[cfg(feature = "kafka")]
mod schema;
#[cfg(feature = "kafka")]
mod supervisor;
#[cfg(feature = "kafka")]
mod trouble;

use std::path::PathBuf;

pub(super) use producer::Kafka;

use super::TlsOptions;

const TOPIC_BYTES_MAX: usize = 249;

/// How to reach Kafka.
#[derive(Clone, Debug)]
pub struct KafkaOptions {
    /// As `host:port`.
    pub brokers: Vec<String>,
    /// The topic of changes.
    pub topic: String,
    /// The topic of conflicts, and of the start and end of snapshots.
    pub notice_topic: String,
    /// The topic of events that the other two refuse.
    pub dead_letter_topic: Option<String>,
    /// Whether keys and events have schemas, as Kafka Connect's `JsonConverter` expects by default.
    pub has_schemas: bool,
    /// Whether keys move to partitions that were added to the topic of changes.
    pub uses_added_partitions: bool,
    /// Whether Kafka may delete or compact records that a consumer needs who reads the topics from their start.
    pub allows_partial_topics: bool,
    /// As [`crate::Options::accepts_gaps`].
    pub accepts_gaps: bool,
    pub gzip: bool,
    pub tls: Option<TlsOptions>,
    pub sasl: Option<Sasl>,
}

#[derive(Clone, Debug)]
pub struct Sasl {
    pub mechanism: SaslMechanism,
    pub user: String,
    pub password_file: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SaslMechanism {
    Plain,
    ScramSha256,
    ScramSha512,
}

impl KafkaOptions {
    fn topics(&self) -> impl Iterator<Item = &String> {
        [&self.topic, &self.notice_topic].into_iter().chain(&self.dead_letter_topic)
    }
}

pub(super) fn check(options: &KafkaOptions) -> Result<(), &'static str> {
    let is_address = |address: &String| {
        address.rsplit_once(':').is_some_and(|(host, port)| {
            !host.is_empty() && !host.contains(['/', '@', ' ']) && port.parse::<u16>().is_ok()
        })
    };
    let is_topic = |name: &String| crate::is_plain_name(name, TOPIC_BYTES_MAX);
    let is_exposed = options.tls.is_none()
        && options.sasl.as_ref().is_some_and(|it| it.mechanism == SaslMechanism::Plain)
        && !options.brokers.iter().all(|it| tombolo_net::is_loopback(it));
    if options.brokers.is_empty() || !options.brokers.iter().all(is_address) {
        Err("--kafka takes brokers as host:port")
    } else if !options.topics().all(is_topic) {
        Err("the name of a topic has 1 to 249 letters, digits, `-`, `_` and `.`")
    } else if options.topic == options.notice_topic {
        Err("--notice-topic must differ from --topic, whose consumers expect only changes")
    } else if options.topics().take(2).any(|it| Some(it) == options.dead_letter_topic.as_ref()) {
        Err("--dead-letter-topic must differ from --topic and --notice-topic")
    } else if is_exposed {
        Err("the mechanism plain would send the password unencrypted; add --kafka-tls")
    } else {
        Ok(())
    }
}
