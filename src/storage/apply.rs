//! Executes log entries, with one write batch per run.
//!
//! Commands of a run see each other's effects through an overlay (`run`). The batch contains only
//! the final record of each key, and the applied position (`write_batch`). The caches for readers
//! are updated after the batch has been written.
//!
//! Invariants:
//! * Entries up to the applied position are skipped, so replaying is harmless.
//! * A run is applied atomically. If the region starts over in it (`erase`), or it has a seal (`seal`) or a
//!   comparison, the parts before and after are separate batches. After an error, the replica must stop, or
//!   else be healed of its finding.

mod erase;
mod index;
mod log;
mod migrate;
mod run;
mod seal;
mod tally;
mod write_batch;

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use bytes::Bytes;
use tombolo_core::{
    Actor, NamespaceId, Outcome, Record, RegionId, VersionVector,
    annex::{AnnexEntry, AnnexKey},
    branch::Branches,
    command::{Compare, LinkSetting, has_compare, new_incarnation},
    index::Indexes,
    integrity::Integrity,
    members::Members,
    policy::Recorded,
    repair::RecordDiff,
    roster::Roster,
    split,
    staging::Staging,
};

pub use self::tally::Activity;
use self::write_batch::RecordState;
pub(crate) use self::{erase::DROPPED_BY_REPAIR, tally::Tally};
use crate::{
    Position, ShardStore, StorageError,
    changes::Logged,
    commits::CommitChanges,
    in_memory::in_memory,
    layout::Keys,
    ledger::LedgerChanges,
    pairs::{Batch, Key},
    requests::RequestChanges,
    seal::StoredSeal,
    shard::{ApplyState, Shard},
};

/// A committed log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApplyEntry {
    pub position: Position,
    pub payload: ApplyPayload,
}

/// The content of a log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ApplyPayload {
    /// Nothing. Every new leader writes such an entry.
    Blank,
    /// A membership, as encoded by the consensus layer.
    Membership(Bytes),
    /// Commands, as encoded by `core::encode_batch`.
    Commands(Bytes),
}

impl ShardStore {
    /// Executes a run of entries. Returns the outcomes of each entry's commands; none for skipped
    /// entries and entries without commands.
    ///
    /// # Errors
    /// [`StorageError::OutOfOrder`] if an entry is missing. [`StorageError::Apply`], with shard and
    /// index, if an entry cannot be decoded or executed. In both cases the replica must stop.
    /// Nothing of the run is applied, unless it has a seal or the region starts over in it.
    pub fn apply(&self, run: &[ApplyEntry]) -> Result<Vec<Vec<Outcome>>, StorageError> {
        let mut applying = self.inner.applying.lock();
        let (mut outcomes, mut remaining) = (Vec::with_capacity(run.len()), run);
        while let Some((offset, actor)) = next_incarnation(remaining) {
            outcomes.extend(self.apply_with(&remaining[..offset], &mut applying)?);
            // The copy must contain all entries before this one.
            self.keep_copy(actor);
            outcomes.extend(self.apply_with(&remaining[offset..=offset], &mut applying)?);
            remaining = &remaining[offset + 1..];
        }
        outcomes.extend(self.apply_with(remaining, &mut applying)?);
        Ok(outcomes)
    }

    /// Like [`apply`](Self::apply), but returns `None`, with nothing applied, instead of blocking:
    /// on disk I/O, while the write-back is behind, while a snapshot is being installed, or
    /// because the run deletes a range of keys.
    ///
    /// # Errors
    /// As [`apply`](Self::apply).
    pub fn try_apply(&self, run: &[ApplyEntry]) -> Result<Option<Vec<Vec<Outcome>>>, StorageError> {
        if next_incarnation(run).is_some() || run.iter().any(has_comparison) {
            return Ok(None);
        }
        let Some(mut applying) = self.inner.applying.try_lock() else { return Ok(None) };
        in_memory(|| self.apply_with(run, &mut applying))
    }

    fn apply_with(
        &self,
        run: &[ApplyEntry],
        applying: &mut ApplyState,
    ) -> Result<Vec<Vec<Outcome>>, StorageError> {
        let shard = &*self.inner;
        shard.pairs.check_not_dropped()?;
        if applying.marks.clients_max < applying.marks.len() {
            applying.marks = shard.renew_marks(&applying.marks)?;
        }
        // Before the work that would be wasted if this thread must not wait.
        shard.pairs.make_room()?;
        let mut outcomes = Vec::with_capacity(run.len());
        while outcomes.len() < run.len() {
            let run = Run::new(shard, applying, &run[outcomes.len()..])?;
            if run.applied.is_none() && !run.entries.is_empty() {
                shard.engine.note_stored(shard.id);
            }
            run.execute(&mut outcomes).map_err(|error| shard.suspect(error))?;
        }
        Ok(outcomes)
    }
}

/// Finds the first entry in which the region starts over: its offset, and the new incarnation.
fn next_incarnation(run: &[ApplyEntry]) -> Option<(usize, Actor)> {
    run.iter().enumerate().find_map(|(offset, entry)| match &entry.payload {
        ApplyPayload::Commands(commands) => Some((offset, new_incarnation(commands)?)),
        ApplyPayload::Blank | ApplyPayload::Membership(_) => None,
    })
}

/// Such an entry divides a run, whose first part must not be applied if the second would block.
fn has_comparison(entry: &ApplyEntry) -> bool {
    matches!(&entry.payload, ApplyPayload::Commands(commands) if has_compare(commands))
}

/// A run during its execution.
struct Run<'a> {
    shard: &'a Shard,
    applying: &'a mut ApplyState,
    /// The entries that are not applied yet.
    entries: &'a [ApplyEntry],
    /// The number of entries before them.
    skipped: usize,
    /// The position before the run.
    applied: Option<Position>,
    batch: Batch,
    keys: Keys,
    read_keys: RefCell<Keys>,
    /// How many changes the run has looked up in the stored log.
    log_reads: Cell<usize>,
    /// Whether the shard writes chunks and blocks.
    is_packed: bool,
    /// The branch on which the current entry's commands write.
    branch: u32,
    /// Whether the current entry has format 5.
    is_format_5: bool,
    /// The release level of the current entry.
    level: u32,
    /// Whether the run stores [`View::roots`](crate::shard::View::roots).
    stores_roots: bool,
    /// The command after whose entry the run ends.
    compare: Option<Compare>,
    overlay: Overlay,
    commits: CommitChanges,
    /// The namespaces that the run has erased. Their stored data is ignored.
    erased: BTreeSet<NamespaceId>,
    /// Whether the region has started over in the run. The stored results of requests are ignored.
    started_over: bool,
    links: Option<BTreeMap<RegionId, LinkSetting>>,
    members: Option<Members>,
    /// The changed policies; `None` if one was removed.
    policies: BTreeMap<NamespaceId, Option<Arc<Recorded>>>,
    roster: Option<Arc<Roster>>,
    membership: Option<(Position, Bytes)>,
    /// The current seal, whether the run has changed it or not.
    seal: Option<Arc<StoredSeal>>,
    has_changed_seal: bool,
    position: Option<split::Position>,
    /// The namespaces before the run, if it has a seal.
    stored_namespaces: BTreeSet<NamespaceId>,
    tally: Tally,
    /// The number of times that the current command has changed a record.
    changed_records: u64,
    /// The first error in a method that cannot return one.
    failure: Option<StorageError>,
}

/// The data that a run has changed. It hides the stored data.
#[derive(Default)]
struct Overlay {
    records: BTreeMap<NamespaceId, BTreeMap<Bytes, ChangedRecord>>,
    /// The stored states of the records that were read and are not changed yet: usually, they are
    /// changed next, in the same command. By their keys in the store.
    read: RefCell<HashMap<Key, RecordState>>,
    frontiers: BTreeMap<NamespaceId, VersionVector>,
    trimmed: BTreeMap<NamespaceId, VersionVector>,
    branches: BTreeMap<NamespaceId, Branches>,
    closed: BTreeMap<NamespaceId, BTreeSet<Actor>>,
    integrity: BTreeMap<NamespaceId, Arc<Integrity>>,
    indexes: BTreeMap<NamespaceId, Option<Arc<Indexes>>>,
    staging: BTreeMap<NamespaceId, Option<Staging>>,
    staged: BTreeMap<NamespaceId, StagedChanges>,
    requests: RequestChanges,
    ledger: LedgerChanges,
    /// `None` for a removed entry.
    annex: BTreeMap<(NamespaceId, AnnexKey), Option<AnnexEntry>>,
    /// Changes that were appended to the change logs.
    appended: BTreeMap<(NamespaceId, Actor), AppendedChanges>,
    /// The namespaces whose stored changes are to be rewritten.
    log_erasures: BTreeMap<NamespaceId, log::LogErasures>,
}

struct ChangedRecord {
    /// The stored state.
    before: RecordState,
    /// The new record; `None` if it was removed.
    record: Option<Record>,
}

#[derive(Default)]
struct AppendedChanges {
    changes: Vec<Logged>,
    /// The last sequence number of each.
    last_seqs: Vec<u64>,
}

/// Changes of staged diffs.
#[derive(Default)]
struct StagedChanges {
    /// Whether the run has removed all previous diffs.
    dropped: bool,
    /// The new diff of each changed key; `None` if it was removed.
    keys: BTreeMap<Bytes, Option<RecordDiff>>,
}

#[cfg(test)]
mod tests;
