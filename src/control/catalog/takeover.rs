//! Writes the failovers that need a majority of the holders.
//!
//! A wrong or concurrent decision is safe, because a new home opens only after the leases of the others have
//! ended.

use std::collections::BTreeSet;

use tokio::time::Instant;
use tombolo_core::{
    NamespaceId, RegionId,
    catalog::PolicyEntry as _,
    command::WriteOutcome,
    policy::{Author, Epoch, Failover, Planner, PolicyError, Progress, Quorum, Stamp},
};
use tombolo_shard::ShardError;

use super::{CatalogWriter, put, unchanged};

impl CatalogWriter {
    /// Replaces the home of this epoch, unless the epoch has ended or this region is no better. Only on
    /// the leader of the catalog's shard.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn replace_silent_home(
        &self,
        namespace: NamespaceId,
        epoch: Epoch,
        deadline: Instant,
    ) -> Result<(), ShardError> {
        let Some((failover, basis)) = self.plan_takeover(namespace, epoch) else { return Ok(()) };
        // Two regions that have each lost a shard would otherwise replace each other for ever.
        if !self.placement.all_facts(deadline).await?.values().all(|it| it.is_working) {
            return Ok(());
        }
        self.commit_takeover(&failover, basis, deadline).await.map(drop)
    }

    /// Writes a failover that needs a majority, if `basis` is still in force. Returns whether it did.
    pub(super) async fn commit_takeover(
        &self,
        failover: &Failover,
        basis: Stamp,
        deadline: Instant,
    ) -> Result<bool, ShardError> {
        let (topology, namespace) = (self.shards.topology(), failover.namespace);
        // Once this region has published that automatic failover is off, the others rely on it. The entry
        // is read before the policy, and must not change until the commit.
        let progress_key = Progress::new(namespace, topology.region).catalog_key();
        let progress = self.read_entry(&progress_key, deadline).await?;
        self.shards.reload_catalog()?;
        if topology.policies.of(namespace).is_none_or(|it| it.policy.stamp() != basis) {
            return Ok(false);
        }
        let key = failover.catalog_key();
        let checks = vec![unchanged(&progress_key, progress.as_ref()), unchanged(&key, None)];
        let operations = vec![put(key, failover.to_entry(&topology.key))];
        let outcome = self.commit(checks, operations, deadline).await?;
        let is_written = matches!(outcome, WriteOutcome::Written(_));
        if is_written {
            tombolo_log::warn!(
                %namespace,
                from = topology.region_name(failover.from),
                epoch = %failover.writers.epoch,
                user = failover.author.user,
                comment = failover.author.comment,
                "taking over as the home, with a majority of the holders"
            );
        }
        self.shards.reload_catalog().map(|()| is_written)
    }

    /// Checks that a majority of the holders answers this region now. A failover without one could not
    /// open, and would only move the home when the partition has healed.
    ///
    /// Cancellation safe: it only waits.
    pub(super) async fn check_majority(
        &self,
        namespace: NamespaceId,
        deadline: Instant,
    ) -> Result<(), PolicyError> {
        let catalog = self.shards.catalog_shard();
        let mut heard = catalog.leases().answering_holders(namespace, deadline).await;
        if catalog.is_sealed()
            && let Some(others) = self.placement.other_nodes()
        {
            heard = others.ask_answering_holders(namespace, deadline).await;
        }
        let quorum = Quorum::majority(catalog.holders().others(namespace));
        if quorum.needed <= heard.intersection(&quorum.voters).count() {
            return Ok(());
        }
        Err(self.no_majority(&quorum.voters - &heard))
    }

    fn no_majority(&self, regions: BTreeSet<RegionId>) -> PolicyError {
        let names =
            regions.iter().map(|&it| format!("`{}`", self.shards.topology().region_name(it)));
        let text = format!(
            "under automatic failover, a new home needs a majority of the holders, but these do not \
             answer and may still be writing: {}; use a region that reaches them, or, if they are \
             lost, first run `tombolo ctl region fence` for each",
            names.collect::<Vec<_>>().join(", ")
        );
        PolicyError::Busy { text, regions }
    }

    /// The failover and the policy that it follows, if the catalog is still in this epoch and allows one.
    fn plan_takeover(&self, namespace: NamespaceId, epoch: Epoch) -> Option<(Failover, Stamp)> {
        let topology = self.shards.topology();
        let (namespaces, view) = (self.shards.catalog().current(), topology.policies.current());
        let listed = view.namespaces.get(&namespace)?;
        let planner = Planner {
            namespace: namespaces.with_id(namespace)?,
            present: &listed.policy,
            regions: &topology.regions(),
            labels: &view.labels,
            progress: &listed.progress,
            tree: topology.tree(),
        };
        let is_allowed = listed.is_authenticated
            && listed.policy.writers.epoch == epoch
            && planner.is_holding(topology.region)
            && !topology.lacks_encryption_for(namespace);
        if !is_allowed {
            return None;
        }
        let author = Author {
            region: topology.region,
            time: self.shards.clock().now(),
            comment: "a majority of the holders did not hear from the home".to_owned(),
            ..Author::NONE
        };
        Some((planner.replace_silent_home(author)?, listed.policy.stamp()))
    }
}
