//! Snapshots, as passed between the state machine and the network.
//!
//! To send a snapshot, a leader pins one in the store and keeps it, so that an interrupted transfer
//! can resume: the same id means the same chunks. While a follower receives the snapshot, or a
//! responsive one needs it, the log after it is kept, too ([`crate::purge`]). A pin prevents RocksDB
//! from removing old data, so an unused snapshot is released [`KEEP_UNUSED`] after its last chunk was sent.
//!
//! Not here: the transfer of chunks ([`crate::network::snapshot`]), export and installation in the
//! store (`tombolo-storage`).

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tombolo_storage::{
    ReceivedSnapshot, ShardStore, SnapshotChunk, SnapshotExport, SnapshotTotals,
};

use crate::types::{SnapshotMeta, log_id_from_position, stored_membership};

/// Time after which an unused snapshot is released.
const KEEP_UNUSED: Duration = Duration::from_secs(120);
/// How long the log is kept after a transfer has failed, so that the next attempt can resume it.
const KEEP_FOR_RESUMING: Duration = Duration::from_secs(30);

/// The data of a snapshot, depending on its origin.
pub(crate) enum SnapshotData {
    /// Only a position: the local store itself is the snapshot.
    CompactionPoint,
    /// A pinned snapshot to send.
    Outgoing(Arc<Outgoing>),
    /// A complete received snapshot to install.
    Incoming(Box<ReceivedSnapshot>),
}

/// A pinned snapshot, shared by all its transfers.
pub(crate) struct Outgoing {
    pub(crate) id: String,
    pub(crate) meta: SnapshotMeta,
    /// The approximate size on disk.
    pub(crate) disk_bytes: u64,
    transfers: Transfers,
    is_withheld: Arc<AtomicBool>,
    last_used: Mutex<Instant>,
    export: Mutex<SnapshotExport>,
}

impl Outgoing {
    /// Notes that a follower has accepted this snapshot.
    pub(crate) fn begin_transfer(&self) -> Transfer {
        let last_index = self.meta.last_log_id.map_or(0, |last| last.index);
        let claim = Arc::new(LogClaim { last_index, until: OnceLock::new() });
        self.transfers.claims().push(claim.clone());
        Transfer(claim)
    }

    /// Reads one chunk; `None` after the last. Blocks on disk I/O.
    pub(crate) fn chunk(&self, number: u64) -> Result<Option<SnapshotChunk>, io::Error> {
        *self.last_used.lock() = Instant::now();
        self.export.lock().chunk(number).map_err(io::Error::other)
    }

    /// Returns the totals that the receiver verifies. Blocks on disk I/O.
    pub(crate) fn totals(&self) -> Result<SnapshotTotals, io::Error> {
        if self.is_withheld.load(Ordering::Acquire) {
            return Err(io::Error::other("the data of this replica may be wrong"));
        }
        self.export.lock().totals().map_err(io::Error::other)
    }
}

/// A transfer needs the log after `last_index`. It has no end while it runs.
struct LogClaim {
    last_index: u64,
    until: OnceLock<Instant>,
}

/// The transfers of a group, also of snapshots that it has released or replaced.
#[derive(Clone, Default)]
struct Transfers(Arc<Mutex<Vec<Arc<LogClaim>>>>);

impl Transfers {
    fn claims(&self) -> MutexGuard<'_, Vec<Arc<LogClaim>>> {
        let mut claims = self.0.lock();
        claims.retain(|claim| claim.until.get().is_none_or(|&until| Instant::now() < until));
        claims
    }
}

/// Keeps the log after a snapshot. Dropping it counts as a failure of the transfer.
pub(crate) struct Transfer(Arc<LogClaim>);

impl Transfer {
    /// No further attempt will send this snapshot.
    pub(crate) fn end(self) {
        self.0.until.get_or_init(Instant::now);
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        self.0.until.get_or_init(|| Instant::now() + KEEP_FOR_RESUMING);
    }
}

/// Holds the snapshot that a group is sending.
#[derive(Default)]
pub(crate) struct SnapshotCache {
    node: u64,
    is_closed: AtomicBool,
    is_withheld: Arc<AtomicBool>,
    current: Mutex<Option<Arc<Outgoing>>>,
    transfers: Transfers,
}

impl SnapshotCache {
    pub(crate) fn new(node: u64) -> Self {
        Self { node, ..Self::default() }
    }

    /// While set, no transfer ends. A copy of data that is damaged or disputed could outvote a sound replica.
    pub(crate) fn withhold(&self, is_withheld: bool) {
        self.is_withheld.store(is_withheld, Ordering::Release);
    }

    /// Returns the pinned snapshot if it has the entry at `index`, and else pins a new one.
    pub(crate) fn reaching(&self, index: u64, data: &ShardStore) -> io::Result<Arc<Outgoing>> {
        let mut current = self.current.lock();
        if self.is_closed.load(Ordering::Acquire) {
            return Err(io::Error::other("the replica has stopped"));
        }
        if let Some(kept) = current.as_ref()
            && kept.meta.last_log_id.is_some_and(|last| index <= last.index)
        {
            return Ok(kept.clone());
        }
        let export = data.export().map_err(io::Error::other)?;
        let meta = SnapshotMeta {
            last_log_id: export.position().map(log_id_from_position),
            last_membership: stored_membership(export.membership())?,
        };
        let position = meta
            .last_log_id
            .as_ref()
            .map_or_else(|| "0".to_owned(), |at| format!("{}-{}", at.leader_id.term, at.index));
        let id = format!("{}-{}-{position}-{:08x}", data.id(), self.node, rand::random::<u32>());
        let outgoing = Arc::new(Outgoing {
            id,
            meta,
            disk_bytes: export.disk_bytes(),
            transfers: self.transfers.clone(),
            is_withheld: self.is_withheld.clone(),
            last_used: Mutex::new(Instant::now()),
            export: Mutex::new(export),
        });
        *current = Some(outgoing.clone());
        Ok(outgoing)
    }

    /// Releases a snapshot that has not been used for a while. Called regularly while no responsive
    /// follower needs it.
    pub(crate) fn expire(&self) {
        self.current.lock().take_if(|kept| KEEP_UNUSED <= kept.last_used.lock().elapsed());
    }

    /// Returns the last index in the snapshot. A follower that installs it continues from there.
    pub(crate) fn last_index(&self) -> Option<u64> {
        self.current.lock().as_ref()?.meta.last_log_id.map(|last| last.index)
    }

    /// The last index in the oldest snapshot that a follower receives.
    pub(crate) fn last_index_in_transfer(&self) -> Option<u64> {
        self.transfers.claims().iter().map(|claim| claim.last_index).min()
    }

    /// Releases the snapshot, and pins no other one.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        self.clear();
    }

    /// Releases the snapshot immediately.
    pub(crate) fn clear(&self) {
        *self.current.lock() = None;
    }
}
