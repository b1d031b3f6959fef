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
use tombolo_core::{
    Actor, Command, Dot, HybridTime, Member, MemberState, NamespaceId, RequestId, ShardId,
    annex::{AnnexChange, AnnexEntry, AnnexKey},
    catalog::Region,
    command::{Answer, RequestResult},
    request::RequestKey,
    split::ShardMap,
};
use tombolo_storage::{Quota, StorageError};
use tombolo_tasks::blocking;

use super::{
    Cleaner, PROPOSAL_TIMEOUT, REQUESTS_PER_COMMAND, commands, requests::is_old, sweep::Skipped,
};
use crate::{error::ShardError, shard::Shard, shards::Shards};

/// A shard's part of a commit over several shards, according to its stored result.
#[derive(Clone, Debug)]
pub struct AppliedPart {
    pub request: RequestKey,
    pub namespace: NamespaceId,
    /// Its first write, which names the region that executed the commit.
    pub first: Dot,
    pub time: HybridTime,
    /// The incarnation that has executed all parts. `None` if a recovery may have come between them: a prepared part
    /// outlasts it, and another one may not.
    pub executor: Option<Actor>,
    /// The other shards with written keys.
    pub others: BTreeSet<ShardId>,
    pub is_confirmed: bool,
    /// The size of the result.
    bytes: u64,
}

impl AppliedPart {
    /// The results that one question concerns.
    pub const BATCH: Quota = Quota { items: REQUESTS_PER_COMMAND, bytes: 4 << 20 };

    /// `None` if the commit has changed nothing in this shard.
    fn of(id: RequestId, result: &RequestResult, shard: ShardId, map: &ShardMap) -> Option<Self> {
        let (spread, namespace) = (result.spread()?, result.trail.as_ref()?.namespace);
        let Answer::Written { first: Some(first), results } = &result.answer else { return None };
        let mut others = BTreeSet::from_iter(spread.hashes.iter().map(|&it| map.shard_of_hash(it)));
        others.remove(&shard).then(|| Self {
            request: RequestKey { id, fingerprint: result.fingerprint },
            namespace,
            first: *first,
            time: results.first().map_or(result.executed_at, |it| it.time),
            executor: None,
            others,
            is_confirmed: spread.is_confirmed,
            bytes: result.to_bytes().len() as u64,
        })
    }
}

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

impl Shard {
    /// When this shard, or one that it has repaired from, last dropped the result of a commit early. Blocks on the disk.
    ///
    /// # Errors
    /// If the data cannot be read.
    pub fn commits_forgotten(
        &self,
        namespace: NamespaceId,
    ) -> Result<Option<HybridTime>, StorageError> {
        Ok(match self.store().annex(namespace, AnnexKey::CommitsForgotten)? {
            Some(AnnexEntry::CommitsForgotten(time)) => Some(time),
            _ => None,
        })
    }

    /// [`Self::request_result`] for each of many requests.
    ///
    /// # Errors
    /// If the data cannot be read.
    pub async fn request_results(
        &self,
        requests: Vec<RequestId>,
    ) -> Result<Vec<Option<RequestResult>>, ShardError> {
        let store = self.store().clone();
        let results = blocking(move || {
            let frontiers = store.frontiers();
            let is_applied = |result: &RequestResult| {
                result.trail.as_ref().is_none_or(|trail| {
                    frontiers.get(&trail.namespace).map_or_else(
                        || result.executions().next().is_none(),
                        |frontier| !result.is_early(frontier),
                    )
                })
            };
            let read = |id| Ok(store.request_result(id)?.filter(is_applied));
            requests.into_iter().map(read).collect::<Result<Vec<_>, StorageError>>()
        })
        .await?;
        self.check_open().map(|()| results)
    }
}

impl Shards {
    /// The parts that a shard has of these requests.
    ///
    /// # Errors
    /// If the data cannot be read.
    pub async fn applied_parts(
        &self,
        shard: &Shard,
        requests: Vec<RequestId>,
    ) -> Result<Vec<AppliedPart>, ShardError> {
        let results = shard.request_results(requests.clone()).await?;
        let (map, found) = (self.topology().splits.map(), requests.into_iter().zip(results));
        let mut parts = Vec::from_iter(
            found.filter_map(|(id, it)| AppliedPart::of(id, &it?, shard.id(), &map)),
        );
        for actor in BTreeSet::from_iter(parts.iter().map(|it| it.first.actor)) {
            let Some(since) = self.active_since(actor).await? else { continue };
            let later = parts.iter_mut().filter(|it| it.first.actor == actor && since <= it.time);
            later.for_each(|it| it.executor = Some(actor));
        }
        Ok(parts)
    }

    /// A time before which this region may have lost parts whose other results were already dropped. `None` if it
    /// has always had its data.
    ///
    /// # Errors
    /// If the catalog cannot be read.
    pub async fn recovered_by(&self, shard: &Shard) -> Result<Option<HybridTime>, ShardError> {
        let is_active = shard.own_member().state == MemberState::Active;
        let since = self.active_since(shard.actor()).await?.filter(|_| is_active);
        Ok(Some(since.unwrap_or_else(|| shard.clock().now())).filter(|&it| it != HybridTime::ZERO))
    }

    /// A time by which an incarnation had begun, if the catalog tells it.
    async fn active_since(&self, actor: Actor) -> Result<Option<HybridTime>, ShardError> {
        let active = Member { incarnation: actor.incarnation, state: MemberState::Active };
        if active == Member::default() {
            return Ok(Some(HybridTime::ZERO));
        }
        let region = self.topology().region(actor.region).filter(|it| it.member() == active);
        let Some(key) = region.map(|it| Region::catalog_key(&it.name)) else { return Ok(None) };
        let record = self.catalog_shard().record(NamespaceId::CATALOG, &key).await?;
        Ok(record.map(|it| it.latest_time()))
    }
}

impl Cleaner {
    pub(super) async fn prune_commit_results(&self, before: HybridTime) -> Result<(), ShardError> {
        if !self.progress.is_wanted.swap(false, Ordering::Relaxed) {
            return Ok(());
        }
        let deleted = self.deleted_namespaces().await?;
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
        tracing::warn!(
            shard = %self.shard.id(),
            %namespace,
            budget_bytes = self.config.change_log_bytes,
            "too many commits wait for their other parts or for a holder; some will not be listed as incomplete"
        );
        let note = AnnexChange::NoteForgotten(self.shard.clock().now());
        self.shard.change_annex(namespace, note, Instant::now() + PROPOSAL_TIMEOUT).await
    }
}
