//! Lists keys and versions without reading large values.
//!
//! A large record has an *outline* beside it: its digest, and the record without its values. An iterator loads every blob
//! that it passes, so a scan takes the outlines, and reads only the records between them.
//!
//! Invariant: an outline may be missing, but is never outdated.

use bytes::{Buf as _, Bytes};
use tombolo_core::{Record, merkle};

use super::{IN_MEMORY_MAX, RecordSnapshot, ScanPage, ScanRange};
use crate::{
    StorageError, in_memory,
    layout::{Keys, Kind},
    markers,
    pairs::Cursor,
};

/// A smaller record is read in less time than it takes to skip it.
pub(crate) const OUTLINED_BYTES_MIN: u64 = 16 << 10;

pub(crate) fn encode_outline(digest: u64, record: &Record) -> Bytes {
    let mut record = record.clone();
    record.omit_values();
    [&digest.to_be_bytes()[..], &record.to_bytes()].concat().into()
}

impl RecordSnapshot<'_> {
    fn decode_outline(&self, mut value: Bytes) -> Result<(u64, Record), StorageError> {
        // Without a digest, the record is missing, too.
        let digest = value.try_get_u64().unwrap_or_default();
        Ok((digest, self.shard.record_in(&self.snapshot, value)?))
    }

    /// Outlines lack what a repair is merging.
    fn outlines(&self, range: &ScanRange) -> Option<Cursor<'_>> {
        let seek = || self.noting_markers(range, || self.iterate_range(Kind::Outline, range));
        self.basis.is_none().then(seek).flatten()
    }

    fn noting_markers<T>(&self, range: &ScanRange, step: impl FnOnce() -> T) -> T {
        let (result, markers) = markers::count(step);
        self.shard.note_skipped_markers(markers, || {
            let end = range.end.as_deref();
            Keys::new(self.shard.id).range(Kind::Outline, self.namespace, &range.start, end)
        });
        result
    }

    pub(super) fn has_outlines(&self) -> bool {
        self.outlines(&ScanRange::default()).is_some_and(|outlines| outlines.key().is_some())
    }

    pub(super) fn outline(&self, key: &[u8]) -> Result<Option<Record>, StorageError> {
        self.shard.check_not_lost(self.namespace, Some(key))?;
        let value = self.snapshot.get(Keys::new(self.shard.id).outline(self.namespace, key))?;
        value
            .filter(|_| self.basis.is_none())
            .map(|value| Ok(self.decode_outline(value)?.1))
            .transpose()
    }

    /// Like [`scan`](Self::scan), without values. With `needs_digests`, also returns the digest of each whole record.
    pub(super) fn scan_keys(
        &self,
        range: &ScanRange,
        max_keys: usize,
        max_bytes: usize,
        needs_digests: bool,
    ) -> Result<(ScanPage, Vec<u64>), StorageError> {
        let mut outlines = self.outlines(range);
        let mut rest = range.clone();
        let mut page = ScanPage::default();
        let mut digests = Vec::new();
        let mut bytes = 0;
        loop {
            let is_full = |page: &ScanPage, bytes| {
                !page.records.is_empty() && (max_keys <= page.records.len() || max_bytes <= bytes)
            };
            if is_full(&page, bytes) {
                page.next = if range.reverse { rest.end } else { Some(rest.start) };
                return Ok((page, digests));
            }
            let key = outlines.as_ref().map(|pairs| self.shard.key_at(pairs)).transpose()?;
            let key = key.flatten().map(Bytes::copy_from_slice);
            let after = |key: &Bytes| Bytes::from([key, &[0][..]].concat());
            let before_outline = match &key {
                None => rest.clone(),
                Some(key) if range.reverse => ScanRange { start: after(key), ..rest.clone() },
                Some(key) => ScanRange { end: Some(key.clone()), ..rest.clone() },
            };
            let mut part =
                self.scan(&before_outline, max_keys - page.records.len(), max_bytes - bytes)?;
            for (key, record) in &mut part.records {
                digests.extend(needs_digests.then(|| merkle::digest(key, record)));
                let values = record.siblings().iter().filter_map(|held| held.content.data());
                bytes += key.len() + values.map(Bytes::len).sum::<usize>();
                record.omit_values();
            }
            page.records.extend(part.records);
            page.next = part.next;
            let Some((key, outlines)) = key.zip(outlines.as_mut()).filter(|_| page.next.is_none())
            else {
                return Ok((page, digests));
            };
            if is_full(&page, bytes) {
                page.next = Some(if range.reverse { after(&key) } else { key });
                return Ok((page, digests));
            }
            if in_memory::is_active() && IN_MEMORY_MAX <= page.records.len() {
                return Err(StorageError::WouldBlock);
            }
            match range.reverse {
                true => rest.end = Some(key.clone()),
                false => rest.start = after(&key),
            }
            let value = Bytes::copy_from_slice(outlines.value().unwrap_or_default());
            bytes += key.len() + value.len();
            let (digest, record) = self.decode_outline(value)?;
            digests.extend(needs_digests.then_some(digest));
            page.records.push((key, record));
            self.noting_markers(range, || outlines.advance());
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tombolo_core::level;

    use super::*;
    use crate::testing::*;

    const LARGE: usize = 16 << 10;

    proptest! {
        #![proptest_config(cases(32))]

        #[test]
        fn pages_of_keys_are_those_of_a_scan_without_values(
            writes in prop::collection::vec((0..12u8, 0..4u8, any::<bool>()), 1..40),
            max_keys in 0..6usize,
            max_bytes in prop::sample::select(vec![0, 100, usize::MAX]),
            reverse: bool,
        ) {
            let (_dir, _store, shard) = fresh();
            for (wall, (key, kind, is_new)) in (1..).zip(writes) {
                let key = format!("k{}", "\0".repeat(key.into()));
                let operation = match kind {
                    0 => delete(&key),
                    1 => put(&key, "small"),
                    _ => put(&key, vec![kind; LARGE]),
                };
                let level = if is_new { level::OUTLINES } else { level::OLDEST };
                run_write_at(&shard, level, write(wall, vec![operation]));
            }
            dump(&shard);

            let mut range = ScanRange { reverse, ..ScanRange::default() };
            let mut expected = shard.scan(LWW, &range, usize::MAX, usize::MAX).unwrap().records;
            expected.iter_mut().for_each(|(_, record)| record.omit_values());
            let pinned = shard.pin_audited_records(LWW).unwrap();
            let mut found = Vec::new();
            for _ in 0..=expected.len() {
                let page = pinned.scan_keys(&range, max_keys, max_bytes).unwrap();
                prop_assert!(page.records.len() <= max_keys.max(1));
                found.extend(page.records);
                match page.next {
                    None => break,
                    Some(next) if reverse => range.end = Some(next),
                    Some(next) => range.start = next,
                }
            }
            prop_assert_eq!(found, expected);
        }
    }

    #[test]
    fn repeated_scans_get_rid_of_the_markers_of_deleted_outlines() {
        let (_dir, _store, shard) = fresh();
        let mut batch = crate::pairs::Batch::default();
        (0..6000u32)
            .for_each(|key| batch.delete(Keys::new(SHARD).outline(LWW, &key.to_be_bytes())));
        shard.inner.pairs.write(batch).unwrap();

        for _ in 0..2 {
            assert!(shard.marker_compaction().unwrap().is_none());
            shard.pin_records(LWW).unwrap().scan_keys(&ScanRange::default(), 1, 1).unwrap();
        }

        assert!(shard.marker_compaction().unwrap().is_some());
    }

    #[test]
    fn a_large_record_is_not_read_and_a_lost_small_one_is_noticed() {
        let (_dir, _store, shard) = fresh();
        run_write(&shard, write(1, vec![put("large", vec![1; LARGE]), put("small", "1")]));
        let keys = || {
            let pinned = shard.pin_audited_records(LWW).unwrap();
            pinned.scan_keys(&ScanRange::default(), 10, usize::MAX).map(|page| page.records.len())
        };

        overwrite(&shard, Keys::new(SHARD).record(LWW, b"large"), Some(b"unreadable"));
        assert_eq!(keys().unwrap(), 2);
        assert!(shard.records(LWW, &["large".into()], true).unwrap().all(|record| record.is_ok()));
        overwrite(&shard, Keys::new(SHARD).record(LWW, b"small"), None);
        assert!(keys().is_err());
    }
}
