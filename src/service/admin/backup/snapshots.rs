//! Snapshots of users' namespaces in this node's replicas, kept for the exports of backups.
//!
//! A pin ends when its lease does, when its replica closes or splits, and when the node stops. An export that
//! has begun keeps its pin.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use futures::{FutureExt as _, future::BoxFuture};
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;
use tombolo_core::{Actor, Dot, NamespaceId, ShardId, VersionVector, policy::Recorded};
use tombolo_edge::{gateway::Gateway, reason::Reason};
use tombolo_peers::regions::RegionCalls;
use tombolo_shard::{Shard, catalog::Namespaces};
use tombolo_storage::{NamespaceSnapshot, ShardStore};
use tonic::Status;

use super::export::{SNAPSHOT_ATTEMPTS, changing};

/// How long pins outlast a command that has died. `KeepPins` documents it.
const LEASE: Duration = Duration::from_secs(60);

/// The pins of this node.
pub struct BackupSnapshots {
    pub(super) regions: Arc<RegionCalls>,
    /// By the id of their backup. A task owns each pin, and drops it with the sender.
    kept: Mutex<BTreeMap<(u64, ShardId), Kept>>,
    stop: CancellationToken,
}

struct Kept {
    pin: Weak<Pin>,
    renewals: watch::Sender<()>,
}

impl AsRef<Gateway> for BackupSnapshots {
    fn as_ref(&self) -> &Gateway {
        self.regions.gateway()
    }
}

impl BackupSnapshots {
    pub fn new(regions: Arc<RegionCalls>, stop: CancellationToken) -> Self {
        Self { regions, kept: Mutex::default(), stop }
    }

    /// Keeps a pin instead of the backup's earlier one of that shard.
    pub(super) fn keep(&self, id: u64, pin: Pin) {
        let (pin, (renewals, mut renewed)) = (Arc::new(pin), watch::channel(()));
        let mut kept = self.kept.lock();
        kept.retain(|_, it| !it.renewals.is_closed());
        kept.insert((id, pin.shard.id()), Kept { pin: Arc::downgrade(&pin), renewals });
        let stop = self.stop.clone();
        self.regions.gateway().shards().tasks().spawn_for_request("backup pin", async move {
            let lease = async { while let Ok(Ok(())) = timeout(LEASE, renewed.changed()).await {} };
            // Cancellation safe: all branches only wait.
            tokio::select! {
                () = lease => {}
                () = pin.shard.closed() => {}
                () = pin.shard.sealed() => {}
                () = stop.cancelled() => {}
            }
        });
    }

    pub(super) fn find(&self, id: u64, shard: ShardId) -> Option<Arc<Pin>> {
        self.kept.lock().get(&(id, shard))?.pin.upgrade().filter(|it| it.is_exact)
    }

    pub(super) fn renew(&self, id: u64) {
        let kept = self.kept.lock();
        kept.iter().filter(|(key, _)| key.0 == id).for_each(|(_, it)| it.renewals.send_replace(()));
    }

    pub(super) fn release(&self, id: u64) {
        self.kept.lock().retain(|key, _| key.0 != id);
    }
}

/// A user's namespace in a pin.
pub(super) struct Pinned<'a> {
    pub(super) snapshot: NamespaceSnapshot<'a>,
    /// The shard's policy at the same moment.
    pub(super) recorded: Option<Arc<Recorded>>,
    /// Whether the shard had all its data.
    pub(super) is_held: bool,
}

/// The namespaces of which the shard had data, or the catalog a policy.
pub(super) type NamespaceSnapshots<'a> = BTreeMap<NamespaceId, Pinned<'a>>;

type Read = Box<dyn FnOnce(&NamespaceSnapshots<'_>) + Send>;

/// The snapshots of one replica. They borrow its store, so a future owns both, and each read polls it once.
pub(super) struct Pin {
    pub(super) shard: Shard,
    /// [`tombolo_core::commit::Marks::steps`] in all snapshots; `None` if a commit was under way.
    pub(super) steps: Option<u64>,
    /// The namespaces that existed just after the snapshots, so that no cleanup had removed their data.
    pub(super) catalog: Arc<Namespaces>,
    /// Of the snapshots that have all data of their namespace.
    pub(super) frontiers: BTreeMap<NamespaceId, VersionVector>,
    /// False if a repair was being merged. No export can use such a pin, so it counts as lost.
    is_exact: bool,
    reads: mpsc::UnboundedSender<Read>,
    owner: Mutex<BoxFuture<'static, ()>>,
}

impl Pin {
    /// With a deadline, it asks a majority for the latest catalog.
    pub(super) async fn take(
        gateway: &Gateway,
        shard: &Shard,
        deadline: Option<Instant>,
    ) -> Result<Self, Status> {
        let shard = shard.clone();
        let pin = tombolo_tasks::blocking(move || Self::take_now(shard)).await?;
        if let Some(deadline) = deadline {
            gateway.refresh_catalog(deadline).await?;
        }
        Ok(Self { catalog: gateway.shards().catalog().current(), ..pin })
    }

    fn take_now(shard: Shard) -> Result<Self, Status> {
        // In this order. A part that appears later changes the count, and so does a commit that is decided here.
        let before = shard.store().commit_marks().steps;
        let had_no_parts = shard.store().parts().is_empty();
        let was_exact = shard.store().folding().is_empty();
        let (reads, mut received) = mpsc::unbounded_channel::<Read>();
        let (source, (taken, mut frontiers)) = (shard.clone(), oneshot::channel());
        let mut owner: BoxFuture<'static, ()> = Box::pin(async move {
            let Some(snapshots) = snapshots(&source) else { return };
            let _ = taken.send(held_frontiers(&snapshots));
            while let Some(read) = received.recv().await {
                read(&snapshots);
            }
        });
        owner.as_mut().now_or_never();
        let frontiers = frontiers.try_recv().map_err(|_| changing())?;
        let is_quiet = had_no_parts && shard.store().commit_marks().steps == before;
        let is_exact = was_exact && shard.store().folding().is_empty();
        Ok(Self {
            shard,
            steps: is_quiet.then_some(before),
            catalog: Arc::default(),
            frontiers,
            is_exact,
            reads,
            owner: Mutex::new(owner),
        })
    }

    pub(super) fn last_write(&self, namespace: NamespaceId, actor: Actor) -> u64 {
        self.frontiers.get(&namespace).map_or(0, |frontier| frontier.get(actor))
    }

    /// The last write of each actor but the region's present incarnation, in each namespace.
    pub(super) fn received(&self) -> impl Iterator<Item = (NamespaceId, Dot)> {
        let own = self.shard.actor();
        let existing = self.frontiers.iter().filter(|(id, _)| self.catalog.with_id(**id).is_some());
        let writes = existing.flat_map(|(&id, frontier)| {
            frontier.iter().map(move |(actor, seq)| (id, Dot { actor, seq }))
        });
        writes.filter(move |(_, dot)| dot.actor != own)
    }

    /// Runs `read` on this thread, after any other read.
    pub(super) fn read(
        &self,
        read: impl FnOnce(&NamespaceSnapshots<'_>) -> Result<(), Status> + Send + 'static,
    ) -> Result<(), Status> {
        let (mut owner, (sender, mut result)) = (self.owner.lock(), oneshot::channel());
        if self.reads.send(Box::new(move |snapshots| drop(sender.send(read(snapshots))))).is_ok() {
            owner.as_mut().now_or_never();
        }
        let failed = || Reason::Internal.status("an earlier export of this pin has failed", &[]);
        result.try_recv().map_err(|_| failed())?
    }
}

fn held_frontiers(snapshots: &NamespaceSnapshots<'_>) -> BTreeMap<NamespaceId, VersionVector> {
    let held = snapshots.iter().filter(|(_, pinned)| pinned.is_held);
    held.map(|(&id, pinned)| (id, pinned.snapshot.frontier().clone())).collect()
}

/// `None` if a policy keeps changing.
fn snapshots(shard: &Shard) -> Option<NamespaceSnapshots<'_>> {
    let (store, listed) = (shard.store(), shard.topology().policies.current());
    let mut ids: BTreeSet<_> = store.frontiers().into_keys().collect();
    ids.extend(listed.namespaces.keys());
    ids.retain(|id| !id.is_system() && !shard.is_sealed());
    ids.into_iter()
        .map(|id| Some((id, pin(store, id, listed.namespaces.contains_key(&id))?)))
        .collect()
}

fn pin(store: &ShardStore, id: NamespaceId, is_listed: bool) -> Option<Pinned<'_>> {
    (0..SNAPSHOT_ATTEMPTS).find_map(|_| {
        let (recorded, snapshot) = (store.policy(id), store.namespace_snapshot(id));
        let is_held = recorded.as_ref().map_or(!is_listed, |it| it.stage.is_source());
        (store.policy(id) == recorded).then_some(Pinned { snapshot, recorded, is_held })
    })
}
