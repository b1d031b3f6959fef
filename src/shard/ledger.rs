//! Marks entries of the ledger as reviewed.

use std::{collections::BTreeMap, time::Duration};

use futures::future::try_join_all;
use tokio::time::Instant;
use tombolo_core::{
    Command, HybridTime, NamespaceId,
    command::ReviewConflict,
    ledger::{LedgerId, LedgerPosition, Mark, MarkChange, Review, ReviewOutcome},
};
use tombolo_tasks::blocking;

use crate::{error::ShardError, shard::Shard};

/// The marks of another region that are proposed together.
const MARKS_PER_STEP: usize = 256;
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

impl Shard {
    /// Marks an entry of the ledger, or removes its mark for `None`. Does nothing if there is no such
    /// entry.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn review_conflict(
        &self,
        namespace: NamespaceId,
        entry: LedgerPosition,
        outcome: Option<ReviewOutcome>,
        deadline: Instant,
    ) -> Result<(), ShardError> {
        let change = match outcome {
            Some(outcome) => {
                // The present review may be that of a region whose clock is ahead.
                let head = self.read(move |store| store.ledger_head(namespace, entry)).await?;
                let present = head.and_then(|it| it.review).map_or(HybridTime::ZERO, |it| it.time);
                MarkChange::Review(Review { outcome, time: self.clock().now().max(present.next()) })
            }
            None => MarkChange::Reopen,
        };
        self.change_mark(namespace, (entry, change), deadline).await
    }

    /// Merges the marks of another region into those of the entries that this ledger has. Returns whether
    /// any has changed.
    ///
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn merge_marks(
        &self,
        namespace: NamespaceId,
        marks: BTreeMap<LedgerId, Mark>,
    ) -> Result<bool, ShardError> {
        let store = self.store().clone();
        let changes = blocking(move || {
            let mut changes = Vec::new();
            store.each_conflict(namespace, HybridTime::ZERO, None, |entry, head| {
                let change = marks.get(&entry.id).copied().map(MarkChange::Merge);
                let change = change.filter(|&it| head.mark().after(it) != head.mark());
                changes.extend(change.map(|change| (entry, change)));
                true
            })?;
            Ok::<_, ShardError>(changes)
        });
        let changes = changes.await?;
        for step in changes.chunks(MARKS_PER_STEP) {
            // After an erasure, the ids must not enter the log.
            if !self.policies().stage_of(namespace).takes_repairs() {
                break;
            }
            let deadline = Instant::now() + STEP_TIMEOUT;
            try_join_all(step.iter().map(|&it| self.change_mark(namespace, it, deadline))).await?;
        }
        Ok(!changes.is_empty())
    }

    async fn change_mark(
        &self,
        namespace: NamespaceId,
        (entry, review): (LedgerPosition, MarkChange),
        deadline: Instant,
    ) -> Result<(), ShardError> {
        let command = Command::ReviewConflict(ReviewConflict { namespace, entry, review });
        self.propose(&command, deadline).await.map(drop)
    }
}
