//! Rolls the catalog's policies out to the shards, and their progress back to the catalog.
//!
//! * `reconcile`: records the catalog's policies, and takes the steps that follow from them.
//! * `reports`: brings each shard's progress to the catalog's leader.
//! * `publish`: writes this region's progress to the catalog.
//! * `key_erasures`: does the same for the erasures of keys.
//!
//! Not here: the rules ([`tombolo_core::policy`]), and how a shard obeys its policies (`tombolo-shard`).

mod key_erasures;
mod publish;
mod reconcile;
mod reports;

use std::sync::Arc;

use tombolo_shard::Shards;
use tombolo_upkeep::Purges;

use self::reports::Inbox;
use crate::catalog::CatalogWriter;

/// This node's part in the rollout of policies.
pub struct PolicyRollout {
    shards: Shards,
    catalog: Arc<CatalogWriter>,
    inbox: Inbox,
    purges: Arc<Purges>,
}

impl PolicyRollout {
    pub(crate) fn new(catalog: Arc<CatalogWriter>, purges: Arc<Purges>) -> Self {
        let shards = catalog.shards.clone();
        Self { purges, shards, catalog, inbox: Inbox::default() }
    }
}
