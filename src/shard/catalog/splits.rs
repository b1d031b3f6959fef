//! Which shards of this region a node knows to have split.
//!
//! A seal is final, so a node may learn of it anywhere in its region: from the roster, from its replica,
//! or from a refusal. If it has not learned of one yet, the sealed shard refuses the request.

use std::sync::Arc;

use tokio::sync::watch;
use tombolo_core::{
    ShardId,
    roster::Roster,
    split::{ShardMap, ShardTree},
};

/// The shards by which this node routes requests. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Splits {
    tree: ShardTree,
    map: watch::Sender<Arc<ShardMap>>,
    wanted: watch::Sender<u16>,
}

impl Splits {
    pub fn new(founding_shards: u16) -> Self {
        let tree = ShardTree::new(founding_shards);
        Self {
            tree,
            map: watch::Sender::new(Arc::new(ShardMap::new(tree))),
            wanted: watch::Sender::new(tree.founding()),
        }
    }

    pub const fn tree(&self) -> ShardTree {
        self.tree
    }

    /// It can change at any time, so take it once for each answer.
    pub fn map(&self) -> Arc<ShardMap> {
        Arc::clone(&self.map.borrow())
    }

    pub fn watch(&self) -> watch::Receiver<Arc<ShardMap>> {
        self.map.subscribe()
    }

    /// The number of shards that the region should have.
    pub fn wanted(&self) -> u16 {
        *self.wanted.borrow()
    }

    pub fn watch_wanted(&self) -> watch::Receiver<u16> {
        self.wanted.subscribe()
    }

    /// Whether a split was ever decided. It may have finished.
    pub fn is_decided(&self) -> bool {
        self.tree.founding() < self.wanted()
    }

    /// Whether the wanted number of shards requires that a shard splits. It may have done so.
    pub fn must_split(&self, id: ShardId) -> bool {
        self.tree.position(id).is_some_and(|it| it.count < self.wanted())
    }

    /// Records that a shard is sealed in this region. Returns whether that is new.
    pub fn learn(&self, sealed: ShardId) -> bool {
        self.map.send_if_modified(|map| !map.has_split(sealed) && Arc::make_mut(map).split(sealed))
    }

    pub fn follow(&self, roster: &Roster) {
        if let Some(split) = roster.split.as_ref().filter(|it| self.wanted() < it.count) {
            self.wanted.send_modify(|wanted| *wanted = split.count.max(*wanted));
        }
        for parent in roster.shard_map(self.tree).parents() {
            self.learn(parent);
        }
    }

    pub(super) fn shard_of(&self, key: &[u8]) -> ShardId {
        self.map.borrow().shard_of(key)
    }
}
