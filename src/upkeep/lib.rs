//! The background work on a node's replicas. Each job is a type that receives what it needs.
//!
//! * [`Collector`]: a leader proposes the removal of garbage, and takes the steps of erasures.
//! * [`Compactor`]: gets back the disk space of removed data.
//! * [`Purges`]: removes erased data and dropped replicas from the files.
//! * [`Scrubber`]: reads all data, to find damage.
//! * [`Backfill`]: builds secondary indexes.
//!
//! Invariants:
//! * A job changes a replica's data only through its Raft log. Compactions and purges only rewrite files.
//! * No job is needed for a correct read. After a crash, the data shows what is left to do.
//!
//! Not here: the rules (`tombolo-core`), the searches in the data (`tombolo-storage`), and publishing the progress of
//! erasures in the catalog (`tombolo-control`).

mod backfill;
mod collect;
mod compact;
mod metrics;
mod purge;
mod scrub;
#[cfg(test)]
mod tests;

use std::{fmt, sync::Arc};

use tombolo_shard::Shards;

pub use self::{
    backfill::Backfill,
    collect::{Cleanup, CollectConfig, Collector, Confirmer},
    compact::{Compacted, Compactor},
    purge::Purges,
    scrub::{ScrubCounts, Scrubber},
};

/// The state that the jobs of a node share with operators, metrics and other nodes. Cheap to clone.
#[derive(Clone)]
pub struct Upkeep {
    pub cleanup: Arc<Cleanup>,
    pub compactor: Arc<Compactor>,
    pub purges: Arc<Purges>,
    pub scrubs: ScrubCounts,
}

tombolo_tasks::thread_safe!(Upkeep { cleanup, compactor, purges, scrubs });

impl fmt::Debug for Upkeep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Upkeep").finish_non_exhaustive()
    }
}

impl Upkeep {
    pub fn new(shards: &Shards) -> Self {
        let compactor = Arc::new(Compactor::new(shards.clone()));
        Self {
            cleanup: Arc::new(Cleanup::new(shards.clone())),
            purges: Arc::new(Purges::new(shards.clone(), Arc::clone(&compactor))),
            compactor,
            scrubs: ScrubCounts::default(),
        }
    }
}
