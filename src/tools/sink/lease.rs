//! Stores the position, and keeps other processes of the same sink waiting.
//!
//! Every write of the record checks its previous dot, and renews the lease. Another process takes over
//! if it sees no write for the whole lease. The owner stops after two thirds of that time, counted from
//! before its last write. So no clocks are compared.
//!
//! The record replicates, but only the region that has stored it knows that it is the latest. So a process in another
//! region does not take over, unless the operator accepts that. During a partition, each side can then have an owner.
//! Afterwards, one of them finds the other's record, and stops. The same can happen at a sink's first start, which has no
//! region yet; then the other owner stops, too (`starts`).

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};
use tombolo_client::{Dot, Keyspace, Version, proto::GetClusterResponse};

use crate::{
    Error, Options, Result,
    monitor::Monitor,
    now_ms,
    position::{FORMAT, Owner, Position, Record, RegionLife, Shard, Topic},
    run::tree_of,
    seal::Sealer,
    starts::FirstStarts,
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const STARTS_INTERVAL: Duration = Duration::from_secs(3);
const SAVE_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// The right to deliver, in one region.
pub(crate) struct Lease<'a> {
    keys: Keyspace,
    sealer: Sealer,
    options: &'a Options,
    owner: &'a Owner,
    monitor: &'a Monitor,
    region: String,
    life: RegionLife,
    starts: FirstStarts,
    /// See [`Record::first_region`].
    first_region: String,
    /// That of the last write.
    stored_token: Mutex<String>,
    /// The position that the next write stores.
    pub(crate) position: Mutex<Position>,
    /// The dot of the record, if it exists. Locked during a write.
    dot: tokio::sync::Mutex<Option<Dot>>,
    held_until: Mutex<Instant>,
}

impl<'a> Lease<'a> {
    /// Waits until no other process has the lease, and takes it. `held_in`: where this process has last had it.
    pub(crate) async fn acquire(
        keys: Keyspace,
        sealer: Sealer,
        options: &'a Options,
        owner: &'a Owner,
        monitor: &'a Monitor,
        cluster: &GetClusterResponse,
        held_in: Option<&str>,
    ) -> Result<Self> {
        let mut lease = Self {
            starts: FirstStarts::of(&keys, &options.name),
            first_region: cluster.region.clone(),
            keys,
            sealer,
            options,
            owner,
            monitor,
            region: cluster.region.clone(),
            life: RegionLife::of(cluster),
            stored_token: Mutex::default(),
            position: Mutex::default(),
            dot: tokio::sync::Mutex::default(),
            held_until: Mutex::new(Instant::now()),
        };
        let start = || Position::start(tree_of(cluster).founding().into(), now_ms());
        loop {
            let (dot, record) = lease.wait_until_free().await?.unzip();
            let started_in = lease.starts.regions().await?;
            let earlier =
                started_in.iter().find(|region| **region == lease.region).or(started_in.first());
            let first_region = match &record {
                Some(record) => record.first_region.as_ref(),
                None => earlier,
            };
            lease.first_region.clone_from(first_region.unwrap_or(&cluster.region));
            *lease.position.lock() = match (record, held_in.or(earlier.map(String::as_str))) {
                (Some(record), _) => lease.position_of(record)?,
                (None, Some(region)) => {
                    lease.check_region(region)?;
                    start().after_gap("its position was deleted, or has not reached this region")
                }
                (None, None) => start(),
            };
            *lease.dot.lock().await = dot;
            match lease.write(Some(owner)).await {
                Ok(()) => {
                    if !started_in.contains(&lease.first_region) {
                        lease.starts.add(&lease.first_region).await?;
                    }
                    return Ok(lease);
                }
                Err(Error::LeaseLost(_)) => sleep(POLL_INTERVAL).await,
                Err(error) => return Err(error),
            }
        }
    }

    fn position_of(&self, record: Record) -> Result<Position> {
        let position = self.sealer.open(record.stored, self.monitor);
        let is_other_life = record.life.is_some_and(|life| life.differs_from(self.life));
        if record.report.region == self.region && is_other_life {
            return Ok(position.after_gap("its region was recovered, restored or created again"));
        }
        let known = record.report.receiver_hash;
        let may_be_new = !known.is_empty() && known != self.monitor.report().receiver_hash;
        let has_delivered = position.shards.values().any(Shard::has_seen_any);
        if !may_be_new || !has_delivered || self.options.is_same_receiver {
            return Ok(position);
        }
        // The position stays, so that the operator can correct the address.
        let cause =
            "it has another address than before; if it is the same webhook, add --same-receiver";
        match self.options.accepts_gaps {
            true => Ok(position.after_gap(cause)),
            false => Err(Error::Gap(cause.to_owned())),
        }
    }

    /// Waits until another region is known to have started this sink without this position.
    pub(crate) async fn find_second_start(&self) -> Error {
        if self.options.accepts_other_regions {
            return std::future::pending().await;
        }
        loop {
            // The watch and the renewals report a region that fails.
            let regions = self.starts.regions().await.unwrap_or_default();
            if let Some(other) = regions.iter().find(|region| **region != self.first_region) {
                return Error::StartOver(format!(
                    "the sink was also started in region {other}, so older changes may have replaced newer ones"
                ));
            }
            sleep(STARTS_INTERVAL).await;
        }
    }

    fn check_region(&self, last: &str) -> Result<()> {
        if last == self.region || last.is_empty() || self.options.accepts_other_regions {
            return Ok(());
        }
        Err(Error::OtherRegion(last.to_owned()))
    }

    pub(crate) fn stored_token(&self) -> String {
        self.stored_token.lock().clone()
    }

    /// Returns the record, if there is one.
    async fn wait_until_free(&self) -> Result<Option<(Dot, Record)>> {
        let mut unchanged: Option<(Dot, Instant)> = None;
        loop {
            let asked = Instant::now();
            let got = self.keys.get(&self.options.name).await?;
            let Some(version) = got.versions.first() else { return Ok(None) };
            let record = self.decode(version)?;
            self.check_region(&record.report.region)?;
            let is_other = |owner: &Owner| owner.id != self.owner.id && !self.is_instance(owner);
            let other = record.owner.clone().filter(is_other);
            let Some(other) = other else { return Ok(Some((version.dot, record))) };
            match unchanged {
                Some((dot, since)) if dot == version.dot => {
                    if Duration::from_millis(other.lease_ms) <= asked.duration_since(since) {
                        return Ok(Some((dot, record)));
                    }
                }
                Some(_) => unchanged = Some((version.dot, Instant::now())),
                None => {
                    self.monitor.log(format!("waiting: {} runs this sink", other.process));
                    unchanged = Some((version.dot, Instant::now()));
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn is_instance(&self, other: &Owner) -> bool {
        other.instance.is_some() && other.instance == self.owner.instance
    }

    fn decode(&self, version: &Version) -> Result<Record> {
        let Options { name, namespace, prefix, .. } = self.options;
        let record = Record::decode(name, &version.value)?;
        let difference = if record.namespace != *namespace {
            format!("the namespace `{}`", record.namespace)
        } else if record.prefix != tombolo_json::base64(prefix) {
            "another prefix".to_owned()
        } else {
            return Ok(record);
        };
        Err(Error::Options(format!("the sink `{name}` delivers {difference}; choose another name")))
    }

    /// Stores the position. Retries until the caller gives up, which [`Self::expired`] tells it to.
    pub(crate) async fn save(&self) -> Result<()> {
        loop {
            match self.write(Some(self.owner)).await {
                Err(Error::Database(error)) if error.is_retryable() => sleep(POLL_INTERVAL).await,
                result => return result,
            }
        }
    }

    /// Replaces the position by the start of a snapshot of all shards, with a gap before it.
    pub(crate) async fn start_over(&self, topic: Option<Topic>, cause: &str) -> Result<()> {
        let last = Position { topic, ..self.position.lock().clone() };
        *self.position.lock() = last.after_gap(cause);
        self.write(Some(self.owner)).await?;
        self.starts.forget(Some(&self.first_region)).await
    }

    /// Stores the position at intervals, until that fails.
    pub(crate) async fn renew(&self) -> Error {
        let interval = SAVE_INTERVAL_MAX.min(self.options.lease / 6);
        loop {
            // With jitter, so that two owners do not overwrite each other in lockstep.
            sleep(interval.mul_f64(rand::random_range(0.5..=1.0))).await;
            if let Err(error) = self.save().await {
                return error;
            }
        }
    }

    /// Waits until the last write is too long ago.
    pub(crate) async fn expired(&self) -> Error {
        loop {
            let until = *self.held_until.lock();
            if until <= Instant::now() {
                return Error::LeaseLost("the position could not be stored in time".to_owned());
            }
            sleep_until(until).await;
        }
    }

    /// Stores the position, and lets another process continue at once.
    pub(crate) async fn release(&self) -> Result<()> {
        self.write(None).await
    }

    async fn write(&self, owner: Option<&Owner>) -> Result<()> {
        let Options { name, namespace, prefix, lease, .. } = self.options;
        let mut dot = self.dot.lock().await;
        let position = self.position.lock().clone();
        let token = position.token.clone();
        let record = Record {
            format: FORMAT,
            namespace: namespace.clone(),
            prefix: tombolo_json::base64(prefix),
            owner: owner.cloned(),
            stored: self.sealer.seal(position)?,
            report: self.monitor.report(),
            life: Some(self.life),
            first_region: Some(self.first_region.clone()),
        };
        let value = serde_json::to_vec(&record).map_err(|error| Error::Other(error.to_string()))?;
        loop {
            let sent = Instant::now();
            let commit = match *dot {
                Some(dot) => self.keys.commit().check_dot(name, dot),
                None => self.keys.commit().check_absent(name),
            };
            let outcome = commit.put(name, &value).await?;
            if let Some(written) = outcome.results.first() {
                *dot = Some(written.dot);
                *self.stored_token.lock() = token;
                *self.held_until.lock() = sent + *lease * 2 / 3;
                return Ok(());
            }
            let Some(found) = outcome.failed.iter().flat_map(|it| &it.versions).next() else {
                return Err(Error::LeaseLost("the position was deleted".to_owned()));
            };
            match self.decode(found)?.owner {
                // A write whose outcome was unknown, or that this process made in another region.
                Some(it) if it.id == self.owner.id && *dot != Some(found.dot) => {
                    *dot = Some(found.dot);
                }
                other => return Err(self.lost_to(other)),
            }
        }
    }

    fn lost_to(&self, other: Option<Owner>) -> Error {
        let is_held = Instant::now() < *self.held_until.lock();
        match other {
            // If this process waited, the two would replace each other forever.
            Some(other) if is_held && self.is_instance(&other) => Error::Other(format!(
                "{} has replaced this process, because it has the same --instance",
                other.process
            )),
            Some(other) => Error::LeaseLost(format!("{} has taken over", other.process)),
            None => Error::LeaseLost("another process has stored the position".to_owned()),
        }
    }
}

/// Frees the lease if this process has it, and keeps the stored position.
pub(crate) async fn abandon(keys: &Keyspace, name: &str, owner: &Owner) -> Result<()> {
    let got = keys.get(name).await?;
    let Some(version) = got.versions.first() else { return Ok(()) };
    let mut record = Record::decode(name, &version.value)?;
    if record.owner.take().is_some_and(|it| it.id == owner.id) {
        let value = serde_json::to_vec(&record).map_err(|error| Error::Other(error.to_string()))?;
        keys.commit().check_dot(name, version.dot).put(name, value).await?;
    }
    Ok(())
}
