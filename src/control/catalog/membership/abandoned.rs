//! Sets aside for review the data of namespaces whose creation the cluster has given up.
//!
//! When a region is recovered, each shard decides alone whether it keeps its data. So the catalog may start
//! over, while another shard keeps a namespace that only the former catalog listed. The handshake
//! suspends such a namespace, but a recovery by an earlier release may have left it as it was.

use tokio::time::Instant;
use tombolo_core::{
    MemberState, NamespaceId, VersionVector,
    policy::{NamespacePolicy, Stage, Step},
};
use tombolo_shard::Shard;

use crate::catalog::{CatalogError, CatalogWriter};

/// Runs on the leader of `shard`. Namespaces with a policy are disowned instead ([`Step::Disown`]).
pub(super) async fn review_abandoned(
    catalog: &CatalogWriter,
    shard: &Shard,
    deadline: Instant,
) -> Result<(), CatalogError> {
    let shards = &catalog.shards;
    let (topology, member) = (shards.topology(), shard.own_member());
    if member.incarnation == 1
        || shard.is_sealed()
        || member.state != MemberState::Active
        || member != shards.catalog_shard().own_member()
    {
        return Ok(());
    }
    shards.reload_catalog()?;
    let listed = shards.catalog().current();
    for (id, frontier) in shard.store().frontiers() {
        // Such a write follows the creation, and the catalog was copied completely after it.
        let is_old = frontier.iter().any(|(actor, _)| {
            actor.region == topology.region && actor.incarnation < member.incarnation
        });
        if !is_old
            || id < NamespaceId::FIRST_ASSIGNED
            || listed.with_id(id).is_some()
            || catalog.numbering()?.assigned().any(|it| it == id)
        {
            continue;
        }
        if shard.store().policy(id).is_none() {
            shard.policies().record_policy(NamespacePolicy::nowhere(id), false, deadline).await?;
        }
        if let Some(recorded) = shard.store().policy(id).filter(|it| it.stage == Stage::Returning) {
            shard
                .policies()
                .take_step(&recorded, Step::Reset(VersionVector::new()), deadline)
                .await?;
            tombolo_log::warn!(
                shard = %shard.id(),
                namespace = %id,
                "the cluster has no such namespace: `tombolo ctl region review` lists its values"
            );
        }
    }
    Ok(())
}
