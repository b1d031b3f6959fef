//! Authenticates the decisions on regions that the catalog has from store format 5.
//!
//! That format did not authenticate decisions, and regions ignore decisions that are not authenticated.
//! A peer without the cluster key can still write such an entry. So a region signs one only if it has
//! made the decision itself, or if one of its shards has already recorded it.

use std::time::Duration;

use tokio::time::Instant;
use tombolo_core::{
    Dot, MemberState, NamespaceId,
    catalog::Region,
    command::{Check, Condition},
    migrate::format5,
};
use tombolo_shard::{ShardError, catalog::read_records};

use super::{CatalogWriter, put};
use crate::placement::ShardFacts;

const TIMEOUT: Duration = Duration::from_secs(10);

/// Writes the decisions of format 5 again, authenticated. Does nothing unless this node leads the
/// catalog's shard.
pub(super) async fn authenticate_decisions(catalog: &CatalogWriter) -> Result<(), ShardError> {
    let (topology, shard) = (catalog.shards.topology(), catalog.shards.catalog_shard());
    let is_unsigned = |region: &Region| region.decided.is_some() && region.decision.is_empty();
    if !topology.regions().iter().any(is_unsigned)
        || !shard.is_leader()
        || shard.own_member().state != MemberState::Active
    {
        return Ok(());
    }
    let records = read_records(shard, NamespaceId::CATALOG, Region::catalog_keys())?;
    // In this order: a write after the upgrade changes the branch before the frontier covers it.
    let frontier = shard.store().frontier(NamespaceId::CATALOG);
    let branches = shard.store().branches(NamespaceId::CATALOG);
    let is_own = |dot: Dot| {
        dot.actor == shard.actor()
            && frontier.covers(dot)
            && branches.at(dot) == Some(format5::BRANCH)
    };
    for (key, record) in records {
        let Some((sibling, data)) = record.live_at(shard.clock().now()).next() else { continue };
        let Some(region) = Region::from_bytes(data.clone()).ok().filter(is_unsigned) else {
            continue;
        };
        let has_recorded = |it: &ShardFacts| it.members.recorded(region.id) == region.decided;
        let deadline = Instant::now() + TIMEOUT;
        if is_own(sibling.dot)
            || catalog.placement.all_facts(deadline).await?.values().any(has_recorded)
        {
            let member = region.member();
            let signed = region.with_decision(member, &topology.key).to_bytes();
            // A later decision must not be overwritten.
            let unchanged =
                Check { key: key.clone(), condition: Condition::DotEquals(sibling.dot) };
            let operations = vec![put(key, signed)];
            catalog.commit(vec![unchanged], operations, Instant::now() + TIMEOUT).await?;
        }
    }
    Ok(())
}
