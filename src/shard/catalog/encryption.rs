//! Keeps namespaces that require encryption away from nodes without it.
//!
//! Invariant: a holder's shard records such a policy only while the roster says that all nodes are encrypted.
//! Until then, links bring it nothing that was written under the policy, and it accepts no writes.
//!
//! Not here: admitting nodes (`tombolo-control`), and the check before a policy is written (`tombolo-service`).

use tombolo_core::{NodeId, policy::Version};

use crate::{shard::Shard, shards::Shards};

/// Whether a shard's replicas have the encryption that a version requires. Read the version first.
pub async fn has_required_encryption(shards: &Shards, shard: &Shard, version: &Version) -> bool {
    let region = shard.topology().region;
    if !version.needs_encryption_in(region) {
        return true;
    }
    let catalog = shards.catalog_shard().clone();
    let roster = tombolo_tasks::blocking(move || catalog.store().settled_roster()).await;
    // A removed node gets the log until it has left the group, and the roster says nothing about it.
    let has_no_removed_member = || {
        let group = shard.group().metrics();
        group.voters.iter().chain(&group.learners).all(|&it| roster.nodes.contains_key(&NodeId(it)))
    };
    let recorded = shard.store().policy(version.namespace);
    let was_checked = recorded.is_some_and(|it| it.version().needs_encryption_in(region));
    roster.is_encrypted && (was_checked || has_no_removed_member())
}
