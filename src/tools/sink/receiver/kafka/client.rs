//! One producer of librdkafka, with a connection to each broker.

use std::{
    collections::HashMap,
    sync::atomic::Ordering,
    thread,
    time::{Duration, Instant},
};

use rdkafka::{
    admin::{AdminClient, AdminOptions, ResourceSpecifier},
    client::DefaultClientContext,
    error::{KafkaResult, RDKafkaErrorCode as Code},
    message::{Header, OwnedHeaders},
    producer::{BaseRecord, Producer, PurgeConfig, ThreadedProducer},
};
use tokio::{
    sync::oneshot,
    task::{JoinHandle, spawn_blocking},
    time::sleep,
};

use super::{
    config::Config,
    record::Record,
    trouble::{Context, Outcome, classify, explain},
};
use crate::receiver::Failure;

const QUESTION_TIMEOUT: Duration = Duration::from_secs(15);
/// A question fails as soon as its connection closes. The reason arrives apart from it, through the library's log.
const REPORT_TIME: Duration = Duration::from_millis(200);
/// For this long after an acknowledgement, a partition is taken to know the producer. Brokers forget one after
/// `producer.id.expiration.ms`, which is a day by default, or with its last record.
const KNOWN_FOR: Duration = Duration::from_secs(5);

/// The settings of a topic, by name.
pub(super) type Settings = HashMap<String, String>;

/// Dropping it discards the records that are not sent yet.
pub(super) struct Client {
    producer: Option<ThreadedProducer<Context>>,
    is_idempotent: bool,
    /// When each topic and partition has last acknowledged a record.
    acknowledged: HashMap<String, HashMap<i32, Instant>>,
}

impl Client {
    pub(super) fn start(
        config: &Config,
        is_idempotent: bool,
        context: Context,
    ) -> Result<Self, Failure> {
        let producer = config.start(is_idempotent, context).map_err(Failure::Permanent)?;
        Ok(Self { producer: Some(producer), is_idempotent, acknowledged: HashMap::new() })
    }

    fn producer(&self) -> &ThreadedProducer<Context> {
        self.producer.as_ref().expect("only `drop` takes it")
    }

    /// Whether each partition of a topic has a leader.
    pub(super) async fn leaders(&self, topic: &str) -> Result<Vec<bool>, Failure> {
        let name = topic.to_owned();
        let (error, leaders): (_, Vec<_>) = self
            .ask(topic, move |client| {
                let found = client.fetch_metadata(Some(&name), QUESTION_TIMEOUT)?;
                let partitions = found.topics().iter().flat_map(|it| it.partitions());
                let error = found.topics().iter().find_map(|it| it.error()).map(Code::from);
                Ok((error, partitions.map(|it| it.leader() >= 0).collect()))
            })
            .await?;
        match error {
            None if !leaders.is_empty() => Ok(leaders),
            None | Some(Code::UnknownTopicOrPartition) => {
                Err(Failure::Permanent(format!("the topic {topic} does not exist")))
            }
            Some(Code::TopicAuthorizationFailed) => Err(Failure::Permanent(format!(
                "the topic {topic} does not exist, or this user may not see it"
            ))),
            Some(code) => Err(Failure::transient(format!("the topic {topic}: {code}"))),
        }
    }

    /// The first offset that a partition still has, and the one after its last record.
    pub(super) async fn offsets(
        &self,
        topic: &str,
        partition: usize,
    ) -> Result<(i64, i64), Failure> {
        let (name, partition) = (topic.to_owned(), partition.try_into().unwrap_or(i32::MAX));
        self.ask(topic, move |it| it.fetch_watermarks(&name, partition, QUESTION_TIMEOUT)).await
    }

    async fn ask<T: Send + 'static>(
        &self,
        topic: &str,
        call: impl FnOnce(&rdkafka::client::Client<Context>) -> KafkaResult<T> + Send + 'static,
    ) -> Result<T, Failure> {
        let producer = self.producer().clone();
        let answer = spawn_blocking(move || call(producer.client())).await;
        let error = match answer.map_err(|error| Failure::transient(error.to_string()))? {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        // The library's own codes are negative.
        if let Some(code) = error.rdkafka_error_code().filter(|&it| it as i32 > 0) {
            return Err(Failure::transient(explain(&format!("the topic {topic}: {code}"))));
        }
        sleep(REPORT_TIME).await;
        Err(Failure::transient(match &*self.producer().context().trouble.lock() {
            Some(Failure::Transient { cause, .. }) => cause.clone(),
            _ => format!("Kafka does not answer: {error}"),
        }))
    }

    /// Queues a record, and returns the future of its acknowledgement.
    ///
    /// The record has the current time. With that of the write, Kafka would soon delete those of old keys.
    pub(super) fn produce(
        &self,
        record: &Record<'_>,
        partition: i32,
    ) -> Result<impl Future<Output = Outcome> + use<>, Failure> {
        let headers = record.headers().fold(OwnedHeaders::new(), |all, (key, value)| {
            all.insert(Header { key, value: Some(value) })
        });
        let (sender, outcome) = oneshot::channel();
        let mut queued = BaseRecord::with_opaque_to(record.topic, Box::new(sender))
            .partition(partition)
            .key(&*record.key)
            .headers(headers);
        queued.payload = record.value.as_deref();
        self.producer().send(queued).map_err(|(error, _)| classify(&error, record.topic))?;
        Ok(async {
            outcome.await.unwrap_or_else(|_| Err(Failure::transient("the producer has ended")))
        })
    }

    pub(super) fn note_acknowledgement(&mut self, topic: &str, partition: i32) {
        self.acknowledged.entry(topic.to_owned()).or_default().insert(partition, Instant::now());
    }

    /// Whether a partition refuses the requests behind one that it has refused. It tells that by their sequence
    /// numbers, but accepts any number from a producer that it does not know.
    pub(super) fn keeps_order(&self, topic: &str, partition: i32) -> bool {
        let time = self.acknowledged.get(topic).and_then(|it| it.get(&partition));
        self.is_idempotent && time.is_some_and(|it| it.elapsed() < KNOWN_FOR)
    }

    /// The latest failure of a connection or a request since the last call.
    pub(super) fn take_trouble(&self) -> Option<Failure> {
        self.producer().context().trouble.lock().take()
    }

    /// Why the producer sends nothing any more.
    pub(super) fn fatal_error(&self) -> Option<String> {
        self.producer().client().fatal_error().map(|(_, text)| text)
    }

    /// Whether it needs idempotent writes, which a broker lacks, or does not grant to this user.
    pub(super) fn lacks_idempotence(&self) -> bool {
        let is_denied = matches!(
            self.producer().client().fatal_error(),
            Some((Code::ClusterAuthorizationFailed | Code::UnsupportedFeature, _))
        );
        let is_absent = self.producer().context().lacks_idempotence.load(Ordering::Relaxed);
        self.is_idempotent && (is_denied || is_absent)
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        if let Some(producer) = self.producer.take() {
            producer.purge(PurgeConfig::default().queue().inflight().non_blocking());
            // This waits for the library's threads, which may wait for a name server.
            thread::spawn(move || drop(producer));
        }
    }
}

/// Asks over a connection of its own, because a producer cannot. A topic has no settings if the user may not read them.
pub(super) fn read_settings(
    config: &Config,
    topics: [&str; 2],
) -> JoinHandle<Result<[Settings; 2], String>> {
    let admin: Result<AdminClient<_>, _> = config.start(false, DefaultClientContext);
    let topics = topics.map(str::to_owned);
    tokio::spawn(async move {
        let admin = admin?;
        let options = AdminOptions::new().request_timeout(Some(QUESTION_TIMEOUT));
        let topics = topics.each_ref().map(|it| ResourceSpecifier::Topic(it));
        let found = admin.describe_configs(&topics, &options).await;
        thread::spawn(move || drop(admin));
        let settings = found.map_err(|it| it.to_string())?.into_iter().flatten().map(|topic| {
            topic.entries.into_iter().filter_map(|it| Some((it.name, it.value?))).collect()
        });
        Vec::from_iter(settings).try_into().map_err(|_| "the answer lacks a topic".to_owned())
    })
}
