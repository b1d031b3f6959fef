//! Rolls the catalog's policies out to the shards, and their progress back to the catalog.
//!
//! * `reconcile`: records the catalog's policies, and takes the steps that follow from them.
//! * `reports`: brings each shard's progress to the catalog's leader.
//! * `publish`: writes this region's progress to the catalog.
//! * `erasure`: removes erased data from this node's files.
//!
//! Not here: the rules ([`tombolo_core::policy`]), and how a shard obeys its policies (`tombolo-shard`).

mod erasure;
mod publish;
mod reconcile;
mod reports;

use std::sync::Arc;

use tombolo_shard::Shards;

pub use self::erasure::Purges;
use self::reports::Inbox;
use crate::catalog::CatalogWriter;

/// This node's part in the rollout of policies.
pub struct PolicyRollout {
    shards: Shards,
    catalog: Arc<CatalogWriter>,
    inbox: Inbox,
    pub purges: Purges,
}

impl PolicyRollout {
    pub(crate) fn new(catalog: Arc<CatalogWriter>) -> Self {
        let shards = catalog.shards.clone();
        Self { purges: Purges::new(shards.clone()), shards, catalog, inbox: Inbox::default() }
    }
}
