//! When erased keys are purged from this node's files, and what the node reports of that.
//!
//! A replica needs a purge while its marks are beyond the node's note. Unlike an erased namespace, this one keeps its
//! other data, which the purge rewrites. So purges rest in between, and the next one serves all that has become due.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;
use tombolo_core::{
    NamespaceId, NodeId, ShardId, VersionVector,
    erasure::{ErasureMarks, NodeReport, ReplicaReport},
};
use tombolo_shard::{DirtyNamespaces, Shard};
use tombolo_storage::{PurgedKeys, StorageError};

use super::Purges;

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
    /// Those in the store, once they are read.
    notes: Option<BTreeMap<NamespaceId, PurgedKeys>>,
    dirty: DirtyNamespaces,
    rest_until: Option<Instant>,
    /// The erasures of the last purge that followed a rest. Their other shards and steps do not wait for the next one.
    begun: BTreeMap<NamespaceId, VersionVector>,
}

impl KeyPurges {
    fn is_resting(&self) -> bool {
        self.rest_until.is_some_and(|until| Instant::now() < until)
    }
}

/// The part of `marks` that concerns these erasures.
fn within(marks: &ErasureMarks, erasures: &VersionVector) -> ErasureMarks {
    let cleared = marks.cleared.meet(erasures);
    ErasureMarks { cleared, finished: marks.finished.meet(erasures), ..marks.clone() }
}

/// What the node knows for the reports.
#[derive(Debug, Default)]
pub(super) struct KeyReports {
    /// By the last survey of each namespace.
    own: BTreeMap<NamespaceId, BTreeMap<ShardId, ReplicaReport>>,
    /// Only on the leader of the catalog's shard: the unfinished namespaces, with the other nodes' last reports.
    pub(super) others: BTreeMap<NamespaceId, BTreeMap<NodeId, NodeReport>>,
    /// The last namespace about which each node was asked.
    pub(super) asked: BTreeMap<NodeId, NamespaceId>,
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
            for shard in replicas.iter().filter(|shard| shard.holds(namespace)) {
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
                let is_due = match state.begun.get(&namespace) {
                    _ if !is_resting => !purged.includes_purges_of(&applied),
                    Some(begun) => !purged.includes_purges_of(&within(&applied, begun)),
                    None => false,
                };
                if is_due {
                    due.insert((namespace, shard.id()), (shard.clone(), applied.clone()));
                }
                if !purged.of_incarnation(applied.incarnation).finished.covers_all(&listed.made) {
                    unsettled.insert(namespace);
                }
                report.entry(shard.id()).or_default().applied = applied;
            }
            note.retain(|_, purged| !purged.cleared.is_empty());
            for (&shard, purged) in &note {
                report.entry(shard).or_default().purged.clone_from(purged);
            }
            self.key_reports.lock().own.insert(namespace, report);
            if note != earlier {
                changed.insert(namespace, note);
            }
        }
        self.save_keys(notes, changed).await?;
        state.dirty.settle_except(|id| {
            unsettled.contains(&id) && self.shards.catalog().current().with_id(id).is_some()
        });
        if !is_resting {
            state.begun.clear();
            for ((namespace, _), (_, marks)) in &due {
                state.begun.entry(*namespace).or_default().join(&marks.cleared);
            }
        }
        Ok(due)
    }

    /// Notes a purge that has worked for `duration`.
    pub(super) async fn note_keys(
        &self,
        state: &mut KeyPurges,
        purged: KeysDue,
        duration: Duration,
    ) -> Result<(), StorageError> {
        let Some(notes) = state.notes.as_mut().filter(|_| !purged.is_empty()) else {
            return Ok(());
        };
        let rest = Some(REST_FACTOR * duration).filter(|&rest| REST_MIN <= rest);
        state.rest_until =
            state.rest_until.max(rest.map(|rest| Instant::now() + rest.min(REST_MAX)));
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
