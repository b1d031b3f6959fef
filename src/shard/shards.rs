//! The replicas of a node, and the state that they share.
//!
//! Every node has a replica of the catalog's shard; the others come and go (`tombolo-control`). A request
//! gets at a shard through [`Shards::serving`]. Work on whatever this node stores loops over
//! [`Shards::local_replicas`], or runs in [`Shards::in_each_replica`].

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::sync::{SetOnce, watch};
use tombolo_consensus::{Balancer, FitNodes, Group};
use tombolo_core::{
    NamespaceId, NodeId, ShardId,
    roster::{Moves, Roster},
};
use tombolo_tasks::Tasks;

use crate::{
    Clock,
    catalog::{Catalog, Topology},
    headroom::Headroom,
    metrics::Counts,
    role::Role,
    shard::Shard,
    status::{Statuses, Untold},
};

/// This node has no replica of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NotHere(pub ShardId);

/// The replicas of a node. Cheap to clone.
#[derive(Clone)]
pub struct Shards {
    replicas: watch::Sender<BTreeMap<ShardId, Shard>>,
    catalog_shard: Shard,
    topology: Arc<Topology>,
    tasks: Tasks,
    catalog: Catalog,
    pub(crate) moves: watch::Sender<Moves>,
    /// A roster from elsewhere than this node's replica, which may have lost or not yet applied it.
    pub(crate) remembered: watch::Sender<Arc<Roster>>,
    /// The newest roster with these moves.
    pub(crate) located: watch::Sender<Arc<Roster>>,
    pub(crate) statuses: Statuses,
    pub(crate) untold: Untold,
    pub(crate) counts: Counts,
    pub(crate) has_caught_up: Arc<SetOnce<()>>,
    /// Held while the replicas are told each other's memberships.
    pub(crate) sharing: Arc<Mutex<()>>,
}

tombolo_tasks::thread_safe!(Shards {
    replicas,
    catalog_shard,
    topology,
    tasks,
    catalog,
    moves,
    remembered,
    located,
    statuses,
    untold,
    counts,
    has_caught_up,
    sharing
});

impl fmt::Debug for Shards {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shards")
            .field("replicas", &self.replicas.borrow().len())
            .finish_non_exhaustive()
    }
}

impl Shards {
    /// Has a replica for each of `groups`, among which is that of `catalog_shard`.
    pub fn new(catalog_shard: Shard, groups: Vec<Group>, tasks: Tasks) -> Self {
        let topology = Arc::clone(&catalog_shard.inner.topology);
        let others = groups.into_iter().filter(|it| it.shard() != catalog_shard.id());
        let shards = others.map(|it| catalog_shard.beside(it)).chain([catalog_shard.clone()]);
        let roster = catalog_shard.store().watch_roster().borrow().clone();
        let shards = Self {
            replicas: watch::Sender::new(shards.map(|it| (it.id(), it)).collect()),
            catalog_shard,
            topology,
            tasks,
            catalog: Catalog::default(),
            moves: watch::Sender::default(),
            remembered: watch::Sender::default(),
            located: watch::Sender::new(roster),
            statuses: Statuses::default(),
            untold: Untold::default(),
            counts: Counts::default(),
            has_caught_up: Arc::default(),
            sharing: Arc::default(),
        };
        shards.local_replicas().for_each(|it| it.reveal_splits());
        shards.share_membership();
        shards
    }

    pub fn topology(&self) -> &Arc<Topology> {
        &self.topology
    }

    /// The tasks of the node.
    pub fn tasks(&self) -> &Tasks {
        &self.tasks
    }

    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// The replicas that this node has, in order of their numbers. Not for answers about all shards.
    pub fn local_replicas(&self) -> impl ExactSizeIterator<Item = Shard> + use<> {
        self.replicas.borrow().values().cloned().collect::<Vec<_>>().into_iter()
    }

    /// The shards that this node leads.
    pub fn led(&self) -> impl Iterator<Item = Shard> + use<> {
        self.local_replicas().filter(Shard::is_leader)
    }

    /// Notifies when a replica opens or closes.
    pub fn watch_replicas(&self) -> watch::Receiver<BTreeMap<ShardId, Shard>> {
        self.replicas.subscribe()
    }

    /// Adds the replica of a group that was just opened, which starts its work.
    pub fn add(&self, group: Group) -> Shard {
        let shard = self.catalog_shard.beside(group);
        let parent = self.topology.tree().parent(shard.id()).and_then(|it| self.replica(it).ok());
        if let Some(parent) = parent.filter(Shard::is_sealed) {
            shard.inherit(&parent);
        }
        self.replicas.send_modify(|all| drop(all.insert(shard.id(), shard.clone())));
        self.share_membership();
        shard
    }

    /// Removes a replica, and waits until its work has ended.
    pub async fn close(&self, id: ShardId) {
        let Ok(shard) = self.replica(id) else { return };
        self.replicas.send_modify(|all| drop(all.remove(&id)));
        shard.inner.state.lifetime.close().await;
        self.share_membership();
    }

    pub fn role(&self, id: ShardId) -> Role {
        Role::of(&self.topology, &self.located.borrow(), id)
    }

    /// This node's replica of a shard, unless requests must go to another node. They do while the replica
    /// is incomplete, and after it has moved away, because it no longer gets writes.
    pub fn serving(&self, id: ShardId) -> Option<Shard> {
        let shard = self.replica(id).ok()?;
        if id == self.catalog_shard.id() || shard.is_leader() {
            return Some(shard);
        }
        let serves = match self.role(id) {
            Role::Unassigned => false,
            Role::Arriving => shard.has_caught_up() && shard.has_data(),
            // Without placement, other nodes may run a release that cannot answer in its place.
            Role::Staying | Role::Departing => {
                shard.has_data() || !self.located.borrow().is_placed()
            }
        };
        serves.then_some(shard)
    }

    /// This node's replica of a shard, which may have no data yet.
    ///
    /// # Errors
    /// If it has none.
    pub fn replica(&self, id: ShardId) -> Result<Shard, NotHere> {
        self.replicas.borrow().get(&id).cloned().ok_or(NotHere(id))
    }

    /// The replica of the shard that holds the catalog. Every node has one.
    pub fn catalog_shard(&self) -> &Shard {
        &self.catalog_shard
    }

    pub fn clock(&self) -> &Clock {
        self.catalog_shard.clock()
    }

    pub fn headroom(&self) -> &Headroom {
        &self.catalog_shard.inner.headroom
    }

    /// The number of open conflicts in a replica, by namespace. Typed namespaces have none: the hidden
    /// value of a field is in the ledger, and nobody has to settle it.
    pub fn open_conflicts(&self, shard: &Shard) -> BTreeMap<NamespaceId, u64> {
        let (catalog, mut open) = (self.catalog.current(), shard.store().open_conflict_counts());
        open.retain(|&id, _| catalog.with_id(id).is_none_or(|it| !it.rule.is_typed()));
        open
    }

    /// Transfers the leadership of each shard that this node leads to one of `successors`, in order of
    /// preference, and in a balanced way. Returns the number of shards that this node still leads
    /// after `timeout`.
    pub async fn transfer_leadership(
        &self,
        successors: &[BTreeSet<NodeId>],
        timeout: Duration,
    ) -> usize {
        let replicas: Vec<_> = self.local_replicas().collect();
        tombolo_consensus::transfer_leaders(&groups(&replicas), successors, timeout).await
    }

    /// Transfers the leadership of one shard if this node leads too many.
    pub async fn balance(&self, balancer: &mut Balancer, fit: &FitNodes) {
        let replicas: Vec<_> = self.local_replicas().collect();
        let leaders = self.ids().filter_map(|id| Some((id, self.leader_of(id)?))).collect();
        balancer.step(&groups(&replicas), leaders, self.topology.node, fit).await;
    }
}

fn groups(replicas: &[Shard]) -> Vec<&Group> {
    replicas.iter().map(Shard::group).collect()
}
