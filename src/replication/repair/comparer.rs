//! Lists the differences between the data of two regions, without changing anything.

use std::{cmp::Reverse, collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{Dot, NamespaceId, RegionId, catalog::Namespace};
use tombolo_shard::Shard;

use super::{
    cause::DifferenceCause,
    receiver::{Comparison, Repair, RepairError, SentValues},
};
use crate::{
    leader_search::LeaderSearch,
    links::Links,
    split::{must_split_first, region_behind},
};

/// How long a comparison waits for the peer's deletions.
const CATCH_UP_TIME: Duration = Duration::from_secs(1);

/// Compares shards that this node leads with other regions.
#[derive(Clone)]
pub struct Comparer(pub(crate) Links);

/// The differences in one shard of a namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Differences {
    /// Whether both regions had applied the same changes, so that any difference is damage.
    pub same_point: bool,
    /// The worst causes first.
    pub keys: Vec<KeyDifference>,
    /// Whether there are more keys than the limit.
    pub more: bool,
    /// Listed or not.
    pub in_flight_keys: u64,
    /// Whether some keys were not examined.
    is_partial: bool,
}

impl Differences {
    /// The worst cause of all keys; `None` if the regions are equal.
    pub fn cause(&self) -> Option<DifferenceCause> {
        let unexamined = self.is_partial.then_some(DifferenceCause::Undecided);
        self.keys.first().map(|it| it.cause).max(unexamined)
    }

    fn damaged(&self) -> impl Iterator<Item = &KeyDifference> {
        self.keys.iter().take_while(|it| it.cause == DifferenceCause::Damage)
    }

    /// Keeps the worst `limit` keys.
    fn add(&mut self, key: KeyDifference, limit: usize) {
        self.in_flight_keys += u64::from(key.cause == DifferenceCause::InFlight);
        let index = self.keys.partition_point(|it| it.cause >= key.cause);
        self.keys.insert(index, key);
        self.more |= self.keys.len() > limit;
        self.keys.truncate(limit);
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyDifference {
    pub key: Bytes,
    /// The writes whose values this region holds; read after the comparison.
    pub here: Vec<Dot>,
    /// The writes whose values the other region holds.
    pub there: Vec<Dot>,
    pub cause: DifferenceCause,
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct CompareError(String);

impl Comparer {
    /// Compares one namespace of one shard with `peer`, and lists up to `limit` keys. It examines
    /// further keys for damage only until `until`.
    ///
    /// Cancellation safe: it changes nothing.
    ///
    /// # Errors
    /// If no node of the peer region responds as the shard's leader, the namespace's policy excludes
    /// one of the two regions, or data cannot be read.
    pub async fn differences(
        &self,
        shard: &Shard,
        peer: RegionId,
        namespace: &Arc<Namespace>,
        limit: usize,
        until: Instant,
    ) -> Result<Differences, CompareError> {
        let halfway = Instant::now() + until.saturating_duration_since(Instant::now()) / 2;
        let first = self.compare(shard, peer, namespace, limit, halfway).await?;
        if first.same_point || first.damaged().all(|it| !it.here.is_empty()) {
            return Ok(first);
        }
        // A deletion in flight looks like a lost value if its tombstone is collected during the comparison.
        // Then the peer has applied it, and no longer has the value in a second one.
        let suspects = BTreeSet::from_iter(first.damaged().map(|it| (&it.key, &it.there)));
        let mut second = self.compare(shard, peer, namespace, limit, until).await?;
        for it in &mut second.keys {
            if !second.same_point && it.here.is_empty() && !suspects.contains(&(&it.key, &it.there))
            {
                it.cause = it.cause.min(DifferenceCause::Undecided);
            }
        }
        second.keys.sort_by_key(|it| Reverse(it.cause));
        Ok(second)
    }

    async fn compare(
        &self,
        shard: &Shard,
        peer: RegionId,
        namespace: &Arc<Namespace>,
        limit: usize,
        until: Instant,
    ) -> Result<Differences, CompareError> {
        if let Some(behind) = region_behind(shard, peer, namespace.id).filter(|&it| it != peer) {
            return Err(CompareError(must_split_first(shard.topology(), behind, shard.id())));
        }
        let region = shard.topology().region(peer);
        let region = region.ok_or_else(|| CompareError(format!("there is no region {peer}")))?;
        let mut last_error =
            CompareError(format!("region `{}` has no link addresses", region.name));
        let mut search = LeaderSearch::new(&shard.topology().regions, &region, None);
        while let Some(address) = search.next() {
            let repair = Repair {
                shard: shard.clone(),
                peer: region.clone(),
                source: shard.actor_of(peer),
                address: address.clone(),
                namespace: Arc::clone(namespace),
                channels: self.0.channels(),
                statuses: self.0.statuses(),
                limit: None,
                config: self.0.config.clone(),
                accepts_leaver: true,
                is_optional: false,
                account: Repair::account_in(shard, namespace.id),
            };
            match repair.compare(SentValues::None).await {
                Ok(it) => return examine(it, shard, namespace.id, limit, until).await,
                Err(RepairError::Withheld(reason)) => return Err(CompareError(reason)),
                // Another node of the region may be the leader.
                Err(error) => {
                    if let RepairError::NotLeader { leader, .. } = &error {
                        search.follow(Some(leader));
                    }
                    last_error = CompareError(format!("{address}: {error}"));
                }
            }
        }
        Err(last_error)
    }
}

/// Finds the keys that differ, and their causes.
async fn examine(
    mut comparison: Comparison<'_>,
    shard: &Shard,
    namespace: NamespaceId,
    limit: usize,
    until: Instant,
) -> Result<Differences, CompareError> {
    let mut found = Differences { same_point: comparison.is_at_same_point(), ..Default::default() };
    let frontiers = comparison.frontiers();
    let has_caught_up = || shard.frontier(namespace).covers_all(&frontiers.source);
    let patience = until.min(Instant::now() + CATCH_UP_TIME);
    for _ in 0..comparison.request_leaves() {
        let is_all_damage = found.keys.last().is_some_and(|it| it.cause == DifferenceCause::Damage);
        if found.more && (is_all_damage || until <= Instant::now()) {
            found.is_partial = true;
            break;
        }
        for diff in comparison.next_leaf().await.map_err(failed)? {
            let (record, cause) = loop {
                let is_current = has_caught_up();
                let record = shard.record(namespace, &diff.key).await.map_err(failed)?;
                let cause = frontiers.cause(&diff, record.as_ref(), is_current);
                if cause != DifferenceCause::Undecided || is_current || patience <= Instant::now() {
                    break (record, cause);
                }
                tokio::time::sleep(CATCH_UP_TIME / 50).await;
            };
            let live = record.iter().filter(|record| !record.is_dead());
            let here = live.flat_map(|it| it.siblings()).map(|held| held.dot).collect();
            let there = diff.siblings.iter().map(|sibling| sibling.dot()).collect();
            found.add(KeyDifference { key: diff.key, here, there, cause }, limit);
        }
    }
    shard.check_open().and_then(|()| shard.check_unsealed(namespace)).map_err(failed)?;
    Ok(found)
}

fn failed(error: impl ToString) -> CompareError {
    CompareError(error.to_string())
}
