//! The catalog and a regressed region, which cannot write to it.
//!
//! The other regions list it as regressed, so that none of them relies on what it has acknowledged or
//! published. If they are all lost, it fences them and recovers itself in the log of the catalog's shard.

use tokio::time::Instant;
use tombolo_core::{Member, MemberState, NamespaceId, catalog::Region, level, members::Decision};
use tombolo_shard::{Consistency, ShardError};

use super::{CatalogError, CatalogWriter};

impl CatalogWriter {
    /// Lists a peer as regressed, which it has just said of `incarnation`. `peer` is its entry from before
    /// it was asked. Only on the leader of the catalog's shard.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn list_as_regressed(
        &self,
        peer: &Region,
        incarnation: u32,
        deadline: Instant,
    ) -> Result<(), ShardError> {
        let topology = self.shards.topology();
        let Some(member) = peer.member().regressed_in(incarnation) else { return Ok(()) };
        // Earlier releases would adopt the entry even with empty data directories, and refuse a backup.
        if topology.written_level() < level::REGRESSIONS {
            return Ok(());
        }
        let _serialized = self.changes.lock().await;
        self.shards.reload_catalog()?;
        let present = topology.region(peer.id).filter(|it| it.member() == peer.member());
        let Some(region) = present else { return Ok(()) };
        self.write_region(region.with_decision(member, &topology.key), deadline).await
    }

    /// Takes an operator's decision if this region has regressed; otherwise returns `None`. Only on the
    /// leader of the catalog's shard.
    ///
    /// # Errors
    /// See [`CatalogError`]. Safe to repeat.
    pub(super) async fn decide_if_regressed(
        &self,
        name: &str,
        decision: &Decision,
        deadline: Instant,
    ) -> Result<Option<Region>, CatalogError> {
        let (topology, shard) = (self.shards.topology(), self.shards.catalog_shard());
        let recovers_itself = matches!(decision, Decision::Recover) && name == topology.region_name;
        if !recovers_itself && !matches!(decision, Decision::Fence) {
            return Ok(None);
        }
        shard.prepare_read(NamespaceId::CATALOG, &Consistency::Linearizable, deadline).await?;
        let (own, members) = (shard.own_member(), shard.store().members());
        let is_repeated = recovers_itself && own.state == MemberState::Recovering;
        if own.state != MemberState::Regressed && !is_repeated {
            return Ok(None);
        }
        let as_recorded = |it: &Region| {
            let member = if it.id == topology.region { own } else { members.get(it.id) };
            it.clone().with_decision(member, &topology.key)
        };
        let mut regions: Vec<Region> = topology.regions().iter().map(as_recorded).collect();
        if let Some((region, member)) = topology.cluster(&regions).decide(name, decision)? {
            shard.set_member(region.id, member, deadline).await?;
            regions.retain(|it| it.id != region.id);
            regions.push(region.with_decision(member, &topology.key));
        }
        if recovers_itself {
            // The other shards follow the catalog.
            let active = Member { state: MemberState::Active, ..shard.own_member() };
            shard.set_member(topology.region, active, deadline).await?;
            let entries = regions.iter().map(|it| (Region::catalog_key(&it.name), it.to_bytes()));
            self.put_entries(entries.collect(), deadline).await?;
            self.shards.reload_catalog()?;
        }
        Ok(regions.into_iter().find(|it| it.name == name))
    }
}
