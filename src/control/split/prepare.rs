//! Copies a replica's data to its children, in throttled steps.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tokio::time::{Instant, timeout};
use tombolo_core::{
    MemberState, NamespaceId, Rule,
    annex::{AnnexEntry, AnnexKey},
    element::Element,
};
use tombolo_shard::{Shard, Shards};
use tombolo_storage::{Preparation, PrepareStep, ShardStore, StorageError};
use tombolo_tasks::{blocking, time_at_rate};

use super::wait::Wait;

/// The pause while the data store is behind with its own work.
const BUSY_PAUSE: Duration = Duration::from_millis(50);
/// Shorter waits for the data store are a normal part of a copy.
const BUSY_TIME_MAX: Duration = Duration::from_secs(5);
/// A step may copy what the rate limit allows in this time.
const STEP_SECONDS: u64 = 4;
const CATALOG_TIMEOUT: Duration = Duration::from_secs(5);
/// The records that show whether a namespace has typed values.
const SAMPLE_KEYS: usize = 256;
const SAMPLE_BYTES: usize = 16 << 20;

pub(super) type Rules = BTreeMap<NamespaceId, Rule>;

/// Drives the copy of one shard.
#[derive(Default)]
pub(super) struct Copier {
    /// A namespace that is deleted keeps its rule, so that the copy stays valid.
    pub(super) rules: Arc<Rules>,
    /// The namespaces whose rule comes from their data, which a restore may still bring.
    inferred: BTreeSet<NamespaceId>,
    /// Whether the last step has copied something, and so had the rules that it needed.
    is_advancing: bool,
    /// Since when every step has found the data store busy.
    busy_since: Option<Instant>,
    /// How far the latest copy has come.
    copied_bytes: u64,
    /// The same for the longest abandoned one.
    abandoned_bytes: u64,
    abandoned_copies: u32,
}

impl Copier {
    /// Whether the copy only makes up for several abandoned ones. Frequent erasures can keep it there for ever.
    pub(super) const fn is_repeating(&self) -> bool {
        1 < self.abandoned_copies && self.copied_bytes < self.abandoned_bytes
    }

    fn observe(&mut self, copy: Option<Preparation>) {
        if copy.is_none() && self.copied_bytes > 0 {
            self.abandoned_copies = self.abandoned_copies.saturating_add(1);
            self.abandoned_bytes = self.abandoned_bytes.max(self.copied_bytes);
        }
        self.copied_bytes = copy.map_or(0, |it| it.copied_bytes);
    }

    /// Takes one step. Returns the pause before the next one, or `None` if the copy is complete.
    pub(super) async fn step(
        &mut self,
        shards: &Shards,
        shard: &Shard,
    ) -> Result<Option<Duration>, Wait> {
        // After the seal, clients wait for the copy.
        let is_urgent = shard.is_sealed();
        if !is_urgent {
            check_room(shards, shard).await?;
            let listed = shards.catalog().current();
            Arc::make_mut(&mut self.rules).extend(listed.iter().map(|it| (it.id, it.rule)));
            if !std::mem::take(&mut self.is_advancing) {
                self.update_rules(shards, shard).await?;
            }
        }
        let (store, rules) = (shard.store().clone(), Arc::clone(&self.rules));
        let (tree, begun) = (shards.topology().tree(), Instant::now());
        let rate = shards.topology().placement.split_bytes_per_second;
        let bytes_max = if is_urgent { u64::MAX } else { rate.saturating_mul(STEP_SECONDS) };
        self.observe(store.preparation());
        let step = blocking(move || store.prepare_step(tree, &rules, bytes_max)).await?;
        self.observe(shard.store().preparation());
        // The roster would not wait for the children of a sealed replica that reports a reason.
        if self.stays_busy(step, begun) && !is_urgent {
            return Err(Wait::BusyStore);
        }
        match step {
            PrepareStep::Copied { .. } if is_urgent => Ok(Some(Duration::ZERO)),
            PrepareStep::Copied { bytes } => {
                self.is_advancing = true;
                Ok(Some(time_at_rate(bytes, rate).saturating_sub(begun.elapsed())))
            }
            PrepareStep::Busy => Ok(Some(BUSY_PAUSE)),
            PrepareStep::UnknownRule(namespace) => Err(Wait::UnknownRule(namespace)),
            PrepareStep::Prepared => Ok(None),
        }
    }

    fn stays_busy(&mut self, step: PrepareStep, now: Instant) -> bool {
        self.busy_since = (step == PrepareStep::Busy).then(|| self.busy_since.unwrap_or(now));
        self.busy_since.is_some_and(|since| BUSY_TIME_MAX <= now - since)
    }

    /// Finds rules for the stored namespaces that the catalog does not list.
    async fn update_rules(&mut self, shards: &Shards, shard: &Shard) -> Result<(), Wait> {
        let (rules, store) = (Arc::make_mut(&mut self.rules), shard.store().clone());
        let mut unknown = blocking(move || store.namespaces()).await?;
        unknown.retain(|id| {
            !id.is_system() && (!rules.contains_key(id) || self.inferred.contains(id))
        });
        let catalog = shards.catalog_shard();
        if unknown.is_empty() || !catalog.has_caught_up() {
            return Ok(());
        }
        // Otherwise the data is about to be replaced, or is that of a backup. The catalog may never list it.
        let own = shard.own_member();
        if own.state == MemberState::Active && catalog.own_member().incarnation <= own.incarnation {
            unknown = &unknown & &shards.deleted_namespaces().await?;
        } else if timeout(CATALOG_TIMEOUT, catalog.group().catch_up()).await.is_err() {
            // Perhaps only this node lacks the namespace. A joining region keeps what it has copied.
            return Ok(());
        }
        shards.reload_catalog()?;
        let listed = shards.catalog().current();
        for id in unknown {
            let rule = if let Some(namespace) = listed.with_id(id) {
                self.inferred.remove(&id);
                namespace.rule
            } else {
                self.inferred.extend((own.state != MemberState::Active).then_some(id));
                let store = shard.store().clone();
                blocking(move || unlisted_rule(&store, id)).await?
            };
            rules.insert(id, rule);
        }
        Ok(())
    }
}

/// The rule of a namespace that the catalog does not list. A region that has restored a backup keeps its records, but
/// gets the catalog only after the split.
///
/// No rule is stored for data that is about to be deleted, or was restored below release level 5. The records then
/// decide: typed values have only the keys of elements. A typed rule also divides most other keys correctly, so it suits
/// a namespace without records.
fn unlisted_rule(store: &ShardStore, namespace: NamespaceId) -> Result<Rule, StorageError> {
    if let Some(AnnexEntry::RestoredRule(rule)) = store.annex(namespace, AnnexKey::RestoredRule)? {
        return Ok(rule);
    }
    let sample = store.page(namespace, &[], None, SAMPLE_KEYS, SAMPLE_BYTES)?.records;
    let is_typed = sample.iter().all(|(key, _)| Element::from_key(key).is_some());
    Ok(if is_typed { Rule::Map } else { Rule::Lww })
}

/// A copy must not take the space that clients' writes need.
async fn check_room(shards: &Shards, shard: &Shard) -> Result<(), Wait> {
    let headroom = shards.headroom();
    let room = headroom.spare_bytes();
    match shard.store().preparation() {
        None if headroom.is_low() || room < shard.store().disk_bytes() => Err(Wait::NoRoom),
        Some(_) if headroom.is_low() => abandon(shard).await.and(Err(Wait::NoRoom)),
        Some(_) | None => Ok(()),
    }
}

/// Deletes a replica's copy, if it has one.
pub(super) async fn abandon(shard: &Shard) -> Result<(), Wait> {
    if shard.store().preparation().is_some() {
        tombolo_log::info!(shard = %shard.id(), "abandoning the copy for a split");
        let store = shard.store().clone();
        blocking(move || store.abandon_preparation()).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_store_is_reported_only_while_the_copy_does_not_advance() {
        let (mut copier, start) = (Copier::default(), Instant::now());
        let (busy, copied) = (PrepareStep::Busy, PrepareStep::Copied { bytes: 1 });
        let steps = [(0, busy), (1, busy), (2, copied), (3, busy), (4, busy)];
        let reported = steps.map(|(time, it)| copier.stays_busy(it, start + time * BUSY_TIME_MAX));
        assert_eq!(reported, [false, true, false, false, true]);
    }

    #[test]
    fn a_third_copy_is_a_repetition_until_it_has_passed_the_abandoned_ones() {
        let mut copier = Copier::default();
        let copies = [None, Some(6), None, None, Some(2), None, Some(4), Some(7)];
        let repeating = copies.map(|bytes| {
            copier.observe(bytes.map(|it| Preparation { copied_bytes: it, ..Default::default() }));
            copier.is_repeating()
        });
        assert_eq!(repeating, [false, false, false, false, false, true, true, false]);
    }
}
