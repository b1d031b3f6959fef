//! Replication lag: how far a peer region is behind this one's writes.
//!
//! Computed from version vectors and hybrid times, not by the link itself, so the lag of a stuck
//! link grows.

use tombolo_core::{Dot, NamespaceId, RegionId};
use tombolo_shard::{Shard, ShardError};

/// This region's writes that a peer has not acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Lag {
    /// Each child of a shard counts half of those from before its seal.
    pub events: u64,
    /// The age of the oldest one; 0 if there is none.
    pub seconds: f64,
    /// Their size in the change log, excluding those that were trimmed. Both children send all of them.
    pub bytes: u64,
}

/// A peer's lag in one shard of one namespace. Meaningful on the shard's leader. Only holders lag.
///
/// # Errors
/// If the change log cannot be read.
pub fn lag_of(shard: &Shard, namespace: NamespaceId, peer: RegionId) -> Result<Lag, ShardError> {
    if !shard.holders().include(namespace, peer) || !shard.has_namespace(namespace) {
        return Ok(Lag::default());
    }
    let actor = shard.actor();
    let written = shard.frontier(namespace).get(actor);
    let acknowledged = match shard.peer_regions().confirmed(namespace, shard.actor_of(peer)) {
        Some(frontier) => frontier.get(actor),
        None if written == 0 => 0,
        None => shard.risk().trimmed_for_all(namespace)?,
    };
    if written <= acknowledged {
        return Ok(Lag::default());
    }
    let events =
        shard.write_range(namespace, actor, acknowledged, written).share(shard.topology().tree());
    // An atomic batch is one change. A peer has all of it or nothing.
    let seconds =
        shard.risk().age_of(namespace, Dot { actor, seq: acknowledged + 1 })?.as_secs_f64();
    let bytes = shard.store().log_bytes_from(namespace, actor, acknowledged + 1)?;
    Ok(Lag { events, seconds, bytes })
}
