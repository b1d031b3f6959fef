//! Reads of one shard: records, scans, indexes, results of requests.
//!
//! Each call reads the state of one moment, and does a bounded amount of work: a scan over many
//! tombstones returns an empty page and the key at which to continue.

mod chunks;
mod index;
pub(crate) mod outlines;

use std::{cell::RefCell, collections::BTreeMap, ops::Range};

use bytes::Bytes;
use tombolo_core::{
    Dot, HybridTime, NamespaceId, Record, VersionVector,
    bounded::hide_duplicates,
    branch::Branch,
    feed::Page,
    merkle,
    record::Sibling,
    repair::RecordDiff,
    staging::{Basis, Staging},
    typed::SHARES_MAX,
};
use tombolo_sabotage::Bug;

pub(crate) use self::chunks::Chunks;
pub use self::index::looks_omitted;
use crate::{
    ShardStore, StorageError,
    apply::DROPPED_BY_REPAIR,
    in_memory,
    layout::{self, Keys, Kind, Meta},
    markers,
    pairs::{Cursor, Pinned},
    shard::{Shard, decode_meta},
};

/// Maximum number of tombstones that one scan call skips.
const SKIPPED_MAX: usize = 4096;
/// Maximum number of records that a scan visits on a thread that must not block: more would take
/// too long.
const IN_MEMORY_MAX: usize = 256;
/// A page has room for this many records from the start.
const PAGE_RESERVED_MAX: usize = 64;

/// The keys to scan, and their order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanRange {
    /// The first key.
    pub start: Bytes,
    /// The end of the range, exclusive; `None` for the end of the namespace.
    pub end: Option<Bytes>,
    /// Whether to scan in descending order.
    pub reverse: bool,
}

impl ScanRange {
    /// The part that a page with this continuation has covered.
    fn read_until<'a>(&'a self, next: Option<&'a [u8]>) -> (&'a [u8], Option<&'a [u8]>) {
        match self.reverse {
            true => (next.unwrap_or(&self.start), self.end.as_deref()),
            false => (&self.start, next.or(self.end.as_deref())),
        }
    }
}

/// One page of a scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanPage {
    /// Keys and records with at least one value, expired or not, in scan order.
    pub records: Vec<(Bytes, Record)>,
    /// The continuation: the next `start` of a forward scan, or the next `end` of a reverse scan.
    /// `None` if the range is complete.
    pub next: Option<Bytes>,
}

impl Shard {
    /// Reads a record with or without a value. With `checks_absence`, a lost one is an error.
    pub(crate) fn read_record(
        &self,
        keys: &mut Keys,
        namespace: NamespaceId,
        key: &[u8],
        checks_absence: bool,
    ) -> Result<Option<Record>, StorageError> {
        if let Some(value) = self.pairs.get(keys.record(namespace, key))? {
            return Ok(Some(self.record_from(value)?));
        }
        let (has_tombstones, may_be_lost) = {
            let view = self.view.read();
            let tree = view.trees.get(&namespace).filter(|_| checks_absence);
            let has_leaf = tree.is_some_and(|it| it.leaf(merkle::leaf_of(key)) != 0);
            (view.tombstones.contains_key(&namespace), has_leaf)
        };
        if may_be_lost && self.pairs.get(keys.hash(namespace, key))?.is_some() {
            // The record is lost, or has just been written.
            return self.read_pinned(&self.pairs.pin(), keys, namespace, key);
        }
        // Most namespaces have no tombstones, which saves a lookup.
        if !has_tombstones {
            return Ok(None);
        }
        let dead = self.pairs.get(keys.tombstone(namespace, key))?;
        dead.map(|value| self.record_from(value)).transpose()
    }

    /// Like [`read_record`](Self::read_record). A key that only the hash index has is damage.
    fn read_pinned(
        &self,
        pinned: &Pinned<'_>,
        keys: &mut Keys,
        namespace: NamespaceId,
        key: &[u8],
    ) -> Result<Option<Record>, StorageError> {
        let mut value = pinned.get(keys.record(namespace, key))?;
        if value.is_none() {
            if pinned.get(keys.hash(namespace, key))?.is_some() {
                let problem = "a record is missing that the hash index lists";
                return Err(
                    self.suspect_in(pinned, StorageError::mismatch(self.id, namespace, problem))
                );
            }
            value = pinned.get(keys.tombstone(namespace, key))?;
        }
        value.map(|value| self.record_in(pinned, value)).transpose()
    }

    /// Decodes a record of a pinned state.
    pub(crate) fn record_in(
        &self,
        pinned: &Pinned<'_>,
        value: Bytes,
    ) -> Result<Record, StorageError> {
        self.parse_record(value).map_err(|error| self.suspect_in(pinned, error))
    }

    pub(crate) fn decode_record(&self, value: &[u8]) -> Result<Record, StorageError> {
        self.record_from(Bytes::copy_from_slice(value))
    }

    pub(crate) fn record_from(&self, value: Bytes) -> Result<Record, StorageError> {
        self.parse_record(value).map_err(|error| self.suspect(error))
    }

    fn parse_record(&self, value: Bytes) -> Result<Record, StorageError> {
        Record::from_bytes(value).map_err(|error| StorageError::value(self.id, "record", &error))
    }

    pub(crate) fn decode_diff(&self, value: &[u8]) -> Result<RecordDiff, StorageError> {
        let diff = RecordDiff::from_bytes(Bytes::copy_from_slice(value));
        diff.map_err(|error| StorageError::value(self.id, "staged", &error))
    }

    /// Parses the user's key in the key of a record, tombstone or staged diff.
    pub(crate) fn user_key<'a>(&self, key: &'a [u8]) -> Result<&'a [u8], StorageError> {
        layout::user_key(key).ok_or_else(|| StorageError::key(self.id, "record"))
    }

    /// Parses the user's key in an index that is in the order of leaves.
    pub(crate) fn key_in_leaf<'a>(&self, key: &'a [u8]) -> Result<&'a [u8], StorageError> {
        layout::hashed_key(key).ok_or_else(|| StorageError::key(self.id, "hash"))
    }

    /// Returns the user's key at the position of an iterator over records; `None` at its end.
    fn key_at<'a>(&self, pairs: &'a Cursor<'_>) -> Result<Option<&'a [u8]>, StorageError> {
        match pairs.key() {
            Some(key) => self.user_key(key).map(Some),
            None => pairs.check().map(|()| None),
        }
    }
}

/// The records of a namespace as readers see them, at one applied position.
struct RecordSnapshot<'a> {
    shard: &'a Shard,
    snapshot: Pinned<'a>,
    namespace: NamespaceId,
    /// Set while a repair is being merged into the records. Staged diffs are then merged on read.
    basis: Option<Basis>,
}

impl RecordSnapshot<'_> {
    fn record(&self, keys: &mut Keys, key: &[u8]) -> Result<Option<Record>, StorageError> {
        let (shard, namespace) = (self.shard, self.namespace);
        shard.check_not_lost(namespace, Some(key))?;
        let record = shard.read_pinned(&self.snapshot, keys, namespace, key)?;
        let Some(basis) = &self.basis else { return Ok(record) };
        let Some(diff) = self.snapshot.get(keys.staged(namespace, key))? else { return Ok(record) };
        let diff = shard.decode_diff(&diff)?;
        Ok(Some(basis.fold(&record.unwrap_or_default(), &diff).0))
    }

    /// Iterates over a range of keys of one kind, in the order of the scan.
    fn iterate_range(&self, kind: Kind, range: &ScanRange) -> Option<Cursor<'_>> {
        let end = range.end.as_deref();
        let keys = Keys::new(self.shard.id).range(kind, self.namespace, &range.start, end);
        if keys.is_empty() {
            return None;
        }
        let mut pairs = self.snapshot.iterate(keys, true);
        if range.reverse {
            pairs.seek_to_last()
        } else {
            pairs.seek_to_first()
        }
        Some(pairs)
    }

    fn scan(
        &self,
        range: &ScanRange,
        max_keys: usize,
        max_bytes: usize,
    ) -> Result<ScanPage, StorageError> {
        let (page, markers) = markers::count(|| self.read_page(range, max_keys, max_bytes));
        let page = page?;
        self.shard.note_skipped_markers(markers, || {
            let (start, end) = range.read_until(page.next.as_deref());
            Keys::new(self.shard.id).range(Kind::Record, self.namespace, start, end)
        });
        Ok(page)
    }

    fn read_page(
        &self,
        range: &ScanRange,
        max_keys: usize,
        max_bytes: usize,
    ) -> Result<ScanPage, StorageError> {
        let (shard, reverse) = (self.shard, range.reverse);
        shard.check_not_lost(self.namespace, None)?;
        let mut page = ScanPage::default();
        let Some(mut records) = self.iterate_range(Kind::Record, range) else { return Ok(page) };
        let mut diffs = self.basis.as_ref().and_then(|_| self.iterate_range(Kind::Staged, range));
        let mut keys = Keys::new(shard.id);
        let (mut bytes, mut skipped) = (0, 0);
        let mut last_visited = Bytes::new();
        // Separate, because some readers keep only the keys.
        let mut key_chunks = Chunks::default();
        let mut value_chunks = Chunks::default();
        page.records.reserve(max_keys.min(PAGE_RESERVED_MAX));
        loop {
            let record_key = shard.key_at(&records)?;
            let staged_key = diffs.as_ref().map(|pairs| shard.key_at(pairs)).transpose()?.flatten();
            let key = match (record_key, staged_key) {
                (None, None) => return Ok(page),
                (Some(key), None) | (None, Some(key)) => key,
                (Some(record), Some(staged)) if reverse => record.max(staged),
                (Some(record), Some(staged)) => record.min(staged),
            };
            let (has_record, is_staged) = (record_key == Some(key), staged_key == Some(key));
            let key = key_chunks.copy(key);
            let is_full = max_keys.max(1) <= page.records.len()
                || (max_bytes <= bytes && !page.records.is_empty())
                || SKIPPED_MAX <= skipped;
            if is_full {
                page.next = Some(if reverse { last_visited } else { key });
                return Ok(page);
            }
            if in_memory::is_active() && IN_MEMORY_MAX <= page.records.len() + skipped {
                return Err(StorageError::WouldBlock);
            }
            let value = records.value().filter(|_| has_record).unwrap_or_default();
            let record = if is_staged {
                self.record(&mut keys, &key)?.unwrap_or_default()
            } else {
                shard.record_in(&self.snapshot, value_chunks.copy(value))?
            };
            if reverse {
                last_visited = key.clone();
            }
            if record.is_dead() {
                skipped += 1;
            } else {
                let diff = diffs.as_ref().and_then(Cursor::value).filter(|_| is_staged);
                bytes += key.len() + value.len() + diff.map_or(0, <[u8]>::len);
                page.records.push((key, record));
            }
            let advanced =
                [Some(&mut records).filter(|_| has_record), diffs.as_mut().filter(|_| is_staged)];
            advanced.into_iter().flatten().for_each(Cursor::advance);
        }
    }
}

/// A namespace's records at one applied position. It pins old versions of the whole store, so it
/// must not be kept when it is not in use.
pub struct PinnedRecords<'a> {
    records: RecordSnapshot<'a>,
    frontier: VersionVector,
    /// See [`ShardStore::pin_audited_records`]: the first key that no scan has reached, and the XOR of the
    /// digests from there on.
    unread: RefCell<Option<(Bytes, u64)>>,
    /// See [`ShardStore::pin_index`].
    order: Option<index::Order>,
}

impl PinnedRecords<'_> {
    /// Counts a page if it continues the records that were read so far. `digests` are those of its records.
    fn audit(
        &self,
        range: &ScanRange,
        page: &ScanPage,
        digests: impl Iterator<Item = u64>,
    ) -> Result<(), StorageError> {
        let mut unread = self.unread.borrow_mut();
        let continues = |(next, _): &&mut (Bytes, u64)| {
            range.start <= *next && range.end.is_none() && !range.reverse
        };
        let Some((next, sum)) = unread.as_mut().filter(continues) else { return Ok(()) };
        for (_, digest) in page.records.iter().zip(digests).filter(|((key, _), _)| *next <= key) {
            *sum ^= digest;
        }
        if let Some(after) = &page.next {
            *next = after.max(next).clone();
        } else if unread.take().is_some_and(|(_, sum)| sum != 0) {
            let RecordSnapshot { shard, namespace, ref snapshot, .. } = self.records;
            let problem = "the records do not match the tree";
            return Err(
                shard.suspect_in(snapshot, StorageError::mismatch(shard.id, namespace, problem))
            );
        }
        Ok(())
    }

    /// Returns the frontier at that moment.
    pub fn frontier(&self) -> &VersionVector {
        &self.frontier
    }

    /// Like [`ShardStore::scan`], at that moment, and for users: the shares of bounded counters are without
    /// the duplicates of restocks.
    ///
    /// # Errors
    /// If a record cannot be read.
    pub fn scan(
        &self,
        range: &ScanRange,
        max_keys: usize,
        max_bytes: usize,
    ) -> Result<ScanPage, StorageError> {
        let records = &self.records;
        if let Some(order) = &self.order {
            return records.scan_index(order, range, max_keys, max_bytes, false);
        }
        let shares_in = |Range { start, end }| {
            let range = ScanRange { start, end: Some(end), reverse: false };
            records.scan(&range, SHARES_MAX, usize::MAX).map(|page| page.records)
        };
        let has_record = |key: &[u8]| {
            records.record(&mut Keys::new(records.shard.id), key).map(|it| it.is_some())
        };
        let mut page = records.scan(range, max_keys, max_bytes)?;
        let digests = page.records.iter().map(|(key, record)| merkle::digest(key, record));
        self.audit(range, &page, digests)?;
        for (key, record) in &mut page.records {
            hide_duplicates(key, record, shares_in, has_record)?;
        }
        Ok(page)
    }

    /// Like [`scan`](Self::scan), for an untyped namespace, with empty values. In the order of an index, a record keeps its
    /// values unless its entry alone shows that it matches.
    ///
    /// # Errors
    /// If a record cannot be read.
    pub fn scan_keys(
        &self,
        range: &ScanRange,
        max_keys: usize,
        max_bytes: usize,
    ) -> Result<ScanPage, StorageError> {
        if let Some(order) = &self.order {
            return self.records.scan_index(order, range, max_keys, max_bytes, true);
        }
        let is_audited = self.unread.borrow().is_some();
        let (page, digests) = self.records.scan_keys(range, max_keys, max_bytes, is_audited)?;
        self.audit(range, &page, digests.into_iter()).map(|()| page)
    }

    /// The record of a key, which may be a tombstone.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn record(&self, key: &[u8]) -> Result<Option<Record>, StorageError> {
        self.records.record(&mut Keys::new(self.records.shard.id), key)
    }

    /// The first record in `from..to` that a [`scan`](Self::scan) would return.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn first(&self, from: &[u8], to: &[u8]) -> Result<Option<(Bytes, Record)>, StorageError> {
        let (start, end) = (Bytes::copy_from_slice(from), Some(Bytes::copy_from_slice(to)));
        let mut range = ScanRange { start, end, reverse: false };
        loop {
            let mut page = self.records.scan(&range, 1, usize::MAX)?;
            match page.next.filter(|_| page.records.is_empty()) {
                Some(next) => range.start = next,
                None => return Ok(page.records.pop()),
            }
        }
    }
}

impl ShardStore {
    /// Returns the record of a key; `None` if there is none. It may be a tombstone.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn record(
        &self,
        namespace: NamespaceId,
        key: &[u8],
    ) -> Result<Option<Record>, StorageError> {
        let mut keys = Keys::new(self.inner.id);
        if Bug::UnbufferedGet.is_on() {
            let value = self.inner.pairs.get_written_back(keys.record(namespace, key))?;
            return value.map(|value| self.inner.record_from(value)).transpose();
        }
        if self.is_exact(namespace) {
            self.inner.check_not_lost(namespace, Some(key))?;
            let record = self.inner.read_record(&mut keys, namespace, key, true)?;
            return self.inner.check_unsealed(namespace).map(|()| record);
        }
        self.record_snapshot(namespace)?.record(&mut keys, key)
    }

    /// Like [`record`](Self::record), but large values may be empty.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn record_or_outline(
        &self,
        namespace: NamespaceId,
        key: &[u8],
    ) -> Result<Option<Record>, StorageError> {
        if !self.inner.pairs.is_in_memory(Keys::new(self.inner.id).record(namespace, key))
            && let Some(outline) = self.record_snapshot(namespace)?.outline(key)?
        {
            return Ok(Some(outline));
        }
        self.record(namespace, key)
    }

    /// Reads the records of several keys at one moment, one by one in the order of `keys`. With `may_omit_values`, large
    /// values are empty.
    ///
    /// # Errors
    /// If one cannot be read.
    pub fn records(
        &self,
        namespace: NamespaceId,
        keys: &[Bytes],
        may_omit_values: bool,
    ) -> Result<impl Iterator<Item = Result<Option<Record>, StorageError>>, StorageError> {
        let records = self.record_snapshot(namespace)?;
        let mut buffer = Keys::new(self.inner.id);
        let may_omit_values = may_omit_values && (keys.len() == 1 || records.has_outlines());
        Ok(keys.iter().map(move |key| {
            let outline = if may_omit_values { records.outline(key)? } else { None };
            outline.map_or_else(|| records.record(&mut buffer, key), |found| Ok(Some(found)))
        }))
    }

    /// Takes a snapshot of a namespace's records.
    fn record_snapshot(&self, namespace: NamespaceId) -> Result<RecordSnapshot<'_>, StorageError> {
        let shard = &*self.inner;
        // Checked first: if no repair is being merged now, the records in the later snapshot are
        // complete.
        let is_exact = self.is_exact(namespace);
        let mut snapshot = shard.pairs.pin();
        shard.check_unsealed(namespace)?;
        if !namespace.is_system() && Bug::UnbufferedSnapshot.is_on() {
            snapshot = snapshot.without_buffer();
        }
        let mut records = RecordSnapshot { shard, snapshot, namespace, basis: None };
        if !is_exact {
            let mut keys = Keys::new(shard.id);
            if let Some(value) = records.snapshot.get(keys.meta(Meta::Staging(namespace)))? {
                let staging: Staging = decode_meta(shard.id, "staging", value)?;
                records.basis = staging.folding.map(|folding| folding.basis);
            }
        }
        Ok(records)
    }

    /// Returns a namespace's tombstones in the order of their keys: at most `limit`, starting at
    /// `start`.
    ///
    /// # Errors
    /// If one cannot be read.
    pub fn tombstones(
        &self,
        namespace: NamespaceId,
        start: &[u8],
        limit: usize,
    ) -> Result<Vec<(Bytes, Record)>, StorageError> {
        let shard = &*self.inner;
        let range = Keys::new(shard.id).range(Kind::Tombstone, namespace, start, None);
        let mut found = Vec::new();
        shard.each_pair(range, limit, |key, value| {
            let key = Bytes::copy_from_slice(shard.user_key(key)?);
            found.push((key, shard.decode_record(value)?));
            Ok(())
        })?;
        Ok(found)
    }

    /// Returns the number of tombstones per namespace, without zeros.
    pub fn tombstone_counts(&self) -> BTreeMap<NamespaceId, u64> {
        self.inner.view.read().tombstones.clone()
    }

    /// Returns a page of the records in a range, without tombstones: at most `max_keys` (at least
    /// one), ending when `max_bytes` of keys and stored values are reached. Expired values are
    /// included, because only the caller has the current time. The page may be empty although there
    /// are more.
    ///
    /// # Errors
    /// If a record cannot be read.
    pub fn scan(
        &self,
        namespace: NamespaceId,
        range: &ScanRange,
        max_keys: usize,
        max_bytes: usize,
    ) -> Result<ScanPage, StorageError> {
        self.record_snapshot(namespace)?.scan(range, max_keys, max_bytes)
    }

    /// Pins a namespace's current records, to read them page by page.
    ///
    /// # Errors
    /// If the frontier cannot be read.
    pub fn pin_records(&self, namespace: NamespaceId) -> Result<PinnedRecords<'_>, StorageError> {
        let records = self.record_snapshot(namespace)?;
        let shard = self.inner.id;
        let mut keys = Keys::new(shard);
        let stored = records.snapshot.get(keys.meta(Meta::Frontier(namespace)))?;
        let frontier = stored.map(|value| decode_meta(shard, "frontier", value)).transpose()?;
        Ok(PinnedRecords {
            records,
            frontier: frontier.unwrap_or_default(),
            unread: None.into(),
            order: None,
        })
    }

    /// Like [`pin_records`](Self::pin_records), but the last page of a forward scan over all records fails unless they
    /// match the Merkle tree. Blocks while entries are being applied.
    ///
    /// # Errors
    /// If the frontier cannot be read.
    pub fn pin_audited_records(
        &self,
        namespace: NamespaceId,
    ) -> Result<PinnedRecords<'_>, StorageError> {
        let _applying = match in_memory::is_active() {
            true => self.inner.applying.try_lock().ok_or(StorageError::WouldBlock)?,
            false => self.inner.applying.lock(),
        };
        let summary = self.summary(namespace);
        let unread = summary.is_exact.then(|| (Bytes::new(), summary.root)).into();
        Ok(PinnedRecords { unread, ..self.pin_records(namespace)? })
    }

    /// Returns a page of the records in a range, including tombstones, and the frontier at the same
    /// moment: at most `max_keys` (at least one), ending when `max_bytes` of keys and stored values
    /// are reached.
    ///
    /// # Errors
    /// If a record cannot be read.
    pub fn page(
        &self,
        namespace: NamespaceId,
        start: &[u8],
        end: Option<&[u8]>,
        max_keys: usize,
        max_bytes: usize,
    ) -> Result<Page, StorageError> {
        let shard = &*self.inner;
        let mut keys = Keys::new(shard.id);
        let mut pairs_of = |kind| {
            let Range { start, end } = keys.range(kind, namespace, start, end);
            // Avoids inverted bounds if `end` is before `start`.
            let end = end.max(start.clone());
            shard.pairs.iterate(start..end, true)
        };
        let (extent, mut live, mut dead) = {
            // The lock ensures that data and frontier are from the same moment.
            let _applying = shard.applying.lock();
            (self.extent(namespace), pairs_of(Kind::Record), pairs_of(Kind::Tombstone))
        };
        shard.check_unsealed(namespace)?;
        shard.check_not_lost(namespace, None)?;
        live.seek_to_first();
        dead.seek_to_first();
        let mut page =
            Page { frontier: extent.frontier, is_exact: extent.is_exact, ..Page::default() };
        let mut bytes = 0;
        loop {
            let is_live = match (shard.key_at(&live)?, shard.key_at(&dead)?) {
                (Some(live), Some(dead)) => live < dead,
                (Some(_), None) => true,
                (None, Some(_)) => false,
                (None, None) => return Ok(page),
            };
            let pairs = if is_live { &mut live } else { &mut dead };
            let (key, value) = (shard.key_at(pairs)?, pairs.value());
            let (key, value) = (key.unwrap_or_default(), value.unwrap_or_default());
            if max_keys.max(1) <= page.records.len()
                || (max_bytes <= bytes && !page.records.is_empty())
            {
                page.next = Some(Bytes::copy_from_slice(key));
                return Ok(page);
            }
            bytes += key.len() + value.len();
            page.records.push((Bytes::copy_from_slice(key), shard.decode_record(value)?));
            pairs.advance();
        }
    }

    /// Returns the open conflicts of a namespace, ordered by the time of their latest sibling: at
    /// most `limit`, starting after `after`.
    ///
    /// # Errors
    /// If they cannot be read.
    pub fn open_conflicts(
        &self,
        namespace: NamespaceId,
        after: Option<(HybridTime, &[u8])>,
        limit: usize,
    ) -> Result<Vec<(HybridTime, Bytes)>, StorageError> {
        let shard = &*self.inner;
        let mut keys = Keys::new(shard.id);
        let mut range = keys.range(Kind::OpenConflict, namespace, b"", None);
        if let Some((time, key)) = after {
            range.start = [keys.open_conflict(namespace, time, key), &[0][..]].concat();
        }
        let mut found = Vec::new();
        shard.each_pair(range, limit, |entry, _| {
            let (time, key) = layout::parse_open_conflict(entry)
                .ok_or_else(|| StorageError::key(shard.id, "open"))?;
            found.push((time, Bytes::copy_from_slice(key)));
            Ok(())
        })?;
        Ok(found)
    }

    /// Returns up to `limit` values that this region set aside for review when it started over, and
    /// has not received from another region since; and those that a repair has dropped for no known write.
    ///
    /// # Errors
    /// If one cannot be read.
    pub fn values_for_review(
        &self,
        namespace: NamespaceId,
        limit: usize,
    ) -> Result<Vec<(Bytes, Sibling)>, StorageError> {
        let shard = &*self.inner;
        let (frontier, branches) = (self.frontier(namespace), self.branches(namespace));
        // After lost writes, the region may have given the same dot to a different write.
        let is_applied = |dot: Dot, branch: Branch| {
            let differs = |now: Branch| branch != Branch::default() && now != branch;
            branch != DROPPED_BY_REPAIR
                && frontier.covers(dot)
                && !branches.at(dot).is_some_and(differs)
        };
        let range = Keys::new(shard.id).range(Kind::Review, namespace, b"", None);
        let mut pairs = shard.pairs.iterate(range, false);
        pairs.seek_to_first();
        let mut found = Vec::new();
        while found.len() < limit
            && let Some((key, value)) = pairs.item()
        {
            let key =
                layout::review_key(key).ok_or_else(|| StorageError::key(shard.id, "review"))?;
            let (branch, sibling) = shard.decode_review(value)?;
            if !is_applied(sibling.dot, branch) {
                found.push((Bytes::copy_from_slice(key), sibling));
            }
            pairs.advance();
        }
        pairs.check()?;
        Ok(found)
    }
}

#[cfg(test)]
mod tests;
