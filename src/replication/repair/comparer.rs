//! Lists the differences between the data of two regions, without changing anything.

use std::sync::Arc;

use bytes::Bytes;
use tombolo_core::{Dot, RegionId, catalog::Namespace};
use tombolo_shard::Shard;

use super::receiver::{Repair, RepairError, SentValues};
use crate::{
    channels::LinkChannels, config::ReplicationConfig, leader_search::LeaderSearch,
    status::LinkStatuses,
};

/// Compares shards that this node leads with other regions.
#[derive(Clone)]
pub struct Comparer {
    pub(crate) channels: LinkChannels,
    pub(crate) statuses: Arc<LinkStatuses>,
    pub(crate) config: ReplicationConfig,
}

/// The differences in one shard of a namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Differences {
    /// Whether both regions had applied the same changes, so that any difference is damage.
    pub same_point: bool,
    /// In no particular order.
    pub keys: Vec<KeyDifference>,
    /// Whether there are more keys than the limit.
    pub more: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyDifference {
    pub key: Bytes,
    /// The writes whose values this region holds; read after the comparison.
    pub here: Vec<Dot>,
    /// The writes whose values the other region holds.
    pub there: Vec<Dot>,
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct CompareError(String);

impl Comparer {
    /// Compares one namespace of one shard with `peer`, and lists up to `limit` keys.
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
    ) -> Result<Differences, CompareError> {
        let region = shard.topology().region(peer);
        let region = region.ok_or_else(|| CompareError(format!("there is no region {peer}")))?;
        let mut last_error =
            CompareError(format!("region `{}` has no link addresses", region.name));
        let attempt = |address: &str| {
            let repair = Repair {
                shard: shard.clone(),
                peer: region.clone(),
                source: shard.actor_of(peer),
                address: address.to_owned(),
                namespace: Arc::clone(namespace),
                channels: self.channels.clone(),
                statuses: Arc::clone(&self.statuses),
                link_settings: shard.store().clone(),
                rate_limiter: Arc::default(),
                config: self.config.clone(),
                accepts_leaver: true,
                account: Repair::account_in(shard, namespace.id),
            };
            async move {
                let comparison = repair.compare(SentValues::None).await?;
                let same_point = comparison.is_at_same_point();
                Ok::<_, RepairError>((same_point, comparison.diffs(limit).await))
            }
        };
        let mut search = LeaderSearch::new(&shard.topology().regions, &region, None);
        while let Some(address) = search.next() {
            let (same_point, result) = match attempt(&address).await {
                Ok(compared) => compared,
                Err(RepairError::Withheld(reason)) => return Err(CompareError(reason)),
                // Another node of the region may be the leader.
                Err(error) => {
                    if let RepairError::NotLeader { leader, .. } = &error {
                        search.follow(Some(leader));
                    }
                    last_error = CompareError(format!("{address}: {error}"));
                    continue;
                }
            };
            let (diffs, more) = result.map_err(|error| CompareError(error.to_string()))?;
            let mut keys = Vec::with_capacity(diffs.len());
            for diff in diffs {
                let record = shard.record(namespace.id, &diff.key).await;
                let record = record.map_err(|error| CompareError(error.to_string()))?;
                let live = record.iter().filter(|record| !record.is_dead());
                keys.push(KeyDifference {
                    here: live.flat_map(|it| it.siblings()).map(|held| held.dot).collect(),
                    there: diff.siblings.iter().map(|sibling| sibling.dot()).collect(),
                    key: diff.key,
                });
            }
            shard.check_open().map_err(|error| CompareError(error.to_string()))?;
            return Ok(Differences { same_point, keys, more });
        }
        Err(last_error)
    }
}
