//! The transfer of a snapshot, in numbered chunks.
//!
//! The sender first requests the number of the next missing chunk
//! ([`begin`](pb::BeginSnapshotRequest)), then streams from there. Chunks have a size of about one
//! megabyte and a checksum, and are produced only as fast as they are consumed: each side holds
//! only a few of them in memory, regardless of the size of the snapshot. An interrupted transfer
//! resumes at the first missing chunk, because both sides keep their state under the snapshot's id.
//!
//! So that clients notice little, all transfers from a node share one rate limit, and chunks are read
//! and written at a low CPU priority.
//!
//! Invariants:
//! * At most one stream writes to a group's partial snapshot: a newer stream ends an older one.
//! * A chunk is verified and written before the next one is accepted.
//! * Every wait for a chunk has a timeout, which grows while its connection moves bytes; the whole transfer has none.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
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
use tombolo_net::Motion;
use tombolo_proto::internal::v1 as pb;
use tombolo_storage::{
    ReceivedSnapshot, ShardStore, SnapshotInstall, SnapshotTotals, StorageError,
};
use tonic::{Status, Streaming};

use crate::group::{Group, Replica};
use crate::metrics::CopyProgress;
use crate::network::client::{Connection, Transport, network, required, rpc_error, unreachable};
use crate::snapshot::{Outgoing, SnapshotData};
use crate::state_machine::ShardSnapshot;
use crate::types::{
    LogId, TypeConfig, Vote, log_id_from_wire, log_id_to_wire, meta_from_wire, meta_to_wire,
    run_blocking, run_in_background, vote_from_wire, vote_to_wire,
};

/// Number of chunks buffered between the disk and the connection.
const CHUNKS_BUFFERED: usize = 4;
/// Maximum number of transfers that a node sends, and that it receives, at the same time.
pub(crate) const TRANSFERS_MAX: usize = 2;
/// Minimum interval between two warnings of the same kind.
const WARN_INTERVAL: Duration = Duration::from_secs(30);
/// Timeout for a peer to receive one chunk.
pub(super) const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a peer to install a snapshot that it has received.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(120);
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
        let first = tokio::time::timeout(CHUNK_TIMEOUT, client.begin_snapshot(begin))
            .await
            .map_err(|_| self.timeout(RPCTypes::InstallSnapshot, CHUNK_TIMEOUT))?
            .map_err(|status| rpc_error(&status))?
            .into_inner()
            .next_chunk;
        let transfer = outgoing.begin_transfer();
        let purged = self.log.state().purged.map(|purged| purged.index);
        if outgoing.meta.last_log_id.map(|last| last.index) < purged {
            transfer.end();
            return Err(network("the log after the snapshot has been purged meanwhile"));
        }

        let (chunks, stream) = mpsc::channel(CHUNKS_BUFFERED);
        let install = client.install_snapshot(ReceiverStream::new(stream));
        let mut install = std::pin::pin!(install);
        let send = self.transport.send_chunks(
            self.target,
            outgoing,
            header,
            first,
            (chunks, &peer.snapshot_motion),
        );
        // The receiver may reject the snapshot while chunks are still being sent.
        let answer = tokio::select! {
            biased;
            answer = &mut install => answer,
            sent = send => {
                sent?;
                peer.snapshot_motion.timeout(INSTALL_TIMEOUT, install)
                    .await
                    .ok_or_else(|| self.timeout(RPCTypes::InstallSnapshot, INSTALL_TIMEOUT))?
            }
        };
        let answer = answer.map_err(|status| rpc_error(&status))?.into_inner();
        transfer.end();
        self.transport.peer(self.target)?;
        Ok(SnapshotResponse::new(vote_from_wire(required(answer.vote, "vote")?)))
    }
}

impl Transport {
    /// Serves a snapshot to a node whose data was lost or dropped.
    pub(crate) async fn serve_snapshot(
        self: Arc<Self>,
        target: u64,
        replica: &Replica,
        request: pb::FetchSnapshotRequest,
        motion: Motion,
    ) -> Result<impl Stream<Item = Result<pb::SnapshotChunk, Status>> + Send + 'static, Status>
    {
        if replica.lacks_data() || replica.checks.is_disputed() {
            return Err(Status::unavailable("its own data is being restored"));
        }
        if request.last.map(log_id_from_wire) < replica.purged() {
            return Err(Status::unavailable(
                "it no longer has the entries that follow this node's log; the leader will send a \
                 snapshot",
            ));
        }
        let begins = request.begins.map_or(0, |begins| begins.index);
        if replica.data.applied().is_none_or(|applied| applied.index < begins) {
            return Err(Status::unavailable(
                "it has not applied the entries before the start of this node's log yet",
            ));
        }
        let permit = self.snapshots.clone().try_acquire_owned();
        let permit = permit
            .map_err(|_| Status::unavailable("it already sends the maximum number of snapshots"))?;
        let (snapshots, data) = (replica.snapshots.clone(), replica.data.clone());
        let outgoing = in_background(move || snapshots.reaching(begins, &data)).await?;
        let is_known = request.snapshot_id == outgoing.id;
        let first = if is_known { request.next_chunk } else { 0 };
        let header = pb::SnapshotChunk {
            group: request.group,
            meta: Some(meta_to_wire(&outgoing)),
            ..pb::SnapshotChunk::default()
        };
        let (chunks, stream) = mpsc::channel(CHUNKS_BUFFERED);
        replica.helpers.spawn_for_request("snapshot transfer", async move {
            let _permit = permit;
            if let Err(error) =
                self.send_chunks(target, outgoing, header, first, (chunks, &motion)).await
            {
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
        partial: &mut Option<Partial>,
    ) -> Result<ReceivedSnapshot, Status> {
        let unreachable = |error: RPCError<TypeConfig>| Status::unavailable(error.to_string());
        let peer = self.peer(node).map_err(unreachable)?;
        let request = pb::FetchSnapshotRequest {
            identity: Some(self.identity(node, &peer).await.map_err(unreachable)?),
            group: u64::from(group.shard().0),
            begins: Some(log_id_to_wire(last_purged)),
            last: group.last_log_id().as_ref().map(log_id_to_wire),
            snapshot_id: partial.as_ref().map(|partial| partial.id.clone()).unwrap_or_default(),
            next_chunk: partial.as_ref().map_or(0, Partial::next_chunk),
        };
        let mut client = peer.snapshot.clone();
        let answer = peer.snapshot_motion.timeout(CHUNK_TIMEOUT, client.fetch_snapshot(request));
        let mut chunks = answer.await.ok_or_else(chunk_timed_out)??.into_inner();
        loop {
            let chunk = read_chunk(&mut chunks, &peer.snapshot_motion).await?;
            self.faults.check(node)?;
            if let Some(meta) = &chunk.meta
                && partial.as_ref().is_none_or(|partial| partial.id != meta.snapshot_id)
            {
                // Dropped before the new one is opened, because each shard has at most one.
                *partial = None;
                *partial = Some(Partial::begin(group.store(), meta).await?);
            }
            if let Some((partial, meta)) = partial.as_mut().zip(chunk.meta.as_ref()) {
                partial.disk_bytes = meta.disk_bytes;
            }
            let mut received = partial
                .take()
                .ok_or_else(|| Status::aborted("the first chunk has no snapshot metadata"))?;
            if let Some(end) = chunk.end {
                return in_background(move || received.install.finish(totals(end))).await;
            }
            group.rebuild().record_received(chunk.block.len() as u64);
            let incoming = group.replica().incoming.clone();
            let write = move || received.write(&chunk, &incoming).map(|()| received);
            *partial = Some(in_background(write).await?);
        }
    }

    async fn send_chunks(
        &self,
        target: u64,
        outgoing: Arc<Outgoing>,
        header: pb::SnapshotChunk,
        first: u64,
        (chunks, motion): (mpsc::Sender<pb::SnapshotChunk>, &Motion),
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
            let bytes = block.len() as u64;
            let chunk = pb::SnapshotChunk { number, block, crc, end, ..header };
            if self.faults.is_partitioned(target) {
                return Err(unreachable("partitioned".to_owned()));
            }
            motion
                .timeout(CHUNK_TIMEOUT, chunks.send(chunk))
                .await
                .ok_or_else(|| self.timeout(target, RPCTypes::InstallSnapshot, CHUNK_TIMEOUT))?
                .map_err(|_| network("the receiver ended the transfer"))?;
            if last {
                return Ok(());
            }
            if !self.faults.count_chunk() {
                return Err(network("the transfer was interrupted"));
            }
            let pause = self.snapshot_limiter.pace(bytes, self.snapshot_bytes_per_second);
            keep_alive(&chunks, number, CHUNK_TIMEOUT / 3, pause).await;
            number += 1;
        }
    }
}

/// Waits for `pause`, or until the receiver is gone. Meanwhile repeats the number of the last chunk,
/// which the receiver skips, so that no rate limit makes it time out.
async fn keep_alive(
    chunks: &mpsc::Sender<pb::SnapshotChunk>,
    number: u64,
    interval: Duration,
    pause: impl Future<Output = ()>,
) {
    let repeat = async {
        while tokio::time::timeout(interval, chunks.closed()).await.is_err() {
            // If the buffer is full, the receiver is not waiting.
            let _ = chunks.try_send(pb::SnapshotChunk { number, ..Default::default() });
        }
    };
    tokio::select! {
        () = pause => {}
        () = repeat => {}
    }
}

// --- receiving ----------------------------------------------------------------------------------

/// A partially received snapshot of one group.
pub(crate) struct Partial {
    id: String,
    /// The size on the sender's disk.
    disk_bytes: u64,
    install: SnapshotInstall,
}

impl Partial {
    /// Prepares to receive a snapshot, or the rest of one, if the disk has enough space.
    async fn begin(data: &ShardStore, meta: &pb::SnapshotMeta) -> Result<Self, Status> {
        let store = data.store();
        let shard = data.id();
        let meta = meta.clone();
        let begin = move || {
            let install = store.begin_install(shard, &meta.snapshot_id)?;
            if install.next_chunk() == 0 {
                store.check_free_space(meta.disk_bytes)?;
            }
            Ok::<_, StorageError>(Self {
                id: meta.snapshot_id,
                disk_bytes: meta.disk_bytes,
                install,
            })
        };
        blocking(begin).await
    }

    /// Continues what an interrupted transfer has left on the disk, if anything.
    pub(crate) async fn resume(data: &ShardStore) -> Result<Option<Self>, Status> {
        let store = data.store();
        let shard = data.id();
        blocking(move || {
            let Some(id) = store.partial_snapshot_id(shard) else { return Ok(None) };
            let install = store.begin_install(shard, &id)?;
            Ok::<_, StorageError>(Some(Self { id, disk_bytes: 0, install }))
        })
        .await
    }

    /// Writes a chunk, and records the progress. Blocks on disk I/O.
    fn write(&mut self, chunk: &pb::SnapshotChunk, to: &Incoming) -> Result<(), StorageError> {
        self.install.write(chunk.number, &chunk.block, chunk.crc)?;
        let bytes = self.install.disk_bytes();
        *to.progress.lock() = CopyProgress { bytes, total_bytes: self.disk_bytes.max(bytes) };
        Ok(())
    }

    pub(crate) fn next_chunk(&self) -> u64 {
        self.install.next_chunk()
    }
}

fn totals(end: pb::SnapshotEnd) -> SnapshotTotals {
    SnapshotTotals { chunks: end.chunks, pairs: end.pairs, bytes: end.bytes, crc: end.crc }
}

/// The state of the transfer to a replica, kept between its streams.
#[derive(Default)]
pub(crate) struct Incoming {
    /// The number of the latest transfer. Older ones end when it changes.
    latest: watch::Sender<u64>,
    partial: Arc<tokio::sync::Mutex<Option<Partial>>>,
    progress: Mutex<CopyProgress>,
    is_closed: AtomicBool,
}

impl Incoming {
    pub(crate) fn progress(&self) -> CopyProgress {
        *self.progress.lock()
    }

    /// Releases the partial snapshot of an interrupted transfer, so that another can begin.
    /// Returns false if the transfer is running.
    pub(crate) async fn release(&self) -> bool {
        let Ok(mut partial) = self.partial.clone().try_lock_owned() else { return false };
        tombolo_tasks::blocking(move || *partial = None).await;
        true
    }

    /// Ends the transfer, and refuses later ones. The received part stays on the disk.
    pub(crate) async fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        self.latest.send_modify(|latest| *latest += 1);
        let mut partial = self.partial.clone().lock_owned().await;
        tombolo_tasks::blocking(move || *partial = None).await;
    }
}

/// The receiving side, for all groups of a node.
pub(crate) struct Receiver {
    transfers: Arc<Semaphore>,
    warned: Mutex<Option<Instant>>,
}

impl Receiver {
    pub(crate) fn new() -> Self {
        Self { transfers: Arc::new(Semaphore::new(TRANSFERS_MAX)), warned: Mutex::default() }
    }

    /// Preempts an older transfer of the group, and opens the partial snapshot.
    async fn preempt(
        &self,
        replica: &Replica,
        meta: &pb::SnapshotMeta,
    ) -> Result<(tokio::sync::OwnedMutexGuard<Option<Partial>>, watch::Receiver<u64>, u64), Status>
    {
        let incoming = &replica.incoming;
        let mut own_number = 0;
        incoming.latest.send_modify(|latest| {
            *latest += 1;
            own_number = *latest;
        });
        let partial = tokio::time::timeout(PREEMPT_TIMEOUT, incoming.partial.clone().lock_owned());
        let mut partial = partial.await.map_err(|_| {
            Status::unavailable("another transfer of this group has not ended in time")
        })?;
        if incoming.is_closed.load(Ordering::Acquire) {
            return Err(Status::unavailable("the replica has stopped"));
        }
        if partial.as_ref().is_none_or(|partial| partial.id != meta.snapshot_id) {
            // Dropped before the new one is opened, because each shard has at most one.
            *partial = None;
            // The allocator cancels a move that has no room to begin.
            let refused = CopyProgress { bytes: 0, total_bytes: meta.disk_bytes };
            let begun = Partial::begin(&replica.data, meta).await;
            *partial = Some(begun.inspect_err(|_| *incoming.progress.lock() = refused)?);
        }
        Ok((partial, incoming.latest.subscribe(), own_number))
    }

    /// Returns the number of the first missing chunk.
    pub(crate) async fn begin(
        &self,
        replica: &Replica,
        meta: &pb::SnapshotMeta,
    ) -> Result<u64, Status> {
        let taken = self.preempt(replica, meta).await;
        let (partial, _, _) = taken.inspect_err(|status| self.warn(replica.data.id(), status))?;
        let partial = partial.as_ref().ok_or_else(|| Status::internal("no transfer"))?;
        Ok(partial.install.next_chunk())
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
        replica: &Replica,
        first: pb::SnapshotChunk,
        mut chunks: Streaming<pb::SnapshotChunk>,
        motion: &Motion,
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
        let (mut partial, mut latest, own_number) = self.preempt(replica, &meta).await?;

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
            let incoming = replica.incoming.clone();
            partial = in_background(move || {
                if let Some(received) = partial.as_mut()
                    && let Err(error) = received.write(&chunk, &incoming)
                {
                    *partial = None;
                    return Err(error);
                }
                Ok(partial)
            })
            .await?;
            chunk = tokio::select! {
                biased;
                _ = latest.wait_for(|latest| *latest != own_number) => {
                    return Err(Status::aborted("a newer transfer has started"));
                }
                next = read_chunk(&mut chunks, motion) => next?,
            };
        };

        let Partial { install, .. } =
            partial.take().ok_or_else(|| Status::internal("no transfer"))?;
        let received = in_background(move || install.finish(totals(end))).await?;
        let snapshot =
            Snapshot { meta: decoded, snapshot: SnapshotData::Incoming(Box::new(received)) };
        Ok((vote_from_wire(vote), snapshot))
    }
}

/// Waits for the next chunk of a transfer that has not ended.
async fn read_chunk(
    chunks: &mut Streaming<pb::SnapshotChunk>,
    motion: &Motion,
) -> Result<pb::SnapshotChunk, Status> {
    let chunk = motion.timeout(CHUNK_TIMEOUT, chunks.message()).await;
    let chunk = chunk.ok_or_else(chunk_timed_out)??;
    chunk.ok_or_else(|| Status::aborted("the transfer ended before its last chunk"))
}

fn chunk_timed_out() -> Status {
    Status::deadline_exceeded("timeout of the next chunk")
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

async fn in_background<T, E>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, Status>
where
    T: Send + 'static,
    E: std::error::Error + Send + Sync + 'static,
{
    run_in_background(work).await.map_err(|error| Status::internal(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_sender_that_waits_repeats_the_last_number_until_the_receiver_is_gone() {
        let (chunks, stream) = mpsc::channel(CHUNKS_BUFFERED);
        let sender = keep_alive(&chunks, 7, Duration::from_secs(10), std::future::pending());
        let receiver = async { ReceiverStream::new(stream).take(2).collect::<Vec<_>>().await };
        let begun = tokio::time::Instant::now();
        let ((), received) = tokio::join!(sender, receiver);
        assert_eq!(received, vec![pb::SnapshotChunk { number: 7, ..Default::default() }; 2]);
        assert_eq!(begun.elapsed().as_secs(), 20);
    }
}
