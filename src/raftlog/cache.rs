//! Keeps the newest entries of each group in memory, within one byte limit for all groups.
//!
//! Each group has a [`Tail`], a contiguous suffix of its log. Entries that are not on disk yet are
//! always in the tail. The writer evicts entries in the order in which they were appended across
//! all groups, in chunks, to keep the bookkeeping small.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use crate::{group::GroupCell, types::Entry};

/// Memory of an entry besides its payload: the `Entry`, its slot in the deque, its share of the
/// buffer.
const OVERHEAD_BYTES: u64 = 96;
/// Approximate size of the chunks in which a group's entries are queued for eviction.
const CHUNK_BYTES: u64 = 64 * 1024;

/// A contiguous suffix of one group's log.
#[derive(Debug, Default)]
pub(crate) struct Tail {
    entries: VecDeque<Entry>,
    /// Size of the entries that are not queued for eviction yet.
    unlisted_bytes: u64,
}

/// The total size of all tails.
#[derive(Debug)]
pub(crate) struct Cache {
    limit_bytes: u64,
    bytes: AtomicU64,
}

/// The order of appending across all groups, in chunks. Owned by the writer.
#[derive(Debug, Default)]
pub(crate) struct EvictionOrder {
    chunks: VecDeque<(Arc<GroupCell>, u64)>,
}

fn cost(entry: &Entry) -> u64 {
    entry.payload.len() as u64 + OVERHEAD_BYTES
}

impl Cache {
    pub(crate) fn new(limit_bytes: u64) -> Self {
        Self { limit_bytes, bytes: AtomicU64::new(0) }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    fn is_over(&self) -> bool {
        self.bytes() > self.limit_bytes
    }
}

impl Tail {
    /// Index of the oldest cached entry.
    pub(crate) fn first(&self) -> Option<u64> {
        self.entries.front().map(|entry| entry.id.index)
    }

    pub(crate) fn get(&self, index: u64) -> Option<&Entry> {
        let position = index.checked_sub(self.first()?)?;
        self.entries.get(usize::try_from(position).ok()?)
    }

    pub(crate) fn push(&mut self, cache: &Cache, entry: Entry) {
        let bytes = cost(&entry);
        self.unlisted_bytes += bytes;
        cache.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.entries.push_back(entry);
    }

    /// Removes the entries from `next` on.
    pub(crate) fn truncate(&mut self, cache: &Cache, next: u64) {
        while let Some(entry) = self.entries.pop_back_if(|entry| entry.id.index >= next) {
            cache.bytes.fetch_sub(cost(&entry), Ordering::Relaxed);
        }
    }

    /// Removes the entries below `first`.
    pub(crate) fn purge(&mut self, cache: &Cache, first: u64) {
        while let Some(entry) = self.entries.pop_front_if(|entry| entry.id.index < first) {
            cache.bytes.fetch_sub(cost(&entry), Ordering::Relaxed);
        }
        if self.entries.capacity() > 1024 && self.entries.capacity() / 4 > self.entries.len() {
            self.entries.shrink_to(self.entries.len() * 2);
        }
    }
}

impl EvictionOrder {
    /// Queues a group's entries for eviction. Called after its entries up to `last` were written.
    pub(crate) fn push(&mut self, cell: &Arc<GroupCell>, tail: &mut Tail, last: u64) {
        if tail.unlisted_bytes >= CHUNK_BYTES {
            tail.unlisted_bytes = 0;
            self.chunks.push_back((Arc::clone(cell), last));
        }
    }

    /// Evicts the oldest written entries until the cache is within its limit. `all` returns every
    /// group; it is needed only if the limit is smaller than the chunks not queued yet.
    pub(crate) fn evict(&mut self, cache: &Cache, all: impl FnOnce() -> Vec<Arc<GroupCell>>) {
        // The groups may have evicted their chunks themselves.
        while cache.is_over() || self.chunks.len() as u64 > cache.limit_bytes / CHUNK_BYTES {
            let Some((cell, last)) = self.chunks.pop_front() else { break };
            evict_placed(&cell, cache, last);
        }
        if cache.is_over() {
            for cell in all() {
                evict_placed(&cell, cache, u64::MAX);
            }
        }
    }
}

/// Evicts a group's entries up to `last`, as far as they are written.
pub(crate) fn evict_placed(cell: &GroupCell, cache: &Cache, last: u64) {
    let mut data = cell.data.lock();
    let Some(first) = data.tail.first() else { return };
    let placed = data.first_pending(first);
    data.tail.purge(cache, placed.min(last.saturating_add(1)));
}
