//! Replication lag: how far a peer region is behind this one's writes.
//!
//! Computed from version vectors and hybrid times, not by the link itself, so the lag of a stuck
//! link grows.

use tombolo_core::{NamespaceId, RegionId};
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
    if !shard.is_holder(namespace, peer) || !shard.has_namespace(namespace) {
        return Ok(Lag::default());
    }
    let actor = shard.actor();
    let written = shard.frontier(namespace).get(actor);
    // A peer of which nothing is known counts as having only the trimmed changes.
    let acknowledged = shard.confirmed(namespace, shard.actor_of(peer)).map_or_else(
        || shard.store().trimmed(namespace).get(actor),
        |frontier| frontier.get(actor),
    );
    if written <= acknowledged {
        return Ok(Lag::default());
    }
    let events =
        shard.write_range(namespace, actor, acknowledged, written).share(shard.topology().tree());
    // An atomic batch is one change. A peer has all of it or nothing.
    let oldest = shard.store().oldest_change_time(namespace, actor, acknowledged + 1)?;
    let age_ms = oldest
        .map(|time| shard.made_at(namespace, acknowledged + 1, time))
        .map_or(0, |time| shard.clock().now().physical_ms().saturating_sub(time.physical_ms()));
    #[allow(clippy::cast_precision_loss, reason = "milliseconds of an age stay far below 2^53")]
    let seconds = age_ms as f64 / 1000.0;
    let bytes = shard.store().log_bytes_from(namespace, actor, acknowledged + 1)?;
    Ok(Lag { events, seconds, bytes })
}
