//! Recognizes a region of release 0.1, which had no roster.

use tombolo_core::migrate::format5;
use tombolo_shard::{Shard, Shards};

/// Whether this region has writes of store format 5, from any region. One of its nodes may then be lost for good, and
/// can be replaced only once there is a roster.
pub(super) fn predates_rosters(shards: &Shards) -> bool {
    let has_old_writes = |shard: &Shard| {
        shard.store().frontiers().into_iter().any(|(namespace, frontier)| {
            let branches = shard.store().branches(namespace);
            frontier.iter().any(|(actor, _)| branches.of(actor).contains(&format5::BRANCH))
        })
    };
    shards.local_replicas().any(|shard| has_old_writes(&shard))
}
