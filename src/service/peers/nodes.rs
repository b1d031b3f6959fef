//! Calls among the nodes of a region, except those of Raft: probes, placement, addresses and cluster keys.

pub mod allocate;
mod disks;
mod encryption;
pub mod facts;
mod keys;
pub mod peer_monitor;
pub mod protection;
mod recovery;
pub(crate) mod roster;
pub mod splits;
pub mod start_check;
pub(crate) mod statuses;
mod trips;

use std::{collections::BTreeSet, sync::Arc};

use parking_lot::Mutex;
use tombolo_core::NodeId;
use tombolo_edge::gateway::Gateway;

/// What this node asks and knows of the other nodes of its region.
pub struct Nodes {
    gateway: Arc<Gateway>,
    /// The nodes whose cluster key does not fit.
    other_keys: Mutex<BTreeSet<NodeId>>,
    trips: Mutex<trips::Trips>,
}

impl Nodes {
    pub fn new(gateway: Arc<Gateway>) -> Self {
        Self { gateway, other_keys: Mutex::default(), trips: Mutex::default() }
    }

    pub const fn gateway(&self) -> &Arc<Gateway> {
        &self.gateway
    }
}
