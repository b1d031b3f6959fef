//! The control plane of a node: it changes the catalog, moves and splits shards, and rolls out policies.
//!
//! Each part of [`Control`] owns its state, and uses only the parts before it. The [`Supervisor`] opens and
//! drops this node's replicas as they decide.
//!
//! Invariants:
//! * No part stores its progress. After a crash, the catalog, the roster and the data show what is left to do.
//! * Log targets begin with `tombolo_shard`, because operators name them in filters and queries (`tombolo-log`).
//!
//! Not here: the rules (`tombolo-core`), the cached catalog and roster (`tombolo-shard`), and calls to other
//! nodes (`tombolo-service`).

mod catalog;
mod detach;
mod placement;
mod policy;
mod split;
mod supervisor;

use std::{fmt, sync::Arc};

use tombolo_shard::Shards;
use tombolo_upkeep::Upkeep;

pub use self::{
    catalog::{
        AccessError, CatalogError, CatalogWriter, HistoryCursor, HistoryEntry, PolicyChange,
        PolicyOutcome, policy_etag,
    },
    placement::{NodesError, OtherNodes, Placement, ShardFacts, Unanswered},
    policy::PolicyRollout,
    split::{ShardSplit, SplitPhase, SplitProgress, SplitStep, Splits},
    supervisor::{DropStep, Supervisor, deleted_shards},
};

/// The control plane of a node. Cheap to clone.
#[derive(Clone)]
pub struct Control {
    pub shards: Shards,
    pub upkeep: Upkeep,
    pub placement: Arc<Placement>,
    pub catalog: Arc<CatalogWriter>,
    pub splits: Arc<Splits>,
    pub policies: Arc<PolicyRollout>,
}

tombolo_tasks::thread_safe!(Control { shards, upkeep, placement, catalog, splits, policies });

impl fmt::Debug for Control {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Control").finish_non_exhaustive()
    }
}

impl Control {
    pub fn new(shards: Shards) -> Self {
        let upkeep = Upkeep::new(&shards);
        let placement = Arc::new(Placement::new(shards.clone()));
        let catalog = Arc::new(CatalogWriter::new(Arc::clone(&placement)));
        let splits = Arc::new(Splits::new(Arc::clone(&placement)));
        let policies =
            Arc::new(PolicyRollout::new(Arc::clone(&catalog), Arc::clone(&upkeep.purges)));
        Self { shards, upkeep, placement, catalog, splits, policies }
    }
}
