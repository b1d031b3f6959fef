//! Plans the builds of secondary indexes, and counts, checks and mends their entries.
//!
//! Not here: their changes in a run (`apply/index.rs`), and queries (`read/index.rs`).

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use tombolo_core::{
    NamespaceId, Record, ShardId,
    index::{
        Assembler, BuildStep, Indexes, Omission, Records, RunKeys, StepLimits, Value, each_value,
    },
    merkle::position_of,
};

use crate::{
    ShardStore, StorageError,
    layout::{self, Keys, Kind},
    pairs::Batch,
    shard::Shard,
};

/// Of each batch that mends an index.
const MENDED_BYTES: usize = 1 << 20;
/// Builds pass so many keys for each key that is added ahead of them. So under any load, they end before a third more keys
/// have been added than there were.
const DEBT_PER_KEY: u64 = 4;

/// The current records of a namespace.
pub(crate) struct StoredRecords<'a> {
    pub(crate) shard: &'a Shard,
    pub(crate) namespace: NamespaceId,
    /// Whether a run has deleted them all.
    pub(crate) is_erased: bool,
    /// Whether a scan may be long. It then reads a pinned snapshot, which costs too much for each write.
    pub(crate) is_long: bool,
}

impl Records for StoredRecords<'_> {
    type Error = StorageError;

    fn get(&self, key: &[u8]) -> Result<Option<Record>, StorageError> {
        let value = self.shard.pairs.get(Keys::new(self.shard.id).record(self.namespace, key))?;
        value.filter(|_| !self.is_erased).map(|value| self.shard.record_from(value)).transpose()
    }

    fn each(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut dyn FnMut(Bytes, Record) -> bool,
    ) -> Result<(), StorageError> {
        let (shard, pinned) = (self.shard, self.is_long.then(|| self.shard.pairs.pin()));
        let range = Keys::new(shard.id).range(Kind::Record, self.namespace, from, to);
        let mut pairs = match &pinned {
            Some(pinned) => pinned.iterate(range, false),
            None => shard.pairs.iterate(range, false),
        };
        pairs.seek_to_first();
        while let Some((key, value)) = pairs.item().filter(|_| !self.is_erased)
            && visit(Bytes::copy_from_slice(shard.user_key(key)?), shard.decode_record(value)?)
        {
            pairs.advance();
        }
        pairs.check()
    }
}

impl ShardStore {
    pub fn indexes(&self, namespace: NamespaceId) -> Option<Arc<Indexes>> {
        self.inner.view.read().indexes.get(&namespace).cloned()
    }

    /// The size of an index in the table files, which lack the newest entries.
    pub fn index_bytes(&self, namespace: NamespaceId, id: u64) -> u64 {
        self.inner.engine.table_bytes_in(&Keys::new(self.id()).entries(namespace, id, b"", None))
    }

    /// The keys that the builds of a namespace must pass to stay ahead of new keys. It is an estimate, and is not stored.
    pub fn index_debt(&self, namespace: NamespaceId) -> u64 {
        self.inner.index_debts.lock().get(&namespace).copied().unwrap_or(0)
    }

    /// See [`Indexes::next_steps`].
    ///
    /// # Errors
    /// If a record cannot be read.
    pub fn next_index_steps(
        &self,
        namespace: NamespaceId,
        limits: StepLimits,
    ) -> Result<Vec<BuildStep>, StorageError> {
        let Some(indexes) = self.indexes(namespace) else { return Ok(Vec::new()) };
        let records =
            StoredRecords { shard: &self.inner, namespace, is_erased: false, is_long: false };
        indexes.next_steps(&records, limits, self.index_debt(namespace))
    }

    /// Counts the keys that an index leaves out, up to `keys_max` for each omission.
    ///
    /// # Errors
    /// If an entry cannot be read.
    pub fn count_omissions(
        &self,
        namespace: NamespaceId,
        id: u64,
        keys_max: u64,
    ) -> Result<BTreeMap<Omission, u64>, StorageError> {
        let mut keys = Keys::new(self.id());
        let all = Omission::all_entries();
        let pinned = self.inner.pairs.pin();
        let mut pairs =
            pinned.iterate(keys.entries(namespace, id, &all.start, Some(&all.end[..])), false);
        let mut counts = BTreeMap::new();
        pairs.seek_to_first();
        while let Some(key) = pairs.key() {
            let omission = layout::parse_entry(key)
                .and_then(|(entry, _)| Omission::of_entry(entry))
                .ok_or_else(|| StorageError::key(self.id(), "index"))?;
            let count = counts.entry(omission).or_insert(0);
            *count += 1;
            if *count < keys_max {
                pairs.advance();
            } else {
                pairs.seek(keys.entry(namespace, id, &omission.entries_end()));
            }
        }
        pairs.check().map(|()| counts)
    }
}

impl Shard {
    pub(crate) fn note_index_debt(
        &self,
        namespace: NamespaceId,
        indexes: Option<&Indexes>,
        run: RunKeys,
    ) {
        let mut debts = self.index_debts.lock();
        if indexes.is_some_and(|all| all.builds.values().any(|build| build.next.is_some())) {
            let debt = debts.entry(namespace).or_default();
            *debt = debt.saturating_sub(run.passed) + DEBT_PER_KEY * run.added;
        } else {
            debts.remove(&namespace);
        }
    }

    /// Derives all entries again. Only while the shard has a finding, because it takes many batches.
    pub(crate) fn mend_indexes(&self) -> Result<(), StorageError> {
        let (all, mut keys, mut batch) =
            (self.view.read().indexes.clone(), Keys::new(self.id), Batch::default());
        batch.delete_range(keys.kind_range(Kind::Index));
        let (mut bytes, mut written) = (0, Ok(()));
        for (&namespace, indexes) in &all {
            let records = StoredRecords { shard: self, namespace, is_erased: false, is_long: true };
            for (&id, build) in &indexes.builds {
                each_value(&records, indexes.rule, &build.definition.keys(), |value| {
                    for entry in build.entries(&value.key, &value.parse()) {
                        bytes += entry.len();
                        batch.put(keys.entry(namespace, id, &entry), Bytes::new());
                    }
                    if MENDED_BYTES <= bytes {
                        (bytes, written) = (0, self.pairs.write(std::mem::take(&mut batch)));
                    }
                    written.is_ok()
                })?;
                std::mem::replace(&mut written, Ok(()))?;
            }
        }
        self.pairs.write(batch)
    }
}

/// Compares the entries that a shard's records should have with those that it has, in one pass over its pairs.
#[derive(Default)]
pub(crate) struct IndexAudit {
    indexes: BTreeMap<NamespaceId, (Indexes, Assembler)>,
    /// By namespace: the XOR of the hashes of the derived and of the stored entries, where they cancel out.
    sums: BTreeMap<NamespaceId, u64>,
}

impl IndexAudit {
    pub(crate) fn add_indexes(&mut self, namespace: NamespaceId, indexes: Indexes) {
        let assembler = Assembler::new(indexes.rule);
        self.indexes.insert(namespace, (indexes, assembler));
    }

    pub(crate) fn add_record(
        &mut self,
        shard: ShardId,
        namespace: NamespaceId,
        key: &[u8],
        record: &Record,
    ) {
        if let Some((indexes, assembler)) = self.indexes.get_mut(&namespace)
            && let Some(value) = assembler.add(&Bytes::copy_from_slice(key), record)
        {
            *self.sums.entry(namespace).or_default() ^= sum_of(shard, namespace, indexes, &value);
        }
    }

    pub(crate) fn add_entry(&mut self, namespace: NamespaceId, stored_key: &[u8]) {
        *self.sums.entry(namespace).or_default() ^= position_of(stored_key);
    }

    /// After the last pair: a namespace whose entries are wrong.
    pub(crate) fn mismatch(&self, shard: ShardId) -> Option<NamespaceId> {
        let mut sums = self.sums.clone();
        for (&namespace, (indexes, assembler)) in &self.indexes {
            let last = assembler
                .clone()
                .finish()
                .map_or(0, |value| sum_of(shard, namespace, indexes, &value));
            *sums.entry(namespace).or_default() ^= last;
        }
        sums.into_iter().find_map(|(namespace, sum)| (sum != 0).then_some(namespace))
    }
}

fn sum_of(shard: ShardId, namespace: NamespaceId, indexes: &Indexes, value: &Value) -> u64 {
    let (parsed, mut keys, mut sum) = (value.parse(), Keys::new(shard), 0);
    for (&id, build) in &indexes.builds {
        for entry in build.entries(&value.key, &parsed) {
            sum ^= position_of(keys.entry(namespace, id, &entry));
        }
    }
    sum
}

#[cfg(test)]
pub(crate) mod tests;
