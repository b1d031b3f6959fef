//! Removes entries of the ledger. One that awaits a review stays until its value expires, or the ledger is full.

use tombolo_core::{
    Command, HybridTime, NamespaceId,
    annex::{AnnexChange, ChangeAnnex},
    command::RemoveConflicts,
    ledger::{Cause, LedgerPosition},
};
use tombolo_shard::ShardError;

use super::{Cleaner, commands};

/// Every replica reads each conflict before it removes it.
pub(super) const CONFLICTS_PER_COMMAND: usize = 1024;
/// The passes over old conflicts in one retention time. Each reads all that await a review.
const PASSES_PER_RETENTION: u32 = 100;

impl Cleaner {
    /// Removes the conflicts from before `before` that await no review, and the oldest ones beyond the budget.
    pub(super) async fn prune_conflicts(&self, before: HybridTime) -> Result<(), ShardError> {
        let passed_ms =
            before.physical_ms().saturating_sub(self.ledger_checked.lock().physical_ms());
        if (self.config.ledger.retention / PASSES_PER_RETENTION).as_millis() <= passed_ms.into() {
            self.prune_old_conflicts(before).await?;
            *self.ledger_checked.lock() = before;
        }
        let budget = self.config.ledger.bytes;
        let store = self.shard.store();
        let search =
            |&namespace: &NamespaceId| store.search_conflicts(namespace, HybridTime::ZERO, budget);
        let remove = |&namespace: &NamespaceId, found: Vec<LedgerPosition>, _| {
            if !found.is_empty() {
                tombolo_log::warn!(
                    shard = %self.shard.id(),
                    %namespace,
                    entries = found.len(),
                    budget_bytes = budget,
                    "the ledger exceeds its budget: removing its oldest conflicts early"
                );
            }
            self.cleanup.conflicts_over_budget.inc_by(found.len() as u64);
            self.conflict_removals(namespace, &found)
        };
        self.sweep(store.ledger_sizes().into_keys().collect(), search, remove).await
    }

    async fn prune_old_conflicts(&self, before: HybridTime) -> Result<(), ShardError> {
        let now = self.shard.clock().now();
        let sizes = self.shard.store().ledger_sizes();
        let search = |&namespace: &NamespaceId| {
            // Nobody reviews the conflicts of the catalog, or of a deleted namespace.
            let rule = self.shards.catalog().current().with_id(namespace).map(|found| found.rule);
            // Only their age limits late writes, once they exceed a budget of their own.
            let keeps_late = sizes
                .get(&namespace)
                .is_none_or(|size| size.late_bytes <= self.config.ledger.bytes);
            let policy = self.shard.policy(namespace);
            let max_ttl_ms =
                policy.map_or(0, |policy| policy.version().settings.retention.max_ttl_ms);
            let store = self.shard.store().clone();
            self.shard.store().search_conflicts(namespace, before, u64::MAX).filter(
                move |&position| {
                    let awaits_review =
                        store.ledger_head(namespace, position)?.is_some_and(|head| {
                            head.review.is_none()
                                && head.cause != Cause::Merged
                                && (keeps_late || head.cause != Cause::Epoch)
                        });
                    let Some(rule) = rule.filter(|_| awaits_review) else { return Ok(true) };
                    let Some(entry) = store.ledger_entry(namespace, position.id)? else {
                        return Ok(true);
                    };
                    let age_ms = now.physical_ms().saturating_sub(entry.loser.time.physical_ms());
                    Ok((1..=age_ms).contains(&max_ttl_ms)
                        || store.has_loser_expired(namespace, rule, &entry, now)?)
                },
            )
        };
        let remove = |&namespace: &NamespaceId, found: Vec<LedgerPosition>, _| {
            self.cleanup.conflicts_expired.inc_by(found.len() as u64);
            self.conflict_removals(namespace, &found)
        };
        self.sweep(sizes.keys().copied().collect(), search, remove).await
    }

    fn conflict_removals(&self, namespace: NamespaceId, found: &[LedgerPosition]) -> Vec<Command> {
        let shard = &self.shard;
        // First, so that no list lacks an entry without saying so.
        let newest = found.iter().map(|position| position.recorded_at).max();
        let note = newest.filter(|_| !shard.is_sealed()).map(|time| {
            let change = AnnexChange::NotePruned(time);
            Command::ChangeAnnex(Box::new(ChangeAnnex { namespace, local: shard.actor(), change }))
        });
        let removals = commands(found, CONFLICTS_PER_COMMAND, |entries| {
            Command::RemoveConflicts(RemoveConflicts { namespace, entries })
        });
        note.into_iter().chain(removals).collect()
    }
}
