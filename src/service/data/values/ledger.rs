//! Finds entries of the ledger, and marks them as reviewed.
//!
//! A mark is a command in the log of the entry's shard. It is not a write: it has no dot, and needs no
//! home. Other regions copy it (`tombolo_peers::regions::marks`).

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{
    NamespaceId, ShardId,
    access::Verb,
    element,
    ledger::{LedgerEntry, LedgerHead, LedgerId, LedgerPosition, Review, ReviewOutcome},
};
use tombolo_edge::{
    access::Allowed,
    ask::{Question, ask_all_shards, unreadable},
    convert::timestamp,
    gateway::{CallOptions, Gateway},
    reason::Reason,
};
use tombolo_proto::v1 as pb;
use tombolo_shard::{Consistency, Shard, ShardError};
use tombolo_tasks::blocking;
use tonic::Status;

use super::Values;

/// How long a response waits for the leaders of shards.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);

/// Where an entry of the ledger is.
pub(crate) enum Found {
    Here(Shard, Box<LedgerEntry>),
    /// In a shard that this node does not serve. With the user's key.
    Elsewhere(ShardId, Bytes),
}

/// Looks for an entry, after the replica has caught up.
#[derive(Clone, prost::Message)]
pub struct FindEntry {
    #[prost(uint32, tag = "1")]
    namespace: u32,
    #[prost(string, tag = "2")]
    id: String,
}

#[derive(Clone, prost::Message)]
pub struct EntryKey {
    /// The key of the entry's record, if the shard has the entry.
    #[prost(bytes = "bytes", optional, tag = "1")]
    key: Option<Bytes>,
    #[prost(bool, tag = "2")]
    is_stale: bool,
}

impl Question for FindEntry {
    const NAME: &'static str = "find ledger entry";
    type Answer = EntryKey;
    type Context = Gateway;

    fn includes_catalog(&self) -> bool {
        NamespaceId(self.namespace).is_system()
    }

    async fn answer(
        &self,
        gateway: &Gateway,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<EntryKey, Status> {
        let namespace = NamespaceId(self.namespace);
        let id: LedgerId = self.id.parse().map_err(|_| unreadable())?;
        let is_stale = prepare_list(gateway, shard, namespace, deadline).await?;
        let entry = shard.read(move |store| store.ledger_entry(namespace, id)).await;
        let key = entry.map_err(|error| gateway.status(error))?.map(|entry| entry.key);
        gateway.check_still_held(shard, namespace).map(|()| EntryKey { key, is_stale })
    }
}

impl Values {
    /// Finds the entry with this id. One that the caller may not read is answered like an unknown one.
    pub(crate) async fn find_conflict(
        &self,
        namespace: &Allowed,
        id: &str,
        call: &CallOptions,
    ) -> Result<Found, Status> {
        let id: LedgerId =
            id.parse().map_err(|error| Reason::RequestInvalid.status(format!("{error}"), &[]))?;
        if let Some(found) = self.find_here(namespace, id, call).await? {
            return Ok(found);
        }
        // Also this node's replicas, which may be behind.
        let question = FindEntry { namespace: namespace.id.0, id: id.to_string() };
        let (answers, missing) =
            ask_all_shards(&self.gateway, &question, call.deadline).await.available()?;
        let mut stale = Vec::new();
        for (shard, EntryKey { key, is_stale }) in answers {
            let key = key.map(|key| element::user_key(namespace.rule, &key));
            if let Some(key) = key.filter(|key| namespace.allows(Verb::Read, key)) {
                let here = self.find_here(namespace, id, call).await?;
                return Ok(here.unwrap_or(Found::Elsewhere(shard, key)));
            }
            stale.extend(is_stale.then(|| shard_name(shard)));
        }
        if !missing.is_empty() {
            return Err(self.gateway.routing.no_host(&missing));
        }
        let text = if stale.is_empty() {
            format!("the ledger of this region has no conflict {id}")
        } else {
            let shards = stale.join(", ");
            format!("this node has no conflict {id}, and the leaders of {shards} do not respond")
        };
        Err(Reason::ConflictNotFound.status(text, &[("id", id.to_string())]))
    }

    /// Searches the shards that this node serves, as they are.
    async fn find_here(
        &self,
        namespace: &Allowed,
        id: LedgerId,
        call: &CallOptions,
    ) -> Result<Option<Found>, Status> {
        let local = |shard| self.gateway.routing.local_for(shard, call);
        let shards: Vec<_> =
            self.gateway.routing.shards_of(namespace.id).into_iter().filter_map(local).collect();
        let (number, rule) = (namespace.id, namespace.rule);
        // The id does not contain the shard. Filters in memory rule out most of them.
        let search = move || {
            for shard in shards {
                let entry = shard.store().ledger_entry(number, id)?;
                if shard.check_unsealed(number).is_err() {
                    continue;
                }
                shard.policies().check_still_held(number)?;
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
        Ok(found.filter(is_readable).map(|(shard, entry)| Found::Here(shard, Box::new(entry))))
    }

    /// Changes the mark of an entry, and returns its new head. Only for the leader of the shard.
    pub(crate) async fn mark_conflict(
        &self,
        shard: &Shard,
        (namespace, position): (NamespaceId, LedgerPosition),
        outcome: Option<ReviewOutcome>,
        deadline: Instant,
    ) -> Result<LedgerHead, Status> {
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
}

/// Checks that a replica holds a namespace, and lets it catch up. Returns whether it may be stale, because
/// its leader does not respond.
pub(crate) async fn prepare_list(
    gateway: &Gateway,
    shard: &Shard,
    namespace: NamespaceId,
    deadline: Instant,
) -> Result<bool, Status> {
    gateway.require_held(shard, namespace, deadline).await?;
    Ok(refresh_shard(gateway, shard, namespace, deadline).await.is_some())
}

/// A shard in the field `unreachable` of a response.
pub(crate) fn shard_name(shard: ShardId) -> String {
    format!("shard {shard}")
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
    tombolo_log::debug!(%shard, %status, "the leader does not respond; using this replica's data");
    Some(shard_name(shard))
}

pub(crate) fn encode_review(review: Review) -> pb::ConflictReview {
    let outcome = match review.outcome {
        ReviewOutcome::Kept => pb::ReviewOutcome::Kept,
        ReviewOutcome::Restored => pb::ReviewOutcome::Restored,
        ReviewOutcome::Merged => pb::ReviewOutcome::Merged,
    };
    pb::ConflictReview { outcome: outcome.into(), review_time: Some(timestamp(review.time)) }
}
