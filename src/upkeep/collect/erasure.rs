//! Takes a shard through the steps of the erasures of keys ([`tombolo_core::erasure::ErasureMarks`]).
//!
//! Each step serves all erasures that are due, so that many cost as much as one. No pass waits: it notes what it waits
//! for in memory, and a new leader begins the step again.
//!
//! Not here: what each step searches and removes (`removals`), and the files (`purge`).

mod removals;

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;
use tombolo_core::{
    Actor, HybridTime, NamespaceId, VersionVector,
    annex::AnnexChange,
    catalog::Namespace,
    erasure::{Erased, ErasureMarks, ErasureSet},
    level,
    readers::ERASURE_WAIT_MS,
};
use tombolo_shard::{Shard, ShardError, catalog::NamespaceErasures, readers_of};
use tombolo_storage::ErasureSearches;
use tombolo_tasks::Pass;

use super::{Cleaner, PROPOSAL_TIMEOUT, late::LateLimit};

/// Watchers that are not registered have this long to read a deletion before it loses its key.
const READ_TIME: Duration = Duration::from_secs(15);
/// After this time, a shard clears without the holders that have no link. They may then need a repair.
const UNLINKED_TIME: Duration = Duration::from_secs(30);
/// The same for holders that are linked, but behind.
const BEHIND_TIME: Duration = Duration::from_secs(600);

/// Some erasures, and what the shard had applied at a moment of their way.
#[derive(Clone, Debug)]
struct Moment {
    erasures: VersionVector,
    frontier: VersionVector,
    /// What the shard had applied before it heard of the erasures, as far as this leader knows.
    unheard: VersionVector,
    at: Instant,
}

/// What the erasures of a namespace wait for. Under a steady flow, the newest would never get on, so each field keeps
/// its oldest moment.
#[derive(Debug, Default)]
pub(super) struct Waits {
    /// The erasures whose values this leader has deleted.
    swept: VersionVector,
    /// The time of the last of them that selects expired values.
    expired_until: Option<HybridTime>,
    /// After a deletion, until all holders have applied it.
    unacknowledged: Option<Moment>,
    /// After a deletion, until the shard has cleared.
    uncleared: Option<Moment>,
    /// After all holders have deleted.
    finishing: Option<Finishing>,
}

#[derive(Debug)]
struct Finishing {
    moment: Moment,
    /// The time of the last of its erasures.
    begun: HybridTime,
    /// The last changes with erased keys, once the last values are deleted.
    last_changes: Option<VersionVector>,
    /// Whether the values are removed, while the keys wait for a reader.
    has_cleared: bool,
}

/// The waits of each namespace, and the term and the incarnation in which they have begun.
#[derive(Debug, Default)]
pub(super) struct AllWaits(Option<(u64, Actor)>, BTreeMap<NamespaceId, Waits>);

impl Cleaner {
    pub(super) async fn erase_keys(&self, pass: &Pass<'_>) {
        let (shard, due) = (&self.shard, self.due());
        let tenure = Some((shard.group().leadership().borrow().term, shard.actor()));
        let AllWaits(earlier, mut all) = std::mem::take(&mut *self.erasures.lock());
        let (catalog, view) =
            (self.shards.catalog().current(), shard.topology().policies.current());
        let mut unfinished = BTreeMap::new();
        for id in due.into_iter().filter(|&id| shard.policies().holds(id)) {
            let Some((namespace, listed)) = catalog.with_id(id).zip(view.key_erasures.get(&id))
            else {
                continue;
            };
            let mut waits = all.remove(&id).filter(|_| earlier == tenure).unwrap_or_default();
            let advanced =
                Steps { cleaner: self, shard, namespace, listed }.advance(&mut waits).await;
            if pass.check_in(shard.id(), self.kind.step(), advanced) != Some(true) {
                unfinished.insert(id, waits);
            }
        }
        self.dirty.lock().settle_except(|id| unfinished.contains_key(&id));
        *self.erasures.lock() = AllWaits(tenure, unfinished);
    }
}

/// One pass over one namespace.
struct Steps<'a> {
    cleaner: &'a Cleaner,
    shard: &'a Shard,
    namespace: &'a Namespace,
    listed: &'a NamespaceErasures,
}

impl Steps<'_> {
    /// Returns whether the shard had finished all erasures.
    async fn advance(&self, waits: &mut Waits) -> Result<bool, ShardError> {
        let marks = self.shard.erasure_marks(self.namespace.id).await?;
        if marks.finished.covers_all(&self.listed.made) {
            return Ok(true);
        }
        // The searches do not see the records that a repair is merging.
        if self.shard.store().is_exact(self.namespace.id) {
            self.delete(&marks, waits).await?;
            self.finish(&marks, &mut waits.finishing).await?;
            self.clear_early(&marks, &mut waits.uncleared).await?;
        }
        Ok(false)
    }

    async fn delete(&self, marks: &ErasureMarks, waits: &mut Waits) -> Result<(), ShardError> {
        let (id, made) = (self.namespace.id, &self.listed.made);
        waits.swept.join(&marks.finished);
        let mut unheard = VersionVector::new();
        if !waits.swept.covers_all(made) {
            let frontier = self.shard.frontier(id);
            let (mut erasures, searches) = self.read_erasures(&waits.swept, made).await?;
            if self.has_part(&searches.erasures) {
                return Ok(());
            }
            let swept = self.delete_records(&searches).await?;
            // An earlier leader has looked at the others.
            erasures.retain(|erasure| {
                !marks.deleted.covers(erasure.id) && !marks.cleared.covers(erasure.id)
            });
            let rewritten = self.rewritten(&erasures, swept.kept, &frontier);
            if !rewritten.is_empty() {
                self.note(ErasureMarks { rewritten, ..marks.clone() }).await?;
            }
            // Otherwise, the frontier also covers writes that have seen earlier erasures.
            if marks.deleted.covers_all(&waits.swept) && marks.deleted == marks.cleared {
                unheard = frontier;
            }
            waits.swept.join(made);
            waits.expired_until = waits.expired_until.max(searches.erasures.expired_until());
        }
        let moment = || Moment { unheard: unheard.clone(), ..self.moment(waits.swept.clone()) };
        if !marks.cleared.covers_all(&waits.swept) {
            waits.uncleared.get_or_insert_with(moment);
        }
        // Expiry deletes these values.
        let (store, region) = (self.shard.store(), self.shard.actor().region);
        let expired = store.search_expired(id, region, waits.expired_until.unwrap_or_default());
        if marks.deleted.covers_all(&waits.swept) || self.finds_any(expired).await? {
            return Ok(());
        }
        let moment = waits.unacknowledged.get_or_insert_with(moment);
        if self.shard.holders().acknowledged_by_all(id).covers_all(&moment.frontier) {
            let searches = self.searches_at(&marks.deleted, moment).await?;
            self.erase_logged_values(searches, &moment.frontier).await?;
            self.note(ErasureMarks { deleted: moment.erasures.clone(), ..marks.clone() }).await?;
            waits.unacknowledged = None;
        }
        Ok(())
    }

    async fn finish(
        &self,
        marks: &ErasureMarks,
        finishing: &mut Option<Finishing>,
    ) -> Result<(), ShardError> {
        let (id, shard) = (self.namespace.id, self.shard);
        let deleted_by = |holder: Actor| self.listed.marks_of(holder).deleted;
        let ready = self.holders().fold(marks.deleted.clone(), |all, it| all.meet(&deleted_by(it)));
        if finishing.is_none() && !marks.finished.covers_all(&ready) {
            let (moment, begun) = (self.moment(ready), HybridTime::ZERO);
            *finishing = Some(Finishing { moment, begun, last_changes: None, has_cleared: false });
        }
        let Some(Finishing { moment, begun, last_changes, has_cleared }) = finishing else {
            return Ok(());
        };
        // This also waits for the last writes of regions that are fenced or have left, which delete nothing.
        let stable = LateLimit::of(shard, id).await?.restrict(&shard.holders().collectable(id).0);
        let may_regain = shard.store().incomplete_namespaces().contains(&id);
        if !stable.covers_all(&moment.frontier) || may_regain {
            return Ok(());
        }
        let Some(upto) = last_changes else {
            let searches = self.searches(&marks.finished, &moment.erasures).await?;
            let has_deleted = self.delete_records(&searches).await?.has_deleted;
            *moment = self.moment(moment.erasures.clone());
            if !has_deleted {
                *begun = searches.erasures.last_time().unwrap_or_default();
                *last_changes = Some(self.last_changes(&searches, &moment.frontier).await?);
            }
            return Ok(());
        };
        let is_early =
            |time| moment.at.elapsed() < time && !shard.store().trimmed(id).covers_all(upto);
        if is_early(READ_TIME) {
            return Ok(());
        }
        if self.awaits_reader(upto, *begun).await? {
            // Only the keys have to wait. A holder may have brought more values since the shard has cleared.
            *has_cleared = *has_cleared || self.clear(marks, &marks.finished, moment).await?;
            return Ok(());
        }
        // Expired values are not worth a gap in a continuous backup, but later erasures of keys must not wait for them.
        let pending = self.searches(&marks.finished, &self.listed.made).await?;
        if !pending.erasures.has_keys() && is_early(self.cleaner.config.history_time) {
            return Ok(());
        }
        let searches = self.searches(&marks.finished, &moment.erasures).await?;
        if self.awaits_repair(&searches, Erased::Keys).await? {
            return Ok(());
        }
        self.remove_tombstones(&searches).await?;
        self.remove_copies(&searches, Erased::Keys, upto).await?;
        let (cleared, finished) = (moment.erasures.clone(), moment.erasures.clone());
        self.note(ErasureMarks { cleared, finished, ..marks.clone() }).await?;
        *finishing = None;
        Ok(())
    }

    /// Clears while a holder is away.
    async fn clear_early(
        &self,
        marks: &ErasureMarks,
        uncleared: &mut Option<Moment>,
    ) -> Result<(), ShardError> {
        let (id, peers) = (self.namespace.id, self.shard.peers());
        uncleared.take_if(|moment| marks.cleared.covers_all(&moment.erasures));
        let Some(moment @ Moment { frontier, at, .. }) = &*uncleared else { return Ok(()) };
        let (linked, unlinked): (Vec<_>, Vec<_>) =
            self.holders().partition(|holder| peers.has_link_from(holder.region));
        let spares_linked = peers.stable(id, frontier, linked) == *frontier;
        let patience =
            if !unlinked.is_empty() && spares_linked { UNLINKED_TIME } else { BEHIND_TIME };
        if patience <= at.elapsed() && self.clear(marks, &marks.cleared, moment).await? {
            *uncleared = None;
        }
        Ok(())
    }

    /// Removes the copies of values that the shard had at a moment, for the erasures beyond `after`. Returns false if that
    /// has to wait.
    async fn clear(
        &self,
        marks: &ErasureMarks,
        after: &VersionVector,
        moment: &Moment,
    ) -> Result<bool, ShardError> {
        let Moment { erasures, frontier, .. } = moment;
        let searches = self.searches_at(after, moment).await?;
        // Readers can register before all regions have the level, and would lose the deletions with the values.
        let begun = searches.erasures.last_time().unwrap_or_default();
        if (searches.level < level::ERASED_LOGS && self.awaits_reader(frontier, begun).await?)
            || self.awaits_repair(&searches, Erased::Values).await?
        {
            return Ok(false);
        }
        // Expired values are not worth a repair, or a gap in a continuous backup.
        if searches.erasures.has_keys() {
            self.remove_copies(&searches, Erased::Values, frontier).await?;
            self.note(ErasureMarks { cleared: erasures.clone(), ..marks.clone() }).await?;
        }
        Ok(true)
    }

    /// Whether a registered reader still needs a part of the `writes`, and an erasure with the time `begun` can wait.
    async fn awaits_reader(
        &self,
        writes: &VersionVector,
        begun: HybridTime,
    ) -> Result<bool, ShardError> {
        let id = self.namespace.id;
        let now = self.shard.clock().now();
        let mut readers = readers_of(self.shard).await?;
        readers.retain_recent(now, ERASURE_WAIT_MS);
        let passed = readers.passed(id, writes, &self.shard.store().trimmed(id));
        Ok(!passed.covers_all(writes)
            && now.physical_ms().abs_diff(begun.physical_ms()) < ERASURE_WAIT_MS)
    }

    /// Whether a repair has staged what must go. If it was interrupted, its records are discarded, because it may never
    /// continue.
    async fn awaits_repair(
        &self,
        searches: &ErasureSearches,
        erased: Erased,
    ) -> Result<bool, ShardError> {
        let id = self.namespace.id;
        if !self.finds_any(searches.staged(erased)).await? {
            return Ok(false);
        }
        let Some(lock) = self.shard.peers().repair_locks.try_lock(id) else { return Ok(true) };
        lock.discard_staged(self.shard, Instant::now() + PROPOSAL_TIMEOUT).await?;
        self.finds_any(searches.staged(erased)).await
    }

    /// The other regions that may have values, and are not fenced.
    fn holders(&self) -> impl Iterator<Item = Actor> + use<> {
        let members = self.shard.store().members();
        let mut regions = self.shard.holders().counted(self.namespace.id);
        regions.retain(|&region| !members.get(region).state.is_excluded());
        regions.into_iter().map(move |region| members.actor(region))
    }

    /// Whether a prepared part of a commit has an erased key.
    fn has_part(&self, erasures: &ErasureSet) -> bool {
        let parts = self.shard.store().parts();
        let mut writes = parts.iter().map(|(_, prepared)| &prepared.part.write);
        let is_erased = |key| erasures.erased_until(key).is_some();
        writes.any(|write| write.namespace == self.namespace.id && write.keys().any(is_erased))
    }

    fn moment(&self, erasures: VersionVector) -> Moment {
        let frontier = self.shard.frontier(self.namespace.id);
        Moment { erasures, frontier, unheard: VersionVector::new(), at: Instant::now() }
    }

    async fn note(&self, marks: ErasureMarks) -> Result<(), ShardError> {
        let (id, deadline) = (self.namespace.id, Instant::now() + PROPOSAL_TIMEOUT);
        // The searches have read nothing if the shard has lost its data meanwhile.
        self.shard.policies().check_held(id)?;
        if marks.incarnation != self.shard.actor().incarnation {
            return Ok(());
        }
        self.shard.change_annex(id, AnnexChange::NoteErasures(marks), deadline).await
    }
}
