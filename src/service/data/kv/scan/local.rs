//! Pinned snapshots of this node's replicas.

use std::{collections::BTreeMap, sync::Arc};

use futures::{
    FutureExt as _,
    future::{self, BoxFuture},
};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tombolo_core::{
    NamespaceId, ShardId, VersionVector,
    index::{Gap, Part},
    witness::History,
};
use tombolo_edge::gateway::Gateway;
use tombolo_shard::{Shard, ShardError};
use tombolo_storage::{ScanPage, ScanRange, StorageError, in_memory};
use tonic::Status;

/// Work of up to this many records is first tried on the caller's thread, because for a short scan, the switch to
/// another thread costs more than the read.
const SHORT_RECORDS_MAX: usize = 256;
/// A pin takes about as long as reading this many records.
const PIN_RECORDS: usize = 16;

/// What a page may contain. It has at least one record.
#[derive(Clone, Copy)]
pub(super) struct PageLimits {
    pub(super) keys_max: usize,
    pub(super) bytes_max: usize,
    /// See [`PinnedRecords::scan_keys`](tombolo_storage::PinnedRecords::scan_keys).
    pub(super) omits_values: bool,
}

/// The records that a scan may read.
#[derive(Clone)]
pub(super) struct Records {
    pub(super) namespace: NamespaceId,
    /// Only then can the scan audit them, for which a pin waits while entries are being applied.
    pub(super) are_all: bool,
    /// For a query.
    pub(super) index: Option<Part>,
}

/// The snapshots of some replicas. Cheap to clone.
#[derive(Clone)]
pub(super) struct LocalPins {
    namespace: NamespaceId,
    pins: Arc<BTreeMap<ShardId, ShardPin>>,
}

impl LocalPins {
    /// Pins each shard that this node serves, if it has applied the given log index.
    pub(super) async fn open(
        gateway: &Gateway,
        records: Records,
        indexes: Vec<(ShardId, u64)>,
    ) -> Result<Self, Status> {
        let ready = indexes.into_iter().map(|(id, index)| async move {
            let shard = gateway.shards().serving(id)?;
            shard.take_over_stream(index).await.is_ok().then_some(shard)
        });
        let (shards, namespace) = (future::join_all(ready).await, records.namespace);
        let pins = on_disk(gateway, shards.len() * PIN_RECORDS, move || {
            let mut pins = BTreeMap::new();
            for shard in shards.iter().flatten() {
                let pin = ShardPin::new(shard.clone(), records.clone());
                // The region may have started over since the scan was prepared.
                let pin = pin.and_then(|pin| shard.check_seeded().map(|()| pin));
                if shard.check_not_rebuilding().and(shard.check_open()).is_ok() {
                    pins.insert(shard.id(), pin?);
                }
            }
            Ok(pins)
        });
        Ok(Self { namespace, pins: Arc::new(pins.await?) })
    }

    /// They include the snapshots' writes.
    pub(super) fn histories(&self) -> impl Iterator<Item = (ShardId, History)> {
        let of =
            |shard: &Shard| shard.store().with_history(self.namespace, |history| history.cloned());
        self.pins.iter().map(move |(&id, pin)| (id, of(&pin.shard)))
    }

    pub(super) fn frontiers(&self) -> BTreeMap<ShardId, VersionVector> {
        self.pins.iter().map(|(&id, pin)| (id, pin.frontier.clone())).collect()
    }

    pub(super) fn gap(&self) -> Option<&Gap> {
        self.pins.values().filter_map(|pin| pin.gap.as_ref()).min()
    }

    /// The first page of each range.
    pub(super) async fn read(
        &self,
        gateway: &Gateway,
        ranges: Vec<(ShardId, ScanRange)>,
        limits: PageLimits,
    ) -> Result<Vec<ScanPage>, Status> {
        let pins = self.clone();
        let pages = on_disk(gateway, ranges.len().saturating_mul(limits.keys_max), move || {
            let read = |(shard, range)| {
                pins.pins.get(&shard).ok_or(ShardError::Stopped { shard })?.read(range, limits)
            };
            let pages: Result<Vec<_>, _> = ranges.iter().cloned().map(read).collect();
            // Before the error of a page: an erasure or a drop may have ended the snapshot.
            pins.check().and(pages)
        });
        pages.await
    }

    /// Fails if a replica has closed or split, or no longer holds the namespace.
    pub(super) fn check(&self) -> Result<(), ShardError> {
        self.pins.values().try_for_each(|ShardPin { shard, .. }| {
            shard.check_unsealed(self.namespace)?;
            shard.check_open().and(shard.policies().check_still_held(self.namespace))
        })
    }

    /// Waits until [`Self::check`] fails. The pins must then go, since they keep the data on the disk.
    pub(super) async fn ended(&self) -> ShardError {
        let mut waits = vec![future::pending().boxed()];
        for ShardPin { shard, .. } in self.pins.values() {
            let closed = ShardError::NotLeader { shard: shard.id(), leader: None };
            waits.push(shard.closed().map(|()| closed).boxed());
            waits.push(shard.sealed().map(|_| ShardError::Split { shard: shard.id() }).boxed());
            waits.push(shard.policies().wait_not_held(self.namespace).boxed());
        }
        future::select_all(waits).await.0
    }
}

/// Reads up to `records` records: on this thread if they are few and in memory, or else on one that may block.
async fn on_disk<T: Send + 'static>(
    gateway: &Gateway,
    records: usize,
    read: impl Fn() -> Result<T, ShardError> + Send + 'static,
) -> Result<T, Status> {
    if records <= SHORT_RECORDS_MAX {
        let attempt = in_memory(|| match read() {
            Err(ShardError::Storage(error)) => Err(error),
            result => Ok(result),
        });
        if let Some(result) = attempt.map_err(|error| gateway.status(ShardError::Storage(error)))? {
            return result.map_err(|error| gateway.status(error));
        }
    }
    let result = tombolo_tasks::try_blocking(read).await;
    let result = result.or_else(|_| super::failed())?;
    result.map_err(|error| gateway.status(error))
}

type PageRequest = (ScanRange, PageLimits, oneshot::Sender<Result<ScanPage, StorageError>>);

/// The snapshot of one replica. Its functions block on the disk.
///
/// A snapshot borrows its store, so a future owns both, and each read polls it once. With a thread instead,
/// the idle scans of a whole region could take all threads of a host.
struct ShardPin {
    shard: Shard,
    frontier: VersionVector,
    gap: Option<Gap>,
    requests: mpsc::UnboundedSender<PageRequest>,
    owner: Mutex<BoxFuture<'static, ()>>,
}

impl ShardPin {
    fn new(
        shard: Shard,
        Records { namespace, are_all, index }: Records,
    ) -> Result<Self, ShardError> {
        let (requests, mut received) = mpsc::unbounded_channel::<PageRequest>();
        let ((pinned, mut frontier), store) = (oneshot::channel(), shard.store().clone());
        // The sends cannot fail, because whoever polls has the receiver.
        let mut owner: BoxFuture<'static, ()> = Box::pin(async move {
            let snapshot = match index {
                Some(part) => store.pin_index(namespace, part),
                None if are_all => {
                    store.pin_audited_records(namespace).map(|records| (records, None))
                }
                None => store.pin_records(namespace).map(|records| (records, None)),
            };
            let (snapshot, gap) = match snapshot {
                Ok(snapshot) => snapshot,
                Err(error) => return drop(pinned.send(Err(error))),
            };
            let _ = pinned.send(Ok((snapshot.frontier().clone(), gap)));
            while let Some((range, limits, page)) = received.recv().await {
                let _ = page.send(match limits.omits_values {
                    true => snapshot.scan_keys(&range, limits.keys_max, limits.bytes_max),
                    false => snapshot.scan(&range, limits.keys_max, limits.bytes_max),
                });
            }
        });
        owner.as_mut().now_or_never();
        let (frontier, gap) =
            frontier.try_recv().map_err(|_| ShardError::Stopped { shard: shard.id() })??;
        Ok(Self { shard, frontier, gap, requests, owner: Mutex::new(owner) })
    }

    fn read(&self, range: ScanRange, limits: PageLimits) -> Result<ScanPage, ShardError> {
        let stopped = || ShardError::Stopped { shard: self.shard.id() };
        let (sender, mut page) = oneshot::channel();
        self.requests.send((range, limits, sender)).map_err(|_| stopped())?;
        self.owner.lock().as_mut().now_or_never();
        Ok(page.try_recv().map_err(|_| stopped())??)
    }
}
