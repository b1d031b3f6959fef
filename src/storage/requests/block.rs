//! A block of request results. Its value is a version and, for each result in any order, one byte
//! for its place in the block, one for its length, and the result.

use std::ops::Range;

use bytes::Bytes;
use tombolo_core::{RequestId, ShardId};

use crate::StorageError;

const VERSION: u8 = 1;
const PLACES: u8 = 64;
/// Larger results are stored alone, because each new result copies its block.
pub(super) const RESULT_BYTES_MAX: usize = 128;

/// Identifies a block by the first request that belongs to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BlockId(RequestId);

impl BlockId {
    pub(super) fn of(request: RequestId) -> Self {
        Self(RequestId { number: request.number - u64::from(place_of(request)), ..request })
    }

    pub(super) fn first(self) -> RequestId {
        self.0
    }

    pub(super) fn last(self) -> RequestId {
        self.at(PLACES - 1)
    }

    fn at(self, place: u8) -> RequestId {
        RequestId { number: self.0.number + u64::from(place), ..self.0 }
    }
}

fn place_of(request: RequestId) -> u8 {
    request.number.to_le_bytes()[0] % PLACES
}

/// A valid value; empty for a new block.
#[derive(Debug, Default)]
pub(super) struct Block(Vec<u8>);

impl Block {
    pub(super) fn decode(shard: ShardId, value: &[u8]) -> Result<Self, StorageError> {
        // With room for the next result.
        let mut block = Self(Vec::with_capacity(value.len() + 2 + RESULT_BYTES_MAX));
        block.0.extend_from_slice(value);
        let end = block.entries().last().map(|(_, result)| result.end);
        if value.first() == Some(&VERSION) && end == Some(value.len()) {
            return Ok(block);
        }
        Err(StorageError::Corrupt {
            shard: Some(shard),
            location: "block of request results".to_owned(),
            detail: "it is malformed, or has an unknown version".to_owned(),
        })
    }

    /// Returns the value to store; `None` if there are no results.
    pub(super) fn into_value(self) -> Option<Bytes> {
        (self.0.len() > 1).then(|| self.0.into())
    }

    /// Returns the place of each result, and where it is in the value.
    fn entries(&self) -> impl Iterator<Item = (u8, Range<usize>)> {
        let mut offset = 1;
        std::iter::from_fn(move || {
            let &[place @ ..PLACES, length] = self.0.get(offset..)?.first_chunk()? else {
                return None;
            };
            let start = offset + 2;
            offset = start + usize::from(length);
            Some((place, start..offset))
        })
    }

    fn find(&self, request: RequestId) -> Option<Range<usize>> {
        self.entries().find(|(place, _)| *place == place_of(request)).map(|(_, result)| result)
    }

    pub(super) fn get(&self, request: RequestId) -> Option<Bytes> {
        self.find(request).map(|result| Bytes::copy_from_slice(&self.0[result]))
    }

    /// Adds a result of at most [`RESULT_BYTES_MAX`] for a request that has none.
    pub(super) fn add(&mut self, request: RequestId, result: &[u8]) {
        debug_assert!(result.len() <= RESULT_BYTES_MAX && self.find(request).is_none());
        self.0.reserve(3 + result.len());
        if self.0.is_empty() {
            self.0.push(VERSION);
        }
        self.0.extend([place_of(request), result.len().to_le_bytes()[0]]);
        self.0.extend_from_slice(result);
    }

    /// Returns whether the request had a result.
    pub(super) fn remove(&mut self, request: RequestId) -> bool {
        self.find(request).map(|result| self.0.drain(result.start - 2..result.end)).is_some()
    }

    /// Returns all results, in the order of their numbers.
    pub(super) fn into_results(self, id: BlockId) -> Vec<(RequestId, Bytes)> {
        let mut entries: Vec<_> = self.entries().collect();
        entries.sort_unstable_by_key(|(place, _)| *place);
        let value = Bytes::from(self.0);
        entries.into_iter().map(|(place, result)| (id.at(place), value.slice(result))).collect()
    }
}
