//! The groups that are open on this node.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::RwLock;
use tombolo_core::ShardId;

use crate::group::Group;

/// Clones share the state.
#[derive(Clone, Default)]
pub(crate) struct OpenGroups(Arc<RwLock<BTreeMap<ShardId, Group>>>);

impl OpenGroups {
    pub(crate) fn get(&self, shard: ShardId) -> Option<Group> {
        self.0.read().get(&shard).cloned()
    }

    /// Returns the group that a message names.
    pub(crate) fn with_number(&self, number: u64) -> Option<Group> {
        self.get(ShardId(u16::try_from(number).ok()?))
    }

    /// Returns them ordered by shard. Each may close while the caller uses it.
    pub(crate) fn all(&self) -> Vec<Group> {
        self.0.read().values().cloned().collect()
    }

    pub(crate) fn insert(&self, group: Group) {
        self.0.write().insert(group.shard(), group);
    }

    pub(crate) fn remove(&self, shard: ShardId) -> Option<Group> {
        self.0.write().remove(&shard)
    }
}
