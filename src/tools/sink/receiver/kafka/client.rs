//! One producer of librdkafka, with a connection to each broker, and the meaning of its errors.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use parking_lot::Mutex;
use rdkafka::{
    ClientContext,
    config::RDKafkaLogLevel,
    error::{KafkaError, RDKafkaErrorCode as Code},
    message::{Header, OwnedHeaders},
    producer::{
        BaseRecord, DeliveryResult, Producer, ProducerContext, PurgeConfig, ThreadedProducer,
    },
};
use tokio::{sync::oneshot, task::spawn_blocking};

use super::config::Config;
use crate::receiver::{Failure, Overload};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// Dropping it discards the records that are not sent yet.
pub(super) struct Client(Option<ThreadedProducer<Context>>);

/// What the library's threads have reported.
#[derive(Default)]
struct Context {
    trouble: Mutex<Option<Failure>>,
    lacks_idempotence: AtomicBool,
}

impl Client {
    pub(super) fn start(config: &Config, is_idempotent: bool) -> Result<Self, Failure> {
        let producer = config.start(is_idempotent, Context::default());
        Ok(Self(Some(producer.map_err(Failure::Permanent)?)))
    }

    fn producer(&self) -> &ThreadedProducer<Context> {
        self.0.as_ref().expect("only `drop` takes it")
    }

    /// The topics that the user may see.
    pub(super) async fn topics(&self) -> Result<Vec<String>, Failure> {
        let producer = self.producer().clone();
        let fetch = move || match producer.client().fetch_metadata(None, CONNECT_TIMEOUT) {
            Ok(found) => Ok(found.topics().iter().map(|it| it.name().to_owned()).collect()),
            Err(error) => Err(Failure::transient(error.to_string())),
        };
        spawn_blocking(fetch).await.map_err(|error| Failure::transient(error.to_string()))?
    }

    /// Queues a record, and returns the future of its acknowledgement.
    ///
    /// The record has the current time. With that of the write, Kafka would soon delete those of old keys.
    pub(super) fn produce(
        &self,
        topic: &str,
        key: &[u8],
        value: Option<&[u8]>,
        headers: &[(&str, &str)],
    ) -> Result<impl Future<Output = Result<(), Failure>> + use<>, Failure> {
        let headers = headers.iter().fold(OwnedHeaders::new(), |all, &(key, value)| {
            all.insert(Header { key, value: Some(value) })
        });
        let (sender, outcome) = oneshot::channel();
        let mut record =
            BaseRecord::with_opaque_to(topic, Box::new(sender)).key(key).headers(headers);
        record.payload = value;
        self.producer().send(record).map_err(|(error, _)| classify(&error))?;
        Ok(async {
            outcome.await.unwrap_or_else(|_| Err(Failure::transient("the producer has ended")))
        })
    }

    /// The latest failure of a connection since the last call. The library connects again by itself.
    pub(super) fn take_trouble(&self) -> Option<Failure> {
        self.producer().context().trouble.lock().take()
    }

    /// Why the producer sends nothing any more.
    pub(super) fn fatal_error(&self) -> Option<String> {
        self.producer().client().fatal_error().map(|(_, text)| text)
    }

    /// Whether a broker has no idempotent writes, or does not grant them to this user.
    pub(super) fn lacks_idempotence(&self) -> bool {
        self.producer().context().lacks_idempotence.load(Ordering::Relaxed)
            || matches!(
                self.producer().client().fatal_error(),
                Some((Code::ClusterAuthorizationFailed | Code::UnsupportedFeature, _))
            )
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        if let Some(producer) = self.0.take() {
            producer.purge(PurgeConfig::default().queue().inflight().non_blocking());
            // This waits for the library's threads, which may wait for a name server.
            thread::spawn(move || drop(producer));
        }
    }
}

impl ClientContext for Context {
    fn log(&self, _: RDKafkaLogLevel, _: &str, line: &str) {
        if line.ends_with("Disabling feature IdempotentProducer") {
            self.lacks_idempotence.store(true, Ordering::Relaxed);
        }
    }

    fn error(&self, error: KafkaError, reason: &str) {
        // A connection that breaks during the login has the same code as a wrong password.
        let is_broken = reason.contains("Local: ") || reason.contains("Disconnected");
        let mut trouble = self.trouble.lock();
        match error.rdkafka_error_code() {
            Some(Code::Authentication) if !is_broken => {
                *trouble = Some(Failure::Permanent(format!("the login has failed: {reason}")));
            }
            // `fatal_error` or an earlier error has the cause.
            Some(Code::Fatal | Code::AllBrokersDown) => {}
            _ if matches!(*trouble, Some(Failure::Permanent(_))) => {}
            _ => *trouble = Some(Failure::transient(reason)),
        }
    }
}

impl ProducerContext for Context {
    type DeliveryOpaque = Box<oneshot::Sender<Result<(), Failure>>>;

    fn delivery(&self, result: &DeliveryResult<'_>, sender: Self::DeliveryOpaque) {
        sender.send(result.as_ref().map(|_| ()).map_err(|(error, _)| classify(error))).ok();
    }
}

fn classify(error: &KafkaError) -> Failure {
    let Some(code) = error.rdkafka_error_code() else {
        return Failure::transient(error.to_string());
    };
    let cause = code.to_string();
    match code {
        Code::MessageSizeTooLarge | Code::MessageBatchTooLarge => Failure::TooLarge,
        Code::InvalidRecord | Code::PolicyViolation => Failure::Refused(cause),
        Code::TopicAuthorizationFailed
        | Code::ClusterAuthorizationFailed
        | Code::InvalidTopic
        | Code::InvalidTimestamp
        | Code::InvalidRequiredAcks
        | Code::UnsupportedForMessageFormat => Failure::Permanent(cause),
        Code::MessageTimedOut => {
            Failure::Transient { cause, retry_after: None, overload: Overload::Likely }
        }
        _ => Failure::transient(cause),
    }
}
