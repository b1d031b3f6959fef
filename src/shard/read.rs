//! Reads at a chosen consistency level.
//!
//! [`Shard::prepare_read`] first ensures that this replica is recent enough, then the caller reads
//! from it. The data can be newer than requested, never older.
//!
//! A replica that has applied a read index contains everything that was acknowledged before the
//! index was requested. The latest such time is kept ([`Shard::record_fresh`]), so that most reads
//! with a bounded staleness need no request to the leader. Staleness is measured with the monotonic
//! clock, so a wrong wall clock does not matter.
//!
//! Every read checks afterwards that the replica is still open, because a dropped range looks empty.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{Actor, NamespaceId, Record, RequestId, VersionVector, command::RequestResult};
use tombolo_sabotage::Bug;
use tombolo_storage::{ScanPage, ScanRange, ShardStore, StorageError, StoredChange, in_memory};

use crate::{
    error::ShardError,
    shard::{Revision, Shard},
};

/// How fresh a read must be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// Includes every write that was acknowledged in this region before the read. Only on the
    /// leader.
    Linearizable,
    /// Includes the events that this vector covers.
    Causal(VersionVector),
    /// Includes every write that was acknowledged in this region this long ago. Only on the leader,
    /// and on replicas that are known to be recent enough.
    MaxStaleness(Duration),
    /// Uses the current state of the replica.
    Local,
}

impl Shard {
    /// Waits until this replica can serve a read at this consistency level.
    ///
    /// Cancellation safe.
    ///
    /// # Errors
    /// [`ShardError::NotLeader`] if only the leader can serve it; [`ShardError::NotCaughtUp`] if
    /// this replica was not recent enough at the deadline; [`ShardError::Rebuilding`];
    /// [`ShardError::Split`].
    pub async fn prepare_read(
        &self,
        namespace: NamespaceId,
        consistency: &Consistency,
        deadline: Instant,
    ) -> Result<Revision, ShardError> {
        self.check_open()?;
        self.check_not_rebuilding()?;
        self.check_unsealed(namespace)?;
        let revision = match consistency {
            Consistency::Linearizable if Bug::UnconfirmedLeaderRead.is_on() && self.is_leader() => {
                Ok(self.applied_revision())
            }
            Consistency::Linearizable
                if Bug::UnconfirmedFollowerRead.is_on() && !self.is_leader() =>
            {
                Ok(self.applied_revision())
            }
            Consistency::Linearizable => self.barrier(deadline).await,
            Consistency::MaxStaleness(age) => {
                if self.inner.state.fresh_as_of.lock().is_some_and(|at| at.elapsed() <= *age) {
                    Ok(self.applied_revision())
                } else {
                    self.barrier(deadline).await
                }
            }
            Consistency::Causal(needed) => {
                if !Bug::IgnoredToken.is_on() {
                    self.wait_applied(namespace, needed, deadline).await?;
                }
                Ok(self.applied_revision())
            }
            Consistency::Local => Ok(self.applied_revision()),
        };
        // If a child had written before the read began, the barrier covers the seal.
        self.check_unsealed(namespace).and(revision)
    }

    /// Waits until this replica has applied all that its group has committed. Also works after the seal.
    ///
    /// # Errors
    /// See [`prepare_read`](Self::prepare_read).
    pub async fn await_committed(&self, deadline: Instant) -> Result<Revision, ShardError> {
        self.prepare_read(NamespaceId::CATALOG, &Consistency::Linearizable, deadline).await
    }

    /// Records that this replica has applied everything that was acknowledged in this region before
    /// `time`.
    pub fn record_fresh(&self, time: Instant) {
        let mut fresh_as_of = self.inner.state.fresh_as_of.lock();
        *fresh_as_of = (*fresh_as_of).max(Some(time));
    }

    /// Reads from this replica: on this thread if the data is in memory, or else on one that may
    /// block.
    ///
    /// # Errors
    /// If the data cannot be read.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl Fn(&ShardStore) -> Result<T, StorageError> + Send + 'static,
    ) -> Result<T, ShardError> {
        let found = read_store(&self.inner.store, read).await;
        self.check_open()?;
        found.map_err(|error| self.or_split(error))
    }

    /// The record of a key on this replica.
    ///
    /// # Errors
    /// If the data cannot be read.
    pub async fn record(
        &self,
        namespace: NamespaceId,
        key: &Bytes,
    ) -> Result<Option<Record>, ShardError> {
        let key = key.clone();
        self.read(move |store| store.record(namespace, &key)).await
    }

    /// An actor's changes from `from_seq` on; see [`ShardStore::changes`].
    ///
    /// # Errors
    /// If the data cannot be read.
    pub async fn changes(
        &self,
        namespace: NamespaceId,
        actor: Actor,
        from_seq: u64,
        bytes_max: usize,
    ) -> Result<Vec<StoredChange>, ShardError> {
        let read = move |store: &ShardStore| store.changes(namespace, actor, from_seq, bytes_max);
        self.read(read).await
    }

    /// The stored result of a request on this replica.
    ///
    /// # Errors
    /// If the data cannot be read.
    pub async fn request_result(
        &self,
        request: RequestId,
    ) -> Result<Option<RequestResult>, ShardError> {
        let found = self.read(move |store| store.request_result(request)).await?;
        // An early one does not keep the request from being executed.
        Ok(found.filter(|it| {
            it.trail.as_ref().is_none_or(|trail| !it.is_early(&self.frontier(trail.namespace)))
        }))
    }

    /// A page of records in key order on this replica.
    ///
    /// # Errors
    /// If the data cannot be read.
    pub fn scan(
        &self,
        namespace: NamespaceId,
        range: &ScanRange,
        keys_max: usize,
        bytes_max: usize,
    ) -> Result<ScanPage, ShardError> {
        let page = self.inner.store.scan(namespace, range, keys_max, bytes_max);
        self.check_open()?;
        page.map_err(|error| self.or_split(error.into()))
    }

    async fn barrier(&self, deadline: Instant) -> Result<Revision, ShardError> {
        let requested_at = Instant::now();
        let shard = self.inner.id;
        match tokio::time::timeout_at(deadline, self.inner.group.read_barrier()).await {
            Ok(Ok(barrier)) => {
                self.record_fresh(requested_at);
                Ok(Revision { shard, term: barrier.term, index: barrier.index })
            }
            Ok(Err(error)) => {
                self.check_open().and(Err(self.or_split(ShardError::from_read(shard, error))))
            }
            Err(_) => Err(ShardError::DeadlineExceeded { shard }),
        }
    }

    /// The last entry that this replica has applied.
    pub fn applied_revision(&self) -> Revision {
        let applied = self.inner.store.applied();
        Revision {
            shard: self.inner.id,
            term: applied.map_or(0, |position| position.term),
            index: applied.map_or(0, |position| position.index),
        }
    }
}

/// Reads from memory on this thread, or else from disk on a thread that may block.
async fn read_store<T: Send + 'static>(
    store: &ShardStore,
    read: impl Fn(&ShardStore) -> Result<T, StorageError> + Send + 'static,
) -> Result<T, ShardError> {
    if let Some(found) = in_memory(|| read(store))? {
        return Ok(found);
    }
    let _stage = tombolo_trace::enter(tombolo_trace::Stage::DiskRead);
    let (shard, store) = (store.id(), store.clone());
    // The read is skipped if its caller has gone before a thread is free.
    let caller = Arc::new(());
    let waiting = Arc::downgrade(&caller);
    let found = tombolo_tasks::try_blocking(move || waiting.upgrade().map(|_| read(&store))).await;
    Ok(found.ok().flatten().ok_or(ShardError::Stopped { shard })??)
}

/// The first key after all keys that begin with `prefix`; `None` if there is none.
pub fn end_of_prefix(prefix: &[u8]) -> Option<Bytes> {
    tombolo_core::element::prefix_end(prefix).map(Bytes::from)
}

#[cfg(test)]
mod tests {
    use std::{path::Path, sync::mpsc, thread};

    use futures::FutureExt as _;
    use tombolo_core::RegionId;
    use tombolo_storage::Store;

    use super::*;
    use crate::testing::{open, write};

    /// Opens a shard with the records `a` and `b` on disk, not in memory. `a` is so large that
    /// opening does not load `b`.
    fn open_written(dir: &Path) -> (Store, ShardStore) {
        let (store, shard) = open(dir);
        // Too small for blobs, so these values keep `b` out of the blocks that opening the shard reads.
        let padding = |number: u32| {
            let key = format!("{}{number}", if number < 10 { "a" } else { "c" });
            let noise =
                (0..750).flat_map(|n| (750 * number + n).wrapping_mul(2_654_435_761).to_be_bytes());
            (key, noise.collect::<Bytes>())
        };
        write(&shard, (0..20).map(padding).chain([("b".to_owned(), Bytes::from("value"))]));
        store.flush().unwrap();
        drop((store, shard));
        open(dir)
    }

    #[tokio::test]
    async fn old_changes_are_read_on_another_thread() {
        let dir = tempfile::tempdir().unwrap();
        let (_store, shard) = open_written(dir.path());
        let actor = Actor { region: RegionId(1), incarnation: 1 };
        let read = move |store: &ShardStore| {
            let changes = store.changes(NamespaceId::DEFAULT, actor, 1, 1)?;
            Ok((changes.len(), thread::current().id()))
        };
        let (count, reader) = read_store(&shard, read).await.unwrap();
        assert_eq!(count, 1);
        assert_ne!(reader, thread::current().id(), "the read blocked an async thread");
    }

    #[test]
    fn a_read_is_skipped_if_its_caller_has_gone_before_a_thread_is_free() {
        let dir = tempfile::tempdir().unwrap();
        let (_store, shard) = open_written(dir.path());
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build();
        let (release, released) = mpsc::channel();
        let (report, found) = mpsc::channel();
        let read = move |store: &ShardStore| {
            let record = store.record(NamespaceId::DEFAULT, b"b")?;
            report.send(record.is_some()).unwrap();
            Ok(())
        };
        runtime.unwrap().block_on(async {
            let busy = tombolo_tasks::blocking(move || released.recv().unwrap());
            assert!(read_store(&shard, read.clone()).now_or_never().is_none());
            release.send(()).unwrap();
            busy.await;
            read_store(&shard, read).await.unwrap();
        });
        assert_eq!(Vec::from_iter(found.try_iter()), [true]);
    }

    #[tokio::test]
    async fn only_reads_from_disk_use_another_thread() {
        let dir = tempfile::tempdir().unwrap();
        let (_store, shard) = open_written(dir.path());

        let reader = async || {
            let read = |store: &ShardStore| {
                let found = store.record(NamespaceId::DEFAULT, b"b")?;
                Ok(found.map(|_| thread::current().id()))
            };
            read_store(&shard, read).await.unwrap().expect("it was written")
        };
        let own = thread::current().id();
        assert_ne!(reader().await, own, "the read blocked an async thread");
        assert_eq!(reader().await, own, "it is in memory now");
    }

    #[tokio::test]
    async fn scans_of_many_records_use_another_thread() {
        let dir = tempfile::tempdir().unwrap();
        let (_store, shard) = open(dir.path());
        write(&shard, (0..1000).map(|number| (format!("{number:04}"), Bytes::from("value"))));

        let reader = async |count| {
            let read = move |store: &ShardStore| {
                let range = ScanRange::default();
                let page = store.pin_records(NamespaceId::DEFAULT)?.scan(&range, count, 1 << 20)?;
                Ok((page.records.len(), thread::current().id()))
            };
            let (found, reader) = read_store(&shard, read).await.unwrap();
            assert_eq!(found, count);
            reader
        };
        let own = thread::current().id();
        assert_eq!(reader(100).await, own);
        assert_ne!(reader(1000).await, own, "a long scan delayed the other tasks");
    }
}
