//! The state of sinks, as they have last stored it, and its deletion.

use futures::TryStreamExt;
use serde::{Deserialize, Serialize};
use tombolo_client::{Client, Keyspace, Version};
use tombolo_json::unbase64;

use crate::{
    Error, Result, now_ms,
    position::Record,
    registration::{Registration, reader_name},
    starts::FirstStarts,
};

/// What a process reports about itself.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Report {
    /// The region from which it reads.
    pub region: String,
    /// The brokers and topic, or the webhook's host.
    pub receiver: String,
    /// Tells webhooks with different hosts or paths apart, and from Kafka. Empty before release 0.7.
    pub receiver_hash: String,
    /// The age of the oldest write in the current batch; 0 if there is nothing to deliver.
    pub lag_ms: u64,
    /// Events that the receiver has acknowledged since the process started.
    pub delivered: u64,
    /// Events that were sent without some values, because they were too large.
    pub shortened: u64,
    /// Events that were dropped as the operator has asked.
    pub skipped: u64,
    /// Refused events that are in the dead-letter topic or file.
    pub dead_letters: u64,
    /// The id of the last event of these three kinds, and the reason.
    pub last_refusal: Option<String>,
    /// Shards for which the region lacks writes that were already delivered.
    pub shards_waiting: u64,
    /// Why the last attempt has failed, unless a later one has succeeded.
    pub error: Option<String>,
    /// What keeps the topics in Kafka from being an exact copy.
    pub warnings: Vec<String>,
}

/// What a sink is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Snapshot,
    Streaming,
    /// The receiver does not accept a batch.
    Retrying,
    /// Some shards wait for writes of another region.
    Waiting,
    Stopped,
    /// Stopped by an error.
    Failed,
    /// The process has not renewed its lease.
    Unresponsive,
}

impl State {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Snapshot => "snapshot",
            Self::Streaming => "streaming",
            Self::Retrying => "retrying",
            Self::Waiting => "waiting",
            Self::Stopped => "stopped",
            Self::Failed => "failed",
            Self::Unresponsive => "unresponsive",
        }
    }
}

/// One sink.
#[derive(Clone, Debug)]
pub struct Status {
    pub name: String,
    pub namespace: String,
    pub state: State,
    /// The process that has the lease.
    pub process: Option<String>,
    pub shards_in_snapshot: u64,
    /// Whether it has ever stored keys in this state namespace that an erasure of theirs does not reach.
    pub has_plain_keys: bool,
    /// The time of the report, in milliseconds since the Unix epoch.
    pub update_ms: u64,
    pub report: Report,
}

/// Reads the sink with this name, or all sinks, from a state namespace.
///
/// # Errors
/// As any read, and if the key `name` is not a position. A listing omits such keys.
pub async fn status(state: &Keyspace, name: Option<&str>) -> Result<Vec<Status>> {
    if let Some(name) = name {
        return state.get(name).await?.versions.iter().map(|it| decode(state, name, it)).collect();
    }
    let (mut entries, mut sinks) = (state.scan().stream(), Vec::new());
    while let Some(entry) = entries.try_next().await? {
        let name = String::from_utf8_lossy(&entry.key);
        sinks.extend(entry.versions.iter().filter_map(|it| decode(state, &name, it).ok()));
    }
    Ok(sinks)
}

/// Whether a sink has a position, or had one that was not deleted with [`delete`].
///
/// # Errors
/// As [`status`].
pub async fn exists(state: &Keyspace, name: &str) -> Result<bool> {
    let has_position = !status(state, Some(name)).await?.is_empty();
    Ok(has_position || !FirstStarts::of(state, name).regions().await?.is_empty())
}

/// Deletes the position of a sink, and lets the contacted region trim the changes that it has kept for the sink.
///
/// # Errors
/// As any write, and if the sink is running.
pub async fn delete(client: &Client, state: &Keyspace, name: &str) -> Result<()> {
    let got = state.get(name).await?;
    let starts = FirstStarts::of(state, name);
    let Some(version) = got.versions.first() else { return starts.forget(None).await };
    let running = || Error::Other(format!("the sink `{name}` is running; stop it first"));
    let sink = decode(state, name, version)?;
    if sink.process.is_some() && sink.state != State::Unresponsive {
        return Err(running());
    }
    let prefix = unbase64(&Record::decode(name, &version.value)?.prefix).unwrap_or_default();
    let reader = reader_name(state.name(), name);
    match Registration::new(client, reader, &sink.namespace, prefix).release().await {
        Ok(()) | Err(tombolo_client::Error::NotFound { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    let outcome = state.commit().check_dot(name, version.dot).delete(name).await?;
    if outcome.committed { starts.forget(None).await } else { Err(running()) }
}

fn decode(keys: &Keyspace, name: &str, version: &Version) -> Result<Status> {
    let Record { namespace, owner, stored, report, .. } = Record::decode(name, &version.value)?;
    let (update_ms, shards_in_snapshot) = (version.time.physical_ms(), stored.shards_in_snapshot());
    let state = match &owner {
        None if report.error.is_some() => State::Failed,
        None => State::Stopped,
        Some(owner) if owner.lease_ms < now_ms().saturating_sub(update_ms) => State::Unresponsive,
        Some(_) if report.error.is_some() => State::Retrying,
        Some(_) if report.shards_waiting > 0 => State::Waiting,
        Some(_) if shards_in_snapshot > 0 => State::Snapshot,
        Some(_) => State::Streaming,
    };
    let (name, process) = (name.to_owned(), owner.map(|it| it.process));
    let has_plain_keys = stored.has_plain_keys(keys.name());
    Ok(Status {
        name,
        namespace,
        state,
        process,
        shards_in_snapshot,
        has_plain_keys,
        update_ms,
        report,
    })
}
