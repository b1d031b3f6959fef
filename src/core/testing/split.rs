//! What the children of a sealed shard inherit. The storage must do the same.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;

use super::MemoryState;
use crate::{
    annex::{AnnexEntry, AnnexKey},
    commit::Parts,
    execute::{Erasure, ShardState},
    id::{NamespaceId, ShardId},
    roster::Roster,
    split::owns,
};

impl MemoryState {
    /// The first state of a child.
    ///
    /// # Panics
    /// Unless this is its sealed parent.
    #[must_use]
    pub fn child(&self, id: ShardId) -> Self {
        let sealed =
            self.sealed.as_ref().filter(|it| it.seal.tree.parent(id) == Some(it.seal.shard));
        #[allow(clippy::expect_used, reason = "only tests call it")]
        let sealed = sealed.expect("the sealed parent");
        let position = sealed.seal.tree.position(id);
        let is_own = |namespace: &NamespaceId, key: &Bytes| {
            sealed.seal.rules.get(namespace).is_some_and(|&rule| owns(position, rule, key))
        };
        let mut child = Self {
            sealed: None,
            position,
            members: sealed.members.clone(),
            policies: sealed.policies.iter().map(|(&id, it)| (id, Arc::new(it.clone()))).collect(),
            roster: Roster::default(),
            staging: BTreeMap::new(),
            staged: BTreeMap::new(),
            ..self.clone()
        };
        for system in [NamespaceId::CATALOG, NamespaceId::ACCESS] {
            child.erase(system, Erasure::WithReviews);
        }
        for key in AnnexKey::OF_SHARD.map(|key| (NamespaceId::CATALOG, key)) {
            child.annex.extend(self.annex.get(&key).map(|entry| (key, entry.clone())));
        }
        child.records.retain(|(namespace, key), _| is_own(namespace, key));
        child.review.retain(|(namespace, key, _), _| is_own(namespace, key));
        child.ledger.retain(|(namespace, _), entry| is_own(namespace, &entry.key));
        child.marks.retain(|id, _| child.ledger.contains_key(id));
        for (&(namespace, key), entry) in &self.annex {
            if let AnnexEntry::LateWrite(write) = entry
                && !is_own(&namespace, &write.key)
            {
                child.annex.remove(&(namespace, key));
                let index = child.annex.get_mut(&(namespace, AnnexKey::LateIndex));
                if let Some(AnnexEntry::LateIndex(index)) = index {
                    index.bytes = index.bytes.saturating_sub(write.bytes());
                }
            }
        }
        child
    }

    /// What the catalog's shard does when its children have replaced it.
    pub fn drop_user_data(&mut self) {
        self.parts = Parts::default();
        for namespace in self.mentioned_namespaces().into_iter().filter(|it| !it.is_system()) {
            self.erase(namespace, Erasure::WithReviews);
        }
    }
}
