//! Produces records with `rskafka`, which asks for the acknowledgement of all in-sync replicas.
//!
//! The library has no timeouts, retries forever by default, and does not split batches. So every
//! attempt has a time limit here, and a failure drops all connections.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use chrono::DateTime;
use futures::future::{join_all, try_join_all};
use rskafka::{
    BackoffConfig,
    client::{
        Client, ClientBuilder, Credentials, SaslConfig,
        error::{Error as KafkaError, ProtocolError},
        partition::{Compression, PartitionClient, UnknownTopicHandling},
    },
    record::Record,
};
use tokio::time::timeout;

use super::{Failure, TlsOptions, fitting, partition::partition_of, read_secret};
use crate::{
    Error, Result,
    event::{Event, Kind},
    now_ms,
};

/// Longer than the 30 s for which a broker waits for replicas, so that it answers first.
const SEND_TIMEOUT: Duration = Duration::from_secs(40);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the library retries by itself, as after the election of a partition's leader.
const RETRY_TIME: Duration = Duration::from_secs(1);
/// The size of one request; half of a broker's default limit. A single record may be larger.
const REQUEST_BYTES: usize = 512 << 10;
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

pub(super) struct Kafka {
    options: KafkaOptions,
    tls: Option<Arc<rustls::ClientConfig>>,
    sasl: Option<SaslConfig>,
    connection: Option<Connection>,
    /// Once the topics were found, their absence is taken for a restart of the brokers.
    has_connected: bool,
}

/// The partitions of both topics, in order.
struct Connection {
    changes: Vec<PartitionClient>,
    notices: Vec<PartitionClient>,
}

impl Kafka {
    pub(super) fn new(options: KafkaOptions) -> Result<Self> {
        check(&options).map_err(|text| Error::Options(text.to_owned()))?;
        let tls = options.tls.as_ref().map(TlsOptions::config).transpose()?.map(Arc::new);
        let sasl = options.sasl.as_ref().map(Sasl::config).transpose()?;
        Ok(Self { options, tls, sasl, connection: None, has_connected: false })
    }

    pub(super) fn topic(&self) -> &str {
        &self.options.topic
    }

    pub(super) async fn send(&mut self, events: &[Event]) -> Result<(), Failure> {
        let no_answer = |limit| Failure::transient(format!("Kafka has not answered in {limit:?}"));
        let connection = match self.connection.take() {
            Some(connection) => connection,
            None => timeout(CONNECT_TIMEOUT, Box::pin(self.connect()))
                .await
                .map_err(|_| no_answer(CONNECT_TIMEOUT))??,
        };
        self.has_connected = true;
        let compression =
            if self.options.gzip { Compression::Gzip } else { Compression::NoCompression };
        let sent = timeout(SEND_TIMEOUT, connection.send(events, compression)).await;
        let sent = sent.map_err(|_| no_answer(SEND_TIMEOUT))?;
        if matches!(sent, Ok(()) | Err(Failure::TooLarge)) {
            self.connection = Some(connection);
        }
        sent
    }

    async fn connect(&self) -> Result<Connection, Failure> {
        let backoff = BackoffConfig { deadline: Some(RETRY_TIME), ..BackoffConfig::default() };
        let mut builder = ClientBuilder::new(self.options.brokers.clone())
            .client_id("tombolo-sink")
            .backoff_config(backoff);
        if let Some(tls) = &self.tls {
            builder = builder.tls_config(tls.clone());
        }
        if let Some(sasl) = &self.sasl {
            builder = builder.sasl_config(sasl.clone());
        }
        let client = builder.build().await.map_err(classify)?;
        let changes = self.open(&client, &self.options.topic).await?;
        let notices = self.open(&client, &self.options.notice_topic).await?;
        Ok(Connection { changes, notices })
    }

    async fn open(&self, client: &Client, topic: &str) -> Result<Vec<PartitionClient>, Failure> {
        let topics = client.list_topics().await.map_err(classify)?;
        let Some(found) = topics.into_iter().find(|it| it.name == topic) else {
            let cause = format!("the topic {topic} does not exist, or this user may not see it");
            return Err(match self.has_connected {
                true => Failure::transient(cause),
                false => Failure::Permanent(cause),
            });
        };
        // With an incomplete list, keys would move to other partitions.
        if found.partitions.is_empty() || found.partitions.iter().zip(0..).any(|(it, at)| *it != at)
        {
            return Err(Failure::transient(format!("the topic {topic} lacks partitions")));
        }
        let mut partitions = Vec::new();
        for index in found.partitions {
            partitions.push(client.partition_client(
                topic.to_owned(),
                index,
                UnknownTopicHandling::Error,
            ));
        }
        try_join_all(partitions).await.map_err(classify)
    }
}

impl Connection {
    async fn send(&self, events: &[Event], compression: Compression) -> Result<(), Failure> {
        // Not the time of the write: Kafka would soon delete the records of old keys.
        let now = DateTime::from_timestamp_millis(now_ms().cast_signed()).unwrap_or_default();
        let mut queues: BTreeMap<(bool, usize), (&PartitionClient, Vec<Record>)> = BTreeMap::new();
        for event in events {
            let is_notice = event.kind == Kind::Notice;
            let partitions = if is_notice { &self.notices } else { &self.changes };
            let index = partition_of(&event.key, partitions.len());
            let (_, queue) =
                queues.entry((is_notice, index)).or_insert((&partitions[index], vec![]));
            let record = |value| Record {
                key: Some(event.key.clone()),
                value,
                headers: BTreeMap::from([("id".to_owned(), event.id.clone().into_bytes())]),
                timestamp: now,
            };
            queue.push(record(Some(event.json.clone())));
            if event.kind == Kind::Deletion {
                queue.push(record(None));
            }
        }
        let mut calls = Vec::new();
        for (partition, records) in queues.into_values() {
            calls.push(produce(partition, records, compression));
        }
        // Waits for all, because an abandoned request could be appended after its repetition.
        join_all(calls).await.into_iter().collect()
    }
}

async fn produce(
    partition: &PartitionClient,
    mut records: Vec<Record>,
    compression: Compression,
) -> Result<(), Failure> {
    while !records.is_empty() {
        let rest = records.split_off(fitting(&records, Record::approximate_size, REQUEST_BYTES));
        partition.produce(records, compression).await.map_err(classify)?;
        records = rest;
    }
    Ok(())
}

fn classify(error: KafkaError) -> Failure {
    /// The library reports failures to connect only as text.
    const SASL_REFUSALS: [&str; 2] = ["SaslAuthenticationFailed", "UnsupportedSaslMechanism"];
    let text = error.to_string();
    // Without the library's account of its own retries.
    let cause = text.rsplit("exceeded deadline. Source: ").next().unwrap_or(&text).to_owned();
    match error {
        KafkaError::ServerError { protocol_error, .. } => match protocol_error {
            ProtocolError::MessageTooLarge | ProtocolError::RecordListTooLarge => Failure::TooLarge,
            ProtocolError::TopicAuthorizationFailed
            | ProtocolError::ClusterAuthorizationFailed
            | ProtocolError::InvalidTopicException
            | ProtocolError::InvalidRecord
            | ProtocolError::InvalidTimestamp
            | ProtocolError::InvalidRequiredAcks
            | ProtocolError::UnsupportedForMessageFormat
            | ProtocolError::PolicyViolation => Failure::Permanent(cause),
            _ => Failure::transient(cause),
        },
        _ if SASL_REFUSALS.iter().any(|it| cause.contains(it)) => Failure::Permanent(cause),
        _ => Failure::transient(cause),
    }
}

fn check(options: &KafkaOptions) -> Result<(), &'static str> {
    let is_address = |address: &String| {
        address.rsplit_once(':').is_some_and(|(host, port)| {
            !host.is_empty() && !host.contains(['/', '@', ' ']) && port.parse::<u16>().is_ok()
        })
    };
    let is_topic = |name: &str| {
        (1..=TOPIC_BYTES_MAX).contains(&name.len())
            && name.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_.".contains(&it))
    };
    let is_exposed = options.tls.is_none()
        && options.sasl.as_ref().is_some_and(|it| it.mechanism == SaslMechanism::Plain)
        && !options.brokers.iter().all(|it| tombolo_net::is_loopback(it));
    if options.brokers.is_empty() || !options.brokers.iter().all(is_address) {
        Err("--kafka takes brokers as host:port")
    } else if !is_topic(&options.topic) || !is_topic(&options.notice_topic) {
        Err("the name of a topic has 1 to 249 letters, digits, `-`, `_` and `.`")
    } else if options.topic == options.notice_topic {
        Err("--notice-topic must differ from --topic, whose consumers expect only changes")
    } else if is_exposed {
        Err("the mechanism plain would send the password unencrypted; add --kafka-tls")
    } else {
        Ok(())
    }
}

impl Sasl {
    fn config(&self) -> Result<SaslConfig> {
        let password = read_secret("--sasl-password-file", &self.password_file)?;
        let credentials = Credentials::new(self.user.clone(), password);
        Ok(match self.mechanism {
            SaslMechanism::Plain => SaslConfig::Plain(credentials),
            SaslMechanism::ScramSha256 => SaslConfig::ScramSha256(credentials),
            SaslMechanism::ScramSha512 => SaslConfig::ScramSha512(credentials),
        })
    }
}
