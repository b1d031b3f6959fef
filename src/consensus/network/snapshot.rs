//! The transfer of a snapshot, in numbered chunks.
//!
//! The sender first requests the number of the next missing chunk
//! ([`begin`](pb::BeginSnapshotRequest)), then streams from there. Chunks have a size of about one
//! megabyte and a checksum, and are produced only as fast as they are consumed: each side holds
//! only a few of them in memory, regardless of the size of the snapshot. An interrupted transfer
//! resumes at the first missing chunk, because both sides keep their state under the snapshot's id.
//!
//! Invariants:
//! * At most one stream writes to a group's partial snapshot: a newer stream ends an older one.
//! * A chunk is verified and written before the next one is accepted.
//! * Every wait for a chunk has a timeout; the whole transfer has none.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{Stream, StreamExt};
use openraft::errors::RPCError;
use openraft::network::RPCTypes;
use openraft::raft::SnapshotResponse;
use openraft::storage::Snapshot;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tombolo_core::ShardId;
use tombolo_proto::internal::v1 as pb;
use tombolo_storage::{ReceivedSnapshot, SnapshotInstall, SnapshotTotals, StorageError, Store};
use tonic::{Status, Streaming};

use crate::group::{Group, Replica};
use crate::network::client::{Connection, Transport, network, required, rpc_error, unreachable};
use crate::snapshot::{Outgoing, SnapshotData};
use crate::state_machine::ShardSnapshot;
use crate::types::{
    LogId, TypeConfig, Vote, log_id_from_wire, log_id_to_wire, meta_from_wire, meta_to_wire,
    run_blocking, vote_from_wire, vote_to_wire,
};

/// Number of chunks buffered between the disk and the connection.
const CHUNKS_BUFFERED: usize = 4;
/// Maximum number of transfers that a node sends, and that it receives, at the same time.
pub(crate) const TRANSFERS_MAX: usize = 2;
/// Minimum interval between two warnings of the same kind.
const WARN_INTERVAL: Duration = Duration::from_secs(30);
/// Timeout for an older transfer of the same group to end.
const PREEMPT_TIMEOUT: Duration = Duration::from_secs(5);

// --- sending ------------------------------------------------------------------------------------

impl Connection {
    /// Sends the chunks that the receiver lacks, and waits until it has installed the snapshot.
    pub(crate) async fn send_snapshot(
        &self,
        vote: Vote,
        outgoing: Arc<Outgoing>,
    ) -> Result<SnapshotResponse<TypeConfig>, RPCError<TypeConfig>> {
        let permit = self.transport.snapshots.clone().acquire_owned().await;
        let _permit = permit.map_err(|_| network("the node is shutting down"))?;
        let peer = self.transport.peer(self.target)?;
        let mut client = peer.snapshot.clone();
        let identity = self.transport.identity(self.target, &peer).await?;
        let timeouts = self.transport.timeouts;
        let header = pb::SnapshotChunk {
            identity: Some(identity),
            group: self.log.id(),
            vote: Some(vote_to_wire(&vote)),
            meta: Some(meta_to_wire(&outgoing)),
            ..pb::SnapshotChunk::default()
        };
        let begin = pb::BeginSnapshotRequest {
            identity: header.identity.clone(),
            group: header.group,
            vote: header.vote,
            meta: header.meta.clone(),
        };
        let first = tokio::time::timeout(timeouts.chunk, client.begin_snapshot(begin))
            .await
            .map_err(|_| self.timeout(RPCTypes::InstallSnapshot, timeouts.chunk))?
            .map_err(|status| rpc_error(&status))?
            .into_inner()
            .next_chunk;

        let (chunks, stream) = mpsc::channel(CHUNKS_BUFFERED);
        let install = client.install_snapshot(ReceiverStream::new(stream));
        let mut install = std::pin::pin!(install);
        let send = self.transport.send_chunks(self.target, outgoing, header, first, chunks);
        // The receiver may reject the snapshot while chunks are still being sent.
        let answer = tokio::select! {
            biased;
            answer = &mut install => answer,
            sent = send => {
                sent?;
                tokio::time::timeout(timeouts.install, install)
                    .await
                    .map_err(|_| self.timeout(RPCTypes::InstallSnapshot, timeouts.install))?
            }
        };
        let answer = answer.map_err(|status| rpc_error(&status))?.into_inner();
        self.transport.peer(self.target)?;
        Ok(SnapshotResponse::new(vote_from_wire(required(answer.vote, "vote")?)))
    }
}

impl Transport {
    /// Serves a snapshot to a node whose data was lost.
    pub(crate) async fn serve_snapshot(
        self: Arc<Self>,
        target: u64,
        replica: &Replica,
        request: pb::FetchSnapshotRequest,
    ) -> Result<impl Stream<Item = Result<pb::SnapshotChunk, Status>> + Send + 'static, Status>
    {
        if replica.rebuild.is_running() {
            return Err(Status::unavailable("its own data is being restored"));
        }
        let permit = self.snapshots.clone().try_acquire_owned();
        let permit = permit
            .map_err(|_| Status::unavailable("it already sends the maximum number of snapshots"))?;
        let (snapshots, data) = (replica.snapshots.clone(), replica.data.clone());
        let outgoing = blocking(move || snapshots.current(&data)).await?;
        if request.last.map(log_id_from_wire) < replica.purged() {
            return Err(Status::unavailable(
                "it no longer has the entries that follow this node's log; the leader will send a \
                 snapshot",
            ));
        }
        if outgoing.meta().last_log_id < request.begins.map(log_id_from_wire) {
            return Err(Status::unavailable(
                "it has not applied the entries before the start of this node's log yet",
            ));
        }
        let is_known = request.snapshot_id == outgoing.id();
        let first = if is_known { request.next_chunk } else { 0 };
        let header = pb::SnapshotChunk {
            group: request.group,
            meta: Some(meta_to_wire(&outgoing)),
            ..pb::SnapshotChunk::default()
        };
        let (chunks, stream) = mpsc::channel(CHUNKS_BUFFERED);
        self.tasks.clone().spawn_for_request("snapshot transfer", async move {
            let _permit = permit;
            if let Err(error) = self.send_chunks(target, outgoing, header, first, chunks).await {
                tracing::debug!(target, %error, "a snapshot transfer failed");
            }
        });
        Ok(ReceiverStream::new(stream).map(Ok))
    }

    /// Fetches a group's data from another node, which must have applied the log at least up to
    /// `last_purged`. After an error, `partial` has the chunks received so far.
    pub(crate) async fn fetch_snapshot(
        &self,
        node: u64,
        group: &Group,
        last_purged: &LogId,
        store: &Store,
        partial: &mut Option<Partial>,
    ) -> Result<ReceivedSnapshot, Status> {
        let unreachable = |error: RPCError<TypeConfig>| Status::unavailable(error.to_string());
        let peer = self.peer(node).map_err(unreachable)?;
        let (shard, timeout) = (group.shard(), self.timeouts.chunk);
        let request = pb::FetchSnapshotRequest {
            identity: Some(self.identity(node, &peer).await.map_err(unreachable)?),
            group: u64::from(shard.0),
            begins: Some(log_id_to_wire(last_purged)),
            last: group.last_log_id().as_ref().map(log_id_to_wire),
            snapshot_id: partial.as_ref().map(|partial| partial.id.clone()).unwrap_or_default(),
            next_chunk: partial.as_ref().map_or(0, Partial::next_chunk),
        };
        let timed_out = |_| Status::deadline_exceeded("timeout of the next chunk");
        let answer =
            tokio::time::timeout(timeout, peer.snapshot.clone().fetch_snapshot(request)).await;
        let mut chunks = answer.map_err(timed_out)??.into_inner();
        loop {
            let chunk =
                tokio::time::timeout(timeout, chunks.message()).await.map_err(timed_out)??;
            let chunk =
                chunk.ok_or_else(|| Status::aborted("the transfer ended before its last chunk"))?;
            if self.faults.is_partitioned(node) {
                return Err(Status::unavailable("partitioned"));
            }
            if let Some(meta) = &chunk.meta
                && partial.as_ref().is_none_or(|partial| partial.id != meta.snapshot_id)
            {
                // Dropped before the new one is opened, because each shard has at most one.
                *partial = None;
                *partial = Some(Partial::begin(store, shard, meta).await?);
            }
            let Partial { id, mut install } = partial
                .take()
                .ok_or_else(|| Status::aborted("the first chunk has no snapshot metadata"))?;
            if let Some(end) = chunk.end {
                return blocking(move || install.finish(totals(end))).await;
            }
            group.rebuild().record_received(chunk.block.len() as u64);
            let written = move || {
                install.write(chunk.number, &chunk.block, chunk.crc)?;
                Ok::<_, StorageError>(install)
            };
            *partial = Some(Partial { id, install: blocking(written).await? });
        }
    }

    async fn send_chunks(
        &self,
        target: u64,
        outgoing: Arc<Outgoing>,
        header: pb::SnapshotChunk,
        first: u64,
        chunks: mpsc::Sender<pb::SnapshotChunk>,
    ) -> Result<(), RPCError<TypeConfig>> {
        let broken = |error: io::Error| unreachable(format!("reading the snapshot: {error}"));
        let mut number = first;
        let mut header = Some(header);
        loop {
            self.faults.wait_to_transfer().await;
            let source = outgoing.clone();
            let read = run_blocking(move || match source.chunk(number)? {
                Some(chunk) => Ok::<_, io::Error>((Some(chunk), None)),
                None => Ok((None, Some(source.totals()?))),
            });
            let (chunk, totals) = read.await.map_err(broken)?;
            let header = header.take().unwrap_or_default();
            let last = chunk.is_none();
            let (block, crc) = chunk.map_or_else(Default::default, |chunk| (chunk.data, chunk.crc));
            let end = totals.map(|end| pb::SnapshotEnd {
                chunks: end.chunks,
                pairs: end.pairs,
                bytes: end.bytes,
                crc: end.crc,
            });
            let chunk = pb::SnapshotChunk { number, block, crc, end, ..header };
            if self.faults.is_partitioned(target) {
                return Err(unreachable("partitioned".to_owned()));
            }
            let limit = self.timeouts.chunk;
            tokio::time::timeout(limit, chunks.send(chunk))
                .await
                .map_err(|_| self.timeout(target, RPCTypes::InstallSnapshot, limit))?
                .map_err(|_| network("the receiver ended the transfer"))?;
            if last {
                return Ok(());
            }
            if !self.faults.count_chunk() {
                return Err(network("the transfer was interrupted"));
            }
            number += 1;
        }
    }
}

// --- receiving ----------------------------------------------------------------------------------

/// A partially received snapshot of one group.
pub(crate) struct Partial {
    id: String,
    install: SnapshotInstall,
}

impl Partial {
    /// Prepares to receive a snapshot, or the rest of one, if the disk has enough space.
    async fn begin(store: &Store, shard: ShardId, meta: &pb::SnapshotMeta) -> Result<Self, Status> {
        let (store, meta) = (store.clone(), meta.clone());
        let begin = move || {
            let install = store.begin_install(shard, &meta.snapshot_id)?;
            if install.next_chunk() == 0 {
                store.check_free_space(meta.disk_bytes)?;
            }
            Ok::<_, StorageError>(Self { id: meta.snapshot_id, install })
        };
        blocking(begin).await
    }

    pub(crate) fn next_chunk(&self) -> u64 {
        self.install.next_chunk()
    }
}

fn totals(end: pb::SnapshotEnd) -> SnapshotTotals {
    SnapshotTotals { chunks: end.chunks, pairs: end.pairs, bytes: end.bytes, crc: end.crc }
}

/// The state of a group's transfer, kept between its streams.
struct Slot {
    /// The number of the latest transfer. Older ones end when it changes.
    latest: watch::Sender<u64>,
    partial: Arc<tokio::sync::Mutex<Option<Partial>>>,
}

/// The receiving side, for all groups of a node.
pub(crate) struct Receiver {
    store: Store,
    chunk_timeout: Duration,
    transfers: Arc<Semaphore>,
    groups: Mutex<BTreeMap<u64, Arc<Slot>>>,
    warned: Mutex<Option<Instant>>,
}

impl Receiver {
    pub(crate) fn new(store: Store, chunk_timeout: Duration) -> Self {
        Self {
            store,
            chunk_timeout,
            transfers: Arc::new(Semaphore::new(TRANSFERS_MAX)),
            groups: Mutex::default(),
            warned: Mutex::default(),
        }
    }

    fn slot(&self, group: u64) -> Arc<Slot> {
        let new = || Arc::new(Slot { latest: watch::Sender::new(0), partial: Arc::default() });
        self.groups.lock().entry(group).or_insert_with(new).clone()
    }

    /// Preempts an older transfer of the group, and opens the partial snapshot.
    async fn preempt(
        &self,
        slot: &Slot,
        shard: ShardId,
        meta: &pb::SnapshotMeta,
    ) -> Result<(tokio::sync::OwnedMutexGuard<Option<Partial>>, watch::Receiver<u64>, u64), Status>
    {
        let mut own_number = 0;
        slot.latest.send_modify(|latest| {
            *latest += 1;
            own_number = *latest;
        });
        let partial = tokio::time::timeout(PREEMPT_TIMEOUT, slot.partial.clone().lock_owned());
        let mut partial = partial.await.map_err(|_| {
            Status::unavailable("another transfer of this group has not ended in time")
        })?;
        if partial.as_ref().is_none_or(|partial| partial.id != meta.snapshot_id) {
            // Dropped before the new one is opened, because each shard has at most one.
            *partial = None;
            *partial = Some(Partial::begin(&self.store, shard, meta).await?);
        }
        Ok((partial, slot.latest.subscribe(), own_number))
    }

    /// Returns the number of the first missing chunk.
    pub(crate) async fn begin(
        &self,
        group: u64,
        shard: ShardId,
        meta: &pb::SnapshotMeta,
    ) -> Result<u64, Status> {
        let slot = self.slot(group);
        let taken = self.preempt(&slot, shard, meta).await;
        let (partial, _, _) = taken.inspect_err(|status| self.warn(shard, status))?;
        let partial = partial.as_ref().ok_or_else(|| Status::internal("no transfer"))?;
        Ok(partial.install.next_chunk())
    }

    /// Discards the partial snapshot of an interrupted transfer, so that another can begin.
    pub(crate) fn discard(&self, group: u64) {
        let slot = self.groups.lock().get(&group).cloned();
        if let Some(slot) = slot
            && let Ok(mut partial) = slot.partial.try_lock()
        {
            *partial = None;
        }
    }

    /// Logs occasionally why a shard does not catch up, since its leader keeps retrying.
    fn warn(&self, shard: ShardId, status: &Status) {
        let mut last = self.warned.lock();
        if status.message().contains("free up disk space")
            && last.is_none_or(|last| WARN_INTERVAL <= last.elapsed())
        {
            *last = Some(Instant::now());
            tracing::warn!(%shard, problem = status.message(), "cannot receive a snapshot");
        }
    }

    /// Writes a stream of chunks, and returns the complete snapshot, ready to install.
    pub(crate) async fn receive(
        &self,
        shard: ShardId,
        first: pb::SnapshotChunk,
        mut chunks: Streaming<pb::SnapshotChunk>,
        is_partitioned: impl Fn() -> bool,
    ) -> Result<(Vote, ShardSnapshot), Status> {
        let permit = self.transfers.clone().try_acquire_owned();
        let _permit = permit.map_err(|_| {
            Status::resource_exhausted("this node already receives the maximum number of snapshots")
        })?;
        let vote = first.vote.ok_or_else(|| Status::invalid_argument("missing field `vote`"))?;
        let meta =
            first.meta.clone().ok_or_else(|| Status::invalid_argument("missing field `meta`"))?;
        let decoded =
            meta_from_wire(&meta).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let slot = self.slot(first.group);
        let (mut partial, mut latest, own_number) = self.preempt(&slot, shard, &meta).await?;

        let mut chunk = first;
        let end = loop {
            if is_partitioned() {
                return Err(Status::unavailable("partitioned"));
            }
            if let Some(end) = chunk.end {
                break end;
            }
            // The guard moves into the blocking task, so that the partial snapshot is preserved if
            // this call is cancelled, which happens when the sender's connection breaks. After an
            // error, the next transfer reopens what is on disk.
            partial = blocking(move || {
                if let Some(Partial { install, .. }) = partial.as_mut()
                    && let Err(error) = install.write(chunk.number, &chunk.block, chunk.crc)
                {
                    *partial = None;
                    return Err(error);
                }
                Ok(partial)
            })
            .await?;
            chunk = self.next_chunk(&mut chunks, &mut latest, own_number).await?;
        };

        let Partial { install, .. } =
            partial.take().ok_or_else(|| Status::internal("no transfer"))?;
        let received = blocking(move || install.finish(totals(end))).await?;
        let snapshot =
            Snapshot { meta: decoded, snapshot: SnapshotData::Incoming(Box::new(received)) };
        Ok((vote_from_wire(vote), snapshot))
    }

    async fn next_chunk(
        &self,
        chunks: &mut Streaming<pb::SnapshotChunk>,
        latest: &mut watch::Receiver<u64>,
        own_number: u64,
    ) -> Result<pb::SnapshotChunk, Status> {
        tokio::select! {
            biased;
            _ = latest.wait_for(|latest| *latest != own_number) => {
                Err(Status::aborted("a newer transfer has started"))
            }
            chunk = tokio::time::timeout(self.chunk_timeout, chunks.message()) => {
                chunk
                    .map_err(|_| Status::deadline_exceeded("timeout of the next chunk"))??
                    .ok_or_else(|| Status::aborted("the transfer ended before its last chunk"))
            }
        }
    }
}

pub(crate) async fn blocking<T, E>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, Status>
where
    T: Send + 'static,
    E: std::error::Error + Send + Sync + 'static,
{
    run_blocking(work).await.map_err(|error| Status::internal(error.to_string()))
}
