//! The last row that this run has sent for each key, as far as a budget of memory allows.
//!
//! A consumer of Debezium subtracts `before` and adds `after`, so `before` has to be the key's previous
//! `after`. The value that a write has replaced is often another one: a concurrent write came in between,
//! or the write changed only a part of its key.

use std::collections::HashMap;

use serde_json::value::RawValue;

use super::Place;

const BYTES_MAX: usize = 64 << 20;
/// A larger row would displace many others, and double the size of an event that is already large.
const ROW_BYTES_MAX: usize = 256 << 10;
/// An estimate of a key's slot in a table and of its allocations.
const OVERHEAD_BYTES: usize = 128;

/// What the receiver has for a key.
#[derive(Debug)]
pub(super) enum Last {
    Absent,
    Row(Box<RawValue>),
    /// A row that is too large to keep.
    Large,
}

impl Last {
    fn bytes(&self, key: &[u8]) -> usize {
        OVERHEAD_BYTES + key.len() + if let Self::Row(row) = self { row.get().len() } else { 0 }
    }
}

/// The keys of a shard, each with the generation of its last event.
type Keys = HashMap<Box<[u8]>, (u64, Last)>;

#[derive(Default)]
struct Half {
    shards: HashMap<u32, Keys>,
    bytes: usize,
}

impl Half {
    fn remove(&mut self, shard: u32, key: &[u8]) -> Option<Last> {
        let (_, last) = self.shards.get_mut(&shard)?.remove(key)?;
        self.bytes -= last.bytes(key);
        Some(last)
    }
}

/// When `recent` is full, it replaces `older`. A key is in at most one of them.
pub(super) struct Sent {
    recent: Half,
    older: Half,
    /// Whether all other keys are absent.
    is_complete: bool,
}

impl Sent {
    /// `is_first_run`: no change was sent before.
    pub(super) fn new(is_first_run: bool) -> Self {
        Self { recent: Half::default(), older: Half::default(), is_complete: is_first_run }
    }

    /// Records the `after` of an event. Returns the previous one, or `None` if that is unknown.
    pub(super) fn replace(
        &mut self,
        place: Place,
        key: &[u8],
        after: Option<&RawValue>,
    ) -> Option<Last> {
        let previous = (self.recent.remove(place.shard, key))
            .or_else(|| self.older.remove(place.shard, key))
            .or_else(|| self.is_complete.then_some(Last::Absent));
        let last = match after {
            None if self.is_complete => return previous,
            None => Last::Absent,
            Some(row) if ROW_BYTES_MAX < row.get().len() => Last::Large,
            Some(row) => Last::Row(row.to_owned()),
        };
        if BYTES_MAX / 2 < self.recent.bytes + last.bytes(key) {
            self.is_complete &= self.older.bytes == 0;
            self.older = std::mem::take(&mut self.recent);
        }
        self.recent.bytes += last.bytes(key);
        let keys = self.recent.shards.entry(place.shard).or_default();
        keys.insert(key.into(), (place.generation, last));
        previous
    }

    pub(super) fn move_keys(&mut self, from: u32, to: u32, moves: impl Fn(&[u8]) -> bool) {
        for half in [&mut self.older, &mut self.recent] {
            let Some(mut keys) = half.shards.remove(&from) else { continue };
            half.shards.entry(to).or_default().extend(keys.extract_if(|key, _| moves(key)));
            half.shards.extend((!keys.is_empty()).then_some((from, keys)));
        }
    }

    /// The keys of a shard that have a row of an earlier generation.
    pub(super) fn outdated(&self, place: Place) -> Vec<Box<[u8]>> {
        let halves = [&self.older, &self.recent].into_iter();
        let keys = halves.filter_map(|half| half.shards.get(&place.shard)).flatten();
        keys.filter(|(_, (generation, last))| {
            *generation < place.generation && !matches!(last, Last::Absent)
        })
        .map(|(key, _)| key.clone())
        .collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::value::to_raw_value;

    use super::*;

    const PLACE: Place = Place { shard: 0, generation: 1 };

    #[test]
    fn a_forgotten_key_is_unknown_and_a_busy_one_is_kept() {
        let (mut sent, row) = (Sent::new(true), to_raw_value(&"x".repeat(200_000)).unwrap());
        for key in [b"idle", b"busy"] {
            assert!(matches!(sent.replace(PLACE, key, Some(&row)), Some(Last::Absent)));
        }
        for number in 0..400_u32 {
            sent.replace(PLACE, &number.to_be_bytes(), Some(&row));
            assert!(matches!(sent.replace(PLACE, b"busy", Some(&row)), Some(Last::Row(_))));
            assert!(sent.recent.bytes + sent.older.bytes <= BYTES_MAX);
        }
        assert!(sent.replace(PLACE, b"idle", None).is_none());
        assert!(matches!(sent.replace(PLACE, b"idle", None), Some(Last::Absent)));
    }

    #[test]
    fn only_the_rows_that_a_snapshot_of_their_shard_lacks_are_outdated() {
        let (mut sent, row) = (Sent::new(false), to_raw_value(&"x".repeat(ROW_BYTES_MAX)).unwrap());
        let next = Place { generation: 2, ..PLACE };
        sent.replace(Place { shard: 1, ..PLACE }, b"elsewhere", Some(&row));
        sent.replace(PLACE, b"deleted", None);
        sent.replace(PLACE, b"missing", Some(&row));
        sent.replace(PLACE, b"repeated", Some(&row));
        assert!(matches!(sent.replace(next, b"repeated", Some(&row)), Some(Last::Large)));
        assert_eq!(sent.outdated(next).concat(), b"missing");
    }
}
