//! Which shards of this region a node knows to have split.
//!
//! A seal is final, so a node may learn of it anywhere in its region: from the roster, from its replica,
//! or from a refusal. If it has not learned of one yet, the sealed shard refuses the request.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};
use tombolo_core::{
    ShardId,
    roster::Roster,
    split::{ShardMap, ShardTree, SplitDecision},
};

/// How long new shards may take to elect their leaders, and to connect their links.
const START_TIME: Duration = Duration::from_secs(10);
/// How long the nodes may take to share the leadership of new shards evenly.
const SETTLE_TIME: Duration = Duration::from_secs(600);

/// The shards by which this node routes requests. Cheap to clone.
#[derive(Clone, Debug)]
pub struct KnownSplits {
    tree: ShardTree,
    map: watch::Sender<Arc<ShardMap>>,
    decision: watch::Sender<SplitDecision>,
    recent: Arc<Mutex<RecentSeals>>,
}

#[derive(Debug, Default)]
struct RecentSeals {
    /// Whether the roster wants more shards. Otherwise a seal is old, and new only to a starting node.
    are_expected: bool,
    learned_at: BTreeMap<ShardId, Instant>,
}

impl KnownSplits {
    pub fn new(founding_shards: u16) -> Self {
        let tree = ShardTree::new(founding_shards);
        Self {
            tree,
            map: watch::Sender::new(Arc::new(ShardMap::new(tree))),
            decision: watch::Sender::new(SplitDecision::initial(tree)),
            recent: Arc::default(),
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

    /// [`Roster::split_decision`], a moment after the roster has changed.
    pub fn decision(&self) -> SplitDecision {
        *self.decision.borrow()
    }

    pub fn watch_decision(&self) -> watch::Receiver<SplitDecision> {
        self.decision.subscribe()
    }

    /// Whether a split was ever decided. It may have finished, or been cancelled.
    pub fn is_decided(&self) -> bool {
        self.tree.founding() < self.decision().peak
    }

    /// Whether the wanted number of shards requires that a shard splits. It may have done so.
    pub fn must_split(&self, id: ShardId) -> bool {
        self.tree.position(id).is_some_and(|it| it.count < self.decision().count)
    }

    pub fn has_split(&self, id: ShardId) -> bool {
        self.map.borrow().has_split(id)
    }

    /// Whether a shard has nothing left to serve. Its group ends soon, and may have no leader. The catalog's
    /// shard keeps the system namespaces.
    pub fn is_retired(&self, id: ShardId) -> bool {
        self.has_split(id) && id != self.tree.catalog()
    }

    /// Records that a shard is sealed in this region. Returns whether that is new.
    pub fn learn(&self, sealed: ShardId) -> bool {
        self.map.send_if_modified(|map| {
            let is_new = !map.has_split(sealed) && Arc::make_mut(map).split(sealed);
            let mut recent = self.recent.lock();
            if is_new && recent.are_expected {
                recent.learned_at.insert(sealed, Instant::now());
            }
            is_new
        })
    }

    /// Whether a shard or its parent was sealed seconds ago, so that it may still lack a leader or a link.
    pub fn is_starting(&self, id: ShardId) -> bool {
        let recent = self.recent.lock();
        let mut seals = self.tree.lineage(id).take(2).filter_map(|it| recent.learned_at.get(&it));
        seals.any(|at| at.elapsed() < START_TIME)
    }

    /// Whether leaders may still be changing because of a split.
    pub fn is_settling(&self) -> bool {
        self.recent.lock().learned_at.values().any(|at| at.elapsed() < SETTLE_TIME)
    }

    pub fn follow(&self, roster: &Roster) {
        let decision = roster.split_decision(self.tree);
        if !self.decision().includes(decision) {
            self.decision.send_modify(|known| *known = known.join(decision));
        }
        let map = roster.shard_map(self.tree);
        for parent in map.parents() {
            self.learn(parent);
        }
        self.recent.lock().are_expected = map.count() < usize::from(decision.count);
    }

    pub(crate) fn shard_of(&self, key: &[u8]) -> ShardId {
        self.map.borrow().shard_of(key)
    }
}
