//! Finds entries of the ledger, and marks them as reviewed.
//!
//! A mark is a command in the log of the entry's shard. It is not a write: it has no dot, and needs no
//! home. Other regions copy it (`holders::marks`).

use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use tombolo_core::{
    NamespaceId,
    access::Verb,
    element,
    ledger::{LedgerEntry, LedgerHead, LedgerId, LedgerPosition, Review, ReviewOutcome},
    level,
};
use tombolo_proto::v1 as pb;
use tombolo_shard::{Consistency, Shard, ShardError, blocking};
use tonic::Status;

use super::Values;
use crate::edge::{access::Allowed, convert::timestamp, gateway::Gateway, reason::Reason};

const LOG_TARGET: &str = "tombolo_service::api::conflict";
/// How long a response waits for the leaders of shards.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);

impl Values {
    /// Waits until this node's replicas have caught up with their leaders. Returns the shards whose
    /// leader does not respond.
    pub(crate) async fn refresh_replicas(
        &self,
        namespace: NamespaceId,
        deadline: Instant,
    ) -> Vec<String> {
        let shards: Vec<_> = self.gateway.shards().local_replicas().collect();
        let refreshes =
            shards.iter().map(|it| refresh_shard(&self.gateway, it, namespace, deadline));
        join_all(refreshes).await.into_iter().flatten().collect()
    }

    /// The entry with this id, and the shard of its key. One that the caller may not read is answered
    /// like an unknown one.
    pub(crate) async fn find_conflict(
        &self,
        namespace: &Allowed,
        id: &str,
        deadline: Instant,
    ) -> Result<(Shard, LedgerEntry), Status> {
        let id: LedgerId =
            id.parse().map_err(|error| Reason::RequestInvalid.status(format!("{error}"), &[]))?;
        if let Some(found) = self.find_in_replicas(namespace, id).await? {
            return Ok(found);
        }
        // The replicas may be behind.
        let unreachable = self.refresh_replicas(namespace.id, deadline).await;
        if let Some(found) = self.find_in_replicas(namespace, id).await? {
            return Ok(found);
        }
        let text = if unreachable.is_empty() {
            format!("the ledger of this region has no conflict {id}")
        } else {
            let shards = unreachable.join(", ");
            format!("this node has no conflict {id}, and the leaders of {shards} do not respond")
        };
        Err(Reason::ConflictNotFound.status(text, &[("id", id.to_string())]))
    }

    async fn find_in_replicas(
        &self,
        namespace: &Allowed,
        id: LedgerId,
    ) -> Result<Option<(Shard, LedgerEntry)>, Status> {
        let shards = self.gateway.all_replicas()?;
        let (number, rule) = (namespace.id, namespace.rule);
        // The id does not contain the shard. Filters in memory rule out most of them.
        let search = move || {
            for shard in shards {
                let entry = shard.store().ledger_entry(number, id)?;
                shard.check_still_held(number)?;
                if let Some(entry) = entry {
                    return Ok(Some((shard, entry)));
                }
            }
            Ok::<_, ShardError>(None)
        };
        let found = blocking(search).await.map_err(|error| self.gateway.status(error))?;
        let is_readable = |(_, entry): &(Shard, LedgerEntry)| {
            namespace.allows(Verb::Read, &element::user_key(rule, &entry.key))
        };
        Ok(found.filter(is_readable))
    }

    /// Changes the mark of an entry, and returns its new head. Only for the leader of the shard.
    pub(crate) async fn mark_conflict(
        &self,
        shard: &Shard,
        (namespace, position): (NamespaceId, LedgerPosition),
        outcome: Option<ReviewOutcome>,
        deadline: Instant,
    ) -> Result<LedgerHead, Status> {
        self.check_review_level()?;
        let marked = shard.review_conflict(namespace, position, outcome, deadline).await;
        marked.map_err(|error| self.gateway.status(error))?;
        let head = self.ledger_head(shard, namespace, position).await?;
        self.gateway.check_still_held(shard, namespace)?;
        head.ok_or_else(|| {
            let id = position.id.to_string();
            let text = format!("the ledger of this region has just removed conflict {id}");
            Reason::ConflictNotFound.status(text, &[("id", id)])
        })
    }

    /// The head of an entry on this replica.
    pub(crate) async fn ledger_head(
        &self,
        shard: &Shard,
        namespace: NamespaceId,
        position: LedgerPosition,
    ) -> Result<Option<LedgerHead>, Status> {
        let head = shard.read(move |store| store.ledger_head(namespace, position)).await;
        head.map_err(|error| self.gateway.status(error))
    }

    /// Fails unless all nodes of this region understand marks.
    pub(crate) fn check_review_level(&self) -> Result<(), Status> {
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

/// Waits until this node's replica of a shard has caught up with its leader. Returns the shard if its
/// leader does not respond.
pub(crate) async fn refresh_shard(
    gateway: &Gateway,
    shard: &Shard,
    namespace: NamespaceId,
    deadline: Instant,
) -> Option<String> {
    let now = Instant::now();
    let until = now + LEADER_TIMEOUT.min(deadline.saturating_duration_since(now) / 2);
    let read = gateway.prepare_read(shard, namespace, &Consistency::Linearizable, until).await;
    let (status, shard) = (read.err()?, shard.id());
    tracing::debug!(target: LOG_TARGET, %shard, %status, "the leader does not respond; using this replica's data");
    Some(format!("shard {shard}"))
}

pub(crate) fn encode_review(review: Review) -> pb::ConflictReview {
    let outcome = match review.outcome {
        ReviewOutcome::Kept => pb::ReviewOutcome::Kept,
        ReviewOutcome::Restored => pb::ReviewOutcome::Restored,
        ReviewOutcome::Merged => pb::ReviewOutcome::Merged,
    };
    pb::ConflictReview { outcome: outcome.into(), review_time: Some(timestamp(review.time)) }
}
