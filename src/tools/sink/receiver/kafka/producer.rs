//! Sends the records of batches, and waits until all in-sync replicas have them.
//!
//! An attempt owns the client. If it fails or is cancelled, as when the lease ends, the client is dropped
//! with its queue, so that no record follows those of the next attempt or process.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use tokio::{
    task::JoinHandle,
    time::{Instant, timeout},
};

use super::{
    KafkaOptions,
    client::{Client, Settings, read_settings},
    config::Config,
    record::Record,
    replay::Replay,
    supervisor::Supervisor,
    trouble::Context,
};
use crate::{
    Result,
    event::Kind,
    monitor::Monitor,
    position::{Position, Topic},
    receiver::{Batch, Failure, files::Files},
};

/// After this time, a size that was too large is tried again, because the limit may have been raised.
const LIMIT_MEMORY: Duration = Duration::from_secs(60);
/// How often the partitions of the topics are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How often their settings are read, which takes a new connection.
const SETTINGS_INTERVAL: Duration = Duration::from_secs(300);
/// How long events wait for the settings. A later check takes a slower answer.
const SETTINGS_WAIT: Duration = Duration::from_millis(500);

pub(crate) struct Kafka {
    options: Arc<KafkaOptions>,
    files: Files,
    config: Config,
    client: Option<Client>,
    is_idempotent: bool,
    /// What has worked once is taken to fail only for a while: brokers restart, and operators change grants.
    has_connected: bool,
    has_delivered: bool,
    /// The size of the last change that was too large, and when. Each refusal costs new connections.
    too_large: Option<(usize, Instant)>,
    replay: Replay,
    /// How many partitions the sink uses of each topic.
    partitions: HashMap<String, usize>,
    next_check: Instant,
    next_settings: Instant,
    reading: Option<JoinHandle<Result<[Settings; 2], String>>>,
}

impl Kafka {
    pub(crate) fn new(options: KafkaOptions) -> Result<Self> {
        let password = options.sasl.iter().map(|it| &it.password_file);
        let files = Files::new(options.tls.iter().flat_map(|it| it.files()).chain(password));
        Ok(Self {
            config: Config::read(&options)?,
            options: Arc::new(options),
            files,
            client: None,
            is_idempotent: true,
            has_connected: false,
            has_delivered: false,
            too_large: None,
            replay: Replay::default(),
            partitions: HashMap::new(),
            next_check: Instant::now(),
            next_settings: Instant::now(),
            reading: None,
        })
    }

    pub(crate) fn options(&self) -> &KafkaOptions {
        &self.options
    }

    pub(crate) fn resume(&mut self, position: &Position, monitor: &Monitor) {
        self.replay.resume(position);
        (self.next_check, self.next_settings) = (Instant::now(), Instant::now());
        monitor.warn(self.replay.warnings(&self.options));
    }

    pub(crate) fn note_flaw(&mut self, flaw: &str, monitor: &Monitor) {
        if self.replay.topic.as_mut().is_some_and(|it| it.flaws.insert(flaw.to_owned())) {
            monitor.warn(self.replay.warnings(&self.options));
        }
    }

    pub(crate) fn topic(&self) -> Option<Topic> {
        self.replay.topic.clone()
    }

    pub(crate) async fn send(
        &mut self,
        batch: &mut Batch<'_>,
        monitor: &Monitor,
    ) -> Result<(), Failure> {
        let options = self.options.clone();
        let records = Record::all(batch.events, batch.refusal, &options);
        // The limit applies after compression.
        let size = (records.first())
            .filter(|it| batch.events.len() == 1 && !options.gzip && it.topic == options.topic)
            .map(|it| it.key.len() + it.value.as_ref().map_or(0, |value| value.len()));
        if let Some((size, (limit, since))) = size.zip(self.too_large)
            && limit <= size
            && since.elapsed() < LIMIT_MEMORY
        {
            return Err(Failure::TooLarge);
        }
        if let Some(config) = self.files.renew(monitor, || Config::read(&options)) {
            (self.config, self.client) = (config, None);
        }
        let mut client = match self.client.take() {
            Some(client) => {
                // Brokers close idle connections.
                client.take_trouble();
                client
            }
            None => {
                self.next_check = Instant::now();
                Client::start(&self.config, self.is_idempotent, Context::new(&options))
                    .map_err(|it| temporary_if(self.has_connected, it))?
            }
        };
        let result = async {
            let has_connected = self.has_connected;
            self.check(&client, monitor).await.map_err(|it| temporary_if(has_connected, it))?;
            let adds_elements = batch.events.iter().any(|event| event.kind == Kind::Element);
            self.replay.check_retention(&options, adds_elements)?;
            let has_delivered = self.has_delivered;
            let produced = self.produce(&mut client, &records, &mut batch.acknowledged, monitor);
            produced.await.map_err(|it| temporary_if(has_delivered, it))
        };
        let result = result.await;
        match (&result, size) {
            (Ok(()), _) => self.client = Some(client),
            (Err(Failure::TooLarge), Some(size)) => self.too_large = Some((size, Instant::now())),
            (Err(Failure::Lost(_) | Failure::Gap(_) | Failure::Unfit(_)), _) => {}
            (Err(_), _) if client.lacks_idempotence() => {
                self.is_idempotent = false;
                return Err(Failure::transient(
                    "Kafka does not allow idempotent writes, so retries may repeat records from now on",
                ));
            }
            (Err(_), _) => {}
        }
        result
    }

    /// Checks the topics, if that is due.
    async fn check(&mut self, client: &Client, monitor: &Monitor) -> Result<(), Failure> {
        if self.next_check > Instant::now() {
            return Ok(());
        }
        let Self { options, files, config, replay, partitions, .. } = self;
        let check = async {
            for topic in options.topics() {
                let leaders = client.leaders(topic).await?;
                let count = match *topic == options.topic {
                    true => replay.check(client, options, &leaders).await?,
                    false => leaders.len(),
                };
                partitions.insert(topic.clone(), count);
            }
            Ok(())
        };
        let mut supervisor = Supervisor::new(client, options, files, config, monitor);
        let checked = tokio::select! {
            checked = check => checked,
            failure = supervisor.run() => Err(failure),
        };
        checked.map_err(|it| supervisor.explain(it))?;
        self.check_settings().await;
        (self.has_connected, self.next_check) = (true, Instant::now() + CHECK_INTERVAL);
        monitor.warn(self.replay.warnings(&self.options));
        Ok(())
    }

    async fn check_settings(&mut self) {
        if self.next_settings > Instant::now() {
            return;
        }
        let topics = [&self.options.topic[..], &self.options.notice_topic];
        let reading = self.reading.get_or_insert_with(|| read_settings(&self.config, topics));
        let Ok(found) = timeout(SETTINGS_WAIT, reading).await else { return };
        self.reading = None;
        let found = found.unwrap_or_else(|error| Err(error.to_string()));
        if found.is_ok() {
            self.next_settings = Instant::now() + SETTINGS_INTERVAL;
        }
        // One failure does not withdraw what is known.
        if found.is_ok() || !matches!(self.replay.settings, Some(Ok(_))) {
            self.replay.settings = Some(found);
        }
    }

    /// Sends the records in rounds, so that none can overtake a refused one of its key.
    async fn produce(
        &mut self,
        client: &mut Client,
        records: &[Record<'_>],
        acknowledged: &mut [bool],
        monitor: &Monitor,
    ) -> Result<(), Failure> {
        let partitions = records.iter().map(|it| it.partition(self.partitions[it.topic]));
        let records = Vec::from_iter(records.iter().zip(partitions));
        let (mut offsets, mut result) = (Vec::new(), Ok(()));
        while result.is_ok() && offsets.len() < records.len() {
            let rest = &records[offsets.len()..];
            let round = &rest[..round_size(rest, client)];
            let stored;
            (stored, result) = self.round(client, round, monitor).await;
            self.note(client, round, &stored, monitor)?;
            offsets.extend(stored);
        }
        // What follows a failed record of the same key is sent again, so that the key ends with its last event.
        let mut failed_keys = HashSet::new();
        for (index, (record, _)) in records.iter().enumerate() {
            if offsets.get(index).is_none_or(Option::is_none) {
                failed_keys.insert(&record.key);
            }
            acknowledged[record.index] = !failed_keys.contains(&record.key);
        }
        result
    }

    /// Returns the offset of each record that was acknowledged.
    async fn round(
        &self,
        client: &Client,
        records: &[(&Record<'_>, i32)],
        monitor: &Monitor,
    ) -> (Vec<Option<i64>>, Result<(), Failure>) {
        let mut offsets = vec![None; records.len()];
        let (mut outcomes, mut failures) = (FuturesUnordered::new(), Vec::new());
        for (index, &(record, partition)) in records.iter().enumerate() {
            match client.produce(record, partition) {
                Ok(outcome) => outcomes.push(outcome.map(move |it| (index, it))),
                Err(failure) => {
                    failures.push(failure);
                    break;
                }
            }
        }
        let collect = async {
            while let Some((index, outcome)) = outcomes.next().await {
                match outcome {
                    Ok(offset) => offsets[index] = Some(offset),
                    Err(failure) => failures.push(failure),
                }
            }
        };
        let mut supervisor =
            Supervisor::new(client, &self.options, &self.files, &self.config, monitor);
        tokio::select! {
            () = collect => {}
            // The login has worked for the check.
            failure = supervisor.run() => failures.push(temporary_if(true, failure)),
        }
        // A refusal also fails the records behind it, with another error.
        let first = failures.into_iter().min_by_key(|it| matches!(it, Failure::Transient { .. }));
        (offsets, first.map_or(Ok(()), |it| Err(supervisor.explain(it))))
    }

    fn note(
        &mut self,
        client: &mut Client,
        records: &[(&Record<'_>, i32)],
        offsets: &[Option<i64>],
        monitor: &Monitor,
    ) -> Result<(), Failure> {
        let (mut changes, mut has_elements, mut places) = (Vec::new(), false, HashSet::new());
        for (&(record, partition), offset) in records.iter().zip(offsets) {
            let Some(offset) = *offset else { continue };
            if places.insert((record.topic, partition)) {
                client.note_acknowledgement(record.topic, partition);
            }
            if record.topic == self.options.topic {
                changes.push((partition, offset));
                has_elements |= record.event.kind == Kind::Element;
            }
        }
        self.has_delivered |= !changes.is_empty();
        self.replay.advance(&changes, has_elements)?;
        if has_elements {
            monitor.warn(self.replay.warnings(&self.options));
        }
        Ok(())
    }
}

/// How many of the first records may be sent without waiting for each other; at least one.
fn round_size(records: &[(&Record<'_>, i32)], client: &Client) -> usize {
    // The end of a snapshot is the last event of its batch, and must not overtake the changes.
    let records = match records {
        [rest @ .., (last, _)] if !rest.is_empty() && last.event.kind == Kind::Notice => rest,
        _ => records,
    };
    let mut keys = HashSet::new();
    let repeated = records.iter().position(|&(record, partition)| {
        // A tombstone may overtake its own deletion.
        !keys.insert((record.topic, &record.key))
            && record.value.is_some()
            && !client.keeps_order(record.topic, partition)
    });
    repeated.unwrap_or(records.len())
}

fn temporary_if(has_worked: bool, failure: Failure) -> Failure {
    match failure {
        Failure::Permanent(cause) if has_worked => Failure::transient(cause),
        failure => failure,
    }
}
