//! The catalog and a regressed region, which cannot write to it.
//!
//! The other regions list it as regressed, so that none of them relies on what it has acknowledged or
//! published. If they are all lost, it fences them and recovers itself in the log of the catalog's shard.

use tokio::time::Instant;
use tombolo_core::{
    Actor, Member, MemberState, NamespaceId,
    catalog::Region,
    members::{Decision, following, random_incarnation},
};
use tombolo_shard::ShardError;

use super::{CatalogError, CatalogWriter};

/// Why a region recovers itself.
#[derive(Clone, Copy)]
enum Cause {
    Operator,
    ForcedRecovery,
}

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
        let Some(member) = peer.member().regressed_in(incarnation) else { return Ok(()) };
        self.correct_entry(peer, member, deadline).await
    }

    /// Replaces the membership of a peer, unless the catalog has another entry than `peer` by now. Only on
    /// the leader of the catalog's shard.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn correct_entry(
        &self,
        peer: &Region,
        member: Member,
        deadline: Instant,
    ) -> Result<(), ShardError> {
        let topology = self.shards.topology();
        let _serialized = self.changes.lock().await;
        self.shards.reload_catalog()?;
        let present = topology.region(peer.id).filter(|it| it.member() == peer.member());
        let Some(region) = present else { return Ok(()) };
        self.write_region(region.with_decision(member, &topology.key), deadline).await
    }

    /// Takes an operator's decision that this region cannot write to the catalog, or that recovers the region
    /// itself; otherwise returns `None`. Only on the leader of the catalog's shard.
    ///
    /// # Errors
    /// See [`CatalogError`].
    pub(super) async fn decide_if_regressed(
        &self,
        name: &str,
        decision: &Decision,
        deadline: Instant,
    ) -> Result<Option<Region>, CatalogError> {
        match decision {
            Decision::Fence => self.fence_in_log(name, deadline).await,
            Decision::Recover if name == self.shards.topology().region_name => {
                self.recover_alone(Cause::Operator, deadline).await
            }
            Decision::Recover | Decision::Add { .. } | Decision::Remove => Ok(None),
        }
    }

    /// The last step of a forced recovery in a region without peers. Does nothing unless the region has
    /// regressed, or this step was interrupted. Only on the leader of the catalog's shard.
    ///
    /// # Errors
    /// See [`CatalogError`]. Safe to repeat.
    pub async fn finish_forced_recovery(&self, deadline: Instant) -> Result<(), CatalogError> {
        self.recover_alone(Cause::ForcedRecovery, deadline).await.map(drop)
    }

    async fn fence_in_log(
        &self,
        name: &str,
        deadline: Instant,
    ) -> Result<Option<Region>, CatalogError> {
        let (topology, shard) = (self.shards.topology(), self.shards.catalog_shard());
        shard.await_committed(deadline).await?;
        let own = shard.own_member();
        // A recovery may have lost its source. Without a catalog, the region cannot continue alone.
        let is_recovering = own.state == MemberState::Recovering
            && !shard.frontier(NamespaceId::CATALOG).is_empty();
        if own.state != MemberState::Regressed && !is_recovering {
            return Ok(None);
        }
        let regions = self.recorded_regions(own);
        let Some((region, member)) = topology.cluster(&regions).decide(name, &Decision::Fence)?
        else {
            return Ok(regions.into_iter().find(|region| region.name == name));
        };
        shard.set_member(region.id, member, deadline).await?;
        Ok(Some(region.with_decision(member, &topology.key)))
    }

    /// Begins a new incarnation of this region, or finishes the one that it has begun.
    async fn recover_alone(
        &self,
        cause: Cause,
        deadline: Instant,
    ) -> Result<Option<Region>, CatalogError> {
        let (topology, shard) = (self.shards.topology(), self.shards.catalog_shard());
        let _serialized = self.changes.lock().await;
        self.read_latest_catalog(deadline).await?;
        let own = shard.own_member();
        let newest = own.max(shard.trust().newest_member());
        if [own.state, newest.state].contains(&MemberState::Joining) || newest.state.is_excluded() {
            return Ok(None);
        }
        let listed = topology.decided().get(topology.region);
        let latest = newest.max(listed);
        let incarnation = match cause {
            Cause::Operator => {
                let fenced = topology.fence.current().incarnation;
                self.incarnation_after(latest.incarnation.max(fenced), cause)?
            }
            // Its forced entries have already ended the incarnation in the fence.
            Cause::ForcedRecovery if latest.state >= MemberState::Regressed => {
                self.incarnation_after(latest.incarnation, cause)?
            }
            Cause::ForcedRecovery if listed.incarnation < latest.incarnation => latest.incarnation,
            Cause::ForcedRecovery => return Ok(None),
        };
        let recovering = Member { incarnation, state: MemberState::Recovering };
        if own.state != MemberState::Active || own < newest {
            // Only an active shard can write the catalog, which the other shards follow.
            for member in [recovering, Member { incarnation, state: MemberState::Active }] {
                shard.set_member(topology.region, member, deadline).await?;
            }
        }
        let regions = self.recorded_regions(recovering);
        let entry = |region: &Region| (Region::catalog_key(&region.name), region.to_bytes());
        self.put_entries(regions.iter().map(entry).collect(), deadline).await?;
        self.shards.reload_catalog()?;
        tombolo_log::warn!(incarnation, "this region recovers itself in a new incarnation");
        Ok(regions.into_iter().find(|region| region.id == topology.region))
    }

    /// The incarnation in which this region recovers itself. Fails if another region must decide that.
    fn incarnation_after(&self, ended: u32, cause: Cause) -> Result<u32, CatalogError> {
        let topology = self.shards.topology();
        let regions =
            self.recorded_regions(Member { incarnation: ended, state: MemberState::Regressed });
        topology.cluster(&regions).decide(&topology.region_name, &Decision::Recover)?;
        // A fenced region may return with data of the present history.
        let begins_history =
            regions.iter().all(|region| region.member().state != MemberState::Fenced);
        let random = random_incarnation(ended, rand::random()).filter(|_| begins_history);
        Ok(random.unwrap_or_else(|| match cause {
            Cause::Operator => following(self.skip_incarnations(ended)),
            // Its forced entries have skipped, and the fences of the survivors have this one.
            Cause::ForcedRecovery => following(ended),
        }))
    }

    /// The incarnation that a region must regard as ended, instead of `ended`, before it recovers itself beside a fenced one.
    pub fn skip_incarnations(&self, ended: u32) -> u32 {
        let topology = self.shards.topology();
        let ended = Actor { region: topology.region, incarnation: ended };
        let written = self.shards.catalog_shard().frontier(NamespaceId::CATALOG);
        ended.skipped_by_time(&written, self.shards.clock().wall_us() / 1_000_000)
    }

    /// The regions, with the decisions that only the log of the catalog's shard has, and this one as `own`.
    fn recorded_regions(&self, own: Member) -> Vec<Region> {
        let topology = self.shards.topology();
        let members = self.shards.catalog_shard().store().members();
        let as_recorded = |region: &Region| {
            let decided = region
                .decided
                .filter(|&member| topology.is_authenticated(region.id, member, &region.decision));
            let recorded = members.recorded(region.id).max(decided).unwrap_or_default();
            let member = if region.id == topology.region { own } else { recorded };
            region.clone().with_decision(member, &topology.key)
        };
        topology.regions().iter().map(as_recorded).collect()
    }
}
