//! The number of keys and bytes of each namespace in a shard.
//!
//! The sizes are only in memory. Every run adds its changes to them, and one scan in the background
//! supplies what a namespace held when the shard was loaded. That scan reads a snapshot, and notes
//! the changes up to it, so it does not stop writes, and its result is exact.
//!
//! A key of a counter, set or map has many records. A run could only tell that it adds the first or
//! removes the last one by searching the disk. So these keys are counted again after changes.

use std::{
    collections::BTreeMap,
    ops::ControlFlow,
    sync::{Arc, atomic::Ordering},
};

use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::properties;
pub(crate) use tombolo_core::retention::data_bytes;
use tombolo_core::{NamespaceId, Rule, element};

use crate::{
    ScanRange, ShardStore, StorageError,
    layout::{Keys, Kind},
};

/// The size of a sample. It estimates the number of records within about 2 %.
const SAMPLED_RECORDS: usize = 2048;
/// Ends the sample of a namespace with large values early.
const SAMPLED_BYTES: u64 = 64 << 20;

/// The size of a namespace in one shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NamespaceSize {
    /// Keys with a value, expired or not.
    pub keys: u64,
    /// The length of the keys of their records, and of all their values.
    pub bytes: u64,
    /// Whether the numbers may lack recent changes.
    pub is_estimate: bool,
}

/// Sums over records with a value. They wrap around, so that they can also be differences.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sums {
    records: u64,
    bytes: u64,
    /// The number of times that a record was added or removed.
    turnover: u64,
}

impl Sums {
    /// Counts a change of a record, given its [`data_bytes`] before and after.
    pub(crate) fn count(&mut self, before: Option<u64>, after: Option<u64>) {
        let (was_live, is_live) = (u64::from(before.is_some()), u64::from(after.is_some()));
        self.add(Self {
            records: is_live.wrapping_sub(was_live),
            bytes: after.unwrap_or(0).wrapping_sub(before.unwrap_or(0)),
            turnover: was_live ^ is_live,
        });
    }

    fn add(&mut self, other: Self) {
        self.records = self.records.wrapping_add(other.records);
        self.bytes = self.bytes.wrapping_add(other.bytes);
        self.turnover = self.turnover.wrapping_add(other.turnover);
    }
}

const fn has_many_records_per_key(rule: Rule) -> bool {
    match rule {
        Rule::Counter | Rule::Bounded | Rule::Set | Rule::Map | Rule::Json => true,
        Rule::Lww | Rule::Siblings | Rule::Flag | Rule::Max | Rule::Min => false,
    }
}

/// The sizes of a shard's namespaces. A namespace without an entry is empty.
#[derive(Debug, Default)]
pub(crate) struct Sizes {
    /// Tells a scan whether the shard's data was replaced meanwhile.
    identity: Arc<()>,
    /// Held while a sample is taken.
    sampling: Arc<Mutex<()>>,
    namespaces: BTreeMap<NamespaceId, Entry>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Entry {
    sums: Sums,
    /// Whether `sums` has only the changes since the shard was loaded.
    is_partial: bool,
    /// The keys that the last scan found, and the turnover up to its snapshot.
    scanned_keys: u64,
    scanned_turnover: u64,
    /// The size according to a sample, and `sums` before it.
    sample: Option<(NamespaceSize, Sums)>,
}

impl Entry {
    fn has_outdated_keys(&self, rule: Rule) -> bool {
        has_many_records_per_key(rule) && self.scanned_turnover != self.sums.turnover
    }
}

impl Sizes {
    /// The sizes of a loaded shard in which these namespaces may have records.
    pub(crate) fn unknown(namespaces: impl Iterator<Item = NamespaceId>) -> Self {
        let partial = Entry { is_partial: true, ..Entry::default() };
        Self { namespaces: namespaces.map(|id| (id, partial)).collect(), ..Self::default() }
    }

    /// Adds the changes of a run.
    pub(crate) fn add(&mut self, namespace: NamespaceId, changes: Sums) {
        self.namespaces.entry(namespace).or_default().sums.add(changes);
    }

    /// Sets the size of a namespace in a new child. Until a scan, it has half of its parent's typed keys.
    pub(crate) fn inherit(&mut self, namespace: NamespaceId, sums: Sums, parent: &Self) {
        let scanned_keys = parent.entry(namespace).scanned_keys / 2;
        self.namespaces.insert(namespace, Entry { sums, scanned_keys, ..Entry::default() });
    }

    /// Makes a namespace empty. Scans that are running are discarded.
    pub(crate) fn remove(&mut self, namespace: NamespaceId) {
        self.identity = Arc::default();
        self.namespaces.remove(&namespace);
    }

    /// The bytes of all namespaces whose size is known.
    fn known_bytes(&self) -> u64 {
        self.namespaces.values().filter(|it| !it.is_partial).map(|it| it.sums.bytes).sum()
    }

    fn entry(&self, namespace: NamespaceId) -> Entry {
        self.namespaces.get(&namespace).copied().unwrap_or_default()
    }
}

impl ShardStore {
    /// Returns about how much disk space the shard needed when it was loaded, or at the last
    /// [`measure_disk_bytes`](Self::measure_disk_bytes). Does not block.
    pub fn disk_bytes(&self) -> u64 {
        self.inner.disk_bytes.load(Ordering::Relaxed)
    }

    /// Like [`disk_bytes`](Self::disk_bytes), for the copy of a split.
    pub fn split_bytes(&self) -> u64 {
        self.disk_bytes() + self.inner.doubled_bytes.load(Ordering::Relaxed)
    }

    /// Updates [`disk_bytes`](Self::disk_bytes) and [`split_bytes`](Self::split_bytes).
    pub fn measure_disk_bytes(&self) {
        // A small shard may have no files yet.
        let memtables = self.store().property(properties::CUR_SIZE_ALL_MEM_TABLES).unwrap_or(0);
        let unflushed = self.inner.view.read().sizes.known_bytes().min(memtables);
        let bytes = self.inner.engine.disk_bytes(self.id()).max(unflushed);
        self.inner.disk_bytes.store(bytes, Ordering::Relaxed);
        let doubled = self.inner.engine.doubled_bytes(self.id());
        self.inner.doubled_bytes.store(doubled, Ordering::Relaxed);
    }

    /// Returns the size of a namespace, from memory. `None` if the shard was loaded with data of it,
    /// until [`measure`](Self::measure) has completed.
    pub fn size(&self, namespace: NamespaceId, rule: Rule) -> Option<NamespaceSize> {
        let view = self.inner.view.read();
        let entry = Some(view.sizes.entry(namespace)).filter(|entry| !entry.is_partial)?;
        let Sums { records, bytes, .. } = entry.sums;
        let keys = match has_many_records_per_key(rule) {
            true => entry.scanned_keys.clamp(records.min(1), records),
            false => records,
        };
        let is_estimate = entry.has_outdated_keys(rule) || view.folding(namespace).is_some();
        Some(NamespaceSize { keys, bytes, is_estimate })
    }

    /// Like [`size`](Self::size), but estimates an unknown one. The first call reads a sample for that;
    /// concurrent calls return `None`.
    ///
    /// # Errors
    /// If a record cannot be read.
    pub fn estimate_size(
        &self,
        namespace: NamespaceId,
        rule: Rule,
    ) -> Result<Option<NamespaceSize>, StorageError> {
        let sampling = Arc::clone(&self.inner.view.read().sizes.sampling);
        let Entry { sums, sample, .. } = self.inner.view.read().sizes.entry(namespace);
        if let Some(size) = self.size(namespace, rule) {
            return Ok(Some(size));
        }
        let Some((size, before)) = sample else {
            let Some(_turn) = sampling.try_lock() else { return Ok(None) };
            let size = self.sample(namespace, rule)?;
            let sizes = &mut self.inner.view.write().sizes;
            if Arc::ptr_eq(&sizes.sampling, &sampling) {
                sizes.namespaces.entry(namespace).and_modify(|it| it.sample = Some((size, sums)));
            }
            return Ok(Some(size));
        };
        let added = |now: u64, before| now.wrapping_sub(before).cast_signed().max(0);
        let keys = size.keys.saturating_add_signed(added(sums.records, before.records));
        let bytes = size.bytes.saturating_add_signed(added(sums.bytes, before.bytes));
        Ok(Some(NamespaceSize { keys, bytes, ..size }))
    }

    /// Extrapolates the first leaves of the Merkle tree, which have random records.
    fn sample(&self, namespace: NamespaceId, rule: Rule) -> Result<NamespaceSize, StorageError> {
        let is_first_of_key = |key: &Bytes| {
            let start = element::prefix(&element::user_key(rule, key), &[]).into();
            let earlier = ScanRange { start, end: Some(key.clone()), reverse: false };
            self.scan(namespace, &earlier, 1, usize::MAX).map(|page| page.records.is_empty())
        };
        let snapshot = self.namespace_snapshot(namespace);
        let (mut leaves, mut records, mut keys, mut bytes) = (0, 0, 0, 0);
        for leaf in 0..=u16::MAX {
            leaves += 1;
            if snapshot.tree().leaf(leaf) == 0 {
                continue;
            }
            for (key, record) in snapshot.leaf(leaf)? {
                records += 1;
                keys += u64::from(!has_many_records_per_key(rule) || is_first_of_key(&key)?);
                bytes += data_bytes(&key, &record);
            }
            if SAMPLED_RECORDS <= records || SAMPLED_BYTES <= bytes {
                break;
            }
        }
        let of_all = |sum: u64| (sum << u16::BITS) / leaves;
        Ok(NamespaceSize { keys: of_all(keys), bytes: of_all(bytes), is_estimate: true })
    }

    /// Whether [`measure`](Self::measure) would improve the size of a namespace.
    pub fn needs_measuring(&self, namespace: NamespaceId, rule: Rule) -> bool {
        let entry = self.inner.view.read().sizes.entry(namespace);
        entry.is_partial || entry.has_outdated_keys(rule)
    }

    /// Reads all records of a namespace to find its size, without blocking writes. Calls `pace` after
    /// each record, which may pause or cancel the scan.
    ///
    /// # Errors
    /// If a record cannot be read.
    pub fn measure(
        &self,
        namespace: NamespaceId,
        rule: Rule,
        mut pace: impl FnMut() -> ControlFlow<()>,
    ) -> Result<(), StorageError> {
        let shard = &*self.inner;
        let range = Keys::new(shard.id).range(Kind::Record, namespace, b"", None);
        // The lock ensures that data and sums are from the same moment.
        let (pinned, identity, start) = {
            let _applying = shard.applying.lock();
            let (pinned, view) = (shard.pairs.pin(), shard.view.read());
            (pinned, Arc::clone(&view.sizes.identity), view.sizes.entry(namespace).sums)
        };
        let mut records = pinned.iterate(range, false);
        let (mut found, mut keys, mut last_key) = (Sums::default(), 0, None);
        records.seek_to_first();
        while let Some((key, value)) = records.item() {
            let key = Bytes::copy_from_slice(shard.user_key(key)?);
            found.count(None, Some(data_bytes(&key, &shard.decode_record(value)?)));
            let user_key = Some(element::user_key(rule, &key));
            keys += u64::from(user_key != last_key);
            last_key = user_key;
            if pace().is_break() {
                return Ok(());
            }
            records.advance();
        }
        records.check()?;

        let mut view = shard.view.write();
        view.changed.data.note(namespace);
        let sizes = &mut view.sizes;
        if !Arc::ptr_eq(&sizes.identity, &identity) {
            return Ok(());
        }
        let entry = sizes.namespaces.entry(namespace).or_default();
        if std::mem::take(&mut entry.is_partial) {
            entry.sums.add(Sums {
                records: found.records.wrapping_sub(start.records),
                bytes: found.bytes.wrapping_sub(start.bytes),
                turnover: 0,
            });
        }
        (entry.scanned_keys, entry.scanned_turnover) = (keys, start.turnover);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{LWW, delete, fresh, open, put, run_write, write};

    fn exact(keys: u64, bytes: u64) -> Option<NamespaceSize> {
        Some(NamespaceSize { keys, bytes, is_estimate: false })
    }

    #[test]
    fn writes_before_and_during_the_scan_of_a_loaded_shard_count_once() {
        let (dir, store, shard) = fresh();
        run_write(&shard, write(1, vec![put("a", "1"), put("b", "22"), put("c", "333")]));
        assert_eq!(shard.size(LWW, Rule::Lww), exact(3, 9));
        drop((store, shard));

        let (_store, shard) = open(dir.path());
        run_write(&shard, write(2, vec![delete("a")]));
        shard.measure(LWW, Rule::Lww, || ControlFlow::Break(())).unwrap();
        assert_eq!(shard.size(LWW, Rule::Lww), None);
        let mut concurrent = Some(write(3, vec![delete("c"), put("b", "4444"), put("z", "")]));
        let pace = || {
            concurrent.take().into_iter().for_each(|write| drop(run_write(&shard, write)));
            ControlFlow::Continue(())
        };
        shard.measure(LWW, Rule::Lww, pace).unwrap();

        assert_eq!(shard.size(LWW, Rule::Lww), exact(2, 6));
        assert!(!shard.needs_measuring(LWW, Rule::Lww));
    }

    #[test]
    fn a_sample_estimates_the_size_before_the_scan_and_later_writes_add_to_it() {
        let (dir, store, shard) = fresh();
        run_write(&shard, write(1, (0..10_000).map(|it| put(&format!("{it:04}"), "1")).collect()));
        drop((store, shard));

        let (_store, shard) = open(dir.path());
        let NamespaceSize { keys, bytes, .. } =
            shard.estimate_size(LWW, Rule::Lww).unwrap().unwrap();
        assert!(keys.abs_diff(10_000) < 700 && bytes.abs_diff(50_000) < 3500, "{keys}, {bytes}");
        run_write(&shard, write(2, vec![put("a", "1")]));
        let later = shard.estimate_size(LWW, Rule::Lww).unwrap().unwrap();
        assert_eq!((later.keys, later.bytes), (keys + 1, bytes + 2));
    }

    #[test]
    fn a_scan_of_data_that_a_snapshot_has_replaced_is_discarded() {
        let (dir, store, shard) = fresh();
        run_write(&shard, write(1, vec![put("a", "1")]));
        drop((store, shard));
        let (_store, shard) = open(dir.path());

        let reload = || {
            *shard.inner.view.write() = shard.inner.load_state().unwrap().0;
            ControlFlow::Continue(())
        };
        shard.measure(LWW, Rule::Lww, reload).unwrap();

        assert_eq!(shard.size(LWW, Rule::Lww), None);
    }
}
