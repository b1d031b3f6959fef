//! Removes the results of commits over several shards. After the loss of a region, these results tell which
//! commits are incomplete.
//!
//! A result that is due stays until every holder has its part, and until the region has all parts. The other
//! parts' results are confirmed before it goes, because their shards cannot tell a dropped result from a missing one.
//!
//! Invariant: if a result goes earlier, for a budget, the namespace's annex says so. A repair passes that note on.
//!
//! Not here: the questions to other shards and regions (`tombolo-service`).

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;
use tombolo_core::{Command, HybridTime, NamespaceId, RequestId, ShardId, annex::AnnexChange};
use tombolo_shard::{AppliedPart, Shard, ShardError};

use super::{
    Cleaner, PROPOSAL_TIMEOUT, REQUESTS_PER_COMMAND, commands, requests::is_old, sweep::Skipped,
};

/// Asks the other shards of the region.
pub trait Confirmer: Send + Sync {
    /// Returns the requests of which the region has all parts, and whose other results are confirmed. Adds the
    /// shards that do not answer to `silent`, and does not ask those again.
    fn confirm<'a>(
        &'a self,
        shard: &'a Shard,
        parts: &'a [AppliedPart],
        silent: &'a mut BTreeSet<ShardId>,
    ) -> BoxFuture<'a, BTreeSet<RequestId>>;
}

impl Cleaner {
    pub(super) async fn prune_commit_results(&self, before: HybridTime) -> Result<(), ShardError> {
        if !self.progress.is_wanted.swap(false, Ordering::Relaxed) {
            return Ok(());
        }
        let with_data = self.shard.store().frontiers().into_keys().collect();
        let deleted = self.deleted_among(with_data).await?;
        let over_budget = Arc::new(Mutex::new(BTreeSet::new()));
        let found = Arc::clone(&over_budget);
        let is_awaited = self.awaits_holder(move |namespace| {
            found.lock().insert(namespace);
        });
        let mut search = self.shard.store().search_requests(move |request, result| {
            result.spread().is_some() && !is_awaited(result) && is_old(request, result, before)
        });
        let (mut skipped, mut silent, mut kept_bytes) = (Skipped::default(), BTreeSet::new(), 0);
        while !search.is_done() {
            let mut due;
            (search, due) = self.step(search, AppliedPart::BATCH, &mut skipped).await?;
            let mut parts = self.shards.applied_parts(&self.shard, due.clone()).await?;
            parts.retain(|it| !deleted.contains(&it.namespace));
            let confirmed = self.confirmer.confirm(&self.shard, &parts, &mut silent).await;
            let (mut kept, mut forgotten) = (BTreeSet::new(), over_budget.lock().clone());
            for part in parts.iter().filter(|it| !confirmed.contains(&it.request.id)) {
                kept_bytes += part.bytes;
                if kept_bytes <= self.config.change_log_bytes {
                    kept.insert(part.request.id);
                } else {
                    forgotten.insert(part.namespace);
                }
            }
            due.retain(|it| !kept.contains(it));
            if !due.is_empty() {
                for namespace in forgotten {
                    self.note_forgotten(namespace).await?;
                }
            }
            self.propose(commands(&due, REQUESTS_PER_COMMAND, Command::RemoveRequestResults))
                .await?;
            self.progress.count_removed(due.len() as u64);
            self.pause_after(&mut skipped).await;
        }
        Ok(())
    }

    async fn note_forgotten(&self, namespace: NamespaceId) -> Result<(), ShardError> {
        tombolo_log::warn!(
            shard = %self.shard.id(),
            %namespace,
            budget_bytes = self.config.change_log_bytes,
            "too many commits wait for their other parts or for a holder; some will not be listed as incomplete"
        );
        let note = AnnexChange::NoteForgotten(self.shard.clock().now());
        self.shard.change_annex(namespace, note, Instant::now() + PROPOSAL_TIMEOUT).await
    }
}
