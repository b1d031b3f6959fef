//! The namespace policies that a shard's log has recorded.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tokio::sync::watch;
use tombolo_core::{
    Actor, Members, NamespaceId, VersionVector,
    policy::{OnIsolation, Recorded, Stage},
};

use crate::{ShardStore, shard::View};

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

impl View {
    pub(crate) fn set_policy(&mut self, namespace: NamespaceId, recorded: Option<Arc<Recorded>>) {
        let has_duties = recorded.as_ref().is_some_and(|it| match it.stage {
            Stage::Holding => it.version().settings.on_isolation == OnIsolation::ReadOnly,
            Stage::Absent => it.erasures > 0,
            Stage::Seeding | Stage::Leaving | Stage::Suspended | Stage::Returning => true,
        });
        match has_duties {
            true => self.with_duties.insert(namespace),
            false => self.with_duties.remove(&namespace),
        };
        match recorded {
            Some(recorded) => self.policies.insert(namespace, recorded),
            None => self.policies.remove(&namespace),
        };
        self.changed.policies.note(namespace);
    }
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

    /// Returns the recorded policies that need leases, have erased data, or are between holding and absent.
    pub fn policies_with_duties(&self) -> BTreeMap<NamespaceId, Arc<Recorded>> {
        let view = self.inner.view.read();
        let with_policy = |id: &NamespaceId| Some((*id, Arc::clone(view.policies.get(id)?)));
        view.with_duties.iter().filter_map(with_policy).collect()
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
