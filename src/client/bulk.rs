//! Writes many keys at a much lower cost for each than single calls.
//!
//! The writes of a shard share commits, each of which is one call and one command in the Raft log.
//! Several are in flight at a time, each in a task of its own.
//!
//! Invariants:
//! * The writes of a key are applied in their order, each at most once: a commit keeps its request
//!   id in all attempts, and a key is never in two commits in flight.
//! * Every write is either acknowledged or reported as failed.
//! * Memory is bounded, in writes and in bytes.
//!
//! Modules: `queue` forms the batches, `write` applies them, `parts` writes the largest documents,
//! `window` counts the acknowledged writes, `pace` limits the unfinished ones.

mod pace;
mod parts;
mod queue;
mod window;
mod write;

use crate::error::{Error, Result};
use crate::keyspace::Keyspace;
use crate::mutate::Operations;
use crate::types::IntoBytes;
use bytes::Bytes;
use pace::Pace;
use queue::{Batch, Queue};
use std::collections::VecDeque;
use std::time::{Duration, SystemTime};
use tokio::task::JoinSet;
use tokio::time::Instant;
use window::Window;
use write::{Change, Target, Write, has_expired, write_batch};

/// Maximum size of a batch, unless the client's limit for messages is low. With larger ones, a log
/// entry would hold only one.
const BATCH_BYTES_MAX: usize = 128 << 10;

/// A batch, its failures, and the time that it took.
type Finished = (Batch, Vec<FailedWrite>, Duration);

/// Puts, mutates and deletes many keys: see [`Keyspace::bulk_writer`].
///
/// [`put`](Self::put) and [`delete`](Self::delete) accept a write and return, usually before it is
/// sent. They wait while too many are unfinished. [`flush`](Self::flush) waits for all of them; call
/// it at the end, and before a pause, because writes are sent only during calls. Each write is as
/// durable as a single one, and is retried in the same way, until the client's deadline.
///
/// Writes to different keys may be applied in any order. A key that is written again and again is
/// no faster than with single puts, because each of its writes waits for the previous one. Only
/// mutations of a key share a commit.
///
/// Each write is either acknowledged, or reported as failed by one of the next calls. After a
/// failure, the writer continues with all other writes.
///
/// Contexts and `ack_regions` are not supported. To wait for other
/// regions, write in a session, then call [`Keyspace::await_replication`].
///
/// Cancel safety: if the future of a `put` or `delete` is dropped, the write was not accepted. If
/// the writer is dropped, the outcome of its unfinished writes is unknown.
#[derive(Debug)]
#[must_use = "writes nothing by itself"]
pub struct BulkWriter {
    keys: Keyspace,
    queue: Queue,
    window: Window,
    pace: Pace,
    in_flight: JoinSet<Finished>,
    /// Not reported yet.
    failed: VecDeque<FailedWrite>,
    skips_expired: bool,
    is_oversized: bool,
    expired: u64,
}

/// A write that a [`BulkWriter`] accepted, and that was not acknowledged.
#[derive(Clone, Debug, thiserror::Error)]
#[error("writing key \"{}\": {error}", key.escape_ascii())]
pub struct FailedWrite {
    /// The number of writes that the writer had accepted before this one.
    pub number: u64,
    pub key: Bytes,
    pub error: Error,
}

impl BulkWriter {
    pub(crate) fn new(keys: Keyspace) -> Self {
        let message_bytes_max = keys.client.inner.config.max_message_bytes;
        Self {
            pace: Pace::new(keys.client.deadline(None)),
            keys,
            // Leaves room for the overhead of each write.
            queue: Queue::new(BATCH_BYTES_MAX.min(message_bytes_max / 2)),
            window: Window::default(),
            in_flight: JoinSet::new(),
            failed: VecDeque::new(),
            skips_expired: false,
            is_oversized: false,
            expired: 0,
        }
    }

    /// As [`Put::oversized`](crate::Put::oversized), for all puts.
    ///
    /// A document that is too large for one request is written in parts. That needs the right to read,
    /// and after a failure the key may have only some of the fields.
    pub fn oversized(mut self) -> Self {
        self.is_oversized = true;
        self
    }

    /// Counts a write as acknowledged if the region rejects it with `TTL_INVALID` because
    /// the deadline has passed. The key keeps its earlier value.
    pub fn skip_expired(mut self) -> Self {
        self.skips_expired = true;
        self
    }

    /// Stores a value, replacing all versions that the region holds.
    ///
    /// # Errors
    /// An earlier write failed. This one is accepted nevertheless.
    pub async fn put(
        &mut self,
        key: impl IntoBytes,
        value: impl IntoBytes,
    ) -> Result<(), FailedWrite> {
        self.write(key.into_bytes(), Change::Put(value.into_bytes())).await
    }

    /// Stores a value that expires at `time`. The write fails with `TTL_INVALID` if that has passed.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn put_until(
        &mut self,
        key: impl IntoBytes,
        value: impl IntoBytes,
        time: SystemTime,
    ) -> Result<(), FailedWrite> {
        self.write(key.into_bytes(), Change::PutUntil(value.into_bytes(), time)).await
    }

    /// Stores a value that expires `ttl` after a node received it.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn put_for(
        &mut self,
        key: impl IntoBytes,
        value: impl IntoBytes,
        ttl: Duration,
    ) -> Result<(), FailedWrite> {
        self.write(key.into_bytes(), Change::PutFor(value.into_bytes(), ttl)).await
    }

    /// Replaces the versions of a key by concurrent values, each with its optional expiry time. The
    /// last one is the newest. Values that have expired are left out.
    ///
    /// This reads the key, and writes each value with a call of its own. So it needs the right to
    /// read, and after a failure the key may have only some of the values.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn put_siblings(
        &mut self,
        key: impl IntoBytes,
        values: Vec<(Bytes, Option<SystemTime>)>,
    ) -> Result<(), FailedWrite> {
        self.write(key.into_bytes(), Change::PutSiblings(values)).await
    }

    /// Applies typed operations to a key atomically.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn mutate(
        &mut self,
        key: impl IntoBytes,
        operations: Operations,
    ) -> Result<(), FailedWrite> {
        self.write(key.into_bytes(), Change::Mutate(operations.into_proto())).await
    }

    /// Brings a counter to this sum without deleting it, which the rule `bounded` requires.
    ///
    /// This reads the key, and adds the difference with a call of its own. So it needs the right to
    /// read, and additions that the read does not see remain on top of the sum.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn adjust_counter(
        &mut self,
        key: impl IntoBytes,
        sum: i64,
    ) -> Result<(), FailedWrite> {
        self.write(key.into_bytes(), Change::AdjustCounter(sum)).await
    }

    /// Deletes a key. Deleting an absent key succeeds.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn delete(&mut self, key: impl IntoBytes) -> Result<(), FailedWrite> {
        self.write(key.into_bytes(), Change::Delete).await
    }

    /// Waits until all accepted writes are finished. Cancel safe.
    ///
    /// # Errors
    /// A write failed. Others may be unfinished or have failed, too: call again to wait for them.
    pub async fn flush(&mut self) -> Result<(), FailedWrite> {
        loop {
            self.report_failure()?;
            let Some(finished) = self.in_flight.join_next().await else { return Ok(()) };
            self.finish(finished);
        }
    }

    /// The number of leading writes that are acknowledged: those before the first one that is
    /// unfinished or has failed. An interrupted sequence of writes can be continued after them.
    pub fn acknowledged(&self) -> u64 {
        self.window.acknowledged()
    }

    /// The number of writes that [`skip_expired`](Self::skip_expired) has left out.
    pub fn expired(&self) -> u64 {
        self.expired
    }

    async fn write(&mut self, key: Bytes, change: Change) -> Result<(), FailedWrite> {
        let mut write = Write { number: 0, key, change };
        while self.window.is_full() || self.pace.bytes_max() < self.queue.bytes() + write.bytes() {
            let Some(finished) = self.in_flight.join_next().await else { break };
            self.finish(finished);
        }
        while let Some(finished) = self.in_flight.try_join_next() {
            self.finish(finished);
        }
        let shard = self.keys.client.shard_of(&write.key);
        write.number = self.window.add();
        if let Some(batch) = self.queue.add(shard, write) {
            self.send(batch);
        }
        self.report_failure()
    }

    fn send(&mut self, batch: Batch) {
        let target = Target { keys: self.keys.clone(), is_oversized: self.is_oversized };
        self.in_flight.spawn(async move {
            let started = Instant::now();
            let failed = write_batch(&target, &batch.writes).await;
            (batch, failed, started.elapsed())
        });
    }

    fn finish(&mut self, finished: Result<Finished, tokio::task::JoinError>) {
        // No task is aborted while the writer exists.
        let (batch, mut failed, took) =
            finished.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
        if self.skips_expired {
            self.expired +=
                failed.extract_if(.., |it| has_expired(it, &batch.writes)).count() as u64;
        }
        failed.iter().for_each(|failed| self.window.fail(failed.number));
        batch.writes.iter().for_each(|write| self.window.finish(write.number));
        self.failed.extend(failed);
        self.pace.finished(batch.writes.iter().map(Write::bytes).sum(), took, Instant::now());
        if let Some(next) = self.queue.finish(&batch) {
            self.send(next);
        }
    }

    fn report_failure(&mut self) -> Result<(), FailedWrite> {
        self.failed.pop_front().map_or(Ok(()), Err)
    }
}
