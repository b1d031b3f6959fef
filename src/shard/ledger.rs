//! Marks entries of the ledger as reviewed.

use tokio::time::Instant;
use tombolo_core::{
    Command, NamespaceId,
    command::ReviewConflict,
    ledger::{LedgerPosition, Review, ReviewOutcome},
};

use crate::{error::ShardError, shard::Shard};

impl Shard {
    /// Marks an entry of the ledger, or removes its mark for `None`. Does nothing if there is no such
    /// entry. The caller has checked that the region has the level [`tombolo_core::level::REVIEWS`].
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
        let review = outcome.map(|outcome| Review { outcome, time: self.clock().now() });
        let command = Command::ReviewConflict(ReviewConflict { namespace, entry, review });
        self.propose(&command, deadline).await.map(drop)
    }
}
