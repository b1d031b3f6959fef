//! The conflict ledger of a shard: its entries by id, and their heads in the order in which they
//! were recorded.
//!
//! The whole entry, whose value may be large, is stored by id; its head by time. Listing, counting
//! and removing entries only read heads.
//!
//! Invariants:
//! * Every entry has exactly one head, and every head has an entry.
//! * [`LedgerSize`] is the sum over all heads. It is computed when the store opens, and updated
//!   with every change.

use std::collections::BTreeMap;

use bytes::Bytes;
use tombolo_core::{
    HybridTime, NamespaceId, Rule,
    document::node_key,
    element::user_key,
    ledger::{Cause, LedgerEntry, LedgerHead, LedgerId, LedgerPosition, MarkChange},
};

use crate::{
    ShardStore, StorageError,
    layout::{self, Keys, Kind},
    pairs::Batch,
    search::{Search, Verdict},
    shard::Shard,
};

/// The size of a namespace's ledger in one shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LedgerSize {
    /// Number of entries.
    pub entries: u64,
    /// Size of the encoded entries.
    pub bytes: u64,
    /// The part of `bytes` that is late writes, which are exempt from the ledger's budget.
    pub late_bytes: u64,
    /// The XOR of the digests of all marks.
    pub marks_digest: u64,
}

impl LedgerSize {
    pub(crate) fn add(&mut self, entry: StoredEntry) {
        self.entries += 1;
        self.bytes += entry.bytes;
        self.late_bytes += entry.late_bytes();
        self.marks_digest ^= entry.mark_digest;
    }

    pub(crate) fn remove(&mut self, entry: StoredEntry) {
        self.entries = self.entries.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(entry.bytes);
        self.late_bytes = self.late_bytes.saturating_sub(entry.late_bytes());
        self.marks_digest ^= entry.mark_digest;
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct StoredEntry {
    recorded_at: HybridTime,
    bytes: u64,
    cause: Cause,
    mark_digest: u64,
}

impl StoredEntry {
    pub(crate) fn of(
        LedgerPosition { recorded_at, id }: LedgerPosition,
        head: &LedgerHead,
    ) -> Self {
        Self {
            recorded_at,
            bytes: head.bytes,
            cause: head.cause,
            mark_digest: head.mark().digest(id),
        }
    }

    fn late_bytes(self) -> u64 {
        if self.cause == Cause::Epoch { self.bytes } else { 0 }
    }
}

/// The change of an entry in a run.
#[derive(Debug)]
enum EntryChange {
    Unchanged,
    Removed,
    Added {
        recorded_at: HybridTime,
        entry: Bytes,
        head: LedgerHead,
    },
    /// The stored entry has this new head.
    Reviewed {
        recorded_at: HybridTime,
        head: LedgerHead,
    },
}

#[derive(Debug)]
struct ChangedEntry {
    stored: Option<StoredEntry>,
    change: EntryChange,
}

impl ChangedEntry {
    /// Returns the time at which the current entry was recorded; `None` if there is none.
    fn recorded_at(&self) -> Option<HybridTime> {
        match &self.change {
            EntryChange::Unchanged => self.stored.map(|stored| stored.recorded_at),
            EntryChange::Removed => None,
            EntryChange::Added { recorded_at, .. } | EntryChange::Reviewed { recorded_at, .. } => {
                Some(*recorded_at)
            }
        }
    }
}

/// The changes of a run to the ledgers.
#[derive(Debug, Default)]
pub(crate) struct LedgerChanges {
    changed: BTreeMap<(NamespaceId, LedgerId), ChangedEntry>,
}

impl LedgerChanges {
    /// Adds an entry, unless its id exists. `is_empty`: the run has erased the namespace, so its stored
    /// ledger is ignored. Returns whether the entry is new.
    pub(crate) fn add(
        &mut self,
        shard: &Shard,
        is_empty: bool,
        namespace: NamespaceId,
        entry: &LedgerEntry,
    ) -> Result<bool, StorageError> {
        let id = entry.id(namespace);
        let (stored, is_removed) = match self.changed.get(&(namespace, id)) {
            Some(changed) if changed.recorded_at().is_some() => return Ok(false),
            Some(changed) => (changed.stored, true),
            None if is_empty => (None, false),
            None => (shard.stored_entry(namespace, id)?, false),
        };
        let change = if stored.is_some() && !is_removed {
            EntryChange::Unchanged
        } else {
            let encoded = entry.to_bytes();
            let head = LedgerHead::new(entry, encoded.len() as u64);
            EntryChange::Added { recorded_at: entry.recorded_at, entry: encoded, head }
        };
        self.changed.insert((namespace, id), ChangedEntry { stored, change });
        Ok(stored.is_none())
    }

    /// Removes an entry, if it was recorded at that time.
    pub(crate) fn remove(
        &mut self,
        shard: &Shard,
        is_empty: bool,
        namespace: NamespaceId,
        position: LedgerPosition,
    ) -> Result<(), StorageError> {
        if let Some(changed) = self.changed.get_mut(&(namespace, position.id)) {
            if changed.recorded_at() == Some(position.recorded_at) {
                changed.change = EntryChange::Removed;
            }
        } else if !is_empty && let Some(head) = shard.stored_head(namespace, position)? {
            let stored = Some(StoredEntry::of(position, &head));
            let removed = ChangedEntry { stored, change: EntryChange::Removed };
            self.changed.insert((namespace, position.id), removed);
        }
        Ok(())
    }

    /// Changes the mark of an entry, if it was recorded at that time.
    pub(crate) fn review(
        &mut self,
        shard: &Shard,
        is_empty: bool,
        namespace: NamespaceId,
        position: LedgerPosition,
        review: MarkChange,
    ) -> Result<(), StorageError> {
        let (id, recorded_at) = ((namespace, position.id), position.recorded_at);
        match self.changed.get_mut(&id).map(|changed| &mut changed.change) {
            Some(
                EntryChange::Added { recorded_at: time, head, .. }
                | EntryChange::Reviewed { recorded_at: time, head },
            ) if *time == recorded_at => head.change_mark(review),
            None | Some(EntryChange::Unchanged) if !is_empty => {
                if let Some(mut head) = shard.stored_head(namespace, position)? {
                    let stored = Some(StoredEntry::of(position, &head));
                    head.change_mark(review);
                    let change = EntryChange::Reviewed { recorded_at, head };
                    self.changed.insert(id, ChangedEntry { stored, change });
                }
            }
            None | Some(_) => {}
        }
        Ok(())
    }

    pub(crate) fn namespaces(&self) -> impl Iterator<Item = NamespaceId> {
        self.changed.keys().map(|(namespace, _)| *namespace)
    }

    /// Drops the changes to a namespace's ledger.
    pub(crate) fn forget(&mut self, namespace: NamespaceId) {
        self.changed.retain(|(changed, _), _| *changed != namespace);
    }

    /// Adds the changes to the batch, ordered by key within each kind.
    pub(crate) fn write(&self, keys: &mut Keys, batch: &mut Batch) {
        for (&(namespace, id), ChangedEntry { stored, change }) in &self.changed {
            match change {
                EntryChange::Unchanged | EntryChange::Reviewed { .. } => {}
                EntryChange::Removed if stored.is_none() => {}
                EntryChange::Removed => batch.delete(keys.ledger(namespace, id)),
                EntryChange::Added { entry, .. } => {
                    batch.put(keys.ledger(namespace, id), entry.clone())
                }
            }
        }
        for (&(namespace, id), ChangedEntry { stored, change }) in &self.changed {
            let position = |recorded_at: HybridTime| LedgerPosition { recorded_at, id };
            let new = match change {
                EntryChange::Unchanged => continue,
                EntryChange::Removed => None,
                EntryChange::Added { recorded_at, head, .. }
                | EntryChange::Reviewed { recorded_at, head } => Some((*recorded_at, head)),
            };
            let old = stored.map(|stored| stored.recorded_at);
            if let Some(old) = old.filter(|old| new.is_none_or(|(new, _)| new != *old)) {
                batch.delete(keys.ledger_by_time(namespace, position(old)));
            }
            if let Some((new, head)) = new {
                batch.put(keys.ledger_by_time(namespace, position(new)), head.to_bytes());
            }
        }
    }

    /// The size of the stored entries that are removed.
    pub(crate) fn removed_bytes(&self) -> u64 {
        let removed = self.changed.values().filter(|it| matches!(it.change, EntryChange::Removed));
        removed.filter_map(|it| it.stored).map(|stored| stored.bytes).sum()
    }

    /// Updates the sizes.
    pub(crate) fn count(&self, ledgers: &mut BTreeMap<NamespaceId, LedgerSize>) {
        for (&(namespace, id), ChangedEntry { stored, change }) in &self.changed {
            let added = match change {
                EntryChange::Unchanged => continue,
                EntryChange::Removed => None,
                &EntryChange::Added { recorded_at, ref head, .. }
                | &EntryChange::Reviewed { recorded_at, ref head } => {
                    Some(StoredEntry::of(LedgerPosition { recorded_at, id }, head))
                }
            };
            let size = ledgers.entry(namespace).or_default();
            if let Some(stored) = stored {
                size.remove(*stored);
            }
            if let Some(added) = added {
                size.add(added);
            }
        }
        ledgers.retain(|_, size| size.entries > 0);
    }
}

impl Shard {
    pub(crate) fn decode_ledger(&self, value: &[u8]) -> Result<LedgerEntry, StorageError> {
        let entry = LedgerEntry::from_bytes(Bytes::copy_from_slice(value));
        entry.map_err(|error| StorageError::value(self.id, "ledger entry", &error))
    }

    fn decode_head(&self, value: &[u8]) -> Result<LedgerHead, StorageError> {
        let head = LedgerHead::from_bytes(Bytes::copy_from_slice(value));
        head.map_err(|error| StorageError::value(self.id, "head of a ledger entry", &error))
    }

    /// Parses the key of a head.
    fn head_position(&self, key: &[u8]) -> Result<(NamespaceId, LedgerPosition), StorageError> {
        layout::parse_ledger_by_time(key).ok_or_else(|| StorageError::key(self.id, "ledger"))
    }

    fn stored_entry(
        &self,
        namespace: NamespaceId,
        id: LedgerId,
    ) -> Result<Option<StoredEntry>, StorageError> {
        let mut keys = Keys::new(self.id);
        let Some(value) = self.pairs.get(keys.ledger(namespace, id))? else { return Ok(None) };
        let position = LedgerPosition { recorded_at: self.decode_ledger(&value)?.recorded_at, id };
        Ok(self.stored_head(namespace, position)?.map(|head| StoredEntry::of(position, &head)))
    }

    fn stored_head(
        &self,
        namespace: NamespaceId,
        position: LedgerPosition,
    ) -> Result<Option<LedgerHead>, StorageError> {
        let mut keys = Keys::new(self.id);
        let value = self.pairs.get(keys.ledger_by_time(namespace, position))?;
        value.map(|value| self.decode_head(&value)).transpose()
    }

    /// Computes the sizes from all heads.
    pub(crate) fn measure_ledgers(
        &self,
    ) -> Result<BTreeMap<NamespaceId, LedgerSize>, StorageError> {
        let mut sizes: BTreeMap<NamespaceId, LedgerSize> = BTreeMap::new();
        let range = Keys::new(self.id).kind_range(Kind::LedgerByTime);
        self.each_pair(range, usize::MAX, |key, value| {
            let (namespace, position) = self.head_position(key)?;
            let entry = StoredEntry::of(position, &self.decode_head(value)?);
            sizes.entry(namespace).or_default().add(entry);
            Ok(())
        })?;
        Ok(sizes)
    }
}

impl ShardStore {
    /// Returns one entry of the ledger.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn ledger_entry(
        &self,
        namespace: NamespaceId,
        id: LedgerId,
    ) -> Result<Option<LedgerEntry>, StorageError> {
        let mut keys = Keys::new(self.inner.id);
        let value = self.inner.pairs.get(keys.ledger(namespace, id))?;
        value.map(|value| self.inner.decode_ledger(&value)).transpose()
    }

    /// Whether the value of an entry has expired. A field has no deadline of its own, and ends with its document.
    ///
    /// # Errors
    /// If the document cannot be read.
    pub fn has_loser_expired(
        &self,
        namespace: NamespaceId,
        rule: Rule,
        entry: &LedgerEntry,
        now: HybridTime,
    ) -> Result<bool, StorageError> {
        if rule != Rule::Json {
            return Ok(entry.loser.content.has_expired(now));
        }
        let key = node_key(&user_key(rule, &entry.key), &[]);
        let root = self.record(namespace, &key)?.unwrap_or_default();
        let deadline = root.siblings().first().and_then(|held| root.expiry_of(held));
        Ok(root.is_dead() || deadline.is_some_and(|deadline| deadline <= now))
    }

    /// Returns the head of the entry at a position.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn ledger_head(
        &self,
        namespace: NamespaceId,
        position: LedgerPosition,
    ) -> Result<Option<LedgerHead>, StorageError> {
        self.inner.stored_head(namespace, position)
    }

    /// Returns the size of each namespace's ledger, without empty ones.
    pub fn ledger_sizes(&self) -> BTreeMap<NamespaceId, LedgerSize> {
        self.inner.view.read().ledgers.clone()
    }

    /// Calls `visit` with each entry of a namespace that was recorded at `since` or later and is
    /// before `before`, newest first, until it returns `false`. All are from one moment.
    ///
    /// # Errors
    /// If one cannot be read.
    pub fn each_conflict(
        &self,
        namespace: NamespaceId,
        since: HybridTime,
        before: Option<LedgerPosition>,
        mut visit: impl FnMut(LedgerPosition, LedgerHead) -> bool,
    ) -> Result<(), StorageError> {
        let shard = &*self.inner;
        let range = Keys::new(shard.id).ledger_range(namespace, since, before);
        if range.is_empty() {
            return Ok(());
        }
        let mut pairs = shard.pairs.iterate(range, false);
        pairs.seek_to_last();
        while let Some((key, value)) = pairs.item() {
            let (_, position) = shard.head_position(key)?;
            if !visit(position, shard.decode_head(value)?) {
                return Ok(());
            }
            pairs.advance();
        }
        pairs.check()
    }

    /// Returns the time at which the oldest entry of a namespace was recorded; `None` if there is
    /// none.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn oldest_conflict_time(
        &self,
        namespace: NamespaceId,
    ) -> Result<Option<HybridTime>, StorageError> {
        let shard = &*self.inner;
        let range = Keys::new(shard.id).ledger_range(namespace, HybridTime::ZERO, None);
        let mut pairs = shard.pairs.iterate(range, false);
        pairs.seek_to_first();
        match pairs.key() {
            Some(key) => Ok(Some(shard.head_position(key)?.1.recorded_at)),
            None => pairs.check().map(|()| None),
        }
    }

    /// Finds the oldest entries: all recorded before `before`, then more until the rest fits in
    /// `bytes_max`. Late writes do not count, and are kept until `before`.
    pub fn search_conflicts(
        &self,
        namespace: NamespaceId,
        before: HybridTime,
        bytes_max: u64,
    ) -> Search<LedgerPosition> {
        let size = self.ledger_sizes().remove(&namespace).unwrap_or_default();
        let mut remaining_bytes = size.bytes.saturating_sub(size.late_bytes);
        let range = Keys::new(self.inner.id).ledger_range(namespace, HybridTime::ZERO, None);
        Search::new(self, range, move |shard, key, value| {
            let (_, position) = shard.head_position(key)?;
            if before <= position.recorded_at && remaining_bytes <= bytes_max {
                return Ok(Verdict::End);
            }
            let head = shard.decode_head(value)?;
            if head.cause != Cause::Epoch {
                remaining_bytes = remaining_bytes.saturating_sub(head.bytes);
            } else if before <= position.recorded_at {
                return Ok(Verdict::Keep);
            }
            Ok(Verdict::Remove(position))
        })
    }
}

#[cfg(test)]
mod tests;
