//! Marks entries of the ledger as reviewed.
//!
//! A mark is a command in the log of the entry's shard. It is not a write: it has no dot, needs no home,
//! and does not reach other regions, whose ledgers are their own.

use tokio::time::Instant;
use tombolo_core::{
    NamespaceId,
    access::Verb,
    element,
    ledger::{LedgerHead, LedgerPosition, Review, ReviewOutcome},
    level,
};
use tombolo_proto::v1 as pb;
use tombolo_shard::Shard;
use tonic::Status;

use super::ConflictApi;
use crate::{
    api::convert::timestamp,
    edge::{gateway::CallOptions, reason::Reason},
};

impl ConflictApi {
    pub(super) async fn review(
        &self,
        message: &pb::ReviewConflictRequest,
        call: &CallOptions,
    ) -> Result<pb::ReviewConflictResponse, Status> {
        let name = &message.namespace;
        let namespace = self.gateway.namespace_or_system(name, &[Verb::Write], call).await?;
        self.gateway.require_all_held(namespace.id, call.deadline).await?;
        let (shard, entry) = self.find(&namespace, &message.id, call.deadline).await?;
        namespace.check_key(Verb::Write, &element::user_key(namespace.rule, &entry.key))?;
        // Before forwarding, because a leader of an earlier version lacks the RPC.
        self.check_level()?;
        let position = entry.position(namespace.id);
        let outcome = (!message.reopen).then_some(ReviewOutcome::Kept);
        let local = || async {
            let head = self.mark(&shard, (namespace.id, position), outcome, call.deadline).await?;
            let conflict = Some(self.encode_conflict(&namespace, position, head));
            Ok(pb::ReviewConflictResponse { conflict })
        };
        self.gateway.forward(&shard, call, message, local).await
    }

    /// Changes the mark of an entry, and returns its new head. Only for the leader of the shard.
    pub(super) async fn mark(
        &self,
        shard: &Shard,
        (namespace, position): (NamespaceId, LedgerPosition),
        outcome: Option<ReviewOutcome>,
        deadline: Instant,
    ) -> Result<LedgerHead, Status> {
        self.check_level()?;
        let marked = shard.review_conflict(namespace, position, outcome, deadline).await;
        marked.map_err(|error| self.gateway.status(error))?;
        let head = self.head(shard, namespace, position).await?;
        self.gateway.check_still_held(shard, namespace)?;
        head.ok_or_else(|| {
            let id = position.id.to_string();
            let text = format!("the ledger of this region has just removed conflict {id}");
            Reason::ConflictNotFound.status(text, &[("id", id)])
        })
    }

    /// The head of an entry on this replica.
    pub(super) async fn head(
        &self,
        shard: &Shard,
        namespace: NamespaceId,
        position: LedgerPosition,
    ) -> Result<Option<LedgerHead>, Status> {
        let head = shard.read(move |store| store.ledger_head(namespace, position)).await;
        head.map_err(|error| self.gateway.status(error))
    }

    /// Fails unless all nodes of this region understand marks.
    fn check_level(&self) -> Result<(), Status> {
        let topology = self.gateway.topology();
        if level::REVIEWS <= topology.levels.of(topology.region) {
            return Ok(());
        }
        let (region, needed) = (topology.local_name(), level::of_region(level::REVIEWS));
        let text = format!(
            "reviews need release level {needed}: run `tombolo ctl upgrade finish` in region `{region}`"
        );
        Err(Reason::UpgradeNeeded.status(text, &[("regions", region)]))
    }
}

/// Whether the listed entries must be reviewed; `None` for all.
pub(super) fn decode_filter(filter: i32) -> Result<Option<bool>, Status> {
    match pb::ReviewFilter::try_from(filter) {
        Ok(pb::ReviewFilter::Unspecified) => Ok(None),
        Ok(pb::ReviewFilter::Unreviewed) => Ok(Some(false)),
        Ok(pb::ReviewFilter::Reviewed) => Ok(Some(true)),
        Err(_) => {
            Err(Reason::RequestInvalid.status(format!("unknown review_filter {filter}"), &[]))
        }
    }
}

pub(crate) fn encode_review(review: Review) -> pb::ConflictReview {
    let outcome = match review.outcome {
        ReviewOutcome::Kept => pb::ReviewOutcome::Kept,
        ReviewOutcome::Restored => pb::ReviewOutcome::Restored,
        ReviewOutcome::Merged => pb::ReviewOutcome::Merged,
    };
    pb::ConflictReview { outcome: outcome.into(), review_time: Some(timestamp(review.time)) }
}
