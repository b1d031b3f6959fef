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
use tombolo_core::policy::{NamespacePolicy, Stage, Step};

use super::Restore;
use crate::error::ShardError;

impl Restore<'_> {
    /// Whether a running restore has a namespace without another holder. All shards know that before the first
    /// one imports anything.
    pub fn imports_only_copy(self) -> bool {
        let members = self.shard.store().members();
        let is_only_copy = |namespace| {
            let holders = self.shard.holders().others(namespace);
            holders.into_iter().all(|holder| members.get(holder).state.is_excluded())
        };
        self.is_running() && self.shard.store().policies().into_keys().any(is_only_copy)
    }

    /// Records the policy of a namespace that is about to be imported.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn record_imported_policy(
        self,
        policy: NamespacePolicy,
        deadline: Instant,
    ) -> Result<(), ShardError> {
        let namespace = policy.version.namespace;
        self.shard.policies().record_policy(policy, true, deadline).await?;
        // The catalog's shard takes no steps after its split.
        match self.shard.store().policy(namespace).filter(|_| !self.shard.is_sealed()) {
            Some(recorded) if recorded.is_holder() && recorded.stage != Stage::Holding => {
                self.shard.policies().take_step(&recorded, Step::Hold, deadline).await.map(drop)
            }
            Some(_) | None => Ok(()),
        }
    }
}
