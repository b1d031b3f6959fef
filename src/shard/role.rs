//! What the roster wants of this node for a shard. Only the shard's group knows whether it is so.

use tombolo_core::{ShardId, roster::Roster};

use crate::catalog::Topology;

/// The relation of this node to a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// It should have no replica.
    Unassigned,
    /// A replica is moving to it.
    Arriving,
    /// It keeps a replica. So does every node of the catalog's shard, and of all shards until the roster
    /// is placed.
    Staying,
    /// Its replica is moving away.
    Departing,
}

impl Role {
    pub fn of(topology: &Topology, roster: &Roster, shard: ShardId) -> Self {
        if roster.is_everywhere(shard) {
            return Self::Staying;
        }
        let Some(hosts) = roster.hosts_entry(shard) else { return Self::Unassigned };
        let own = &topology.node;
        match (hosts.present.contains(own), hosts.next.as_ref().map(|next| next.contains(own))) {
            (false, None | Some(false)) => Self::Unassigned,
            (false, Some(true)) => Self::Arriving,
            (true, None | Some(true)) => Self::Staying,
            (true, Some(false)) => Self::Departing,
        }
    }

    pub fn is_host(self) -> bool {
        matches!(self, Self::Staying | Self::Departing)
    }
}
