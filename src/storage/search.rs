//! Searches for data that can be removed.
//!
//! A search passes once over a range of keys, in steps of bounded size. Each step continues where
//! the last one ended, so it does not pass over RocksDB's markers for what was just deleted.
//!
//! Not here: when to search, and the removal (`tombolo-upkeep`).

use std::ops::Range;

use bytes::Bytes;
use tombolo_core::{Dot, HybridTime, NamespaceId, RegionId, VersionVector};

use crate::{
    ShardStore, StorageError,
    layout::{self, Keys, Kind},
    shard::Shard,
};

/// Maximum number of pairs that must be kept, and that one step visits.
pub const SKIPPED_MAX: usize = 8192;
/// Maximum size of the keys that one step finds: a quarter of what a shard's queue of commands
/// holds.
const KEY_BYTES_MAX: usize = 4 << 20;

/// Limits on what one step finds. It finds at least one item, if there is any, and all that are
/// stored together with its last one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quota {
    pub items: usize,
    /// The size of the stored data that replicas read to remove the items.
    pub bytes: usize,
}

/// The result of one step.
#[derive(Debug)]
pub struct Found<T> {
    pub items: Vec<T>,
    /// The number of visited pairs that yielded no item.
    pub skipped: usize,
}

/// What a search makes of a pair.
pub(crate) enum Verdict<T> {
    Remove(T),
    Keep,
    /// The pair has several items.
    Several {
        removed: Vec<T>,
        kept: usize,
    },
    /// This pair and all later ones must be kept.
    End,
}

type Judge<T> = Box<dyn FnMut(&Shard, &[u8], &[u8]) -> Result<Verdict<T>, StorageError> + Send>;
/// Returns the key of the record that the removal of an item reads.
type RecordKey<T> = fn(&T) -> &Bytes;

/// One pass over a part of a shard.
pub struct Search<T> {
    store: ShardStore,
    /// `None` after the last step.
    remaining: Option<Range<Vec<u8>>>,
    /// The range after `remaining`.
    then: Option<Range<Vec<u8>>>,
    judge: Judge<T>,
    records: Option<(NamespaceId, RecordKey<T>)>,
}

impl<T> Search<T> {
    pub(crate) fn new(
        store: &ShardStore,
        range: Range<Vec<u8>>,
        judge: impl FnMut(&Shard, &[u8], &[u8]) -> Result<Verdict<T>, StorageError> + Send + 'static,
    ) -> Self {
        let (store, remaining, judge) = (store.clone(), Some(range), Box::new(judge));
        Self { store, remaining, then: None, judge, records: None }
    }

    /// Continues the search in a second range.
    pub(crate) fn then(self, range: Range<Vec<u8>>) -> Self {
        Self { then: Some(range), ..self }
    }

    /// Finds only the items that `is_wanted`. For searches with one item in each pair.
    #[must_use]
    pub fn filter(
        self,
        is_wanted: impl Fn(&T) -> Result<bool, StorageError> + Send + 'static,
    ) -> Self
    where
        T: 'static,
    {
        let mut inner = self.judge;
        let judge: Judge<T> = Box::new(move |shard, key, value| match inner(shard, key, value)? {
            Verdict::Remove(item) if !is_wanted(&item)? => Ok(Verdict::Keep),
            verdict => Ok(verdict),
        });
        Self { judge, ..self }
    }

    /// Makes the search cheaper, for a caller that only counts the items.
    #[must_use]
    pub fn for_counting(self) -> Self {
        Self { records: None, ..self }
    }

    pub fn is_done(&self) -> bool {
        self.remaining.is_none()
    }

    /// Takes the next step. It may find nothing although the search is not done.
    ///
    /// # Errors
    /// If the data cannot be read. The search is then done.
    pub fn step(&mut self, quota: Quota) -> Result<Found<T>, StorageError> {
        let mut found = Found { items: Vec::new(), skipped: 0 };
        let Some(range) = self.remaining.take().filter(|it| !it.is_empty()) else {
            return Ok(found);
        };
        let shard = &*self.store.inner;
        let (mut keys, end) = (Keys::new(shard.id), range.end.clone());
        let (mut bytes, mut key_bytes) = (0, 0);
        let mut pairs = shard.pairs.iterate(range, false);
        pairs.seek_to_first();
        while let Some((key, value)) = pairs.item() {
            let is_full = quota.items <= found.items.len()
                || quota.bytes <= bytes
                || KEY_BYTES_MAX <= key_bytes;
            if (is_full && !found.items.is_empty()) || SKIPPED_MAX <= found.skipped {
                self.remaining = Some(key.to_vec()..end);
                return Ok(found);
            }
            match (self.judge)(shard, key, value)? {
                Verdict::Remove(item) => {
                    key_bytes += key.len();
                    bytes += key.len() + value.len();
                    if let Some((namespace, key_of)) = self.records {
                        let record = shard.pairs.get(keys.record(namespace, key_of(&item)))?;
                        bytes += record.map_or(0, |record| record.len());
                    }
                    found.items.push(item);
                }
                Verdict::Several { removed, kept } => {
                    bytes += if removed.is_empty() { 0 } else { key.len() + value.len() };
                    found.items.extend(removed);
                    found.skipped += kept;
                }
                Verdict::Keep => found.skipped += 1,
                Verdict::End => return Ok(found),
            }
            pairs.advance();
        }
        pairs.check()?;
        self.remaining = self.then.take();
        Ok(found)
    }
}

impl ShardStore {
    pub(crate) fn namespace_range(&self, kind: Kind, namespace: NamespaceId) -> Range<Vec<u8>> {
        Keys::new(self.inner.id).range(kind, namespace, b"", None)
    }

    /// Finds the keys and dots of a region's values that have expired at `now`, oldest first.
    pub fn search_expired(
        &self,
        namespace: NamespaceId,
        region: RegionId,
        now: HybridTime,
    ) -> Search<(Bytes, Dot)> {
        let mut keys = Keys::new(self.inner.id);
        let start = keys.expiry_start(namespace, region, HybridTime::ZERO).to_vec();
        let end = keys.expiry_start(namespace, region, now.next()).to_vec();
        let mut search = Search::new(self, start..end, |shard, entry, _| {
            let (value, key) =
                layout::parse_expiry(entry).ok_or_else(|| StorageError::key(shard.id, "expiry"))?;
            Ok(Verdict::Remove((Bytes::copy_from_slice(key), value.dot)))
        });
        search.records = Some((namespace, |(key, _)| key));
        search
    }

    /// Finds the keys of open conflicts with the time of their latest sibling, oldest first, as
    /// long as that time `is_overdue`.
    pub fn search_overdue(
        &self,
        namespace: NamespaceId,
        is_overdue: impl Fn(HybridTime) -> bool + Send + 'static,
    ) -> Search<(Bytes, HybridTime)> {
        let range = self.namespace_range(Kind::OpenConflict, namespace);
        let mut search = Search::new(self, range, move |shard, entry, _| {
            let (since, key) = layout::parse_open_conflict(entry)
                .ok_or_else(|| StorageError::key(shard.id, "open"))?;
            let item = (Bytes::copy_from_slice(key), since);
            Ok(if is_overdue(since) { Verdict::Remove(item) } else { Verdict::End })
        });
        search.records = Some((namespace, |(key, _)| key));
        search
    }

    /// Finds the keys of the tombstones whose context `is_stable`.
    pub fn search_tombstones(
        &self,
        namespace: NamespaceId,
        mut is_stable: impl FnMut(&VersionVector) -> bool + Send + 'static,
    ) -> Search<Bytes> {
        let range = self.namespace_range(Kind::Tombstone, namespace);
        Search::new(self, range, move |shard, key, value| {
            if !is_stable(shard.decode_record(value)?.context()) {
                return Ok(Verdict::Keep);
            }
            Ok(Verdict::Remove(Bytes::copy_from_slice(shard.user_key(key)?)))
        })
    }
}

#[cfg(test)]
impl<T> Search<T> {
    /// Returns the items of each step.
    pub(crate) fn steps(mut self, items: usize, bytes: usize) -> Vec<Vec<T>> {
        let step = || (!self.is_done()).then(|| self.step(Quota { items, bytes }).unwrap().items);
        std::iter::from_fn(step).collect()
    }
}

#[cfg(test)]
mod tests {
    use tombolo_core::{
        Command, Content, RequestId,
        command::{Operation, Write},
        level,
    };

    use super::*;
    use crate::testing::*;

    fn request(client: u64, number: u64) -> Write {
        Write { request: Some(RequestId { client, number }), ..write(number, vec![put("a", "1")]) }
    }

    #[test]
    fn only_old_requests_are_found() {
        let (_dir, _store, shard) = fresh();
        for number in 1..=10 {
            run_write(&shard, request(number % 3, number));
        }
        let found = shard
            .search_requests(|_, result| result.executed_at < time(7))
            .steps(2, usize::MAX)
            .concat();
        let mut numbers: Vec<u64> = found.iter().map(|request| request.number).collect();
        numbers.sort_unstable();
        assert_eq!(numbers, [1, 2, 3, 4, 5, 6]);
        let search = shard.search_requests(|_, result| result.executed_at == time(3));
        assert_eq!(search.steps(2, usize::MAX).concat(), [RequestId { client: 0, number: 3 }]);
    }

    #[test]
    fn results_from_before_and_after_an_upgrade_are_found_and_removed() {
        let (_dir, _store, shard) = fresh();
        for number in 1..=200 {
            let level = if number <= 50 { level::FIRST } else { level::PACKED };
            run_write_at(&shard, level, request(7, number));
        }
        assert_eq!([Kind::Dedup, Kind::DedupBlock].map(|it| count_pairs(&shard, it)), [50, 4]);
        let found = shard
            .search_requests(|_, result| result.executed_at < time(130))
            .steps(10, usize::MAX)
            .concat();
        assert!(found.iter().map(|request| request.number).eq(1..130));
        run(&shard, &[Command::RemoveRequestResults(found)]);
        assert!(dump(&shard).requests.keys().map(|request| request.number).eq(130..=200));
        assert_eq!([Kind::Dedup, Kind::DedupBlock].map(|it| count_pairs(&shard, it)), [0, 2]);
    }

    #[test]
    fn a_search_continues_after_many_pairs_that_must_be_kept() {
        let (_dir, _store, shard) = fresh();
        run_write(&shard, write(1, vec![delete("z")]));
        let stable = shard.frontier(LWW);
        run_write(&shard, write(2, (0..=SKIPPED_MAX).map(|it| delete(&it.to_string())).collect()));
        let search = shard.search_tombstones(LWW, move |context| stable.covers_all(context));
        assert_eq!(search.steps(10, usize::MAX), [vec![], vec![Bytes::from("z")]]);
    }

    #[test]
    fn a_step_is_limited_by_the_size_of_the_values_that_expire() {
        let (_dir, _store, shard) = fresh();
        for at in 11..=15 {
            let content = Content::Value { data: vec![0; 1000].into(), expire: Some(time(at)) };
            let operation = Operation { content, ..put(&at.to_string(), "") };
            run_write(&shard, write(1, vec![operation]));
        }
        let search = || shard.search_expired(LWW, LOCAL.region, time(14));
        let sizes = |steps: Vec<Vec<_>>| steps.iter().map(Vec::len).collect::<Vec<_>>();
        assert_eq!(sizes(search().steps(99, 2500)), [3, 1]);
        assert_eq!(sizes(search().steps(99, 0)), [1; 4]);
        assert_eq!(sizes(search().for_counting().steps(99, 2500)), [4]);
    }
}
