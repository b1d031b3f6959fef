//! The policies of namespaces that are restored.
//!
//! Each shard records a policy before it imports the namespace, and holds the namespace from then on. It
//! serves nobody until the restore has ended.
//!
//! * A region that has others records the policy of the backup. Its recovery then freezes the data, and
//!   compares it with a holder's under the cluster's present policy.
//! * A region that begins a new cluster records a new version, and the catalog gets that version at the
//!   end. So no shard ever obeys the restored one, whose regions do not exist.

use tokio::time::Instant;
use tombolo_core::{
    catalog::PolicyEntry as _,
    policy::{NamespacePolicy, Stage, Step, Version},
};

use crate::{error::ShardError, shard::Shard, shards::Shards};

/// Versions in one commit. Without prefixes and leavers, each has a few kilobytes at most.
const VERSIONS_PER_COMMIT: usize = 32;

impl Shard {
    /// Records the policy of a namespace that is about to be imported.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn record_imported_policy(
        &self,
        policy: NamespacePolicy,
        deadline: Instant,
    ) -> Result<(), ShardError> {
        let namespace = policy.version.namespace;
        self.record_policy(policy, true, deadline).await?;
        // The catalog's shard takes no steps after its split.
        match self.store().policy(namespace).filter(|_| !self.is_sealed()) {
            Some(recorded) if recorded.is_holder() && recorded.stage != Stage::Holding => {
                self.take_step(&recorded, Step::Hold, deadline).await.map(drop)
            }
            Some(_) | None => Ok(()),
        }
    }
}

impl Shards {
    /// Writes the versions that the catalog's shard has recorded for a restore to the catalog,
    /// authenticated with this cluster's key. Only on that shard's leader, once it is active.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn publish_restored_policies(&self, deadline: Instant) -> Result<(), ShardError> {
        self.reload_catalog()?;
        let (topology, namespaces) = (self.topology(), self.catalog().current());
        let recorded = self.catalog_shard().store().policies();
        let is_new = |version: &&Version| {
            let namespace = namespaces.with_id(version.namespace);
            namespace
                .is_some_and(|it| topology.policies.in_force(it).version.number < version.number)
        };
        let usable = recorded.values().filter(|it| it.stage != Stage::Suspended);
        let versions: Vec<&Version> = usable.map(|it| it.version()).filter(is_new).collect();
        for versions in versions.chunks(VERSIONS_PER_COMMIT) {
            let entries = versions.iter().map(|it| (it.catalog_key(), it.to_entry(&topology.key)));
            self.put_entries(entries.collect(), deadline).await?;
        }
        self.reload_catalog()
    }
}
