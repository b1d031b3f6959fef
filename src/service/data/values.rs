//! What a namespace's rule and policy mean for its values.
//!
//! * `kv`, `settle`: decode the writes of clients, and encode their responses.
//! * `conditional`: turns writes with HTTP's conditions into commits.
//! * `touch`: turns a new time to live into a read and a commit.
//! * `consistency`: the waits before a read.
//! * `seen`: deletions with a context under `lww`.
//! * `commit`: commits with keys of several shards; `span` refuses those that cannot be divided.
//! * `turns`: the order of transactions that conflict; `recheck` answers their commits without the log.
//! * `forwarded`: passes them the writes that other regions have forwarded.
//! * `write`: the path that all these writes take on the leader.
//! * `scope`, `typed`, `documents`: plain values, typed values and JSON documents in messages.
//! * `retention`, `schema`, `merge`: the settings of a policy; `attachments` has their files.
//! * `lock`: the commits of locks.
//! * `ledger`: finds and marks conflicts.
//!
//! Not here: the gRPC handlers, and the effect of a write ([`mod@tombolo_core::execute`]).

mod attachments;
pub mod commit;
mod conditional;
mod consistency;
pub(crate) mod documents;
mod forwarded;
mod indexed;
mod kv;
mod large;
pub mod ledger;
mod lock;
pub mod merge;
pub mod recheck;
mod retention;
mod schema;
mod scope;
mod seen;
mod settle;
mod span;
mod stamp;
mod touch;
pub mod turns;
pub(crate) mod typed;
mod write;

use std::sync::Arc;

use tombolo_edge::gateway::Gateway;
use tombolo_peers::regions::RegionCalls;

pub(crate) use self::scope::Scope;
use self::{documents::PatchLocks, schema::Schemas, turns::TransactionClaims};
pub use self::{merge::TryModule, schema::TrySchema};

/// Writes values, and reads those that are more than a record.
pub struct Values {
    gateway: Arc<Gateway>,
    regions: Arc<RegionCalls>,
    schemas: Schemas,
    patch_locks: PatchLocks,
    turns: TransactionClaims,
    /// Runs merge functions.
    merges: merge::Pool,
}

tombolo_tasks::thread_safe!(Values { gateway, regions, schemas, patch_locks, turns, merges });

impl AsRef<Gateway> for Values {
    fn as_ref(&self) -> &Gateway {
        &self.gateway
    }
}

impl Values {
    pub fn new(regions: Arc<RegionCalls>) -> Self {
        let gateway = Arc::clone(regions.gateway());
        let merges = merge::Pool::new(gateway.limits().max_in_flight);
        Self {
            gateway,
            regions,
            schemas: Schemas::default(),
            patch_locks: PatchLocks::default(),
            turns: TransactionClaims::default(),
            merges,
        }
    }

    pub const fn gateway(&self) -> &Arc<Gateway> {
        &self.gateway
    }

    pub fn regions(&self) -> &RegionCalls {
        &self.regions
    }
}
