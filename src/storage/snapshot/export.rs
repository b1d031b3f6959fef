//! The sending side of a snapshot: pins a shard's state, and divides it into chunks.
//!
//! The RocksDB snapshot borrows the database, so a dedicated thread owns it and responds to
//! requests. Chunks are the same whenever they are requested, so a transfer can resume at any
//! number. Memory use: one chunk, and the first key of each chunk.
//!
//! The pairs are audited as they are read. Without the totals, which a mismatch withholds, no node installs them.
//!
//! A pinned snapshot prevents the removal of old versions in the whole store, so an export must not
//! be kept when it is not in use.

use std::{
    sync::{
        Arc, Weak,
        atomic::Ordering,
        mpsc::{Receiver, SyncSender, sync_channel},
    },
    thread::{self, JoinHandle},
};

use bytes::Bytes;
use tombolo_core::ShardId;
use tombolo_sabotage::Bug;

use crate::{
    Position, ShardStore, SnapshotChunk, SnapshotTotals, StorageError,
    copy_throttle::CopyThrottle,
    damage::audit::Audit,
    engine::Engine,
    layout::{self, Keys, Meta},
    pairs::{Pairs, Pinned},
    shard::{Shard, decode_membership},
    snapshot::chunk::{ChunkWriter, read_chunk},
};

const SHARD_BYTES: usize = 2;
const STACK_BYTES: usize = 512 << 10;

/// A pinned state of one shard. Dropping it releases the pin.
pub struct SnapshotExport {
    shard: ShardId,
    /// Gets a finding if the pairs are damaged.
    source: Option<Weak<Shard>>,
    pairs: Weak<Pairs>,
    /// [`Pairs::replacements`] before the state was pinned.
    replacements: u64,
    position: Option<Position>,
    membership: Option<(Position, Bytes)>,
    disk_bytes: u64,
    requests: Option<SyncSender<Request>>,
    thread: Option<JoinHandle<()>>,
}

enum Request {
    Chunk(u64, SyncSender<Result<Option<SnapshotChunk>, StorageError>>),
    Totals(SyncSender<Result<SnapshotTotals, StorageError>>),
    Mismatch(SyncSender<Result<Option<StorageError>, StorageError>>),
    AuditNext(SyncSender<Result<Option<(u64, u64)>, StorageError>>),
}

type Metadata = Result<(Option<Position>, Option<(Position, Bytes)>), StorageError>;

impl ShardStore {
    /// Pins the shard's current state. Position and membership are those of the pinned state.
    ///
    /// # Errors
    /// If the shard cannot be read, or no thread can be started.
    pub fn export(&self) -> Result<SnapshotExport, StorageError> {
        export(&self.inner.engine, Arc::clone(&self.inner.pairs), Some(Arc::downgrade(&self.inner)))
    }
}

pub(crate) fn export(
    engine: &Arc<Engine>,
    pairs: Arc<Pairs>,
    source: Option<Weak<Shard>>,
) -> Result<SnapshotExport, StorageError> {
    let (shard, replacements) = (pairs.shard, pairs.replacements.load(Ordering::SeqCst));
    let weak_pairs = Arc::downgrade(&pairs);
    let (metadata_tx, metadata_rx) = sync_channel(1);
    let (request_tx, request_rx) = sync_channel(1);
    let owner = Arc::clone(engine);
    let thread = thread::Builder::new()
        .name(format!("export-{shard}"))
        .stack_size(STACK_BYTES)
        .spawn(move || {
            serve(&owner, &pairs, &metadata_tx, &request_rx);
            // In this order, so that dropping the engine closes the store.
            drop((pairs, owner));
        })
        .map_err(|source| StorageError::io(engine.dir.clone(), source))?;
    let mut export = SnapshotExport {
        shard,
        source,
        pairs: weak_pairs,
        replacements,
        position: None,
        membership: None,
        disk_bytes: engine.disk_bytes(shard),
        requests: Some(request_tx),
        thread: Some(thread),
    };
    (export.position, export.membership) =
        metadata_rx.recv().map_err(|_| thread_exited(shard))??;
    Ok(export)
}

impl SnapshotExport {
    /// Returns the applied position of the pinned state.
    pub fn position(&self) -> Option<Position> {
        self.position
    }

    /// Returns the membership in the pinned state.
    pub fn membership(&self) -> Option<(Position, Bytes)> {
        self.membership.clone()
    }

    /// Returns the approximate size of the shard on disk.
    pub fn disk_bytes(&self) -> u64 {
        self.disk_bytes
    }

    /// Returns the chunk with this number; `None` after the end. Chunks can be requested in any
    /// order, but the first pass is fastest in order.
    ///
    /// # Errors
    /// If the shard cannot be read.
    pub fn chunk(&mut self, number: u64) -> Result<Option<SnapshotChunk>, StorageError> {
        self.request(|reply| Request::Chunk(number, reply))?
    }

    /// Returns the totals of all chunks. Reads the rest of the shard, if necessary.
    ///
    /// # Errors
    /// If the shard cannot be read, or its pairs contradict each other.
    pub fn totals(&mut self) -> Result<SnapshotTotals, StorageError> {
        let Some(error) = self.mismatch()? else { return self.unchecked_totals() };
        Err(match self.source.as_ref().and_then(Weak::upgrade) {
            Some(source) => source.suspect_if(error, || self.is_of_present_data()),
            None => error,
        })
    }

    /// Whether the shard's data has been neither replaced nor mended since.
    pub(crate) fn is_of_present_data(&self) -> bool {
        self.pairs
            .upgrade()
            .is_some_and(|it| it.replacements.load(Ordering::SeqCst) == self.replacements)
    }

    pub(crate) fn unchecked_totals(&self) -> Result<SnapshotTotals, StorageError> {
        self.request(Request::Totals)?
    }

    /// Returns the result of the audit. Reads the rest of the shard, if necessary.
    pub(crate) fn mismatch(&self) -> Result<Option<StorageError>, StorageError> {
        self.request(Request::Mismatch)?
    }

    /// Reads a chunk at a low priority. After the last one, returns the number of records and the digest.
    pub(crate) fn audit_next(&self) -> Result<Option<(u64, u64)>, StorageError> {
        self.request(Request::AuditNext)?
    }

    fn request<T>(&self, new: impl FnOnce(SyncSender<T>) -> Request) -> Result<T, StorageError> {
        let (reply, response) = sync_channel(1);
        let sent = self.requests.as_ref().and_then(|requests| requests.send(new(reply)).ok());
        sent.and_then(|()| response.recv().ok()).ok_or_else(|| thread_exited(self.shard))
    }
}

impl Drop for SnapshotExport {
    fn drop(&mut self) {
        // The thread ends when the channel closes; after the join the pin is gone.
        self.requests = None;
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tombolo_log::error!(shard = %self.shard, "the snapshot export thread panicked");
        }
    }
}

fn thread_exited(shard: ShardId) -> StorageError {
    let detail = "the snapshot export thread has exited".to_owned();
    StorageError::Engine { shard: Some(shard), detail }
}

/// The thread's main function: pins the state, then responds to requests until the channel is
/// closed.
fn serve(
    engine: &Engine,
    pairs: &Pairs,
    metadata: &SyncSender<Metadata>,
    requests: &Receiver<Request>,
) {
    let shard = pairs.shard;
    let mut pinned = PinnedShard {
        snapshot: pairs.pin(),
        shard,
        starts: Vec::new(),
        next: Some(layout::shard_start(shard)),
        totals: SnapshotTotals::default(),
        audit: Audit::default(),
        throttle: CopyThrottle::new(engine),
    };
    // Sending fails only if the caller no longer waits.
    let _ = metadata.send(pinned.metadata());
    while let Ok(request) = requests.recv() {
        match request {
            Request::Chunk(number, reply) => drop(reply.send(pinned.chunk(number))),
            Request::Totals(reply) => drop(reply.send(pinned.totals())),
            Request::Mismatch(reply) => {
                drop(reply.send(pinned.totals().map(|_| pinned.audit.mismatch(shard))));
            }
            Request::AuditNext(reply) => {
                if pinned.starts.is_empty() {
                    tombolo_tasks::lower_priority();
                }
                let is_done = pinned.read_next().map(|it| it.is_none());
                let result = (pinned.audit.records, pinned.audit.digest);
                drop(reply.send(is_done.map(|it| it.then_some(result))));
            }
        }
    }
}

struct PinnedShard<'a> {
    snapshot: Pinned<'a>,
    shard: ShardId,
    /// The first key of each chunk read so far.
    starts: Vec<Vec<u8>>,
    /// First key of the next chunk; `None` after the last.
    next: Option<Vec<u8>>,
    /// Totals of the chunks read so far.
    totals: SnapshotTotals,
    audit: Audit,
    /// Only for chunks that are sent. Clients may be waiting for an audit.
    throttle: CopyThrottle<'a>,
}

impl PinnedShard<'_> {
    fn metadata(&self) -> Metadata {
        let mut keys = Keys::new(self.shard);
        let position = self.snapshot.get(keys.meta(Meta::Applied))?;
        let position =
            position.map(|value| Position::from_bytes(self.shard, &value)).transpose()?;
        let membership = self.snapshot.get(keys.meta(Meta::Membership))?;
        let membership =
            membership.map(|value| decode_membership(self.shard, value)).transpose()?;
        Ok((position, membership))
    }

    fn chunk(&mut self, number: u64) -> Result<Option<SnapshotChunk>, StorageError> {
        self.throttle.begin_step();
        let start = usize::try_from(number).ok().and_then(|index| self.starts.get(index));
        if let Some(start) = start.cloned() {
            let (data, _, _) = self.read(&start)?;
            let crc = crc32fast::hash(&data);
            return Ok(Some(SnapshotChunk { number, data, crc }));
        }
        while let Some(chunk) = self.read_next()? {
            if chunk.number == number {
                return Ok(Some(chunk));
            }
        }
        Ok(None)
    }

    fn totals(&mut self) -> Result<SnapshotTotals, StorageError> {
        while self.read_next()?.is_some() {}
        Ok(self.totals)
    }

    /// Reads the next chunk.
    fn read_next(&mut self) -> Result<Option<SnapshotChunk>, StorageError> {
        let Some(start) = self.next.take() else { return Ok(None) };
        let (data, pairs, next) = match self.read(&start) {
            Ok(read) => read,
            Err(error) => {
                self.next = Some(start);
                return Err(error);
            }
        };
        if pairs == 0 {
            return Ok(None);
        }
        let mut key = layout::shard_start(self.shard);
        for (rest, value) in read_chunk(data.clone())? {
            key.truncate(SHARD_BYTES);
            key.extend_from_slice(&rest);
            self.audit.add(self.shard, &key, &value);
            self.throttle.after_pair(key.len() + value.len());
        }
        let crc = crc32fast::hash(&data);
        let number = self.totals.chunks;
        self.totals.add(pairs, data.len() as u64, crc);
        self.starts.push(start);
        self.next = next;
        Ok(Some(SnapshotChunk { number, data, crc }))
    }

    /// Returns the chunk that starts at `start`, its number of pairs, and the start of the next
    /// chunk.
    fn read(&mut self, start: &[u8]) -> Result<(Bytes, u64, Option<Vec<u8>>), StorageError> {
        let mut pairs = self.snapshot.iterate(start.to_vec()..layout::shard_end(self.shard), false);
        pairs.seek_to_first();
        let mut chunk = ChunkWriter::new();
        let mut next = None;
        while let Some((key, value)) = pairs.item() {
            if chunk.is_full() {
                let mut start = key.to_vec();
                if Bug::SnapshotGap.is_on() {
                    start.push(0);
                }
                next = Some(start);
                break;
            }
            chunk.add(&key[SHARD_BYTES..], value);
            self.throttle.after_pair(key.len() + value.len());
            pairs.advance();
        }
        pairs.check()?;
        let count = chunk.pairs;
        Ok((chunk.finish(), count, next))
    }
}
