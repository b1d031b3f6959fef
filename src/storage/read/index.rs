//! Reads records in the order of a secondary index.

use std::{cell::RefCell, collections::HashMap, ops::Range};

use bytes::Bytes;
use tombolo_core::{
    Record, Rule,
    element::prefix_end,
    index::{Assembler, Definition, Entry, Gap, Indexes, Part, oversized_entries},
    merkle::position_of,
};

use super::{PinnedRecords, RecordSnapshot, ScanPage, ScanRange};
use crate::{
    ShardStore, StorageError,
    layout::{self, Keys, Meta},
    markers,
    pairs::Cursor,
    shard::decode_meta,
};

/// A page ends after so many entries of keys that are returned elsewhere.
const SKIPPED_MAX: usize = 4096;
/// Of the keys in [`Places`]. Further keys are read again for each of their entries.
const PLACES_BYTES_MAX: usize = 1 << 20;

/// The index in whose order pinned records are scanned.
pub(super) struct Order {
    id: u64,
    rule: Rule,
    places: Option<RefCell<Places>>,
}

/// In an index over an array: the entries at which a query may return each key. That is the first matching entry of each sibling,
/// because any of them may have expired.
struct Places {
    definition: Definition,
    matching: Range<Bytes>,
    /// The hashes of these entries. The caller checks each hit again, so a collision is harmless.
    by_key: HashMap<Bytes, Vec<u64>>,
    bytes: usize,
}

impl Places {
    fn excludes(&self, key: &[u8], position: &[u8]) -> bool {
        self.by_key.get(key).is_some_and(|places| !places.contains(&position_of(position)))
    }

    /// Whether the key with these records may be returned at `position`.
    fn learn(
        &mut self,
        rule: Rule,
        (position, entry): (&[u8], &Entry),
        records: &[(Bytes, Record)],
    ) -> bool {
        let (mut assembler, key) = (Assembler::new(rule), &entry.key);
        let plain = records
            .iter()
            .filter_map(|(at, record)| assembler.add(&at.slice(entry.key_start..), record))
            .last();
        let Some(value) = plain.or_else(|| assembler.finish()) else { return false };
        let first = |json| self.definition.first_match(key, &[json], &self.matching);
        let places =
            Vec::from_iter(value.parse().into_iter().filter_map(first).map(|it| position_of(&it)));
        let is_place = places.contains(&position_of(position));
        if self.bytes < PLACES_BYTES_MAX {
            self.bytes += key.len() + size_of_val(&places[..]) + size_of::<(Bytes, Vec<u64>)>();
            self.by_key.insert(key.clone(), places);
        }
        is_place
    }
}

/// For a record of [`PinnedRecords::scan_keys`] in the order of an index: whether its entry alone shows that it matches.
pub fn looks_omitted(record: &Record) -> bool {
    matches!(record.siblings(), [only] if only.content.data().is_some_and(Bytes::is_empty))
}

impl ShardStore {
    /// Like [`pin_records`](Self::pin_records), but scans then take ranges of entries. The key of each record in a page is its
    /// entry; for a document, which is never divided, the rest of the record's key follows. Also returns why the part may lack keys.
    ///
    /// # Errors
    /// If the index cannot be read.
    pub fn pin_index(
        &self,
        namespace: tombolo_core::NamespaceId,
        Part { id, scope, start, end }: Part,
    ) -> Result<(PinnedRecords<'_>, Option<Gap>), StorageError> {
        let (was_damaged, mut pinned) = (self.has_finding(), self.pin_records(namespace)?);
        let records = &pinned.records;
        let stored = records.snapshot.get(Keys::new(self.id()).meta(Meta::Indexes(namespace)))?;
        let indexes: Option<Indexes> =
            stored.map(|value| decode_meta(self.id(), "indexes", value)).transpose()?;
        let build = indexes.as_ref().and_then(|all| all.builds.get(&id));
        let places = build.map(|build| build.definition.clone()).filter(Definition::has_array).map(
            |definition| {
                RefCell::new(Places {
                    definition,
                    matching: start..end,
                    by_key: HashMap::new(),
                    bytes: 0,
                })
            },
        );
        let gap = if build.is_none_or(|build| !build.is_ready()) {
            Some(Gap::Building)
        } else if records.basis.is_some() || was_damaged || self.has_finding() {
            Some(Gap::Repairing)
        } else {
            let Range { start, end } = oversized_entries(&scope);
            let oversized =
                records.iterate_entries(id, &ScanRange { start, end: Some(end), reverse: false });
            records.entry_at(&oversized)?.map(|(_, entry)| Gap::Oversized(entry.key))
        };
        // Without a definition, there are no entries.
        let rule = indexes.map_or(Rule::Lww, |indexes| indexes.rule);
        pinned.order = Some(Order { id, rule, places });
        Ok((pinned, gap))
    }
}

impl RecordSnapshot<'_> {
    fn iterate_entries(&self, id: u64, range: &ScanRange) -> Cursor<'_> {
        // A scan may continue at the first record of a document, whose key is longer than its entry.
        let start = Entry::at_start_of(&range.start)
            .map_or(&range.start[..], |entry| &range.start[..entry.end]);
        let end = range.end.as_deref().map(|end| end.max(start));
        let mut pairs = self
            .snapshot
            .iterate(Keys::new(self.shard.id).entries(self.namespace, id, start, end), true);
        if range.reverse {
            pairs.seek_to_last()
        } else {
            pairs.seek_to_first()
        }
        pairs
    }

    fn entry_at(&self, pairs: &Cursor<'_>) -> Result<Option<(Bytes, Entry)>, StorageError> {
        let Some(key) = pairs.key() else { return pairs.check().map(|()| None) };
        let malformed =
            || self.shard.suspect_in(&self.snapshot, StorageError::key(self.shard.id, "index"));
        let (bytes, entry) = layout::parse_entry(key).ok_or_else(malformed)?;
        Ok(Some((Bytes::copy_from_slice(bytes), entry)))
    }

    pub(super) fn scan_index(
        &self,
        order: &Order,
        range: &ScanRange,
        max_keys: usize,
        max_bytes: usize,
        omits_values: bool,
    ) -> Result<ScanPage, StorageError> {
        let (page, markers) = markers::count(|| {
            self.read_hits(order, range, max_keys.max(1), max_bytes, omits_values)
        });
        let page = page?;
        self.shard.note_skipped_markers(markers, || {
            let (start, end) = range.read_until(page.next.as_deref());
            Keys::new(self.shard.id).entries(self.namespace, order.id, start, end)
        });
        Ok(page)
    }

    fn read_hits(
        &self,
        order: &Order,
        range: &ScanRange,
        max_keys: usize,
        max_bytes: usize,
        omits_values: bool,
    ) -> Result<ScanPage, StorageError> {
        self.shard.check_not_lost(self.namespace, None)?;
        // A key has several entries in an array, and a repair may have changed it.
        let trusts_entries = omits_values && order.places.is_none() && self.basis.is_none();
        let has_outlines = trusts_entries && self.has_outlines();
        // Among siblings, the entry may be that of an expired one.
        let is_single = |record: &Record| record.siblings().len() == 1;
        let (mut page, mut pairs) = (ScanPage::default(), self.iterate_entries(order.id, range));
        let (mut hits, mut skipped, mut bytes, mut last) = (0, 0, 0, Bytes::new());
        let mut places = order.places.as_ref().map(RefCell::borrow_mut);
        while let Some((position, entry)) = self.entry_at(&pairs)? {
            if max_keys <= hits || (hits > 0 && max_bytes <= bytes) || SKIPPED_MAX <= skipped {
                page.next = Some(if range.reverse { last } else { position });
                break;
            }
            pairs.advance();
            if places.as_ref().is_some_and(|places| places.excludes(&entry.key, &position)) {
                (skipped, last) = (skipped + 1, position);
                continue;
            }
            let outline = if has_outlines { self.outline(&entry.key)? } else { None };
            if let Some(outline) = outline.filter(is_single) {
                bytes += position.len();
                page.records.push((position.clone(), outline));
                hits += 1;
                last = position;
                continue;
            }
            let mut records = self.records_of(order.rule, &position, &entry)?;
            // Otherwise a repair may have deleted the key.
            if records.is_empty() && self.basis.is_none() {
                let error = StorageError::mismatch(
                    self.shard.id,
                    self.namespace,
                    "an entry of an index has no record",
                );
                return Err(self.shard.suspect_in(&self.snapshot, error));
            }
            for (key, record) in &records {
                bytes += key.len()
                    + record
                        .siblings()
                        .iter()
                        .filter_map(|held| held.content.data())
                        .map(Bytes::len)
                        .sum::<usize>();
            }
            // A value that is really empty matches nothing.
            records.retain(|(_, record)| !(omits_values && looks_omitted(record)));
            for (_, record) in records.iter_mut().filter(|hit| trusts_entries && is_single(&hit.1))
            {
                record.omit_values();
            }
            if places
                .as_mut()
                .is_none_or(|places| places.learn(order.rule, (&position, &entry), &records))
            {
                page.records.extend(records);
            }
            (hits, last) = (hits + 1, position);
        }
        Ok(page)
    }

    fn records_of(
        &self,
        rule: Rule,
        position: &Bytes,
        entry: &Entry,
    ) -> Result<Vec<(Bytes, Record)>, StorageError> {
        if rule != Rule::Json {
            let record = self
                .record(&mut Keys::new(self.shard.id), &entry.key)?
                .filter(|record| !record.is_dead());
            return Ok(Vec::from_iter(record.map(|record| (position.clone(), record))));
        }
        let (term, start) = (&position[..entry.key_start], position.slice(entry.key_start..));
        let (mut range, mut records) = (
            ScanRange { end: prefix_end(&start).map(Bytes::from), start, reverse: false },
            Vec::new(),
        );
        loop {
            let page = self.read_page(&range, usize::MAX, usize::MAX)?;
            records.extend(
                page.records
                    .into_iter()
                    .map(|(key, record)| ([term, &key].concat().into(), record)),
            );
            let Some(next) = page.next else { return Ok(records) };
            range.start = next;
        }
    }
}
