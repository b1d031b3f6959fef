//! The stored results of requests. After the loss of a region, those of commits over several shards tell which commits
//! are incomplete.
//!
//! Not here: their removal (`tombolo-upkeep`), and the questions to other shards and regions (`tombolo-service`).

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicU64, Ordering},
};

use tombolo_core::{
    Actor, Dot, HybridTime, Member, MemberState, NamespaceId, RequestId, ShardId,
    annex::{AnnexEntry, AnnexKey},
    catalog::Region,
    command::{Answer, RequestResult},
    request::RequestKey,
    split::ShardMap,
};
use tombolo_storage::{Quota, StorageError};
use tombolo_tasks::blocking;

use crate::{error::ShardError, shard::Shard, shards::Shards};

/// What the last search for old results has kept in a replica. Only a leader searches.
#[derive(Debug, Default)]
pub struct KeptResults {
    all: AtomicU64,
    of_keys: AtomicU64,
}

impl KeptResults {
    /// The results of idempotency keys.
    pub fn of_keys(&self) -> u64 {
        self.of_keys.load(Ordering::Relaxed)
    }

    pub fn all(&self) -> u64 {
        self.all.load(Ordering::Relaxed)
    }

    pub fn add(&self, request: RequestId) {
        self.all.fetch_add(1, Ordering::Relaxed);
        self.of_keys.fetch_add(request.is_of_key().into(), Ordering::Relaxed);
    }

    /// Takes the counts of a finished pass, which starts from zero again.
    pub fn take_from(&self, other: &Self) {
        self.all.store(other.all.swap(0, Ordering::Relaxed), Ordering::Relaxed);
        self.of_keys.store(other.of_keys.swap(0, Ordering::Relaxed), Ordering::Relaxed);
    }
}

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
    pub bytes: u64,
}

impl AppliedPart {
    /// The results that one question concerns.
    pub const BATCH: Quota = Quota { items: 4096, bytes: 4 << 20 };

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

impl Shard {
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
