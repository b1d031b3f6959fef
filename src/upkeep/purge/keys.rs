//! When erased keys are purged from this node's files, and what the node reports of that.
//!
//! A replica needs a purge while its marks are beyond the node's note, unless it cannot have the keys of those
//! erasures. The namespace keeps its other data, and the purge rewrites a part of that. So long purges have a minimum
//! interval, and the next one serves all that has become due.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;
use tombolo_core::{
    NamespaceId, ShardId, VersionVector,
    erasure::{ErasureMarks, NodeReport, Reach, ReplicaReport},
};
use tombolo_shard::{DirtyNamespaces, Shard};
use tombolo_storage::{PurgedKeys, StorageError};

use super::{Purges, inbox::ReportInbox};

/// A purge is followed by a rest of this many times its duration.
const REST_FACTOR: u32 = 4;
/// Shorter rests would gather no erasures.
const REST_MIN: Duration = Duration::from_secs(60);
const REST_MAX: Duration = Duration::from_secs(3600);

/// The marks that are not purged yet, with their replicas.
pub(super) type KeysDue = BTreeMap<(NamespaceId, ShardId), (Shard, ErasureMarks)>;

/// What the loop of the purges keeps between its passes.
#[derive(Default)]
pub(super) struct KeyPurges {
    /// Those in the store, once they are read. They also cover later erasures that needed no purge, which are not worth
    /// a flush: a restart checks them again.
    notes: Option<BTreeMap<NamespaceId, PurgedKeys>>,
    dirty: DirtyNamespaces,
    rest_until: Option<Instant>,
    begun: BegunErasures,
}

impl KeyPurges {
    fn is_resting(&self) -> bool {
        self.rest_until.is_some_and(|until| Instant::now() < until)
    }

    /// Starts the rest after a purge that has worked for `duration`.
    fn rest_after(&mut self, duration: Duration) {
        let rest = Some(REST_FACTOR * duration).filter(|&rest| REST_MIN <= rest);
        self.rest_until = self.rest_until.max(rest.map(|rest| Instant::now() + rest.min(REST_MAX)));
    }
}

/// The erasures of the last purge that followed a rest. Their other shards and steps do not wait for the next one.
#[derive(Default)]
struct BegunErasures(BTreeMap<NamespaceId, VersionVector>);

impl BegunErasures {
    fn of<'a>(due: impl Iterator<Item = (NamespaceId, &'a ErasureMarks)>) -> Self {
        let mut begun = Self::default();
        for (namespace, marks) in due {
            begun.0.entry(namespace).or_default().join(&marks.cleared);
        }
        begun
    }

    /// The part of a replica's marks that is purged during a rest.
    fn part_of(&self, namespace: NamespaceId, marks: &ErasureMarks) -> ErasureMarks {
        let erasures = self.0.get(&namespace).cloned().unwrap_or_default();
        let cleared = marks.cleared.meet(&erasures);
        ErasureMarks { cleared, finished: marks.finished.meet(&erasures), ..marks.clone() }
    }
}

/// What the node knows for the reports.
#[derive(Debug, Default)]
pub(super) struct KeyReports {
    /// By the last survey of each namespace.
    own: BTreeMap<NamespaceId, BTreeMap<ShardId, ReplicaReport>>,
    pub(super) inbox: ReportInbox<NodeReport>,
}

impl Purges {
    /// Compares the notes with the replicas, and publishes the result. Returns what needs a purge now.
    pub(super) async fn survey_keys(&self, state: &mut KeyPurges) -> Result<KeysDue, StorageError> {
        let is_resting = state.is_resting();
        let notes = match &mut state.notes {
            Some(notes) => notes,
            none => none.insert(self.with_store(|store| store.purged_keys()).await?),
        };
        let mut replicas = Vec::from_iter(self.shards.local_replicas());
        let namespaces = state.dirty.due(&replicas);
        replicas.retain(|shard| !shard.is_sealed());
        let (view, in_files) = (
            self.shards.topology().policies.current(),
            self.shards_in_files(&self.shards.roster()),
        );
        let old_shards =
            self.erasures.lock().old_shards.clone().unwrap_or_else(|| in_files.clone());
        let (mut due, mut changed, mut unsettled) =
            (KeysDue::new(), BTreeMap::new(), BTreeSet::new());
        for namespace in namespaces {
            let Some(listed) = view.key_erasures.get(&namespace) else { continue };
            let earlier = notes.get(&namespace).cloned().unwrap_or_default();
            // A closed or sealed replica gets no more data, so what it has purged stays purged.
            let mut note = earlier.clone();
            note.retain(|shard, _| in_files.contains(shard));
            let mut report = BTreeMap::<_, ReplicaReport>::new();
            let mut skipped = PurgedKeys::new();
            for shard in replicas.iter().filter(|shard| shard.policies().holds(namespace)) {
                let Ok(applied) = shard.while_open(shard.erasure_marks(namespace)).await else {
                    continue;
                };
                let applied = applied?;
                // A snapshot may come from a node that has not purged yet.
                if shard.check_not_rebuilding().is_err() {
                    note.remove(&shard.id());
                }
                let purged = note.entry(shard.id()).or_default();
                // The replica is a copy of others that had nothing left.
                if !old_shards.contains(&shard.id())
                    && purged.cleared.is_empty()
                    && listed.marks_of(shard.actor()).finished.covers_all(&applied.cleared)
                {
                    purged.clone_from(&applied);
                }
                let mut purged = purged.clone();
                let wanted = if is_resting {
                    state.begun.part_of(namespace, &applied)
                } else {
                    applied.clone()
                };
                for marks in [&applied, &wanted] {
                    if !purged.includes_purges_of(marks)
                        && !self.may_have_keys(shard, namespace, &purged, marks).await
                    {
                        purged.advance(marks);
                        skipped.insert(shard.id(), purged.clone());
                    }
                }
                if !purged.includes_purges_of(&wanted) {
                    due.insert((namespace, shard.id()), (shard.clone(), applied.clone()));
                }
                if !purged.of_incarnation(applied.incarnation).finished.covers_all(&listed.made) {
                    unsettled.insert(namespace);
                }
                report.entry(shard.id()).or_default().applied = applied;
            }
            note.retain(|_, purged| !purged.cleared.is_empty());
            let has_changed = note != earlier;
            note.extend(skipped);
            for (&shard, purged) in &note {
                report.entry(shard).or_default().purged.clone_from(purged);
            }
            self.key_reports.lock().own.insert(namespace, report);
            if has_changed {
                changed.insert(namespace, note);
            } else if !note.is_empty() {
                notes.insert(namespace, note);
            }
        }
        self.save_keys(notes, changed).await?;
        state.dirty.settle_except(|id| {
            unsettled.contains(&id) && self.shards.catalog().current().with_id(id).is_some()
        });
        if !is_resting {
            let marks = due.iter().map(|(&(namespace, _), (_, marks))| (namespace, marks));
            state.begun = BegunErasures::of(marks);
        }
        Ok(due)
    }

    /// Whether a replica's files may have keys of the erasures that `marks` have beyond `purged`. True in any doubt.
    async fn may_have_keys(
        &self,
        shard: &Shard,
        namespace: NamespaceId,
        purged: &ErasureMarks,
        marks: &ErasureMarks,
    ) -> bool {
        if shard.check_not_rebuilding().is_err() {
            return true;
        }
        let purged = purged.of_incarnation(marks.incarnation);
        for (after, upto) in
            [(&purged.cleared, &marks.cleared), (&purged.finished, &marks.finished)]
        {
            let erasures = self.shards.read_erasures(shard.id(), namespace, after, upto).await;
            if !matches!(erasures, Ok((_, Reach::Nothing))) {
                return true;
            }
        }
        false
    }

    /// Notes a purge that has worked for `duration`.
    pub(super) async fn note_keys(
        &self,
        state: &mut KeyPurges,
        purged: KeysDue,
        duration: Duration,
    ) -> Result<(), StorageError> {
        if purged.is_empty() {
            return Ok(());
        }
        state.rest_after(duration);
        let Some(notes) = &mut state.notes else { return Ok(()) };
        let mut changed = BTreeMap::<_, PurgedKeys>::new();
        for ((namespace, shard), (replica, marks)) in purged {
            // The purge has skipped some steps for a replica that was closed or sealed meanwhile.
            if replica.check_open().is_ok() && !replica.is_sealed() {
                let earlier = || notes.get(&namespace).cloned().unwrap_or_default();
                changed.entry(namespace).or_insert_with(earlier).insert(shard, marks);
            }
        }
        state.dirty.add(changed.keys().copied());
        self.save_keys(notes, changed).await
    }

    /// Writes changed notes to the store, and then to `notes`.
    async fn save_keys(
        &self,
        notes: &mut BTreeMap<NamespaceId, PurgedKeys>,
        changed: BTreeMap<NamespaceId, PurgedKeys>,
    ) -> Result<(), StorageError> {
        if !changed.is_empty() {
            notes.extend(
                self.with_store(|store| store.note_purged_keys(&changed).map(|()| changed)).await?,
            );
        }
        Ok(())
    }

    /// This node's report; `None` before its first survey of the namespace.
    pub(super) fn own_key_report(&self, namespace: NamespaceId) -> Option<NodeReport> {
        let roster = self.shards.roster();
        let surveyed = self.key_reports.lock().own.get(&namespace)?.clone();
        let of_shard = |shard| (shard, surveyed.get(&shard).cloned().unwrap_or_default());
        let shards = self.shards_in_files(&roster).into_iter().map(of_shard).collect();
        let erasures = self.erasures.lock();
        Some(NodeReport {
            roster_version: if roster.is_placed() { roster.version } else { 0 },
            shards,
            delay: erasures.delay.clone(),
            blockers: erasures.copies.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use tombolo_core::{Actor, RegionId};

    use super::*;

    const NAMESPACE: NamespaceId = NamespaceId(7);

    fn marks(cleared: u64, finished: u64) -> ErasureMarks {
        let actor = Actor { region: RegionId(1), incarnation: 1 };
        let upto = |seq| VersionVector::from_iter([(actor, seq)]);
        ErasureMarks { cleared: upto(cleared), finished: upto(finished), ..ErasureMarks::default() }
    }

    #[test]
    fn a_rest_delays_later_erasures_but_not_the_other_shards_and_steps_of_a_begun_one() {
        // One shard has cleared erasure 2, and its purge has taken long.
        let begun = BegunErasures::of([(NAMESPACE, &marks(2, 1))].into_iter());
        let mut state = KeyPurges { begun, ..KeyPurges::default() };
        state.rest_after(Duration::from_secs(14));
        assert!(!state.is_resting());
        state.rest_after(Duration::from_secs(17));
        assert!(state.is_resting());

        let is_due = |namespace, purged: ErasureMarks, applied: ErasureMarks| {
            !purged.includes_purges_of(&state.begun.part_of(namespace, &applied))
        };
        assert!(is_due(NAMESPACE, marks(1, 1), marks(2, 1)), "another shard clears it");
        assert!(is_due(NAMESPACE, marks(2, 1), marks(2, 2)), "the shard finishes it");
        assert!(is_due(NAMESPACE, marks(2, 1), marks(3, 3)), "with a later erasure");
        assert!(!is_due(NAMESPACE, marks(2, 2), marks(3, 3)), "only a later erasure");
        assert!(!is_due(NamespaceId(8), marks(1, 1), marks(2, 2)), "another namespace");
    }
}
