//! Calls among the nodes of a region, except those of Raft: probes, placement, addresses and cluster keys.
//!
//! The log targets are those under `edge`, which operators name in filters and queries.

pub(crate) mod allocate;
pub(crate) mod api;
mod disks;
mod encryption;
pub(crate) mod facts;
mod keys;
pub(crate) mod peer_monitor;
pub(crate) mod protection;
mod recovery;
mod roster;
pub(crate) mod splits;
pub(crate) mod start_check;
mod statuses;

use std::{collections::BTreeSet, sync::Arc};

use parking_lot::Mutex;
use tombolo_core::NodeId;
use tombolo_edge::gateway::Gateway;

/// What this node asks and knows of the other nodes of its region.
pub struct Nodes {
    gateway: Arc<Gateway>,
    /// The nodes whose cluster key does not fit.
    other_keys: Mutex<BTreeSet<NodeId>>,
}

impl Nodes {
    pub(crate) fn new(gateway: Arc<Gateway>) -> Self {
        Self { gateway, other_keys: Mutex::default() }
    }

    pub(crate) const fn gateway(&self) -> &Arc<Gateway> {
        &self.gateway
    }
}
