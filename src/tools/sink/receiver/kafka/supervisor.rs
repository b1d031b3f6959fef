//! Says why a call to Kafka waits, and ends it if waiting does not help.

use std::{collections::HashSet, time::Duration};

use tokio::time::{Instant, sleep};

use super::{
    KafkaOptions,
    client::Client,
    config::Config,
    trouble::{explain, no_leader},
};
use crate::{
    monitor::Monitor,
    receiver::{Failure, files::Files},
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often a silent wait, or the same failure, is reported.
const REPORT_INTERVAL: Duration = Duration::from_secs(20);
/// How long a failed producer waits for the answers to its last requests.
const DRAIN_TIME: Duration = Duration::from_secs(5);

pub(super) struct Supervisor<'a> {
    client: &'a Client,
    options: &'a KafkaOptions,
    files: &'a Files,
    config: &'a Config,
    monitor: &'a Monitor,
    /// The last failure that the library has reported.
    cause: Option<String>,
}

impl<'a> Supervisor<'a> {
    pub(super) const fn new(
        client: &'a Client,
        options: &'a KafkaOptions,
        files: &'a Files,
        config: &'a Config,
        monitor: &'a Monitor,
    ) -> Self {
        Self { client, options, files, config, monitor, cause: None }
    }

    /// Reports the failures that the library retries, and returns one that ends the attempt.
    pub(super) async fn run(&mut self) -> Failure {
        let started = Instant::now();
        let (mut reported, mut since) = (HashSet::new(), started);
        loop {
            sleep(POLL_INTERVAL).await;
            if self.client.lacks_idempotence() {
                return Failure::transient("Kafka does not allow idempotent writes");
            }
            if let Some(cause) = self.client.fatal_error() {
                sleep(DRAIN_TIME).await;
                return Failure::transient(cause);
            }
            match self.client.take_trouble() {
                Some(Failure::Transient { cause, .. }) => {
                    let cause = self.cause.insert(self.config.expiry.explain(cause));
                    if reported.insert(cause.clone()) {
                        self.monitor.failed(cause.clone(), "still trying");
                    }
                }
                Some(failure) => return failure,
                None => {}
            }
            // The next attempt reads the renewed files.
            if let Some(cause) = self.cause.as_ref().filter(|_| self.files.have_changed()) {
                return Failure::transient(cause);
            }
            if since.elapsed() >= REPORT_INTERVAL {
                // The library repeats a failure of a connection only twice a minute.
                let cause = self.leaderless().await.or_else(|| self.cause.clone());
                let silence = || format!("Kafka has not answered in {:.0?}", started.elapsed());
                self.monitor.failed(cause.unwrap_or_else(silence), "still trying");
                since = Instant::now();
            }
        }
    }

    /// The library waits for a leader without a word.
    async fn leaderless(&self) -> Option<String> {
        for topic in self.options.topics() {
            let partition = match self.client.leaders(topic).await {
                Ok(leaders) => leaders.iter().position(|has_leader| !has_leader),
                Err(Failure::Permanent(cause)) => return Some(cause),
                Err(_) => return None,
            };
            if let Some(partition) = partition {
                return Some(no_leader(topic, partition));
            }
        }
        None
    }

    /// A reported failure says more than the timeout or the purge that it has caused.
    pub(super) fn explain(&self, mut failure: Failure) -> Failure {
        if let Failure::Transient { cause, .. } = &mut failure
            && let Some(earlier) =
                self.client.fatal_error().map(|it| explain(&it)).or_else(|| self.cause.clone())
        {
            *cause = earlier;
        }
        failure
    }
}
