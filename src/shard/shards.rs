//! All shards of a node, and the state that they share.

use std::{
    collections::BTreeSet,
    fmt,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use crate::{
    catalog::{Catalog, Topology},
    clock::Clock,
    collect::Cleanup,
    headroom::Headroom,
    metrics::Counts,
    shard::Shard,
};
use tokio::sync::watch;
use tombolo_consensus::{Balancer, FitNodes, Group};
use tombolo_core::{
    NodeId, ShardId,
    roster::{Moves, Roster},
};
use tombolo_tasks::Tasks;

/// All shards; each node has a replica of every one. Cheap to clone.
#[derive(Clone)]
pub struct Shards {
    shards: Arc<[Shard]>,
    topology: Arc<Topology>,
    tasks: Tasks,
    catalog: Catalog,
    pub(crate) moves: watch::Sender<Moves>,
    /// A roster from elsewhere than this node's replica, which may have lost or not yet applied it.
    pub(crate) remembered: watch::Sender<Arc<Roster>>,
    /// The newest roster with these moves.
    pub(crate) located: watch::Sender<Arc<Roster>>,
    pub(crate) counts: Counts,
    pub(crate) cleanup: Arc<Cleanup>,
    pub(crate) has_caught_up: Arc<AtomicBool>,
}

impl fmt::Debug for Shards {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shards").field("shards", &self.shards.len()).finish_non_exhaustive()
    }
}

impl Shards {
    /// `shards` must be in order of their numbers.
    pub fn new(shards: Vec<Shard>, topology: Arc<Topology>, tasks: Tasks) -> Self {
        let catalog_shard = &shards[usize::from(topology.catalog_shard().0)];
        let roster = catalog_shard.store().watch_roster().borrow().clone();
        Self {
            shards: shards.into(),
            topology,
            tasks,
            catalog: Catalog::default(),
            moves: watch::Sender::default(),
            remembered: watch::Sender::default(),
            located: watch::Sender::new(roster),
            counts: Counts::default(),
            cleanup: Arc::default(),
            has_caught_up: Arc::default(),
        }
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

    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Shard> {
        self.shards.iter()
    }

    /// The shards that this node leads.
    pub fn led(&self) -> impl Iterator<Item = &Shard> {
        self.iter().filter(|shard| shard.is_leader())
    }

    pub fn get(&self, id: ShardId) -> Option<&Shard> {
        self.shards.get(usize::from(id.0))
    }

    /// The shard of a key.
    pub fn of_key(&self, key: &[u8]) -> &Shard {
        &self.shards[usize::from(self.topology.shard_of(key).0)]
    }

    /// The shard that holds the catalog.
    pub fn catalog_shard(&self) -> &Shard {
        &self.shards[usize::from(self.topology.catalog_shard().0)]
    }

    pub fn clock(&self) -> &Clock {
        self.shards[0].clock()
    }

    pub fn headroom(&self) -> &Headroom {
        &self.shards[0].inner.headroom
    }

    /// Transfers the leadership of each shard that this node leads to one of `successors`, in order of
    /// preference, and in a balanced way. Returns the number of shards that this node still leads
    /// after `timeout`.
    pub async fn transfer_leadership(
        &self,
        successors: &[BTreeSet<NodeId>],
        timeout: Duration,
    ) -> usize {
        tombolo_consensus::transfer_leaders(&self.groups(), successors, timeout).await
    }

    /// Transfers the leadership of one shard if this node leads too many.
    pub async fn balance(&self, balancer: &mut Balancer, fit: &FitNodes) {
        balancer.step(&self.groups(), self.topology.node, fit).await;
    }

    fn groups(&self) -> Vec<&Group> {
        self.iter().map(Shard::group).collect()
    }
}
