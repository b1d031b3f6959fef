//! Calls while only one of two regions has split a shard.
//!
//! Invariant: only a shard with the caller's id answers, because frontiers, leases and counters of a child
//! say nothing about its parent.

use tombolo_core::ShardId;
use tombolo_edge::{gateway::Gateway, reason::Reason};
use tombolo_shard::Shard;
use tonic::Status;

/// This node's replica of the shard that another region has named.
///
/// # Errors
/// `SHARD_SPLIT` if the caller must split first, and `SPLIT_PENDING` if this region must.
pub(super) fn same_shard(gateway: &Gateway, number: u32) -> Result<Shard, Status> {
    let (topology, map) = (gateway.topology(), gateway.topology().splits.map());
    let id =
        u16::try_from(number).ok().map(ShardId).filter(|&id| map.tree().position(id).is_some());
    let missing = || Reason::ShardNotFound.status(format!("there is no shard {number}"), &[]);
    let id = id.ok_or_else(missing)?;
    match map.leaves_of(id)[..] {
        [leaf] if leaf == id => gateway.routing.replica(id),
        [ancestor] => Err(gateway.routing.split_pending(topology.region, ancestor)),
        _ => Err(gateway.routing.split_status(id)),
    }
}

/// Fails if a replica has applied its seal. Call it after a read index, which may have brought the seal.
pub(super) fn require_unsealed(gateway: &Gateway, shard: &Shard) -> Result<(), Status> {
    if shard.is_sealed() { Err(gateway.routing.split_status(shard.id())) } else { Ok(()) }
}
