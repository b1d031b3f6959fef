//! Namespaces that only this region's catalog lists when a new incarnation begins.
//!
//! The cluster may have given up their creation, and may use their numbers for others. Their data must
//! not pass for that of those.

use std::sync::Arc;

use tokio::time::Instant;
use tombolo_core::{catalog::Namespace, policy::NamespacePolicy};

use super::{Contact, PullError, Puller, broken};

impl Puller {
    /// Keeps the catalog until the other shards have begun `incarnation`: only it says which namespaces
    /// their data belongs to.
    pub(super) async fn check_catalog_is_last(
        &self,
        contact: &Contact,
        incarnation: u32,
        deadline: Instant,
    ) -> Result<(), PullError> {
        let own = self.shard.id();
        if own != self.shard.topology().catalog_shard() || self.unshared(contact)?.is_empty() {
            return Ok(());
        }
        let all = self
            .control
            .placement
            .all_facts(deadline)
            .await
            .map_err(|error| broken(error.to_string()))?;
        if all.iter().any(|(&id, it)| id != own && it.member.incarnation < incarnation) {
            return Err(broken(
                "the other shards begin the new incarnation first: the link reopens",
            ));
        }
        Ok(())
    }

    /// Records version 0 for them, which has the time of their creation. They are then suspended until the
    /// region has the cluster's catalog.
    pub(super) async fn mark_unshared(
        &self,
        contact: &Contact,
        deadline: Instant,
    ) -> Result<(), PullError> {
        if self.shard.is_sealed() {
            return Ok(());
        }
        for namespace in self.unshared(contact)? {
            if self.shard.store().policy(namespace.id).is_none() {
                let initial = NamespacePolicy::initial(&namespace);
                self.shard.policies().record_policy(initial, false, deadline).await?;
            }
        }
        Ok(())
    }

    fn unshared(&self, contact: &Contact) -> Result<Vec<Arc<Namespace>>, PullError> {
        if contact.created.is_empty() {
            return Ok(Vec::new());
        }
        self.control.shards.reload_catalog()?;
        let is_unshared = |it: &&Arc<Namespace>| {
            contact.created.get(&it.id) != Some(&it.created) && !contact.deleted.contains(&it.id)
        };
        Ok(self.control.shards.catalog().current().iter().filter(is_unshared).cloned().collect())
    }
}
