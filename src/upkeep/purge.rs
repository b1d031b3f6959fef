//! Removes erased namespaces, erased keys and dropped replicas from this node's files.
//!
//! The stored state drives this: a shard in which a namespace is absent needs a purge, unless the node
//! has a note of one for the same erasure. So a purge also happens after a restart, a Raft snapshot or a
//! rebuild, and an interrupted one is repeated. A dropped replica needs one while it has a drop mark. All
//! purges that are due are done together.
//!
//! A sealed shard erases nothing. Its children do, and the proof waits until it is dropped and purged.
//!
//! * `drops`: when dropped replicas are due, and how fast their files are freed.
//! * `files`: the steps of a purge.
//! * `inbox`: the other nodes' reports, on the leader of the catalog's shard.
//! * `keys`: when erased keys are due.
//! * `key_reports`: what the nodes tell each other about erased keys.
//! * `reports`: what the nodes tell each other about erased namespaces.
//! * `results`: the results of requests, which are removed first.

mod drops;
mod files;
mod inbox;
mod key_reports;
mod keys;
mod reports;
mod results;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::future::join;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    NamespaceId, ShardId,
    policy::{ErasureReport, Stage},
};
use tombolo_shard::{Shard, Shards};
use tombolo_storage::{DropMark, PurgedNamespace, PurgedShard, StorageError, Store};
use tombolo_tasks::blocking;

use self::{
    drops::DropTimer,
    files::PurgeError,
    inbox::ReportInbox,
    keys::{KeyPurges, KeyReports},
};
use crate::Compactor;

/// The time between two searches for erasures.
const INTERVAL: Duration = Duration::from_millis(500);
/// A purge begins this long after an erasure. Meanwhile, the other shards erase the namespace, and
/// proposals that were admitted just before reach the log.
const SETTLE_TIME: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_secs(10);

type Notes = BTreeMap<NamespaceId, PurgedNamespace>;
/// The erasures that are not purged yet, with their replicas.
type Due = BTreeMap<(NamespaceId, ShardId), (Shard, PurgedShard)>;

/// Purges this node's files, and knows how far the other nodes are with theirs.
pub struct Purges {
    shards: Shards,
    compactor: Arc<Compactor>,
    erasures: Mutex<Erasures>,
    key_reports: Mutex<KeyReports>,
}

#[derive(Debug, Default)]
struct Erasures {
    /// `None` until the node has compared its notes with its shards.
    own: Option<BTreeMap<NamespaceId, NamespaceErasure>>,
    /// The shards that have been in the node's files ever since it started. Set with `own`.
    old_shards: Option<BTreeSet<ShardId>>,
    /// The copies of the whole store, as phrases for an operator.
    copies: Vec<String>,
    /// Why the running purge takes long.
    delay: Option<String>,
    /// How long it has only waited, as for a backup.
    waited: Duration,
    inbox: ReportInbox<ErasureReport>,
}

/// What this node has purged of a namespace.
#[derive(Clone, Debug, Default)]
struct NamespaceErasure {
    note: PurgedNamespace,
    /// Where the node has data that a purge does not remove, as phrases for an operator.
    blockers: Vec<String>,
}

impl Purges {
    pub(crate) fn new(shards: Shards, compactor: Arc<Compactor>) -> Self {
        Self { shards, compactor, erasures: Mutex::default(), key_reports: Mutex::default() }
    }

    /// Purges erased namespaces and dropped replicas from this node's files, until `shutdown` fires.
    pub async fn run(self: Arc<Self>, shutdown: CancellationToken) {
        let (mut notes, mut timer, mut keys) = (None, DropTimer::default(), KeyPurges::default());
        let work = async {
            let mut worker = self.shards.tasks().worker("erasure").every(INTERVAL);
            while let Some(mut pass) = worker.next_pass().await {
                let purged = self.purge_due(&mut notes, &mut timer, &mut keys).await;
                let purged = purged.map_err(|error| self.report_failure(&error));
                if pass.check("purge erased or dropped data", purged).is_none() {
                    pass.pause_for(RETRY_DELAY);
                }
            }
        };
        // Cancellation safe: a purge is noted only when it is complete.
        shutdown.run_until_cancelled(join(work, self.release_files_gradually())).await;
    }

    /// `notes`: those in the store, once they are read.
    async fn purge_due(
        &self,
        notes: &mut Option<Notes>,
        timer: &mut DropTimer,
        keys: &mut KeyPurges,
    ) -> Result<(), PurgeError> {
        let notes = match notes {
            Some(notes) => notes,
            None => notes.insert(self.with_store(|store| store.purged()).await?),
        };
        let (mut due, mut keys_due) = (self.survey(notes).await?, self.survey_keys(keys).await?);
        if !due.is_empty() || !keys_due.is_empty() {
            tokio::time::sleep(SETTLE_TIME).await;
            (due, keys_due) = (self.survey(notes).await?, self.survey_keys(keys).await?);
        }
        if due.is_empty() && keys_due.is_empty() && !self.are_drops_due(timer, notes) {
            self.erasures.lock().delay = None;
            return Ok(());
        }
        let marks = self.finished_drops();
        let started_at = Instant::now();
        self.erasures.lock().waited = Duration::ZERO;
        let freed = self.purge_files(&due, &keys_due, &marks).await?;
        let worked = started_at.elapsed().saturating_sub(self.erasures.lock().waited);
        self.note_keys(keys, keys_due, worked).await?;
        // The purge has skipped some steps for a replica that was closed or sealed meanwhile.
        due.retain(|_, (replica, _)| replica.check_open().is_ok() && !replica.is_sealed());
        let (time, mut changed) = (self.shards.clock().now(), Notes::new());
        for (namespace, freed_bytes) in freed {
            tombolo_log::info!(%namespace, freed_bytes, "purged an erased namespace from the files");
            let mut note = notes.get(&namespace).cloned().unwrap_or_default();
            let shards = due.iter().filter(|((erased, _), _)| *erased == namespace);
            note.shards.extend(shards.map(|(&(_, shard), &(_, purged))| (shard, purged)));
            note.freed_bytes += freed_bytes;
            // The survey looks for copies.
            (note.time, note.has_copies) = (time, true);
            changed.insert(namespace, note);
        }
        self.save(notes, changed).await?;
        self.clear_marks(notes, marks).await?;
        *timer = DropTimer::default();
        self.survey(notes).await.map(drop)
    }

    /// Ends the purge of dropped replicas.
    async fn clear_marks(&self, notes: &mut Notes, marks: Vec<DropMark>) -> Result<(), PurgeError> {
        if marks.is_empty() {
            return Ok(());
        }
        // A copy may have their data. The reports must say so before they stop listing these shards.
        if !self.with_store(|store| copies_in(&store)).await?.is_empty() {
            let mut changed = notes.clone();
            changed.values_mut().for_each(|note| note.has_copies = true);
            self.save(notes, changed).await?;
            self.survey(notes).await?;
        }
        let shards = Vec::from_iter(marks.iter().map(|mark| mark.shard.0));
        self.with_store(move |store| store.clear_drop_marks(&marks)).await?;
        tombolo_log::info!(?shards, "purged dropped replicas from the files");
        Ok(())
    }

    /// Compares the notes with the shards, and publishes the result. Returns what needs a purge.
    async fn survey(&self, notes: &mut Notes) -> Result<Due, PurgeError> {
        let (mut due, mut valid) = (Due::new(), BTreeMap::<_, BTreeMap<_, _>>::new());
        let in_files = self.shards_in_files(&self.shards.roster());
        let mut closed = in_files.clone();
        for shard in self.shards.local_replicas().filter(|it| !it.is_sealed()) {
            closed.remove(&shard.id());
            for (namespace, mut erased) in erasures_of(&shard) {
                let noted = notes.get(&namespace).and_then(|note| note.shards.get(&shard.id()));
                // Values for review appear only with an erasure.
                if noted != Some(&erased) {
                    let store = shard.store().clone();
                    let reviews = blocking(move || {
                        // The stage changes before the data does.
                        store.wait_for_run();
                        store.values_for_review(namespace, 1)
                    });
                    let Ok(reviews) = shard.while_open(reviews).await else { continue };
                    erased.has_reviews = !reviews?.is_empty();
                }
                if noted == Some(&erased) {
                    valid.entry(namespace).or_default().insert(shard.id(), erased);
                } else {
                    due.insert((namespace, shard.id()), (shard.clone(), erased));
                }
            }
        }
        let copies = self.with_store(|store| copies_in(&store)).await?;
        if copies.is_empty() && notes.values().any(|note| note.has_copies) {
            // A renewal of the data keys may still be rewriting a file of the last one.
            self.with_store(|store| store.finish_rewrite()).await?;
        }
        let mut changed = Notes::new();
        for (&namespace, note) in &*notes {
            let mut shards = valid.remove(&namespace).unwrap_or_default();
            // A closed or sealed replica gets no more data, so what it has purged stays purged.
            shards.extend(note.shards.iter().filter(|(shard, _)| closed.contains(shard)));
            let has_copies = note.has_copies && !copies.is_empty();
            if (&shards, has_copies) != (&note.shards, note.has_copies) {
                changed.insert(namespace, PurgedNamespace { shards, has_copies, ..*note });
            }
        }
        self.save(notes, changed).await?;
        let describe = |(&namespace, note): (&NamespaceId, &PurgedNamespace)| {
            let mut blockers = if note.has_copies { copies.clone() } else { Vec::new() };
            if note.shards.values().any(|shard| shard.has_reviews) {
                blockers.push(REVIEWS.to_owned());
            }
            (namespace, NamespaceErasure { note: note.clone(), blockers })
        };
        let mut erasures = self.erasures.lock();
        erasures.own = Some(notes.iter().map(describe).collect());
        erasures.old_shards = Some(erasures.old_shards.as_ref().unwrap_or(&in_files) & &in_files);
        erasures.copies = copies;
        Ok(due)
    }

    /// Writes changed notes to the store, and then to `notes`.
    async fn save(&self, notes: &mut Notes, changed: Notes) -> Result<(), StorageError> {
        if !changed.is_empty() {
            let write = move |store: Store| store.note_purged(&changed).map(|()| changed);
            notes.extend(self.with_store(write).await?);
            notes.retain(|_, note| !note.shards.is_empty());
        }
        Ok(())
    }

    /// Uses the node's store on a thread that may block.
    async fn with_store<T: Send + 'static>(
        &self,
        work: impl FnOnce(Store) -> Result<T, StorageError> + Send + 'static,
    ) -> Result<T, StorageError> {
        let store = self.shards.catalog_shard().store().store();
        blocking(move || work(store)).await
    }
}

const REVIEWS: &str = "values under review: list them with `tombolo ctl region review`, save those that \
                       you need, and repeat it with --dismiss";

/// The namespaces that a replica has erased and does not hold again, as if they had no reviews.
fn erasures_of(shard: &Shard) -> Vec<(NamespaceId, PurgedShard)> {
    if shard.check_not_rebuilding().is_err() || shard.is_sealed() {
        return Vec::new();
    }
    let policies = shard.store().policies_with_duties().into_iter();
    let erased = policies.filter(|(_, it)| it.stage == Stage::Absent && it.erasures > 0);
    let state = erased.map(|(namespace, it)| {
        let (incarnation, erasures) = (it.local.incarnation, it.erasures);
        (namespace, PurgedShard { incarnation, erasures, has_reviews: false })
    });
    state.collect()
}

/// Describes the copies of the whole store.
fn copies_in(store: &Store) -> Result<Vec<String>, StorageError> {
    let kept = store.copies()?.into_iter().map(|copy| {
        format!(
            "the copy of old data in {}: the node removes it when this region and another are active; \
             delete it yourself if you do not need it",
            copy.dir.display()
        )
    });
    let damaged = store.damaged_dirs()?.into_iter().map(|dir| {
        format!(
            "the damaged data in {}: the node removes it when it has restored all shards",
            dir.display()
        )
    });
    Ok(kept.chain(damaged).collect())
}
