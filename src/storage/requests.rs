//! The stored results of requests, by which a shard recognizes a repeated write.
//!
//! A result has a key of its own. In a packed shard, the small results of 64 consecutive request
//! numbers of a client share a *block* instead, which saves RocksDB a key for each write.
//!
//! Invariants:
//! * A result is stored in one place: alone, or in its block.
//! * The [`Marks`] cover every stored result, so that a new request needs no lookup. Idempotency keys have none: each is
//!   a client of its own, and a shard keeps millions.

mod block;

use std::collections::{BTreeMap, BTreeSet, HashMap, btree_map::Entry};

use bytes::Bytes;
use tombolo_core::{RequestId, command::RequestResult};
use tombolo_sabotage::Bug;

use self::block::{Block, BlockId, RESULT_BYTES_MAX};
use crate::{
    ShardStore, StorageError,
    layout::{self, Keys, Kind},
    pairs::Batch,
    search::{Search, Verdict},
    shard::Shard,
};

const MARKS_MIN: usize = 1 << 16;

/// Upper bounds of the request numbers of a client that have a stored result.
#[derive(Clone, Copy, Debug, Default)]
struct Mark {
    alone: Option<u64>,
    in_block: Option<u64>,
}

/// The marks of all clients. Looked up by key, never iterated.
#[derive(Clone, Debug, Default)]
pub(crate) struct Marks {
    clients: HashMap<u64, Mark>,
    /// The number above which those of clients without stored results are removed.
    pub(crate) clients_max: usize,
}

impl Marks {
    pub(crate) fn len(&self) -> usize {
        self.clients.len()
    }

    fn of(&self, request: RequestId) -> Mark {
        if request.is_of_key() {
            return Mark { alone: Some(u64::MAX), in_block: Some(u64::MAX) };
        }
        self.clients.get(&request.client).copied().unwrap_or_default()
    }
}

/// What a run has changed. Its methods ignore the stored results if `stored` is `None`.
#[derive(Debug, Default)]
pub(crate) struct RequestChanges {
    /// `None` if the result was removed.
    alone: BTreeMap<RequestId, Option<Bytes>>,
    blocks: BTreeMap<BlockId, Block>,
    /// The number of removed results.
    pub(crate) removed: u64,
}

impl RequestChanges {
    /// Returns an encoded result.
    pub(crate) fn get(
        &self,
        stored: Option<&Shard>,
        marks: &Marks,
        request: RequestId,
    ) -> Result<Option<Bytes>, StorageError> {
        let (mark, number) = (marks.of(request), Some(request.number));
        if number <= mark.in_block {
            let found = match (self.blocks.get(&BlockId::of(request)), stored) {
                (Some(block), _) => block.get(request),
                (None, Some(shard)) => shard.block(BlockId::of(request))?.get(request),
                (None, None) => None,
            };
            if found.is_some() {
                return Ok(found);
            }
        }
        match (self.alone.get(&request), stored) {
            (Some(changed), _) => Ok(changed.clone()),
            (None, Some(shard)) if number <= mark.alone => shard.result_alone(request),
            (None, Some(_) | None) => Ok(None),
        }
    }

    pub(crate) fn put(
        &mut self,
        stored: Option<&Shard>,
        marks: &mut Marks,
        request: RequestId,
        result: Bytes,
        is_packed: bool,
    ) -> Result<(), StorageError> {
        let mut mark = marks.of(request);
        self.discard(stored, mark, request)?;
        if is_packed && result.len() <= RESULT_BYTES_MAX {
            self.block(stored, mark, request)?.add(request, &result);
            mark.in_block = mark.in_block.max(Some(request.number));
        } else {
            self.alone.insert(request, Some(result));
            mark.alone = mark.alone.max(Some(request.number));
        }
        if !request.is_of_key() {
            marks.clients.insert(request.client, mark);
        }
        Ok(())
    }

    pub(crate) fn remove(
        &mut self,
        stored: Option<&Shard>,
        marks: &Marks,
        request: RequestId,
    ) -> Result<(), StorageError> {
        self.removed += u64::from(self.discard(stored, marks.of(request), request)?);
        Ok(())
    }

    /// Removes a result. Returns false if there was certainly none.
    fn discard(
        &mut self,
        stored: Option<&Shard>,
        mark: Mark,
        request: RequestId,
    ) -> Result<bool, StorageError> {
        let number = Some(request.number);
        if number <= mark.in_block && self.block(stored, mark, request)?.remove(request) {
            return Ok(true);
        }
        let may_be_alone = match stored {
            Some(shard) if request.is_of_key() && !self.alone.contains_key(&request) => {
                shard.result_alone(request)?.is_some()
            }
            Some(_) | None => number <= mark.alone,
        };
        if may_be_alone {
            self.alone.insert(request, None);
        }
        Ok(may_be_alone)
    }

    /// Returns the block of a request, to change it.
    fn block(
        &mut self,
        stored: Option<&Shard>,
        mark: Mark,
        request: RequestId,
    ) -> Result<&mut Block, StorageError> {
        let id = BlockId::of(request);
        match self.blocks.entry(id) {
            Entry::Occupied(changed) => Ok(changed.into_mut()),
            Entry::Vacant(unchanged) => {
                let stored = stored.filter(|_| Some(id.first().number) <= mark.in_block);
                let block = stored.map(|shard| shard.block(id)).transpose()?;
                Ok(unchanged.insert(block.unwrap_or_default()))
            }
        }
    }

    pub(crate) fn write(self, keys: &mut Keys, batch: &mut Batch) {
        let alone = self.alone.into_iter().map(|(request, value)| (Kind::Dedup, request, value));
        let blocks = self.blocks.into_iter();
        let blocks = blocks.map(|(id, block)| (Kind::DedupBlock, id.first(), block.into_value()));
        for (kind, request, value) in alone.chain(blocks) {
            batch.set(keys.dedup(kind, request), value);
        }
    }
}

impl Shard {
    fn result_alone(&self, request: RequestId) -> Result<Option<Bytes>, StorageError> {
        self.pairs.get(Keys::new(self.id).dedup(Kind::Dedup, request))
    }

    fn block(&self, id: BlockId) -> Result<Block, StorageError> {
        let value = self.pairs.get(Keys::new(self.id).dedup(Kind::DedupBlock, id.first()))?;
        value.map_or_else(|| Ok(Block::default()), |value| Block::decode(self.id, &value))
    }

    fn request(&self, key: &[u8]) -> Result<RequestId, StorageError> {
        layout::dedup_request(key).ok_or_else(|| StorageError::key(self.id, "dedup"))
    }

    /// Returns the results in a pair of either kind, in the order of their numbers.
    pub(crate) fn results_in(
        &self,
        key: &[u8],
        value: &[u8],
    ) -> Result<Vec<(RequestId, Bytes)>, StorageError> {
        let request = self.request(key)?;
        if layout::is_kind(key, Kind::Dedup) {
            return Ok(vec![(request, Bytes::copy_from_slice(value))]);
        }
        Ok(Block::decode(self.id, value)?.into_results(BlockId::of(request)))
    }

    pub(crate) fn decode_request_result(
        &self,
        value: Bytes,
    ) -> Result<RequestResult, StorageError> {
        let result = RequestResult::from_bytes(value);
        result.map_err(|error| StorageError::value(self.id, "dedup", &error))
    }

    /// Loads the marks. It passes over the result of each idempotency key.
    pub(crate) fn load_marks(&self) -> Result<Marks, StorageError> {
        let mut keys = Keys::new(self.id);
        let mut clients = BTreeSet::new();
        for kind in [Kind::Dedup, Kind::DedupBlock] {
            let mut pairs = self.pairs.iterate(keys.kind_range(kind), true);
            pairs.seek_to_first();
            while let Some(key) = pairs.key().filter(|_| !Bug::LostRequestWatermarks.is_on()) {
                let request = self.request(key)?;
                if request.is_of_key() {
                    pairs.advance();
                    continue;
                }
                clients.insert(request.client);
                let Some(client) = request.client.checked_add(1) else { break };
                pairs.seek(keys.dedup(kind, RequestId { client, number: 0 }));
            }
            pairs.check()?;
        }
        self.marks_of(&clients)
    }

    /// The marks without the clients that have no stored result any more.
    pub(crate) fn renew_marks(&self, marks: &Marks) -> Result<Marks, StorageError> {
        self.marks_of(&marks.clients.keys().copied().collect())
    }

    /// Takes one seek for each client and kind.
    fn marks_of(&self, wanted: &BTreeSet<u64>) -> Result<Marks, StorageError> {
        let mut keys = Keys::new(self.id);
        let mut clients = HashMap::<u64, Mark>::new();
        for kind in [Kind::Dedup, Kind::DedupBlock] {
            let mut pairs = self.pairs.iterate(keys.kind_range(kind), true);
            for &client in wanted {
                pairs.seek_for_prev(keys.dedup(kind, RequestId { client, number: u64::MAX }));
                pairs.check()?;
                let last = pairs.key().map(|key| self.request(key)).transpose()?;
                let Some(last) = last.filter(|last| last.client == client) else { continue };
                let mark = clients.entry(client).or_default();
                if kind == Kind::Dedup {
                    mark.alone = Some(last.number);
                } else {
                    mark.in_block = Some(BlockId::of(last).last().number);
                }
            }
        }
        Ok(Marks { clients_max: (clients.len() * 2).max(MARKS_MIN), clients })
    }
}

impl ShardStore {
    /// Returns the stored result of a request.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn request_result(
        &self,
        request: RequestId,
    ) -> Result<Option<RequestResult>, StorageError> {
        // From one moment, because a result that is replaced can move.
        let (shard, mut keys) = (&*self.inner, Keys::new(self.inner.id));
        let pinned = shard.pairs.pin();
        let block = pinned.get(keys.dedup(Kind::DedupBlock, BlockId::of(request).first()))?;
        let block = block.map(|value| Block::decode(shard.id, &value)).transpose()?;
        let found = match block.and_then(|block| block.get(request)) {
            None => pinned.get(keys.dedup(Kind::Dedup, request))?,
            found => found,
        };
        found.map(|value| shard.decode_request_result(value)).transpose()
    }

    /// Calls `visit` with each result that is stored now, until it returns `false`.
    ///
    /// # Errors
    /// If one cannot be read.
    pub fn each_request_result(
        &self,
        mut visit: impl FnMut(RequestId, RequestResult) -> bool,
    ) -> Result<(), StorageError> {
        let (shard, pinned) = (&*self.inner, self.inner.pairs.pin());
        for kind in [Kind::Dedup, Kind::DedupBlock] {
            let mut pairs = pinned.iterate(Keys::new(shard.id).kind_range(kind), false);
            pairs.seek_to_first();
            while let Some((key, value)) = pairs.item() {
                for (request, result) in shard.results_in(key, value)? {
                    if !visit(request, shard.decode_request_result(result)?) {
                        return Ok(());
                    }
                }
                pairs.advance();
            }
            pairs.check()?;
        }
        Ok(())
    }

    /// Finds the requests whose results `is_due` selects.
    pub fn search_requests(
        &self,
        is_due: impl Fn(RequestId, &RequestResult) -> bool + Send + 'static,
    ) -> Search<RequestId> {
        let mut keys = Keys::new(self.inner.id);
        let search = Search::new(self, keys.kind_range(Kind::Dedup), move |shard, key, value| {
            let results = shard.results_in(key, value)?;
            let count = results.len();
            let mut removed = Vec::new();
            for (request, result) in results {
                if is_due(request, &shard.decode_request_result(result)?) {
                    removed.push(request);
                }
            }
            Ok(Verdict::Several { kept: count - removed.len(), removed })
        });
        search.then(keys.kind_range(Kind::DedupBlock))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::*;

    #[test]
    fn a_result_that_changes_its_size_moves_between_its_block_and_its_own_key() {
        for number in [RequestId::FIRST_OF_KEYS - 1, u64::MAX] {
            change_sizes(RequestId { client: u64::MAX, number });
        }
    }

    #[test]
    fn idempotency_keys_are_recognized_without_marks() {
        let (_dir, _store, shard) = fresh();
        let key = RequestId::FIRST_OF_KEYS;
        let requests = [(1, key), (2, 5), (2, key), (3, key)]
            .map(|(client, number)| RequestId { client, number });
        for request in requests {
            let write = write(1, vec![put("a", "1")]);
            run_write(&shard, tombolo_core::command::Write { request: Some(request), ..write });
        }
        let marks = shard.inner.load_marks().unwrap();
        assert_eq!([marks.len(), shard.inner.renew_marks(&marks).unwrap().len()], [1, 1]);
        for request in requests {
            assert!(
                RequestChanges::default()
                    .get(Some(&shard.inner), &marks, request)
                    .unwrap()
                    .is_some()
            );
        }
    }

    fn change_sizes(request: RequestId) {
        let dir = tempfile::tempdir().unwrap();
        let (small, large) = (RESULT_BYTES_MAX, RESULT_BYTES_MAX + 1);
        let mut expected = None;
        for size in [Some(small), Some(large), Some(small), None, Some(large), None, None] {
            // Each step begins with a restart.
            let (_store, store) = open(dir.path());
            let (shard, mut changes) = (Some(&*store.inner), RequestChanges::default());
            let mut marks = store.inner.load_marks().unwrap();
            assert_eq!(changes.get(shard, &marks, request).unwrap(), expected);
            expected = size.map(|size| Bytes::from(vec![7; size]));
            match expected.clone() {
                Some(result) => changes.put(shard, &mut marks, request, result, true).unwrap(),
                None => changes.remove(shard, &marks, request).unwrap(),
            }
            assert_eq!(changes.get(shard, &marks, request).unwrap(), expected);
            let mut batch = Batch::default();
            changes.write(&mut Keys::new(SHARD), &mut batch);
            store.inner.pairs.write(batch).unwrap();
            let pairs = [Kind::DedupBlock, Kind::Dedup].map(|kind| count_pairs(&store, kind));
            assert_eq!(pairs, [small, large].map(|it| usize::from(size == Some(it))));
        }
    }

    #[test]
    fn a_malformed_block_is_an_error() {
        for value in [&[][..], &[1], &[2, 0, 1, 7], &[1, 64, 1, 7], &[1, 0, 2, 7], &[1, 0, 1, 7, 1]]
        {
            assert!(Block::decode(SHARD, value).unwrap_err().is_corruption(), "{value:?}");
        }
        Block::decode(SHARD, &[1, 0, 1, 7]).unwrap();
    }
}
