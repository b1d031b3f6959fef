//! A pinned snapshot of every shard of a range, on this node or on a host.

use std::{collections::BTreeMap, sync::Arc};

use futures::{FutureExt as _, future};
use tokio::time::Instant;
use tombolo_core::{ShardId, VersionVector, index::Gap, split::RangeShards};
use tombolo_edge::{
    gateway::{Gateway, Histories},
    hosts::Route,
};
use tombolo_shard::catalog::Node;
use tombolo_storage::{ScanPage, ScanRange};
use tonic::Status;

use super::{
    local::{LocalPins, PageLimits, Records},
    remote::{FirstRead, RemotePins},
};

/// The snapshots of one scan.
pub(super) struct ScanSnapshots {
    gateway: Arc<Gateway>,
    local: LocalPins,
    remote: Vec<Arc<RemotePins>>,
    /// The histories of the shards that other nodes have pinned.
    pub(super) reported: Histories,
    wanted: Wanted,
}

/// The snapshots that a scan needs.
#[derive(Clone)]
pub(super) struct Wanted {
    pub(super) records: Records,
    pub(super) shards: RangeShards,
    /// The log index that each replica must have applied. With `first_read`, the hosts find those that are missing.
    pub(super) indexes: BTreeMap<ShardId, u64>,
    pub(super) first_read: Option<FirstRead>,
}

impl ScanSnapshots {
    /// Pins each shard in a replica that is recent enough. Of a shard that has split, it pins the descendants, which begin
    /// with all its writes.
    pub(super) async fn open(
        gateway: &Arc<Gateway>,
        wanted: Wanted,
        deadline: Instant,
    ) -> Result<Self, Status> {
        gateway.routing.across_splits(|| Self::open_leaves(gateway, &wanted, deadline)).await
    }

    /// Pins the same shards, or their descendants, again.
    pub(super) async fn reopen(&self, deadline: Instant) -> Result<Self, Status> {
        Self::open(&self.gateway, self.wanted.clone(), deadline).await
    }

    async fn open_leaves(
        gateway: &Arc<Gateway>,
        wanted: &Wanted,
        deadline: Instant,
    ) -> Result<Self, Status> {
        let (records, first_read) = (&wanted.records, wanted.first_read.as_ref());
        let leaves = wanted.shards.leaves(&gateway.topology().splits.map()).into_iter();
        let indexes: BTreeMap<_, _> =
            leaves.map(|id| (id, wanted.indexes.get(&id).copied().unwrap_or(0))).collect();
        let of = |ids: &[ShardId]| ids.iter().map(|id| (*id, indexes[id])).collect::<Vec<_>>();
        let is_own = |id: &ShardId| {
            (first_read.is_none() || wanted.indexes.contains_key(id))
                && gateway.routing.local(*id).is_some()
        };
        let own: Vec<_> = indexes.keys().copied().filter(is_own).collect();
        let local = LocalPins::open(gateway, records.clone(), of(&own)).await?;
        let pinned = local.frontiers();
        let others: Vec<_> =
            indexes.keys().copied().filter(|id| !pinned.contains_key(id)).collect();
        let pin = |host: Node, ids: Vec<ShardId>| async move {
            let first_read = first_read.map(|read| (read, deadline));
            let pins = RemotePins::open(gateway, &host, records, of(&ids), first_read);
            let pins = Arc::new(pins.await?);
            let result = |id| match pins.frontiers.contains_key(&id) {
                true => (id, Ok(Arc::clone(&pins))),
                false => (id, Err(gateway.routing.no_host(&[id]))),
            };
            Ok(ids.into_iter().map(result).collect::<Vec<_>>())
        };
        let hosts =
            Box::pin(gateway.routing.call_hosts(others, Route::AnyHost, deadline, pin)).await;
        let mut remote: Vec<_> = hosts.all()?.into_values().collect();
        remote.sort_by_key(Arc::as_ptr);
        remote.dedup_by(|left, right| Arc::ptr_eq(left, right));
        let reported = remote.iter().flat_map(|pins| pins.histories.clone()).collect();
        Ok(Self { gateway: Arc::clone(gateway), local, remote, reported, wanted: wanted.clone() })
    }

    /// The pages that hosts have sent with their pins.
    pub(super) fn take_first_pages(&self) -> BTreeMap<ShardId, ScanPage> {
        self.remote.iter().flat_map(|pins| std::mem::take(&mut *pins.first_pages.lock())).collect()
    }

    pub(super) fn frontiers(&self) -> BTreeMap<ShardId, VersionVector> {
        let remote = self.remote.iter().flat_map(|pins| pins.frontiers.clone());
        remote.chain(self.local.frontiers()).collect()
    }

    /// For a query: why the entries may lack keys. A reason that lasts comes first.
    pub(super) fn gap(&self) -> Option<&Gap> {
        self.remote.iter().filter_map(|pins| pins.gap.as_ref()).chain(self.local.gap()).min()
    }

    /// The first page of each range, with one call for each host.
    pub(super) async fn read(
        &self,
        ranges: Vec<(ShardId, ScanRange)>,
        limits: PageLimits,
    ) -> Result<BTreeMap<ShardId, ScanPage>, Status> {
        let mut by_host: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (id, range) in ranges {
            let host = self.remote.iter().position(|pins| pins.frontiers.contains_key(&id));
            by_host.entry(host).or_default().push((id, range));
        }
        let reads = by_host.into_iter().map(|(host, ranges)| async move {
            let ids: Vec<ShardId> = ranges.iter().map(|(id, _)| *id).collect();
            let pages = match host {
                Some(host) => self.remote[host].read(&self.gateway, ranges, limits).await,
                None => self.local.read(&self.gateway, ranges, limits).await,
            };
            pages.map(|pages| ids.into_iter().zip(pages))
        });
        Ok(future::try_join_all(reads).await?.into_iter().flatten().collect())
    }

    /// Fails if a replica is known to have closed, or to no longer hold the namespace.
    pub(super) fn check(&self) -> Result<(), Status> {
        self.local.check().map_err(|error| self.gateway.status(error))?;
        let ended = self.remote.iter().find_map(|pins| pins.ended(&self.gateway).now_or_never());
        ended.map_or(Ok(()), Err)
    }

    /// Waits until [`Self::check`] fails.
    pub(super) async fn ended(&self) -> Status {
        let mut waits = vec![self.local.ended().map(|error| self.gateway.status(error)).boxed()];
        waits.extend(self.remote.iter().map(|pins| pins.ended(&self.gateway).boxed()));
        future::select_all(waits).await.0
    }
}
