//! The groups that are open on this node.

use std::collections::BTreeMap;

use tokio::sync::watch;
use tombolo_core::ShardId;

use crate::group::Group;

/// Clones share the state.
#[derive(Clone, Default)]
pub(crate) struct OpenGroups(watch::Sender<BTreeMap<ShardId, Group>>);

impl OpenGroups {
    pub(crate) fn get(&self, shard: ShardId) -> Option<Group> {
        self.0.borrow().get(&shard).cloned()
    }

    /// Returns the group that a message names.
    pub(crate) fn with_number(&self, number: u64) -> Option<Group> {
        self.get(ShardId(u16::try_from(number).ok()?))
    }

    /// Waits until the group that a message names is open. Cancellation safe.
    pub(crate) async fn opened(&self, number: u64) {
        let has_group = |groups: &BTreeMap<ShardId, Group>| {
            u16::try_from(number).is_ok_and(|id| groups.contains_key(&ShardId(id)))
        };
        // `self` has the sender.
        let _ = self.0.subscribe().wait_for(has_group).await;
    }

    /// Returns them ordered by shard. Each may close while the caller uses it.
    pub(crate) fn all(&self) -> Vec<Group> {
        self.0.borrow().values().cloned().collect()
    }

    pub(crate) fn insert(&self, group: Group) {
        self.0.send_modify(|groups| drop(groups.insert(group.shard(), group)));
    }

    pub(crate) fn remove(&self, shard: ShardId) -> Option<Group> {
        let mut removed = None;
        self.0.send_modify(|groups| removed = groups.remove(&shard));
        removed
    }
}
