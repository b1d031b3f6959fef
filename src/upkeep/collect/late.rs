//! Copies late writes to the annex before they are collected, and drops them by the ledger's limits.

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{
    Actor, Dot, HybridTime, NamespaceId, RegionId, VersionVector,
    annex::AnnexChange,
    catalog::Namespace,
    element::user_key,
    late::{LateIndex, LateWrite, Takeover},
    policy::{Epoch, EpochKind},
    record::Sibling,
};
use tombolo_shard::{
    Shard, ShardError,
    late::{Place, STEP_BYTES_MAX, STEP_ENTRIES_MAX},
};
use tombolo_storage::StorageError;
use tombolo_tasks::blocking;

use super::{Cleaner, PROPOSAL_TIMEOUT};

/// How far late writes allow tombstones and changes to be collected. `None`: not at all, because the cut
/// of a failover is still unknown.
#[derive(Clone, Debug)]
pub(super) struct LateLimit(Option<LateIndex>);

impl LateLimit {
    pub(super) async fn of(shard: &Shard, namespace: NamespaceId) -> Result<Self, ShardError> {
        if !keeps_late_writes(shard, namespace) {
            return Ok(Self(Some(LateIndex::default())));
        }
        if awaits_cut(shard, namespace) {
            return Ok(Self(None));
        }
        let shard = shard.clone();
        Ok(Self(Some(blocking(move || shard.late_index(namespace)).await?)))
    }

    pub(super) fn restrict(&self, stable: &VersionVector) -> VersionVector {
        self.0.as_ref().map_or_else(VersionVector::new, |index| index.examined(stable))
    }
}

fn keeps_late_writes(shard: &Shard, namespace: NamespaceId) -> bool {
    shard.policies().stamp(namespace).epoch != Epoch::ZERO && shard.policies().holds(namespace)
}

/// Whether a region has taken over, and is still to publish what it had when it opened.
fn awaits_cut(shard: &Shard, namespace: NamespaceId) -> bool {
    let (topology, epoch) = (shard.topology(), shard.policies().stamp(namespace).epoch);
    let (home, listed) = (epoch.region(), topology.policies.of(namespace));
    let progress =
        listed.as_ref().and_then(|it| it.progress.get(&home)?.shard(topology.tree(), shard.id()));
    epoch.kind() != EpochKind::Planned
        && topology.region(home).is_some()
        && shard.holders().include(namespace, home)
        && !shard.store().members().get(home).state.is_excluded()
        && !progress.is_some_and(|it| it.stamp.epoch == epoch && it.is_open)
}

impl Cleaner {
    pub(super) async fn keep_late_writes(&self, before: HybridTime) -> Result<(), ShardError> {
        let mut due = self.due();
        due.retain(|&id| keeps_late_writes(&self.shard, id));
        self.dirty.lock().settle_except(|id| due.contains(&id));
        let catalog = self.shards.catalog().current();
        for id in due {
            if let Some(namespace) = catalog.with_id(id) {
                Pass { cleaner: self, namespace, before }.run().await?;
            }
        }
        Ok(())
    }
}

/// A pass over one namespace.
struct Pass<'a> {
    cleaner: &'a Cleaner,
    namespace: &'a Namespace,
    /// The end of the retention time.
    before: HybridTime,
}

impl Pass<'_> {
    async fn run(&self) -> Result<(), ShardError> {
        let (id, store) = (self.namespace.id, self.cleaner.shard.store());
        let both = move |shard: &Shard| Ok((shard.stored_late_index(id)?, shard.late_index(id)?));
        let (stored, index) = self.read(both).await?;
        let (trimmed, frontier) = (store.trimmed(id), store.frontier(id));
        for mut takeover in index.takeovers.into_values() {
            let mut lacking = VersionVector::new();
            for (actor, seq) in trimmed.iter() {
                if takeover.unexamined(actor, seq).is_some() {
                    lacking.advance(actor, takeover.end(actor, seq));
                }
            }
            if !lacking.is_empty() {
                // The tombstones of a repair cannot be listed before they are merged.
                if !store.summary(id).is_exact {
                    continue;
                }
                self.search_data(&takeover).await?;
                takeover.examined.join(&lacking);
            }
            for (actor, seq) in frontier.iter() {
                self.search_log(&mut takeover, actor, seq).await?;
            }
            if stored.takeovers.get(&takeover.epoch) != Some(&takeover) {
                self.change(AnnexChange::NoteTakeover(takeover, lacking)).await?;
            }
        }
        if stored.bytes > 0 { self.prune().await } else { Ok(()) }
    }

    /// Examines an actor's first `count` writes, unless the log is trimmed meanwhile.
    async fn search_log(
        &self,
        takeover: &mut Takeover,
        actor: Actor,
        count: u64,
    ) -> Result<(), ShardError> {
        let id = self.namespace.id;
        while let Some(done) = takeover.unexamined(actor, count) {
            let from = Dot { actor, seq: done + 1 };
            let read = move |it: &Shard| Ok(it.store().logged_writes(id, from, STEP_BYTES_MAX)?);
            let writes = self.read(read).await?;
            let Some(last) = writes.last().map(|it| it.sibling.dot) else { break };
            let writes = writes.into_iter().filter(|write| !write.is_erased());
            let writes = writes.map(|write| (write.key, write.sibling)).collect();
            self.keep(takeover, writes).await?;
            takeover.examined.add(last);
        }
        Ok(())
    }

    /// Keeps what is left of the writes that the log lacks.
    async fn search_data(&self, takeover: &Takeover) -> Result<(), ShardError> {
        let id = self.namespace.id;
        // In the direction in which a write can move meanwhile.
        for place in [Place::Records, Place::Tombstones, Place::Ledger] {
            let mut next = Some(Bytes::new());
            while let Some(from) = next {
                let found;
                (found, next) =
                    self.read(move |it| it.stored_writes(id, place, from, |_| true)).await?;
                let mut writes = Vec::new();
                for stored in found {
                    writes.extend(stored.siblings.into_iter().map(|it| (stored.key.clone(), it)));
                }
                self.keep(takeover, writes).await?;
            }
        }
        Ok(())
    }

    /// Keeps those of the writes that are late.
    async fn keep(
        &self,
        takeover: &Takeover,
        mut writes: Vec<(Bytes, Sibling)>,
    ) -> Result<(), ShardError> {
        let (shard, Namespace { rule, .. }) = (&self.cleaner.shard, self.namespace);
        writes.retain(|(key, it)| {
            !takeover.examined.covers(it.dot) && takeover.is_late(&user_key(*rule, key), it)
        });
        if writes.is_empty() {
            return Ok(());
        }
        let kept_at = shard.clock().now();
        let writes =
            writes.into_iter().map(|(key, sibling)| LateWrite { key, sibling, kept_at }).collect();
        shard.keep_late(self.namespace, writes, Instant::now() + PROPOSAL_TIMEOUT).await?;
        self.prune().await
    }

    async fn prune(&self) -> Result<(), ShardError> {
        let (id, before, budget) =
            (self.namespace.id, self.before, self.cleaner.config.ledger.bytes);
        loop {
            let dots = self.read(move |shard| Ok(dispensable(shard, id, before, budget)?)).await?;
            if dots.is_empty() {
                return Ok(());
            }
            self.cleaner.progress.count_removed(dots.len() as u64);
            self.change(AnnexChange::DropLate(dots)).await?;
        }
    }

    async fn change(&self, change: AnnexChange) -> Result<(), ShardError> {
        let deadline = Instant::now() + PROPOSAL_TIMEOUT;
        self.cleaner.shard.change_annex(self.namespace.id, change, deadline).await
    }

    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Shard) -> Result<T, ShardError> + Send + 'static,
    ) -> Result<T, ShardError> {
        let shard = self.cleaner.shard.clone();
        shard.policies().check_held(self.namespace.id)?;
        let _turn = self.cleaner.cleanup.searches.acquire().await;
        blocking(move || read(&shard)).await
    }
}

/// The next writes to drop, because they were kept before `before` or exceed the budget: the first ones of
/// the actor with the oldest.
fn dispensable(
    shard: &Shard,
    namespace: NamespaceId,
    before: HybridTime,
    budget: u64,
) -> Result<Vec<Dot>, StorageError> {
    let mut firsts = Vec::new();
    let mut next = Some(Dot { actor: Actor { region: RegionId(0), incarnation: 0 }, seq: 0 });
    while let Some(from) = next.take() {
        shard.store().each_late_write(namespace, from, |first| {
            firsts.push((first.kept_at, first.sibling.dot));
            next = Some(Dot { seq: u64::MAX, ..first.sibling.dot });
            false
        })?;
    }
    firsts.sort_unstable();
    let Some(&(_, from)) = firsts.first() else { return Ok(Vec::new()) };
    let (mut bytes, mut dots) = (shard.stored_late_index(namespace)?.bytes, Vec::new());
    shard.store().each_late_write(namespace, from, |write| {
        let is_oldest = write.sibling.dot.actor == from.actor
            && firsts.get(1).is_none_or(|other| write.kept_at <= other.0);
        let is_dispensable = is_oldest && (write.kept_at < before || budget < bytes);
        dots.extend(is_dispensable.then_some(write.sibling.dot));
        bytes = bytes.saturating_sub(write.bytes());
        is_dispensable && dots.len() < STEP_ENTRIES_MAX
    })?;
    Ok(dots)
}
