//! Turns batches into records, and waits until all in-sync replicas have them.
//!
//! An attempt owns the client. If it fails or is cancelled, as when the lease ends, the client is dropped
//! with its queue, so that no record follows those of the next attempt or process.

use std::{collections::HashSet, ops::Range, time::Duration};

use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use tokio::time::{Instant, sleep};

use super::{KafkaOptions, client::Client, config::Config};
use crate::{
    Result,
    event::{Event, Kind},
    monitor::Monitor,
    receiver::{Batch, Failure},
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often a silent wait is reported.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// How long a failed producer waits for the answers to its last requests.
const DRAIN_TIME: Duration = Duration::from_secs(5);
/// After this time, a size that was too large is tried again, because the limit may have been raised.
const LIMIT_MEMORY: Duration = Duration::from_secs(60);

pub(crate) struct Kafka {
    options: KafkaOptions,
    config: Config,
    client: Option<Client>,
    is_idempotent: bool,
    /// Once the topics were found, their absence is taken for a restart of the brokers.
    has_connected: bool,
    /// The size of the last change that was too large, and when. Each refusal costs new connections.
    too_large: Option<(usize, Instant)>,
}

impl Kafka {
    pub(crate) fn new(options: KafkaOptions) -> Result<Self> {
        let config = Config::read(&options)?;
        Ok(Self {
            options,
            config,
            client: None,
            is_idempotent: true,
            has_connected: false,
            too_large: None,
        })
    }

    pub(crate) fn options(&self) -> &KafkaOptions {
        &self.options
    }

    pub(crate) async fn send(
        &mut self,
        batch: &mut Batch<'_>,
        monitor: &Monitor,
    ) -> Result<(), Failure> {
        // The limit applies after compression.
        let size = match batch.events {
            [event] if !self.options.gzip && self.topic(batch, event) == self.options.topic => {
                Some(event.bytes())
            }
            _ => None,
        };
        if let Some((size, (limit, since))) = size.zip(self.too_large)
            && limit <= size
            && since.elapsed() < LIMIT_MEMORY
        {
            return Err(Failure::TooLarge);
        }
        let is_new = self.client.is_none();
        let client = match self.client.take() {
            Some(client) => client,
            None => Client::start(&self.config, self.is_idempotent)?,
        };
        let result = self.attempt(&client, is_new, batch, monitor).await;
        match (&result, size) {
            (Ok(()), _) => self.client = Some(client),
            (Err(Failure::TooLarge), Some(size)) => self.too_large = Some((size, Instant::now())),
            (Err(_), _) if self.is_idempotent && client.lacks_idempotence() => {
                self.is_idempotent = false;
                return Err(Failure::transient(
                    "Kafka does not allow idempotent writes, so retries may repeat records from now on",
                ));
            }
            (Err(_), _) => {}
        }
        result
    }

    async fn attempt(
        &mut self,
        client: &Client,
        is_new: bool,
        batch: &mut Batch<'_>,
        monitor: &Monitor,
    ) -> Result<(), Failure> {
        if is_new {
            let topics = tokio::select! {
                topics = client.topics() => topics,
                failure = self.supervise(client, monitor) => return Err(failure),
            };
            // The reported failure of a connection says more than the timeout.
            let topics =
                topics.map_err(|it| monitor.report().error.map_or(it, Failure::transient))?;
            self.check_topics(&topics)?;
        } else {
            // Brokers close idle connections.
            client.take_trouble();
        }
        // The end of a snapshot is the last event of its batch, and must not overtake the changes.
        let count = batch.events.len();
        let is_notice = batch.events.last().is_some_and(|it| it.kind == Kind::Notice);
        let split = count - usize::from(is_notice);
        self.produce(client, batch, 0..split, monitor).await?;
        self.produce(client, batch, split..count, monitor).await
    }

    fn check_topics(&mut self, found: &[String]) -> Result<(), Failure> {
        if let Some(topic) = self.options.topics().find(|it| !found.contains(it)) {
            let cause = format!("the topic {topic} does not exist, or this user may not see it");
            return Err(match self.has_connected {
                true => Failure::transient(cause),
                false => Failure::Permanent(cause),
            });
        }
        self.has_connected = true;
        Ok(())
    }

    fn topic(&self, batch: &Batch<'_>, event: &Event) -> &str {
        match &self.options.dead_letter_topic {
            Some(topic) if batch.refusal.is_some() => topic,
            _ if event.kind == Kind::Notice => &self.options.notice_topic,
            _ => &self.options.topic,
        }
    }

    async fn produce(
        &self,
        client: &Client,
        batch: &mut Batch<'_>,
        range: Range<usize>,
        monitor: &Monitor,
    ) -> Result<(), Failure> {
        let events = &batch.events[range.clone()];
        // A tombstone follows a deletion.
        let records =
            |it: &Event| 1 + usize::from(it.kind == Kind::Deletion && batch.refusal.is_none());
        let mut missing: Vec<_> = events.iter().map(records).collect();
        let (mut outcomes, mut failures) = (FuturesUnordered::new(), Vec::new());
        'queue: for (index, event) in events.iter().enumerate() {
            let mut headers = vec![("id", event.id.as_str())];
            headers.extend(batch.refusal.map(|it| ("reason", it)));
            for value in [Some(&event.json[..]), None].into_iter().take(missing[index]) {
                match client.produce(self.topic(batch, event), &event.key, value, &headers) {
                    Ok(outcome) => outcomes.push(outcome.map(move |it| (index, it))),
                    Err(failure) => {
                        failures.push(failure);
                        break 'queue;
                    }
                }
            }
        }
        let collect = async {
            while let Some((index, outcome)) = outcomes.next().await {
                match outcome {
                    Ok(()) => missing[index] -= 1,
                    Err(failure) => failures.push(failure),
                }
            }
        };
        tokio::select! {
            () = collect => {}
            failure = self.supervise(client, monitor) => failures.push(failure),
        }
        // What follows a failed event of the same key is sent again, so that the key ends with its last event.
        let mut failed_keys = HashSet::new();
        for ((event, missing), index) in events.iter().zip(missing).zip(range) {
            if missing > 0 {
                failed_keys.insert(&event.key);
            }
            batch.acknowledged[index] = !failed_keys.contains(&event.key);
        }
        // A refusal also fails the records behind it, with another error.
        let first = failures.into_iter().min_by_key(|it| matches!(it, Failure::Transient { .. }));
        match first {
            None => Ok(()),
            Some(failure @ Failure::Transient { .. }) => {
                Err(client.fatal_error().map_or(failure, Failure::transient))
            }
            Some(failure) => Err(failure),
        }
    }

    /// Reports the failures that the library retries, and returns one that ends the attempt.
    async fn supervise(&self, client: &Client, monitor: &Monitor) -> Failure {
        let (started, mut reported) = (Instant::now(), Instant::now());
        loop {
            sleep(POLL_INTERVAL).await;
            if self.is_idempotent && client.lacks_idempotence() {
                return Failure::transient("Kafka does not allow idempotent writes");
            }
            if let Some(cause) = client.fatal_error() {
                sleep(DRAIN_TIME).await;
                return Failure::transient(cause);
            }
            let cause = match client.take_trouble() {
                Some(Failure::Transient { cause, .. }) => cause,
                Some(failure) => return failure,
                None if reported.elapsed() < REPORT_INTERVAL => continue,
                None => {
                    format!("Kafka has not acknowledged the batch in {:.0?}", started.elapsed())
                }
            };
            monitor.failed(cause, "still trying");
            reported = Instant::now();
        }
    }
}
