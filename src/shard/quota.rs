//! Quotas: how much of them a region uses, and which writes would exceed them.
//!
//! The usage is the sum over this node's replicas and the statuses of the other shards. It lacks the writes
//! that are in flight, so concurrent writes can exceed a quota. Only a write that is near a limit reads
//! what it replaces.
//!
//! After a start, a scan must count each replica. Until then, a sample admits the writes that clearly fit,
//! and the others wait. If the scan takes long, the sample decides.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;
use tombolo_core::{
    NamespaceId, Record, RegionId,
    catalog::Namespace,
    command::Write,
    element,
    policy::Retention,
    retention::{Growth, Stored, only_removes},
};
use tombolo_metrics::Exposition;
use tombolo_storage::{NamespaceSize, ScanRange, ShardStore, StorageError};

use crate::{collect::blocking, error::ShardError, shard::Shard, shards::Shards};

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

/// The number of writes that each quota has refused on this node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Refusals(Arc<Mutex<BTreeMap<(NamespaceId, QuotaKind), u64>>>);

impl Shards {
    /// Judges a write by the quotas. `shard` is that of the write.
    ///
    /// Cancellation safe: it only reads.
    ///
    /// # Errors
    /// If a replica cannot be read.
    pub async fn quota_obstacle(
        &self,
        shard: &Shard,
        (namespace, retention): (&Namespace, Retention),
        write: &Write,
        deadline: Instant,
    ) -> Result<Option<QuotaObstacle>, ShardError> {
        let (&Namespace { id, rule, .. }, until) =
            (namespace, deadline.min(Instant::now() + WAIT_MAX));
        loop {
            let is_current = shard.has_applied_earlier_terms();
            if is_current
                && self.has_caught_up()
                && self.counted_replicas().all(|it| it.store().size(id, rule).is_some())
            {
                let exceeded = shard.exceeded(self.quotas(namespace, retention), write).await?;
                return Ok(exceeded.map(QuotaObstacle::Exceeded));
            }
            let sizes = self.estimate_sizes(shard, namespace).await?.filter(|_| is_current);
            if let Some(sizes) = &sizes
                && COUNTING_MAX <= shard.inner.started_at.elapsed()
            {
                let quotas = self.quotas_with(id, sizes.clone(), retention);
                return Ok(shard.exceeded(quotas, write).await?.map(QuotaObstacle::Exceeded));
            }
            let at_most = |it: Quota| match sizes {
                Some(_) => Quota { used: it.used + it.used / 4, ..it },
                None => Quota { used: it.limit, ..it },
            };
            let at_most = self
                .quotas_with(id, sizes.clone().unwrap_or_default(), retention)
                .map(|it| it.map(at_most));
            if shard.exceeded(at_most, write).await?.is_none() {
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
    pub(crate) fn regions_to_expire(&self, shard: &Shard, namespace: &Namespace) -> Vec<RegionId> {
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
        writers.filter(|it| shard.holds(namespace.id) && is_due(it)).collect()
    }

    pub fn count_quota_refusal(&self, namespace: NamespaceId, kind: QuotaKind) {
        *self.counts.quota_refusals.0.lock().entry((namespace, kind)).or_default() += 1;
    }

    /// A replica that lags behind counts at least as much as `own`. `None` while a sample is taken.
    async fn estimate_sizes(
        &self,
        own: &Shard,
        &Namespace { id, rule, .. }: &Namespace,
    ) -> Result<Option<Vec<NamespaceSize>>, StorageError> {
        let (own, replicas) = (own.clone(), Vec::from_iter(self.counted_replicas()));
        blocking(move || {
            let Some(own) = own.store().estimate_size(id, rule)? else { return Ok(None) };
            let estimate = |shard: &Shard| {
                let lags = shard.group().not_ready_reason(CONTACT_AGE_MAX).is_some();
                let NamespaceSize { keys, bytes, .. } =
                    if lags { own } else { NamespaceSize::default() };
                let size = shard.store().estimate_size(id, rule)?;
                Ok(size.map(|it| NamespaceSize {
                    keys: it.keys.max(keys),
                    bytes: it.bytes.max(bytes),
                    ..it
                }))
            };
            replicas.iter().map(estimate).collect()
        })
        .await
    }

    fn counted_replicas(&self) -> impl Iterator<Item = Shard> {
        self.local_replicas().filter(Shard::has_data)
    }

    /// A replica whose size is unknown adds nothing to the usage.
    fn quotas(&self, namespace: &Namespace, retention: Retention) -> Quotas {
        let size = |it: Shard| it.store().size(namespace.id, namespace.rule).unwrap_or_default();
        self.quotas_with(namespace.id, self.counted_replicas().map(size), retention)
    }

    /// `sizes`: those of the counted replicas. Another shard without a status counts as the average.
    fn quotas_with(
        &self,
        namespace: NamespaceId,
        sizes: impl IntoIterator<Item = NamespaceSize>,
        retention: Retention,
    ) -> Quotas {
        let (mut counted, mut bytes, mut keys) = (0_u64, 0, 0);
        for size in sizes.into_iter().chain(self.reported_sizes(namespace)) {
            (counted, bytes, keys) = (counted + 1, bytes + size.bytes, keys + size.keys);
        }
        let quota = |kind, limit, sum: u64| {
            let used = sum.saturating_mul(self.topology().shard_count.into()) / counted.max(1);
            (limit > 0).then_some(Quota { kind, limit, used })
        };
        [
            quota(QuotaKind::Bytes, retention.quota_bytes, bytes),
            quota(QuotaKind::Keys, retention.quota_keys, keys),
        ]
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
    async fn exceeded(&self, quotas: Quotas, write: &Write) -> Result<Option<Quota>, ShardError> {
        let actor = self.actor();
        let exceeded = |growth| quotas.into_iter().flatten().find(|quota| quota.refuses(growth));
        if exceeded(Growth::at_most(write, actor)).is_none() {
            return Ok(None);
        }
        let (namespace, write) = (write.namespace, write.clone());
        let growth =
            self.read(move |store| Growth::of(&write, actor, &Replica { store, namespace }));
        Ok(exceeded(growth.await?))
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
