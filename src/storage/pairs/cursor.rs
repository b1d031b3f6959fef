//! Iterates over RocksDB and the buffer at once.

use std::{
    cmp::Ordering,
    ops::{Bound, Range},
};

use bytes::Bytes;
use rocksdb::{DBRawIterator, Snapshot};

use super::{Key, Pairs, iterator_options, layers::Layers};
use crate::StorageError;

/// A cursor of a snapshot takes a new iterator after it has read this much. An iterator keeps all files of
/// its time on the disk, so compactions during a long scan would take space instead of freeing it.
const ITERATOR_BYTES: usize = 1 << 20;

/// A position among the pairs of a range of keys, at one moment. It begins with a seek. After the
/// last pair, [`check`](Self::check) tells whether an error has ended it.
pub(crate) struct Cursor<'a> {
    pairs: &'a Pairs,
    range: Range<Vec<u8>>,
    is_reverse: bool,
    /// At the next pair of RocksDB.
    stored: DBRawIterator<'a>,
    layers: Layers,
    /// The next pair of the buffer.
    buffered: Option<(Key, Option<Bytes>)>,
    /// Which of the two is the current pair.
    source: Option<Source>,
    origin: Option<Origin<'a>>,
}

/// How `stored` was opened.
struct Origin<'a> {
    snapshot: &'a Snapshot<'a>,
    cache: bool,
    read_bytes: usize,
}

#[derive(Clone, Copy)]
enum Source {
    Stored,
    Buffered,
}

impl<'a> Cursor<'a> {
    pub(super) fn new(
        pairs: &'a Pairs,
        layers: Layers,
        stored: DBRawIterator<'a>,
        range: Range<Vec<u8>>,
    ) -> Self {
        let (buffered, source, origin) = (None, None, None);
        Self { pairs, range, is_reverse: false, stored, layers, buffered, source, origin }
    }

    pub(super) fn of_snapshot(
        pairs: &'a Pairs,
        layers: Layers,
        snapshot: &'a Snapshot<'a>,
        range: Range<Vec<u8>>,
        cache: bool,
    ) -> Self {
        let stored = snapshot.raw_iterator_opt(iterator_options(&range, cache));
        let origin = Some(Origin { snapshot, cache, read_bytes: 0 });
        Self { origin, ..Self::new(pairs, layers, stored, range) }
    }

    /// Moves to the first pair, and forward from there.
    pub(crate) fn seek_to_first(&mut self) {
        self.stored.seek_to_first();
        self.begin(Bound::Unbounded, false);
    }

    /// Moves to the first pair at or after `key`, and forward from there.
    pub(crate) fn seek(&mut self, key: &[u8]) {
        self.stored.seek(key);
        self.begin(Bound::Included(key), false);
    }

    /// Moves to the last pair, and backward from there.
    pub(crate) fn seek_to_last(&mut self) {
        self.stored.seek_to_last();
        self.begin(Bound::Unbounded, true);
    }

    /// Moves to the last pair at or before `key`, and backward from there.
    pub(crate) fn seek_for_prev(&mut self, key: &[u8]) {
        self.stored.seek_for_prev(key);
        self.begin(Bound::Included(key), true);
    }

    /// Moves to the next pair, in the direction of the last seek.
    pub(crate) fn advance(&mut self) {
        match self.source {
            Some(Source::Stored) => self.advance_stored(),
            Some(Source::Buffered) => self.advance_buffered(),
            None => return,
        }
        self.settle();
    }

    /// Returns the current key and value.
    pub(crate) fn item(&self) -> Option<(&[u8], &[u8])> {
        match self.source? {
            Source::Stored => self.stored.item(),
            Source::Buffered => {
                let (key, value) = self.buffered.as_ref()?;
                Some((key, value.as_ref()?))
            }
        }
    }

    pub(crate) fn key(&self) -> Option<&[u8]> {
        self.item().map(|(key, _)| key)
    }

    pub(crate) fn value(&self) -> Option<&[u8]> {
        self.item().map(|(_, value)| value)
    }

    /// Returns the error that has ended the cursor, if any.
    pub(crate) fn check(&self) -> Result<(), StorageError> {
        self.pairs.check_not_dropped()?;
        self.stored.status().map_err(|error| self.pairs.error(&error))
    }

    fn begin(&mut self, from: Bound<&[u8]>, is_reverse: bool) {
        self.is_reverse = is_reverse;
        self.buffered = self.buffered_from(from);
        self.settle();
    }

    /// Returns the first pair of the buffer from a key on, in the current direction.
    fn buffered_from(&self, from: Bound<&[u8]>) -> Option<(Key, Option<Bytes>)> {
        let (start, end) = (&self.range.start[..], &self.range.end[..]);
        let whole = (Bound::Included(start), Bound::Excluded(end));
        let range = match from {
            _ if end <= start => return None,
            Bound::Unbounded => whole,
            Bound::Included(key) | Bound::Excluded(key) => match (self.is_reverse, key) {
                (false, key) if key < start => whole,
                (false, key) if key < end => (from, whole.1),
                (true, key) if end <= key => whole,
                (true, key) if start <= key => (whole.0, from),
                (false | true, _) => return None,
            },
        };
        self.layers.first(range, self.is_reverse)
    }

    fn advance_stored(&mut self) {
        if self.is_reverse {
            return self.stored.prev();
        }
        if let Some(origin) = &mut self.origin
            && let Some((key, value)) = self.stored.item()
        {
            origin.read_bytes += key.len() + value.len();
            if ITERATOR_BYTES <= origin.read_bytes {
                let (next, options) =
                    ([key, &[0]].concat(), iterator_options(&self.range, origin.cache));
                (self.stored, origin.read_bytes) = (origin.snapshot.raw_iterator_opt(options), 0);
                return self.stored.seek(next);
            }
        }
        self.stored.next();
    }

    fn advance_buffered(&mut self) {
        if let Some((key, _)) = self.buffered.take() {
            self.buffered = self.buffered_from(Bound::Excluded(&key));
        }
    }

    /// Skips hidden and deleted pairs, and chooses the current one.
    fn settle(&mut self) {
        self.source = loop {
            // Even a cursor from before the drop ends, so that it does not delay the purge.
            if self.pairs.is_dropped() {
                break None;
            }
            let stored = self.stored.key();
            let Some((key, value)) = &self.buffered else { break stored.map(|_| Source::Stored) };
            let order = match stored {
                Some(stored) if self.is_reverse => stored.cmp(key),
                Some(stored) => key[..].cmp(stored),
                // Continuing with the buffer would skip what could not be read.
                None if self.stored.status().is_err() => break None,
                None => Ordering::Less,
            };
            match order {
                Ordering::Greater => break Some(Source::Stored),
                Ordering::Equal => self.advance_stored(),
                Ordering::Less if value.is_some() => break Some(Source::Buffered),
                Ordering::Less => self.advance_buffered(),
            }
        };
    }
}
