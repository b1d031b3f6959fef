//! The namespace policies that a shard's log has recorded.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tokio::sync::watch;
use tombolo_core::{Actor, Members, NamespaceId, VersionVector, policy::Recorded};

use crate::ShardStore;

/// A recorded policy, and the state of its shard at the same moment.
#[derive(Clone, Debug)]
pub struct PolicyState {
    pub recorded: Arc<Recorded>,
    pub frontier: VersionVector,
    pub members: Members,
    pub closed: BTreeSet<Actor>,
    /// The last applied log index.
    pub index: u64,
}

impl ShardStore {
    /// Returns the recorded policy of a namespace.
    pub fn policy(&self, namespace: NamespaceId) -> Option<Arc<Recorded>> {
        self.inner.view.read().policies.get(&namespace).cloned()
    }

    /// Returns all recorded policies.
    pub fn policies(&self) -> BTreeMap<NamespaceId, Arc<Recorded>> {
        self.inner.view.read().policies.clone()
    }

    /// Returns the recorded policy of a namespace, with everything that its next step depends on.
    pub fn policy_state(&self, namespace: NamespaceId) -> Option<PolicyState> {
        let view = self.inner.view.read();
        Some(PolicyState {
            recorded: Arc::clone(view.policies.get(&namespace)?),
            frontier: view.frontiers.get(&namespace).cloned().unwrap_or_default(),
            members: view.members.clone(),
            closed: view.closed.get(&namespace).cloned().unwrap_or_default(),
            index: view.applied.map_or(0, |applied| applied.index),
        })
    }

    /// Watches the recorded policies: changes whenever one of them does.
    pub fn watch_policies(&self) -> watch::Receiver<()> {
        self.inner.policy_changes.subscribe()
    }
}
