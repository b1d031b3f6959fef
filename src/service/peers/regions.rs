//! Calls between the regions that hold a namespace: both sides of `HolderService`, on the link port.
//!
//! * `call`: finds a node of another region that answers.
//! * `commits`: whether this region has all parts of commits over several shards.
//! * `cut`: the writes of another region that a backup needs for whole commits.
//! * `fencing`: the counters that number the holders of locks.
//! * `handover`: the last writes of a region that is fenced or removed.
//! * `home`: forwarded writes, and the frontiers for global reads.
//! * `horizon`: how far each region has written, for a continuous backup.
//! * `lease`: the confirmations under `read_only`, and automatic failover.
//! * `rights`: transfers of the rights of bounded counters.
//! * `marks`: the marks of reviewed conflicts.
//! * `describe`: the sizes for dry runs.
//! * `sealing`: the encryption keys that are erased with a namespace.
//! * `splits`: calls while only one of two regions has split a shard.
//!
//! Not here: its gRPC handlers (`tombolo-service`), and changes and repairs (`tombolo-replication`).

mod call;
pub mod commits;
pub mod cut;
pub mod describe;
pub mod fencing;
pub mod handover;
pub mod home;
pub mod horizon;
pub mod lease;
pub mod marks;
pub mod rights;
pub mod sealing;
mod splits;

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tokio::time::Instant;
use tombolo_core::{RegionId, ShardId};
use tombolo_edge::gateway::Gateway;
use tombolo_replication::LinkChannels;

pub use self::call::HolderClient;
use self::{home::uploads::Uploads, rights::Waiting};
use crate::nodes::Nodes;

/// This node's calls to other regions.
pub struct RegionCalls {
    gateway: Arc<Gateway>,
    nodes: Arc<Nodes>,
    links: LinkChannels,
    /// The link address that has last answered for each shard of a region, and when.
    answered: Mutex<BTreeMap<(RegionId, ShardId), (String, Instant)>>,
    /// The writes that wait for rights of bounded counters.
    waiting: Waiting,
    uploads: Uploads,
}

tombolo_tasks::thread_safe!(RegionCalls { gateway, nodes, links, answered, waiting, uploads });

impl RegionCalls {
    pub fn new(nodes: Arc<Nodes>, links: LinkChannels) -> Self {
        let gateway = Arc::clone(nodes.gateway());
        Self {
            gateway,
            nodes,
            links,
            answered: Mutex::default(),
            waiting: Waiting::default(),
            uploads: Uploads::default(),
        }
    }

    pub const fn gateway(&self) -> &Arc<Gateway> {
        &self.gateway
    }

    pub const fn nodes(&self) -> &Arc<Nodes> {
        &self.nodes
    }
}

impl AsRef<Gateway> for RegionCalls {
    fn as_ref(&self) -> &Gateway {
        &self.gateway
    }
}
