//! Quotas: how much of them a region uses, and which writes would exceed them.
//!
//! The usage is the sum over this node's replicas and the statuses of the other shards. It lacks the writes
//! that are in flight or newer than a status, so these can exceed a quota. Only a write that is near a limit
//! reads what it replaces, and so does a prepared part of a commit over several shards.
//!
//! A new child without a status counts as half of its parent. Any other shard without one counts as the average.
//! Keys may be skewed, so that guess only delays a write.
//!
//! After a start, a scan must count each replica. Until then, a sample admits the writes that clearly fit,
//! and the others wait. If the scan takes long, the sample decides.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;
use tombolo_core::{
    NamespaceId, Record, RegionId, Rule, ShardId,
    catalog::Namespace,
    command::Write,
    element,
    policy::Retention,
    retention::{Growth, Stored, only_removes},
};
use tombolo_metrics::Exposition;
use tombolo_storage::{NamespaceSize, ScanRange, ShardStore, StorageError};
use tombolo_tasks::blocking;

use crate::{error::ShardError, shard::Shard, shards::Shards};

/// How long a write waits for the usage. Clients take a long silence for a failure of the node.
const WAIT_MAX: Duration = Duration::from_millis(400);
/// How long after a start writes may have to wait for the scan.
const COUNTING_MAX: Duration = Duration::from_secs(10);
/// A replica without a leader for this long may lag behind.
const CONTACT_AGE_MAX: Duration = Duration::from_secs(1);

/// Why the quotas do not admit a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuotaObstacle {
    Exceeded(Quota),
    /// This node does not know the usage yet.
    Uncounted,
}

/// What a quota limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum QuotaKind {
    Bytes,
    Keys,
}

impl QuotaKind {
    /// The name in errors and metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Bytes => "bytes",
            Self::Keys => "keys",
        }
    }
}

/// A quota of a namespace, and its usage in this region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quota {
    pub kind: QuotaKind,
    pub limit: u64,
    pub used: u64,
}

/// Those on bytes and on keys, if they are set.
type Quotas = [Option<Quota>; 2];

impl Quota {
    fn refuses(&self, growth: Growth) -> bool {
        let added = match self.kind {
            QuotaKind::Bytes => growth.bytes,
            QuotaKind::Keys => growth.keys,
        };
        added > 0 && self.limit < self.used.saturating_add_signed(added)
    }
}

/// The sizes of a namespace in the shards, each from at most one source.
#[derive(Default)]
struct Usage {
    /// The replicas of this node, with their sizes once they are counted.
    local: Vec<(Shard, Option<NamespaceSize>)>,
    /// The sizes in the statuses of other shards.
    reported: Vec<NamespaceSize>,
    /// The number of all shards.
    shards: usize,
}

impl Usage {
    /// A replica whose size is unknown adds nothing.
    fn sizes(&self) -> Vec<NamespaceSize> {
        let local = self.local.iter().map(|(_, size)| size.unwrap_or_default());
        local.chain(self.reported.iter().copied()).collect()
    }

    /// Like [`sizes`](Self::sizes), with samples of uncounted replicas. One that lags behind counts at least
    /// as much as `own`. `None` while a sample is taken. Blocks.
    fn estimate(
        self,
        own: &Shard,
        id: NamespaceId,
        rule: Rule,
    ) -> Result<Option<Vec<NamespaceSize>>, StorageError> {
        let Some(own) = own.store().estimate_size(id, rule)? else { return Ok(None) };
        let mut sizes = self.reported;
        for (shard, _) in self.local {
            let lags = shard.group().not_ready_reason(CONTACT_AGE_MAX).is_some();
            let NamespaceSize { keys, bytes, .. } =
                if lags { own } else { NamespaceSize::default() };
            let size = match shard.store().estimate_size(id, rule) {
                Ok(Some(size)) => size,
                Ok(None) | Err(StorageError::Dropped { .. } | StorageError::Sealed { .. }) => {
                    return Ok(None);
                }
                Err(error) => return Err(error),
            };
            sizes.push(NamespaceSize {
                keys: size.keys.max(keys),
                bytes: size.bytes.max(bytes),
                ..size
            });
        }
        Ok(Some(sizes))
    }
}

/// The usage of `shards` shards with the average of these sizes.
fn quotas_with(sizes: &[NamespaceSize], shards: usize, retention: Retention) -> Quotas {
    let quota = |kind, limit, part: fn(&NamespaceSize) -> u64| {
        let sum = sizes.iter().map(part).fold(0, u64::saturating_add);
        let used = sum.saturating_mul(shards as u64) / sizes.len().max(1) as u64;
        (limit > 0).then_some(Quota { kind, limit, used })
    };
    [
        quota(QuotaKind::Bytes, retention.quota_bytes, |it| it.bytes),
        quota(QuotaKind::Keys, retention.quota_keys, |it| it.keys),
    ]
}

/// The number of writes that each quota has refused on this node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Refusals(Arc<Mutex<BTreeMap<(NamespaceId, QuotaKind), u64>>>);

impl Shards {
    /// Judges a write by the quotas. `shard` is that of the write, and `others` is what the same commit adds in other shards.
    ///
    /// Cancellation safe: it only reads.
    ///
    /// # Errors
    /// If a replica cannot be read.
    pub async fn quota_obstacle(
        &self,
        shard: &Shard,
        namespace: &Namespace,
        retention: Retention,
        write: &Write,
        others: Growth,
        deadline: Instant,
    ) -> Result<Option<QuotaObstacle>, ShardError> {
        let (&Namespace { id, rule, .. }, until) =
            (namespace, deadline.min(Instant::now() + WAIT_MAX));
        loop {
            let (is_current, usage) = (shard.has_applied_earlier_terms(), self.usage(namespace));
            let is_counted = is_current
                && self.has_caught_up()
                && usage.local.iter().all(|(_, size)| size.is_some());
            let shards = usage.shards;
            let sizes = if is_counted {
                Some(usage.sizes())
            } else {
                let own = shard.clone();
                blocking(move || usage.estimate(&own, id, rule)).await?.filter(|_| is_current)
            };
            let decides = is_counted || COUNTING_MAX <= shard.inner.started_at.elapsed();
            if let Some(sizes) = sizes.as_ref().filter(|_| decides) {
                let exceeded = shard
                    .exceeded(quotas_with(sizes, sizes.len(), retention), write, others)
                    .await?;
                if exceeded.is_some() || sizes.len() == shards {
                    return Ok(exceeded.map(QuotaObstacle::Exceeded));
                }
            }
            let at_most = |it: Quota| match sizes {
                Some(_) if decides => it,
                // A sample admits only the writes that stay below about 80 % of the quota.
                Some(_) => Quota { used: it.used + it.used / 4, ..it },
                None => Quota { used: it.limit, ..it },
            };
            let at_most = quotas_with(sizes.as_deref().unwrap_or_default(), shards, retention)
                .map(|it| it.map(at_most));
            if shard.exceeded(at_most, write, others).await?.is_none() {
                return Ok(None);
            }
            if until <= Instant::now() {
                return Ok(Some(QuotaObstacle::Uncounted));
            }
            shard.pause(until).await;
        }
    }

    /// The quotas that are set, each with the number of writes that it has refused on this node.
    pub fn quota_usage(&self, namespace: &Namespace, retention: Retention) -> Vec<(Quota, u64)> {
        let refused =
            |kind| self.counts.quota_refusals.0.lock().get(&(namespace.id, kind)).copied();
        let quotas = self.quotas(namespace, retention).into_iter().flatten();
        quotas.map(|it| (it, refused(it.kind).unwrap_or(0))).collect()
    }

    /// The other regions whose expired values this one deletes, because it needs the room and their own
    /// deletions do not arrive. Otherwise it leaves that to them, so that a wrong clock here cannot delete
    /// their values early.
    pub fn regions_to_expire(&self, shard: &Shard, namespace: &Namespace) -> Vec<RegionId> {
        let policy = shard.policy(namespace.id);
        let settings = policy.as_ref().map(|it| &it.version().settings);
        let is_tight = |Quota { kind, limit, used }| {
            limit / 2 < used
                || self.counts.quota_refusals.0.lock().contains_key(&(namespace.id, kind))
        };
        let needs_room = settings.is_some_and(|it| {
            self.quotas(namespace, it.retention).into_iter().flatten().any(is_tight)
        });
        let is_paced = settings
            .is_some_and(|it| 0 < it.schedule.interval_ms || 0 < it.schedule.bytes_per_second);
        // A full disk stops a link at its first new value.
        let is_full = shard.check_headroom().is_err();
        let is_due = |&region: &RegionId| {
            is_full || (needs_room && (is_paced || !shard.peers().has_link_from(region)))
        };
        let frontier = shard.frontier(namespace.id);
        let writers = frontier.iter().map(|(actor, _)| actor.region);
        writers.filter(|it| shard.policies().holds(namespace.id) && is_due(it)).collect()
    }

    pub fn count_quota_refusal(&self, namespace: NamespaceId, kind: QuotaKind) {
        *self.counts.quota_refusals.0.lock().entry((namespace, kind)).or_default() += 1;
    }

    /// Looks at each shard once, so that a replica which arrives or leaves meanwhile counts once.
    fn usage(&self, namespace: &Namespace) -> Usage {
        let (roster, mut usage) = (self.roster(), Usage::default());
        for id in self.data_ids() {
            usage.shards += 1;
            let replica = self.replica(id).ok().filter(|it| self.is_up_to_date(it, &roster));
            let size =
                replica.as_ref().and_then(|it| it.store().size(namespace.id, namespace.rule));
            // Nobody renews the status of a shard that this node leads.
            let needs_status = size.is_none() && !replica.as_ref().is_some_and(Shard::is_leader);
            match needs_status.then(|| self.reported_size(id, namespace.id)).flatten() {
                Some(reported) => usage.reported.push(reported),
                None if replica.is_none() => {
                    usage.reported.extend(self.inherited_size(id, namespace))
                }
                None => usage.local.extend(replica.map(|it| (it, size))),
            }
        }
        usage
    }

    /// A shard's share of the last known size of its nearest ancestor.
    fn inherited_size(&self, id: ShardId, namespace: &Namespace) -> Option<NamespaceSize> {
        self.topology().tree().lineage(id).enumerate().skip(1).find_map(|(halvings, ancestor)| {
            let replica =
                self.replica(ancestor).ok().filter(|it| !it.store().has_deleted_user_data());
            let local = replica.and_then(|it| it.store().size(namespace.id, namespace.rule));
            let size = local.or_else(|| self.reported_size(ancestor, namespace.id))?;
            let (keys, bytes) = (size.keys >> halvings, size.bytes >> halvings);
            Some(NamespaceSize { keys, bytes, is_estimate: true })
        })
    }

    fn quotas(&self, namespace: &Namespace, retention: Retention) -> Quotas {
        if !retention.has_quota() {
            return Quotas::default();
        }
        let usage = self.usage(namespace);
        quotas_with(&usage.sizes(), usage.shards, retention)
    }

    pub(crate) fn write_quotas(&self, out: &mut Exposition<'_>) -> fmt::Result {
        let (catalog, refusals) =
            (self.catalog().current(), self.counts.quota_refusals.0.lock().clone());
        let mut rows = Vec::new();
        for namespace in catalog.iter() {
            let Some(listed) = self.topology().policies.of(namespace.id) else { continue };
            let version = &listed.policy.version;
            if !version.holds(self.topology().region) {
                continue;
            }
            for quota in self.quotas(namespace, version.settings.retention).into_iter().flatten() {
                let refused = refusals.get(&(namespace.id, quota.kind)).copied().unwrap_or(0);
                rows.push(([namespace.name.as_str(), quota.kind.name()], (quota, refused)));
            }
        }
        out.each(["namespace", "quota"], rows)
            .gauge(
                "tombolo_quota_used_ratio",
                "Share of a namespace's quota on bytes or keys that this region uses",
                |(quota, _)| quota.used as f64 / quota.limit as f64,
            )?
            .counter(
                "tombolo_quota_refusals_total",
                "Writes that this node, as a leader, refused because of a quota",
                |(_, refused)| *refused,
            )?;
        Ok(())
    }
}

impl Shard {
    /// The quota that a write would exceed, if any.
    async fn exceeded(
        &self,
        quotas: Quotas,
        write: &Write,
        others: Growth,
    ) -> Result<Option<Quota>, ShardError> {
        let exceeded =
            |growth| quotas.into_iter().flatten().find(|quota| quota.refuses(others.plus(growth)));
        if exceeded(Growth::at_most(write, self.actor())).is_none() {
            return Ok(None);
        }
        Ok(exceeded(self.growth_of(write).await?))
    }

    /// What a write would add to this replica.
    ///
    /// # Errors
    /// If the replica cannot be read.
    pub async fn growth_of(&self, write: &Write) -> Result<Growth, ShardError> {
        let (namespace, actor, write) = (write.namespace, self.actor(), write.clone());
        self.read(move |store| Growth::of(&write, actor, &Replica { store, namespace })).await
    }

    /// A new leader may lack writes that its predecessor has acknowledged.
    pub(crate) fn has_applied_earlier_terms(&self) -> bool {
        let term = self.group().leadership().borrow().term;
        self.store().applied().is_some_and(|it| term <= it.term)
    }

    /// See [`only_removes`].
    pub(crate) async fn only_removes(&self, write: &Write) -> Result<bool, ShardError> {
        let (namespace, write) = (write.namespace, write.clone());
        self.read(move |store| only_removes(&write, &Replica { store, namespace })).await
    }
}

/// A namespace in one of this node's replicas.
struct Replica<'a> {
    store: &'a ShardStore,
    namespace: NamespaceId,
}

impl Stored for Replica<'_> {
    type Error = StorageError;

    fn record(&self, key: &[u8]) -> Result<Record, StorageError> {
        Ok(self.store.record(self.namespace, key)?.unwrap_or_default())
    }

    fn elements(&self, prefix: &[u8], limit: usize) -> Result<Vec<(Bytes, Record)>, StorageError> {
        let start = prefix.to_vec();
        let end = element::prefix_end(&start).map(Into::into);
        let range = ScanRange { start: start.into(), end, reverse: false };
        Ok(self.store.scan(self.namespace, &range, limit, usize::MAX)?.records)
    }
}

#[cfg(test)]
mod tests;
