//! Reconciles the membership of regions in the catalog and in the shards.
//!
//! The catalog replicates an operator's decision to every region. There, the leader of each shard
//! copies it to the shard's own log. Its effect is defined in [`tombolo_core::members`].

mod abandoned;

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tombolo_core::{Member, MemberState, Members, NamespaceId, RegionId, catalog::Region};
use tombolo_shard::{Shard, ShardError};

use super::{CatalogWriter, migrate::authenticate_decisions};

/// Time until failed proposals are retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(10);

impl CatalogWriter {
    /// Reconciles the shards that this node leads with the catalog, until `shutdown` fires.
    pub async fn reconcile_membership(self: Arc<Self>, shutdown: CancellationToken) {
        let (shards, deadline) = (&self.shards, || Instant::now() + PROPOSAL_TIMEOUT);
        let worker = shards.tasks().worker("membership").every(RETRY_INTERVAL);
        let mut worker = worker.waking_on(shards.topology().watch_regions()).until(shutdown);
        while let Some(pass) = worker.next_pass().await {
            for shard in shards.led().filter(|it| !it.is_retired()) {
                pass.check_in(shard.id(), "update the members", propose_decisions(&shard).await);
                let reviewed = abandoned::review_abandoned(&self, &shard, deadline()).await;
                pass.check_in(shard.id(), "set a namespace aside", reviewed);
            }
            pass.check("authenticate a decision of format 5", authenticate_decisions(&self).await);
            pass.check("restore a decision in the catalog", restore_decisions(&self).await);
            if shards.catalog_shard().is_leader() {
                // Otherwise, the regions in the catalog may not have been read yet.
                if !shards.topology().others().is_empty() {
                    self.confirm_range();
                }
                let followed = self.follow_succession(deadline()).await;
                pass.check("take or hand over the catalog", followed);
            }
            pass.check("record that this region is active", record_own_state(&self).await);
            let own = shards.catalog_shard().own_member();
            if own.state == MemberState::Active {
                let recorded = shards.topology().fence.record_incarnation(own.incarnation);
                pass.check("record this region's incarnation", recorded);
            }
        }
    }
}

/// Proposes the catalog's decisions that are not in the shard's log yet.
pub(crate) async fn propose_decisions(shard: &Shard) -> Result<(), ShardError> {
    let topology = shard.topology();
    let own = topology.region;
    let members = shard.store().members();
    if members.recorded(own).is_none() && shard.own_member().state.is_joining() {
        set(shard, own, shard.own_member()).await?;
    }
    let own_member = shard.own_member();
    // The catalog of an old disk image may not know that a fenced region has returned.
    let is_gone = |it: &Region| {
        it.member().state.is_excluded() && it.member().max(members.get(it.id)).state.is_excluded()
    };
    let is_only_region = topology.others().iter().all(is_gone);
    if own_member.state.is_joining() && is_only_region && !shard.restore().is_running() {
        // There is no region to copy from.
        set(shard, own, Member { state: MemberState::Active, ..own_member }).await?;
    }
    let regions = topology.regions();
    let authenticated = |region: &Region| {
        let member = region.decided?;
        let is_authenticated = topology.is_authenticated(region.id, member, &region.decision);
        is_authenticated.then_some((region.id, member))
    };
    let decided: Members = regions.iter().filter_map(authenticated).collect();
    let updates = members.updates_from(&decided, own, is_only_region);
    if updates.is_empty() {
        return Ok(());
    }
    shard.record_members(updates, Instant::now() + PROPOSAL_TIMEOUT).await
}

/// Records in the catalog that this region is active, once all of its shards accept writes, and have
/// copied what they hold.
async fn record_own_state(catalog: &CatalogWriter) -> Result<(), ShardError> {
    let shards = &catalog.shards;
    let topology = shards.topology();
    let Some(own) = topology.region(topology.region) else { return Ok(()) };
    if !shards.catalog_shard().is_leader() {
        return Ok(());
    }
    let member = shards.catalog_shard().own_member();
    let is_due = match own.decided {
        Some(decided) => decided.joined(std::iter::once(member)).is_some(),
        // It has restored a backup, without a decision. Regions that join it need one.
        None => member.incarnation > 1 && member.state == MemberState::Active,
    };
    if !is_due {
        return Ok(());
    }
    let all = catalog.placement.all_facts(Instant::now() + PROPOSAL_TIMEOUT).await?;
    let view = topology.policies.current();
    let is_copying = own.decided.is_some()
        && all.values().flat_map(|it| &it.copying).any(|id| view.namespaces.contains_key(id));
    // A decision may have arrived meanwhile.
    let is_current = topology.region(own.id).is_some_and(|it| it.decided == own.decided);
    if is_current
        && !is_copying
        && all.values().all(|shard| shard.member == member && shard.is_working)
    {
        write(catalog, own, member).await?;
    }
    Ok(())
}

/// Writes a decision to the catalog again if an older one has replaced it there, or if it is
/// authenticated with a key that is no longer in use. A shard never reverts a decision that is in
/// its log.
async fn restore_decisions(catalog: &CatalogWriter) -> Result<(), ShardError> {
    let shards = &catalog.shards;
    let (topology, shard) = (shards.topology(), shards.catalog_shard());
    if !shard.is_leader() || shard.own_member().state != MemberState::Active {
        return Ok(());
    }
    let members = shard.store().members();
    for region in topology.regions().iter().filter(|region| region.id != topology.region) {
        let (Some(decided), Some(recorded)) = (region.decided, members.recorded(region.id)) else {
            continue;
        };
        let is_authenticated = topology.is_authenticated(region.id, decided, &region.decision);
        let is_first = shard.holders().is_first(NamespaceId::CATALOG);
        if decided.is_outdated(recorded, is_authenticated, is_first) {
            write(catalog, region.clone(), recorded).await?;
        }
    }
    Ok(())
}

async fn write(catalog: &CatalogWriter, region: Region, member: Member) -> Result<(), ShardError> {
    let region = region.with_decision(member, &catalog.shards.topology().key);
    catalog.write_region(region, Instant::now() + PROPOSAL_TIMEOUT).await
}

async fn set(shard: &Shard, region: RegionId, member: Member) -> Result<(), ShardError> {
    shard.set_member(region, member, Instant::now() + PROPOSAL_TIMEOUT).await
}
