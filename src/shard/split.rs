//! What a split means for one replica: its seal, and the requests that go to its children.
//!
//! Not here: the steps of a split (`tombolo-control`).

use std::sync::atomic::Ordering;

use tombolo_core::{Actor, NamespaceId, split::WriteRange};

use crate::{error::ShardError, shard::Shard};

impl Shard {
    /// Whether this replica has applied a seal.
    pub fn is_sealed(&self) -> bool {
        self.store().sealed().is_some()
    }

    /// On the leader: whether only other regions can still delay the seal.
    pub fn is_prepared(&self) -> bool {
        self.inner.state.is_prepared.load(Ordering::Relaxed) || self.is_sealed()
    }

    pub fn set_prepared(&self, is_prepared: bool) {
        self.inner.state.is_prepared.store(is_prepared, Ordering::Relaxed);
    }

    /// Waits until this replica has applied a seal. Cancellation safe.
    pub async fn sealed(&self) {
        // The store has the sender.
        let _ = self.store().watch_sealed().wait_for(Option::is_some).await;
    }

    /// Fails if this shard's children have taken over a namespace.
    ///
    /// # Errors
    /// [`ShardError::Split`].
    pub fn check_unsealed(&self, namespace: NamespaceId) -> Result<(), ShardError> {
        if !namespace.is_system() && self.is_sealed() { Err(self.split_error()) } else { Ok(()) }
    }

    /// The refusal of a sealed shard. From now on, this node routes requests to the children.
    pub(crate) fn split_error(&self) -> ShardError {
        self.topology().splits.learn(self.id());
        ShardError::Split { shard: self.id() }
    }

    /// [`crate::catalog::KnownSplits::is_retired`], from the moment that this replica is sealed.
    pub fn is_retired(&self) -> bool {
        self.store().sealed().is_some_and(|it| !it.is_catalog())
            || self.topology().splits.is_retired(self.id())
    }

    /// Waits until this replica is [retired](Self::is_retired) by its seal. Cancellation safe.
    pub async fn retired(&self) {
        if self.id() == self.topology().catalog_shard() {
            std::future::pending::<()>().await;
        }
        self.sealed().await;
    }

    /// Whether a namespace is still this shard's. After a seal, only the catalog's shard keeps any.
    pub fn has_namespace(&self, id: NamespaceId) -> bool {
        !self.is_sealed() || (id.is_system() && self.id() == self.topology().catalog_shard())
    }

    /// An actor's writes above `after` and up to `last`, for a count across shards.
    pub fn write_range(
        &self,
        namespace: NamespaceId,
        actor: Actor,
        after: u64,
        last: u64,
    ) -> WriteRange {
        let seals = self.store().seqs_at_seals(namespace, actor);
        WriteRange { shard: self.id(), actor, after, last, seals }
    }

    /// Sends the caller to the children, instead of letting it look for a parent's leader.
    pub(crate) fn or_split(&self, error: ShardError) -> ShardError {
        use ShardError::{NoQuorum, NotLeader, Split, Stopped};
        let lacks_leader = matches!(error, NotLeader { .. } | NoQuorum { .. } | Stopped { .. });
        let has_split = matches!(error, Split { .. }) || (lacks_leader && self.is_retired());
        if has_split { self.split_error() } else { error }
    }

    /// Records the seals that this replica proves.
    pub fn reveal_splits(&self) {
        let (splits, id) = (&self.topology().splits, self.id());
        if let Some(sealed) = self.is_sealed().then_some(id).or(splits.tree().parent(id)) {
            splits.learn(sealed);
        }
    }
}
