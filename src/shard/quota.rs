//! Quotas: how much of them a region uses, and which writes would exceed them.
//!
//! The usage is the sum over this node's replicas. It lacks the writes that are in flight, so concurrent
//! writes can exceed a quota. Only a write that is near a limit reads what it replaces.

use std::{collections::BTreeMap, fmt, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;
use tombolo_core::{
    NamespaceId, Record, RegionId,
    catalog::Namespace,
    command::Write,
    element,
    policy::Retention,
    retention::{Growth, Stored, only_removes},
};
use tombolo_metrics::Exposition;
use tombolo_storage::{ScanRange, ShardStore, StorageError};

use crate::{error::ShardError, shard::Shard, shards::Shards};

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
    /// The quota that a write would exceed, if any. `shard` is that of the write.
    ///
    /// Cancellation safe: it only reads.
    ///
    /// # Errors
    /// If the replica cannot be read.
    pub async fn exceeded_quota(
        &self,
        shard: &Shard,
        (namespace, retention): (&Namespace, Retention),
        write: &Write,
    ) -> Result<Option<Quota>, ShardError> {
        let (quotas, actor) = (self.quotas(namespace, retention), shard.actor());
        let exceeded = |growth| quotas.clone().find(|quota| quota.refuses(growth));
        if exceeded(Growth::at_most(write, actor)).is_none() {
            return Ok(None);
        }
        let (namespace, write) = (namespace.id, write.clone());
        let growth =
            shard.read(move |store| Growth::of(&write, actor, &Replica { store, namespace }));
        Ok(exceeded(growth.await?))
    }

    /// The quotas that are set, each with the number of writes that it has refused on this node.
    pub fn quota_usage(&self, namespace: &Namespace, retention: Retention) -> Vec<(Quota, u64)> {
        let refused =
            |kind| self.counts.quota_refusals.0.lock().get(&(namespace.id, kind)).copied();
        self.quotas(namespace, retention).map(|it| (it, refused(it.kind).unwrap_or(0))).collect()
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
        let needs_room =
            settings.is_some_and(|it| self.quotas(namespace, it.retention).any(is_tight));
        let is_paced = settings
            .is_some_and(|it| 0 < it.schedule.interval_ms || 0 < it.schedule.bytes_per_second);
        // A full disk stops a link at its first new value.
        let is_full = self.headroom().check(shard.id()).is_err();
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

    /// The quotas that are set. A replica that is not counted yet adds nothing to the usage, and shards
    /// without a replica on this node count as much as the average one.
    fn quotas(
        &self,
        namespace: &Namespace,
        retention: Retention,
    ) -> impl Iterator<Item = Quota> + Clone + use<> {
        let sizes =
            self.local_replicas().filter_map(|it| it.store().size(namespace.id, namespace.rule));
        let (bytes, keys) =
            sizes.fold((0, 0), |(bytes, keys), it| (bytes + it.bytes, keys + it.keys));
        let (local, all) =
            (self.local_replicas().len() as u64, u64::from(self.topology().shard_count));
        let quota = |kind, limit, sum: u64| Quota {
            kind,
            limit,
            used: sum.saturating_mul(all) / local.max(1),
        };
        let bytes = quota(QuotaKind::Bytes, retention.quota_bytes, bytes);
        let keys = quota(QuotaKind::Keys, retention.quota_keys, keys);
        [bytes, keys].into_iter().filter(|quota| quota.limit > 0)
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
            for quota in self.quotas(namespace, version.settings.retention) {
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
